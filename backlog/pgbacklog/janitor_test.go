package pgbacklog

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// fillStreams publishes framesPerStream frames to each of streamCount streams in a channel.
// The streams have the scopes "0", "1" and so on.
func (s *testStore) fillStreams(t *testing.T, channel string, streamCount, framesPerStream int) {
	t.Helper()
	var batch []backlog.Publication
	flush := func() {
		t.Helper()
		if len(batch) == 0 {
			return
		}
		_, err := s.PublishBatch(t.Context(), batch)
		require.NoError(t, err)
		batch = batch[:0]
	}
	for i := range streamCount {
		for range framesPerStream {
			batch = append(batch, backlog.Publication{Stream: backlog.StreamName{Channel: channel, Scope: fmt.Sprint(i)}, Payload: []byte("x")})
			if len(batch) == backlog.MaxBatchFrames {
				flush()
			}
		}
	}
	flush()
}

func (s *testStore) countRows(t *testing.T, table string) int {
	t.Helper()
	return query[int](t, s.url, "select count(*) from fanfare."+table)
}

// The test creates so many rows that the janitor (the retention job) needs more than one
// transaction for each kind of cleanup.
func TestJanitor_SweepsInBatches(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	const streams = 2*rescanBatch + 20
	s.fillStreams(t, "many", streams, 2)
	s.fillStreams(t, "long", 1, 5000) // more rows than one trim deletes
	execute(t, s.url, `insert into fanfare.idempotency_keys select gen_random_uuid(), '', 1, n, now() - interval '2 days' from generate_series(1, $1::int) n`, 2*sweepDeleteBatch+5)
	execute(t, s.url, `insert into fanfare.idempotency_keys values (gen_random_uuid(), '', 1, 1, now() + interval '1 day')`)

	// Closing and reopening a stream moves its previous epoch to retired_streams.
	for _, name := range []backlog.StreamName{{Channel: "long", Scope: "0"}, {Channel: "many", Scope: "7"}} {
		_, err := s.CloseStream(t.Context(), name, nil)
		require.NoError(t, err)
		_, err = backlog.Publish(t.Context(), s, backlog.Publication{Stream: name})
		require.NoError(t, err)
	}
	execute(t, s.url, `insert into fanfare.retired_streams select n, 'r', n::text, 1, 1, 1, 0, 1, now(), now() from generate_series(1, 3 * $1) n`, sweepRetiredBatch)

	// Frames are always kept for a grace period after they are published, so this sweep
	// deletes only the expired idempotency keys.
	frames := s.countRows(t, "channel_frames")
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, 1, s.countRows(t, "idempotency_keys"))
	require.Equal(t, frames, s.countRows(t, "channel_frames"))

	execute(t, s.url, `select fanfare.set_policy('', prefix => true, backlog => 1)`)
	s.sweepWithoutGrace(t)
	require.Zero(t, s.countRows(t, "retired_streams"))
	require.Equal(t, streams+1, s.countRows(t, "channel_frames"))
	require.Zero(t, query[int](t, s.url, "select count(*) from fanfare.streams where floor <> head - 1"))

	execute(t, s.url, `select fanfare.set_policy('', prefix => true, backlog => 0, stream_retention => '1 hour'); update fanfare.streams set updated = now() - interval '2 hours'`)
	s.sweepWithoutGrace(t)
	s.sweepWithoutGrace(t)
	n := s.countRows(t, "streams") + s.countRows(t, "channel_frames")
	require.Zero(t, n)
}

func TestJanitor_SkipsLockedStreams(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.fillStreams(t, "locked", 3, 10)
	execute(t, s.url, `select fanfare.set_policy('', prefix => true, backlog => 0, stream_retention => '1 microsecond')`)
	lockHolder := pgtest.Dial(t, s.url)
	pgtest.Exec(t, lockHolder, "begin")
	pgtest.Exec(t, lockHolder, "select fanfare.publish('locked', '1', '')")
	s.sweepWithoutGrace(t)
	s.sweepWithoutGrace(t)
	require.Equal(t, "1 0", query[string](t, s.url, "select string_agg(scope || ' ' || floor, ',') from fanfare.streams"),
		"only the locked stream (scope 1) must remain, with no frames trimmed (floor 0)")
	pgtest.Exec(t, lockHolder, "commit")
	s.sweepWithoutGrace(t)
	s.sweepWithoutGrace(t)
	require.Zero(t, s.countRows(t, "streams"))
}

// A stream that is locked while the janitor applies a policy change must not miss the change.
func TestJanitor_RescansLockedStreamLater(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.fillStreams(t, "c", 2, 10)
	s.execute(t, `update fanfare.settings set grace = '0'`)
	require.NoError(t, s.janitor.sweep(t.Context()))
	lockHolder := pgtest.Dial(t, s.url)
	lockStreams(t, lockHolder, "0")
	s.execute(t, `select fanfare.set_policy('c', backlog => 1)`)
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, 10+1, s.countRows(t, "channel_frames"))
	pgtest.Exec(t, lockHolder, "commit")
	testenv.Eventually(t, "both streams to be trimmed", func() bool {
		require.NoError(t, s.janitor.sweep(t.Context()))
		return s.countRows(t, "channel_frames") == 2
	})
}

// A change to the indexed column cleanup_at would prevent a heap-only tuple (HOT) update.
func TestPublish_LeavesCleanupScheduleAlone(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.execute(t, `select fanfare.set_policy('c', retention_age => '1 hour')`)
	s.fillStreams(t, "c", 1, 2)
	mustPublish(t, s.Store, publication("1", "x"))
	require.Equal(t, 2, s.countRows(t, "streams where cleanup_at - created between '1 second' and '30 seconds'"),
		"a new stream is first due after the grace period")
	s.execute(t, `update fanfare.streams set cleanup_at = now()`)
	require.NoError(t, s.janitor.sweep(t.Context()))
	s.fillStreams(t, "c", 2, 100)
	mustPublish(t, s.Store, publication("0", "x"))
	require.Equal(t, 2, s.countRows(t, "streams where cleanup_at > now() + '30 minutes'"))
}

// A sweep that runs out of time must continue without waiting for the next interval.
func TestJanitor_LimitsTimePerStep(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.fillStreams(t, "c", 2*sweepStreamBatch, 1)
	s.execute(t, `update fanfare.streams set cleanup_at = now()`)
	j := newJanitor(s.publishPool, s.sql, &s.leaseExpiry, Config{JanitorInterval: time.Nanosecond}.withDefaults())
	require.NoError(t, j.sweep(t.Context()))
	require.Equal(t, 2*sweepStreamBatch-1, s.countRows(t, "streams where cleanup_at is not null"))
	require.True(t, j.unfinished.Load())
	require.NoError(t, j.sweep(t.Context()))
	require.Equal(t, 2*sweepStreamBatch-3, s.countRows(t, "streams where cleanup_at is not null"), "the batch keeps growing")
	j.txTimeout = 0
	require.Error(t, j.sweep(t.Context()))
	j.txTimeout = janitorTxTimeout
	require.NoError(t, j.sweep(t.Context()))
	require.Equal(t, 2*sweepStreamBatch-4, s.countRows(t, "streams where cleanup_at is not null"), "a failure resets the size")
}

func TestBatchSizer(t *testing.T) {
	for name, test := range map[string]struct {
		perStatement, perRow time.Duration
		wantLargest          int
	}{
		"small rows":      {time.Millisecond, time.Microsecond, sweepDeleteBatch},
		"slow statements": {10 * time.Second, time.Microsecond, sweepDeleteBatch},
		"large rows":      {time.Millisecond, 10 * time.Millisecond, 128},
		"huge rows":       {time.Millisecond, 16 * time.Second, 1},
	} {
		sizer, largest := batchSizer{size: 1, timeout: janitorTxTimeout}, 0
		for range 20 {
			sizer.adapt(test.perStatement+time.Duration(sizer.size)*test.perRow, sweepDeleteBatch)
			largest = max(largest, sizer.size)
		}
		require.Equal(t, test.wantLargest, largest, name)
	}
	sizer := batchSizer{size: 8, timeout: janitorTxTimeout}
	sizer.adapt(2*time.Second, sweepDeleteBatch)
	require.Equal(t, 4, sizer.size, "after a slow batch")
}

// The trigger makes each row as slow to delete as a large payload, so that a full batch times out.
func TestJanitor_ShrinksSlowBatches(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ table, fill string }{
		"streams": {"channel_frames", `select fanfare.set_policy('c', backlog => 0);
			select fanfare.publish('c', (n % 32)::text, '') from generate_series(1, 320) n; update fanfare.streams set cleanup_at = now()`},
		"retired epochs": {"channel_frames", `select fanfare.publish('c', '', '') from generate_series(1, 320);
			select fanfare.close_stream('c', ''); select fanfare.publish_ephemeral('c', '', '')`},
		"tasks": {"tasks", `insert into fanfare.tasks (channel, group_name, state, finished)
			select 'c', 'g', 'completed', now() - interval '2 days' from generate_series(1, 320)`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			s.execute(t, test.fill)
			s.execute(t, `update fanfare.settings set grace = '0';
				create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(0.01); return old; end';
				create trigger slow before delete on fanfare.`+test.table+` for each row execute function slow()`)
			j := newJanitor(s.publishPool, s.sql, &s.leaseExpiry, Config{JanitorInterval: 200 * time.Millisecond}.withDefaults())
			j.txTimeout = 2 * time.Second
			testenv.Eventually(t, "some rows to be deleted", func() bool {
				require.NoError(t, j.sweep(t.Context()))
				return s.countRows(t, test.table) < 320
			})
		})
	}
}

func TestJanitor_FailedStepDoesNotSkipOthers(t *testing.T) {
	t.Parallel()
	// Like a busy server, the function keeps the janitor lock for a moment after it is canceled.
	const slowDelete = `create function slow() returns trigger language plpgsql as
			'begin perform pg_sleep(600); exception when query_canceled then perform pg_sleep(0.5); raise; end';
		create trigger slow before delete on fanfare.idempotency_keys execute function slow()`
	for name, fault := range map[string]string{
		"error":  "alter table fanfare.idempotency_keys rename to missing",
		"locked": "begin; lock table fanfare.idempotency_keys",
		"hangs":  slowDelete,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			s.fillStreams(t, "c", 1, 1)
			s.execute(t, "update fanfare.streams set cleanup_at = now()")
			pgtest.Exec(t, pgtest.Dial(t, s.url), fault)
			j := newJanitor(s.publishPool, s.sql, &s.leaseExpiry, s.cfg)
			j.txTimeout = 2 * time.Second
			testenv.Eventually(t, "a later step to run", func() bool {
				require.ErrorContains(t, j.sweep(t.Context()), "remove idempotency keys")
				return s.countRows(t, "streams where cleanup_at is null") == 1
			})
		})
	}
}

func TestJanitor_RejectedStreamDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.fillStreams(t, "c", 5, 1)
	s.execute(t, `select fanfare.set_policy('c', backlog => 0); update fanfare.settings set grace = '0';
		alter table fanfare.streams add constraint broken check (scope <> '2' or floor = 0)`)
	for range 3 {
		require.ErrorContains(t, s.janitor.sweep(t.Context()), "broken")
	}
	require.Equal(t, 1, s.countRows(t, "channel_frames"))
}

func TestJanitor_OnePerSchema(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	execute(t, s.url, `insert into fanfare.idempotency_keys values (gen_random_uuid(), '', 1, 1, now() - interval '2 days')`)
	otherJanitor := pgtest.Dial(t, s.url)
	pgtest.Exec(t, otherJanitor, "begin")
	require.True(t, pgtest.Query[bool](t, otherJanitor, janitorLockSQL, DefaultSchema))
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, 1, s.countRows(t, "idempotency_keys"))
	// The lock is per schema.
	migrate(t, s.url, "second")
	execute(t, s.url, `insert into second.idempotency_keys values (gen_random_uuid(), '', 1, 1, now() - interval '2 days')`)
	assert.NoError(t, openStoreOn(t, Config{URL: s.url, Schema: "second"}).janitor.sweep(t.Context()))
	require.Zero(t, query[int](t, s.url, "select count(*) from second.idempotency_keys"))
	pgtest.Exec(t, otherJanitor, "rollback")
	assert.NoError(t, s.janitor.sweep(t.Context()))
	require.Zero(t, s.countRows(t, "idempotency_keys"))
}

func TestJanitor_RunsPeriodically(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	execute(t, s.url, `insert into fanfare.idempotency_keys values (gen_random_uuid(), '', 1, 1, now() - interval '2 days')`)
	j := newJanitor(s.publishPool, s.sql, &s.leaseExpiry, Config{JanitorInterval: 10 * time.Millisecond, Logger: discardLogger}.withDefaults())
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- j.run(ctx) }()
	testenv.Eventually(t, "the key to be removed", func() bool { return s.countRows(t, "idempotency_keys") == 0 })
	cancel()
	require.NoError(t, <-done)
}

// Recent frames are kept for a grace period even if they no longer fit in the backlog. The
// settings grace_rows and grace_bytes limit these extra frames. Each case publishes 100
// frames of 100 bytes to a stream with a backlog of 10 frames.
func TestTrim_GraceLimits(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		setting   string
		wantFloor int // sequence of the last trimmed frame
	}{
		{"grace_rows = 20", 100 - 10 - 20},
		{"grace_bytes = 1500", 100 - 10 - 15},
		{"grace_rows = 20, grace_bytes = 100000", 100 - 10 - 20},
	} {
		s := openStore(t)
		execute(t, s.url, "select fanfare.set_policy('', prefix => true, backlog => 10); update fanfare.settings set "+tt.setting)
		for range 100 {
			_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: testStream, Payload: make([]byte, 100)})
			require.NoError(t, err)
		}
		execute(t, s.url, "select fanfare._trim($1, $2)", testStream.Channel, testStream.Scope)
		require.Equal(t, tt.wantFloor, query[int](t, s.url, "select floor from fanfare.streams"), tt.setting)
	}
}

// If a stream is published to after the janitor has scheduled its removal, the janitor must not
// delete it.
func TestJanitor_RechecksBeforeRemoving(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	require.Equal(t, backlog.LastUsedUpdateInterval, query[time.Duration](t, s.url, `select fanfare._last_used_update_interval()`))
	execute(t, s.url, `select fanfare.set_policy('', prefix => true, stream_retention => '1 hour')`)
	used, idle := ephemeral(publication("used", "x")), ephemeral(publication("idle", "x"))
	for _, p := range []backlog.Publication{used, idle} {
		mustPublish(t, s.Store, p)
		require.NoError(t, s.janitor.sweep(t.Context()))
		s.backdate(t, p.Stream, time.Hour+backlog.LastUsedUpdateInterval)
	}
	mustPublish(t, s.Store, used)
	require.NoError(t, s.janitor.sweep(t.Context()))
	require.Equal(t, "used", query[string](t, s.url, `select string_agg(scope, ',') from fanfare.streams`))
}

// The grace period starts at commit, however early in the transaction a frame was written.
func TestTrim_KeepsFramesOfLongTransaction(t *testing.T) {
	t.Parallel()
	const (
		publishSQL = `select fanfare.publish('c', 's', 'x') from generate_series(1, 100);`
		closeSQL   = `select fanfare.close_stream('c', 's');`
		backlogSQL = `select fanfare.set_policy('c', backlog => 10);`
	)
	for _, tt := range []struct{ name, setup, transaction string }{
		{"backlog", backlogSQL, publishSQL},
		{"batch", backlogSQL, `select fanfare.publish_batch(array_fill('c'::text, '{100}'), array_fill('s'::text, '{100}'), '{x` + strings.Repeat(",x", 99) + `}');`},
		{"immediate constraints", backlogSQL, `set constraints all immediate;` + publishSQL},
		{"grace limits", backlogSQL + `update fanfare.settings set grace_rows = 5, grace_bytes = 5`, publishSQL},
		{"retention age", `select fanfare.set_policy('c', retention_age => '1 ms')`, publishSQL},
		{"close", publishSQL, closeSQL},
		{"reopen", publishSQL, closeSQL + `select fanfare.publish_ephemeral('c', 's', '');`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			const originalFrames = "channel_frames where payload = 'x'"
			s.execute(t, tt.setup)
			s.execute(t, `update fanfare.settings set grace = '0'`)
			// A transaction that takes 100 ms or more has its commit time recorded in the
			// late_commits table, so the sleep makes this transaction count as long.
			s.execute(t, tt.transaction+`select pg_sleep(0.11)`)
			require.Equal(t, 100, s.countRows(t, originalFrames), "after the commit")

			// Make the transaction appear to have started an hour ago.
			s.execute(t, `update fanfare.settings set grace = '10 minutes';
				update fanfare.channel_frames set created = created - interval '1 hour';
				update fanfare.streams set closed_at = closed_at - interval '1 hour', cleanup_at = now();
				update fanfare.retired_streams set retired = retired - interval '1 hour';
				update fanfare.late_commits set started = started - interval '1 hour'`)
			require.NoError(t, s.janitor.sweep(t.Context()))
			require.Equal(t, 100, s.countRows(t, originalFrames), "after a sweep")
			// Publishers trim a stream once every 64 frames.
			require.NoError(t, publishBatch(t.Context(), s.Store, "later", slices.Repeat([]string{"s"}, 64)...))
			require.Equal(t, 100, s.countRows(t, originalFrames), "after another publisher's trim")

			s.sweepWithoutGrace(t)
			require.Zero(t, s.countRows(t, originalFrames), "after the grace period")
			require.Zero(t, s.countRows(t, "late_commits"))
		})
	}
}
