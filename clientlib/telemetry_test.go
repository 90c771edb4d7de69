package clientlib_test

import (
	"context"
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	otelcodes "go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/otelclient"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func TestTelemetry_PublishSpans(t *testing.T) {
	t.Parallel()
	r := servicetest.Start(t, clienttest.MemoryStore)
	spans := tracetest.NewSpanRecorder()
	tracerProvider := sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans))
	c := clienttest.New(t, r.Addr, otelclient.WithTelemetry(otelclient.Config{TracerProvider: tracerProvider, Propagator: propagation.TraceContext{}}))
	ctx, parent := tracerProvider.Tracer("test").Start(t.Context(), "parent")
	_, err := c.Publish(ctx, frame("s", "12345"))
	require.NoError(t, err)
	_, err = c.PublishBatch(ctx, []clientlib.FrameInput{frame("s", ""), frame("s", "")})
	require.NoError(t, err)
	p := c.NewPublisher(t.Context())
	_, err = p.Publish(ctx, frame("s", ""))
	require.NoError(t, err)
	require.NoError(t, p.Close())
	_, err = c.Publish(ctx, clientlib.FrameInput{})
	require.Error(t, err)

	endedSpans := spans.Ended()
	var names []string
	for _, s := range endedSpans {
		names = append(names, s.Name())
		require.Equal(t, trace.SpanKindProducer, s.SpanKind())
		require.Equal(t, parent.SpanContext().SpanID(), s.Parent().SpanID())
	}
	require.Equal(t, []string{"publish orders", "publish", "publish orders", "publish "}, names)
	for i, want := range []map[string]string{
		{"messaging.system": "fanfare", "messaging.operation.name": "publish", "messaging.operation.type": "send",
			"messaging.destination.name": "orders", "fanfare.scope": "s", "messaging.message.body.size": "5"},
		{"messaging.batch.message_count": "2"},
		{},
		{"error.type": "INVALID_FIELD"},
	} {
		got := map[string]string{}
		for _, a := range endedSpans[i].Attributes() {
			got[string(a.Key)] = a.Value.String()
		}
		require.Subset(t, got, want)
	}
	require.Equal(t, otelcodes.Error, endedSpans[3].Status().Code)

	sub := subscribe(t, c, "s", clientlib.Oldest())
	for _, i := range []int{0, 1, 1, 2} { // the batch's two frames share a span
		got := trace.SpanContextFromContext(c.FrameContext(context.Background(), await[*clientlib.Frame](sub)))
		require.Equal(t, endedSpans[i].SpanContext().TraceID(), got.TraceID())
		require.Equal(t, endedSpans[i].SpanContext().SpanID(), got.SpanID())
	}
}

func TestTelemetry_HeaderInjection(t *testing.T) {
	t.Parallel()
	server := &fakeServer{}
	tracerProvider := sdktrace.NewTracerProvider()
	c := server.client(t, otelclient.WithTelemetry(otelclient.Config{Propagator: propagation.TraceContext{}}))
	ctx, span := tracerProvider.Tracer("test").Start(t.Context(), "parent")
	defer span.End()
	maxCountHeaders := map[string]string{}
	for i := range 32 { // the maximum number of headers
		maxCountHeaders[fmt.Sprint(i)] = ""
	}
	for name, test := range map[string]struct {
		headers          map[string]string
		key              string
		wantTraceContext bool
	}{
		"other headers":                   {headers: map[string]string{"a": "b"}, wantTraceContext: true},
		"no headers":                      {wantTraceContext: true},
		"existing trace":                  {headers: map[string]string{"traceparent": "caller-trace"}},
		"header count at limit":           {headers: maxCountHeaders},
		"header size near limit":          {headers: map[string]string{"a": strings.Repeat("x", 8180)}},
		"caller-supplied idempotency key": {key: "caller-key", wantTraceContext: true},
	} {
		f := frame("s", "")
		f.Headers, f.IdempotencyKey = maps.Clone(test.headers), test.key
		_, err := c.Publish(ctx, f)
		require.NoError(t, err)
		want := map[string]string{}
		maps.Copy(want, test.headers)
		if test.wantTraceContext {
			propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(want))
		}
		sent := server.frames()
		got := sent[len(sent)-1].GetHeaders()
		require.True(t, maps.Equal(want, got), "%s: sent headers %v", name, got)
		require.Equal(t, test.headers, f.Headers, "%s: the caller's map was modified", name)
	}
}

// vendorPropagator injects Zipkin's "b3" header, which is not a W3C trace header.
type vendorPropagator struct{ propagation.TraceContext }

func (vendorPropagator) Inject(_ context.Context, carrier propagation.TextMapCarrier) {
	carrier.Set("b3", "1")
}

// If the caller supplies the idempotency key, the client must not add vendor trace headers.
// Those headers could differ when the caller retries, and the server rejects a key that is
// reused with different content.
func TestTelemetry_CallerKeyOmitsVendorHeaders(t *testing.T) {
	t.Parallel()
	server := &fakeServer{}
	c, f := server.client(t, otelclient.WithTelemetry(otelclient.Config{Propagator: vendorPropagator{}})), frame("s", "")
	for _, f.IdempotencyKey = range []string{"", "caller-key"} {
		_, err := c.Publish(t.Context(), f)
		require.NoError(t, err)
	}
	require.Contains(t, server.frames()[0].GetHeaders(), "b3")
	require.Empty(t, server.frames()[1].GetHeaders())
}

func TestTelemetry_Metrics(t *testing.T) {
	t.Parallel()
	r := servicetest.Start(t, clienttest.MemoryStore)
	proxy := pgtest.Proxy(t, r.Addr)
	metrics := sdkmetric.NewManualReader()
	c := clienttest.New(t, proxy.Addr(), otelclient.WithTelemetry(otelclient.Config{MeterProvider: sdkmetric.NewMeterProvider(sdkmetric.WithReader(metrics))}))
	head := publish(t, c, "s", "1", "2")
	_, err := c.Publish(t.Context(), clientlib.FrameInput{})
	require.Error(t, err)
	sub := subscribe(t, c, "s", clientlib.After(clientlib.Position{Epoch: head.Epoch, Sequence: 99}))
	sub.expectFrames("1", "2")
	await[*clientlib.CaughtUp](sub)
	proxy.Reset()
	await[*clientlib.Subscribed](sub)

	var collected metricdata.ResourceMetrics
	require.NoError(t, metrics.Collect(t.Context(), &collected))
	got := map[string]int64{}
	for _, scope := range collected.ScopeMetrics {
		for _, m := range scope.Metrics {
			switch data := m.Data.(type) {
			case metricdata.Sum[int64]:
				for _, p := range data.DataPoints {
					got[m.Name+labelSuffix(p.Attributes)] += p.Value
				}
			case metricdata.Histogram[float64]:
				for _, p := range data.DataPoints {
					got[m.Name+labelSuffix(p.Attributes)] += int64(p.Count)
				}
			}
		}
	}
	require.Subset(t, got, map[string]int64{
		"messaging.client.operation.duration ":              2,
		"messaging.client.operation.duration INVALID_FIELD": 1,
		"messaging.client.consumed.messages ":               2,
		"fanfare.client.gaps AHEAD":                         1,
	})
	require.Positive(t, got["fanfare.client.interruptions Unavailable"])
}

// labelSuffix returns a data point's error type or gap reason, with a leading space.
func labelSuffix(set attribute.Set) string {
	for _, key := range []attribute.Key{"error.type", "fanfare.gap.reason"} {
		if v, ok := set.Value(key); ok {
			return " " + v.String()
		}
	}
	return " "
}

func TestTelemetry_IgnoresGlobalProviders(t *testing.T) {
	spans := tracetest.NewSpanRecorder()
	previousProvider := otel.GetTracerProvider()
	otel.SetTracerProvider(sdktrace.NewTracerProvider(sdktrace.WithSpanProcessor(spans)))
	otel.SetTextMapPropagator(propagation.TraceContext{})
	defer otel.SetTracerProvider(previousProvider)
	server := &fakeServer{}
	c := server.client(t, otelclient.WithTelemetry(otelclient.Config{}))
	ctx, span := otel.Tracer("test").Start(t.Context(), "parent")
	_, err := c.Publish(ctx, frame("s", ""))
	require.NoError(t, err)
	span.End()
	require.Len(t, spans.Ended(), 1)
	require.Empty(t, server.frames()[0].GetHeaders())
	tracedFrame := &clientlib.Frame{Headers: map[string]string{}}
	propagation.TraceContext{}.Inject(ctx, propagation.MapCarrier(tracedFrame.Headers))
	require.False(t, trace.SpanContextFromContext(c.FrameContext(t.Context(), tracedFrame)).IsValid())
}
