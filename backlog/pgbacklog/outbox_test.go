package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// outboxFixture has a sequencer, which moves frames from the outbox table into streams. The
// sequencer works in rounds of one transaction each, and the test starts each round manually.
type outboxFixture struct {
	*testStore
	t         *testing.T
	conn      *pgx.Conn
	sequencer sequencer
}

func newOutboxFixture(t *testing.T, url string) *outboxFixture {
	s := openStoreOn(t, Config{URL: url})
	return &outboxFixture{testStore: s, t: t, conn: pgtest.Dial(t, url), sequencer: sequencer{
		store: s.Store, cfg: SequencerConfig{Wake: make(chan struct{}), PollInterval: time.Hour}, rescanAt: time.Now().Add(time.Hour),
	}}
}

// runRound runs one sequencer round and returns the resulting state. It retries after a lock
// timeout, because other tests compete for PostgreSQL's server-wide NOTIFY lock.
func (fx *outboxFixture) runRound() (state string) {
	fx.t.Helper()
	var err error
	testenv.Eventually(fx.t, "a round without a lock timeout", func() bool {
		state, err = fx.sequencer.round(fx.t.Context())
		return !hasCode(err, codeLockNotAvailable)
	})
	require.NoError(fx.t, err)
	return state
}

func (fx *outboxFixture) runUntil(state string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, "sequencer state "+state, func() bool { return fx.runRound() == state })
}

// runUntilStored runs rounds until a stream has len(want) frames, and then checks that
// their payloads equal want.
func (fx *outboxFixture) runUntilStored(scope string, want ...string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, "frames in "+scope, func() bool {
		fx.runRound()
		return len(storedPayloads(fx.t, fx.conn, scope)) >= len(want)
	})
	require.Equal(fx.t, want, storedPayloads(fx.t, fx.conn, scope))
}

// begin opens a transaction on a new connection and takes its snapshot.
func (fx *outboxFixture) begin(isolation string) *pgx.Conn {
	conn := pgtest.Dial(fx.t, fx.url)
	pgtest.Exec(fx.t, conn, "begin isolation level "+isolation+"; select 1")
	return conn
}

func (fx *outboxFixture) send(conn *pgx.Conn, scope string, payloads ...string) {
	fx.t.Helper()
	pgtest.Exec(fx.t, conn, "select fanfare.send('c', $1, p) from unnest($2::text[]) p", scope, payloads)
}

// sendTriggersNotify commits a fanfare.send call and reports whether the call issued a NOTIFY.
func (fx *outboxFixture) sendTriggersNotify() bool {
	conn := pgtest.Dial(fx.t, fx.url)
	channel := pgtest.Listen(fx.t, conn, "_send")
	fx.send(conn, "wake", "x")
	return notifiedBeforeMarker(fx.t, conn, channel)
}

// notifiedBeforeMarker reports whether conn, which listens on the channel, has a notification.
func notifiedBeforeMarker(t *testing.T, conn *pgx.Conn, notifyChannel string) bool {
	pgtest.Exec(t, conn, "notify "+notifyChannel+", 'marker'")
	n, err := conn.WaitForNotification(t.Context())
	require.NoError(t, err)
	return n.Payload != "marker"
}

func (fx *outboxFixture) stats() backlog.OutboxStats {
	stats, err := fx.OutboxStats(fx.t.Context())
	require.NoError(fx.t, err)
	return stats
}

func numberedPayloads(n int) (payloads []string) {
	for i := range n {
		payloads = append(payloads, strconv.Itoa(i))
	}
	return payloads
}

func TestSend_ArgumentsAndPrivileges(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	app := dialAsApp(t, fx.testStore)
	_, err := app.Exec(t.Context(), "select fanfare.send('c', '', '')")
	requireCode(t, err, codeInsufficientPrivilege)
	fx.execute(t, fmt.Sprintf(`revoke all on all functions in schema fanfare from %[1]s;
		grant execute on function fanfare.send, fanfare.send_json, fanfare.send_bytes to %[1]s`, app.Config().User))
	fx.runUntil(sequencerIdle)

	for _, args := range []string{
		`'', '', ''`, `'c', null, ''`, `'c', '', null`, `repeat('c', 256), '', ''`, `'c', E'\t', ''`, `'c', '', '', chr(133)`,
		`'c', '', '', '', 'fanfare.x'`, `'c', '', repeat('x', 1048577)`, `'c', '', '', headers => '{"a": 1}'`,
	} {
		_, err := app.Exec(t.Context(), "select fanfare.send("+args+")")
		requireCode(t, err, "22023") // invalid_parameter_value
	}
	pgtest.Exec(t, app, `select fanfare.send('c', 'é', 'C:\new', 'text/plain', 'e', '{"a": "b"}'),
		fanfare.send_json('c', 'é', '[1,2]', headers => '{}'), fanfare.send_bytes('c', 'é', '\x41')`)
	require.EqualValues(t, 3, fx.stats().Pending)
	require.Positive(t, fx.stats().Lag)
	fx.runUntilStored("é", `C:\new`, "[1, 2]", "A")
	require.Equal(t, []string{`text/plain|e|{"a": "b"}`, "application/json|", "|"}, pgtest.Query[[]string](t, fx.conn,
		"select array_agg(concat_ws('|', content_type, event_type, headers) order by sequence) from fanfare.channel_frames"))
	require.Zero(t, fx.stats())
}

func TestPendingFrames_ListsOnlyOwnSends(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	app := dialAsApp(t, fx.testStore)
	fx.execute(t, "grant execute on function fanfare.send, fanfare.send_change, fanfare.pending_frames to "+app.Config().User+`;
		create trigger send after insert on orders for each row execute function fanfare.send_row('orders', 'id', 'state');
		select fanfare.set_policy('c', feed_backlog => 10)`)
	pending := func() []string {
		return pgtest.Query[[]string](t, app, `select array(select concat_ws('|', channel, scope, convert_from(payload, 'UTF8'),
			content_type, event_type, headers, seal) from fanfare.pending_frames())`)
	}
	fx.send(app, "other", "committed")
	fx.send(fx.begin("read committed"), "open", "uncommitted")
	require.Empty(t, pending())

	pgtest.Exec(t, app, `begin;
		savepoint released; select fanfare.send('c', 's', '1', 'text/plain', 'e', '{"a": "b"}'); release released;
		savepoint undone; select fanfare.send('c', 's', 'undone'); rollback to undone;
		insert into orders values (7, 'paid');
		select fanfare.send('c', 's', '2', seal => true)`)
	want := []string{
		`c|s|1|text/plain|e|{"a": "b"}|f`,
		`orders|7|{"op": "insert", "table": "orders", "old": null, "new": {"state": "paid"}}|application/json||{}|f`,
		"c|s|2|||{}|t",
	}
	require.Equal(t, want, pending())

	// A row from a restored dump may have the ID of a current transaction.
	fx.execute(t, `insert into fanfare.outbox (xid, created, by_pointer, channel, scope, content_type, event_type, payload)
		values ($1::text::xid8, now() - interval '1 hour', false, 'c', 'restored', '', '', '')`,
		pgtest.Query[string](t, app, "select pg_current_xact_id()::text"))
	require.Equal(t, want, pending())

	// The seal publishes the committed frame, and queues a copy of it for the feed.
	pgtest.Exec(t, app, "select fanfare.seal_stream('c', 'other')")
	require.Equal(t, want, pending())

	pgtest.Exec(t, app, "rollback")
	require.Empty(t, pending())
}

func TestSend_NotifiesOnlyAnIdleSequencer(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	require.False(t, fx.sendTriggersNotify(), "send must not notify before any sequencer has run")
	fx.runUntil(sequencerIdle)
	require.True(t, fx.sendTriggersNotify())
	require.True(t, fx.sendTriggersNotify())
	require.Equal(t, sequencerBusy, fx.runRound())
	require.False(t, fx.sendTriggersNotify())

	nonNotifyingTx := fx.begin("read committed")
	fx.send(nonNotifyingTx, "a", "1")
	fx.runUntil(sequencerWaiting)
	for range 3 {
		require.Equal(t, sequencerWaiting, fx.runRound(), "the sequencer must keep polling, because the open transaction will commit without notifying")
	}
	pgtest.Exec(t, nonNotifyingTx, "commit")
	fx.runUntil(sequencerIdle)
	require.Zero(t, fx.stats())
	require.Equal(t, time.Hour, fx.sequencer.delayAfter(fx.runRound()), "an idle sequencer runs one round per poll interval")

	fx.sequencer.cfg.PollInterval = time.Millisecond
	fx.runRound()
	testenv.Eventually(t, "the sequencer's request for notifications to expire", func() bool {
		return !pgtest.Query[bool](t, fx.conn, "select last_value > extract(epoch from now()) from fanfare.outbox_notify_until")
	})
	require.False(t, fx.sendTriggersNotify())
}

// The sequencer becomes idle after a sender has found no request for notifications, but before
// the sender takes the sender lock.
func TestSend_NotifiesSequencerThatJustBecameIdle(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	// Pause the sender between the two steps, until the test releases advisory lock 1.
	pgtest.Exec(t, fx.conn, `select pg_advisory_lock(1);
		create or replace function fanfare._sender_lock() returns bigint language plpgsql as $$ begin
		  if current_query() like '%paused%' then perform pg_advisory_xact_lock(1); end if;
		  return 2;
		end $$`)
	sender := pgtest.Dial(t, fx.url)
	pid := sender.PgConn().PID()
	channel := pgtest.Listen(t, fx.conn, "_send")
	done := runConcurrently(1, func(int) error {
		_, err := sender.Exec(t.Context(), "select fanfare.send('c', 'a', 'paused')")
		return err
	})
	testenv.Eventually(t, "the sender to pause", func() bool { return pgtest.Query[bool](t, fx.conn, "select pg_blocking_pids($1) <> '{}'", pid) })
	fx.runUntil(sequencerIdle)
	pgtest.Exec(t, fx.conn, "select pg_advisory_unlock(1)")
	require.NoError(t, <-done)
	require.True(t, notifiedBeforeMarker(t, fx.conn, channel))
}

// A full notification queue fails every transaction that has used NOTIFY. The queue holds 8 GB
// on PostgreSQL 15, so the test replaces the function that reports its usage.
func TestSend_SkipsNotifyWhileQueueIsFilling(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.runUntil(sequencerIdle)
	pgtest.Exec(t, fx.conn, `alter function pg_notification_queue_usage rename to original_queue_usage;
		create function pg_catalog.pg_notification_queue_usage() returns float8 return 0.9`)
	channel := pgtest.Listen(t, fx.conn, "_tasks")
	require.False(t, fx.sendTriggersNotify())
	fx.runUntilStored("wake", "x")
	pgtest.Exec(t, fx.conn, "select fanfare.enqueue('c', 'g', '')")
	require.False(t, notifiedBeforeMarker(t, fx.conn, channel))
}

// The standby receives the schema through the WAL, and is promoted before its next restartpoint.
func TestSend_AfterPromotion(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	standby := primary.Standby()
	url := migrateDefaultSchema(t, primary.URL("postgres"))
	execute(t, url, "create table t (id int);"+sendRowTrigger("c, id")+"insert into t values (1)")
	testenv.Eventually(t, "the standby to replay the table", func() bool {
		return query[bool](t, standby.URL("postgres"), "select to_regclass('t') is not null")
	})
	execute(t, standby.URL("postgres"), "select pg_promote()")

	fx := newOutboxFixture(t, standby.URL("postgres"))
	pgtest.Exec(t, fx.conn, "insert into t values (2); select fanfare.send('c', 'a', 'sent'), fanfare.enqueue('c', 'g', '')")
	fx.runUntilStored("a", "sent")
	require.Len(t, storedPayloads(t, fx.conn, "1"), 1)
	require.Len(t, storedPayloads(t, fx.conn, "2"), 1)
}

func TestSequencer_IdleRoundsWriteNothing(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.runUntil(sequencerIdle)
	conn := fx.begin("read committed")
	pgtest.Exec(t, conn, "select fanfare._sequence($1, $2, 0)", fx.sequencer.cursor, notifyRequestIntervals*time.Hour.Milliseconds())
	require.True(t, pgtest.Query[bool](t, conn, "select pg_current_xact_id_if_assigned() is null"))
}

func TestSend_PreparedTransactions(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, migrateDefaultSchema(t, pgtest.Start(t, "max_prepared_transactions=2").URL("postgres")))
	fx.runUntil(sequencerIdle)
	conns := []*pgx.Conn{fx.begin("serializable"), fx.begin("serializable")}
	if pgtest.AllowsNonstandardStrings(t, conns[1]) {
		pgtest.Exec(t, conns[1], "set standard_conforming_strings = off")
	}
	for i := range 4 {
		pgtest.Exec(t, conns[i%2], "set constraints all "+[]string{"immediate", "deferred"}[i/2])
		fx.send(conns[i%2], "a", strconv.Itoa(i))
	}
	pgtest.Exec(t, conns[0], "PREPARE TRANSACTION 'first'")
	pgtest.Exec(t, conns[1], "prepare transaction 'second'")
	require.True(t, fx.sendTriggersNotify(), "a transaction that is not prepared must still notify")
	fx.runUntil(sequencerIdle)
	pgtest.Exec(t, fx.conn, "commit prepared 'second'")
	fx.runUntilStored("a", "1", "3")
	pgtest.Exec(t, fx.conn, "commit prepared 'first'")
	fx.runUntilStored("a", "1", "3", "0", "2")
}

func TestSequencer_LateCommits(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	for _, isolation := range []string{"read committed", "repeatable read", "serializable"} {
		lateTx, rolledBackTx, oldSnapshotTx := fx.begin(isolation), fx.begin(isolation), fx.begin(isolation)
		pgtest.Exec(t, lateTx, "savepoint s")
		fx.send(lateTx, isolation, "late")
		fx.send(rolledBackTx, isolation, "rolled back")
		fx.send(fx.conn, isolation, "first")
		fx.runUntilStored(isolation, "first")
		fx.send(oldSnapshotTx, isolation, "old snapshot")
		fx.send(lateTx, isolation, "late again")
		fx.runRound()
		pgtest.Exec(t, oldSnapshotTx, "commit")
		fx.runUntilStored(isolation, "first", "old snapshot")
		pgtest.Exec(t, rolledBackTx, "rollback")
		pgtest.Exec(t, lateTx, "commit")
		fx.send(fx.conn, isolation, "last")
		fx.runUntilStored(isolation, "first", "old snapshot", "late", "late again", "last")
	}
}

func TestSequencer_SkipsLockedStreams(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	mustPublish(t, fx.Store, publication("existing", "old"))
	locker, creator, lateTx := pgtest.Dial(t, fx.url), pgtest.Dial(t, fx.url), fx.begin("read committed")
	lockStreams(t, locker, "existing")
	lockStreams(t, creator, "new")
	fx.send(lateTx, "existing", "late")
	fx.send(fx.conn, "existing", numberedPayloads(600)...)
	fx.send(fx.conn, "new", "1")
	fx.send(fx.conn, "free", "1")
	fx.runUntilStored("free", "1")
	pgtest.Exec(t, lateTx, "commit")
	fx.runUntil(sequencerWaiting)
	require.Equal(t, sequencerWaiting, fx.runRound())

	pgtest.Exec(t, creator, "rollback")
	fx.send(fx.conn, "new", "2")
	fx.runUntilStored("new", "1", "2")
	pgtest.Exec(t, locker, "commit")
	// "external" is the frame that lockStreams published to take the lock.
	fx.runUntilStored("existing", append([]string{"old", "external", "late"}, numberedPayloads(600)...)...)
	fx.runUntil(sequencerIdle)
}

// Each session queues for the stream's lock before the other one commits, so the lock is never
// free.
func TestSequencer_JoinsLockQueueOfContendedStream(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	mustPublish(t, fx.Store, publication("a", "first"))
	holder, waiter := pgtest.Dial(t, fx.url), pgtest.Dial(t, fx.url)
	lockStreams(t, holder, "a")
	fx.send(fx.conn, "a", "sent")
	ctx, cancel := context.WithCancel(t.Context())
	stopped := runConcurrently(1, func(int) error { return fx.RunSequencer(ctx, SequencerConfig{}) })
	defer func() { cancel(); require.NoError(t, <-stopped) }()

	waitsFor := func(condition string, args ...any) bool {
		return pgtest.Query[bool](t, fx.conn, `select exists (select from pg_stat_activity
			where datname = current_database() and pg_blocking_pids(pid) <> '{}' and `+condition+")", args...)
	}
	testenv.Eventually(t, "the sent frame", func() bool {
		testenv.Eventually(t, "a flush to wait for the lock", func() bool { return waitsFor("query like '%_flush_stream%'") || fx.stats().Pending == 0 })
		pid := waiter.PgConn().PID()
		locked := runConcurrently(1, func(int) error {
			_, err := waiter.Exec(t.Context(), "begin; select fanfare.publish('c', 'a', 'external')")
			return err
		})
		testenv.Eventually(t, "the next session to wait for the lock", func() bool { return waitsFor("pid = $1", pid) })
		pgtest.Exec(t, holder, "commit")
		require.NoError(t, <-locked)
		holder, waiter = waiter, holder
		return slices.Contains(storedPayloads(t, fx.conn, "a"), "sent")
	})
}

// A lock on an outbox row stands in for a flush that takes long.
func TestSeal_FlushDoesNotDelayOtherStreams(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	sent := numberedPayloads(100) // more than a group commit publishes itself
	fx.send(fx.conn, "a", sent...)
	blocker := fx.begin("read committed")
	pgtest.Exec(t, blocker, "select from fanfare.outbox for update")
	last := publication("a", "last")
	last.Seal = true
	sealed := submit(t.Context(), fx.Store, last)
	mustPublish(t, fx.Store, publication("other", "x"))
	require.True(t, sealed.isPending())
	pgtest.Exec(t, blocker, "commit")
	sealed.requireSuccess(t)
	require.Equal(t, append(sent, "last"), storedPayloads(t, fx.conn, "a"))
}

// A bulk send is split into rounds so that other publishers can run in between. Its frames
// exceed the backlog limit, but are kept for the configured grace period.
func TestSequencer_BulkSend(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, "update fanfare.settings set grace_rows = 1, grace = '1 hour'; select fanfare.set_policy('c', backlog => 1)")
	mustPublish(t, fx.Store, publication("a", "first"))
	fx.send(fx.conn, "a", numberedPayloads(1100)...)
	require.Equal(t, sequencerMoreRows, fx.runRound())
	// A round moves 512 frames, which follow "first" as sequences 2 to 513.
	require.Equal(t, 513, pgtest.Query[int](t, fx.conn, "select head from fanfare.streams"))
	fx.runUntil(sequencerIdle)
	require.Equal(t, 1100, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.channel_frames where sequence > 1"))

	// A round also stops once it has moved 1 MiB.
	largePayload := strings.Repeat("x", 600<<10)
	fx.send(fx.conn, "a", largePayload, largePayload, largePayload)
	require.Equal(t, sequencerMoreRows, fx.runRound())
	require.EqualValues(t, 1, fx.stats().Pending)
	fx.runRound()
	require.Zero(t, fx.stats())
}

func TestSequencer_GroupsRowsByStreamWhenBehind(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	locker := pgtest.Dial(t, fx.url)
	lockStreams(t, locker, "60")
	// Send 10 frames to each of 150 streams, in round-robin order.
	fx.execute(t, "select fanfare.send('c', (i % 150)::text, (i / 150)::text) from generate_series(0, 1499) i")

	// The first 512 frames are all those of streams 0 to 50, and two of stream 51.
	require.Equal(t, sequencerMoreRows, fx.runRound())
	require.Equal(t, numberedPayloads(10), storedPayloads(t, fx.conn, "50"))
	require.Equal(t, numberedPayloads(2), storedPayloads(t, fx.conn, "51"))

	fx.runUntil(sequencerWaiting)
	require.EqualValues(t, 10, fx.stats().Pending, "only the locked stream's frames remain")
	pgtest.Exec(t, locker, "rollback")
	fx.runUntil(sequencerIdle)
	for stream := range 150 {
		require.Equal(t, numberedPayloads(10), storedPayloads(t, fx.conn, strconv.Itoa(stream)), "stream %d", stream)
	}
}

// The stream's lock may be free by the time that the batch is published, so the rows of a stream
// whose earlier rows were skipped must not be in it.
func TestSequencer_LookAheadSkipsLockedStreams(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.send(fx.conn, "locked", "skipped", "later")
	fx.execute(t, "select fanfare.send('c', (i % 150)::text, '') from generate_series(1, 1500) i")
	pgtest.Exec(t, fx.conn, "set search_path = fanfare")
	scopes := pgtest.Query[[]string](t, fx.conn, `
		select array_agg(distinct o.scope)
		  from (select min(id) from outbox) skipped(id),
		       _scan_outbox(skipped.id + 1, pg_current_snapshot(), jsonb_build_object(E'c\tlocked', skipped.id)) s, outbox o
		 where o.id = any (s.ids) and s.first_postponed is not null`)
	require.NotEmpty(t, scopes)
	require.NotContains(t, scopes, "locked")
}

// sendBulk commits enough rows to keep the sequencer behind for the given number of rounds.
func (fx *outboxFixture) sendBulk(rounds int) {
	fx.execute(fx.t, "select fanfare.send('c', 'bulk', i::text) from generate_series(0, $1::int) i", 512*rounds)
}

func TestSequencer_SmallSendsOvertakeBulk(t *testing.T) {
	t.Parallel()
	const bulkSQL = "select fanfare.send('c', 'bulk', '') from generate_series(1, 1100)"
	for name, tt := range map[string]struct {
		before []string // transactions that precede the quiet one
		rescan bool
	}{
		"one stream":       {before: []string{bulkSQL}},
		"rescan":           {before: []string{bulkSQL}, rescan: true},
		"many streams":     {before: []string{"select fanfare.send('c', i::text, '') from generate_series(1, 1100) i"}},
		"few large frames": {before: []string{"select fanfare.send('c', 'bulk', repeat('x', 600000)) from generate_series(1, 5)"}},
		"many small transactions": {before: slices.Repeat([]string{
			"select fanfare.send('c', random()::text, '') from generate_series(1, 64)"}, 30)},
		"other overtaking frames are large": {before: []string{bulkSQL,
			"select fanfare.send('c', '1', repeat('x', 1048576))", "select fanfare.send('c', '2', repeat('x', 1048576))"}},
		"another overtaking frame is rejected": {before: []string{
			"alter table fanfare.channel_frames add check (payload <> 'poison')", bulkSQL, "select fanfare.send('c', '1', 'poison')"}},
		"a feed is rejected": {before: []string{
			"alter table fanfare.channel_frames add check (headers is null); select fanfare.set_policy('f', feed_backlog => 9)",
			bulkSQL, "select fanfare.publish('f', '', '')"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, newMigratedDatabase(t))
			fx.runRound()
			for _, sql := range tt.before {
				fx.execute(t, sql)
			}
			fx.send(fx.conn, "quiet", "1", "2")
			if tt.rescan {
				fx.sequencer.cursor = ""
			}
			require.Equal(t, sequencerMoreRows, fx.runRound())
			require.Equal(t, []string{"1", "2"}, storedPayloads(t, fx.conn, "quiet"))
		})
	}
}

// The sequencer writes the quiet channel's copy in the same transaction as the bulk's copies.
func TestSequencer_QuietFeedOvertakesBulk(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, "select fanfare.set_policy(c, feed_backlog => 9) from unnest('{c,quiet}'::text[]) c")
	fx.sendBulk(3)
	fx.execute(t, "select fanfare.send('quiet', '', 'x')")
	fx.runRound()
	fx.runRound()
	require.Equal(t, 1, pgtest.Query[int](t, fx.conn, "select head from fanfare.streams where channel = 'fanfare.feed' and scope = 'quiet'"))
}

func TestSequencer_BusyStreamOvertakesBulk(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, "select fanfare.set_policy('fed', feed_backlog => 100)")
	fx.sendBulk(4)
	fx.runRound()
	for _, payload := range numberedPayloads(65) {
		fx.send(fx.conn, "a", payload)
		pgtest.Exec(t, fx.conn, "select fanfare.publish('fed', $1, '')", payload)
	}
	require.Equal(t, sequencerMoreRows, fx.runRound())
	require.Equal(t, numberedPayloads(65), storedPayloads(t, fx.conn, "a"))
	require.Equal(t, 65, pgtest.Query[int](t, fx.conn, "select coalesce(sum(head), 0) from fanfare.streams where channel = 'fanfare.feed'"))
}

// The bulk's own streams get single sends too, which makes them candidates for overtaking.
func TestSequencer_BulkStreamsOvertakeLast(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, "select fanfare.send('c', (i % 20)::text, '') from generate_series(1, 20000) i")
	fx.runRound()
	for scope, payloads := range map[string][]string{"large": {strings.Repeat("x", 200_000)}, "many": numberedPayloads(40)} {
		for stream := range 20 {
			fx.send(fx.conn, strconv.Itoa(stream), "single")
		}
		fx.send(fx.conn, scope, payloads...)
		require.Equal(t, sequencerMoreRows, fx.runRound())
		require.Len(t, storedPayloads(t, fx.conn, scope), len(payloads), scope)
	}
}

// A bulk's streams overtake when they get a small send. Finding a rejected row takes up to ten
// attempts, so one round must not search for all of the rejected rows of those streams.
func TestSequencer_OvertakingLeavesRejectedBulkToLaterRounds(t *testing.T) {
	t.Parallel()
	for name, rejectEvery := range map[string]int{"some rows": 11, "all rows": 1} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, newMigratedDatabase(t))
			// A sequence is not rolled back, so it can count the attempts that fail.
			fx.execute(t, `create sequence public.failures;
				alter table fanfare.channel_frames add check (case payload when 'poison' then nextval('public.failures') < 0 end)`)
			fx.runRound()
			fx.execute(t, `select fanfare.send('c', (i % 20)::text, case i % $1 when 0 then 'poison' else i::text end)
				from generate_series(1, 4000) i`, rejectEvery)
			for stream := range 8 {
				fx.send(fx.conn, strconv.Itoa(stream), "small")
			}
			fx.send(fx.conn, "quiet", "1", "2")
			pending := pgtest.Query[[]string](t, fx.conn,
				"select array(select convert_from(payload, 'UTF8') from fanfare.outbox where scope = '1' and payload <> 'poison' order by id)")

			require.Equal(t, sequencerMoreRows, fx.runRound())
			require.Equal(t, []string{"1", "2"}, storedPayloads(t, fx.conn, "quiet"))
			require.LessOrEqual(t, pgtest.Query[int](t, fx.conn, "select last_value from public.failures"), 2*10,
				"one search in the batch, and one among the overtaking rows")

			fx.execute(t, "delete from fanfare.outbox where payload = 'poison'")
			fx.runUntil(sequencerIdle)
			require.Equal(t, pending, storedPayloads(t, fx.conn, "1"))
		})
	}
}

func TestSequencer_OvertakingKeepsStreamOrder(t *testing.T) {
	t.Parallel()
	for name, scenario := range map[string]func(*testing.T, *outboxFixture) (want []string){
		"stream has many rows": func(_ *testing.T, fx *outboxFixture) []string {
			fx.sendBulk(2)
			fx.send(fx.conn, "a", numberedPayloads(100)...)
			fx.send(fx.conn, "a", "100")
			return numberedPayloads(101)
		},
		"earlier row of a large transaction": func(t *testing.T, fx *outboxFixture) []string {
			fx.execute(t, "select fanfare.send('c', case i when 2000 then 'a' else 'bulk' end, '0') from generate_series(1, 2000) i")
			fx.send(fx.conn, "a", "1")
			return numberedPayloads(2)
		},
		"late commit behind the cursor": func(t *testing.T, fx *outboxFixture) []string {
			late := fx.begin("read committed")
			pgtest.Exec(t, late, "select fanfare.send('c', case i when 700 then 'a' else 'bulk' end, '0') from generate_series(1, 700) i")
			fx.sendBulk(3)
			fx.runRound()
			pgtest.Exec(t, late, "commit")
			fx.send(fx.conn, "a", "1")
			return numberedPayloads(2)
		},
		"skipped row behind the cursor": func(t *testing.T, fx *outboxFixture) []string {
			locker := pgtest.Dial(t, fx.url)
			lockStreams(t, locker, "a")
			fx.send(fx.conn, "a", "0")
			fx.sendBulk(3)
			fx.runRound()
			fx.send(fx.conn, "a", "1")
			// The lock is released after the round has found it held.
			fx.execute(t, `create or replace function fanfare._first_locked_stream(p_channel text[], p_scope text[]) returns int return 1`)
			pgtest.Exec(t, locker, "rollback")
			fx.runRound()
			fx.sequencer.cursor = ""
			return numberedPayloads(2)
		},
		"locked while overtaking": func(t *testing.T, fx *outboxFixture) []string {
			locker := pgtest.Dial(t, fx.url)
			lockStreams(t, locker, "a")
			fx.sendBulk(3)
			fx.send(fx.conn, "a", "0")
			fx.runRound()
			pgtest.Exec(t, locker, "rollback")
			fx.send(fx.conn, "a", "1")
			return numberedPayloads(2)
		},
		"seal": func(t *testing.T, fx *outboxFixture) []string {
			fx.sendBulk(2)
			fx.send(fx.conn, "a", numberedPayloads(70)...)
			fx.execute(t, "select fanfare.send('c', 'a', '70', seal => true)")
			fx.send(fx.conn, "a", "rejected")
			return numberedPayloads(71)
		},
		"overtaking seal": func(t *testing.T, fx *outboxFixture) []string {
			fx.sendBulk(2)
			fx.send(fx.conn, "a", "0")
			fx.execute(t, "select fanfare.send('c', 'a', '1', seal => true)")
			fx.send(fx.conn, "a", "rejected")
			return numberedPayloads(2)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, newMigratedDatabase(t))
			fx.runRound()
			want := scenario(t, fx)
			fx.runUntil(sequencerIdle)
			require.Equal(t, want, storedPayloads(t, fx.conn, "a"))
			require.Zero(t, fx.stats().Pending)
		})
	}
}

// Whatever the statistics say, the search for a stream's rows reads neither its deleted rows nor
// the bulk.
func TestSequencer_OvertakingReadsFewRows(t *testing.T) {
	t.Parallel()
	for _, analyzed := range []string{"never", "while empty", "during the bulk"} {
		t.Run(analyzed, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, newMigratedDatabase(t))
			analyze := func(when string) {
				if when == analyzed {
					fx.execute(t, "analyze fanfare.outbox")
				}
			}
			fx.execute(t, "alter table fanfare.outbox set (autovacuum_enabled = false)")
			analyze("while empty")
			fx.begin("repeatable read")
			fx.send(fx.conn, "busy", numberedPayloads(5000)...)
			fx.runUntil(sequencerIdle)
			fx.sendBulk(10)
			analyze("during the bulk")
			fx.runRound()

			fx.send(fx.conn, "busy", "next")
			conn := fx.begin("read committed")
			pgtest.Exec(t, conn, "select fanfare._sequence($1, 0, 0)", fx.sequencer.cursor)
			require.Len(t, storedPayloads(t, conn, "busy"), 5001)
			// The round reads its own batch of 512 rows four times.
			require.Less(t, outboxReads(t, conn), 5*512)
		})
	}
}

// The outbox keeps its pages after a bulk, so VACUUM leaves statistics by which it is nearly empty
// at any size. All its indexes then look equally cheap, but a round must not read a whole one.
func TestSequencer_BulkAfterVacuumReadsFewRows(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "autovacuum=off")
	for _, pending := range []int{0, 3, 200} {
		t.Run(fmt.Sprint(pending, " rows were pending"), func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, migrateDefaultSchema(t, server.NewDatabase(t)))
			fx.sendBulk(20)
			fx.execute(t, "delete from fanfare.outbox where id > $1", pending)
			fx.execute(t, "vacuum analyze fanfare.outbox")
			fx.sendBulk(20)
			fx.runRound()

			fx.send(fx.conn, "quiet", "1")
			conn := fx.begin("read committed")
			pgtest.Exec(t, conn, "select fanfare._sequence($1, 0, 0)", fx.sequencer.cursor)
			require.Len(t, storedPayloads(t, conn, "quiet"), 1)
			require.Less(t, outboxReads(t, conn), 5*512)
		})
	}
}

// outboxReads returns how many of the outbox's rows and index entries conn's transaction has read.
func outboxReads(t *testing.T, conn *pgx.Conn) int {
	return pgtest.Query[int](t, conn, "select sum(pg_stat_get_xact_tuples_returned(oid))::int from pg_class where relname like 'outbox%'")
}

func TestSequencer_DoesNotRescanDeadRows(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	oldTx := fx.begin("repeatable read")
	fx.send(oldTx, "a", "uncommitted")
	pgtest.Exec(t, oldTx, "select fanfare.publish('c', 'locked', '')")
	fx.send(fx.conn, "locked", "skipped")
	fx.send(fx.conn, "a", numberedPayloads(600)...)
	fx.runUntilStored("a", numberedPayloads(600)...)

	fx.send(fx.conn, "a", "next")
	conn := fx.begin("read committed")
	pgtest.Exec(t, conn, "select fanfare._sequence($1, 0, 0)", fx.sequencer.cursor)
	require.Len(t, storedPayloads(t, conn, "a"), 601)
	// The round must read only a few entries (1 to 19), not the 600 deleted rows.
	require.InDelta(t, 10, outboxReads(t, conn), 9)
}

// Restoring a dump can insert rows into a part of the outbox that the sequencer has already
// scanned. The sequencer must find these rows when the origin (a number that identifies the
// database's history) changes, or otherwise at its next periodic rescan.
func TestSequencer_FindsRestoredRows(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	// by_pointer is false, so the frame's NOTIFY may include the payload.
	const insertRestoredRowSQL = `insert into fanfare.outbox (id, xid, created, by_pointer, channel, scope, content_type, event_type, payload)
		overriding system value values (1, $1::text::xid8, now(), false, 'c', 'a', '', '', $2)`
	fx.send(fx.conn, "a", "sent")
	fx.runUntil(sequencerIdle)
	fx.execute(t, insertRestoredRowSQL, "99999999999", []byte("new origin"))
	fx.execute(t, "select fanfare.rotate_origin()")
	fx.runUntilStored("a", "sent", "new origin")
	fx.execute(t, insertRestoredRowSQL, "3", []byte("same origin"))

	restorer := fx.begin("read committed")
	pgtest.Exec(t, restorer, "lock table fanfare.outbox")
	fx.sequencer.rescanAt = time.Time{}
	_, err := fx.sequencer.round(t.Context())
	requireCode(t, err, codeLockNotAvailable)
	require.LessOrEqual(t, time.Until(fx.sequencer.rescanAt), minRescanInterval)
	pgtest.Exec(t, restorer, "commit")

	testenv.Eventually(t, "a successful rescan", func() bool {
		fx.sequencer.rescanAt = time.Time{}
		fx.runRound()
		return fx.stats().Pending == 0
	})
	require.Equal(t, []string{"sent", "new origin", "same origin"}, storedPayloads(t, fx.conn, "a"))
}

// The origin survives the crash of one backend, but the IDs in unwritten WAL are used again.
func TestSequencer_KeepsOrderAfterBackendCrash(t *testing.T) {
	t.Parallel()
	server := startWithLazyWALWriter(t)
	url := migrateDefaultSchema(t, server.URL("postgres"))
	execute(t, url, `create role server login; grant usage on schema fanfare to server;
		grant execute on all functions in schema fanfare to server;
		grant select, insert, update, delete on all tables in schema fanfare to server`)
	fx := newOutboxFixture(t, withUser(t, url, "server", "x"))
	fx.send(fx.conn, "a", "0")
	fx.runUntil(sequencerIdle)
	execute(t, url, startWALPageSQL)
	pgtest.Exec(t, fx.conn, "begin; select fanfare.send('c', 'a', 'rolled back'); rollback")
	fx.runRound()

	server.CrashBackend()
	fx.publishPool.conns.Reset() // as behind a pooler, no round fails
	fx.conn = pgtest.Dial(t, fx.url)
	for _, payload := range []string{"1", "2", "3", "4"} {
		fx.send(fx.conn, "a", payload)
	}
	fx.runRound()
	require.Equal(t, []string{"0", "1", "2", "3", "4"}, storedPayloads(t, fx.conn, "a"))
}

func TestSequencer_DeadLetters(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	mustPublish(t, fx.Store, publication("full", ""))
	// Cause two kinds of failure: the stream "full" runs out of sequence numbers, and the
	// payload "poison" violates a check constraint (SQLSTATE 23514).
	fx.execute(t, `update fanfare.streams set head = 9223372036854775807, floor = 9223372036854775807;
		alter table fanfare.channel_frames add constraint no_poison check (payload <> 'poison')`)
	fx.send(fx.conn, "full", "rejected")
	fx.send(fx.conn, "a", "1", "2", "poison", "3")
	fx.runUntilStored("a", "1", "2", "3")
	require.Equal(t, backlog.OutboxStats{DeadLetters: 2}, fx.stats())

	fx.execute(t, "alter table fanfare.channel_frames drop constraint no_poison")
	fx.execute(t, "select fanfare.resend(id) from fanfare.dead_letters where reason like '%23514%' order by id")
	fx.runUntilStored("a", "1", "2", "3", "poison")
	_, err := fx.conn.Exec(t.Context(), "select fanfare.resend(0)")
	requireCode(t, err, "22023") // invalid_parameter_value

	// Dead letters are kept for 14 days. Each iteration makes the remaining dead letter 8 days
	// older, so the second sweep deletes it.
	for _, want := range []int64{1, 0} {
		fx.execute(t, "update fanfare.dead_letters set rejected = rejected - interval '8 days'")
		fx.sweepWithoutGrace(t)
		require.Equal(t, backlog.OutboxStats{DeadLetters: want}, fx.stats())
	}
}

// A limit of the server, such as the one on multixact members, says nothing about the frame.
func TestSequencer_RetriesAfterServerLimit(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.execute(t, `create function public.refuse() returns trigger language plpgsql as 'begin raise program_limit_exceeded; end';
		create trigger refuse before insert on fanfare.channel_frames execute function public.refuse()`)
	fx.send(fx.conn, "a", "1")
	_, err := fx.sequencer.round(t.Context())
	requireCode(t, err, codeProgramLimit)
	fx.execute(t, "drop trigger refuse on fanfare.channel_frames")
	fx.runUntilStored("a", "1")
}

func TestClose_FlushesOutbox(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.send(fx.conn, "sql", numberedPayloads(600)...)
	// After VACUUM has freed space, the order of the rows on disk can differ from that of their IDs.
	fx.execute(t, `with o as (delete from fanfare.outbox returning *)
		insert into fanfare.outbox overriding system value select * from o order by id desc`)
	fx.send(fx.conn, "rpc", "1")
	pgtest.Exec(t, fx.conn, "select fanfare.send('c', 'sql', 'own'), fanfare.close_stream('c', 'sql')")
	require.Equal(t, append(numberedPayloads(600), "own"), storedPayloads(t, fx.conn, "sql"))
	require.NoError(t, closeStream(t.Context(), fx.Store, "rpc"))
	require.Equal(t, []string{"1"}, storedPayloads(t, fx.conn, "rpc"))
	require.Zero(t, fx.stats())

	// A sequencer round finds an outbox row and then waits for the lock that serializes batches.
	// Meanwhile close_stream publishes the same row, so the round must not publish it again.
	fx.send(fx.conn, "race", "1")
	closer, conn := fx.begin("read committed"), pgtest.Dial(t, fx.url)
	pgtest.Exec(t, closer, "lock table fanfare.batch_lock in share update exclusive mode")
	pid := conn.PgConn().PID()
	roundErr := runConcurrently(1, func(int) error {
		_, err := conn.Exec(t.Context(), "select fanfare._sequence(null, 0, 0)")
		return err
	})
	testenv.Eventually(t, "the round to wait", func() bool { return pgtest.Query[bool](t, fx.conn, "select pg_blocking_pids($1) <> '{}'", pid) })
	pgtest.Exec(t, closer, "select fanfare.close_stream('c', 'race'); commit")
	require.NoError(t, <-roundErr)
	require.Equal(t, []string{"1"}, storedPayloads(t, fx.conn, "race"))
	require.Equal(t, 3, pgtest.Query[int](t, fx.conn, "select count(*) from fanfare.streams where closed"))
}

func TestSequencer_OneRoundAtATime(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	otherReplica := fx.begin("read committed")
	pgtest.Exec(t, otherReplica, "select fanfare._sequence(null, 0, 0)")
	fx.send(fx.conn, "a", "1")
	require.Equal(t, sequencerIdle, fx.runRound())
	require.Empty(t, storedPayloads(t, fx.conn, "a"))
	pgtest.Exec(t, otherReplica, "commit")
	fx.runUntilStored("a", "1")
}

func TestSequencer_PostponesWakeUpsAfterSkippedRound(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		skipped, notified, feedsPaused bool
		want                           time.Duration
	}{
		"after a round of its own":  {notified: true},
		"after a skipped round":     {skipped: true, notified: true, want: skippedRoundPause},
		"without a notification":    {skipped: true, want: DefaultOutboxPollInterval},
		"while writes wait for one": {skipped: true, feedsPaused: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			wake := make(chan struct{}, 1)
			store := &Store{committer: &committer{feeds: feedThrottle{wake: make(chan struct{}, 1)}}}
			q := sequencer{store: store, cfg: SequencerConfig{Wake: wake, PollInterval: DefaultOutboxPollInterval}, skipped: tt.skipped}
			if tt.notified {
				wake <- struct{}{}
			}
			if tt.feedsPaused {
				store.committer.feeds.wake <- struct{}{}
			}
			start := time.Now()
			q.awaitNextRound(t.Context(), sequencerIdle, nil)
			require.Equal(t, tt.want, time.Since(start), name)
		})
	}
}

func TestSequencer_ReportsOutboxThatDoesNotMove(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	check := func() error {
		fx.runRound()
		fx.sequencer.progress.checkedAt = time.Time{}
		return fx.sequencer.checkProgress(t.Context())
	}
	holder := pgtest.Dial(t, fx.url)
	pgtest.Exec(t, holder, "begin; lock fanfare.sequencer_lock")
	for range 2 {
		require.NoError(t, check(), "the outbox is empty")
	}
	fx.send(fx.conn, "s", numberedPayloads(4)...)
	for range 3 {
		pgtest.Exec(t, fx.conn, "delete from fanfare.outbox where id = (select min(id) from fanfare.outbox)")
		require.NoError(t, check(), "the holder is making progress")
	}
	require.ErrorIs(t, check(), errOutboxStalled)
	fx.send(fx.conn, "s", "newer")
	require.ErrorIs(t, check(), errOutboxStalled)

	fx.withSequencer(t)
	testenv.Eventually(t, "the loop to report the stall", func() bool { return errors.Is(fx.loopError("sequencer"), errOutboxStalled) })
	pgtest.Exec(t, holder, "rollback")
	testenv.Eventually(t, "the loop to recover", func() bool { return fx.stats().Pending == 0 && fx.loopError("sequencer") == nil })
	require.NoError(t, check())
}
