//go:build e2e && compat

// Package haproxy_test tests haproxy.cfg with real HAProxy and Fanfare processes.
package haproxy_test

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/haproxytest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const eventsPath = "/v1/events/orders/1"

func TestMain(m *testing.M) { os.Exit(browsertest.Run(m)) }

// startReplica runs a server with a store of its own, and returns its IP address.
func startReplica(t *testing.T, flags ...string) string {
	t.Helper()
	ip := testenv.FreeIP(t)
	serve(t, ip, clienttest.MemoryStore, flags...)
	return ip
}

func serve(t *testing.T, ip, store string, flags ...string) *servicetest.Process {
	t.Helper()
	process, _ := servicetest.Serve(t, append([]string{"--store", store, "--grpc", ip + ":7420", "--http", ip + ":7480"}, flags...)...)
	return process
}

// startProxy returns once the proxy forwards requests to all the replicas.
func startProxy(t *testing.T, config string, ips ...string) *haproxytest.Proxy {
	t.Helper()
	proxy := haproxytest.StartConfig(t, config, ips...)
	proxy.AwaitUp(t, len(ips), "grpc", "http")
	return proxy
}

// edit replaces the matches of a regular expression, which must have some.
func edit(t *testing.T, config, pattern, replacement string) string {
	t.Helper()
	require.Regexp(t, pattern, config)
	return regexp.MustCompile(pattern).ReplaceAllString(config, replacement)
}

// configWithHTTP2 accepts HTTP/2 on the HTTP port, as HAProxy does once an operator adds TLS.
func configWithHTTP2(t *testing.T) string {
	t.Helper()
	return edit(t, haproxytest.Config(t), `option disable-h2-upgrade`, "")
}

func dial(t *testing.T, address string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// newClient returns a client that speaks only HTTP/2 or only HTTP/1.1, and follows no redirects.
func newClient(t *testing.T, useHTTP2 bool) *http.Client {
	var protocols http.Protocols
	protocols.SetHTTP1(!useHTTP2)
	protocols.SetUnencryptedHTTP2(useHTTP2)
	client := &http.Client{
		Transport:     &http.Transport{Protocols: &protocols},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Timeout:       testenv.Timeout,
	}
	t.Cleanup(client.CloseIdleConnections)
	return client
}

// send sends an HTTP/1.1 request with exactly the given target, and returns the whole response.
func send(t *testing.T, address, method, target string, headers ...string) (response *http.Response, body string) {
	t.Helper()
	conn := dial(t, address)
	host := "localhost"
	if method == http.MethodConnect { // HAProxy requires the header to match the target
		host, _, _ = strings.Cut(target, "/")
	}
	lines := append([]string{method + " " + target + " HTTP/1.1", "Host: " + host}, headers...)
	_, err := io.WriteString(conn, strings.Join(lines, "\r\n")+"\r\n\r\n")
	require.NoError(t, err)
	response, err = http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(t, err)
	return response, readBody(t, response)
}

func readBody(t *testing.T, response *http.Response) string {
	t.Helper()
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return string(body)
}

// A replica without keys can refuse remote clients only if it learns their addresses.
func TestClientAddress_IsForwarded(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, edit(t, haproxytest.Config(t), `(?m)^    stick-table`, "    http-request set-src req.hdr(test-client)\n$0"), startReplica(t))
	for client, want := range map[string]int{"127.0.0.1": http.StatusOK, "203.0.113.7": http.StatusForbidden} {
		response, _ := send(t, proxy.HTTP, http.MethodGet, "/v1/streams", "Test-Client: "+client, "X-Forwarded-For: 127.0.0.1")
		require.Equal(t, want, response.StatusCode, client)
	}
}

func TestLargestToken_IsForwarded(t *testing.T) {
	t.Parallel()
	proxy, token := startProxy(t, haproxytest.Config(t), startReplica(t)), strings.Repeat("x", auth.MaxTokenBytes)
	response, _ := send(t, proxy.HTTP, http.MethodGet, "/v1/streams", "Authorization: Bearer "+token)
	require.Equal(t, http.StatusOK, response.StatusCode)
	_, err := clienttest.New(t, proxy.GRPC, clientlib.WithToken(token)).Publish(clienttest.Context(t), clientlib.FrameInput{Stream: clientlib.Stream{Channel: "c"}})
	require.NoError(t, err)
}

func TestMetrics_ArePrivate(t *testing.T) {
	t.Parallel()
	const metric = "fanfare_ready"
	ip := startReplica(t)
	proxy := startProxy(t, configWithHTTP2(t), ip)
	served := []string{"/metrics", "/metrics?a=/v1/", "/%6detrics", "/%6D%65trics", "http://localhost/metrics", "http://localhost/metric%73", "http:/metrics"}
	for _, target := range served {
		_, body := send(t, ip+":7480", http.MethodGet, target)
		require.Contains(t, body, metric, "the replica itself serves %s", target)
	}
	others := []string{"//metrics", "/./metrics", "/v1/../metrics", "/v1/%2e%2e/metrics", "/%2fmetrics", "%2fmetrics", "/metrics/", "http://localhost/metrics#a", "/metrics%00", "/%256detrics"}
	client := newClient(t, true)
	for _, target := range append(served, others...) {
		_, body := send(t, proxy.HTTP, http.MethodGet, target)
		require.NotContains(t, body, metric, target)
		if strings.HasPrefix(target, "/") {
			response, err := client.Do(&http.Request{URL: &url.URL{Scheme: "http", Host: proxy.HTTP, Opaque: "//" + proxy.HTTP + target}})
			require.NoError(t, err, target)
			require.NotContains(t, readBody(t, response), metric, "%s over HTTP/2", target)
		}
	}
	// A replica finds a path in these targets and HAProxy does not, so they must not reach a replica at all.
	for _, target := range []string{"x:1/metrics", "localhost:1/metrics", "localhost/metrics", "/metrics"} {
		response, _ := send(t, proxy.HTTP, http.MethodConnect, target)
		require.Empty(t, response.Header.Get("X-Content-Type-Options"), "a replica answered CONNECT %s", target)
		_, body := send(t, ip+":7480", http.MethodConnect, target)
		require.NotContains(t, body, metric, target)
	}
	response, err := client.Post("http://"+proxy.HTTP+"/v1/events/orders/metrics", "text/plain", strings.NewReader("hello"))
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode, readBody(t, response))
}

func TestRelay_AcceptsOnlyHealthChecks(t *testing.T) {
	t.Parallel()
	proxy := haproxytest.Start(t)
	for request, want := range map[string]int{
		"GET /healthz":            http.StatusOK,
		"POST /healthz":           http.StatusNotFound,
		"GET /metrics":            http.StatusNotFound,
		"GET /healthz/../metrics": http.StatusNotFound,
		"POST " + eventsPath:      http.StatusNotFound,
	} {
		method, target, _ := strings.Cut(request, " ")
		response, _ := send(t, proxy.Relay, method, target, "X-Haproxy-Server-State: UP; address=127.0.0.1")
		require.Equal(t, want, response.StatusCode, request)
	}
}

func TestRelay_WorksWhilePublicPortsAreFull(t *testing.T) {
	t.Parallel()
	config := edit(t, haproxytest.Config(t), `(maxconn \d+)000\n`, "$1\n")
	config = edit(t, config, `(timeout (client|http-request)) \d+s`, "$1 1h")
	proxy := haproxytest.StartConfig(t, edit(t, config, `tcp-ut`, "backlog 1000 tcp-ut"))
	for range 300 {
		dial(t, proxy.GRPC)
		dial(t, proxy.HTTP)
	}
	proxy.SetReplicas(startReplica(t))
	proxy.AwaitUp(t, 1, "grpc", "http")
}

func TestHTTP2_RequestsCountTowardTheLimit(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, edit(t, configWithHTTP2(t), `be_conn ge \d+`, "be_conn ge 1"), startReplica(t))
	client := newClient(t, true)
	events, err := client.Get("http://" + proxy.HTTP + eventsPath)
	require.NoError(t, err)
	defer events.Body.Close()
	response, err := client.Get("http://" + proxy.HTTP + "/livez")
	require.NoError(t, err)
	require.Equal(t, http.StatusServiceUnavailable, response.StatusCode, readBody(t, response))
}

func TestHTTP2_OneCleartextConnectionCannotFillTheLimit(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, edit(t, haproxytest.Config(t), `be_conn ge \d+`, "be_conn ge 10"), startReplica(t))
	holdRequests(t, dial(t, proxy.HTTP), "/fanfare.js", 20)
	response, err := newClient(t, false).Post("http://"+proxy.HTTP+eventsPath, "text/plain", strings.NewReader("hello"))
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, response.StatusCode, readBody(t, response))
}

// holdRequests sends n HTTP/2 requests with a zero flow-control window, so that no response body
// can be sent. It returns once all have response headers, or the proxy has refused the connection.
func holdRequests(t *testing.T, conn net.Conn, path string, n uint32) {
	t.Helper()
	requests := bytes.NewBufferString(http2.ClientPreface)
	framer := http2.NewFramer(requests, conn)
	require.NoError(t, framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 0}))
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for name, value := range map[string]string{":method": "GET", ":scheme": "http", ":authority": "localhost", ":path": path} {
		require.NoError(t, encoder.WriteField(hpack.HeaderField{Name: name, Value: value}))
	}
	for i := range n {
		require.NoError(t, framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: headers.Bytes(), EndStream: true, EndHeaders: true}))
	}
	require.NoError(t, conn.SetDeadline(time.Now().Add(testenv.Timeout)))
	_, err := requests.WriteTo(conn)
	require.NoError(t, err)
	for n > 0 {
		frame, err := framer.ReadFrame()
		if err != nil {
			require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
			return
		}
		if frame.Header().Type == http2.FrameHeaders {
			n--
		}
	}
}

func TestReplicas_FromDNS(t *testing.T) {
	t.Parallel()
	ips := make([]string, 100)
	for i := range ips {
		ips[i] = testenv.FreeIP(t)
	}
	proxy := haproxytest.Start(t, ips...)
	testenv.Eventually(t, "all addresses to be in use", func() bool {
		return len(regexp.MustCompile(`grpc/\w+: IP changed`).FindAllString(proxy.Log(), -1)) == len(ips)
	})
	proxy.SetReplicas(startReplica(t))
	proxy.AwaitUp(t, 1, "grpc", "http")
}

// After a database outage, no replica has been ready for 10 s. That must not bring back
// one that is dead.
func TestReplicas_DeadReplicaStaysDownWhileNoneCountsAsReady(t *testing.T) {
	t.Parallel()
	proxy := haproxytest.StartConfig(t, edit(t, haproxytest.Config(t), "rise 40", "rise 4000 init-state fully-down"), testenv.FreeIP(t), startReplica(t))
	testenv.Eventually(t, "a replica to be up", func() bool { return haproxytest.CountUp(proxy.Log(), "grpc") > 0 })
	stub := fanfarev1.NewFanfareServiceClient(clienttest.Connect(t, []string{proxy.GRPC}))
	for range 20 {
		time.Sleep(50 * time.Millisecond) // span several checks
		_, err := stub.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c"}})
		require.NoError(t, err)
	}
}

func TestReplicas_FromList(t *testing.T) {
	t.Parallel()
	list := fmt.Sprintf("server a %s:$1\n    server b %s:$1", startReplica(t), startReplica(t))
	proxy := haproxytest.StartConfig(t, edit(t, haproxytest.Config(t), `server-template replica .*:(\d+)`, list))
	proxy.AwaitUp(t, 2, "grpc", "http")
	clienttest.Publish(t, clienttest.New(t, proxy.GRPC), "1", "hello")
	response, _ := send(t, proxy.HTTP, http.MethodGet, "/livez")
	require.Equal(t, http.StatusOK, response.StatusCode)
}

// HAProxy retries refused connections only for HTTP/1, so gRPC calls must stop at the first check.
func TestReplicas_KilledReplicaGetsNoCallsBeforeItIsDown(t *testing.T) {
	t.Parallel()
	ip := testenv.FreeIP(t)
	killed := serve(t, ip, clienttest.MemoryStore)
	proxy := startProxy(t, haproxytest.Config(t), ip, startReplica(t))
	proxy.AwaitUp(t, 2, "ready")
	killed.Kill()
	testenv.Eventually(t, "the replica to stop and then go down", func() bool {
		return regexp.MustCompile(`(?s)Server grpc/\w+ is stopping.*Server grpc/\w+ is DOWN,`).MatchString(proxy.Log())
	})
	serve(t, ip, clienttest.MemoryStore)
	proxy.AwaitUp(t, 2, "grpc")
}

func TestConsole(t *testing.T) {
	t.Parallel()
	ips := []string{startReplica(t), startReplica(t), startReplica(t)}
	proxy := startProxy(t, haproxytest.Config(t), ips...)
	send(t, proxy.HTTP, http.MethodGet, "/healthz") // the first request chooses the replica
	page := browsertest.Start(t).Open("http://" + proxy.HTTP + "/")
	page.Wait("the console shows a ready replica", `document.querySelector('a.state.good')`, `document.body.innerText`)

	// The console clears its charts whenever the start time changes.
	started := func(healthz string) string {
		var health struct{ Started string }
		require.NoError(t, json.Unmarshal([]byte(healthz), &health))
		return health.Started
	}
	// Several consoles may poll at once.
	bodies := make([]string, 24)
	var requests sync.WaitGroup
	for i := range bodies {
		requests.Go(func() { _, bodies[i] = send(t, proxy.HTTP, http.MethodGet, "/healthz") })
	}
	requests.Wait()
	startTimes := map[string]bool{}
	for _, body := range bodies {
		startTimes[started(body)] = true
	}
	require.Len(t, startTimes, 1)

	// Each replica has its own store, so only the console's replica knows this stream.
	for _, ip := range ips {
		if _, body := send(t, ip+":7480", http.MethodGet, "/healthz"); startTimes[started(body)] {
			clienttest.Publish(t, clienttest.New(t, ip+":7420"), "1", "hello")
		}
	}
	for range 3 {
		for _, target := range []string{"/v1/streams", "/v1/streams/get?channel=orders&scope=1"} {
			_, body := send(t, proxy.HTTP, http.MethodGet, target)
			require.Contains(t, body, `"head"`, target)
		}
	}
}

func TestSSE_ProxyErrorsBecomeEmptyStreams(t *testing.T) {
	t.Parallel()
	const origin = "https://app.example.com"
	ip := testenv.FreeIP(t)
	listener, err := net.Listen("tcp", ip+":7480")
	require.NoError(t, err)
	var abort atomic.Bool
	replica := &httptest.Server{Listener: listener, Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/healthz" {
			fmt.Fprint(w, "{}")
			return
		}
		if abort.Load() {
			panic(http.ErrAbortHandler)
		}
		http.Error(w, "from the replica", http.StatusServiceUnavailable)
	})}}
	replica.Start()
	defer replica.Close()
	proxy := startProxy(t, haproxytest.Config(t), ip)

	response, body := send(t, proxy.HTTP, http.MethodGet, eventsPath, "Origin: "+origin)
	require.Equal(t, http.StatusServiceUnavailable, response.StatusCode)
	require.Equal(t, "from the replica\n", body)
	require.Empty(t, response.Header.Values("Access-Control-Allow-Origin"))

	check := func(errorStatus int) {
		t.Helper()
		for _, target := range []string{eventsPath, "/v1/events?channel=orders", "/v1/watch?channel=orders&prefix="} {
			response, body := send(t, proxy.HTTP, http.MethodGet, target, "Origin: "+origin)
			require.Equal(t, http.StatusOK, response.StatusCode)
			require.Empty(t, body)
			require.Equal(t, "text/event-stream", response.Header.Get("Content-Type"))
			require.Equal(t, "no-store", response.Header.Get("Cache-Control"))
			require.Equal(t, origin, response.Header.Get("Access-Control-Allow-Origin"))
		}
		for method, target := range map[string]string{http.MethodPost: eventsPath, http.MethodGet: "/v1/frames"} {
			response, _ := send(t, proxy.HTTP, method, target, "Origin: "+origin)
			require.Equal(t, errorStatus, response.StatusCode, "%s %s", method, target)
			require.Empty(t, response.Header.Values("Access-Control-Allow-Origin"))
		}
	}
	abort.Store(true)
	check(http.StatusBadGateway)
	replica.Close()
	check(http.StatusServiceUnavailable)
}

func TestSSE_EventSourceKeepsItsPosition(t *testing.T) {
	t.Parallel()
	site := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer site.Close()
	ip, store := testenv.FreeIP(t), "sqlite:"+filepath.Join(t.TempDir(), "fanfare.db")
	flags := []string{"--http-allowed-origin", site.URL, "--http-retry", "100ms"}
	replica := serve(t, ip, store, flags...)
	proxy := startProxy(t, haproxytest.Config(t), ip)
	client := clienttest.New(t, proxy.GRPC)
	clienttest.Publish(t, client, "1", "one")

	page := browsertest.Start(t).Open(site.URL)
	page.Allow("ERR_INCOMPLETE_CHUNKED_ENCODING|ERR_CONNECTION_RESET")
	page.Run(fmt.Sprintf(`
		window.opened = 0;
		window.received = [];
		const source = new EventSource(%q, { withCredentials: true });
		source.onopen = () => opened++;
		source.onmessage = (event) => received.push(event.data);`, "http://"+proxy.HTTP+eventsPath))
	page.Wait("the first frame", `received.length > 0`)
	replica.Kill()
	page.Wait("two empty streams", `opened >= 3`)
	serve(t, ip, store, flags...)
	clienttest.Publish(t, client, "1", "two")
	page.Wait("the second frame", `received.includes('two')`)
	require.Equal(t, []string{"one", "two"}, browsertest.Eval[[]string](page, `received`))
}

// A proxy in front of HAProxy may put the calls of many clients on one connection.
func TestGRPC_StalledCallsDoNotBlockTheirConnection(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, haproxytest.Config(t), startReplica(t))
	conn := clienttest.Connect(t, []string{proxy.GRPC}, grpc.WithStaticStreamWindowSize(64<<10))
	stub, ctx := fanfarev1.NewFanfareServiceClient(conn), clienttest.Context(t)
	subscribe := func() grpc.ServerStreamingClient[fanfarev1.SubscribeResponse] {
		call, err := stub.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "orders", Scope: "1"})
		require.NoError(t, err)
		_, err = call.Recv()
		require.NoError(t, err)
		return call
	}
	// This also exceeds HAProxy's default of 100 calls per connection.
	for range 120 {
		subscribe()
	}
	reader, publisher := subscribe(), clienttest.FromConn(t, conn)
	for range 8 {
		clienttest.Publish(t, publisher, "1", strings.Repeat("x", 128<<10))
		for received := false; !received; {
			response, err := reader.Recv()
			require.NoError(t, err)
			received = len(response.GetFrames()) > 0
		}
	}
	// If the connection had been blocked until the replica ended the stalled calls, they would be gone.
	_, health := send(t, proxy.HTTP, http.MethodGet, "/healthz")
	require.Contains(t, health, `"subscribers": 121,`)
}

func TestGRPC_IdlePublishPipelineStaysOpen(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, edit(t, haproxytest.Config(t), `timeout client 60s`, "timeout client 2s"), startReplica(t))
	stub, ctx := fanfarev1.NewFanfareServiceClient(clienttest.Connect(t, []string{proxy.GRPC})), clienttest.Context(t)
	pipeline, err := stub.PublishPipeline(ctx)
	require.NoError(t, err)

	// The timeout is shorter than the heartbeat interval, so it ends any other idle call.
	session, err := stub.Session(ctx)
	for err == nil {
		_, err = session.Recv()
	}
	require.NotEqual(t, codes.DeadlineExceeded, status.Code(err))

	require.NoError(t, pipeline.Send(&fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: &fanfarev1.FrameInput{Channel: "orders", Scope: "1"}}))
	_, err = pipeline.Recv()
	require.NoError(t, err)
}

// authentication returns the flags that enable authentication, and a function that issues tokens.
func authentication(t *testing.T) (flags []string, token func(subject string) string) {
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, []byte(strings.Repeat("s", 32)), 0o600))
	return []string{"--jwt-secret-file", secret}, func(subject string) string {
		out, err := servicetest.Command(t, "token", "--jwt-secret-file", secret, "--subject", subject, "--publish", "*", "--subscribe", "*").Output()
		require.NoError(t, err)
		return strings.TrimSpace(string(out))
	}
}

// If subscribers took over a publisher's idle connections, these would fill the publisher's quota.
func TestGRPC_ClientsDoNotShareConnectionQuotas(t *testing.T) {
	t.Parallel()
	flags, token := authentication(t)
	proxy := startProxy(t, haproxytest.Config(t), startReplica(t, append(flags, "--quota-subscriptions", "2", "--quota-calls", "2")...))
	publisher := fanfarev1.NewFanfareServiceClient(clienttest.Connect(t, []string{proxy.GRPC}))
	ctx := metadata.AppendToOutgoingContext(clienttest.Context(t), "authorization", "Bearer "+token("publisher"))
	for i := range 12 {
		_, err := publisher.Publish(ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "orders", Scope: "1"}})
		require.NoError(t, err)
		subscriber := clienttest.New(t, proxy.GRPC, clientlib.WithToken(token(fmt.Sprint("user", i))))
		_, err = subscriber.Subscribe(t.Context(), clienttest.Stream("1"), clientlib.Live()).Next(clienttest.Context(t))
		require.NoError(t, err)
	}
}

// A replica sees one client address, so anonymous clients compete with the health checks.
func TestHTTP_IdleAnonymousClientsDoNotReachTheReplica(t *testing.T) {
	t.Parallel()
	flags, _ := authentication(t)
	ip := startReplica(t, flags...)
	proxy := startProxy(t, haproxytest.Config(t), ip)
	for range 600 { // more than the limit on anonymous connections
		response, _ := send(t, proxy.HTTP, http.MethodGet, "/livez")
		require.Equal(t, http.StatusOK, response.StatusCode)
	}
	_, metrics := send(t, ip+":7480", http.MethodGet, "/metrics")
	require.Contains(t, metrics, `fanfare_rejections_total{limit="anonymous_connections"} 0`)
}

// While no replica has been ready for 10 s, the proxy marks none down, so requests also go to the
// killed one.
func TestHTTP_RefusedConnectionsAreRetried(t *testing.T) {
	t.Parallel()
	ip := testenv.FreeIP(t)
	killed := serve(t, ip, clienttest.MemoryStore)
	proxy := startProxy(t, edit(t, haproxytest.Config(t), "rise 40", "rise 40 init-state fully-down"), ip, startReplica(t))
	killed.Kill()
	for range 4 {
		response, body := send(t, proxy.HTTP, http.MethodPost, eventsPath)
		require.Equal(t, http.StatusOK, response.StatusCode, body)
	}
}
