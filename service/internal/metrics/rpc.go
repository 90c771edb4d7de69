package metrics

import (
	"context"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// rpcMetrics counts and times RPCs. It uses the metric names and labels of
// go-grpc-middleware's Prometheus provider. The provider itself is not used, because it
// does a costly label lookup for every streamed message.
//
// The number of label values is bounded, because grpc-go rejects calls to unknown methods
// before interceptors run.
type rpcMetrics struct {
	started, handled *prometheus.CounterVec
	duration         *prometheus.HistogramVec
}

func newRPCMetrics(factory promauto.Factory) *rpcMetrics {
	labels := []string{"grpc_type", "grpc_service", "grpc_method"}
	return &rpcMetrics{
		started:  factory.NewCounterVec(prometheus.CounterOpts{Name: "grpc_server_started_total", Help: "RPCs started."}, labels),
		handled:  factory.NewCounterVec(prometheus.CounterOpts{Name: "grpc_server_handled_total", Help: "RPCs finished."}, append(labels, "grpc_code")),
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{Name: "grpc_server_handling_seconds", Help: "Duration of unary RPCs.", Buckets: latencyBuckets}, labels),
	}
}

func (m *rpcMetrics) interceptUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	service, method := splitMethod(info.FullMethod)
	m.started.WithLabelValues("unary", service, method).Inc()
	start := time.Now()
	response, err := handler(ctx, req)
	m.duration.WithLabelValues("unary", service, method).Observe(time.Since(start).Seconds())
	m.handled.WithLabelValues("unary", service, method, codeName(err)).Inc()
	return response, err
}

func (m *rpcMetrics) interceptStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	kind := "server_stream"
	if info.IsClientStream {
		kind = "bidi_stream"
	}
	service, method := splitMethod(info.FullMethod)
	m.started.WithLabelValues(kind, service, method).Inc()
	err := handler(srv, stream)
	m.handled.WithLabelValues(kind, service, method, codeName(err)).Inc()
	return err
}

func splitMethod(fullMethod string) (service, method string) {
	service, method, _ = strings.Cut(strings.TrimPrefix(fullMethod, "/"), "/")
	return service, method
}

// codeName returns the status code that grpc-go sends for a handler's error.
func codeName(err error) string {
	st, ok := status.FromError(err)
	if !ok {
		st = status.FromContextError(err)
	}
	return st.Code().String()
}
