// Package tracing records a server's OpenTelemetry spans, and stores the W3C trace context
// in the headers of frames and tasks so that subscribers and workers can continue the trace.
//
// Because the trace context is part of the frame, any replica can deliver it to subscribers
// without running tracing code. A server with tracing disabled does not install this
// package's hooks.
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

// propagator handles only the trace context. It omits W3C Baggage, which may hold private
// data, because every subscriber can read a frame's headers.
var propagator propagation.TraceContext

// UnaryInterceptor records a span for each RPC with a trace context in its metadata, except
// for health checks. It never starts a new trace, for two reasons. First, a publish may
// carry its trace context in the frame's headers instead of the metadata. Second, each
// browser subscription makes read RPCs, and a trace for each of those RPCs would be
// noise.
func UnaryInterceptor(provider trace.TracerProvider) grpc.UnaryServerInterceptor {
	// The interceptor calls the otelgrpc stats handler directly. Installing it with
	// grpc.StatsHandler would make grpc-go allocate a stats event for every message sent to a
	// subscriber, even if a filter excluded the subscription RPCs.
	statsHandler := otelgrpc.NewServerHandler(otelgrpc.WithTracerProvider(provider),
		otelgrpc.WithPropagators(propagator), otelgrpc.WithMeterProvider(noop.NewMeterProvider()))
	methods := service.Methods()
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if methods[info.FullMethod].Public || !hasTraceMetadata(ctx) {
			return handler(ctx, req)
		}
		ctx = statsHandler.TagRPC(ctx, &stats.RPCTagInfo{FullMethodName: info.FullMethod})
		response, err := handler(ctx, req)
		statsHandler.HandleRPC(ctx, &stats.End{Error: err})
		return response, err
	}
}

func hasTraceMetadata(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, traceparent)) > 0
}

func extractTraceContext(ctx context.Context, headers map[string]string) context.Context {
	return propagator.Extract(ctx, propagation.MapCarrier(headers))
}
