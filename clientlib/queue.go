package clientlib

import (
	"context"
	"sync"
)

// queue buffers events for Subscription.Next. It has a single producer; any goroutine may
// consume from it or end it. When subscriptions share a Session RPC, the queue also tracks
// flow control credit, which is the number of additional bytes that the server may send.
type queue struct {
	mu    sync.Mutex // guards the fields below
	items []bufferedEvent
	// bytes is the size of the frames in items.
	bytes int
	// pendingCredit is the number of bytes that have been consumed but not yet granted to
	// the server as credit. It can be negative; see resetCredit.
	pendingCredit int
	// position is the position after the last consumed event.
	position Position
	// err is returned once items is drained. It is nil while the queue is open.
	err error

	// limit is the number of buffered bytes at which the queue is full.
	limit int
	// readable wakes a consumer, and writable wakes the producer.
	readable, writable chan struct{}
}

func newQueue(limit int, position Position) queue {
	return queue{limit: limit, position: position, readable: make(chan struct{}, 1), writable: make(chan struct{}, 1)}
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// push appends items, or drops them if the queue has ended.
func (q *queue) push(items ...bufferedEvent) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err != nil {
		return
	}
	for _, entry := range items {
		if entry.event == nil { // a discarded duplicate, which counts only toward flow control
			q.pendingCredit += entry.size
			continue
		}
		if _, ok := entry.event.(*Interrupted); ok {
			q.dropPreviousInterruptionLocked()
		}
		q.items = append(q.items, entry)
		q.bytes += entry.size
	}
	signal(q.readable)
}

// dropPreviousInterruptionLocked is called before an Interrupted event is appended. It
// removes the previous Interrupted event and all later events, unless those events include
// a frame or a Gap that reports lost durable frames. This keeps the queue from growing
// without limit when the connection fails repeatedly and the consumer is not reading.
func (q *queue) dropPreviousInterruptionLocked() {
	for n := len(q.items) - 1; n >= 0; n-- {
		switch e := q.items[n].event.(type) {
		case *Subscribed, *CaughtUp, *Status:
		case *Gap:
			if e.Reason != GapEphemeralMaybeMissed {
				return
			}
		case *Interrupted:
			clear(q.items[n:])
			q.items = q.items[:n]
			return
		default:
			return
		}
	}
}

// finish ends the queue. Consumers receive the buffered items and then err. If the queue
// has already ended, it keeps its earlier error.
func (q *queue) finish(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil {
		q.err = err
	}
	signal(q.readable)
}

// abort discards the buffered items and ends the queue with err. A queue that was
// already finished and drained keeps its error.
func (q *queue) abort(err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err == nil || len(q.items) > 0 {
		q.err = err
	}
	q.items, q.bytes = nil, 0
	signal(q.readable)
	signal(q.writable)
}

// abortAt discards the buffered items, moves the position back and ends the queue with err,
// which replaces any earlier error.
func (q *queue) abortAt(position Position, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.items, q.bytes, q.position, q.err = nil, 0, position, err
	signal(q.readable)
	signal(q.writable)
}

// pop blocks for the next event. If ctx is done, it consumes nothing.
func (q *queue) pop(ctx context.Context) (Event, error) {
	for {
		if ctx.Err() != nil {
			return nil, cancelError(ctx)
		}
		if e, err := q.tryPop(); e != nil || err != nil {
			return e, err
		}
		select {
		case <-q.readable:
		case <-ctx.Done():
		}
	}
}

func (q *queue) tryPop() (Event, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.items) > 1 || q.err != nil {
		signal(q.readable) // wake the next waiting consumer
	}
	if len(q.items) == 0 {
		return nil, q.err
	}
	entry := q.items[0]
	q.items[0] = bufferedEvent{}
	q.items = q.items[1:]
	if len(q.items) == 0 {
		q.items = nil
	}
	q.bytes -= entry.size
	q.pendingCredit += entry.size
	q.position = entry.position
	signal(q.writable)
	return entry.event, nil
}

// waitForSpace blocks until the queue is below its limit or ctx is done.
func (q *queue) waitForSpace(ctx context.Context) {
	for q.full() {
		select {
		case <-q.writable:
		case <-ctx.Done():
			return
		}
	}
}

func (q *queue) full() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.bytes >= q.limit
}

// creditDue reports whether it is time to grant the server more credit. Credit is granted
// once the consumed bytes reach 1/creditDivisor of the queue's limit.
func (q *queue) creditDue() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.pendingCredit*creditDivisor >= q.limit
}

// collectCredit returns and clears the credit owed to the server.
func (q *queue) collectCredit() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.pendingCredit <= 0 {
		return 0
	}
	bytes := q.pendingCredit
	q.pendingCredit = 0
	return bytes
}

// resetCredit returns the initial credit for a new RPC, which equals the queue's free
// space. If the queue is over its limit, pendingCredit becomes negative, so that the
// server gets no credit until the excess has been consumed.
func (q *queue) resetCredit() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	free := q.limit - q.bytes
	q.pendingCredit = min(free, 0)
	return max(free, 0)
}

func (q *queue) consumedPosition() Position {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.position
}
