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
	"github.com/fanfare-io/fanfare/clientlib/browser/browsertest"
	"github.com/fanfare-io/fanfare/examples/internal/launch"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(browsertest.Run(postgresMain{m})) }

type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

func TestAnswer_CompleteAfterReloadCrashAndSeal(t *testing.T) {
	d := newDemo(t)
	kill := d.startFanfare()
	d.startBackend()
	browser := browsertest.Start(t)
	live := browser.Open("http://" + d.pageAddr)
	live.Click("button")
	d.generate(1000)
	awaitStatus(live, "Streaming", 1000)
	answerURL := browsertest.Eval[string](live, "location.href")

	// The reload needs more than the default backlog.
	reloaded := browser.Open(answerURL)
	d.generate(1000)
	awaitStatus(reloaded, "Streaming", 2000)
	reloaded.Reload()
	awaitStatus(reloaded, "Streaming", 2000)

	// The model produces tokens before, during and after the outage.
	d.generate(1000)
	live.Wait("more tokens", tokenCount+" > 2000")
	kill()
	d.generate(1000)
	live.Wait("the outage", status+" === 'Reconnecting'", status)
	kill = d.startFanfare()
	awaitStatus(live, "Streaming", 4000)
	d.generate(1000)
	for _, page := range []*browsertest.Page{live, reloaded} {
		page.Allow(`net::ERR_|status of 503`)
		d.requireComplete(page)
	}

	kill()
	d.restartAfterGracePeriod()
	late := browser.Open(answerURL)
	d.requireComplete(late)
	d.requireStaysEnded(late)

	require.NoError(t, d.model.Close())
	late.Click("button")
	awaitStatus(late, "Generation failed", 0)
	late.Navigate(answerURL + "-unknown")
	awaitStatus(late, "Answer not found", 0)
}

const (
	status     = `document.getElementById('status').textContent`
	tokenCount = `Number(document.getElementById('count').textContent)`
)

func awaitStatus(page *browsertest.Page, want string, tokens int) {
	page.Wait("the status", fmt.Sprintf("%s === %q && %s === %d", status, want, tokenCount, tokens), status, tokenCount)
}

// demo runs Fanfare on PostgreSQL and the backend through testdata/backend.py.
type demo struct {
	t                            *testing.T
	binary, database, transcript string
	pageAddr, httpAddr, grpcAddr string
	model                        io.WriteCloser // the backend's stdin
}

func newDemo(t *testing.T) *demo {
	return &demo{
		t: t, binary: testenv.Build(t, "cmd/fanfare"), database: pgtest.NewDatabase(t), transcript: filepath.Join(t.TempDir(), "transcript"),
		pageAddr: pgtest.FreeAddress(t), httpAddr: pgtest.FreeAddress(t), grpcAddr: pgtest.FreeAddress(t),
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
	// The first run installs the dependencies, which must not count as startup time.
	const python = "../../clientlib/python/python.sh"
	output, err := exec.Command(python, "--version").CombinedOutput()
	require.NoError(d.t, err, "%s", output)

	_, port, _ := strings.Cut(d.pageAddr, ":")
	command := exec.Command(python, "testdata/backend.py", d.transcript, "--port", port, "--grpc", d.grpcAddr, "--http", d.httpAddr)
	d.model, err = command.StdinPipe()
	require.NoError(d.t, err)
	d.start(command, "http://"+d.pageAddr)
}

// generate lets the model produce more tokens, in multiples of 1,000. It does not wait.
func (d *demo) generate(tokens int) {
	_, err := io.WriteString(d.model, strings.Repeat("\n", tokens/1000))
	require.NoError(d.t, err)
}

func (d *demo) generatedText() string {
	text, err := os.ReadFile(d.transcript)
	require.NoError(d.t, err)
	return string(text)
}

func (d *demo) requireComplete(page *browsertest.Page) {
	d.t.Helper()
	awaitStatus(page, "Complete", 5000)
	require.Equal(d.t, d.generatedText(), browsertest.Eval[string](page, `document.getElementById('answer').textContent`))
	page.Wait("the end of the subscription", `document.body.dataset.connection === 'ended'`)
}

// restartAfterGracePeriod shortens the grace period, starts a server with an empty cache,
// and waits until its janitor has emptied a stream that was closed after the seal.
func (d *demo) restartAfterGracePeriod() {
	conn := pgtest.Dial(d.t, d.database)
	pgtest.Exec(d.t, conn, `update fanfare.settings set grace = '1 millisecond'`)
	pgtest.Exec(d.t, conn, `select fanfare.publish('marker', '', 'x'); select fanfare.close_stream('marker', '')`)
	d.startFanfare()
	testenv.Eventually(d.t, "the janitor deletes the marker", func() bool {
		return pgtest.Query[bool](d.t, conn, `select not exists (select from fanfare.channel_frames join fanfare.streams s using (stream_id) where s.channel = 'marker')`)
	})
}

// requireStaysEnded checks that clients stop reconnecting to a sealed stream. It opens a
// plain EventSource, which must read the answer and close after one reconnect delay.
// Meanwhile, the page's own subscription must not reconnect.
func (d *demo) requireStaysEnded(page *browsertest.Page) {
	page.Run(fmt.Sprintf(`{
		window.seen = { text: '', opens: 0, stateChanges: 0 };
		new MutationObserver(() => seen.stateChanges++).observe(document.body, { attributeFilter: ['data-connection'] });
		dispatchEvent(new Event('online'));
		window.source = new EventSource('http://%s/v1/streams?channel=answers&scope=' + new URLSearchParams(location.search).get('answer'));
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
