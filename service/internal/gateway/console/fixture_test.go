//go:build e2e

package console_test

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"
	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const memoryStore = "sqlite::memory:"

func TestMain(m *testing.M) {
	code := browsertest.Run(runFunc(func() int { return pgtest.Run(m) }))
	os.Exit(code)
}

// runFunc gives a function a Run method, so that it can stand in for a *testing.M.
type runFunc func() int

func (r runFunc) Run() int { return r() }

// server is a "fanfare serve" process.
type server struct {
	t       testing.TB
	process *servicetest.Process
	// url is the HTTP origin, without a trailing slash.
	url     string
	client  *clientlib.Client
	streams fanfarev1.FanfareServiceClient
	tasks   fanfarev1.TaskServiceClient
}

func serve(t testing.TB, store string, flags ...string) *server {
	t.Helper()
	return serveWithOptions(t, store, flags)
}

func serveWithOptions(t testing.TB, store string, flags []string, options ...grpc.DialOption) *server {
	t.Helper()
	process, address := servicetest.Serve(t, append([]string{"--store", store}, flags...)...)
	banner, err := process.AwaitOutput(t.Context(), `console on (http://[^/]+)/`)
	require.NoError(t, err)
	conn, err := grpc.NewClient(address, append(options, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	s := &server{
		t: t, process: process, url: banner[1], client: clientlib.New(conn, clientlib.WithSession()),
		streams: fanfarev1.NewFanfareServiceClient(conn), tasks: fanfarev1.NewTaskServiceClient(conn),
	}
	t.Cleanup(func() { _ = s.client.Close() })
	return s
}

func (s *server) publish(frame clientlib.FrameInput) {
	s.t.Helper()
	_, err := s.client.Publish(s.t.Context(), frame)
	require.NoError(s.t, err)
}

// addDeadTask enqueues a task, fails its only attempt and returns its ID.
func (s *server) addDeadTask(channel, group, payload, message string) int64 {
	s.t.Helper()
	return s.addFailedTask(channel, group, payload, message, 1)
}

// addFailedTask enqueues a task, fails its first attempt and returns its ID.
func (s *server) addFailedTask(channel, group, payload, message string, maxAttempts uint32) int64 {
	s.t.Helper()
	ctx := s.t.Context()
	enqueued, err := s.tasks.Enqueue(ctx, &fanfarev1.EnqueueRequest{Channel: channel, Group: group, Payload: []byte(payload), MaxAttempts: maxAttempts})
	require.NoError(s.t, err)
	id := enqueued.GetTaskId()
	claimed, err := s.tasks.ClaimTask(ctx, &fanfarev1.ClaimTaskRequest{TaskId: id})
	require.NoError(s.t, err)
	_, err = s.tasks.FailTask(ctx, &fanfarev1.FailTaskRequest{TaskId: id, LeaseToken: claimed.GetClaim().GetLeaseToken(), Error: message})
	require.NoError(s.t, err)
	return id
}

func textFrame(channel, scope, payload string) clientlib.FrameInput {
	return clientlib.FrameInput{
		Stream: clientlib.Stream{Channel: channel, Scope: scope}, Payload: []byte(payload), ContentType: "text/plain",
	}
}

// subscribe opens n subscriptions that last until stop is called or the test ends.
func (s *server) subscribe(stream clientlib.Stream, n int) (stop func()) {
	s.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	var group sync.WaitGroup
	subscribed := make(chan struct{}, n)
	for range n {
		group.Go(func() {
			signalSubscribed := sync.OnceFunc(func() { subscribed <- struct{}{} })
			for event, err := range s.client.Subscribe(ctx, stream, clientlib.Live()).All(ctx) {
				if err != nil {
					return
				}
				if _, ok := event.(*clientlib.Subscribed); ok {
					signalSubscribed()
				}
			}
		})
	}
	stop = func() {
		cancel()
		group.Wait()
	}
	s.t.Cleanup(stop)
	for range n {
		select {
		case <-subscribed:
		case <-time.After(testenv.Timeout):
			s.t.Fatalf("timed out opening %d subscriptions to %v", n, stream)
		}
	}
	return stop
}

// openConsole opens the console at a route such as "#/streams".
func (s *server) openConsole(browser *browsertest.Browser, route string) *browsertest.Page {
	s.t.Helper()
	page := browser.Open(s.url + "/console/" + route)
	page.Wait("the console to load", `document.querySelector("main")`)
	return page
}

func (s *server) getJSON(path string, document any) {
	s.t.Helper()
	request, err := http.NewRequestWithContext(s.t.Context(), http.MethodGet, s.url+path, http.NoBody)
	require.NoError(s.t, err)
	response, err := http.DefaultClient.Do(request)
	require.NoError(s.t, err)
	defer response.Body.Close()
	require.NoError(s.t, json.NewDecoder(response.Body).Decode(document))
}

// issuer is an identity provider. Its tokens have a role, and no permissions of their own.
type issuer struct {
	t   testing.TB
	key ed25519.PrivateKey
}

// operator is the subject of the console's tokens.
const operator = "operator"

func newIssuer(t testing.TB) issuer {
	_, key, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	return issuer{t, key}
}

func (i issuer) sign(lifetime time.Duration) string { return i.signFor(operator, lifetime) }

func (i issuer) signFor(subject string, lifetime time.Duration) string {
	expires := time.Now().Add(lifetime)
	token := jwt.NewWithClaims(jwt.SigningMethodEdDSA, jwt.MapClaims{
		"sub": subject, "aud": "fanfare", "role": "on-call", "iat": expires.Add(-2 * time.Hour).Unix(), "exp": expires.Unix(),
	})
	token.Header["kid"] = "1"
	text, err := token.SignedString(i.key)
	require.NoError(i.t, err)
	return text
}

// serveWithJWKS starts a server that gives all permissions to the tokens of an issuer.
func serveWithJWKS(t testing.TB) (*server, issuer) {
	t.Helper()
	i := newIssuer(t)
	keys := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		public := base64.RawURLEncoding.EncodeToString(i.key.Public().(ed25519.PublicKey))
		fmt.Fprintf(w, `{"keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": %q}]}`, public)
	}))
	t.Cleanup(keys.Close)
	rules := filepath.Join(t.TempDir(), "rules.json")
	require.NoError(t, os.WriteFile(rules, fmt.Appendf(nil, `[{"when": {"role": "on-call"}, "admin": true,
		"subscribe": %[1]s, "publish": %[1]s, "presence": %[1]s, "enqueue": %[1]s, "work": %[1]s}]`, `[{"channel": "*", "scope": "*"}]`), 0o600))
	authorization := "Bearer " + i.signFor("backend", time.Hour)
	sendToken := func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		return invoke(metadata.AppendToOutgoingContext(ctx, "authorization", authorization), method, request, response, conn, options...)
	}
	flags := []string{"--jwt-jwks-url", keys.URL, "--jwt-audience", "fanfare", "--jwt-rules-file", rules}
	return serveWithOptions(t, memoryStore, flags, grpc.WithUnaryInterceptor(sendToken)), i
}

func signIn(page *browsertest.Page, token string) {
	fill(page, "#token", token)
	page.Press(kb.Enter)
}

// proxy is a reverse proxy in front of a server's HTTP port.
type proxy struct {
	t   testing.TB
	url string
	mux *http.ServeMux
	// holds maps a path to the *heldRequest for its next request.
	holds sync.Map
}

func (s *server) startProxy() *proxy {
	target, err := url.Parse(s.url)
	require.NoError(s.t, err)
	forward := &httputil.ReverseProxy{FlushInterval: -1, ErrorLog: log.New(io.Discard, "", 0), Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(target)
		r.Out.Host = r.In.Host
	}}
	p := &proxy{t: s.t, mux: http.NewServeMux()}
	p.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		if value, ok := p.holds.LoadAndDelete(r.URL.Path); ok {
			if status := value.(*heldRequest).wait(); status != 0 {
				w.WriteHeader(status)
				return
			}
		}
		forward.ServeHTTP(w, r)
	})
	front := httptest.NewServer(p.mux)
	s.t.Cleanup(func() {
		front.CloseClientConnections()
		front.Close()
	})
	p.url = front.URL
	return p
}

type heldRequest struct {
	t       testing.TB
	arrived chan struct{}
	status  chan int
}

// hold makes the next request for path wait.
func (p *proxy) hold(path string) *heldRequest {
	held := &heldRequest{p.t, make(chan struct{}), make(chan int, 1)}
	p.holds.Store(path, held)
	return held
}

func (h *heldRequest) wait() int {
	close(h.arrived)
	select {
	case status := <-h.status:
		return status
	case <-h.t.Context().Done():
		return http.StatusBadGateway
	}
}

// await waits for the request to arrive.
func (h *heldRequest) await() {
	h.t.Helper()
	select {
	case <-h.arrived:
	case <-time.After(testenv.Timeout):
		h.t.Fatal("timed out waiting for the request")
	}
}

// release answers the request with an HTTP status, or forwards it if that is 0.
func (h *heldRequest) release(status int) { h.status <- status }
