//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// historyLength is the number of messages that the server renders into a page.
const historyLength = 100

// JavaScript expressions that read the state of the page.
const (
	isLiveJS    = `document.querySelector("#status").dataset.state === "live"`
	sequencesJS = `[...document.querySelectorAll("#messages .message")].map((m) => Number(m.dataset.sequence))`
	badgesJS    = `[...document.querySelectorAll("#rooms .unread")].map((b) => b.textContent)`
	noticesJS   = `[...document.querySelectorAll("#messages .notice")].map((n) => n.textContent)`
)

func showsMessageJS(body string) string {
	return fmt.Sprintf(`[...document.querySelectorAll("#messages .body")].some((b) => b.textContent === %q)`, body)
}

// connectionErrors matches the console errors that a killed replica causes.
const connectionErrors = `ERR_INCOMPLETE_CHUNKED_ENCODING|ERR_EMPTY_RESPONSE|ERR_CONNECTION|502|504`

// open opens a room as the named user and waits for the subscription to catch up.
func (d *demo) open(t *testing.T, room, name string) *browsertest.Page {
	t.Helper()
	page := browsertest.Start(t).OpenBlank()
	page.Allow(connectionErrors)
	page.EmulateMedia("prefers-reduced-motion", "reduce") // animations are slow without a GPU
	// The name must be in localStorage before the chat's scripts run, so set it from a page
	// that has the same origin but no scripts.
	page.Navigate(d.url + "/rooms/lobby/history")
	page.Run(fmt.Sprintf("localStorage.setItem('chat name', %q)", name))
	page.Navigate(d.url + "/rooms/" + room)
	page.Wait(name+"'s page is connected", isLiveJS)
	return page
}

// requireMessages waits for the message with lastSequence and checks that the page shows
// the messages in order, without gaps or duplicates.
func requireMessages(t *testing.T, page *browsertest.Page, lastSequence int) {
	t.Helper()
	page.Wait(fmt.Sprint("message ", lastSequence), fmt.Sprintf("%s.at(-1) >= %d", sequencesJS, lastSequence), sequencesJS, noticesJS)
	got := browsertest.Eval[[]int](page, sequencesJS)
	for i, sequence := range got {
		require.Equal(t, got[0]+i, sequence, "sequences: %v", got)
	}
	require.GreaterOrEqual(t, len(got), min(lastSequence, historyLength))
}

// awaitFinalConnection waits until the page has replaced its first connection with one that also
// follows the members. A replica that dies during that replacement causes no failover notice.
func (d *demo) awaitFinalConnection(t *testing.T, page *browsertest.Page, room string) {
	t.Helper()
	page.Wait("the list of members", `document.querySelector("#people").textContent.includes("Ann")`)
	d.join(t, room, "Ben")
	page.Wait("a change of members", `document.querySelector("#people").textContent.includes("Ben")`)
}

func connectedReplica(page *browsertest.Page) string {
	_, name, _ := strings.Cut(page.Text("#status"), "replica ")
	return name
}

// The subtests share one "chat demo" process. Tests that kill replicas start a separate process.
func TestChat_HealthyReplicas(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	t.Run("conversation across replicas", d.testConversation)
	t.Run("stale page catches up", d.testStalePage)
	t.Run("reload during traffic", d.testReloadDuringTraffic)
	t.Run("unread counts", d.testUnreadCounts)
	t.Run("idle connection stays open", d.testIdleConnection)
}

func (d *demo) testConversation(t *testing.T) {
	ann := d.open(t, "lobby", "Ann")
	ben := d.open(t, "lobby", "Ben")
	require.NotEmpty(t, connectedReplica(ann))
	require.NotEmpty(t, connectedReplica(ben))
	for connectedReplica(ben) == connectedReplica(ann) {
		ben.Reload() // each page load picks a random replica
		ben.Wait("Ben's page is connected", isLiveJS)
	}
	ann.Wait("Ann sees Ben", `document.querySelector("#people").textContent.includes("Ben")`)
	ben.Wait("Ben sees Ann", `document.querySelector("#people").textContent.includes("Ann")`)
	// The typing indicator expires, so polling could miss it. Record every change instead.
	ben.Run(`{
		window.indicators = [];
		const line = document.querySelector("#typing");
		new MutationObserver(() => indicators.push(line.textContent)).observe(line, { childList: true });
	}`)
	ann.Type("#text", "Hello, Ben")
	ben.Wait("Ben sees Ann type", `indicators.includes("Ann is typing…")`, "indicators")
	ann.Press("\r")
	for _, page := range []*browsertest.Page{ann, ben} {
		page.Wait("the message", showsMessageJS("Hello, Ben"))
		page.Wait("the typing indicator clears", `document.querySelector("#typing").textContent === ""`)
	}
	d.postTyping(t, "lobby", "Mallory")
	ben.Wait("the sender, not the name in the payload", `indicators.includes("Mallory is typing…")`, "indicators")
	// Markup in messages and names must be displayed as text.
	markup := `<img src=x onerror="document.title='owned'"><b>bold</b>`
	ben.Run(`const name = document.querySelector("#name"); name.value = "<i>Ben</i>"; name.dispatchEvent(new Event("change"))`)
	ben.Type("#text", markup+"\r")
	for _, page := range []*browsertest.Page{ann, ben} {
		page.Wait("the message as text", showsMessageJS(markup))
	}
	ann.Wait("the new name as text", `document.querySelector("#people").textContent.includes("<i>Ben</i>")`)
	require.Zero(t, browsertest.Eval[int](ann, `document.querySelectorAll("#messages b, #messages i, #messages img, #people i").length`))
	requireMessages(t, ann, 2)

	// Call reloadHistory, as the page does after a gap (a notice that it has missed messages).
	ann.Run(`import("/static/messages.js").then(({ reloadHistory }) => reloadHistory())`)
	ann.Wait("the reload notice", noticesJS+`.some((n) => n.includes("Reloaded the history"))`, noticesJS)
	ben.Wait("the previous send completes", `!document.querySelector("#send").disabled`)
	ben.Type("#text", "And then?\r")
	ann.Wait("the next live message", showsMessageJS("And then?"))
	requireMessages(t, ann, 3)

	// A second gap during the reload must trigger another fetch, because the first
	// response may not include the newly missed messages.
	ann.Run(`
		document.querySelectorAll("#messages .notice").forEach((notice) => notice.remove());
		window.requests = [];
		const realFetch = window.fetch;
		window.fetch = (url, options) => !url.endsWith("/history") ? realFetch(url, options) : new Promise((resolve) => {
			requests.push({ hasTimeout: options?.signal instanceof AbortSignal, release: () => resolve(realFetch(url, options)) });
		});
		import("/static/messages.js").then(({ reloadHistory }) => { reloadHistory(); reloadHistory(); })`)
	ann.Wait("the first history request", "requests.length === 1")
	ann.Run("requests[0].release()")
	ann.Wait("the second history request", "requests.length === 2 && requests.every(({ hasTimeout }) => hasTimeout)", "requests")
	ann.Run("requests[1].release()")
	ann.Wait("the reload notice", noticesJS+`.some((n) => n.includes("Reloaded the history"))`, noticesJS)
	requireMessages(t, ann, 3)
}

// Messages posted after the server renders a page, but before the page subscribes, must be
// replayed.
func (d *demo) testStalePage(t *testing.T) {
	for i, test := range []struct{ beforeRender, afterRender int }{{0, 3}, {2, 3}} {
		room := []string{"engine-room", "kitchen"}[i]
		d.post(t, room, numberedMessages("before", test.beforeRender)...)
		_, staleHTML := d.request(t, http.MethodGet, "/rooms/"+room, "")
		d.post(t, room, numberedMessages("after", test.afterRender)...)

		page := browsertest.Start(t).Open(d.url + "/rooms/lobby/history")
		page.Run(fmt.Sprintf("document.open(); document.write(%q); document.close()", staleHTML))
		page.Wait("the old page is connected", isLiveJS)
		requireMessages(t, page, test.beforeRender+test.afterRender)
	}
}

func numberedMessages(prefix string, n int) (bodies []string) {
	for i := range n {
		bodies = append(bodies, fmt.Sprintf("%s %d", prefix, i))
	}
	return bodies
}

func (d *demo) testReloadDuringTraffic(t *testing.T) {
	page := d.open(t, "garden", "Ann")
	const messagesPerReload = 40
	for round := 1; round <= 3; round++ {
		var traffic errgroup.Group
		traffic.Go(func() error {
			for _, body := range numberedMessages("message", messagesPerReload) {
				if err := d.postAs("Ben", "garden", body); err != nil {
					return err
				}
				time.Sleep(20 * time.Millisecond) // spread the messages over the reload
			}
			return nil
		})
		page.Reload()
		require.NoError(t, traffic.Wait())
		requireMessages(t, page, round*messagesPerReload)
	}
}

func (d *demo) testUnreadCounts(t *testing.T) {
	page := d.open(t, "lobby", "Ann")
	showsUnreadCountJS := func(room, text string) string {
		return fmt.Sprintf(`document.querySelector("#rooms a[data-room='%s'] .unread").textContent === %q`, room, text)
	}
	d.post(t, "kitchen", "one", "two")
	page.Wait("two unread messages", showsUnreadCountJS("kitchen", "2"), badgesJS, "localStorage")
	page.Click(`#rooms a[data-room="kitchen"]`)
	page.Wait("the other room's page", isLiveJS+" && "+showsMessageJS("two"))
	d.post(t, "lobby", "three")
	page.Wait("one unread message", showsUnreadCountJS("lobby", "1")+" && "+showsUnreadCountJS("kitchen", "0"))
}

// setTokenCookie authorizes the page's plain EventSources, which cannot send a header.
func (d *demo) setTokenCookie(t *testing.T, page *browsertest.Page) {
	t.Helper()
	page.Run(fmt.Sprintf(`document.cookie = "chat_token=%s; Path=/"`, d.token(t, "Ann")))
}

// A plain EventSource must resume on another replica without help from fanfare.js.
func TestChat_NativeEventSourceFailsOver(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	page := d.open(t, "kitchen", "Ann")
	d.setTokenCookie(t, page)
	page.Run(`
		window.seen = [];
		window.source = new EventSource("/window/native/v1/events?channel=chat%2Fmessages&scope=kitchen&from=live");
		source.addEventListener("message", ({ data }) => seen.push(JSON.parse(data).body));
		window.replicas = [];
		source.addEventListener("open", () => replicas.push(/chat_replica_native=(\w+)/.exec(document.cookie)[1]));
		new Promise((resolve) => source.addEventListener("fanfare.caught_up", resolve, { once: true }))`)
	d.post(t, "kitchen", "first")
	page.Wait("the first message", `seen.includes("first")`)

	killedReplica := browsertest.Eval[string](page, "replicas[0]")
	d.kill(t, killedReplica)
	want := []string{"first", "after kill 0", "after kill 1", "after kill 2"}
	d.post(t, "kitchen", want[1:]...)
	page.Wait("the messages after the kill", `seen.includes("after kill 2")`, "seen", "replicas")
	require.Equal(t, want, browsertest.Eval[[]string](page, "seen"))
	replicas := browsertest.Eval[[]string](page, "replicas")
	require.Len(t, replicas, 2)
	require.NotEqual(t, killedReplica, replicas[1])
	page.Wait("the chat UI catches up", showsMessageJS(want[3])+" && "+isLiveJS)
}

func TestChat_HiddenPageFailsOver(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	page := d.open(t, "lobby", "Ann")
	d.post(t, "lobby", "while visible")
	requireMessages(t, page, 1)
	d.awaitFinalConnection(t, page, "lobby")
	page.Hide()
	killedReplica := connectedReplica(page)
	d.kill(t, killedReplica)
	d.post(t, "lobby", numberedMessages("while hidden", 5)...)
	page.Show()
	requireMessages(t, page, 6)
	page.Wait("the failover notice", noticesJS+`.some((n) => n.includes("Failed over"))`, noticesJS)
	require.NotContains(t, []string{"", killedReplica}, connectedReplica(page))
}

// When all replicas are down, nginx responds with 200 and an SSE retry: field, so that
// EventSource keeps retrying. The UI must not report that as a successful reconnect.
func TestChat_NotLiveWhileAllReplicasAreDown(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	page := d.open(t, "lobby", "Ann")
	d.setTokenCookie(t, page)
	// Count the reconnects of a second EventSource. Once it has reconnected three times, the
	// page's own subscription has also had time to retry.
	page.Run(`
		window.openCount = 0;
		new EventSource("/window/native/v1/events?channel=chat%2Fmessages&scope=lobby&from=live").addEventListener("open", () => openCount++)`)
	page.Wait("another EventSource is connected", "openCount === 1")
	// Kill the page's replica last, so that the page cannot fail over between the kills.
	pageReplica := connectedReplica(page)
	for name := range d.replicaPIDs(t) {
		if name != pageReplica {
			d.kill(t, name)
		}
	}
	d.kill(t, pageReplica)
	page.Wait("the page notices the outage", "!("+isLiveJS+")")
	page.Run("openCount = 0")
	page.Wait("three reconnect attempts", "openCount >= 3", "openCount")
	require.Empty(t, browsertest.Eval[[]string](page, noticesJS))
	require.False(t, browsertest.Eval[bool](page, isLiveJS))
}

func (d *demo) testIdleConnection(t *testing.T) {
	if !testenv.Long() {
		t.Skip("set FANFARE_LONG to run")
	}
	page := d.open(t, "engine-room", "Ann")
	time.Sleep(70 * time.Second) // longer than nginx's read timeout
	lastSequence := browsertest.Eval[int](page, sequencesJS+".at(-1)")
	d.post(t, "engine-room", "marker")
	requireMessages(t, page, lastSequence+1)
	require.Empty(t, browsertest.Eval[[]string](page, noticesJS))
}

// TestChat_Screenshots checks the Kill button and the phone layout. It saves the README's
// screenshot in the directory named by FANFARE_SCREENSHOTS, if set.
func TestChat_Screenshots(t *testing.T) {
	d := startDemo(t)
	t.Parallel()
	post := func(author, body string) { require.NoError(t, d.postAs(author, "lobby", body)) }
	post("Cleo", "Good morning! Is the new orders dashboard live?")
	post("Ben", "Yes, since last night. Orders appear as soon as they commit.")
	post("Dmitri", "I'm about to restart a replica. Let me know if you notice anything.")
	page := d.open(t, "lobby", "Ann")
	page.SetViewport(1100, 720, false)
	page.EmulateMedia("prefers-color-scheme", "light")
	d.awaitFinalConnection(t, page, "lobby")
	killButtonJS := fmt.Sprintf(`document.querySelector(".replica[data-name=%s] button")`, connectedReplica(page))
	page.Wait("the Kill button", killButtonJS+" !== null")
	page.Run(killButtonJS + ".click()") // a real click would leave a hover effect
	page.Wait("the failover notice", isLiveJS+" && "+noticesJS+".length === 1", noticesJS)

	post("Ann", "My tab reconnected by itself.")
	post("Cleo", "Same here, and nothing is missing.")
	post("Ben", "Each browser resumes from its last position, on any replica.")
	d.post(t, "kitchen", "Lunch is here.")
	d.post(t, "engine-room", "Upgrade started.", "One replica done.")
	requireMessages(t, page, 6)
	for _, name := range []string{"Cleo", "Dmitri"} {
		d.join(t, "lobby", name)
	}
	d.postTyping(t, "lobby", "Dmitri")
	page.Wait("all users are online", `document.querySelectorAll("#people li").length === 4`)
	if dir := os.Getenv("FANFARE_SCREENSHOTS"); dir != "" {
		page.Run(`document.getAnimations().forEach((animation) => animation.finish())`)
		page.Screenshot(filepath.Join(dir, "chat-light.png"))
	}

	page.SetViewport(390, 780, true)
	require.LessOrEqual(t, browsertest.Eval[int](page, "document.documentElement.scrollWidth"), 390)
}
