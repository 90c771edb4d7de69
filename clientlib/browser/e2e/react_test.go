//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestReact(t *testing.T) {
	p := buildProject(t)
	// This test runs alone, because a replaced connection has only a moment to deliver its last frames.
	t.Run("Continuity", func(t *testing.T) { testContinuity(t, newHelpDesk(t, p)) })
	t.Run("TypeCheck", func(t *testing.T) {
		t.Parallel()
		p.run(t, "../node_modules/.bin/tsc")
	})
	t.Run("ServerRendering", func(t *testing.T) {
		t.Parallel()
		html := p.run(t, "node", "server/server.js")
		require.Regexp(t, `^<input [^>]*><nav><p>Loading…</p></nav><p id="viewers">.*<ul></ul>.*<p id="typing"></p>$`, html)
	})
	for name, test := range map[string]func(*testing.T, *site){
		"Page":            testPage,
		"LateConnection":  testLateConnection,
		"Hooks":           testHooks,
		"TenTabs":         testTenTabs,
		"Revocation":      testRevocation,
		"ForbiddenStream": testForbiddenStream,
		"Tenants":         testTenants,
		"LiveRows":        testLiveRows,
		"Couriers":        testCouriers,
		"UnreadCounts":    testUnreadCounts,
		"MapCredentials":  testMapCredentials,
		"SilentLoss":      testSilentLoss,
		"LostAccess":      testLostAccess,
		"KeptAccess":      testKeptAccess,
		"BackdatedTokens": testBackdatedTokens,
		"StaleCauses":     testStaleCauses,
		"Convergence":     testConvergence,
		"TanStackQuery":   func(t *testing.T, s *site) { testRecipe(t, s, "showTanStack") },
		"SWR":             func(t *testing.T, s *site) { testRecipe(t, s, "showSWR") },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newHelpDesk(t, p))
		})
	}
	for name, test := range map[string]func(*testing.T, project){
		"README":          testREADME,
		"GettingStarted":  testGettingStarted,
		"Troubleshooting": testTroubleshooting,
		"SharedQuery":     testSharedQuery,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, p)
		})
	}
}

func testPage(t *testing.T, s *site) {
	ann, bo := s.open(browsertest.Start(t), "ann"), s.open(browsertest.Start(t), "bo")
	awaitTexts(t, ann, "button", "Printer", "Laptop")
	s.exec(`
		insert into tickets values (1234567890123456790, 'acme', 'Paper');
		update tickets set closed = true where id = 2`)
	awaitTexts(t, ann, "button", "Printer", "Paper")
	ann.Type("[type=search]", "Pr")
	awaitTexts(t, ann, "button", "Printer")
	awaitTexts(t, ann, "#viewers", "Viewing: ann, bo")
	s.awaitMetric("fanfare_sse_connections", 2)

	ann.Run(`void (window.typing = until(() => texts('#typing')[0] === 'Typing: bo'))`)
	bo.Type("form input", "hello\r")
	ann.Run(`typing`)
	awaitTexts(t, ann, "li", "bo: hello")
	awaitTexts(t, ann, "#typing", "")

	s.comment("1234567890123456790", "elsewhere")
	bo.Click(`button[value="1234567890123456790"]`)
	awaitTexts(t, bo, "li", ": elsewhere")
	awaitTexts(t, bo, "#viewers", "Viewing: bo")
	awaitTexts(t, ann, "#viewers", "Viewing: ann")

	s.exec(`truncate tickets`)
	awaitTexts(t, ann, "button")
}

// The list loads even if the subscription is late. A click would miss if the list then moved.
func testLateConnection(t *testing.T, s *site) {
	s.locked(func() { s.renewalStatus = http.StatusServiceUnavailable })
	page := browsertest.Start(t).OpenBlank()
	page.Allow(`status of 503`)
	page.Navigate(s.url + "/?user=ann")
	awaitTexts(t, page, "nav i", "Reconnecting; this list may be out of date")
	before := page.Center(`button[value="1"]`)
	s.locked(func() { s.renewalStatus = 0 })
	awaitTexts(t, page, "nav > *", "Printer", "Laptop")
	require.Equal(t, before, page.Center(`button[value="1"]`))
}

func testTenants(t *testing.T, s *site) {
	for _, id := range []string{"acme/x", "acme*", "*", ""} {
		_, err := s.project.signToken("eve", id)
		require.EqualError(t, err, "invalid ID", "tenant %q", id)
	}
	eve := browsertest.Start(t).Open(s.url + "/?user=eve&tenant=globex")
	eve.Allow(`status of 403`)
	awaitTexts(t, eve, "button", "Phone")
	s.exec(`update tickets set tenant_id = case id when 3 then 'acme' else 'globex' end where id in (2, 3)`)
	awaitTexts(t, eve, "button", "Laptop")
	for _, stream := range []string{`{channel: 'tickets', scope: 'acme'}`, `{channel: 'comments', scope: 'acme/1'}`, `{channel: 'comments', scope: 'globex2/1'}`} {
		require.Equal(t, "PERMISSION_DENIED", browsertest.Eval[string](eve,
			`new Promise((resolve) => client.subscribe(`+stream+`, {onsubscribed: () => resolve('allowed'), onerror: (error) => resolve(error.reason)}))`), stream)
	}
}

func testLiveRows(t *testing.T, s *site) {
	// Each pair of IDs would round to one number. The first pair is in the snapshot.
	s.exec(`insert into tickets values (1234567890123456789, 'acme', 'Big'), (1234567890123456790, 'acme', 'Bigger')`)
	s.allowAll()
	page := s.open(browsertest.Start(t), "ann")
	s.showRows(page)
	awaitTexts(t, page, "output", "Big,Bigger,Laptop,Printer")
	s.exec(`
		insert into tickets values (1234567890123456791, 'acme', 'Huge'), (1234567890123456792, 'acme', 'Huger');
		update tickets set title = 'Renamed' where id = 1234567890123456790;
		delete from tickets where id in (2, 1234567890123456791)`)
	awaitTexts(t, page, "output", "Big,Huger,Printer,Renamed")
	s.exec(`truncate tickets`)
	awaitTexts(t, page, "output", "")
}

// testHooks covers the rules and options that the guide's page does not show.
func testHooks(t *testing.T, s *site) {
	page := s.open(browsertest.Start(t), "ann")
	await := func(condition string) {
		t.Helper()
		page.Wait("a render", fmt.Sprintf(`((r) => %s)(renders.at(-1))`, condition), "renders.slice(-5)")
	}
	eval := func(expression string) string {
		return browsertest.Eval[string](page, "JSON.stringify("+expression+")")
	}
	page.Run(`window.show = (scope, props) => render({stream: {channel: 'comments', scope: 'acme/' + scope}, join: 'here', options: {limit: 2}, ...props})`)

	page.Run(`render({stream: null})`)
	await(`r.status === 'idle' && !r.loading`)
	require.JSONEq(t, `{"subscribe": 0, "liveRows": 0, "presence": 0}`, eval("calls"))

	for _, text := range []string{"a1", "a2", "a3"} {
		s.comment("a", text)
	}
	page.Run(`show('a')`)
	await(`r.frames === 'a2,a3' && r.members === 'ann:here' && r.rows === 'acme/a' && r.status === 'open' && !r.loading`)

	// New objects, callbacks and info start no subscription, and the newest callback is used.
	calls := eval("calls")
	page.Run(`show('a', {label: 'new', join: 'away'})`)
	s.comment("a", "a4")
	await(`r.frames === 'a3,a4' && r.members === 'ann:away'`)
	require.Equal(t, calls, eval("calls"))
	require.JSONEq(t, `"new"`, eval("received.at(-1).label"))

	// Activity stops the effects but keeps the state, so the subscription must resume.
	page.Run(`show('a', {hidden: true})`)
	s.comment("a", "a5")
	page.Run(`show('a')`)
	await(`r.frames === 'a4,a5' && r.members === 'ann:here'`)
	require.JSONEq(t, `["a1", "a2", "a3", "a4", "a5"]`, eval("received.map((frame) => frame.text)"))

	// The first render after each change is empty, even on a return to an earlier stream.
	s.comment("b", "b1")
	for _, step := range []struct{ scope, frames string }{{"b", "b1"}, {"a", "a4,a5"}} {
		page.Run(fmt.Sprintf(`renders.length = 0; show(%q)`, step.scope))
		require.JSONEq(t, fmt.Sprintf(`{"scope": "acme/%s", "frames": "", "members": "", "rows": "", "loading": true, "status": "connecting"}`, step.scope), eval("renders[0]"))
		await(fmt.Sprintf(`r.frames === %q && r.rows === 'acme/%s' && r.members`, step.frames, step.scope))
	}

	page.Run(`show('b', {options: {after: '1-1'}})`)
	await(`r.gap === 'EPOCH_CHANGED' && r.frames === 'b1'`)
	s.exec(`select fanfare.close_stream('comments', 'acme/b')`)
	await(`r.closed?.sealed === false && r.status === 'ended'`)

	page.Run(`render({stream: {channel: 'secrets'}})`)
	await(`r.error === 'PERMISSION_DENIED' && r.status === 'ended' && !r.loading`)
}

// testTenTabs minimizes and restores real windows. They share a profile, and therefore the
// browser's limit of six connections to the server.
func testTenTabs(t *testing.T, s *site) {
	browser := browsertest.Start(t)
	var tabs []*browsertest.Page
	var comments []string
	publish := func(tab *browsertest.Page) {
		text := strconv.Itoa(len(comments))
		tab.Run(fmt.Sprintf(`client.publish({channel: 'comments', scope: 'acme/1', payload: %q})`, text))
		comments = append(comments, "ann: "+text)
	}
	// The first tab stays visible, and the others take turns.
	for i := range 10 {
		tab := s.open(browser, "ann")
		publish(tab)
		awaitTexts(t, tab, "li", comments...)
		if tabs = append(tabs, tab); i > 0 {
			tab.Hide()
		}
	}
	s.awaitMetric("fanfare_sse_connections", 1)

	var delays []int
	for i, tab := range tabs[1:] {
		title := fmt.Sprint("Printer ", i)
		s.exec(`update tickets set title = $1 where id = 1`, title)
		publish(tab)
		awaitTexts(t, tabs[0], "button", title, "Laptop")
		tab.Run(fmt.Sprintf(`
			addEventListener('visibilitychange', (event) => (window.shown = event.timeStamp), {once: true, capture: true});
			void (window.current = until(() => texts('button').includes(%q) && texts('li').length === %d).then(() => performance.now()))`,
			title, len(comments)))
		tab.Show()
		delays = append(delays, browsertest.Eval[int](tab, `current.then((time) => Math.round(time - shown))`))
		publish(tab)
		awaitTexts(t, tab, "li", comments...)
		tab.Hide()
	}
	t.Logf("milliseconds from visible to current: %v", delays)
	awaitTexts(t, tabs[0], "li", comments...)
	s.awaitMetric("fanfare_sse_connections", 1)
}

// testContinuity navigates between two tickets while numbered frames are published to their
// comments, and to a third stream that stays subscribed.
func testContinuity(t *testing.T, s *site) {
	s.allowAll()
	page := browsertest.Start(t).OpenBlank()
	page.Navigate(s.url + "/?user=ann")
	awaitTexts(t, page, "button", "Printer", "Laptop")
	// Short tokens would expire whenever the page lags. These last an hour, but their renewal,
	// which is the only long timer, fires at each even second.
	page.Run(`window.renewalDelays = []; window.hastened = true; {
		const original = setTimeout;
		window.setTimeout = (callback, delay, ...args) => {
			if (hastened && delay > 600_000) {
				renewalDelays.push(delay);
				delay = 2000 - Date.now() % 2000;
			}
			return original(callback, delay, ...args);
		};
	}`)
	s.showRows(page)
	awaitTexts(t, page, "output", "Laptop,Printer")
	var snapshots int
	s.locked(func() { snapshots = s.snapshots })
	// The hooks hide ephemeral gaps, which tell a reported loss from a silent one.
	page.Run(`window.gaps = []; void client.subscribe({channel: 'comments', scope: 'acme/steady'}, {from: 'live', onframe() {}, ongap: (gap) => gaps.push(gap.requested)})`)
	page.Run(`render({stream: {channel: 'comments', scope: 'acme/steady'}, options: {from: 'live', limit: 0}})`)
	page.Wait("the subscription", `!renders.at(-1).loading`)
	// Every version of the page must show consecutive comments of the selected ticket.
	page.Run(`window.wrong = []; void until(() => {
		const ticket = texts('h1')[0]?.split(' ')[1], comments = texts('li'), first = Number(comments[0]?.split('/')[1]);
		if (comments.some((text, i) => text !== ': ' + ticket + '/' + (first + i))) wrong.push({ticket, comments});
	})`)

	var published atomic.Int64
	var wg sync.WaitGroup
	done := make(chan struct{})
	stop := sync.OnceFunc(func() { close(done); wg.Wait() })
	defer stop()
	wg.Go(func() {
		for tick := time.Tick(50 * time.Millisecond); ; {
			select {
			case <-done:
				return
			case <-tick:
			}
			_, err := s.db.Exec(t.Context(), `
				with renamed as (update tickets set title = $1 where id = 1)
				select fanfare.publish('comments', 'acme/1', '1/' || $1), fanfare.publish('comments', 'acme/2', '2/' || $1),
				       fanfare.publish('comments', 'acme/steady', $1), fanfare.publish_ephemeral('comments', 'acme/steady', $1)`,
				fmt.Sprint(published.Load()+1))
			if !assert.NoError(t, err) {
				return
			}
			published.Add(1)
		}
	})
	received := func(ephemeral bool) []int64 {
		return browsertest.Eval[[]int64](page, fmt.Sprintf(`received.filter((f) => f.ephemeral === %t).map((f) => Number(f.text))`, ephemeral))
	}
	// awaitNext returns the number of a durable frame that was published after the call and has arrived.
	awaitNext := func() int64 {
		n := published.Load() + 2
		page.Wait("a new frame", fmt.Sprintf(`received.some((f) => !f.ephemeral && f.text === '%d')`, n), "received.slice(-3)", "renders.at(-1)")
		return n
	}

	peak := 0
	for i := range 100 {
		// Most visits end early, so that the streams also change while a connection is being replaced.
		patience := 10 * (i % 5)
		if i%5 == 4 || testenv.Long() {
			patience = int(testenv.Timeout.Milliseconds())
		}
		page.Run(fmt.Sprintf(`Promise.race([visit('%d'), new Promise((resolve) => setTimeout(resolve, %d))])`, 1+i%2, patience))
		peak = max(peak, s.metric("fanfare_sse_connections"))
	}
	// Besides a connection and its replacement, the server counts those whose end it has not
	// noticed yet. A leak would reach the browser's limit of six.
	require.LessOrEqual(t, peak, 4, "open connections")
	for n := 1; n <= 6; n++ {
		testenv.Eventually(t, fmt.Sprintf("renewal %d", n), func() bool { return s.tokenRequests() > n })
	}
	page.Run(`hastened = false`)
	require.Less(t, browsertest.Eval[float64](page, `Math.max(...renewalDelays)`), float64((45 * time.Minute).Milliseconds()), "a renewal is due well before the expiry")
	// Ephemeral frames may repeat while two connections overlap, and are lost in a restart.
	last := awaitNext() - 1
	ephemeral := slices.Compact(slices.Sorted(slices.Values(received(true))))
	require.Equal(t, oneTo(last), slices.DeleteFunc(ephemeral, func(n int64) bool { return n > last }),
		"ephemeral frames; gaps were reported after %v", browsertest.Eval[[]string](page, "gaps"))

	s.awaitMetric("fanfare_sse_connections", 1)
	page.Allow(`net::ERR_`)
	s.restart()
	awaitNext()
	stop()
	last = published.Load()
	page.Wait("the last frames", fmt.Sprintf(
		`received.some((f) => !f.ephemeral && f.text === '%[1]d') && texts('li').at(-1) === ': 2/%[1]d' && texts('button').includes('%[1]d') && texts('output')[0] === '%[1]d,Laptop'`, last))
	require.Equal(t, oneTo(last), received(false), "durable frames")
	require.Empty(t, browsertest.Eval[[]any](page, "wrong"))
	require.Empty(t, browsertest.Eval[[]any](page, "renders.filter((r) => r.gap || r.error)"))
	s.locked(func() { assert.Equal(t, snapshots, s.snapshots, "live rows need no reload") })
	s.awaitMetric("fanfare_sse_connections", 1)
	t.Logf("%d frames of each kind, %d tokens, at most %d connections", last, s.tokenRequests(), peak)
}

func oneTo(last int64) (numbers []int64) {
	for n := range last {
		numbers = append(numbers, n+1)
	}
	return numbers
}

func testRevocation(t *testing.T, s *site) {
	page := s.open(browsertest.Start(t), "ann")
	page.Allow(`status of 401`)
	// The guide's onerror callback goes to the login page. Count that instead of leaving.
	page.Run(`window.logins = 0; navigation.addEventListener('navigate', (event) => { logins++; event.preventDefault(); })`)
	require.Equal(t, 1, s.tokenRequests())

	s.exec(`select fanfare.revoke('ann')`)
	s.awaitMetric("fanfare_revoked_subjects", 1)
	s.awaitMetric("fanfare_sse_connections", 0)
	s.comment("1", "while revoked")
	s.exec(`delete from tickets where id = 2`)
	awaitTexts(t, page, "li", ": while revoked")
	awaitTexts(t, page, "button", "Printer")
	page.Type("form input", "back\r")
	awaitTexts(t, page, "li", ": while revoked", "ann: back")
	require.Equal(t, 2, s.tokenRequests())
	require.Zero(t, browsertest.Eval[int](page, "logins"))

	s.locked(func() { s.loggedOut = true })
	s.exec(`select fanfare.revoke('ann')`)
	page.Wait("the list and the comments to fail", `texts('[role=alert]').length === 2`, "document.body.innerText")
	// Nothing that normally causes a request may wake a stopped client.
	page.Hide()
	page.Show()
	page.Run(`dispatchEvent(new Event('online')); render({stream: {channel: 'comments', scope: 'acme/2'}})`)
	page.Wait("a new subscription to fail", `renders.at(-1).status === 'ended' && renders.at(-1).error !== undefined`, "renders")
	require.True(t, browsertest.Eval[bool](page, `client.publish({channel: 'comments', scope: 'acme/1'}).then(() => false, () => true)`))
	require.Equal(t, 1, browsertest.Eval[int](page, "logins"))
	require.Equal(t, 3, s.tokenRequests())
	s.awaitMetric("fanfare_sse_connections", 0)
}

func testForbiddenStream(t *testing.T, s *site) {
	s.locked(func() {
		s.subscribe = []auth.Permission{{Channel: "tickets", Scope: "acme"}, {Channel: "typing", Scope: "acme/*"}, {Channel: "comments", Scope: "acme/2"}}
	})
	page := s.open(browsertest.Start(t), "ann")
	page.Wait("the error", `texts('main [role=alert]').length === 1`, "document.body.innerText")

	s.exec(`delete from tickets where id = 1`)
	awaitTexts(t, page, "nav > *", "Laptop")
	page.Run(`Promise.all([until(() => texts('#typing')[0] === 'Typing: ann'), client.publish({channel: 'typing', scope: 'acme/1', ephemeral: true})])`)

	s.comment("2", "allowed")
	page.Run(`visit('2')`)
	awaitTexts(t, page, "[role=alert]")
	require.Equal(t, 2, s.tokenRequests(), "the forbidden stream is tried with one new token")
}
