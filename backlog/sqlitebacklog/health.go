package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	sqlite3 "modernc.org/sqlite/lib"

	"github.com/fanfare-io/fanfare/backlog"
)

const pingSQL = `select schema_version from settings`

// Ping implements backlog.Store. It does not write to the database. It fails while the
// database is unreadable, read-only or known to be locked by another process. Once
// corruption or a missing file has been detected, every later Ping fails.
func (s *Store) Ping(ctx context.Context) error {
	if err := s.checkCorruption(); err != nil {
		return err
	}
	if err := s.checkFiles(); err != nil {
		return fmt.Errorf("%w: ping: %w", backlog.ErrUnavailable, err)
	}
	err := s.read(ctx, s.reads.limits.pings, "ping", func(snap *snapshot) error {
		var version int
		return snap.forEachRow(ctx, snap.statements.ping, nil, []any{&version}, func() error { return nil })
	})
	if err != nil || s.cfg.inMemory() {
		return err
	}
	if err := s.checkWritable(); err != nil {
		return fmt.Errorf("%w: ping: %w", backlog.ErrUnavailable, err)
	}
	return s.checkExternalLock(ctx)
}

// errReadOnly means the database became read-only after Open.
var errReadOnly = fmt.Errorf("%w: the file or its file system is not writable", backlog.ErrReadOnly)

// checkWritable fails if the database file is not writable. It must not open the file,
// because closing any descriptor for the file would release SQLite's locks on it.
func (s *Store) checkWritable() error {
	info, err := os.Stat(s.path)
	if err != nil {
		return err
	}
	// Check the permission bits first, because access(2) reports a read-only file as
	// writable when the process runs as root.
	if info.Mode().Perm()&0o222 == 0 {
		return fmt.Errorf("%q: %w", s.path, errReadOnly)
	}
	if err := checkWriteAccess(s.path); err != nil {
		return fmt.Errorf("%q: %w: %w", s.path, errReadOnly, err)
	}
	return nil
}

// errLocked means a write timed out waiting for another process's lock.
var errLocked = errors.New("database is locked by another process; stop that process, and do not write to the file while fanfare is running")

// pingWriterTimeout is how long Ping waits for the write connection.
const pingWriterTimeout = 100 * time.Millisecond

// checkExternalLock fails if a write found the database locked by another process and the
// lock is still held. It checks by trying to take the lock. It cannot rely on the next
// write to notice that the lock is free, because a server that fails its readiness check
// may receive no more writes.
func (s *Store) checkExternalLock(ctx context.Context) error {
	if !s.lockedExternally.Load() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, pingWriterTimeout)
	defer cancel()
	conn, err := s.writer.Conn(ctx)
	if err != nil { // another goroutine may be using the connection to wait for the lock
		return s.lockedError()
	}
	defer conn.Close()
	probeCtx := context.WithoutCancel(ctx)
	s.setBusyTimeout(probeCtx, conn, 0)
	defer s.setBusyTimeout(probeCtx, conn, busyTimeout)
	if s.begin(probeCtx, conn) == nil {
		s.rollback(probeCtx, conn)
	}
	return s.lockedError()
}

// lockedError returns an error if the last write attempt found the database locked.
func (s *Store) lockedError() error {
	if s.lockedExternally.Load() {
		return fmt.Errorf("%w: ping: %q: %w", backlog.ErrUnavailable, s.path, errLocked)
	}
	return nil
}

func isCorruption(err error) bool {
	switch primaryCode(err) {
	case sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB:
		return true
	}
	return false
}

// recordCorruption records and logs err if it is the first corruption error. Reads and
// publishes continue, because they can succeed if they do not touch a corrupt page.
func (s *Store) recordCorruption(err error) {
	if !isCorruption(err) {
		return
	}
	corruption := s.corruptError(err)
	if s.corruption.CompareAndSwap(nil, &corruption) {
		s.logger.Error("database is corrupt; operations on the affected pages and readiness checks will fail",
			"file", s.Path(), "error", corruption)
	}
}

// checkCorruption fails if corruption has been detected since Open.
func (s *Store) checkCorruption() error {
	if corruption := s.corruption.Load(); corruption != nil {
		return fmt.Errorf("%w: ping: %w", backlog.ErrUnavailable, *corruption)
	}
	return nil
}
