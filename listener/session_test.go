package listener

import (
	"errors"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// The listener must set its own timeouts on its session. For example, with the kernel's
// default TCP timeouts, the server would retain notifications for an unreachable listener
// for hours.
func TestSession_Settings(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	for _, name := range []string{"idle_session_timeout", "lock_timeout", "tcp_user_timeout", "tcp_keepalives_idle"} {
		pgtest.Exec(t, db, fmt.Sprintf("alter database %s set %s = '1h'", db.Config().Database, name))
	}
	for name, want := range map[string]uint64{
		"tcp_user_timeout": 10_000, "tcp_keepalives_idle": 10, "tcp_keepalives_interval": 5, "tcp_keepalives_count": 3,
		"idle_session_timeout": 0, "statement_timeout": 5000, "lock_timeout": 0,
	} {
		if name == "tcp_user_timeout" && runtime.GOOS != "linux" {
			continue
		}
		// Use OriginSQL to read the setting, because that query runs in the listener's session.
		// Its result is returned as Origin.
		l, _ := startListener(t, Config{URL: url, OriginSQL: fmt.Sprintf("select setting::bigint from pg_settings where name = '%s'", name)})
		require.Equal(t, want, ensureListening(t, l).Origin, name)
	}
}

func TestSession_HalfOpenConnection(t *testing.T) {
	t.Parallel()
	for name, directions := range map[string]pgtest.Direction{
		"both": pgtest.BothWays, "to server": pgtest.ToServer, "to client": pgtest.ToClient,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := pgtest.NewDatabase(t)
			proxy := pgtest.Proxy(t, url)
			l, _ := startListener(t, Config{URL: proxy.URL(url), PingInterval: 50 * time.Millisecond, PingTimeout: 500 * time.Millisecond}, "a")
			r := recorderOf(l, "a")
			oldSession := ensureListening(t, l)
			proxy.Blackhole(directions)
			testenv.Eventually(t, "the disconnect", func() bool { return l.Current().ID == 0 })
			proxy.Restore()
			testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > oldSession.ID })
			r.requireDelivery(t, l, pgtest.Dial(t, url), "a", "after")
		})
	}
}

// Any command may be the first to hit a dead connection, so all must use PingTimeout.
func TestSession_PingTimeoutAppliesToAllCommands(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, url)
	// Before its first ping, the listener probes a new connection by sending itself a test NOTIFY.
	l, _ := startListener(t, Config{
		URL: proxy.URL(url), Probe: newProbeFunc(url),
		PingInterval: 100 * time.Millisecond, PingTimeout: 200 * time.Millisecond, CommandTimeout: time.Hour,
	})
	ensureListening(t, l)
	killListeners(t, pgtest.Dial(t, url))
	testenv.Eventually(t, "a connection that has not been probed", func() bool { return l.Current().ID >= 2 })
	sessionID := l.Current().ID
	proxy.Blackhole(pgtest.ToServer)
	testenv.Eventually(t, "the disconnect", func() bool { return l.Current().ID == 0 })
	proxy.Restore()
	testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > sessionID })
}

func TestSession_SurvivesSlowNetwork(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, url)
	proxy.Delay(100 * time.Millisecond)
	l, _ := startListener(t, Config{URL: proxy.URL(url), PingInterval: 50 * time.Millisecond})
	r := recorderOf(l, "a")
	firstSession := ensureListening(t, l)
	db := pgtest.Dial(t, url)
	for i := range 3 {
		marker := fmt.Sprint(i)
		notify(t, db, "a", marker)
		testenv.Eventually(t, "a notification over a slow network", func() bool { return r.has(marker) })
	}
	require.Equal(t, firstSession, l.Current())
}

func TestSession_ReconnectsOnAnyError(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: proxy.url(url), PingInterval: 100 * time.Millisecond, PingTimeout: 500 * time.Millisecond, HealthyAfter: time.Nanosecond})
	r := recorderOf(l, "a")
	db := pgtest.Dial(t, url)
	// The raw messages that start with 'A' are notifications. The next four bytes are the
	// message length.
	faults := map[string]func(*proxiedConn){
		"end of file":                func(conn *proxiedConn) { _ = conn.client.Close() },
		"reset":                      func(conn *proxiedConn) { _ = conn.client.(*net.TCPConn).SetLinger(0); _ = conn.client.Close() },
		"end of file in mid-message": func(conn *proxiedConn) { conn.writeRaw([]byte{'A', 0, 0, 1, 0, 'x', 'y'}); _ = conn.client.Close() },
		"stops in mid-message":       func(conn *proxiedConn) { conn.writeRaw([]byte{'A', 0, 0, 1, 0, 'x', 'y'}) },
		"garbage":                    func(conn *proxiedConn) { conn.writeRaw([]byte("HTTP/1.1 502 Bad Gateway\r\n\r\n")) },
		"message of impossible size": func(conn *proxiedConn) { conn.writeRaw([]byte{'A', 0xff, 0xff, 0xff, 0xff}) },
		"TLS alert":                  func(conn *proxiedConn) { conn.writeRaw([]byte{21, 3, 3, 0, 2, 2, 40}); _ = conn.client.Close() },
		"admin shutdown":             func(conn *proxiedConn) { conn.write(fatalResponse("57P01")); _ = conn.client.Close() },
		"crash shutdown":             func(conn *proxiedConn) { conn.write(fatalResponse("57P02")); _ = conn.client.Close() },
		"cannot connect now":         func(conn *proxiedConn) { conn.write(fatalResponse("57P03")); _ = conn.client.Close() },
		"idle session timeout":       func(conn *proxiedConn) { conn.write(fatalResponse("57P05")); _ = conn.client.Close() },
		"too many connections":       func(conn *proxiedConn) { conn.write(fatalResponse("53300")); _ = conn.client.Close() },
		"unsolicited response": func(conn *proxiedConn) {
			conn.write(&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")})
			conn.write(fatalResponse("XX000"))
		},
		"a broken notification queue": func(conn *proxiedConn) { conn.write(fatalResponse("58P01")) },
	}
	for name, inject := range faults {
		oldSession := ensureListening(t, l)
		proxy.forEachConn(inject)
		testenv.Eventually(t, "the next session after: "+name, func() bool { return l.Current().ID > oldSession.ID })
		r.requireDelivery(t, l, db, "a", name)
	}
}

func TestSession_RetriesAnyConnectError(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	l, logs := startListener(t, Config{URL: proxy.url(url)})
	ensureListening(t, l)
	// These SQLSTATEs mean: cannot connect now, too many connections, invalid
	// authorization, wrong password, unknown database, insufficient privilege and internal
	// error.
	for _, code := range []string{"57P03", "53300", "28000", "28P01", "3D000", "42501", "XX000"} {
		oldSession := l.Current()
		proxy.setHooks(nil, func(m pgproto3.BackendMessage) pgproto3.BackendMessage {
			if _, ok := m.(*pgproto3.ReadyForQuery); ok {
				return fatalResponse(code)
			}
			return m
		})
		proxy.forEachConn(func(conn *proxiedConn) { _ = conn.client.Close() })
		testenv.Eventually(t, "the connect error", func() bool {
			err := l.State().Err
			return err != nil && strings.Contains(err.Error(), code)
		})
		proxy.setHooks(nil, nil)
		testenv.Eventually(t, "recovery from "+code, func() bool { return l.Current().ID > oldSession.ID })
	}
	require.NotEmpty(t, logs.Lines("channel reconnect a"))
}

// In some PostgreSQL releases, a notification queue bug makes LISTEN fail with SQLSTATE
// 58P01. The listener must work around the bug by calling pg_notification_queue_usage.
func TestSession_RecoversFromQueueBug(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	var usageQueries, listens atomic.Int64
	proxy.setHooks(func(sql string) []pgproto3.BackendMessage {
		switch {
		case isListen(sql):
			listens.Add(1)
			return append(originResponse("0"), errorResponse("58P01", "could not access status of transaction 4711")...)
		case strings.HasPrefix(sql, "select pg_notification_queue_usage()"):
			usageQueries.Add(1)
		}
		return nil
	}, nil)
	l, logs := startListener(t, Config{URL: proxy.url(url), EnsureTimeout: 100 * time.Millisecond}, "a")
	startTime := time.Now()
	require.ErrorIs(t, awaitEnsureError(t, l, "58p01"), ErrNotListening)
	testenv.Eventually(t, "another LISTEN", func() bool { return listens.Load() >= 2 })
	require.Zero(t, l.Current().ID)
	// Backoff must limit the LISTEN attempts: the test allows 15 quick retries plus one per
	// second. The workaround query must run, but at most once per attempt.
	usageCount, listenCount := usageQueries.Load(), listens.Load()
	elapsed := time.Since(startTime)
	require.LessOrEqual(t, listenCount, 15+int64(elapsed/time.Second))
	require.NotZero(t, usageCount)
	require.LessOrEqual(t, usageCount, listenCount)
	require.NotEmpty(t, logs.Lines("could not access status of transaction 4711"))
	proxy.setHooks(nil, nil)
	// Retry, because the backoff may be longer than EnsureTimeout.
	testenv.Eventually(t, "recovery", func() bool {
		_, err := awaitListening(t.Context(), l)
		return err == nil
	})
}

// The origin query and LISTEN share a round trip. The error must name the statement that
// failed.
func TestSession_InitialQueryErrors(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	noSchemaListener, _ := startListener(t, Config{URL: url, OriginSQL: "select gone.origin()", EnsureTimeout: 300 * time.Millisecond})
	err := awaitEnsureError(t, noSchemaListener, "origin")
	require.ErrorIs(t, err, ErrNotListening)
	require.ErrorContains(t, err, "schema has been migrated")

	proxy := newWireProxy(t, url)
	var usageQueries atomic.Int64
	proxy.setHooks(func(sql string) []pgproto3.BackendMessage {
		switch {
		case isListen(sql):
			return append(originResponse("5"), errorResponse("58P01", "could not access status of transaction 4711")...)
		case strings.HasPrefix(sql, "select pg_notification_queue_usage()"):
			usageQueries.Add(1)
		}
		return nil
	}, nil)
	l, _ := startListener(t, Config{URL: proxy.url(url), OriginSQL: "select 5", EnsureTimeout: 300 * time.Millisecond}, "a")
	err = awaitEnsureError(t, l, "4711")
	require.ErrorIs(t, err, ErrNotListening)
	require.NotContains(t, err.Error(), "origin")
	require.Zero(t, l.Current().ID)
	require.NotZero(t, usageQueries.Load())
	proxy.setHooks(nil, nil)
	testenv.Eventually(t, "recovery", func() bool { return l.Current() == backlog.ListenSession{ID: 1, Origin: 5} })
}

// A pooler that swaps or resets the session loses its LISTEN registrations. The proxy
// simulates this by acknowledging a LISTEN without forwarding it. The listener must notice
// and reconnect.
func TestSession_DetectsLostRegistration(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	var listenDropped atomic.Bool
	proxy.setHooks(func(sql string) []pgproto3.BackendMessage {
		if isListen(sql) && listenDropped.CompareAndSwap(false, true) {
			return append(originResponse("0"), &pgproto3.CommandComplete{CommandTag: []byte("LISTEN")}, &pgproto3.ReadyForQuery{TxStatus: 'I'})
		}
		return nil
	}, nil)
	l, _ := startListener(t, Config{URL: proxy.url(url), PingInterval: 50 * time.Millisecond})
	testenv.Eventually(t, "the next session", func() bool { return l.Current().ID >= 2 })
}

func TestSession_RejectsStandby(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	standby := primary.Standby()
	host := func(u string) string { return strings.Split(strings.TrimPrefix(u, "postgres://postgres@"), "/")[0] }
	multiHostURL := fmt.Sprintf("postgres://postgres@%s,%s/postgres?sslmode=disable", host(standby.URL("")), host(primary.URL("")))
	// With this OriginSQL, Origin is the port of the server that the listener chose.
	l, _ := startListener(t, Config{URL: multiHostURL, OriginSQL: "select inet_server_port()"})
	require.Equal(t, strings.Split(host(primary.URL("")), ":")[1], fmt.Sprint(ensureListening(t, l).Origin))

	standbyListener, _ := startListener(t, Config{URL: standby.URL("postgres"), EnsureTimeout: 100 * time.Millisecond})
	require.ErrorIs(t, awaitEnsureError(t, standbyListener, "in recovery"), ErrNotListening)
	primary.Stop("immediate")
	pgtest.Exec(t, pgtest.Dial(t, standby.URL("postgres")), "select pg_promote()")
	testenv.Eventually(t, "the switch to the new primary", func() bool { return standbyListener.Current().ID == 1 && l.Current().ID == 2 })
}

// A demoted server keeps its connections, so only the ping can detect the demotion.
func TestSession_DetectsDemotion(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: proxy.url(url), PingInterval: 50 * time.Millisecond})
	ensureListening(t, l)
	proxy.setHooks(func(sql string) []pgproto3.BackendMessage {
		if !strings.HasPrefix(sql, "select pg_is_in_recovery(), pg_notification_queue_usage()") {
			return nil
		}
		return []pgproto3.BackendMessage{
			&pgproto3.RowDescription{Fields: []pgproto3.FieldDescription{{Name: []byte("a")}, {Name: []byte("b")}, {Name: []byte("c")}}},
			// The first column reports that the server is in recovery.
			&pgproto3.DataRow{Values: [][]byte{[]byte("t"), []byte("0"), []byte("1")}},
			&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")},
			&pgproto3.ReadyForQuery{TxStatus: 'I'},
		}
	}, nil)
	testenv.Eventually(t, "the disconnect", func() bool {
		s := l.State()
		return s.Reconnects > 0 || errors.Is(s.Err, errServerInRecovery)
	})
	proxy.setHooks(nil, nil)
	ensureListening(t, l)
}

func TestSession_OverridesRoleDefaults(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	for _, setting := range []string{"idle_session_timeout = '500ms'", "statement_timeout = '200ms'", "idle_in_transaction_session_timeout = '200ms'", "lock_timeout = '1ms'", "client_encoding = 'LATIN1'"} {
		pgtest.Exec(t, db, "alter role current_user in database "+db.Config().Database+" set "+setting)
	}
	l, _ := startListener(t, Config{URL: url, PingInterval: time.Hour})
	r := recorderOf(l, "a")
	firstSession := ensureListening(t, l)
	time.Sleep(time.Second) // longer than idle_session_timeout
	notify(t, db, "a", "grüße")
	testenv.Eventually(t, "a notification", func() bool { return r.has("grüße") })
	require.Equal(t, firstSession, l.Current())
}

func TestSession_TooManyConnections(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "max_connections=5", "superuser_reserved_connections=0", "max_wal_senders=0")
	url := server.URL("postgres")
	l, logs := startListener(t, Config{URL: url, EnsureTimeout: 300 * time.Millisecond})
	testenv.Eventually(t, "the first session", func() bool { _, err := awaitListening(t.Context(), l); return err == nil })
	db := pgtest.Dial(t, url)
	killListeners(t, db)
	var otherConns []*pgx.Conn
	testenv.Eventually(t, "all connections to be taken", func() bool {
		conn, err := pgx.Connect(t.Context(), url)
		if err == nil {
			otherConns = append(otherConns, conn)
		}
		killListeners(t, db)
		return len(otherConns) == 4 // db holds the fifth connection
	})
	testenv.Eventually(t, "the connect error", func() bool {
		return len(logs.Lines("53300")) > 0 || strings.Contains(fmt.Sprint(l.State().Err), "53300")
	})
	for _, conn := range otherConns {
		require.NoError(t, conn.Close(t.Context()))
	}
	testenv.Eventually(t, "recovery", func() bool { return l.Current().ID > 1 })
}
