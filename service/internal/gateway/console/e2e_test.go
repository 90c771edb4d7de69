//go:build e2e

package console_test

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// quoteJS quotes text as a JavaScript string literal.
func quoteJS(text string) string { return strconv.QuoteToASCII(text) }

// fill replaces the contents of a form control in one step, which is much faster than typing.
func fill(page *browsertest.Page, selector, text string) {
	control := fmt.Sprintf("document.querySelector(%s)", quoteJS(selector))
	page.Wait("the form control", control)
	page.Run(fmt.Sprintf("%[1]s.focus(); %[1]s.select(); document.execCommand('insertText', false, %s)", control, quoteJS(text)))
}

// hasText returns a JavaScript condition that is true if the first element matching the
// selector contains the given text.
func hasText(selector, text string) string {
	return fmt.Sprintf("document.querySelector(%s)?.innerText.includes(%s)", quoteJS(selector), quoteJS(text))
}

// statValue returns a JavaScript expression for the value of a labeled statistic.
func statValue(name string) string {
	return fmt.Sprintf("[...document.querySelectorAll('.stat')].find((f) => f.querySelector('dt').innerText === %s)?.querySelector('dd').innerText", quoteJS(name))
}

// cellText returns a JavaScript expression for a cell of the streams or task groups table.
func cellText(scope, column string) string {
	return fmt.Sprintf("[...document.querySelectorAll('.streams tbody tr')].find((r) => r.querySelector('.scope').innerText === %s)?.querySelector('[data-label=%s]').innerText.trim()", quoteJS(scope), quoteJS(column))
}

func TestConsole_PublishAndWatchFirstStream(t *testing.T) {
	t.Parallel()
	s := serve(t, pgtest.NewDatabase(t))
	browser := browsertest.Start(t)
	page := s.openConsole(browser, "")
	page.Wait("the ready state", hasText(".state", "ready"))
	page.Wait("the welcome screen", hasText(".welcome", "No streams yet"))
	require.Equal(t, "Database", page.Text(".awaited h2"))
	for _, command := range []string{"fanfare publish chat/messages lobby", "fanfare subscribe chat/messages lobby", "curl '" + s.url + "/v1/events?"} {
		page.Wait("the example command", hasText(".welcome", command), "document.querySelector('.welcome').innerText")
	}
	fill(page, "[name=payload]", "hello from the form")
	page.Click("button[type=submit]")
	page.Wait("the stream view", `location.hash.startsWith("#/stream?")`)
	page.Wait("the frame", hasText(".tail-list", "hello from the form"))

	lobby := clientlib.Stream{Channel: "chat/messages", Scope: "lobby"}
	stop := s.subscribe(lobby, 3)
	s.publish(textFrame("chat/messages", "lobby", "hello from a client"))
	page.Wait("the client's frame", hasText(".tail-list > li", "hello from a client"))
	page.Wait("three subscribers plus the console's own subscription", statValue("Subscribers on this replica")+" === '4'", statValue("Subscribers on this replica"))
	page.Wait("the new head", statValue("Head")+".endsWith('-2')")
	const distinct = `new Set([...document.querySelectorAll('.stream-head .stat %s')].map((e) => Math.round(%s))).size`
	for _, width := range []int{1000, 1280} {
		page.SetViewport(width, 860, false)
		require.Equal(t, 1, browsertest.Eval[int](page, fmt.Sprintf(distinct, "dd", "e.getBoundingClientRect().top")), "rows of values at %d pixels", width)
	}
	require.Equal(t, 1, browsertest.Eval[int](page, fmt.Sprintf(distinct, "dt", "e.offsetHeight")), "heights of labels")
	stop()
	page.Wait("the subscriber count to drop", statValue("Subscribers on this replica")+" === '1'", statValue("Subscribers on this replica"))

	s.publish(clientlib.FrameInput{Stream: lobby, Payload: []byte("typing"), Ephemeral: true})
	page.Wait("the ephemeral badge", hasText(".tail-list > li", "ephemeral"))

	published := 2
	testenv.Eventually(t, "a nonzero stream rate", func() bool {
		time.Sleep(100 * time.Millisecond) // pace the traffic
		s.publish(textFrame("chat/messages", "lobby", "traffic"))
		published++
		return browsertest.Eval[bool](page, statValue("Frames/s")+" > 0")
	})
	page.Navigate(s.url + "/console/#/streams")
	page.Wait("the head in the list", fmt.Sprintf("%s === '%d'", cellText("lobby", "Head"), published), cellText("lobby", "Head"))
	page.Wait("a nonzero rate in the chart", "/peak (0[.])?[1-9]/.test(document.querySelector('.plot').ariaLabel)", "document.querySelector('.plot')?.ariaLabel")
	requireSameOrigin(t, page)
}

// requireSameOrigin checks that the page loaded resources only from its own origin.
func requireSameOrigin(t *testing.T, page *browsertest.Page) {
	t.Helper()
	crossOriginURLs := browsertest.Eval[[]string](page, `performance.getEntriesByType("resource").map((e) => e.name).filter((n) => !n.startsWith(location.origin + "/"))`)
	require.Empty(t, crossOriginURLs)
	require.GreaterOrEqual(t, browsertest.Eval[int](page, `performance.getEntriesByType("resource").length`), 4, "resource timings were not recorded")
}

// chooseFileJS puts a binary file of 256 bytes into the file input.
const chooseFileJS = `(() => {
	const files = new DataTransfer();
	files.items.add(new File([Uint8Array.from({ length: 256 }, (_, i) => i)], "bytes.bin", { type: "image/x-bytes" }));
	const input = document.querySelector("[type=file]");
	input.files = files.files;
	input.dispatchEvent(new Event("change", { bubbles: true }));
})()`

func TestPublishForm_ValidatesAndSubmits(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	page := s.openConsole(browsertest.Start(t), "#/publish?channel=c&scope=s")
	page.Allow("400|409|413")
	submit := func() {
		page.Click("form.publish button[type=submit]")
	}
	requireError := func(control, message string) {
		t.Helper()
		page.Wait("the error message", hasText("form.publish [role=alert]", message), "document.querySelector('form.publish').innerText")
		require.Equal(t, control, browsertest.Eval[string](page, `document.querySelector('form.publish [aria-invalid=true]')?.name ?? ''`))
	}
	fill(page, "[name=payload]", "kept")
	fill(page, "[name=channel]", "")
	submit()
	requireError("channel", "channel")
	fill(page, "[name=channel]", "c")
	fill(page, "[name=event-type]", "fanfare.gap")
	submit()
	requireError("event-type", "fanfare.")
	fill(page, "[name=event-type]", "greeting")
	fill(page, "[name=headers]", "trace 7")
	submit()
	requireError("headers", "invalid header “trace 7”")
	fill(page, "[name=headers]", "trace: 7:8\n\nby:form")
	fill(page, "[name=key]", "k1")
	page.Run(`document.querySelector("[name=payload]").dispatchEvent(
		new KeyboardEvent("keydown", { key: "Enter", ctrlKey: true, bubbles: true, cancelable: true }))`)
	page.Wait("Ctrl+Enter to publish", hasText("form.publish .notice.good", "Published at"))
	fill(page, "[name=key]", "k1") // without an edit, the next submission would count as a double click
	page.Run(`document.querySelector("[name=headers]").dispatchEvent(
		new KeyboardEvent("keydown", { key: "Enter", metaKey: true, bubbles: true, cancelable: true }))`)
	page.Wait("Cmd+Enter to report a duplicate", hasText("form.publish .notice.good", "Already published"))
	fill(page, "[name=payload]", "another")
	submit()
	requireError("", "key")
	page.Click("[name=seal-after]") // has no effect while Ephemeral is checked
	page.Click("[name=ephemeral]")
	submit()
	page.Wait("the ephemeral result", hasText("form.publish .notice.good", "not stored"))

	// Upload a binary file and seal the stream.
	page.Click("[name=ephemeral]")
	page.Run(`[...document.querySelectorAll("[name=source]")].at(-1).click()`)
	page.Wait("the file input", `document.querySelector("[type=file]")`)
	page.Run(chooseFileJS)
	fill(page, "[name=key]", "")
	submit()
	page.Wait("the upload result", hasText("form.publish .notice.good", "Published at"))
	fill(page, "[name=key]", "k2")
	submit()
	requireError("", "sealed")
	var frames struct {
		Frames []struct {
			Payload     string
			Binary      []byte `json:"payload_base64"`
			ContentType string `json:"content_type"`
			EventType   string `json:"event_type"`
			Headers     map[string]string
		}
	}
	s.getJSON("/v1/frames?channel=c&scope=s", &frames)
	last := frames.Frames[len(frames.Frames)-1]
	require.Len(t, last.Binary, 256)
	require.EqualValues(t, 255, last.Binary[255])
	require.Equal(t, "image/x-bytes", last.ContentType)
	require.Equal(t, "greeting", last.EventType)
	first := frames.Frames[0]
	require.Equal(t, "kept", first.Payload, "errors must not clear the form")
	require.Equal(t, "text/plain", first.ContentType)
	require.Equal(t, map[string]string{"trace": "7:8", "by": "form"}, first.Headers)
}

func TestConsole_CloseStreamNeedsConfirmation(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "before"))
	page := s.openConsole(browsertest.Start(t), "#/stream?channel=c&scope=s")
	page.Wait("the frame", hasText(".tail-list", "before"))
	page.Click(".stream-head .danger[aria-disabled=false]")
	page.Wait("the dialog", hasText("dialog", "Close this stream?"))
	require.Equal(t, "Cancel", browsertest.Eval[string](page, "document.activeElement.innerText"))
	page.Press(kb.Escape)
	page.Wait("Escape to dismiss the dialog", `!document.querySelector("dialog")`)
	requireFocusRestored := func() {
		t.Helper()
		page.Wait("focus on the close button", `document.activeElement.matches(".stream-head .danger")`, "document.activeElement.outerHTML")
	}
	requireFocusRestored()
	page.Press(kb.Enter)
	page.Wait("the dialog", hasText("dialog", "Close this stream?"))
	page.Press(kb.Enter)
	page.Wait("Cancel to dismiss the dialog", `!document.querySelector("dialog")`)
	requireFocusRestored()
	page.Click(".stream-head .danger")
	page.Click("dialog .danger")
	page.Wait("the closed notice", hasText(".stream-head", "The stream is closed."))
	page.Wait("the 'closed' notice in the frame list", hasText(".tail-list", "The stream was closed after"))
	requireFocusRestored()
	page.Press(kb.Enter)
	s.publish(textFrame("c", "s", "opened again"))
	page.Wait("a frame of the reopened stream", hasText(".tail-list > li", "opened again"))
	page.Wait("the closed notice to disappear", "!"+hasText(".stream-head", "The stream is closed."))
	require.True(t, browsertest.Eval[bool](page, `!document.querySelector("dialog")`), "the close button must do nothing on a closed stream")
	require.Contains(t, page.Text(".tail-list"), "before")
}

func TestConsole_SealTrimmedStream(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore, "--backlog", "1")
	s.publish(textFrame("c", "s", "first payload"))
	s.publish(textFrame("c", "s", "last payload"))
	page := s.openConsole(browsertest.Start(t), "#/stream?channel=c&scope=s")
	page.Wait("the 'trimmed' notice", hasText(".tail", "were trimmed"))
	page.Click("[name=seal][aria-disabled=false]")
	page.Click("dialog .danger")
	page.Wait("the 'sealed' notice in the frame list", hasText(".tail-list > li", "The stream was sealed after"))

	page.Reload()
	page.Wait("the sealed notice", hasText(".stream-head", "The stream is sealed."))
	page.Wait("the replayed frame", hasText(".tail-list", "last payload"))
	page.Wait("the tail to end", hasText(".tail-state", "Ended."))

	page.Click(".stream-head .danger")
	page.Click("dialog .danger")
	page.Wait("the close to finish", `!document.querySelector("dialog")`)
	s.publish(textFrame("c", "s", "opened again"))
	page.Wait("a frame of the reopened stream", hasText(".tail-list > li", "opened again"))
}

func TestConsole_ShowsMembers(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "payload"))
	page := s.openConsole(browsertest.Start(t), "#/stream?channel=c&scope=s")
	page.Wait("the empty list", hasText(".members", "No subscriber has joined"))
	s.client.Subscribe(t.Context(), clientlib.Stream{Channel: "c", Scope: "s"}, clientlib.Live(), clientlib.WithJoin(clientlib.Member{Name: "<b>ann</b>", Info: "away\n"}))
	page.Wait("the member as text", hasText(".members li", `<b>ann</b> away\n`))
	page.Wait("the count", hasText(".members h3", "(1)"))
}

func TestTasks_ListsAndRequeuesDeadTasks(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	page := s.openConsole(browsertest.Start(t), "#/tasks")
	page.Wait("the empty state", hasText("main", "fanfare task enqueue"))

	id := s.addDeadTask("email", "receipts", "order 4711", "<b>mailbox full</b>")
	s.addDeadTask("images", "resize", "\xff\xd8", "unsupported format")
	page.Reload()
	page.Wait("the count of dead tasks", cellText("receipts", "Dead")+" === '1'")
	for _, text := range []string{"order 4711", "<b>mailbox full</b>", "ff d8"} {
		page.Wait(text, hasText(".dead-tasks", text))
	}
	page.Click(".groups tbody a")
	page.Wait("only the first group's task", `document.querySelectorAll(".dead-tasks li").length === 1`)
	page.ClickAt(page.Center(".dead-tasks button"), time.Now().Add(time.Second)) // the row has just moved
	page.Wait("an empty list", hasText("main", "No dead tasks"))
	page.Wait("the count of waiting tasks", cellText("receipts", "Waiting")+" === '1'")
	page.Wait("the oldest waiting task", fmt.Sprintf("%s.includes('task %d')", cellText("receipts", "Oldest waiting"), id))
}

func TestTasks_ShowsRetryingTasks(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.addFailedTask("email", "receipts", "order 4711", "mailbox full", 5)
	page := s.openConsole(browsertest.Start(t), "#/tasks")
	page.Wait("the count of retrying tasks", cellText("receipts", "Retrying")+" === '1'")
	for _, text := range []string{"1 of 5 attempts", "mailbox full"} {
		page.Wait(text, hasText("[aria-labelledby=retrying-title]", text))
	}
}

func TestConsole_ShowsFramesFromSQL(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	require.NoError(t, servicetest.Command(t, "migrate", "--store", url).Run())
	pgtest.Exec(t, pgtest.Dial(t, url), "create table u (); select fanfare.stream_table('u'); alter table u disable trigger user")
	s := serve(t, url)
	page := s.openConsole(browsertest.Start(t), "")
	page.Wait("a warning on the first page", hasText("main", "Streamed tables: broken"))
	page.Click("a.state")
	page.Wait("an empty outbox", hasText("main", "No dead letters"))
	pgtest.Exec(t, pgtest.Dial(t, url), `create table t (s text);
		create trigger t after insert on t for each row execute function fanfare.send_row('c', 's');
		insert into t values ('a'), ('b'), (repeat('x', 300))`)
	page.Wait("the published frames", statValue("Published frames")+" === '2'")
	page.Wait("the dead letter", hasText("[aria-labelledby=outbox-title]", "the limit is 255"))
	page.Wait("advice to delete it", hasText("[aria-labelledby=outbox-title]", "delete from fanfare.dead_letters"))
	page.Wait("advice on the schema", hasText("[aria-labelledby=outbox-title]", "--schema"))
	page.Wait("no advice to resend it", "!("+hasText("main", "resend")+")")
}

func TestConsole_ShowsAwaitedStreamsOnlyToAdministrators(t *testing.T) {
	t.Parallel()
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, bytes.Repeat([]byte("0123456789abcdef"), 4), 0o600))
	s := serve(t, memoryStore, "--jwt-secret-file", secret)
	token := func(flags ...string) string {
		out, err := servicetest.Command(t, append([]string{"token", "--jwt-secret-file", secret, "--subscribe", "*"}, flags...)...).Output()
		require.NoError(t, err)
		return strings.TrimSpace(string(out))
	}
	page := s.openConsole(browsertest.Start(t), "#/streams")
	page.Allow("401|403")
	page.Run(fmt.Sprintf(`Promise.all([1, 2].map(() => fetch('/v1/events?channel=orders&scope=typo', {headers: {authorization: 'Bearer %s'}})))
		.then((responses) => { window.responses = responses; })`, token()))
	fill(page, "#token", token("--admin"))
	page.Press(kb.Enter)
	page.Wait("both browser subscriptions", cellText("typo", "Subscribers")+" === '2'", "document.body.innerText")
	page.Wait("the database", hasText(".awaited", "memory"))
	require.NotContains(t, page.Text(".awaited"), "fanfare.revocations")

	page.Run(`[...document.querySelectorAll("header button")].find((b) => b.innerText === "Sign out").click()`)
	page.Wait("the panel to disappear", `!document.querySelector(".awaited")`)
	fill(page, "#token", token())
	page.Press(kb.Enter)
	page.Wait("the refusal", `performance.getEntriesByType("resource").some((e) => e.name.endsWith("/v1/replica") && e.responseStatus === 403)`)
	page.Wait("the list", hasText("main", "No streams yet")) // until then, the overview has labels with "memory"
	require.NotRegexp(t, "typo|memory|Could not", page.Text("main"))
}

func TestConsole_ShowsHowToGetAToken(t *testing.T) {
	t.Parallel()
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, bytes.Repeat([]byte("0123456789abcdef"), 4), 0o600))
	s := serve(t, memoryStore, "--jwt-secret-file", secret)
	page := s.openConsole(browsertest.Start(t), "#/streams")
	page.Allow("401|403")
	signIn := func(command string) {
		cmd := servicetest.Command(t, strings.Fields(strings.ReplaceAll(command, "'", ""))[1:]...)
		cmd.Dir = filepath.Dir(secret)
		token, err := cmd.Output()
		require.NoError(t, err)
		fill(page, "#token", strings.TrimSpace(string(token)))
		page.Press(kb.Enter)
	}
	page.Wait("the command", hasText("dialog .command pre", "fanfare token"))
	command := page.Text("dialog .command pre")

	signIn("fanfare token --jwt-secret-file secret --admin")
	page.Wait("the same command beside the refusal", hasText("[aria-labelledby=streams-title] .command pre", command))

	page.Run(`[...document.querySelectorAll("header button")].find((b) => b.innerText === "Sign out").click()`)
	signIn(command)
	page.Wait("the list", hasText("main", "No streams yet"))

	cmd := servicetest.Command(t, "token", "--jwt-secret-file", secret, "--admin", "--publish", "orders")
	token, err := cmd.Output()
	require.NoError(t, err)
	address, err := s.process.AwaitReady(t.Context())
	require.NoError(t, err)
	for _, command := range []string{"policy set orders --feed-backlog 10", "publish orders 1 --data paid"} {
		cmd := servicetest.Command(t, append(strings.Fields(command), "--server", address)...)
		cmd.Env = append(cmd.Env, "FANFARE_TOKEN="+strings.TrimSpace(string(token)))
		require.NoError(t, cmd.Run(), command)
	}
	page.Wait("the feed", hasText("main", "fanfare.feed"))
}

func TestTail_BuffersWhilePaused(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "first"))
	page := s.openConsole(browsertest.Start(t), "#/stream?channel=c&scope=s")
	page.Wait("the frame", hasText(".tail-list", "first"))
	page.Wait("the screen reader announcement", hasText(".tail [role=log]", "first"))
	page.Run("[...document.querySelectorAll('.tail button')].find((b) => b.innerText.startsWith('Pause')).click()")
	s.publish(textFrame("c", "s", "second"))
	page.Wait("the pending count", hasText(".tail [name=pause]", "1 new"))
	require.NotContains(t, page.Text(".tail"), "second")
	page.Click(".tail [name=pause]")
	page.Wait("the buffered frame", hasText(".tail-list > li", "second"))
	page.Wait("the screen reader announcement", hasText(".tail [role=log]", "second"))
}

func TestConsole_InvalidRouteShowsStreamList(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "hello"))
	page := s.openConsole(browsertest.Start(t), "#/stream")
	for route, warning := range map[string]string{
		"#/stream":                  "missing a channel",
		"#/stream?channel=&scope=s": "missing a channel",
		"#/nowhere":                 "Page not found",
	} {
		page.Navigate(s.url + "/console/" + route)
		page.Wait("the warning for "+route, hasText("main .notice", warning), "document.querySelector('main').innerText")
		page.Wait("the list", cellText("s", "Head")+" === '1'")
	}
	page.Navigate(s.url + "/console/#/streams")
	page.Wait("the warning to disappear", "!document.querySelector('main .notice')")
}

// requestCount returns a JavaScript expression that counts the page's requests to path.
func requestCount(path string) string {
	return fmt.Sprintf(`performance.getEntriesByType("resource").filter((e) => new URL(e.name).pathname.endsWith(%s)).length`, quoteJS(path))
}

func TestStreamList_PaginatesAndSearches(t *testing.T) {
	t.Parallel()
	const streams = 2000
	s := serve(t, memoryStore)
	for from := 0; from < streams; from += 1000 {
		batch := make([]clientlib.FrameInput, 1000)
		for i := range batch {
			n := from + i
			batch[i] = textFrame(fmt.Sprintf("tenant/%02d", n/100), fmt.Sprintf("order-%04d", n), "x")
		}
		_, err := s.client.PublishBatch(t.Context(), batch)
		require.NoError(t, err)
	}
	browser := browsertest.Start(t)
	page := s.openConsole(browser, "#/streams")
	rows := "document.querySelectorAll('.streams tbody tr').length"
	page.Wait("a full page", rows+" === 50", rows)
	page.Wait("the first page", hasText(".streams tbody tr", "order-0000"))
	page.Run("[...document.querySelectorAll('.pages button')].at(-1).click()")
	page.Wait("the second page", hasText(".streams tbody tr", "order-0050"))
	page.Wait("the page number", hasText(".pages", "Page 2"))
	page.Run("document.querySelector('.pages button').click()")
	page.Wait("the first page", hasText(".streams tbody tr", "order-0000"))

	search := func(query string) {
		t.Helper()
		fill(page, "#search", query)
		page.Press(kb.Enter)
	}
	search("order-1987")
	page.Wait("the scope match", rows+" === 1 && "+hasText(".streams tbody tr", "order-1987"), rows)
	s.publish(textFrame("tenant/19", "order-1987", "y"))
	page.Wait("the head of the matching stream to update", cellText("order-1987", "Head")+" === '2'")
	// A rate appears only if the head advances between two recent polls.
	testenv.Eventually(t, "a nonzero rate for the matching stream", func() bool {
		time.Sleep(100 * time.Millisecond) // pace the traffic
		s.publish(textFrame("tenant/19", "order-1987", "y"))
		return browsertest.Eval[bool](page, "Number("+cellText("order-1987", "Frames/s")+") > 0")
	})
	search("TENANT/07")
	page.Wait("the first channel matches", rows+" === 50 && "+hasText(".streams tbody tr", "order-0700"), rows)
	page.Click(".pages button:last-child")
	page.Wait("the other matches", hasText(".streams tbody tr", "order-0750"))
	search("no match")
	page.Wait("the empty result", hasText("main .empty", "No match"))
	page.Navigate(s.url + "/console/#/streams?channel=tenant/07")
	page.Wait("the channel's first page", rows+" === 50 && "+hasText(".streams tbody tr", "order-0700"), rows)
}

func TestConsole_StopsPollingWhileHidden(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "first"))
	browser := browsertest.Start(t)
	page := s.openConsole(browser, "#/streams")
	page.Wait("the list", cellText("s", "Head")+" === '1'")
	page.Hide()
	page.Run("fetches = 0; realFetch = fetch; fetch = (...args) => (fetches++, realFetch(...args)); 0")
	s.publish(textFrame("c", "s", "second"))
	// Wait until a second, visible page has polled several times. If the hidden page were
	// still polling, it would have sent a request by then.
	visiblePage := s.openConsole(browser, "#/streams")
	visiblePage.Wait("a full poll interval in a visible page", requestCount("/v1/streams")+" >= 3")
	visiblePage.Close()
	require.Zero(t, browsertest.Eval[int](page, "fetches"))
	page.Show()
	page.Wait("polling to resume", cellText("s", "Head")+" === '2'")
}

func TestConsole_PromptsForTokenWithoutLeakingIt(t *testing.T) {
	t.Parallel()
	secret := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secret, bytes.Repeat([]byte("0123456789abcdef"), 4), 0o600))
	s := serve(t, memoryStore, "--jwt-secret-file", secret)
	out, err := servicetest.Command(t, "token", "--jwt-secret-file", secret, "--subscribe", "*", "--publish", "c=s", "--admin").Output()
	require.NoError(t, err)
	token := strings.TrimSpace(string(out))
	page := s.openConsole(browsertest.Start(t), "#/publish?channel=c&scope=s")
	page.Allow("401|403")
	page.Wait("the ready state, which needs no token", hasText(".state", "ready"))
	page.Navigate(s.url + "/console/#/streams")
	page.Wait("the token dialog", hasText("dialog", "requires a token"))
	fill(page, "#token", "not-a-token")
	page.Press(kb.Enter)
	page.Wait("the rejection", hasText("dialog", "invalid token"), "document.body.innerText")
	fill(page, "#token", token)
	page.Press(kb.Enter)
	page.Wait("the welcome screen", hasText("main", "No streams yet"))
	fill(page, "form.publish [name=channel]", "c")
	fill(page, "form.publish [name=scope]", "s")
	fill(page, "form.publish [name=payload]", "with a token")
	page.Click("form.publish button[type=submit]")
	page.Wait("the frame published with the token", hasText(".tail-list", "with a token"), "document.querySelector('.tail')?.innerText")
	page.Reload()
	page.Wait("the token to survive a reload", hasText(".tail-list", "with a token"))
	page.Run(`[...document.querySelectorAll("header button")].find((b) => b.innerText === "Sign out").click()`)
	page.Wait("the token dialog", hasText("dialog", "requires a token"))
	publish := servicetest.Command(t, "publish", "c", "s", "--data", "while signed out", "--server", strings.TrimPrefix(s.url, "http://"))
	publish.Env = append(publish.Env, "FANFARE_TOKEN="+token)
	require.NoError(t, publish.Run())
	fill(page, "#token", token)
	page.Press(kb.Enter)
	page.Wait("the tail to resume", hasText(".tail-list", "while signed out"))
	requireCompactHeader(t, page)
	require.NotContains(t, browsertest.Eval[string](page, "JSON.stringify([localStorage, document.cookie, location.href, history.state])"), token)
	require.NotContains(t, browsertest.Eval[string](page, `performance.getEntriesByType("resource").map((e) => e.name).join("\n")`), token)
	page.Navigate(s.url + "/console/#/publish?channel=other&scope=s")
	page.Click("form.publish button[type=submit]")
	page.Wait("the permission error", hasText("form.publish [role=alert]", "different token"), "document.querySelector('form.publish').innerText")
	page.Run(`[...document.querySelectorAll("header button")].find((b) => b.innerText === "Sign out").click()`)
	page.Navigate(s.url + "/console/#/streams")
	page.Wait("the token dialog", hasText("dialog", "requires a token"))
	page.Run(`[...document.querySelectorAll("dialog button")].find((b) => b.innerText === "Not now").click()`)
	page.Wait("the sign-in notice", hasText("main .notice", "Only the health view"))
	page.Wait("the empty list", hasText("main .empty", "Sign in to see the streams"))
	require.NotContains(t, s.process.Log(), token)
}

func TestConsole_WorksUnderPathPrefix(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "behind a proxy"))
	target, err := url.Parse(s.url)
	require.NoError(t, err)
	proxy := &httputil.ReverseProxy{FlushInterval: -1, Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(target) }}
	proxyServer := httptest.NewServer(http.StripPrefix("/messages/fanfare", proxy))
	t.Cleanup(proxyServer.Close)
	page := browsertest.Start(t).Open(proxyServer.URL + "/messages/fanfare/console/")
	page.Wait("the list", hasText(".streams", "c"))
	page.Wait("the ready state", hasText(".state", "ready"))
	page.Click(".streams tbody a")
	page.Wait("the tail", hasText(".tail-list", "behind a proxy"))
	fill(page, "form.publish [name=payload]", "through the proxy")
	page.Click("form.publish button[type=submit]")
	page.Wait("the published frame", hasText(".tail-list > li", "through the proxy"), "document.querySelector('form.publish').innerText")
	outsidePrefix := browsertest.Eval[[]string](page, `performance.getEntriesByType("resource").map((e) => new URL(e.name).pathname).filter((p) => !p.startsWith("/messages/fanfare/"))`)
	require.Empty(t, outsidePrefix)
}

func TestConsole_ReportsOutagesAndRecovers(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, database)
	address := testenv.FreeAddress(t)
	s := serve(t, proxy.URL(database), "--http", address)
	s.publish(textFrame("c", "s", "before"))
	browser := browsertest.Start(t)
	streamPage := s.openConsole(browser, "#/stream?channel=c&scope=s")
	streamPage.Wait("the frame", hasText(".tail-list", "before"))
	page := s.openConsole(browser, "#/health")
	for _, page := range []*browsertest.Page{page, streamPage} {
		page.Allow("503|Failed to load|ERR_")
	}
	page.Wait("a healthy replica", hasText(".checks", "Database: connected")+" && "+hasText("#health-title", "is ready"))
	proxy.Refuse()
	proxy.Cut()
	page.Wait("the database outage", hasText(".checks", "Database: unavailable"), "document.querySelector('main').innerText")
	page.Wait("the listener outage", hasText(".checks", "Listener: disconnected"))
	page.Wait("the not-ready state", hasText(".state", "not ready"))
	proxy.Restore()
	page.Wait("recovery", hasText(".checks", "Database: connected")+" && "+hasText(".state", "ready")+" && !"+hasText(".state", "not"))
	s.process.Kill()
	page.Wait("the connection error", hasText("main .notice", "Connection lost"))
	page.Wait("the offline state", hasText(".state", "offline"))
	page.Wait("the stale health checks to disappear", hasText("#health-title", "unreachable")+" && !"+hasText(".checks", "Database: connected"), "document.querySelector('main').innerText")
	requireCompactHeader(t, page)
	streamPage.Wait("the tail to disconnect", hasText(".tail-state", "Reconnecting"))
	streamPage.Wait("a single error notice", "document.querySelectorAll('main .notice').length === 1", "document.querySelector('main').innerText")

	s = serve(t, database, "--http", address)
	page.Wait("recovery", hasText("#health-title", "is ready")+" && !document.querySelector('main .notice')")
	s.publish(textFrame("c", "s", "after"))
	streamPage.Wait("the tail to resume", hasText(".tail-list > li", "after")+" && "+hasText(".tail-list", "before"))
}

// requireCompactHeader checks that the header is at most 105 pixels high on a phone screen.
func requireCompactHeader(t *testing.T, page *browsertest.Page) {
	t.Helper()
	page.SetViewport(360, 740, true)
	require.LessOrEqual(t, browsertest.Eval[int](page, "document.querySelector('header').offsetHeight"), 105)
	page.SetViewport(1280, 800, false)
}

// views lists each route with the selector of an element that appears once
// the route's view has loaded.
var views = []struct{ route, selector string }{
	{"#/streams", ".streams tbody tr"},
	{"#/streams?q=no+match", ".filter-summary"},
	{"#/stream?channel=chat/messages&scope=lobby", ".tail-list"},
	{"#/tasks", "main:has(.groups) .dead-tasks"},
	{"#/publish", "form.publish"},
	{"#/health", ".checks"},
}

// hostileInput contains injection attempts. U+202E is the right-to-left override.
var hostileInput = struct{ channel, scope, eventType, payload string }{
	channel:   `<img src=x onerror="window.injected=1">`,
	scope:     "\u202egnp.exe\u2066 <script>window.injected=2</script> " + strings.Repeat("long", 30),
	eventType: `"><svg onload=window.injected=3>`,
	payload:   "<script>window.injected=4</script>\x00\x1b[31m\r\n\u202egpj\u2069 <a href='javascript:window.injected=5'>x</a>",
}

// serveWithSampleData starts a server with ordinary, long, hostile and binary frames,
// and a dead task.
func serveWithSampleData(t *testing.T) *server {
	t.Helper()
	s := serve(t, memoryStore)
	for i := range 12 {
		s.publish(textFrame("chat/messages", "lobby", fmt.Sprint("frame ", i)))
	}
	s.publish(textFrame("deployments", "", strings.Repeat("a very long line ", 400)))
	s.publish(clientlib.FrameInput{
		Stream:  clientlib.Stream{Channel: hostileInput.channel, Scope: hostileInput.scope},
		Payload: []byte(hostileInput.payload), EventType: hostileInput.eventType, ContentType: "text/html",
		Headers: map[string]string{"<b>name</b>": "<i>value\u202e</i>"},
	})
	s.publish(clientlib.FrameInput{
		Stream:  clientlib.Stream{Channel: "binary", Scope: "b"},
		Payload: []byte{0xff, 0xfe, 0x00, 0x01},
	})
	s.addDeadTask(hostileInput.channel, hostileInput.scope, hostileInput.payload, hostileInput.payload)
	return s
}

// No view may scroll horizontally, and touch targets must be at least 24 by 24 pixels
// (WCAG 2.5.8).
func TestConsole_FitsPhoneScreen(t *testing.T) {
	t.Parallel()
	s := serveWithSampleData(t)
	browser := browsertest.Start(t)
	page := s.openConsole(browser, "")
	for _, width := range []int{320, 390} {
		page.SetViewport(width, 800, true)
		for _, view := range views {
			page.Navigate(s.url + "/console/" + view.route)
			page.Wait(view.route, fmt.Sprintf("document.querySelector(%s)", quoteJS(view.selector)))
			require.LessOrEqual(t, browsertest.Eval[int](page, "document.documentElement.scrollWidth"), width, view.route)
			smallTargets := browsertest.Eval[[]string](page, `[...document.querySelectorAll("button, select, input, summary, nav a")]
				.map((e) => [e, e.getBoundingClientRect()]).filter(([e, r]) => r.width > 0 && (r.height < 24 || r.width < 24) && !e.closest("label")).map(([e]) => e.outerHTML.slice(0, 100))`)
			require.Empty(t, smallTargets, "undersized touch targets in %s", view.route)
		}
	}
	hostileRoute := fmt.Sprintf("#/stream?channel=%s&scope=%s", url.QueryEscape(hostileInput.channel), url.QueryEscape(hostileInput.scope))
	page.Navigate(s.url + "/console/" + hostileRoute)
	page.Wait("the frame", `document.querySelector(".tail-list summary")`)
	page.Click(".tail-list summary")
	page.Wait("the frame details", `document.querySelector(".tail-details pre")`)
	require.LessOrEqual(t, browsertest.Eval[int](page, "document.documentElement.scrollWidth"), 390)
}

// lowContrastJS lists text below the WCAG AA contrast ratio: 4.5, or 3 for large text.
const lowContrastJS = `(() => {
	const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
	const rgba = (color) => {
		canvas.clearRect(0, 0, 1, 1);
		canvas.fillStyle = color;
		canvas.fillRect(0, 0, 1, 1);
		const [r, g, b, a] = canvas.getImageData(0, 0, 1, 1).data;
		return [r, g, b, a / 255];
	};
	const blend = (top, below) => top.slice(0, 3).map((c, i) => c * top[3] + below[i] * (1 - top[3]));
	const backgroundOf = (e) => {
		const layers = [];
		for (let node = e; node; node = node.parentElement) layers.push(rgba(getComputedStyle(node).backgroundColor));
		return layers.reverse().reduce((below, layer) => blend(layer, below), [255, 255, 255]);
	};
	const luminance = (c) => {
		const [r, g, b] = c.map((v) => ((v /= 255) <= 0.04045 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4));
		return 0.2126 * r + 0.7152 * g + 0.0722 * b;
	};
	const violations = [];
	let checked = 0;
	const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
	for (let node = walker.nextNode(); node; node = walker.nextNode()) {
		const e = node.parentElement;
		if (!node.data.trim() || e.closest(":disabled, [aria-disabled=true], noscript") || !e.checkVisibility()) continue;
		const style = getComputedStyle(e);
		const below = backgroundOf(e);
		const [lighter, darker] = [luminance(blend(rgba(style.color), below)), luminance(below)].sort((x, y) => y - x);
		const size = parseFloat(style.fontSize);
		const large = size >= 24 || (size >= 18.66 && style.fontWeight >= 700);
		const contrast = (lighter + 0.05) / (darker + 0.05);
		checked++;
		if (contrast < (large ? 3 : 4.5)) violations.push(contrast.toFixed(2) + " " + node.data.trim().slice(0, 40) + " <" + e.tagName + " " + e.className + ">");
	}
	return checked > 10 ? violations : ["only " + checked + " text nodes were checked"];
})()`

func TestConsole_ThemesHaveSufficientContrast(t *testing.T) {
	t.Parallel()
	s := serveWithSampleData(t)
	s.subscribe(clientlib.Stream{Channel: "chat/messages", Scope: "lobby"}, 1)
	page := s.openConsole(browsertest.Start(t), "")
	page.EmulateMedia("prefers-color-scheme", "light")
	background := func() string {
		t.Helper()
		return browsertest.Eval[string](page, "getComputedStyle(document.body).backgroundColor")
	}
	light := background()
	page.EmulateMedia("prefers-color-scheme", "dark")
	page.Wait("the dark system theme", fmt.Sprintf("getComputedStyle(document.body).backgroundColor !== %s", quoteJS(light)))
	dark := background()
	selectTheme := func(theme string) {
		t.Helper()
		page.Run(fmt.Sprintf(`(() => {
			const select = document.querySelector(".theme select");
			select.value = %s;
			select.dispatchEvent(new Event("change", { bubbles: true }));
		})()`, quoteJS(theme)))
	}
	for _, theme := range []string{"light", "dark"} {
		selectTheme(theme)
		page.Reload()
		want := map[string]string{"light": light, "dark": dark}[theme]
		require.Equal(t, want, background(), "the %s theme must survive a reload", theme)
		for _, view := range views {
			page.Navigate(s.url + "/console/" + view.route)
			page.Wait(view.route, fmt.Sprintf("document.querySelector(%s)", quoteJS(view.selector)))
			page.Run("Promise.allSettled(document.getAnimations().map((a) => a.finished))") // a render may cancel an animation
			require.Empty(t, browsertest.Eval[[]string](page, lowContrastJS), "%s in the %s theme", view.route, theme)
		}
	}
	selectTheme("system")
	page.EmulateMedia("prefers-color-scheme", "light")
	page.Wait("the light system theme", fmt.Sprintf("getComputedStyle(document.body).backgroundColor === %s", quoteJS(light)))
}

func TestConsole_KeyboardNavigation(t *testing.T) {
	t.Parallel()
	s := serveWithSampleData(t)
	page := s.openConsole(browsertest.Start(t), "#/streams")
	page.Wait("the list", `document.querySelectorAll(".streams tbody a").length === 4`)
	focusedLabel := func() string {
		t.Helper()
		return browsertest.Eval[string](page, `(document.activeElement.labels?.[0]?.innerText || document.activeElement.ariaLabel || document.activeElement.innerText || "").trim()`)
	}
	// tabTo presses Tab until the named control has focus, checking each focus outline.
	tabTo := func(name string) {
		t.Helper()
		var visited []string
		for range 40 {
			page.Press(kb.Tab)
			current := focusedLabel()
			hasOutline := browsertest.Eval[bool](page, `(() => {
				const style = getComputedStyle(document.activeElement);
				return document.activeElement === document.body || (style.outlineStyle !== "none" && parseFloat(style.outlineWidth) >= 2);
			})()`)
			require.True(t, hasOutline, "no focus outline on %q", current)
			if strings.HasPrefix(current, name) {
				return
			}
			visited = append(visited, current)
		}
		t.Fatalf("Tab never reached %q; visited %q", name, visited)
	}
	tabTo("Skip to content")
	page.Press(kb.Enter)
	page.Wait("focus on the content", `document.activeElement.id === "main"`)
	tabTo("Search")
	page.Press("lobby" + kb.Enter)
	page.Wait("one search result", `document.querySelectorAll(".streams tbody a").length === 1`)
	tabTo("Clear")
	page.Press(kb.Enter)
	page.Wait("the full list", `document.querySelectorAll(".streams tbody a").length === 4`)
	// The focused link was removed, so restart from the top of the page.
	page.Run("document.activeElement.blur()")
	tabTo("Skip to content")
	page.Press(kb.Enter)
	tabTo("Subscribers on this replica")
	page.Press(kb.Enter)
	page.Wait("the new sort order", `[...document.querySelectorAll("th[aria-sort]")].find((h) => h.ariaSort === "descending")?.innerText.startsWith("Subscribers")`)
	page.Wait("the sorted list", `document.querySelector(".streams tbody a")`)
	require.Contains(t, focusedLabel(), "Subscribers", "sorting must keep the focus")
	page.Run("document.querySelector('.streams tbody a').focus()")
	first := focusedLabel()
	page.Press(kb.ArrowDown)
	require.NotEqual(t, first, focusedLabel())
	page.Press(kb.ArrowUp)
	require.Equal(t, first, focusedLabel())
	page.Run(`[...document.querySelectorAll(".streams tbody a")].find((a) => a.innerText.includes("chat/messages")).focus()`)
	page.Press(kb.Enter)
	page.Wait("the stream view", hasText(".tail-list", "frame 11"))
	page.Wait("focus on the content", `document.activeElement.id === "main"`)
	tabTo("Frames, newest first")
	page.Press(kb.Tab + kb.Enter)
	page.Wait("the frame details", hasText(".tail-details", "frame 11"))
	tabTo("Text") // the radio button
	tabTo("Text") // the text area
	page.Press("typed")
	tabTo("Publish")
	page.Press(kb.Enter)
	page.Wait("the publish result", hasText("form.publish .notice.good", "Published at"))
	page.Wait("the frame in the tail", hasText(".tail-list > li", "typed"))
	unnamedControls := browsertest.Eval[[]string](page, `[...document.querySelectorAll("input, select, textarea, button, a[href]")]
		.filter((e) => !(e.labels?.length || e.ariaLabel || e.innerText.trim())).map((e) => e.outerHTML)`)
	require.Empty(t, unnamedControls, "controls without an accessible name")
}

func TestConsole_RendersWhitespaceAndLongNames(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	longScope := strings.Repeat("long", 60)
	for _, scope := range []string{"", "  ", "a b", "a  b", " a b", longScope + "1"} {
		s.publish(textFrame("c", scope, "x"))
	}
	page := s.openConsole(browsertest.Start(t), "#/streams")
	page.Wait("the list", `document.querySelectorAll(".streams tbody a").length === 6`)
	widths := browsertest.Eval[map[string]float64](page, `Object.fromEntries([...document.querySelectorAll(".streams .scope")].map((e) =>
		[e.innerText, e.getBoundingClientRect().width]))`)
	for _, scope := range []string{"no scope", `\u0020\u0020`, "a b", "a  b", `\u0020a b`} {
		require.NotZero(t, widths[scope], "%q is missing from %v", scope, widths)
	}
	require.Greater(t, widths["a  b"], widths["a b"], "spaces must not collapse")
	for width, maxHeight := range map[int]int{1280: 90, 360: 190} {
		page.SetViewport(width, 800, width < 500)
		height := browsertest.Eval[int](page, `Math.max(...[...document.querySelectorAll(".streams tbody tr")].map((r) => r.offsetHeight))`)
		require.LessOrEqual(t, height, maxHeight, "row height at width %d", width)
	}
	require.Contains(t, browsertest.Eval[string](page, `document.querySelector(".streams [title]").title`), longScope+"1")
}

func TestConsole_EscapesUntrustedContent(t *testing.T) {
	t.Parallel()
	s := serveWithSampleData(t)
	page := s.openConsole(browsertest.Start(t), "#/streams")
	page.Wait("the list", `document.querySelectorAll(".streams tbody a").length === 4`)
	page.Wait("the escaped channel", hasText(".streams", hostileInput.channel))
	page.Wait("the escaped scope", hasText(".streams", `\u202egnp.exe\u2066 <script>`))
	page.Run(`[...document.querySelectorAll(".streams tbody a")].find((a) => a.innerText.includes("onerror")).click()`)
	page.Wait("the stream view", hasText("#stream-title", hostileInput.channel))
	page.Wait("the frame", `document.querySelector(".tail-list summary")`)
	page.Click(".tail-list summary")
	page.Wait("the escaped payload", hasText(".tail-details pre", `<script>window.injected=4</script>\u0000\u001b[31m\r`), `document.querySelector(".tail-details pre")?.innerText`)
	page.Wait("the escaped event type", hasText(".tail-details", hostileInput.eventType))
	page.Wait("the escaped headers", hasText(".tail-details", `<i>value\u202e</i>`))
	page.Click(".stream-head .danger[aria-disabled=false]")
	page.Wait("the escaped name in the dialog", hasText("dialog", `\u202egnp.exe`))
	page.Press(kb.Escape)
	require.NotContains(t, browsertest.Eval[string](page, "document.title"), "\u202e")
	unescapedTexts := browsertest.Eval[[]string](page, `(() => {
		const violations = [];
		const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
		for (let n = walker.nextNode(); n; n = walker.nextNode()) if (/[\u202a-\u202e\u2066-\u2069\u0000\u001b]/.test(n.data)) violations.push(n.data);
		return violations;
	})()`)
	require.Empty(t, unescapedTexts, "unescaped control characters")
	require.Equal(t, "undefined", browsertest.Eval[string](page, "String(window.injected)"))
	require.Zero(t, browsertest.Eval[int](page, `document.querySelectorAll("main img, main script, main svg[onload], main a[href^=javascript]").length`))

	page.Navigate(s.url + "/console/#/stream?channel=binary&scope=b")
	page.Wait("the frame", `document.querySelector(".tail-list summary")`)
	page.Click(".tail-list summary")
	page.Wait("the hex dump", hasText(".tail-details pre", "ff fe 00 01"))
	requireSameOrigin(t, page)

	// The CSP must block inline scripts.
	page.Allow("Content Security Policy")
	page.Run(`(() => {
		const script = document.createElement("script");
		script.textContent = "window.injected = 6";
		document.body.append(script);
	})()`)
	require.Equal(t, "undefined", browsertest.Eval[string](page, "String(window.injected)"))
}
