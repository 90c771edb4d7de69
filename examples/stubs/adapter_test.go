//go:build e2e

package stubs

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// adapterFixture is an adapter and its server. The adapter's token allows the channel "orders".
type adapterFixture struct {
	t               *testing.T
	server, adapter *servicetest.Process
	client          *clientlib.Client
	stub            fanfarev1.FanfareServiceClient
	origin, token   string
}

func startAdapter(p project, serverFlags ...string) *adapterFixture {
	if !slices.Contains(serverFlags, "--store") {
		serverFlags = append(serverFlags, "--store", "sqlite::memory:")
	}
	server, address := servicetest.Serve(p.t, slices.Concat(p.authFlags(), serverFlags)...)
	p.setToken(p.issueToken("--subscribe", "orders", "--subscribe", "fanfare.feed"))
	fx := &adapterFixture{t: p.t, server: server, adapter: p.start(address, "adapter.py", "--port", "0")}
	fx.token = p.issueToken("--publish", "*", "--subscribe", "*", "--seal", "*", "--quota-publish-rate", "1000000000")
	conn := clienttest.Connect(p.t, []string{address})
	fx.client, fx.stub = clienttest.FromConn(p.t, conn, clientlib.WithToken(fx.token)), fanfarev1.NewFanfareServiceClient(conn)
	fx.origin = awaitOrigin(p.t, fx.adapter)
	return fx
}

func awaitOrigin(t *testing.T, adapter *servicetest.Process) string {
	return awaitOutput(t, adapter, `Open (http://127\.0\.0\.1:\d+)/`)[1]
}

func (fx *adapterFixture) url(scope string) string {
	return fx.origin + "/events?channel=orders&scope=" + scope
}

// publishNumbers publishes the numbers from 1 to n, each padded with zeros to size bytes.
func (fx *adapterFixture) publishNumbers(scope string, n, size int) (payloads []string) {
	var frames []clientlib.FrameInput
	for i := range n {
		payloads = append(payloads, fmt.Sprintf("%0*d", size, i+1))
		frames = append(frames, clienttest.Frame(scope, payloads[i]))
	}
	for batch := range slices.Chunk(frames, min(1000, 1<<20/size)) {
		_, err := fx.client.PublishBatch(fx.t.Context(), batch)
		require.NoError(fx.t, err)
	}
	return payloads
}

func (fx *adapterFixture) awaitNoSubscribers(scope string) {
	testenv.Eventually(fx.t, "the adapter to unsubscribe", func() bool {
		ctx := metadata.AppendToOutgoingContext(fx.t.Context(), "authorization", "Bearer "+fx.token)
		response, err := fx.stub.GetStream(ctx, &fanfarev1.GetStreamRequest{Channel: "orders", Scope: scope})
		require.NoError(fx.t, err)
		return response.GetStream().GetSubscribers() == 0
	})
}

func TestAdapter_Demo(t *testing.T) {
	t.Parallel()
	cmd := exec.Command("./run.sh", testenv.Build(t, "cmd/fanfare"), os.Getenv("FANFARE_TEST_GRPCIO_TOOLS"))
	cmd.Env = []string{"PORT=0", "PATH=" + os.Getenv("PATH")}
	demo := servicetest.Launch(t, cmd)
	defer func() {
		require.NoError(t, demo.Signal(syscall.SIGTERM))
		require.EqualError(t, demo.AwaitExit(t.Context()), "signal: terminated")
	}()
	page := browsertest.Start(t).Open(awaitOrigin(t, demo))
	defer page.Close()
	page.Wait("a frame", shownFrames+".length > 0")
	before := len(browsertest.Eval[[]string](page, shownFrames))
	page.Reload()
	page.Wait("another frame", fmt.Sprint(shownFrames, ".length > ", before))
	for i, text := range browsertest.Eval[[]string](page, shownFrames) {
		require.Equal(t, fmt.Sprint("frame ", i+1), text)
	}
}

const shownFrames = `[...document.querySelectorAll('li')].map((item) => item.textContent).reverse()`

// A proxy ends each response within a batch of frames, and mostly within an event.
func TestAdapter_EventSourceResumesWithinBatch(t *testing.T) {
	t.Parallel()
	p := newProject(t)
	p.replace("adapter.py", "randint(1000, 3000)", "randint(1, 3)")
	fx := startAdapter(p)
	want := fx.publishNumbers("a", 100, 1)
	for _, frame := range []struct{ eventType, payload, shown string }{
		{"", "a\r\rid: 1-9\r\ndata: b\n", "a\n\nid: 1-9\ndata: b\n"},
		{"", "", ""},
		{"", " \u2028\f", " \u2028\f"},
		{"", "\xff", "/w=="},
		{"", "a\x00\r", "a\x00\r"},
		{"error", "failed", "failed"},
		{"open", "opened", "opened"},
	} {
		input := clienttest.Frame("a", frame.payload)
		input.EventType, input.Seal = frame.eventType, frame.eventType == "open"
		clienttest.PublishFrame(t, fx.client, input)
		want = append(want, frame.shown)
	}
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		upstream := &browser{url: fx.origin + r.URL.RequestURI(), lastID: r.Header.Get("Last-Event-ID")}
		if !assert.NoError(t, upstream.connect(r.Context())) {
			return
		}
		defer upstream.disconnect()
		w.Header().Set("Content-Type", upstream.response.Header.Get("Content-Type"))
		var body io.Reader = upstream.lines
		if r.URL.Path == "/events" {
			body = io.LimitReader(body, 400)
		}
		_, _ = io.Copy(w, body)
	}))
	t.Cleanup(proxy.Close)

	page := browsertest.Start(t).Open(proxy.URL + "/?channel=orders&scope=a")
	page.Wait("the seal", `document.querySelector('#status').textContent === 'Complete'`)
	require.Equal(t, want, browsertest.Eval[[]string](page, shownFrames))
}

func TestAdapter_RefusesRequestsThatCannotWork(t *testing.T) {
	t.Parallel()
	fx := startAdapter(newProject(t))
	other := openBrowser(t, fx.url("a"), "")
	for _, tt := range []struct {
		query, lastID string
		status        int
	}{
		{"channel=payroll", "", http.StatusForbidden},                   // by the token
		{"channel=fanfare.feed&scope=orders", "", http.StatusForbidden}, // by authorize
		{"", "", http.StatusBadRequest},
		{"channel=orders&scope=%00", "", http.StatusBadRequest},
		{"channel=orders&scope=\xff", "", http.StatusBadRequest},
		{"channel=orders&from=now", "", http.StatusBadRequest},
		{"channel=orders&lastEventId=nonsense", "", http.StatusBadRequest},
		{"channel=orders", "nonsense", http.StatusBadRequest},
		{"channel=orders", "1-\xff", http.StatusBadRequest},
		{"channel=orders", "1-99999999999999999999", http.StatusBadRequest},
	} {
		assert.Equal(t, tt.status, openBrowser(t, fx.origin+"/events?"+tt.query, tt.lastID).response.StatusCode, "%+v", tt)
	}
	awaitOutput(t, fx.adapter, "subscription ended: .*payroll")
	clienttest.Publish(t, fx.client, "a", "unaffected")
	require.Equal(t, "unaffected", other.await(t, "message"))
}

// An adapter that returned the sizes of the frames would stop after about 11,000 of them.
func TestAdapter_ReturnsAllCredit(t *testing.T) {
	t.Parallel()
	fx := startAdapter(newProject(t), "--backlog", "100000")
	want := append(fx.publishNumbers("a", 30_000, 200), fx.publishNumbers("a", 2, 1_000_000)...)
	b := openBrowser(t, fx.url("a"), "")
	for _, payload := range want {
		require.Equal(t, payload, b.await(t, "message"))
	}
}

// The session and the first browser take both of the server's places.
func TestAdapter_EndsResponseAfterEnded(t *testing.T) {
	t.Parallel()
	fx := startAdapter(newProject(t), "--max-subscriptions", "2")
	openBrowser(t, fx.url("a"), "").await(t, "fanfare.subscribed")
	requireEmptyStream(t, fx.url("b"))
}

func requireEmptyStream(t *testing.T, url string) {
	t.Helper()
	b := openBrowser(t, url, "1-1")
	require.Equal(t, http.StatusOK, b.response.StatusCode)
	require.Equal(t, "text/event-stream", b.response.Header.Get("Content-Type"))
	_, err := b.read()
	require.ErrorIs(t, err, io.EOF)
	require.Equal(t, "1-1", b.lastID)
}

// A busy call has no heartbeats.
func TestAdapter_KeepsIdleBrowserAliveBesideBusyOne(t *testing.T) {
	t.Parallel()
	p := newProject(t)
	p.replace("adapter.py", "KEEPALIVE_INTERVAL = 15", "KEEPALIVE_INTERVAL = 0.1")
	fx := startAdapter(p)
	idle, busy := openBrowser(t, fx.url("idle"), ""), openBrowser(t, fx.url("busy"), "")
	idle.await(t, "fanfare.caught_up")
	comments := make(chan string, 1)
	go func() {
		name, _, _ := idle.readField()
		comments <- name
	}()
	testenv.Eventually(t, "a comment", func() bool {
		clienttest.Publish(t, fx.client, "busy", "x")
		busy.await(t, "message")
		return len(comments) > 0
	})
	require.Equal(t, ":", <-comments)
}

func TestAdapter_LeavesFrozenServer(t *testing.T) {
	t.Parallel()
	p := newProject(t)
	p.replace("common.py", "SILENCE_TIMEOUT = 60", "SILENCE_TIMEOUT = 2")
	fx := startAdapter(p)
	b := &browser{url: fx.url("a") + "&from=live"}
	defer b.disconnect()
	subscribe := func() bool {
		require.NoError(t, b.connect(clienttest.Context(t)))
		e, _ := b.read()
		return e.name == "fanfare.subscribed"
	}
	testenv.Eventually(t, "a subscription", subscribe)

	require.NoError(t, fx.server.Signal(syscall.SIGSTOP))
	_, err := io.Copy(io.Discard, b.lines)
	require.NoError(t, err)
	awaitOutput(t, fx.adapter, "no response for 2 seconds")
	require.NoError(t, fx.server.Signal(syscall.SIGCONT))
	clienttest.Publish(t, fx.client, "a", "missed")
	testenv.Eventually(t, "a new subscription", subscribe)
	require.Equal(t, "missed", b.await(t, "message"))

	fx.server.Kill()
	for range 3 {
		requireEmptyStream(t, fx.url("a"))
	}
}

func TestAdapter_SendsStatusToEveryBrowser(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, database)
	fx := startAdapter(newProject(t), "--store", database, "--listen-store", proxy.URL(database))
	a, b := openBrowser(t, fx.url("a"), ""), openBrowser(t, fx.url("b"), "")
	a.await(t, "fanfare.caught_up")
	b.await(t, "fanfare.caught_up")
	proxy.Refuse()
	proxy.Cut()
	require.JSONEq(t, `{"listening": false}`, a.await(t, "fanfare.status"))
	require.JSONEq(t, `{"listening": false}`, b.await(t, "fanfare.status"))
}

func TestAdapter_ReportsGapAfterFeedWasDisabled(t *testing.T) {
	t.Parallel()
	p, database := newProject(t), pgtest.NewDatabase(t)
	p.replace("adapter.py", `return not channel.startswith("fanfare.")`, "return True")
	fx, db := startAdapter(p, "--store", database), pgtest.Dial(t, database)
	const enable = "select fanfare.set_policy('orders', feed_backlog => 10)"
	pgtest.Exec(t, db, enable)
	clienttest.Publish(t, fx.client, "a", "before")
	b := openBrowser(t, fx.origin+"/events?channel=fanfare.feed&scope=orders", "")
	b.await(t, "message")
	pgtest.Exec(t, db, "select fanfare.reset_policy('orders')")
	b.await(t, "fanfare.closed")
	clienttest.Publish(t, fx.client, "a", "missed")
	pgtest.Exec(t, db, enable)
	clienttest.Publish(t, fx.client, "a", "after")
	testenv.Eventually(t, "an empty outbox", func() bool { return pgtest.Query[int](t, db, "select count(*) from fanfare.outbox") == 0 })

	require.NoError(t, b.connect(clienttest.Context(t)))
	b.await(t, "fanfare.gap")
	require.Equal(t, "after", b.await(t, "message"))
}

// Each browser leaves during its replay, so frames for it are in transit when the next one joins.
func TestAdapter_BrowsersLeaveWhileOthersJoin(t *testing.T) {
	t.Parallel()
	const streams = 4
	fx := startAdapter(newProject(t))
	var wg sync.WaitGroup
	for i := range streams {
		scope := strconv.Itoa(i)
		first := fx.publishNumbers(scope, 500, 1000+i)[0]
		ctx := clienttest.Context(t)
		wg.Go(func() {
			for range 50 {
				b := &browser{url: fx.url(scope)}
				if !assert.NoError(t, b.connect(ctx)) {
					return
				}
				subscribed, _ := b.read()
				frame, _ := b.read()
				b.disconnect()
				assert.Equal(t, []event{{"fanfare.subscribed", "{}"}, {"message", first}}, []event{subscribed, frame})
			}
		})
	}
	wg.Wait()
	for i := range streams {
		fx.awaitNoSubscribers(strconv.Itoa(i))
	}
	require.Empty(t, fx.adapter.Stderr.String())
}

func TestAdapter_StalledBrowserDelaysNoOther(t *testing.T) {
	t.Parallel()
	p := newProject(t)
	p.replace("adapter.py", "WRITE_TIMEOUT = 30", "WRITE_TIMEOUT = 3600")
	fx := startAdapter(p)
	want := fx.publishNumbers("a", 1000, 60_000)
	openBrowser(t, fx.url("other"), "").await(t, "fanfare.caught_up")
	before, err := fx.adapter.ResidentBytes()
	require.NoError(t, err)

	stalled, reader := openBrowser(t, fx.url("a"), ""), openBrowser(t, fx.url("a"), "")
	reader.await(t, "fanfare.caught_up")
	after, err := fx.adapter.ResidentBytes()
	require.NoError(t, err)
	t.Logf("the adapter grew by %.1f MB", float64(after-before)/1e6)
	require.Less(t, after-before, int64(10e6))
	for _, payload := range want {
		require.Equal(t, payload, stalled.await(t, "message"))
	}
}

func TestAdapter_DisconnectsStalledBrowser(t *testing.T) {
	t.Parallel()
	p := newProject(t)
	p.replace("adapter.py", "WRITE_TIMEOUT = 30", "WRITE_TIMEOUT = 1")
	fx := startAdapter(p)
	fx.publishNumbers("a", 400, 60_000)
	stalled := openBrowser(t, fx.url("a"), "")
	stalled.await(t, "fanfare.subscribed")
	fx.awaitNoSubscribers("a")
	_, err := io.Copy(io.Discard, stalled.lines)
	require.ErrorIs(t, err, io.ErrUnexpectedEOF)
	require.Empty(t, fx.adapter.Stderr.String())
}
