package sqlitebacklog

import (
	"bufio"
	"context"
	"database/sql"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Tests that need a separate process, user or resource limit re-execute the test binary.
// These environment variables make the binary run one of childRoles instead of the tests.
const (
	childRoleEnv = "FANFARE_TEST_CHILD"
	childPathEnv = "FANFARE_TEST_PATH"
	// childUnprivilegedEnv, if set, makes the child drop root privileges.
	childUnprivilegedEnv = "FANFARE_TEST_UNPRIVILEGED"
)

var childRoles = map[string]func(path string) error{
	"count":   printFrameCount,
	"open":    openAndCloseStore,
	"hold":    keepStoreOpen,
	"publish": runPublishingChild,
}

func TestMain(m *testing.M) {
	role := os.Getenv(childRoleEnv)
	if role == "" {
		goleak.VerifyTestMain(m)
		return
	}
	// A child process exits with syscall.Exit, because os.Exit would write coverage data,
	// which fails after the child has dropped its privileges.
	run := childRoles[role]
	var err error
	if run == nil {
		err = fmt.Errorf("unknown role %q", role)
	} else if os.Getenv(childUnprivilegedEnv) != "" {
		err = dropPrivileges()
	}
	if err == nil {
		err = run(os.Getenv(childPathEnv))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		syscall.Exit(1)
	}
	syscall.Exit(0)
}

// registerChildRole adds a role to childRoles. It returns a dummy value so that it can
// be called at package level, as in "var _ = registerChildRole(...)".
func registerChildRole(role string, run func(path string) error) struct{} {
	childRoles[role] = run
	return struct{}{}
}

// childCommand returns a command that runs role. The process is killed when the test ends.
func childCommand(t *testing.T, role, path string) *exec.Cmd {
	t.Helper()
	testenv.Integration(t)
	binary, err := os.Executable()
	require.NoError(t, err)
	c := exec.CommandContext(t.Context(), binary)
	c.Env = append(os.Environ(), childRoleEnv+"="+role, childPathEnv+"="+path)
	// syscall.Exit skips the race detector's check at exit, so make the child fail as soon
	// as a data race is detected.
	c.Env = append(c.Env, "GORACE=halt_on_error=1")
	return c
}

// runChild runs a child to completion and returns its standard error.
func runChild(t *testing.T, c *exec.Cmd) (output string, failed bool) {
	t.Helper()
	var stderr strings.Builder
	c.Stderr = &stderr
	err := c.Run()
	if err != nil && c.ProcessState == nil {
		t.Fatalf("run a child: %v", err)
	}
	return stderr.String(), err != nil
}

// setUnprivileged makes a child drop root privileges so that file modes apply.
func setUnprivileged(c *exec.Cmd) { c.Env = append(c.Env, childUnprivilegedEnv+"=1") }

// startChild starts a child and returns its output lines. The caller must call Wait.
func startChild(t *testing.T, c *exec.Cmd) *bufio.Scanner {
	t.Helper()
	stdout, err := c.StdoutPipe()
	require.NoError(t, err)
	c.Stderr = os.Stderr
	require.NoError(t, c.Start())
	return bufio.NewScanner(stdout)
}

// openAndCloseStore opens a store and closes it.
func openAndCloseStore(path string) error {
	s, err := Open(context.Background(), Config{Path: path})
	if err != nil {
		return err
	}
	s.Close()
	return nil
}

// keepStoreOpen keeps a store open until its standard input ends.
func keepStoreOpen(path string) error {
	s, err := Open(context.Background(), Config{Path: path})
	if err != nil {
		return err
	}
	fmt.Println("open")
	_, err = io.Copy(io.Discard, os.Stdin)
	s.Close()
	return err
}

// openAndRunStore opens a store and runs it until stop is called. It is for child
// processes, which have no testing.T.
func openAndRunStore(cfg Config) (s *Store, stop func(), err error) {
	if s, err = Open(context.Background(), cfg); err != nil {
		return nil, nil, err
	}
	return s, runStoreInBackground(s), nil
}

// runStoreInBackground runs s in a new goroutine. The returned function
// stops and closes the store.
func runStoreInBackground(s *Store) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = s.Run(ctx)
	}()
	return func() {
		cancel()
		<-done
		s.Close()
	}
}

func publishText(s *Store, stream backlog.StreamName, payload string) (backlog.Outcome, error) {
	return backlog.Publish(context.Background(), s, backlog.Publication{Stream: stream, Payload: []byte(payload)})
}

// countFramesInChild counts the stored frames from a separate process, which opens the
// database file directly as the sqlite3 shell would.
func countFramesInChild(t *testing.T, path string) int {
	t.Helper()
	out, err := childCommand(t, "count", path).Output()
	require.NoError(t, err)
	n, err := strconv.Atoi(string(out))
	require.NoError(t, err)
	return n
}

func printFrameCount(path string) error {
	db, err := sql.Open("sqlite", path)
	if err != nil {
		return err
	}
	var n int
	if err := db.QueryRow("select count(*) from channel_frames").Scan(&n); err != nil {
		return err
	}
	fmt.Print(n)
	return db.Close()
}
