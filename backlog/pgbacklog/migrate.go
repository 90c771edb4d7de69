package pgbacklog

import (
	"context"
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"path"
	"strings"
	"sync"
	"text/template"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/fanfare-io/fanfare/backlog/pgurl"
)

//go:embed migrations functions
var migrationFiles embed.FS

//go:embed migrations/repairs.sql
var repairsSQL string

// Diagnose runs these queries, and the files in functions/ include them as {{NAME}}.
var (
	//go:embed queries/triggers.sql
	triggersSQL string
	//go:embed queries/unprivileged_writers.sql
	unprivilegedWritersSQL string
)

// beginMigrationSQL starts a transaction and overrides the database role's timeouts. The
// migration treats lock_timeout as the limit for all its attempts together. The idle timeout
// frees the tables if this process stops before COMMIT. It also covers the upload of the script.
// transaction_timeout was added in PostgreSQL 17, so it is set only if it exists.
const beginMigrationSQL = `begin isolation level read committed;
	set local statement_timeout = 0;
	set local idle_in_transaction_session_timeout = '15s';
	set local lock_timeout = '2min';
	select set_config('transaction_timeout', '0', true) where current_setting('transaction_timeout', true) is not null`

// slowMigrationDelay is how long a migration may take before Migrate logs a warning.
const slowMigrationDelay = 5 * time.Second

// Migrate creates the schema or upgrades it to this binary's version, in one transaction.
// After a partial restore or TRUNCATE, it also recreates the required rows and corrects
// the privileges of PUBLIC. It is safe to call while other replicas are starting or
// serving, because migrations run one at a time, and an upgrade fails while a replica runs that
// could not use the new version. A newer schema that is compatible with this binary is left
// unchanged. For a first installation, the schema must be empty or not exist.
//
// An upgrade waits for locks too briefly to deadlock with an application, and then retries.
// It logs a warning after 5 seconds. After 2 minutes it leaves the schema unchanged and returns
// an error that names the blockers. After an installation or upgrade, Migrate also warns about
// publications FOR ALL TABLES, whose subscribers may now have stopped.
//
// url may point to a connection pooler. If the schema needs changes, the connecting role
// must own the schema or be allowed to create it. Connection failures wrap
// backlog.ErrUnavailable. An empty schema name means DefaultSchema, and logger may be nil.
func Migrate(ctx context.Context, url, schema string, logger *slog.Logger) error {
	cfg := Config{URL: url, Schema: schema, Logger: logger}.withDefaults()
	if err := cfg.validate(); err != nil {
		return err
	}
	poolCfg, err := cfg.poolConfig("migrate", 1)
	if err != nil {
		return err
	}
	// Avoid named prepared statements. Behind a pooler, they would remain on the shared
	// server connection after the transaction ends.
	poolCfg.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
	conn, err := pgx.ConnectConfig(ctx, poolCfg.ConnConfig)
	if err != nil {
		return classifyStartupError(wrapConnectError(err))
	}
	defer conn.Close(context.WithoutCancel(ctx))
	pgurl.LogClientOptions(cfg.Logger, "migrate", url)

	warning := time.AfterFunc(slowMigrationDelay, func() {
		cfg.Logger.Warn("still migrating; pg_dump, an open transaction or another migration can block this one for up to 2 minutes", "schema", cfg.Schema)
	})
	defer warning.Stop()
	if err := migrateIfNeeded(ctx, conn, cfg); err != nil {
		return fmt.Errorf("migrate schema %q: %w", cfg.Schema, wrapMigrationError(classifyStartupError(err)))
	}
	return nil
}

// migrateIfNeeded runs MigrationSQL if the schema is missing, outdated or in need of
// repair.
func migrateIfNeeded(ctx context.Context, conn *pgx.Conn, cfg Config) error {
	inTransaction := func(fn func(pgx.Tx) error) error {
		return pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{BeginQuery: beginMigrationSQL}, fn)
	}
	// The check has a transaction of its own. Otherwise its lock on fanfare_version would block
	// another replica's upgrade, for which this one would then wait.
	err := inTransaction(func(tx pgx.Tx) error {
		if err := checkServer(ctx, tx, cfg.Logger); err != nil {
			return err
		}
		if err := checkSchema(ctx, tx, cfg.Schema); err != nil {
			return err
		}
		return checkOptionalRepairs(ctx, tx, cfg.Schema)
	})
	var neededErr *migrationNeededError
	if !errors.As(err, &neededErr) {
		return err
	}
	script, err := MigrationSQL(cfg.Schema)
	if err != nil {
		return err
	}
	err = inTransaction(func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, script)
		return err
	})
	if hasCode(err, codeInsufficientPrivilege) {
		return neededErr.withoutPermission(err)
	}
	if err != nil {
		return err
	}
	cfg.Logger.Info("migrated", "schema", cfg.Schema, "version", schemaVersion, "previous_state", strings.TrimPrefix(neededErr.reason, "is "))
	if !strings.HasPrefix(neededErr.reason, reasonRepairPrefix) {
		warnAboutPublications(ctx, conn, cfg.Logger)
	}
	return nil
}

// MigrationSQL returns the SQL that Migrate runs, for use with another migration tool. It
// is one idempotent statement that works inside or outside a transaction and leaves the
// session's settings unchanged. It contains no :name or ? that a tool could take for a
// placeholder. An invalid or empty schema name is an error.
func MigrationSQL(schema string) (string, error) {
	return embeddedSchema().script(schema)
}

// embeddedSchema returns the schema that this binary installs. It is assembled on first use, because
// that takes longer than the rest of a short command.
var embeddedSchema = sync.OnceValue(func() schemaSource { return readSchemaSource(migrationFiles) })

func countMigrations() int {
	names, _ := fs.Glob(migrationFiles, "migrations/[0-9]*.sql") // the pattern is valid
	return len(names)
}

// releasedChecksums maps each released schema version to its checksum. Another schema with
// such a version comes from a development build, and cannot be upgraded.
var releasedChecksums = map[int]string{1: "13d75488c8f0921b", 2: "cad7b3f614d04614", 3: "c262718785317c8f", 4: "4da59cc12b2b145e", 5: "91d2380c48adb501", 6: "1fdd44086d66b075", 7: "f4c680886a46ff5c", 8: "c54a75cf9081cb79", 9: "69c6236599442e0d", 10: "427acbfd091249ba", 11: "ff01298ac3bddade"}

// migrationLocks maps a schema version to the existing tables that its migration alters, indexes
// or drops. An upgrade locks them first, with retries, so that it cannot deadlock with an application.
var migrationLocks = map[int][]string{2: {"tasks"}, 4: {"retired_streams"}, 5: {"outbox"}, 6: {"outbox"}, 11: {"announcement_config", "members", "tasks"}}

// migrationWeakLocks is like migrationLocks, for tables that need only SHARE UPDATE EXCLUSIVE. That
// lock interrupts autovacuum, but blocks neither readers nor writers.
var migrationWeakLocks = map[int][]string{7: {"channel_frames", "dead_letters", "members", "outbox", "tasks"}}

// schemaSource is the SQL that defines one version of the schema.
type schemaSource struct {
	version    int              // the number of the newest migration
	checksum   string           // tells apart the schemas of development builds that have the same version
	migrations map[int]string   // by version
	locks      map[int][]string // by version; see migrationLocks
	functions  string
}

// readSchemaSource reads the files named NUMBER_topic.sql in the directories migrations and
// functions. It panics on an error, because the files are part of the binary.
func readSchemaSource(files fs.FS) schemaSource {
	source := schemaSource{migrations: map[int]string{}, locks: maps.Clone(migrationLocks)}
	hash := sha256.New()
	includes := strings.NewReplacer("{{triggers}}", triggersSQL, "{{unprivileged_writers}}", unprivilegedWritersSQL)
	names, _ := fs.Glob(files, "*/[0-9]*.sql") // the pattern is valid
	for _, name := range names {
		text, err := fs.ReadFile(files, name)
		if err != nil {
			panic(err)
		}
		text = []byte(includes.Replace(string(text)))
		hash.Write(text)
		if path.Dir(name) == "functions" {
			source.functions += string(text) + "\n"
		} else {
			source.version++
			source.migrations[source.version] = string(text)
		}
	}
	source.checksum = hex.EncodeToString(hash.Sum(nil)[:8])
	return source
}

// checksums returns the checksum that each known schema version must have.
func (s schemaSource) checksums() map[int]string {
	checksums := maps.Clone(releasedChecksums)
	checksums[s.version] = s.checksum
	return checksums
}

func (s schemaSource) script(schema string) (string, error) {
	if err := validateSchema(schema); err != nil {
		return "", err
	}
	script, err := template.ParseFS(migrationFiles, "migrations/migrate.sql.tmpl")
	if err != nil {
		return "", err
	}
	var out strings.Builder
	err = script.Execute(&out, map[string]any{
		"Schema":       quoteLiteral(schema),
		"Version":      s.version,
		"Checksum":     s.checksum,
		"Checksums":    s.checksums(),
		"OldestBinary": oldestCompatibleBinary,
		"Migrations":   s.migrations,
		"Locks":        s.locks,
		"WeakLocks":    migrationWeakLocks,
		"Functions":    s.functions,
		"Repairs":      strings.ReplaceAll(repairsSQL, "fanfare.", ""), // the script sets search_path
	})
	return out.String(), err
}

// quoteLiteral returns an SQL string literal that is safe inside dollar quotes, has no
// placeholders and does not depend on client_encoding or standard_conforming_strings.
func quoteLiteral(s string) string {
	var escaped strings.Builder
	for _, r := range s {
		if r < ' ' || r > '~' || strings.ContainsRune(`'\$:?`, r) {
			fmt.Fprintf(&escaped, `\U%08X`, r)
		} else {
			escaped.WriteRune(r)
		}
	}
	return "E'" + escaped.String() + "'"
}

// wrapMigrationError adds a remedy to a migration error.
func wrapMigrationError(err error) error {
	var pgErr *pgconn.PgError
	switch {
	case hasCode(err, codeLockNotAvailable):
		return fmt.Errorf("schema is locked by another migration or transaction; end it and retry: %w", err)
	case errors.As(err, &pgErr) && pgErr.Code == codeDependentObjects:
		return fmt.Errorf("%s; drop the dependent objects and recreate them after the migration: %w", pgErr.Detail, err)
	}
	return err
}
