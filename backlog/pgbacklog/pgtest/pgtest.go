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

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/require"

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
	testenv.Integration(t)
	if serverURL := os.Getenv(databaseURLEnv); serverURL != "" {
		return newExternalDatabase(t, serverURL)
	}
	shared := &benchmarkServer
	if isTest(t) {
		shared = &testServer
	}
	shared.once.Do(func() {
		shared.server, shared.err = launch(append(defaultSettings(t), "max_connections=500"))
	})
	require.NoError(t, shared.err)
	serverURL := shared.server.URL("postgres")
	name := createDatabase(t, serverURL, fileCopyStrategy)
	t.Cleanup(func() { require.NoError(t, dropInBackground(serverURL, name)) })
	return shared.server.URL(name)
}

func newExternalDatabase(t testing.TB, serverURL string) string {
	t.Helper()
	u, err := url.Parse(serverURL)
	if err != nil || (u.Scheme != "postgres" && u.Scheme != "postgresql") {
		t.Fatalf("%s must be a postgres:// URL", databaseURLEnv)
	}
	name := createDatabase(t, serverURL, "")
	t.Cleanup(func() {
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
	u.Path = "/" + name
	return u.String()
}

// fileCopyStrategy makes CREATE DATABASE copy the template without writing it to the WAL.
const fileCopyStrategy = "strategy file_copy"

// createDatabase creates a database and returns its name. It copies template0, which
// has no sessions that could block the copy.
func createDatabase(t testing.TB, serverURL, options string) string {
	t.Helper()
	name := "fanfare_test_" + strings.ToLower(rand.Text()[:16])
	require.NoError(t, execute(serverURL, "create database "+name+" template template0 encoding 'UTF8' "+options))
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
