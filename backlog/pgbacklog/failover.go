package pgbacklog

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog"
)

var (
	errStandby  = errors.New("server is in recovery (a standby) and supports neither writes nor LISTEN; use the primary's URL, or list all hosts in the URL")
	errReadOnly = errors.New("connection is read-only; unless the database's owner has frozen writes on purpose, turn off default_transaction_read_only for Fanfare's role, " +
		"or, if a pooler such as Pgpool-II sends reads to a standby, make it send all of Fanfare's queries to the primary")
)

// requireWritable is a pgconn.ValidateConnectFunc. It acts like
// target_session_attrs=read-write, but its errors give the cause and the remedy.
func requireWritable(ctx context.Context, conn *pgconn.PgConn) error {
	err := pgconn.ValidateConnectTargetSessionAttrsReadWrite(ctx, conn)
	if !errors.Is(err, pgconn.ErrReadOnlyConnection) {
		return err
	}
	if conn.ParameterStatus("in_hot_standby") == "on" {
		return errStandby
	}
	return errReadOnly
}

// Listener reports the state of a replica's LISTEN connection. A listen session lasts for
// one uninterrupted connection. The methods must not block.
type Listener interface {
	// Current returns the active session, or the zero value if there is none.
	Current() backlog.ListenSession
	// RefreshOrigin makes the listener read the database's origin again. It does nothing
	// unless the current session's origin equals the argument.
	RefreshOrigin(origin uint64)
}

// SetListener makes the store check that its connection pools and the listener see the
// same origin. If the two origins differ, either may be stale, so the pools and the listener
// both reconnect. Ping fails with backlog.ErrOriginMismatch until the origins match.
//
// Call SetListener before using the store.
func (s *Store) SetListener(l Listener) { s.listener = l }

// checkOriginMatchesListener checks the origin of a pooled connection against the
// listener's. While the listener is reconnecting, it has no origin to compare, so the
// result of the previous check is returned. Returning nil instead would make a replica
// with a persistent mismatch look ready during each reconnect.
func (s *Store) checkOriginMatchesListener(poolOrigin uint64) error {
	if s.listener == nil {
		return nil
	}
	if session := s.listener.Current(); session.ID != 0 {
		mismatch := session.Origin != poolOrigin
		s.originMismatch.Store(mismatch)
		if mismatch {
			s.reconnectAll(session.Origin)
		}
	}
	if s.originMismatch.Load() {
		return backlog.ErrOriginMismatch
	}
	return nil
}

// reconnectAll reconnects the pools and the listener after an origin mismatch.
func (s *Store) reconnectAll(listenOrigin uint64) {
	s.resetPools("database origin changed or server is read-only", failoverResetInterval)
	if s.listener != nil {
		s.listener.RefreshOrigin(listenOrigin)
	}
}

// RotateOrigin changes the schema's origin, so that positions issued after a restore
// differ from those that the restore discarded. Positions of stored frames remain valid.
//
// It rewrites the streams table, which blocks publishes and reads until it finishes. It
// fails if it cannot lock the table within 2 s. An empty schema name means DefaultSchema.
func RotateOrigin(ctx context.Context, url, schema string) error {
	cfg := Config{URL: url, Schema: schema}.withDefaults()
	if err := cfg.validate(); err != nil {
		return err
	}
	poolCfg, err := cfg.poolConfig("rotate-origin", 1)
	if err != nil {
		return err
	}
	conn, err := pgx.ConnectConfig(ctx, poolCfg.ConnConfig)
	if err != nil {
		return wrapConnectError(err)
	}
	defer conn.Close(context.WithoutCancel(ctx))
	_, err = conn.Exec(ctx, qualify(cfg.Schema, "set local statement_timeout = 0; select fanfare.rotate_origin()"))
	if err != nil {
		return fmt.Errorf("rotate the origin of schema %q: %w", cfg.Schema, err)
	}
	return nil
}
