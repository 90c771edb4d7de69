package sqlitebacklog

import (
	"context"
	"database/sql"
	"embed"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math/rand/v2"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"modernc.org/sqlite"
	sqlite3 "modernc.org/sqlite/lib"

	"github.com/fanfare-io/fanfare/backlog"
)

// busyTimeout limits the wait for a lock held by another process, such as the sqlite3
// shell. The store's own connections never contend: there is one writer, and readers do
// not block it.
const busyTimeout = 5 * time.Second

// epochBit ensures that a position's epoch is never 0. A position's epoch is the XOR of
// two random numbers: the stream's own epoch, and the origin, which is chosen each time
// the store is opened. The bit is set in every stream epoch and clear in every origin, so
// it is always set in their XOR.
const epochBit = 1 << 62

// Open opens or creates the database and migrates its schema. The caller must then call
// Run, and finally Close.
//
// Open rejects a file that is in use, read-only or corrupt, has an incompatible newer
// schema, or belongs to another application. It also rejects a write-ahead log (WAL)
// whose database file is missing. The error names the file and a remedy, and the database
// and WAL are left unchanged.
//
// Only databases up to 64 MiB get an integrity check, which reads the whole file. In
// larger ones, corruption is detected when the affected page is used.
func Open(ctx context.Context, cfg Config) (*Store, error) {
	return open(ctx, cfg, time.Now)
}

func open(ctx context.Context, cfg Config, clock clock) (_ *Store, err error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	s := &Store{cfg: cfg, logger: cfg.Logger, clock: clock, origin: newOrigin(), checkpoints: checkpointSchedule{threshold: checkpointPages}}
	s.reads.limits = newReadLimits(&cfg)
	s.taskTxSlot = make(semaphore, 1)
	s.committer = newCommitter(s)
	s.bus = newBus(s.origin, cfg.MaxBusQueueBytes)
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	if !cfg.inMemory() {
		if err := s.validateAndLockFile(); err != nil {
			return nil, err
		}
	}
	if err := s.openDatabase(ctx); err != nil {
		return nil, s.wrapOpenError(ctx, err)
	}
	if err := s.initReads(ctx); err != nil {
		return nil, s.wrapOpenError(ctx, err)
	}
	if err := s.initLeaseExpiry(ctx); err != nil {
		return nil, s.wrapOpenError(ctx, err)
	}
	return s, nil
}

// newOrigin returns a random nonzero 62-bit value.
func newOrigin() uint64 {
	for {
		if origin := rand.Uint64() & (epochBit - 1); origin != 0 {
			return origin
		}
	}
}

// validateAndLockFile resolves, validates and locks the database path. The database must
// not be opened before the lock file is held. Another store in this process may be using
// the database, and closing a second descriptor for the file would release that store's
// fcntl locks.
func (s *Store) validateAndLockFile() (err error) {
	if s.path, err = resolvePath(s.cfg.Path); err != nil {
		return err
	}
	if info, err := os.Stat(s.path); err == nil && info.IsDir() {
		return fmt.Errorf("%q is a directory; use the path of a file in it, such as %q", s.path, filepath.Join(s.path, "fanfare.db"))
	} else if err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%q is not a regular file; use another path", s.path)
	}
	if len(s.path) > maxPathBytes {
		return fmt.Errorf("path too long: %q has %d bytes, SQLite's limit is %d; use a shorter path", s.path, len(s.path), maxPathBytes)
	}
	if s.lock, err = acquireLockFile(s.path); err != nil {
		return err
	}
	info, err := s.lock.Stat()
	if err != nil {
		return fmt.Errorf("%q: %w", s.lock.Path(), err)
	}
	if err := checkOrphanedWAL(s.path); err != nil {
		return err
	}
	if err := s.lockDatabaseFile(); err != nil {
		return err
	}
	s.files.add(s.lock.Path(), info, missingLockFileRemedy)
	return nil
}

// maxPathBytes is SQLite's 512-byte path limit minus the longest suffix that it appends.
const maxPathBytes = 512 - len("-journal")

func openFile(path string) (*os.File, error) {
	file, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if errors.Is(err, fs.ErrPermission) {
		return nil, fmt.Errorf("%q cannot be written to: %w; make it writable for the user that runs fanfare, or use another path", path, err)
	}
	if err != nil {
		return nil, fmt.Errorf("%q cannot be opened: %w", path, err)
	}
	return file, nil
}

// dsn returns a read-write DSN with additional pragmas.
//
// "synchronous(FULL)" flushes each commit to disk; the package comment explains why.
// "wal_autocheckpoint" is disabled because Store.checkpoint runs between transactions
// instead. "fullfsync" is for macOS, where fsync does not flush the drive's cache.
func (s *Store) dsn(pragmas ...string) string {
	// mode=rw stops SQLite from recreating a file that has been removed.
	return s.buildDSN(map[string]string{"mode": "rw"}, append([]string{
		fmt.Sprintf("busy_timeout(%d)", busyTimeout.Milliseconds()),
		"synchronous(FULL)", "fullfsync(1)", "checkpoint_fullfsync(1)", "wal_autocheckpoint(0)",
		fmt.Sprintf("journal_size_limit(%d)", maxWALBytes),
		"foreign_keys(0)", "temp_store(MEMORY)", "trusted_schema(0)",
	}, pragmas...)...)
}

// buildDSN returns a DSN with the given URI parameters and pragmas. For an in-memory
// database, only the pragmas are used.
func (s *Store) buildDSN(parameters map[string]string, pragmas ...string) string {
	query := url.Values{"_pragma": pragmas, "_dqs": {"0"}, "_error_rc": {"1"}}
	if s.cfg.inMemory() {
		return "file:" + MemoryPath + "?" + query.Encode()
	}
	for name, value := range parameters {
		query.Set(name, value)
	}
	return fileURI(s.path) + "?" + query.Encode()
}

// fileURI returns the URI of an absolute path. A Windows drive letter must follow a slash, or SQLite
// would take it for a host (https://sqlite.org/uri.html#the_uri_path).
func fileURI(path string) string {
	return (&url.URL{Scheme: "file", Path: "/" + strings.TrimPrefix(filepath.ToSlash(path), "/")}).String()
}

// openDatabase checks, connects and prepares the database.
func (s *Store) openDatabase(ctx context.Context) (err error) {
	// On Linux, use fdatasync, as SQLite's C library does, to avoid flushing file timestamps
	// on each commit. Other systems fall back to fsync.
	_, _ = sqlite.Fdatasync(true)
	if err := s.inspect(ctx); err != nil {
		return err
	}
	// A negative cache_size is in KiB, so the page cache holds 16 MiB.
	if s.writer, err = s.connect(false, "cache_size(-16384)"); err != nil {
		return err
	}
	s.writer.SetMaxOpenConns(1)
	s.reader = s.writer
	if err := s.prepareDatabase(ctx); err != nil || s.cfg.inMemory() {
		return err
	}
	if err := s.trackWAL(); err != nil {
		return err
	}
	if s.reader, err = s.connect(true, "query_only(1)"); err != nil {
		return err
	}
	s.reader.SetMaxOpenConns(s.reads.limits.conns())
	s.reader.SetMaxIdleConns(s.reads.limits.conns())
	return nil
}

// connect creates a connection pool. If keepsWAL is true, its connections never delete
// the WAL on close; see keepWAL.
func (s *Store) connect(keepsWAL bool, pragmas ...string) (*sql.DB, error) {
	connector, err := sqlite.NewConnector(s.dsn(pragmas...))
	if err != nil {
		return nil, err
	}
	return sql.OpenDB(guardedConnector{Connector: connector, store: s, keepsWAL: keepsWAL}), nil
}

// prepareDatabase sets the application ID, enables the WAL and runs migrations.
func (s *Store) prepareDatabase(ctx context.Context) error {
	isNew, err := s.checkApplicationID(ctx, s.writer)
	if err != nil {
		return err
	}
	if isNew {
		if _, err := s.writer.ExecContext(ctx, fmt.Sprintf("pragma application_id = %d", applicationID)); err != nil {
			return err
		}
	}
	if err := s.enableWAL(ctx); err != nil {
		return err
	}
	return s.migrate(ctx)
}

// enableWAL switches to WAL mode, which persists in the file.
func (s *Store) enableWAL(ctx context.Context) error {
	if s.cfg.inMemory() {
		return nil
	}
	var mode string
	if err := s.writer.QueryRowContext(ctx, "pragma journal_mode = wal").Scan(&mode); err != nil {
		return err
	}
	if mode != "wal" {
		return fmt.Errorf("cannot enable WAL mode for %q: the file system lacks shared memory support (is it a network mount?); use a local disk", s.path)
	}
	return nil
}

// wrapOpenError adds the path and a remedy to an error from Open.
func (s *Store) wrapOpenError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("open %q: %w", s.Path(), ctx.Err())
	}
	if errors.Is(err, sql.ErrNoRows) {
		return s.corruptError(errors.New("settings row is missing"))
	}
	code := primaryCode(err)
	if extendedCode(err) == sqlite3.SQLITE_IOERR_SHMSIZE { // no room for the -shm file
		code = sqlite3.SQLITE_FULL
	}
	switch code {
	case 0:
		return err
	case sqlite3.SQLITE_ERROR:
		return s.corruptError(fmt.Errorf("tables do not match the schema version: %w", err))
	case sqlite3.SQLITE_NOTADB:
		return notDatabaseError(s.path)
	case sqlite3.SQLITE_CORRUPT:
		return s.corruptError(err)
	case sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH:
		return fmt.Errorf("%q cannot be written to: %w; make it and its -wal and -shm files writable for the user that runs fanfare", s.path, err)
	case sqlite3.SQLITE_CANTOPEN:
		return fmt.Errorf("%q cannot be opened: %w; its directory must be writable for the user that runs fanfare", s.path, err)
	case sqlite3.SQLITE_FULL:
		return fmt.Errorf("disk full while opening %q: %w; free some space", s.path, err)
	case sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED:
		return fmt.Errorf("%q is locked by another process: %w; stop that process, and do not write to the file while fanfare is running", s.path, err)
	}
	return fmt.Errorf("open %q: %w", s.Path(), err)
}

func (s *Store) corruptError(err error) error {
	return fmt.Errorf("%q is corrupt (%w); restore it from a backup, or salvage its data with: sqlite3 %s .recover", s.Path(), err, backlog.ShellQuote(s.Path()))
}

// magic starts every SQLite database (https://sqlite.org/fileformat.html).
const magic = "SQLite format 3\x00"

// applicationID ("Fnfr") marks a database as Fanfare's. The first transaction writes it
// to the file header.
const applicationID = 0x466e6672

// checkMagic rejects a file that is neither empty nor an SQLite database. SQLite itself
// would take a one-byte file for an empty one and overwrite it.
func checkMagic(path string, file io.ReaderAt) error {
	prefix := make([]byte, len(magic))
	n, err := file.ReadAt(prefix, 0)
	switch {
	case err != nil && !errors.Is(err, io.EOF):
		return fmt.Errorf("%q cannot be read: %w", path, err)
	case n > 0 && string(prefix[:n]) != magic:
		return notDatabaseError(path)
	}
	return nil
}

func notDatabaseError(path string) error {
	return fmt.Errorf("%q is not an SQLite database, or its header is corrupt; use another path, or restore the file from a backup", path)
}

// inspect rejects an unusable database without modifying it. It uses a read-only
// connection because closing a writable one checkpoints and deletes the WAL.
func (s *Store) inspect(ctx context.Context) error {
	if s.cfg.inMemory() {
		return nil
	}
	info, err := os.Stat(s.path)
	if err != nil || info.Size() == 0 {
		return err
	}
	db, err := sql.Open("sqlite", s.inspectDSN())
	if err != nil {
		return err
	}
	defer db.Close()
	db.SetMaxOpenConns(1)
	if _, err := s.checkApplicationID(ctx, db); err != nil {
		return err
	}
	if err := s.checkIntegrity(ctx, db); err != nil {
		return err
	}
	return s.checkVersion(ctx, db)
}

// inspectDSN returns a read-only DSN. If there is no WAL to recover, the DSN selects
// immutable mode, in which SQLite creates no files and ignores any rollback journal.
// Fanfare uses a rollback journal only while its database is one empty page. If there is a
// WAL, SQLite may create a -shm file next to the database.
func (s *Store) inspectDSN() string {
	values := map[string]string{"mode": "ro"}
	if fileSize(s.path+walSuffix) == 0 {
		values["immutable"] = "1"
	}
	return s.buildDSN(values, fmt.Sprintf("busy_timeout(%d)", busyTimeout.Milliseconds()), "query_only(1)", "trusted_schema(0)")
}

// fileSize returns the size of a file, 0 if it is missing.
func fileSize(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}

// checkApplicationID rejects another application's database. isNew means the application ID is not
// set yet.
func (s *Store) checkApplicationID(ctx context.Context, db *sql.DB) (isNew bool, err error) {
	var id, tables int64
	if err := db.QueryRowContext(ctx, "pragma application_id").Scan(&id); err != nil {
		return false, err
	}
	if err := db.QueryRowContext(ctx, "select count(*) from sqlite_schema").Scan(&tables); err != nil {
		return false, err
	}
	if id != applicationID && (id != 0 || tables > 0) {
		return false, fmt.Errorf("%q belongs to another application; use another path", s.path)
	}
	return id == 0, nil
}

// maxIntegrityCheckBytes is the size of the largest database that gets an integrity check
// on Open. The check takes about 2 ms per MiB.
const maxIntegrityCheckBytes = 64 << 20

func (s *Store) checkIntegrity(ctx context.Context, db *sql.DB) error {
	var pages, pageBytes int64
	if err := db.QueryRowContext(ctx, "pragma page_count").Scan(&pages); err != nil {
		return err
	}
	if err := db.QueryRowContext(ctx, "pragma page_size").Scan(&pageBytes); err != nil {
		return err
	}
	if pages*pageBytes > maxIntegrityCheckBytes {
		return nil
	}
	var result string
	if err := db.QueryRowContext(ctx, "pragma quick_check(1)").Scan(&result); err != nil {
		return err
	}
	if result != "ok" {
		return s.corruptError(errors.New(strings.Join(strings.Fields(result), " "))) // collapse to one line
	}
	return nil
}

// checkVersion rejects an incompatible schema.
func (s *Store) checkVersion(ctx context.Context, db *sql.DB) error {
	version, minBinaryVersion, err := readVersion(ctx, db)
	if err != nil || version == 0 {
		return err
	}
	if version > schemaVersion && minBinaryVersion > schemaVersion {
		return fmt.Errorf("%q has schema version %d and requires support for version %d or later, but this binary supports version %d; use a newer fanfare or another path",
			s.path, version, minBinaryVersion, schemaVersion)
	}
	var checksum int32
	if err := db.QueryRowContext(ctx, "pragma user_version").Scan(&checksum); err != nil {
		return err
	}
	want, known := releasedChecksums[version]
	if version == schemaVersion {
		want, known = schemaChecksum, true
	}
	if checksum == 0 || known && checksum != want {
		return fmt.Errorf("incompatible schema in %q: it was created by a different build; "+
			"use a matching build (the same source, with the same line endings), or another path; "+
			"removing the file and its -wal and -shm files destroys data: it deletes all frames, tasks, policies and revocations", s.path)
	}
	return nil
}

//go:embed migrations/*.sql
var migrationFiles embed.FS

var (
	// migrations holds the SQL of each schema version, starting with version 1. schemaChecksum
	// tells apart the schemas of development builds that have the same version. It is stored in
	// the file's user_version.
	migrations, schemaChecksum = readMigrations()
	// schemaVersion is the version that this binary creates. The binary can also use a newer
	// schema, provided that the settings.oldest_binary column is at most schemaVersion.
	schemaVersion = len(migrations)
	// releasedChecksums maps each released schema version to its checksum. Another schema with
	// such a version comes from a development build, and cannot be upgraded.
	releasedChecksums = map[int]int32{1: -1744183494, 2: 798633233, 3: 669570925, 4: 1477273370}
)

func readMigrations() (scripts []string, checksum int32) {
	// Reading embedded files cannot fail.
	names, _ := fs.Glob(migrationFiles, "migrations/*.sql")
	for _, name := range names {
		text, _ := migrationFiles.ReadFile(name)
		scripts = append(scripts, string(text))
	}
	return scripts, int32(crc32.ChecksumIEEE([]byte(strings.Join(scripts, ""))))
}

// migrate creates or upgrades the schema. A compatible newer schema is left unchanged.
func (s *Store) migrate(ctx context.Context) error {
	version, _, err := readVersion(ctx, s.writer)
	if err != nil {
		return err
	}
	if version < schemaVersion {
		if err := s.runMigrations(ctx, version); err != nil {
			return fmt.Errorf("migrate: %w", err)
		}
		s.logger.Info("migrated", "file", s.Path(), "version", schemaVersion)
	}
	_, err = s.writer.ExecContext(ctx, saveSettingsSQL, s.cfg.MaxFrameBytes, s.cfg.TaskRetention.Microseconds(), s.cfg.DeadTaskRetention.Microseconds())
	if err != nil {
		return fmt.Errorf("save settings: %w", err)
	}
	return s.writer.QueryRowContext(ctx, "select max(max_frame_bytes, ?) from settings", backlog.MinFrameLimit).Scan(&s.maxFrameBytes)
}

// saveSettingsSQL leaves a setting unchanged if its parameter is zero. It writes nothing if
// no value changes, so the store can start on a full disk.
const saveSettingsSQL = `update settings
	   set max_frame_bytes = iif(?1, ?1, max_frame_bytes), task_retention = iif(?2, ?2, task_retention), dead_task_retention = iif(?3, ?3, dead_task_retention)
	 where ?1 not in (0, max_frame_bytes) or ?2 not in (0, task_retention) or ?3 not in (0, dead_task_retention)`

// readVersion returns the schema version (0 for an empty database) and the lowest
// schemaVersion that a binary needs in order to use the database.
func readVersion(ctx context.Context, db *sql.DB) (version, minBinaryVersion int, err error) {
	var exists bool
	err = db.QueryRowContext(ctx, "select exists (select 1 from sqlite_schema where name = 'settings')").Scan(&exists)
	if err != nil || !exists {
		return 0, 0, err
	}
	err = db.QueryRowContext(ctx, "select schema_version, oldest_binary from settings").Scan(&version, &minBinaryVersion)
	return version, minBinaryVersion, err
}

// runMigrations applies the migrations after the given version in one transaction.
func (s *Store) runMigrations(ctx context.Context, version int) error {
	tx, err := s.writer.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }()
	record := fmt.Sprintf("update settings set schema_version = %d; pragma user_version = %d", schemaVersion, schemaChecksum)
	if _, err := tx.ExecContext(ctx, strings.Join(migrations[version:], "")+record); err != nil {
		return err
	}
	return tx.Commit()
}
