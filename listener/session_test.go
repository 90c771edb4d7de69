package listener

import (
	"context"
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

// With the kernel's default TCP timeouts, the server would retain notifications for an
// unreachable listener for hours.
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
		// OriginSQL runs in the listener's session, so it can read the setting.
		l, _ := startListener(t, Config{URL: url, OriginSQL: fmt.Sprintf("select setting::bigint from pg_settings where name = '%s'", name)})
		require.Equal(t, want, ensure(t, l, "a").Origin, name)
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
			r := attach(t, l, "a")
			before := ensure(t, l, "a")
			proxy.Blackhole(directions)
			testenv.Eventually(t, "the disconnect", func() bool { return l.Current().ID == 0 })
			proxy.Restore()
			testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > before.ID })
			r.requireDelivery(t, l, pgtest.Dial(t, url), "a", "after")
		})
	}
}

// Any command may be the first to hit a dead connection, so all must use PingTimeout.
func TestSession_PingTimeoutAppliesToAllCommands(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		// interval is the ping interval. The probe runs just before a ping.
		interval time.Duration
		command  func(*Listener)
	}{
		"probe":  {100 * time.Millisecond, func(*Listener) {}},
		"listen": {time.Hour, func(l *Listener) { go func() { _, _ = l.Ensure(context.Background(), "b") }() }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url := pgtest.NewDatabase(t)
			proxy := pgtest.Proxy(t, url)
			l, _ := startListener(t, Config{
				URL: proxy.URL(url), Probe: prober(url),
				PingInterval: test.interval, PingTimeout: 200 * time.Millisecond, CommandTimeout: time.Hour,
			})
			ensure(t, l, "a")
			killListeners(t, pgtest.Dial(t, url))
			testenv.Eventually(t, "a connection that has not been probed", func() bool { return l.Current().ID >= 2 })
			sessionID := l.Current().ID
			proxy.Blackhole(pgtest.ToServer)
			test.command(l)
			testenv.Eventually(t, "the disconnect", func() bool { return l.Current().ID == 0 })
			proxy.Restore()
			testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > sessionID })
		})
	}
}

func TestSession_SurvivesSlowNetwork(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, url)
	proxy.Delay(100 * time.Millisecond)
	l, _ := startListener(t, Config{URL: proxy.URL(url), PingInterval: 50 * time.Millisecond})
	r := attach(t, l, "a")
	first := ensure(t, l, "a")
	db := pgtest.Dial(t, url)
	for i := range 3 {
		marker := fmt.Sprint(i)
		notify(t, db, "a", marker)
		testenv.Eventually(t, "a notification over a slow network", func() bool { return r.has(marker) })
	}
	require.Equal(t, first, l.Current())
}

func TestSession_ReconnectsOnAnyError(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: w.url(url), PingInterval: 100 * time.Millisecond, PingTimeout: 500 * time.Millisecond, HealthyAfter: time.Nanosecond})
	r := attach(t, l, "a")
	db := pgtest.Dial(t, url)
	faults := map[string]func(*proxiedConn){
		"end of file":                func(k *proxiedConn) { _ = k.client.Close() },
		"reset":                      func(k *proxiedConn) { _ = k.client.(*net.TCPConn).SetLinger(0); _ = k.client.Close() },
		"end of file in mid-message": func(k *proxiedConn) { k.writeRaw([]byte{'A', 0, 0, 1, 0, 'x', 'y'}); _ = k.client.Close() },
		"stops in mid-message":       func(k *proxiedConn) { k.writeRaw([]byte{'A', 0, 0, 1, 0, 'x', 'y'}) },
		"garbage":                    func(k *proxiedConn) { k.writeRaw([]byte("HTTP/1.1 502 Bad Gateway\r\n\r\n")) },
		"message of impossible size": func(k *proxiedConn) { k.writeRaw([]byte{'A', 0xff, 0xff, 0xff, 0xff}) },
		"TLS alert":                  func(k *proxiedConn) { k.writeRaw([]byte{21, 3, 3, 0, 2, 2, 40}); _ = k.client.Close() },
		"admin shutdown":             func(k *proxiedConn) { k.write(fatalResponse("57P01")); _ = k.client.Close() },
		"crash shutdown":             func(k *proxiedConn) { k.write(fatalResponse("57P02")); _ = k.client.Close() },
		"cannot connect now":         func(k *proxiedConn) { k.write(fatalResponse("57P03")); _ = k.client.Close() },
		"idle session timeout":       func(k *proxiedConn) { k.write(fatalResponse("57P05")); _ = k.client.Close() },
		"too many connections":       func(k *proxiedConn) { k.write(fatalResponse("53300")); _ = k.client.Close() },
		"unsolicited response": func(k *proxiedConn) {
			k.write(&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")})
			k.write(fatalResponse("XX000"))
		},
		"a broken notification queue": func(k *proxiedConn) { k.write(fatalResponse("58P01")) },
	}
	for name, inject := range faults {
		before := ensure(t, l, "a")
		l.Release("a")
		w.forEachConn(inject)
		testenv.Eventually(t, "the next session after: "+name, func() bool { return l.Current().ID > before.ID })
		r.requireDelivery(t, l, db, "a", name)
	}
}

func TestSession_RetriesAnyConnectError(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	l, logs := startListener(t, Config{URL: w.url(url)})
	ensure(t, l, "a")
	for _, code := range []string{"57P03", "53300", "28000", "28P01", "3D000", "42501", "XX000"} {
		before := l.Current()
		w.setHooks(nil, func(m pgproto3.BackendMessage) pgproto3.BackendMessage {
			if _, ok := m.(*pgproto3.ReadyForQuery); ok {
				return fatalResponse(code)
			}
			return m
		})
		w.forEachConn(func(k *proxiedConn) { _ = k.client.Close() })
		testenv.Eventually(t, "the connect error", func() bool {
			err := l.State().Err
			return err != nil && strings.Contains(err.Error(), code)
		})
		w.setHooks(nil, nil)
		testenv.Eventually(t, "recovery from "+code, func() bool { return l.Current().ID > before.ID })
	}
	require.NotEmpty(t, logs.Lines("channel reconnect a"))
}

// LISTEN fails with 58P01, the PostgreSQL bug that handleListenError works around.
func TestSession_RecoversFromQueueBug(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	var usageQueries, listens atomic.Int64
	w.setHooks(func(sql string) []pgproto3.BackendMessage {
		switch {
		case isListen(sql):
			listens.Add(1)
			return errorResponse("58P01", "could not access status of transaction 4711")
		case strings.HasPrefix(sql, "select pg_notification_queue_usage()"):
			usageQueries.Add(1)
		}
		return nil
	}, nil)
	l, logs := startListener(t, Config{URL: w.url(url), EnsureTimeout: 100 * time.Millisecond}, "a")
	startTime := time.Now()
	require.ErrorIs(t, awaitEnsureError(t, l, "a", "58p01"), ErrNotListening)
	testenv.Eventually(t, "another LISTEN", func() bool { return listens.Load() >= 2 })
	require.Zero(t, l.Current().ID)
	// Attempts back off, and each failure triggers the workaround.
	u, n := usageQueries.Load(), listens.Load()
	elapsed := time.Since(startTime)
	require.LessOrEqual(t, n, 15+int64(elapsed/time.Second))
	require.NotZero(t, u)
	require.LessOrEqual(t, u, n)
	require.NotEmpty(t, logs.Lines("could not access status of transaction 4711"))
	w.setHooks(nil, nil)
	// The backoff may be longer than EnsureTimeout.
	testenv.Eventually(t, "recovery", func() bool {
		_, err := l.Ensure(t.Context(), "a")
		return err == nil
	})
}

// The origin query and LISTEN share a round trip. The error must name the one that
// failed.
func TestSession_InitialQueryErrors(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	noSchema, _ := startListener(t, Config{URL: url, OriginSQL: "select gone.origin()", EnsureTimeout: 300 * time.Millisecond})
	err := awaitEnsureError(t, noSchema, "a", "origin")
	require.ErrorIs(t, err, ErrNotListening)
	require.ErrorContains(t, err, "schema has been migrated")

	w := newWireProxy(t, url)
	var usageQueries atomic.Int64
	w.setHooks(func(sql string) []pgproto3.BackendMessage {
		switch {
		case isListen(sql):
			return append([]pgproto3.BackendMessage{
				&pgproto3.RowDescription{Fields: []pgproto3.FieldDescription{{Name: []byte("origin")}}},
				&pgproto3.DataRow{Values: [][]byte{[]byte("5")}},
				&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")},
			}, errorResponse("58P01", "could not access status of transaction 4711")...)
		case strings.HasPrefix(sql, "select pg_notification_queue_usage()"):
			usageQueries.Add(1)
		}
		return nil
	}, nil)
	failing, _ := startListener(t, Config{URL: w.url(url), OriginSQL: "select 5", EnsureTimeout: 300 * time.Millisecond}, "a")
	err = awaitEnsureError(t, failing, "a", "4711")
	require.ErrorIs(t, err, ErrNotListening)
	require.NotContains(t, err.Error(), "origin")
	require.Zero(t, failing.Current().ID)
	require.NotZero(t, usageQueries.Load())
	w.setHooks(nil, nil)
	testenv.Eventually(t, "recovery", func() bool { return failing.Current() == backlog.ListenSession{ID: 1, Origin: 5} })
}

// A failed LISTEN for a new channel must not break existing channels.
func TestSession_LaterListenFails(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: w.url(url)})
	r := attach(t, l, "a")
	ensure(t, l, "a")
	var failed atomic.Bool
	w.setHooks(func(sql string) []pgproto3.BackendMessage {
		if isListen(sql) && failed.CompareAndSwap(false, true) {
			return errorResponse("XX000", "injected error")
		}
		return nil
	}, nil)
	require.EqualValues(t, 2, ensure(t, l, "b").ID)
	ensure(t, l, "a")
	notify(t, pgtest.Dial(t, url), "a", "delivered")
	testenv.Eventually(t, "a notification", func() bool { return r.has("delivered") })
}

// Simulates a pooler that swaps or resets the session.
func TestSession_DetectsLostRegistration(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: w.url(url), PingInterval: 50 * time.Millisecond})
	ensure(t, l, "a")
	var swallowed atomic.Bool
	w.setHooks(func(sql string) []pgproto3.BackendMessage {
		if strings.Contains(sql, `listen "b"`) && swallowed.CompareAndSwap(false, true) {
			return []pgproto3.BackendMessage{&pgproto3.CommandComplete{CommandTag: []byte("LISTEN")}, &pgproto3.ReadyForQuery{TxStatus: 'I'}}
		}
		return nil
	}, nil)
	ensure(t, l, "b")
	testenv.Eventually(t, "the next session", func() bool { return l.Current().ID >= 2 })
}

func TestSession_RejectsStandby(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	standby := primary.Standby()
	host := func(u string) string { return strings.Split(strings.TrimPrefix(u, "postgres://postgres@"), "/")[0] }
	both := fmt.Sprintf("postgres://postgres@%s,%s/postgres?sslmode=disable", host(standby.URL("")), host(primary.URL("")))
	l, _ := startListener(t, Config{URL: both, OriginSQL: "select inet_server_port()"})
	require.Equal(t, strings.Split(host(primary.URL("")), ":")[1], fmt.Sprint(ensure(t, l, "a").Origin))

	standbyOnly, _ := startListener(t, Config{URL: standby.URL("postgres"), EnsureTimeout: 100 * time.Millisecond})
	require.ErrorIs(t, awaitEnsureError(t, standbyOnly, "a", "in recovery"), ErrNotListening)
	primary.Stop("immediate")
	pgtest.Exec(t, pgtest.Dial(t, standby.URL("postgres")), "select pg_promote()")
	testenv.Eventually(t, "the switch to the new primary", func() bool { return standbyOnly.Current().ID == 1 && l.Current().ID == 2 })
}

// A demoted server keeps its connections, so only the ping can detect it.
func TestSession_DetectsDemotion(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	w := newWireProxy(t, url)
	l, _ := startListener(t, Config{URL: w.url(url), PingInterval: 50 * time.Millisecond})
	ensure(t, l, "a")
	w.setHooks(func(sql string) []pgproto3.BackendMessage {
		if !strings.HasPrefix(sql, "select pg_is_in_recovery(), pg_notification_queue_usage()") {
			return nil
		}
		return []pgproto3.BackendMessage{
			&pgproto3.RowDescription{Fields: []pgproto3.FieldDescription{{Name: []byte("a")}, {Name: []byte("b")}, {Name: []byte("c")}}},
			&pgproto3.DataRow{Values: [][]byte{[]byte("t"), []byte("0"), []byte("1")}},
			&pgproto3.CommandComplete{CommandTag: []byte("SELECT 1")},
			&pgproto3.ReadyForQuery{TxStatus: 'I'},
		}
	}, nil)
	testenv.Eventually(t, "the disconnect", func() bool {
		s := l.State()
		return s.Reconnects > 0 || errors.Is(s.Err, errRecovery)
	})
	w.setHooks(nil, nil)
	ensure(t, l, "a")
}

func TestSession_OverridesRoleDefaults(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	for _, setting := range []string{"idle_session_timeout = '500ms'", "statement_timeout = '200ms'", "idle_in_transaction_session_timeout = '200ms'", "lock_timeout = '1ms'", "client_encoding = 'LATIN1'"} {
		pgtest.Exec(t, db, "alter role current_user in database "+db.Config().Database+" set "+setting)
	}
	l, _ := startListener(t, Config{URL: url, PingInterval: time.Hour})
	r := attach(t, l, "a")
	first := ensure(t, l, "a")
	time.Sleep(time.Second) // longer than idle_session_timeout
	notify(t, db, "a", "grüße")
	testenv.Eventually(t, "a notification", func() bool { return r.has("grüße") })
	require.Equal(t, first, l.Current())
}

func TestSession_TooManyConnections(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "max_connections=5", "superuser_reserved_connections=0", "max_wal_senders=0")
	url := server.URL("postgres")
	l, logs := startListener(t, Config{URL: url, EnsureTimeout: 300 * time.Millisecond})
	testenv.Eventually(t, "the first session", func() bool { _, err := l.Ensure(t.Context(), "a"); return err == nil })
	db := pgtest.Dial(t, url)
	killListeners(t, db)
	var all []*pgx.Conn
	testenv.Eventually(t, "all connections to be taken", func() bool {
		conn, err := pgx.Connect(t.Context(), url)
		if err == nil {
			all = append(all, conn)
		}
		killListeners(t, db)
		return len(all) == 4
	})
	testenv.Eventually(t, "the connect error", func() bool {
		return len(logs.Lines("53300")) > 0 || strings.Contains(fmt.Sprint(l.State().Err), "53300")
	})
	for _, conn := range all {
		require.NoError(t, conn.Close(t.Context()))
	}
	testenv.Eventually(t, "recovery", func() bool { return l.Current().ID > 1 })
}
