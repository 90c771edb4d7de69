//go:build e2e

// Package e2e_test runs the routes of docs/guides/ai-sdk.md with the packed TypeScript client, and
// its page with the AI SDK in a browser.
package e2e_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets browsertest.Run wrap pgtest.Run.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestAISDKGuide(t *testing.T) {
	guide := testenv.ReadDoc(t, "docs/guides/ai-sdk.md")
	project := buildProject(t, guide.Block(t, "ts", ""), guide.Section(t, "Write the page").Block(t, "ts", ""))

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
	arguments := func(command string) string {
		return strings.TrimSpace(strings.TrimPrefix(guide.Block(t, "sh", "fanfare "+command), "fanfare"))
	}
	fanfare(arguments("policy")+" --server "+targets[0], fanfare("token --jwt-secret-file secret --admin", ""))
	token := fanfare(arguments("token"), "")
	producer, other := startApp(t, project, targets, token), startApp(t, project, targets, token)

	browser := browsertest.Start(t)
	// The steps share the model's input, so they run one at a time.
	checkClientTool(t, producer, producer.open(browser, "tool"))
	checkToolCallDuringReload(t, producer, producer.open(browser, "away"))
	checkApproval(t, producer, producer.open(browser, "approval"))
	checkReloadAtEnd(t, producer, producer.open(browser, "end"))
	checkDisconnect(t, producer, producer.open(browser, "disconnect"))
	checkStop(t, producer, producer.open(browser, "stop"), other.open(browser, "stop"))

	t.Log("Another process resumes a long answer, which outlasts a replica.")
	live := producer.open(browser, "long")
	live.ask("count count ... count count ... count")
	live.await("streaming", counted(2000))
	resumed := other.open(browser, "long")
	resumed.await("streaming", counted(2000))
	producer.proceed(t)
	live.Wait("more chunks", "shown.answers.includes('2001 ')")
	replicas[targets[0]].Kill()
	producer.proceed(t)
	live.await("ready", counted(5000))
	resumed.await("ready", counted(5000))
	require.Empty(t, producer.Stderr.String()+other.Stderr.String())
}

func checkClientTool(t *testing.T, a app, page chatPage) {
	t.Log("A reload during or after the second part of an answer keeps the first, and does not run the tool again.")
	page.ask("Before locate After ... Done")
	page.await("streaming", "Before[Oslo]After")
	page.Reload()
	page.await("streaming", "Before[Oslo]After")
	a.proceed(t)
	page.await("ready", "Before[Oslo]AfterDone")
	saved := page.saved()
	page.reloadAndRequire("Before[Oslo]AfterDone")
	require.Equal(t, 1, browsertest.Eval[int](page.Page, "toolRuns()"))
	require.Equal(t, saved, page.saved())

	t.Log("A deleted answer does not return.")
	page.post("delete")
	page.reloadAndRequire("")
}

func checkToolCallDuringReload(t *testing.T, a app, page chatPage) {
	t.Log("A tool that the model calls while the page is away runs once.")
	page.ask("Before ... locate After")
	page.await("streaming", "Before")
	page.Run("chat.stop()")
	a.proceed(t)
	page.awaitSaved()
	page.Reload()
	page.await("ready", "Before[Oslo]After")

	t.Log("So does a tool that the model calls during a replay.")
	page.ask("One ... locate Two")
	page.await("streaming", "Before[Oslo]After|One")
	page.Reload()
	page.await("streaming", "Before[Oslo]After|One")
	a.proceed(t)
	page.await("ready", "Before[Oslo]After|One[Oslo]Two")
	require.Equal(t, 2, browsertest.Eval[int](page.Page, "toolRuns()"))
}

func checkApproval(t *testing.T, a app, page chatPage) {
	t.Log("An answer that continues after an approval survives a reload.")
	page.ask("Before pay After ... Done")
	page.await("ready", "Before[approval-requested]")
	page.reloadAndRequire("Before[approval-requested]")
	page.Run("void chat.addToolApprovalResponse({ id: chat.lastMessage.parts.at(-1).approval.id, approved: true })")
	page.await("streaming", "Before[paid]After")
	page.Reload()
	page.await("streaming", "Before[paid]After")
	a.proceed(t)
	page.await("ready", "Before[paid]AfterDone")
}

func checkReloadAtEnd(t *testing.T, a app, page chatPage) {
	t.Log("The answer ends after the page has loaded the chat, and before it asks for the answer.")
	page.ask("One ... Two")
	page.await("streaming", "One")
	page.Run("sessionStorage.hold = true")
	page.Reload()
	page.Wait("the request", "window.release")
	a.proceed(t)
	page.awaitSaved()
	page.Run("release()")
	page.await("ready", "OneTwo")
}

func checkDisconnect(t *testing.T, a app, page chatPage) {
	t.Log("A page that lost its connection in the background resumes.")
	page.Allow("net::ERR_")
	page.ask("Before locate After ... Done")
	page.await("streaming", "Before[Oslo]After")
	page.Hide()
	_, err := http.Get(a.url + "disconnect") //nolint:bodyclose // the server closes this connection too
	require.Error(t, err)
	page.Wait("the error", "chat.status === 'error'")
	page.Show()
	page.await("streaming", "Before[Oslo]After")
	a.proceed(t)
	page.await("ready", "Before[Oslo]AfterDone")
}

func checkStop(t *testing.T, a app, page, elsewhere chatPage) {
	t.Log("The answer outlasts the request that began it, until another process stops it.")
	page.ask("One ... Two")
	page.await("streaming", "One")
	page.Reload()
	page.await("streaming", "One")
	require.NotContains(t, a.Log(), "model aborted")
	elsewhere.post("stop")
	page.await("ready", "One")
	_, err := a.AwaitOutput(t.Context(), "model aborted")
	require.NoError(t, err)
	a.proceed(t)
	page.awaitSaved()
	page.reloadAndRequire("One")
}

// counted returns the text of the model's first chunks of "count".
func counted(chunks int) string {
	var text strings.Builder
	for n := range chunks {
		fmt.Fprintf(&text, "%d é😀\n", n)
	}
	return text.String()
}

// chatPage is testdata/index.html.
type chatPage struct {
	*browsertest.Page
	t *testing.T
}

// ask sends a message, which is the script for the model in testdata/app.ts.
func (p chatPage) ask(script string) {
	p.t.Helper()
	p.Wait("the saved chat", "window.resumed")
	p.Run(fmt.Sprintf("void chat.sendMessage({ text: %q })", script))
}

// await waits until the page has a status and shows exactly these answers, which "|" separates.
func (p chatPage) await(status, answers string) {
	p.t.Helper()
	text, err := json.Marshal(answers)
	require.NoError(p.t, err)
	p.Wait("the answers", fmt.Sprintf("shown.status === %q && shown.answers === %s", status, text), "shown", "String(chat.error)")
}

func (p chatPage) reloadAndRequire(answers string) {
	p.t.Helper()
	p.Reload()
	p.Wait("the end of resuming", "window.resumed")
	p.await("ready", answers)
}

func (p chatPage) post(action string) {
	p.t.Helper()
	p.Run(fmt.Sprintf("fetch(`/api/chat/${chat.id}/%s`, { method: 'POST' })", action))
}

func (p chatPage) saved() string {
	p.t.Helper()
	return browsertest.Eval[string](p.Page, "fetch(`/api/chat/${chat.id}`).then((response) => response.text())")
}

func (p chatPage) awaitSaved() {
	p.t.Helper()
	testenv.Eventually(p.t, "the answer is saved", func() bool { return !strings.Contains(p.saved(), "answerId") })
}

// buildProject installs the client's tarball in a new directory, type-checks and compiles the
// guide's code, and builds the page.
func buildProject(t *testing.T, routes, chat string) string {
	t.Helper()
	tools := os.Getenv("FANFARE_TEST_E2E_PACKAGES")
	require.NotEmpty(t, tools, "FANFARE_TEST_E2E_PACKAGES is not set; run make test-e2e")
	client, err := filepath.Abs("..")
	require.NoError(t, err)
	project := t.TempDir()
	run(t, project, exec.Command(filepath.Join(client, "install-agent.sh"), project))
	for _, name := range []string{"ai", "@ai-sdk", "react", "react-dom", "resumable-stream"} {
		require.NoError(t, os.Symlink(filepath.Join(tools, "node_modules", name), filepath.Join(project, "node_modules", name)))
	}
	require.NoError(t, os.CopyFS(project, os.DirFS("testdata")))
	require.NoError(t, os.WriteFile(filepath.Join(project, "package.json"), []byte(`{"type": "module"}`), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(project, "routes.ts"), []byte(routes), 0o600))
	require.NoError(t, os.WriteFile(filepath.Join(project, "chat.ts"), []byte(chat), 0o600))
	run(t, project, exec.Command(filepath.Join(client, "node_modules/.bin/tsc"),
		"--strict", "--skipLibCheck", "--module", "nodenext", "--target", "es2022", "routes.ts", "chat.ts"))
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
	t     *testing.T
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
	return app{Process: process, t: t, url: match[1], stdin: stdin}
}

func (a app) open(browser *browsertest.Browser, chat string) chatPage {
	return chatPage{browser.Open(a.url + "?chat=" + chat), a.t}
}

// proceed lets the model continue after a "..." in its script. It does not wait.
func (a app) proceed(t *testing.T) {
	t.Helper()
	_, err := io.WriteString(a.stdin, "\n")
	require.NoError(t, err)
}
