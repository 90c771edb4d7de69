package sqlitebacklog

import (
	"bytes"
	"context"
	"database/sql"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Ping fails once a publish has timed out waiting for another connection's write lock. When
// the lock is released, Ping succeeds again even if nothing else is published.
func TestPing_ExternalLock(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	cfg := fileConfig(t)
	cfg.Logger = log.Logger()
	s := openRunning(t, cfg)
	publish(t, s, "a", "1")
	externalDB, err := sql.Open("sqlite", s.path)
	require.NoError(t, err)
	defer externalDB.Close()
	externalDB.SetMaxOpenConns(1)
	execExternal := func(text string) {
		t.Helper()
		_, err := externalDB.ExecContext(t.Context(), text)
		require.NoError(t, err)
	}
	for range 2 {
		execExternal("begin immediate")
		require.NoError(t, s.Ping(t.Context()))
		conn, err := s.writer.Conn(t.Context())
		require.NoError(t, err)
		s.setBusyTimeout(t.Context(), conn, time.Millisecond)
		_ = conn.Close()
		_, err = backlog.Publish(t.Context(), s, frame("a", "x"))
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		require.ErrorIs(t, err, errLocked)
		for range 3 {
			err := s.Ping(t.Context())
			require.ErrorIs(t, err, backlog.ErrUnavailable)
			require.ErrorIs(t, err, errLocked)
		}
		execExternal("rollback")
		testenv.Eventually(t, "ping recovers", func() bool { return s.Ping(t.Context()) == nil })
	}
	require.EqualValues(t, 2, publish(t, s, "a", "2").Sequence)
	require.Len(t, log.Lines("publish transaction failed"), 1)
	require.Len(t, log.Lines("publishing recovered"), 1)
	require.Len(t, log.Lines(errLocked.Error()), 1)
}

func TestPing_DoesNotWaitForBlockedWriter(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.lockedExternally.Store(true)
	conn, err := s.writer.Conn(t.Context())
	require.NoError(t, err)
	require.ErrorIs(t, s.Ping(t.Context()), errLocked)
	_ = conn.Close()
	testenv.Eventually(t, "ping recovers", func() bool { return s.Ping(t.Context()) == nil })
}

func TestPing_ReadOnlyFile(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	require.NoError(t, s.Ping(t.Context()))
	require.NoError(t, os.Chmod(s.path, 0o400))
	err := s.Ping(t.Context())
	require.ErrorIs(t, err, backlog.ErrUnavailable)
	require.ErrorIs(t, err, errReadOnly)
	require.NoError(t, os.Chmod(s.path, 0o600))
	require.NoError(t, s.Ping(t.Context()))
}

// Ping must not open and close the database file, because closing any descriptor of a file
// releases all of the process's POSIX locks on that file. If another process then opened
// the database, it would appear to be the only user, and would delete the WAL on exit.
func TestPing_KeepsFileLocks(t *testing.T) {
	s := openRunning(t, fileConfig(t))
	s.publishPayloads(t, "1")
	require.NoError(t, s.Ping(t.Context()))
	info, err := os.Stat(s.path + "-wal")
	require.NoError(t, err)
	require.Equal(t, 1, countFramesInChild(t, s.path))
	after, err := os.Stat(s.path + "-wal")
	require.NoError(t, err)
	require.True(t, os.SameFile(info, after))
	s.publishPayloads(t, "2")
}

// openAndCorrupt opens a store and then corrupts the payloads of channel "bad". Channel
// "good" stays readable.
func openAndCorrupt(t *testing.T, log *testenv.Logs) *runningStore {
	t.Helper()
	s := openRunning(t, fileConfig(t))
	for range 3 {
		publish(t, s, "bad", strings.Repeat("x", 100<<10))
		publish(t, s, "good", strings.Repeat("y", 100<<10))
	}
	s.cfg.Logger = log.Logger()
	s = s.reopen(t) // checkpoints the WAL and empties the caches
	// The three 100 KiB payloads occupy about 75 overflow pages, the 4 KiB pages in which
	// SQLite stores large values.
	if n := corruptPages(t, s.path, 'x'); n < 60 {
		t.Fatalf("only %d overflow pages were corrupted", n)
	}
	require.NoError(t, s.Ping(t.Context()))
	return s
}

// requireCorruptionReported asserts that Ping fails and that the recovery
// instructions were logged once.
func requireCorruptionReported(t *testing.T, s *runningStore, log *testenv.Logs) {
	t.Helper()
	for range 2 {
		err := s.Ping(t.Context())
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		if err != nil {
			requireContains(t, err.Error(), s.path, "is corrupt", "restore it from a backup", ".recover")
		}
	}
	require.Len(t, log.Lines("level=ERROR"), 1)
	require.Len(t, log.Lines("restore it from a backup"), 1)
}

// One Load call reads several streams. A corrupt stream must not prevent the other streams
// from loading.
func TestLoad_Corruption(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	s := openAndCorrupt(t, &log)
	bad, good := backlog.StreamName{Channel: "bad"}, backlog.StreamName{Channel: "good"}
	for range 3 {
		result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{allFrames(bad), allFrames(good), allFrames(testStream)})
		require.NoError(t, err)
		require.Equal(t, s.origin, result.Origin)
		require.Len(t, result.Streams, 3)
		corrupt, intact, missing := result.Streams[0], result.Streams[1], result.Streams[2]
		require.Empty(t, corrupt.Frames)
		require.Equal(t, corrupt.State.Head, corrupt.Before)
		require.EqualValues(t, 3, corrupt.State.Head.Sequence)
		require.Zero(t, corrupt.State.Base.Sequence)
		require.Len(t, intact.Frames, 3)
		require.Equal(t, good, intact.State.Stream)
		require.Equal(t, backlog.StreamState{Stream: testStream}, missing.State)
	}
	requireCorruptionReported(t, s, &log)
	publish(t, s, "good", "more")
	require.Len(t, storedPayloads(t, s, "good"), 4)
}

func TestReadPage_Corruption(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	s := openAndCorrupt(t, &log)
	for range 3 {
		_, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: backlog.StreamName{Channel: "bad"}, MaxFrames: 9, MaxBytes: 1 << 30})
		require.ErrorIs(t, err, backlog.ErrUnavailable)
	}
	page, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: backlog.StreamName{Channel: "good"}, MaxFrames: 9, MaxBytes: 1 << 30})
	require.NoError(t, err)
	require.Len(t, page.Frames, 3)
	requireCorruptionReported(t, s, &log)
}

func TestTransact_Corruption(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	s := openAndCorrupt(t, &log)
	s.execute(t, "pragma shrink_memory") // evict intact pages from the writer's cache
	for range 3 {
		err := s.withWriteTx(t.Context(), func(ctx context.Context, conn *sql.Conn) error {
			_, err := conn.ExecContext(ctx, "delete from channel_frames where size > 1000")
			return err
		})
		require.ErrorIs(t, err, backlog.ErrUnavailable)
	}
	requireCorruptionReported(t, s, &log)
	publish(t, s, "good", "more")
}

// If the file header is corrupt, new connections fail but existing connections keep
// working.
//
// The test is serial because the write connection must keep the intact header cached. The
// driver shares one page cache pool across the process (SQLITE_ENABLE_MEMORY_MANAGEMENT),
// so parallel tests could evict the header page.
func TestStore_CorruptHeader(t *testing.T) {
	var log testenv.Logs
	s := openAndCorrupt(t, &log)
	file, err := os.OpenFile(s.path, os.O_RDWR, 0)
	require.NoError(t, err)
	t.Cleanup(func() { file.Close() }) // closing earlier would release SQLite's locks
	_, err = file.WriteAt(bytes.Repeat([]byte{0xa5}, 100), 0)
	require.NoError(t, err)
	s.reader.SetMaxIdleConns(0) // force a new connection for each read
	_, err = s.Load(t.Context(), 0, []backlog.LoadRequest{allFrames(backlog.StreamName{Channel: "good"})})
	require.ErrorIs(t, err, backlog.ErrUnavailable)
	requireCorruptionReported(t, s, &log)
	publish(t, s, "good", "more")
}
