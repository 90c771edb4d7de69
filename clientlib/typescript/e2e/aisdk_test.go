//go:build e2e

// Package e2e_test runs the routes of docs/guides/ai-sdk.md with the packed TypeScript client, and
// reads their responses with the AI SDK in a browser.
package e2e_test

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets browsertest.Run wrap pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestAISDKGuide(t *testing.T) {
	guide, err := os.ReadFile("../../../docs/guides/ai-sdk.md")
	require.NoError(t, err)
	snippet := func(pattern string) string {
		match := regexp.MustCompile(pattern).FindSubmatch(guide)
		require.NotNil(t, match, pattern)
		return string(match[1])
	}
	project := buildProject(t, snippet("(?s)```ts\n(.*?)```"))

	secret := filepath.Join(project, "secret")
	require.NoError(t, os.WriteFile(secret, []byte(strings.Repeat("secret", 8)), 0o600))
	database := pgtest.NewDatabase(t)
	replicas := map[string]*servicetest.Process{}
	var targets []string
	for range 2 {
		replica, address := servicetest.Serve(t, "--store", database, "--jwt-secret-file", secret)
		replicas[address] = replica
		targets = append(targets, address)
	}
	// Clients publish through the address that sorts first, and subscribe through the first target.
	slices.Sort(targets)

	fanfare := func(args, token string) string {
		cmd := servicetest.Command(t, strings.Fields(args)...)
		cmd.Env = append(cmd.Env, "FANFARE_TOKEN="+token)
		return run(t, project, cmd)
	}
	fanfare(snippet(`fanfare (policy .*)`)+" --server "+targets[0], fanfare("token --jwt-secret-file secret --admin", ""))
	token := fanfare(snippet(`fanfare (token .*)`), "")
	producer, other := startApp(t, project, targets, token), startApp(t, project, targets, token)

	browser := browsertest.Start(t)
	live, resumed := browser.Open(producer.url), browser.Open(other.url)
	live.Run(`send('first')`)
	producer.generate(t, 2000)
	requireAnswer(t, live, 2000, "")
	resumed.Run(`resume('first')`)
	requireAnswer(t, resumed, 2000, "")

	producer.generate(t, 2000)
	live.Wait("more chunks", "answer.chunks > 2000")
	replicas[targets[0]].Kill()
	producer.generate(t, 1000)
	requireAnswer(t, live, 5000, "finish")
	requireAnswer(t, resumed, 5000, "finish")

	resumed.Reload()
	resumed.Run(`resume('first')`)
	requireAnswer(t, resumed, 5000, "finish")

	// The answer outlasts the request that began it. The model is silent when it is stopped.
	live.Run(`send('second')`)
	live.Wait("the response", "answer.started")
	live.Reload()
	producer.generate(t, 1000)
	live.Run(`resume('second')`)
	requireAnswer(t, live, 1000, "")
	require.NotContains(t, producer.Log(), "model aborted")
	resumed.Run(`fetch('/api/chat/second/stop', { method: 'POST' })`)
	requireAnswer(t, live, 1000, "abort")
	_, err = producer.AwaitOutput(t.Context(), "model aborted")
	require.NoError(t, err)
	require.Empty(t, producer.Stderr.String()+other.Stderr.String())
}

// requireAnswer waits for the number of chunks and checks their text. end is the type of the
// response's last event, or empty if the response must still be open.
func requireAnswer(t *testing.T, page *browsertest.Page, chunks int, end string) {
	t.Helper()
	page.Wait("the answer", fmt.Sprintf("answer.end || (%t && answer.chunks >= %d)", end == "", chunks), "answer.chunks")
	require.Equal(t, end, browsertest.Eval[string](page, "answer.end"))
	var want strings.Builder
	for n := range chunks {
		fmt.Fprintf(&want, "%d é😀\n", n)
	}
	require.Equal(t, want.String(), browsertest.Eval[string](page, "answer.text"))
}

// buildProject installs the client's tarball in a new directory, type-checks and compiles the
// routes, and builds the page.
func buildProject(t *testing.T, routes string) string {
	t.Helper()
	tools := os.Getenv("FANFARE_TEST_E2E_PACKAGES")
	require.NotEmpty(t, tools, "FANFARE_TEST_E2E_PACKAGES is not set; run make test-e2e")
	client, err := filepath.Abs("..")
	require.NoError(t, err)
	project := t.TempDir()
	run(t, project, exec.Command(filepath.Join(client, "install-agent.sh"), project))
	for _, name := range []string{"ai", "resumable-stream"} {
		require.NoError(t, os.Symlink(filepath.Join(tools, "node_modules", name), filepath.Join(project, "node_modules", name)))
	}
	require.NoError(t, os.CopyFS(project, os.DirFS("testdata")))
	require.NoError(t, os.WriteFile(filepath.Join(project, "package.json"), []byte(`{"type": "module"}`), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(project, "routes.ts"), []byte(routes), 0o600))
	run(t, project, exec.Command(filepath.Join(client, "node_modules/.bin/tsc"),
		"--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022", "routes.ts"))
	run(t, project, exec.Command(filepath.Join(tools, "node_modules/.bin/vite"), "build"))
	return project
}

func run(t *testing.T, dir string, cmd *exec.Cmd) string {
	t.Helper()
	cmd.Dir, cmd.Stderr = dir, t.Output()
	output, err := cmd.Output()
	require.NoError(t, err, "%s: %s", cmd, output)
	return strings.TrimSpace(string(output))
}

// app is one process of the application.
type app struct {
	*servicetest.Process
	url   string
	stdin io.Writer
}

func startApp(t *testing.T, project string, targets []string, token string) app {
	t.Helper()
	cmd := exec.Command("node", "server.mjs")
	cmd.Dir = project
	cmd.Env = append(os.Environ(), "FANFARE_TARGETS="+strings.Join(targets, ","), "FANFARE_TOKEN="+token, "no_grpc_proxy=127.0.0.1")
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	process := servicetest.Launch(t, cmd)
	match, err := process.AwaitOutput(t.Context(), `serving (\S+)\n`)
	require.NoError(t, err)
	return app{Process: process, url: match[1], stdin: stdin}
}

// generate lets the model produce more chunks, in multiples of 1,000. It does not wait.
func (a app) generate(t *testing.T, chunks int) {
	t.Helper()
	_, err := io.WriteString(a.stdin, strings.Repeat("\n", chunks/1000))
	require.NoError(t, err)
}
