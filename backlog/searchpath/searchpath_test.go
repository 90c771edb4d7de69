package searchpath

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

var trapped = &pgtest.Template{Prepare: pgtest.SetTraps}

// socket counts writes, and returns one byte per read, so that every message arrives in pieces.
type socket struct {
	net.Conn
	writes atomic.Int64
	// stutter makes every other read time out.
	stutter, timedOut bool
}

func (s *socket) Write(p []byte) (int, error) {
	s.writes.Add(1)
	return s.Conn.Write(p)
}

func (s *socket) Read(p []byte) (int, error) {
	if s.stutter {
		if s.timedOut = !s.timedOut; s.timedOut {
			return 0, os.ErrDeadlineExceeded
		}
	}
	return s.Conn.Read(p[:min(1, len(p))])
}

// dial opens a pinned connection whose session starts with the traps on its path. A warning fails the test.
func dial(t *testing.T, pooled bool, parameters string) (*pgx.Conn, *socket) {
	t.Helper()
	url := trapped.NewDatabase(t)
	t.Cleanup(func() {
		conn, err := pgx.Connect(context.Background(), url)
		require.NoError(t, err)
		defer conn.Close(context.Background())
		var called bool
		require.NoError(t, conn.QueryRow(context.Background(), "select is_called from trap.calls").Scan(&called))
		require.False(t, called)
	})
	proxy := pgtest.Proxy(t, url)
	if pooled {
		proxy.HidePID()
	}
	config, err := pgx.ParseConfig(proxy.URL(url) + "&default_transaction_isolation=serializable&search_path=" + pgtest.TrapPath + parameters)
	require.NoError(t, err)
	var s socket
	config.AfterNetConnect = func(_ context.Context, _ *pgconn.Config, conn net.Conn) (net.Conn, error) {
		s.Conn = conn
		return &s, nil
	}
	config.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) { t.Errorf("notice: %s", n.Message) }
	Pin(&config.Config)
	conn, err := pgx.ConnectConfig(t.Context(), config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close(context.Background()) })
	return conn, &s
}

// sumSQL uses a function, an operator and a type.
const sumSQL = "select length(x) + $1::int4 from unnest('{abc}'::text[]) x"

func TestPin_CoversEveryKindOfRequest(t *testing.T) {
	t.Parallel()
	for _, route := range []string{"direct", "pooled"} {
		for _, mode := range []string{"cache_statement", "cache_describe"} {
			t.Run(route+"/"+mode, func(t *testing.T) {
				t.Parallel()
				// pgx runs a query of its own for target_session_attrs.
				conn, socket := dial(t, route == "pooled", "&target_session_attrs=primary&default_query_exec_mode="+mode)
				succeed := func() {
					require.NoError(t, conn.Ping(t.Context()))
					require.Equal(t, 4, pgtest.Query[int](t, conn, sumSQL, 1))
					require.Equal(t, 5, pgtest.Query[int](t, conn, sumSQL, pgx.QueryExecModeSimpleProtocol, 2))
					var isolation string
					var sum int
					var batch pgx.Batch
					batch.Queue("begin isolation level read committed")
					batch.Queue("select current_setting('transaction_isolation')").QueryRow(func(row pgx.Row) error { return row.Scan(&isolation) })
					batch.Queue("commit")
					batch.Queue(sumSQL, 3).QueryRow(func(row pgx.Row) error { return row.Scan(&sum) })
					require.NoError(t, conn.SendBatch(t.Context(), &batch).Close())
					require.Equal(t, []any{"read committed", 6}, []any{isolation, sum})
				}
				succeed()
				before := socket.writes.Load()
				succeed()
				require.EqualValues(t, 4, socket.writes.Load()-before, "each request takes one round trip")

				for _, failing := range []string{"syntax error", "select 1 / (random() * 0)::int4", "select missing()"} {
					for _, mode := range []pgx.QueryExecMode{pgx.QueryExecModeSimpleProtocol, conn.Config().DefaultQueryExecMode} {
						tx, err := conn.BeginTx(t.Context(), pgx.TxOptions{BeginQuery: "begin isolation level repeatable read; select now()"})
						require.NoError(t, err)
						require.ErrorAs(t, tx.QueryRow(t.Context(), failing, mode).Scan(nil), new(*pgconn.PgError))
						require.NoError(t, tx.Rollback(t.Context()))
						succeed()
					}
					var batch pgx.Batch
					batch.Queue(failing)
					batch.Queue(sumSQL, 1)
					require.ErrorAs(t, conn.SendBatch(t.Context(), &batch).Close(), new(*pgconn.PgError))
					succeed()
				}
			})
		}
	}
}

func TestPin_ChangesOnlyADirectSession(t *testing.T) {
	t.Parallel()
	for pooled, want := range map[bool]string{false: path, true: pgtest.TrapPath} {
		conn, _ := dial(t, pooled, "")
		pgtest.Exec(t, conn, "begin; select now(); commit")
		pgtest.Exec(t, conn, sumSQL, 1)

		hijacked, err := conn.PgConn().Hijack()
		require.NoError(t, err)
		hijacked.Config, err = pgconn.ParseConfig("")
		require.NoError(t, err)
		unfiltered, err := pgconn.Construct(hijacked)
		require.NoError(t, err)
		results, err := unfiltered.Exec(t.Context(), "show search_path").ReadAll()
		require.NoError(t, err)
		require.Equal(t, want, string(results[0].Rows[0][0]))
		require.NoError(t, unfiltered.Close(t.Context()))
	}
}

func TestPin_RefusesUnprotectedRequests(t *testing.T) {
	t.Parallel()
	conn, _ := dial(t, true, "")
	_, err := conn.Exec(t.Context(), "begin; commit; select")
	require.ErrorIs(t, err, errAfterCommit)

	conn, _ = dial(t, true, "")
	var batch pgconn.Batch
	batch.ExecParams("select", nil, nil, nil, nil)
	require.ErrorIs(t, conn.PgConn().ExecBatch(t.Context(), &batch).Close(), errBypassed)
}

// The listener interrupts its reads with a deadline, possibly in the middle of a message.
func TestPin_ReadResumesAfterTimeout(t *testing.T) {
	t.Parallel()
	conn, socket := dial(t, true, "")
	frontend := conn.PgConn().Frontend()
	frontend.SendParse(&pgproto3.Parse{Query: "select upper('a')"})
	frontend.SendBind(&pgproto3.Bind{})
	frontend.SendExecute(&pgproto3.Execute{})
	frontend.SendSync(&pgproto3.Sync{})
	require.NoError(t, frontend.Flush())
	socket.stutter = true
	for _, want := range []pgproto3.BackendMessage{
		&pgproto3.ParseComplete{}, &pgproto3.BindComplete{}, &pgproto3.DataRow{Values: [][]byte{[]byte("A")}},
		&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")}, &pgproto3.ReadyForQuery{TxStatus: 'I'},
	} {
		got, err := frontend.Receive()
		for errors.Is(err, os.ErrDeadlineExceeded) {
			got, err = frontend.Receive()
		}
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}

// A connection needs a configuration, so a new way to connect shows up as a new call that parses a URL.
func TestPin_IsUsedWhereverFanfareConnects(t *testing.T) {
	t.Parallel()
	parsesURL := regexp.MustCompile(`\b(pgx|pgconn|pgxpool)\.(Connect2?|ConnectWithOptions|New|ParseConfig\w*)\(`)
	root := testenv.Root(t)
	calls := map[string]int{}
	for _, dir := range []string{"backlog", "listener", "service", "cmd/fanfare"} {
		require.NoError(t, fs.WalkDir(os.DirFS(root), dir, func(name string, _ fs.DirEntry, err error) error {
			isTest := strings.HasSuffix(name, "_test.go") || strings.Contains(name, "test/") || strings.Contains(name, "testdata/")
			if err != nil || filepath.Ext(name) != ".go" || isTest {
				return err
			}
			source, err := os.ReadFile(filepath.Join(root, name))
			if n := len(parsesURL.FindAll(source, -1)); n > 0 {
				calls[name] = n
			}
			return err
		}))
	}
	require.Equal(t, map[string]int{
		"backlog/pgbacklog/config.go": 2, // poolConfig, which calls Pin, and setsConnLifetime
		"listener/config.go":          1, // for connect, which calls Pin
		"backlog/pgbacklog/url.go":    1, // connects nowhere
		"backlog/pgurl/pgurl.go":      1, // connects nowhere
	}, calls, "get a connection from Config.poolConfig, or call Pin and list the file here")
}
