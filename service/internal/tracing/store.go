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
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

const duplicateAttribute = attribute.Key("fanfare.duplicate")

// WrapBackend returns a backend that records a span for each frame, batch or task, from
// submission until commit. If a frame or task has no trace context in its headers, the
// backend adds the span's context, unless that would exceed a size limit.
func WrapBackend(backend replica.Backend, provider trace.TracerProvider) replica.Backend {
	return &tracedBackend{backend, provider.Tracer("github.com/fanfare-io/fanfare/service/internal/tracing", trace.WithSchemaURL(semconv.SchemaURL))}
}

type tracedBackend struct {
	replica.Backend
	tracer trace.Tracer
}

func (b *tracedBackend) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	ctx, span := b.startSpan(ctx, "store frame", p.Headers, semconv.MessagingDestinationName(p.Stream.Channel), semconv.MessagingMessageBodySize(len(p.Payload)),
		attribute.String("fanfare.scope", p.Stream.Scope), attribute.Bool("fanfare.ephemeral", p.Ephemeral))
	p.Headers = injectTraceContext(ctx, p.Headers)
	b.Backend.Submit(ctx, p, func(outcome backlog.Outcome, err error) {
		if span.IsRecording() && !outcome.Position.IsZero() {
			span.SetAttributes(semconv.MessagingMessageID(outcome.Position.String()), duplicateAttribute.Bool(outcome.Duplicate))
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
	ctx, span := b.startSpan(ctx, "store batch", headers, semconv.MessagingBatchMessageCount(len(batch)))
	tracedBatch := slices.Clone(batch)
	size := 0
	for i := range tracedBatch {
		tracedBatch[i].Headers = injectTraceContext(ctx, tracedBatch[i].Headers)
		size += tracedBatch[i].Size()
	}
	if size <= backlog.MaxBatchBytes {
		batch = tracedBatch
	}
	outcomes, err := b.Backend.PublishBatch(ctx, batch)
	endSpan(span, err)
	return outcomes, err
}

func (b *tracedBackend) Enqueue(ctx context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	ctx, span := b.startSpan(ctx, "store task", task.Headers, semconv.MessagingDestinationName(task.Group.Channel),
		semconv.MessagingMessageBodySize(len(task.Payload)), semconv.MessagingConsumerGroupName(task.Group.Group))
	task.Headers = injectTraceContext(ctx, task.Headers)
	result, err := b.Backend.Enqueue(ctx, task)
	if err == nil {
		span.SetAttributes(semconv.MessagingMessageID(strconv.FormatInt(result.ID, 10)), duplicateAttribute.Bool(result.Duplicate))
	}
	endSpan(span, err)
	return result, err
}

// startSpan begins a span whose parent is the RPC's span. If the RPC has no span, the
// parent is the trace context in headers. For example, a PublishPipeline call has no span
// because it can last for days; its frames are traced individually instead.
func (b *tracedBackend) startSpan(ctx context.Context, name string, headers map[string]string, attributes ...attribute.KeyValue) (context.Context, trace.Span) {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		ctx = extractTraceContext(ctx, headers)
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

// injectTraceContext returns a copy of headers with the trace context of ctx. Headers
// that already have a trace context are returned unchanged. If they belong to a different
// trace, the current span gets a link to that trace.
func injectTraceContext(ctx context.Context, headers map[string]string) map[string]string {
	span := trace.SpanFromContext(ctx)
	if _, ok := headers[traceparent]; ok {
		link := trace.LinkFromContext(extractTraceContext(ctx, headers))
		if link.SpanContext.TraceID() != span.SpanContext().TraceID() {
			span.AddLink(link)
		}
		return headers
	}
	// If the caller sent an unsampled trace context, pass it on so that subscribers follow
	// the caller's sampling decision. If the unsampled trace began on this server, omit
	// the context, because it would only make every delivery larger.
	if !span.SpanContext().IsSampled() && !hasTraceMetadata(ctx) {
		return headers
	}
	tracedHeaders := propagation.MapCarrier{}
	propagator.Inject(ctx, tracedHeaders)
	maps.Copy(tracedHeaders, headers)
	if backlog.ValidateHeaders(tracedHeaders) != nil {
		return headers
	}
	return tracedHeaders
}
