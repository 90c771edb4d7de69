//go:build compat

package compat

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// On their default settings, these tools drop the tables and views that their models lack.
func TestSchemaTool_FailsOnDefaultsAndWorksWithTheGuide(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile(filepath.Join(testenv.Root(t), "docs/guides/existing-application.md"))
	require.NoError(t, err)
	for _, tool := range []struct{ name, config, command, settingsFormat string }{
		{"MikroORM", "mikro-orm.config", "mikro-orm schema:update --run", "schemaGenerator: {%s}"},
		{"Drizzle Kit 1", "drizzle.config", "drizzle-kit push", "%s"},
	} {
		t.Run(tool.name, func(t *testing.T) {
			t.Parallel()
			row := regexp.MustCompile(`(?m)^\| ` + tool.name + ` \|.*$`).FindString(string(guide))
			var settings []string
			for _, code := range regexp.MustCompile("`(\\w+: .*?)`").FindAllStringSubmatch(row, -1) {
				settings = append(settings, code[1])
			}
			require.NotEmpty(t, settings)
			config, err := os.ReadFile("testdata/" + tool.config + ".mjs")
			require.NoError(t, err)

			url := servicetest.MigrateDatabase(t, pgtest.NewDatabase(t))
			conn := pgtest.Dial(t, url)
			pgtest.Exec(t, conn, `create table tickets (id serial primary key, tenant_id text not null);
				select fanfare.stream_table('tickets', scope => '{tenant_id}')`)
			const objectsSQL = `select array(select pg_get_triggerdef(oid) from pg_trigger where not tgisinternal
				union all select relname from pg_class where relnamespace = 'fanfare'::regnamespace
				union all select proname from pg_proc where pronamespace = 'fanfare'::regnamespace order by 1)`
			objects := pgtest.Query[[]string](t, conn, objectsSQL)
			_, address := servicetest.Serve(t, "--store", url, "--migrate", "off")
			run := func(settings, flags string) (string, error) {
				cmd := frameworkCommand(t, t.TempDir(), `ln -s "${FANFARE_TEST_SCHEMA_TOOLS:?}/node_modules" .
					cp "$FANFARE_TEST_SCHEMA_TOOLS/package.json" .
					cat > `+tool.config+`.js
					node_modules/.bin/`+tool.command+flags)
				cmd.Stdin = strings.NewReader(strings.Replace(string(config), "...settings", settings, 1))
				cmd.Env = append(cmd.Env, "DATABASE_URL="+url)
				output, err := cmd.CombinedOutput()
				require.Equal(t, objects, pgtest.Query[[]string](t, conn, objectsSQL), "%s", output)
				return string(output), err
			}

			output, err := run("", "")
			// Drizzle Kit first asks whether to drop the tables that have rows.
			if answers := regexp.MustCompile(`\{ "type": "confirm_data_loss".*\}`).FindAllString(output, -1); answers != nil {
				output, err = run("", " --hints '["+strings.Join(answers, ",")+"]'")
			}
			require.Error(t, err, output)
			require.Contains(t, output, "exclude_fanfare_from_your_schema_tool")

			pgtest.Exec(t, conn, "select fanfare.publish('tickets', 'acme', 'stored'), fanfare.enqueue('jobs', 'emails', 'waiting')")
			output, err = run(fmt.Sprintf(tool.settingsFormat, strings.Join(settings, ", ")), "")
			require.NoError(t, err, output)
			require.Equal(t, []byte("waiting"), pgtest.Query[[]byte](t, conn, "select payload from fanfare.tasks"))
			sub := subscribe(t, clienttest.New(t, address), clientlib.Stream{Channel: "tickets", Scope: "acme"})
			require.Equal(t, "stored", string(next[*clientlib.Frame](t, sub).Payload))
			pgtest.Exec(t, conn, "insert into tickets (tenant_id, title) values ('acme', 'uses the new column')")
			require.EqualValues(t, 2, next[*clientlib.Frame](t, sub).Position.Sequence)
		})
	}
}
