package pgtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func defaultSettings(t testing.TB) []string {
	settings := []string{
		"listen_addresses=127.0.0.1",
		"unix_socket_directories=",
		"max_connections=200",
		"shared_buffers=64MB",
		"log_line_prefix=%m [%p] %a ",
	}
	if isTest(t) {
		settings = append(settings, "fsync=off", "wal_init_zero=off", "log_checkpoints=off")
	}
	return settings
}

// Server is a PostgreSQL server owned by one test. Start and stop it only from that
// test's goroutine.
type Server struct {
	t testing.TB // nil for the one server that all tests in the process share

	dir     *workDir
	port    int
	process *exec.Cmd
	exited  chan struct{} // closed when process has been reaped
}

// Start starts a server with settings ("name=value", as in postgresql.conf).
// When t ends, the server is stopped and its data is deleted.
func Start(t testing.TB, settings ...string) *Server {
	t.Helper()
	testenv.Integration(t)
	s, err := launch(append(defaultSettings(t), settings...))
	require.NoError(t, err)
	s.bindToTest(t)
	return s
}

func (s *Server) bindToTest(t testing.TB) {
	s.t = t
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("end of the server's log:\n%s", s.logTail())
		}
		assert.NoError(t, s.remove())
	})
}

// URL returns the URL of the named database on this server.
func (s *Server) URL(database string) string {
	return fmt.Sprintf("postgres://postgres@127.0.0.1:%d/%s?sslmode=disable", s.port, database)
}

// NewDatabase creates an empty database and returns its URL. The database lasts as
// long as the server.
func (s *Server) NewDatabase(t testing.TB) string {
	t.Helper()
	return s.URL(createDatabase(t, s.URL("postgres"), emptyTemplate))
}

// Stop shuts the server down and waits for it to exit. mode is a pg_ctl shutdown mode:
// "smart" waits for clients to disconnect, "fast" terminates their sessions, and
// "immediate" simulates a crash.
func (s *Server) Stop(mode string) {
	s.t.Helper()
	require.NoError(s.t, s.stop(mode))
}

// Restart stops the server (see [Server.Stop]) and starts it again.
func (s *Server) Restart(mode string) {
	s.t.Helper()
	s.Stop(mode)
	s.StartAgain()
}

// StartAgain starts a stopped server, on the same port.
func (s *Server) StartAgain() {
	s.t.Helper()
	require.NoError(s.t, s.start())
}

// CrashBackend kills one backend, and waits until the server has recovered. Unlike a restart, that
// keeps the postmaster and its start time. All sessions end, and unwritten WAL is lost.
func (s *Server) CrashBackend() {
	s.t.Helper()
	victim, witness := Dial(s.t, s.URL("postgres")), Dial(s.t, s.URL("postgres"))
	require.NoError(s.t, syscall.Kill(int(victim.PgConn().PID()), syscall.SIGKILL))
	testenv.Eventually(s.t, "the crash", func() bool { return witness.Ping(s.t.Context()) != nil })
	testenv.Eventually(s.t, "recovery", func() bool { return execute(s.URL("postgres"), "select") == nil })
}

// CopyFile copies a file into the data directory, with the owner and mode that PostgreSQL
// requires of a private key. The copy has the same base name.
func (s *Server) CopyFile(path string) {
	s.t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(s.t, err)
	require.NoError(s.t, s.dir.writeDataFile(filepath.Base(path), string(content)))
}

// PID returns the process id of the postmaster.
func (s *Server) PID() int { return s.process.Process.Pid }

// Standby starts a streaming hot standby of s. The standby is removed when the test ends.
func (s *Server) Standby(settings ...string) *Server {
	s.t.Helper()
	standby, err := newServer(s.baseBackup, slices.Concat(defaultSettings(s.t), settings,
		[]string{fmt.Sprintf("primary_conninfo=host=127.0.0.1 port=%d user=postgres", s.port)}))
	if err != nil {
		s.t.Fatalf("start a standby: %v", err)
	}
	standby.bindToTest(s.t)
	return standby
}

func launch(settings []string) (*Server, error) {
	return newServer((*workDir).initialize, settings)
}

// newServer starts a server on the data directory that populate creates.
func newServer(populate func(*workDir) error, settings []string) (*Server, error) {
	dir, err := newWorkDir()
	if err != nil {
		return nil, err
	}
	s := &Server{dir: dir}
	if err = populate(dir); err == nil {
		s.port, err = testenv.FreePort()
	}
	if err == nil {
		err = dir.configure(append(settings, fmt.Sprint("port=", s.port)))
	}
	if err == nil {
		err = s.start()
	}
	if err != nil {
		return nil, errors.Join(err, s.remove())
	}
	return s, nil
}

func (s *Server) running() bool {
	if s.process == nil {
		return false
	}
	select {
	case <-s.exited:
		return false
	default:
		return true
	}
}

// start starts the postmaster and waits until it accepts connections.
func (s *Server) start() error {
	if s.running() {
		return errors.New("postgres is already running")
	}
	log, err := os.OpenFile(s.dir.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	process := s.dir.command(filepath.Join(s.dir.binDir, "postgres"), "-D", s.dir.dataDir())
	process.Stdout, process.Stderr = log, log
	if err := process.Start(); err != nil {
		return fmt.Errorf("start postgres: %w", err)
	}
	exited := make(chan struct{})
	go func() {
		_ = process.Wait() // the server log has the exit reason
		close(exited)
	}()
	s.process, s.exited = process, exited
	return s.awaitReady()
}

// awaitReady polls the status line (line 8) of postmaster.pid, as pg_ctl does.
func (s *Server) awaitReady() error {
	deadline := time.After(testenv.Timeout)
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-s.exited:
			return fmt.Errorf("postgres exited during startup:\n%s", s.logTail())
		case <-deadline:
			return fmt.Errorf("postgres was not ready within %s:\n%s", testenv.Timeout, s.logTail())
		}
		lines := strings.Split(readFileOrEmpty(s.dir.pidFile()), "\n")
		if len(lines) >= 8 && lines[0] == fmt.Sprint(s.PID()) && strings.TrimSpace(lines[7]) == "ready" {
			return nil
		}
	}
}

func (s *Server) stop(mode string) error {
	if !s.running() {
		return nil
	}
	signals := map[string]syscall.Signal{"smart": syscall.SIGTERM, "fast": syscall.SIGINT, "immediate": syscall.SIGQUIT}
	signal, ok := signals[mode]
	if !ok {
		return fmt.Errorf(`invalid stop mode %q: want "smart", "fast" or "immediate"`, mode)
	}
	if err := s.process.Process.Signal(signal); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return fmt.Errorf("stop postgres: %w", err)
	}
	select {
	case <-s.exited:
		return nil
	case <-time.After(testenv.Timeout):
		return fmt.Errorf("postgres did not stop (%s) within %s:\n%s", mode, testenv.Timeout, s.logTail())
	}
}

func (s *Server) remove() error {
	err := s.stop("immediate")
	return errors.Join(err, s.dir.remove())
}

func (s *Server) logTail() string {
	log := readFileOrEmpty(s.dir.logFile())
	const limit = 4000
	if len(log) > limit {
		log = "…" + log[len(log)-limit:]
	}
	return log
}

// baseBackup copies the running server's data into dir and marks it as a standby.
func (s *Server) baseBackup(dir *workDir) error {
	conn := Dial(s.t, s.URL("postgres"))
	defer conn.Close(context.Background())
	Exec(s.t, conn, "select pg_backup_start('pgtest', true)")
	if err := copyDataDir(s.dir.dataDir(), dir.dataDir(), dir.owner); err != nil {
		return err
	}
	label := Query[string](s.t, conn, "select labelfile from pg_backup_stop(false)")
	return errors.Join(dir.writeDataFile("backup_label", label), dir.writeDataFile("standby.signal", ""))
}

// readFileOrEmpty returns the contents of a file without trailing newlines, or "" if the
// file cannot be read.
func readFileOrEmpty(path string) string {
	content, _ := os.ReadFile(path)
	return strings.TrimRight(string(content), "\n")
}

// BinDir returns the directory of the server's programs.
func (s *Server) BinDir() string { return s.dir.binDir }

// RunClient runs a program from the server's installation, such as pg_dump or psql, and
// fails the test if the program fails.
func (s *Server) RunClient(t testing.TB, program string, args ...string) {
	t.Helper()
	output, err := exec.CommandContext(t.Context(), filepath.Join(s.dir.binDir, program), args...).CombinedOutput()
	require.NoError(t, err, "%s: %s", program, output)
}
