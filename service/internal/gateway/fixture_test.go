package gateway

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	gosse "github.com/tmaxmax/go-sse"
	"go.uber.org/goleak"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is a gateway in front of an in-process Fanfare server (a replica) that uses
// SQLite.
type fixture struct {
	revocations *auth.Revocations
	url         string
	logs        testenv.Logs
	conn        *grpc.ClientConn
	store       *countingStore
	// drain drains the replica and the gateway, as SIGTERM does.
	drain func() error
	// stop shuts down the replica and the gateway. Call it after drain.
	stop func()
}

func newFixture(t *testing.T, config Config) *fixture {
	t.Helper()
	return newFixtureWithDB(t, sqlitebacklog.MemoryPath, config)
}

func newFixtureWithDB(t *testing.T, path string, config Config) *fixture {
	t.Helper()
	return newFixtureOn(t, listen(t), path, config)
}

func newFixtureOn(t *testing.T, lis net.Listener, path string, config Config) *fixture {
	t.Helper()
	lifecycle := replica.NewLifecycle()
	t.Cleanup(lifecycle.Stop)
	f := &fixture{stop: lifecycle.Stop}
	logger := f.logs.Logger()
	config.Logger, config.Rejections = logger, limits.NewRecorder(logger)
	f.url = "http://" + lis.Addr().String()
	gateway := New(lis, config)
	lifecycle.Start("http", gateway.Run)

	store, err := sqlitebacklog.Open(t.Context(), sqlitebacklog.Config{Path: path, Logger: logger})
	require.NoError(t, err)
	f.store = &countingStore{Store: store}
	server := replica.Start(replica.NewSQLiteStore(f.store, store.Bus()), replica.Config{
		Logger: logger, Service: service.Config{DrainDelay: -1, Verifier: config.Verifier, Quotas: config.Quotas, MaxCallAge: config.MaxAge},
	})
	lifecycle.OnStop(server.Stop)
	require.NoError(t, gateway.AttachServer(Backend{Service: server.Server, Serve: server.Serve, MaxFrameBytes: store.MaxFrameBytes()}))
	lifecycle.OnStop(gateway.Detach)
	f.conn, f.revocations = gateway.conn, server.Server.Revocations()
	f.drain = sync.OnceValue(func() error {
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { gateway.Drain(context.Background()) })
		return server.Drain(context.Background())
	})
	t.Cleanup(func() { assert.NoError(t, f.drain()) })
	testenv.Eventually(t, "replica is ready", func() bool { return get(t, f.url+"/healthz").status == http.StatusOK })
	return f
}

// startEdge starts a second gateway that only relays event streams from the fixture's
// replica, as "fanfare edge" does. It returns that gateway's URL.
func (f *fixture) startEdge(t *testing.T, config Config) string {
	return f.startEdgeOn(t, listen(t), config)
}

func (f *fixture) startEdgeOn(t *testing.T, lis net.Listener, config Config) string {
	lifecycle := replica.NewLifecycle()
	t.Cleanup(lifecycle.Stop)
	config.Logger = f.logs.Logger()
	edge := New(lis, config)
	lifecycle.Start("http", edge.Run)
	client := clientlib.New(f.conn, clientlib.WithSession())
	lifecycle.OnStop(func() { _ = client.Close() })
	holder := presence.New(presence.RemoteStore{Conn: f.conn}, presence.Config{Logger: config.Logger})
	lifecycle.Start("presence", holder.Run)
	edge.AttachEdge(client, holder, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}), func() bool { return true })
	lifecycle.OnStop(edge.Detach)
	return "http://" + lis.Addr().String()
}

func listen(t *testing.T) net.Listener {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	return lis
}

// memoryListener replaces a TCP listener in synctest tests. synctest's fake clock does
// not advance while a goroutine waits on a real socket.
type memoryListener struct {
	*bufconn.Listener
	addr string
}

func (l memoryListener) Addr() net.Addr { return &net.UnixAddr{Net: "memory", Name: l.addr} }

// memoryListeners maps addresses to memoryListener values.
var memoryListeners sync.Map

func listenInMemory(t *testing.T) net.Listener {
	lis := memoryListener{bufconn.Listen(64 << 10), rand.Text() + ".invalid:80"}
	memoryListeners.Store(lis.addr, lis)
	t.Cleanup(func() { memoryListeners.Delete(lis.addr) })
	return lis
}

// dialListener connects to a listener returned by listen or listenInMemory.
func dialListener(ctx context.Context, network, addr string) (net.Conn, error) {
	if lis, ok := memoryListeners.Load(addr); ok {
		return lis.(memoryListener).DialContext(ctx)
	}
	return new(net.Dialer).DialContext(ctx, network, addr)
}

func (f *fixture) publish(t *testing.T, channel, scope, payload string) {
	t.Helper()
	frame := &fanfarev1.FrameInput{Channel: channel, Scope: scope, Payload: []byte(payload)}
	_, err := fanfarev1.NewFanfareServiceClient(f.conn).Publish(t.Context(), &fanfarev1.PublishRequest{Frame: frame})
	assert.NoError(t, err)
}

// publishNumbers publishes each number in [from, to) to channel "c", scope "s".
func (f *fixture) publishNumbers(t *testing.T, from, to int) {
	t.Helper()
	for i := from; i < to; i++ {
		f.publish(t, "c", "s", fmt.Sprint(i))
	}
}

func (f *fixture) closeStream(t *testing.T, channel, scope string) {
	t.Helper()
	_, err := fanfarev1.NewFanfareServiceClient(f.conn).CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: channel, Scope: scope})
	require.NoError(t, err)
}

// awaitLog waits for a log line that contains all the substrings.
func (f *fixture) awaitLog(t *testing.T, substrings ...string) {
	t.Helper()
	testenv.Eventually(t, fmt.Sprintf("log line with %q", substrings), func() bool { return len(f.logs.Lines(substrings...)) > 0 })
}

const (
	publishMethod   = fanfarev1.FanfareService_Publish_FullMethodName
	getStreamMethod = fanfarev1.FanfareService_GetStream_FullMethodName
	subscribeMethod = fanfarev1.FanfareService_Subscribe_FullMethodName
)

var http1Client = &http.Client{Transport: &http.Transport{DialContext: dialListener, DisableKeepAlives: true}, Timeout: testenv.Timeout}

func newHTTP2Client(t *testing.T) *http.Client {
	transport := &http.Transport{DialContext: dialListener, Protocols: new(http.Protocols)}
	transport.Protocols.SetUnencryptedHTTP2(true)
	t.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport, Timeout: testenv.Timeout}
}

type requestOption func(*http.Request)

func withHeader(name, value string) requestOption {
	return func(r *http.Request) { r.Header.Set(name, value) }
}

func withToken(token string) requestOption {
	return func(r *http.Request) { r.Header.Add("Authorization", "Bearer "+token) }
}

func withMethod(method string) requestOption { return func(r *http.Request) { r.Method = method } }

func withHost(host string) requestOption { return func(r *http.Request) { r.Host = host } }

// response is a complete HTTP response.
type response struct {
	status int
	header http.Header
	body   string
}

// roundTrip sends a JSON POST request, or a GET request if body is empty.
func roundTrip(t *testing.T, client *http.Client, url, body string, options ...requestOption) *http.Response {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, strings.NewReader(body))
	require.NoError(t, err)
	if body != "" {
		request.Method = http.MethodPost
		request.Header.Set("Content-Type", "application/json")
	}
	for _, option := range options {
		if option != nil {
			option(request)
		}
	}
	r, err := client.Do(request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = r.Body.Close() })
	return r
}

// send calls roundTrip with an HTTP/1.1 client and reads the whole response body.
func send(t *testing.T, url, body string, options ...requestOption) response {
	t.Helper()
	r := roundTrip(t, http1Client, url, body, options...)
	data, err := io.ReadAll(r.Body)
	require.NoError(t, err)
	return response{status: r.StatusCode, header: r.Header, body: string(data)}
}

func get(t *testing.T, url string, options ...requestOption) response {
	t.Helper()
	return send(t, url, "", options...)
}

func preflight(t *testing.T, url, method, origin string) response {
	t.Helper()
	return get(t, url, withMethod(http.MethodOptions), withHeader("Origin", origin),
		withHeader("Access-Control-Request-Method", method), withHeader("Access-Control-Request-Headers", "authorization,baggage,sentry-trace,traceparent"))
}

// field asserts that the status is 200 and returns a value from the JSON body. keys is
// the path to the value through nested objects.
func (r response) field(t *testing.T, keys ...string) (value any) {
	t.Helper()
	require.Equal(t, http.StatusOK, r.status, r.body)
	require.NoError(t, json.Unmarshal([]byte(r.body), &value))
	for _, key := range keys {
		require.Contains(t, value, key)
		value = value.(map[string]any)[key]
	}
	return value
}

func (r response) requireJSONError(t *testing.T, httpStatus int, code, reason string) (problem transcode.Problem) {
	t.Helper()
	require.NoError(t, json.Unmarshal([]byte(r.body), &problem), r.body)
	require.Equal(t, []any{httpStatus, code, reason}, []any{r.status, problem.Code, problem.Reason}, r.body)
	return problem
}

func publishBody(channel, scope, payload string) string {
	return fmt.Sprintf(`{"frame": {"channel": %q, "scope": %q, "payload": %q}}`, channel, scope, payload)
}

// eventStream is an SSE client that does not reconnect.
type eventStream struct {
	t      *testing.T
	header http.Header
	close  func()
	cancel context.CancelCauseFunc
	// events is closed when the stream ends, after err and endedAt are set.
	events  chan gosse.Event
	err     error
	endedAt time.Time
	// last is the event that the test consumed most recently.
	last gosse.Event
}

// openEventStream limits each wait for the stream. The client's timeout does not apply, because it
// would also count the time that the test spends on other work.
func openEventStream(t *testing.T, client *http.Client, url string, options ...requestOption) *eventStream {
	t.Helper()
	ctx, cancel := context.WithCancelCause(t.Context())
	s := &eventStream{t: t, cancel: cancel, events: make(chan gosse.Event, 1000)}
	defer s.limitWait().Stop()
	unlimited := *client
	unlimited.Timeout = 0
	r := roundTrip(t, &unlimited, url, "", append(options, func(r *http.Request) { *r = *r.WithContext(ctx) })...)
	require.Equal(t, http.StatusOK, r.StatusCode)
	s.header, s.close = r.Header, func() { _ = r.Body.Close() }
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() {
		for event, err := range gosse.Read(r.Body, nil) {
			// Skip events that contain only an ID. go-sse emits them, but a browser does
			// not.
			if s.err = err; event.Type != "" || event.Data != "" {
				s.events <- event
			}
		}
		s.endedAt = time.Now()
		close(s.events)
	})
	return s
}

// limitWait ends the stream unless the timer is stopped in time.
func (s *eventStream) limitWait() *time.Timer {
	return time.AfterFunc(testenv.Timeout, func() { s.cancel(errors.New("timed out waiting for the event stream")) })
}

func isFrame(event gosse.Event) bool { return !strings.HasPrefix(event.Type, "fanfare.") }

func (s *eventStream) next() gosse.Event {
	s.t.Helper()
	defer s.limitWait().Stop()
	event, ok := <-s.events
	if !ok {
		s.t.Fatalf("event stream ended: %v", s.err)
	}
	s.last = event
	return event
}

// nextFrame skips control events and returns the next frame's data.
func (s *eventStream) nextFrame() string {
	s.t.Helper()
	for {
		if event := s.next(); isFrame(event) {
			return event.Data
		}
	}
}

// skipTo returns the next event of the given type.
func (s *eventStream) skipTo(eventType string) gosse.Event {
	s.t.Helper()
	for {
		if event := s.next(); event.Type == eventType {
			return event
		}
	}
}

// readToEnd waits for the stream to end cleanly and returns the remaining frames' data.
func (s *eventStream) readToEnd() (frames []string) {
	s.t.Helper()
	defer s.limitWait().Stop()
	for s.last = range s.events {
		if isFrame(s.last) {
			frames = append(frames, s.last.Data)
		}
	}
	require.NoError(s.t, s.err)
	return frames
}

// Fragments of raw requests. For HTTP/2, see RFC 9113, sections 3.4, 6.2 and 6.5.
const (
	http1PartialHeader = "GET /healthz HTTP/1.1\r\nHost: localhost\r\nX-Slow: "
	http2Preface       = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	http2Settings      = "\x00\x00\x00\x04\x00\x00\x00\x00\x00"
	http2PartialHeader = "\x00\x00\x01\x01\x00\x00\x00\x00\x01\x82"
)

func rawGet(path string) string { return "GET " + path + " HTTP/1.1\r\nHost: localhost\r\n\r\n" }

func rawPostHeader(path, contentType string, length int) string {
	return fmt.Sprintf("POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n", path, contentType, length)
}

// dialRaw opens a connection to a gateway and writes data.
func dialRaw(t *testing.T, url, data string) net.Conn {
	t.Helper()
	conn, err := dialListener(t.Context(), "tcp", strings.TrimPrefix(url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	require.NoError(t, conn.SetDeadline(time.Now().Add(testenv.Timeout)))
	_, err = io.WriteString(conn, data)
	require.NoError(t, err)
	return conn
}

// subscribeRaw opens a new connection and subscribes to scope "s" of channel, using the
// Connect protocol.
func subscribeRaw(t *testing.T, url, channel string) net.Conn {
	t.Helper()
	message := fmt.Sprintf(`{"channel": %q, "scope": "s"}`, channel)
	// Connect prefixes each streamed message with a flags byte and a 4-byte length.
	body := string(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message)))) + message
	conn := dialRaw(t, url, rawPostHeader(subscribeMethod, "application/connect+json", len(body))+body)
	require.NoError(t, readUntil(conn, "subscribed"))
	return conn
}

// readUntil reads until text has been received. It may consume data after text.
func readUntil(r io.Reader, text string) error {
	var received []byte
	buf := make([]byte, 4<<10)
	for !bytes.Contains(received, []byte(text)) {
		n, err := r.Read(buf)
		if err != nil {
			return fmt.Errorf("waiting for %q after %.500q: %w", text, received, err)
		}
		received = append(received, buf[:n]...)
	}
	return nil
}

// writeSlowlyUntilError writes data at intervals until a write fails, and returns that
// error.
func writeSlowlyUntilError(conn net.Conn, data string) error {
	for {
		if _, err := io.WriteString(conn, data); err != nil {
			return err
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// closedByServer reads and discards data until conn is closed or its deadline passes. It
// reports whether conn was closed.
func closedByServer(conn net.Conn) bool {
	_, err := io.Copy(io.Discard, conn)
	return !os.IsTimeout(err)
}

// rpcProtocol is a combination of RPC protocol, encoding and HTTP version.
type rpcProtocol struct {
	http2   bool
	options []connect.ClientOption
}

var rpcProtocols = map[string]rpcProtocol{
	"Connect JSON HTTP1":  {false, []connect.ClientOption{connect.WithProtoJSON()}},
	"Connect gzip HTTP1":  {false, []connect.ClientOption{connect.WithSendGzip()}},
	"Connect HTTP2":       {true, nil},
	"gRPC-Web HTTP1":      {false, []connect.ClientOption{connect.WithGRPCWeb()}},
	"gRPC-Web JSON HTTP2": {true, []connect.ClientOption{connect.WithGRPCWeb(), connect.WithProtoJSON()}},
	"gRPC":                {true, []connect.ClientOption{connect.WithGRPC()}},
}

func newRPCClient[Request, Response any](t *testing.T, protocol rpcProtocol, url string) *connect.Client[Request, Response] {
	client := http1Client
	if protocol.http2 {
		client = newHTTP2Client(t)
	}
	return connect.NewClient[Request, Response](client, url, protocol.options...)
}

type subscription = connect.ServerStreamForClient[fanfarev1.SubscribeResponse]

// subscribe calls the Subscribe RPC. token may be empty.
func (f *fixture) subscribe(t *testing.T, protocol rpcProtocol, channel, scope, token string) *subscription {
	t.Helper()
	request := connect.NewRequest(&fanfarev1.SubscribeRequest{Channel: channel, Scope: scope})
	if token != "" {
		request.Header().Set("Authorization", "Bearer "+token)
	}
	client := newRPCClient[fanfarev1.SubscribeRequest, fanfarev1.SubscribeResponse](t, protocol, f.url+subscribeMethod)
	stream, err := client.CallServerStream(t.Context(), request)
	require.NoError(t, err)
	t.Cleanup(func() { _ = stream.Close() })
	return stream
}

func requireRPCError(t *testing.T, err error, code connect.Code, reason string) {
	t.Helper()
	var rpcErr *connect.Error
	require.ErrorAs(t, err, &rpcErr)
	require.Equal(t, code, rpcErr.Code(), rpcErr.Message())
	require.NotEmpty(t, rpcErr.Message())
	var reasons []string
	for _, detail := range rpcErr.Details() {
		value, err := detail.Value()
		require.NoError(t, err)
		if info, ok := value.(*errdetails.ErrorInfo); ok {
			reasons = append(reasons, info.GetReason())
		}
	}
	require.Equal(t, []string{reason}, reasons)
}
