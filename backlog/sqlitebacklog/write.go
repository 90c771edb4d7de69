package sqlitebacklog

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"

	"modernc.org/sqlite"
	sqlite3 "modernc.org/sqlite/lib"

	"github.com/fanfare-io/fanfare/backlog"
)

// withWriteTx runs fn in its own write transaction and commits unless fn fails. fn must
// be short, because it blocks all publishes. fn may run twice (see transact). ctx limits
// only the wait for the connection; a started transaction is not canceled. Errors are
// mapped by mapWriteError.
func (s *Store) withWriteTx(ctx context.Context, fn func(ctx context.Context, conn *sql.Conn) error) error {
	conn, err := s.writer.Conn(ctx)
	if err != nil {
		return mapAcquireError(ctx, err)
	}
	defer conn.Close()
	ctx = context.WithoutCancel(ctx)
	err = s.transact(ctx, conn, func() error { return fn(ctx, conn) })
	if err == nil {
		s.checkpoint(ctx, conn)
	}
	return mapWriteError("write", err)
}

// mapAcquireError converts a failure to acquire the write connection to ErrUnavailable, or
// to ctx.Err() if ctx has ended.
func mapAcquireError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return fmt.Errorf("%w: connect: %w", backlog.ErrUnavailable, err)
}

// transact runs fn in a transaction and retries once if COMMIT hits an I/O error. If
// transact fails, this process sees no changes from either attempt. However, if the error is
// a *commitError with outcomeUnknown set, the changes may appear after a restart.
//
// The retry cannot apply fn twice. A failed flush may leave a complete transaction in
// the WAL, but the WAL's end marker in shared memory (the -shm file) advances only after a
// successful flush. The first attempt's pages are therefore invisible to every connection,
// and the retry overwrites them. After a crash, recovery finds at most one of the two
// attempts, because each WAL page's checksum covers all earlier pages.
//
// There is no retry if the connection was discarded: a new connection might rebuild the
// end marker from the file and recover the first attempt.
func (s *Store) transact(ctx context.Context, conn *sql.Conn, fn func() error) error {
	usable, err := s.transactOnce(ctx, conn, fn)
	var firstErr *commitError
	if !errors.As(err, &firstErr) || !usable {
		return err
	}
	if _, err = s.transactOnce(ctx, conn, fn); err != nil && firstErr.outcomeUnknown {
		// The first attempt may not have been overwritten, so the outcome stays unknown.
		return &commitError{fmt.Errorf("%w; retry: %w", firstErr.err, err), true}
	} else if err != nil {
		return err
	}
	s.logger.Warn("commit hit an I/O error and succeeded on retry", "file", s.path, "error", firstErr)
	return nil
}

// transactOnce runs fn between BEGIN and COMMIT. After an error the transaction is
// rolled back, unless the error comes from verifyCommit, which runs after COMMIT. usable
// reports whether conn can run another transaction.
func (s *Store) transactOnce(ctx context.Context, conn *sql.Conn, fn func() error) (usable bool, err error) {
	defer func() { s.recordCorruption(err) }()
	if err := s.checkFiles(); err != nil {
		return false, fmt.Errorf("%w: %w", backlog.ErrUnavailable, err)
	}
	if err := s.prepareSpace(ctx, conn); err != nil {
		return true, err
	}
	if err := s.begin(ctx, conn); err != nil {
		return true, err
	}
	if err = fn(); err == nil {
		err = s.allocateGrowth(ctx, conn)
	}
	if err == nil {
		if _, err = conn.ExecContext(ctx, "commit"); err == nil {
			return s.verifyCommit()
		}
		if primaryCode(err) == sqlite3.SQLITE_IOERR {
			err = classifyCommitIOError(err)
		} else {
			err = fmt.Errorf("commit: %w", err)
		}
	}
	return s.rollback(ctx, conn), err
}

// verifyCommit runs before a commit is acknowledged. It checks that the database files have
// not been removed or replaced, because the commit would then be lost at the next restart.
func (s *Store) verifyCommit() (usable bool, err error) {
	if err := s.checkFiles(); err != nil {
		return false, &commitError{err, true}
	}
	return true, nil
}

// rollback ends a failed transaction, if SQLite has not already done so, and reports
// whether the connection is still usable.
func (s *Store) rollback(ctx context.Context, conn *sql.Conn) bool {
	_, err := conn.ExecContext(ctx, "rollback")
	if err == nil || extendedCode(err) == sqlite3.SQLITE_ERROR || s.cfg.inMemory() { // SQLITE_ERROR: no active transaction
		return true
	}
	// Discard the connection, or its open transaction would make every later BEGIN fail.
	_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	return false
}

// extendedCode returns err's extended SQLite result code, or 0 for other errors.
func extendedCode(err error) int {
	var sqliteErr *sqlite.Error
	if !errors.As(err, &sqliteErr) {
		return 0
	}
	return sqliteErr.Code()
}

// primaryCode returns err's primary SQLite result code.
func primaryCode(err error) int { return extendedCode(err) & 0xff }

// commitError is an I/O error or a missing file detected at COMMIT.
type commitError struct {
	err error
	// outcomeUnknown means the transaction may be on disk and reappear after a restart.
	outcomeUnknown bool
}

func (e *commitError) Error() string { return "commit: " + e.err.Error() }
func (e *commitError) Unwrap() error { return e.err }

// classifyCommitIOError classifies an I/O error from COMMIT.
//
// SQLite writes the commit record to the WAL last and then flushes. A write error therefore
// means that the record is missing or incomplete, and nothing was committed. This relies on
// SQLite's "powersafe overwrite" option, which is on by default. Without the option, SQLite
// would write padding after the record, so a write could fail with the record complete.
//
// Any other error may come from the flush. The outcome is then unknown until another
// transaction overwrites the record or a restart recovers it.
func classifyCommitIOError(err error) *commitError {
	return &commitError{err: err, outcomeUnknown: extendedCode(err) != sqlite3.SQLITE_IOERR_WRITE}
}

// mapWriteError maps a transaction's SQLite error to a backlog error. Other errors are
// returned unchanged.
//
// SQLITE_FULL occurs before the commit record is complete, so nothing was stored. File size
// limits and quotas appear as generic I/O errors and become ErrUnavailable.
func mapWriteError(op string, err error) error {
	var commitErr *commitError
	if errors.As(err, &commitErr) && commitErr.outcomeUnknown {
		return fmt.Errorf("%w: %s: %w", backlog.ErrOutcomeUnknown, op, err)
	}
	switch primaryCode(err) {
	case 0:
		return err
	case sqlite3.SQLITE_FULL:
		return fmt.Errorf("%w: %s: %w", backlog.ErrDiskFull, op, err)
	}
	if isDataError(err) {
		err = fmt.Errorf("%w: %w", backlog.ErrRejected, err)
	}
	return fmt.Errorf("%w: %s: %w", backlog.ErrUnavailable, op, err)
}

// isDataError reports whether err may be caused by the data of one item in a batch, so that
// the other items could succeed without that item.
func isDataError(err error) bool {
	switch primaryCode(err) {
	case sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_TOOBIG, sqlite3.SQLITE_MISMATCH:
		return true
	}
	return false
}

// begin starts a write transaction. IMMEDIATE acquires the write lock up front, so
// contention cannot fail a later statement.
func (s *Store) begin(ctx context.Context, conn *sql.Conn) error {
	_, err := conn.ExecContext(ctx, "begin immediate")
	s.lockedExternally.Store(primaryCode(err) == sqlite3.SQLITE_BUSY)
	switch {
	case err == nil:
		return nil
	case s.lockedExternally.Load():
		return fmt.Errorf("begin: %w: %w", errLocked, err)
	}
	return fmt.Errorf("begin: %w", err)
}
