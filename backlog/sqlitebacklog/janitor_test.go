package sqlitebacklog

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// publishToStreams publishes framesPerStream frames to each of numStreams streams in a
// channel. The streams have the scopes "0", "1" and so on.
func (s *runningStore) publishToStreams(t *testing.T, channel string, numStreams, framesPerStream int) {
	t.Helper()
	var batch []backlog.Publication
	for i := range numStreams * framesPerStream {
		batch = append(batch, backlog.Publication{Stream: backlog.StreamName{Channel: channel, Scope: fmt.Sprint(i / framesPerStream)}, Payload: []byte("x")})
		if len(batch) == backlog.MaxBatchFrames || i == numStreams*framesPerStream-1 {
			_, err := s.PublishBatch(t.Context(), batch)
			require.NoError(t, err)
			batch = batch[:0]
		}
	}
}

func (s *runningStore) countRows(t *testing.T, table string) int {
	t.Helper()
	return query[int](t, s, "select count(*) from "+table)
}

func (s *runningStore) setPolicy(t *testing.T, p backlog.Policy) {
	t.Helper()
	require.NoError(t, s.SetPolicy(t.Context(), p, backlog.PolicyFields...))
}

// The janitor is the background job that deletes expired data. This test gives every table
// more expired rows than one transaction deletes, so the janitor needs several batches.
func TestJanitor_MultipleBatches(t *testing.T) {
	t.Parallel()
	testenv.Integration(t)
	s := openRunning(t, Config{Path: MemoryPath})
	const streams = 2*rescanBatchSize + 20
	s.publishToStreams(t, "many", streams, 1)
	s.publishToStreams(t, "many", 3*trimBatchSize, 1)
	s.publishToStreams(t, "long", 1, 2*int(sweepBudget.frames)+5)
	now := time.Now().UnixMicro()
	s.execute(t, `insert into idempotency_keys with recursive n(i) as (select 1 union all select i + 1 from n where i < ?1)
		select randomblob(16), x'', 1, i, ?2 from n`, 2*minKeyBatchSize+5, now-(48*time.Hour).Microseconds())
	s.execute(t, `insert into idempotency_keys values (randomblob(16), x'', 1, 1, ?)`, now+time.Hour.Microseconds())

	// Closing and reopening a stream adds its old epoch to retired_streams. The old epoch of
	// "long" has so many frames that deleting them takes several transactions.
	for _, name := range []backlog.StreamName{{Channel: "long", Scope: "0"}, {Channel: "many", Scope: "7"}} {
		_, err := s.CloseStream(t.Context(), name, nil)
		require.NoError(t, err)
		_, err = backlog.Publish(t.Context(), s, backlog.Publication{Stream: name})
		require.NoError(t, err)
	}
	s.execute(t, `insert into retired_streams with recursive n(i) as (select 1 union all select i + 1 from n where i < ?1)
		select i, 'r', i, 1, 1, 1, 0, 1, ?2, ?2, null from n`, 3*trimBatchSize, now)

	// Expired frames are kept for a grace period, so this sweep deletes only idempotency keys.
	frames := s.countRows(t, "channel_frames")
	s.sweep(t)
	require.Equal(t, 1, s.countRows(t, "idempotency_keys"))
	require.Equal(t, frames, s.countRows(t, "channel_frames"))

	s.setPolicy(t, backlog.Policy{Prefix: true, Backlog: new(uint64(1))})
	s.sweepAfterGrace(t)
	require.Zero(t, s.countRows(t, "retired_streams"))
	require.Equal(t, streams+1, s.countRows(t, "channel_frames"))
	require.Zero(t, query[int](t, s, "select count(*) from streams where floor <> head - 1 or stored_bytes <> (select coalesce(sum(size), 0) from channel_frames f where f.stream_id = streams.stream_id)"))

	s.setPolicy(t, backlog.Policy{Prefix: true, Backlog: new(uint64(0)), StreamRetention: new(time.Hour)})
	s.execute(t, "update streams set updated = updated - ?", (2 * time.Hour).Microseconds())
	s.sweepAfterGrace(t)
	s.sweep(t)
	require.Zero(t, s.countRows(t, "streams")+s.countRows(t, "channel_frames"))
}

// The grace_rows and grace_bytes settings limit how many frames beyond the backlog are kept
// during the grace period.
func TestTrim_GraceLimits(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		setting string
		// wantFloor is the highest deleted sequence number: 100 frames published, minus 10 in
		// the backlog, minus the frames that the setting keeps.
		wantFloor int
	}{
		{"grace_rows = 20", 100 - 10 - 20},
		{"grace_bytes = 1500", 100 - 10 - 15},
		{"grace_rows = 20, grace_bytes = 100000", 100 - 10 - 20},
	} {
		s := openRunning(t, fileConfig(t))
		s.setPolicy(t, backlog.Policy{Prefix: true, Backlog: new(uint64(10))})
		s.execute(t, "update settings set "+tt.setting)
		batch := make([]backlog.Publication, 100)
		for i := range batch {
			batch[i] = backlog.Publication{Stream: testStream, Payload: make([]byte, 100)}
		}
		_, err := s.PublishBatch(t.Context(), batch)
		require.NoError(t, err)
		err = s.withWriteTx(t.Context(), func(ctx context.Context, conn *sql.Conn) error {
			for {
				if n, err := s.trim(ctx, conn, testStream.Channel, testStream.Scope); n == 0 || err != nil {
					return err
				}
			}
		})
		require.NoError(t, err)
		require.Equal(t, tt.wantFloor, query[int](t, s, "select floor from streams"))
	}
}

// A trim stays within its budget but always deletes at least one expired frame.
func TestTrim_Budget(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.setPolicy(t, backlog.Policy{Prefix: true, Backlog: new(uint64(1))})
	s.execute(t, "update settings set grace = -1, grace_rows = 0")
	batch := make([]backlog.Publication, 50) // fewer than trimEvery, so the publish itself does not trim
	for i := range batch {
		batch[i] = backlog.Publication{Stream: testStream, Payload: make([]byte, 100)}
	}
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	for _, tt := range []struct {
		budget trimBudget
		want   int64
	}{
		// The cases run in order on the same stream, which starts with 49 expired frames.
		{trimBudget{frames: 5, bytes: 1 << 20}, 5},
		{trimBudget{frames: 100, bytes: 1000}, 10},
		{trimBudget{frames: 100, bytes: 1}, 1},
		{trimBudget{frames: 100, bytes: 1 << 20}, 33},
		{trimBudget{frames: 100, bytes: 1 << 20}, 0},
	} {
		err := s.withWriteTx(t.Context(), func(ctx context.Context, conn *sql.Conn) error {
			budget := tt.budget
			got, err := s.trimWithBudget(ctx, conn, testStream.Channel, testStream.Scope, &budget)
			require.Equal(t, tt.want, got)
			require.Equal(t, trimBudget{tt.budget.frames - got, tt.budget.bytes - 100*got}, budget)
			return err
		})
		require.NoError(t, err)
	}
}

func TestTrim_OnPublish(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.setPolicy(t, backlog.Policy{Prefix: true, Backlog: new(uint64(10))})
	s.execute(t, "update settings set grace = -1")
	for range 4 {
		s.publishToStreams(t, "busy", 1, 100)
	}
	require.LessOrEqual(t, s.countRows(t, "channel_frames"), 100+trimEvery)
}

func TestJanitor_RetriesAndLogsOnce(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	cfg := fileConfig(t)
	cfg.JanitorInterval = time.Millisecond
	cfg.Logger = log.Logger()
	s := openRunning(t, cfg)
	s.execute(t, "alter table idempotency_keys rename to hidden")
	s.execute(t, "insert into hidden values (randomblob(16), x'', 1, 1, 0)")
	const message = "remove idempotency keys"
	testenv.Eventually(t, "the failure is logged", func() bool { return strings.Contains(log.String(), message) })
	s.execute(t, "alter table hidden rename to idempotency_keys")
	testenv.Eventually(t, "the key is removed", func() bool { return s.countRows(t, "idempotency_keys") == 0 })
	require.Len(t, log.Lines(message), 1)
}

func TestJanitor_Throttles(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	var delays []time.Duration
	ctx, cancel := context.WithCancel(t.Context())
	j := &janitor{store: s.Store, loop: new(backlog.Loop), sleep: func(ctx context.Context, d time.Duration) bool {
		delays = append(delays, d)
		if len(delays) == 5 {
			cancel()
		}
		return ctx.Err() == nil
	}}
	var workTimes []time.Duration
	err := j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		start := time.Now()
		defer func() { workTimes = append(workTimes, time.Since(start)) }()
		_, err := conn.ExecContext(ctx, "with recursive n(i) as (select 1 union all select i + 1 from n where i < 1000) select sum(i) from n")
		return true, err
	})
	require.ErrorIs(t, err, context.Canceled)
	require.Len(t, delays, 5)
	require.Len(t, workTimes, 5)
	for i := range workTimes {
		require.GreaterOrEqual(t, delays[i], (throttleFactor-1)*workTimes[i])
	}
}

// Frames must not expire early or be kept forever, and their timestamps must stay in order,
// even if the system clock is set back.
func TestJanitor_ExpiryTimes(t *testing.T) {
	t.Parallel()
	for _, jump := range []time.Duration{0, -5 * time.Hour} {
		t.Run(jump.String(), func(t *testing.T) {
			testClock := &fakeClock{}
			s := openRunningWithClock(t, fileConfig(t), testClock.now)
			s.setPolicy(t, backlog.Policy{Channel: "age-limited", RetentionAge: new(time.Hour)})
			s.setPolicy(t, backlog.Policy{Channel: "no-backlog", Backlog: new(uint64(0))})
			grace := 30 * time.Second
			// sweepAndCount returns the number of frames left in each of the two channels.
			sweepAndCount := func() [2]int {
				t.Helper()
				s.sweep(t)
				var n [2]int
				for i, channel := range []string{"age-limited", "no-backlog"} {
					n[i] = query[int](t, s, "select count(*) from channel_frames f join streams s using (stream_id) where s.channel = ?", channel)
				}
				return n
			}
			expect := func(when string, want [2]int) {
				t.Helper()
				require.Equal(t, want, sweepAndCount(), when)
			}
			publish := func() {
				s.publishToStreams(t, "age-limited", 1, 1)
				s.publishToStreams(t, "no-backlog", 1, 1)
			}
			publish()
			testClock.advance(grace - 5*time.Second)
			publish()
			testClock.advance(jump)
			expect("after the jump", [2]int{2, 2})
			publish()
			require.Zero(t, s.loadOne(t, backlog.LoadRequest{Stream: backlog.StreamName{Channel: "age-limited", Scope: "0"}}).State.Base.Sequence)
			require.Zero(t, query[int](t, s, "select count(*) from channel_frames f join channel_frames g using (stream_id) where f.sequence < g.sequence and f.created > g.created"))
			testClock.advance(4 * time.Second)
			expect("within the grace period", [2]int{3, 3})
			extraRetention := -jump // setting the clock back extends retention
			testClock.advance(2*time.Second + extraRetention)
			expect("after the first frame's grace period", [2]int{3, 2})
			testClock.advance(grace)
			expect("after the grace period", [2]int{3, 0})
			testClock.advance(time.Hour)
			expect("after the retention age", [2]int{0, 0})
			testClock.advance(8 * 24 * time.Hour)
			sweepAndCount()
			require.Zero(t, s.countRows(t, "streams"))
		})
	}
}

// A stream that is used after its removal was scheduled must be kept.
func TestJanitor_RechecksBeforeRemoving(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.setPolicy(t, backlog.Policy{Prefix: true, StreamRetention: new(time.Hour)})
	used := backlog.Publication{Stream: backlog.StreamName{Channel: "c", Scope: "used"}, Ephemeral: true}
	idle := backlog.Publication{Stream: backlog.StreamName{Channel: "c", Scope: "idle"}, Ephemeral: true}
	publish := func(p backlog.Publication) {
		t.Helper()
		_, err := backlog.Publish(t.Context(), s, p)
		require.NoError(t, err)
	}
	for _, p := range []backlog.Publication{used, idle} {
		publish(p)
		s.sweep(t)
		s.backdate(t, p.Stream, time.Hour+backlog.LastUsedUpdateInterval)
	}
	publish(used)
	s.sweep(t)
	require.Equal(t, "used", query[string](t, s, "select group_concat(scope) from streams"))
}

func TestLoops_ReportFailures(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath, JanitorInterval: time.Millisecond})
	s.execute(t, "alter table idempotency_keys rename to missing")
	testenv.Eventually(t, "both loops to stall", func() bool {
		_, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: backlog.StreamName{Channel: "c"}, IdempotencyKey: "k"})
		require.Error(t, err)
		var failing []string
		for _, loop := range s.Loops().Status() {
			if loop.Err != nil {
				failing = append(failing, loop.Name)
			}
		}
		return strings.Join(failing, " ") == "committer janitor"
	})
}
