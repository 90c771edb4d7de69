//go:build e2e && unix

package console_test

// These tests check that the console does not mislead an operator.

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var testStream = clientlib.Stream{Channel: "c", Scope: "s"}

const (
	testStreamRoute = "#/stream?channel=c&scope=s"
	deadTasks       = "[aria-labelledby=dead-title]"
	mainText        = "document.querySelector('main').innerText"
)

func requeueButton(id int64) string { return fmt.Sprintf("[aria-label='Requeue task %d']", id) }

// doubleClick clicks an element, waits for the effect, and clicks the same point again. The page
// sees the clicks 250 ms apart, however slow the machine is.
func doubleClick(page *browsertest.Page, selector, effect string) {
	point, at := page.Center(selector), time.Now().Add(time.Second) // a RowButton must have settled
	page.ClickAt(point, at)
	page.Wait("the effect of the first click", effect, mainText)
	page.ClickAt(point, at.Add(250*time.Millisecond))
}

// recordPosts makes the page list the path of each POST request in the variable posts.
func recordPosts(page *browsertest.Page) {
	page.Run(`posts = []; realFetch = fetch;
		fetch = (url, init) => (init?.method === "POST" && posts.push(new URL(url).pathname), realFetch(url, init)); 0`)
}

func (s *server) closeStream(stream clientlib.Stream) {
	s.t.Helper()
	_, err := s.client.CloseStream(s.t.Context(), stream, clientlib.CloseOptions{})
	require.NoError(s.t, err)
}

func (s *server) publishN(n int, frame func(i int) clientlib.FrameInput) {
	s.t.Helper()
	batch := make([]clientlib.FrameInput, n)
	for i := range batch {
		batch[i] = frame(i)
	}
	_, err := s.client.PublishBatch(s.t.Context(), batch)
	require.NoError(s.t, err)
}

func TestActions_DoubleClickActsOnce(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	first := s.addDeadTask("email", "receipts", "a", "failed")
	s.addDeadTask("email", "receipts", "b", "failed")
	page := s.openConsole(browsertest.Start(t), "#/tasks")
	recordPosts(page)
	page.Wait("all lists", "document.querySelector('.groups') && "+hasText("main", "No retrying tasks"))
	doubleClick(page, requeueButton(first), cellText("receipts", "Dead")+" === '1' && !document.querySelector("+quoteJS(requeueButton(first))+")")

	page.Navigate(s.url + "/console/#/publish?channel=c&scope=s")
	fill(page, "[name=payload]", "once")
	doubleClick(page, "form.publish [type=submit]", hasText("form.publish", "Published at"))
	require.Equal(t, []string{"/v1/tasks/requeue", "/v1/publish"}, browsertest.Eval[[]string](page, "posts"))
}

func TestActions_RowThatJustMovedIgnoresClick(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	first, second := s.addDeadTask("email", "receipts", "a", "failed"), s.addDeadTask("email", "receipts", "b", "failed")
	page := s.openConsole(browsertest.Start(t), "#/tasks")
	recordPosts(page)
	page.Wait("all lists", "document.querySelector('.groups') && "+hasText("main", "No retrying tasks"))
	point, aimed := page.Center(requeueButton(first)), time.Now()
	_, err := s.tasks.RequeueTask(t.Context(), &fanfarev1.RequeueTaskRequest{TaskId: first})
	require.NoError(t, err)
	page.Wait("the first row to go", "!document.querySelector("+quoteJS(requeueButton(first))+")")
	require.Equal(t, point, page.Center(requeueButton(second)))
	page.ClickAt(point, aimed)
	require.Empty(t, browsertest.Eval[[]string](page, "posts"))
	page.Wait("the reason", hasText(deadTasks, "click again"))
}

func TestActions_ApplyToTheStreamThatWasShown(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "first"))
	page := s.openConsole(browsertest.Start(t), testStreamRoute)
	for _, button := range []string{".danger", "[name=seal]"} {
		page.Click(".stream-head " + button + "[aria-disabled=false]")
		page.Wait("the dialog", `document.querySelector("dialog")`)
		head := browsertest.Eval[string](page, statValue("Head"))
		s.closeStream(testStream)
		s.publish(textFrame("c", "s", "another epoch"))
		page.Wait("the new epoch", fmt.Sprintf("%s.endsWith('-1') && %[1]s !== %s", statValue("Head"), quoteJS(head)))
		page.Click("dialog .danger")
		page.Wait("a refusal", hasText("dialog [role=alert]", "epoch"), mainText)
		page.Press(kb.Escape)
	}

	s.closeStream(testStream)
	page.Wait("no action on a closed stream", `document.querySelectorAll(".stream-head button[aria-disabled=true]").length === 2`)
	s.publish(clientlib.FrameInput{Stream: testStream, Seal: true})
	page.Wait("no publishing to a sealed stream", `document.querySelector("form.publish [type=submit][aria-disabled=true]")`)
	page.Allow("404")
	page.Navigate(s.url + "/console/#/stream?channel=fanfare.revocations")
	page.Wait("no action on a reserved stream", hasText("#stream-title", "revocations")+` && !document.querySelector(".stream-head button, form.publish")`)
}

func TestTail_MissesNothingAfterClose(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "before"))
	proxy := s.startProxy()
	held := proxy.hold("/fanfare.js")
	page := browsertest.Start(t).Open(proxy.url + "/console/" + testStreamRoute)
	page.Allow("502")
	held.await()
	held.release(http.StatusBadGateway) // the tail must try again
	page.Wait("the frame", hasText(".tail-list", "before"))
	const gaps = `document.querySelectorAll(".tail-note.gap").length`

	// The stream reopens while the tail's next subscription is on its way.
	held = proxy.hold("/v1/events")
	s.closeStream(testStream)
	held.await()
	s.publish(textFrame("c", "s", "one"))
	s.publish(textFrame("c", "s", "two"))
	held.release(0)
	page.Wait("both frames", hasText(".tail-list", "one")+" && "+hasText(".tail-list", "two"), mainText)
	require.Zero(t, browsertest.Eval[int](page, gaps))

	// A whole epoch passes, before the tail subscribes or even before it asks where to start.
	for i, path := range []string{"/v1/events", "/v1/frames"} {
		held = proxy.hold(path)
		s.closeStream(testStream)
		held.await()
		s.publish(textFrame("c", "s", "lost"))
		s.closeStream(testStream)
		s.publish(textFrame("c", "s", "after "+path))
		held.release(0)
		page.Wait("the frame and a gap", fmt.Sprintf("%s && %s === %d", hasText(".tail-list", "after "+path), gaps, i+1), mainText)
	}

	// A sealed stream is replaced by one with more frames than the tail loads at first.
	s.publish(clientlib.FrameInput{Stream: testStream, Seal: true})
	page.Wait("the seal", hasText(".tail-list", "was sealed"))
	s.closeStream(testStream)
	s.publishN(60, func(i int) clientlib.FrameInput { return textFrame("c", "s", fmt.Sprintf("new %02d", i)) })
	page.Wait("all frames", hasText(".tail-list", "new 00")+" && "+hasText(".tail-list", "new 59"), mainText)
}

func TestStaleData_FrozenServerShowsAsOffline(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	s.publish(textFrame("c", "s", "before"))
	page := s.openConsole(browsertest.Start(t), testStreamRoute)
	current := hasText(".state", "ready") + " && " + hasText(".tail-state", "Live.") + " && !document.querySelector('.age')"
	page.Wait("current data", current+" && "+hasText(".members", "No subscriber")+" && "+statValue("Backlog")+" === '1'")
	require.NoError(t, s.process.Signal(syscall.SIGSTOP))
	page.Wait("the offline state", hasText(".state", "offline"))
	for _, panel := range []string{".stream-head", ".members", "[aria-label=Charts]"} {
		page.Wait("the age in "+panel, hasText(panel+" .age", "s ago"), mainText)
	}
	page.Wait("the tail's state", hasText(".tail-state", "Not live"))
	require.NoError(t, s.process.Signal(syscall.SIGCONT))
	page.Wait("current data", current, mainText)
}

func TestStaleData_TasksKeepRefreshing(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	databaseProxy := pgtest.Proxy(t, database)
	s := serve(t, databaseProxy.URL(database))
	s.addDeadTask("email", "receipts", "a", "failed")
	proxy := s.startProxy()
	held := proxy.hold("/v1/task-groups")
	page := browsertest.Start(t).Open(proxy.url + "/console/#/tasks")
	page.Allow("503")
	held.await()
	time.Sleep(1500 * time.Millisecond) // a deliberate stall
	held.release(0)
	page.Wait("the first count", cellText("receipts", "Dead")+" === '1'")
	s.addDeadTask("email", "receipts", "b", "failed")
	page.Wait("a refresh after the slow response", cellText("receipts", "Dead")+" === '2'")

	databaseProxy.Refuse()
	databaseProxy.Cut()
	page.Wait("the error and the age", hasText(deadTasks, "Could not")+" && "+hasText(deadTasks+" .age", "s ago"), mainText)
	databaseProxy.Restore()
	page.Wait("recovery", "!document.querySelector('main .age, main .notice')", mainText)
}

func TestSignIn_DataGoesWithItsToken(t *testing.T) {
	t.Parallel()
	s, issuer := serveWithJWKS(t)
	s.publish(textFrame("c", "s", "secret payload"))
	s.addDeadTask("email", "secret group", "a", "failed")
	s.publish(textFrame("secret channel", "", "x"))
	page := s.openConsole(browsertest.Start(t), testStreamRoute)
	page.Allow("401")
	const noSecret = "!/secret (payload|group|channel)/.test(document.body.textContent)"
	for _, route := range []string{testStreamRoute, "#/tasks", "#/streams"} {
		page.Navigate(s.url + "/console/" + route)
		signIn(page, issuer.sign(time.Hour))
		page.Wait("the data of "+route, "!"+noSecret)
		page.Run(`[...document.querySelectorAll("header button")].find((b) => b.innerText === "Sign out").click()`)
		page.Wait("the dialog", hasText("dialog", "requires a token"))
		require.True(t, browsertest.Eval[bool](page, noSecret), route)
	}

	page.Navigate(s.url + "/console/" + testStreamRoute)
	signIn(page, issuer.sign(time.Hour))
	page.Wait("the payload", "!"+noSecret)
	// The token expires while the server cannot say so.
	require.NoError(t, s.process.Signal(syscall.SIGSTOP))
	page.Wait("the offline state", hasText(".state", "offline"))
	page.Run("realNow = Date.now; Date.now = () => realNow() + 3_600_000; 0")
	page.Wait("the expiry", hasText("dialog", "The token expired on")+" && "+noSecret)
}

func TestSignIn_SaysWhyATokenIsRefused(t *testing.T) {
	t.Parallel()
	s, issuer := serveWithJWKS(t)
	s.publish(textFrame("c", "s", "secret payload"))
	page := s.openConsole(browsertest.Start(t), testStreamRoute)
	page.Allow("401")
	for token, reason := range map[string]string{
		issuer.sign(-time.Hour):      "The token expired on",
		newIssuer(t).sign(time.Hour): "refused the token: invalid token",
		"“token”":                    "This is not a token",
	} {
		signIn(page, token)
		page.Wait("the reason", hasText("dialog [role=alert]", reason), "document.querySelector('dialog')?.innerText")
	}

	signIn(page, issuer.sign(time.Hour))
	page.Wait("the payload", hasText(".tail-list", "secret payload"))
	_, err := s.streams.Revoke(t.Context(), &fanfarev1.RevokeRequest{Subject: operator})
	require.NoError(t, err)
	page.Wait("the revocation", hasText("dialog [role=alert]", "revoked")+" && !"+hasText("main", "secret payload"))
}

func TestStreamList_SearchAndSortCoverAllStreams(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	for _, channel := range []string{"a", "b"} {
		s.publishN(600, func(i int) clientlib.FrameInput { return textFrame(channel, fmt.Sprintf("idle-%03d", i), "x") })
	}
	page := s.openConsole(browsertest.Start(t), "#/streams")
	search := func(text string) {
		fill(page, "#search", text)
		page.Press(kb.Enter)
	}
	search("4742")
	page.Wait("no match", hasText("[aria-labelledby=streams-title]", "No match"))
	s.publish(textFrame("orders", "4742", "x"))
	search("4742")
	page.Wait("the new stream", cellText("4742", "Head")+" === '1'")
	search("orders/4742")
	page.Wait("the stream by its full name", hasText(".filter-summary", "orders/4742")+" && "+cellText("4742", "Head")+" === '1'")

	page.Navigate(s.url + "/console/#/streams")
	sortBy := func(column string) {
		page.Wait("the list", hasText(".streams tbody", "idle"))
		page.Run(fmt.Sprintf("[...document.querySelectorAll('.sort')].find((b) => b.innerText.startsWith(%s)).click()", quoteJS(column)))
	}
	sortBy("Frames/s")
	testenv.Eventually(t, "the busiest stream to come first", func() bool {
		time.Sleep(100 * time.Millisecond) // pace the traffic
		s.publishN(5, func(int) clientlib.FrameInput { return textFrame("orders", "4742", "x") })
		s.publish(textFrame("a", "updated last", "x"))
		return browsertest.Eval[bool](page, "Boolean("+hasText(".streams tbody tr", "4742")+" && "+cellText("4742", "Frames/s")+" > 0)")
	})
	page.Wait("the limit", hasText(".filter-summary", "1,000 streams"))
	page.Click(".pages button:last-child")
	page.Wait("the second page", hasText(".pages", "Page 2")+" && !"+hasText(".streams", "4742"))
	s.subscribe(clientlib.Stream{Channel: "b", Scope: "idle-599"}, 2)
	sortBy("Subscribers")
	page.Wait("the stream with subscribers", hasText(".streams tbody tr", "idle-599"))
}

func TestTail_LoadsOlderFrames(t *testing.T) {
	t.Parallel()
	// Each start gives the frames of the SQLite store another epoch, as a restart of PostgreSQL does.
	store := "sqlite:" + filepath.Join(t.TempDir(), "fanfare.db")
	var s *server
	for run := range 2 {
		if s != nil {
			s.process.Kill()
		}
		s = serve(t, store, "--backlog", "220")
		s.publishN(120, func(i int) clientlib.FrameInput { return textFrame("c", "s", fmt.Sprint("frame ", run*120+i+1)) })
	}
	page := s.openConsole(browsertest.Start(t), testStreamRoute)
	const shown = `[...document.querySelectorAll(".tail-preview")].map((e) => Number(e.textContent.split(" ")[1]))`
	showsFrames := func(n int) string {
		return fmt.Sprintf("%s.length === %d && %[1]s.every((n, i) => n === 240 - i)", shown, n)
	}
	page.Wait("the newest frames", showsFrames(50), shown)
	require.NotContains(t, page.Text(".tail"), "trimmed")
	page.Wait("the number of older frames", hasText(".tail", "170 older frames"))
	page.Click(".tail-older button")
	page.Wait("older frames", showsFrames(150), shown)
	page.Wait("the list to scroll to them", `document.querySelector(".tail-list").scrollTop > 0`)
	page.Click(".tail-older button")
	page.Wait("all frames", showsFrames(220)+" && "+hasText(".tail-older", "were trimmed"), shown)
	require.Regexp(t, `^\d+ \w+ 2\d{3}\D+\d\d:\d\d:\d\d`, page.Text(".tail-list > li:last-child time"))
}

func TestOutbox_PagesDeadLetters(t *testing.T) {
	t.Parallel()
	database := pgtest.NewDatabase(t)
	s := serve(t, database)
	pgtest.Exec(t, pgtest.Dial(t, database), `create table t (s text);
		create trigger t after insert on t for each row execute function fanfare.send_row('c', 's');
		insert into t select repeat('x', 300) from generate_series(1, 26)`)
	page := s.openConsole(browsertest.Start(t), "#/health")
	page.Wait("the first page", hasText(".dead-tasks li", "Dead letter 26"))
	page.Click(".pages button:last-child")
	page.Wait("the oldest letter and its command", hasText(".dead-tasks li", "Dead letter 1 ")+" && "+hasText(".dead-tasks li", "id = 1;"))
}

// onScreen returns a JavaScript condition that is true if an element with the text is in the viewport.
func onScreen(selector, text string) string {
	return fmt.Sprintf(`[...document.querySelectorAll(%s)].some((e) => {
		const { top, bottom } = e.getBoundingClientRect();
		return e.innerText.includes(%s) && top >= document.querySelector("header").offsetHeight && bottom <= innerHeight;
	})`, quoteJS(selector), quoteJS(text))
}

func TestFeedback_FailedRequeueIsOnScreen(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	var last int64
	for range 15 {
		last = s.addDeadTask("email", "receipts", "a", "failed")
	}
	proxy := s.startProxy()
	page := browsertest.Start(t).Open(proxy.url + "/console/#/tasks")
	page.Allow("403|502")
	page.Wait("all lists", "document.querySelector('.groups') && "+hasText("main", "No retrying tasks"))
	for i, c := range []struct {
		status int
		want   string
	}{{http.StatusForbidden, "Could not requeue"}, {http.StatusBadGateway, "may or may not have taken effect"}} {
		held := proxy.hold("/v1/tasks/requeue")
		page.ClickAt(page.Center(requeueButton(last)), time.Now().Add(time.Duration(i+1)*time.Second))
		held.await()
		held.release(c.status)
		page.Wait("the error", onScreen("[role=alert]", c.want), mainText)
	}
}

func TestFeedback_PublishesOnlyTheFileThatIsShown(t *testing.T) {
	t.Parallel()
	s := serve(t, memoryStore)
	page := s.openConsole(browsertest.Start(t), "#/publish?channel=c&scope=s")
	page.SetViewport(390, 500, false)
	page.Click(".choices label:last-child")
	page.Wait("the file input", `document.querySelector("[type=file]")`)
	page.Run(chooseFileJS)
	page.Click(".choices label:first-child")
	page.Wait("the text input", `!document.querySelector("[type=file]")`)
	page.Click(".choices label:last-child")
	page.Wait("an empty file input", `document.querySelector("[type=file]")?.files.length === 0`)
	page.Type("[name=scope]", kb.Enter) // far above the outcome
	page.Wait("an outcome", `document.querySelector("form.publish .notice")`)
	require.True(t, browsertest.Eval[bool](page, onScreen("[role=alert]", "choose a file first")), page.Text("form.publish .notice"))
}

func TestFeedback_CopiedCommandsWork(t *testing.T) {
	t.Parallel()
	s, issuer := serveWithJWKS(t)
	token := issuer.sign(time.Hour)
	page := s.openConsole(browsertest.Start(t), "#/tasks")
	page.Allow("401")
	signIn(page, token)
	command := func(label string) *exec.Cmd {
		text := page.Text(fmt.Sprintf("pre[aria-label*=%q]", label))
		// A command without this port would reach whatever listens on the default one.
		require.Contains(t, text, strings.TrimPrefix(s.url, "http://"))
		cmd := exec.Command("sh", "-c", "exec "+text)
		cmd.Env = []string{"FANFARE_TOKEN=" + token, "PATH=" + filepath.Dir(testenv.Build(t, "cmd/fanfare")) + ":" + os.Getenv("PATH")}
		return cmd
	}
	commands := []*exec.Cmd{command("Enqueue")}
	page.Navigate(s.url + "/console/#/streams")
	commands = append(commands, command("Publish with the CLI"), command("Publish with curl"))
	subscribers := []*servicetest.Process{servicetest.Launch(t, command("Subscribe with the CLI")), servicetest.Launch(t, command("Subscribe with curl"))}
	for _, cmd := range commands {
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s: %s", cmd, output)
	}
	for _, subscriber := range subscribers {
		_, err := subscriber.AwaitOutput(t.Context(), `(?s)hello, world.*hello, world`)
		require.NoError(t, err)
	}
}
