// Package otelclient instruments a [clientlib.Client] with OpenTelemetry:
//
//	client, err := clientlib.Dial("127.0.0.1:7420", otelclient.WithTelemetry(otelclient.Config{
//		TracerProvider: otel.GetTracerProvider(),
//		MeterProvider:  otel.GetMeterProvider(),
//		Propagator:     propagation.TraceContext{},
//	}))
package otelclient

import (
	"context"
	"errors"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	metricnoop "go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"
	"go.opentelemetry.io/otel/trace"
	tracenoop "go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
)

// Config selects the telemetry of a client. A nil field turns its feature off; the global
// OpenTelemetry providers are never used implicitly.
type Config struct {
	// TracerProvider records a producer span for each publish, including its retries.
	TracerProvider trace.TracerProvider

	// MeterProvider enables these instruments:
	//
	//   - messaging.client.operation.duration: histogram of publish latency in seconds.
	//     The error.type attribute is the error reason or the gRPC code.
	//   - messaging.client.consumed.messages: frames received by subscriptions.
	//   - fanfare.client.interruptions: streaming RPCs that failed and were retried, with
	//     the error.type attribute.
	//   - fanfare.client.gaps: gaps received, with the fanfare.gap.reason attribute.
	MeterProvider metric.MeterProvider

	// Propagator adds the trace context to the headers of frames and tasks, unless that
	// would exceed the header limits. Task handlers receive the trace context in their ctx
	// argument. Subscribers extract it with [clientlib.Client.FrameContext].
	//
	// If the caller supplies a frame's idempotency key, only the traceparent, tracestate
	// and baggage headers are added, because the server requires all other headers to be
	// identical on every retry.
	Propagator propagation.TextMapPropagator
}

const (
	// instrumentationScope identifies this library to OpenTelemetry.
	instrumentationScope = "github.com/fanfare-io/fanfare/clientlib"

	publishOperation = "publish"
)

var messagingSystem = semconv.MessagingSystemKey.String("fanfare")

// WithTelemetry returns an option for [clientlib.Dial] or [clientlib.New]. If an instrument
// cannot be created, the error goes to [otel.Handle] and the client works without it.
func WithTelemetry(cfg Config) clientlib.Option {
	if cfg.TracerProvider == nil {
		cfg.TracerProvider = tracenoop.NewTracerProvider()
	}
	if cfg.MeterProvider == nil {
		cfg.MeterProvider = metricnoop.NewMeterProvider()
	}
	if cfg.Propagator == nil {
		cfg.Propagator = propagation.NewCompositeTextMapPropagator()
	}
	meter := cfg.MeterProvider.Meter(instrumentationScope, metric.WithSchemaURL(semconv.SchemaURL))
	counter := func(name, unit, description string) metric.Int64Counter {
		i, err := meter.Int64Counter(name, metric.WithUnit(unit), metric.WithDescription(description))
		handleError(err)
		return i
	}
	duration, err := meter.Float64Histogram("messaging.client.operation.duration",
		metric.WithUnit("s"), metric.WithDescription("Publish latency, including retries."),
		metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10))
	handleError(err)
	return clientlib.WithTelemetry(&telemetry{
		tracer:         cfg.TracerProvider.Tracer(instrumentationScope, trace.WithSchemaURL(semconv.SchemaURL)),
		propagator:     cfg.Propagator,
		duration:       duration,
		consumedFrames: counter("messaging.client.consumed.messages", "{message}", "Frames received by subscriptions."),
		interruptions:  counter("fanfare.client.interruptions", "{interruption}", "Streaming RPCs that failed and were retried."),
		gaps:           counter("fanfare.client.gaps", "{gap}", "Gaps reported to subscriptions."),
	})
}

func handleError(err error) {
	if err != nil {
		otel.Handle(err)
	}
}

// telemetry holds a client's OpenTelemetry instruments. Stream names appear only in
// spans; as metric attributes they would have unbounded cardinality.
type telemetry struct {
	tracer     trace.Tracer
	propagator propagation.TextMapPropagator

	duration       metric.Float64Histogram
	consumedFrames metric.Int64Counter
	interruptions  metric.Int64Counter
	gaps           metric.Int64Counter
}

func (t *telemetry) StartPublish(ctx context.Context, frames []clientlib.FrameInput) (context.Context, func(error)) {
	attributes := []attribute.KeyValue{
		messagingSystem,
		semconv.MessagingOperationName(publishOperation),
		semconv.MessagingOperationTypeSend,
	}
	name := publishOperation
	if len(frames) == 1 {
		f := &frames[0]
		name += " " + f.Stream.Channel
		attributes = append(attributes,
			semconv.MessagingDestinationName(f.Stream.Channel),
			attribute.String("fanfare.scope", f.Stream.Scope),
			semconv.MessagingMessageBodySize(len(f.Payload)))
	} else {
		attributes = append(attributes, semconv.MessagingBatchMessageCount(len(frames)))
	}
	ctx, span := t.tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindProducer), trace.WithAttributes(attributes...))
	start := time.Now()
	return ctx, func(err error) {
		attributes := []attribute.KeyValue{messagingSystem, semconv.MessagingOperationName(publishOperation)}
		if err != nil {
			errorAttr := semconv.ErrorTypeKey.String(errorType(err))
			attributes = append(attributes, errorAttr)
			span.SetAttributes(errorAttr)
			span.SetStatus(codes.Error, err.Error())
		}
		t.duration.Record(ctx, time.Since(start).Seconds(), metric.WithAttributes(attributes...))
		span.End()
	}
}

// errorType returns a low-cardinality label: the error's reason, or else its code.
func errorType(err error) string {
	e, ok := errors.AsType[*clientlib.Error](err)
	switch {
	case !ok:
		return status.FromContextError(err).Code().String()
	case e.Reason != "":
		return e.Reason
	default:
		return e.Code.String()
	}
}

func (t *telemetry) Inject(ctx context.Context, headers map[string]string) {
	t.propagator.Inject(ctx, propagation.MapCarrier(headers))
}

func (t *telemetry) Extract(ctx context.Context, headers map[string]string) context.Context {
	return t.propagator.Extract(ctx, propagation.MapCarrier(headers))
}

func (t *telemetry) RecordInterruption(e *clientlib.Error) {
	t.interruptions.Add(context.Background(), 1, metric.WithAttributes(messagingSystem, semconv.ErrorTypeKey.String(errorType(e))))
}

func (t *telemetry) RecordFrames(count int) {
	t.consumedFrames.Add(context.Background(), int64(count), metric.WithAttributes(messagingSystem, semconv.MessagingOperationName("subscribe")))
}

func (t *telemetry) RecordGap(gap *clientlib.Gap) {
	t.gaps.Add(context.Background(), 1, metric.WithAttributes(messagingSystem, attribute.String("fanfare.gap.reason", gap.Reason.String())))
}
