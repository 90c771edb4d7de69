//go:build unix

package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"
)

// roleEnvVar names an environment variable. If it is set, the test binary acts as a fake
// child process, and the value selects the behavior (see runFakeChild).
const roleEnvVar = "FANFARE_BENCH_TEST_ROLE"

func TestMain(m *testing.M) {
	if role, ok := os.LookupEnv(roleEnvVar); ok {
		os.Exit(runFakeChild(role))
	}
	goleak.VerifyTestMain(m)
}

// runFakeChild is the main function of a fake child process.
func runFakeChild(role string) int {
	switch role {
	case "server":
		fmt.Println("backlog in memory")
		fmt.Println("serving on 127.0.0.1:4711; try: something")
		// Write more than the stdout pipe can buffer, which blocks unless the parent keeps reading.
		fmt.Println(strings.Repeat("x", 1<<20))
		awaitSIGTERM()
		return 0
	case "hang":
		fmt.Fprintln(os.Stderr, "waiting for the database")
		awaitSIGTERM()
		return 0
	case "startup-error":
		fmt.Fprintln(os.Stderr, strings.Repeat("earlier ", 1000)+"\nthe file is in use")
		return 1
	case "crash":
		fmt.Println("serving on 127.0.0.1:4711")
		fmt.Fprintln(os.Stderr, "panic: something")
		return 2
	case "json":
		fmt.Printf("{\"args\": %q}\n", strings.Join(os.Args[1:], " "))
		return 0
	case "invalid-json":
		fmt.Println("hello")
		return 0
	}
	panic(role)
}

func awaitSIGTERM() {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	<-signals
}

// roleEnv returns the environment that selects a role.
func roleEnv(role string) []string { return append(os.Environ(), roleEnvVar+"="+role) }

func executable(t *testing.T) string {
	t.Helper()
	path, err := os.Executable()
	require.NoError(t, err)
	return path
}

func processExists(pid int) bool { return syscall.Kill(pid, 0) == nil }

func TestServer_RestartAndStop(t *testing.T) {
	r := &Run{}
	start := func(ctx context.Context) (*process, error) {
		return startProcess(ctx, executable(t), roleEnv("server"))
	}
	server, err := r.startServer(t.Context(), start)
	require.NoError(t, err)
	require.Equal(t, "127.0.0.1:4711", server.Address)
	require.True(t, processExists(server.PID))
	firstPID := server.PID
	require.NoError(t, server.Restart(t.Context()))
	require.False(t, processExists(firstPID))
	require.True(t, processExists(server.PID))
	require.NotEqual(t, firstPID, server.PID)
	assert.NoError(t, r.runCleanups(t.Context()))
	require.False(t, processExists(server.PID))
	require.NoError(t, server.Stop())
}

func TestProcess_StartupFailure(t *testing.T) {
	shortCtx, cancel := context.WithTimeoutCause(t.Context(), 300*time.Millisecond, errors.New("test deadline"))
	defer cancel()
	for _, c := range []struct {
		role string
		ctx  context.Context
		want []string
	}{
		{"startup-error", t.Context(), []string{"exited during startup", "exit status 1: the file is in use"}},
		{"hang", shortCtx, []string{"test deadline"}},
	} {
		p, err := startProcess(c.ctx, executable(t), roleEnv(c.role))
		require.Error(t, err)
		for _, want := range c.want {
			require.Contains(t, err.Error(), want)
		}
		// The error must quote only the end of the child's stderr, plus a short prefix.
		require.LessOrEqual(t, len(err.Error()), 3*tailBufferSize/2)
		require.False(t, processExists(p.command.Process.Pid))
	}
	_, err := startProcess(t.Context(), "/nowhere/fanfare", nil)
	require.Error(t, err)
	require.Contains(t, err.Error(), "start server")
}

func TestProcess_ReportsCrash(t *testing.T) {
	p, err := startProcess(t.Context(), executable(t), roleEnv("crash"))
	if err == nil { // startProcess returned before it noticed the crash
		<-p.exited
		err = p.stop()
	}
	require.ErrorContains(t, err, "exit status 2: panic: something")
}

func TestRunReference(t *testing.T) {
	r := &Run{Config: Config{Reference: executable(t)}}
	t.Setenv(roleEnvVar, "json")
	var result struct{ Args string }
	require.NoError(t, r.RunReference(t.Context(), &result, "publish", "--callers", "3"))
	require.Equal(t, "publish --callers 3", result.Args)
	t.Setenv(roleEnvVar, "invalid-json")
	err := r.RunReference(t.Context(), &result, "publish")
	require.Error(t, err)
	require.Contains(t, err.Error(), `invalid JSON`)
	t.Setenv(roleEnvVar, "startup-error")
	err = r.RunReference(t.Context(), &result, "publish")
	require.ErrorAs(t, err, new(*exec.ExitError))
	require.ErrorContains(t, err, "the file is in use")
}

func TestServerEnv_IgnoresInheritedSettings(t *testing.T) {
	t.Setenv("FANFARE_STORE", "postgres://production/app")
	t.Setenv("FANFARE_BACKLOG", "1")
	r := &Run{}
	env, err := r.serverEnv(t.Context())
	require.NoError(t, err)
	envText := strings.Join(env, "\n")
	require.NotContains(t, envText, "production")
	require.NotContains(t, envText, "FANFARE_BACKLOG")
	require.Contains(t, envText, "FANFARE_STORE=sqlite:/")
	assert.NoError(t, r.runCleanups(t.Context()))
}

func TestMeasure_ChecksFileLimit(t *testing.T) {
	var limit unix.Rlimit
	require.NoError(t, unix.Getrlimit(unix.RLIMIT_NOFILE, &limit))
	require.NoError(t, checkFileLimit(1))
	if limit.Cur > 1<<40 {
		t.Skip("open files are unlimited")
	}
	c := Case{Name: "c", Sizes: Sizes{Connections: int(limit.Cur)}}
	err := (&Scenario{Name: "s"}).Measure(t.Context(), Config{Rounds: 1}, &c)
	require.ErrorContains(t, err, "ulimit -n")
}
