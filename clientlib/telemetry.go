package clientlib

import (
	"context"
	"maps"
)

// Telemetry observes a [Client] and propagates trace contexts. Package
// [github.com/fanfare-io/fanfare/clientlib/otelclient] implements it for OpenTelemetry. Its
// methods are called concurrently. They must not block or call the client.
//
// Experimental: this interface may change in any release. Package otelclient is stable.
type Telemetry interface {
	// StartPublish is called once for each frame or batch, before the first attempt. The
	// client publishes with the returned context, and calls end with the final result.
	StartPublish(ctx context.Context, frames []FrameInput) (_ context.Context, end func(error))
	// Inject adds the trace context of ctx to headers, which is empty.
	Inject(ctx context.Context, headers map[string]string)
	// Extract returns ctx with the trace context from the headers of a frame or task.
	Extract(ctx context.Context, headers map[string]string) context.Context
	// RecordInterruption reports a streaming RPC that failed and will be retried.
	RecordInterruption(err *Error)
	// RecordFrames reports that a subscription received count frames.
	RecordFrames(count int)
	// RecordGap reports that a subscription received a gap.
	RecordGap(gap *Gap)
}

// WithTelemetry reports the client's activity to t. By default, or if t is nil, nothing is
// reported and no trace context is propagated.
//
// Experimental: see [Telemetry].
func WithTelemetry(t Telemetry) Option { return func(c *config) { c.telemetry.hooks = t } }

// The server's limits on a frame's headers. Injected trace headers count toward these
// limits.
const (
	maxHeaders     = 32
	maxHeaderBytes = 8 << 10
)

// telemetry calls a client's Telemetry, if it has one.
type telemetry struct{ hooks Telemetry }

func (t *telemetry) startPublish(ctx context.Context, frames []FrameInput) (_ context.Context, end func(error)) {
	if t.hooks == nil {
		return ctx, func(error) {}
	}
	return t.hooks.StartPublish(ctx, frames)
}

// inject returns a copy of headers with the trace context added. It returns headers
// unchanged if they already contain a trace context, or if the result would exceed the
// header limits. A frame with a caller-supplied idempotency key gets only the W3C trace
// headers. The server rejects a retry that differs from the original frame, and the W3C
// headers are the only headers that it ignores in that comparison.
func (t *telemetry) inject(ctx context.Context, headers map[string]string, idempotencyKey string) map[string]string {
	if t.hooks == nil {
		return headers
	}
	traceHeaders := map[string]string{}
	t.hooks.Inject(ctx, traceHeaders)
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
	if t.hooks == nil {
		return ctx
	}
	return t.hooks.Extract(ctx, headers)
}

// FrameContext returns ctx with the publisher's trace context, extracted from the
// frame's headers. Without [WithTelemetry] it returns ctx unchanged.
func (c *Client) FrameContext(ctx context.Context, frame *Frame) context.Context {
	return c.telemetry.extract(ctx, frame.Headers)
}

func (t *telemetry) recordInterruption(e *Error) {
	if t.hooks != nil {
		t.hooks.RecordInterruption(e)
	}
}

func (t *telemetry) recordReceived(items []bufferedEvent) {
	if t.hooks == nil {
		return
	}
	frames := 0
	for _, i := range items {
		switch e := i.event.(type) {
		case *Frame:
			frames++
		case *Gap:
			t.hooks.RecordGap(e)
		}
	}
	if frames > 0 {
		t.hooks.RecordFrames(frames)
	}
}
