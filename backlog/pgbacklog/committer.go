package pgbacklog

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// committerConfig holds a committer's limits. Zero values select the defaults.
//
// An item is a queued publication or operation. An operation is an atomic batch, a close
// or a seal. A lane is a separate queue for a stream that another transaction has locked.
type committerConfig struct {
	// Schema is the PostgreSQL schema that contains Fanfare's SQL functions; default
	// DefaultSchema.
	Schema string
	// MaxBatchFrames and MaxBatchBytes limit one transaction, which always has at least
	// one frame. Defaults: 512 frames, 1 MiB.
	MaxBatchFrames int
	MaxBatchBytes  int64
	// MaxQueuedFrames and MaxQueuedBytes limit all unfinished items, including those in
	// flight. An operation counts as one frame. To keep locked streams from starving other
	// streams, one lane may use only a quarter of each limit, and all lanes together only
	// half. All operations together are also limited to half. Defaults: 10,000 frames, 64
	// MiB.
	MaxQueuedFrames int
	MaxQueuedBytes  int64
	// Lanes is the number of lane workers, each using one connection; default 8.
	Lanes int
	// BatchConns is the number of connections for operations that are not in a lane;
	// default 4.
	BatchConns int
	// ConnectTimeout bounds the wait for a connection; default 5 s.
	ConnectTimeout time.Duration
	// TxTimeout limits the duration of one transaction; default 30 s. The outcome of a
	// transaction that times out is unknown.
	// Keep it below the transaction_timeout that the SQL function _pin_settings sets.
	TxTimeout time.Duration
	// RetryTimeout applies to callers without a deadline; default 30 s. It limits the total
	// time of an operation. It also limits how long a publication with an idempotency key
	// is retried after a commit with an unknown outcome.
	RetryTimeout time.Duration
	// OnGroupCommit, if not nil, is called with the size of each batch that is committed
	// from the shared queue.
	OnGroupCommit func(frames int)
	// Loops, if not nil, tracks the shared queue as "committer" and all lanes as "lanes".
	Loops *backlog.Loops
}

func (c committerConfig) withDefaults() committerConfig {
	c.Schema = cmp.Or(c.Schema, DefaultSchema)
	c.MaxBatchFrames = cmp.Or(c.MaxBatchFrames, 512)
	c.MaxBatchBytes = cmp.Or(c.MaxBatchBytes, 1<<20)
	c.MaxQueuedFrames = cmp.Or(c.MaxQueuedFrames, 10_000)
	c.MaxQueuedBytes = cmp.Or(c.MaxQueuedBytes, 64<<20)
	c.Lanes = cmp.Or(c.Lanes, 8)
	c.BatchConns = cmp.Or(c.BatchConns, 4)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, 5*time.Second)
	c.TxTimeout = cmp.Or(c.TxTimeout, 30*time.Second)
	c.RetryTimeout = cmp.Or(c.RetryTimeout, 30*time.Second)
	return c
}

// queueShare returns 1/n of the queue's capacity.
func (c *committerConfig) queueShare(n int) commitqueue.Size {
	return commitqueue.Size{Count: c.MaxQueuedFrames / n, Bytes: c.MaxQueuedBytes / int64(n)}
}

// A committer implements group commit: it publishes many frames per transaction.
//
// In PostgreSQL, transactions that use NOTIFY commit and flush their WAL one at a time, so
// one transaction per frame would not scale. Publications accumulate while a transaction is
// in flight, and the next transaction commits them all. An idle committer adds no latency.
// A committer that competes with other replicas delays its next batch; see
// nextBatchDelayLocked.
//
// A stream's items are either in the shared queue or in the stream's lane. Transactions of
// the shared queue skip streams that another transaction has locked. An item moves to a
// lane if it was skipped, or if it has an idempotency key and its outcome is unknown. All
// later items of its stream move with it. A lane's transactions cover only that stream and
// wait for its lock. Once such a transaction succeeds and no outcome is unknown, the stream
// returns to the shared queue.
//
// Atomic batches, closes and seals (see [operation]) also move to a lane when a stream is
// locked, so long waits never occupy the connections that other streams need.
//
// Three invariants preserve each stream's order:
//   - An item is in flight or in exactly one queue, behind its stream's earlier items.
//   - Retried items return to the front of their queue.
//   - The queues have at most one transaction in flight per stream.
type committer struct {
	cfg                  committerConfig
	pool                 *pool
	logger               *slog.Logger
	sharedLoop, laneLoop *backlog.Loop
	// runTx is runPublish, except in tests.
	runTx txFunc
	// Schema-qualified statements.
	publishSQL, publishOneSQL, closeSQL, sealSQL, awaitStreamSQL, firstLockedSQL, setPolicySQL string
	// needsBegin is set once the role's default isolation level has turned out not to be
	// READ COMMITTED. From then on, every transaction selects that level with an explicit
	// BEGIN.
	needsBegin atomic.Bool
	// lockTimeout is the maximum wait for one lock, as a time.Duration. prepare sets it.
	lockTimeout atomic.Int64
	// failing is set by a failed transaction and cleared by a successful one, so that an
	// outage is logged once.
	failing atomic.Bool
	// operationSlots limits concurrent operations outside lanes.
	operationSlots slots
	// batchCommits predicts the duration of an atomic batch outside lanes.
	batchCommits commitqueue.Estimate
	// policySlot limits concurrent policy changes. It is separate from operationSlots
	// because one open set_policy transaction blocks all policy changes.
	policySlot slots
	// lockWaitMicros is the time that the last group commit waited for the schema lock
	// (batch_lock), which makes the replicas commit their batches one at a time.
	lockWaitMicros atomic.Int64
	// sequencerRan is set after each transaction of this replica's sequencer, the
	// background job that publishes frames from the outbox table. nextBatchDelayLocked
	// reads and clears it.
	sequencerRan atomic.Bool
	feeds        feedThrottle
	// lockTimeouts counts the transactions of lanes that gave up waiting for a stream.
	lockTimeouts atomic.Uint64

	// items tracks all unfinished items, enforces the queue limits and handles
	// cancellation. Its Waiting list is the shared queue.
	items *commitqueue.Queue[*item]
	// mu is the lock of items, and also guards the fields below. Code that holds it must
	// neither block nor run callbacks.
	mu             *sync.Mutex
	laneWork       sync.Cond        // signaled when a lane is ready, and on stop
	laneUsage      commitqueue.Size // capacity used by items in lanes
	operationUsage commitqueue.Size // capacity used by operations
	shared         queue            // items of streams that have no lane
	batchDelay     time.Duration    // see nextBatchDelayLocked
	// inFlight holds the shared queue's current batch until the items that need a retry
	// have been requeued.
	inFlight []*item
	lanes    map[backlog.StreamName]*lane
	// ready holds the lanes waiting for a worker, each at most once.
	ready []*lane
	// lockedUntil caches the streams that were recently found to be locked. Each value is
	// the time at which the cache entry expires.
	lockedUntil map[backlog.StreamName]time.Time
	// lockLoggedAt is when a locked stream was last logged.
	lockLoggedAt time.Time
}

func newCommitter(pool *pool, cfg committerConfig, logger *slog.Logger) *committer {
	cfg = cfg.withDefaults()
	schema := pgx.Identifier{cfg.Schema}.Sanitize()
	c := &committer{
		cfg:            cfg,
		pool:           pool,
		logger:         logger,
		sharedLoop:     cfg.Loops.Add("committer"),
		laneLoop:       cfg.Loops.Add("lanes"),
		publishSQL:     "select status::text[], " + publishColumns + schema + publishCall,
		publishOneSQL:  "select status::text, " + publishColumns + schema + publishOneCall,
		closeSQL:       "select outcome, epoch, sequence from " + schema + closeCall,
		sealSQL:        "select epoch, sequence, already_sealed from " + schema + sealCall,
		setPolicySQL:   "select " + schema + setPolicyCall,
		awaitStreamSQL: "select " + schema + awaitStreamCall,
		firstLockedSQL: "select " + schema + firstLockedCall,
		operationSlots: make(slots, cfg.BatchConns),
		feeds:          feedThrottle{wake: make(chan struct{}, 1)},
		policySlot:     make(slots, policyConns),
		items:          commitqueue.New[*item](cfg.queueShare(1)),
		lanes:          make(map[backlog.StreamName]*lane),
		lockedUntil:    make(map[backlog.StreamName]time.Time),
	}
	c.runTx = c.runPublish
	c.items.Route = c.routeLocked
	c.items.OnRelease = c.releaseUsageLocked
	c.mu = &c.items.Mutex
	c.shared.waiting = &c.items.Waiting
	c.laneWork.L = c.mu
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
	c.items.Stop()
	var completed completions
	c.mu.Lock()
	for _, l := range c.lanes {
		c.failWaitingLocked(&completed, &l.queue, backlog.ErrUnavailable, true)
	}
	c.laneWork.Broadcast()
	c.mu.Unlock()
	completed.Deliver()
}

// submit queues one publication; see backlog.Store.
func (c *committer) submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	it := newItem(p, done)
	it.Refusable = true
	it.deadline, _ = ctx.Deadline()
	c.items.Submit(ctx, it)
}

// routeLocked appends a new item to its stream's lane, if there is one.
func (c *committer) routeLocked(it *item) error {
	if l := c.lanes[it.publication.Stream]; l != nil {
		return c.appendToLaneLocked(it, l)
	}
	return nil
}

// releaseUsageLocked stops counting an item against the limits of operations and lanes.
func (c *committer) releaseUsageLocked(it *item) {
	if it.op != nil {
		c.operationUsage.Sub(it.Size())
	}
	if it.lane != nil {
		if !it.lane.lockedSince.IsZero() {
			it.lockedStream = &it.lane.stream
		}
		c.unassignLaneLocked(it)
	}
}

// failWaitingLocked fails the items in q with err. Items with an unknown outcome stay
// queued unless includeUnresolved is true.
func (c *committer) failWaitingLocked(completed *completions, q *queue, err error, includeUnresolved bool) {
	for it := q.waiting.Front(); it != nil; {
		next := it.Next()
		if includeUnresolved || !it.Unresolved {
			c.items.FinishLocked(completed, it, it.ErrOrUnknown(err))
		}
		it = next
	}
}

// runBatches commits the shared queue, one transaction at a time, until stop.
func (c *committer) runBatches(ctx context.Context) {
	c.items.Run(ctx, func() {
		if delay := c.commitBatch(ctx); delay > 0 {
			wait.Sleep(ctx, delay)
		}
	})
}

// commitBatch runs one transaction and returns the delay before the next.
func (c *committer) commitBatch(ctx context.Context) time.Duration {
	var batch []*item
	start := time.Now()
	c.sharedLoop.Begin()
	results, err := c.runTx(ctx, modeBatch, func() ([]*item, time.Duration) {
		batch = c.dequeueBatch()
		return batch, 0
	})
	endAttempt(c.sharedLoop, len(batch), err)
	outcome, err := classifyTxError(err)
	c.logOutcome(outcome, len(batch), err)
	if outcome == txCommitted && len(batch) > 0 {
		c.items.RecordCommit()
		if c.cfg.OnGroupCommit != nil {
			c.cfg.OnGroupCommit(len(batch))
		}
	}

	var completed completions
	c.mu.Lock()
	retry := c.applyResultsLocked(&completed, &c.shared, batch, results, outcome, err)
	c.shared.waiting.PushFront(retry...)
	wait := c.shared.backoff(time.Since(start))
	c.mu.Unlock()
	// Deliver results before a lane can commit later items, so that each stream's
	// callbacks run in order.
	completed.Deliver()
	c.mu.Lock()
	defer c.mu.Unlock()
	if outcome != txCommitted && outcome != txUnknown {
		retry = nil // keep the items in the shared queue instead of moving them to lanes
	}
	c.finishBatchLocked(retry)
	if outcome == txCommitted {
		return c.nextBatchDelayLocked()
	}
	return wait
}

// maxBatchDelay limits the latency that one long lock wait adds to the following batches.
const maxBatchDelay = 20 * time.Millisecond

// nextBatchDelayLocked returns how long to wait after a commit, so that more frames can
// join the next batch.
//
// Replicas commit one at a time under the schema lock, and a batch cannot grow while it
// waits for that lock. The committer therefore sleeps for four fifths of the expected lock
// wait and only then forms the batch. The remaining fifth is a safety margin, so that the
// lock is not left idle if it is released early. Forming the batch while holding the lock
// is no faster, and would let a paused replica block all other replicas.
func (c *committer) nextBatchDelayLocked() time.Duration {
	lockWait := time.Duration(c.lockWaitMicros.Swap(0)) * time.Microsecond
	if c.sequencerRan.Swap(false) {
		// The sequencer takes the same lock at irregular times. A wait that it may have
		// caused does not predict the next wait, so ignore this measurement.
		lockWait = 0
	}
	target := min((c.batchDelay+lockWait)*4/5, maxBatchDelay)
	c.batchDelay += (target - c.batchDelay) / 3 // a moving average, because commit times vary
	if c.shared.waiting.Len() >= c.cfg.MaxBatchFrames || c.items.Used.Bytes-c.laneUsage.Bytes >= c.cfg.MaxBatchBytes {
		c.batchDelay = 0 // the batch is full
	}
	if c.batchDelay < time.Millisecond {
		return 0 // an idle Go process would round the sleep up to a millisecond
	}
	return c.batchDelay
}

// dequeueBatch returns the next batch. Deadlines never shorten its timeouts, because one caller
// could then make every attempt fail. Instead, a retry after repeated lock timeouts first fails the
// items whose deadline could pass during another wait, so that their outcome is known. After only
// one timeout, the lock is often free again, and those items succeed.
func (c *committer) dequeueBatch() []*item {
	var completed completions
	c.mu.Lock()
	if first := c.shared.waiting.Front(); c.shared.failures > 1 && first != nil && first.lockTimedOut {
		c.expireLocked(&completed, &c.shared, time.Now().Add(time.Duration(c.lockTimeout.Load())))
	}
	batch := c.dequeueLocked(&completed, &c.shared)
	c.mu.Unlock()
	completed.Deliver()
	return batch
}

// endAttempt reports a transaction with n items to its loop.
func endAttempt(loop *backlog.Loop, n int, err error) {
	switch outcome, err := classifyTxError(err); {
	case outcome == txCommitted && n == 0: // the items were canceled or ran out of time
		loop.Cancel()
	case outcome == txCommitted, outcome == txDataError: // a rejected item fails alone
		loop.End(nil)
	default:
		loop.End(err)
	}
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
