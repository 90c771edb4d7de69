package clientlib

import (
	"context"
	"maps"
	"time"

	"go.opentelemetry.io/otel/attribute"
	otelcodes "go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"
)

const (
	// instrumentationScope identifies this library to OpenTelemetry.
	instrumentationScope = "github.com/fanfare-io/fanfare/clientlib"

	publishOperation = "publish"

	// The server's limits on a frame's headers. Injected trace headers count toward these
	// limits.
	maxHeaders     = 32
	maxHeaderBytes = 8 << 10
)

var messagingSystem = semconv.MessagingSystemKey.String("fanfare")

// telemetry holds a client's OpenTelemetry instruments. Stream names appear only in
// spans; as metric attributes they would have unbounded cardinality.
type telemetry struct {
	tracer     trace.Tracer
	propagator propagation.TextMapPropagator // may be nil

	duration       metric.Float64Histogram
	consumedFrames metric.Int64Counter
	interruptions  metric.Int64Counter
	gaps           metric.Int64Counter
}

func (c *config) newTelemetry() telemetry {
	meter := c.meters.Meter(instrumentationScope, metric.WithSchemaURL(semconv.SchemaURL))
	counter := func(name, unit, description string) metric.Int64Counter {
		i, err := meter.Int64Counter(name, metric.WithUnit(unit), metric.WithDescription(description))
		c.logInstrumentError(err)
		return i
	}
	duration, err := meter.Float64Histogram("messaging.client.operation.duration",
		metric.WithUnit("s"), metric.WithDescription("Publish latency, including retries."),
		metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10))
	c.logInstrumentError(err)
	return telemetry{
		tracer:         c.tracers.Tracer(instrumentationScope, trace.WithSchemaURL(semconv.SchemaURL)),
		propagator:     c.propagator,
		duration:       duration,
		consumedFrames: counter("messaging.client.consumed.messages", "{message}", "Frames received by subscriptions."),
		interruptions:  counter("fanfare.client.interruptions", "{interruption}", "Streaming RPCs that failed and were retried."),
		gaps:           counter("fanfare.client.gaps", "{gap}", "Gaps reported to subscriptions."),
	}
}

// logInstrumentError logs err, if any. The client works without the instrument.
func (c *config) logInstrumentError(err error) {
	if err != nil {
		c.logger.Warn("failed to create metric instrument", "error", err)
	}
}

// publishSpan traces and times one publish.
type publishSpan struct {
	telemetry *telemetry
	span      trace.Span
	start     time.Time
}

func (t *telemetry) startPublish(ctx context.Context, frames []FrameInput) (context.Context, publishSpan) {
	attributes := []attribute.KeyValue{
		messagingSystem,
		semconv.MessagingOperationName(publishOperation),
		semconv.MessagingOperationTypeSend,
	}
	name := publishOperation
	if len(frames) == 1 {
		f := &frames[0]
		name += " " + f.Channel
		attributes = append(attributes,
			semconv.MessagingDestinationName(f.Channel),
			attribute.String("fanfare.scope", f.Scope),
			semconv.MessagingMessageBodySize(len(f.Payload)))
	} else {
		attributes = append(attributes, semconv.MessagingBatchMessageCount(len(frames)))
	}
	ctx, span := t.tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindProducer), trace.WithAttributes(attributes...))
	return ctx, publishSpan{telemetry: t, span: span, start: time.Now()}
}

// end records the publish's final result.
func (p publishSpan) end(ctx context.Context, err error) {
	attributes := []attribute.KeyValue{messagingSystem, semconv.MessagingOperationName(publishOperation)}
	if err != nil {
		errorAttr := semconv.ErrorTypeKey.String(errorType(err))
		attributes = append(attributes, errorAttr)
		p.span.SetAttributes(errorAttr)
		p.span.SetStatus(otelcodes.Error, err.Error())
	}
	p.telemetry.duration.Record(ctx, time.Since(p.start).Seconds(), metric.WithAttributes(attributes...))
	p.span.End()
}

// errorType returns a low-cardinality label: the error's reason, or else its code.
func errorType(err error) string {
	e := toError(err)
	if e.Reason != "" {
		return e.Reason
	}
	return e.Code.String()
}

// inject returns a copy of headers with the trace context added. It returns headers
// unchanged if they already contain a trace context, or if the result would exceed the
// header limits. A frame with a caller-supplied idempotency key gets only the W3C trace
// headers. The server rejects a retry that differs from the original frame, and the W3C
// headers are the only headers that it ignores in that comparison.
func (t *telemetry) inject(ctx context.Context, headers map[string]string, idempotencyKey string) map[string]string {
	if t.propagator == nil {
		return headers
	}
	traceHeaders := propagation.MapCarrier{}
	t.propagator.Inject(ctx, traceHeaders)
	if idempotencyKey != "" {
		maps.DeleteFunc(traceHeaders, func(name, _ string) bool { return name != "traceparent" && name != "tracestate" && name != "baggage" })
	}
	totalBytes := 0
	for name, value := range headers {
		if _, exists := traceHeaders[name]; exists {
			return headers
		}
		totalBytes += len(name) + len(value)
	}
	for name, value := range traceHeaders {
		totalBytes += len(name) + len(value)
	}
	if len(traceHeaders) == 0 || len(headers)+len(traceHeaders) > maxHeaders || totalBytes > maxHeaderBytes {
		return headers
	}
	maps.Copy(traceHeaders, headers)
	return traceHeaders
}

func (t *telemetry) extract(ctx context.Context, headers map[string]string) context.Context {
	if t.propagator == nil {
		return ctx
	}
	return t.propagator.Extract(ctx, propagation.MapCarrier(headers))
}

// FrameContext returns ctx with the publisher's trace context, extracted from the
// frame's headers. Without [WithPropagator] it returns ctx unchanged.
func (c *Client) FrameContext(ctx context.Context, frame *Frame) context.Context {
	return c.telemetry.extract(ctx, frame.Headers)
}

func (t *telemetry) recordInterruption(e *Error) {
	t.interruptions.Add(context.Background(), 1, metric.WithAttributes(messagingSystem, semconv.ErrorTypeKey.String(errorType(e))))
}

func (t *telemetry) recordReceived(items []bufferedEvent) {
	frames := int64(0)
	for _, i := range items {
		switch e := i.event.(type) {
		case *Frame:
			frames++
		case *Gap:
			t.gaps.Add(context.Background(), 1, metric.WithAttributes(messagingSystem, attribute.String("fanfare.gap.reason", e.Reason.String())))
		}
	}
	if frames > 0 {
		t.consumedFrames.Add(context.Background(), frames, metric.WithAttributes(messagingSystem, semconv.MessagingOperationName("subscribe")))
	}
}
