package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
)

// A lane is a separate queue for one stream's items (pending publishes, atomic batches and
// closes). Streams normally share one queue, in which a blocked stream would delay all the
// others. A stream gets a lane when another transaction has locked it, or when an item
// must be retried because its commit was not confirmed. The lane exists until it is empty
// or the stream returns to the shared queue. A lane is always in one of four states:
// parked (waiting for the shared queue's current batch to finish), waiting for a worker,
// running or backing off.
type lane struct {
	queue
	stream backlog.StreamName
	usage  commitqueue.Size
	// lockAcquired is true if the lane's latest transaction acquired the stream's lock.
	lockAcquired bool
	// lockedSince is when the stream was found locked. It is zero if the lane's latest
	// transaction ended in any other way, or if the lane was opened for a retry.
	lockedSince time.Time
}

// finishBatchLocked marks the shared queue's in-flight batch as finished. It opens a lane
// for the stream of each requeued item, and schedules the lanes that were waiting for the
// batch.
func (c *committer) finishBatchLocked(requeued []*item) {
	parked := c.parkedLanesLocked()
	c.inFlight = nil
	for _, it := range requeued {
		if name := it.publication.Stream; it.Waiting() && c.lanes[name] == nil {
			if l := c.openLaneLocked(name); !it.Unresolved {
				l.lockedSince = time.Now()
			}
		}
	}
	if len(requeued) > 0 || len(parked) > 0 {
		c.moveItemsToLanesLocked()
	}
	for _, l := range parked {
		c.scheduleLaneLocked(l)
	}
}

// parkedLanesLocked returns the lanes that must not run yet, because the in-flight batch
// contains earlier items of their streams.
func (c *committer) parkedLanesLocked() (parked []*lane) {
	for _, it := range c.inFlight {
		if l := c.lanes[it.publication.Stream]; l != nil && !slices.Contains(parked, l) {
			parked = append(parked, l)
		}
	}
	return parked
}

// openLaneLocked creates a lane and schedules it, unless it must be parked.
func (c *committer) openLaneLocked(stream backlog.StreamName) *lane {
	l := &lane{queue: queue{waiting: new(itemList)}, stream: stream}
	c.lanes[stream] = l
	if !slices.ContainsFunc(c.inFlight, func(it *item) bool { return it.publication.Stream == stream }) {
		c.scheduleLaneLocked(l)
	}
	return l
}

// moveItemsToLanesLocked moves items from the shared queue to their streams' lanes. They
// go to the front, because anything already in a lane was submitted later.
func (c *committer) moveItemsToLanesLocked() {
	for it := c.shared.waiting.Back(); it != nil; {
		prev := it.Prev()
		if l := c.lanes[it.publication.Stream]; l != nil {
			c.assignLaneLocked(it, l)
			l.waiting.PushFront(it)
		}
		it = prev
	}
}

// appendToLaneLocked appends an item to a lane if the lane limits allow it. One lane may
// use a quarter of the committer's queue capacity, and all lanes together may use half.
func (c *committer) appendToLaneLocked(it *item, l *lane) error {
	if !l.usage.Fits(it.Size(), c.cfg.queueShare(4)) || !c.laneUsage.Fits(it.Size(), c.cfg.queueShare(2)) {
		return backlog.ErrPublishQueueFull
	}
	c.assignLaneLocked(it, l)
	l.waiting.PushBack(it)
	return nil
}

// assignLaneLocked assigns an item to a lane and counts it against the lane limits.
func (c *committer) assignLaneLocked(it *item, l *lane) {
	it.lane = l
	c.laneUsage.Add(it.Size())
	l.usage.Add(it.Size())
	if !it.deadline.IsZero() {
		it.laneTimer = time.AfterFunc(waitBudget(time.Until(it.deadline)), func() { c.expireInLane(it) })
	}
}

// expireInLane fails an item that is still queued for a locked stream shortly before its
// deadline, while the caller can still receive the cause. The lane may not run again in time,
// because it may be waiting for the lock, for a worker or for its backoff.
func (c *committer) expireInLane(it *item) {
	var completed completions
	c.mu.Lock()
	if it.Waiting() && it.lane != nil && !it.lane.lockedSince.IsZero() {
		c.items.FinishLocked(&completed, it, it.ErrOrUnknown(context.DeadlineExceeded))
	}
	c.mu.Unlock()
	completed.Deliver()
}

// unassignLaneLocked undoes assignLaneLocked.
func (c *committer) unassignLaneLocked(it *item) {
	c.laneUsage.Sub(it.Size())
	it.lane.usage.Sub(it.Size())
	it.lane = nil
	if it.laneTimer != nil {
		it.laneTimer.Stop()
	}
}

// closeLaneLocked deletes a lane and returns its items to the shared queue. The items go
// to the front because they have waited longest. This keeps the stream in order, because
// the shared queue has no other items of that stream.
func (c *committer) closeLaneLocked(l *lane) {
	delete(c.lanes, l.stream)
	for it := l.waiting.Back(); it != nil; it = l.waiting.Back() {
		c.unassignLaneLocked(it)
		c.shared.waiting.PushFront(it)
	}
	c.items.Wake()
}

// scheduleLaneLocked puts a lane at the back of the ready list and wakes a worker.
func (c *committer) scheduleLaneLocked(l *lane) {
	c.ready = append(c.ready, l)
	c.laneWork.Signal()
}

// runLanes is a lane worker. It runs one transaction per scheduled lane until the
// committer stops.
func (c *committer) runLanes(ctx context.Context) {
	for l := c.nextLane(); l != nil; l = c.nextLane() {
		c.commitLane(ctx, l)
	}
}

// nextLane waits for a ready lane. It returns nil once the committer has stopped.
func (c *committer) nextLane() *lane {
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.ready) == 0 && !c.items.StoppedLocked() {
		c.laneWork.Wait()
	}
	if c.items.StoppedLocked() {
		return nil
	}
	l := c.ready[0]
	c.ready[0] = nil
	c.ready = c.ready[1:]
	return l
}

// commitLane runs one transaction and then closes or reschedules the lane.
func (c *committer) commitLane(ctx context.Context, l *lane) {
	var batch []*item
	start := time.Now()
	c.laneLoop.Begin()
	results, err := c.runTx(ctx, modeLane, func() (items []*item, lockTimeout time.Duration) {
		batch, lockTimeout = c.dequeueWithDeadlines(&l.queue)
		return batch, lockTimeout
	})
	flushed := hasCode(err, codeSendsPending) // the turn has published sends instead of the batch
	if flushed {
		c.laneLoop.End(nil)
	} else {
		endAttempt(c.laneLoop, len(batch), err)
	}
	outcome, err := classifyTxError(err)
	c.logOutcome(outcome, len(batch), err)
	if len(batch) > 0 || err != nil {
		_, failedAtCommit := errors.AsType[*commitError](err) // waited for the NOTIFY lock
		c.recordLockWait(l, outcome == txLocked && !flushed && !failedAtCommit && otherLockedStream(err, l.stream) == nil)
	}

	var completed completions
	c.mu.Lock()
	retry := c.applyResultsLocked(&completed, &l.queue, batch, results, outcome, err)
	if lockedStream := otherLockedStream(err, l.stream); lockedStream != nil && len(retry) == 1 {
		// An atomic batch is blocked by a lock on another of its streams, so move the batch to
		// that stream's lane. This lane's stream did not cause the failure, so count the attempt
		// as a success for this lane.
		c.moveOperationLocked(&completed, retry[0], *lockedStream)
		retry, outcome = nil, txCommitted
		l.recordOutcome(outcome, 0)
	}
	switch {
	case flushed:
		l.failures = 0
	case outcome == txCommitted && len(batch) > 0:
		l.lockAcquired = true
		delete(c.lockedUntil, l.stream)
	case isStreamLockTimeout(err):
		l.lockAcquired = false
		c.recordContentionLocked(l.stream, time.Now())
	}
	l.waiting.PushFront(retry...)
	// Overdue items normally expire in dequeueWithDeadlines. Expire them here too, because
	// runTx does not call that function if it cannot get a connection.
	c.expireLocked(&completed, &l.queue, time.Now())
	c.mu.Unlock()
	// Deliver results before the shared queue can commit later items, so that the
	// stream's callbacks run in order.
	completed.Deliver()

	c.mu.Lock()
	defer c.mu.Unlock()
	first := l.waiting.Front()
	switch {
	case first == nil, len(retry) == 0 && outcome == txCommitted && !first.Unresolved && l.batchLimit == 0 && !l.hasOperation():
		// The lane is empty, or its transaction committed and the remaining items are ordinary
		// publishes that the shared queue can handle.
		c.closeLaneLocked(l)
	default:
		c.scheduleLaneAfterLocked(l, l.backoff(time.Since(start)))
	}
}

// A stream that has been locked for lockLogDelay is logged, but only one per lockLogInterval.
const (
	lockLogDelay    = 2 * time.Second
	lockLogInterval = 10 * time.Second
)

// recordLockWait records whether a lane's transaction gave up waiting for the stream. The
// count and the log also cover writes without a deadline, which wait without failing.
func (c *committer) recordLockWait(l *lane, timedOut bool) {
	now := time.Now()
	c.mu.Lock()
	if timedOut {
		c.lockTimeouts.Add(1)
		l.lockedSince = cmp.Or(l.lockedSince, now)
	} else {
		l.lockedSince = time.Time{}
	}
	lockedFor := now.Sub(l.lockedSince)
	logDue := timedOut && lockedFor >= lockLogDelay && now.Sub(c.lockLoggedAt) >= lockLogInterval
	if logDue {
		c.lockLoggedAt = now
	}
	c.mu.Unlock()
	if logDue {
		c.logger.Warn("stream is locked by another transaction; run fanfare doctor to find it",
			"channel", l.stream.Channel, "scope", l.stream.Scope, "duration", lockedFor.Round(time.Second).String())
	}
}

// StreamLockTimeouts returns how often a write has given up waiting for a stream that another
// transaction had locked. Such a write is retried until its deadline.
func (s *Store) StreamLockTimeouts() uint64 { return s.committer.lockTimeouts.Load() }

// scheduleLaneAfterLocked schedules a lane after the delay d.
func (c *committer) scheduleLaneAfterLocked(l *lane, d time.Duration) {
	if d <= 0 {
		c.scheduleLaneLocked(l)
		return
	}
	time.AfterFunc(d, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.scheduleLaneLocked(l)
	})
}

const minLaneLockTimeout = 10 * time.Millisecond

// laneLockTimeout returns a lane's row lock timeout, or 0 for the default. The timeout
// gets shorter as more lanes wait for a worker, so that one pass over all lanes takes
// roughly constant time. A stream whose lock has been released is therefore retried
// promptly. The timeout is also short while PostgreSQL has no free connections, because other
// streams and Ping may then be waiting for the lane's connection.
func (c *committer) laneLockTimeout() time.Duration {
	if c.pool.limited() {
		return minLaneLockTimeout
	}
	c.mu.Lock()
	waiting := len(c.ready)
	c.mu.Unlock()
	if waiting == 0 {
		return 0
	}
	share := time.Duration(c.lockTimeout.Load()) * time.Duration(c.cfg.Lanes) / time.Duration(c.cfg.Lanes+waiting)
	return max(share, minLaneLockTimeout)
}
