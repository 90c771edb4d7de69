package sqlitebacklog

import (
	"context"
	"database/sql"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/internal/commitqueue"
)

// committer implements group commit.
//
// Each commit waits for a disk flush, so items (publishes, closes and task changes)
// that arrive during one transaction are all written by the next transaction. There is no
// batching timer: an idle committer writes a new item immediately.
//
// The items of each queue commit in submission order, because the queues are FIFO and only
// one transaction runs at a time. SQLite has no row locks, so unlike on PostgreSQL, an item
// never has to be set aside because another transaction has locked its stream.
type committer struct {
	store *Store
	// claimUpdates holds workers' updates to the tasks that they have claimed, and presence
	// batches. queue holds all other items. Tasks can therefore finish, and leases can be
	// renewed, even when queue is full.
	queue, claimUpdates *commitqueue.Queue[*item]
	// Only the goroutine that holds the store's single write connection may use tx. Every
	// transaction reuses tx to avoid allocations.
	tx transaction
	// failing is true from a failed transaction until new data is stored again, so that
	// an outage is logged once.
	failing atomic.Bool
}

func newCommitter(s *Store) *committer {
	limit := commitqueue.Size{Count: s.cfg.MaxQueuedFrames, Bytes: s.cfg.MaxQueuedBytes}
	return &committer{store: s, queue: commitqueue.New[*item](limit), claimUpdates: commitqueue.New[*item](limit)}
}

// runCommitter commits queued items until ctx ends. It then finishes the transaction in
// flight and fails the remaining items with backlog.ErrUnavailable.
func (s *Store) runCommitter(ctx context.Context) error {
	c := s.committer
	var queues sync.WaitGroup
	for _, q := range []*commitqueue.Queue[*item]{c.queue, c.claimUpdates} {
		loop := s.loops.Add("committer")
		queues.Go(func() { q.Run(ctx, func() { c.commitNext(ctx, q, loop) }) })
	}
	queues.Wait()
	return nil
}

// commitNext commits one transaction. It dequeues only after acquiring the write
// connection, so items can still be added or canceled during that wait.
func (c *committer) commitNext(ctx context.Context, q *commitqueue.Queue[*item], loop *backlog.Loop) {
	loop.Begin()
	conn, err := c.store.writer.Conn(ctx)
	if ctx.Err() != nil {
		q.Stop()
	}
	items := q.Take(commitqueue.Size{Count: c.store.cfg.MaxBatchFrames, Bytes: c.store.cfg.MaxBatchBytes}) // empty if stopped
	if err != nil {
		loop.End(err)
		c.fail(q, items, mapAcquireError(ctx, err))
		return
	}
	defer conn.Close()
	if len(items) == 0 {
		loop.Cancel()
		return
	}
	if err = c.commit(ctx, conn, q, items); err == nil {
		q.RecordCommit()
	}
	c.store.checkpoint(context.WithoutCancel(ctx), conn)
	if errors.Is(err, backlog.ErrRejected) { // a rejected item fails alone
		err = nil
	}
	loop.End(err)
}

// commit writes items in one transaction and reports their results. If one item may have
// caused a failure, it bisects the batch so that the others still succeed.
func (c *committer) commit(ctx context.Context, conn *sql.Conn, q *commitqueue.Queue[*item], items []*item) error {
	err := c.write(context.WithoutCancel(ctx), conn, q, items)
	if isDataError(err) && len(items) > 1 {
		half := len(items) / 2
		return errors.Join(c.commit(ctx, conn, q, items[:half]), c.commit(ctx, conn, q, items[half:]))
	}
	if err != nil {
		err = mapWriteError("publish", err)
		c.fail(q, items, err)
		return err
	}
	c.logCommit()
	// Announce the frames to subscribers before acknowledging them to publishers. A client
	// that publishes and then subscribes can thus rely on its frame having been announced.
	c.store.bus.announce(ctx, c.tx.announcements)
	c.reportCommit(items)
	q.Finish(items)
	return nil
}

func (c *committer) reportCommit(items []*item) {
	frames := 0
	for _, it := range items {
		frames += len(it.publications)
	}
	if report := c.store.cfg.OnGroupCommit; report != nil && frames > 0 {
		report(frames)
	}
}

// logCommit logs the start or the end of an outage after a successful commit. Only new data
// indicates recovery: duplicates, most ephemeral frames, probes and the writes that may use the
// disk's reserve succeed even on a full disk.
func (c *committer) logCommit() {
	switch space := &c.store.space; {
	case space.refused:
		c.logFailure(errReserveReached)
	case c.failing.Load() && space.admitted > 0:
		c.failing.Store(false)
		c.store.logger.Info("publishing recovered", "file", c.store.Path())
	}
}

func (c *committer) logFailure(err error) {
	// Log only the first failure of an outage. Corruption is not an outage, because it affects
	// only some database pages. Corruption and errFileReplaced are both logged elsewhere.
	if !c.failing.Load() && !isCorruption(err) && !errors.Is(err, errFileReplaced) {
		c.failing.Store(true)
		c.store.logger.Warn("publish transaction failed", "file", c.store.Path(), "error", err)
	}
}

func (c *committer) fail(q *commitqueue.Queue[*item], items []*item, err error) {
	if len(items) > 0 {
		c.logFailure(err)
	}
	for _, it := range items {
		it.Err = err
	}
	q.Finish(items)
}

// write runs one transaction and, on success, leaves each item's result in the item.
func (c *committer) write(ctx context.Context, conn *sql.Conn, q *commitqueue.Queue[*item], items []*item) error {
	return c.store.transact(ctx, conn, func() error {
		c.tx.begin(c.store, conn)
		if err := c.tx.run(ctx, items); err != nil {
			return err
		}
		if err := c.tx.trim(ctx); err != nil || q != c.claimUpdates {
			return err
		}
		return c.store.limitGrowth(ctx, conn, updateShare)
	})
}
