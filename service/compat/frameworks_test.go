//go:build compat

package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// frameworkCommand returns a command that runs a shell script in dir. In the script, $0 is the
// repository, and $tools is the directory in which deploy/dev/tools.mk installs the frameworks.
func frameworkCommand(t *testing.T, dir, script string) *exec.Cmd {
	t.Helper()
	const setup = `tools=${FANFARE_TEST_COMPAT_PACKAGES:?}; export PYTHONPATH="$0/clientlib/python" PYTHONDONTWRITEBYTECODE=1; `
	cmd := exec.Command("sh", "-ec", setup+script, testenv.Root(t))
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(testenv.Build(t, "cmd/fanfare"))+string(os.PathListSeparator)+os.Getenv("PATH"))
	return cmd
}

func TestTestingGuide(t *testing.T) {
	t.Parallel()
	guide := testenv.ReadDoc(t, "docs/guides/testing.md")

	// The SQL examples run as an application's role, with the guide's grants.
	url := pgtest.NewDatabase(t)
	mustRunCommand(t, servicetest.Command(t, "migrate", "--store", url))
	conn := pgtest.Dial(t, url)
	role := conn.Config().Database + "_shop"
	pgtest.Exec(t, conn, strings.ReplaceAll(`create role shop; grant usage on schema fanfare to shop;
		grant execute on function fanfare.send, fanfare.enqueue to shop;`+guide.Block(t, "sql", ""), "shop", role))

	for _, test := range []struct{ language, script, want string }{
		{"go", `file=$PWD/shop_test.go; cd "$0"; go test -v "$file"`, "--- PASS: TestPay"},
		{"python", `"$tools/bin/python" -m pytest -W error`, " 4 passed"},
		{"ts", `"$0/clientlib/typescript/setup.sh"; mkdir -p node_modules/@fanfare; ln -s "$0/clientlib/typescript" node_modules/@fanfare/client
			ln -s "$tools/node_modules/vitest" node_modules; NO_COLOR=1 "$tools/node_modules/.bin/vitest" run`, " 2 passed"},
	} {
		t.Run(test.language, func(t *testing.T) {
			// A code block starts with a comment that names its file, except in Go.
			dir := t.TempDir()
			files := guide.Files(test.language)
			if test.language == "go" {
				files = []testenv.DocFile{{Name: "shop_test.go", Code: guide.Block(t, "go", "")}}
			}
			for _, file := range files {
				require.NoError(t, os.WriteFile(filepath.Join(dir, file.Name), []byte(file.Code), 0o600))
			}
			cmd := frameworkCommand(t, dir, test.script)
			cmd.Env = append(cmd.Env, "DATABASE_URL="+url, "PGOPTIONS=-c role="+role)
			require.Contains(t, mustRunCommand(t, cmd), test.want)
		})
	}
	pgtest.Exec(t, conn, "drop owned by "+role+"; drop role "+role)
}

// The client is packed, not linked: Jest ignores only the files whose real path is in node_modules.
func TestTestingGuide_ComponentUnderJest(t *testing.T) {
	t.Parallel()
	server, _ := servicetest.Serve(t, "--store", "sqlite::memory:")
	console, err := server.AwaitOutput(t.Context(), `console on (\S+)/`)
	require.NoError(t, err)
	dir := filepath.Join(t.TempDir(), "app")
	require.NoError(t, os.CopyFS(dir, os.DirFS("testdata/jest")))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "jest.config.js"), []byte(guideBlock(t, "testing.md", "// jest.config.js")), 0o600))

	cmd := frameworkCommand(t, dir, `ln -s "${FANFARE_TEST_JEST:?}/node_modules" ..
		echo '{}' > package.json
		npm install --offline --no-audit "./$(npm pack --loglevel=warn "$0/clientlib/browser")"
		../node_modules/.bin/jest --no-cache --no-color`)
	cmd.Env = append(cmd.Env, "SERVER_URL="+console[1])
	require.Regexp(t, `Tests: +1 passed`, mustRunCommand(t, cmd))
}

func TestPython_Gevent(t *testing.T) {
	t.Parallel()
	_, address := servicetest.Serve(t, "--store", "sqlite::memory:")
	const (
		patch = "import gevent.monkey; gevent.monkey.patch_all()\n"
		load  = "from fanfare import Client, FrameInput\n"
		// There are more subscribers than gevent has pool threads. The alarm ends a stalled process.
		use = `
import signal, sys
signal.alarm(60)
client = Client(sys.argv[1])
try:
    client.publish("c", "", "a")
except RuntimeError as error:
    print(error)
    sys.exit()
readers = [gevent.spawn(lambda: len(list(client.subscribe("c").frames()))) for _ in range(30)]
gevent.idle()
with client.publisher() as publisher:
    publisher.publish(FrameInput("c", "", "b", seal=True))
print(sum(reader.get() for reader in readers), "frames")
client.close()
`
	)
	for program, want := range map[string]string{patch + load + use: "60 frames", load + patch + use: "patch_all() first"} {
		cmd := frameworkCommand(t, t.TempDir(), `"$tools/bin/python" - `+address)
		cmd.Stdin = strings.NewReader(program)
		require.Contains(t, mustRunCommand(t, cmd), want)
	}
}
