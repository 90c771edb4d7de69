package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// awaitLaneItems waits until the lanes hold exactly n items. A lane is a separate publish
// queue for a stream that another transaction has locked.
func awaitLaneItems(t *testing.T, s *Store, n int) {
	t.Helper()
	testenv.Eventually(t, fmt.Sprint(n, " items in lanes"), func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.laneUsage.Count == n
	})
}

// blockedSessionsSQL counts the store's sessions that are waiting for a lock.
const blockedSessionsSQL = `select count(*) from pg_stat_activity
	where datname = current_database() and application_name like 'fanfare-publish%' and wait_event_type = 'Lock'`

// Operations (atomic batches and closes) that wait for a locked stream must neither
// occupy all connections nor keep their other streams locked.
func TestOperation_LockedStreamDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("existing", "0"))
	mustPublish(t, s, publication("shared", "0"))
	lockingConn := pgtest.Dial(t, url)
	lockStreams(t, lockingConn, "existing", "new")

	const callers = 20
	closeResults := runConcurrently(callers, func(i int) error { return closeStream(context.Background(), s, []string{"existing", "new"}[i%2]) })
	batchResults := runConcurrently(callers, func(i int) error {
		return publishBatch(context.Background(), s, "batch", "shared", []string{"existing", "new"}[i%2])
	})
	testenv.Eventually(t, "all operations to wait in the two locked streams' lanes", func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.laneUsage.Count == 2*callers && len(s.committer.lanes) == 2
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for i := range 10 {
		// Ignore sessions that are waiting for the NOTIFY lock, whose wait event is 'object'.
		require.LessOrEqual(t, pgtest.Query[int](t, admin, blockedSessionsSQL+" and wait_event <> 'object'"), 2, "at most one session may wait for each locked stream")
		mustPublish(t, s, publication("shared", fmt.Sprint(i)))
		require.NoError(t, publishBatch(ctx, s, "free", "a", "shared", "z"))
		require.NoError(t, closeStream(ctx, s, "a"))
		require.NoError(t, closeStream(ctx, s, "missing"))
	}
	require.Empty(t, closeResults)
	require.Empty(t, batchResults)
	pgtest.Exec(t, lockingConn, "commit")
	for range callers {
		require.NoError(t, <-closeResults)
		require.NoError(t, <-batchResults)
	}
	// The stream has the initial frame, 10 single frames and 10 batch frames from the loop,
	// and one frame from each batch that was blocked.
	require.Equal(t, 1+10+10+callers, pgtest.Query[int](t, admin, `select head from fanfare.streams where scope = 'shared'`))
	testenv.Eventually(t, "all queue capacity to be released", func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.items.Used == commitqueue.Size{} && s.committer.laneUsage == commitqueue.Size{} && s.committer.operationUsage == commitqueue.Size{} && len(s.committer.lanes) == 0
	})
}

// A lane is removed when all its callers have timed out, even if the stream is still
// locked. Without the cache of locked streams, each new caller would occupy a connection
// again just to rediscover the lock.
func TestOperation_CachesLockedStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startFakeCommitter(t, committerConfig{})
		op := &operation{
			streams: []backlog.StreamName{{Channel: "c"}},
			run:     func(context.Context, *pgxpool.Conn, lockTimeouts) error { return errLockTimeout },
		}
		require.ErrorAs(t, c.runOnce(t.Context(), nil, &item{op: op}, lockTimeouts{}), new(*streamLockedError))
		_, cached := c.knownLockedStream(op)
		require.True(t, cached)
		require.Less(t, c.nextRowLockTimeout(&item{}), initialRowLockTimeout)

		time.Sleep(lockedStreamTTL + time.Millisecond)
		_, cached = c.knownLockedStream(op)
		require.False(t, cached)
		c.recordContentionLocked(backlog.StreamName{Channel: "other"}, time.Now())
		require.Len(t, c.lockedUntil, 1)
	})
}

// Without a deadline, operations fail with ErrUnavailable after RetryTimeout.
func TestOperation_RetryTimeout(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockingConn := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("locked", "0"))
	lockStreams(t, lockingConn, "locked")
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		store := openStoreOn(t, Config{URL: url}, func(c *committerConfig) { c.RetryTimeout = timeout })
		defer store.stop()
		s := store.Store
		done := runConcurrently(10, func(i int) error {
			if i%2 == 0 {
				return closeStream(context.Background(), s, "locked")
			}
			return publishBatch(context.Background(), s, "late", "free", "locked")
		})
		var errs []error
		for range cap(done) {
			err := <-done
			if !errors.Is(err, backlog.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, errStreamLocked) {
				errs = append(errs, fmt.Errorf("got %w, want ErrUnavailable", err))
			}
		}
		return errors.Join(errs...)
	})
	assert.NoError(t, err)
	pgtest.Exec(t, lockingConn, "commit")
	assert.NoError(t, closeStream(t.Context(), s, "locked"))
	require.Equal(t, []string{"0", "external"}, storedPayloads(t, lockingConn, "locked"))
	require.Empty(t, storedPayloads(t, lockingConn, "free"))
}

// Deadlines and cancellation apply whether an operation waits for a lock or for the
// semaphore that limits the number of concurrent operations.
func TestOperation_DeadlineAndCancel(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockingConn := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("locked", "0"))
	lockStreams(t, lockingConn, "locked")
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		return checkAllDeadlineExceeded(runConcurrently(12, func(i int) error {
			if i%2 == 0 {
				return closeStream(ctx, s, "locked")
			}
			return publishBatch(ctx, s, "late", "free", "locked")
		}))
	})
	require.NoError(t, err)
	awaitLaneItems(t, s, 0)
	require.Empty(t, storedPayloads(t, lockingConn, "free"))
	ctx, cancel := context.WithCancel(t.Context())
	closeResults := runConcurrently(12, func(int) error { return closeStream(ctx, s, "locked") })
	awaitLaneItems(t, s, cap(closeResults))
	cancel()
	for range cap(closeResults) { // a close that is already executing has an unknown outcome
		requireErrorIsOneOf(t, <-closeResults, context.Canceled, backlog.ErrOutcomeUnknown)
	}
	pgtest.Exec(t, lockingConn, "commit")
	require.Equal(t, []string{"0", "external"}, storedPayloads(t, lockingConn, "locked"))
}

// One locked stream may use only a quarter of the queue.
func TestOperation_QueueLimit(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedFrames = 40 })
	lockingConn := pgtest.Dial(t, url)
	lockStreams(t, lockingConn, "locked")
	done := runConcurrently(100, func(int) error { return closeStream(t.Context(), s, "locked") })
	for range 90 {
		require.ErrorIs(t, <-done, backlog.ErrPublishQueueFull)
	}
	require.NoError(t, publishBatch(t.Context(), s, "x", "free", "other"))
	mustPublish(t, s, publication("free", "x"))
	pgtest.Exec(t, lockingConn, "commit")
	for range 10 {
		require.NoError(t, <-done)
	}
}

func TestOperation_QueueByteLimit(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedBytes = 4 << 20 })
	lockingConn := pgtest.Dial(t, url)
	lockStreams(t, lockingConn, "locked")
	largeFrame := publication("locked", "")
	largeFrame.Payload = make([]byte, 400<<10)
	done := runConcurrently(20, func(int) error {
		_, err := s.PublishBatch(context.Background(), []backlog.Publication{largeFrame})
		return err
	})
	for range 18 {
		require.ErrorIs(t, <-done, backlog.ErrPublishQueueFull)
	}
	mustPublish(t, s, publication("free", "x"))
	pgtest.Exec(t, lockingConn, "commit")
	for range 2 { // two batches fit in a lane's quarter of the queue
		require.NoError(t, <-done)
	}
}

// A batch waits for each locked stream in turn without locking its other streams.
func TestOperation_MovesBetweenLanes(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, connLockingB, connLockingC := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	for _, scope := range []string{"a", "b", "c"} {
		mustPublish(t, s, publication(scope, "0"))
	}
	lockStreams(t, connLockingB, "b")
	lockStreams(t, connLockingC, "c")
	done := runConcurrently(1, func(int) error { return publishBatch(context.Background(), s, "1", "a", "b", "c") })
	inLaneOf := func(scope string) func() bool {
		return func() bool {
			s.committer.mu.Lock()
			defer s.committer.mu.Unlock()
			l := s.committer.lanes[publication(scope, "").Stream]
			return l != nil && l.usage.Count == 1
		}
	}
	testenv.Eventually(t, "the batch to enter a lane", func() bool { return inLaneOf("b")() || inLaneOf("c")() })
	mustPublish(t, s, publication("a", "1"))
	pgtest.Exec(t, connLockingB, "commit")
	testenv.Eventually(t, "the batch to enter the lane of c", inLaneOf("c"))
	for range 5 {
		mustPublish(t, s, publication("a", "x"))
		mustPublish(t, s, publication("b", "x"))
	}
	pgtest.Exec(t, connLockingC, "commit")
	require.NoError(t, <-done)
	for scope, want := range map[string]int{"a": 8, "b": 8, "c": 3} {
		require.Equal(t, want, len(storedPayloads(t, connLockingC, scope)), scope)
	}
}

func TestOperation_OrderedWithPublishesInLane(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockingConn := startStore(t, url), pgtest.Dial(t, url)
	lockStreams(t, lockingConn, "locked")
	queuedCount := 0
	awaitQueued := func() {
		queuedCount++
		awaitLaneItems(t, s, queuedCount)
	}
	first := submit(t.Context(), s, publication("locked", "1"))
	awaitQueued()
	batch := runConcurrently(1, func(int) error { return publishBatch(context.Background(), s, "2", "locked", "other") })
	awaitQueued()
	var closeOutcome backlog.CloseOutcome
	closeResult := runConcurrently(1, func(int) (err error) {
		closeOutcome, err = s.CloseStream(context.Background(), publication("locked", "").Stream, nil)
		return err
	})
	awaitQueued()
	next := submit(t.Context(), s, publication("locked", "3"))
	awaitQueued()
	pgtest.Exec(t, lockingConn, "commit")
	require.NoError(t, errors.Join(<-batch, <-closeResult))
	position := first.requireSuccess(t).Position
	reopenedPosition := next.requireSuccess(t).Position
	require.EqualValues(t, 2, position.Sequence)
	require.EqualValues(t, 3, closeOutcome.Last.Sequence)
	require.EqualValues(t, 1, reopenedPosition.Sequence)
	require.NotEqual(t, position.Epoch, reopenedPosition.Epoch)
}

// When there are more lanes than workers, the workers use shorter lock timeouts. Otherwise
// a lane whose stream has been unlocked could wait a long time for a free worker.
func TestOperation_ManyLockedStreams(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s, lockingConn, otherLockingConn, admin := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	scopes := numberedNames("locked", 1, 100)
	lockStreams(t, lockingConn, scopes...)
	lockStreams(t, otherLockingConn, "freed")
	blockedResults := runConcurrently(len(scopes), func(i int) error { return closeStream(context.Background(), s, scopes[i]) })
	freedResult := runConcurrently(1, func(int) error { return closeStream(context.Background(), s, "freed") })
	awaitLaneItems(t, s, len(scopes)+1)
	require.LessOrEqual(t, pgtest.Query[int](t, admin, blockedSessionsSQL), s.cfg.Lanes)
	testenv.Eventually(t, "a shortened lane timeout", func() bool {
		timeout := s.committer.laneLockTimeout()
		return timeout > 0 && timeout < maxLockTimeout/4
	})
	pgtest.Exec(t, otherLockingConn, "commit")
	require.NoError(t, <-freedResult)
	pgtest.Exec(t, lockingConn, "commit")
	for range scopes {
		assert.NoError(t, <-blockedResults)
	}
}
