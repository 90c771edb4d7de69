// Package commitqueue provides the bounded, cancelable queue that the stores use for group
// commit, which writes the items of many callers in one transaction.
//
// Callers Submit items. One goroutine commits the items that arrived during its previous
// transaction, so there is no batching timer and no delay when idle:
//
//	q.Run(ctx, func() {
//		batch := q.Take(limit)
//		// Run a transaction, and set each item's result or Err.
//		q.RecordCommit() // if it succeeded
//		q.Finish(batch)
//	})
//
// Each item's Done method is called exactly once. When an item's context ends, a waiting
// item fails with the context's error, and an item in flight (in a running transaction)
// fails with backlog.ErrOutcomeUnknown.
//
// To retry or postpone items, the committing goroutine can keep them in its own [List]. It
// must then hold the queue's lock and use the methods whose names end in Locked.
package commitqueue

import (
	"context"
	"sync"

	"github.com/fanfare-io/fanfare/backlog"
)

// Queue is a FIFO queue of items to commit. Create one with [New].
type Queue[T Item[T]] struct {
	// Route, if set, may reject a submitted item or push it to a list other than Waiting.
	// OnRelease, if set, is called when an item's capacity is released. Both run with the
	// lock held.
	Route     func(T) error
	OnRelease func(T)

	// Mutex guards the fields below. It is never held while blocking or calling Done.
	sync.Mutex
	// Waiting holds the items for Take. Call Wake after adding to it directly.
	Waiting List[T]
	// Used is the capacity that waiting and in-flight items occupy.
	Used    Size
	limit   Size
	stopped bool
	ready   sync.Cond

	// sample began when the latest batch was taken from Waiting. Only the committing goroutine uses it.
	sample  Sample
	commits Estimate
	// arrived is the size of the items submitted to Waiting since then. overloadRounds counts the
	// batches since an overload began; see beginRoundLocked.
	arrived        Size
	overloadRounds int
}

// New returns a queue whose waiting and in-flight items may occupy up to limit.
func New[T Item[T]](limit Size) *Queue[T] {
	q := &Queue[T]{limit: limit}
	q.ready.L = &q.Mutex
	return q
}

// Submit queues an item without blocking. A rejected item's Done method is called before
// Submit returns, with ctx's error or the error from CheckAdmissionLocked or Route.
func (q *Queue[T]) Submit(ctx context.Context, item T) {
	q.Watch(ctx, item)
	q.Lock()
	err := q.enqueueLocked(ctx, item)
	q.Unlock()
	if err != nil {
		item.entry().result = err
		Completions[T]{item}.Deliver()
	}
}

func (q *Queue[T]) enqueueLocked(ctx context.Context, item T) error {
	err := ctx.Err()
	if err == nil {
		err = q.CheckAdmissionLocked(item)
	}
	if err == nil && q.Route != nil {
		err = q.Route(item)
	}
	if err != nil {
		return err
	}
	e := item.entry()
	q.Used.Add(e.Size())
	if !e.Waiting() {
		q.Waiting.PushBack(item)
		q.arrived.Add(e.Size())
		q.Wake()
	}
	return nil
}

// CheckAdmissionLocked returns backlog.ErrUnavailable if the queue has stopped, and
// backlog.ErrPublishQueueFull if the item does not fit.
func (q *Queue[T]) CheckAdmissionLocked(item T) error {
	switch {
	case q.stopped:
		return backlog.ErrUnavailable
	case !q.Used.Fits(item.entry().Size(), q.limit):
		return backlog.ErrPublishQueueFull
	}
	return nil
}

// Watch arranges for an item to be canceled when ctx ends. If the item is not queued by then,
// the cancellation has no effect. The caller must therefore check ctx under the lock before
// pushing the item to a list.
func (q *Queue[T]) Watch(ctx context.Context, item T) {
	if ctx.Done() != nil {
		e := item.entry()
		e.ctx = ctx
		e.unwatch = context.AfterFunc(ctx, func() { q.cancel(item) })
	}
}

func (q *Queue[T]) cancel(item T) {
	var completed Completions[T]
	q.Lock()
	switch e := item.entry(); e.state {
	case stateWaiting:
		q.FinishLocked(&completed, item, e.ErrOrUnknown(e.ctx.Err()))
	case stateInFlight: // The item keeps its capacity until the transaction ends.
		e.state, e.result = stateFinished, backlog.ErrOutcomeUnknown
		completed = append(completed, item)
	}
	q.Unlock()
	completed.Deliver()
}

// Run calls commit whenever items are waiting. When ctx ends, it stops the queue and
// returns once any running commit call has finished.
func (q *Queue[T]) Run(ctx context.Context, commit func()) {
	var stopper sync.WaitGroup
	stopper.Go(func() {
		<-ctx.Done()
		q.Stop()
	})
	for q.wait() {
		commit()
	}
	stopper.Wait()
	q.Stop() // The last commit call may have requeued items.
}

func (q *Queue[T]) wait() bool {
	q.Lock()
	defer q.Unlock()
	for q.Waiting.len == 0 && !q.stopped {
		q.ready.Wait()
	}
	return !q.stopped
}

// Wake makes Run check Waiting again.
func (q *Queue[T]) Wake() { q.ready.Signal() }

// Stop fails the items in Waiting with backlog.ErrUnavailable. Later submissions fail with the
// same error.
func (q *Queue[T]) Stop() {
	var completed Completions[T]
	q.Lock()
	q.stopped = true
	for q.Waiting.len > 0 {
		item := q.Waiting.front
		q.FinishLocked(&completed, item, item.entry().ErrOrUnknown(backlog.ErrUnavailable))
	}
	q.Wake()
	q.Unlock()
	completed.Deliver()
}

// StoppedLocked reports whether Stop has been called.
func (q *Queue[T]) StoppedLocked() bool { return q.stopped }

// Take removes the next batch from Waiting. The batch is empty if no item is waiting, and
// exceeds limit only if it is a single item.
func (q *Queue[T]) Take(limit Size) []T {
	var completed Completions[T]
	q.Lock()
	batch := q.TakeLocked(&completed, &q.Waiting, limit)
	q.Unlock()
	completed.Deliver()
	return batch
}

// TakeLocked is like Take, but takes the batch from l.
//
// It also fails items whose context has ended, instead of waiting for their cancellation
// callbacks. The callbacks run in no particular order, so an item could otherwise be stored
// although an earlier item with the same context had been dropped.
//
// Under overload, each item would reach its commit just before its deadline, and be stored for a
// caller that has given up. While more than a full batch is in Waiting, TakeLocked therefore fails
// the Refusable items whose deadline is too near with backlog.ErrPublishQueueFull.
func (q *Queue[T]) TakeLocked(completed *Completions[T], l *List[T], limit Size) []T {
	batch := make([]T, 0, min(limit.Count, l.len))
	var size Size
	shared, margin := l == &q.Waiting, 0
	if shared {
		margin = q.beginRoundLocked(limit)
	}
	for l.len > 0 {
		item := l.front
		e := item.entry()
		if e.ctx != nil && e.ctx.Err() != nil {
			q.FinishLocked(completed, item, e.ErrOrUnknown(e.ctx.Err()))
			continue
		}
		if overloaded := shared && !size.fitsAll(l.size, limit); overloaded && e.isRefusable() && q.commits.TooLate(e.ctx, margin) {
			q.FinishLocked(completed, item, backlog.ErrPublishQueueFull)
			continue
		}
		if !size.Fits(e.Size(), limit) || e.NeedsOwnBatch && len(batch) > 0 {
			break
		}
		unlink(item)
		e.state = stateInFlight
		size.Add(e.Size())
		batch = append(batch, item)
		if e.NeedsOwnBatch {
			break
		}
	}
	return batch
}

// beginRoundLocked notes that a batch is being taken from Waiting, and returns the number of
// predicted commits for which an item must have time.
//
// The backlog of one burst or one slow commit drains by itself, so it is no reason to refuse an item
// that can still succeed. The full margin applies once more than a batch has arrived twice in a row,
// and until the backlog is gone.
func (q *Queue[T]) beginRoundLocked(limit Size) (margin int) {
	const sustained = 2
	var empty Size
	if empty.fitsAll(q.Waiting.size, limit) || q.overloadRounds < sustained && empty.fitsAll(q.arrived, limit) {
		q.overloadRounds = 0
	} else {
		q.overloadRounds++
	}
	q.sample, q.arrived = q.commits.Begin(), Size{}
	if q.overloadRounds < sustained {
		return 1
	}
	return CommitMargin
}

// RecordCommit notes that the latest batch from Waiting has just committed.
func (q *Queue[T]) RecordCommit() { q.commits.Record(q.sample) }

// Finish completes a batch from Take, in order, passing each item's Err to its Done method.
func (q *Queue[T]) Finish(batch []T) {
	completed := make(Completions[T], 0, len(batch))
	q.Lock()
	for _, item := range batch {
		q.FinishLocked(&completed, item, item.entry().Err)
	}
	q.Unlock()
	completed.Deliver()
}

// FinishLocked removes an item from its list, if any, and releases its capacity. Unless
// the item was canceled in flight, it is added to completed with the result err.
func (q *Queue[T]) FinishLocked(completed *Completions[T], item T, err error) {
	e := item.entry()
	unlink(item)
	q.Used.Sub(e.Size())
	if q.OnRelease != nil {
		q.OnRelease(item)
	}
	if !e.Finished() {
		e.state, e.result = stateFinished, err
		*completed = append(*completed, item)
	}
}
