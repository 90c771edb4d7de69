//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// shop is the table and the endpoint that the README assumes, with the README's setup steps.
type shop struct {
	*site
	store, origin, sql string
	edgeURL            string
}

func newShop(t *testing.T, p project) *shop {
	s := newSite(t, p)
	s.exec(`create table orders (id int primary key, state text); insert into orders values (1, 'new')`)
	s.mux.HandleFunc("GET /api/orders", func(w http.ResponseWriter, r *http.Request) {
		s.respond(w, r, asJSON(`select * from orders order by id`))
	})
	return &shop{site: s, store: s.database, origin: s.url, sql: example(t, "README.md", "stream_table"), edgeURL: "http://" + testenv.FreeAddress(t)}
}

// setUp follows the README, and waits for the page's first result or error.
func (s *shop) setUp() *browsertest.Page {
	s.t.Helper()
	arguments := func(command string, replacements ...string) []string {
		return strings.Fields(strings.NewReplacer(replacements...).Replace(example(s.t, "README.md", command)))[1:]
	}
	s.serve(arguments("fanfare serve", "postgres://user@host/db", s.store)[1:]...)
	replica, err := s.server.AwaitReady(s.t.Context())
	require.NoError(s.t, err)
	edge := servicetest.Launch(s.t, servicetest.Command(s.t, arguments("fanfare edge",
		"127.0.0.1:7420", replica, "127.0.0.1:7580", strings.TrimPrefix(s.edgeURL, "http://"), "http://localhost:5173", s.origin)...))
	_, err = edge.AwaitOutput(s.t.Context(), "serving")
	require.NoError(s.t, err)
	s.locked(func() { s.replacements = append(s.replacements, "http://127.0.0.1:7580", s.edgeURL) })
	s.exec(s.sql)
	page := browsertest.Start(s.t).Open(s.url + "/readme.html")
	page.Wait("the page", `texts('p').length > 0`)
	return page
}

func testREADME(t *testing.T, p project) {
	s := newShop(t, p)
	page := s.setUp()
	awaitTexts(t, page, "p", "1: new")
	var delays []time.Duration
	for i := range testenv.Scale(2, 30) {
		// An isolated commit is one that the default interval between fetches does not delay.
		time.Sleep(1200 * time.Millisecond)
		page.Run(fmt.Sprintf(`void (window.shown = until(() => texts('p')[0] === '1: state %d').then(() => Date.now()))`, i))
		start := time.Now()
		s.exec(`update orders set state = $1`, fmt.Sprint("state ", i))
		delays = append(delays, time.UnixMilli(browsertest.Eval[int64](page, `shown`)).Sub(start).Round(time.Millisecond))
	}
	slices.Sort(delays)
	t.Logf("from the write to the updated page: median %v, range %v to %v, %d samples", delays[len(delays)/2], delays[0], delays[len(delays)-1], len(delays))
}

func testGettingStarted(t *testing.T, p project) {
	const tutorial = "docs/getting-started.md"
	s, address := newSite(t, p), testenv.FreeAddress(t)
	host, port, _ := strings.Cut(address, ":")
	adapt := strings.NewReplacer("postgres://postgres@127.0.0.1:7432/postgres", s.database, "http://127.0.0.1:7480", s.fanfareURL,
		"localhost:3000", address, "3000, 'localhost'", fmt.Sprintf("%s, '%s', () => console.log('listening')", port, host)).Replace
	_, flags, _ := strings.Cut(adapt(example(t, tutorial, "postgres.sh run")), "fanfare serve")
	s.serve(append(strings.Fields(flags), "--store", s.database)...)
	s.exec(example(t, tutorial, "stream_table"))
	p.write(t, "app.mjs", adapt(example(t, tutorial, "createServer")))
	_, err := p.start(t, "node", "app.mjs").AwaitOutput(t.Context(), "listening")
	require.NoError(t, err)

	page := browsertest.Start(t).Open("http://" + address)
	page.Wait("an empty list", `todos.textContent === '[]'`, "document.body.innerText")
	s.exec(example(t, tutorial, "insert into"))
	page.Wait("the new row", `todos.textContent.includes('Try Fanfare')`, "document.body.innerText")
}

// doctor returns the output of one check of "fanfare doctor".
func (s *site) doctor(check string) string {
	s.t.Helper()
	// The exit code depends on the other checks too.
	output, _ := servicetest.Command(s.t, "doctor", "--store", s.database, "--json").Output()
	finding := regexp.MustCompile(`.*"check":\s*"` + check + `".*`).FindString(string(output))
	require.NotEmpty(s.t, finding, "%s", output)
	return finding
}

// awaitConsole waits until the console lists a subscriber of the README's stream, without frames.
func (s *site) awaitConsole() *browsertest.Page {
	s.t.Helper()
	console := browsertest.Start(s.t).Open(s.fanfareURL + "/console/")
	console.Wait("the subscriber", `/^orders.*\s1$/s.test(document.querySelector('.awaited tbody')?.innerText.trim())`, "document.body.innerText")
	require.Equal(s.t, "Waiting for a first frame", console.Text(".awaited h2"))
	return console
}

// testTroubleshooting makes one mistake at a time in the README's setup, and finds the output
// that "Why does my page not update?" describes.
func testTroubleshooting(t *testing.T, p project) {
	for name, test := range map[string]func(*testing.T, *shop){
		"NoServerOption": func(t *testing.T, s *shop) {
			s.locked(func() { s.replacements = []string{`server: "http://127.0.0.1:7580"`, ""} })
			page := s.setUp()
			page.Allow(`status of 404`)
			page.Wait("the error", `texts('[role=alert]').length > 0`)
			message := page.Text("[role=alert]")
			t.Log(message)
			require.Contains(t, message, s.url)
			require.Regexp(t, `server\W? option`, message)
		},
		"ForbiddenOrigin": func(t *testing.T, s *shop) {
			s.origin = "http://localhost:1"
			page := s.setUp()
			page.Allow(`CORS|net::ERR_FAILED`)
			page.Wait("the error", `texts('[role=alert]').length > 0`)
			message := page.Text("[role=alert]")
			t.Log(message)
			require.Contains(t, message, "--http-allowed-origin")
			require.Contains(t, message, s.edgeURL)
			awaitTexts(t, page, "p:not([role=alert])", "1: new") // the list does not need Fanfare
		},
		"WrongDatabase": func(t *testing.T, s *shop) {
			require.NoError(t, servicetest.Command(t, "migrate", "--store", s.database).Run())
			s.store = pgtest.NewDatabase(t)
			s.setUp()
			s.exec(`update orders set state = 'paid'`)
			wrong, err := url.Parse(s.store)
			require.NoError(t, err)
			require.Contains(t, s.awaitConsole().Text(".awaited code"), wrong.Path+", schema fanfare")
		},
		"WrongScope": func(t *testing.T, s *shop) {
			s.sql = `select fanfare.stream_table('orders', scope => '{id}')`
			s.setUp()
			s.exec(`update orders set state = 'paid'`)
			console := s.awaitConsole()
			console.Wait("the stream that has the frame", `document.querySelector('[aria-labelledby=streams-title] .scope')?.innerText === '1'`, "document.body.innerText")
		},
		"NoTrigger": func(t *testing.T, s *shop) {
			sql := s.sql
			s.sql = ""
			s.setUp()
			s.awaitConsole()
			require.NotContains(t, s.doctor("triggers"), "orders")
			s.exec(sql)
			require.Contains(t, s.doctor("triggers"), "orders")
		},
		"MissingGrants": func(t *testing.T, s *shop) {
			role := s.newRole()
			s.exec(`grant all on orders to ` + role)
			page := s.setUp()
			write := `set local role ` + role + `; update orders set state = 'paid'`
			_, err := s.db.Exec(t.Context(), write)
			require.ErrorContains(t, err, "permission denied")
			require.Contains(t, s.doctor("trigger-privileges"), role)
			s.exec(`grant usage on schema fanfare to ` + role + `; grant execute on function fanfare.send_change to ` + role)
			s.exec(write)
			awaitTexts(t, page, "p", "1: paid")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newShop(t, p))
		})
	}
}
