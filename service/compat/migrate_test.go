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
	"github.com/fanfare-io/fanfare/service/servicetest"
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
