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
	"regexp"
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
		"fanfare.js":            "subscribeWithClient(" + lobbyJS + ", {after: rendered})",
		"fanfare.js over fetch": "subscribeWithClient(" + lobbyJS + `, {after: rendered, transport: "fetch"})`,
		"EventSource":           `subscribeWithEventSource("` + lobbyURL + `&after=" + rendered)`,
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
	for _, transport := range []string{"undefined", `"fetch"`} {
		page.Run("bytes = []; subscribeWithClient(" + lobbyJS + ", {from: 'live', transport: " + transport + ", onframe: (frame) => bytes.push([frame.eventType, frame.headers, ...frame.payload])})")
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
		require.JSONEq(t, string(wantJSON), browsertest.Eval[string](page, "JSON.stringify(bytes)"), "transport %s", transport)
		page.Run("subscription.close()")
	}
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
	for _, transport := range []string{"undefined", `"fetch"`} {
		page.Run("payloads = []; subscribeWithClient(" + lobbyJS + ", {transport: " + transport + ", onframe: ({payload}) => payloads.push(payload)})")
		page.Wait("all frames", fmt.Sprintf("payloads.length === %d", len(want)), "payloads.length", "events")
		got := browsertest.Eval[[]string](page, `Promise.all(payloads.map(async (payload) =>
			Array.from(new Uint8Array(await crypto.subtle.digest("SHA-256", payload)), (byte) => byte.toString(16).padStart(2, "0")).join("")))`)
		require.Equal(t, want, got, "transport %s", transport)
		page.Run("subscription.close()")
	}
}

func TestSubscribe_FollowsRedirects(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/old/v1/events", func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, "/v1/events?"+r.URL.RawQuery, http.StatusTemporaryRedirect)
	})
	chromium := browsertest.Start(t)
	for _, transport := range []string{"undefined", `"fetch"`} {
		page := chromium.Open(f.url)
		page.Wait("fanfare.js to load", "window.ready")
		page.Allow(disconnectErrors)
		page.Run("subscribeWithClient(" + lobbyJS + ", {from: 'live', server: '/old/', transport: " + transport + "})")
		page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
		f.publish("one")
		awaitPayloadsThrough(page, "one")
		f.server.CloseClientConnections()
		page.Wait("the disconnect", `events.includes("waiting")`, "events")
		f.publish("two")
		require.Equal(t, []string{"one", "two"}, awaitPayloadsThrough(page, "two"), "over transport "+transport)
		page.Close()
	}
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
	page.Wait("catch-up", `events.at(-1).startsWith("caughtup")`, "events")
	require.Equal(t, []string{"connecting", "open", "gap EPOCH_CHANGED " + epochStart.String(), "frame reopened", "caughtup " + reopenedPosition.String()}, browsertest.Eval[[]string](page, "events"))

	closeStream(t, f)
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, []string{"closed " + reopenedPosition.String(), "ended"}, browsertest.Eval[[]string](page, "events.slice(-2)"))

	for _, transport := range []string{"undefined", `"fetch"`} {
		page.Run(fmt.Sprintf("subscribeWithClient(%s, {after: %q, transport: %s})", lobbyJS, reopenedPosition, transport))
		page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
		require.Equal(t, []string{"closed " + reopenedPosition.String(), "ended"}, browsertest.Eval[[]string](page, "events.slice(-2)"))
	}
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
		"subscribeWithClient(%s)", "subscribeWithClient(%s, {after: '0-0'})", "subscribeWithClient(%s, {transport: 'fetch'})",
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

func startReplica(t testing.TB, store, allowedOrigin string) *replicaProcess {
	t.Helper()
	process, grpcAddr := servicetest.Serve(t, "--store", store, "--http-allowed-origin", allowedOrigin)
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
		"fanfare.js":            fmt.Sprintf("subscribeWithClient(%s, {server: %q})", lobbyJS, server),
		"fanfare.js over fetch": fmt.Sprintf("subscribeWithClient(%s, {server: %q, transport: 'fetch'})", lobbyJS, server),
		"EventSource":           fmt.Sprintf("subscribeWithEventSource(%q)", server+lobbyURL),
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

// subscribeAndHide opens a page, subscribes, and hides the page after the first frame.
func subscribeAndHide(f *fixture, options string) *browsertest.Page {
	f.t.Helper()
	page := openPage(f.t, f.url)
	page.Run("subscribeWithClient(" + lobbyJS + ", " + options + ")")
	f.publish("visible")
	awaitPayloadsThrough(page, "visible")
	page.Hide()
	return page
}

func TestSubscribe_PausesWhenHidden(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	page := subscribeAndHide(f, "{pauseWhenHidden: 100}")
	page.Wait("the pause", `subscription.status.state === "paused"`, "events")
	f.awaitConnections(0)
	f.publish("hidden 1", "hidden 2")
	page.Show()
	awaitPayloadsThrough(page, "hidden 2")
	f.publish("visible again")
	require.Equal(t, []string{"visible", "hidden 1", "hidden 2", "visible again"}, awaitPayloadsThrough(page, "visible again"))
}

func TestSubscribe_StaysConnectedWhenHiddenByDefault(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	page := subscribeAndHide(f, "{}")
	f.publish("hidden")
	awaitPayloadsThrough(page, "hidden")
	require.Equal(t, []string{"connecting", "open"}, subscriptionStates(page))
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
	page.Run("subscribeWithClient(" + lobbyJS + ")")
	f.publish("before")
	awaitPayloadsThrough(page, "before")
	page.Freeze()
	f.awaitConnections(0)
	f.publish("while disconnected")
	page.Thaw()
	require.Equal(t, []string{"before", "while disconnected"}, awaitPayloadsThrough(page, "while disconnected"))
	require.Equal(t, []string{"connecting", "open", "paused", "connecting", "open"}, subscriptionStates(page))
}

func TestSubscribe_SkipsBackoffWhenNetworkReturns(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(o *options) { o.sseConfig.Retry = time.Hour })
	page := openPage(t, f.url)
	page.Allow("ERR_INTERNET_DISCONNECTED|" + disconnectErrors)
	for _, transport := range []string{"undefined", `"fetch"`} {
		page.Run("subscribeWithClient(" + lobbyJS + ", {from: 'live', transport: " + transport + "})")
		page.Wait("catch-up", `events.at(-1).startsWith("caughtup")`)
		page.SetOffline(true)
		f.server.CloseClientConnections()
		page.Wait("the disconnect", `events.at(-1) === "waiting"`, "events")
		f.publish("while disconnected")
		page.SetOffline(false)
		require.Equal(t, []string{"while disconnected"}, awaitPayloadsThrough(page, "while disconnected"))
		page.Run("subscription.close()")
	}
}

func TestSubscribe_DetectsSilentlyDroppedConnection(t *testing.T) {
	t.Parallel()
	for name, transport := range map[string]string{"EventSource": "undefined", "fetch": `"fetch"`} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, func(o *options) { o.sseConfig.Heartbeat = 200 * time.Millisecond })
			proxy := pgtest.Proxy(t, f.server.Listener.Addr().String())
			page := openPage(t, "http://"+proxy.Addr())
			page.Allow(disconnectErrors)
			page.Run("subscribeWithClient(" + lobbyJS + `, {from: "live", transport: ` + transport + `, maxSilence: 4000})`)
			page.Wait("catch-up", `events.at(-1).startsWith("caughtup")`, "events")
			// Heartbeats alone must keep the connection alive for longer than maxSilence.
			page.Run(`heartbeats = 0; heartbeatSource = new EventSource("` + lobbyURL + `&heartbeat=event"); heartbeatSource.addEventListener("fanfare.heartbeat", () => heartbeats++); 0`)
			page.Wait("more than 30 heartbeats", "heartbeats > 30", "heartbeats")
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
		})
	}
}

func TestSubscribe_ResumesAfterDrain(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	replacementHandler := sse.New(f.client, sse.Config{})
	t.Cleanup(replacementHandler.Close)
	f.publish("before drain")
	page := openPage(t, f.url)
	page.Run("subscribeWithClient(" + lobbyJS + `, {transport: "fetch"})`)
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
	page.Run(fmt.Sprintf("server = 'http://%s'; subscribeWithClient(%s, {server})", replica.httpAddr, lobbyJS))
	page.Wait("catch-up", `events.at(-1)?.startsWith("caughtup")`, "events")
	page.Run(`published = []; (async () => {
		const publish = (fields) => fanfare.publish({...` + lobbyJS + `, ...fields}, {server, token: () => 'any'});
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
		return remote.publish({...%s, payload: "last", seal: true});
	})`, proxy.URL, lobbyJS))
	for _, source := range []string{lobbyJS, `{url: () => "` + lobbyURL + `"}`, `{url: () => "/live` + lobbyURL + `"}`} {
		page.Run(`frameTexts = []; subscription = remote.subscribe(` + source + `, {onframe: ({text}) => frameTexts.push(text), onclosed: ({sealed}) => frameTexts.push(sealed)})`)
		page.Wait("the subscription to end", `subscription.status.state === "ended"`, "frameTexts")
		require.Equal(t, []any{"last", true}, browsertest.Eval[[]any](page, "frameTexts"), source)
	}
}

func TestSubscribe_RefreshesExpiredToken(t *testing.T) {
	t.Parallel()
	var validToken atomic.Value
	validToken.Store("first")
	f := newFixture(t, func(o *options) {
		o.sseConfig.Authorize = func(r *http.Request, _ []clientlib.Stream) (sse.Grant, error) {
			switch token := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "); {
			case token != validToken.Load():
				return sse.Grant{}, &sse.Rejection{Status: http.StatusUnauthorized, Message: "rejected " + token}
			case token == "first":
				validToken.Store("second")
				return sse.Grant{Expires: time.Now().Add(5 * time.Second)}, nil
			default:
				return sse.Grant{}, nil
			}
		}
	})
	f.publish("one")
	page := openPage(t, f.url)
	page.Allow("the server responded with a status of 401")
	page.Run(`tokens = ["first", "second", "third"]; refreshes = [];
		subscribeWithClient(` + lobbyJS + `, {token: async ({refresh}) => { refreshes.push(refresh); if (refresh) tokens.shift(); return tokens[0] }})`)
	awaitPayloadsThrough(page, "one")
	page.Wait("token expiry", `reasons.length > 0`, "events")
	f.publish("two")
	require.Equal(t, []string{"one", "two"}, awaitPayloadsThrough(page, "two"))
	require.Equal(t, []string{"TOKEN_EXPIRED"}, browsertest.Eval[[]string](page, "reasons"))

	validToken.Store("revoked")
	f.server.CloseClientConnections()
	page.Allow(disconnectErrors)
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, []string{"ended", "error 401 rejected third"}, browsertest.Eval[[]string](page, "events.slice(-2)"))
	require.Equal(t, []bool{false, false, true, false, true}, browsertest.Eval[[]bool](page, "refreshes"))
}

func TestSubscribe_RenewsSignedURLBeforeExpiry(t *testing.T) {
	t.Parallel()
	signer, err := sse.NewSigner(bytes.Repeat([]byte("k"), sse.MinKeyBytes))
	require.NoError(t, err)
	f := newFixture(t, func(o *options) { o.sseConfig.Authorize = signer.Verify })
	f.mux.HandleFunc("/sign", func(w http.ResponseWriter, r *http.Request) {
		u, err := url.Parse(lobbyURL)
		if err == nil {
			// The client may have as little as 30% of this lifetime to complete the renewal.
			u, err = signer.Sign(u, time.Now().Add(18*time.Second))
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		fmt.Fprint(w, u)
	})
	f.publish("one")
	page := openPage(t, f.url)
	page.Run("subscribeWithClient({url: async () => (await fetch('/sign')).text()})")
	awaitPayloadsThrough(page, "one")
	want := []string{"one"}
	testenv.Eventually(t, "the renewed connection", func() bool {
		time.Sleep(100 * time.Millisecond) // pace the traffic
		renewed := browsertest.Eval[bool](page, `events.filter((line) => line === "open").length > 1`)
		payload := fmt.Sprint(len(want))
		want = append(want, payload)
		f.publish(payload)
		require.Equal(t, want, awaitPayloadsThrough(page, payload))
		return renewed
	})
	require.Empty(t, browsertest.Eval[[]string](page, "reasons"))
	page.Run("subscription.close()")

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
		"with a token over fetch":        `token: () => "secret"`,
		"with a cookie over EventSource": `credentials: "include"`,
		"with a cookie over fetch":       `credentials: "include", transport: "fetch"`,
	} {
		page.Navigate(allowedOrigin + "/?server=" + url.QueryEscape(f.url))
		page.Wait("fanfare.js to load", "window.ready")
		page.Run(fmt.Sprintf("subscribeWithClient(%s, {last: 1, server: %q, %s})", lobbyJS, f.url, options))
		first := awaitPayloadsThrough(page, browsertest.Eval[string](page, "new Promise((f) => setInterval(() => frameTexts.length && f(frameTexts[0]), 10))"))
		f.server.CloseClientConnections()
		page.Wait("the disconnect", `events.includes("waiting")`, "events")
		f.publish(name)
		require.Equal(t, append(first, name), awaitPayloadsThrough(page, name), name)
		page.Run("subscription.close()")
	}
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {server: %q, token: () => 'wrong'})", lobbyJS, f.url))
	page.Allow("the server responded with a status of 401")
	page.Wait("the subscription to end", `subscription.status.state === "ended"`, "events")
	require.Equal(t, "error 401 login required", browsertest.Eval[string](page, "events.at(-1)"))

	page.Navigate(foreignOrigin + "/?server=" + url.QueryEscape(f.url))
	page.Allow("has been blocked by CORS policy|net::ERR_FAILED")
	page.Wait("fanfare.js to load", "window.ready")
	page.Run(fmt.Sprintf("subscribeWithClient(%s, {server: %q, credentials: 'include'})", lobbyJS, f.url))
	page.Wait("repeated CORS failures", `events.filter((line) => line === "waiting").length > 2`, "events")
	require.Empty(t, browsertest.Eval[[]string](page, "frameTexts"))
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

// Browsers allow six HTTP/1.1 connections per server. The workaround is one subscription to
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

	var streams []string
	for n := range 30 {
		streams = append(streams, fmt.Sprintf("{channel: 'tabs', scope: '%d'}", n))
	}
	page.Run("subscribeWithClient({streams: [" + strings.Join(streams, ",") + "]}, {from: 'live'})")
	page.Wait("all streams", `events.filter((line) => line.startsWith("caughtup")).length === 30`, "events")
	for n := range 30 {
		publishFrame(t, f.client, clientlib.FrameInput{Stream: numberedStream(n), Payload: fmt.Append(nil, n)})
	}
	page.Wait("one frame per stream", `new Set(frameTexts).size === 30`, "frameTexts")
	f.awaitConnections(1)
	require.Len(t, strings.Split(browsertest.Eval[string](page, "subscription.position"), ","), 30)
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

var codeBlocks = regexp.MustCompile("(?s)```(html|js)\n(.*?)```")

func TestREADME_ExamplesRun(t *testing.T) {
	t.Parallel()
	readme, err := os.ReadFile("README.md")
	require.NoError(t, err)
	f := newFixture(t, nil)
	position := f.publish(`{"text": "one"}`, `{"text": "two"}`)
	f.mux.HandleFunc("POST /v1/signed-url", func(w http.ResponseWriter, r *http.Request) {
		var request struct{ Streams []clientlib.Stream }
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil || len(request.Streams) != 1 || request.Streams[0] != lobby {
			http.Error(w, "unexpected stream", http.StatusBadRequest)
			return
		}
		_ = json.NewEncoder(w).Encode(map[string]string{"url": lobbyURL})
	})
	f.mux.HandleFunc("POST /v1/publish", func(w http.ResponseWriter, r *http.Request) {
		var request struct {
			Frame struct {
				Channel, Scope string
				Payload        []byte `json:"payload_base64"`
			}
		}
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		frame := request.Frame
		p := publishFrame(t, f.client, clientlib.FrameInput{Stream: clientlib.Stream{Channel: frame.Channel, Scope: frame.Scope}, Payload: frame.Payload})
		fmt.Fprintf(w, `{"position": "%s"}`, p)
	})
	examples := codeBlocks.FindAllStringSubmatch(string(readme), -1)
	require.GreaterOrEqual(t, len(examples), 6)
	for i, block := range examples {
		kind, code := block[1], block[2]
		if kind == "js" {
			code = fmt.Sprintf(prelude, position, strings.Replace(code, "const { position }", "window.published", 1))
		}
		f.mux.HandleFunc(fmt.Sprintf("/example/%d", i), func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "text/html; charset=utf-8")
			fmt.Fprint(w, `<!doctype html><link rel="icon" href="data:,"><script>shown = []; show = ({text}) => shown.push(text)</script><body>`, code)
		})
	}
	page := browsertest.Start(t).OpenBlank()
	for i, block := range examples {
		page.Navigate(fmt.Sprintf("%s/example/%d", f.url, i))
		if strings.Contains(block[2], "publish(") {
			page.Wait(fmt.Sprintf("example %d to publish", i), "window.published")
			got, next := browsertest.Eval[string](page, "published.position"), f.publish("{}")
			next.Sequence--
			require.Equal(t, next.String(), got)
		} else {
			f.publish(`{"text": "three"}`)
			page.Wait(fmt.Sprintf("example %d to show the last frame", i), `shown.at(-1) === "three"`, "shown")
		}
	}
}

// prelude defines the variables that the README examples assume.
const prelude = `<script type="module">
	import { subscribe } from '/fanfare.js';
	window.prelude = {
		subscribe,
		stream: { channel: 'chat/messages', scope: 'lobby' },
		onframe: (frame) => show(frame.json()),
		session: { token: async ({ force }) => 'token ' + force },
		token: () => 'token',
		page: { dataset: { position: %q } },
	};
</script><script type="module">
	const { subscribe, stream, onframe, session, token, page } = prelude;
	%s
</script>`

func TestSubscribe_InSharedWorker(t *testing.T) {
	t.Parallel()
	f := newFixture(t, nil)
	f.mux.HandleFunc("/worker.js", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/javascript")
		fmt.Fprintf(w, `import { subscribe } from '/fanfare.js';
			const all = [], ports = [];
			onconnect = ({ ports: [port] }) => {
				ports.push(port);
				all.forEach((text) => port.postMessage(text));
			};
			subscribe(%s, { onframe: ({ text }) => {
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
