//go:build unix

package sqlitebacklog

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// These tests are Unix-only because Windows cannot remove or rename open files.

// fileFault describes one way to damage a store's files. The inject function removes or
// replaces a file. The repair function, if not nil, does what an operator would do to fix
// the damage after stopping the server.
type fileFault struct {
	inject, repair func(path string) error
	// suffix, appended to the database path, gives the file that the store's error message
	// must mention.
	suffix string
}

func rename(fromSuffix, toSuffix string) func(path string) error {
	return func(path string) error { return os.Rename(path+fromSuffix, path+toSuffix) }
}

func inSequence(first, second func(path string) error) func(path string) error {
	return func(path string) error { return errors.Join(first(path), second(path)) }
}

func createEmpty(suffix string) func(path string) error {
	return func(path string) error { return os.WriteFile(path+suffix, nil, 0o600) }
}

func moveDirectory(fromSuffix, toSuffix string) func(path string) error {
	return func(path string) error { return os.Rename(filepath.Dir(path)+fromSuffix, filepath.Dir(path)+toSuffix) }
}

var fileFaults = map[string]fileFault{
	"database moved":    {rename("", ".moved"), rename(".moved", ""), ""},
	"database replaced": {inSequence(rename("", ".moved"), createEmpty("")), rename(".moved", ""), ""},
	"replaced by symlink": {
		inSequence(rename("", ".moved"), func(path string) error { return os.Symlink(path+".moved", path) }), rename(".moved", ""), "",
	},
	"directory moved": {moveDirectory("", ".moved"), moveDirectory(".moved", ""), ""},
	"WAL removed":     {func(path string) error { return os.Remove(path + "-wal") }, nil, "-wal"},
	"WAL moved":       {rename("-wal", ".moved"), nil, "-wal"},
	"lock removed":    {func(path string) error { return os.Remove(path + ".lock") }, nil, ".lock"},
	"lock replaced":   {inSequence(rename(".lock", ".moved"), createEmpty(".lock")), nil, ".lock"},
}

// openWithFault opens a store with three frames. After arm is called, inject runs the
// next time the store reads its clock. Every write transaction reads the clock, so this
// injects the fault in the middle of a transaction.
func openWithFault(t *testing.T, inject func(path string) error, log *testenv.Logs) (s *runningStore, arm func()) {
	t.Helper()
	dir := filepath.Join(realTempDir(t), "data")
	require.NoError(t, os.Mkdir(dir, 0o700))
	path := filepath.Join(dir, "fanfare.db")
	armed := false
	clock := func() time.Time {
		if armed {
			armed = false
			assert.NoError(t, inject(path))
		}
		return time.Now()
	}
	s = openRunningWithClock(t, Config{Path: path, Logger: log.Logger()}, clock)
	for _, payload := range []string{"1", "2", "3"} {
		publish(t, s, "a", payload)
	}
	return s, func() { armed = true }
}

// expectWritesRejected asserts that all writes and pings fail and one error was logged.
func expectWritesRejected(t *testing.T, s *runningStore, path string, log *testenv.Logs) {
	t.Helper()
	for range 2 {
		_, err := backlog.Publish(t.Context(), s, frame("a", "x"))
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		_, err = s.PublishBatch(t.Context(), []backlog.Publication{frame("a", "x"), frame("b", "x")})
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		_, err = s.CloseStream(t.Context(), backlog.StreamName{Channel: "a"}, nil)
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		frames := uint64(7)
		require.ErrorIs(t, s.SetPolicy(t.Context(), backlog.Policy{Channel: "a", Backlog: &frames}), backlog.ErrUnavailable)
		err = s.Ping(t.Context())
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		require.ErrorIs(t, err, errFileReplaced)
		requireContains(t, err.Error(), path, "stop the server", "start it again")
	}
	require.Len(t, log.Lines("level=ERROR"), 1)
	require.Empty(t, log.Lines("level=WARN"))
}

// After a file goes missing, the store must not acknowledge writes, because they could be
// lost at the next restart. Frames written before the fault must still be readable once the
// files are repaired.
func TestFiles_MissingFileStopsWrites(t *testing.T) {
	t.Parallel()
	for name, fault := range fileFaults {
		for _, when := range []string{"idle", "in a transaction"} {
			t.Run(name+" "+when, func(t *testing.T) {
				var log testenv.Logs
				s, arm := openWithFault(t, fault.inject, &log)
				want := []string{"1", "2", "3"}
				if when == "idle" {
					require.NoError(t, fault.inject(s.path))
				} else {
					arm()
					_, err := backlog.Publish(t.Context(), s, frame("a", "unknown"))
					require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
					want = append(want, "unknown") // the commit did succeed
				}
				expectWritesRejected(t, s, s.path+fault.suffix, &log)
				require.Equal(t, want, storedPayloads(t, s, "a"))
				s.stop()
				if fault.repair != nil {
					require.NoError(t, fault.repair(s.path))
				}
				reopened := openRunning(t, Config{Path: s.path})
				require.Equal(t, want, storedPayloads(t, reopened, "a"))
				publish(t, reopened, "a", "more")
			})
		}
	}
}

func TestFiles_DeletedFilesAreNotRecreated(t *testing.T) {
	t.Parallel()
	for _, when := range []string{"idle", "in a transaction"} {
		t.Run(when, func(t *testing.T) {
			remove := func(path string) error {
				return errors.Join(os.Remove(path), os.Remove(path+"-wal"), os.Remove(path+"-shm"), os.Remove(path+".lock"))
			}
			var log testenv.Logs
			s, arm := openWithFault(t, remove, &log)
			s.reader.SetMaxIdleConns(0) // new connections must not recreate the file
			if arm(); when == "idle" {
				require.NoError(t, s.Ping(t.Context()))
				s.clock.now() // triggers the fault outside a transaction
			} else {
				_, err := backlog.Publish(t.Context(), s, frame("a", "lost"))
				require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
			}
			expectWritesRejected(t, s, s.path, &log)
			_, err := s.Load(t.Context(), 0, []backlog.LoadRequest{allFrames(backlog.StreamName{Channel: "a"})})
			require.ErrorIs(t, err, backlog.ErrUnavailable)
			s.stop()
			if entries, err := os.ReadDir(filepath.Dir(s.path)); err != nil || len(entries) > 0 {
				t.Errorf("unexpected files %v, error %v", entries, err)
			}
		})
	}
}

func TestFiles_ReplacementFilesAreNotModified(t *testing.T) {
	t.Parallel()
	for name, suffixes := range map[string][]string{"all": {"", "-wal", "-shm", ".lock"}, "WAL only": {"-wal"}} {
		t.Run(name, func(t *testing.T) {
			var log testenv.Logs
			s, _ := openWithFault(t, nil, &log)
			s.reader.SetMaxIdleConns(0)
			content := map[string][]byte{}
			for _, suffix := range suffixes {
				content[suffix] = []byte("replacement " + suffix)
				require.NoError(t, errors.Join(rename(suffix, suffix+".moved")(s.path), os.WriteFile(s.path+suffix, content[suffix], 0o600)))
			}
			_, err := s.Load(t.Context(), 0, []backlog.LoadRequest{allFrames(backlog.StreamName{Channel: "a"})})
			require.ErrorIs(t, err, errFileReplaced)
			expectWritesRejected(t, s, s.path+suffixes[0], &log)
			s.stop()
			for suffix, want := range content {
				got, err := os.ReadFile(s.path + suffix)
				require.NoError(t, err)
				require.Equal(t, want, got)
			}
		})
	}
}

// Opening the same database again through a hard link must fail without creating a file
// descriptor, because that descriptor would then have to be closed. Closing any descriptor
// of a file releases all of the process's fcntl(2) locks on that file, including the first
// store's locks.
func TestLock_HardLinkInSameProcess(t *testing.T) {
	s := openRunning(t, Config{Path: tempPath(t)})
	publish(t, s, "a", "1")
	link := s.path + ".link"
	require.NoError(t, os.Link(s.path, link))
	before, err := os.Stat(s.path + "-wal")
	require.NoError(t, err)
	requireContains(t, requireOpenError(t, link), "already open in this process")
	require.Equal(t, 1, countFramesInChild(t, s.path))
	if after, err := os.Stat(s.path + "-wal"); err != nil || !os.SameFile(before, after) {
		t.Errorf("the WAL was deleted: %v", err)
	}
	publish(t, s, "a", "2")
	s.stop()
	require.Equal(t, []string{"1", "2"}, storedPayloads(t, openRunning(t, Config{Path: link}), "a"))
}

func BenchmarkCheckFiles(b *testing.B) {
	s := startStore(b, Config{Path: filepath.Join(b.TempDir(), "fanfare.db")})
	for b.Loop() {
		if err := s.checkFiles(); err != nil {
			b.Fatal(err)
		}
	}
}
