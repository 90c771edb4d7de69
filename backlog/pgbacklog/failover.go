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
	errReadOnly = errors.New("connection is read-only; unset default_transaction_read_only for the role and the database")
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

// Listener is the source of a replica's listen sessions. Its methods must not block.
type Listener interface {
	// Current returns the active session, or the zero value if there is none.
	Current() backlog.ListenSession
	// RefreshOrigin makes the listener read the origin again if its session still has the
	// given one.
	RefreshOrigin(origin uint64)
}

// SetListener makes the store keep its pools and l on the same origin. When they disagree,
// either may be stale, so both reconnect, and Ping fails with backlog.ErrOriginMismatch
// until they agree. Call it before using the store.
func (s *Store) SetListener(l Listener) { s.listener = l }

// compareWithListener checks the origin of a pooled connection against the listener's.
// While the listener is reconnecting, the previous result stands, so that readiness does
// not flap during a lasting mismatch.
func (s *Store) compareWithListener(poolOrigin uint64) error {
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
	s.resetPools()
	if s.listener != nil {
		s.listener.RefreshOrigin(listenOrigin)
	}
}

// RotateOrigin changes the schema's origin, so that positions issued after a restore
// differ from those that the restore discarded. Positions of stored frames remain valid.
//
// It rewrites the streams table, which blocks publishes and reads meanwhile, and fails if
// it cannot lock the table within 2 s. An empty schema name means DefaultSchema.
func RotateOrigin(ctx context.Context, url, schema string) error {
	cfg := Config{URL: url, Schema: schema}.withDefaults()
	if err := cfg.validate(); err != nil {
		return err
	}
	pool, err := cfg.poolConfig("rotate-origin", 1)
	if err != nil {
		return err
	}
	conn, err := pgx.ConnectConfig(ctx, pool.ConnConfig)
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
