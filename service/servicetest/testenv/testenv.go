// Package testenv provides the test helpers that all packages share. It imports no
// product code, so any test can use it.
//
// This package is not part of the supported Go API and may change in any release.
package testenv

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gofrs/flock"
	"github.com/stretchr/testify/require"
)

// Timeout bounds a wait that is expected to succeed. It is generous so that tests pass
// on a busy machine.
const Timeout = 60 * time.Second

// Integration skips a slow test under go test -short. [Build] and the PostgreSQL test
// helpers call it automatically.
func Integration(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("integration test: run without -short")
	}
}

// Long reports whether FANFARE_LONG is set, which runs load and chaos tests at full size.
func Long() bool { return os.Getenv("FANFARE_LONG") != "" }

// Scale returns its first argument by default, and its second if FANFARE_LONG is set.
func Scale[T any](normal, long T) T {
	if Long() {
		return long
	}
	return normal
}

// Eventually polls condition until it returns true, and fails the test after [Timeout].
// Unlike require.Eventually it polls on the calling goroutine, so condition may call
// t.Fatal or use require.
func Eventually(t testing.TB, description string, condition func() bool) {
	t.Helper()
	deadline := time.Now().Add(Timeout)
	for delay := time.Millisecond; !condition(); delay = min(delay+time.Millisecond, 10*time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out after %s waiting for: %s", Timeout, description)
		}
		time.Sleep(delay)
	}
}

// Logs records the output of a logger or a process. The zero value is ready to use, and
// it is safe for concurrent use.
type Logs struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

// Logger returns a logger that writes records of all levels to l in slog's text format.
func (l *Logs) Logger() *slog.Logger {
	return slog.New(slog.NewTextHandler(l, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

// Write implements io.Writer.
func (l *Logs) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.Write(p)
}

// String returns everything recorded so far.
func (l *Logs) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.buf.String()
}

// Lines returns the recorded lines that contain all the substrings.
func (l *Logs) Lines(substrings ...string) []string {
	var lines []string
	for line := range strings.Lines(l.String()) {
		if !slices.ContainsFunc(substrings, func(s string) bool { return !strings.Contains(line, s) }) {
			lines = append(lines, strings.TrimSuffix(line, "\n"))
		}
	}
	return lines
}

var goModPath = sync.OnceValues(exec.Command("go", "env", "GOMOD").Output)

// Root returns the absolute path of the repository.
func Root(t testing.TB) string {
	t.Helper()
	file, err := goModPath()
	require.NoError(t, err)
	return filepath.Dir(strings.TrimSpace(string(file)))
}

// StreamName is a row of backlog/testdata/stream_names.json, which the Go, SQL and JavaScript
// validators must all agree with. Write and Read name the field that makes the stream invalid
// for publishers and for subscribers. They are empty if the stream is valid.
type StreamName struct{ Channel, Scope, Write, Read string }

// StreamNames returns the shared table of test names.
func StreamNames(t testing.TB) (names []StreamName) {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(Root(t), "backlog", "testdata", "stream_names.json"))
	require.NoError(t, err)
	require.NoError(t, json.Unmarshal(data, &names))
	require.NotEmpty(t, names)
	return names
}

// builds maps a package directory to a func() error that builds it once.
var builds sync.Map

// Build compiles a main package, such as "cmd/fanfare", and returns the binary's path.
// Binaries are kept in bin/test, so test packages share them and "go build" relinks them
// only after a change.
func Build(t testing.TB, dir string) string {
	t.Helper()
	Integration(t)
	root := Root(t)
	bin := filepath.Join(root, "bin", "test")
	build, _ := builds.LoadOrStore(dir, sync.OnceValue(func() error {
		if err := os.MkdirAll(bin, 0o755); err != nil {
			return err
		}
		// go test runs packages in parallel processes. The file lock keeps two processes from
		// writing the same binary at once.
		lock := flock.New(filepath.Join(bin, ".lock"))
		if err := lock.Lock(); err != nil {
			return err
		}
		defer lock.Close()
		if out, err := exec.Command("go", "build", "-C", root, "-buildvcs=false", "-ldflags=-s -w", "-o", bin, "./"+dir).CombinedOutput(); err != nil {
			return fmt.Errorf("build %s: %w\n%s", dir, err, out)
		}
		return nil
	}))
	require.NoError(t, build.(func() error)())
	return filepath.Join(bin, path.Base(dir))
}
