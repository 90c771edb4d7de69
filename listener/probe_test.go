package listener

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A probe is a test NOTIFY that checks whether the LISTEN connection receives notifications.
// The proxy imitates a transaction-mode pooler: it drops notifications, and replaces the
// PostgreSQL backend's process ID (PID) with its own.
func TestProbe_DetectsTransactionPooler(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	proxy.setHooks(nil, func(m pgproto3.BackendMessage) pgproto3.BackendMessage {
		switch m := m.(type) {
		case *pgproto3.NotificationResponse:
			return nil
		case *pgproto3.BackendKeyData:
			return &pgproto3.BackendKeyData{ProcessID: 7, SecretKey: m.SecretKey}
		}
		return m
	})
	l, err := New(Config{URL: proxy.url(url), Probe: newProbeFunc(url), ProbeTimeout: 300 * time.Millisecond})
	require.NoError(t, err)
	ensureErr := make(chan error, 1)
	go func() { _, err := awaitListening(context.Background(), l); ensureErr <- err }()
	var probeErr *ProbeError
	err = l.Run(t.Context())
	require.ErrorAs(t, err, &probeErr)
	require.ErrorContains(t, err, "pooler in transaction mode")
	require.ErrorContains(t, err, "--listen-store")
	err = <-ensureErr
	require.ErrorIs(t, err, ErrNotListening)
	require.ErrorIs(t, err, probeErr)
	db := pgtest.Dial(t, url)
	testenv.Eventually(t, "the connection to end", func() bool { return countListeners(t, db) == 0 })
}

// A session-mode pooler reports its own PID but delivers notifications.
func TestProbe_AcceptsSessionPooler(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	proxy := newWireProxy(t, url)
	proxy.setHooks(nil, func(m pgproto3.BackendMessage) pgproto3.BackendMessage {
		if m, ok := m.(*pgproto3.BackendKeyData); ok {
			return &pgproto3.BackendKeyData{ProcessID: 7, SecretKey: m.SecretKey}
		}
		return m
	})
	l, logs := startListener(t, Config{URL: proxy.url(url), Probe: newProbeFunc(url)})
	ensureListening(t, l)
	s := l.State()
	require.True(t, s.Pooled)
	require.NoError(t, s.ProbeErr)
	db := pgtest.Dial(t, url)
	for range 2 {
		before := l.Current().ID
		killListeners(t, db)
		testenv.Eventually(t, "the next session", func() bool { return l.Current().ID > before })
	}
	require.Equal(t, 1, len(logs.Lines("pooler or proxy")))
}

func TestProbe_DetectsWrongDatabase(t *testing.T) {
	t.Parallel()
	url, otherURL := pgtest.NewDatabase(t), pgtest.NewDatabase(t)
	l, err := New(Config{URL: url, Probe: newProbeFunc(otherURL), ProbeTimeout: 300 * time.Millisecond})
	require.NoError(t, err)
	var probeErr *ProbeError
	err = l.Run(t.Context())
	require.ErrorAs(t, err, &probeErr)
	require.ErrorContains(t, err, "different databases")
	require.ErrorContains(t, err, "--listen-store")
}

// If the probe's NOTIFY cannot be committed, LISTEN may still work, so the listener starts
// its session anyway.
func TestProbe_CommitFailure(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	var failProbe atomic.Bool
	failProbe.Store(true)
	probeSameDB := newProbeFunc(url)
	l, _ := startListener(t, Config{URL: url, PingInterval: 50 * time.Millisecond, Probe: func(ctx context.Context, name, payload string) error {
		if failProbe.Load() {
			return errors.New("pool unavailable")
		}
		return probeSameDB(ctx, name, payload)
	}})
	firstSession := ensureListening(t, l)
	err := l.State().ProbeErr
	require.ErrorContains(t, err, "pool unavailable")
	failProbe.Store(false)
	testenv.Eventually(t, "a probe to succeed", func() bool { return l.State().ProbeErr == nil })
	require.Equal(t, firstSession, l.Current())
}

func TestProbe_FailureAfterReconnectIsNotFatal(t *testing.T) {
	t.Parallel()
	url, otherURL := pgtest.NewDatabase(t), pgtest.NewDatabase(t)
	var useOtherDB atomic.Bool
	probeSameDB, probeOtherDB := newProbeFunc(url), newProbeFunc(otherURL)
	l, logs := startListener(t, Config{URL: url, PingInterval: 50 * time.Millisecond, ProbeTimeout: 100 * time.Millisecond, Probe: func(ctx context.Context, name, payload string) error {
		if useOtherDB.Load() {
			return probeOtherDB(ctx, name, payload)
		}
		return probeSameDB(ctx, name, payload)
	}})
	r := recorderOf(l, "a")
	ensureListening(t, l)
	useOtherDB.Store(true)
	db := pgtest.Dial(t, url)
	killListeners(t, db)
	testenv.Eventually(t, "the next session", func() bool { return l.Current().ID == 2 })
	testenv.Eventually(t, "the probe to fail", func() bool { return l.State().ProbeErr != nil })
	notify(t, db, "a", "delivered")
	testenv.Eventually(t, "a notification", func() bool { return r.has("delivered") })
	n := l.Current().ID
	require.EqualValues(t, 2, n)
	require.Len(t, logs.Lines("probe not received"), 1)
	// The listener sets ProbeErr before it runs UNLISTEN, so the test has to wait.
	testenv.Eventually(t, "UNLISTEN of the probe channel", func() bool {
		return pgtest.Query[int](t, db, "select count(*) from pg_stat_activity where query ilike 'listen %probe%'") == 0
	})
}

// newProbeFunc returns a Config.Probe that sends its NOTIFY through url.
func newProbeFunc(url string) func(context.Context, string, string) error {
	return func(ctx context.Context, name, payload string) error {
		conn, err := pgx.Connect(ctx, url)
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close(context.Background()) }()
		_, err = conn.Exec(ctx, "select pg_notify($1, $2)", name, payload)
		return err
	}
}
