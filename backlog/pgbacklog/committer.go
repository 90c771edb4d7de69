package pgbacklog

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// committerConfig holds a committer's limits. Zero values select the defaults.
type committerConfig struct {
	// Schema holds the functions; default DefaultSchema.
	Schema string
	// MaxBatchFrames and MaxBatchBytes limit one transaction, which always has at least
	// one frame. Defaults: 512 frames, 1 MiB.
	MaxBatchFrames int
	MaxBatchBytes  int64
	// MaxQueuedFrames and MaxQueuedBytes limit all unfinished items, including those in
	// flight. Defaults: 10,000 frames, 64 MiB. To keep locked streams from starving the
	// rest, one lane may use a quarter of each limit. All lanes together may use half,
	// as may all operations together. An item is a queued publication or operation. An
	// operation (an atomic batch or a close) counts as one frame.
	MaxQueuedFrames int
	MaxQueuedBytes  int64
	// Lanes is the number of lane workers, each using one connection; default 8.
	Lanes int
	// BatchConns limits concurrent operations outside lanes; default 4.
	BatchConns int
	// ConnectTimeout bounds the wait for a connection; default 5 s.
	ConnectTimeout time.Duration
	// TxTimeout limits one transaction, whose outcome is then unknown; default 30 s.
	TxTimeout time.Duration
	// RetryTimeout applies to callers without a deadline. It limits the retries of a
	// publication with an idempotency key whose commit may or may not have succeeded, and
	// the total time of an operation; default 30 s.
	RetryTimeout time.Duration
}

func (c committerConfig) withDefaults() committerConfig {
	setDefault(&c.Schema, DefaultSchema)
	setDefault(&c.MaxBatchFrames, 512)
	setDefault(&c.MaxBatchBytes, 1<<20)
	setDefault(&c.MaxQueuedFrames, 10_000)
	setDefault(&c.MaxQueuedBytes, 64<<20)
	setDefault(&c.Lanes, 8)
	setDefault(&c.BatchConns, 4)
	setDefault(&c.ConnectTimeout, 5*time.Second)
	setDefault(&c.TxTimeout, 30*time.Second)
	setDefault(&c.RetryTimeout, 30*time.Second)
	return c
}

// A committer implements group commit: it publishes many frames per transaction.
//
// PostgreSQL serializes commits that NOTIFY, including their WAL flush, so one
// transaction per frame would not scale. Publications accumulate while a transaction is
// in flight, and the next one carries them all. There is no batching timer, so an idle
// committer adds no latency.
//
// A stream's items are either in the shared queue or in the stream's lane. Transactions
// of the shared queue skip streams that another transaction has locked. Skipped items,
// and keyed items with an unknown outcome, move to a lane along with all later items of
// their stream. A lane's transactions cover only that stream and wait for its lock. Once
// one succeeds and no outcome is unknown, the stream returns to the shared queue.
//
// Atomic batches and closes (see [operation]) also move to a lane when a stream is
// locked, so long waits never occupy the connections that other streams need.
//
// Three invariants preserve each stream's order:
//   - An item is in flight or in exactly one queue, behind its stream's earlier items.
//   - Retried items return to the front of their queue.
//   - The queues have at most one transaction in flight per stream.
type committer struct {
	cfg    committerConfig
	pool   *pgxpool.Pool
	logger *slog.Logger
	// runTx is runPublish, except in tests.
	runTx txFunc
	// Schema-qualified statements.
	publishSQL, batchFrameSQL, batchFramesSQL, closeSQL, awaitStreamSQL, firstLockedSQL, setPolicySQL string
	// fastPathDisabled disables the fast path once the role's default isolation level has
	// turned out not to be READ COMMITTED.
	fastPathDisabled atomic.Bool
	// lockTimeout is the maximum wait for one lock, as a time.Duration. prepare sets it.
	lockTimeout atomic.Int64
	// failing is set by a failed transaction and cleared by a successful one, so that an
	// outage is logged once.
	failing atomic.Bool
	// operationSlots limits concurrent operations outside lanes.
	operationSlots slots
	// policySlot limits concurrent policy changes. It is separate from operationSlots
	// because one open set_policy transaction blocks all policy changes.
	policySlot slots

	// mu guards the fields below and the queue state of all items. Code that holds it
	// must neither block nor run callbacks.
	mu         sync.Mutex
	batchWork  sync.Cond // signaled when the shared queue has items, and on stop
	laneWork   sync.Cond // signaled when a lane is ready, and on stop
	stopped    bool
	queued     usage // capacity used by all unfinished items
	inLanes    usage // capacity used by items in lanes
	operations usage // capacity used by operations
	shared     queue // items of streams that have no lane
	// inFlight holds the shared queue's current batch until its retries are requeued.
	inFlight []*item
	lanes    map[backlog.StreamName]*lane
	// ready holds the lanes waiting for a worker, each at most once.
	ready []*lane
	// lockedUntil caches streams recently found locked, with the entry's expiry time.
	lockedUntil map[backlog.StreamName]time.Time
}

// usage is the queue capacity that a set of items occupies.
type usage struct {
	frames int
	bytes  int64
}

func (l *usage) add(it *item)    { l.frames++; l.bytes += it.size }
func (l *usage) remove(it *item) { l.frames--; l.bytes -= it.size }

// fits reports whether the item can be added within the limits. The first item always
// fits.
func (l usage) fits(it *item, frames int, bytes int64) bool {
	return l.frames == 0 || l.frames < frames && l.bytes+it.size <= bytes
}

func newCommitter(pool *pgxpool.Pool, cfg committerConfig, logger *slog.Logger) *committer {
	cfg = cfg.withDefaults()
	schema := pgx.Identifier{cfg.Schema}.Sanitize()
	c := &committer{
		cfg:            cfg,
		pool:           pool,
		logger:         logger,
		publishSQL:     "select status, epoch, sequence from " + schema + publishCall,
		batchFrameSQL:  "select " + schema + batchFrameCall,
		batchFramesSQL: "select epoch, previous_head, status, fallback_epoch, fallback_sequence from " + schema + batchFramesCall,
		closeSQL:       "select outcome, epoch, sequence from " + schema + closeCall,
		setPolicySQL:   "select " + schema + setPolicyCall,
		awaitStreamSQL: "select " + schema + awaitStreamCall,
		firstLockedSQL: "select " + schema + firstLockedCall,
		operationSlots: make(slots, cfg.BatchConns),
		policySlot:     make(slots, policyConns),
		lanes:          make(map[backlog.StreamName]*lane),
		lockedUntil:    make(map[backlog.StreamName]time.Time),
	}
	c.runTx = c.runPublish
	c.batchWork.L = &c.mu
	c.laneWork.L = &c.mu
	return c
}

// run commits submitted items until ctx ends. It then finishes the transactions in
// flight and fails the remaining items with backlog.ErrUnavailable.
func (c *committer) run(ctx context.Context) error {
	var workers sync.WaitGroup
	workers.Go(func() {
		<-ctx.Done()
		c.stop()
	})
	workers.Go(func() { c.runBatches(ctx) })
	for range c.cfg.Lanes {
		workers.Go(func() { c.runLanes(ctx) })
	}
	workers.Wait()
	c.stop() // fail items that the last transactions requeued
	return nil
}

// stop rejects new items and fails the queued ones.
func (c *committer) stop() {
	var completed completions
	c.mu.Lock()
	c.stopped = true
	c.failWaitingLocked(&completed, &c.shared, backlog.ErrUnavailable, true)
	for _, l := range c.lanes {
		c.failWaitingLocked(&completed, &l.queue, backlog.ErrUnavailable, true)
	}
	c.batchWork.Broadcast()
	c.laneWork.Broadcast()
	c.mu.Unlock()
	completed.deliver()
}

// submit queues one publication; see backlog.Store.
func (c *committer) submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	if err := ctx.Err(); err != nil {
		done(backlog.Outcome{}, err)
		return
	}
	it := newItem(p, done)
	it.deadline, _ = ctx.Deadline()
	if ctx.Done() != nil {
		// cancelItem may run before the item is queued; see itemNew.
		it.ctxErr, it.stopAfterFunc = ctx.Err, context.AfterFunc(ctx, func() { c.cancelItem(it, ctx.Err()) })
	}
	c.mu.Lock()
	err := c.enqueueLocked(it)
	c.mu.Unlock()
	if err != nil {
		it.err = err
		completions{it}.deliver()
	}
}

// enqueueLocked appends a new item to its stream's lane, or else to the shared queue.
func (c *committer) enqueueLocked(it *item) error {
	l := c.lanes[it.publication.Stream]
	switch {
	case it.state == itemDone:
		return it.err // canceled before it was queued
	case c.stopped:
		it.state = itemDone
		return backlog.ErrUnavailable
	case !c.hasCapacityLocked(it, l):
		it.state = itemDone
		return backlog.ErrPublishQueueFull
	}
	it.state = itemWaiting
	c.queued.add(it)
	if l != nil {
		c.appendToLaneLocked(it, l)
		return nil
	}
	c.shared.waiting.pushBack(it)
	c.batchWork.Signal()
	return nil
}

func (c *committer) hasCapacityLocked(it *item, l *lane) bool {
	frames, bytes := c.cfg.MaxQueuedFrames, c.cfg.MaxQueuedBytes
	if !c.queued.fits(it, frames, bytes) {
		return false
	}
	return l == nil || c.hasLaneCapacityLocked(it, l)
}

func (c *committer) hasLaneCapacityLocked(it *item, l *lane) bool {
	frames, bytes := c.cfg.MaxQueuedFrames, c.cfg.MaxQueuedBytes
	return l.usage.fits(it, frames/4, bytes/4) && c.inLanes.fits(it, frames/2, bytes/2)
}

// cancelItem completes an item whose caller's context has ended.
func (c *committer) cancelItem(it *item, cause error) {
	var completed completions
	c.mu.Lock()
	switch it.state {
	case itemNew: // submit reports the error
		it.state, it.err = itemDone, cause
	case itemWaiting:
		it.list.remove(it)
		c.completeLocked(&completed, it, backlog.Outcome{}, it.errOrUnknown(cause))
	case itemInFlight: // its capacity is released when the transaction ends
		it.state, it.err = itemDone, backlog.ErrOutcomeUnknown
		completed = append(completed, it)
	}
	c.mu.Unlock()
	completed.deliver()
}

// completeLocked releases an item's capacity and records its result. The item must not
// be in a queue.
func (c *committer) completeLocked(completed *completions, it *item, outcome backlog.Outcome, err error) {
	c.queued.remove(it)
	if it.op != nil {
		c.operations.remove(it)
	}
	if it.lane != nil {
		c.inLanes.remove(it)
		it.lane.usage.remove(it)
	}
	if it.state == itemDone {
		return // canceled while in flight
	}
	it.state, it.outcome, it.err = itemDone, outcome, err
	*completed = append(*completed, it)
}

// failWaitingLocked fails the items in q with err. Items with an unknown outcome stay
// queued unless includeUnresolved is true.
func (c *committer) failWaitingLocked(completed *completions, q *queue, err error, includeUnresolved bool) {
	for it := q.waiting.front; it != nil; {
		next := it.next
		if includeUnresolved || !it.unresolved {
			q.waiting.remove(it)
			c.completeLocked(completed, it, backlog.Outcome{}, it.errOrUnknown(err))
		}
		it = next
	}
}

// requeueLocked returns in-flight items to the front of q, in order.
func (c *committer) requeueLocked(q *queue, items []*item) {
	for i := len(items) - 1; i >= 0; i-- {
		items[i].state = itemWaiting
		q.waiting.pushFront(items[i])
	}
}

// runBatches commits the shared queue, one transaction at a time, until stop.
func (c *committer) runBatches(ctx context.Context) {
	for c.awaitBatch() {
		if wait := c.commitBatch(ctx); wait > 0 {
			sleep(ctx, wait)
		}
	}
}

// awaitBatch waits for items in the shared queue. It returns false after stop.
func (c *committer) awaitBatch() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.shared.waiting.len == 0 && !c.stopped {
		c.batchWork.Wait()
	}
	return !c.stopped
}

// commitBatch runs one transaction and returns the delay before the next.
func (c *committer) commitBatch(ctx context.Context) time.Duration {
	var batch []*item
	start := time.Now()
	results, err := c.runTx(ctx, modeBatch, func() (_ []*item, lockTimeout time.Duration) {
		batch, lockTimeout = c.dequeueBatch()
		return batch, lockTimeout
	})
	outcome, err := classifyTxError(err)
	c.logOutcome(outcome, len(batch), err)

	var completed completions
	c.mu.Lock()
	retry := c.applyResultsLocked(&completed, &c.shared, batch, results, outcome, err)
	c.requeueLocked(&c.shared, retry)
	wait := c.shared.backoff(time.Since(start))
	c.mu.Unlock()
	// Deliver results before a lane can commit later items, so that each stream's
	// callbacks run in order.
	completed.deliver()
	c.mu.Lock()
	defer c.mu.Unlock()
	if outcome != txCommitted && outcome != txUnknown {
		retry = nil // retried in the shared queue
	}
	c.finishBatchLocked(retry)
	return wait
}

// dequeueBatch returns the next batch and its lock timeout. Callers' deadlines shorten
// that timeout only after a failure: the schema and NOTIFY locks are normally held
// briefly, and one short deadline should not abort the entire batch.
func (c *committer) dequeueBatch() ([]*item, time.Duration) {
	c.mu.Lock()
	if c.shared.failures > 0 {
		c.mu.Unlock()
		return c.dequeueWithDeadlines(&c.shared)
	}
	var completed completions
	batch := c.dequeueLocked(&completed, &c.shared)
	c.mu.Unlock()
	completed.deliver()
	return batch, 0
}

// logOutcome logs rejected frames and the start and end of an outage. n is the number of
// items in the transaction.
func (c *committer) logOutcome(outcome txOutcome, n int, err error) {
	switch outcome {
	case txCommitted:
		if n > 0 && c.failing.Load() && c.failing.Swap(false) {
			c.logger.Info("publishing recovered")
		}
	case txDataError:
		if n == 1 {
			c.logger.Error("failed to store frame", "error", err)
		}
	case txLocked: // lock contention is not an outage
	default:
		if !c.failing.Swap(true) {
			c.logger.Warn("publish transaction failed", "outcome", outcome, "error", err)
		}
	}
}
