package sse

import (
	"context"
	"sync"
	"time"
)

// stallTimeout is how long a write may block before its connection can be evicted to
// free memory. Writes to a healthy client finish well within this time.
const stallTimeout = time.Second

// evictionInterval is how long to wait after evicting a connection before checking the
// budget again, so that the connection has time to release its memory. One eviction is not
// always enough, because other connections may reference the same memory.
const evictionInterval = 50 * time.Millisecond

// budget enforces Config.MaxReplayBytes. It counts two kinds of memory that the
// per-stream event caches do not limit:
//   - Pages of the backlog that were read for a replay.
//   - Large cached events that are being written to a client. The write keeps the event in
//     memory even if the cache drops it.
type budget struct {
	limit int

	mu    sync.Mutex // guards the fields below
	bytes int64
	// freed is closed when usage drops. It is nil if there are no waiters.
	freed chan struct{}
}

func (b *budget) add(bytes int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addLocked(bytes)
}

func (b *budget) addLocked(bytes int) {
	b.bytes += int64(bytes)
	if bytes < 0 && b.freed != nil {
		close(b.freed)
		b.freed = nil
	}
}

// acquire adds a reference to the cached event e and reports whether it succeeded. An event
// counts against the budget only once, however many references it has, so only the first
// reference can fail for lack of capacity.
func (b *budget) acquire(e *entry) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if e.refs == 0 && b.bytes >= int64(b.limit) {
		return false
	}
	e.refs++
	b.addLocked(e.size - e.chargedBytes) // e.size grows each time the event is encoded in a new format
	e.chargedBytes = e.size
	return true
}

// release undoes one successful acquire.
func (b *budget) release(e *entry) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if e.refs--; e.refs == 0 {
		b.addLocked(-e.chargedBytes)
		e.chargedBytes = 0
	}
}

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

// awaitCapacity blocks until the budget has capacity. While waiting, it disconnects
// stalled clients so that they cannot starve healthy clients.
func (h *Handler) awaitCapacity(ctx context.Context) error {
	for {
		freed := h.budget.waitChanIfFull()
		if freed == nil {
			return nil
		}
		recheck := time.NewTimer(h.evictStalled(time.Now()))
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

// evictStalled finds the longest-running write whose data counts against the budget. If
// that write has taken longer than stallTimeout, evictStalled aborts it. The result is the
// delay until the next check.
func (h *Handler) evictStalled(now time.Time) (recheck time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	var oldest *conn
	var oldestStart int64
	for c := range h.conns {
		if s := c.writingSince.Load(); s != 0 && (oldest == nil || s < oldestStart) {
			oldest, oldestStart = c, s
		}
	}
	if oldest == nil {
		return stallTimeout
	}
	if remaining := stallTimeout - now.Sub(time.Unix(0, oldestStart)); remaining > 0 {
		return remaining
	}
	if oldest.writingSince.CompareAndSwap(oldestStart, 0) {
		// An expired deadline makes the blocked write fail. The ResponseController is still
		// valid, because a connection is removed from h.conns before ServeHTTP returns.
		_ = oldest.control.SetWriteDeadline(now)
	}
	return evictionInterval
}

// waitQueue is a FIFO of relays (shared upstream subscriptions) that have a large event to
// send to their clients but must wait until the budget has capacity.
type waitQueue struct {
	mu     sync.Mutex // guards the fields below and relay.queued
	relays []*relay
	// running is true while runWaitQueue is active.
	running bool
}

// wakeOnCapacity wakes r's clients once the budget has capacity.
func (h *Handler) wakeOnCapacity(r *relay) {
	q := &h.waitQueue
	q.mu.Lock()
	defer q.mu.Unlock()
	if !r.queued {
		r.queued = true
		q.relays = append(q.relays, r)
	}
	if !q.running {
		_, q.running = h.startTask(h.runWaitQueue)
	}
}

func (h *Handler) runWaitQueue(ctx context.Context) {
	for h.awaitCapacity(ctx) == nil {
		r := h.waitQueue.next()
		if r == nil {
			return
		}
		r.wake()
	}
}

// next dequeues a relay. If the queue is empty, next clears q.running and returns nil, and
// runWaitQueue must then exit.
func (q *waitQueue) next() *relay {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.relays) == 0 {
		q.relays, q.running = nil, false
		return nil
	}
	r := q.relays[0]
	q.relays[0], q.relays = nil, q.relays[1:]
	r.queued = false
	return r
}
