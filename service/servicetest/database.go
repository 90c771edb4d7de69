package servicetest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Capability is a feature that only some stores have. See docs/reference/stores.md.
type Capability string

const (
	// Replicas means that several replicas can serve one database.
	Replicas Capability = "Replicas"
	// SQL means that applications can publish and close streams in their own
	// transactions.
	SQL Capability = "SQL"
	// Notifications means that announcements use NOTIFY, so other sessions can read and
	// forge them.
	Notifications Capability = "Notifications"
	// Outages means that the database can become unreachable while replicas keep
	// running.
	Outages Capability = "Outages"
	// File means that the database is a single file that can be copied while in use.
	File Capability = "File"
)

// Needs lists the capabilities that a test requires.
type Needs []Capability

// Store describes a store implementation.
type Store struct {
	// Kind is PostgreSQL or SQLite.
	Kind         string
	Capabilities []Capability
}

// Store kinds, which are also the subtest names used by OnEachStore.
const (
	PostgreSQL = "postgresql"
	SQLite     = "sqlite"
)

var (
	postgreSQLStore = Store{PostgreSQL, []Capability{Replicas, SQL, Notifications, Outages}}
	sqliteStore     = Store{SQLite, []Capability{File}}
)

// Stores lists all store implementations.
var Stores = []Store{postgreSQLStore, sqliteStore}

func (s Store) has(needs ...Capability) bool {
	for _, need := range needs {
		if !slices.Contains(s.Capabilities, need) {
			return false
		}
	}
	return true
}

// Database is a database created for one test. Its methods inspect the database and inject
// faults. The methods that inject faults require PostgreSQL unless documented otherwise.
type Database struct {
	// URL is the store URL to pass to Start.
	URL string
	// Server is the dedicated PostgreSQL server, or nil if there is none.
	Server *pgtest.Server

	store Store
}

// OnEachStore runs test as a subtest, with a new database, for each store that has the
// needed capabilities. needs may be nil.
func OnEachStore(t *testing.T, needs Needs, test func(t *testing.T, db Database)) {
	t.Helper()
	ran := false
	for _, s := range Stores {
		if !s.has(needs...) {
			continue
		}
		ran = true
		t.Run(s.Kind, func(t *testing.T) { test(t, NewDatabase(t, s.Kind)) })
	}
	require.True(t, ran, "no store has all of %v", needs)
}

// NewDatabase returns an empty database of the given kind: a database on the shared
// PostgreSQL server, or a temporary SQLite file.
func NewDatabase(t testing.TB, kind string) Database {
	t.Helper()
	if kind == PostgreSQL {
		return Database{URL: pgtest.NewDatabase(t), store: postgreSQLStore}
	}
	return Database{URL: sqlitePrefix + filepath.Join(t.TempDir(), "fanfare.db"), store: sqliteStore}
}

// NewPostgreSQL returns a database on a dedicated PostgreSQL server. See [pgtest.Start]
// for settings.
func NewPostgreSQL(t testing.TB, settings ...string) Database {
	t.Helper()
	server := pgtest.Start(t, settings...)
	return Database{URL: server.NewDatabase(t), Server: server, store: postgreSQLStore}
}

// OnDedicatedServer returns a new, empty database on a dedicated server if db is a
// PostgreSQL database. A SQLite database is returned unchanged.
func (db Database) OnDedicatedServer(t *testing.T, settings ...string) Database {
	t.Helper()
	if db.store.Kind == PostgreSQL {
		return NewPostgreSQL(t, settings...)
	}
	return db
}

// Kind returns PostgreSQL or SQLite.
func (db Database) Kind() string { return db.store.Kind }

// Has reports whether the store has a capability.
func (db Database) Has(c Capability) bool { return db.store.has(c) }

// File returns the path of a SQLite database.
func (db Database) File() string { return strings.TrimPrefix(db.URL, sqlitePrefix) }

// PublishSQL publishes a frame with fanfare.publish on a new connection.
func (db Database) PublishSQL(t testing.TB, s backlog.StreamName, payload string) (p backlog.Position) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, db.URL)
	require.NoError(t, err)
	defer closeConn(conn)
	err = conn.QueryRow(ctx, "select epoch, sequence from fanfare.publish($1, $2, $3)", s.Channel, s.Scope, payload).
		Scan(&p.Epoch, &p.Sequence)
	require.NoError(t, err)
	return p
}

// SetHead moves the head of an existing stream to sequence and deletes its frames, as if
// they had been trimmed. Call it only while no replica has the stream in memory. SetHead
// works on all stores.
func (db Database) SetHead(t testing.TB, s backlog.StreamName, sequence uint64) {
	t.Helper()
	db.exec(t, "delete from channel_frames where stream_id = (select stream_id from streams where channel = $1 and scope = $2)", s.Channel, s.Scope)
	db.exec(t, "update streams set head = $1, floor = $1, floor_origin = head_origin, stored_bytes = 0 where channel = $2 and scope = $3",
		int64(sequence), s.Channel, s.Scope)
}

// DeleteRows deletes the rows of the frames first to last, as an operator might. It works on all
// stores.
func (db Database) DeleteRows(t testing.TB, s backlog.StreamName, first, last uint64) {
	t.Helper()
	db.exec(t, `delete from channel_frames where stream_id = (select stream_id from streams where channel = $1 and scope = $2)
		and sequence between $3 and $4`, s.Channel, s.Scope, int64(first), int64(last))
}

// RemoveChannels removes all streams of the channels and their retired epochs, as if they had
// expired. Like the janitor, it announces nothing. It works on all stores.
func (db Database) RemoveChannels(t testing.TB, channels ...string) {
	t.Helper()
	if len(channels) == 0 {
		return
	}
	placeholders, args := make([]string, len(channels)), make([]any, len(channels))
	for i, channel := range channels {
		placeholders[i], args[i] = fmt.Sprint("$", i+1), channel
	}
	for _, table := range []string{"retired_streams", "streams"} {
		db.exec(t, "delete from "+table+" where channel in ("+strings.Join(placeholders, ", ")+")", args...)
	}
	db.exec(t, "delete from channel_frames where stream_id not in (select stream_id from streams union select stream_id from retired_streams)")
}

// StepClock shifts all stored timestamps as if the database clock had jumped by d. All
// replicas must be stopped first. StepClock works on all stores.
func (db Database) StepClock(t testing.TB, d time.Duration) {
	t.Helper()
	require.NoError(t, db.TryStepClock(t.Context(), d))
}

// TryStepClock is like StepClock but returns an error, so any goroutine can call it. It
// tolerates concurrent SQL publishers.
func (db Database) TryStepClock(ctx context.Context, d time.Duration) error {
	if db.store.Kind == SQLite {
		for _, shift := range clockShiftStatements("%s - $1") {
			if err := db.tryExec(ctx, shift, d.Microseconds()); err != nil {
				return err
			}
		}
		return nil
	}
	return db.Retry(ctx, "step the clock", func(ctx context.Context, conn *pgx.Conn) error {
		return pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
			// Publishers lock streams in another order, so updating them one by one would deadlock.
			if _, err := tx.Exec(ctx, "set local search_path = fanfare; lock table streams in exclusive mode"); err != nil {
				return err
			}
			const step = "$1::bigint * interval '1 microsecond'"
			// These timestamps are part of the primary key, which an update checks after each row.
			// The sort makes the delete finish before the first insert.
			const shiftLateCommits = `with deleted as (delete from late_commits returning *)
				insert into late_commits (channel, scope, committed, started)
				select channel, scope, committed - ` + step + ", started - " + step + " from deleted order by started"
			for _, shift := range append(clockShiftStatements("%s - "+step), shiftLateCommits) {
				if _, err := tx.Exec(ctx, shift, d.Microseconds()); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

// clockShiftStatements returns statements that set every timestamp column to expr, in
// which %s stands for the column.
func clockShiftStatements(expr string) (statements []string) {
	for table, columns := range map[string][]string{
		"channel_frames":   {"created"},
		"streams":          {"created", "updated", "closed_at", "cleanup_at"},
		"retired_streams":  {"created", "retired"},
		"idempotency_keys": {"expires"},
	} {
		set := make([]string, len(columns))
		for i, c := range columns {
			set[i] = c + " = " + strings.ReplaceAll(expr, "%s", c)
		}
		statements = append(statements, "update "+table+" set "+strings.Join(set, ", "))
	}
	return statements
}

// exec executes a statement with unqualified table names on either store.
func (db Database) exec(t testing.TB, statement string, args ...any) {
	t.Helper()
	require.NoError(t, db.tryExec(t.Context(), statement, args...))
}

func (db Database) tryExec(ctx context.Context, statement string, args ...any) error {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	run := db.execPostgreSQL
	if db.store.Kind == SQLite {
		run = db.execSQLite
	}
	if err := run(ctx, statement, args); err != nil {
		return fmt.Errorf("%s: %w", statement, err)
	}
	return nil
}

func (db Database) execPostgreSQL(ctx context.Context, statement string, args []any) error {
	conn, err := pgx.Connect(ctx, db.URL)
	if err != nil {
		return err
	}
	defer closeConn(conn)
	if _, err := conn.Exec(ctx, "set search_path = fanfare"); err != nil {
		return err
	}
	_, err = conn.Exec(ctx, statement, args...)
	return err
}

func (db Database) execSQLite(ctx context.Context, statement string, args []any) error {
	conn, err := sql.Open("sqlite", "file:"+db.File()+"?_pragma=busy_timeout(30000)")
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = conn.ExecContext(ctx, statement, args...)
	return err
}

// LockStream locks the row of an existing stream, like an application transaction that
// has published but not yet committed. It is safe to call release after the session has
// been killed.
func (db Database) LockStream(ctx context.Context, s backlog.StreamName) (release func(), err error) {
	return db.holdTransaction(ctx, "select from fanfare.streams where channel = $1 and scope = $2 for update", s.Channel, s.Scope)
}

// CreateStreamUncommitted creates a stream in a transaction that stays open until release rolls it
// back.
func (db Database) CreateStreamUncommitted(ctx context.Context, s backlog.StreamName) (release func(), err error) {
	return db.holdTransaction(ctx, "select from fanfare.publish($1, $2, 'rolled back')", s.Channel, s.Scope)
}

// holdTransaction runs a single-row query and leaves its transaction open.
func (db Database) holdTransaction(ctx context.Context, statement string, args ...any) (release func(), err error) {
	conn, err := pgx.Connect(ctx, db.URL)
	if err != nil {
		return nil, err
	}
	end := func() { closeConn(conn) }
	if _, err = conn.Exec(ctx, "begin"); err == nil {
		err = conn.QueryRow(ctx, statement, args...).Scan()
	}
	if err != nil {
		end()
		return nil, err
	}
	return end, nil
}

func closeConn(conn *pgx.Conn) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	_ = conn.Close(ctx)
}

// HoldNotifyLock holds PostgreSQL's global NOTIFY lock until release is called. It
// commits a transaction that sends a NOTIFY, and makes the commit wait for a synchronous
// standby that does not exist. It requires a dedicated server, which must not restart
// while the lock is held.
func (db Database) HoldNotifyLock(ctx context.Context) (release func() error, err error) {
	conn, err := pgx.Connect(ctx, db.URL)
	if err != nil {
		return nil, err
	}
	if _, err = conn.Exec(ctx, "create table if not exists public.notify_lock_holder (n int)"); err == nil {
		err = db.setSynchronousStandbys(ctx, "'missing_standby'")
	}
	if err != nil {
		closeConn(conn)
		return nil, err
	}
	var released atomic.Bool
	holderDone := make(chan struct{})
	// synchronous_standby_names takes effect asynchronously, so keep committing until a
	// commit blocks.
	go func() {
		defer close(holderDone)
		defer closeConn(conn)
		var err error // set if the session is killed, which also releases the lock
		for err == nil && !released.Load() {
			_, err = conn.Exec(context.WithoutCancel(ctx), "with n as (insert into public.notify_lock_holder values (1) returning pg_notify('foreign', '')) select from n")
		}
	}()
	return func() error {
		released.Store(true)
		err := db.setSynchronousStandbys(context.WithoutCancel(ctx), "default")
		if err == nil {
			<-holderDone
		}
		return err
	}, nil
}

func (db Database) setSynchronousStandbys(ctx context.Context, names string) error {
	return db.Retry(ctx, "set synchronous_standby_names", func(ctx context.Context, conn *pgx.Conn) error {
		if _, err := conn.Exec(ctx, "alter system set synchronous_standby_names = "+names); err != nil {
			return err
		}
		_, err := conn.Exec(ctx, "select pg_reload_conf()")
		return err
	})
}

// Retry calls fn with a new connection until it succeeds or [testenv.Timeout] passes.
// Use it while other goroutines kill sessions or restart the server.
func (db Database) Retry(ctx context.Context, description string, fn func(context.Context, *pgx.Conn) error) error {
	ctx, cancel := context.WithTimeout(ctx, testenv.Timeout)
	defer cancel()
	var previous error // the last attempt often reports only the timeout
	for {
		err := db.withConn(ctx, fn)
		if err == nil {
			return nil
		}
		if wait.Sleep(ctx, 20*time.Millisecond); ctx.Err() != nil {
			return fmt.Errorf("%s: %w", description, errors.Join(previous, err))
		}
		previous = err
	}
}

func (db Database) withConn(ctx context.Context, fn func(context.Context, *pgx.Conn) error) error {
	conn, err := pgx.Connect(ctx, db.URL)
	if err != nil {
		return err
	}
	defer closeConn(conn)
	return fn(ctx, conn)
}

// KillBackends terminates the sessions whose application_name matches a regular
// expression and returns how many it terminated. It waits until at least one session
// matches.
func (db Database) KillBackends(ctx context.Context, pattern string) (n int, err error) {
	err = db.Retry(ctx, "terminate "+pattern, func(ctx context.Context, conn *pgx.Conn) error {
		err := conn.QueryRow(ctx, `select count(pg_terminate_backend(pid)) from pg_stat_activity
			where pid <> pg_backend_pid() and backend_type = 'client backend' and application_name ~ $1`, pattern).Scan(&n)
		if err == nil && n == 0 {
			err = errors.New("no matching session")
		}
		return err
	})
	return n, err
}

// CrashBackend sends SIGKILL to a backend, which makes PostgreSQL end all sessions and run
// crash recovery. It returns when the recovery has finished. The server must be local.
func (db Database) CrashBackend(ctx context.Context) error {
	err := db.Retry(ctx, "crash a backend", func(ctx context.Context, observer *pgx.Conn) error {
		conn, err := pgx.Connect(ctx, db.URL)
		if err != nil {
			return err
		}
		defer closeConn(conn)
		backend, err := os.FindProcess(int(conn.PgConn().PID()))
		if err != nil {
			return err
		}
		if err := backend.Kill(); err != nil {
			return err
		}
		for observer.Ping(ctx) == nil {
			wait.Sleep(ctx, time.Millisecond)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return db.Retry(ctx, "reach the server after a crash", func(ctx context.Context, conn *pgx.Conn) error { return conn.Ping(ctx) })
}

// ListenerConnections returns the number of LISTEN connections by application_name.
func (db Database) ListenerConnections(ctx context.Context) (connections map[string]int, err error) {
	err = db.Retry(ctx, "count the listeners", func(ctx context.Context, conn *pgx.Conn) error {
		rows, err := conn.Query(ctx, "select application_name, count(*)::int from pg_stat_activity where datname = current_database() and application_name like 'fanfare-listen/%' group by 1")
		if err != nil {
			return err
		}
		connections = map[string]int{}
		var replica string
		var n int
		_, err = pgx.ForEachRow(rows, []any{&replica, &n}, func() error { connections[replica] = n; return nil })
		return err
	})
	return connections, err
}
