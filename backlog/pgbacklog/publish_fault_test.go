package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startBehindProxy runs a store behind a proxy and warms up its connection.
func startBehindProxy(t *testing.T, tune ...func(*committerConfig)) (s *Store, proxy *pgtest.ProxyServer, url string) {
	t.Helper()
	url = newMigratedDatabase(t)
	proxy = pgtest.Proxy(t, url)
	s = startStore(t, proxy.URL(url), tune...)
	mustPublish(t, s, publication("warm", "up"))
	return s, proxy, url
}

// publishAndHoldResponse calls publish and returns once the frame has committed, while the
// proxy withholds PostgreSQL's response. The publish function must send the given payload,
// which must be unique. The proxy withholds responses only after it has seen that payload,
// so earlier pings and statement preparation still succeed.
func publishAndHoldResponse(t *testing.T, proxy *pgtest.ProxyServer, admin *pgx.Conn, payload string, publish func()) {
	t.Helper()
	sent := proxy.HoldReply(payload)
	publish()
	select {
	case <-sent:
	case <-time.After(time.Minute):
		t.Fatalf("%q was not sent", payload)
	}
	testenv.Eventually(t, "the frame to commit", func() bool {
		return pgtest.Query[bool](t, admin, `select exists (select from fanfare.channel_frames where payload = $1)`, []byte(payload))
	})
}

// A frame with an idempotency key is retried and gets its position. A frame without a key
// fails with ErrOutcomeUnknown. Neither is stored twice.
func TestPublish_ConnectionLostAfterCommit(t *testing.T) {
	t.Parallel()
	s, proxy, url := startBehindProxy(t)
	admin := pgtest.Dial(t, url)
	for round := range 5 {
		scope := fmt.Sprint("s", round)
		payload := "with a key in " + scope
		var unkeyedPublish, keyedPublish, queuedPublish *pendingPublish
		publishAndHoldResponse(t, proxy, admin, payload, func() {
			keyedPublish = submit(t.Context(), s, withIdempotencyKey(publication(scope, payload), "k"))
			unkeyedPublish = submit(t.Context(), s, publication(scope+" plain", "plain"))
		})
		queuedPublish = submit(t.Context(), s, publication(scope, "queued"))
		proxy.Reset()
		proxy.Restore()
		keyedOutcome := keyedPublish.requireSuccess(t)
		require.EqualValues(t, 1, keyedOutcome.Position.Sequence)
		require.EqualValues(t, 2, queuedPublish.requireSuccess(t).Position.Sequence)
		// The unkeyed frame was either in the lost transaction or in a later one.
		_, err := unkeyedPublish.wait(t)
		if err != nil {
			require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
		}
		require.Equal(t, []string{payload, "queued"}, storedPayloads(t, admin, scope))
		require.LessOrEqual(t, len(storedPayloads(t, admin, scope+" plain")), 1)
	}
}

func TestPublish_TxTimeout(t *testing.T) {
	t.Parallel()
	s, proxy, url := startBehindProxy(t, func(c *committerConfig) { c.TxTimeout = 2 * time.Second })
	admin := pgtest.Dial(t, url)
	var unkeyedPublish *pendingPublish
	publishAndHoldResponse(t, proxy, admin, "response lost", func() { unkeyedPublish = submit(t.Context(), s, publication("s", "response lost")) })
	_, err := unkeyedPublish.wait(t)
	require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
	proxy.Restore()
	require.EqualValues(t, 2, publishEventually(t, s, publication("s", "next")).Position.Sequence)
}

// Canceling a publish during its commit yields an unknown outcome. A retry with the same
// idempotency key then reveals that the frame was stored.
func TestPublish_CancelDuringCommit(t *testing.T) {
	t.Parallel()
	s, proxy, url := startBehindProxy(t, func(c *committerConfig) { c.TxTimeout = time.Hour })
	admin := pgtest.Dial(t, url)
	ctx, cancel := context.WithCancel(t.Context())
	var p *pendingPublish
	publishAndHoldResponse(t, proxy, admin, "in a commit", func() { p = submit(ctx, s, withIdempotencyKey(publication("s", "in a commit"), "k")) })
	cancel()
	_, err := p.wait(t)
	require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
	proxy.Restore()
	o := mustPublish(t, s, withIdempotencyKey(publication("s", "in a commit"), "k"))
	require.True(t, o.Duplicate)
	require.EqualValues(t, 1, o.Position.Sequence)
}

// publishEventually retries until the store is available.
func publishEventually(t *testing.T, s *Store, p backlog.Publication) backlog.Outcome {
	t.Helper()
	var outcome backlog.Outcome
	testenv.Eventually(t, "publishing to recover", func() bool {
		var err error
		outcome, err = submit(t.Context(), s, p).wait(t)
		if err != nil {
			require.ErrorIs(t, err, backlog.ErrUnavailable)
		}
		return err == nil
	})
	return outcome
}

func TestPublish_ServerUnavailable(t *testing.T) {
	t.Parallel()
	for _, mode := range []string{"fast", "immediate"} { // PostgreSQL shutdown modes
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			server := pgtest.Start(t)
			url := migrateDefaultSchema(t, server.NewDatabase(t))
			s := startStore(t, url)
			mustPublish(t, s, publication("s", "0"))
			server.Stop(mode)
			testenv.Eventually(t, "ErrUnavailable", func() bool {
				_, err := submit(t.Context(), s, publication("s", "lost")).wait(t)
				require.Error(t, err)
				return errors.Is(err, backlog.ErrUnavailable)
			})
			for range 3 {
				_, err := submit(t.Context(), s, publication("s", "lost")).wait(t)
				require.ErrorIs(t, err, backlog.ErrUnavailable)
				_, err = s.PublishBatch(t.Context(), []backlog.Publication{publication("s", "lost")})
				require.ErrorIs(t, err, backlog.ErrUnavailable)
			}
			server.StartAgain()
			publishEventually(t, s, publication("s", "1"))
			require.Equal(t, []string{"0", "1"}, storedPayloads(t, pgtest.Dial(t, url), "s"))
		})
	}
}

// Publishing must override synchronous_commit=off, or a crash would lose acknowledged
// frames and reuse their sequence numbers.
func TestPublish_AcknowledgedFramesSurviveCrash(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "synchronous_commit=off", "wal_writer_delay=10s", "wal_writer_flush_after=1GB")
	url := migrateDefaultSchema(t, server.NewDatabase(t))
	s := startStore(t, url)
	mustPublish(t, s, publication("s", "0"))
	var lastAckedSequence atomic.Uint64
	publisherDone := make(chan error)
	go func() {
		publisherDone <- publishConcurrently(t.Context(), 1, 1_000_000, func(ctx context.Context, _, _ int) error {
			o, err := backlog.Publish(ctx, s, publication("s", "x"))
			if err == nil {
				lastAckedSequence.Store(o.Position.Sequence)
			}
			return err
		})
	}()
	testenv.Eventually(t, "50 acknowledged frames", func() bool { return lastAckedSequence.Load() > 50 })
	server.Stop("immediate")
	<-publisherDone //nolint:errcheck // expected to fail
	server.StartAgain()
	require.GreaterOrEqual(t, uint64(len(storedPayloads(t, pgtest.Dial(t, url), "s"))), lastAckedSequence.Load())
}

// The store must drop its connections to a read-only server, such as a demoted primary.
func TestPublish_ReadOnlyServer(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("s", "0"))
	database := pgx.Identifier{pgtest.Query[string](t, admin, `select current_database()`)}.Sanitize()
	pgtest.Exec(t, admin, `alter database `+database+` set default_transaction_read_only = on`)
	pgtest.Exec(t, admin, `select pg_terminate_backend(pid) from pg_stat_activity where pid <> pg_backend_pid() and datname = current_database()`)
	var err error
	testenv.Eventually(t, "the store to reach a read-only session", func() bool {
		_, err = submit(t.Context(), s, publication("s", "lost")).wait(t)
		return errors.Is(err, backlog.ErrUnavailable)
	})
	pgtest.Exec(t, admin, `alter database `+database+` set default_transaction_read_only = off`)
	publishEventually(t, s, publication("s", "1"))
}

// Cancellations must not affect other publishers or leave transactions open.
func TestPublish_ConcurrentCancellations(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	ctx, cancel := context.WithCancel(t.Context())
	canceledPublishersDone := make(chan error, 1)
	go func() {
		canceledPublishersDone <- publishConcurrently(ctx, 20, 1_000_000, func(ctx context.Context, caller, i int) error {
			ctx, cancel := context.WithTimeout(ctx, time.Duration(i%4)*time.Millisecond)
			defer cancel()
			_, err := backlog.Publish(ctx, s, publication("canceled", "x"))
			switch {
			case err == nil, errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled), errors.Is(err, backlog.ErrOutcomeUnknown):
				return ctx.Err() // stop after the first timeout
			}
			return err
		})
	}()
	err := publishConcurrently(t.Context(), 64, 50, func(ctx context.Context, caller, i int) error {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		_, err := backlog.Publish(ctx, s, publication(fmt.Sprint("s", caller), "x"))
		return err
	})
	assert.NoError(t, err)
	cancel()
	<-canceledPublishersDone //nolint:errcheck // expected to fail
	testenv.Eventually(t, "all sessions to be idle", func() bool {
		return pgtest.Query[int](t, admin, `select count(*) from pg_stat_activity
			where datname = current_database() and pid <> pg_backend_pid() and backend_type = 'client backend' and state <> 'idle'`) == 0
	})
	testenv.Eventually(t, "the queue to drain", func() bool { return queuedBytes(s) == 0 })
}

// After a migration changes the result type of a prepared statement, or a connection
// pooler discards the statement, its next execution fails. The store must retry instead of
// returning that error.
func TestPublish_StaleStatements(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := listen(t, s.Store, s.url)
	n := 0
	publish := func(stage string) {
		t.Helper()
		n++
		mustPublish(t, s.Store, publication("s", fmt.Sprint(n)))
		mustPublish(t, s.Store, ephemeral(publication("s", fmt.Sprint(n))))
		require.NoError(t, publishBatch(t.Context(), s.Store, "x", "t", "u"), stage)
		require.NoError(t, closeStream(t.Context(), s.Store, "t"), stage)
		readAnnouncements(t, conn, 5) // 2 single frames, 2 batched frames and 1 close
	}
	publish("first use")
	publish("cached statements")
	changeResultType := func(from, to string) {
		t.Helper()
		execute(t, s.url, `do $do$
			declare
			  v_function regprocedure := (select p.oid from pg_proc p where p.proname = '_publish_one' and p.prosecdef);
			  v_definition text := pg_get_functiondef(v_function);
			begin
			  execute 'drop function ' || v_function;
			  execute replace(v_definition, 'OUT status `+from+`', 'OUT status `+to+`');
			end $do$`)
	}
	changeResultType("smallint", "integer")
	publish("after a migration")
	changeResultType("integer", "smallint")
	publish("after a second migration")
	for _, conn := range s.publishPool.conns.AcquireAllIdle(t.Context()) {
		_, err := conn.Conn().PgConn().Exec(t.Context(), "deallocate all").ReadAll()
		assert.NoError(t, err)
		conn.Release()
	}
	publish("after DEALLOCATE")
	publish("prepared again")
	var want []string
	for i := range n {
		want = append(want, fmt.Sprint(i+1))
	}
	require.Equal(t, want, storedPayloads(t, pgtest.Dial(t, s.url), "s"))
}

// Every kind of write reports ErrDiskFull while reads keep working. Triggers simulate
// the server's error.
func TestStore_DiskFull(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	stream := backlog.StreamName{Channel: "full"}
	first := mustPublish(t, s.Store, backlog.Publication{Stream: stream})
	execute(t, s.url, `
		create function full_disk() returns trigger language plpgsql as $$
		begin
		  raise exception using errcode = '53100', message = 'could not extend file "base/1/2": No space left on device';
		end $$;
		create trigger full_disk before insert on fanfare.channel_frames execute function full_disk();
		create trigger full_disk before insert or update on fanfare.policies execute function full_disk();
		create trigger full_disk before update on fanfare.streams execute function full_disk()`)
	_, publishErr := backlog.Publish(t.Context(), s, backlog.Publication{Stream: stream})
	_, keyedErr := backlog.Publish(t.Context(), s, backlog.Publication{Stream: stream, IdempotencyKey: "k"})
	_, batchErr := s.PublishBatch(t.Context(), []backlog.Publication{{Stream: stream}, {Stream: stream}})
	_, closeErr := s.CloseStream(t.Context(), stream, nil)
	policyErr := s.SetPolicy(t.Context(), backlog.Policy{Channel: "full", Backlog: new(uint64(1))})
	for label, err := range map[string]error{
		"publish": publishErr, "publish with a key": keyedErr, "batch": batchErr, "close": closeErr, "policy": policyErr,
	} {
		require.ErrorIs(t, err, backlog.ErrDiskFull, label)
		require.NotErrorIs(t, err, backlog.ErrUnavailable, label)
	}
	page, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: stream, MaxFrames: 10, MaxBytes: 1000})
	require.NoError(t, err)
	require.Len(t, page.Frames, 1)
	require.Equal(t, first.Position, page.State.Head)
	require.False(t, page.State.Closed)
	require.NoError(t, s.Ping(t.Context()))

	execute(t, s.url, `drop function full_disk() cascade`)
	o := mustPublish(t, s.Store, backlog.Publication{Stream: stream, IdempotencyKey: "k"})
	require.EqualValues(t, 2, o.Position.Sequence)
	require.False(t, o.Duplicate)
	assert.NoError(t, s.SetPolicy(t.Context(), backlog.Policy{Channel: "full", Backlog: new(uint64(1))}))
}

// When the notification queue is full, a transaction that used NOTIFY fails at COMMIT
// with SQLSTATE 54000 (program_limit_exceeded). Callers must be able to distinguish that
// error from an outage.
func TestPublish_NotificationQueueFull(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	admin := pgtest.Dial(t, server.URL("postgres"))
	fillQueue := simulateFullQueue
	if pgtest.Query[int](t, admin, `select current_setting('server_version_num')::int`) >= 170000 {
		pgtest.Exec(t, admin, `alter system set max_notify_queue_pages = 64`) // the minimum
		server.Restart("fast")
		fillQueue = fillNotificationQueue
	}
	url := migrateDefaultSchema(t, server.NewDatabase(t))
	s, app := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("s", "0"))

	drainQueue := fillQueue(t, url)
	for _, p := range []backlog.Publication{publication("s", "lost"), withIdempotencyKey(publication("s", "lost"), "k"), publication("new", "lost")} {
		_, err := submit(t.Context(), s, p).wait(t)
		require.ErrorIs(t, err, backlog.ErrNotificationQueueFull)
	}
	_, err := s.PublishBatch(t.Context(), []backlog.Publication{publication("s", "lost"), publication("t", "lost")})
	require.ErrorIs(t, err, backlog.ErrNotificationQueueFull)
	var pgErr *pgconn.PgError
	_, err = app.Exec(t.Context(), `select fanfare.publish('c', 's', 'lost')`)
	require.ErrorAs(t, err, &pgErr)
	require.Equal(t, codeProgramLimit, pgErr.Code)
	drainQueue()

	o := mustPublish(t, s, withIdempotencyKey(publication("s", "1"), "k"))
	require.False(t, o.Duplicate)
	require.EqualValues(t, 2, o.Position.Sequence)
	require.Equal(t, []string{"0", "1"}, storedPayloads(t, app, "s"))
	require.Equal(t, 1, pgtest.Query[int](t, app, `select count(*) from fanfare.streams`))
}

// fillNotificationQueue fills the notification queue, and checks that Diagnose reports
// the rising usage. It leaves a listening session idle in a transaction, which keeps
// PostgreSQL from removing notifications. drainQueue terminates that session.
func fillNotificationQueue(t *testing.T, url string) (drainQueue func()) {
	idleListener, notifier := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, idleListener, `listen flood`)
	pgtest.Exec(t, idleListener, `begin; select 1`)
	diagnoseConfig := DiagnoseConfig{Store: Config{URL: url}}
	pgtest.Exec(t, notifier, `select pg_notify('flood', g || repeat('x', 7900)) from generate_series(1, 20) g`)
	requireFinding(t, diagnoseConfig, "notification-queue", VerdictWarn, "% full")
	var pgErr *pgconn.PgError
	// Fill the queue with large payloads first, then fill its last page with small
	// payloads.
	for _, bytes := range []int{7900, 1} {
		var err error
		for err == nil {
			_, err = notifier.Exec(t.Context(), `select pg_notify('flood', g || repeat('x', $1)) from generate_series(1, 20) g`, bytes)
		}
		require.ErrorAs(t, err, &pgErr)
		require.Equal(t, codeProgramLimit, pgErr.Code)
	}
	requireFinding(t, diagnoseConfig, "notification-queue", VerdictFail, "100.0% full")
	return func() {
		pgtest.Exec(t, notifier, `select pg_terminate_backend($1)`, idleListener.PgConn().PID())
		// Querying the usage also makes PostgreSQL clean up the queue. In production, the
		// ping on Fanfare's LISTEN connection has the same effect.
		testenv.Eventually(t, "the queue to drain", func() bool {
			return pgtest.Query[float64](t, notifier, `select pg_notification_queue_usage()`) == 0
		})
	}
}

// simulateFullQueue makes COMMIT fail with SQLSTATE 54000. Before PostgreSQL 17 the real
// queue has a fixed size of 8 GiB, too large for a test.
func simulateFullQueue(t *testing.T, url string) (drainQueue func()) {
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `
		create function queue_full() returns trigger language plpgsql as $$
		begin raise 'too many notifications in the NOTIFY queue' using errcode = 'program_limit_exceeded'; end $$;
		create constraint trigger queue_full after insert on fanfare.channel_frames
			deferrable initially deferred for each row execute function queue_full()`)
	return func() { pgtest.Exec(t, conn, `drop trigger queue_full on fanfare.channel_frames`) }
}
