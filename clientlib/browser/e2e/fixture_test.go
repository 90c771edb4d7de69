//go:build e2e

// Package e2e runs the pages of README.md, docs/getting-started.md and the React, Vue and Django
// guides in Chromium, with the packed npm package and a server on PostgreSQL.
package e2e

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets TestMain use both browsertest.Run and pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

// project is a directory that holds the files of a guide.
type project struct {
	dir string
	// tokensURL serves the guide's tokens.
	tokensURL string
}

// example returns the first code block of a document that contains text.
func example(t *testing.T, document, text string) string {
	t.Helper()
	return testenv.ReadDoc(t, document).Block(t, "", text)
}

// newProject creates a project from a directory, a guide's files and the packed package. Other
// packages come from the directory tools.
func newProject(t *testing.T, tools, template, guide string) project {
	t.Helper()
	// The framework and the build tools resolve from the parent directory, so npm has nothing to fetch.
	parent := t.TempDir()
	require.NoError(t, os.Symlink(filepath.Join(tools, "node_modules"), filepath.Join(parent, "node_modules")))
	p := project{dir: filepath.Join(parent, "app")}
	require.NoError(t, os.CopyFS(p.dir, os.DirFS(template)))

	p.addGuide(t, guide)
	p.write(t, "secret", secret+"\n")
	tarball := p.run(t, "npm", "pack", "--silent", filepath.Join(testenv.Root(t), "clientlib/browser"))
	p.run(t, "npm", "install", "--offline", "--no-audit", "--no-fund", "./"+tarball)
	return p
}

func (p project) addGuide(t *testing.T, guide string) {
	t.Helper()
	for _, file := range testenv.ReadDoc(t, guide).Files("") {
		p.write(t, file.Name, file.Code)
	}
}

// buildProject builds the pages of the README and the guides to React and live maps.
func buildProject(t *testing.T) project {
	t.Helper()
	tools := os.Getenv("FANFARE_TEST_REACT")
	require.NotEmpty(t, tools, `FANFARE_TEST_REACT is not set; run "make test-react"`)
	p := newProject(t, tools, "testdata", "docs/guides/react.md")
	p.addGuide(t, mapGuide)
	p.write(t, "readme.jsx", example(t, "README.md", "useLiveQuery"))
	p.run(t, "node", "build.js")
	match, err := p.start(t, "node", "tokens.js").AwaitOutput(t.Context(), `listening on (\S+/)`)
	require.NoError(t, err)
	p.tokensURL = match[1]
	return p
}

func (p project) start(t *testing.T, name string, args ...string) *servicetest.Process {
	t.Helper()
	cmd := exec.Command(name, args...)
	cmd.Dir = p.dir
	return servicetest.Launch(t, cmd)
}

// run runs a command in the project and returns its output.
func (p project) run(t *testing.T, name string, args ...string) string {
	t.Helper()
	process := p.start(t, name, args...)
	require.NoError(t, process.AwaitExit(t.Context()))
	return strings.TrimSpace(process.Stdout.String())
}

func (p project) read(t *testing.T, name string) string {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(p.dir, name))
	require.NoError(t, err)
	return string(content)
}

func (p project) write(t *testing.T, name, content string) {
	t.Helper()
	path := filepath.Join(p.dir, name)
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o755))
	require.NoError(t, os.WriteFile(path, []byte(content), 0o644))
}

// signToken runs the guide's function of that name.
func (p project) signToken(user, tenant string) (string, error) {
	response, err := http.Get(p.tokensURL + "?" + url.Values{"user": {user}, "tenant": {tenant}}.Encode())
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return "", errors.New(string(body))
	}
	return string(body), err
}

const secret = "0123456789abcdef0123456789abcdef"

// site is a database, a Fanfare server, and a backend that serves the project's pages. Both
// servers use HTTP/1.1.
type site struct {
	t          *testing.T
	project    project
	database   string
	db         *pgxpool.Pool
	mux        *http.ServeMux
	url        string // the backend
	fanfareURL string
	flags      []string
	server     *servicetest.Process

	mu sync.Mutex
	// replacements are pairs of old and new text in the pages' files.
	replacements []string
	// If lifetime, permissions or subscribe is set, it replaces that part of the guide's tokens.
	lifetime    time.Duration
	permissions json.RawMessage
	subscribe   []auth.Permission
	// If issuedAt is set, it returns the claim "iat" of tokens that have permissions.
	issuedAt func() time.Time
	// If renewalStatus is set, the token endpoint fails with it.
	renewalStatus int
	loggedOut     bool
	// expiries has one entry for each token request, including the refused ones.
	expiries  []time.Time
	snapshots int
}

// newSite returns a site whose Fanfare server has not started.
func newSite(t *testing.T, p project) *site {
	t.Helper()
	s := &site{t: t, project: p, database: pgtest.NewDatabase(t), mux: http.NewServeMux(), fanfareURL: "http://" + testenv.FreeAddress(t)}
	var err error
	s.db, err = pgxpool.New(t.Context(), s.database)
	require.NoError(t, err)
	t.Cleanup(s.db.Close)

	s.mux.HandleFunc("GET /", s.serveFile)
	backend := httptest.NewServer(s.mux)
	t.Cleanup(backend.Close)
	s.url = backend.URL
	return s
}

// serve starts the Fanfare server.
func (s *site) serve(flags ...string) {
	s.t.Helper()
	s.flags = flags
	s.server, _ = servicetest.Serve(s.t, append([]string{"--http", strings.TrimPrefix(s.fanfareURL, "http://")}, flags...)...)
}

// serveFile serves the built project. A page's query parameters log the user in.
func (s *site) serveFile(w http.ResponseWriter, r *http.Request) {
	name := cmp.Or(strings.TrimPrefix(r.URL.Path, "/"), "index.html")
	content, err := os.ReadFile(filepath.Join(s.project.dir, "dist", name))
	if err != nil {
		http.NotFound(w, r)
		return
	}
	tenant := cmp.Or(r.FormValue("tenant"), "acme")
	if user := r.FormValue("user"); user != "" {
		http.SetCookie(w, &http.Cookie{Name: "session", Value: user + "@" + tenant})
	}
	w.Header().Set("Content-Type", mime.TypeByExtension(filepath.Ext(name)))
	replacements := []string{"http://127.0.0.1:7480", s.fanfareURL, `data-tenant="acme"`, `data-tenant="` + tenant + `"`}
	s.locked(func() { replacements = slices.Concat(s.replacements, replacements) })
	_, _ = strings.NewReplacer(replacements...).WriteString(w, string(content))
}

func session(r *http.Request) (user, tenant string) {
	if cookie, err := r.Cookie("session"); err == nil {
		user, tenant, _ = strings.Cut(cookie.Value, "@")
	}
	return user, tenant
}

// asJSON returns a query for the rows of another as a JSON array.
func asJSON(query string) string {
	return `select coalesce(json_agg(q), '[]') from (` + strings.TrimRight(query, ";\n") + `) q`
}

// respond answers with the single value that a query returns.
func (s *site) respond(w http.ResponseWriter, r *http.Request, query string, args ...any) {
	var body []byte
	if err := s.db.QueryRow(r.Context(), query, args...).Scan(&body); err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	_, _ = w.Write(body)
}

// newHelpDesk returns the site that the React guide describes. The tenant acme has the
// tickets 1 and 2, and globex has ticket 3.
func newHelpDesk(t *testing.T, p project) *site {
	t.Helper()
	s := newSite(t, p)
	tickets := asJSON(p.read(t, "tickets.sql"))
	s.mux.HandleFunc("GET /api/token", s.serveToken)
	s.mux.HandleFunc("GET /api/tickets", func(w http.ResponseWriter, r *http.Request) {
		_, tenant := session(r)
		s.respond(w, r, tickets, tenant, r.FormValue("search"))
	})
	s.serve("--store", s.database, "--http-allowed-origin", s.url, "--jwt-secret-file", filepath.Join(p.dir, "secret"),
		"--jwt-leeway", "1ms", "--drain-delay", "0", "--http-retry", "100ms", "--presence-grace", "200ms")
	s.exec(p.read(t, "schema.sql"))
	s.exec(`insert into tickets values (1, 'acme', 'Printer'), (2, 'acme', 'Laptop'), (3, 'globex', 'Phone')`)
	return s
}

// showRows shows acme's tickets as live rows, in an <output> element.
func (s *site) showRows(page *browsertest.Page) {
	s.t.Helper()
	s.exec(`select fanfare.stream_table('tickets', 'ticket_rows', '{tenant_id}', '{title}')`)
	s.mux.HandleFunc("GET /api/snapshot", func(w http.ResponseWriter, r *http.Request) {
		s.locked(func() { s.snapshots++ })
		s.respond(w, r, `select fanfare.snapshot('ticket_rows', 'acme')::text`)
	})
	page.Run(`views().then((v) => v.showRows())`)
}

// allowAll lets later tokens subscribe to all of acme's streams.
func (s *site) allowAll() {
	s.locked(func() { s.subscribe = []auth.Permission{{Channel: "*", Scope: "acme*"}} })
}

func (s *site) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *site) serveToken(w http.ResponseWriter, r *http.Request) {
	token, err := s.project.signToken(session(r))
	s.mu.Lock()
	defer s.mu.Unlock()
	expiry := time.Now().Add(cmp.Or(s.lifetime, time.Hour)).Round(time.Second)
	s.expiries = append(s.expiries, expiry)
	if !assert.NoError(s.t, err) || s.loggedOut {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	if s.renewalStatus != 0 {
		w.WriteHeader(s.renewalStatus)
		return
	}
	if s.lifetime != 0 || s.permissions != nil || s.subscribe != nil {
		claims := jwt.MapClaims{}
		_, _, err = jwt.NewParser().ParseUnverified(token, claims)
		assert.NoError(s.t, err)
		claims["exp"] = expiry.Unix()
		if s.issuedAt != nil {
			claims["iat"] = s.issuedAt().Unix()
		}
		if s.permissions != nil {
			claims["fanfare"] = s.permissions
		} else if s.subscribe != nil {
			claims["fanfare"].(map[string]any)["subscribe"] = s.subscribe
		}
		token, err = jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(secret))
		assert.NoError(s.t, err)
	}
	_, _ = io.WriteString(w, token)
}

func (s *site) tokenRequests() (n int) {
	s.locked(func() { n = len(s.expiries) })
	return n
}

func (s *site) exec(sql string, args ...any) {
	s.t.Helper()
	_, err := s.db.Exec(s.t.Context(), sql, args...)
	require.NoError(s.t, err)
}

func (s *site) comment(ticket, text string) {
	s.t.Helper()
	s.exec(`select fanfare.publish('comments', 'acme/' || $1, $2::text)`, ticket, text)
}

func (s *site) stop() {
	s.t.Helper()
	require.NoError(s.t, s.server.Signal(syscall.SIGTERM))
	require.NoError(s.t, s.server.AwaitExit(s.t.Context()))
}

func (s *site) restart() {
	s.t.Helper()
	s.stop()
	s.serve(s.flags...)
}

// metric returns the value of one of the server's metrics that has no labels.
func (s *site) metric(name string) int {
	s.t.Helper()
	response, err := http.Get(s.fanfareURL + "/metrics")
	require.NoError(s.t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	require.NoError(s.t, err)
	_, sample, _ := strings.Cut(string(body), "\n"+name+" ")
	var value int
	_, err = fmt.Sscan(sample, &value)
	require.NoError(s.t, err, name)
	return value
}

func (s *site) awaitMetric(name string, value int) {
	s.t.Helper()
	testenv.Eventually(s.t, fmt.Sprintf("%s is %d", name, value), func() bool { return s.metric(name) == value })
}

// open opens the page as a user and selects ticket 1.
func (s *site) open(browser *browsertest.Browser, user string) *browsertest.Page {
	s.t.Helper()
	page := browser.Open(s.url + "/?user=" + user)
	page.Click(`button[value="1"]`)
	page.Wait("the viewers", fmt.Sprintf(`texts('#viewers')[0]?.includes(%q)`, user), "document.body.innerText")
	return page
}

// awaitTexts waits until the elements that match a CSS selector have the given texts, in any order.
func awaitTexts(t *testing.T, page *browsertest.Page, selector string, want ...string) {
	t.Helper()
	list, err := json.Marshal(append([]string{}, want...))
	require.NoError(t, err)
	texts := fmt.Sprintf(`[...document.querySelectorAll(%q)].map((element) => element.textContent)`, selector)
	page.Wait(selector, fmt.Sprintf(`JSON.stringify(%s.sort()) === JSON.stringify(%s.sort())`, texts, list), "document.body.innerText")
}
