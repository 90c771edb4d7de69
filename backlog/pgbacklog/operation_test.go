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

// awaitLaneItems waits until the lanes hold exactly n items.
func awaitLaneItems(t *testing.T, s *Store, n int) {
	t.Helper()
	testenv.Eventually(t, fmt.Sprint(n, " items in lanes"), func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.inLanes.Count == n
	})
}

// blockedSessionsSQL counts the store's sessions that are waiting for a lock.
const blockedSessionsSQL = `select count(*) from pg_stat_activity
	where datname = current_database() and application_name like 'fanfare-publish%' and wait_event_type = 'Lock'`

// Operations (atomic batches and closes) that wait for a locked stream must neither
// occupy all connections nor keep their other streams locked.
func TestOperation_LockedStreamDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, admin := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("row", "0"))
	mustPublish(t, s, publication("shared", "0"))
	external := pgtest.Dial(t, url)
	lockStreams(t, external, "row", "new") // a locked row, and one that is being created

	const callers = 20
	closes := runConcurrently(callers, func(i int) error { return closeStream(context.Background(), s, []string{"row", "new"}[i%2]) })
	batches := runConcurrently(callers, func(i int) error {
		return publishBatch(context.Background(), s, "batch", "shared", []string{"row", "new"}[i%2])
	})
	testenv.Eventually(t, "all operations to wait in the two locked streams' lanes", func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.inLanes.Count == 2*callers && len(s.committer.lanes) == 2
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	for i := range 10 {
		require.LessOrEqual(t, pgtest.Query[int](t, admin, blockedSessionsSQL+" and wait_event <> 'object'"), 2, "one session per locked stream")
		mustPublish(t, s, publication("shared", fmt.Sprint(i)))
		require.NoError(t, publishBatch(ctx, s, "free", "a", "shared", "z"))
		require.NoError(t, closeStream(ctx, s, "a"))
		require.NoError(t, closeStream(ctx, s, "missing"))
	}
	require.Empty(t, closes)
	require.Empty(t, batches)
	pgtest.Exec(t, external, "commit")
	for range callers {
		require.NoError(t, <-closes)
		require.NoError(t, <-batches)
	}
	require.Equal(t, 1+10+10+callers, pgtest.Query[int](t, admin, `select head from fanfare.streams where scope = 'shared'`))
	testenv.Eventually(t, "all queue capacity to be released", func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.items.Used == commitqueue.Size{} && s.committer.inLanes == commitqueue.Size{} && s.committer.operations == commitqueue.Size{} && len(s.committer.lanes) == 0
	})
}

// A lane closes when its callers time out. Without the cache of locked streams, each new
// caller would occupy a connection again just to rediscover the lock.
func TestOperation_CachesLockedStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, _ := startFakeCommitter(t, committerConfig{})
		op := &operation{
			streams: []backlog.StreamName{{Channel: "c"}},
			run:     func(context.Context, *pgxpool.Conn, lockTimeouts) error { return errLockTimeout },
		}
		require.ErrorAs(t, c.runOnce(t.Context(), nil, op, lockTimeouts{}), new(*streamLockedError))
		_, known := c.knownLockedStream(op)
		require.True(t, known)
		require.Less(t, c.nextRowLockTimeout(&item{}), initialRowLockTimeout)

		time.Sleep(lockedTTL + time.Millisecond)
		_, known = c.knownLockedStream(op)
		require.False(t, known)
		c.recordContentionLocked(backlog.StreamName{Channel: "other"}, time.Now())
		require.Len(t, c.lockedUntil, 1)
	})
}

// Without a deadline, operations fail with ErrUnavailable after RetryTimeout.
func TestOperation_RetryTimeout(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, external := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("locked", "0"))
	lockStreams(t, external, "locked")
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
	pgtest.Exec(t, external, "commit")
	assert.NoError(t, closeStream(t.Context(), s, "locked"))
	require.Equal(t, []string{"0", "external"}, storedPayloads(t, external, "locked"))
	require.Empty(t, storedPayloads(t, external, "free"))
}

// Deadlines and cancellation apply whether an operation waits for a lock or for the
// operationSlots semaphore.
func TestOperation_DeadlineAndCancel(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, external := startStore(t, url), pgtest.Dial(t, url)
	mustPublish(t, s, publication("locked", "0"))
	lockStreams(t, external, "locked")
	err := retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		return expectDeadlineExceeded(runConcurrently(12, func(i int) error {
			if i%2 == 0 {
				return closeStream(ctx, s, "locked")
			}
			return publishBatch(ctx, s, "late", "free", "locked")
		}))
	})
	require.NoError(t, err)
	awaitLaneItems(t, s, 0)
	require.Empty(t, storedPayloads(t, external, "free"))
	ctx, cancel := context.WithCancel(t.Context())
	canceled := runConcurrently(12, func(int) error { return closeStream(ctx, s, "locked") })
	awaitLaneItems(t, s, cap(canceled))
	cancel()
	for range cap(canceled) { // one of them may be in flight
		requireErrorIsOneOf(t, <-canceled, context.Canceled, backlog.ErrOutcomeUnknown)
	}
	pgtest.Exec(t, external, "commit")
	require.Equal(t, []string{"0", "external"}, storedPayloads(t, external, "locked"))
}

// One locked stream may use only a quarter of the queue.
func TestOperation_QueueLimit(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedFrames = 40 })
	external := pgtest.Dial(t, url)
	lockStreams(t, external, "locked")
	done := runConcurrently(100, func(int) error { return closeStream(t.Context(), s, "locked") })
	for range 90 {
		require.ErrorIs(t, <-done, backlog.ErrPublishQueueFull)
	}
	require.NoError(t, publishBatch(t.Context(), s, "x", "free", "other"))
	mustPublish(t, s, publication("free", "x"))
	pgtest.Exec(t, external, "commit")
	for range 10 {
		require.NoError(t, <-done)
	}
}

func TestOperation_QueueByteLimit(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedBytes = 4 << 20 })
	external := pgtest.Dial(t, url)
	lockStreams(t, external, "locked")
	large := publication("locked", "")
	large.Payload = make([]byte, 400<<10)
	done := runConcurrently(20, func(int) error {
		_, err := s.PublishBatch(context.Background(), []backlog.Publication{large})
		return err
	})
	for range 18 {
		require.ErrorIs(t, <-done, backlog.ErrPublishQueueFull)
	}
	mustPublish(t, s, publication("free", "x"))
	pgtest.Exec(t, external, "commit")
	for range 2 { // two batches fit in a lane's quarter of the queue
		require.NoError(t, <-done)
	}
}

// A batch waits for each locked stream in turn without locking its other streams.
func TestOperation_MovesBetweenLanes(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, first, second := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	for _, scope := range []string{"a", "b", "c"} {
		mustPublish(t, s, publication(scope, "0"))
	}
	lockStreams(t, first, "b")
	lockStreams(t, second, "c")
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
	pgtest.Exec(t, first, "commit")
	testenv.Eventually(t, "the batch to enter the lane of c", inLaneOf("c"))
	for range 5 {
		mustPublish(t, s, publication("a", "x"))
		mustPublish(t, s, publication("b", "x"))
	}
	pgtest.Exec(t, second, "commit")
	require.NoError(t, <-done)
	for scope, want := range map[string]int{"a": 8, "b": 8, "c": 3} {
		require.Equal(t, want, len(storedPayloads(t, second, scope)), scope)
	}
}

func TestOperation_OrderedWithPublishesInLane(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, external := startStore(t, url), pgtest.Dial(t, url)
	lockStreams(t, external, "locked")
	waiting := 0
	awaitQueued := func() {
		waiting++
		awaitLaneItems(t, s, waiting)
	}
	first := submit(t.Context(), s, publication("locked", "1"))
	awaitQueued()
	batch := runConcurrently(1, func(int) error { return publishBatch(context.Background(), s, "2", "locked", "other") })
	awaitQueued()
	var last backlog.CloseOutcome
	closing := runConcurrently(1, func(int) (err error) {
		last, err = s.CloseStream(context.Background(), publication("locked", "").Stream, nil)
		return err
	})
	awaitQueued()
	next := submit(t.Context(), s, publication("locked", "3"))
	awaitQueued()
	pgtest.Exec(t, external, "commit")
	require.NoError(t, errors.Join(<-batch, <-closing))
	position := first.requireSuccess(t).Position
	reopened := next.requireSuccess(t).Position
	require.EqualValues(t, 2, position.Sequence)
	require.EqualValues(t, 3, last.Last.Sequence)
	require.EqualValues(t, 1, reopened.Sequence)
	require.NotEqual(t, position.Epoch, reopened.Epoch)
}

// With more lanes than workers, lock timeouts shrink so that every lane runs soon.
func TestOperation_ManyLockedStreams(t *testing.T) {
	t.Parallel()
	url := newSchema(t)
	s, external, other, admin := startStore(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url), pgtest.Dial(t, url)
	scopes := numberedNames("locked", 1, 100)
	lockStreams(t, external, scopes...)
	lockStreams(t, other, "freed")
	blocked := runConcurrently(len(scopes), func(i int) error { return closeStream(context.Background(), s, scopes[i]) })
	freed := runConcurrently(1, func(int) error { return closeStream(context.Background(), s, "freed") })
	awaitLaneItems(t, s, len(scopes)+1)
	require.LessOrEqual(t, pgtest.Query[int](t, admin, blockedSessionsSQL), s.cfg.Lanes)
	testenv.Eventually(t, "a shortened lane timeout", func() bool {
		timeout := s.committer.laneTimeout()
		return timeout > 0 && timeout < maxLockTimeout/4
	})
	pgtest.Exec(t, other, "commit")
	require.NoError(t, <-freed)
	pgtest.Exec(t, external, "commit")
	for range scopes {
		assert.NoError(t, <-blocked)
	}
}
