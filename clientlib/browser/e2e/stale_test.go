//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

// hooksPage shows a subscription, a live query, live rows and a live map, each with one item.
type hooksPage struct {
	*browsertest.Page
	site *site
	// network carries the page's connections to Fanfare.
	network   *pgtest.ProxyServer
	listFails atomic.Bool
}

func openHooks(s *site) *hooksPage {
	s.t.Helper()
	p := &hooksPage{site: s, network: pgtest.Proxy(s.t, strings.TrimPrefix(s.fanfareURL, "http://"))}
	s.locked(func() {
		s.permissions = json.RawMessage(`{"subscribe": [{"channel": "*", "scope": "acme*"}]}`)
		s.replacements = []string{"http://127.0.0.1:7480", "http://" + p.network.Addr()}
	})
	s.exec(`delete from tickets where id = 2; select fanfare.stream_table('tickets', 'ticket_rows', '{tenant_id}', '{title}')`)
	s.comment("1", "first")
	s.mux.HandleFunc("GET /api/snapshot", func(w http.ResponseWriter, r *http.Request) {
		s.respond(w, r, `select fanfare.snapshot('ticket_rows', 'acme')::text`)
	})
	s.mux.HandleFunc("GET /api/list", func(w http.ResponseWriter, r *http.Request) {
		if p.listFails.Load() {
			w.WriteHeader(http.StatusInternalServerError)
			return
		}
		s.respond(w, r, asJSON(`select id from tickets where tenant_id = 'acme'`))
	})
	p.Page = browsertest.Start(s.t).Open(s.url + "/maps.html?user=ann")
	p.Allow(`status of (401|403|500)|net::ERR_`)
	// The guide's onerror callback goes to the login page. Count that instead of leaving.
	p.Run(`window.logins = 0; navigation.addEventListener('navigate', (event) => { logins++; event.preventDefault(); }); showHooks()`)
	p.await("open 1 ok")
	return p
}

// await waits until all four hooks show a state.
func (p *hooksPage) await(state string) {
	p.site.t.Helper()
	awaitTexts(p.site.t, p.Page, "output", slices.Repeat([]string{state}, 4)...)
}

// addItem gives each hook a second item.
func (p *hooksPage) addItem() {
	p.site.t.Helper()
	p.site.exec(`insert into tickets values (4, 'acme', 'Desk')`)
	p.site.comment("1", "second")
	p.site.comment("4", "first")
}

// revoke revokes the page's user, and waits until every hook has shown that.
func (p *hooksPage) revoke() {
	p.site.t.Helper()
	p.Run(fmt.Sprintf(`window.revoked = new Set();
		new MutationObserver(() => document.querySelectorAll('output').forEach((output) => output.textContent === %q && revoked.add(output)))
			.observe(document.body, { subtree: true, characterData: true, childList: true })`, "waiting 1 revoked"))
	start := time.Now()
	p.site.exec(`select fanfare.revoke('ann')`)
	p.Wait("the revocation", `revoked.size === 4`, "document.body.innerText")
	p.site.t.Logf("the page knew of the revocation after %v", time.Since(start).Round(time.Millisecond))
}

func testSilentLoss(t *testing.T, s *site) {
	page := openHooks(s)
	page.network.Blackhole(pgtest.BothWays)
	start := time.Now()
	page.Wait("the statuses", `!document.body.innerText.includes('open')`, "document.body.innerText")
	t.Logf("the statuses changed after %v", time.Since(start).Round(time.Millisecond))
	require.Less(t, time.Since(start), 40*time.Second, "the statuses must not wait for the idle timeout")
	page.addItem()
	page.network.Cut()
	page.network.Restore()
	page.await("open 2 ok")
	page.awaitReport(`cause=silent`)
}

func testLostAccess(t *testing.T, s *site) {
	page := openHooks(s)
	s.locked(func() { s.renewalStatus = http.StatusForbidden })
	page.revoke()
	page.await("ended 0 error")
	require.Equal(t, []int{1, 1}, browsertest.Eval[[]int](page.Page, `[errors.size, logins]`))
	require.Equal(t, 2, s.tokenRequests())
}

func testKeptAccess(t *testing.T, s *site) {
	page := openHooks(s)
	start := time.Now()
	page.revoke()
	page.addItem()
	page.await("open 2 ok")
	t.Logf("the page resumed after %v", time.Since(start).Round(time.Millisecond))
	require.Equal(t, 2, s.tokenRequests())
}

// Entra ID sets "iat" five minutes back. Ten seconds suffice to outlast the server's retry times.
func testBackdatedTokens(t *testing.T, s *site) {
	s.issuedAt = func() time.Time { return time.Now().Add(-10 * time.Second) }
	page := openHooks(s)
	page.revoke()
	page.addItem()
	page.await("open 2 ok")
	require.Zero(t, browsertest.Eval[int](page.Page, "logins"))
}

// awaitReport waits until the server's default log has the page's report of an interruption.
func (p *hooksPage) awaitReport(details string) {
	p.site.t.Helper()
	_, err := p.site.server.AwaitOutput(p.site.t.Context(), `subscription interrupted.*subject=ann.*`+details)
	require.NoError(p.site.t, err)
}

// testSilentLoss has the fourth cause.
func testStaleCauses(t *testing.T, s *site) {
	page := openHooks(s)
	require.NotContains(t, s.server.Log(), `msg="subscription`)
	page.network.Cut()
	page.awaitReport(`cause=closed`)
	page.await("open 1 ok")

	page.listFails.Store(true)
	page.addItem()
	page.awaitReport(`cause=fetch .*failed_fetches=2`)
	page.listFails.Store(false)
	page.await("open 2 ok")

	// A token expires while the endpoint is down.
	s.locked(func() { s.lifetime = 8 * time.Second })
	page.Reload()
	page.Run(`showHooks()`)
	page.await("open 2 ok")
	s.locked(func() { s.renewalStatus = http.StatusInternalServerError })
	page.Wait("the expiry", `!document.querySelector('output').textContent.startsWith('open')`)
	s.locked(func() { s.lifetime, s.renewalStatus = 0, 0 })
	page.awaitReport(`cause=token`)
	page.await("open 2 ok")

	// The troubleshooting page's search finds these causes.
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "replica.log"), []byte(s.server.Log()), 0o600))
	_, search, _ := strings.Cut(example(t, "docs/operations/troubleshooting.md", "grep"), "\n")
	cmd := exec.Command("sh", "-c", strings.ReplaceAll(search, "alice", "ann"))
	cmd.Dir = dir
	lines, err := cmd.Output()
	require.NoError(t, err)
	evidence := regexp.MustCompile(`(cause|reason)=\w+`).FindAllString(string(lines), -1)
	require.Subset(t, evidence, []string{"cause=closed", "cause=fetch", "cause=token", "reason=TOKEN_EXPIRED"}, "%s", lines)
}
