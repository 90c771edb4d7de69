//go:build e2e

// Package e2e runs the page of docs/guides/react.md in Chromium, with the packed npm package
// and a server that requires tokens.
package e2e

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets TestMain use both browsertest.Run and pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

// project is the directory of a Vite project that holds the files of the guide.
type project string

// guideFile matches a code block whose first line is a comment with a file name.
var guideFile = regexp.MustCompile("(?s)```\\w+\n(?://|--) (\\S+)\n(.*?)```")

// buildProject installs the packed package in a new project and builds the guide's page.
func buildProject(t *testing.T) project {
	t.Helper()
	tools := os.Getenv("FANFARE_TEST_REACT")
	require.NotEmpty(t, tools, `FANFARE_TEST_REACT is not set; run "make test-react"`)
	// React and the build tools resolve from the parent directory, so npm has nothing to fetch.
	parent := t.TempDir()
	require.NoError(t, os.Symlink(filepath.Join(tools, "node_modules"), filepath.Join(parent, "node_modules")))
	p := project(filepath.Join(parent, "app"))
	require.NoError(t, os.CopyFS(string(p), os.DirFS("testdata")))

	guide, err := os.ReadFile(filepath.Join(testenv.Root(t), "docs/guides/react.md"))
	require.NoError(t, err)
	for _, block := range guideFile.FindAllSubmatch(guide, -1) {
		require.NoError(t, os.WriteFile(filepath.Join(string(p), string(block[1])), block[2], 0o644))
	}
	tarball := p.run(t, "npm", "pack", "--silent", filepath.Join(testenv.Root(t), "clientlib/browser"))
	p.run(t, "npm", "install", "--offline", "--no-audit", "--no-fund", "./"+tarball)
	p.run(t, "node", "build.js")
	return p
}

// run runs a command in the project and returns its output.
func (p project) run(t *testing.T, name string, args ...string) string {
	t.Helper()
	cmd := exec.Command(name, args...)
	cmd.Dir = string(p)
	process := servicetest.Launch(t, cmd)
	require.NoError(t, process.AwaitExit(t.Context()))
	return strings.TrimSpace(process.Stdout.String())
}

func (p project) read(t *testing.T, name string) []byte {
	t.Helper()
	content, err := os.ReadFile(filepath.Join(string(p), name))
	require.NoError(t, err)
	return content
}

const secret = "0123456789abcdef0123456789abcdef"

// site is a database with the tickets 1 and 2, a Fanfare server, and the backend that the
// guide describes. Both servers use HTTP/1.1.
type site struct {
	t          *testing.T
	db         *pgxpool.Pool
	url        string // the backend
	fanfareURL string
	flags      []string
	server     *servicetest.Process

	mu       sync.Mutex
	claims   []byte
	lifetime time.Duration
	loggedIn bool
	// expiries has one entry for each token request, including the refused ones.
	expiries  []time.Time
	snapshots int
}

func newSite(t *testing.T, p project) *site {
	t.Helper()
	database, httpAddr := pgtest.NewDatabase(t), pgtest.FreeAddress(t)
	s := &site{t: t, fanfareURL: "http://" + httpAddr, claims: p.read(t, "claims.json"), lifetime: time.Hour, loggedIn: true}
	var err error
	s.db, err = pgxpool.New(t.Context(), database)
	require.NoError(t, err)
	t.Cleanup(s.db.Close)

	html, snapshotSQL := p.read(t, "dist/index.html"), string(p.read(t, "snapshot.sql"))
	script := bytes.ReplaceAll(p.read(t, "dist/page.js"), []byte("http://127.0.0.1:7480"), []byte(s.fanfareURL))
	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", func(w http.ResponseWriter, r *http.Request) {
		http.SetCookie(w, &http.Cookie{Name: "user", Value: r.FormValue("user")})
		_, _ = w.Write(html)
	})
	mux.HandleFunc("GET /page.js", func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/javascript")
		_, _ = w.Write(script)
	})
	mux.HandleFunc("GET /api/token", s.serveToken)
	mux.HandleFunc("GET /api/tickets", func(w http.ResponseWriter, r *http.Request) {
		s.locked(func() { s.snapshots++ })
		var snapshot []byte
		if err := s.db.QueryRow(r.Context(), snapshotSQL).Scan(&snapshot); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_, _ = w.Write(snapshot)
	})
	backend := httptest.NewServer(mux)
	t.Cleanup(backend.Close)
	s.url = backend.URL

	secretFile := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(secretFile, []byte(secret), 0o600))
	s.flags = []string{
		"--store", database, "--http", httpAddr, "--http-allowed-origin", s.url, "--jwt-secret-file", secretFile,
		"--jwt-leeway", "1ms", "--drain-delay", "0", "--http-retry", "100ms", "--presence-grace", "200ms",
	}
	s.server, _ = servicetest.Serve(t, s.flags...)
	s.exec(string(p.read(t, "schema.sql")))
	s.exec(`insert into tickets values (1, 'Printer'), (2, 'Laptop')`)
	return s
}

func (s *site) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

func (s *site) serveToken(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	expiry := time.Now().Add(s.lifetime).Round(time.Second)
	s.expiries = append(s.expiries, expiry)
	user, err := r.Cookie("user")
	if err != nil || !s.loggedIn {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	claims := jwt.MapClaims{"sub": user.Value, "iat": time.Now().Unix(), "exp": expiry.Unix()}
	assert.NoError(s.t, json.Unmarshal(s.claims, &claims))
	token, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(secret))
	assert.NoError(s.t, err)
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
	s.exec(`select fanfare.publish('comments', $1, $2::text)`, ticket, text)
}

func (s *site) restart() {
	s.t.Helper()
	require.NoError(s.t, s.server.Signal(syscall.SIGTERM))
	require.NoError(s.t, s.server.AwaitExit(s.t.Context()))
	s.server, _ = servicetest.Serve(s.t, s.flags...)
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
	page.Wait(selector, fmt.Sprintf(`JSON.stringify(texts(%q).sort()) === JSON.stringify(%s.sort())`, selector, list), "document.body.innerText")
}
