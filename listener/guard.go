package listener

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// guardInterval is the time between runs of Config.GuardSQL. An old temporary table would hold back
	// the freezing of transaction IDs, and a migration may have added tables.
	guardInterval = time.Hour
	// guardRemovalTimeout limits the wait for an unresponsive server when a session ends.
	guardRemovalTimeout = 500 * time.Millisecond
)

// renewGuard runs Config.GuardSQL if that is due. It fails only if the connection is lost.
func (s *session) renewGuard(ctx context.Context) error {
	l := s.listener
	if l.config.GuardSQL == "" || time.Now().Before(s.guardDue) || s.pooled && !l.hasSessionPooler() {
		return nil
	}
	_, err := s.execute(ctx, l.config.GuardSQL)
	pgErr, fromServer := errors.AsType[*pgconn.PgError](err)
	switch {
	case err == nil:
		s.guarded = true
	case !fromServer || s.conn.IsClosed():
		return fmt.Errorf("guard the schema: %w", l.withAdvice(err))
	case pgErr.Code == codeLockNotAvailable || pgErr.Code == codeQueryCanceled:
		return nil // try again after the next ping
	default:
		l.log(slog.LevelWarn, "cannot guard the schema, so a schema tool could drop Fanfare's tables; "+
			"the listener's role needs the TEMPORARY privilege on the database, and must not be read-only", "error", err)
		s.removeGuard()
	}
	s.guardDue = time.Now().Add(guardInterval)
	return nil
}

// removeGuard drops the session's temporary objects. PostgreSQL and poolers do that too when a client
// disconnects, but only after the client may already have tried to drop the schema.
func (s *session) removeGuard() {
	if !s.guarded || s.conn.IsClosed() {
		return
	}
	s.guarded = false
	// Use a new context, because the caller's has been canceled at shutdown.
	ctx, cancel := context.WithTimeout(context.Background(), guardRemovalTimeout)
	defer cancel()
	_, _ = s.conn.Exec(ctx, "discard temp").ReadAll()
}
