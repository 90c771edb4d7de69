package sse

import (
	"container/list"
	"context"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
)

// stallTimeout is how long a write may block before its connection can be evicted to
// free memory. Writes to a healthy client finish well within this time.
const stallTimeout = time.Second

// evictionInterval is how long to wait after evicting a connection before checking the
// budget again, so that the connection has time to release its memory. One eviction is not
// always enough, because other connections may reference the same memory.
const evictionInterval = 50 * time.Millisecond

// A page read passes six limits, in this order:
//
//  1. A first page belongs to a request that holds admission places (maxStarts), so that a mass
//     reconnect makes steady progress.
//  2. Reads that resume just before the ring take turns (relay.awaitBackfill), because one such
//     page usually serves the others.
//  3. The identity needs a read slot. It has 1/identityReadsDivisor of Config.MaxReplays to
//     itself, and all identities together may borrow 1/spareReadsDivisor. One identity can thus
//     replay many streams at once, but a few cannot take every read.
//  4. The identity must use less than its share of memory, 1/identityBytesDivisor of
//     Config.MaxReplayBytes.
//  5. The handler needs a read slot (Config.MaxReplays).
//  6. The handler must use less than Config.MaxReplayBytes.
//
// A page's size is known only after its read, so each read can exceed a memory limit by a page. An
// identity may therefore borrow slots only while it uses under 1/borrowBytesDivisor of its share.
const (
	identityBytesDivisor = 2
	identityReadsDivisor = 16
	spareReadsDivisor    = 2
	borrowBytesDivisor   = 4
)

// budget enforces Config.MaxReplayBytes, Config.MaxReplays and maxStarts, or one identity's share
// of them. It counts two kinds of memory that the per-stream event caches do not limit:
//   - Pages of the backlog that were read for a replay.
//   - Large cached events that are being written to a client. The write keeps the event in
//     memory even if the cache drops it.
type budget struct {
	limit int
	// readSlots is a semaphore that limits concurrent page reads.
	readSlots slots
	// spareSlots is the semaphore from which all shares borrow. It is nil in the handler's budget.
	spareSlots slots
	// starts limits the streams of the requests whose responses have not started; see admission.
	starts *semaphore.Weighted
	// parent is the handler's budget if this is an identity's share, and otherwise nil.
	// Memory in a share also counts against the parent.
	parent *budget
	// conns is the number of connections that use a share. Handler.mu guards it.
	conns     int
	waitQueue waitQueue

	mu    sync.Mutex // guards the fields below; locked before parent.mu
	bytes int64
	// held has an element for each *page and encoded event in use.
	held map[any]holding
	// freed is closed when usage drops. It is nil if there are no waiters.
	freed chan struct{}
}

// slots is a semaphore. Sending to it takes a slot.
type slots chan struct{}

func (s slots) release() { <-s }

type holding struct{ refs, bytes int }

func newBudget(limit, reads int, parent *budget) *budget {
	starts := int64(maxStarts)
	if parent != nil {
		starts = maxIdentityStarts
	}
	return &budget{
		limit: max(limit, 1), readSlots: make(slots, max(reads, 1)), starts: semaphore.NewWeighted(starts),
		parent: parent, held: map[any]holding{},
	}
}

// acquire adds a reference to data of the given size, which is a *page or a pointer to the first
// byte of an encoded event. Data counts only once, however many references it has, so only the first
// reference can fail for lack of capacity, and only if force is false.
// The result is the budget that is full, or nil on success.
func (b *budget) acquire(data any, bytes int, force bool) (full *budget) {
	b.mu.Lock()
	defer b.mu.Unlock()
	held := b.held[data]
	if !force && held.refs == 0 && b.bytes >= int64(b.limit) {
		return b
	}
	if b.parent != nil && b.parent.acquire(data, bytes, force) != nil {
		return b.parent
	}
	b.bytes += int64(bytes - held.bytes)
	b.held[data] = holding{held.refs + 1, bytes}
	return nil
}

// release undoes one successful acquire.
func (b *budget) release(data any) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.parent != nil {
		b.parent.release(data)
	}
	held := b.held[data]
	held.refs--
	if held.refs > 0 {
		b.held[data] = held
		return
	}
	delete(b.held, data)
	b.bytes -= int64(held.bytes)
	if b.freed != nil {
		close(b.freed)
		b.freed = nil
	}
}

// tryBeginRead takes a read slot, and returns its semaphore. It returns nil if the read must wait.
func (b *budget) tryBeginRead() slots {
	if b.isFull() {
		return nil
	}
	for _, s := range []slots{b.readSlots, b.borrowableSlots()} {
		select {
		case s <- struct{}{}:
			return s
		default:
		}
	}
	return nil
}

// beginRead is like tryBeginRead, but waits until b allows a page read.
func (h *Handler) beginRead(ctx context.Context, b *budget) (slots, error) {
	s, err := h.awaitReadSlot(ctx, b)
	if err != nil {
		return nil, err
	}
	if err := h.awaitCapacity(ctx, b); err != nil {
		s.release()
		return nil, err
	}
	return s, nil
}

func (h *Handler) awaitReadSlot(ctx context.Context, b *budget) (slots, error) {
	h.replaysWaiting.Add(1)
	defer h.replaysWaiting.Add(-1)
	for spare := b.spareSlots; ; spare = nil {
		select {
		case b.readSlots <- struct{}{}:
			return b.readSlots, nil
		case spare <- struct{}{}:
			if b.borrowableSlots() != nil {
				return spare, nil
			}
			spare.release()
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// borrowableSlots returns spareSlots, or nil if b uses too much memory to borrow.
func (b *budget) borrowableSlots() slots {
	if b.used()*borrowBytesDivisor >= int64(b.limit) {
		return nil
	}
	return b.spareSlots
}

func (b *budget) isFull() bool { return b.used() >= int64(b.limit) }

func (b *budget) used() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.bytes
}

// waitChanIfFull returns nil if the budget has capacity. Otherwise it returns a channel
// that is closed when usage drops.
func (b *budget) waitChanIfFull() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.bytes < int64(b.limit) {
		return nil
	}
	if b.freed == nil {
		b.freed = make(chan struct{})
	}
	return b.freed
}

// awaitCapacity blocks until b has capacity. While waiting, it disconnects
// stalled clients so that they cannot starve healthy clients.
func (h *Handler) awaitCapacity(ctx context.Context, b *budget) error {
	for {
		freed := b.waitChanIfFull()
		if freed == nil {
			return nil
		}
		recheck := time.NewTimer(h.evictStalled(b, time.Now()))
		select {
		case <-freed:
		case <-recheck.C:
		case <-ctx.Done():
		}
		recheck.Stop()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
}

// evictStalled finds the longest-running write whose data counts against b. If
// that write has taken longer than stallTimeout, evictStalled aborts it. The result is the
// delay until the next check.
func (h *Handler) evictStalled(b *budget, now time.Time) (recheck time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	var oldest *conn
	var oldestStart int64
	for c := range h.conns {
		if b != h.budget && b != c.budget {
			continue
		}
		if start := c.writingSince.Load(); start != 0 && (oldest == nil || start < oldestStart) {
			oldest, oldestStart = c, start
		}
	}
	if oldest == nil {
		return stallTimeout
	}
	if remaining := stallTimeout - now.Sub(time.Unix(0, oldestStart)); remaining > 0 {
		return remaining
	}
	if oldest.writingSince.CompareAndSwap(oldestStart, 0) {
		// An expired deadline makes the blocked write fail. The output is still valid,
		// because a connection is removed from h.conns before its response ends.
		_ = oldest.output.SetWriteDeadline(now)
	}
	return evictionInterval
}

// waitQueue is a FIFO of cursors that have a large event to send but must wait until a budget
// has capacity.
type waitQueue struct {
	mu      sync.Mutex // guards the fields below
	cursors list.List  // of *cursor
	// queued holds the elements of cursors. It is nil unless runWaitQueue is active.
	queued map[*cursor]*list.Element
}

// wakeOnCapacity wakes c once b has capacity.
func (h *Handler) wakeOnCapacity(b *budget, c *cursor) {
	q := &b.waitQueue
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.queued == nil {
		q.queued = map[*cursor]*list.Element{}
		h.startTask(func(ctx context.Context) { h.runWaitQueue(ctx, b) })
	}
	if q.queued[c] == nil {
		q.queued[c] = q.cursors.PushBack(c)
	}
}

// remove dequeues c, which would otherwise keep its connection in memory while the budget is full.
func (q *waitQueue) remove(c *cursor) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if element := q.queued[c]; element != nil {
		q.cursors.Remove(element)
		delete(q.queued, c)
	}
}

func (h *Handler) runWaitQueue(ctx context.Context, b *budget) {
	for h.awaitCapacity(ctx, b) == nil {
		c := b.waitQueue.next()
		if c == nil {
			return
		}
		c.wake()
	}
}

// next dequeues a cursor. If the queue is empty, next returns nil, and runWaitQueue must then
// exit.
func (q *waitQueue) next() *cursor {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.cursors.Len() == 0 {
		q.queued = nil
		return nil
	}
	c := q.cursors.Remove(q.cursors.Front()).(*cursor)
	delete(q.queued, c)
	return c
}
