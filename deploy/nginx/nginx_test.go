//go:build e2e

// Package nginx_test tests the configuration files with real nginx and Fanfare servers.
// It uses the binary named by FANFARE_TEST_NGINX, or nginx from PATH.
package nginx_test

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// httpClient avoids http.DefaultTransport, whose connections are closed whenever a parallel
// test closes an httptest.Server.
var httpClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}

func TestMain(m *testing.M) {
	code := pgtest.Run(m)
	if err := goleak.Find(); err != nil && code == 0 {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// upstreams holds up to three replica addresses per protocol. The configuration lists three
// servers, and any server without an address here is pointed at an unused port.
type upstreams struct{ http, grpc []string }

// proxy holds the listen addresses of a running nginx.
type proxy struct {
	http, grpc string
}

// startNginx runs nginx with this directory's configuration. edits holds pairs of old and
// replacement text; each old text must occur in the configuration.
func startNginx(t *testing.T, replicas upstreams, edits ...string) *proxy {
	t.Helper()
	p := &proxy{http: testenv.FreeAddress(t), grpc: testenv.FreeAddress(t)}
	replacements := []string{"listen 80;", "listen " + p.http + ";", "listen 127.0.0.1:8420 http2;", "listen " + p.grpc + " http2;"}
	for i := range 3 {
		replacements = append(replacements,
			fmt.Sprintf("server 127.0.0.1:748%d ", i), "server "+addressOrUnused(t, replicas.http, i)+" ",
			fmt.Sprintf("server 127.0.0.1:742%d ", i), "server "+addressOrUnused(t, replicas.grpc, i)+" ")
	}
	replacements = append(replacements, edits...)
	text := map[string]string{}
	for _, name := range []string{"fanfare.conf", "fanfare-locations.conf", "fanfare-events.conf"} {
		text[name] = readFile(t, name)
	}
	for i := 0; i < len(replacements); i += 2 {
		found := false
		for name, before := range text {
			text[name] = strings.ReplaceAll(before, replacements[i], replacements[i+1])
			found = found || text[name] != before
		}
		require.True(t, found, "%q not found in configuration", replacements[i])
	}
	runNginx(t, map[string]string{
		"conf.d/fanfare.conf":             text["fanfare.conf"],
		"snippets/fanfare-locations.conf": text["fanfare-locations.conf"],
		"snippets/fanfare-events.conf":    text["fanfare-events.conf"],
	})
	return p
}

// startCustomNginx runs nginx with the given site configuration. It replaces "LISTEN" in
// the configuration with a free address.
func startCustomNginx(t *testing.T, siteConfig string) *proxy {
	t.Helper()
	p := &proxy{http: testenv.FreeAddress(t)}
	runNginx(t, map[string]string{"conf.d/site.conf": strings.ReplaceAll(siteConfig, "LISTEN", p.http)})
	return p
}

// mainConfig mirrors the relevant settings of Debian's nginx.conf, with one worker and
// all files in a temporary directory.
const mainConfig = `daemon off;
worker_processes 1;
pid TEMP_DIR/nginx.pid;
error_log stderr warn;
events { worker_connections 768; }
http {
	sendfile on;
	tcp_nopush on;
	gzip on;
	access_log off;
	client_body_temp_path TEMP_DIR/body;
	proxy_temp_path TEMP_DIR/proxy;
	fastcgi_temp_path TEMP_DIR/fastcgi;
	uwsgi_temp_path TEMP_DIR/uwsgi;
	scgi_temp_path TEMP_DIR/scgi;
	include TEMP_DIR/conf.d/*.conf;
}
`

// runNginx writes and validates the configuration, then runs nginx until the test ends.
func runNginx(t *testing.T, files map[string]string) {
	t.Helper()
	binary := cmp.Or(os.Getenv("FANFARE_TEST_NGINX"), "nginx")
	dir := t.TempDir()
	files["nginx.conf"] = strings.ReplaceAll(mainConfig, "TEMP_DIR", dir)
	for name, content := range files {
		path := filepath.Join(dir, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
		require.NoError(t, os.WriteFile(path, []byte(content), 0o644))
	}
	args := []string{"-e", "stderr", "-p", dir, "-c", filepath.Join(dir, "nginx.conf")}
	out, err := exec.Command(binary, append([]string{"-t"}, args...)...).CombinedOutput()
	require.NoError(t, err, "nginx -t: %s", out)
	for line := range strings.Lines(string(out)) {
		// nginx 1.25.1 deprecates this syntax, but older versions require it.
		if !strings.Contains(line, `"listen ... http2"`) {
			require.NotContains(t, line, "[warn]")
		}
	}
	process, err := servicetest.StartProcess(exec.Command(binary, args...))
	require.NoError(t, err)
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
		defer cancel()
		assert.NoError(t, process.Signal(syscall.SIGTERM))
		assert.NoError(t, process.AwaitExit(ctx))
		if t.Failed() {
			t.Logf("nginx:\n%s", process.Log())
		}
	})
	// nginx writes its PID after it has opened every port and installed its signal handlers.
	// The file may already exist, because "nginx -t" leaves an empty one.
	testenv.Eventually(t, "nginx has started", func() bool {
		pid, _ := os.ReadFile(filepath.Join(dir, "nginx.pid"))
		return len(pid) > 0
	})
}

func addressOrUnused(t *testing.T, addresses []string, i int) string {
	if i < len(addresses) {
		return addresses[i]
	}
	return testenv.FreeAddress(t)
}

func readFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	return string(text)
}

// sseServer serves one replica's streams over SSE.
type sseServer struct {
	t       *testing.T
	handler *sse.Handler
	address string
	client  *clientlib.Client
}

func newSSEServer(t *testing.T, replica *servicetest.Replica, config sse.Config) *sseServer {
	t.Helper()
	client := clientlib.New(replica.Conn)
	if config.Authorize == nil {
		config.Authorize = sse.AllowAll
	}
	handler := sse.New(client, config)
	server := httptest.NewServer(handler)
	t.Cleanup(func() {
		handler.Close()
		server.Close()
		client.Close()
	})
	return &sseServer{t: t, handler: handler, address: strings.TrimPrefix(server.URL, "http://"), client: client}
}

func (s *sseServer) publish(scope, payload string) {
	s.t.Helper()
	frame := clientlib.FrameInput{Stream: clientlib.Stream{Channel: "orders", Scope: scope}, Payload: []byte(payload)}
	_, err := s.client.Publish(testContext(s.t), frame)
	require.NoError(s.t, err)
}

// eventStream is an open SSE response.
type eventStream struct {
	t        *testing.T
	response *http.Response
	lines    *bufio.Reader
	cancel   context.CancelFunc
}

// openStream subscribes and waits for the response headers.
func openStream(t *testing.T, address, scope string) *eventStream {
	t.Helper()
	return openURL(t, "http://"+address+"/v1/events?channel=orders&scope="+scope)
}

func openURL(t *testing.T, url string) *eventStream {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	require.NoError(t, err)
	response, err := new(http.Transport).RoundTrip(request)
	require.NoError(t, err)
	t.Cleanup(func() { response.Body.Close() })
	return &eventStream{t: t, response: response, lines: bufio.NewReader(response.Body), cancel: cancel}
}

// readUntil returns the next line that starts with prefix.
func (s *eventStream) readUntil(prefix string) (string, error) {
	for {
		line, err := s.lines.ReadString('\n')
		if err != nil || strings.HasPrefix(line, prefix) {
			return strings.TrimSuffix(line, "\n"), err
		}
	}
}

func (s *eventStream) expect(line string) {
	s.t.Helper()
	got, err := s.readUntil(line)
	require.NoError(s.t, err)
	require.Equal(s.t, line, got)
}

// defaultSiteConfig is a plain reverse proxy with no settings for SSE.
const defaultSiteConfig = `
upstream fanfare { server UPSTREAM; }
server {
	listen LISTEN;
	location / { proxy_pass http://fanfare; proxy_set_header Host $host; }
}`

// startProxyVariants puts three setups in front of a server: our configuration, a default nginx,
// and a default nginx that forwards to our configuration.
func startProxyVariants(t *testing.T, address string) map[string]*proxy {
	t.Helper()
	shipped := startNginx(t, upstreams{http: []string{address}})
	return map[string]*proxy{
		"shipped": shipped,
		"default": startCustomNginx(t, strings.ReplaceAll(defaultSiteConfig, "UPSTREAM", address)),
		"chained": startCustomNginx(t, strings.ReplaceAll(defaultSiteConfig, "UPSTREAM", shipped.http)),
	}
}

// Each frame must arrive before the next is published, so buffering would stall the test.
// With default settings, only the X-Accel-Buffering header prevents buffering.
func TestSSE_IsNotBuffered(t *testing.T) {
	t.Parallel()
	server := newSSEServer(t, newReplica(t), sse.Config{})
	directHeaders := openStream(t, server.address, "headers").response.Header
	require.Equal(t, "no", directHeaders.Get("X-Accel-Buffering"))
	for scope, nginx := range startProxyVariants(t, server.address) {
		subscription := openStream(t, nginx.http, scope)
		require.Contains(t, subscription.response.Header.Get("Cache-Control"), "no-transform", scope)
		subscription.expectSubscribed()
		for n := range 10 {
			payload := fmt.Sprintf("%s frame %d", scope, n)
			server.publish(scope, payload)
			subscription.expect("data: " + payload)
		}
	}
}

func TestWatch_IsNotBuffered(t *testing.T) {
	t.Parallel()
	server := newSSEServer(t, newReplica(t), sse.Config{
		AuthorizeWatch: func(*http.Request, []clientlib.Prefix) (sse.Grant, error) { return sse.Grant{}, nil },
	})
	proxies := startProxyVariants(t, server.address)
	proxies["read-only"] = startNginx(t, upstreams{http: []string{server.address}}, "snippets/fanfare-locations.conf;", "snippets/fanfare-events.conf;")
	for name, nginx := range proxies {
		watch := openURL(t, "http://"+nginx.http+"/v1/watch?channel=orders&prefix="+name+"%2F%C3%A9")
		watch.expect("event: fanfare.synced")
		for n := range 3 {
			server.publish(fmt.Sprint(name, "/é", n), "moved")
			_, err := watch.readUntil(fmt.Sprintf(`data: {"stream":{"channel":"orders","scope":"%s/é%d"}`, name, n))
			require.NoError(t, err, name)
		}
	}

	unavailable := openURL(t, "http://"+startNginx(t, upstreams{}).http+"/v1/watch?channel=orders&prefix=")
	require.Equal(t, http.StatusOK, unavailable.response.StatusCode)
	_, err := unavailable.readUntil("retry: ")
	require.NoError(t, err)
}

func TestSubscribeOverHTTP_IsNotBuffered(t *testing.T) {
	t.Parallel()
	address := testenv.FreeAddress(t)
	servicetest.Serve(t, "--store", "sqlite::memory:", "--http", address, "--insecure-allow-remote") // a default nginx hides its clients
	for name, nginx := range startProxyVariants(t, address) {
		for protocol, option := range map[string]connect.ClientOption{"Connect": connect.WithProtoJSON(), "gRPC-Web": connect.WithGRPCWeb()} {
			t.Run(name+"/"+protocol, func(t *testing.T) {
				t.Parallel()
				url := "http://" + nginx.http + fanfarev1.FanfareService_Subscribe_FullMethodName
				client := connect.NewClient[fanfarev1.SubscribeRequest, fanfarev1.SubscribeResponse](httpClient, url, option)
				// A deadline would reach the server, which would end the call and so flush the proxy.
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				defer time.AfterFunc(testenv.Timeout, cancel).Stop()
				stream, err := client.CallServerStream(ctx, connect.NewRequest(&fanfarev1.SubscribeRequest{Channel: "orders"}))
				require.NoError(t, err)
				require.True(t, stream.Receive(), stream.Err())
				require.NotNil(t, stream.Msg().GetSubscribed())
			})
		}
	}
}

func TestSSE_HeartbeatsPreventReadTimeout(t *testing.T) {
	t.Parallel()
	const interval, readTimeout = 250 * time.Millisecond, 5 * time.Second
	replica := newReplica(t)
	subscribe := func(server *sseServer) *eventStream {
		nginx := startNginx(t, upstreams{http: []string{server.address}},
			"proxy_read_timeout 60s;", fmt.Sprintf("proxy_read_timeout %v;", readTimeout))
		return openStream(t, nginx.http, "idle")
	}
	server := newSSEServer(t, replica, sse.Config{Heartbeat: interval})
	withHeartbeats := subscribe(server)
	withoutHeartbeats := subscribe(newSSEServer(t, replica, sse.Config{Heartbeat: time.Hour}))

	// A heartbeat is an SSE comment, which starts with a colon.
	_, err := withoutHeartbeats.readUntil(":")
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
	for range (readTimeout + 2*time.Second) / interval {
		_, err := withHeartbeats.readUntil(":")
		require.NoError(t, err)
	}
	server.publish("idle", "marker")
	withHeartbeats.expect("data: marker")
}

// EventSource stops reconnecting after a 502 or a CORS failure. When no replica is reachable,
// nginx must therefore respond with 200, CORS headers and a retry delay.
func TestSSE_SendsRetryWhenAllReplicasAreDown(t *testing.T) {
	t.Parallel()
	nginx := startNginx(t, upstreams{})
	retries := map[string]bool{}
	for range 40 {
		s := openStream(t, nginx.http, "")
		require.Equal(t, http.StatusOK, s.response.StatusCode)
		require.Equal(t, "text/event-stream", s.response.Header.Get("Content-Type"))
		require.Empty(t, s.response.Header.Get("Access-Control-Allow-Origin"))
		body, err := io.ReadAll(s.response.Body)
		require.NoError(t, err)
		require.Regexp(t, `^retry: [0-9]+\n$`, string(body), "the body must not contain a blank line, which would reset the browser's last event ID")
		retries[string(body)] = true
	}
	require.Greater(t, len(retries), 1, "retry delay is not randomized")
	crossOriginRequest, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+nginx.http+"/v1/events/orders", nil)
	require.NoError(t, err)
	crossOriginRequest.Header.Set("Origin", "https://app.example.com")
	response, err := httpClient.Do(crossOriginRequest)
	require.NoError(t, err)
	response.Body.Close()
	require.Equal(t, http.StatusOK, response.StatusCode)
	require.Equal(t, "https://app.example.com", response.Header.Get("Access-Control-Allow-Origin"))
	require.Equal(t, "true", response.Header.Get("Access-Control-Allow-Credentials"))

	// The JSON API still reports the failure.
	response, err = httpClient.Get("http://" + nginx.http + "/v1/streams/get?channel=orders")
	require.NoError(t, err)
	response.Body.Close()
	require.Equal(t, http.StatusBadGateway, response.StatusCode)
}

func TestProxy_RawPublishAndReadOnlyAccess(t *testing.T) {
	t.Parallel()
	replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		size, _ := io.Copy(io.Discard, r.Body)
		w.Header().Set("Received", fmt.Sprintf("%s %s %d", r.Method, r.RequestURI, size))
	}))
	defer replica.Close()
	replicas := upstreams{http: []string{strings.TrimPrefix(replica.URL, "http://")}}
	readWriteProxy, proxyWithoutReplicas := startNginx(t, replicas), startNginx(t, upstreams{})
	readOnlyProxy := startNginx(t, replicas, "snippets/fanfare-locations.conf;", "snippets/fanfare-events.conf;")
	for _, path := range []string{"/v1/events/a%2Fb/s?seal=true", "/v1/events?channel=c", "/v1/events/c/..%2F..%2Fpresence", "/v1/events/c/..%2F..%2Fwatch", "/v1/events/c/..%2F..%2F..%2Ffanfare.js"} {
		post := func(nginx *proxy) *http.Response {
			response, err := httpClient.Post("http://"+nginx.http+path, "text/plain", strings.NewReader("hello"))
			require.NoError(t, err)
			response.Body.Close()
			return response
		}
		require.Equal(t, "POST "+path+" 5", post(readWriteProxy).Header.Get("Received"))
		require.Equal(t, http.StatusBadGateway, post(proxyWithoutReplicas).StatusCode)
		require.Equal(t, http.StatusForbidden, post(readOnlyProxy).StatusCode)
	}
	// The read-only proxy must not expose the routes that list, close and seal streams.
	for _, path := range []string{"/v1/streams", "/v1/streams/get", "/v1/streams/close", "/v1/streams/seal", "/v1/events/../streams"} {
		for nginx, wantForwarded := range map[*proxy]bool{readWriteProxy: true, readOnlyProxy: false} {
			response, err := httpClient.Get("http://" + nginx.http + path)
			require.NoError(t, err)
			response.Body.Close()
			require.Equal(t, wantForwarded, response.Header.Get("Received") != "", path)
		}
	}
}

// nginx counts each of these requests as a failure of the replica, although the client causes it.
func TestProxy_ClientCannotMarkAllReplicasDown(t *testing.T) {
	t.Parallel()
	httpAddress := testenv.FreeAddress(t)
	_, grpcAddress := servicetest.Serve(t, "--store", "sqlite::memory:", "--http", httpAddress)
	replicas := upstreams{http: slices.Repeat([]string{httpAddress}, 3), grpc: slices.Repeat([]string{grpcAddress}, 3)}

	var h2c http.Protocols
	h2c.SetUnencryptedHTTP2(true)
	h2cClient := &http.Client{Transport: &http.Transport{Protocols: &h2c, DisableKeepAlives: true}}
	send := func(t *testing.T, client *http.Client, method, url string, body io.Reader, header http.Header) (status int) {
		request, err := http.NewRequestWithContext(testContext(t), method, url, body)
		require.NoError(t, err)
		maps.Copy(request.Header, header)
		response, err := client.Do(request)
		if err != nil {
			return 0
		}
		defer response.Body.Close()
		return response.StatusCode
	}
	for name, attack := range map[string]func(*testing.T, *proxy){
		"long redirect": func(t *testing.T, p *proxy) {
			send(t, httpClient, "GET", "http://"+p.http+"/v1/events//"+strings.Repeat("a", 5000), nil, nil)
		},
		"tiny timeout": func(t *testing.T, p *proxy) {
			send(t, httpClient, "GET", "http://"+p.http+"/v1/streams", nil, http.Header{"X-Server-Timeout": {"0.000001"}})
		},
		"unfinished gRPC call": func(t *testing.T, p *proxy) {
			body, writer := io.Pipe()
			defer writer.Close()
			send(t, h2cClient, "POST", "http://"+p.grpc+healthpb.Health_Check_FullMethodName, body,
				http.Header{"Content-Type": {"application/grpc"}, "Grpc-Timeout": {"20m"}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			nginx := startNginx(t, replicas, "fail_timeout=2s", "fail_timeout=1h")
			health := healthpb.NewHealthClient(dial(t, nginx.grpc))
			for range 10 {
				attack(t, nginx)
			}
			require.Equal(t, http.StatusOK, send(t, httpClient, "POST", "http://"+nginx.http+"/v1/events/orders/1", strings.NewReader("paid"), nil))
			_, err := health.Check(testContext(t), &healthpb.HealthCheckRequest{})
			require.NoError(t, err)
		})
	}
}

// Two replicas have stopped, and nginx considers the third one down too.
func TestProxy_ReachesLastReplicaAsBackup(t *testing.T) {
	t.Parallel()
	replica := newReplica(t)
	server := newSSEServer(t, replica, sse.Config{})
	stopped := testenv.FreeAddress(t)
	nginx := startNginx(t, upstreams{http: []string{stopped, stopped, server.address}, grpc: []string{stopped, stopped, replica.Addr}},
		server.address+" max_fails=1", server.address+" down", replica.Addr+" max_fails=1", replica.Addr+" down")
	openStream(t, nginx.http, "s").expectSubscribed()
	_, err := healthpb.NewHealthClient(dial(t, nginx.grpc)).Check(testContext(t), &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
}

func TestSSE_ForwardsRejection(t *testing.T) {
	t.Parallel()
	server := newSSEServer(t, newReplica(t), sse.Config{Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) {
		return sse.Grant{}, &sse.Rejection{Status: http.StatusForbidden, Message: "access denied"}
	}})
	nginx := startNginx(t, upstreams{http: []string{server.address}})
	require.Equal(t, http.StatusForbidden, openStream(t, nginx.http, "").response.StatusCode)
}

func TestProxy_OverwritesForwardedHeaders(t *testing.T) {
	t.Parallel()
	headers := make(chan http.Header, 1)
	replica := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		r.Header.Set("Host", r.Host)
		headers <- r.Header
	}))
	defer replica.Close()
	nginx := startNginx(t, upstreams{http: []string{strings.TrimPrefix(replica.URL, "http://")}})
	request, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+nginx.http+"/v1/events", nil)
	require.NoError(t, err)
	request.Header.Set("X-Forwarded-For", "203.0.113.7")
	response, err := httpClient.Do(request)
	require.NoError(t, err)
	response.Body.Close()
	got := <-headers
	require.Equal(t, "127.0.0.1", got.Get("X-Forwarded-For"))
	require.Equal(t, "http", got.Get("X-Forwarded-Proto"))
	require.Equal(t, nginx.http, got.Get("Host"))
}

func TestProxy_RoutesByContentType(t *testing.T) {
	t.Parallel()
	upstream := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Received-Content-Type", r.Header.Get("Content-Type"))
	}))
	defer upstream.Close()
	nginx := startNginx(t, upstreams{http: []string{strings.TrimPrefix(upstream.URL, "http://")}})
	for contentType, status := range map[string]int{
		"application/json":           http.StatusOK,
		"application/proto":          http.StatusOK,
		"application/connect+proto":  http.StatusOK,
		"application/grpc-web":       http.StatusOK,
		"application/grpc-web+proto": http.StatusOK,
		// These go to the gRPC upstream, which is down.
		"application/grpc":       http.StatusBadGateway,
		"application/grpc+proto": http.StatusBadGateway,
		"application/grpc;x=y":   http.StatusBadGateway,
	} {
		response, err := httpClient.Post("http://"+nginx.http+"/fanfare.v1.FanfareService/Publish", contentType, strings.NewReader("{}"))
		require.NoError(t, err)
		response.Body.Close()
		require.Equal(t, status, response.StatusCode, contentType)
		if status == http.StatusOK {
			require.Equal(t, contentType, response.Header.Get("Received-Content-Type"))
		}
	}
}

// Clients disconnect at different stages while the LISTEN connection keeps failing. Each
// client must release its connection slot exactly once; a double release would raise the
// connection limit.
func TestSSE_ReleasesConnectionSlots(t *testing.T) {
	t.Parallel()
	const maxConnections, clients = 10, 200
	// Kill the LISTEN connection once per killEvery clients. Frequent kills are reserved for
	// long test runs, because repeated failures make the replica wait longer before it
	// reconnects.
	killEvery := testenv.Scale(50, 4)
	database := pgtest.NewDatabase(t)
	db := servicetest.Database{URL: database}
	server := newSSEServer(t, servicetest.Start(t, database), sse.Config{MaxConnections: maxConnections})
	nginx := startNginx(t, upstreams{http: []string{server.address}})
	ctx := testContext(t)

	for n := range clients {
		if n%killEvery == 0 {
			_, err := db.KillBackends(ctx, "^fanfare-listen/")
			require.NoError(t, err)
		}
		if n%3 == 0 {
			abortRequest(t, nginx.http)
			continue
		}
		s := openStream(t, nginx.http, "slots")
		if n%3 == 1 {
			_, err := s.readUntil("retry: ")
			require.NoError(t, err)
		}
		s.cancel()
		s.response.Body.Close()
	}
	testenv.Eventually(t, "all clients disconnect", func() bool {
		n := server.handler.Stats().Connections
		require.GreaterOrEqual(t, n, 0)
		return n == 0
	})

	// Verify that exactly maxConnections clients can still connect, and that a disconnect
	// frees a slot.
	var connected []*eventStream
	testenv.Eventually(t, "all slots are in use", func() bool {
		// An aborted request may reach the server late and briefly occupy a slot.
		s := openStream(t, nginx.http, "slots")
		if line, _ := s.readUntil("event: "); line == "event: fanfare.subscribed" {
			connected = append(connected, s)
		}
		return len(connected) == maxConnections
	})
	line, err := openStream(t, nginx.http, "slots").readUntil("event: ")
	require.NoError(t, err)
	require.Equal(t, "event: fanfare.reconnect", line)
	connected[0].cancel()
	testenv.Eventually(t, "a slot is free", func() bool { return server.handler.Stats().Connections < maxConnections })
	s := openStream(t, nginx.http, "slots")
	s.expectSubscribed()
	server.publish("slots", "broadcast")
	for _, s := range append(connected[1:], s) {
		s.expect("data: broadcast")
	}
}

func (s *eventStream) expectSubscribed() {
	s.t.Helper()
	_, err := s.readUntil("id: ")
	require.NoError(s.t, err)
}

// abortRequest sends an SSE request and disconnects without reading the response.
func abortRequest(t *testing.T, address string) {
	t.Helper()
	conn, err := net.Dial("tcp", address)
	require.NoError(t, err)
	defer conn.Close()
	_, err = fmt.Fprintf(conn, "GET /v1/events?channel=orders&scope=slots HTTP/1.1\r\nHost: %s\r\n\r\n", address)
	require.NoError(t, err)
}

func dial(t *testing.T, address string) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func newReplica(t *testing.T) *servicetest.Replica {
	t.Helper()
	return servicetest.Start(t, "sqlite:"+t.TempDir()+"/fanfare.db")
}

func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func TestGRPC_UnaryAndStreamingCalls(t *testing.T) {
	t.Parallel()
	replica := newReplica(t)
	nginx := startNginx(t, upstreams{grpc: []string{replica.Addr}})
	conn := dial(t, nginx.grpc)
	client := fanfarev1.NewFanfareServiceClient(conn)
	ctx := testContext(t)

	health, err := healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{})
	require.NoError(t, err)
	require.Equal(t, healthpb.HealthCheckResponse_SERVING, health.GetStatus())
	subscription, err := client.Subscribe(ctx, &fanfarev1.SubscribeRequest{Channel: "orders"})
	require.NoError(t, err)
	_, err = subscription.Recv()
	require.NoError(t, err)
	pipeline, err := client.PublishPipeline(ctx)
	require.NoError(t, err)
	// The total size of the payloads exceeds nginx's default 1 MiB body limit. Waiting for
	// each frame before publishing the next detects proxy buffering.
	for n, payload := range []string{"a", "b", strings.Repeat("c", 1<<20), strings.Repeat("d", 1<<20), strings.Repeat("e", 1<<20)} {
		publish(t, pipeline, uint64(n+1), payload)
		require.Equal(t, payload, string(nextFrame(t, subscription).GetPayload()))
	}
}

func nextFrame(t *testing.T, subscription grpc.ServerStreamingClient[fanfarev1.SubscribeResponse]) *fanfarev1.Frame {
	t.Helper()
	for {
		response, err := subscription.Recv()
		require.NoError(t, err)
		if frames := response.GetFrames(); len(frames) > 0 {
			return frames[0]
		}
	}
}

func TestGRPC_WorkerCompletesTask(t *testing.T) {
	t.Parallel()
	client := clientlib.New(dial(t, startNginx(t, upstreams{grpc: []string{newReplica(t).Addr}}).grpc))
	defer client.Close()
	ctx, stop := context.WithCancel(testContext(t))
	defer stop()
	task, err := client.Enqueue(ctx, "jobs", "emails", nil, clientlib.EnqueueOptions{})
	require.NoError(t, err)
	handler := func(context.Context, *clientlib.Task) error {
		stop()
		return nil
	}
	require.NoError(t, client.Work(ctx, "jobs", "emails", handler, clientlib.WorkOptions{}))
	_, err = client.ClaimTask(testContext(t), task.ID, 0)
	require.ErrorContains(t, err, "completed")
}

// An idle PublishPipeline call must stay open with this directory's configuration. As a
// control, a second idle call goes through an nginx with short timeouts and must be closed.
// If FANFARE_LONG is set, the first call stays idle for longer than nginx's default timeout
// of 60 s.
func TestGRPC_IdlePublishPipelineStaysOpen(t *testing.T) {
	t.Parallel()
	replica := newReplica(t)
	shippedProxy := startNginx(t, upstreams{grpc: []string{replica.Addr}})
	shortTimeoutProxy := startNginx(t, upstreams{grpc: []string{replica.Addr}},
		"grpc_read_timeout 1d;", "grpc_read_timeout 5s;",
		"client_body_timeout 1d;", "client_body_timeout 5s;")
	open := func(p *proxy) grpc.BidiStreamingClient[fanfarev1.PublishPipelineRequest, fanfarev1.PublishPipelineResponse] {
		t.Helper()
		stream, err := fanfarev1.NewFanfareServiceClient(dial(t, p.grpc)).PublishPipeline(t.Context())
		require.NoError(t, err)
		publish(t, stream, 1, "first")
		return stream
	}
	idleStream, expiringStream := open(shippedProxy), open(shortTimeoutProxy)
	_, err := expiringStream.Recv()
	require.Error(t, err)
	if testenv.Long() {
		time.Sleep(70 * time.Second)
	}
	publish(t, idleStream, 2, "second")
}

// publish sends a frame and waits for its ack.
func publish(t *testing.T, stream grpc.BidiStreamingClient[fanfarev1.PublishPipelineRequest, fanfarev1.PublishPipelineResponse], requestID uint64, payload string) {
	t.Helper()
	frame := &fanfarev1.FrameInput{Channel: "orders", Payload: []byte(payload)}
	require.NoError(t, stream.Send(&fanfarev1.PublishPipelineRequest{RequestId: requestID, Frame: frame}))
	ack, err := stream.Recv()
	require.NoError(t, err)
	require.NotNil(t, ack.GetPublished())
	require.Equal(t, requestID, ack.GetRequestId())
}

func TestProxy_PassesLargestToken(t *testing.T) {
	t.Parallel()
	httpAddress, grpcAddress := serveWithoutKeys(t)
	nginx := startNginx(t, upstreams{http: []string{httpAddress}, grpc: []string{grpcAddress}})
	token := strings.Repeat("x", auth.MaxTokenBytes)
	request, err := http.NewRequestWithContext(testContext(t), http.MethodGet, "http://"+nginx.http+"/v1/streams", nil)
	require.NoError(t, err)
	request.Header.Set("Authorization", "Bearer "+token)
	response, err := httpClient.Do(request)
	require.NoError(t, err)
	response.Body.Close()
	require.Equal(t, http.StatusOK, response.StatusCode)
	client := clientlib.New(dial(t, nginx.grpc), clientlib.WithToken(token))
	defer client.Close()
	_, err = client.Publish(testContext(t), clientlib.FrameInput{Stream: clientlib.Stream{Channel: "orders"}})
	require.NoError(t, err)
}
