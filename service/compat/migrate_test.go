//go:build compat

package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Each line in the guide's table of migration tools must install the same
// functions as Migrate. A tool that rewrites placeholders could change them without an error.
func TestMigrationSQL_InstallsThroughMigrationTools(t *testing.T) {
	t.Parallel()
	root, tools := testenv.Root(t), os.Getenv("FANFARE_TEST_COMPAT_PACKAGES")
	require.NotEmpty(t, tools, "run make test-compat to install the migration tools")
	guide, err := os.ReadFile(filepath.Join(root, "docs/guides/existing-application.md"))
	require.NoError(t, err)
	rows := regexp.MustCompile("(?m)^\\| (\\S+) \\| (Python|Node.js) \\| `(.*)` \\|$").FindAllStringSubmatch(string(guide), -1)
	require.Len(t, rows, 6)
	script, err := pgbacklog.MigrationSQL(pgbacklog.DefaultSchema)
	require.NoError(t, err)
	functions := func(t *testing.T, url string) []string {
		return pgtest.Query[[]string](t, pgtest.Dial(t, url), "select array(select pg_get_functiondef(oid) from pg_proc where pronamespace = 'fanfare'::regnamespace order by 1)")
	}
	want := functions(t, servicetest.MigrateDatabase(t, pgtest.NewDatabase(t)))
	for _, row := range rows {
		tool, language, line := row[1], row[2], row[3]
		t.Run(tool, func(t *testing.T) {
			t.Parallel()
			interpreter, program := "node", "migrate.cjs"
			if language == "Python" {
				interpreter, program = filepath.Join(tools, "bin/python"), "migrate.py"
			}
			url := pgtest.NewDatabase(t)
			cmd := exec.CommandContext(t.Context(), interpreter, filepath.Join(root, "service/compat/testdata", program), tool, url, line)
			cmd.Dir, cmd.Stdin = t.TempDir(), strings.NewReader(script)
			cmd.Env = append(cmd.Environ(), "NODE_PATH="+filepath.Join(tools, "node_modules"))
			mustRunCommand(t, cmd)
			require.Equal(t, want, functions(t, url))
		})
	}
}

// On its default settings, MikroORM drops the tables and triggers that its models lack.
func TestSchemaTool_MikroORMKeepsStreamedTableAndTask(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile(filepath.Join(testenv.Root(t), "docs/guides/existing-application.md"))
	require.NoError(t, err)
	row := regexp.MustCompile("(?m)^\\| MikroORM \\| In `(\\w+)`(.*)$").FindStringSubmatch(string(guide))
	require.NotNil(t, row)
	var settings []string
	for _, code := range regexp.MustCompile("`(.*?)`").FindAllStringSubmatch(row[2], -1) {
		settings = append(settings, code[1])
	}
	config, err := os.ReadFile("testdata/mikro-orm.config.mjs")
	require.NoError(t, err)

	url := servicetest.MigrateDatabase(t, pgtest.NewDatabase(t))
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `create table tickets (id serial primary key, tenant_id text not null);
		select fanfare.stream_table('tickets', scope => '{tenant_id}');
		select fanfare.publish('tickets', 'acme', 'stored'), fanfare.enqueue('jobs', 'emails', 'waiting')`)
	const triggersSQL = "select array(select pg_get_triggerdef(oid) from pg_trigger where not tgisinternal order by 1)"
	triggers := pgtest.Query[[]string](t, conn, triggersSQL)

	cmd := frameworkCommand(t, t.TempDir(), `ln -s "${FANFARE_TEST_MIKRO_ORM:?}/node_modules" .
		cp "$FANFARE_TEST_MIKRO_ORM/package.json" .
		cat > mikro-orm.config.js
		"${FANFARE_TEST_NEW_NODE:?}" node_modules/.bin/mikro-orm schema:update --run`)
	cmd.Stdin = strings.NewReader(strings.Replace(string(config), "...settings", row[1]+": {"+strings.Join(settings, ", ")+"}", 1))
	cmd.Env = append(cmd.Env, "DATABASE_URL="+url)
	mustRunCommand(t, cmd)

	require.Equal(t, triggers, pgtest.Query[[]string](t, conn, triggersSQL))
	require.Equal(t, []byte("waiting"), pgtest.Query[[]byte](t, conn, "select payload from fanfare.tasks"))
	_, address := servicetest.Serve(t, "--store", url, "--migrate", "off")
	sub := subscribe(t, clienttest.New(t, address), clientlib.Stream{Channel: "tickets", Scope: "acme"})
	require.Equal(t, "stored", string(next[*clientlib.Frame](t, sub).Payload))
	pgtest.Exec(t, conn, "insert into tickets (tenant_id, title) values ('acme', 'uses the new column')")
	require.EqualValues(t, 2, next[*clientlib.Frame](t, sub).Position.Sequence)
}
