//go:build e2e && compat

package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/golang-jwt/jwt/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const applicationGuide = "docs/guides/existing-application.md"

// application is a directory with the guide's files, and a database with the guide's roles.
type application struct {
	project
	t *testing.T
	// ownerURL and appURL connect as the roles app_owner and app, which are not superusers.
	ownerURL, appURL string
	adminURL         string
	url, fanfareURL  string
	env              []string
	fanfare          *servicetest.Process
}

func newApplication(t *testing.T) *application {
	tools := os.Getenv("FANFARE_TEST_COMPAT_PACKAGES")
	require.NotEmpty(t, tools, `FANFARE_TEST_COMPAT_PACKAGES is not set; run "make test-existing-application"`)
	a := &application{
		project:    project{dir: t.TempDir()},
		t:          t,
		url:        "http://" + testenv.FreeAddress(t),
		fanfareURL: "http://" + testenv.FreeAddress(t),
	}

	// Roles belong to the whole PostgreSQL server, so the guide's names need a server of their own.
	server := pgtest.Start(t)
	a.adminURL = server.URL("postgres")
	admin := pgtest.Dial(t, a.adminURL)
	pgtest.Exec(t, admin, `create role app_owner login password 'x'; create role app login password 'x'`)
	pgtest.Exec(t, admin, `create database helpdesk owner app_owner`)
	connectAs := func(role string) string {
		address, err := url.Parse(server.URL("helpdesk"))
		require.NoError(t, err)
		address.User = url.UserPassword(role, "x")
		return address.String()
	}
	a.ownerURL = connectAs("app_owner")
	a.appURL = connectAs("app")
	pgtest.Exec(t, pgtest.Dial(t, a.ownerURL), `
		create table tickets (id bigint primary key generated always as identity, tenant_id text not null, title text not null);
		insert into tickets (tenant_id, title) values ('acme', 'Laptop'), ('globex', 'Phone');
		grant select, insert, update, delete on tickets to app`)

	fanfare := servicetest.Command(t)
	path := []string{filepath.Dir(fanfare.Path), filepath.Join(tools, "bin"), server.BinDir(), os.Getenv("PATH")}
	a.env = append(fanfare.Env,
		"PATH="+strings.Join(path, string(os.PathListSeparator)),
		"OWNER_DATABASE_URL="+a.ownerURL,
		"DATABASE_URL="+a.appURL,
		"FANFARE_GRPC="+testenv.FreeAddress(t),
		"FANFARE_HTTP="+strings.TrimPrefix(a.fanfareURL, "http://"))

	require.NoError(t, os.CopyFS(a.dir, os.DirFS("testdata/application")))
	require.NoError(t, os.Symlink(filepath.Join(tools, "node_modules"), filepath.Join(a.dir, "node_modules")))
	files := map[string]string{"package.json": `{"type": "module"}`}
	for _, file := range testenv.ReadDoc(t, applicationGuide).Files("") {
		if filepath.Ext(file.Name) != ".rb" { // not part of the Node.js application
			files[file.Name] += a.adapt(file.Code)
		}
	}
	for name, content := range files {
		a.write(t, name, content)
	}
	return a
}

// adapt replaces the guide's addresses with the test's.
func (a *application) adapt(code string) string {
	return strings.NewReplacer("http://localhost:3000", a.url, "http://127.0.0.1:7480", a.fanfareURL).Replace(code)
}

// example returns the guide's first code block that contains text.
func (a *application) example(text string) string {
	a.t.Helper()
	return a.adapt(example(a.t, applicationGuide, text))
}

// launch starts a shell command, which replaces the shell so that the test can kill it.
func (a *application) launch(command string) *servicetest.Process {
	a.t.Helper()
	cmd := exec.Command("sh", "-c", "exec "+command)
	cmd.Dir = a.dir
	cmd.Env = a.env
	return servicetest.Launch(a.t, cmd)
}

// shell runs a shell command and returns its output.
func (a *application) shell(command string) string {
	a.t.Helper()
	process := a.launch(command)
	require.NoError(a.t, process.AwaitExit(a.t.Context()), command)
	return strings.TrimSpace(process.Stdout.String())
}

// signIn opens the list in a new browser, and so in a new session.
func (a *application) signIn(user int, tenant string) (*browsertest.Browser, *browsertest.Page) {
	a.t.Helper()
	browser := browsertest.Start(a.t)
	page := browser.Open(fmt.Sprintf("%s/login?user=%d&tenant=%s", a.url, user, tenant))
	page.Allow("status of 401")
	return browser, page
}

// status returns the status with which the Fanfare server answers a token's request.
func (a *application) status(token, path string) int {
	a.t.Helper()
	request, err := http.NewRequestWithContext(a.t.Context(), http.MethodGet, a.fanfareURL+path, nil)
	require.NoError(a.t, err)
	request.Header.Set("Authorization", "Bearer "+token)
	response, err := http.DefaultClient.Do(request)
	require.NoError(a.t, err)
	require.NoError(a.t, response.Body.Close())
	return response.StatusCode
}

func awaitTickets(page *browsertest.Page, titles string) {
	const list = `[...document.querySelectorAll('#tickets li')].map((item) => item.textContent).join(', ')`
	page.Wait("the tickets "+titles, fmt.Sprintf(`%s === %q && document.getElementById('notice').textContent === ''`, list, titles), "document.body.innerText")
}

func awaitNotice(page *browsertest.Page, text string) {
	page.Wait("the notice "+text, fmt.Sprintf(`document.getElementById('notice')?.textContent.includes(%q)`, text), "document.body.innerText")
}

// start follows steps 1 to 3, and starts the backend.
func (a *application) start() {
	t := a.t
	// Many tools run all pending migrations in one transaction.
	a.shell(a.example("migrate --print"))
	pgtest.Exec(t, pgtest.Dial(t, a.ownerURL), "begin;"+a.read(t, "fanfare.sql")+";"+a.read(t, "stream_tickets.sql")+"commit")
	a.shell(a.example("openssl rand"))
	a.startFanfare()
	a.shell(a.example("--remote-name"))
	_, err := a.launch("node app.js "+strings.TrimPrefix(a.url, "http://127.0.0.1:")).AwaitOutput(t.Context(), "listening")
	require.NoError(t, err)
}

func (a *application) startFanfare() {
	a.fanfare = a.launch(a.example("fanfare serve"))
	_, err := a.fanfare.AwaitReady(a.t.Context())
	require.NoError(a.t, err)
}

// TestExistingApplication follows the guide's steps in order.
func TestExistingApplication(t *testing.T) {
	a := newApplication(t)
	owner, app := pgtest.Dial(t, a.ownerURL), pgtest.Dial(t, a.appURL)
	a.start()

	// Steps 4 and 5.
	laptop, firstTab := a.signIn(7, "acme")
	awaitTickets(firstTab, "Laptop")
	_, phone := a.signIn(7, "acme")
	awaitTickets(phone, "Laptop")
	_, otherTenant := a.signIn(8, "globex")
	awaitTickets(otherTenant, "Phone")
	pgtest.Exec(t, app, a.example("is on fire"))
	awaitTickets(firstTab, "Laptop, Printer is on fire")
	pgtest.Exec(t, app, `update tickets set title = '<b>Fax</b>' where tenant_id = 'globex'`)
	awaitTickets(otherTenant, "<b>Fax</b>")

	// A page that loads while Fanfare restarts shows the list, and then goes live.
	a.fanfare.Kill()
	for _, page := range []*browsertest.Page{firstTab, phone, otherTenant} {
		page.Allow("net::ERR_")
	}
	otherTenant.Reload()
	awaitTexts(t, otherTenant, "#tickets li", "<b>Fax</b>")
	a.startFanfare()
	awaitTickets(otherTenant, "<b>Fax</b>")

	// A year later, the old signals and their streams are gone, and the open pages are still live.
	pgtest.Exec(t, owner, `update fanfare.channel_frames set created = created - interval '1 year';
		update fanfare.streams set updated = updated - interval '1 year', cleanup_at = cleanup_at - interval '1 year'`)
	testenv.Eventually(t, "the signals to expire", func() bool {
		return pgtest.Query[bool](t, owner, "select not exists (select from fanfare.channel_frames union all select from fanfare.streams)")
	})
	pgtest.Exec(t, app, `update tickets set title = 'Pager' where tenant_id = 'globex'`)
	awaitTickets(otherTenant, "Pager")

	otherTenant.Allow("status of 403")
	otherTenant.Navigate(a.url + "/?tenant=acme")
	awaitNotice(otherTenant, `token lacks "subscribe"`)
	require.NotContains(t, otherTenant.Text("body"), "Laptop")

	// Step 6.
	const acmeStream = "/v1/events?channel=tickets&scope=acme"
	oldToken := browsertest.Eval[string](firstTab, `fetch('/api/fanfare-token').then((response) => response.text())`)
	require.Equal(t, http.StatusOK, a.status(oldToken, acmeStream))
	secondTab := laptop.Open(a.url)
	secondTab.Allow("status of 401")
	awaitTickets(secondTab, "Laptop, Printer is on fire")
	secondTab.Click("button")
	testenv.Eventually(t, "the token to be revoked", func() bool { return a.status(oldToken, acmeStream) == http.StatusUnauthorized })
	firstTab.Show()
	firstTab.Wait("the login page", `location.pathname === '/login'`, "document.body.innerText")
	pgtest.Exec(t, app, `delete from tickets where title = 'Laptop'`)
	awaitTickets(phone, "Printer is on fire")
	firstTab.Navigate(a.url + "/login?user=7&tenant=acme")
	awaitTickets(firstTab, "Printer is on fire")

	// The authentication guide's token is accepted after that revocation, and only for its tenant.
	a.write(t, "tokens.py", example(t, "docs/guides/authentication.md", "import jwt"))
	token := a.shell(`python -c 'import tokens; print(tokens.sign_token(7, "acme"))'`)
	require.Equal(t, http.StatusOK, a.status(token, acmeStream))
	require.Equal(t, http.StatusForbidden, a.status(token, "/v1/events?channel=tickets&scope=globex"))

	// Step 7. The files can run again on a database that already has them.
	a.shell(a.example("ON_ERROR_STOP"))
	pgtest.Exec(t, owner, a.example("function fanfare.pending_frames"))
	require.Contains(t, a.shell("node --test --test-reporter tap tickets.test.js"), "# pass 3")
	require.Contains(t, a.shell(a.example("fanfare doctor")), "tickets")
	a.write(t, "check.sh", a.example("--json"))
	a.shell("sh check.sh")
	pgtest.Exec(t, owner, `select fanfare.unstream_table('tickets')`)
	require.Error(t, a.launch("sh check.sh").AwaitExit(t.Context()), "the check for CI must notice missing triggers")
	pgtest.Exec(t, owner, a.read(t, "stream_tickets.sql"))
	pgtest.Exec(t, owner, `revoke execute on function fanfare.send_change from app`)
	require.Error(t, a.launch("sh check.sh").AwaitExit(t.Context()), "the check for CI must notice a missing grant")

	// If it does not work.
	for _, guide := range []string{applicationGuide, "docs/guides/authentication.md"} {
		require.Equal(t, http.StatusOK, a.status(a.shell(example(t, guide, "--admin")), "/v1/streams"), guide)
	}
	claims := jwt.MapClaims{"sub": "7", "exp": time.Now().Add(time.Hour).Unix()}
	withoutIssueTime, err := jwt.NewWithClaims(jwt.SigningMethodHS256, claims).SignedString([]byte(strings.TrimSpace(a.read(t, "secret"))))
	require.NoError(t, err)
	a.write(t, "client.js", strings.Replace(a.read(t, "client.js"), ", token }", fmt.Sprintf(", token: () => %q }", withoutIssueTime), 1))
	phone.Reload()
	awaitNotice(phone, `token has no "iat" claim`)
}

func TestExistingApplication_Turbo(t *testing.T) {
	a := newApplication(t)
	owner := pgtest.Dial(t, a.ownerURL)
	a.start()
	_, page := a.signIn(7, "acme")
	page.Navigate(a.url + "/turbo?visit=0")
	page.Run(`window.firstDocument = true`)
	for visit := 1; visit <= 10; visit++ {
		page.Run(fmt.Sprintf(`Turbo.visit('/turbo?visit=%d')`, visit))
		page.Wait("the visit", fmt.Sprintf(`document.body.dataset.visit === '%d'`, visit))
		title := fmt.Sprint("Visit ", visit)
		pgtest.Exec(t, owner, `update tickets set title = $1 where tenant_id = 'acme'`, title)
		awaitTickets(page, title)
	}
	page.Run(`addEventListener('turbo:morph', () => window.morphed = true); Turbo.renderStreamMessage('<turbo-stream action="refresh"></turbo-stream>')`)
	page.Wait("the morphing refresh", "window.morphed")
	awaitTickets(page, "Visit 10")
	require.True(t, browsertest.Eval[bool](page, `window.firstDocument === true`), "Turbo must not reload the page")
	(&site{t: t, fanfareURL: a.fanfareURL}).awaitMetric("fanfare_sse_connections", 1)

	// The element of the SSE clients guide skips rendered items, and outlives its token.
	appendItem := func(text string) string {
		return pgtest.Query[string](t, owner, `select position from fanfare.publish('tickets', 'acme', $1::text)`,
			`<turbo-stream action="append" target="news"><template><b>`+text+`</b></template></turbo-stream>`)
	}
	a.write(t, "source.js", example(t, "docs/guides/sse-clients.md", "fanfare-stream-source"))
	page.Run(fmt.Sprintf(`import('/source.js').then(() => document.body.insertAdjacentHTML('beforeend', '<div id="news"></div>' +
		'<fanfare-stream-source data-channel="tickets" data-scope="acme" data-after="%s"></fanfare-stream-source>'))`, appendItem("rendered")))
	appendItem("first")
	awaitTexts(t, page, "#news b", "first")
	token := browsertest.Eval[string](page, `fetch('/api/fanfare-token').then((response) => response.text())`)
	pgtest.Exec(t, owner, `select fanfare.revoke('7')`)
	testenv.Eventually(t, "the token to be revoked", func() bool {
		return a.status(token, "/v1/events?channel=tickets&scope=acme") == http.StatusUnauthorized
	})
	appendItem("second")
	awaitTexts(t, page, "#news b", "first", "second")
}

func TestExistingApplication_Rails(t *testing.T) {
	a := newApplication(t)
	require.NoError(t, os.CopyFS(a.dir, os.DirFS("testdata/rails")))
	a.write(t, "db/migrate/20260101000000_install_fanfare.rb", a.example("class InstallFanfare"))
	a.write(t, "db/stream_tickets.sql", a.read(t, "stream_tickets.sql"))
	a.shell("fanfare migrate --print > db/fanfare.sql")
	// Rails creates its own databases, from the settings in config/database.yml.
	pgtest.Exec(t, pgtest.Dial(t, a.adminURL), "alter role app_owner createdb")
	rails := "env -u DATABASE_URL " + os.Getenv("FANFARE_TEST_RAILS") + " bin/rails "

	a.shell(rails + "db:create db:migrate")
	a.shell(rails + "db:test:prepare") // "rails test" would run this itself, if bin/rails were executable
	withoutHook := a.launch(rails + "test")
	require.Error(t, withoutHook.AwaitExit(t.Context()))
	require.Contains(t, withoutHook.Log(), `schema "fanfare" does not exist`)

	a.write(t, "config/initializers/fanfare.rb", a.example("module LoadFanfareSchema"))
	a.shell(`psql "$OWNER_DATABASE_URL" -c 'drop database "rails_test-0"' -c 'drop database "rails_test-1"'`)
	a.shell(rails + "db:drop")
	a.shell(rails + "db:prepare db:test:prepare")
	development := strings.Replace(a.ownerURL, "/helpdesk", "/rails_development", 1)
	require.Contains(t, a.shell("fanfare doctor --store '"+development+"'"), "tickets")
	// The second run truncates the tables instead of loading the schema.
	for range 2 {
		require.Contains(t, a.shell(rails+"test"), "4 assertions, 0 failures, 0 errors")
	}

	// A later migration runs fanfare.sql again, as in an upgrade, and streams another table.
	a.write(t, "db/stream_notes.sql", strings.ReplaceAll(a.read(t, "stream_tickets.sql"), "tickets", "notes"))
	a.write(t, "db/migrate/20260201000000_stream_notes.rb", strings.NewReplacer(
		"InstallFanfare", "StreamNotes", "stream_tickets", "stream_notes",
		"def up", "def up; create_table(:notes) { |t| t.text :tenant_id }").Replace(a.example("class InstallFanfare")))
	a.write(t, "config/initializers/fanfare.rb", strings.Replace(a.example("module LoadFanfareSchema"), "stream_tickets", "stream_tickets stream_notes", 1))
	a.write(t, "test/note_test.rb", strings.ReplaceAll(a.read(t, "test/ticket_test.rb"), "Ticket", "Note"))
	a.shell(rails + "db:migrate db:test:prepare")
	require.Contains(t, a.shell("fanfare doctor --store '"+development+"'"), "notes")
	require.Contains(t, a.shell(rails+"test"), "8 assertions, 0 failures, 0 errors")

	// Tests that do not connect as the owner need the grant of step 7.
	testAsApp := func() string {
		a.shell(rails + "db:test:prepare")
		a.shell("psql '" + strings.Replace(a.ownerURL, "/helpdesk", "/rails_test", 1) + "'" +
			" -c 'grant all on all tables in schema public to app; grant all on all sequences in schema public to app'")
		run := a.launch(`env OWNER_DATABASE_URL="$DATABASE_URL" PARALLEL_WORKERS=1 ` + rails + "test")
		_ = run.AwaitExit(t.Context()) // the output has the result
		return run.Log()
	}
	require.Contains(t, testAsApp(), "permission denied for function pending_frames")
	a.write(t, "config/initializers/fanfare.rb", strings.Replace(a.read(t, "config/initializers/fanfare.rb"),
		"    end\n", "    end\n"+a.example("db_config.env_name")+"\n", 1))
	require.Contains(t, testAsApp(), "8 assertions, 0 failures, 0 errors")
}
