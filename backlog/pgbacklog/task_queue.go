package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

const (
	enqueueTasksSQL = `select task_id, duplicate, conflict from fanfare._enqueue_tasks(
	$1::text[], $2::text[], $3::bytea[], $4::text[], $5::text[], $6::interval[], $7::int[], $8::text[], $9::boolean[],
	$10::text[], $11::boolean[])`
	updateClaimsSQL = `select status, state, due from fanfare._update_claims(
	$1::bigint[], $2::text[], $3::text[], $4::text[], $5::text[], $6::interval[], $7::text[])`
	notifyGroupsSQL = `select pg_notify(fanfare._notify_channel(c) || '_tasks', g) from fanfare.announcement_config c, unnest($1::text[]) g`
)

const (
	maxTaskBatch = 500
	// maxLockRetryDelay caps the backoff between attempts on a locked task.
	maxLockRetryDelay = 250 * time.Millisecond
	// minNotifyInterval limits the use of PostgreSQL's cluster-wide NOTIFY lock under load.
	minNotifyInterval = 2 * time.Millisecond
	// updateBatchInterval is the minimum time between small batches of claim updates, such
	// as task completions. Without it, these batches would compete for WAL flushes with the
	// transactions that claim tasks. The delay does not slow workers down, because they
	// take new tasks without waiting for their updates to commit.
	updateBatchInterval = 5 * time.Millisecond
)

// errTaskLocked means that an attempt changed nothing and should be repeated.
var errTaskLocked = unavailable(errors.New("task or unique key is locked by another transaction"))

type (
	enqueueRequest = taskRequest[backlog.NewTask, backlog.Enqueued]
	updateRequest  = taskRequest[backlog.ClaimUpdate, backlog.ClaimResult]
)

// taskQueues holds a store's pending task writes and notifications.
type taskQueues struct {
	// If another transaction has locked a task's unique key, the task's whole batch waits
	// until the lock timeout. Retries therefore have their own queue, where they cannot
	// delay first attempts.
	enqueues, enqueueRetries *taskBatcher[backlog.NewTask, backlog.Enqueued]
	updates                  *taskBatcher[backlog.ClaimUpdate, backlog.ClaimResult]
	statementSlots           slots // limits concurrent calls to runTaskStatement
	notifyReady              chan struct{}

	mu sync.Mutex
	// lastUpdateDone holds a channel that closes when a claim's newest update finishes.
	lastUpdateDone map[claimKey]chan struct{}
	pendingUpdates int
	groupsToNotify map[string]bool
}

// claimKey identifies a claim, which is one worker's lease on a task. Updates with the same
// key run one at a time. The key includes the group and lease token because task IDs can be
// guessed: with the ID alone, any worker could delay the updates of another group's task.
type claimKey struct {
	id    int64
	group backlog.GroupName
	token string
}

func newTaskQueues(s *Store) *taskQueues {
	enqueues := newTaskBatcher(s, s.commitEnqueues)
	enqueues.refusable = true
	return &taskQueues{
		enqueues:       enqueues,
		enqueueRetries: newTaskBatcher(s, s.commitEnqueues),
		updates:        newTaskBatcher(s, s.commitUpdates),
		statementSlots: make(slots, taskCallConns),
		notifyReady:    make(chan struct{}, 1),
		lastUpdateDone: map[claimKey]chan struct{}{},
		groupsToNotify: map[string]bool{},
	}
}

// runTaskQueues commits task writes and sends their notifications until ctx ends.
func (s *Store) runTaskQueues(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { s.tasks.enqueues.run(ctx, 0) })
	wg.Go(func() { s.tasks.enqueueRetries.run(ctx, 0) })
	wg.Go(func() { s.tasks.updates.run(ctx, updateBatchInterval) })
	s.runTaskNotifier(ctx)
	wg.Wait()
}

// Enqueue implements backlog.TaskStore. If an open transaction has enqueued or completed a
// task with the same unique key, Enqueue waits up to 30 s for that transaction and then
// fails with backlog.ErrUnavailable.
func (s *Store) Enqueue(ctx context.Context, task backlog.NewTask) (result backlog.Enqueued, err error) {
	if err := task.Validate(s.maxFrameBytes); err != nil {
		return result, err
	}
	batcher := s.tasks.enqueues
	err = s.retryWhileLocked(ctx, time.Now(), func() (err error) {
		result, err = batcher.do(ctx, task, task.Size())
		batcher = s.tasks.enqueueRetries
		return err
	})
	return result, err
}

func (s *Store) commitEnqueues(ctx context.Context, conn *pgxpool.Conn, batch []*enqueueRequest) error {
	n := len(batch)
	channels := make([]string, n)
	groups := make([]string, n)
	contentTypes := make([]string, n)
	headers := make([]string, n)
	keys := make([]string, n)
	payloads := make([][]byte, n)
	delays := make([]time.Duration, n)
	attempts := make([]int32, n)
	releaseKeys := make([]bool, n)
	idempotencyKeys := make([]string, n)
	generatedKeys := make([]bool, n)
	for i, r := range batch {
		t := &r.input
		channels[i] = t.Group.Channel
		groups[i] = t.Group.Group
		contentTypes[i] = t.ContentType
		keys[i] = t.UniqueKey
		releaseKeys[i] = t.ReleaseKeyOnClaim
		idempotencyKeys[i], generatedKeys[i] = t.IdempotencyKey, t.GeneratedKey
		payloads[i] = t.Payload
		delays[i] = t.Delay
		attempts[i] = int32(cmp.Or(t.MaxAttempts, backlog.DefaultMaxAttempts))
		headers[i] = backlog.EncodeHeaders(t.Headers)
	}
	args := []any{channels, groups, payloads, contentTypes, headers, delays, attempts, keys, releaseKeys, idempotencyKeys, generatedKeys}
	err := s.runTaskTransaction(ctx, conn, enqueueTasksSQL, args, scanEach(func(i int, row pgx.Row) error {
		r := batch[i]
		var conflict bool
		err := row.Scan((*zeronull.Int8)(&r.output.ID), &r.output.Duplicate, &conflict)
		if r.output.ID == 0 {
			r.Err = errTaskLocked
		} else if conflict {
			r.Err = &backlog.TaskKeyConflictError{ID: r.output.ID}
		}
		return err
	}), nil)
	if err != nil {
		return err
	}
	for _, r := range batch {
		if r.Err == nil && !r.output.Duplicate && r.input.Delay == 0 {
			s.notifyGroup(r.input.Group)
		}
	}
	return nil
}

// UpdateClaim implements backlog.TaskStore. Updates of one claim apply in the order of the
// calls. An update waits up to 30 s for a transaction that has locked its task, and then
// fails with backlog.ErrUnavailable.
func (s *Store) UpdateClaim(ctx context.Context, update backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	if err := update.Validate(); err != nil {
		done(backlog.ClaimResult{}, err)
		return
	}
	update.Error = update.StoredError()
	start := time.Now()
	previous, finish, err := s.tasks.serializeUpdate(claimKey{update.ID, update.Group, update.LeaseToken}, s.cfg.MaxQueuedFrames)
	if err != nil {
		done(backlog.ClaimResult{}, err)
		return
	}
	go func() {
		defer finish()
		if previous != nil {
			// Wait even if ctx ends, so that the next update cannot start early, and so that
			// the caller keeps counting this update while it is queued.
			<-previous
		}
		var result backlog.ClaimResult
		err := s.retryWhileLocked(ctx, start, func() (err error) {
			result, err = s.tasks.updates.do(ctx, update, len(update.Error))
			return err
		})
		done(result, err)
	}()
}

// serializeUpdate makes a claim's updates run one at a time, so that they stay in order
// across retries and never share a batch. If the previous channel is not nil, the caller
// must wait for it to close before starting the update. The caller must call finish
// afterward. Waiting updates do not count toward the commit queue's limit, so
// serializeUpdate rejects them once pendingUpdates reaches limit.
func (q *taskQueues) serializeUpdate(key claimKey, limit int) (previous <-chan struct{}, finish func(), err error) {
	finished := make(chan struct{})
	q.mu.Lock()
	defer q.mu.Unlock()
	previous = q.lastUpdateDone[key]
	if previous != nil && q.pendingUpdates >= limit {
		return nil, nil, backlog.ErrPublishQueueFull
	}
	q.lastUpdateDone[key] = finished
	q.pendingUpdates++
	return previous, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		if q.lastUpdateDone[key] == finished {
			delete(q.lastUpdateDone, key)
		}
		q.pendingUpdates--
		close(finished)
	}, nil
}

func (s *Store) commitUpdates(ctx context.Context, conn *pgxpool.Conn, batch []*updateRequest) error {
	n := len(batch)
	channels := make([]string, n)
	groups := make([]string, n)
	tokens := make([]string, n)
	actions := make([]string, n)
	messages := make([]string, n)
	ids := make([]int64, n)
	durations := make([]time.Duration, n)
	for i, r := range batch {
		u := &r.input
		channels[i] = u.Group.Channel
		groups[i] = u.Group.Group
		tokens[i] = u.LeaseToken
		actions[i] = string(u.Action)
		messages[i] = u.Error
		ids[i], durations[i] = u.ID, u.Duration
	}
	args := []any{ids, channels, groups, tokens, actions, durations, messages}
	err := s.runTaskTransaction(ctx, conn, updateClaimsSQL, args, scanEach(func(i int, row pgx.Row) error { return scanUpdate(row, batch[i]) }), nil)
	if err != nil {
		return err
	}
	for _, r := range batch {
		u := &r.input
		retriesNow := u.Action == backlog.ActionRetryAfter && u.Duration == 0
		if r.Err == nil && (u.Action == backlog.ActionRelease || retriesNow) {
			s.notifyGroup(u.Group)
		}
	}
	return nil
}

func scanUpdate(row pgx.Row, r *updateRequest) error {
	var status string
	err := row.Scan(&status, (*zeronull.Text)(&r.output.State), (*zeronull.Timestamptz)(&r.output.Due))
	switch status {
	case "locked":
		r.Err = errTaskLocked
	case "not_found":
		r.Err = backlog.ErrTaskNotFound
	case "not_open":
		r.Err = &backlog.TaskNotOpenError{ID: r.input.ID, State: r.output.State}
	}
	return err
}

// TaskNotifyChannel is the label of the notify channels that announce due tasks, and the name of
// the public one. The payload is the group's name without its channel, or empty for all groups.
func (s *Store) TaskNotifyChannel() string { return s.notifyChannel + notifyChannelTasksSuffix }

// notifyGroup schedules a notification for a committed task. Notifying in the task's own
// transaction would hold the cluster-wide NOTIFY lock during the WAL flush.
func (s *Store) notifyGroup(group backlog.GroupName) {
	if s.cfg.DisableTaskNotify {
		return
	}
	s.tasks.mu.Lock()
	defer s.tasks.mu.Unlock()
	s.tasks.groupsToNotify[group.Group] = true
	wait.Signal(s.tasks.notifyReady)
}

func (s *Store) runTaskNotifier(ctx context.Context) {
	loop := s.loops.Add("task_notifier")
	lastAttemptFailed := false
	for wait.Sleep(ctx, minNotifyInterval) {
		select {
		case <-ctx.Done():
			return
		case <-s.tasks.notifyReady:
		}
		s.tasks.mu.Lock()
		groups := slices.Collect(maps.Keys(s.tasks.groupsToNotify))
		clear(s.tasks.groupsToNotify)
		s.tasks.mu.Unlock()
		if len(groups) == 0 {
			continue
		}
		loop.Begin()
		err := s.runTaskStatement(ctx, notifyGroupsSQL, []any{groups}, pgx.Rows.Err, nil)
		loop.End(err)
		// Log only the first failure of an outage.
		if err != nil && !lastAttemptFailed && ctx.Err() == nil {
			s.logger.Warn("failed to send task notification; other replicas will find the tasks by polling", "error", err)
		}
		lastAttemptFailed = err != nil
	}
}

// taskRequest is a write in a taskBatcher's queue.
type taskRequest[In, Out any] struct {
	commitqueue.Entry[*taskRequest[In, Out]]
	input  In
	output Out
	done   chan error
}

// Done implements commitqueue.Item.
func (r *taskRequest[In, Out]) Done(err error) { r.done <- err }

// commitFunc runs one transaction and sets each request's output or Err.
type commitFunc[In, Out any] func(context.Context, *pgxpool.Conn, []*taskRequest[In, Out]) error

// taskBatcher commits concurrent writes of one kind together, on one connection.
type taskBatcher[In, Out any] struct {
	queue   *commitqueue.Queue[*taskRequest[In, Out]]
	acquire func(context.Context) (*pgxpool.Conn, error)
	commit  commitFunc[In, Out]
	loop    *backlog.Loop
	// refusable is true if a write is useless once its caller has given up; see commitqueue.Entry.
	refusable bool
}

func newTaskBatcher[In, Out any](s *Store, commit commitFunc[In, Out]) *taskBatcher[In, Out] {
	limit := commitqueue.Size{Count: s.cfg.MaxQueuedFrames, Bytes: s.cfg.MaxQueuedBytes}
	return &taskBatcher[In, Out]{
		queue: commitqueue.New[*taskRequest[In, Out]](limit), acquire: s.committer.acquire, commit: commit, loop: s.loops.Add("task_queue"),
	}
}

// do queues a write and waits for its result.
func (b *taskBatcher[In, Out]) do(ctx context.Context, input In, bytes int) (output Out, err error) {
	r := &taskRequest[In, Out]{input: input, done: make(chan error, 1)}
	r.Bytes, r.Refusable = int64(bytes), b.refusable
	b.queue.Submit(ctx, r)
	if err := <-r.done; err != nil {
		return output, err
	}
	return r.output, nil
}

// run commits batches until ctx ends. If a batch has several writes but is not full, the
// next batch starts at least interval later, so that more writes can accumulate. There is
// no delay after a batch of one write, so a single sequential caller is not slowed down.
func (b *taskBatcher[In, Out]) run(ctx context.Context, interval time.Duration) {
	var next time.Time
	b.queue.Run(ctx, func() {
		time.Sleep(time.Until(next))
		// Acquire the connection before taking the batch. A write that is canceled during
		// the wait is then still queued, so its caller knows that it was not applied.
		b.loop.Begin()
		conn, err := b.acquire(ctx)
		batch := b.queue.Take(commitqueue.Size{Count: maxTaskBatch, Bytes: backlog.MaxBatchBytes})
		defer b.queue.Finish(batch)
		if len(batch) > 1 && len(batch) < maxTaskBatch {
			next = time.Now().Add(interval)
		}
		defer func() { endAttempt(b.loop, len(batch), err) }()
		if err != nil {
			b.setError(batch, taskError(err))
			return
		}
		defer conn.Release()
		if len(batch) == 0 {
			return
		}
		if err = b.commitOrSplit(context.WithoutCancel(ctx), conn, batch); err == nil {
			b.queue.RecordCommit()
		}
	})
}

// commitOrSplit commits a batch. If the database rejects the data, it retries each half
// separately, so that only the invalid write fails. It returns the first transaction's error.
func (b *taskBatcher[In, Out]) commitOrSplit(ctx context.Context, conn *pgxpool.Conn, batch []*taskRequest[In, Out]) error {
	err := b.commit(ctx, conn, batch)
	if outcome, _ := classifyTxError(err); outcome == txDataError && len(batch) > 1 {
		b.setError(batch, nil)
		_ = b.commitOrSplit(ctx, conn, batch[:len(batch)/2])
		_ = b.commitOrSplit(ctx, conn, batch[len(batch)/2:])
	} else if err != nil {
		b.setError(batch, taskError(err))
	}
	return err
}

func (*taskBatcher[In, Out]) setError(batch []*taskRequest[In, Out], err error) {
	for _, r := range batch {
		r.Err = err
	}
}

// retryWhileLocked repeats attempt while it returns errTaskLocked, until RetryTimeout
// after start. It holds no connection between attempts.
func (s *Store) retryWhileLocked(ctx context.Context, start time.Time, attempt func() error) error {
	// The delays vary by a third, so the first is at most 2 ms, and none exceeds maxLockRetryDelay.
	retry := backoff.ExponentialBackOff{
		InitialInterval: 1500 * time.Microsecond, RandomizationFactor: 1.0 / 3, Multiplier: 2, MaxInterval: maxLockRetryDelay * 3 / 4,
	}
	for {
		err := attempt()
		if !errors.Is(err, errTaskLocked) || time.Since(start) > s.committer.cfg.RetryTimeout {
			return err
		}
		if !wait.Sleep(ctx, retry.NextBackOff()) {
			return ctx.Err()
		}
	}
}

// runTaskStatement runs one statement in its own transaction, without batching. It retries
// while the task is locked, and converts failures to the errors of package backlog.
func (s *Store) runTaskStatement(ctx context.Context, sql string, args []any, scan func(pgx.Rows) error, check *revocationCheck) error {
	return s.retryWhileLocked(ctx, time.Now(), func() error {
		if _, err := s.tasks.statementSlots.acquire(ctx); err != nil {
			return err
		}
		defer func() { <-s.tasks.statementSlots }()
		conn, err := s.committer.acquire(ctx)
		if err != nil {
			return readError(ctx, "connect", err)
		}
		defer conn.Release()
		// An interrupted statement's claims would be unavailable until their leases expire.
		txCtx, cancel := withCancelGrace(ctx)
		defer cancel()
		return taskError(s.runTaskTransaction(txCtx, conn, sql, args, scan, check))
	})
}

// runTaskTransaction runs and commits one statement in one round trip. The explicit BEGIN
// overrides the role's isolation level. The setup statements run first. check may be nil.
func (s *Store) runTaskTransaction(ctx context.Context, conn *pgxpool.Conn, sql string, args []any, scan func(pgx.Rows) error, check *revocationCheck, setup ...string) error {
	ctx, cancel := context.WithTimeout(ctx, s.committer.cfg.TxTimeout)
	defer cancel()
	return s.committer.withConnRecovery(ctx, conn, func() error {
		defer rollback(ctx, conn)
		var batch pgx.Batch
		batch.Queue(beginSQL)
		for _, statement := range setup {
			batch.Queue(statement)
		}
		batch.Queue(qualify(s.cfg.Schema, sql), args...).Query(scan)
		check.queue(&batch)
		batch.Queue("commit")
		return conn.SendBatch(ctx, &batch).Close()
	})
}

// scanEach returns a function that calls scan with each row and its index.
func scanEach(scan func(int, pgx.Row) error) func(pgx.Rows) error {
	return func(rows pgx.Rows) error {
		for i := 0; rows.Next(); i++ {
			if err := scan(i, rows); err != nil {
				return err
			}
		}
		return rows.Err()
	}
}

// taskError converts a transaction's error for the store's callers.
func taskError(err error) error {
	outcome, classified := classifyTxError(err)
	// PostgreSQL can report a lock timeout as a cancellation if the lock is granted just as
	// the timeout expires.
	if outcome == txLocked || hasCode(err, codeQueryCanceled) {
		return fmt.Errorf("%w: %w", errTaskLocked, err)
	}
	return classified
}
