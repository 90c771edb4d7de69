package gateway

import (
	"bufio"
	"encoding/base64"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
	webconsole "github.com/fanfare-io/fanfare/service/internal/gateway/console"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// longTimeouts are so long that the server never disconnects a slow client during
// a test.
var longTimeouts = serverTimeouts{header: time.Hour, read: time.Hour, write: time.Hour, idle: time.Hour, shutdown: 100 * time.Millisecond}

// publishLargeBacklog publishes more data than socket buffers can hold. It uses channel
// "large" and scope "s".
func (f *fixture) publishLargeBacklog(t *testing.T) {
	t.Helper()
	for range 8 {
		f.publish(t, "large", "s", strings.Repeat("x", 1<<20))
	}
}

func TestGateway_StopsDespiteIncompleteRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{timeouts: longTimeouts})
	conn := dialRaw(t, f.url, http1PartialHeader)
	require.NoError(t, f.drain())
	f.stop()
	require.True(t, closedByServer(conn))
}

func TestGateway_TimeoutsCloseSlowClientsButNotStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testTimeoutsCloseSlowClientsButNotStreams)
}

func testTimeoutsCloseSlowClientsButNotStreams(t *testing.T) {
	const timeout = 1500 * time.Millisecond
	timeouts := serverTimeouts{header: timeout, read: timeout, write: timeout, idle: timeout, shutdown: timeout}
	f := newFixtureOn(t, listenInMemory(t), sqlitebacklog.MemoryPath, Config{timeouts: timeouts})
	f.publish(t, "large", "", strings.Repeat("x", 256<<10))
	events := openEventStream(t, http1Client, f.url+"/v1/events/c/s")
	http1Call := subscribeRaw(t, f.url, "c")
	http2Call := f.subscribe(t, rpcProtocols["gRPC"], "c", "s", "")
	require.True(t, http2Call.Receive())

	var wg sync.WaitGroup
	for name, data := range map[string]string{
		"no request":              "",
		"idle after a request":    rawGet("/livez"),
		"partial streaming body":  rawPostHeader(subscribeMethod, "application/connect+json", 1000) + "\x00",
		"HTTP/2 without settings": http2Preface,
		"HTTP/2 without requests": http2Preface + http2Settings,
		"HTTP/2 partial header":   http2Preface + http2Settings + http2PartialHeader,
	} {
		conn := dialRaw(t, f.url, data)
		wg.Go(func() {
			assert.True(t, closedByServer(conn), "%s: the connection stayed open; if %s is older than the toolchain in go.mod, upgrade Go", name, runtime.Version())
		})
	}
	largeReadRequest := rawGet("/v1/frames?channel=large")
	for name, client := range map[string]struct{ initial, repeated string }{
		"slow header":      {http1PartialHeader, "x"},
		"slow body":        {rawPostHeader("/v1/publish", "application/json", 10_000), " "},
		"unread responses": {strings.Repeat(largeReadRequest, 30), largeReadRequest},
	} {
		conn := dialRaw(t, f.url, client.initial)
		wg.Go(func() { assert.ErrorIs(t, writeSlowlyUntilError(conn, client.repeated), io.ErrClosedPipe, name) })
	}
	wg.Wait()
	time.Sleep(20 * time.Second) // longer than the pause between heartbeats

	// The three subscriptions have now been open for longer than the timeouts, and must still
	// deliver frames. An in-memory connection checks its write deadline only when its buffer
	// is full, so a large payload is needed to detect an expired deadline.
	payload := strings.Repeat("x", 60_000) + "marker"
	f.publish(t, "c", "s", payload)
	synctest.Wait()
	require.Equal(t, payload, events.nextFrame())
	require.NoError(t, readUntil(http1Call, base64.StdEncoding.EncodeToString([]byte("marker"))))
	for len(http2Call.Msg().GetFrames()) == 0 {
		require.True(t, http2Call.Receive(), "the HTTP/2 call ended")
	}
}

// weakListener keeps a weak pointer to each connection that it accepts.
type weakListener struct {
	net.Listener
	mu    sync.Mutex
	conns []weak.Pointer[struct{ net.Conn }]
}

func (l *weakListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	wrapper := &struct{ net.Conn }{conn}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns = append(l.conns, weak.Make(wrapper))
	return wrapper, nil
}

// reachable returns the number of connections that survive a garbage collection.
func (l *weakListener) reachable() (n int) {
	runtime.GC()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, conn := range l.conns {
		if conn.Value() != nil {
			n++
		}
	}
	return n
}

// No limit counts a closed connection, so no timer may keep one in memory. The runtime removes
// stopped timers only once they are a quarter of all timers. The test therefore allows a few
// connections to remain, and does not run beside the timers of other tests.
func TestGateway_FreesClosedConnections(t *testing.T) {
	const conns = 100
	const emptyMessage = "\x00\x00\x00\x00\x00"
	for _, c := range []struct {
		name, path, body   string
		http1, cancelFirst bool
	}{
		{name: "idle HTTP1", path: "/livez", http1: true},
		{name: "idle HTTP2", path: "/livez"},
		{name: "HTTP1 event stream", path: "/v1/events/c/s", http1: true},
		{name: "HTTP2 event stream", path: "/v1/events/c/s"},
		{name: "canceled HTTP2 event stream", path: "/v1/events/c/s", cancelFirst: true},
		{name: "HTTP2 call", path: healthpb.Health_Watch_FullMethodName, body: emptyMessage},
		{name: "canceled HTTP2 call", path: healthpb.Health_Watch_FullMethodName, body: emptyMessage, cancelFirst: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			lis := &weakListener{Listener: listen(t)}
			f := newFixtureOn(t, lis, sqlitebacklog.MemoryPath, Config{timeouts: longTimeouts})
			transport := &http.Transport{Protocols: new(http.Protocols)}
			transport.Protocols.SetHTTP1(c.http1)
			transport.Protocols.SetUnencryptedHTTP2(!c.http1)
			var clients []*http.ClientConn
			for range conns {
				conn, err := transport.NewClientConn(t.Context(), "http", lis.Addr().String())
				require.NoError(t, err)
				clients = append(clients, conn)
				r := roundTrip(t, &http.Client{Transport: conn}, f.url+c.path, c.body, withHeader("Content-Type", "application/connect+proto"))
				require.Equal(t, http.StatusOK, r.StatusCode)
				if c.cancelFirst {
					require.NoError(t, r.Body.Close())
				}
			}
			require.GreaterOrEqual(t, lis.reachable(), conns)
			for _, client := range clients {
				require.NoError(t, client.Close())
			}
			testenv.Eventually(t, "the connections are freed", func() bool { return lis.reachable() < conns/2 })
		})
	}
}

// net/http reads the rest of a request's body before it responds, even if the handler ignores it.
func TestGateway_UnsentBodyTimesOutOnEveryRoute(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureOn(t, listenInMemory(t), sqlitebacklog.MemoryPath, Config{})
		edgeURL := f.startEdgeOn(t, listenInMemory(t), Config{})
		paths := []string{
			"/", "/unknown", "/healthz", "/livez", "/fanfare.js", "/openapi.json", webconsole.Path,
			"/v1/events/c/s", "/v1/events/c/s?invalid", "/v1/events/c/s?join", signPath, presencePath + "?channel=c",
			"/v1/publish", "/v1/frames?channel=c", subscribeMethod,
		}
		conns := map[string]net.Conn{}
		for server, url := range map[string]string{"replica": f.url, "edge": edgeURL} {
			for _, method := range []string{http.MethodGet, http.MethodHead, http.MethodPost, http.MethodOptions} {
				for _, path := range paths {
					for _, framing := range []string{"Content-Length: 10", "Transfer-Encoding: chunked"} {
						request := fmt.Sprintf("%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n%s\r\n\r\n", method, path, framing)
						conns[fmt.Sprint(server, " ", method, " ", path, " with ", framing)] = dialRaw(t, url, request)
					}
				}
			}
		}
		for name, conn := range conns {
			require.NoError(t, conn.SetDeadline(time.Now().Add(2*defaultTimeouts.read)))
			assert.True(t, closedByServer(conn), name)
			require.NoError(t, conn.Close())
		}
	})
}

func TestGateway_DrainedStreamsResumeWithoutLoss(t *testing.T) {
	t.Parallel()
	testenv.Integration(t)
	clientCount, frameCount := testenv.Scale(5, 20), testenv.Scale(60, 300)
	path := filepath.Join(t.TempDir(), "fanfare.db")
	firstServer := newFixtureWithDB(t, path, Config{})
	firstServer.publishLargeBacklog(t)
	var streams []*eventStream
	for range clientCount {
		stream := openEventStream(t, http1Client, firstServer.url+"/v1/events/c/s")
		stream.skipTo("fanfare.caught_up")
		streams = append(streams, stream)
	}
	// A client that has stopped reading must not block the drain.
	require.NoError(t, readUntil(dialRaw(t, firstServer.url, rawGet("/v1/events/large/s")), "xxxx"))
	call := subscribeRaw(t, firstServer.url, "c")
	firstServer.publishNumbers(t, 0, frameCount/2)
	require.NoError(t, firstServer.drain())
	firstServer.stop()
	require.NoError(t, readUntil(call, "DRAINING"))

	secondServer := newFixtureWithDB(t, path, Config{})
	secondServer.publishNumbers(t, frameCount/2, frameCount)
	for _, stream := range streams {
		frames := stream.readToEnd()
		resumedStream := openEventStream(t, http1Client, secondServer.url+"/v1/events/c/s", withHeader("Last-Event-ID", stream.last.LastEventID))
		for len(frames) < frameCount {
			frames = append(frames, resumedStream.nextFrame())
		}
		for i, frame := range frames {
			require.Equal(t, fmt.Sprint(i), frame)
		}
	}
}

// The HTTP port stays open for health probes after the gRPC server stops accepting calls.
func TestGateway_RejectsRPCsWhileDraining(t *testing.T) {
	t.Parallel()
	testenv.Integration(t)
	f := newFixture(t, Config{})
	f.publishLargeBacklog(t)
	stalledConn := subscribeRaw(t, f.url, "large") // stops reading, which keeps the drain from finishing
	drainResult := make(chan error, 1)
	go func() { drainResult <- f.drain() }()

	var r response
	testenv.Eventually(t, "publishes are rejected", func() bool {
		r = send(t, f.url+"/v1/publish", publishBody("c", "s", "x"))
		return r.status != http.StatusOK
	})
	require.Positive(t, r.requireJSONError(t, 503, "unavailable", "DRAINING").RetryInMillis)
	r = send(t, f.url+publishMethod, `{"frame": {"channel": "c"}}`)
	require.Equal(t, 503, r.status)
	require.Contains(t, r.body, "DRAINING")

	require.NoError(t, stalledConn.Close())
	require.NoError(t, <-drainResult)
	send(t, f.url+"/v1/publish", publishBody("c", "s", "x")).requireJSONError(t, 503, "unavailable", "DRAINING")
}

func TestGateway_SendsJitteredRetryDelay(t *testing.T) {
	t.Parallel()
	config := Config{Retry: time.Minute}
	f := newFixture(t, config)
	for name, url := range map[string]string{"server": f.url, "edge": f.startEdge(t, config)} {
		delays := map[int]bool{}
		for range 5 {
			lines := bufio.NewScanner(dialRaw(t, url, rawGet("/v1/events/c/s")))
			var millis int
			for millis == 0 && lines.Scan() {
				_, _ = fmt.Sscanf(lines.Text(), "retry: %d", &millis)
			}
			// The delay must be between one and three times config.Retry.
			require.GreaterOrEqual(t, millis, 60_000, name)
			require.Less(t, millis, 180_000, name)
			delays[millis] = true
		}
		require.Greater(t, len(delays), 1, name)
	}
}
