package pgbacklog

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A lane is a separate publish queue for a stream that another transaction has locked. All
// other streams use the shared queue, which is committed in batches.
//
// In the tests with a fake database, "a1" is frame 1 of stream "a", and the suffix "k" adds
// an idempotency key. db.next() returns the next transaction. Calling commit("a") on that
// transaction commits it but reports stream "a" as locked. A transaction named blocker is
// held open so that the frames published in the meantime form one batch.

func TestLane_LockedStreamMovesToLaneAndBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a0")
		blocker := db.next()
		p.publish(t.Context(), "a1", "b1", "a2")
		blocker.commit()
		batch := db.next().expect(t, "batch: a1 b1 a2")
		p.publish(t.Context(), "b2", "a3")
		batch.commit("a")
		p.expect(nil, "b1")

		txs := map[string]*fakeTransaction{}
		for range 2 {
			tx := db.next()
			txs[tx.mode] = tx
		}
		lane := txs[modeLane].expect(t, "lane: a1 a2 a3")
		txs[modeBatch].expect(t, "batch: b2").commit()
		p.publish(t.Context(), "a4", "b3")
		db.next().expect(t, "batch: b3").commit()
		p.expectPending("a1", "a2", "a3", "a4")
		lane.fail(errLockTimeout)
		time.Sleep(maxBackoff)
		lane = db.next().expect(t, "lane: a1 a2 a3 a4")
		p.publish(t.Context(), "a5")
		lane.commit()
		p.expect(nil, "a1", "a2", "a3", "a4")
		db.next().expect(t, "batch: a5").commit() // back in the shared queue
		p.expect(nil, "a5")
		require.Empty(t, c.lanes)
	})
}

// The callbacks of finished publishes must run before their stream moves between the shared
// queue and its lane. Otherwise the callbacks of later publishes could run first.
func TestLane_CallbacksRunBeforeStreamMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		inLane := make(map[string]bool) // guarded by c.mu
		submit := func(payload, key string) {
			p := publication("a", payload)
			p.IdempotencyKey = key
			c.submit(t.Context(), p, func(backlog.Outcome, error) {
				c.mu.Lock()
				defer c.mu.Unlock()
				inLane[payload] = c.lanes[p.Stream] != nil
			})
		}
		submit("1", "")
		blocker := db.next()
		submit("2", "")
		submit("3", "k") // retried in a lane after the unknown outcome
		blocker.commit()
		db.next().expect(t, "batch: 2 3").fail(errConnLost)
		time.Sleep(maxBackoff)
		db.next().expect(t, "lane: 3").commit()
		submit("4", "")
		db.next().expect(t, "batch: 4").commit()
		require.False(t, inLane["2"])
		require.True(t, inLane["3"])
		require.False(t, inLane["4"])
	})
}

func TestLane_ReturnsItemsToFrontOfSharedQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		db.next().commit("a")
		lane := db.next().expect(t, "lane: a1")
		p.publish(t.Context(), "b1")
		batch := db.next().expect(t, "batch: b1")
		p.publish(t.Context(), "a2", "b2", "a3")
		lane.commit()
		batch.commit()
		db.next().expect(t, "batch: a2 a3 b2").commit()
		p.expect(nil, "a1", "a2", "a3", "b1", "b2")
	})
}

func TestLane_RoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{Lanes: 2})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "x0")
		blocker := db.next()
		p.publish(t.Context(), "a1", "b1", "c1", "d1", "e1")
		blocker.commit()
		db.next().commit("a", "b", "c", "d", "e")
		var attemptOrder []string
		openTxs := []*fakeTransaction{db.next(), db.next()}
		stream := func(tx *fakeTransaction) string { return tx.items[0].publication.Stream.Scope }
		if stream(openTxs[0]) > stream(openTxs[1]) { // the two workers start in either order
			slices.Reverse(openTxs)
		}
		for range 10 {
			db.requireIdle() // no third transaction starts while both lane workers are busy
			tx := openTxs[0]
			attemptOrder = append(attemptOrder, stream(tx))
			time.Sleep(time.Second) // simulate the lock wait
			tx.fail(errLockTimeout)
			openTxs = []*fakeTransaction{openTxs[1], db.next()}
		}
		require.Equal(t, "[a b c d e a b c d e]", fmt.Sprint(attemptOrder))
		for len(openTxs) > 0 {
			openTxs[0].commit()
			openTxs = openTxs[1:]
			if p.completedCount() < 5 {
				openTxs = append(openTxs, db.next())
			}
		}
		p.expect(nil, "a1", "b1", "c1", "d1", "e1")
	})
}

func TestLane_QueueLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{MaxQueuedFrames: 40})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "x0")
		blocker := db.next()
		p.publish(t.Context(), "a1", "b1", "c1")
		blocker.commit()
		db.next().commit("a", "b", "c")
		lanes := []*fakeTransaction{db.next(), db.next(), db.next()}
		p.publish(t.Context(), numberedNames("a", 2, 11)...)
		p.expect(backlog.ErrPublishQueueFull, "a11") // one lane may use a quarter of MaxQueuedFrames
		p.publish(t.Context(), numberedNames("b", 2, 10)...)
		p.publish(t.Context(), "c2")
		p.expect(backlog.ErrPublishQueueFull, "b10", "c2") // all lanes together may use half of MaxQueuedFrames
		p.publish(t.Context(), "d1")
		db.next().expect(t, "batch: d1").commit()
		for _, tx := range lanes {
			tx.commit()
		}
		for len(c.lanes) > 0 || c.items.Used.Count > 0 {
			db.next().commit()
		}
		p.expect(nil, append(append(numberedNames("a", 1, 10), numberedNames("b", 1, 9)...), "c1", "d1")...)
	})
}

// The lock wait must end before the caller's deadline, so that the caller learns that the
// frame was not stored instead of getting an unknown outcome.
func TestLane_LockTimeoutPrecedesDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		p.publish(ctx, "a1")
		db.next().commit("a")
		lane := db.next().expect(t, "lane: a1")
		want := 270 * time.Millisecond // the 300 ms timeout minus a 10% safety margin
		require.Equal(t, want, lane.lockTimeout)
		p.publish(t.Context(), "a2")
		time.Sleep(lane.lockTimeout)
		lane.fail(errLockTimeout)
		p.expect(context.DeadlineExceeded, "a1")
		lane = db.next().expect(t, "lane: a2")
		require.Zero(t, lane.lockTimeout)
		lane.commit()
		p.expect(nil, "a2")
	})
}

// A publish that is queued behind a lock wait must learn the cause before its deadline, and one
// without a deadline must be logged and counted.
func TestLane_ReportsLockedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		var log strings.Builder
		c.logger = slog.New(slog.NewTextHandler(&log, nil))
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		db.next().commit("a")
		lane := db.next().expect(t, "lane: a1")
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		p.publish(ctx, "a2")
		time.Sleep(299 * time.Millisecond)
		p.expect(context.DeadlineExceeded, "a2")
		_, err := p.outcome("a2")
		assert.Equal(t, &backlog.StreamLockedError{Stream: backlog.StreamName{Channel: "c", Scope: "a"}, Err: context.DeadlineExceeded}, err)
		assert.ErrorAs(t, mapDefaultTimeout(t.Context(), err, errStreamLocked), new(*backlog.StreamLockedError))

		for range 15 {
			time.Sleep(time.Second)
			lane.fail(errLockTimeout)
			lane = db.next().expect(t, "lane: a1")
		}
		lane.commit()
		p.expect(nil, "a1")
		assert.EqualValues(t, 15, c.lockTimeouts.Load())
		assert.Equal(t, 2, strings.Count(log.String(), "channel=c scope=a"), log.String())
	})
}

func TestLane_CancelWhileQueued(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a1")
		db.next().commit("a")
		lane := db.next()
		ctx, cancel := context.WithCancel(t.Context())
		p.publish(ctx, "a2")
		p.publish(t.Context(), "a3")
		cancel()
		p.expect(context.Canceled, "a2")
		lane.commit()
		db.next().expect(t, "batch: a3").commit()
		require.Zero(t, c.laneUsage)
	})
}

// After a lost connection, frames with an idempotency key are retried ahead of the
// stream's later frames.
func TestLane_RetriesUnknownOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "x0")
		blocker := db.next()
		p.publish(t.Context(), "a1k", "a2", "a3k", "b1e")
		blocker.commit()
		batch := db.next().expect(t, "batch: a1k a2 a3k b1e")
		p.publish(t.Context(), "a4", "b2")
		batch.fail(errConnLost)
		p.expect(backlog.ErrOutcomeUnknown, "a2", "b1e")
		p.expectPending("a1k", "a3k")
		time.Sleep(maxBackoff)
		laneTx, batchTx := db.next(), db.next()
		if laneTx.mode == modeBatch {
			laneTx, batchTx = batchTx, laneTx
		}
		batchTx.expect(t, "batch: b2").commit()
		laneTx.expect(t, "lane: a1k a3k a4").fail(serverError("FATAL", "57P01")) // admin_shutdown
		p.expect(backlog.ErrOutcomeUnknown, "a4")
		time.Sleep(maxBackoff)
		db.next().expect(t, "lane: a1k a3k").commit()
		p.expect(nil, "a1k", "a3k")
	})
}

// During an outage, publishes that were never sent fail immediately. Publishes with an
// unknown outcome are retried until they time out.
func TestLane_UnknownOutcomeDuringOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{RetryTimeout: 10 * time.Second})
		p := newTestPublisher(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		p.publish(ctx, "a1k")
		blocker := db.next()
		p.publish(t.Context(), "b1k", "a2")
		db.dialError = errConnLost
		blocker.fail(errConnLost)
		time.Sleep(time.Second)
		p.expect(backlog.ErrUnavailable, "a2", "b1k")
		p.expectPending("a1k")
		time.Sleep(time.Second)
		p.expect(backlog.ErrOutcomeUnknown, "a1k")

		db.dialError = nil
		p.publish(t.Context(), "c1k")
		tx := db.next()
		db.dialError = errConnLost
		tx.fail(errConnLost)
		time.Sleep(9 * time.Second)
		p.expectPending("c1k")
		time.Sleep(2 * time.Second)
		p.expect(backlog.ErrOutcomeUnknown, "c1k")
	})
}

func TestLane_IsolatesRejectedFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "a0")
		blocker := db.next()
		p.publish(t.Context(), "a1", "a2", "a3", "a4")
		blocker.commit()
		db.next().commit("a")
		db.next().expect(t, "lane: a1 a2 a3 a4").fail(errInvalidData)
		db.next().expect(t, "lane: a1 a2").commit()
		db.next().expect(t, "lane: a3 a4").fail(errInvalidData)
		db.next().expect(t, "lane: a3").fail(errInvalidData)
		p.publish(t.Context(), "a5")
		db.next().expect(t, "lane: a4").commit()
		db.next().expect(t, "lane: a5").commit()
		p.expect(nil, "a1", "a2", "a4", "a5")
		_, err := p.outcome("a3")
		require.Error(t, err)
	})
}

// An operation such as a close can create a stream's lane while a batch that contains
// frames of the stream is in flight. The lane must wait for that batch. If the batch
// requeues the frames, the lane must publish them before it runs the operation.
func TestLane_WaitsForInFlightBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, db := startFakeCommitter(t, committerConfig{})
		p := newTestPublisher(t, c)
		p.publish(t.Context(), "x0")
		blocker := db.next()
		p.publish(t.Context(), "a1", "a2", "b1")
		blocker.commit()
		batch := db.next().expect(t, "batch: a1 a2 b1")
		p.publish(t.Context(), "a3")
		opResult := startOperation(t, c, "a", "close")
		synctest.Wait()
		p.publish(t.Context(), "a4")
		db.requireIdle()
		batch.commit("a")
		db.next().expect(t, "lane: a1 a2 a3").commit()
		db.next().expect(t, "lane: close").commit()
		require.NoError(t, <-opResult)
		db.next().expect(t, "batch: a4").commit()
		p.expect(nil, "a1", "a2", "a3", "a4", "b1")

		// The same holds if the batch rolls back.
		p.publish(t.Context(), "x1")
		blocker = db.next()
		p.publish(t.Context(), "c1", "d1")
		blocker.commit()
		batch = db.next().expect(t, "batch: c1 d1")
		opResult = startOperation(t, c, "c", "close")
		synctest.Wait()
		batch.fail(errLockTimeout)
		db.next().expect(t, "lane: c1").commit()
		db.next().expect(t, "lane: close").commit()
		time.Sleep(maxBackoff)
		db.next().expect(t, "batch: d1").commit()
		require.NoError(t, <-opResult)
		p.expect(nil, "c1", "d1")
	})
}

// startOperation queues an operation, labeled with payload, in a stream's lane.
func startOperation(t *testing.T, c *committer, scope, payload string) (done chan error) {
	t.Helper()
	it := &item{op: &operation{}, publication: backlog.Publication{Payload: []byte(payload)}}
	require.NoError(t, c.reserve(it))
	done = make(chan error, 1)
	go func() { done <- c.waitInLane(t.Context(), it, backlog.StreamName{Channel: "c", Scope: scope}) }()
	return done
}

func TestLane_LockedStreamDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	const sqlPublish = `select fanfare.publish('c', 'locked', 'external')`
	for _, test := range []struct {
		name, setupSQL, lockSQL, endSQL string
		want                            []string
	}{
		{"row locked", sqlPublish, `select from fanfare.streams where scope = 'locked' for update`, "commit", []string{"external"}},
		{"publish to existing stream", sqlPublish, sqlPublish, "commit", []string{"external", "external"}},
		{"publish to existing stream, rolled back", sqlPublish, sqlPublish, "rollback", []string{"external"}},
		{"publish to new stream", "", sqlPublish, "commit", []string{"external"}},
		{"publish to new stream, rolled back", "", sqlPublish, "rollback", nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			url := newMigratedDatabase(t)
			s, appConn := startStore(t, url), pgtest.Dial(t, url)
			if test.setupSQL != "" {
				pgtest.Exec(t, appConn, test.setupSQL)
			}
			pgtest.Exec(t, appConn, "begin")
			pgtest.Exec(t, appConn, test.lockSQL)

			want := test.want
			var blockedPublishes []*pendingPublish
			for i := range 5 {
				payload := fmt.Sprint("locked ", i)
				want = append(want, payload)
				blockedPublishes = append(blockedPublishes, submit(t.Context(), s, publication("locked", payload)))
				publishToUnlockedStreams(t, s, i)
			}
			for _, p := range blockedPublishes {
				require.True(t, p.isPending())
			}
			pgtest.Exec(t, appConn, test.endSQL)
			for i, p := range blockedPublishes {
				o := p.requireSuccess(t)
				require.Equal(t, uint64(len(test.want)+i+1), o.Position.Sequence, "i=%v", i)
			}
			require.Equal(t, want, storedPayloads(t, appConn, "locked"))
			for stream := range 50 {
				require.Equal(t, 5, len(storedPayloads(t, appConn, fmt.Sprint("free ", stream))), "stream=%v", stream)
			}
		})
	}
}

// publishToUnlockedStreams publishes one frame to each of 50 unlocked streams.
func publishToUnlockedStreams(t *testing.T, s *Store, round int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	err := publishConcurrently(ctx, 50, 1, func(ctx context.Context, caller, _ int) error {
		_, err := backlog.Publish(ctx, s, publication(fmt.Sprint("free ", caller), fmt.Sprint(round)))
		return err
	})
	require.NoError(t, err)
}

// A publish whose deadline expires while it waits in a lane must fail with
// DeadlineExceeded, not with an unknown outcome.
func TestLane_Deadline(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, appConn := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, appConn, "begin")
	pgtest.Exec(t, appConn, `select fanfare.publish('c', 'locked', 'external')`)
	var noDeadlinePublishes []*pendingPublish
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		expiringPublish := submit(ctx, s, publication("locked", "expiring"))
		noDeadlinePublishes = append(noDeadlinePublishes, submit(t.Context(), s, publication("locked", "no deadline")))
		_, err := expiringPublish.wait(t)
		return err
	})
	assert.ErrorIs(t, err, context.DeadlineExceeded)
	pgtest.Exec(t, appConn, "commit")
	for _, p := range noDeadlinePublishes {
		p.requireSuccess(t)
	}
	got, want := storedPayloads(t, appConn, "locked"), append([]string{"external"}, slices.Repeat([]string{"no deadline"}, len(noDeadlinePublishes))...)
	require.Equal(t, want, got)
}

// Behind another waiter, such as a second replica, a lane waits for two locks in turn. The deadline
// must limit their sum.
func TestLane_DeadlineBehindOtherWaiter(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, appConn, otherConn := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	submit(t.Context(), s, publication("locked", "first")).requireSuccess(t)
	pgtest.Exec(t, appConn, "begin")
	pgtest.Exec(t, appConn, `select fanfare.publish('c', 'locked', 'external')`)
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		pid := otherConn.PgConn().PID()
		otherWaiter := runConcurrently(1, func(int) error {
			_, err := otherConn.Exec(t.Context(), `select fanfare._await_stream('c', 'locked', 500)`)
			return err
		})
		defer func() { <-otherWaiter }() //nolint:errcheck // its lock timeout is expected
		testenv.Eventually(t, "the other session to wait", func() bool {
			return len(otherWaiter) > 0 || pgtest.Query[bool](t, appConn, "select pg_blocking_pids($1) <> '{}'", pid)
		})
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := submit(ctx, s, publication("locked", "expiring")).wait(t)
		return err
	})
	require.ErrorAs(t, err, new(*backlog.StreamLockedError))
}

// A deadline that is too short for the batch must not fail the other callers' frames.
func TestLane_DeadlineLimitsOnlyWaitForStream(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, conn := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `create function slow() returns trigger language plpgsql as $$ begin perform pg_sleep(0.6); return null; end $$`)
	pgtest.Exec(t, conn, `create trigger slow after insert on fanfare.channel_frames execute function slow()`)
	_, err := s.committer.runPublish(t.Context(), modeLane, func() ([]*item, time.Duration) {
		return []*item{newItem(publication("s", "x"), nil)}, 500 * time.Millisecond
	})
	require.NoError(t, err)
}

func TestLane_MoreLanesThanWorkers(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	longLockConn, shortLockConn := pgtest.Dial(t, url), pgtest.Dial(t, url)
	for conn, scope := range map[*pgx.Conn]string{longLockConn: "locked", shortLockConn: "freed"} {
		pgtest.Exec(t, conn, "begin")
		for i := range 12 {
			pgtest.Exec(t, conn, `select fanfare.publish('c', $1, 'external')`, fmt.Sprint(scope, i))
		}
	}
	var longLockPublishes, shortLockPublishes []*pendingPublish
	for i := range 12 {
		longLockPublishes = append(longLockPublishes, submit(t.Context(), s, publication(fmt.Sprint("locked", i), "x")))
		shortLockPublishes = append(shortLockPublishes, submit(t.Context(), s, publication(fmt.Sprint("freed", i), "x")))
	}
	publishToUnlockedStreams(t, s, 0)
	pgtest.Exec(t, shortLockConn, "rollback")
	for _, p := range shortLockPublishes {
		p.requireSuccess(t)
	}
	for _, p := range longLockPublishes {
		require.True(t, p.isPending())
	}
	pgtest.Exec(t, longLockConn, "rollback")
	for _, p := range longLockPublishes {
		p.requireSuccess(t)
	}
}

// The store must release its locks before deadlock_timeout, so that the application is
// never the deadlock victim. The test does not run in parallel, because CPU contention
// could delay the store beyond that timeout.
func TestLane_ApplicationWinsDeadlocks(t *testing.T) {
	url := newMigratedDatabase(t) + "&deadlock_timeout=500ms"
	s, appConn := startStore(t, url), pgtest.Dial(t, url)
	require.EqualValues(t, 1, mustPublish(t, s, publication("a", "0")).Position.Sequence)
	require.Equal(t, 400*time.Millisecond, time.Duration(s.committer.lockTimeout.Load())) // 80% of deadlock_timeout
	mustPublish(t, s, publication("b", "0"))
	for range 5 {
		pgtest.Exec(t, appConn, "begin")
		pgtest.Exec(t, appConn, `select fanfare.publish('c', 'b', 'external')`)
		batch := make(chan error, 1)
		go func() { // locks stream "a", then waits for "b"
			_, err := s.PublishBatch(t.Context(), []backlog.Publication{publication("a", "1"), publication("b", "1")})
			batch <- err
		}()
		monitorConn := pgtest.Dial(t, url)
		testenv.Eventually(t, "the batch to block on the application's lock", func() bool {
			return pgtest.Query[int](t, monitorConn, blockedSessionsSQL) > 0
		})
		pgtest.Exec(t, appConn, `select fanfare.publish('c', 'a', 'external')`)
		pgtest.Exec(t, appConn, "commit")
		require.NoError(t, <-batch)
	}
	require.Len(t, storedPayloads(t, appConn, "a"), 11)
	require.Len(t, storedPayloads(t, appConn, "b"), 11)
}

// lock_timeout must expire before the role's statement_timeout, because the store retries
// after a lock timeout, whereas a statement timeout fails the publish.
func TestLockTimeout_StaysBelowStatementTimeout(t *testing.T) {
	t.Parallel()
	s := startStore(t, newMigratedDatabase(t)+"&statement_timeout=1900")
	mustPublish(t, s, publication("s", "1"))
	require.EqualValues(t, 760, s.committer.lockTimeoutMillis(0)) // 80% of half the statement_timeout
}
