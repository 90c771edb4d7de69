package sse_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { clienttest.MainWithExamples(m) }

// streamPath is the URL path of clienttest.Stream("1").
const streamPath = "/v1/events/orders/1"

// fixture is a Handler behind an HTTP server.
type fixture struct {
	*sse.Handler
	t       *testing.T
	client  *clientlib.Client
	replica *servicetest.Replica // nil if the Fanfare server is a fake
	addr    string
	dial    func(ctx context.Context, network, addr string) (net.Conn, error)
	http    *http.Client
}

// newFixture returns a fixture that serves over TCP and subscribes to a real Fanfare
// server.
func newFixture(t *testing.T, config sse.Config, options ...func(*http.Server)) *fixture {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	replica := servicetest.Start(t, clienttest.MemoryStore)
	f := serveOn(t, listener, clienttest.New(t, replica.Addr, clientlib.WithSession()), config, options...)
	f.replica = replica
	return f
}

// newFakeFixture returns a fixture that serves over in-memory pipes and subscribes to a
// fake Fanfare server, so it works inside synctest.
func newFakeFixture(t *testing.T, config sse.Config, options ...func(*http.Server)) (*fixture, *upstream) {
	u, client := startUpstream(t)
	return serveOn(t, newPipeListener(), client, config, options...), u
}

func serveOn(t *testing.T, listener net.Listener, client *clientlib.Client, config sse.Config, options ...func(*http.Server)) *fixture {
	if config.Authorize == nil {
		config.Authorize = sse.AllowAll
	}
	if hijacks(t) {
		config.OnHijackedClose = func(net.Conn) {}
	}
	f := &fixture{Handler: sse.New(client, config), t: t, client: client, addr: listener.Addr().String(), dial: new(net.Dialer).DialContext}
	if pipes, ok := listener.(*pipeListener); ok {
		f.dial = pipes.dial
	}
	f.http = &http.Client{Transport: &http.Transport{DialContext: f.dial}}
	server := &http.Server{Handler: f.Handler}
	for _, option := range options {
		option(server)
	}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() {
		_ = server.Close()
		f.Close()
		f.http.CloseIdleConnections()
	})
	return f
}

// hijacks reports whether t's fixtures hijack their connections.
func hijacks(t *testing.T) bool { return strings.HasPrefix(t.Name(), "TestHijack") }

// pipeListener accepts unbuffered in-memory connections, so a client that stops reading
// stalls the server's next write.
type pipeListener struct {
	conns  chan net.Conn
	closed chan struct{}
}

func newPipeListener() *pipeListener {
	return &pipeListener{conns: make(chan net.Conn), closed: make(chan struct{})}
}

func (l *pipeListener) dial(context.Context, string, string) (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case l.conns <- server:
		return client, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	close(l.closed)
	return nil
}

func (l *pipeListener) Addr() net.Addr { return &net.UnixAddr{Name: "pipe"} }

func (f *fixture) publish(scope string, payloads ...string) clientlib.Position {
	f.t.Helper()
	return clienttest.Publish(f.t, f.client, scope, payloads...)
}

func (f *fixture) publishEphemeral(scope, payload string) {
	f.t.Helper()
	clienttest.PublishFrame(f.t, f.client, clienttest.Ephemeral(scope, payload))
}

// statsWhenIdle returns the stats once all goroutines in the synctest bubble are blocked.
func (f *fixture) statsWhenIdle() sse.Stats {
	synctest.Wait()
	return f.Stats()
}

// withHeaders sets headers given as alternating names and values.
func withHeaders(r *http.Request, headers []string) *http.Request {
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	return r
}

// recordResponse calls h with a ResponseRecorder. It blocks until h returns, so it cannot
// be used for a stream that stays open.
func recordResponse(h http.Handler, method, target string, headers ...string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, withHeaders(httptest.NewRequest(method, target, nil), headers))
	return w
}

type errorBody struct{ Code, Reason, Field, Message string }

func decodeError(t *testing.T, w *httptest.ResponseRecorder) (body errorBody) {
	t.Helper()
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &body))
	return body
}

// rawGet sends a request and returns the connection without reading from it.
func (f *fixture) rawGet(target, protocol string) net.Conn {
	f.t.Helper()
	return f.rawRequest(fmt.Sprintf("GET %s %s\r\nHost: test\r\n\r\n", target, protocol))
}

// rawRequest is like rawGet, but takes the text of the request.
func (f *fixture) rawRequest(request string) net.Conn {
	f.t.Helper()
	conn, err := f.dial(f.t.Context(), "tcp", f.addr)
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close() })
	require.NoError(f.t, conn.SetDeadline(time.Now().Add(testenv.Timeout)))
	_, err = io.WriteString(conn, request)
	require.NoError(f.t, err)
	return conn
}

// readThrough reads up to and including marker, and no further.
func readThrough(t *testing.T, conn net.Conn, marker string) {
	t.Helper()
	var got []byte
	for next := make([]byte, 1); !bytes.HasSuffix(got, []byte(marker)); got = append(got, next...) {
		if _, err := conn.Read(next); err != nil {
			t.Fatalf("waiting for %q: %v; read %q", marker, err, got)
		}
	}
}

// browser is a test client that reads one SSE response and makes assertions about its
// events.
type browser struct {
	t          *testing.T
	response   *http.Response
	parser     *parser
	disconnect context.CancelFunc
	seen       []string // all events that browser.next has returned
	subscribed []string // the data of the fanfare.subscribed events, which browser.next skips
}

func (f *fixture) get(target string, headers ...string) *browser {
	f.t.Helper()
	ctx, cancel := context.WithCancel(clienttest.Context(f.t))
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+f.addr+target, nil)
	require.NoError(f.t, err)
	response, err := f.http.Do(withHeaders(r, headers))
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = response.Body.Close() })
	return &browser{t: f.t, response: response, disconnect: cancel, parser: newParser(response.Body)}
}

func (f *fixture) status(target string, headers ...string) int {
	f.t.Helper()
	b := f.get(target, headers...)
	defer b.disconnect()
	return b.response.StatusCode
}

// open is like get, but requires an event stream response.
func (f *fixture) open(target string, headers ...string) *browser {
	f.t.Helper()
	b := f.get(target, headers...)
	require.Equal(f.t, http.StatusOK, b.response.StatusCode)
	require.Equal(f.t, "text/event-stream", b.response.Header.Get("Content-Type"))
	return b
}

// openCaughtUp is like open, and then reads up to and including the fanfare.caught_up
// event.
func (f *fixture) openCaughtUp(target string, headers ...string) *browser {
	f.t.Helper()
	b := f.open(target, headers...)
	b.await("fanfare.caught_up")
	return b
}

func (b *browser) lastEventID() string { return b.parser.lastEventID }

func (b *browser) next() event {
	b.t.Helper()
	e, err := b.parser.next()
	require.NoError(b.t, err, "events so far: %.200q", b.seen)
	if e.kind == "fanfare.subscribed" {
		b.subscribed = append(b.subscribed, e.data)
		return b.next()
	}
	b.seen = append(b.seen, e.String())
	return e
}

// expect asserts the next events, as formatted by event.String.
func (b *browser) expect(want ...string) {
	b.t.Helper()
	for _, text := range want {
		require.Equal(b.t, text, b.next().String(), "events so far: %.200q", b.seen)
	}
}

// await skips to the next event that contains substring.
func (b *browser) await(substring string) event {
	b.t.Helper()
	for {
		if e := b.next(); strings.Contains(e.String(), substring) {
			return e
		}
	}
}

// expectEnd asserts that the response ends cleanly without another event.
func (b *browser) expectEnd() {
	b.t.Helper()
	e, err := b.parser.next()
	require.ErrorIs(b.t, err, errEnded, "got event %q", e)
}

// expectReconnect asserts that the response ends with a fanfare.reconnect event.
func (b *browser) expectReconnect(reason, lastEventID string) {
	b.t.Helper()
	e := b.next()
	require.Positive(b.t, b.parser.retry)
	data := fmt.Sprintf(`{"reason":%q,"retry_in_ms":%d}`, reason, b.parser.retry.Milliseconds())
	require.Equal(b.t, event{"fanfare.reconnect", data, lastEventID}, e)
	b.expectEnd()
}

func (b *browser) countEphemeralGaps() int {
	return strings.Count(strings.Join(b.seen, "\n"), "EPHEMERAL_MAYBE_MISSED")
}

func caughtUpEvent(p clientlib.Position) string {
	return fmt.Sprintf(`fanfare.caught_up {"stream":{"channel":"orders","scope":"1"},"position":%q}`, p)
}
