package pgbacklog

import (
	"context"
	"fmt"
	"slices"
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

// In the tests with a fake database, "a1" is frame 1 of stream "a", and the suffix "k"
// adds an idempotency key. commit("a") commits but reports stream "a" as locked.
func TestLane_ReceivesBusyStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "a0")
		blocker := f.next()
		p.publish(t.Context(), "a1", "b1", "a2")
		blocker.commit()
		batch := f.next().expect(t, "batch: a1 b1 a2")
		p.publish(t.Context(), "b2", "a3")
		batch.commit("a")
		p.expect(nil, "b1")

		txs := map[string]*fakeTransaction{}
		for range 2 {
			tx := f.next()
			txs[tx.mode] = tx
		}
		lane := txs[modeLane].expect(t, "lane: a1 a2 a3")
		txs[modeBatch].expect(t, "batch: b2").commit()
		p.publish(t.Context(), "a4", "b3")
		f.next().expect(t, "batch: b3").commit()
		p.expectPending("a1", "a2", "a3", "a4")
		lane.fail(errLockTimeout)
		time.Sleep(maxBackoff)
		lane = f.next().expect(t, "lane: a1 a2 a3 a4")
		p.publish(t.Context(), "a5")
		lane.commit()
		p.expect(nil, "a1", "a2", "a3", "a4")
		f.next().expect(t, "batch: a5").commit() // back in the shared queue
		p.expect(nil, "a5")
		require.Empty(t, c.lanes)
	})
}

// Callbacks must run before a stream moves between the shared queue and its lane.
// Otherwise the callbacks of later frames could overtake them.
func TestLane_CallbacksRunBeforeStreamMoves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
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
		blocker := f.next()
		submit("2", "")
		submit("3", "k") // retried in a lane after the unknown outcome
		blocker.commit()
		f.next().expect(t, "batch: 2 3").fail(errConnLost)
		time.Sleep(maxBackoff)
		f.next().expect(t, "lane: 3").commit()
		submit("4", "")
		f.next().expect(t, "batch: 4").commit()
		require.False(t, inLane["2"])
		require.True(t, inLane["3"])
		require.False(t, inLane["4"])
	})
}

func TestLane_ReturnsItemsToFront(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "a1")
		f.next().commit("a")
		lane := f.next().expect(t, "lane: a1")
		p.publish(t.Context(), "b1")
		batch := f.next().expect(t, "batch: b1")
		p.publish(t.Context(), "a2", "b2", "a3")
		lane.commit()
		batch.commit()
		f.next().expect(t, "batch: a2 a3 b2").commit()
		p.expect(nil, "a1", "a2", "a3", "b1", "b2")
	})
}

func TestLane_RoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{Lanes: 2})
		p := newCaller(t, c)
		p.publish(t.Context(), "x0")
		blocker := f.next()
		p.publish(t.Context(), "a1", "b1", "c1", "d1", "e1")
		blocker.commit()
		f.next().commit("a", "b", "c", "d", "e")
		var turns []string
		open := []*fakeTransaction{f.next(), f.next()}
		stream := func(tx *fakeTransaction) string { return tx.items[0].publication.Stream.Scope }
		if stream(open[0]) > stream(open[1]) { // the two workers start in either order
			slices.Reverse(open)
		}
		for range 10 {
			f.requireIdle() // two at a time
			tx := open[0]
			turns = append(turns, stream(tx))
			time.Sleep(time.Second) // simulate the lock wait
			tx.fail(errLockTimeout)
			open = []*fakeTransaction{open[1], f.next()}
		}
		require.Equal(t, "[a b c d e a b c d e]", fmt.Sprint(turns))
		for len(open) > 0 {
			open[0].commit()
			open = open[1:]
			if p.completed() < 5 {
				open = append(open, f.next())
			}
		}
		p.expect(nil, "a1", "b1", "c1", "d1", "e1")
	})
}

func TestLane_QueueLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{MaxQueuedFrames: 40})
		p := newCaller(t, c)
		p.publish(t.Context(), "x0")
		blocker := f.next()
		p.publish(t.Context(), "a1", "b1", "c1")
		blocker.commit()
		f.next().commit("a", "b", "c")
		lanes := []*fakeTransaction{f.next(), f.next(), f.next()}
		p.publish(t.Context(), numberedNames("a", 2, 11)...)
		p.expect(backlog.ErrPublishQueueFull, "a11") // one lane may use a quarter of MaxQueuedFrames
		p.publish(t.Context(), numberedNames("b", 2, 10)...)
		p.publish(t.Context(), "c2")
		p.expect(backlog.ErrPublishQueueFull, "b10", "c2") // all lanes together may use half of MaxQueuedFrames
		p.publish(t.Context(), "d1")
		f.next().expect(t, "batch: d1").commit()
		for _, tx := range lanes {
			tx.commit()
		}
		for len(c.lanes) > 0 || c.items.Used.Count > 0 {
			f.next().commit()
		}
		p.expect(nil, append(append(numberedNames("a", 1, 10), numberedNames("b", 1, 9)...), "c1", "d1")...)
	})
}

// The lock wait must end early enough to report a definite failure.
func TestLane_LockTimeoutPrecedesDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		p.publish(ctx, "a1")
		f.next().commit("a")
		lane := f.next().expect(t, "lane: a1")
		want := 270 * time.Millisecond
		require.Equal(t, want, lane.lockTimeout)
		p.publish(t.Context(), "a2")
		time.Sleep(lane.lockTimeout)
		lane.fail(errLockTimeout)
		p.expect(context.DeadlineExceeded, "a1")
		lane = f.next().expect(t, "lane: a2")
		require.Zero(t, lane.lockTimeout)
		lane.commit()
		p.expect(nil, "a2")
	})
}

func TestLane_CancelWhileQueued(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "a1")
		f.next().commit("a")
		lane := f.next()
		ctx, cancel := context.WithCancel(t.Context())
		p.publish(ctx, "a2")
		p.publish(t.Context(), "a3")
		cancel()
		p.expect(context.Canceled, "a2")
		lane.commit()
		f.next().expect(t, "batch: a3").commit()
		require.Zero(t, c.inLanes)
	})
}

// After a lost connection, keyed frames are retried ahead of the stream's later frames.
func TestLane_RetriesUnknownOutcomes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "x0")
		blocker := f.next()
		p.publish(t.Context(), "a1k", "a2", "a3k", "b1")
		blocker.commit()
		batch := f.next().expect(t, "batch: a1k a2 a3k b1")
		p.publish(t.Context(), "a4", "b2")
		batch.fail(errConnLost)
		p.expect(backlog.ErrOutcomeUnknown, "a2", "b1")
		p.expectPending("a1k", "a3k")
		time.Sleep(maxBackoff)
		first, second := f.next(), f.next()
		if first.mode == modeBatch {
			first, second = second, first
		}
		second.expect(t, "batch: b2").commit()
		first.expect(t, "lane: a1k a3k a4").fail(serverError("FATAL", "57P01"))
		p.expect(backlog.ErrOutcomeUnknown, "a4")
		time.Sleep(maxBackoff)
		f.next().expect(t, "lane: a1k a3k").commit()
		p.expect(nil, "a1k", "a3k")
	})
}

// During an outage, unsent items fail immediately and retries eventually time out.
func TestLane_UnknownOutcomeDuringOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{RetryTimeout: 10 * time.Second})
		p := newCaller(t, c)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		p.publish(ctx, "a1k")
		blocker := f.next()
		p.publish(t.Context(), "b1k", "a2")
		f.dialError = errConnLost
		blocker.fail(errConnLost)
		time.Sleep(time.Second)
		p.expect(backlog.ErrUnavailable, "a2", "b1k")
		p.expectPending("a1k")
		time.Sleep(time.Second)
		p.expect(backlog.ErrOutcomeUnknown, "a1k")

		f.dialError = nil
		p.publish(t.Context(), "c1k")
		tx := f.next()
		f.dialError = errConnLost
		tx.fail(errConnLost)
		time.Sleep(9 * time.Second)
		p.expectPending("c1k")
		time.Sleep(2 * time.Second)
		p.expect(backlog.ErrOutcomeUnknown, "c1k")
	})
}

func TestLane_IsolatesRejectedFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "a0")
		blocker := f.next()
		p.publish(t.Context(), "a1", "a2", "a3", "a4")
		blocker.commit()
		f.next().commit("a")
		f.next().expect(t, "lane: a1 a2 a3 a4").fail(errInvalidData)
		f.next().expect(t, "lane: a1 a2").commit()
		f.next().expect(t, "lane: a3 a4").fail(errInvalidData)
		f.next().expect(t, "lane: a3").fail(errInvalidData)
		p.publish(t.Context(), "a5")
		f.next().expect(t, "lane: a4").commit()
		f.next().expect(t, "lane: a5").commit()
		p.expect(nil, "a1", "a2", "a4", "a5")
		_, err := p.outcome("a3")
		require.Error(t, err)
	})
}

// If an operation opens a lane while a batch with the stream's frames is in flight, the
// lane must wait for that batch and then run its requeued frames first.
func TestLane_ParkedDuringBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, f := startFakeCommitter(t, committerConfig{})
		p := newCaller(t, c)
		p.publish(t.Context(), "x0")
		blocker := f.next()
		p.publish(t.Context(), "a1", "a2", "b1")
		blocker.commit()
		batch := f.next().expect(t, "batch: a1 a2 b1")
		p.publish(t.Context(), "a3")
		opResult := startOperation(t, c, "a", "close")
		synctest.Wait()
		p.publish(t.Context(), "a4")
		f.requireIdle()
		batch.commit("a")
		f.next().expect(t, "lane: a1 a2 a3").commit()
		f.next().expect(t, "lane: close").commit()
		require.NoError(t, <-opResult)
		f.next().expect(t, "batch: a4").commit()
		p.expect(nil, "a1", "a2", "a3", "a4", "b1")

		// The same holds if the batch rolls back.
		p.publish(t.Context(), "x1")
		blocker = f.next()
		p.publish(t.Context(), "c1", "d1")
		blocker.commit()
		batch = f.next().expect(t, "batch: c1 d1")
		opResult = startOperation(t, c, "c", "close")
		synctest.Wait()
		batch.fail(errLockTimeout)
		f.next().expect(t, "lane: c1").commit()
		f.next().expect(t, "lane: close").commit()
		time.Sleep(maxBackoff)
		f.next().expect(t, "batch: d1").commit()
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
		name, before, hold, end string
		want                    []string
	}{
		{"row locked", sqlPublish, `select from fanfare.streams where scope = 'locked' for update`, "commit", []string{"external"}},
		{"published", sqlPublish, sqlPublish, "commit", []string{"external", "external"}},
		{"published, rolled back", sqlPublish, sqlPublish, "rollback", []string{"external"}},
		{"first frame", "", sqlPublish, "commit", []string{"external"}},
		{"first frame, rolled back", "", sqlPublish, "rollback", nil},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			url := newSchema(t)
			s, external := startStore(t, url), pgtest.Dial(t, url)
			if test.before != "" {
				pgtest.Exec(t, external, test.before)
			}
			pgtest.Exec(t, external, "begin")
			pgtest.Exec(t, external, test.hold)

			want := test.want
			var locked []*pendingPublish
			for i := range 5 {
				payload := fmt.Sprint("locked ", i)
				want = append(want, payload)
				locked = append(locked, submit(t.Context(), s, publication("locked", payload)))
				mustPublishRound(t, s, i)
			}
			for _, p := range locked {
				require.True(t, p.isPending())
			}
			pgtest.Exec(t, external, test.end)
			for i, p := range locked {
				o := p.requireSuccess(t)
				require.Equal(t, uint64(len(test.want)+i+1), o.Position.Sequence, "i=%v", i)
			}
			require.Equal(t, want, storedPayloads(t, external, "locked"))
			for stream := range 50 {
				require.Equal(t, 5, len(storedPayloads(t, external, fmt.Sprint("free ", stream))), "stream=%v", stream)
			}
		})
	}
}

// mustPublishRound publishes one frame to each of 50 unlocked streams.
func mustPublishRound(t *testing.T, s *Store, round int) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	err := publishConcurrently(ctx, 50, 1, func(ctx context.Context, caller, _ int) error {
		_, err := backlog.Publish(ctx, s, publication(fmt.Sprint("free ", caller), fmt.Sprint(round)))
		return err
	})
	require.NoError(t, err)
}

// A deadline in a lane must yield a definite failure, not an unknown outcome.
func TestLane_Deadline(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, external := startStore(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, external, "begin")
	pgtest.Exec(t, external, `select fanfare.publish('c', 'locked', 'external')`)
	var late []*pendingPublish
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		early := submit(ctx, s, publication("locked", "early"))
		late = append(late, submit(t.Context(), s, publication("locked", "late")))
		_, err := early.wait(t)
		return err
	})
	assert.ErrorIs(t, err, context.DeadlineExceeded)
	pgtest.Exec(t, external, "commit")
	for _, p := range late {
		p.requireSuccess(t)
	}
	got, want := storedPayloads(t, external, "locked"), append([]string{"external"}, slices.Repeat([]string{"late"}, len(late))...)
	require.Equal(t, want, got)
}

func TestLane_MoreLanesThanWorkers(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s := startStore(t, url)
	locked, freed := pgtest.Dial(t, url), pgtest.Dial(t, url)
	for conn, scope := range map[*pgx.Conn]string{locked: "locked", freed: "freed"} {
		pgtest.Exec(t, conn, "begin")
		for i := range 12 {
			pgtest.Exec(t, conn, `select fanfare.publish('c', $1, 'external')`, fmt.Sprint(scope, i))
		}
	}
	var waiting, free []*pendingPublish
	for i := range 12 {
		waiting = append(waiting, submit(t.Context(), s, publication(fmt.Sprint("locked", i), "x")))
		free = append(free, submit(t.Context(), s, publication(fmt.Sprint("freed", i), "x")))
	}
	mustPublishRound(t, s, 0)
	pgtest.Exec(t, freed, "rollback")
	for _, p := range free {
		p.requireSuccess(t)
	}
	for _, p := range waiting {
		require.True(t, p.isPending())
	}
	pgtest.Exec(t, locked, "rollback")
	for _, p := range waiting {
		p.requireSuccess(t)
	}
}

// The store must release its locks before deadlock_timeout, so that the application is
// never the deadlock victim. The test is serial because it races with that timeout.
func TestLane_ApplicationWinsDeadlocks(t *testing.T) {
	url := newSchema(t) + "&deadlock_timeout=500ms"
	s, external := startStore(t, url), pgtest.Dial(t, url)
	require.EqualValues(t, 1, mustPublish(t, s, publication("a", "0")).Position.Sequence)
	require.Equal(t, 400*time.Millisecond, time.Duration(s.committer.lockTimeout.Load()))
	mustPublish(t, s, publication("b", "0"))
	for range 5 {
		pgtest.Exec(t, external, "begin")
		pgtest.Exec(t, external, `select fanfare.publish('c', 'b', 'external')`)
		batch := make(chan error, 1)
		go func() { // locks stream "a", then waits for "b"
			_, err := s.PublishBatch(t.Context(), []backlog.Publication{publication("a", "1"), publication("b", "1")})
			batch <- err
		}()
		other := pgtest.Dial(t, url)
		testenv.Eventually(t, "the batch to block on the application's lock", func() bool {
			return pgtest.Query[int](t, other, blockedSessionsSQL) > 0
		})
		pgtest.Exec(t, external, `select fanfare.publish('c', 'a', 'external')`)
		pgtest.Exec(t, external, "commit")
		require.NoError(t, <-batch)
	}
	require.Len(t, storedPayloads(t, external, "a"), 11)
	require.Len(t, storedPayloads(t, external, "b"), 11)
}

// A lock wait must end with lock_timeout, which is retried, before the role's
// statement_timeout fails the publish.
func TestLockTimeout_StaysBelowStatementTimeout(t *testing.T) {
	t.Parallel()
	s := startStore(t, newSchema(t)+"&statement_timeout=1900")
	mustPublish(t, s, publication("s", "1"))
	require.EqualValues(t, 760, s.committer.lockTimeoutMillis(0))
}
