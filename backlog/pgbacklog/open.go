package pgbacklog

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgurl"
)

// Open connects to a migrated schema and validates the server's version, encoding and
// writability, the schema's version and objects, and the role's privileges. Connection
// failures wrap backlog.ErrUnavailable. The caller must call Run, and must call Close after
// Run returns.
func Open(ctx context.Context, cfg Config) (*Store, error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	s := &Store{cfg: cfg, logger: cfg.Logger, notifyChannel: notifyChannelOf(cfg.Schema), sql: newStatements(cfg.Schema)}
	if err := s.openPools(ctx); err != nil {
		return nil, err
	}
	if err := s.prepare(ctx); err != nil {
		s.Close()
		return nil, classifyStartupError(err)
	}
	pgurl.LogClientOptions(cfg.Logger, "store", cfg.URL)
	cfg.loops = &s.loops
	s.committer = newCommitter(s.publishPool, cfg.committerConfig(), s.logger)
	s.janitor = newJanitor(s.publishPool, s.sql, &s.leaseExpiry, cfg)
	s.tasks = newTaskQueues(s)
	s.presenceSlot = make(slots, 1)
	s.longPageSlots = make(slots, cfg.PageConns)
	return s, nil
}

// openPools creates the pools, which connect lazily.
//
// Ping and the reads of revocations keep one connection open in each reserved pool. These pools
// do not renew their connections, because another client could take the place of a closed one.
func (s *Store) openPools(ctx context.Context) error {
	lifetime, abort := context.WithCancel(context.WithoutCancel(ctx))
	s.abort = abort
	for _, p := range []struct {
		pool, lender **pool
		purpose      string
		conns        int
		reserved     bool
	}{
		{&s.publishPool, new(*pool), "publish", s.cfg.publishConns(), true},
		{&s.loadPool, &s.publishPool, "load", s.cfg.LoadConns, true},
		{&s.pagePool, &s.loadPool, "page", s.cfg.pagePoolConns(), false},
		{&s.revocationPool, &s.publishPool, "revocation", revocationConns, true},
	} {
		config, err := s.cfg.poolConfig(p.purpose, p.conns)
		if err != nil {
			s.Close()
			return err
		}
		if p.reserved && !s.cfg.setsConnLifetime() {
			config.MaxConnLifetime = 0
		}
		// Parse the URL again for each connection. pgx reads the password file, the connection
		// service file and the certificates only while parsing, and these files may have been
		// rotated. Replace the whole config, because pgx keeps part of the TLS settings in
		// unexported fields.
		config.BeforeConnect = func(_ context.Context, conn *pgx.ConnConfig) error {
			current, err := s.cfg.poolConfig(p.purpose, p.conns)
			if err != nil {
				return unavailable(err)
			}
			*conn = *current.ConnConfig
			conn.DialFunc = dialWithLifetime(lifetime, conn.DialFunc)
			if s.behindPooler.Load() {
				conn.DefaultQueryExecMode = poolerExecMode
			}
			return nil
		}
		if *p.pool, err = newPool(ctx, config, *p.lender, s.logger.With("pool", p.purpose)); err != nil {
			s.Close()
			return err
		}
	}
	return nil
}

// adaptToPooler turns off named prepared statements if the URL points to a
// pooler and does not set default_query_exec_mode. Some poolers support such statements,
// but there is no way to ask a pooler whether it does.
func (s *Store) adaptToPooler(ctx context.Context) error {
	if s.cfg.setsExecMode() {
		return nil
	}
	behindPooler, err := detectPooler(ctx, s.publishPool.conns)
	if err != nil {
		return wrapConnectError(err)
	}
	if !behindPooler {
		return nil
	}
	s.logger.Info("connection pooler detected; not using prepared statements")
	s.behindPooler.Store(true)
	s.publishPool.conns.Reset()
	return nil
}

func detectPooler(ctx context.Context, pool *pgxpool.Pool) (bool, error) {
	var behindPooler bool
	err := pool.AcquireFunc(ctx, func(conn *pgxpool.Conn) error {
		// A pooler reports a fake process ID in the handshake, which differs from the backend's.
		return conn.QueryRow(ctx, "select pg_backend_pid() <> $1::bigint", poolerExecMode, conn.Conn().PgConn().PID()).Scan(&behindPooler)
	})
	return behindPooler, err
}

// prepare validates the server and schema and saves the configured settings.
func (s *Store) prepare(ctx context.Context) error {
	if err := s.adaptToPooler(ctx); err != nil {
		return err
	}
	conn, err := s.publishPool.acquire(ctx)
	if err != nil {
		return wrapConnectError(err)
	}
	defer conn.Release()
	if err := checkServer(ctx, conn, s.logger); err != nil {
		return err
	}
	if err := checkConnectionLimits(ctx, conn, s.cfg, s.logger); err != nil {
		return err
	}
	if err := checkSchema(ctx, conn, s.cfg.Schema); err != nil {
		return err
	}
	if err := s.saveSettings(ctx, conn); err != nil {
		return fmt.Errorf("save the settings of schema %q: %w", s.cfg.Schema, err)
	}
	s.maxFrameBytes = s.cfg.MaxFrameBytes
	if s.maxFrameBytes == 0 {
		if err := conn.QueryRow(ctx, qualify(s.cfg.Schema, `select max_frame_bytes from fanfare.settings`)).Scan(&s.maxFrameBytes); err != nil {
			return fmt.Errorf("read the settings of schema %q: %w", s.cfg.Schema, err)
		}
		s.maxFrameBytes = max(s.maxFrameBytes, backlog.MinFrameLimit)
	}
	var now time.Time
	if err := conn.QueryRow(ctx, `select clock_timestamp()`).Scan(&now); err != nil {
		return wrapConnectError(err)
	}
	s.leaseExpiry.Observe(now)
	return s.setDefaultBacklog(ctx, conn)
}

// saveSettingsSQL leaves a setting unchanged if its parameter is zero.
const saveSettingsSQL = `
update fanfare.settings
   set max_frame_bytes = coalesce(nullif($1::int, 0), max_frame_bytes),
       task_retention = coalesce(nullif($2::interval, '0'), task_retention),
       dead_task_retention = coalesce(nullif($3::interval, '0'), dead_task_retention)
 where only_row`

// saveSettings stores the limits that the Config sets, so that stores without limits of
// their own, such as the failover client's, follow the operator's choice.
func (s *Store) saveSettings(ctx context.Context, conn *pgxpool.Conn) error {
	c := s.cfg
	if c.MaxFrameBytes == 0 && c.TaskRetention == 0 && c.DeadTaskRetention == 0 {
		return nil
	}
	// READ COMMITTED lets replicas that start together update the row one after another.
	return pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{BeginQuery: beginInteractiveSQL}, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, qualify(c.Schema, saveSettingsSQL), c.MaxFrameBytes, c.TaskRetention, c.DeadTaskRetention)
		return err
	})
}
