//go:build e2e

package browser_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// The server embeds the stream's position in the page. Frames published after the page is
// rendered but before it subscribes must arrive exactly once.
func TestSubscribe_AfterServerRenderedPosition(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/rendered", func(w http.ResponseWriter, r *http.Request) {
		position := f.publish("rendered 1", "rendered 2")
		servePage(w, r)
		fmt.Fprintf(w, "<script>rendered = %q</script>", position)
		f.publish("after render 1", "after render 2")
	})
	want := []string{"after render 1", "after render 2", "after load", "after subscribe"}
	chromium := browsertest.Start(t)
	for name, script := range map[string]string{
		"fanfare.js":  "subscribeWithClient(" + lobbyJS + ", {after: rendered})",
		"EventSource": `subscribeWithEventSource("` + lobbyURL + `&after=" + rendered)`,
	} {
		page := chromium.Open(f.url + "/rendered")
		page.Wait("fanfare.js to load", "window.ready")
		f.publish("after load")
		page.Run(script)
		page.Wait("catch-up", `events.some((line) => line.startsWith("caughtup"))`)
		f.publish("after subscribe")
		require.Equal(t, want, awaitPayloadsThrough(page, "after subscribe"), name)
		page.Close()
	}
}

// The page saves its frames and position in sessionStorage and resumes from there.
func TestSubscribe_ReloadDuringTrafficMissesNothing(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/saved", func(w http.ResponseWriter, r *http.Request) {
		servePage(w, r)
		fmt.Fprintf(w, `<script type=module>
			window.saved = JSON.parse(sessionStorage.getItem("saved") ?? '{"shown": []}');
			subscribeWithClient(%s, {after: saved.position, onframe(frame) {
				saved.shown.push(frame.text);
				saved.position = frame.position;
				sessionStorage.setItem("saved", JSON.stringify(saved));
			}});
		</script>`, lobbyJS)
	})
	page := browsertest.Start(t).Open(f.url + "/saved")

	stop := make(chan struct{})
	published := 0
	var traffic errgroup.Group
	traffic.Go(func() error {
		for {
			select {
			case <-stop:
				return nil
			case <-time.After(5 * time.Millisecond):
			}
			_, err := f.client.Publish(t.Context(), clientlib.FrameInput{Stream: lobby, Payload: []byte(strconv.Itoa(published + 1))})
			if err != nil {
				return err
			}
			published++
		}
	})
	for range 6 {
		shown := browsertest.Eval[int](page, "saved.shown.length")
		page.Wait("frames", fmt.Sprintf("saved.shown.length > %d", shown+5))
		page.Reload()
	}
	close(stop)
	require.NoError(t, traffic.Wait())
	page.Wait("the last frame", fmt.Sprintf("saved.shown.at(-1) === %q", strconv.Itoa(published)), "saved.shown.length")
	require.Equal(t, numbers(1, published), browsertest.Eval[[]string](page, "saved.shown"))
}

func TestSubscribe_EphemeralFramesDoNotMovePosition(t *testing.T) {
	t.Parallel()
	chromium := browsertest.Start(t)
	for name, script := range map[string]string{
		"fanfare.js":  "subscribeWithClient(" + lobbyJS + ")",
		"EventSource": `subscribeWithEventSource("` + lobbyURL + `")`,
	} {
		f := newFixture(t, nil)
		page := chromium.Open(f.url)
		page.Wait("fanfare.js to load", "window.ready")
		page.Allow(disconnectErrors)
		page.Run(script)
		first := f.publish("one").String()
		awaitPayloadsThrough(page, "one")
		publishFrame(t, f.client, clientlib.FrameInput{Stream: lobby, Payload: []byte("typing"), Ephemeral: true})
		awaitPayloadsThrough(page, "typing")
		want := []string{first, first}
		if name == "fanfare.js" {
			want[1] = "ephemeral"
			require.Equal(t, first, browsertest.Eval[string](page, "subscription.position"))
		}
		require.Equal(t, want, browsertest.Eval[[]string](page, "positions"), name)

		// The reconnect must resume right after the durable frame.
		f.server.CloseClientConnections()
		page.Wait("the disconnect", `events.includes("waiting")`)
		f.publish("two")
		require.Equal(t, []string{"one", "typing", "two"}, awaitPayloadsThrough(page, "two"), name)
		page.Close()
	}
}

// Reopening a subscription replaces the connection. If that caused a gap, the widgets would
// reopen in turn forever, and drop every frame.
func TestSubscribe_WidgetsThatReopenAfterGapsReceiveFrames(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	publishEphemeral := func(scope, payload string) {
		publishFrame(t, f.client, clientlib.FrameInput{Stream: clientlib.Stream{Channel: "widget", Scope: scope}, Payload: []byte(payload), Ephemeral: true})
	}
	publishEphemeral("0", "")
	publishEphemeral("1", "")
	page := openPage(t, f.url)
	page.Allow(disconnectErrors)
	page.Run(`client = new fanfare.Client(); frameTexts = []; events = []; widgets = [];
		reopen = (scope) => {
			widgets[scope]?.close();
			widgets[scope] = client.subscribe({channel: "widget", scope}, {
				from: "live",
				onframe: ({text}) => frameTexts.push(text),
				ongap: () => { events.push("gap"); reopen(scope) },
			});
		};
		["0", "1"].forEach(reopen)`)
	const bothOpen = `widgets.every(({status}) => status.state === "open")`
	page.Wait("both widgets", bothOpen)
	f.server.CloseClientConnections()
	page.Wait("both gaps", "events.length >= 2 && "+bothOpen, "events")
	page.Run(`reopen("0")`)
	page.Wait("the replacement", bothOpen)
	f.awaitConnections(1)
	for i, payload := range numbers(1, 20) {
		publishEphemeral(strconv.Itoa((i+1)%2), payload)
		awaitPayloadsThrough(page, payload)
	}
	require.Equal(t, numbers(1, 20), browsertest.Eval[[]string](page, "frameTexts"))
	require.Equal(t, []string{"gap", "gap"}, browsertest.Eval[[]string](page, "events"))
}

// Each result replaces the connection. If that caused a gap, the query would never stop fetching.
func TestLiveQuery_WithSubscribingChildrenStaysIdle(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	publishFrame(t, f.client, clientlib.FrameInput{Stream: lobby, Ephemeral: true})
	page := openPage(t, f.url)
	// If subscribing is slow, the query also fetches before that. Only the later fetches count.
	page.Run(`client = new fanfare.Client(); fetches = 0; child = undefined; subscribed = false;
		client.subscribe(` + lobbyJS + `, {from: "live", onsubscribed() { subscribed = true }});
		query = client.liveQuery(` + lobbyJS + `, () => subscribed ? ++fetches : 0, {onchange() {
			child?.close();
			child = client.subscribe({channel: "child"});
		}})`)
	page.Wait("the first result", `query.state.data > 0 && query.state.status === "open" && child.status.state === "open"`, "query.state")
	time.Sleep(12 * time.Second) // a marker frame would itself cause a fetch
	require.Equal(t, 1, browsertest.Eval[int](page, "fetches"))
}

func TestSubscribe_PreservesPayloadBytes(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	page := openPage(t, f.url)
	allBytes := make([]byte, 256)
	for i := range allBytes {
		allBytes[i] = byte(i)
	}
	payloads := [][]byte{
		allBytes, nil, []byte("\uFEFFmarked"), []byte("a\rb\r\nc\n\nd\n"), []byte("nul\x00"), []byte("\u2028\u0085 𝄞"),
		[]byte("x\ndata: forged\n\nid: 1-1"), []byte("cut \xe2\x82"),
	}
	page.Run("bytes = []; subscribeWithClient(" + lobbyJS + ", {from: 'live', onframe: (frame) => bytes.push([frame.eventType, frame.headers, ...frame.payload])})")
	page.Wait("catch-up", `events.some((line) => line.startsWith("caughtup"))`)
	var want []any
	for i, payload := range payloads {
		// The event type resembles the reserved "fanfare." prefix, and the header value tries
		// to inject an SSE field.
		eventType, header := "fanfarer", strconv.Itoa(i)+"\r\ndata: forged\n\n"
		publishFrame(t, f.client, clientlib.FrameInput{Stream: lobby, Payload: payload, EventType: eventType, Headers: map[string]string{"n": header}})
		line := []any{eventType, map[string]string{"n": header}}
		for _, b := range payload {
			line = append(line, b)
		}
		want = append(want, line)
	}
	page.Wait("all frames", fmt.Sprintf("bytes.length === %d", len(payloads)), "bytes.length")
	wantJSON, err := json.Marshal(want)
	require.NoError(t, err)
	require.JSONEq(t, string(wantJSON), browsertest.Eval[string](page, "JSON.stringify(bytes)"))
}

func TestSubscribe_MaximumPayloadSize(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	text := bytes.Repeat([]byte("a line, and “quotes”\n"), backlog.DefaultMaxFrameBytes/25) // the line is 25 bytes long
	randomBytes := make([]byte, backlog.DefaultMaxFrameBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(randomBytes)
	var want []string
	for range 2 {
		for _, payload := range [][]byte{text, randomBytes} {
			want = append(want, fmt.Sprintf("%x", sha256.Sum256(payload)))
			publishFrame(t, f.client, clientlib.FrameInput{Stream: lobby, Payload: payload})
		}
	}
	page := openPage(t, f.url)
	page.Run("payloads = []; subscribeWithClient(" + lobbyJS + ", {onframe: ({payload}) => payloads.push(payload)})")
	page.Wait("all frames", fmt.Sprintf("payloads.length === %d", len(want)), "payloads.length", "events")
	got := browsertest.Eval[[]string](page, `Promise.all(payloads.map(async (payload) =>
			Array.from(new Uint8Array(await crypto.subtle.digest("SHA-256", payload)), (byte) => byte.toString(16).padStart(2, "0")).join("")))`)
	require.Equal(t, want, got)
}

func TestSubscribe_PackagedClientWithPathPrefix(t *testing.T) {
	t.Parallel()
	f, mux := newFixture(t, nil), http.NewServeMux()
	mux.Handle("/api/", http.StripPrefix("/api", f.mux))
	mux.Handle("/fanfare.js", http.FileServer(http.Dir(".")))
	mux.HandleFunc("/{$}", servePage)
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	page := openPage(t, server.URL)
	page.Allow(`favicon`)
	f.publish("one")
	page.Run("subscribeWithClient(" + lobbyJS + ", {}, {server: '/api'})")
	require.Equal(t, []string{"one"}, awaitPayloadsThrough(page, "one"))
}

func TestSubscribe_FollowsRedirects(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/old/v1/events", func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, "/v1/events?"+r.URL.RawQuery, http.StatusTemporaryRedirect)
	})
	page := openPage(t, f.url)
	page.Allow(disconnectErrors)
	page.Run("subscribeWithClient(" + lobbyJS + ", {from: 'live'}, {server: '/old/'})")
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
	f.publish("one")
	awaitPayloadsThrough(page, "one")
	f.server.CloseClientConnections()
	page.Wait("the disconnect", `events.includes("waiting")`, "events")
	f.publish("two")
	require.Equal(t, []string{"one", "two"}, awaitPayloadsThrough(page, "two"))
}

func TestSubscribe_ReportsGapAndClose(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	first := f.publish("one")
	f.publish("two")
	closeStream(t, f)
	reopenedPosition := f.publish("reopened")
	epochStart := clientlib.Position{Epoch: reopenedPosition.Epoch}
	page := openPage(t, f.url)
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {after: %q})", lobbyJS, first))
	require.Equal(t, []string{"reopened"}, awaitPayloadsThrough(page, "reopened"))
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
	require.Equal(t, []string{"connecting", "open", "gap EPOCH_CHANGED " + epochStart.String(), "frame reopened", "caughtup " + reopenedPosition.String()}, browsertest.Eval[[]string](page, "events"))

	closeStream(t, f)
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, []string{"closed " + reopenedPosition.String(), "ended"}, browsertest.Eval[[]string](page, "events.slice(-2)"))

	page.Run(fmt.Sprintf("subscribeWithClient(%s, {after: %q})", lobbyJS, reopenedPosition))
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, []string{"closed " + reopenedPosition.String(), "ended"}, browsertest.Eval[[]string](page, "events.slice(-2)"))
}

func closeStream(t testing.TB, f *fixture) {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	_, err := f.replica.Client.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: lobby.Channel, Scope: lobby.Scope})
	require.NoError(t, err)
}

// A subscriber to a stream that does not exist yet is at position 0-0. If the stream is
// created while the subscriber is disconnected, its durable frames must still arrive.
func TestSubscribe_BeforeStreamExists(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	chromium := browsertest.Start(t)
	for n, script := range []string{
		"subscribeWithClient(%s)", "subscribeWithClient(%s, {after: '0-0'})",
	} {
		stream := clientlib.Stream{Channel: "new", Scope: strconv.Itoa(n)}
		publishNew := func(payload string, ephemeral bool) {
			publishFrame(t, f.client, clientlib.FrameInput{Stream: stream, Payload: []byte(payload), Ephemeral: ephemeral})
		}
		page := chromium.Open(f.url)
		page.Wait("fanfare.js to load", "window.ready")
		page.Allow(disconnectErrors)
		page.Run(fmt.Sprintf(script, fmt.Sprintf("{channel: 'new', scope: '%d'}", n)))
		page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
		// Simulate navigating away.
		page.Run("dispatchEvent(new Event('pagehide'))")
		f.awaitConnections(0)
		publishNew("typing", true)
		publishNew("one", false)
		page.Run("dispatchEvent(new Event('pageshow'))")
		awaitPayloadsThrough(page, "one")
		publishNew("two", false)
		require.Equal(t, []string{"one", "two"}, awaitPayloadsThrough(page, "two"), script)
		page.Close()
	}
}

// disconnectErrors matches Chromium's console messages for a lost connection.
const disconnectErrors = "ERR_INCOMPLETE_CHUNKED_ENCODING|ERR_CONNECTION_RE(FUSED|SET)|ERR_EMPTY_RESPONSE|ERR_SOCKET_NOT_CONNECTED"

// replicaProcess is a "fanfare serve" process.
type replicaProcess struct {
	*servicetest.Process
	client   *clientlib.Client
	httpAddr string
}

func startReplica(t testing.TB, store, allowedOrigin string, args ...string) *replicaProcess {
	t.Helper()
	process, grpcAddr := servicetest.Serve(t, append(args, "--store", store, "--http-allowed-origin", allowedOrigin)...)
	match, err := process.AwaitOutput(t.Context(), `console on http://([^/]+)/`)
	require.NoError(t, err)
	return &replicaProcess{Process: process, client: newClient(t, grpcAddr), httpAddr: match[1]}
}

func TestSubscribe_FailsOverWhenReplicaIsKilled(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil) // serves only the page
	database := pgtest.NewDatabase(t)
	first, second := startReplica(t, database, f.url), startReplica(t, database, f.url)
	proxy := pgtest.Proxy(t, first.httpAddr)
	server := "http://" + proxy.Addr()

	chromium := browsertest.Start(t)
	pages := map[string]*browsertest.Page{}
	for name, script := range map[string]string{
		"fanfare.js":  fmt.Sprintf("subscribeWithClient(%s, {}, {server: %q})", lobbyJS, server),
		"EventSource": fmt.Sprintf("subscribeWithEventSource(%q)", server+lobbyURL),
	} {
		page := chromium.Open(f.url)
		page.Allow(disconnectErrors)
		page.Wait("fanfare.js to load", "window.ready")
		page.Run(script)
		pages[name] = page
	}
	publish(t, first.client, numbers(1, 50)...)
	for _, page := range pages {
		awaitPayloadsThrough(page, "50")
	}
	proxy.SetTarget(t, second.httpAddr)
	publish(t, second.client, numbers(51, 60)...)
	first.Kill()
	publish(t, second.client, numbers(61, 100)...)
	for name, page := range pages {
		require.Equal(t, numbers(1, 100), awaitPayloadsThrough(page, "100"), name)
	}
}

func TestSubscribe_HiddenTabYieldsToVisibleTab(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	chromium := browsertest.Start(t)
	open := func(options string) *browsertest.Page {
		page := chromium.Open(f.url)
		page.Wait("fanfare.js to load", "window.ready")
		page.Run("subscribeWithClient(" + lobbyJS + ", {}, " + options + ")")
		return page
	}
	f.publish("visible")
	page := open("{}")
	awaitPayloadsThrough(page, "visible")
	page.Hide()
	f.publish("only tab")
	awaitPayloadsThrough(page, "only tab")

	other := open("{pauseWhenHidden: false}")
	page.Wait("the pause", `subscription.status.state === "paused"`, "events")
	awaitPayloadsThrough(other, "only tab")
	f.awaitConnections(1)
	other.Hide()
	f.publish("paused")
	page.Show()
	awaitPayloadsThrough(page, "paused")
	f.publish("visible again")
	for _, tab := range []*browsertest.Page{page, other} {
		require.Equal(t, []string{"visible", "only tab", "paused", "visible again"}, awaitPayloadsThrough(tab, "visible again"))
	}
	require.Equal(t, []string{"connecting", "open"}, subscriptionStates(other))
}

func TestSubscribe_PausedTabResumesWhenVisibleTabLeaves(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	chromium := browsertest.Start(t)
	open := func() *browsertest.Page {
		page := chromium.Open(f.url)
		page.Wait("fanfare.js to load", "window.ready")
		page.Run("subscribeWithClient(" + lobbyJS + ")")
		return page
	}
	page := open()
	page.Hide()
	for name, leave := range map[string]func(*browsertest.Page){
		"navigated": func(other *browsertest.Page) { other.Navigate("data:text/html,elsewhere") },
		"closed":    (*browsertest.Page).Close,
	} {
		other := open()
		page.Wait("the pause", `subscription.status.state === "paused"`, "events")
		leave(other)
		f.publish(name)
		awaitPayloadsThrough(page, name)
	}
}

func TestSubscribe_ResumesFromBackForwardCache(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/elsewhere", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/html")
		fmt.Fprint(w, `<!doctype html><link rel="icon" href="data:,">`)
	})
	page := openPage(t, f.url)
	page.Run("loadedBeforeNavigation = true; subscribeWithClient(" + lobbyJS + ")")
	f.publish("before")
	awaitPayloadsThrough(page, "before")
	page.Navigate(f.url + "/elsewhere")
	f.awaitConnections(0)
	f.publish("while disconnected")
	page.Back()
	page.Wait("the cached page", "window.loadedBeforeNavigation")
	require.Equal(t, []string{"before", "while disconnected"}, awaitPayloadsThrough(page, "while disconnected"))
	require.Equal(t, []string{"connecting", "open", "paused", "connecting", "open"}, subscriptionStates(page))
}

func TestSubscribe_ResumesAfterFreeze(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	page := openPage(t, f.url)
	// The page is still hidden when it thaws.
	page.Run("subscribeWithClient(" + lobbyJS + ", {}, {pauseWhenHidden: false})")
	f.publish("before")
	awaitPayloadsThrough(page, "before")
	page.Freeze()
	f.awaitConnections(0)
	f.publish("while disconnected")
	page.Thaw()
	require.Equal(t, []string{"before", "while disconnected"}, awaitPayloadsThrough(page, "while disconnected"))
	require.Equal(t, []string{"connecting", "open", "paused", "connecting", "open"}, subscriptionStates(page))
}

// The response to a fetch arrives while the page is frozen, or never. With FANFARE_LONG, the
// freeze outlasts the timeout of the fetch.
func TestLiveQuery_CatchesUpAfterFreezeDuringFetch(t *testing.T) {
	t.Parallel()
	for name, answered := range map[string]bool{"Answered": true, "Lost": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, nil)
			var fetches atomic.Int32
			answer := make(chan struct{})
			f.mux.HandleFunc("/api/value", func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Cache-Control", "no-store")
				if fetches.Add(1) > 1 {
					fmt.Fprint(w, `"new"`)
					return
				}
				select {
				case <-answer:
					fmt.Fprint(w, `"old"`)
				case <-r.Context().Done():
				}
			})
			page := openPage(t, f.url)
			page.Run(`errors = [];
				document.addEventListener("resume", () => (window.resumedAt = performance.now()));
				query = new fanfare.Client().liveQuery(` + lobbyJS + `, ({signal}) => fetch("/api/value", {signal, cache: "no-store"}), {
					onchange({data, error, status}) {
						if (error) errors.push(error.message);
						if (data === "new" && status === "open") window.currentAt ??= performance.now();
					},
				})`)
			page.Wait("the subscription", `query.state.status === "open"`, "query.state")
			testenv.Eventually(t, "the first fetch", func() bool { return fetches.Load() > 0 })

			page.Freeze()
			f.awaitConnections(0)
			f.publish("change")
			if answered {
				close(answer)
			}
			time.Sleep(testenv.Scale(0, 97*time.Second))
			page.Thaw()
			page.Show()
			page.Wait("the new value", "window.currentAt", "query.state", "errors")
			require.Empty(t, browsertest.Eval[[]string](page, "errors"))
			t.Logf("current %.0f ms after the page resumed", browsertest.Eval[float64](page, "currentAt - resumedAt"))
		})
	}
}

func TestSubscribe_SkipsBackoffWhenNetworkReturns(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(o *options) { o.sseConfig.Retry = time.Hour })
	page := openPage(t, f.url)
	page.Allow("ERR_INTERNET_DISCONNECTED|" + disconnectErrors)
	page.Run("subscribeWithClient(" + lobbyJS + ", {from: 'live'})")
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`)
	page.SetOffline(true)
	f.server.CloseClientConnections()
	page.Wait("the disconnect", `events.at(-1) === "waiting"`, "events")
	f.publish("while disconnected")
	page.SetOffline(false)
	require.Equal(t, []string{"while disconnected"}, awaitPayloadsThrough(page, "while disconnected"))
}

func TestSubscribe_DetectsSilentlyDroppedConnection(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(o *options) { o.sseConfig.Heartbeat = 200 * time.Millisecond })
	proxy := pgtest.Proxy(t, f.server.Listener.Addr().String())
	page := openPage(t, "http://"+proxy.Addr())
	page.Allow(disconnectErrors)
	page.Run("subscribeWithClient(" + lobbyJS + `, {from: "live"}, {idleTimeout: 2000})`)
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
	// Heartbeats alone must keep the connection alive for longer than idleTimeout.
	page.Run(`heartbeats = 0; heartbeatSource = new EventSource("` + lobbyURL + `&heartbeat=event"); heartbeatSource.addEventListener("fanfare.heartbeat", () => heartbeats++); 0`)
	page.Wait("more than 15 heartbeats", "heartbeats > 15", "heartbeats")
	page.Run("heartbeatSource.close()")
	require.Empty(t, browsertest.Eval[[]string](page, "errorMessages"))

	proxy.Blackhole(pgtest.BothWays)
	f.publish("missed")
	page.Wait("the idle timeout", `errorMessages.at(-1)?.startsWith("no data received for ")`, "errorMessages")
	// The message gives the timeout in milliseconds. If the client had ignored the
	// server's heartbeat interval, the timeout would be at least 30 seconds.
	require.Less(t, browsertest.Eval[int](page, `Number(errorMessages.at(-1).match(/\d+/))`), 30_000)
	// Cut the stalled connections so that only a new one can deliver the frame.
	proxy.Cut()
	proxy.Restore()
	require.Equal(t, []string{"missed"}, awaitPayloadsThrough(page, "missed"))
}

func TestSubscribe_ResumesAfterDrain(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	replacementHandler := sse.New(f.client, sse.Config{Authorize: sse.AllowAll})
	t.Cleanup(replacementHandler.Close)
	f.publish("before drain")
	page := openPage(t, f.url)
	page.Run("subscribeWithClient(" + lobbyJS + ")")
	awaitPayloadsThrough(page, "before drain")
	f.activeHandler.Store(replacementHandler)
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	f.sseHandler.Drain(ctx)
	f.publish("after drain")
	require.Equal(t, []string{"before drain", "after drain"}, awaitPayloadsThrough(page, "after drain"))
	require.Equal(t, []string{"DRAINING"}, browsertest.Eval[[]string](page, "reasons"))
}

func TestPublish_CrossOrigin(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil) // serves only the page
	replica := startReplica(t, "sqlite::memory:", f.url)
	page := openPage(t, f.url)
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {}, {server: 'http://%s', token: () => 'any'})", lobbyJS, replica.httpAddr))
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
	page.Run(`published = []; (async () => {
		const publish = (fields) => client.publish({...` + lobbyJS + `, ...fields});
		published.push(await publish({payload: 'text', eventType: 'said', headers: {by: 'ann'}, idempotencyKey: 'k'}));
		published.push(await publish({payload: 'text', eventType: 'said', headers: {by: 'ann'}, idempotencyKey: 'k'}));
		published.push(await publish({payload: Uint8Array.of(0xff, 0), ephemeral: true}));
		published.push(await publish({json: {n: 1}, expected: fanfare.Position.parse(published[0].position)}));
		published.push(await publish({json: {n: 2}, expected: {sequence: 1}}).catch((error) => error.code + ' ' + error.reason + ' ' + error.final));
		published.push(await publish({channel: ''}).catch((error) => error.field));
	})()`)
	require.Equal(t, []string{"text", "\uFFFD\x00", `{"n":1}`}, awaitPayloadsThrough(page, `{"n":1}`))
	page.Wait("all responses", "published.length === 6", "published")
	page.Allow("the server responded with a status of 4")
	got := browsertest.Eval[string](page, `JSON.stringify([published[1].duplicate, published[1].position === published[0].position, published[2].position ?? null,
		published[0].position === positions[0], published[3].position === positions[2], published[4], published[5]])`)
	require.JSONEq(t, `[true,true,null,true,true,"ABORTED EXPECTATION_FAILED true","frame.channel"]`, got)
}

func TestRawPublish_RejectsCrossSiteForm(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil) // serves only the page
	target := "http://" + startReplica(t, "sqlite::memory:", f.url).httpAddr + lobbyURL
	// The browser treats localhost and 127.0.0.1 as different sites, so this page's form is
	// cross-site. The server accepts both names as loopback addresses.
	attacker := openPage(t, strings.Replace(f.url, "127.0.0.1", "localhost", 1))
	attacker.Allow("the server responded with a status of 4")
	attacker.Run(`document.body.innerHTML = '<form method="post" action="` + target + `"><button name="forged">Send</button></form>'`)
	attacker.Click("button")
	attacker.Wait("the rejection", `document.body.innerText.includes("forbidden cross-origin request")`, "document.body.innerText")

	position := browsertest.Eval[string](openPage(t, f.url), `fetch("`+target+`", {method: "POST", body: "x", headers: {"Idempotency-Key": "k"}})
		.then((response) => response.json()).then(({position}) => position)`)
	require.Regexp(t, "-1$", position, "the frame must have sequence 1, which shows that the forged form published nothing")
}

func TestModule_DerivesServerURLFromImportURL(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil) // serves only the page
	replica := startReplica(t, "sqlite::memory:", f.url)
	proxy := httptest.NewServer(http.StripPrefix("/live", httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: replica.httpAddr})))
	t.Cleanup(proxy.Close)
	page := openPage(t, f.url)
	page.Run(fmt.Sprintf(`import("%s/live/fanfare.js").then((module) => {
		window.remote = module;
		return new remote.Client().publish({...%s, payload: "last", seal: true});
	})`, proxy.URL, lobbyJS))
	for _, options := range []string{"{}", `{signUrl: () => "` + lobbyURL + `"}`, `{signUrl: () => "/live` + lobbyURL + `"}`} {
		page.Run(`frameTexts = []; subscription = new remote.Client(` + options + `).subscribe(` + lobbyJS + `, {onframe: ({text}) => frameTexts.push(text), onclosed: ({sealed}) => frameTexts.push(sealed)})`)
		page.Wait("the subscription to end", `subscription.status.state === "ended"`, "frameTexts")
		require.Equal(t, []any{"last", true}, browsertest.Eval[[]any](page, "frameTexts"), options)
	}
}

func TestSubscribe_RefreshesRejectedToken(t *testing.T) {
	t.Parallel()
	var validToken atomic.Value
	validToken.Store("first")
	f := newFixture(t, func(o *options) {
		o.sseConfig.Authorize = func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
			if token := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "); token != validToken.Load() {
				return sse.Grant{}, &sse.Rejection{Status: http.StatusUnauthorized, Message: "rejected " + token}
			}
			return sse.Grant{}, nil
		}
	})
	f.publish("one")
	page := openPage(t, f.url)
	page.Allow("the server responded with a status of 401|" + disconnectErrors)
	page.Run(`tokens = ["first", "second", "third"]; refreshes = [];
		subscribeWithClient(` + lobbyJS + `, {}, {token: async ({refresh}) => { refreshes.push(refresh); return tokens.shift() }})`)
	awaitPayloadsThrough(page, "one")
	validToken.Store("second")
	f.server.CloseClientConnections()
	page.Wait("the disconnect", `events.includes("waiting")`, "events")
	f.publish("two")
	require.Equal(t, []string{"one", "two"}, awaitPayloadsThrough(page, "two"))

	validToken.Store("revoked")
	f.server.CloseClientConnections()
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, []string{"ended", "error 401 rejected third"}, browsertest.Eval[[]string](page, "events.slice(-2)"))
	require.Equal(t, []bool{false, true, true}, browsertest.Eval[[]bool](page, "refreshes"))
}

func TestSubscribe_RenewsSignedURLBeforeExpiry(t *testing.T) {
	t.Parallel()
	signer, err := sse.NewSigner(bytes.Repeat([]byte("k"), sse.MinKeyBytes))
	require.NoError(t, err)
	var requests atomic.Int32
	f := newFixture(t, func(o *options) {
		o.sseConfig.Authorize = func(r *http.Request, streams []clientlib.Stream) (sse.Grant, error) {
			requests.Add(1)
			return signer.Verify(r, streams)
		}
	})
	f.mux.HandleFunc("/sign", func(w http.ResponseWriter, r *http.Request) {
		u, err := url.Parse(lobbyURL)
		if err == nil {
			// The client may have as little as 30% of this lifetime to complete the renewal.
			u, err = signer.Sign(u, time.Now().Add(12*time.Second))
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, u)
	})
	f.publish("one")
	page := openPage(t, f.url)
	page.Run("subscribeWithClient(" + lobbyJS + ", {}, {signUrl: async () => (await fetch('/sign')).text()})")
	awaitPayloadsThrough(page, "one")
	testenv.Eventually(t, "the renewal", func() bool { return requests.Load() > 1 })
	f.publish("two")
	f.awaitConnections(1)
	f.publish("three")
	require.Equal(t, []string{"one", "two", "three"}, awaitPayloadsThrough(page, "three"))
	require.Equal(t, []string{"connecting", "open"}, subscriptionStates(page))

	page.Allow("the server responded with a status of 401")
	page.Run("subscribeWithClient(" + lobbyJS + ")")
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, http.StatusUnauthorized, browsertest.Eval[int](page, "subscription.status.error.status"))
}

// The test includes a reconnect, because reconnecting adds the Last-Event-ID header, which
// CORS must also allow.
func TestSubscribe_CrossOrigin(t *testing.T) {
	t.Parallel()
	newOrigin := func() string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "text/html; charset=utf-8")
			fmt.Fprint(w, strings.Replace(pageHTML, "'/fanfare.js'", "'"+r.URL.Query().Get("server")+"/fanfare.js'", 1))
		}))
		t.Cleanup(server.Close)
		return server.URL
	}
	allowedOrigin, foreignOrigin := newOrigin(), newOrigin()
	f := newFixture(t, func(o *options) {
		o.sseConfig.AllowedOrigins = []string{allowedOrigin}
		o.sseConfig.Authorize = func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
			cookie, _ := r.Cookie("session")
			if r.Header.Get("Authorization") != "Bearer secret" && (cookie == nil || cookie.Value != "secret") {
				return sse.Grant{}, &sse.Rejection{Status: http.StatusUnauthorized, Message: "login required"}
			}
			return sse.Grant{}, nil
		}
	})
	f.mux.HandleFunc("/login", func(w http.ResponseWriter, _ *http.Request) {
		http.SetCookie(w, &http.Cookie{Name: "session", Value: "secret", HttpOnly: true, SameSite: http.SameSiteLaxMode})
		servePage(w, nil)
	})
	f.publish("one")
	page := openPage(t, f.url+"/login")
	page.Allow(disconnectErrors)
	for name, options := range map[string]string{
		"with a token":  `token: () => "secret"`,
		"with a cookie": `credentials: "include"`,
	} {
		page.Navigate(allowedOrigin + "/?server=" + url.QueryEscape(f.url))
		page.Wait("fanfare.js to load", "window.ready")
		page.Run(fmt.Sprintf("subscribeWithClient(%s, {last: 1}, {server: %q, %s})", lobbyJS, f.url, options))
		first := awaitPayloadsThrough(page, browsertest.Eval[string](page, "new Promise((f) => setInterval(() => frameTexts.length && f(frameTexts[0]), 10))"))
		f.server.CloseClientConnections()
		page.Wait("the disconnect", `events.includes("waiting")`, "events")
		f.publish(name)
		require.Equal(t, append(first, name), awaitPayloadsThrough(page, name), name)
		page.Run("subscription.close()")
	}
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {}, {server: %q, token: () => 'wrong'})", lobbyJS, f.url))
	page.Allow("the server responded with a status of 401")
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, "error 401 login required", browsertest.Eval[string](page, "events.at(-1)"))

	page.Navigate(foreignOrigin + "/?server=" + url.QueryEscape(f.url))
	page.Allow("has been blocked by CORS policy|net::ERR_FAILED")
	page.Wait("fanfare.js to load", "window.ready")
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {}, {server: %q, credentials: 'include'})", lobbyJS, f.url))
	page.Wait("repeated CORS failures", `events.filter((line) => line === "waiting").length > 2`, "events")
	require.Empty(t, browsertest.Eval[[]string](page, "frameTexts"))
	require.Contains(t, browsertest.Eval[string](page, "errorMessages[0]"), "--http-allowed-origin may lack "+foreignOrigin)
}

func TestEventSource_ThirtyStreamsOverHTTP2(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(o *options) { o.tls = true })
	page := openPage(t, f.url)
	page.Run(eventSourcesScript(30))
	page.Wait("all streams", `sources.every((source) => source.readyState === EventSource.OPEN)`, "sources.map((source) => source.readyState)")
	require.Equal(t, "h2", browsertest.Eval[string](page, `fetch("/").then(() => performance.getEntriesByType("navigation")[0].nextHopProtocol)`))
	for n := range 30 {
		publishFrame(t, f.client, clientlib.FrameInput{Stream: numberedStream(n), Payload: fmt.Append(nil, n)})
	}
	page.Wait("one frame per stream", `received.filter(Boolean).length === 30 && received.every((n, i) => n === String(i))`, "received")
}

// Browsers allow six HTTP/1.1 connections per server. The workaround is one connection for
// many streams.
func TestEventSource_SixConnectionLimitOverHTTP1(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	page := openPage(t, f.url)
	page.Run(eventSourcesScript(7))
	page.Wait("six streams", `sources.filter((source) => source.readyState === EventSource.OPEN).length === 6`)
	f.awaitConnections(6)
	page.Run(`fetched = false; fetch("/").then(() => fetched = true); 0`)
	// Deliver a frame on each open stream. If the browser allowed a seventh connection, that
	// connection would open in the meantime.
	for n := range 6 {
		publishFrame(t, f.client, clientlib.FrameInput{Stream: numberedStream(n), Payload: fmt.Append(nil, n)})
	}
	page.Wait("one frame per stream", `received.filter(Boolean).length === 6`, "received")
	require.False(t, browsertest.Eval[bool](page, "fetched || received[6] !== undefined"), "a seventh connection was opened")
	page.Run(`sources[0].close(); sources[1].close()`)
	page.Wait("the queued requests", `fetched && sources[6].readyState === EventSource.OPEN`, "fetched")
	page.Run(`sources.forEach((source) => source.close())`)

	page.Run(`client = new fanfare.Client(); caughtUp = new Set(); frameTexts = [];
		for (let n = 0; n < 30; n++) {
			client.subscribe({channel: "tabs", scope: String(n)}, {from: "live", oncaughtup: () => caughtUp.add(n), onframe: ({text}) => frameTexts.push(text)});
		}`)
	page.Wait("all streams", "caughtUp.size === 30", "caughtUp.size")
	for n := range 30 {
		publishFrame(t, f.client, clientlib.FrameInput{Stream: numberedStream(n), Payload: fmt.Append(nil, n)})
	}
	page.Wait("one frame per stream", `new Set(frameTexts).size === 30`, "frameTexts")
	f.awaitConnections(1)
}

func numberedStream(n int) clientlib.Stream {
	return clientlib.Stream{Channel: "tabs", Scope: fmt.Sprint(n)}
}

// eventSourcesScript returns a script that opens an EventSource for each of n streams.
func eventSourcesScript(n int) string {
	return fmt.Sprintf(`received = []; sources = Array.from({length: %d}, (_, i) => {
		const source = new EventSource("/v1/events/tabs/" + i);
		source.onmessage = ({data}) => received[i] = data;
		return source;
	})`, n)
}

func TestREADME_ExamplesRun(t *testing.T) {
	t.Parallel()
	secret, secretFile := bytes.Repeat([]byte("k"), 32), filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secretFile, secret, 0o600))
	key, err := auth.ParseSecret("", secret)
	require.NoError(t, err)
	all := []auth.Permission{{Channel: "*", Scope: "*"}}
	token, err := auth.Sign(key, auth.Grant{Subject: "ann", Lifetime: time.Hour, Permissions: auth.Permissions{Subscribe: all, Publish: all, Presence: all}})
	require.NoError(t, err)

	// The site stands in for an application whose user is logged in.
	mux := http.NewServeMux()
	site := httptest.NewServer(mux)
	t.Cleanup(site.Close)
	replica := startReplica(t, "sqlite::memory:", site.URL, "--jwt-secret-file", secretFile, "--signed-url-key-file", secretFile)
	mux.Handle("/", &httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		r.SetURL(&url.URL{Scheme: "http", Host: replica.httpAddr})
		r.Out.Header.Set("Authorization", "Bearer "+token)
	}})
	serve := func(path, contentType, body string) {
		mux.HandleFunc(path, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", contentType)
			fmt.Fprint(w, body)
		})
	}
	serve("/api/fanfare-token", "text/plain", token)
	serve("/api/issues", "application/json", `[{"id": 2}]`)
	serve("/issues.html", "text/html", `<li>Issue 2</li>`)
	serve("/api/orders", "application/json", `{"rows": [{"id": 1}], "position": "0-0"}`)

	examples := testenv.ReadDoc(t, "clientlib/browser/README.md").Blocks("js")
	require.GreaterOrEqual(t, len(examples), 6)
	page := browsertest.Start(t).OpenBlank()
	for i, block := range examples {
		code := strings.NewReplacer("import { Client } from '@fanfare/browser';", "", "https://events.example.com", site.URL).Replace(block)
		if !strings.Contains(code, "client.") {
			code += "client.subscribe(" + lobbyJS + ", {onframe});"
		}
		path := fmt.Sprint("/example/", i)
		serve(path, "text/html; charset=utf-8", fmt.Sprintf(examplePage, code))
		page.Navigate(site.URL + path)
		want := "shown"
		switch {
		case strings.Contains(code, "client.liveRows("):
			want = "rows?.[0]?.id === 1"
		case strings.Contains(code, "client.liveQuery("):
			want = "rows?.[0]?.id === 2"
		case strings.Contains(code, "client.watch("):
			want = `list.innerText === "Issue 2"`
		case strings.Contains(code, "client.presence("):
			want = `names?.includes("ann")`
		case strings.Contains(code, "client.publish("):
			want = "window.finished"
		}
		page.Wait(code, want)
	}
}

// examplePage defines the names that the README examples assume, and publishes a frame for
// them to show. An example runs in a block, so that it can declare its own client.
const examplePage = `<!doctype html><link rel="icon" href="data:,"><body><ul id="list"></ul>
<script>var shown, rows, names</script>
<script type="module">
	import { Client } from '/fanfare.js';
	const client = new Client();
	const { position } = await client.publish({ ...` + lobbyJS + `, json: {} });
	const marker = crypto.randomUUID();
	await client.publish({ ...` + lobbyJS + `, json: { marker } });
	const page = { dataset: { position } };
	const show = (message) => (shown ||= message.marker === marker);
	const onframe = (frame) => show(frame.json());
	const render = (value) => (rows = value);
	const showNames = (value) => (names = value);
	{
		%s
	}
	window.finished = true;
</script>`

func TestSubscribe_InSharedWorker(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/worker.js", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/javascript")
		fmt.Fprintf(w, `import { Client } from '/fanfare.js';
			const all = [], ports = [];
			onconnect = ({ ports: [port] }) => {
				ports.push(port);
				all.forEach((text) => port.postMessage(text));
			};
			new Client().subscribe(%s, { onframe: ({ text }) => {
				all.push(text);
				ports.forEach((port) => port.postMessage(text));
			} });`, lobbyJS)
	})
	chromium := browsertest.Start(t)
	f.publish("one")
	var tabs []*browsertest.Page
	for range 3 {
		tab := chromium.Open(f.url)
		tab.Run(`frameTexts = []; worker = new SharedWorker("/worker.js", {type: "module"});
			worker.onerror = (event) => console.error(event.message);
			worker.port.onmessage = ({data}) => frameTexts.push(data)`)
		tab.Wait("the first frame", `frameTexts.at(-1) === "one"`)
		tabs = append(tabs, tab)
	}
	f.publish("two")
	for _, tab := range tabs {
		tab.Wait("the second frame", `frameTexts.at(-1) === "two"`)
		require.Equal(t, []string{"one", "two"}, browsertest.Eval[[]string](tab, "frameTexts"))
	}
	f.awaitConnections(1)
}
