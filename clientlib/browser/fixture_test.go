//go:build e2e

package browser_test

import (
	"context"
	_ "embed"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/browser"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) {
	withPostgres := runFunc(func() int { return pgtest.Run(m) })
	goleak.VerifyTestMain(runFunc(func() int { return browsertest.Run(withPostgres) }))
}

// runFunc adapts a function to the Run method of testing.M.
type runFunc func() int

func (r runFunc) Run() int { return r() }

// lobby is the stream that most tests use.
var lobby = clientlib.Stream{Channel: "chat/messages", Scope: "lobby"}

const (
	lobbyJS  = `{channel: "chat/messages", scope: "lobby"}`
	lobbyURL = "/v1/events?channel=chat/messages&scope=lobby"
)

//go:embed testdata/page.html
var pageHTML string

// fixture serves the test page, fanfare.js and event streams from an in-memory replica.
type fixture struct {
	t          testing.TB
	url        string
	replica    *servicetest.Replica
	client     *clientlib.Client
	sseHandler *sse.Handler
	// activeHandler serves event streams. It starts as f.sseHandler; tests may replace it.
	activeHandler atomic.Pointer[sse.Handler]
	server        *httptest.Server
	// mux is the server's router. Tests may add their own routes to it.
	mux *http.ServeMux
}

type options struct {
	sseConfig sse.Config
	// tls enables HTTP/2 over TLS.
	tls bool
}

func newFixture(t testing.TB, configure func(*options)) *fixture {
	t.Helper()
	o := options{sseConfig: sse.Config{Authorize: sse.AllowAll, Retry: 50 * time.Millisecond}}
	if configure != nil {
		configure(&o)
	}
	f := &fixture{t: t, mux: http.NewServeMux(), replica: servicetest.Start(t, "sqlite::memory:", func(*servicetest.Config) {})}
	f.client = newClient(t, f.replica.Addr)
	f.sseHandler = sse.New(f.client, o.sseConfig)
	f.activeHandler.Store(f.sseHandler)
	serveStreams := func(w http.ResponseWriter, r *http.Request) { f.activeHandler.Load().ServeHTTP(w, r) }
	f.mux.HandleFunc("/v1/events", serveStreams)
	f.mux.HandleFunc("/v1/events/", serveStreams)
	f.mux.Handle("/fanfare.js", browser.Handler())
	f.mux.HandleFunc("/{$}", servePage)
	f.server = httptest.NewUnstartedServer(f.mux)
	if o.tls {
		f.server.EnableHTTP2 = true
		f.server.StartTLS()
	} else {
		f.server.Start()
	}
	f.url = f.server.URL
	t.Cleanup(f.server.Close)
	t.Cleanup(f.sseHandler.Close)
	return f
}

func servePage(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	fmt.Fprint(w, pageHTML)
}

func newClient(t testing.TB, target string) *clientlib.Client {
	t.Helper()
	conn, err := grpc.NewClient(target, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	client := clientlib.New(conn, clientlib.WithSession())
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// openPage loads the test page in a new browser profile.
func openPage(t testing.TB, url string) *browsertest.Page {
	t.Helper()
	page := browsertest.Start(t).Open(url)
	page.Wait("fanfare.js to load", "window.ready")
	return page
}

// publish publishes durable frames and returns the last one's position.
func publish(t testing.TB, client *clientlib.Client, payloads ...string) (last clientlib.Position) {
	t.Helper()
	for _, payload := range payloads {
		last = publishFrame(t, client, clientlib.FrameInput{Stream: lobby, Payload: []byte(payload)})
	}
	return last
}

func publishFrame(t testing.TB, client *clientlib.Client, frame clientlib.FrameInput) clientlib.Position {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	published, err := client.Publish(ctx, frame)
	require.NoError(t, err)
	return published.Position
}

func (f *fixture) publish(payloads ...string) clientlib.Position {
	f.t.Helper()
	return publish(f.t, f.client, payloads...)
}

// awaitPayloadsThrough waits until the page has received the given final payload, and
// returns every payload received so far. The page collects the payloads in its global
// variable "frameTexts".
func awaitPayloadsThrough(page *browsertest.Page, last string) []string {
	page.Wait("the frame "+last, fmt.Sprintf("frameTexts.at(-1) === %q", last), "events")
	return browsertest.Eval[[]string](page, "frameTexts")
}

// numbers returns the integers from first through last as strings.
func numbers(first, last int) []string {
	var all []string
	for n := first; n <= last; n++ {
		all = append(all, strconv.Itoa(n))
	}
	return all
}

// subscriptionStates returns the subscription states that the page has gone through. The
// page logs a state change as a single word, whereas all other log lines contain a space.
func subscriptionStates(page *browsertest.Page) []string {
	return browsertest.Eval[[]string](page, `events.filter((line) => !line.includes(" "))`)
}

// awaitConnections waits until exactly n event streams are open.
func (f *fixture) awaitConnections(n int) {
	f.t.Helper()
	testenv.Eventually(f.t, fmt.Sprintf("%d connections", n), func() bool { return f.sseHandler.Stats().Connections == n })
}
