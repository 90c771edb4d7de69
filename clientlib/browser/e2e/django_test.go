//go:build e2e && compat

package e2e

import (
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	djangoGuide = "docs/guides/django-htmx.md"
	// laterMigration is the guide's example of a change to the scope column.
	laterMigration = "tickets/migrations/0003_team_comment.py"
)

// djangoApp is the project of the Django guide, on a PostgreSQL server of its own.
type djangoApp struct {
	project
	t     *testing.T
	env   []string
	db    *pgx.Conn
	files map[string]string // the guide's files, by name
	// addresses replaces the guide's ports with free ones.
	addresses              *strings.Replacer
	address, serverAddress string
	server                 *servicetest.Process
}

// newDjangoApp follows the guide until the database is migrated, as a role that is no superuser.
func newDjangoApp(t *testing.T) *djangoApp {
	t.Helper()
	postgres := pgtest.Start(t)
	admin := pgtest.Dial(t, postgres.URL("postgres"))
	pgtest.Exec(t, admin, `create role helpdesk login createdb; create role helpdesk_web login`)

	a := &djangoApp{project: project{dir: t.TempDir()}, t: t, files: map[string]string{}}
	a.address = testenv.FreeAddress(t)
	a.serverAddress = testenv.FreeAddress(t)
	a.addresses = strings.NewReplacer("127.0.0.1:8000", a.address, "127.0.0.1:7480", a.serverAddress)
	fanfare := servicetest.Command(t)
	path := []string{filepath.Join(webGuideTools(t), "bin"), filepath.Dir(fanfare.Path), postgres.BinDir(), os.Getenv("PATH")}
	a.env = append(fanfare.Env, "PATH="+strings.Join(path, ":"), "PYTHONUNBUFFERED=1",
		"PGUSER=helpdesk", "PGHOST="+admin.Config().Host, fmt.Sprint("PGPORT=", admin.Config().Port))
	for _, file := range testenv.ReadDoc(t, djangoGuide).Files("") {
		a.files[file.Name] = a.addresses.Replace(file.Code)
	}

	a.shell(a.example("startproject"))
	const settings = "helpdesk/settings.py"
	a.files[settings] = a.read(t, settings) + a.files[settings]
	a.write(t, settings, a.files[settings])
	a.write(t, "tickets/models.py", a.files["tickets/models.py"])
	a.shell(a.example("makemigrations"))
	for name, content := range a.files {
		if name != laterMigration {
			a.write(t, name, content)
		}
	}
	a.shell(a.example("manage.py migrate"))
	a.db = pgtest.Dial(t, postgres.URL("helpdesk"))
	return a
}

// example returns the first code block of the guide that contains text.
func (a *djangoApp) example(text string) string {
	a.t.Helper()
	return a.addresses.Replace(example(a.t, djangoGuide, text))
}

func (a *djangoApp) launch(script string) *servicetest.Process {
	a.t.Helper()
	cmd := exec.Command("bash", "-euo", "pipefail", "-c", script)
	cmd.Dir = a.dir
	cmd.Env = a.env
	return servicetest.Launch(a.t, cmd)
}

// try runs a shell script, and returns its output and its failure, if any.
func (a *djangoApp) try(script string) (string, error) {
	a.t.Helper()
	process := a.launch(script)
	err := process.AwaitExit(a.t.Context())
	return process.Log(), err
}

func (a *djangoApp) shell(script string) string {
	a.t.Helper()
	output, err := a.try(script)
	require.NoError(a.t, err, output)
	return output
}

func (a *djangoApp) exec(sql string) {
	a.t.Helper()
	pgtest.Exec(a.t, a.db, sql)
}

// serve starts Fanfare, and Django as a role that has only the guide's grants on Fanfare's
// schema. Team 1 has the members ann and bo, and team 2 has eve.
func (a *djangoApp) serve(htmxPackage string) {
	a.t.Helper()
	flags := " --grpc 127.0.0.1:0 --http " + a.serverAddress + " --jwt-leeway 1ms --presence-grace 200ms"
	a.server = a.launch("exec " + strings.TrimSpace(a.example("fanfare serve")) + flags)
	_, err := a.server.AwaitReady(a.t.Context())
	require.NoError(a.t, err)
	a.shell(a.example("curl"))
	a.shell("cp '" + filepath.Join(webGuideTools(a.t), "node_modules", htmxPackage, "dist/htmx.min.js") + "' tickets/static")

	a.shell(a.example("manage.py shell"))
	a.shell(`python manage.py shell --command 'User.objects.create_user("eve", password="demo").teams.create()'`)
	a.exec(`grant select, insert, update, delete on all tables in schema public to helpdesk_web`)
	a.exec(a.example("grant usage"))
	django := a.launch("PGUSER=helpdesk_web exec " + strings.TrimSpace(a.example("runserver")) + " --noreload " + a.address)
	_, err = django.AwaitOutput(a.t.Context(), "development server at")
	require.NoError(a.t, err)
}

// signIn opens a team's page in a browser without a session, and waits until it is connected.
func (a *djangoApp) signIn(browser *browsertest.Browser, user string, team int) *browsertest.Page {
	a.t.Helper()
	page := browser.OpenBlank()
	page.Allow("favicon.ico")
	page.Navigate(a.teamURL(team))
	page.Type("[name=username]", user)
	page.Type("[name=password]", "demo\r")
	awaitViewer(page, user)
	return page
}

func (a *djangoApp) teamURL(team int) string {
	return fmt.Sprintf("http://%s/teams/%d/", a.address, team)
}

func (a *djangoApp) insert(team int, title string) {
	a.t.Helper()
	pgtest.Exec(a.t, a.db, `insert into tickets_ticket (team_id, title, closed) values ($1, $2, false)`, team, title)
}

func awaitViewer(page *browsertest.Page, user string) {
	page.Wait("the viewer", fmt.Sprintf(`document.getElementById('viewers').textContent.includes(%q)`, user), "document.body.innerText")
}

func awaitLoginForm(page *browsertest.Page) {
	page.Wait("the login form", `location.pathname === '/accounts/login/'`, "document.body.innerText")
}

func awaitStale(page *browsertest.Page, stale bool) {
	page.Wait("the notice", fmt.Sprintf(`document.getElementById('stale').hidden === %t`, !stale), "document.body.innerText")
}

func TestDjango_Page(t *testing.T) {
	t.Parallel()
	for name, htmxPackage := range map[string]string{"htmx2": "htmx2", "htmx4": "htmx.org"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newDjangoApp(t)
			a.serve(htmxPackage)
			ann := a.signIn(browsertest.Start(t), "ann", 1)
			bo := a.signIn(browsertest.Start(t), "bo", 1)
			eve := a.signIn(browsertest.Start(t), "eve", 2)
			awaitTexts(t, ann, "#viewers", "ann, bo")
			awaitTexts(t, eve, "#viewers", "eve")

			t.Log("A change reaches its own team only.")
			eve.Type("#add [name=title]", "Phone\r")
			awaitTexts(t, eve, "li span", "Phone")
			ann.Type("#add [name=title]", "Printer\r")
			awaitTexts(t, bo, "li span", "Printer")
			ann.Wait("the empty form", `document.querySelector('#add [name=title]').value === ''`)
			a.insert(2, "<b>Payroll</b>")
			awaitTexts(t, eve, "li span", "Phone", "<b>Payroll</b>")
			requireIsolated(t, a, eve)

			t.Log("The filter also applies to later changes.")
			a.insert(1, "Laptop")
			awaitTexts(t, bo, "li span", "Printer", "Laptop")
			bo.Type("#search", "pr")
			awaitTexts(t, bo, "li span", "Printer")
			a.insert(1, "Mouse")
			a.insert(1, "Projector")
			awaitTexts(t, bo, "li span", "Printer", "Projector")

			t.Log("htmx handles the forms of a refreshed list.")
			bo.Run(`document.querySelector('li button').click()`)
			awaitTexts(t, ann, "li span", "Printer", "Laptop", "Mouse")

			bo.Close()
			awaitTexts(t, ann, "#viewers", "ann")

			t.Log("An error page is not shown, and the request is retried without another signal.")
			eve.Close() // a renamed column reloads the pages of every team
			ann.Allow("status of 500")
			a.exec(`
				alter table tickets_ticket rename title to broken;
				delete from tickets_ticket where broken = 'Mouse'`)
			awaitStale(ann, true)
			awaitTexts(t, ann, "#tickets li span", "Printer", "Laptop", "Mouse")
			a.exec(`alter table tickets_ticket rename broken to title`)
			awaitTexts(t, ann, "li span", "Printer", "Laptop")
			awaitStale(ann, false)

			t.Log("The page works while Fanfare is down.")
			ann.Allow("net::ERR_")
			a.server.Kill()
			ann.Reload()
			awaitStale(ann, true)
			ann.Type("#add [name=title]", "Cable\r")
			awaitTexts(t, ann, "li span", "Printer", "Laptop", "Cable")
		})
	}
}

// requireIsolated checks that eve, of team 2, can get nothing of team 1 from Django or Fanfare.
func requireIsolated(t *testing.T, a *djangoApp, eve *browsertest.Page) {
	t.Helper()
	eve.Allow("status of 40[34]")
	for _, path := range []string{"", "token", "tickets"} {
		status := browsertest.Eval[int](eve, fmt.Sprintf(`fetch(%q).then((response) => response.status)`, a.teamURL(1)+path))
		require.Equal(t, http.StatusNotFound, status, path)
	}
	token := browsertest.Eval[string](eve, `fetch('token').then((response) => response.text())`)
	for _, path := range []string{"events", "presence"} {
		for scope, want := range map[int]int{1: http.StatusForbidden, 2: http.StatusOK} {
			url := fmt.Sprintf("http://%s/v1/%s?channel=tickets&scope=%d", a.serverAddress, path, scope)
			request, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
			require.NoError(t, err)
			request.Header.Set("Authorization", "Bearer "+token)
			response, err := http.DefaultClient.Do(request)
			require.NoError(t, err)
			require.NoError(t, response.Body.Close())
			require.Equal(t, want, response.StatusCode, url)
		}
	}
}

func TestDjango_SignOut(t *testing.T) {
	t.Parallel()
	a := newDjangoApp(t)
	a.serve("htmx.org")
	laptop := browsertest.Start(t)
	firstTab := a.signIn(laptop, "ann", 1)
	secondTab := laptop.Open(a.teamURL(1))
	awaitViewer(secondTab, "ann")
	phone := a.signIn(browsertest.Start(t), "ann", 1)
	for _, page := range []*browsertest.Page{firstTab, secondTab, phone} {
		page.Allow("status of 401")
	}

	// No ticket changes and no token expires, so only the revocation can stop the second tab.
	firstTab.Click("#sign-out button")
	awaitLoginForm(firstTab)
	awaitLoginForm(secondTab)

	t.Log("The user's other device continues, and the user can sign in again.")
	again := a.signIn(laptop, "ann", 1)
	a.insert(1, "Printer")
	awaitTexts(t, phone, "li span", "Printer")
	awaitTexts(t, again, "li span", "Printer")

	t.Log("A page whose session has ended goes to the login form at the next change.")
	again.Allow("status of 401")
	a.exec(`delete from django_session`)
	a.insert(1, "Laptop")
	awaitLoginForm(phone)
}

// This test runs alone, because its tokens leave little time for a renewal.
func TestDjango_TokenRenewal(t *testing.T) {
	const lifetime = 8 * time.Second
	a := newDjangoApp(t)
	const name = "tickets/auth.py"
	require.Contains(t, a.files[name], "minutes=15")
	a.write(t, name, strings.Replace(a.files[name], "minutes=15", fmt.Sprint("seconds=", lifetime.Seconds()), 1))
	a.serve("htmx.org")
	ann := a.signIn(browsertest.Start(t), "ann", 1)
	ann.Allow("status of 401")

	expiry := time.Now().Add(lifetime)
	testenv.Eventually(t, "the first token has expired", func() bool { return time.Now().After(expiry) })
	a.insert(1, "Printer")
	awaitTexts(t, ann, "li span", "Printer")

	a.exec(`delete from django_session`)
	awaitLoginForm(ann)
}

func TestDjango_Tests(t *testing.T) {
	t.Parallel()
	a := newDjangoApp(t)
	require.NoError(t, os.CopyFS(filepath.Join(a.dir, "tickets"), os.DirFS("testdata/django")))
	require.Contains(t, a.shell(a.example("manage.py test")), "Ran 3 tests")

	t.Log("The guide's tests fail if the table is not streamed.")
	const name = "tickets/migrations/0002_fanfare.py"
	a.write(t, name, strings.Replace(a.files[name], "select fanfare.stream_table", "-- ", 1))
	output, err := a.try(a.example("manage.py test"))
	require.Error(t, err)
	require.Contains(t, output, "FAILED (failures=3)")
}

func TestDjango_Migrations(t *testing.T) {
	t.Parallel()
	a := newDjangoApp(t)
	ci := a.example("fanfare doctor")
	a.exec(`insert into tickets_team (id) values (1)`)
	a.insert(1, "Printer")
	requireSignal := func(table string) {
		t.Helper()
		a.exec(`begin; update ` + table + ` set closed = true`)
		require.Equal(t, "tickets 1", pgtest.Query[string](t, a.db, `select channel || ' ' || scope from fanfare.pending_frames()`))
		a.exec(`rollback`)
	}
	revert := func() {
		t.Helper()
		a.shell("python manage.py migrate tickets 0002")
	}
	writeMigration := func(operations string) {
		t.Helper()
		a.write(t, laterMigration, `from django.db import migrations, models
from django.db.migrations import AddField, AlterField, RemoveField, RenameField, RenameModel, RunSQL

class Migration(migrations.Migration):
    dependencies = [("tickets", "0002_fanfare")]
    operations = [`+operations+"]\n")
	}

	a.write(t, laterMigration, a.files[laterMigration])
	a.shell(ci)
	requireSignal("tickets_ticket")
	revert()
	requireSignal("tickets_ticket")

	writeMigration(`
		AlterField("ticket", "team", models.ForeignKey("tickets.Team", models.CASCADE, null=True)),
		RenameField("ticket", "team", "group"),
		RenameModel("Ticket", "Issue")`)
	a.shell(ci)
	requireSignal("tickets_issue")
	revert()

	for _, operations := range []string{
		`AlterField("ticket", "team", models.ForeignKey("tickets.Team", models.CASCADE, db_comment="The owner"))`,
		`AlterField("team", "id", models.AutoField(primary_key=True))`,
		`AddField("ticket", "region", models.CharField(max_length=10, default="")),
		RunSQL("select fanfare.stream_table('tickets_ticket', 'regions', scope => '{region}')"),
		AlterField("ticket", "region", models.CharField(max_length=20, default=""))`,
	} {
		writeMigration(operations)
		output, err := a.try(ci)
		require.Error(t, err, operations)
		require.Contains(t, output, "cannot alter type of a column used in a trigger definition", operations)
	}

	writeMigration(`RemoveField("ticket", "team")`)
	output, err := a.try(ci)
	require.Error(t, err, output)
	require.Contains(t, output, "cannot drop column team_id")

	// Django 5 adds CASCADE.
	writeMigration(`RunSQL("alter table tickets_ticket drop column team_id cascade")`)
	a.shell("python manage.py migrate")
	output, err = a.try(ci)
	require.Error(t, err, output)
	require.Regexp(t, `(?i)fail +triggers`, output)
}
