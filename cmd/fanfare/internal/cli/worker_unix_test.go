//go:build unix

package cli

import (
	"bufio"
	"io"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestTaskRun_ReportsResultsAndStopsGracefully(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.mustRun("task enqueue c g --max-attempts 1 --data", "echo broken >&2; exit 3")
	// The second task runs until this file is removed.
	gateFile := tempFile(t, "")
	worker := s.withEnv("GATE=" + gateFile).start("task run c g -- sh")
	worker.await("broken")
	s.mustRun("task enqueue c g --header a=b --data",
		`echo $FANFARE_TASK_ID $FANFARE_TASK_ATTEMPT $FANFARE_TASK_HEADERS; while [ -e "$GATE" ]; do sleep 0.02; done`)
	worker.await(`^2 1 {"a":"b"}\n`)
	s.mustRun("task enqueue c g")
	worker.interrupt()
	worker.await("stopping")
	require.NoError(t, os.Remove(gateFile))
	worker.wait().expect(exitOK, "broken\n")

	tasks := decodeLines(t, s.mustRun("task list --json"))
	require.Equal(t, []any{"dead", "completed", "waiting"}, fieldValues(tasks, "state"))
	require.Equal(t, "exit status 3: broken", tasks[0]["last_error"])
}

func TestTaskRun_CancellationKillsProcessGroup(t *testing.T) {
	t.Parallel()
	sh := startServer(t).shell
	sh.mustRun("task enqueue c g")
	r, w, err := os.Pipe()
	require.NoError(t, err)
	defer r.Close()
	require.NoError(t, r.SetReadDeadline(time.Now().Add(testenv.Timeout)))
	pipedShell := sh
	pipedShell.stdout = w
	// The script exits on SIGTERM, but its child ignores the signal and keeps the pipe open.
	// The pipe therefore reaches EOF only if the worker kills the whole process group.
	worker := pipedShell.start("task run c g --stop-timeout 0 -- sh -c", `trap 'exit 0' TERM; (trap '' TERM; echo; exec sleep 600) 2>&- & wait`)
	_, err = bufio.NewReader(r).ReadByte()
	require.NoError(t, err)
	worker.stop().expect(exitOK)

	require.NoError(t, w.Close())
	_, err = io.ReadAll(r)
	require.NoError(t, err, "the script's child process survived and still has the pipe open")
	require.Subset(t, decodeLines(t, sh.mustRun("task list --json"))[0], object{"state": "waiting", "attempt": 0.0})
}

func TestTaskRun_CommandTimeoutFailsAttempt(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.run("task run c g --command-timeout -1s -- cat").expectError(exitUsage, "--command-timeout")
	s.mustRun("task enqueue c g --max-attempts 1")
	// Exit status 0 after SIGTERM must not complete the task.
	worker := s.start("task run c g --command-timeout 200ms -- sh -c", `trap 'exit 0' TERM; sleep 600 & wait`)
	testenv.Eventually(t, "the task to die", func() bool { return s.mustRun("task list --state dead --json") != "" })
	worker.stop().expect(exitOK)
	require.Contains(t, decodeLines(t, s.mustRun("task list --json"))[0]["last_error"], "timed out after 200ms")
}

func TestTaskRun_StartupErrors(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.mustRun("task enqueue c g")
	s.mustRun("task enqueue c g")
	s.withServer(deadAddress).run("task run c g -- cat").expectError(exitFailed, "cannot connect")
	s.run("task run c g -- no-such-command").expectError(exitFailed, "no-such-command")

	// A missing interpreter is detected only by starting the script. By then the worker has
	// claimed one of the two tasks, which counts as an attempt for that task.
	script := tempFile(t, "#!/no/such/interpreter\n")
	require.NoError(t, os.Chmod(script, 0o700))
	s.run("task run c g --", script).expect(exitFailed, "cannot start")
	require.ElementsMatch(t, []any{1.0, 0.0}, fieldValues(decodeLines(t, s.mustRun("task list --json")), "attempt"))
}
