//go:build e2e && compat

package e2e

import (
	"encoding/json"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// webGuideTools returns the directory that holds Django, htmx and Vue.
func webGuideTools(t *testing.T) string {
	t.Helper()
	tools := os.Getenv("FANFARE_TEST_COMPAT_PACKAGES")
	require.NotEmpty(t, tools, `FANFARE_TEST_COMPAT_PACKAGES is not set; run "make test-web-guides"`)
	return tools
}

// vueSite is the backend that the Vue guide describes. The tenant acme has the ticket
// "Printer", and globex has "Phone".
type vueSite struct {
	*site
	page *browsertest.Page
	// A write takes a value from commit before it starts, and from reply before it responds.
	// If the first value is false, the write fails.
	commit, reply chan bool
	failReads     atomic.Bool
	failedReads   atomic.Int32
}

func TestVue(t *testing.T) {
	p := newProject(t, webGuideTools(t), "testdata/vue", "docs/guides/vue.md")
	p.run(t, "node", "build.js")
	for name, test := range map[string]func(*testing.T, *vueSite){
		"Composable":                testComposable,
		"Optimistic/ResponseFirst":  testOptimisticResponseFirst,
		"Optimistic/SignalFirst":    testOptimisticSignalFirst,
		"Optimistic/RefetchFails":   testOptimisticRefetchFails,
		"Optimistic/WriteIsRefused": testOptimisticWriteIsRefused,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newVueSite(t, p))
		})
	}
}

func newVueSite(t *testing.T, p project) *vueSite {
	t.Helper()
	s := &vueSite{site: newSite(t, p), commit: make(chan bool, 1), reply: make(chan bool, 1)}
	s.mux.HandleFunc("GET /api/fanfare-token", s.issueToken)
	s.mux.HandleFunc("GET /api/tickets", s.listTickets)
	s.mux.HandleFunc("POST /api/tickets", s.addTicket)
	s.serve("--store", s.database, "--http-allowed-origin", s.url, "--jwt-secret-file", filepath.Join(p.dir, "secret"))
	s.exec(p.read(t, "schema.sql"))
	s.insert("acme", "Printer")
	s.insert("globex", "Phone")
	s.page = browsertest.Start(t).Open(s.url + "/?user=ann")
	return s
}

func (s *vueSite) insert(tenant, title string) {
	s.t.Helper()
	s.exec(`insert into tickets values (gen_random_uuid(), $1, $2)`, tenant, title)
}

func (s *vueSite) issueToken(w http.ResponseWriter, _ *http.Request) {
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, jwt.MapClaims{
		"exp":     time.Now().Add(time.Hour).Unix(),
		"fanfare": map[string]any{"subscribe": []auth.Permission{{Channel: "tickets", Scope: "*"}}},
	}).SignedString([]byte(secret))
	assert.NoError(s.t, err)
	_, _ = io.WriteString(w, token)
}

func (s *vueSite) listTickets(w http.ResponseWriter, r *http.Request) {
	if s.failReads.Load() {
		s.failedReads.Add(1)
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	_, tenant := session(r)
	query := asJSON(`select id, title from tickets where tenant_id = $1 and strpos(title, $2) > 0`)
	s.respond(w, r, query, tenant, r.FormValue("search"))
}

func (s *vueSite) addTicket(w http.ResponseWriter, r *http.Request) {
	var ticket struct{ ID, Title string }
	assert.NoError(s.t, json.NewDecoder(r.Body).Decode(&ticket))
	if !s.receive(s.commit) {
		w.WriteHeader(http.StatusForbidden)
		return
	}
	_, tenant := session(r)
	_, err := s.db.Exec(r.Context(), `insert into tickets values ($1, $2, $3)`, ticket.ID, tenant, ticket.Title)
	assert.NoError(s.t, err)
	s.receive(s.reply)
	w.WriteHeader(http.StatusNoContent)
}

// receive returns the next value of a channel, or false when the test ends.
func (s *vueSite) receive(values <-chan bool) bool {
	select {
	case value := <-values:
		return value
	case <-s.t.Context().Done():
		return false
	}
}

func testComposable(t *testing.T, s *vueSite) {
	s.page.Run(`show({ component: 'TicketList' })`)
	awaitTexts(t, s.page, "li", "Printer")
	s.awaitMetric("fanfare_sse_connections", 1)
	s.insert("globex", "Payroll")
	s.insert("acme", "Laptop")
	awaitTexts(t, s.page, "li", "Printer", "Laptop")

	s.page.Type("input", "P")
	awaitTexts(t, s.page, "li", "Printer")
	s.insert("acme", "Mouse")
	s.insert("acme", "Paper")
	awaitTexts(t, s.page, "li", "Printer", "Paper")

	s.page.Allow("status of 503")
	s.failReads.Store(true)
	s.page.Type("input", "r")
	require.Contains(t, s.page.Text("[role=alert]"), "503")
	awaitTexts(t, s.page, "li") // the rows of the earlier search must not stay
	s.failReads.Store(false)
	awaitTexts(t, s.page, "li", "Printer")
	s.page.Type("input", "\b")
	awaitTexts(t, s.page, "li", "Printer", "Paper")

	s.page.Run(`document.cookie = 'session=ann@globex'`)
	require.Empty(t, browsertest.Eval[string](s.page, `show({ tenant: 'globex' })`), "the old tenant's rows are cleared at once")
	awaitTexts(t, s.page, "li", "Phone", "Payroll")
	s.insert("globex", "Parking")
	awaitTexts(t, s.page, "li", "Phone", "Payroll", "Parking")

	s.page.Run(`show({ component: undefined })`)
	s.awaitMetric("fanfare_sse_connections", 0)
}

// submit adds the ticket "Laptop" in the editor, and waits until it shows as pending.
func (s *vueSite) submit() {
	s.t.Helper()
	s.page.Run(`show({ component: 'TicketEditor' })`)
	awaitTexts(s.t, s.page, "li", "Printer")
	s.page.Type("input", "Laptop\r")
	awaitTexts(s.t, s.page, "li[aria-busy=true]", "Laptop")
}

// requireLists waits until no row is pending, and checks every list that the page has shown since it loaded.
func (s *vueSite) requireLists(want ...string) {
	s.t.Helper()
	awaitTexts(s.t, s.page, "li[aria-busy=true]")
	s.page.Wait("the last list", `lists.at(-1) === '`+want[len(want)-1]+`'`, "lists")
	require.Equal(s.t, want, browsertest.Eval[[]string](s.page, "lists.slice(1)"))
}

func testOptimisticResponseFirst(t *testing.T, s *vueSite) {
	// Without a signal, only the refetch can deliver the row.
	s.exec(`select fanfare.unstream_table('tickets')`)
	s.submit()
	s.commit <- true
	s.reply <- true
	s.requireLists("Printer", "Laptop,Printer")
}

func testOptimisticSignalFirst(t *testing.T, s *vueSite) {
	s.submit()
	s.commit <- true
	s.awaitRow("Laptop")
	s.insert("acme", "Marker")
	awaitTexts(t, s.page, "li", "Laptop", "Marker", "Printer")
	s.reply <- true
	s.requireLists("Printer", "Laptop,Printer", "Laptop,Marker,Printer")
}

func testOptimisticRefetchFails(t *testing.T, s *vueSite) {
	s.exec(`select fanfare.unstream_table('tickets')`)
	s.submit()
	s.awaitMetric("fanfare_sse_connections", 1)
	s.page.Allow("status of 503")
	s.failReads.Store(true)
	s.commit <- true
	s.reply <- true
	s.awaitRow("Laptop")
	before := s.failedReads.Load()
	testenv.Eventually(t, "the refetch has failed and been retried", func() bool { return s.failedReads.Load() >= before+2 })
	s.failReads.Store(false)
	s.requireLists("Printer", "Laptop,Printer")
}

func testOptimisticWriteIsRefused(t *testing.T, s *vueSite) {
	s.submit()
	s.page.Allow("status of 403")
	s.commit <- false
	require.Contains(t, s.page.Text("[role=alert]"), "403")
	s.requireLists("Printer", "Laptop,Printer", "Printer")
}

func (s *vueSite) awaitRow(title string) {
	s.t.Helper()
	testenv.Eventually(s.t, "the row is committed", func() bool {
		var exists bool
		require.NoError(s.t, s.db.QueryRow(s.t.Context(), `select exists (select from tickets where title = $1)`, title).Scan(&exists))
		return exists
	})
}
