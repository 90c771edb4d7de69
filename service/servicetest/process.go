package servicetest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Process is a child process, usually a fanfare server, whose output is recorded. It is
// safe for concurrent use.
type Process struct {
	// Stdout and Stderr record the two output streams. Log returns them interleaved.
	Stdout, Stderr testenv.Logs

	cmd      *exec.Cmd
	combined testenv.Logs
	exited   chan struct{}
	err      error // set before exited is closed
}

// Command builds the fanfare binary and returns a command that runs it. The command does
// not inherit FANFARE_* and OTEL_* environment variables.
func Command(t testing.TB, args ...string) *exec.Cmd {
	t.Helper()
	cmd := exec.Command(testenv.Build(t, "cmd/fanfare"), args...)
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "FANFARE_") || strings.HasPrefix(v, "OTEL_") })
	return cmd
}

// Serve runs "fanfare serve" with flags until the test ends, and waits until it is ready.
// The server uses free loopback ports unless flags set --grpc or --http.
func Serve(t testing.TB, flags ...string) (p *Process, grpcAddr string) {
	t.Helper()
	cmd := Command(t, append([]string{"serve"}, flags...)...)
	cmd.Env = append(cmd.Env, "FANFARE_GRPC=127.0.0.1:0", "FANFARE_HTTP=127.0.0.1:0")
	p = Launch(t, cmd)
	grpcAddr, err := p.AwaitReady(t.Context())
	require.NoError(t, err)
	return p, grpcAddr
}

// Launch starts cmd and kills it when the test ends. It logs the output if the test fails.
func Launch(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p, err := StartProcess(cmd)
	require.NoError(t, err)
	t.Cleanup(func() {
		p.Kill()
		p.AssertNoPanic(t)
		if t.Failed() {
			t.Logf("output of %s:\n%s", cmd, p.Log())
		}
	})
	return p
}

// StartProcess starts cmd, replacing its Stdout and Stderr. The caller must stop the process,
// and then call [Process.AssertNoPanic] if it is a server.
func StartProcess(cmd *exec.Cmd) (*Process, error) {
	p := &Process{cmd: cmd, exited: make(chan struct{})}
	cmd.Stdout, cmd.Stderr = io.MultiWriter(&p.Stdout, &p.combined), io.MultiWriter(&p.Stderr, &p.combined)
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		p.err = cmd.Wait()
		close(p.exited)
	}()
	return p, nil
}

// AwaitOutput waits until the output matches a regular expression, and returns the match
// followed by its groups. It fails if the process exits, ctx is done or [testenv.Timeout]
// passes first.
func (p *Process) AwaitOutput(ctx context.Context, pattern string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	re := regexp.MustCompile(pattern)
	for exited := false; ; {
		if match := re.FindStringSubmatch(p.Log()); match != nil {
			return match, nil
		}
		if exited {
			return nil, fmt.Errorf("process exited without printing %q: %w", pattern, errors.Join(p.err, errors.New(p.Log())))
		}
		select {
		case <-time.After(5 * time.Millisecond):
		case <-p.exited:
			exited = true
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for output %q: %w", pattern, ctx.Err())
		}
	}
}

// AwaitReady waits for the startup banner of "fanfare serve" and returns the gRPC address.
func (p *Process) AwaitReady(ctx context.Context) (string, error) {
	match, err := p.AwaitOutput(ctx, `serving on (\S+); try: `)
	if err != nil {
		return "", err
	}
	return match[1], nil
}

// AwaitExit waits for the process to exit and returns the result of [exec.Cmd.Wait]. It
// fails if ctx is done or [testenv.Timeout] passes first.
func (p *Process) AwaitExit(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	select {
	case <-p.exited:
		return p.err
	case <-ctx.Done():
		return fmt.Errorf("wait for process to exit: %w", ctx.Err())
	}
}

// AssertNoPanic fails the test if the process has logged a panic. Clients resume after a recovered
// panic, so only the log shows it.
func (p *Process) AssertNoPanic(t testing.TB) {
	t.Helper()
	assert.Empty(t, p.combined.Lines("ERROR", "panic"), "the process recovered from a panic")
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Signal sends a signal to the process. SIGTERM makes a server drain.
func (p *Process) Signal(s os.Signal) error { return p.cmd.Process.Signal(s) }

// Kill kills the process if it is still running, and waits for it to exit.
func (p *Process) Kill() {
	_ = p.cmd.Process.Kill()
	<-p.exited
}

// Log returns the standard output and standard error written so far.
func (p *Process) Log() string { return p.combined.String() }

// ResidentBytes returns the resident set size in bytes. It requires Linux; see proc(5).
func (p *Process) ResidentBytes() (int64, error) {
	statm, err := os.ReadFile(fmt.Sprintf("/proc/%d/statm", p.PID()))
	if err != nil {
		return 0, err
	}
	fields := strings.Fields(string(statm))
	if len(fields) < 2 {
		return 0, fmt.Errorf("malformed statm %q; the process may have exited", statm)
	}
	pages, err := strconv.ParseInt(fields[1], 10, 64)
	return pages * int64(os.Getpagesize()), err
}

// SocketPath returns a path for a Unix socket in a new temporary directory. It avoids
// t.TempDir, whose paths can exceed the limit of about 100 bytes for a socket path.
func SocketPath(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "fanfare-")
	require.NoError(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return filepath.Join(dir, "grpc.sock")
}
