package pgbacklog

import (
	"context"
	"database/sql"
	"embed"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
)

//go:embed migrations
var migrationFiles embed.FS

const (
	// migrationLockTimeout is short because a waiting migration blocks all later queries
	// on the table.
	migrationLockTimeout = 2 * time.Second
	// migrationRetryTimeout limits the retries after lock timeouts.
	migrationRetryTimeout = 2 * time.Minute
)

// Migrate creates the schema or upgrades it to this binary's version. It is safe while
// other replicas start or serve, because migrations are serialized and additive. A newer
// schema that is compatible with this binary is left unchanged.
//
// url must point directly to PostgreSQL, since migrations use a session-level lock. The
// role must own the schema or be allowed to create it. Connection failures wrap
// backlog.ErrUnavailable. An empty schema means DefaultSchema, and logger may be nil.
func Migrate(ctx context.Context, url, schema string, logger *slog.Logger) error {
	cfg := Config{URL: url, Schema: schema, Logger: logger}.withDefaults()
	if err := cfg.validate(); err != nil {
		return err
	}
	connConfig, err := migrationConfig(cfg)
	if err != nil {
		return err
	}
	if err := checkDirect(ctx, connConfig, cfg.Logger); err != nil {
		return classifyStartupError(err)
	}
	db := stdlib.OpenDB(*connConfig)
	defer db.Close()
	// All statements must run in the session that holds the migration lock.
	db.SetMaxOpenConns(1)

	wait := backoff.NewExponentialBackOff()
	wait.InitialInterval, wait.MaxInterval = 100*time.Millisecond, 5*time.Second
	_, err = backoff.Retry(ctx, func() (struct{}, error) {
		err := migrateOnce(ctx, db, cfg)
		if err != nil && !hasCode(err, codeLockNotAvailable) && !hasCode(err, codeDeadlockDetected) {
			err = backoff.Permanent(err)
		}
		return struct{}{}, err
	}, backoff.WithBackOff(wait), backoff.WithMaxElapsedTime(migrationRetryTimeout))
	if err != nil {
		return fmt.Errorf("migrate schema %q: %w", cfg.Schema, wrapMigrationError(cfg.Schema, classifyStartupError(err)))
	}
	return nil
}

// migrationConfig restricts search_path to the target schema. Migrations use unqualified
// names, and the functions they create capture this path. pg_temp is listed last;
// otherwise a caller's temporary tables would shadow the schema's.
func migrationConfig(cfg Config) (*pgx.ConnConfig, error) {
	config, err := pgx.ParseConfig(cfg.URL)
	if err != nil {
		return nil, urlError(cfg.URL, err)
	}
	if config.ConnectTimeout == 0 {
		config.ConnectTimeout = cfg.ConnectTimeout
	}
	config.RuntimeParams["application_name"] = applicationName("migrate", cfg.Instance)
	pinEncoding(config)
	config.RuntimeParams["search_path"] = pgx.Identifier{cfg.Schema}.Sanitize() + ", pg_temp"
	// The role's timeouts must not abort a migration.
	config.RuntimeParams["statement_timeout"] = "0"
	config.RuntimeParams["lock_timeout"] = "0"
	config.RuntimeParams["idle_in_transaction_session_timeout"] = "0"
	return config, nil
}

// checkDirect runs checkServer and rejects connections through a pooler.
func checkDirect(ctx context.Context, config *pgx.ConnConfig, logger *slog.Logger) error {
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return wrapConnectError(err)
	}
	defer conn.Close(context.WithoutCancel(ctx))
	if err := checkServer(ctx, conn, logger); err != nil {
		return err
	}
	var pid uint32
	if err := conn.QueryRow(ctx, `select pg_backend_pid()`).Scan(&pid); err != nil {
		return wrapConnectError(err)
	}
	if pid != conn.PgConn().PID() {
		return errors.New("cannot migrate through a connection pooler, because migrations hold a session-level lock; use a direct PostgreSQL URL")
	}
	return nil
}

// migrateOnce applies the pending migrations under the migration lock, one transaction
// each.
func migrateOnce(ctx context.Context, db *sql.DB, cfg Config) (err error) {
	if err := lockMigrations(ctx, db, cfg.Schema); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unlockMigrations(context.WithoutCancel(ctx), db, cfg.Schema)) }()
	if needed, err := needsMigration(ctx, db, cfg); err != nil || !needed {
		return err
	}
	if err := createSchema(ctx, db, cfg.Schema); err != nil {
		return err
	}
	files, err := fs.Glob(migrationFiles, "migrations/0001/*.sql")
	if err != nil {
		return err
	}
	var script []byte
	for _, name := range files {
		text, err := migrationFiles.ReadFile(name)
		if err != nil {
			return err
		}
		script = append(script, text...)
	}
	// PostgreSQL runs a multi-statement query in one transaction.
	if _, err := db.ExecContext(ctx, string(script)); err != nil {
		return err
	}
	cfg.Logger.Info("migrated", "schema", cfg.Schema, "version", schemaVersion)
	return nil
}

// migrationLockKey is the advisory lock key for schema $1. The seed 2 distinguishes it
// from the schema's other advisory locks.
const migrationLockKey = `hashtextextended($1, 2)`

// lockMigrations polls for the lock. A blocked session would hold a snapshot, which
// CREATE INDEX CONCURRENTLY in the running migration would wait for.
func lockMigrations(ctx context.Context, db *sql.DB, schema string) error {
	wait := backoff.NewExponentialBackOff()
	wait.InitialInterval, wait.MaxInterval = 20*time.Millisecond, time.Second
	for {
		var locked bool
		err := db.QueryRowContext(ctx, `select pg_try_advisory_lock(`+migrationLockKey+`)`, schema).Scan(&locked)
		if err != nil || locked {
			return err
		}
		if !sleep(ctx, wait.NextBackOff()) {
			return fmt.Errorf("another migration of the schema is running: %w", ctx.Err())
		}
	}
}

func unlockMigrations(ctx context.Context, db *sql.DB, schema string) error {
	_, err := db.ExecContext(ctx, `select pg_advisory_unlock(`+migrationLockKey+`)`, schema)
	return err
}

// needsMigration reports whether the schema is older than this binary. If it is not,
// Migrate needs no DDL privileges. An incompatible newer schema is an error.
func needsMigration(ctx context.Context, db *sql.DB, cfg Config) (bool, error) {
	var settings schemaSettings
	err := withConn(ctx, db, func(conn *pgx.Conn) (err error) {
		settings, err = readSettings(ctx, conn, cfg.Schema)
		return err
	})
	if err != nil || settings.version < schemaVersion {
		return true, err
	}
	if settings.version > schemaVersion {
		cfg.Logger.Info("the schema is newer than this binary", "schema", cfg.Schema, "version", settings.version, "binary", schemaVersion)
	}
	return false, checkSchemaVersion(cfg.Schema, settings.version, settings.oldestBinary)
}

// withConn calls fn with the underlying pgx connection.
func withConn(ctx context.Context, db *sql.DB, fn func(*pgx.Conn) error) error {
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	return conn.Raw(func(driver any) error { return fn(driver.(*stdlib.Conn).Conn()) })
}

// createSchema creates the schema if needed and sets the session's lock_timeout. It
// avoids IF NOT EXISTS, which requires the CREATE privilege even if the schema exists.
func createSchema(ctx context.Context, db *sql.DB, schema string) error {
	var exists bool
	err := db.QueryRowContext(ctx, `select exists (select from pg_namespace where nspname = $1)`, schema).Scan(&exists)
	if err != nil {
		return err
	}
	if !exists {
		if _, err := db.ExecContext(ctx, `create schema `+pgx.Identifier{schema}.Sanitize()); err != nil {
			return err
		}
	}
	var current string
	err = db.QueryRowContext(ctx, `select coalesce(current_schema(), ''), set_config('lock_timeout', $1, false)`,
		fmt.Sprintf("%dms", migrationLockTimeout.Milliseconds())).Scan(&current, new(string))
	if err == nil && current != schema {
		// Without USAGE on the schema, search_path would fall through to pg_temp.
		return fmt.Errorf("permission denied for schema %q; migrate as its owner", schema)
	}
	return err
}

// wrapMigrationError adds a remedy to a migration error.
func wrapMigrationError(schema string, err error) error {
	switch {
	case hasCode(err, codeInsufficientPrivilege):
		return fmt.Errorf("permission denied to create or change the schema; migrate as its owner, or run as the database's owner: "+
			"CREATE SCHEMA %s AUTHORIZATION <role>: %w", pgx.Identifier{schema}.Sanitize(), err)
	case hasCode(err, codeLockNotAvailable):
		return fmt.Errorf("schema tables are locked by other transactions; end them and retry: %w", err)
	}
	return err
}
