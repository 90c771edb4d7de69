package pgbacklog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/backlogtest"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A stall is a condition that prevents publishes from committing.
type stall struct {
	// begin starts the stall and returns a function that ends it.
	begin func(t *testing.T, s *Store, url string) (end func())
	// wantErr is the immediate publish error, or nil if publishes block.
	wantErr error
}

// isExpectedError reports whether a publish with a deadline may fail with err.
// ErrOutcomeUnknown is possible if the commit hangs or the machine is busy.
func (s stall) isExpectedError(err error) bool {
	if s.wantErr != nil {
		return errors.Is(err, s.wantErr)
	}
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, backlog.ErrOutcomeUnknown)
}

var stalls = map[string]stall{
	"NOTIFY lock held": {
		begin: func(t *testing.T, _ *Store, url string) func() { return holdNotifyLock(t, url) },
	},
	"stream locked": {
		begin: func(t *testing.T, _ *Store, url string) func() {
			lockHolder := pgtest.Dial(t, url)
			pgtest.Exec(t, lockHolder, "begin")
			pgtest.Exec(t, lockHolder, "select from fanfare.streams where scope = 's' for update")
			return func() { pgtest.Exec(t, lockHolder, "rollback") }
		},
	},
	"commit hangs": {
		begin: func(t *testing.T, s *Store, url string) func() {
			admin := pgtest.Dial(t, url)
			release := blockCommits(t, admin)
			testenv.Eventually(t, "the store's commit to wait for the standby", func() bool {
				// blockCommits takes effect asynchronously, so publish until a commit
				// blocks.
				submit(t.Context(), s, publication("before", "x"))
				return pgtest.Query[bool](t, admin, `select exists (select from pg_stat_activity where wait_event = 'SyncRep')`)
			})
			return release
		},
	},
	"notification queue full": {
		begin:   func(t *testing.T, _ *Store, url string) func() { return simulateFullQueue(t, url) },
		wantErr: backlog.ErrNotificationQueueFull,
	},
}

// During any stall, the store must still enforce deadlines and the memory limit, and must
// still serve reads. Afterwards, publishing must recover, and the stored frames must match
// the reported results.
func TestPublish_Stalled(t *testing.T) {
	t.Parallel()
	for name, stall := range stalls {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testStall(t, stall)
		})
	}
}

const stallQueueBytes = 1 << 20 // MaxQueuedBytes during a stall

func testStall(t *testing.T, stall stall) {
	server := pgtest.Start(t) // a dedicated server, because some stalls affect every database
	url := migrateDefaultSchema(t, server.NewDatabase(t))
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedBytes = stallQueueBytes })
	head := mustPublish(t, s, publication("s", "0")).Position
	endStall := sync.OnceFunc(stall.begin(t, s, url))
	defer endStall()

	timeout := time.Second
	if stall.wantErr != nil {
		timeout = testenv.Timeout
	}
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	// Only the first numWithDeadline publishes use ctx. The remaining publishes use
	// fillCtx, which has no deadline, so that they fill the queue even on a slow machine.
	const numWithDeadline = 20
	fillCtx, cancelFill := context.WithCancel(t.Context())
	defer cancelFill()
	var publishes []*pendingPublish
	rejected := 0
	for i := range 200 {
		p := publication("s", fmt.Sprintf("%d ", i))
		p.Payload = append(p.Payload, bytes.Repeat([]byte("x"), 16<<10)...)
		p.Ephemeral = i%10 == 9 && stall.wantErr == nil // simulateFullQueue affects only durable frames
		if i < numWithDeadline {
			publishes = append(publishes, submit(ctx, s, p))
		} else {
			publishes = append(publishes, submit(fillCtx, s, p))
		}
		require.LessOrEqual(t, queuedBytes(s), int64(stallQueueBytes))
	}
	requireReadsWork(t, s, head)
	for i, p := range publishes {
		if i == numWithDeadline && stall.wantErr == nil {
			cancelFill()
		}
		_, err := p.wait(t)
		switch {
		case errors.Is(err, backlog.ErrPublishQueueFull):
			rejected++
		case fillCtx.Err() != nil && errors.Is(err, context.Canceled):
		case !stall.isExpectedError(err):
			t.Errorf("publish %d ended with %v", i, err)
		}
	}
	if stall.wantErr == nil {
		assert.GreaterOrEqual(t, rejected, 100)
	}
	requireReadsWork(t, s, head)
	if stall.wantErr != nil {
		// Only publishes that fail immediately leave the queue empty. When publishes
		// block, a transaction may still be in flight.
		assert.Zero(t, queuedBytes(s))
	}

	// Canceled publishes occupy the queue until their transaction ends, so retry until the
	// queue accepts a new publish.
	var waitingPublish *pendingPublish
	testenv.Eventually(t, "free queue capacity", func() bool {
		waitingPublish = submit(t.Context(), s, publication("s", "waiting"))
		return waitingPublish.isPending() || !errors.Is(waitingPublish.err, backlog.ErrPublishQueueFull)
	})
	if stall.wantErr != nil {
		_, err := waitingPublish.wait(t)
		assert.True(t, stall.isExpectedError(err))
	}
	endStall()
	if stall.wantErr == nil {
		waitingPublish.requireSuccess(t)
	}
	publishEventually(t, s, publication("s", "after"))
	requireStoredMatchesResults(t, url, publishes)
	testenv.Eventually(t, "the queue to drain", func() bool { return queuedBytes(s) == 0 })
}

func queuedBytes(s *Store) int64 {
	s.committer.mu.Lock()
	defer s.committer.mu.Unlock()
	return s.committer.items.Used.Bytes
}

// requireStoredMatchesResults compares stream "s" with the publish results. Each payload
// starts with the index of its entry in publishes.
func requireStoredMatchesResults(t *testing.T, url string, publishes []*pendingPublish) {
	t.Helper()
	count := map[int]int{}
	for _, payload := range storedPayloads(t, pgtest.Dial(t, url), "s") {
		var i int
		if _, err := fmt.Sscanf(payload, "%d x", &i); err == nil {
			count[i]++
		}
	}
	for i, p := range publishes {
		if p.err == nil || errors.Is(p.err, backlog.ErrOutcomeUnknown) {
			require.LessOrEqual(t, count[i], 1, "frame %d", i)
		} else {
			require.Zero(t, count[i], "frame %d failed with %v", i, p.err)
		}
	}
}

// blockCommits makes commits wait for a nonexistent synchronous standby until release is
// called.
func blockCommits(t *testing.T, admin *pgx.Conn) (release func()) {
	t.Helper()
	execAndReload := func(sql string) func() {
		return func() {
			_, _ = admin.Exec(context.Background(), sql)
			_, _ = admin.Exec(context.Background(), `select pg_reload_conf()`)
		}
	}
	release = execAndReload(`alter system reset synchronous_standby_names`)
	t.Cleanup(release)
	execAndReload(`alter system set synchronous_standby_names = 'missing'`)()
	return release
}

// holdNotifyLock blocks the commit of a transaction that has called pg_notify. That
// transaction holds the cluster-wide NOTIFY lock until release is called.
func holdNotifyLock(t *testing.T, url string) (release func()) {
	t.Helper()
	admin, notifier := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `create table external_table (n int)`)
	unblockCommits := blockCommits(t, admin)
	var stop atomic.Bool
	notifierResult := make(chan error, 1)
	go func() { // repeat until a commit blocks, since blockCommits takes effect asynchronously
		var err error
		for err == nil && !stop.Load() {
			_, err = notifier.Exec(t.Context(), `with n as (insert into external_table values (1) returning pg_notify('external', 'x')) select from n`)
		}
		notifierResult <- err
	}()
	awaitBlockedCommit(t, admin)
	stop.Store(true)
	return func() {
		unblockCommits()
		assert.NoError(t, <-notifierResult)
	}
}

func awaitBlockedCommit(t *testing.T, admin *pgx.Conn) {
	t.Helper()
	testenv.Eventually(t, "a commit to wait for the standby", func() bool {
		return pgtest.Query[bool](t, admin, `select exists (select from pg_stat_activity where wait_event = 'SyncRep')`)
	})
}

// The listener's probe must wait for the NOTIFY lock, however short the role's lock_timeout is.
func TestNotify_IgnoresLockTimeout(t *testing.T) {
	t.Parallel()
	url := migrateDefaultSchema(t, pgtest.Start(t).NewDatabase(t))
	admin := pgtest.Dial(t, url)
	s := startStore(t, url+"&lock_timeout=1ms")
	release := holdNotifyLock(t, url)
	result := runConcurrently(1, func(int) error { return s.Notify(t.Context(), "probe", "x") })
	testenv.Eventually(t, "the probe to fail or to outlast the timeout", func() bool {
		return len(result) > 0 || pgtest.Query[bool](t, admin,
			`select exists (select from pg_locks where locktype = 'object' and waitstart < now() - interval '100ms')`)
	})
	release()
	require.NoError(t, <-result)
}

// While another commit holds the NOTIFY lock, the store must still enforce deadlines and
// queue limits, and must still serve reads. Afterwards, the queued frames are published
// exactly once.
func TestPublish_NotifyLockHeld(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	url := migrateDefaultSchema(t, server.NewDatabase(t))
	admin, listener := pgtest.Dial(t, url), pgtest.Dial(t, url)
	s := startStore(t, url, func(c *committerConfig) { c.MaxQueuedFrames = 100 })
	head := mustPublish(t, s, publication("s", "0")).Position
	pgtest.Listen(t, listener, "")
	release := holdNotifyLock(t, url)

	waitingPublish := submit(t.Context(), s, publication("s", "waiting"))
	// Wait until this publish is committing, so that later frames cannot join its
	// transaction.
	testenv.Eventually(t, "the commit to block on the lock", func() bool {
		return pgtest.Query[bool](t, admin, `select exists (select from pg_locks where locktype = 'object' and not granted)`)
	})
	batchResult := runConcurrently(1, func(int) error { return publishBatch(context.Background(), s, "waiting", "t", "u") })
	awaitOperations(t, s, 1)
	require.NoError(t, retryIfOutcomeUnknown(2*time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		return checkAllDeadlineExceeded(runConcurrently(9, func(i int) (err error) {
			switch i % 3 {
			case 0:
				err = closeStream(ctx, s, "s")
			case 1:
				err = publishBatch(ctx, s, "expired", "s", "v")
			default:
				_, err = backlog.Publish(ctx, s, publication("s", "expired"))
			}
			return err
		}))
	}))
	var want []string
	var accepted []*pendingPublish
	for i := range 150 {
		p := submit(t.Context(), s, publication("w", fmt.Sprint(i)))
		if p.isPending() {
			accepted = append(accepted, p)
			want = append(want, fmt.Sprint(i))
		} else {
			require.ErrorIs(t, p.err, backlog.ErrPublishQueueFull)
		}
	}
	n := len(accepted)
	require.GreaterOrEqual(t, n, 90)
	require.LessOrEqual(t, n, 100)
	require.ErrorIs(t, closeStream(t.Context(), s, "s"), backlog.ErrPublishQueueFull)
	require.True(t, waitingPublish.isPending())
	require.Empty(t, batchResult)
	requireReadsWork(t, s, head)

	release()
	waitingPublish.requireSuccess(t)
	for _, p := range accepted {
		p.requireSuccess(t)
	}
	require.NoError(t, <-batchResult)
	require.Equal(t, []string{"0", "waiting"}, storedPayloads(t, admin, "s"))
	require.Equal(t, want, storedPayloads(t, admin, "w"))
	require.Empty(t, storedPayloads(t, admin, "v"))
	readNotifications(t, listener, 1)
}

// awaitOperations waits until n operations, such as batch publishes or closes, are
// pending.
func awaitOperations(t *testing.T, s *Store, n int) {
	t.Helper()
	testenv.Eventually(t, "the operations to start", func() bool {
		s.committer.mu.Lock()
		defer s.committer.mu.Unlock()
		return s.committer.operationUsage.Count == n
	})
}

// requireReadsWork runs each kind of read on stream "s".
func requireReadsWork(t *testing.T, s *Store, head backlog.Position) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	stream := publication("s", "").Stream
	loaded, err := s.Load(ctx, 0, []backlog.LoadRequest{{Stream: stream, MaxFrames: 10, MaxBytes: 1 << 20}})
	assert.NoError(t, err)
	assert.Len(t, loaded.Streams, 1)
	assert.Equal(t, head, loaded.Streams[0].State.Head)
	_, err = s.ReadPage(ctx, 0, backlog.PageRequest{Stream: stream, After: head, MaxFrames: 10, MaxBytes: 1 << 20})
	assert.NoError(t, err)
	_, err = backlogtest.ListAll(ctx, s)
	assert.NoError(t, err)
	_, err = s.Policies(ctx)
	assert.NoError(t, err)
	assert.NoError(t, s.Ping(ctx))
}

// When the store's own commit hangs, only the frames in that commit get an unknown
// outcome. Frames that are still queued get an error that guarantees they were not stored.
func TestPublish_CommitHangs(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	url := migrateDefaultSchema(t, server.NewDatabase(t))
	admin := pgtest.Dial(t, url)
	s := startStore(t, url, func(c *committerConfig) {
		c.MaxQueuedFrames = 20
		c.TxTimeout = time.Hour // the commit must outlast retryIfOutcomeUnknown, or the queued frames would start
	})
	head := mustPublish(t, s, publication("s", "0")).Position
	release := blockCommits(t, admin)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var committingPublish *pendingPublish
	lastKey := 0 // earlier frames may commit, since blockCommits takes effect asynchronously
	testenv.Eventually(t, "the store's commit to wait for the standby", func() bool {
		if committingPublish == nil || !committingPublish.isPending() {
			lastKey++
			committingPublish = submit(ctx, s, withIdempotencyKey(publication("s", fmt.Sprint(lastKey)), fmt.Sprint(lastKey)))
		}
		return pgtest.Query[bool](t, admin, `select exists (select from pg_stat_activity where wait_event = 'SyncRep')`)
	})
	queuedPublish := submit(ctx, s, withIdempotencyKey(publication("s", "queued"), "queued"))
	require.ErrorIs(t, retryIfOutcomeUnknown(time.Second, func(timeout time.Duration) error {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		return publishBatch(ctx, s, "queued", "t", "u")
	}), context.DeadlineExceeded)
	var rejected int
	for range 30 {
		p := submit(ctx, s, publication("s", "queued"))
		if !p.isPending() {
			_, err := p.wait(t)
			require.ErrorIs(t, err, backlog.ErrPublishQueueFull)
			rejected++
		}
	}
	require.GreaterOrEqual(t, rejected, 10)
	cancel()
	_, err := committingPublish.wait(t)
	require.ErrorIs(t, err, backlog.ErrOutcomeUnknown)
	_, err = queuedPublish.wait(t)
	require.ErrorIs(t, err, context.Canceled)
	readCtx, cancelRead := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancelRead()
	_, err = s.ReadPage(readCtx, 0, backlog.PageRequest{Stream: publication("s", "").Stream, After: head, MaxFrames: 1, MaxBytes: 1 << 20})
	require.NoError(t, err)

	release()
	require.True(t, mustPublish(t, s, withIdempotencyKey(publication("s", fmt.Sprint(lastKey)), fmt.Sprint(lastKey))).Duplicate)
	require.False(t, mustPublish(t, s, withIdempotencyKey(publication("s", "queued"), "queued")).Duplicate)
	// The stream holds "0", the frames numbered 1 to lastKey, and "queued".
	require.Equal(t, 1+lastKey+1, len(storedPayloads(t, admin, "s")))
}
