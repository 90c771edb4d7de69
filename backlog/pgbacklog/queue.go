package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
)

// itemOverheadBytes approximates an item's memory overhead, excluding content.
const itemOverheadBytes = 512

// An item is a queued publication or operation (an atomic batch, close, seal or policy
// change).
type item struct {
	commitqueue.Entry[*item]
	publication backlog.Publication
	// op is nil for a publication.
	op *operation
	// headers is the JSON encoding of the publication's headers, or nil.
	headers *string
	// keyHash and digest are null unless the publication has an idempotency key. digest is also
	// null if PostgreSQL must compute it.
	keyHash pgtype.UUID
	digest  []byte
	// expected and expectedEpoch are publication.Expected as nullable SQL parameters.
	expected, expectedEpoch *int64
	// deadline is the caller's deadline, or zero if there is none. If an item without a
	// deadline gets an unknown outcome, markUnresolvedLocked sets a deadline so that the
	// item is not retried forever.
	deadline time.Time
	done     func(backlog.Outcome, error)

	// committer.mu guards the remaining fields until the item is done.

	// attempts counts how often an operation has been tried. Only the goroutine that runs the
	// operation accesses this field.
	attempts int
	// lastSend is the ID of the last outbox row that can precede the item, or 0 if that is not known.
	// Only the goroutine that runs the item writes this field.
	lastSend int64
	// lockTimedOut is true if the last attempt failed on lock contention.
	lockTimedOut bool
	lane         *lane // nil in the shared queue
	// laneTimer is set while an item with a deadline is in a lane; see expireInLane.
	laneTimer *time.Timer
	// lockedStream is set if the item finished in the lane of a locked stream.
	lockedStream *backlog.StreamName
	outcome      backlog.Outcome
}

// Done implements commitqueue.Item.
func (it *item) Done(err error) {
	if errors.Is(err, context.DeadlineExceeded) && it.lockedStream != nil {
		err = &backlog.StreamLockedError{Stream: *it.lockedStream, Err: context.DeadlineExceeded}
	}
	it.done(it.outcome, err)
}

func newItem(p backlog.Publication, done func(backlog.Outcome, error)) *item {
	it := &item{publication: p, done: done}
	it.Bytes = int64(p.Size())
	if headers := backlog.EncodeHeaders(p.FrameHeaders()); headers != "" {
		it.headers = &headers
	}
	if p.IdempotencyKey != "" {
		it.keyHash = pgtype.UUID{Bytes: keyHash(&p), Valid: true}
		it.digest = contentDigest(&p)
	}
	if e := p.Expected; e != nil {
		sequence := int64(e.Sequence)
		it.expected = &sequence
		if e.Epoch != nil {
			epoch := int64(*e.Epoch)
			it.expectedEpoch = &epoch
		}
	}
	return it
}

// key returns the idempotency key, or nil if there is none.
func (it *item) key() *string {
	if it.publication.IdempotencyKey == "" {
		return nil
	}
	return &it.publication.IdempotencyKey
}

// payload returns the payload as a non-nil slice, because pgx would send nil as NULL.
func (it *item) payload() []byte {
	if it.publication.Payload == nil {
		return []byte{}
	}
	return it.publication.Payload
}

// retryable reports whether the item is safe to resend after an unknown outcome.
func (it *item) retryable() bool {
	if it.op != nil {
		return it.op.retryable
	}
	return it.publication.IdempotencyKey != ""
}

// deadlineTooClose reports whether too little time remains for another attempt.
func (it *item) deadlineTooClose(now time.Time) bool {
	if it.deadline.IsZero() {
		return false
	}
	needed := minAttemptTime
	if it.lockTimedOut {
		needed = minRetryTime
	}
	return it.deadline.Sub(now) < needed
}

type (
	completions = commitqueue.Completions[*item]
	itemList    = commitqueue.List[*item]
)

// Bounds of the exponential backoff between failed attempts.
const (
	minBackoff = 5 * time.Millisecond
	maxBackoff = 250 * time.Millisecond
)

// A transaction stops waiting for a lock shortly before the earliest deadline of its items,
// so that the caller gets a definite failure rather than an unknown outcome. The margin is
// 10% of the remaining time, within these bounds.
const (
	minDeadlineMargin = 10 * time.Millisecond
	maxDeadlineMargin = 100 * time.Millisecond
)

// An attempt starts only if at least this much time remains: minAttemptTime at first,
// and minRetryTime after waiting for a lock or a concurrency slot.
const (
	minAttemptTime = 2 * minDeadlineMargin
	minRetryTime   = maxDeadlineMargin
)

// waitBudget returns the remaining time minus the safety margin.
func waitBudget(remaining time.Duration) time.Duration {
	return max(remaining-min(max(remaining/10, minDeadlineMargin), maxDeadlineMargin), time.Millisecond)
}

// A queue holds items in arrival order, with their retry state. Most items go through the
// committer's shared queue. A stream that another transaction has locked gets a separate
// queue, called a lane, so that it does not delay other streams.
type queue struct {
	waiting *itemList
	// batchLimit, if not 0, caps the items per transaction. It isolates an item whose
	// content makes the transaction fail (a data error). Each data error sets batchLimit to
	// half the batch size, until the offending item runs alone. Each successful commit
	// doubles batchLimit.
	batchLimit int
	// failures counts consecutive failed transactions, excluding data errors.
	failures int
}

func (q *queue) hasOperation() bool {
	for it := q.waiting.Front(); it != nil; it = it.Next() {
		if it.op != nil {
			return true
		}
	}
	return false
}

// maxLockWait returns the longest lock wait that the items' deadlines allow, or 0 for no
// limit.
func maxLockWait(items []*item, now time.Time) time.Duration {
	var shortest time.Duration
	for _, it := range items {
		if it.deadline.IsZero() {
			continue
		}
		if wait := waitBudget(it.deadline.Sub(now)); shortest == 0 || wait < shortest {
			shortest = wait
		}
	}
	return shortest
}

// recordOutcome updates the retry state after a transaction with n items.
func (q *queue) recordOutcome(outcome txOutcome, n int) {
	switch outcome {
	case txCommitted:
		q.failures = 0
		q.batchLimit *= 2
	case txDataError:
		q.batchLimit = max(n/2, 1)
	default:
		q.failures++
	}
}

// backoff returns the delay before the next transaction, given how long the previous
// attempt took. There is no delay if that attempt already took maxBackoff or longer.
func (q *queue) backoff(elapsed time.Duration) time.Duration {
	if q.failures == 0 || elapsed >= maxBackoff {
		return 0
	}
	return min(minBackoff<<min(q.failures-1, 10), maxBackoff)
}

// applyResultsLocked completes the items that have a final result and returns the
// remaining items, in their original order, for a retry. An item is retried if its stream
// was locked, if another item may have caused the rollback, or if its outcome is unknown
// and it is safe to resend.
func (c *committer) applyResultsLocked(completed *completions, q *queue, batch []*item, results []result, outcome txOutcome, err error) (retry []*item) {
	q.recordOutcome(outcome, len(batch))
	for i, it := range batch {
		switch {
		case it.Finished():
			c.items.FinishLocked(completed, it, nil)
		case outcome == txCommitted && it.op != nil:
			c.items.FinishLocked(completed, it, err)
		case outcome == txCommitted && results[i].status != statusBusy:
			published, err := results[i].outcome()
			it.outcome = published
			c.items.FinishLocked(completed, it, err)
		case outcome == txCommitted, outcome == txLocked, outcome == txDataError && len(batch) > 1:
			it.lockTimedOut = outcome == txLocked
			retry = append(retry, it)
		case outcome == txUnknown && it.retryable():
			c.markUnresolvedLocked(it)
			retry = append(retry, it)
		case outcome == txUnknown:
			c.items.FinishLocked(completed, it, backlog.ErrOutcomeUnknown)
		case it.Unresolved && outcome != txDataError:
			retry = append(retry, it)
		default:
			c.items.FinishLocked(completed, it, it.ErrOrUnknown(err))
		}
	}
	if outcome == txNotSent {
		c.failWaitingLocked(completed, q, err, false)
	}
	return retry
}

// markUnresolvedLocked marks an item that may have been stored.
func (c *committer) markUnresolvedLocked(it *item) {
	it.Unresolved = true
	if it.deadline.IsZero() {
		it.deadline = time.Now().Add(c.cfg.RetryTimeout)
	}
}

// dequeueWithDeadlines fails the items that have run out of time. It then returns the
// next batch, and the longest lock timeout that the deadlines in that batch allow.
func (c *committer) dequeueWithDeadlines(q *queue) ([]*item, time.Duration) {
	var completed completions
	now := time.Now()
	c.mu.Lock()
	c.expireLocked(&completed, q, now)
	batch := c.dequeueLocked(&completed, q)
	c.mu.Unlock()
	completed.Deliver()
	return batch, maxLockWait(batch, now)
}

// dequeueLocked returns the next batch and completes the canceled items it skips.
func (c *committer) dequeueLocked(completed *completions, q *queue) []*item {
	if q.batchLimit >= c.cfg.MaxBatchFrames {
		q.batchLimit = 0
	}
	count := q.limitToLastSend(cmp.Or(q.batchLimit, c.cfg.MaxBatchFrames))
	batch := c.items.TakeLocked(completed, q.waiting, commitqueue.Size{Count: count, Bytes: c.cfg.MaxBatchBytes})
	if q == &c.shared {
		c.inFlight = batch
	}
	return batch
}

// expireLocked fails the items whose deadline is too close for another attempt.
func (c *committer) expireLocked(completed *completions, q *queue, now time.Time) {
	for it := q.waiting.Front(); it != nil; {
		next := it.Next()
		if it.deadlineTooClose(now) {
			c.items.FinishLocked(completed, it, it.ErrOrUnknown(context.DeadlineExceeded))
		}
		it = next
	}
}
