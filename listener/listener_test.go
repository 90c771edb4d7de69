package listener

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
	"github.com/fanfare-io/fanfare/service/servicetest/tlstest"
)

func TestListener_Delivers(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	l, logs := startListener(t, Config{URL: url, Instance: "röplica-1", OriginSQL: "select 77"}, "a")
	first := ensureListening(t, l)
	require.EqualValues(t, 1, first.ID)
	require.EqualValues(t, 77, first.Origin)
	recorderOf(l, "a").requireDelivery(t, l, db, "a", "one")

	name := pgtest.Query[string](t, db, "select application_name from pg_stat_activity where application_name like 'fanfare-listen/%' and datname = current_database()")
	require.True(t, strings.HasPrefix(name, "fanfare-listen/r"))
	require.Len(t, logs.Lines("channel listen a"), 1)
	s := l.State()
	require.Equal(t, first, s.Session)
	require.NotZero(t, s.BackendPID)
	require.False(t, s.Pooled)
	require.False(t, s.Since.IsZero())
	require.NoError(t, s.Err)
}

// Names longer than 63 bytes must be rejected, because LISTEN would silently truncate them.
func TestListener_ChannelNames(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	names := []string{strings.Repeat("x", 63), `Mixed "Quotes" 'and' ; spaces`, "grüße", strings.Repeat("é", 31)}
	l, _ := startListener(t, Config{URL: url}, names...)
	for _, name := range names {
		recorderOf(l, name).requireDelivery(t, l, db, name, "hello")
	}
	l, _ = newListener(t, Config{URL: url})
	for _, name := range []string{"", strings.Repeat("x", 64), strings.Repeat("é", 32), "nul\x00", "\xff"} {
		require.Error(t, l.Attach(name, &recorder{}), name)
	}
}

func TestListener_ReconnectsAfterTermination(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	names := []string{"c", "a", "b"}
	l, logs := startListener(t, Config{URL: url, HealthyAfter: time.Nanosecond}, names...)
	sessionID := ensureListening(t, l).ID
	for round := range 10 {
		testenv.Eventually(t, "exactly one listener connection", func() bool { return countListeners(t, db) == 1 })
		killListeners(t, db)
		if round%2 == 1 { // also terminate the replacement connection
			testenv.Eventually(t, "the next connection", func() bool { return l.Current().ID > sessionID })
			killListeners(t, db)
			sessionID++
		}
		testenv.Eventually(t, "a new session", func() bool { return l.Current().ID > sessionID })
		for _, name := range names {
			require.Greater(t, ensureListening(t, l).ID, sessionID, "round=%v", round)
			marker := fmt.Sprintf("round %d on %s", round, name)
			notify(t, db, name, marker)
			testenv.Eventually(t, marker, func() bool { return recorderOf(l, name).has(marker) })
		}
		sessionID = l.Current().ID
	}
	testenv.Eventually(t, "one connection", func() bool { return countListeners(t, db) == 1 })
	require.NotZero(t, len(logs.Lines("channel reconnect c, a, b")))
	require.NotEmpty(t, logs.Lines("57P01")) // SQLSTATE admin_shutdown
	require.GreaterOrEqual(t, l.State().Reconnects, uint64(10))
	sessions, disconnects := recorderOf(l, "a").counts()
	require.Equal(t, sessionID, uint64(sessions))
	require.Equal(t, sessions-1, disconnects)
}

// The test repeatedly terminates the listener's connection. Reconnects must be
// rate-limited, session IDs must be consecutive, and no notification may be lost within a
// session.
func TestListener_RepeatedTermination(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db, publisher := pgtest.Dial(t, url), pgtest.Dial(t, url)
	l, logs := newListener(t, Config{URL: url}, "other")
	r := &gapChecker{}
	require.NoError(t, l.Attach("a", r))
	run(t, l.Run)
	ensureListening(t, l)

	startTime := time.Now()
	sentCount := make(chan int, 1)
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Scale(time.Second, 3*time.Second))
	defer cancel()
	go func() {
		n := 0
		for ctx.Err() == nil {
			n++
			if _, err := publisher.Exec(context.Background(), "select pg_notify('a', $1)", fmt.Sprint(n)); err != nil {
				t.Errorf("publish: %v", err)
				break
			}
		}
		sentCount <- n
	}()
	tick := time.NewTicker(150 * time.Millisecond)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-tick.C:
			killListeners(t, db)
		case <-ctx.Done():
		}
	}
	last := <-sentCount
	// Notifications sent between sessions are lost, so keep sending until one of the most
	// recent notifications arrives.
	testenv.Eventually(t, "a notification after the last termination", func() bool {
		last++
		notify(t, db, "a", fmt.Sprint(last))
		return r.lastPayload() > 0 && r.lastPayload() >= last-5
	})
	require.NoError(t, r.firstError())
	elapsed := time.Since(startTime)
	// Allow one session per 100 ms, plus a few quick reconnects before the backoff grows.
	n, limit := l.Current().ID, uint64(elapsed/(100*time.Millisecond))+6
	require.LessOrEqual(t, n, limit)
	require.LessOrEqual(t, len(logs.Lines()), int(elapsed/time.Second)*2+12, "logs must be rate-limited")
}

// gapChecker is a Consumer that verifies that numbered payloads are contiguous within
// each session.
type gapChecker struct {
	mu             sync.Mutex
	connected      bool
	sessionID      uint64
	lastNumber     int
	firstInSession bool // no notification since OnListen
	err            error
}

func (g *gapChecker) fail(format string, args ...any) {
	if g.err == nil {
		g.err = fmt.Errorf(format, args...)
	}
}

func (g *gapChecker) OnListen(c Connected) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.connected || c.Session.ID != g.sessionID+1 {
		g.fail("session %d follows %d (connected: %t)", c.Session.ID, g.sessionID, g.connected)
	}
	g.connected, g.sessionID, g.firstInSession = true, c.Session.ID, true
}

func (g *gapChecker) OnDisconnect(error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.connected {
		g.fail("OnDisconnect without a session")
	}
	g.connected = false
}

func (g *gapChecker) OnNotify(n Notification) {
	g.mu.Lock()
	defer g.mu.Unlock()
	var v int
	if _, err := fmt.Sscan(n.Payload, &v); err != nil {
		g.fail("non-numeric payload %q", n.Payload)
	}
	if !g.connected || v <= g.lastNumber || !g.firstInSession && v != g.lastNumber+1 {
		g.fail("unexpected payload %d after %d (connected: %t, first in session: %t)", v, g.lastNumber, g.connected, g.firstInSession)
	}
	g.lastNumber, g.firstInSession = v, false
}

func (g *gapChecker) lastPayload() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.lastNumber
}

func (g *gapChecker) firstError() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.err
}

func TestListener_ServerRestart(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	url := server.URL("postgres")
	l, _ := startListener(t, Config{URL: url})
	r := recorderOf(l, "a")
	for _, restart := range []func(){
		func() { server.Stop("fast"); server.StartAgain() },
		func() { server.Stop("immediate"); server.StartAgain() },
		func() { crashBackend(t, url) },
	} {
		before := ensureListening(t, l)
		restart()
		testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > before.ID })
		r.requireDelivery(t, l, pgtest.Dial(t, url), "a", fmt.Sprintf("after %d", before.ID))
	}
}

// During an outage, logs are rate-limited and awaitSession reports the cause.
func TestListener_ServerUnavailable(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, url)
	l, logs := startListener(t, Config{URL: proxy.URL(url), EnsureTimeout: 300 * time.Millisecond})
	testenv.Eventually(t, "the first session", func() bool { return l.Current().ID == 1 })
	startTime := time.Now()
	proxy.Refuse()
	proxy.Cut()
	testenv.Eventually(t, "the disconnect", func() bool { return l.Current().ID == 0 })
	for range 3 {
		require.ErrorIs(t, awaitEnsureError(t, l, "connect"), ErrNotListening)
	}
	lines := logs.Lines("channel reconnect")
	require.NotEmpty(t, lines)
	require.LessOrEqual(t, len(lines), logBurst*int(2+time.Since(startTime)/logsample.DefaultInterval))
	proxy.Restore()
	testenv.Eventually(t, "recovery", func() bool { return l.Current().ID > 1 })
}

func TestListener_StopsInAnyState(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	stalledConnectProxy := pgtest.Proxy(t, url)
	stalledConnectProxy.Blackhole(pgtest.BothWays)
	stalledPingProxy := pgtest.Proxy(t, url)
	refusingProxy := pgtest.Proxy(t, url)
	refusingProxy.Refuse()
	var probing atomic.Bool
	probe := func(ctx context.Context, _, _ string) error {
		probing.Store(true)
		<-ctx.Done()
		return ctx.Err()
	}
	for name, test := range map[string]struct {
		url     string
		probe   func(ctx context.Context, notifyChannel, payload string) error
		inState func(*Listener) bool
	}{
		"waiting":               {url, nil, func(l *Listener) bool { return l.Current().ID > 0 }},
		"connecting":            {stalledConnectProxy.URL(url), nil, func(*Listener) bool { return stalledConnectProxy.Connections() > 0 }},
		"probing":               {url, probe, func(*Listener) bool { return probing.Load() }},
		"pinging a dead server": {stalledPingProxy.URL(url), nil, func(l *Listener) bool { return l.Current().ID > 0 }},
		"in backoff":            {refusingProxy.URL(url), nil, func(l *Listener) bool { return l.State().Err != nil }},
	} {
		l, err := New(Config{URL: test.url, Probe: test.probe, PingInterval: 20 * time.Millisecond, PingTimeout: time.Hour, ConnectTimeout: time.Hour})
		require.NoError(t, err)
		stop := run(t, l.Run)
		ensureErr := make(chan error, 1)
		go func() { _, err := awaitListening(context.Background(), l); ensureErr <- err }()
		testenv.Eventually(t, "the state to test: "+name, func() bool { return test.inState(l) })
		if name == "pinging a dead server" {
			stalledPingProxy.Blackhole(pgtest.BothWays)
			time.Sleep(100 * time.Millisecond) // let a ping start
		}
		stop()
		<-ensureErr //nolint:errcheck // the wait must end, with or without an error
		_, err = awaitListening(t.Context(), l)
		require.ErrorIs(t, err, ErrNotListening, name)
		require.Error(t, l.Run(t.Context()), name)
	}
	db := pgtest.Dial(t, url)
	stalledPingProxy.Restore()
	stalledConnectProxy.Restore()
	testenv.Eventually(t, "all connections to end", func() bool { return countListeners(t, db) == 0 })
}

func TestBus_StopsDuringKeyLoad(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	l, _ := newListener(t, Config{URL: url})
	r := &keyStore{gate: make(chan struct{})}
	b, err := NewBus(l, busChannel, r.load, nil)
	require.NoError(t, err)
	run(t, l.Run)
	stop := run(t, func(ctx context.Context) error { return b.Run(ctx, &recordingSink{}) })
	_, err = b.Ensure(t.Context())
	require.NoError(t, err)
	testenv.Eventually(t, "the key load to start", func() bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return r.loads > 0
	})
	stop()
	require.Zero(t, b.Current().ID)
}

func TestListener_HonorsSSLMode(t *testing.T) {
	t.Parallel()
	server, certs := pgtest.Start(t, "ssl_cert_file=tls.crt", "ssl_key_file=tls.key"), tlstest.New(t)
	start := func(sslMode string) *Listener {
		url := strings.Replace(server.URL("postgres"), "sslmode=disable", "sslmode="+sslMode, 1)
		l, _ := startListener(t, Config{URL: url, EnsureTimeout: 200 * time.Millisecond})
		return l
	}
	require.ErrorIs(t, awaitEnsureError(t, start("require"), "refused tls"), ErrNotListening)

	server.CopyFile(certs.Cert)
	server.CopyFile(certs.Key)
	pgtest.Exec(t, pgtest.Dial(t, server.URL("postgres")), "alter system set ssl = on")
	server.Restart("fast")
	require.ErrorIs(t, awaitEnsureError(t, start("verify-full&sslrootcert="+tlstest.New(t).CA), "set sslrootcert"), ErrNotListening)
	l := start("verify-full&sslrootcert=" + certs.CA)
	testenv.Eventually(t, "a session", func() bool { return l.Current().ID != 0 })
	require.True(t, pgtest.Query[bool](t, pgtest.Dial(t, server.URL("postgres")), "select ssl from pg_stat_ssl where pid = $1", l.State().BackendPID))
}

func TestNew_ParsesURL(t *testing.T) {
	t.Parallel()
	for _, url := range []string{"", "postgres://u:s3cret@h:notaport/d", "mysql://u:s3cret@h/d\x7f"} {
		_, err := New(Config{URL: url})
		require.Error(t, err, url)
		require.NotContains(t, err.Error(), "s3cret", url)
	}
	// The URL may be shared with the pool, so pool settings must be ignored.
	url := pgtest.NewDatabase(t) + "&pool_max_conns=3&application_name=mine&default_query_exec_mode=exec&schema=public&keepalives=1"
	l, _ := startListener(t, Config{URL: url})
	ensureListening(t, l)
}

func TestListener_StopsOnRefusedParameter(t *testing.T) {
	t.Parallel()
	l, err := New(Config{URL: pgtest.NewDatabase(t) + "&no_such_setting=1"})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	require.ErrorContains(t, l.Run(ctx), "no_such_setting")
}

// If a listener stops reading, PostgreSQL's notification queue eventually fills and every
// NOTIFY fails. The listener sets tcp_user_timeout so that PostgreSQL terminates such a
// session instead.
func TestListener_StalledSessionIsTerminated(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("tcp_user_timeout requires Linux")
	}
	url := pgtest.Start(t).URL("postgres") // the notification queue is cluster-wide
	db := pgtest.Dial(t, url)
	// The test uses OriginSQL to shorten tcp_user_timeout, because that query runs in the
	// listener's session.
	l, _ := newListener(t, Config{URL: url, OriginSQL: "select set_config('tcp_user_timeout', '1000', false)"}, "flood")
	pause := make(chan struct{})
	pausedConsumer := recorderOf(l, "flood")
	pausedConsumer.block = func() { <-pause }
	run(t, l.Run)
	resume := sync.OnceFunc(func() { close(pause) })
	t.Cleanup(resume) // before the listener is stopped
	sessionID := ensureListening(t, l).ID
	// Send about 64 MB, more than the socket buffers can hold.
	for range 8 {
		pgtest.Exec(t, db, "select pg_notify('flood', g || repeat('x', 7900)) from generate_series(1, 1050) g")
	}
	testenv.Eventually(t, "the session to be terminated and the queue to drain", func() bool {
		return countListeners(t, db) == 0 && pgtest.Query[float64](t, db, "select pg_notification_queue_usage()") < 0.0005
	})
	resume()
	testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > sessionID })
	pausedConsumer.requireDelivery(t, l, db, "flood", "after")
}

func TestListener_ReportsQueueUsage(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	url := server.URL("postgres")
	db, idleConn := pgtest.Dial(t, url), pgtest.Dial(t, url)
	l, _ := startListener(t, Config{URL: url, PingInterval: 20 * time.Millisecond})
	ensureListening(t, l)
	// A listening session that is idle in a transaction prevents queue cleanup.
	pgtest.Exec(t, idleConn, "listen a")
	pgtest.Exec(t, idleConn, "begin; select 1")
	// Queue about 8 MB, which is 0.001 of PostgreSQL's 8 GB notification queue.
	pgtest.Exec(t, db, "select pg_notify('a', g || repeat('x', 7900)) from generate_series(1, 1050) g")
	testenv.Eventually(t, "queue usage to rise", func() bool { return l.State().QueueUsage > 0.0005 })
	later, _ := startListener(t, Config{URL: url, PingInterval: time.Hour})
	ensureListening(t, later)
	require.Greater(t, later.State().QueueUsage, 0.0005, "queue usage must be known before the first ping")
	pgtest.Exec(t, idleConn, "rollback")
	testenv.Eventually(t, "queue usage to fall", func() bool { return l.State().QueueUsage < 0.0005 })
}

func TestListener_WarnsOnceAboutQueueUsage(t *testing.T) {
	logs := &testenv.Logs{}
	l, err := New(Config{URL: "postgres://127.0.0.1:1/none", Logger: logs.Logger()})
	require.NoError(t, err)
	l.setQueueUsage(0.2)
	l.setQueueUsage(0.3)
	require.Equal(t, 1, len(logs.Lines("notification queue is filling up")))
	for _, usage := range []float64{1, 1, 0, 1} {
		l.setQueueUsage(usage)
	}
	require.Len(t, logs.Lines("notification queue is filling up"), 1)
	require.Len(t, logs.Lines("notification queue is full"), 2)
}

func TestReconnectBackoff(t *testing.T) {
	r := newReconnectBackoff()
	for range 5 {
		require.Zero(t, r.nextDelay(time.Minute, time.Second))
	}
	// nextDelay subtracts the previous session's uptime from the delay, so the checks add it
	// back. Jitter varies each delay by up to 50%.
	for _, uptime := range []time.Duration{0, time.Millisecond, 50 * time.Millisecond} {
		var total time.Duration
		for range 100 {
			d := r.nextDelay(uptime, time.Second)
			require.LessOrEqual(t, d+uptime, maxReconnectDelay*3/2+1)
			total += d + uptime
		}
		require.GreaterOrEqual(t, total, 100*maxReconnectDelay*3/4)
		require.LessOrEqual(t, total, 100*maxReconnectDelay*5/4)
	}
	require.Zero(t, r.nextDelay(maxReconnectDelay*3/2+1, time.Second))
	// An uptime of -1 means that the connection attempt failed.
	var total time.Duration
	attempts := 0
	for total < time.Minute {
		d := r.nextDelay(-1, time.Second)
		require.LessOrEqual(t, d, maxDialBackoff*3/2+1)
		total += d
		attempts++
	}
	require.LessOrEqual(t, attempts, 60)
	// An established session resets the dial backoff.
	require.LessOrEqual(t, r.nextDelay(time.Millisecond, time.Second), maxReconnectDelay*3/2+1)
	require.LessOrEqual(t, r.nextDelay(-1, time.Second), 10*time.Millisecond)
}

func TestListener_RefreshOriginReconnects(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	db := pgtest.Dial(t, url)
	pgtest.Exec(t, db, "create table origin as select 1::bigint as id")
	l, _ := startListener(t, Config{URL: url, OriginSQL: "select id from public.origin", PingInterval: time.Hour})
	first := ensureListening(t, l)
	pgtest.Exec(t, db, "update origin set id = 2")

	l.RefreshOrigin(7)
	recorderOf(l, "a").requireDelivery(t, l, db, "a", "marker")
	require.Equal(t, first, l.Current(), "RefreshOrigin must not reconnect unless it is given the session's origin")

	l.RefreshOrigin(first.Origin)
	testenv.Eventually(t, "a session with the new origin", func() bool { return l.Current().Origin == 2 })
}
