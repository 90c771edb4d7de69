//go:build e2e

package e2e

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestPublishLines_LargeRoundTrip(t *testing.T) {
	t.Parallel()
	count := testenv.Scale(20_000, 100_000)
	var input strings.Builder
	edgeCaseLines := []string{"", "carriage\rreturn", "\x00\x1b\xff", strings.Repeat("long ", 1000)}
	for i := range count {
		if i%100 < len(edgeCaseLines) {
			fmt.Fprintln(&input, edgeCaseLines[i%100])
		} else {
			fmt.Fprintln(&input, i)
		}
	}
	_, address := servicetest.Serve(t, "--data-dir", t.TempDir(), "--backlog", strconv.Itoa(count))
	publish := command(t, "publish c s --lines --server", address)
	publish.Stdin = strings.NewReader(input.String())
	require.Equal(t, count, strings.Count(output(t, publish), "\n"))
	require.Equal(t, input.String(), output(t, command(t, "subscribe c s --server", address, "--count", strconv.Itoa(count))))
}

func TestPublishLines_ServerKilled(t *testing.T) {
	t.Parallel()
	server, address := serveInMemory(t)
	cmd := endlessPublisher(t, address)
	cmd.Args = append(cmd.Args, "--timeout=2s")
	publisher := servicetest.Launch(t, cmd)
	awaitOutput(t, publisher, `-3\n`) // the position of the third frame
	server.Kill()
	require.EqualError(t, publisher.AwaitExit(t.Context()), "exit status 1")
	require.Regexp(t, `line \d+ .*: timed out .*; last error: .*; lines 1-\d+.* were stored; .*input after line \d+ was not sent`, publisher.Stderr.String())
}

// When standard output is a closed pipe, "fanfare publish" must survive SIGPIPE so that it
// can report which frames it stored. Read-only commands exit silently, like other Unix
// tools.
func TestBrokenPipe(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	runWithBrokenStdout := func(cmd *exec.Cmd, wantExit string) string {
		reader, writer, err := os.Pipe()
		require.NoError(t, err)
		defer writer.Close()
		require.NoError(t, reader.Close())
		var stderr strings.Builder
		cmd.Stdout, cmd.Stderr = writer, &stderr
		require.EqualError(t, cmd.Run(), wantExit)
		return stderr.String()
	}
	stderr := runWithBrokenStdout(endlessPublisher(t, address), "exit status 1")
	storedCount := headSequence(t, address)
	require.Contains(t, stderr, fmt.Sprintf("stored; input after line %d was not sent; to resume: tail -n +%d ", storedCount, storedCount+1))
	require.Contains(t, runWithBrokenStdout(command(t, "publish c s --server", address), "exit status 1"), "broken pipe; the frame was stored")
	require.Empty(t, runWithBrokenStdout(command(t, "streams --server", address), "signal: broken pipe"))

	if runtime.GOOS == "linux" { // see term.PipeClosed
		for range 3 {
			output(t, command(t, "task enqueue c g --data x --max-attempts 1 --server", address))
		}
		worker := command(t, "task run c g --concurrency 2 --server", address, "--", "cat")
		require.Contains(t, runWithBrokenStdout(worker, "exit status 1"), "output pipe is closed")
		const sharedPipe = `set -o pipefail; "$0" task run c g --server "$1" -- sh -c 'yes; echo failed >&2; exit 3' 2>&1 | head`
		require.EqualError(t, exec.Command("bash", "-c", sharedPipe, testenv.Build(t, "cmd/fanfare"), address).Run(), "exit status 1")
		require.Equal(t, 3, strings.Count(output(t, command(t, "task list --state waiting --json --server", address)), "\n"))
	}
}

func TestBrokenPipe_ClosedLogStopsWorker(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	defer writer.Close()
	require.NoError(t, reader.Close())
	output(t, command(t, "task enqueue c g --data x --server", address))
	worker := command(t, "task run c g --server", address, "--", "sh", "-c", "echo working >&2")
	worker.Stderr = writer
	require.NoError(t, worker.Start())
	defer time.AfterFunc(testenv.Timeout, func() { _ = worker.Process.Kill() }).Stop()
	require.EqualError(t, worker.Wait(), "exit status 1")
}

// Ctrl-C also ends the reader in "fanfare task run ... 2>&1 | tee log", before the worker logs that it stops.
func TestInterrupt_WorkerFinishesItsTaskWithoutItsLog(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	output(t, command(t, "task enqueue c g --data x --server", address))
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	worker := command(t, "task run c g --server", address, "--", "sh", "-c", "echo started; sleep 1")
	worker.Stdout, worker.Stderr = writer, writer
	require.NoError(t, worker.Start())
	require.NoError(t, writer.Close())
	for lines := bufio.NewScanner(reader); lines.Text() != "started"; { // log lines come first
		require.True(t, lines.Scan())
	}
	require.NoError(t, reader.Close())
	require.NoError(t, worker.Process.Signal(os.Interrupt))
	require.NoError(t, worker.Wait())
	require.Empty(t, output(t, command(t, "task list --state running --json --server", address)))
}

func TestCompletion_Bash(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	for _, channel := range []string{"chat/messages", "chat/$(touch injected)", "orders"} {
		output(t, command(t, "publish --server", address, channel, "s"))
	}
	const script = `
# A minimal replacement for the bash-completion package.
_get_comp_words_by_ref() { words=("${COMP_WORDS[@]}") cword=$COMP_CWORD cur=${COMP_WORDS[COMP_CWORD]} prev=${COMP_WORDS[COMP_CWORD - 1]}; }
fanfare() { "$FANFARE_TEST_BINARY" "$@"; }
source <(fanfare completion bash)
complete_words() {
	COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)) COMP_LINE="$*" COMP_POINT=${#COMP_LINE} COMP_TYPE=9 COMPREPLY=()
	__start_fanfare
	printf '%s\n' "${COMPREPLY[*]}"
}
complete_words fanfare subscribe ch
complete_words fanfare subscribe chat/messages s --from l
complete_words fanfare strea
`
	dir := t.TempDir()
	var words []string
	testenv.Eventually(t, "the server to respond within the completion timeout", func() bool {
		bash := exec.Command("bash", "--norc", "-c", script)
		bash.Dir = dir
		bash.Env = append(os.Environ(), "FANFARE_TEST_BINARY="+testenv.Build(t, "cmd/fanfare"), "FANFARE_SERVER="+address)
		words = strings.Fields(output(t, bash))
		// The completions "live" and "streams" need no server. If only those two appear, the
		// channel lookup timed out, so try again.
		return len(words) != 2
	})
	require.Equal(t, []string{"chat/messages", "live", "streams"}, words)
	require.NoFileExists(t, filepath.Join(dir, "injected"))
}

// A shell stops its script after Ctrl-C only if the signal ends the running command.
func TestInterrupt_ExitStatus(t *testing.T) {
	t.Parallel()
	server, address := serveInMemory(t)
	interrupt := func(p *servicetest.Process, readyPattern string) error {
		awaitOutput(t, p, readyPattern)
		require.NoError(t, p.Signal(os.Interrupt))
		return p.AwaitExit(t.Context())
	}
	want := "signal: interrupt"
	if signal.Ignored(os.Interrupt) { // the tests run as a background job
		want = "exit status 130"
	}
	subscriber := servicetest.Launch(t, command(t, "subscribe c s --count 1 --json --server", address))
	require.EqualError(t, interrupt(subscriber, "caught_up"), want)
	terminated := servicetest.Launch(t, command(t, "subscribe c s --json --server", address))
	awaitOutput(t, terminated, "caught_up")
	require.NoError(t, terminated.Signal(syscall.SIGTERM))
	require.NoError(t, terminated.AwaitExit(t.Context()), "SIGTERM is not Ctrl-C")
	publisher := servicetest.Launch(t, endlessPublisher(t, address))
	require.EqualError(t, interrupt(publisher, `-3\n`), want)
	require.Contains(t, publisher.Stderr.String(), "were stored")

	output(t, command(t, "task enqueue c g --data working --server", address))
	worker := servicetest.Launch(t, command(t, "task run c g --server", address, "--", "cat"))
	require.NoError(t, interrupt(worker, "working"))
	edge := servicetest.Launch(t, command(t, "edge --http 127.0.0.1:0 --drain-delay 0 --server", address))
	require.NoError(t, interrupt(edge, "health on"))
	require.NoError(t, interrupt(server, ""))
}
