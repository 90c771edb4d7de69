package tracing

import (
	"context"
	"maps"
	"slices"
	"strconv"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/replica"
)

const duplicateKey = attribute.Key("fanfare.duplicate")

// WrapBackend returns a backend that records a span from the submission of each frame, batch
// or task until its commit. It adds the span's context to headers that have no trace context,
// unless that would exceed a size limit.
func WrapBackend(backend replica.Backend, provider trace.TracerProvider) replica.Backend {
	return &tracedBackend{backend, provider.Tracer("github.com/fanfare-io/fanfare/service/tracing", trace.WithSchemaURL(semconv.SchemaURL))}
}

type tracedBackend struct {
	replica.Backend
	tracer trace.Tracer
}

func (b *tracedBackend) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	ctx, span := b.start(ctx, "store frame", p.Headers, semconv.MessagingDestinationName(p.Stream.Channel), semconv.MessagingMessageBodySize(len(p.Payload)),
		attribute.String("fanfare.scope", p.Stream.Scope), attribute.Bool("fanfare.ephemeral", p.Ephemeral))
	p.Headers = propagate(ctx, p.Headers)
	b.Backend.Submit(ctx, p, func(outcome backlog.Outcome, err error) {
		if span.IsRecording() && !outcome.Position.IsZero() {
			span.SetAttributes(semconv.MessagingMessageID(outcome.Position.String()), duplicateKey.Bool(outcome.Duplicate))
		}
		endSpan(span, err)
		done(outcome, err)
	})
}

func (b *tracedBackend) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	var headers map[string]string
	if len(batch) > 0 {
		headers = batch[0].Headers
	}
	ctx, span := b.start(ctx, "store batch", headers, semconv.MessagingBatchMessageCount(len(batch)))
	traced, size := slices.Clone(batch), 0
	for i := range traced {
		traced[i].Headers = propagate(ctx, traced[i].Headers)
		size += traced[i].Size()
	}
	if size <= backlog.MaxBatchBytes {
		batch = traced
	}
	outcomes, err := b.Backend.PublishBatch(ctx, batch)
	endSpan(span, err)
	return outcomes, err
}

func (b *tracedBackend) Enqueue(ctx context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	ctx, span := b.start(ctx, "store task", task.Headers, semconv.MessagingDestinationName(task.Group.Channel),
		semconv.MessagingMessageBodySize(len(task.Payload)), semconv.MessagingConsumerGroupName(task.Group.Group))
	task.Headers = propagate(ctx, task.Headers)
	result, err := b.Backend.Enqueue(ctx, task)
	if err == nil {
		span.SetAttributes(semconv.MessagingMessageID(strconv.FormatInt(result.ID, 10)), duplicateKey.Bool(result.Duplicate))
	}
	endSpan(span, err)
	return result, err
}

// start begins a span. Its parent is the RPC's span if there is one, or else the trace
// context in headers. A PublishStream call can last for days, so it has no span and each of
// its frames can have its own trace.
func (b *tracedBackend) start(ctx context.Context, name string, headers map[string]string, attributes ...attribute.KeyValue) (context.Context, trace.Span) {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		ctx = extract(ctx, headers)
	}
	return b.tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindProducer),
		trace.WithAttributes(append(attributes, semconv.MessagingSystemKey.String("fanfare"))...))
}

func endSpan(span trace.Span, err error) {
	if err != nil {
		span.SetStatus(codes.Error, err.Error())
	}
	span.End()
}

// propagate returns a copy of headers with the trace context of ctx. Headers that already
// have a trace context are returned unchanged. If they belong to a different trace, the
// current span gets a link to that trace.
func propagate(ctx context.Context, headers map[string]string) map[string]string {
	span := trace.SpanFromContext(ctx)
	if _, ok := headers[traceparent]; ok {
		link := trace.LinkFromContext(extract(ctx, headers))
		if link.SpanContext.TraceID() != span.SpanContext().TraceID() {
			span.AddLink(link)
		}
		return headers
	}
	// Subscribers must learn of a caller's decision not to sample, but an unsampled trace
	// that began here would only make every delivery larger.
	if !span.SpanContext().IsSampled() && !hasTraceMetadata(ctx) {
		return headers
	}
	traced := propagation.MapCarrier{}
	propagator.Inject(ctx, traced)
	maps.Copy(traced, headers)
	if backlog.ValidateHeaders(traced) != nil {
		return headers
	}
	return traced
}
