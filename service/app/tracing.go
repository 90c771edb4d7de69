package app

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/go-logr/logr"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	semconv "go.opentelemetry.io/otel/semconv/v1.43.0"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/service/internal/tracing"
)

// Values of [ServeConfig.TraceProtocol].
const (
	TraceProtocolGRPC = "grpc"
	TraceProtocolHTTP = "http/protobuf"
	TraceProtocolJSON = "http/json"
)

// traceFlushTimeout limits the final export of spans. The whole shutdown must finish within
// shutdownTimeout, and the service may spend 15 s of that time waiting for calls to end.
// The export must fit in the remainder.
const traceFlushTimeout = 4 * time.Second

// startTracing starts exporting spans if tracing is enabled. Exporting stops at shutdown.
func (s *server) startTracing(ctx context.Context) error {
	if s.cfg.TraceProtocol == "" {
		return nil
	}
	logTracingErrors(s.cfg.Logger)
	exporter, err := newTraceExporter(ctx, s.cfg.TraceProtocol)
	if err != nil {
		return fmt.Errorf("cannot create trace exporter: %w", err)
	}
	serviceResource, err := resource.New(ctx, resource.WithTelemetrySDK(),
		resource.WithAttributes(semconv.ServiceName("fanfare"), semconv.ServiceVersion(s.cfg.Service.Version), semconv.ServiceInstanceID(s.cfg.Service.Instance)),
		resource.WithFromEnv())
	if err != nil {
		otel.Handle(err) // not fatal: serviceResource holds the attributes that were valid
	}
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(serviceResource))
	s.lifecycle.OnStop(func() {
		ctx, cancel := context.WithTimeout(context.Background(), traceFlushTimeout)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			s.cfg.Logger.Warn("cannot export the remaining spans", "error", err)
		}
	})
	s.traces = provider
	s.cfg.Service.UnaryInterceptors = append(slices.Clip(s.cfg.Service.UnaryInterceptors), tracing.UnaryInterceptor(provider))
	s.cfg.Logger.Info("exporting traces", "protocol", s.cfg.TraceProtocol)
	return nil
}

func newTraceExporter(ctx context.Context, protocol string) (*otlptrace.Exporter, error) {
	if protocol == TraceProtocolGRPC {
		return otlptracegrpc.New(ctx)
	}
	encoding := otlptracehttp.EncodingProtobuf
	if protocol == TraceProtocolJSON {
		encoding = otlptracehttp.EncodingJSON
	}
	return otlptracehttp.New(ctx, otlptracehttp.WithEncoding(encoding))
}

// logTracingErrors sends the OpenTelemetry SDK's messages to logger. By default the SDK
// writes them to standard error in its own format.
func logTracingErrors(logger *slog.Logger) {
	sampler := &logsample.Sampler{Interval: time.Minute, Burst: 3}
	otel.SetLogger(logr.FromSlogHandler(logger.Handler()))
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) {
		sampler.Log(context.Background(), logger, slog.LevelWarn, "tracing error", "error", err)
	}))
}
