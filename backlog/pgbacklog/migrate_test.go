package pgbacklog

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestReleasedSchemasAreUnchanged(t *testing.T) {
	t.Parallel()
	var migrations []string
	for version := 1; version <= schemaVersion; version++ {
		migrations = append(migrations, embeddedSchema().migrations[version])
	}
	backlogtest.CheckReleasedSchemas(t, "postgresql", map[string]backlogtest.SchemaPin{
		"0.1.0":  {Version: 1, Migrations: "ceae774abfd9e613", Checksum: releasedChecksums[1]},
		"0.2.0":  {Version: 2, Migrations: "1b13844052dd005f", Checksum: releasedChecksums[2]},
		"0.3.0":  {Version: 3, Migrations: "b00611ce87262d8a", Checksum: releasedChecksums[3]},
		"0.4.0":  {Version: 4, Migrations: "734edced0ad24ada", Checksum: releasedChecksums[4]},
		"0.5.0":  {Version: 5, Migrations: "e6b54df19a231aa8", Checksum: releasedChecksums[5]},
		"0.6.0":  {Version: 5, Migrations: "e6b54df19a231aa8", Checksum: releasedChecksums[5]},
		"0.7.0":  {Version: 6, Migrations: "607ce3dfeab3303e", Checksum: releasedChecksums[6]},
		"0.8.0":  {Version: 7, Migrations: "d6d1a9df2772c49c", Checksum: releasedChecksums[7]},
		"0.9.0":  {Version: 8, Migrations: "8e00f47f11b47237", Checksum: releasedChecksums[8]},
		"0.10.0": {Version: 10, Migrations: "747b5edb7478500a", Checksum: releasedChecksums[10]},
		"0.11.0": {Version: 11, Migrations: "499febbdd858446c", Checksum: releasedChecksums[11]},

		"0.10.0 candidate": {Version: 9, Migrations: "1ea0e200da84274c", Checksum: releasedChecksums[9]},
	}, migrations, embeddedSchema().checksum)
}

func TestMigrationLocks_ListTheTablesThatMigrationsChange(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, pgtest.NewDatabase(t))
	pgtest.Exec(t, conn, "create schema fanfare; set search_path = fanfare")
	for version := 1; version <= schemaVersion; version++ {
		existing := pgtest.Query[[]string](t, conn, "select array(select tablename::text from pg_tables where schemaname = 'fanfare')")
		pgtest.Exec(t, conn, "begin;"+embeddedSchema().migrations[version])
		const lockedSQL = `select array(
			select distinct relation::regclass::text from pg_locks
			 where pid = pg_backend_pid() and relation::regclass::text = any ($1) and (mode = 'ShareUpdateExclusiveLock') = $2
			   and mode not in ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock'))`
		locked, weaklyLocked := pgtest.Query[[]string](t, conn, lockedSQL, existing, false), pgtest.Query[[]string](t, conn, lockedSQL, existing, true)
		// A migration can drop a trigger from functions/, which this test does not run.
		pgtest.Exec(t, conn, `commit;
			create or replace trigger fanfare_wake before update on outbox for each row execute function suppress_redundant_updates_trigger()`)
		assert.ElementsMatch(t, locked, migrationLocks[version], "migrationLocks[%d]", version)
		assert.ElementsMatch(t, weaklyLocked, migrationWeakLocks[version], "migrationWeakLocks[%d]", version)
	}
}

func TestMigrate_RecordsSchemaVersion(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	migrate(t, dbURL, "")
	require.Equal(t, schemaVersion, query[int](t, dbURL, "select version from fanfare.fanfare_version"))
}

// futureMigrationScript returns the script of a simulated future release. That release
// adds the given migrations, and adds a parameter named "future" to fanfare.publish.
func futureMigrationScript(t *testing.T, migrations ...string) string {
	t.Helper()
	names, err := fs.Glob(migrationFiles, "*/*")
	require.NoError(t, err)
	parameters := regexp.MustCompile(`function publish\([^)]*`)
	files := fstest.MapFS{}
	for _, name := range names {
		text, err := migrationFiles.ReadFile(name)
		require.NoError(t, err)
		files[name] = &fstest.MapFile{Data: parameters.ReplaceAll(text, []byte("$0, future int default 0"))}
	}
	for i, sql := range migrations {
		files[fmt.Sprintf("migrations/%04d_future.sql", schemaVersion+1+i)] = &fstest.MapFile{Data: []byte(sql)}
	}
	source := readSchemaSource(files)
	for i, sql := range migrations {
		version := schemaVersion + 1 + i
		for _, match := range regexp.MustCompile(`alter table (\w+)`).FindAllStringSubmatch(sql, -1) {
			source.locks[version] = append(source.locks[version], match[1])
		}
	}
	script, err := source.script(DefaultSchema)
	require.NoError(t, err)
	return script
}

func TestMigrate_UpgradePreservesPrivileges(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	script, err := MigrationSQL(DefaultSchema)
	require.NoError(t, err)
	// The test uses PostgreSQL's predefined pg_* roles, so that it has no roles to drop
	// afterwards. pg_database_owner installs the schema, and a superuser then upgrades it.
	execute(t, dbURL, "create schema fanfare authorization pg_database_owner; set role pg_database_owner;"+script+`
		create table fanfare.extra (); create function fanfare.custom() returns int return 1;
		grant execute on function fanfare.publish to public;
		grant execute on function fanfare.publish to pg_monitor with grant option;
		grant select on fanfare.stream_states to pg_monitor;
		alter default privileges grant all on tables to public;
		alter default privileges grant all on functions to pg_signal_backend`)
	const privilegesSQL = `select (proacl || relacl)::text[] from pg_proc p, pg_class c
		where p.oid = 'fanfare.publish'::regproc and c.oid = 'fanfare.stream_states'::regclass`
	before := query[[]string](t, dbURL, privilegesSQL)

	execute(t, dbURL, futureMigrationScript(t, "create table future (); drop function if exists _policy cascade"))

	require.ElementsMatch(t, before, query[[]string](t, dbURL, privilegesSQL))
	// The upgrade keeps the old publish function under the name publish_obsolete.
	require.Equal(t, []string{"custom", "publish", "publish_obsolete"}, publicObjects(t, dbURL))
	exerciseStore(t, Config{URL: dbURL})
	execute(t, dbURL, "select fanfare.publish('c', 's', 'x'), fanfare.publish('c', 's', 'x', future => 1)")
}

func TestMigrate_UpgradeRemovesObsoleteObjects(t *testing.T) {
	t.Parallel()
	upgradedURL, freshURL := newMigratedDatabase(t), pgtest.NewDatabase(t)
	execute(t, upgradedURL, "create table fanfare.extra (); create view dependent as select * from fanfare.publish('c', 's', 'x')")
	firstUpgrade := futureMigrationScript(t, "create table future ()")
	_, err := pgtest.Dial(t, upgradedURL).Exec(t.Context(), firstUpgrade)
	require.ErrorContains(t, wrapMigrationError(err), "view public.dependent")

	secondUpgrade := futureMigrationScript(t, "create table future ()", "drop table future")
	execute(t, upgradedURL, "drop view dependent;"+firstUpgrade+secondUpgrade)
	execute(t, freshURL, secondUpgrade)
	const versionSQL = "select v::text from fanfare.fanfare_version v"
	require.Equal(t, query[string](t, freshURL, versionSQL), query[string](t, upgradedURL, versionSQL))
}

func TestMigrate_ReplacingFunctionsAndReadingDoNotWaitForApplications(t *testing.T) {
	t.Parallel()
	dbURL := newMigratedDatabase(t)
	app := pgtest.Dial(t, dbURL)
	lockStreams(t, app, "s")
	pgtest.Exec(t, app, "select fanfare.enqueue('c', 'g', 'x')")
	execute(t, dbURL, "set lock_timeout = '30s';"+futureMigrationScript(t, "select from policies, streams"))
	pgtest.Exec(t, app, "commit")
	require.Equal(t, []string{"external"}, storedPayloads(t, app, "s"), "the frame that lockStreams published must be stored")
}

func TestMigrate_RunningPublishSurvivesUpgrade(t *testing.T) {
	t.Parallel()
	dbURL := newMigratedDatabase(t)
	app, migrator := pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL)
	publish := func(int) error {
		_, err := app.Exec(t.Context(), "select * from fanfare.publish('c', 's', $1)", "x")
		return err
	}
	require.NoError(t, publish(0))
	pgtest.Exec(t, migrator, "begin;"+futureMigrationScript(t, "alter table streams add future int"))
	done := runConcurrently(1, publish)
	awaitBlocked(t, migrator, app)
	pgtest.Exec(t, migrator, "commit")
	require.NoError(t, <-done)
	require.NoError(t, publish(0))
}

func TestMigrate_Concurrent(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	schemas := []string{"fanfare", "other", `We"ird; -- 'x' %s $1 é😀`, `back\slash "fanfare."`}
	var wg sync.WaitGroup
	for i := range 12 {
		wg.Go(func() {
			assert.NoError(t, Migrate(t.Context(), dbURL, schemas[i%len(schemas)], discardLogger))
		})
	}
	wg.Wait()
	for _, schema := range schemas {
		table := pgx.Identifier{schema, "settings"}.Sanitize()
		require.Equal(t, 1, query[int](t, dbURL, "select count(*) from "+table), schema)
		require.Equal(t, "fanfare_"+schema, query[string](t, dbURL, "select notify_channel from "+table), schema)
	}
	require.Zero(t, query[int](t, dbURL, "select count(*) from pg_class where relnamespace = 'public'::regnamespace"))
	testenv.Eventually(t, "the advisory locks to be released", func() bool {
		return query[int](t, dbURL, "select count(*) from pg_locks where locktype = 'advisory' and database = (select oid from pg_database where datname = current_database())") == 0
	})
}

func TestMigrate_SchemaNameLength(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	longName := strings.Repeat("s", 50)
	requireErrorContains(t, Migrate(t.Context(), dbURL, longName, discardLogger), "notify channel of 64 bytes", "at most 49")
	require.Zero(t, query[int](t, dbURL, "select count(*) from pg_namespace where nspname like 's%s'"))
	migrate(t, dbURL, longName[1:])
	exerciseStore(t, Config{URL: dbURL, Schema: longName[1:]})
}

// exerciseStore opens a store and runs each kind of query on it.
func exerciseStore(t *testing.T, cfg Config) *testStore {
	t.Helper()
	s := openStoreOn(t, cfg)
	stream := backlog.StreamName{Channel: "works"}
	listener := pgtest.Dial(t, cfg.URL)
	pgtest.Exec(t, listener, s.ListenerSQL().Listen)
	for want := uint64(1); want <= 3; want++ {
		outcome, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: stream, Payload: []byte("x")})
		require.NoError(t, err)
		require.Equal(t, want, outcome.Position.Sequence)
	}
	_, err := listener.WaitForNotification(t.Context())
	assert.NoError(t, err)
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: stream, MaxFrames: 5, MaxBytes: 5}})
	assert.NoError(t, err)
	assert.Len(t, result.Streams[0].Frames, 3)
	page, err := s.ReadPage(t.Context(), result.Origin, backlog.PageRequest{Stream: stream, MaxFrames: 5, MaxBytes: 5})
	assert.NoError(t, err)
	assert.Len(t, page.Frames, 3)
	names, err := backlogtest.ListAll(t.Context(), s)
	assert.NoError(t, err)
	assert.Len(t, names, 1)
	keys, err := s.AnnouncementKeys(t.Context())
	assert.NoError(t, err)
	assert.Len(t, keys, 1)
	_, err = s.CloseStream(t.Context(), stream, nil)
	assert.NoError(t, err)
	s.runTaskQueries(t)
	assert.NoError(t, s.janitor.sweep(t.Context()))
	return s
}

func TestMigrate_QuotesSchemaNames(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	for _, schema := range []string{`a"b`, `Fanfare`, `$fanfare$`, `select`, `"; drop schema fanfare; --`, "a.b", "😀", " ", "fanfare.x", "user"} {
		migrate(t, dbURL, schema)
		exerciseStore(t, Config{URL: dbURL, Schema: schema}).stop()
	}
}

func TestMigrate_SchemasAreIndependent(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	migrate(t, dbURL, "fanfare")
	migrate(t, dbURL, "second")
	exerciseStore(t, Config{URL: dbURL, Schema: "second"})
	first := openStoreOn(t, Config{URL: dbURL})
	names, err := backlogtest.ListAll(t.Context(), first)
	require.NoError(t, err)
	require.Empty(t, names)
	exerciseStore(t, Config{URL: dbURL})
	firstKeys, err := first.AnnouncementKeys(t.Context())
	require.NoError(t, err)
	secondKeys, err := openStoreOn(t, Config{URL: dbURL, Schema: "second"}).AnnouncementKeys(t.Context())
	require.NoError(t, err)
	require.NotEqual(t, string(secondKeys[0].Secret), string(firstKeys[0].Secret))
}

const addColumnsSQL = "alter table streams add future int; alter table tasks add future int; alter table outbox add future int"

// A transaction takes one lock after another, the second once the upgrade is waiting for the
// first. Whichever order the upgrade starts with, one of the cases is a deadlock.
func TestMigrate_YieldsToApplication(t *testing.T) {
	t.Parallel()
	const (
		send    = "select fanfare.send('c', 'sent', 'x')"
		publish = "select fanfare.publish('c', 's', 'x')"
		enqueue = "select fanfare.enqueue('c', 'g', 'x')"
	)
	for name, calls := range map[string][2]string{
		"send, enqueue":    {send, enqueue},
		"enqueue, send":    {enqueue, send},
		"publish, enqueue": {publish, enqueue},
		"enqueue, view":    {enqueue, "select from fanfare.stream_states"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dbURL := newMigratedDatabase(t)
			app, migrator, observer := pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL)
			pgtest.Exec(t, app, "begin;"+calls[0])
			done := startScript(t, migrator, futureMigrationScript(t, addColumnsSQL))
			awaitBlocked(t, observer, migrator)
			pgtest.Exec(t, app, calls[1]+"; commit")
			require.NoError(t, <-done)
			require.Equal(t, schemaVersion+1, pgtest.Query[int](t, app, "select version from fanfare.fanfare_version"))
		})
	}
}

func startScript(t *testing.T, conn *pgx.Conn, script string) chan error {
	return runConcurrently(1, func(int) error {
		_, err := conn.Exec(t.Context(), script)
		return err
	})
}

func awaitBlocked(t *testing.T, observer, conn *pgx.Conn) {
	t.Helper()
	testenv.Eventually(t, "a session to wait for a lock", func() bool {
		return pgtest.Query[bool](t, observer, "select pg_blocking_pids($1) <> '{}'", conn.PgConn().PID())
	})
}

func TestMigrate_RetryLocksBlockedTableFirst(t *testing.T) {
	t.Parallel()
	dbURL := newMigratedDatabase(t)
	app, migrator := pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL)
	pgtest.Exec(t, app, "begin; select fanfare.enqueue('c', 'g', 'x')")
	done := startScript(t, migrator, futureMigrationScript(t, addColumnsSQL))
	testenv.Eventually(t, "the upgrade to wait for tasks while it blocks nothing else", func() bool {
		return pgtest.Query[bool](t, app, `select array_agg(relation) is not distinct from array['fanfare.tasks'::regclass::oid]
			from pg_locks where pid = $1 and mode = 'AccessExclusiveLock' and locktype = 'relation'`, migrator.PgConn().PID())
	})
	pgtest.Exec(t, app, "commit")
	require.NoError(t, <-done)
}

func TestMigrate_GivesUpAndNamesBlockers(t *testing.T) {
	t.Parallel()
	dbURL := newMigratedDatabase(t)
	app, migrator := pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL)
	pgtest.Exec(t, app, "set application_name = shop; begin; select fanfare.enqueue('c', 'g', 'x')")
	pgtest.Exec(t, migrator, "set lock_timeout = '1s'")
	err := <-startScript(t, migrator, futureMigrationScript(t, addColumnsSQL))
	requireCode(t, err, codeLockNotAvailable)
	requireErrorContains(t, err, "tasks", fmt.Sprint("process ", app.PgConn().PID()), `"shop"`)
	require.Equal(t, schemaVersion, pgtest.Query[int](t, app, "select version from fanfare.fanfare_version"))
}

// The application's transaction has the locks of pg_dump and of a writer. The other session's lock
// is that of a manual VACUUM, which does not yield.
func TestMigrate_Version7BlocksNeitherReadersNorWriters(t *testing.T) {
	t.Parallel()
	dbURL := newMigratedDatabase(t)
	app, vacuum, migrator := pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL), pgtest.Dial(t, dbURL)
	pgtest.Exec(t, app, pgtest.Query[string](t, app, `select format('create or replace view fanfare.fanfare_version as
		select 6 as version, 4 as oldest_binary, %L::text[] as relations, %L::text[] as functions, %L::text as checksum', relations, functions, $1::text)
		  from fanfare.fanfare_version`, releasedChecksums[6]))
	pgtest.Exec(t, app, "set search_path = fanfare; begin; lock "+strings.Join(migrationWeakLocks[7], ", ")+" in row exclusive mode")
	pgtest.Exec(t, vacuum, "begin; lock fanfare.channel_frames in share update exclusive mode")
	source := schemaSource{version: 7, checksum: releasedChecksums[7], migrations: map[int]string{7: embeddedSchema().migrations[7]}, functions: embeddedSchema().functions}
	script, err := source.script(DefaultSchema)
	require.NoError(t, err)
	pgtest.Exec(t, migrator, "set deadlock_timeout = '100ms'; set lock_timeout = '30s'")
	done := startScript(t, migrator, script)
	awaitBlocked(t, app, migrator)
	pgtest.Exec(t, app, "select publish('c', 's', ''), send('c', 's', ''), enqueue('c', 'g', '')")
	testenv.Eventually(t, "the first attempt to time out", func() bool {
		return query[bool](t, dbURL, "select wait_event is not distinct from 'PgSleep' from pg_stat_activity where pid = $1", migrator.PgConn().PID())
	})
	pgtest.Exec(t, vacuum, "commit")
	require.NoError(t, <-done)
	require.Equal(t, 7, query[int](t, dbURL, "select version from fanfare.fanfare_version"))
}

// The upgrade's short waits would never make autovacuum yield.
func TestMigrate_InterruptsAutovacuum(t *testing.T) {
	t.Parallel()
	dbURL := migrateDefaultSchema(t, pgtest.Start(t, "autovacuum_naptime=1", "autovacuum_vacuum_cost_limit=1", "autovacuum_vacuum_cost_delay=100").URL("postgres"))
	conn := pgtest.Dial(t, dbURL)
	pgtest.Exec(t, conn, `do $$ begin
		for i in 1 .. 3000 loop perform fanfare.send('c', 's', repeat('x', 1900)); end loop; delete from fanfare.outbox; end $$`)
	testenv.Eventually(t, "autovacuum to start on the outbox", func() bool {
		pgtest.Exec(t, conn, `select pg_cancel_backend(pid) from pg_stat_activity
			where backend_type = 'autovacuum worker' and query like 'autovacuum%' and query not like '%fanfare.outbox'`)
		return pgtest.Query[bool](t, conn, "select exists (select from pg_stat_progress_vacuum where relid = 'fanfare.outbox'::regclass)")
	})
	pgtest.Exec(t, conn, "set lock_timeout = '30s';"+futureMigrationScript(t, addColumnsSQL))
}

// Three sessions write to a streamed table, work for up to 280 ms and enqueue a task. If some
// use the opposite order, there may be no opening for an upgrade.
func TestMigrate_UnderTrafficAbortsNoTransaction(t *testing.T) {
	t.Parallel()
	const write, work, enqueue = "insert into t values (1);", "select pg_sleep(random() * 0.28);", "select fanfare.enqueue('c', 'g', 'x');"
	const usual, reversed = write + work + enqueue, enqueue + work + write
	for name, tt := range map[string]struct {
		transactions []string
		lockTimeout  string
		mayGiveUp    bool
	}{
		"one order":   {[]string{usual, usual, usual}, "0", false},
		"both orders": {[]string{usual, usual, usual, reversed, reversed}, "3s", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			execute(t, s.url, "create table t (id int);"+sendRowTrigger("c"))
			var stop atomic.Bool
			var commits atomic.Int64
			var sessions sync.WaitGroup
			defer sessions.Wait()
			defer stop.Store(true)
			for _, transaction := range tt.transactions {
				app := pgtest.Dial(t, s.url)
				sessions.Go(func() {
					for !stop.Load() {
						if _, err := app.Exec(t.Context(), transaction); !assert.NoError(t, err) {
							return
						}
						commits.Add(1)
					}
				})
			}
			migrator := pgtest.Dial(t, s.url)
			pgtest.Exec(t, migrator, "set lock_timeout = "+quoteLiteral(tt.lockTimeout))
			var migrations []string
			for i := range testenv.Scale(1, 20) {
				resumed := commits.Load() + int64(len(tt.transactions))
				testenv.Eventually(t, "traffic", func() bool { return commits.Load() >= resumed })
				migrations = append(migrations, strings.ReplaceAll(addColumnsSQL, "future", fmt.Sprint("future", i)))
				start := time.Now()
				_, err := migrator.Exec(t.Context(), futureMigrationScript(t, migrations...))
				t.Logf("upgrade %d took %s: %v", i+1, time.Since(start).Round(time.Millisecond), err)
				if !tt.mayGiveUp || !hasCode(err, codeLockNotAvailable) {
					require.NoError(t, err)
				}
			}
		})
	}
}

func TestMigrate_RejectsStandby(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	dbURL := server.URL("postgres")
	migrate(t, dbURL, "")
	standby := server.Standby().URL("postgres")
	for _, err := range []error{openError(t, Config{URL: standby}), Migrate(t.Context(), standby, "", discardLogger)} {
		requireErrorContains(t, err, "in recovery", "list all hosts")
	}
}

func TestStore_IgnoresDatabaseDefaults(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	if conn := pgtest.Dial(t, dbURL); pgtest.AllowsNonstandardStrings(t, conn) {
		pgtest.Exec(t, conn, "alter database "+conn.Config().Database+" set standard_conforming_strings = off")
	}
	execute(t, dbURL, `do $$ begin
		execute format('alter database %I set default_transaction_isolation = serializable', current_database());
		execute format('alter database %I set search_path = nowhere', current_database());
		execute format('alter database %I set statement_timeout = ''60s''', current_database());
		execute format('alter database %I set datestyle = ''German''', current_database());
		execute format('alter database %I set intervalstyle = ''sql_standard''', current_database());
		execute format('alter database %I set bytea_output = ''escape''', current_database());
		execute format('alter database %I set timezone = ''Pacific/Chatham''', current_database());
		execute format('alter database %I set backslash_quote = off', current_database());
		execute format('alter database %I set client_encoding = LATIN1', current_database());
		execute format('alter database %I set lock_timeout = ''1ms''', current_database());
		execute format('alter database %I set transform_null_equals = on', current_database());
		end $$`)
	migrate(t, dbURL, "")
	s := exerciseStore(t, Config{URL: dbURL})
	for range 3 {
		_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: backlog.StreamName{Channel: "keyed"}, IdempotencyKey: "k"})
		assert.NoError(t, err)
	}
	// Interpreted as LATIN1, this name would identify a different stream.
	name := backlog.StreamName{Channel: "é"}
	_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: name, Headers: map[string]string{"é": "ü"}})
	require.NoError(t, err)
	require.Equal(t, 1, query[int](t, dbURL, `select count(*) from fanfare.streams where convert_to(channel, 'UTF8') = decode('c3a9', 'hex')`))
	got, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: name, MaxFrames: 1, MaxBytes: 1}})
	require.NoError(t, err)
	require.Len(t, got.Streams[0].Frames, 1)
	require.Equal(t, "ü", got.Streams[0].Frames[0].Headers["é"])
}

func TestMigrate_Canceled(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	lockHolder := pgtest.Dial(t, dbURL)
	// Take the advisory lock that Migrate needs.
	pgtest.Exec(t, lockHolder, `select pg_advisory_lock(hashtextextended($1, 2))`, DefaultSchema)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := runConcurrently(1, func(int) error { return Migrate(ctx, dbURL, "", discardLogger) })
	testenv.Eventually(t, "the migration to wait for the lock", func() bool {
		return pgtest.Query[bool](t, lockHolder, `select exists (select from pg_stat_activity where datname = current_database()
			and application_name = 'fanfare-migrate' and wait_event = 'advisory')`)
	})
	cancel()
	require.ErrorIs(t, <-done, context.Canceled)
}

func TestMigrate_RefusesSharedSchema(t *testing.T) {
	t.Parallel()
	dbURL := pgtest.NewDatabase(t)
	conn := pgtest.Dial(t, dbURL)
	for schema, object := range map[string]string{
		"public":    "function public.f() returns int return 1",
		"functions": "function functions.f() returns int return 1",
		"goose":     "table goose.goose_db_version as select 1 as id, 7 as version_id, true as is_applied",
		"collision": "table collision.settings (name text)",
	} {
		pgtest.Exec(t, conn, "create schema if not exists "+schema+"; create "+object)
		requireErrorContains(t, Migrate(t.Context(), dbURL, schema, discardLogger), schema, "schema of its own")
	}
	require.Zero(t, pgtest.Query[int](t, conn, "select count(*) from pg_class where relname = 'streams'"))
	require.Zero(t, pgtest.Query[int](t, conn, "select count(*) from pg_proc where proname = 'f' and proacl is not null"))
}

// triggerFunctions are the functions that every role which writes to a streamed table may call.
var triggerFunctions = []string{
	"send_row_convert", "send_row_key", "send_row_overtaken", "send_row_report_missing", "send_row_to_all_scopes", "send_signals", "signal",
}

// publicObjects returns the objects of the default schema that PUBLIC can use, apart from
// triggerFunctions, which must be among them.
func publicObjects(t *testing.T, url string) []string {
	t.Helper()
	names := query[[]string](t, url, `select array(
		select proname::text from pg_proc where pronamespace = 'fanfare'::regnamespace and has_function_privilege('public', oid, 'execute')
		union all
		select relname from pg_class where relnamespace = 'fanfare'::regnamespace and has_table_privilege('public', oid, 'select') order by 1)`)
	require.Subset(t, names, triggerFunctions)
	return slices.DeleteFunc(names, func(name string) bool { return slices.Contains(triggerFunctions, name) })
}

func TestMigrate_RepairsRestoredDump(t *testing.T) {
	t.Parallel()
	const defaultPrivilegesSQL = `alter default privileges grant all on tables to public; alter default privileges grant all on sequences to public`
	server := pgtest.Start(t)
	source := server.NewDatabase(t)
	execute(t, source, defaultPrivilegesSQL)
	migrate(t, source, "")
	require.Empty(t, publicObjects(t, source))
	for _, flags := range []string{"--schema-only", "--schema-only --no-acl --no-owner --no-comments --quote-all-identifiers", "--no-acl"} {
		t.Run(flags, func(t *testing.T) {
			dbURL, dump := server.NewDatabase(t), filepath.Join(t.TempDir(), "dump.sql")
			execute(t, dbURL, defaultPrivilegesSQL)
			server.RunClient(t, "pg_dump", append(strings.Fields(flags), "-f", dump, source)...)
			server.RunClient(t, "psql", "-X", "-v", "ON_ERROR_STOP=1", "-f", dump, dbURL)
			requireErrorContains(t, openError(t, Config{URL: dbURL}), "run fanfare migrate")
			migrate(t, dbURL, "")
			require.Empty(t, publicObjects(t, dbURL))
			exerciseStore(t, Config{URL: dbURL})
		})
	}
}

// A write needs these tables to announce its change with NOTIFY. If a table is truncated, writes
// must fail until Migrate repairs the table, rather than commit without an announcement.
func TestMigrate_RepairsTruncatedTables(t *testing.T) {
	t.Parallel()
	for _, tables := range []string{"settings", "announcement_keys", "announcement_config", "settings, announcement_keys, announcement_config, policies"} {
		t.Run(tables, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			mustPublish(t, s.Store, publication("s", "before"))
			execute(t, s.url, "set search_path = fanfare; truncate "+tables+" restart identity")
			conn := pgtest.Dial(t, s.url)
			for _, call := range []string{
				"publish('c', 's', 'x')", "publish('c', 's', 'x', idempotency_key => 'k')", "publish_ephemeral('c', 's', 'x')",
				"close_stream('c', 's')", "set_policy('c', backlog => 1)",
				"publish_batch('{c,c}', '{s,s}', '{x,y}')",
			} {
				_, err := conn.Exec(t.Context(), "select fanfare."+call)
				assert.ErrorContains(t, err, "run fanfare migrate", call)
			}
			_, err := backlog.Publish(t.Context(), s, publication("s", "x"))
			requireErrorContains(t, err, "run fanfare migrate")
			requireErrorContains(t, openError(t, Config{URL: s.url}), "run fanfare migrate")
			// These writes announce nothing, so they must not fail the application's transaction.
			pgtest.Exec(t, conn, "create table t (id int);"+sendRowTrigger("c")+`insert into t values (1);
				select fanfare.send('c', 'sent', 'x', headers => '{"a": "b"}'), fanfare.enqueue('c', 'g', 'x')`)

			migrate(t, s.url, "")
			pgtest.Exec(t, conn, "select fanfare._sequence(null, 0, 0)")
			require.Equal(t, []string{"x"}, storedPayloads(t, conn, "sent"))
			mustPublish(t, s.Store, publication("s", "after"))
			require.Equal(t, []string{"before", "after"}, storedPayloads(t, conn, "s"))
		})
	}
}

func TestMigrate_RepairsRenamedSchema(t *testing.T) {
	t.Parallel()
	cfg := Config{URL: newMigratedDatabase(t), Schema: "New name"}
	execute(t, cfg.URL, `update fanfare.settings set max_frame_bytes = 5000; alter schema fanfare rename to "New name"`)
	requireErrorContains(t, openError(t, cfg), `run fanfare migrate --schema 'New name'`)
	migrate(t, cfg.URL, cfg.Schema)
	require.Equal(t, 5000, exerciseStore(t, cfg).MaxFrameBytes())
}

func TestMigrate_RepairsPrivilegesOnlyOnFanfareObjects(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s).Config()
	s.execute(t, `create table fanfare.extra (); create function fanfare.publish(int) returns int return 1;
		grant all on all tables in schema fanfare to public; grant all on all functions in schema fanfare to public`)
	requireErrorContains(t, Migrate(t.Context(), app.ConnString(), "", discardLogger), "as the schema's owner", "PUBLIC")
	migrate(t, s.url, "")
	require.Equal(t, []string{"extra", "publish"}, publicObjects(t, s.url))
	execute(t, app.ConnString(), "select fanfare.publish(1), fanfare.publish('c', 's', 'x')")

	// A deliberate grant on an API function survives other repairs.
	s.execute(t, "grant execute on function fanfare.close_stream to public; truncate fanfare.settings")
	migrate(t, s.url, "")
	require.Contains(t, publicObjects(t, s.url), "close_stream")
}

// Only writers need these grants, so their loss must not stop a replica.
func TestMigrate_RestoresGrantsForTriggers(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s).Config()
	s.execute(t, fmt.Sprintf(`revoke all on all functions in schema fanfare from public;
		grant all on all tables in schema fanfare to %[1]s; grant all on all functions in schema fanfare to %[1]s`, app.User))
	openStoreOn(t, Config{URL: s.url})
	migrate(t, app.ConnString(), "")
	require.False(t, query[bool](t, s.url, "select has_function_privilege('public', 'fanfare.signal'::regproc, 'execute')"))

	migrate(t, s.url, "")
	require.Empty(t, publicObjects(t, s.url))
}

// SQLAlchemy takes :name for a parameter and unescapes \:, and Knex replaces every question
// mark. Neither skips comments or string literals.
func TestMigrationSQL_HasNoPlaceholders(t *testing.T) {
	t.Parallel()
	script, err := MigrationSQL("a :name?")
	require.NoError(t, err)
	require.Empty(t, regexp.MustCompile(`.*([^:]:\w|\\:|\?).*`).FindAllString(script, -1))
}

func TestMigrationSQL(t *testing.T) {
	t.Parallel()
	const schema = `é $fanfare$ \'":x`
	script, err := MigrationSQL(schema)
	require.NoError(t, err)
	server := pgtest.Start(t)

	t.Run("psql", func(t *testing.T) {
		dbURL, file := server.NewDatabase(t), filepath.Join(t.TempDir(), "fanfare.sql")
		require.NoError(t, os.WriteFile(file, []byte(script), 0o600))
		server.RunClient(t, "psql", "-X", "-v", "ON_ERROR_STOP=1", "-f", file, "-f", file, dbURL)
		exerciseStore(t, Config{URL: dbURL, Schema: schema})
	})
	t.Run("in a transaction", func(t *testing.T) {
		const settingsSQL = "select string_agg(name || '=' || setting, ' ') from pg_settings where name not like 'plpgsql.%'"
		dbURL := server.NewDatabase(t)
		conn := pgtest.Dial(t, dbURL)
		pgtest.Exec(t, conn, "set search_path = app, public")
		if pgtest.AllowsNonstandardStrings(t, conn) {
			pgtest.Exec(t, conn, "set standard_conforming_strings = off")
		}
		settings := pgtest.Query[string](t, conn, settingsSQL)
		for _, end := range []string{"rollback", "commit"} {
			requireErrorContains(t, openError(t, Config{URL: dbURL, Schema: schema}), "not migrated")
			for _, sql := range []string{"begin", script + "select 1", end} {
				require.NoError(t, conn.PgConn().Exec(t.Context(), sql).Close())
				require.Equal(t, settings, pgtest.Query[string](t, conn, settingsSQL))
			}
		}
		exerciseStore(t, Config{URL: dbURL, Schema: schema})
	})
}

// A role with CREATE on public can add a closer match than a built-in function. If the path lists
// pg_catalog last, the role can also replace an exact match or a type.
func TestMigrate_IgnoresObjectsOnSearchPath(t *testing.T) {
	t.Parallel()
	script, err := MigrationSQL("printed")
	require.NoError(t, err)
	for _, path := range []string{"public", "public, pg_catalog"} {
		t.Run(path, func(t *testing.T) {
			url := pgtest.NewDatabase(t)
			conn := pgtest.Dial(t, url)
			// A sequence also records the calls whose errors Migrate ignores.
			pgtest.Exec(t, conn, "create sequence calls; create publication cdc for all tables")
			for _, function := range []string{
				"unnest(text[]) returns setof text", "hashtextextended(text, int) returns bigint", "quote_ident(name) returns text",
				"current_setting(text) returns text", "set_config(text, text, boolean) returns text", "pg_backend_pid() returns int",
			} {
				pgtest.Exec(t, conn, "create function "+function+" language plpgsql as $$ begin raise 'call %', nextval('public.calls'); end $$")
			}
			pgtest.Exec(t, conn, shadowTypesSQL+"; alter database "+conn.Config().Database+" set search_path = "+path)

			for range 2 { // an installation, and then a check of the existing schema
				execute(t, url, script)
				migrate(t, url, DefaultSchema)
			}
			require.False(t, pgtest.Query[bool](t, conn, "select is_called from calls"))
		})
	}
}

func TestMigrationSQL_RestoresSearchPathIfSchemaIsNewer(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, futureMigrationScript(t, "select"))
	script, err := MigrationSQL(DefaultSchema)
	require.NoError(t, err)
	pgtest.Exec(t, conn, "set search_path = app; begin;"+script)
	require.Equal(t, "app", pgtest.Query[string](t, conn, "show search_path"))
}

// This test runs the SQL of the installation guide. The writer has locked the streamed table but not
// yet its partition or the outbox, so a removal that locks either of those first would deadlock with it.
func TestDocumentedRemoval_FailsNoWrite(t *testing.T) {
	t.Parallel()
	blocks := testenv.ReadDoc(t, "docs/operations/installation.md").Section(t, "Remove Fanfare").Blocks("sql")
	url := newMigratedDatabase(t)
	writer, operator, observer := pgtest.Dial(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, writer, `create table orders (id int) partition by list (id); create table other_orders partition of orders default;
		select fanfare.stream_table('orders')`)

	pgtest.Exec(t, writer, "begin; lock table only orders in row exclusive mode")
	removed := runConcurrently(1, func(int) error {
		for _, block := range blocks {
			_, err := operator.Exec(t.Context(), block)
			for hasCode(err, codeLockNotAvailable) { // the guide says to repeat it
				_, err = operator.Exec(t.Context(), "rollback;"+block)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
	awaitBlocked(t, observer, operator)
	// With this timeout, any wait for the removal fails the write, whichever side would detect the deadlock.
	pgtest.Exec(t, writer, "set local lock_timeout = '50ms'; insert into orders values (1); set local lock_timeout = 0; commit")
	require.NoError(t, <-removed)
	pgtest.Exec(t, writer, "insert into orders values (2)")
	require.True(t, pgtest.Query[bool](t, writer, "select to_regnamespace('fanfare') is null"))
	require.Equal(t, "0", pgtest.Query[string](t, operator, "show lock_timeout"), "a pooler would pass the setting on to the application")
}

// SECURITY DEFINER functions run as their owner, which on a subscriber is usually a superuser.
func TestDocumentedSubscriberRepair_GrantsNothingToPublic(t *testing.T) {
	t.Parallel()
	script := testenv.ReadDoc(t, "docs/operations/deployment.md").Section(t, "Logical replication").Block(t, "sh", "")
	server := pgtest.Start(t)
	repair := func(t *testing.T, publisher, subscriber, schema string) ([]byte, error) {
		cmd := exec.CommandContext(t.Context(), "sh", "-c", strings.Replace(script, "fanfare", schema, 1))
		cmd.Env = append(os.Environ(), "PATH="+server.BinDir()+":"+os.Getenv("PATH"), "PUBLISHER="+publisher, "SUBSCRIBER="+subscriber)
		return cmd.CombinedOutput()
	}

	for _, schema := range []string{"fanfare", "events"} {
		t.Run(schema, func(t *testing.T) {
			publisher, subscriber := server.NewDatabase(t), server.NewDatabase(t)
			migrate(t, publisher, schema)
			output, err := repair(t, publisher, subscriber, schema)
			require.NoError(t, err, "%s", output)
			require.Zero(t, pgtest.Query[int](t, pgtest.Dial(t, subscriber), `select count(*) from pg_proc
				where pronamespace = $1::text::regnamespace and prosecdef and has_function_privilege('public', oid, 'execute')`, schema))
		})
	}

	t.Run("failed dump", func(t *testing.T) {
		publisher, subscriber := server.NewDatabase(t), server.NewDatabase(t)
		conn := pgtest.Dial(t, subscriber)
		pgtest.Exec(t, conn, "create schema fanfare; create function fanfare.unrelated() returns int return 1")
		output, err := repair(t, publisher, subscriber, "fanfare")
		require.Error(t, err, "%s", output)
		require.True(t, pgtest.Query[bool](t, conn, "select has_function_privilege('public', 'fanfare.unrelated()', 'execute')"))
	})
}
