//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	collectorv1 "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/otelclient"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// otlpReceiver accepts spans over gRPC and HTTP on one port.
type otlpReceiver struct {
	collectorv1.UnimplementedTraceServiceServer
	url  string
	json testenv.Logs // the bodies of exports in JSON

	mu    sync.Mutex
	spans map[string]receivedSpan // by traceparent
}

type receivedSpan struct {
	name   string // the export protocol and the span's name, as in "grpc store frame"
	parent string // the traceparent of the parent span
}

func startOTLPReceiver(t *testing.T) *otlpReceiver {
	r, grpcServer, mux := &otlpReceiver{spans: map[string]receivedSpan{}}, grpc.NewServer(), http.NewServeMux()
	collectorv1.RegisterTraceServiceServer(grpcServer, r)
	mux.Handle("/", grpcServer)
	mux.HandleFunc("POST /v1/traces", func(_ http.ResponseWriter, req *http.Request) {
		var export collectorv1.ExportTraceServiceRequest
		if body, err := io.ReadAll(req.Body); err == nil && json.Valid(body) {
			_, _ = r.json.Write(body)
		} else if err == nil && assert.NoError(t, proto.Unmarshal(body, &export)) {
			r.record("http/protobuf", &export)
		}
	})
	server := httptest.NewUnstartedServer(mux)
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetHTTP1(true)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	t.Cleanup(server.Close)
	r.url = server.URL
	return r
}

func (r *otlpReceiver) Export(_ context.Context, req *collectorv1.ExportTraceServiceRequest) (*collectorv1.ExportTraceServiceResponse, error) {
	r.record("grpc", req)
	return &collectorv1.ExportTraceServiceResponse{}, nil
}

func (r *otlpReceiver) record(protocol string, req *collectorv1.ExportTraceServiceRequest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, resource := range req.GetResourceSpans() {
		for _, scope := range resource.GetScopeSpans() {
			for _, s := range scope.GetSpans() {
				toTraceparent := func(id []byte) string { return fmt.Sprintf("00-%x-%x-01", s.GetTraceId(), id) }
				r.spans[toTraceparent(s.GetSpanId())] = receivedSpan{protocol + " " + s.GetName(), toTraceparent(s.GetParentSpanId())}
			}
		}
	}
}

func (r *otlpReceiver) snapshot() map[string]receivedSpan {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.spans)
}

// awaitDescendant waits for spans with the given names. The first span must be a child of
// parent, and each later span a child of the previous span. It returns the traceparent of
// the last span.
func (r *otlpReceiver) awaitDescendant(t *testing.T, parent string, names ...string) string {
	t.Helper()
	for _, name := range names {
		testenv.Eventually(t, name+" to be exported as a child of "+parent, func() bool {
			for id, span := range r.snapshot() {
				if span == (receivedSpan{name, parent}) {
					parent = id
					return true
				}
			}
			return false
		})
	}
	return parent
}

func serveWithTracing(t *testing.T, store, endpoint, protocol string, env ...string) (p *servicetest.Process, address string) {
	cmd := command(t, "serve --grpc 127.0.0.1:0 --http 127.0.0.1:0 --store", store)
	cmd.Env = append(cmd.Env, "OTEL_EXPORTER_OTLP_ENDPOINT="+endpoint, "OTEL_EXPORTER_OTLP_PROTOCOL="+protocol, "OTEL_BSP_SCHEDULE_DELAY=20")
	cmd.Env = append(cmd.Env, env...)
	p = servicetest.Launch(t, cmd)
	return p, awaitReady(t, p)
}

// traceparent returns a W3C traceparent header whose trace ID and span ID are both n.
func traceparent(n int) string { return fmt.Sprintf("00-%032x-%016x-01", n, n) }

func withTrace(ctx context.Context, n int) context.Context {
	return propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{"traceparent": traceparent(n)})
}

func TestTracing_AcrossReplicas(t *testing.T) {
	t.Parallel()
	store, receiver := pgtest.NewDatabase(t), startOTLPReceiver(t)
	_, firstAddress := serveWithTracing(t, store, receiver.url, "grpc")
	secondReplica, secondAddress := serveWithTracing(t, store, receiver.url, "http/protobuf")
	subscriber := servicetest.Launch(t, command(t, "subscribe c s --json --server", secondAddress))
	browser := servicetest.Launch(t, exec.Command("curl", "-sN", httpURL(t, secondReplica)+"/v1/events/c/s?format=json"))
	awaitOutput(t, browser, "caught_up")
	awaitDelivery := func(header string) {
		awaitOutput(t, subscriber, header)
		awaitOutput(t, browser, header)
	}
	const publishMethod = "fanfare.v1.FanfareService/Publish"

	// A generated gRPC client publishes a frame, and then retries it in a different trace.
	for n := 1; n <= 2; n++ {
		response, err := dialWithFastReconnect(t, firstAddress).Publish(metadata.AppendToOutgoingContext(t.Context(), "traceparent", traceparent(n)),
			&fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Scope: "s", IdempotencyKey: "k"}}, grpc.WaitForReady(true))
		require.NoError(t, err)
		require.Equal(t, n == 2, response.GetDuplicate())
	}
	awaitDelivery(receiver.awaitDescendant(t, traceparent(1), "grpc "+publishMethod, "grpc store frame"))
	receiver.awaitDescendant(t, traceparent(2), "grpc "+publishMethod, "grpc store frame")

	// Publish over HTTP.
	output(t, exec.Command("curl", "-sf", httpURL(t, secondReplica)+"/v1/publish", "-H", "traceparent: "+traceparent(3),
		"-H", "Content-Type: application/json", "-d", `{"frame": {"channel": "c", "scope": "s"}}`))
	awaitDelivery(receiver.awaitDescendant(t, traceparent(3), "http/protobuf "+publishMethod, "http/protobuf store frame"))

	// Publish through SQL, which creates no spans.
	_, err := pgtest.Dial(t, store).Exec(t.Context(), `select fanfare.publish('c', 's', 'x', headers => jsonb_build_object('traceparent', $1::text))`, traceparent(4))
	require.NoError(t, err)
	awaitDelivery(traceparent(4))

	// Publish through the client library's Publisher.
	publisher := clienttest.New(t, firstAddress, otelclient.WithTelemetry(otelclient.Config{Propagator: propagation.TraceContext{}})).NewPublisher(t.Context())
	_, err = publisher.Publish(withTrace(t.Context(), 5), clientlib.FrameInput{Stream: clientlib.Stream{Channel: "c", Scope: "s"}})
	require.NoError(t, err)
	require.NoError(t, publisher.Close())
	awaitDelivery(traceparent(5))
	receiver.awaitDescendant(t, traceparent(5), "grpc store frame")

	// The two gRPC publishes and the HTTP publish create two spans each, and the Publisher
	// creates one.
	require.Len(t, receiver.snapshot(), 7, "only publishes may create spans")
}

func TestTracing_Tasks(t *testing.T) {
	t.Parallel()
	receiver := startOTLPReceiver(t)
	_, address := serveWithTracing(t, "sqlite::memory:", receiver.url, "grpc")
	client := clienttest.New(t, address, otelclient.WithTelemetry(otelclient.Config{Propagator: propagation.TraceContext{}}))
	// The client library stores the trace context in the first task's headers. For the second
	// task, the server takes the trace context from the gRPC metadata.
	for i, enqueueCtx := range []context.Context{withTrace(t.Context(), 1), metadata.AppendToOutgoingContext(t.Context(), "traceparent", traceparent(2))} {
		group := fmt.Sprint(i)
		_, err := client.Enqueue(enqueueCtx, "c", group, nil, clientlib.EnqueueOptions{})
		require.NoError(t, err)
		var got trace.TraceID
		ctx, stop := context.WithCancel(clienttest.Context(t))
		require.NoError(t, client.Work(ctx, "c", group, func(ctx context.Context, _ *clientlib.Task) error {
			got = trace.SpanContextFromContext(ctx).TraceID()
			stop()
			return nil
		}, clientlib.WorkOptions{}))
		require.Contains(t, traceparent(i+1), got.String())
	}
	receiver.awaitDescendant(t, traceparent(1), "grpc store task")
	receiver.awaitDescendant(t, traceparent(2), "grpc fanfare.v1.TaskService/Enqueue", "grpc store task")
}

func TestTracing_LogsExportFailure(t *testing.T) {
	t.Parallel()
	server, address := serveWithTracing(t, "sqlite::memory:", startOTLPReceiver(t).url+"/wrong", "http/protobuf")
	output(t, command(t, "publish c s --data x --server", address))
	awaitOutput(t, server, `level=WARN msg="tracing error"`)
}

func TestTracing_PlatformSettings(t *testing.T) {
	t.Parallel()
	receiver := startOTLPReceiver(t)
	address := strings.TrimPrefix(receiver.url, "http://")
	for i, c := range []struct{ endpoint, protocol, exportedAs string }{
		{address, "grpc", "grpc"},
		{strings.Replace(address, "127.0.0.1", "localhost", 1), "grpc", "grpc"},
		{receiver.url, "thrift", "http/protobuf"},
		{receiver.url, "http/json", ""},
	} {
		server, address := serveWithTracing(t, "sqlite::memory:", c.endpoint, c.protocol, "OTEL_TRACES_EXPORTER=otlp,console", "OTEL_EXPORTER_OTLP_INSECURE=true")
		awaitOutput(t, server, "level=WARN.*OTEL_TRACES_EXPORTER value=console")
		output(t, command(t, "publish c s --data x --server", address, "--header", "traceparent="+traceparent(i+1)))
		if c.exportedAs != "" {
			receiver.awaitDescendant(t, traceparent(i+1), c.exportedAs+" store frame")
		} else {
			testenv.Eventually(t, "a span to be exported in JSON", func() bool { return strings.Contains(receiver.json.String(), "store frame") })
		}
		require.NotContains(t, server.Log(), "level=ERROR")
	}
}
