package sqlitebacklog

import (
	"container/list"
	"context"
	"database/sql"
	"errors"
	"sync"

	"github.com/fanfare-io/fanfare/backlog"
)

// committer implements group commit.
//
// Each commit waits for a disk flush, so items (publishes, atomic batches and closes)
// that arrive during one transaction are all written by the next. There is no timer, and
// no delay when idle.
//
// A single FIFO queue and one transaction at a time preserve submission order. Unlike on
// PostgreSQL, no other transaction can lock an individual stream.
type committer struct {
	store *Store
	// statements is guarded by the write connection.
	statements statements
	// tx and batch are buffers reused by the commit goroutine.
	tx    transaction
	batch []*item
	// failing is true from a failed transaction until the next successful write, so that
	// an outage is logged once. Only the commit goroutine uses it.
	failing bool

	// mu guards the fields below and each item's queue state. It is never held while
	// blocking or running a callback.
	mu sync.Mutex
	// workReady is signaled when the queue has items or stopped is set.
	workReady sync.Cond
	stopped   bool
	// unfinished counts all unfinished items, in flight or not.
	unfinished usage
	queue      list.List // of *item
}

// usage is the total size of a set of items.
type usage struct {
	frames int
	bytes  int64
}

func (u *usage) add(it *item)    { u.frames += it.frames(); u.bytes += it.size }
func (u *usage) remove(it *item) { u.frames -= it.frames(); u.bytes -= it.size }

// fits reports whether adding the item stays within the limits. The first item always
// fits.
func (u *usage) fits(it *item, frames int, bytes int64) bool {
	return u.frames == 0 || u.frames+it.frames() <= frames && u.bytes+it.size <= bytes
}

func newCommitter(s *Store) *committer {
	c := &committer{store: s}
	c.workReady.L = &c.mu
	return c
}

// submit queues an item. Its callback runs exactly once, possibly before submit returns.
func (c *committer) submit(ctx context.Context, it *item) {
	if err := ctx.Err(); err != nil {
		it.err = err
		it.finish()
		return
	}
	if ctx.Done() != nil {
		// Register outside the lock: the callback starts immediately if ctx has just
		// ended.
		it.ctxErr, it.stop = ctx.Err, context.AfterFunc(ctx, func() { c.withdraw(it, ctx.Err()) })
	}
	c.mu.Lock()
	err := c.enqueueLocked(it)
	c.mu.Unlock()
	if err != nil {
		it.err = err
		it.finish()
	}
}

func (c *committer) enqueueLocked(it *item) error {
	switch {
	case it.state == itemFinished:
		return it.err // withdrawn before it was queued
	case c.stopped:
		it.state = itemFinished
		return backlog.ErrUnavailable
	case !c.unfinished.fits(it, c.store.cfg.MaxQueuedFrames, c.store.cfg.MaxQueuedBytes):
		it.state = itemFinished
		return backlog.ErrPublishQueueFull
	}
	it.state = itemWaiting
	c.unfinished.add(it)
	it.element = c.queue.PushBack(it)
	c.workReady.Signal()
	return nil
}

// withdraw cancels an item whose caller's context has ended.
func (c *committer) withdraw(it *item, cause error) {
	finished := false
	c.mu.Lock()
	switch it.state {
	case itemNew: // submit runs the callback
		it.state, it.err = itemFinished, cause
	case itemWaiting:
		c.queue.Remove(it.element)
		c.unfinished.remove(it)
		it.state, it.err, finished = itemFinished, cause, true
	case itemInFlight: // it counts as queued until the transaction ends
		it.state, it.err, finished = itemFinished, backlog.ErrOutcomeUnknown, true
	}
	c.mu.Unlock()
	if finished {
		it.finish()
	}
}

// runCommitter commits queued items until ctx ends. It then finishes the transaction in
// flight and fails the remaining items with backlog.ErrUnavailable.
func (s *Store) runCommitter(ctx context.Context) error {
	c := s.committer
	defer context.AfterFunc(ctx, c.stop)()
	for c.waitForItems() {
		c.commitNext(ctx)
	}
	c.stop() // the AfterFunc call may still be running
	return nil
}

// stop fails waiting items and rejects new ones.
func (c *committer) stop() {
	var failed []*item
	c.mu.Lock()
	c.stopped = true
	for c.queue.Len() > 0 {
		it := c.queue.Front().Value.(*item)
		c.queue.Remove(it.element)
		c.unfinished.remove(it)
		it.state, it.err = itemFinished, backlog.ErrUnavailable
		failed = append(failed, it)
	}
	c.workReady.Signal()
	c.mu.Unlock()
	for _, it := range failed {
		it.finish()
	}
}

// waitForItems blocks until the queue has items. It returns false once stopped.
func (c *committer) waitForItems() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.queue.Len() == 0 && !c.stopped {
		c.workReady.Wait()
	}
	return !c.stopped
}

// dequeueBatch dequeues the items for one transaction. The result is valid until the next call.
//
// It fails canceled items itself because withdraw callbacks run in arbitrary order: an
// item must not be stored after an earlier one with the same context was withdrawn.
func (c *committer) dequeueBatch() []*item {
	c.batch = c.batch[:0]
	var canceled []*item
	var size usage
	c.mu.Lock()
	for c.queue.Len() > 0 {
		it := c.queue.Front().Value.(*item)
		if it.ctxErr != nil && it.ctxErr() != nil {
			c.queue.Remove(it.element)
			c.unfinished.remove(it)
			it.state, it.err = itemFinished, it.ctxErr()
			canceled = append(canceled, it)
			continue
		}
		if !size.fits(it, c.store.cfg.MaxBatchFrames, c.store.cfg.MaxBatchBytes) {
			break
		}
		c.queue.Remove(it.element)
		it.state = itemInFlight
		size.add(it)
		c.batch = append(c.batch, it)
	}
	c.mu.Unlock()
	for _, it := range canceled {
		it.finish()
	}
	return c.batch
}

// finishBatch reports a finished transaction's results in submission order.
func (c *committer) finishBatch(batch []*item) {
	c.mu.Lock()
	for i, it := range batch {
		c.unfinished.remove(it)
		if it.state == itemFinished { // canceled in flight
			batch[i] = nil
			continue
		}
		it.state, it.err = itemFinished, it.rejection
	}
	c.mu.Unlock()
	for _, it := range batch {
		if it != nil {
			it.finish()
		}
	}
}

// commitNext commits one transaction. It dequeues only after acquiring the write
// connection, so items can still be added or withdrawn during that wait.
func (c *committer) commitNext(ctx context.Context) {
	conn, err := c.store.writer.Conn(ctx)
	if ctx.Err() != nil {
		c.stop()
	}
	items := c.dequeueBatch() // empty if stopped
	if err != nil {
		c.fail(items, acquireError(ctx, err))
		return
	}
	defer conn.Close()
	if len(items) == 0 {
		return
	}
	c.commit(ctx, conn, items)
	clear(items) // release the payloads
	c.store.checkpoint(context.WithoutCancel(ctx), conn)
}

// commit writes items in one transaction and reports their results. If one item may have
// caused a failure, it bisects the batch so that the others still succeed.
func (c *committer) commit(ctx context.Context, conn *sql.Conn, items []*item) {
	err := c.write(context.WithoutCancel(ctx), conn, items)
	if isDataError(err) && len(items) > 1 {
		half := len(items) / 2
		c.commit(ctx, conn, items[:half])
		c.commit(ctx, conn, items[half:])
		return
	}
	if err != nil {
		c.fail(items, writeError("publish", err))
		return
	}
	// Duplicates and most ephemeral frames write nothing and succeed even on a full
	// disk, so they do not indicate recovery.
	if c.failing && c.tx.hasWrites() {
		c.failing = false
		c.store.logger.Info("publishing recovered", "file", c.store.Path())
	}
	// Announce before acknowledging, so that a client that subscribes after its ack
	// finds its frame already announced.
	c.store.bus.announce(ctx, c.tx.announcements)
	c.finishBatch(items)
}

func (c *committer) fail(items []*item, err error) {
	// Corruption affects only some pages. It is logged separately, as are missing files.
	if !c.failing && len(items) > 0 && !isCorruption(err) && !errors.Is(err, errFileReplaced) {
		c.failing = true
		c.store.logger.Warn("publish transaction failed", "file", c.store.Path(), "error", err)
	}
	for _, it := range items {
		it.rejection = err
	}
	c.finishBatch(items)
}

// write runs one transaction and, on success, leaves each item's result in the item.
func (c *committer) write(ctx context.Context, conn *sql.Conn, items []*item) error {
	return c.store.transact(ctx, conn, func() error {
		err := conn.Raw(func(driverConn any) error {
			if err := c.statements.prepare(ctx, driverConn); err != nil {
				return err
			}
			c.tx.begin(c.store, &c.statements)
			return c.tx.run(ctx, items)
		})
		if err != nil {
			return err
		}
		return c.tx.trim(ctx, conn)
	})
}

// closeStatements must be called before the write connection is closed.
func (c *committer) closeStatements(conn *sql.Conn) {
	// Raw fails only if the connection is already closed.
	_ = conn.Raw(func(driverConn any) error {
		c.statements.close(driverConn)
		return nil
	})
}
