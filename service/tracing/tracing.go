// Package tracing records a server's OpenTelemetry spans, and stores the W3C trace context
// in the headers of frames and tasks so that subscribers and workers can continue the trace.
//
// The context travels with the frame, so delivery runs no tracing code and works the same
// on every replica. A server without tracing does not install this package's hooks.
package tracing

import (
	"context"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"

	"github.com/fanfare-io/fanfare/service"
)

const traceparent = "traceparent"

// propagator omits baggage, because every subscriber can read a frame's headers.
var propagator propagation.TraceContext

// UnaryInterceptor records a span for each RPC with a trace context in its metadata, except
// for health checks. It never starts a new trace: a publish may already carry a trace
// context in its frame's headers, and the read RPCs made for each browser subscription would
// add noise.
func UnaryInterceptor(provider trace.TracerProvider) grpc.UnaryServerInterceptor {
	// Installing the handler with grpc.StatsHandler would make grpc-go allocate an event for
	// every message to every subscriber, even if a filter excluded those RPCs.
	spans := otelgrpc.NewServerHandler(otelgrpc.WithTracerProvider(provider),
		otelgrpc.WithPropagators(propagator), otelgrpc.WithMeterProvider(noop.NewMeterProvider()))
	methods := service.Methods()
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if methods[info.FullMethod].Public || !hasTraceMetadata(ctx) {
			return handler(ctx, req)
		}
		ctx = spans.TagRPC(ctx, &stats.RPCTagInfo{FullMethodName: info.FullMethod})
		response, err := handler(ctx, req)
		spans.HandleRPC(ctx, &stats.End{Error: err})
		return response, err
	}
}

func hasTraceMetadata(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, traceparent)) > 0
}

func extract(ctx context.Context, headers map[string]string) context.Context {
	return propagator.Extract(ctx, propagation.MapCarrier(headers))
}
