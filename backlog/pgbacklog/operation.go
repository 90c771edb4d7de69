package pgbacklog

import (
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// An operation is a write that needs its own transaction: an atomic batch, a close, a seal
// or a policy change. It first runs directly, bypassing the publish queues, with a short lock
// timeout. A semaphore limits how many operations run this way. If another transaction has
// locked one of its streams, the operation moves to that stream's lane, which is a separate
// queue for writes that wait for the lock. Later operations on the stream join the same lane.
type operation struct {
	// streams lists the streams to lock, sorted and without duplicates.
	streams []backlog.StreamName
	size    int64
	// retryable means that the operation is safe to repeat after an unknown outcome.
	retryable bool
	// refusable lets an overloaded committer refuse the operation if its deadline is near.
	refusable bool
	run       attemptFunc
}

const (
	// initialRowLockTimeout is the row lock timeout of a first attempt. It is longer than an
	// ordinary publish takes to commit, unless the disk is slow.
	initialRowLockTimeout = 50 * time.Millisecond
	// minRowLockTimeout is the shortest timeout that nextRowLockTimeout returns.
	minRowLockTimeout = 5 * time.Millisecond
	// lockedStreamTTL is how long a stream is assumed to stay locked after a lock timeout.
	lockedStreamTTL = time.Second
	// maxLockedStreams limits the size of committer.lockedUntil.
	maxLockedStreams = 1000
)

// errStreamLocked is reported when RetryTimeout expires for a caller without a deadline.
var errStreamLocked = errors.New("timed out waiting for a stream locked by another transaction")

// streamLockedError means that another transaction has locked or is creating stream.
type streamLockedError struct {
	stream backlog.StreamName
	err    error
}

func (e *streamLockedError) Error() string { return e.err.Error() }
func (e *streamLockedError) Unwrap() error { return e.err }

// otherLockedStream returns the stream that err reports as locked. It returns nil if err is
// not a *streamLockedError or refers to the given stream.
func otherLockedStream(err error, stream backlog.StreamName) *backlog.StreamName {
	var lockedErr *streamLockedError
	if errors.As(err, &lockedErr) && lockedErr.stream != stream {
		return &lockedErr.stream
	}
	return nil
}

// isStreamLockTimeout reports whether err is a lock timeout before COMMIT. A timeout during
// COMMIT comes from PostgreSQL's cluster-wide NOTIFY lock, not from a stream's lock.
func isStreamLockTimeout(err error) bool {
	var commitErr *commitError
	return hasCode(err, codeLockNotAvailable) && !errors.As(err, &commitErr)
}

// runOperation retries op until it commits, fails definitively or ctx ends. Without a
// deadline it gives up after RetryTimeout. Its errors follow the backlog.Store contract.
func (c *committer) runOperation(ctx context.Context, op *operation) error {
	retryCtx, cancel := withDefaultTimeout(ctx, c.cfg.RetryTimeout)
	defer cancel()
	opItem := &item{op: op}
	opItem.Bytes = op.size
	opItem.deadline, _ = retryCtx.Deadline()
	if err := c.reserve(opItem); err != nil {
		return err
	}
	err := c.runDirect(retryCtx, c.operationSlots, opItem, func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error {
		if stream, locked := c.knownLockedStream(op); locked {
			return &streamLockedError{stream, errStatementTimeout}
		}
		timeouts.rowLock = c.nextRowLockTimeout(opItem)
		return c.runOnce(ctx, conn, opItem, timeouts)
	})
	var lockedErr *streamLockedError
	if errors.As(err, &lockedErr) {
		err = c.waitInLane(retryCtx, opItem, lockedErr.stream)
	} else {
		c.release(opItem)
	}
	return mapDefaultTimeout(ctx, err, errStreamLocked)
}

// reserve claims queue capacity for an operation. Operations may use half of the queue.
func (c *committer) reserve(opItem *item) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.items.CheckAdmissionLocked(opItem); err != nil {
		return err
	}
	if !c.operationUsage.Fits(opItem.Size(), c.cfg.queueShare(2)) {
		return backlog.ErrPublishQueueFull
	}
	c.items.Used.Add(opItem.Size())
	c.operationUsage.Add(opItem.Size())
	return nil
}

// release returns the capacity of an operation that never joined a lane.
func (c *committer) release(opItem *item) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.items.Used.Sub(opItem.Size())
	c.operationUsage.Sub(opItem.Size())
}

// knownLockedStream returns one of op's streams that was recently found locked.
func (c *committer) knownLockedStream(op *operation) (backlog.StreamName, bool) {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range op.streams {
		if l := c.lanes[s]; l != nil && !l.lockAcquired || now.Before(c.lockedUntil[s]) {
			return s, true
		}
	}
	return backlog.StreamName{}, false
}

// nextRowLockTimeout returns the row lock timeout for an operation's next attempt. The
// timeout doubles with each attempt. It shrinks as more streams are locked, so that
// operations waiting for those streams do not occupy every semaphore slot.
func (c *committer) nextRowLockTimeout(opItem *item) time.Duration {
	c.mu.Lock()
	lockedStreams := len(c.lockedUntil)
	c.mu.Unlock()
	wait := max(initialRowLockTimeout/time.Duration(1+lockedStreams), minRowLockTimeout) << min(opItem.attempts, 8)
	opItem.attempts++
	return wait
}

// runInLane runs an operation from a lane. It locks the lane's stream first, so that it
// holds no other locks during the long wait.
func (c *committer) runInLane(ctx context.Context, conn *pgxpool.Conn, opItem *item, maxWait time.Duration) error {
	timeouts := lockTimeouts{maxWait: maxWait, rowLock: c.laneLockTimeout(), lastSend: opItem.lastSend}
	if len(opItem.op.streams) > 1 {
		stream := opItem.lane.stream
		timeouts.firstStream = &stream
		timeouts.firstRowLock = timeouts.rowLock
		timeouts.rowLock = c.nextRowLockTimeout(opItem)
	}
	return c.runOnce(ctx, conn, opItem, timeouts)
}

// runOnce makes one attempt, and returns a *streamLockedError if a stream was locked or has
// many pending sends.
func (c *committer) runOnce(ctx context.Context, conn *pgxpool.Conn, opItem *item, timeouts lockTimeouts) error {
	op := opItem.op
	err := op.run(ctx, conn, timeouts)
	if stream, pending := recordPendingSends(err, opItem); pending {
		return &streamLockedError{stream, err}
	}
	if !isStreamLockTimeout(err) {
		return err
	}
	stream := c.identifyLockedStream(ctx, conn, op, timeouts, err)
	if stream == nil { // the lock was released after the timeout
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.recordContentionLocked(*stream, time.Now())
	return &streamLockedError{*stream, err}
}

// identifyLockedStream returns the stream that caused the lock timeout err, or nil if
// none is locked anymore.
func (c *committer) identifyLockedStream(ctx context.Context, conn *pgxpool.Conn, op *operation, timeouts lockTimeouts, err error) *backlog.StreamName {
	var setupErr *txSetupError
	switch {
	case errors.As(err, &setupErr):
		return timeouts.firstStream
	case len(op.streams) == 1:
		return &op.streams[0]
	}
	channels, scopes := make([]string, len(op.streams)), make([]string, len(op.streams))
	for i, s := range op.streams {
		channels[i], scopes[i] = s.Channel, s.Scope
	}
	var lockedIndex int // 1-based index into op.streams, or 0 if no stream is locked
	// An error is safe to ignore: the operation is retried and this query runs again.
	queryErr := c.transact(ctx, conn, lockTimeouts{maxWait: timeouts.maxWait}, []any{&lockedIndex}, c.firstLockedSQL, channels, scopes)
	if queryErr != nil || lockedIndex == 0 {
		return nil
	}
	return &op.streams[lockedIndex-1]
}

// recordContentionLocked adds stream to lockedUntil and removes expired entries. The caller
// must hold c.mu.
func (c *committer) recordContentionLocked(stream backlog.StreamName, now time.Time) {
	for s, until := range c.lockedUntil {
		if now.After(until) {
			delete(c.lockedUntil, s)
		}
	}
	if len(c.lockedUntil) < maxLockedStreams {
		c.lockedUntil[stream] = now.Add(lockedStreamTTL)
	}
}

// waitInLane queues an operation in a stream's lane and waits for its result.
func (c *committer) waitInLane(ctx context.Context, opItem *item, stream backlog.StreamName) error {
	done := make(chan error, 1)
	opItem.done = func(_ backlog.Outcome, err error) { done <- err }
	c.enqueueOperation(ctx, opItem, stream)
	return <-done
}

// enqueueOperation appends an operation to a stream's lane. The caller must have reserved
// queue capacity. If the operation cannot be queued, its done callback receives the error.
func (c *committer) enqueueOperation(ctx context.Context, opItem *item, stream backlog.StreamName) {
	opItem.NeedsOwnBatch = true
	c.items.Watch(ctx, opItem)
	var completed completions
	c.mu.Lock()
	err := ctx.Err()
	if err == nil {
		err = c.addOperationToLaneLocked(opItem, stream)
	}
	if err != nil {
		c.items.FinishLocked(&completed, opItem, opItem.ErrOrUnknown(err))
	}
	c.mu.Unlock()
	completed.Deliver()
}

func (c *committer) addOperationToLaneLocked(opItem *item, stream backlog.StreamName) error {
	l := c.lanes[stream]
	switch {
	case c.items.StoppedLocked():
		return backlog.ErrUnavailable
	case l == nil:
		l = c.openLaneLocked(stream)
		l.lockedSince = time.Now()
		c.moveItemsToLanesLocked()
	}
	return c.appendToLaneLocked(opItem, l)
}

// moveOperationLocked moves an in-flight operation to another stream's lane.
func (c *committer) moveOperationLocked(completed *completions, opItem *item, stream backlog.StreamName) {
	c.unassignLaneLocked(opItem)
	if err := c.addOperationToLaneLocked(opItem, stream); err != nil {
		c.items.FinishLocked(completed, opItem, opItem.ErrOrUnknown(err))
	}
}

// attemptFunc runs one transaction on conn.
type attemptFunc func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error

// slots is a counting semaphore: send to acquire, receive to release.
type slots chan struct{}

// acquire waits for a slot. It returns how much time must remain before the caller's
// deadline for an attempt to be worth starting: minAttemptTime if a slot was free, or
// minRetryTime if acquire had to wait.
func (s slots) acquire(ctx context.Context) (minRemaining time.Duration, err error) {
	select {
	case s <- struct{}{}:
		return minAttemptTime, nil
	default:
	}
	select {
	case s <- struct{}{}:
		return minRetryTime, nil
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// runDirect runs an operation outside the queues, using one slot per attempt. It retries
// after lock contention and, if the operation is retryable, after an unknown outcome. It
// stops at a final result, a *streamLockedError or ctx's deadline.
func (c *committer) runDirect(ctx context.Context, slots slots, opItem *item, run attemptFunc) error {
	var q queue // used only for its backoff state
	for first := true; ; first = false {
		minRemaining, err := slots.acquire(ctx)
		if err != nil {
			return opItem.ErrOrUnknown(err)
		}
		if waited := minRemaining == minRetryTime; waited && first && opItem.op.refusable && c.batchCommits.TooLate(ctx, commitqueue.CommitMargin) {
			<-slots // as in the shared queue, leave the capacity to callers that can wait for the result
			return backlog.ErrPublishQueueFull
		}
		if !first {
			minRemaining = minRetryTime
		}
		sample := c.batchCommits.Begin()
		outcome, err := c.attempt(ctx, minRemaining, run)
		if outcome == txCommitted && opItem.op.refusable {
			c.batchCommits.Record(sample)
		}
		<-slots
		q.recordOutcome(outcome, 1)
		var lockedErr *streamLockedError
		switch {
		case outcome == txCommitted, errors.As(err, &lockedErr):
			return err
		case outcome == txUnknown && !opItem.retryable():
			return backlog.ErrOutcomeUnknown
		case outcome == txUnknown:
			opItem.Unresolved = true
		case errors.Is(err, errDeadlineTooClose):
			return opItem.ErrOrUnknown(context.DeadlineExceeded)
		case outcome == txLocked, opItem.Unresolved && outcome != txDataError: // retry
		case ctx.Err() != nil:
			return opItem.ErrOrUnknown(ctx.Err())
		default:
			return opItem.ErrOrUnknown(err)
		}
		if !wait.Sleep(ctx, q.backoff(time.Since(sample.Start))) {
			return opItem.ErrOrUnknown(ctx.Err())
		}
	}
}

var errDeadlineTooClose = errors.New("deadline too close for another attempt")

// attempt runs one transaction, unless ctx's deadline is less than minRemaining away.
func (c *committer) attempt(ctx context.Context, minRemaining time.Duration, run attemptFunc) (txOutcome, error) {
	c.feeds.wait(ctx)
	deadline, hasDeadline := ctx.Deadline()
	if hasDeadline && time.Until(deadline) < minRemaining {
		return classifyTxError(&notSentError{errDeadlineTooClose})
	}
	conn, err := c.acquire(ctx)
	if err != nil {
		return classifyTxError(err)
	}
	defer conn.Release()
	if err := ctx.Err(); err != nil {
		return classifyTxError(&notSentError{err})
	}
	var timeouts lockTimeouts
	if hasDeadline {
		timeouts.maxWait = waitBudget(time.Until(deadline))
	}
	ctx, endGrace := withCancelGrace(ctx)
	defer endGrace()
	ctx, cancel := context.WithTimeout(ctx, c.cfg.TxTimeout)
	defer cancel()
	return classifyTxError(run(ctx, conn, timeouts))
}

// withDefaultTimeout gives ctx a deadline if it has none.
func withDefaultTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, d)
}

// mapDefaultTimeout hides DeadlineExceeded from a caller that set no deadline. If err comes
// from the deadline that withDefaultTimeout added, it returns an ErrUnavailable that wraps
// cause. Other errors are returned unchanged.
func mapDefaultTimeout(ctx context.Context, err, cause error) error {
	_, hasDeadline := ctx.Deadline()
	if !hasDeadline && errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, backlog.ErrUnavailable) {
		if locked, ok := errors.AsType[*backlog.StreamLockedError](err); ok {
			return &backlog.StreamLockedError{Stream: locked.Stream, Err: unavailable(cause)}
		}
		return unavailable(cause)
	}
	return err
}
