//go:build e2e

package llmstream_test

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/examples/internal/launch"
	"github.com/fanfare-io/fanfare/service/servicetest/browsertest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

// postgresMain lets browsertest.Run wrap pgtest.Run, so that the tests have both a
// browser and PostgreSQL.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestAnswer_CompleteAfterReloadCrashAndSeal(t *testing.T) {
	d := newDemo(t)
	kill := d.startFanfare()
	d.startBackend()
	browser := browsertest.Start(t)
	firstPage := browser.Open("http://" + d.pageAddr)
	firstPage.Click("button")
	d.generate(1000)
	awaitStatus(firstPage, "Streaming", 1000)
	answerURL := browsertest.Eval[string](firstPage, "location.href")

	// The reloaded page must replay 2,000 tokens, which is more than the default backlog of
	// 1,000 frames.
	reloadedPage := browser.Open(answerURL)
	d.generate(1000)
	awaitStatus(reloadedPage, "Streaming", 2000)
	reloadedPage.Reload()
	awaitStatus(reloadedPage, "Streaming", 2000)

	// The model produces tokens before, during and after the outage.
	d.generate(1000)
	firstPage.Wait("more tokens", tokenCountJS+" > 2000")
	kill()
	d.generate(1000)
	firstPage.Wait("the outage", statusJS+" === 'Reconnecting'", statusJS)
	kill = d.startFanfare()
	awaitStatus(firstPage, "Streaming", 4000)
	d.generate(1000)
	for _, page := range []*browsertest.Page{firstPage, reloadedPage} {
		page.Allow(`net::ERR_|status of 503`)
		d.requireComplete(page)
	}

	kill()
	d.restartAndAwaitCleanup()
	pageAfterSeal := browser.Open(answerURL)
	d.requireComplete(pageAfterSeal)
	d.requireNoReconnect(pageAfterSeal)

	// Closing stdin makes the next generation fail.
	require.NoError(t, d.backendStdin.Close())
	pageAfterSeal.Click("button")
	awaitStatus(pageAfterSeal, "Generation failed", 0)
	pageAfterSeal.Navigate(answerURL + "-unknown")
	awaitStatus(pageAfterSeal, "Answer not found", 0)
}

const (
	statusJS     = `document.getElementById('status').textContent`
	tokenCountJS = `Number(document.getElementById('count').textContent)`
)

func awaitStatus(page *browsertest.Page, want string, tokens int) {
	page.Wait("the status", fmt.Sprintf("%s === %q && %s === %d", statusJS, want, tokenCountJS, tokens), statusJS, tokenCountJS)
}

// demo runs two processes: a Fanfare server on PostgreSQL, and the example's backend, which
// is started by testdata/backend.py.
type demo struct {
	t                                *testing.T
	binary, database, transcriptPath string
	pageAddr, httpAddr, grpcAddr     string
	backendStdin                     io.WriteCloser // each line makes the fake model produce 1,000 tokens
}

func newDemo(t *testing.T) *demo {
	return &demo{
		t: t, binary: testenv.Build(t, "cmd/fanfare"), database: pgtest.NewDatabase(t), transcriptPath: filepath.Join(t.TempDir(), "transcript"),
		pageAddr: testenv.FreeAddress(t), httpAddr: testenv.FreeAddress(t), grpcAddr: testenv.FreeAddress(t),
	}
}

// start runs a command and waits for readyURL. The returned function sends SIGKILL and
// waits for the exit.
func (d *demo) start(command *exec.Cmd, readyURL string) (kill func()) {
	command.Stderr = d.t.Output()
	require.NoError(d.t, command.Start())
	kill = func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	}
	d.t.Cleanup(kill)
	probe := launch.Process{Name: command.Path, ReadyURL: readyURL}
	require.NoError(d.t, probe.AwaitReady(d.t.Context()))
	return kill
}

func (d *demo) startFanfare() (kill func()) {
	command := exec.Command(d.binary, append(launch.ReplicaArgs("answers", d.httpAddr, d.grpcAddr),
		"--http-allowed-origin", "http://"+d.pageAddr, "--http-retry", "100ms")...)
	command.Env = launch.Environment(d.database)
	return d.start(command, "http://"+d.httpAddr+"/healthz")
}

func (d *demo) startBackend() {
	// python.sh installs the dependencies on its first run. Run it once now, so that the
	// installation does not count against the startup timeout of the backend.
	const python = "../../clientlib/python/python.sh"
	output, err := exec.Command(python, "--version").CombinedOutput()
	require.NoError(d.t, err, "%s", output)

	_, port, _ := strings.Cut(d.pageAddr, ":")
	command := exec.Command(python, "testdata/backend.py", d.transcriptPath, "--port", port, "--grpc", d.grpcAddr, "--http", d.httpAddr)
	d.backendStdin, err = command.StdinPipe()
	require.NoError(d.t, err)
	d.start(command, "http://"+d.pageAddr)
}

// generate lets the model produce more tokens, in multiples of 1,000. It does not wait.
func (d *demo) generate(tokens int) {
	_, err := io.WriteString(d.backendStdin, strings.Repeat("\n", tokens/1000))
	require.NoError(d.t, err)
}

func (d *demo) generatedText() string {
	text, err := os.ReadFile(d.transcriptPath)
	require.NoError(d.t, err)
	return string(text)
}

func (d *demo) requireComplete(page *browsertest.Page) {
	d.t.Helper()
	awaitStatus(page, "Complete", 5000)
	require.Equal(d.t, d.generatedText(), browsertest.Eval[string](page, `document.getElementById('answer').textContent`))
	page.Wait("the end of the subscription", `document.body.dataset.connection === 'ended'`)
}

// restartAndAwaitCleanup starts a new server, whose cache is empty, and waits until the
// server's cleanup job (the janitor) has run. The sealed answer must survive the cleanup.
// To detect the cleanup, this method closes a marker stream and waits for the marker's
// frame to be deleted. It first shortens the grace period, so that the frame can be deleted
// at once.
func (d *demo) restartAndAwaitCleanup() {
	conn := pgtest.Dial(d.t, d.database)
	pgtest.Exec(d.t, conn, `update fanfare.settings set grace = '1 millisecond'`)
	pgtest.Exec(d.t, conn, `select fanfare.publish('marker', '', 'x'); select fanfare.close_stream('marker', '')`)
	d.startFanfare()
	testenv.Eventually(d.t, "the janitor deletes the marker", func() bool {
		return pgtest.Query[bool](d.t, conn, `select not exists (select from fanfare.channel_frames join fanfare.streams s using (stream_id) where s.channel = 'marker')`)
	})
}

// requireNoReconnect checks that clients stop reconnecting to a sealed stream. It opens a
// plain EventSource, which must read the answer and close after one reconnect delay.
// Meanwhile, the page's own subscription must not reconnect.
func (d *demo) requireNoReconnect(page *browsertest.Page) {
	page.Run(fmt.Sprintf(`{
		window.seen = { text: '', opens: 0, stateChanges: 0 };
		new MutationObserver(() => seen.stateChanges++).observe(document.body, { attributeFilter: ['data-connection'] });
		dispatchEvent(new Event('online'));
		window.source = new EventSource('http://%s/v1/events?channel=answers&scope=' + new URLSearchParams(location.search).get('answer'));
		source.addEventListener('open', () => seen.opens++);
		source.addEventListener('token', (event) => seen.text += event.data);
	}`, d.httpAddr))
	page.Wait("EventSource stops", `source.readyState === EventSource.CLOSED`, "seen.opens")
	type seen struct {
		Text         string `json:"text"`
		Opens        int    `json:"opens"`
		StateChanges int    `json:"stateChanges"`
	}
	require.Equal(d.t, seen{Text: d.generatedText(), Opens: 1}, browsertest.Eval[seen](page, "seen"))
}
