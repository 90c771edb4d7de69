package tracing

import (
	"context"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/codes"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/replica"
)

const (
	traceID = "11111111111111111111111111111111"
	// W3C traceparent values. The last field is 01 if the trace is sampled.
	sampledParent    = "00-" + traceID + "-1111111111111111-01"
	unsampledParent  = "00-" + traceID + "-1111111111111111-00"
	otherTraceParent = "00-22222222222222222222222222222222-2222222222222222-01"
)

type fakeBackend struct {
	replica.Backend
	stored []backlog.Publication
}

func (b *fakeBackend) PublishBatch(_ context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	b.stored = batch
	return nil, backlog.ValidateBatch(batch, backlog.MaxBatchBytes)
}

func TestPropagation(t *testing.T) {
	headersAtCountLimit := map[string]string{}
	for i := range backlog.MaxHeaders {
		headersAtCountLimit[strconv.Itoa(i)] = ""
	}
	for name, test := range map[string]struct {
		metadata             string // the traceparent in the RPC's metadata
		headers              map[string]string
		payloadBytes         int
		wantTraceparent      string // a pattern for the added traceparent; empty if the headers must not change
		wantSpans, wantLinks int
	}{
		"trace in metadata":     {metadata: sampledParent, headers: map[string]string{"a": "b"}, wantTraceparent: traceID + "-.*-01", wantSpans: 2},
		"unsampled caller":      {metadata: unsampledParent, wantTraceparent: traceID + "-.*-00"},
		"no incoming trace":     {},
		"trace in frame header": {headers: map[string]string{traceparent: sampledParent}, wantSpans: 1},
		"different traces":      {metadata: sampledParent, headers: map[string]string{traceparent: otherTraceParent}, wantSpans: 2, wantLinks: 1},
		"malformed header":      {metadata: sampledParent, headers: map[string]string{traceparent: "x"}, wantSpans: 2},
		"header count limit":    {metadata: sampledParent, headers: headersAtCountLimit, wantSpans: 2},
		"header size limit":     {metadata: sampledParent, headers: map[string]string{"a": strings.Repeat("x", backlog.MaxHeaderBytes-1)}, wantSpans: 2},
		"batch size limit":      {metadata: sampledParent, payloadBytes: backlog.MaxBatchBytes - 1, wantSpans: 2},
	} {
		t.Run(name, func(t *testing.T) {
			spans, backend := tracetest.NewSpanRecorder(), &fakeBackend{}
			provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans), sdktrace.WithSampler(sdktrace.ParentBased(sdktrace.NeverSample())))
			ctx := t.Context()
			if test.metadata != "" {
				ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(traceparent, test.metadata, "tracestate", "k=v", "baggage", "user=1"))
			}
			batch := []backlog.Publication{{Stream: backlog.StreamName{Channel: "c"}, Headers: test.headers, Payload: make([]byte, test.payloadBytes)}}
			_, err := UnaryInterceptor(provider)(ctx, nil, &grpc.UnaryServerInfo{FullMethod: fanfarev1.FanfareService_PublishBatch_FullMethodName},
				func(ctx context.Context, _ any) (any, error) {
					return WrapBackend(backend, provider).PublishBatch(ctx, batch)
				})
			require.NoError(t, err)

			if got := backend.stored[0].Headers; test.wantTraceparent == "" {
				require.Equal(t, test.headers, got)
			} else {
				require.Regexp(t, test.wantTraceparent, got[traceparent])
				require.Equal(t, "k=v", got["tracestate"])
				require.Len(t, got, len(test.headers)+2, "only traceparent and tracestate may be added")
			}
			require.Len(t, spans.Ended(), test.wantSpans)
			links := 0
			for _, span := range spans.Ended() {
				require.Equal(t, traceID, span.SpanContext().TraceID().String())
				links += len(span.Links())
			}
			require.Equal(t, test.wantLinks, links)
		})
	}
}

func TestUnaryInterceptor_SkipsUntracedCallsAndRecordsErrors(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	provider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	tracedCtx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(traceparent, sampledParent))
	call := func(ctx context.Context, method string) {
		_, err := UnaryInterceptor(provider)(ctx, nil, &grpc.UnaryServerInfo{FullMethod: method},
			func(context.Context, any) (any, error) { return nil, backlog.ErrUnavailable })
		require.ErrorIs(t, err, backlog.ErrUnavailable)
	}
	call(tracedCtx, grpc_health_v1.Health_Check_FullMethodName)
	call(t.Context(), fanfarev1.FanfareService_GetStream_FullMethodName)
	require.Empty(t, spans.Ended(), "health checks and calls without trace metadata must not be traced")

	call(tracedCtx, fanfarev1.FanfareService_GetStream_FullMethodName)
	_, err := WrapBackend(&fakeBackend{}, provider).PublishBatch(t.Context(), nil)
	require.Error(t, err)
	require.Len(t, spans.Ended(), 2)
	for _, span := range spans.Ended() {
		require.Equal(t, codes.Error, span.Status().Code)
	}
}
