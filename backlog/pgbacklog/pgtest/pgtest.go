// Package pgtest runs real PostgreSQL servers (version 15 or later) for tests.
//
// Most tests need only [NewDatabase], which creates an empty database on a server shared
// by all tests in the process. [Start] gives a test its own server to stop, crash or
// reconfigure, and [Proxy] injects network faults. Tests that need a server are skipped
// under -short.
//
// Servers listen on a random loopback port, trust all connections and keep their data
// in a temporary directory, which is removed even if the test process is killed. fsync
// is off for tests and on for benchmarks. Crash tests remain valid without fsync, because
// the kernel's page cache survives a PostgreSQL crash.
//
// Two environment variables are optional:
//
//   - FANFARE_TEST_POSTGRES_BIN is the directory of initdb and postgres. By default
//     they are found through PATH, pg_config and common install locations.
//   - FANFARE_TEST_DATABASE_URL makes NewDatabase use an existing server.
//
// This package is not part of the supported Go API and may change in any release.
package pgtest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgurl"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const databaseURLEnv = "FANFARE_TEST_DATABASE_URL"

// sharedServer is started on first use and stopped by Run.
type sharedServer struct {
	once   sync.Once
	server *Server
	err    error
}

var testServer, benchmarkServer sharedServer

// Run runs the tests, stops the shared servers and returns the exit code:
//
//	func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }
func Run(m *testing.M) int {
	code := m.Run()
	for _, name := range externalTemplates {
		if err := execute(os.Getenv(databaseURLEnv), "drop database if exists "+name); err != nil {
			fmt.Fprintln(os.Stderr, "pgtest:", err)
			code = max(code, 1)
		}
	}
	for _, s := range []*Server{testServer.server, benchmarkServer.server} {
		if s == nil {
			continue
		}
		if err := s.remove(); err != nil {
			fmt.Fprintln(os.Stderr, "pgtest:", err)
			code = max(code, 1)
		}
	}
	return code
}

// isTest reports whether t belongs to a test instead of a benchmark.
func isTest(t testing.TB) bool {
	_, isBenchmark := t.(*testing.B)
	return !isBenchmark
}

// NewDatabase creates an empty database on the shared server and returns its URL.
// Notifications and advisory locks are per database, so tests can run in parallel. The
// database is dropped after t ends, even if sessions are still connected.
func NewDatabase(t testing.TB) string {
	t.Helper()
	return copyDatabase(t, sharedServerURL(t), emptyTemplate)
}

// Template is a database that is prepared once per process and then copied for each test,
// which is much cheaper than installing a schema each time.
type Template struct {
	// Prepare fills the empty database at url. It must close its connections.
	Prepare func(url string) error

	names map[string]string // by server URL; guarded by templatesMu
}

var (
	templatesMu       sync.Mutex
	externalTemplates []string // databases that Run drops from an existing server
)

// NewDatabase is like the function [NewDatabase], but returns a copy of the template.
func (tpl *Template) NewDatabase(t testing.TB) string {
	t.Helper()
	serverURL := sharedServerURL(t)
	return copyDatabase(t, serverURL, tpl.nameOn(t, serverURL))
}

// nameOn returns the name of the template's database on a server, and creates it on first use.
func (tpl *Template) nameOn(t testing.TB, serverURL string) string {
	t.Helper()
	templatesMu.Lock()
	defer templatesMu.Unlock()
	if name, ok := tpl.names[serverURL]; ok {
		return name
	}
	name := createDatabase(t, serverURL, emptyTemplate)
	if isExternal(serverURL) {
		externalTemplates = append(externalTemplates, name)
	}
	require.NoError(t, tpl.Prepare(withDatabase(t, serverURL, name)))
	if tpl.names == nil {
		tpl.names = map[string]string{}
	}
	tpl.names[serverURL] = name
	return name
}

func isExternal(serverURL string) bool { return serverURL == os.Getenv(databaseURLEnv) }

// sharedServerURL returns the URL of the shared server, and starts it if necessary.
func sharedServerURL(t testing.TB) string {
	t.Helper()
	testenv.Integration(t)
	if serverURL := os.Getenv(databaseURLEnv); serverURL != "" {
		if !pgurl.IsURL(serverURL) {
			t.Fatalf("%s must be a postgres:// URL", databaseURLEnv)
		}
		return serverURL
	}
	shared := &benchmarkServer
	if isTest(t) {
		shared = &testServer
	}
	shared.once.Do(func() {
		shared.server, shared.err = launch(append(defaultSettings(t), "max_connections=500"))
	})
	require.NoError(t, shared.err)
	return shared.server.URL("postgres")
}

func withDatabase(t testing.TB, serverURL, name string) string {
	t.Helper()
	u, err := url.Parse(serverURL)
	require.NoError(t, err)
	u.Path = "/" + name
	return u.String()
}

// copyDatabase returns the URL of a copy of template, which is dropped after t ends.
func copyDatabase(t testing.TB, serverURL, template string) string {
	t.Helper()
	name := createDatabase(t, serverURL, template)
	t.Cleanup(func() {
		if !isExternal(serverURL) {
			require.NoError(t, dropInBackground(serverURL, name))
			return
		}
		// Retry, because DROP DATABASE waits only 5 s for sessions to exit, which can be
		// too short on a busy machine.
		testenv.Eventually(t, "the test database to be dropped", func() bool {
			err := execute(serverURL, "drop database if exists "+name+" with (force)")
			if pgErr, ok := errors.AsType[*pgconn.PgError](err); ok && pgErr.Code == "55006" { // object_in_use
				return false
			}
			require.NoError(t, err)
			return true
		})
	})
	return withDatabase(t, serverURL, name)
}

// emptyTemplate has no sessions that could block a copy, unlike template1.
const emptyTemplate = "template0"

// createDatabase creates a copy of template and returns its name.
func createDatabase(t testing.TB, serverURL, template string) string {
	t.Helper()
	name := "fanfare_test_" + strings.ToLower(rand.Text()[:16])
	sql := "create database " + name + " template " + template + " encoding 'UTF8'"
	if !isExternal(serverURL) {
		sql += " strategy file_copy" // skips the WAL, but forces checkpoints, which are cheap without fsync
	}
	require.NoError(t, execute(serverURL, sql))
	return name
}

// dropInBackground sends DROP DATABASE and disconnects without waiting for the result. The
// statement can be slow, because it waits for a checkpoint and for a response from every
// other PostgreSQL backend process, including processes that a parallel test has stalled
// on purpose.
func dropInBackground(serverURL, name string) error {
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	conn, err := pgconn.Connect(ctx, serverURL)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	conn.Frontend().Send(&pgproto3.Query{String: "drop database if exists " + name + " with (force)"})
	return conn.Frontend().Flush()
}

func execute(databaseURL, sql string) error {
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	defer cancel()
	conn, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	_, err = conn.Exec(ctx, sql)
	return err
}

// Dial opens a connection that is closed when t ends.
func Dial(t testing.TB, url string) *pgx.Conn {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), url)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn
}

// Exec executes a statement and fails the test on error.
func Exec(t testing.TB, conn *pgx.Conn, sql string, args ...any) {
	t.Helper()
	_, err := conn.Exec(t.Context(), sql, args...)
	require.NoError(t, err, sql)
}

// Query returns the result of a single-row, single-column query and fails the test on
// error.
func Query[T any](t testing.TB, conn *pgx.Conn, sql string, args ...any) T {
	t.Helper()
	var v T
	require.NoError(t, conn.QueryRow(t.Context(), sql, args...).Scan(&v), sql)
	return v
}

// Listen makes conn listen to a secret notify channel of the default schema, and returns its name.
// suffix is "" for announcements, "_send" or "_tasks".
func Listen(t testing.TB, conn *pgx.Conn, suffix string) string {
	t.Helper()
	name := Query[string](t, conn, "select fanfare._notify_channel(c) from fanfare.announcement_config c") + suffix
	Exec(t, conn, "listen "+name)
	return name
}

// ShiftStatementStart adds d to statement_timestamp in a database, as a superuser. The store's reads
// measure their duration from that time, so an hour makes them never late, and minus an hour always.
func ShiftStatementStart(t testing.TB, url string, d time.Duration) {
	t.Helper()
	require.NoError(t, execute(url, fmt.Sprintf(`
		alter function pg_catalog.statement_timestamp rename to real_statement_timestamp;
		create function pg_catalog.statement_timestamp() returns timestamptz stable
		  return real_statement_timestamp() + interval '%d ms'`, d.Milliseconds())))
}

// AllowsNonstandardStrings reports whether standard_conforming_strings can be turned off, which
// PostgreSQL forbids from version 19 on.
func AllowsNonstandardStrings(t testing.TB, conn *pgx.Conn) bool {
	t.Helper()
	return Query[bool](t, conn, "select current_setting('server_version_num')::int < 190000")
}
