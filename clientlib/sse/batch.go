package sse

import (
	"sync"

	"github.com/fanfare-io/fanfare/clientlib"
)

// batchBytes is the size at which a batch stops accepting events. The last event may take
// the batch past this size. A stalled connection uses two or three times this much memory,
// which is not charged to the handler's memory budget. Only an event that is itself larger
// than batchBytes is charged.
const batchBytes = 16 << 10

// outEventKind determines how an event affects the SSE id.
type outEventKind uint8

const (
	outFrame        outEventKind = iota // durable frame; carries the new id
	outEphemeral                        // ephemeral frame; no id
	outNotice                           // control event; no id
	outGap                              // moves the position; carries the new id
	outClosed                           // ends a closed stream; carries the id if it has changed
	outSealed                           // ends a sealed stream; carries the new id
	outEphemeralGap                     // ephemeral frames may be missing; no id
	outChange                           // of a watch; no id
)

// outEvent is an encoded event queued for one connection.
type outEvent struct {
	kind   outEventKind
	stream int
	// after is the stream's position after the event.
	after   clientlib.Position
	encoded []byte
}

// batch collects the events for one write and flush.
type batch struct {
	events []outEvent
	bytes  int
	buf    []byte
	// held lists the replay pages (chunks of the backlog) that end in this batch, and its
	// cached event that is larger than batchBytes, if any. They count against budget until
	// the batch is reset.
	held   []any
	budget *budget
	// paused is true if the batch may take no frames; see Grant.Paused.
	paused bool
}

var batchPool = sync.Pool{New: func() any { return &batch{} }}

// reset empties the batch and releases the memory it pinned.
func (b *batch) reset() {
	clear(b.events)
	b.events, b.bytes = b.events[:0], 0
	for _, data := range b.held {
		b.budget.release(data)
	}
	clear(b.held)
	b.held, b.budget = b.held[:0], nil
}

// hold takes over a reference to data in the connection's budget.
func (b *batch) hold(memory *budget, data any) {
	b.held = append(b.held, data)
	b.budget = memory
}

// release returns the batch to the pool, so that idle connections hold no buffers.
func (b *batch) release() {
	b.reset()
	if cap(b.buf) > 2*batchBytes {
		b.buf = nil
	}
	batchPool.Put(b)
}

func (b *batch) hasSpace() bool { return b.bytes < batchBytes }

func (b *batch) add(c *cursor, kind outEventKind, encoded []byte) {
	b.addEvent(outEvent{kind, c.index, c.position, encoded})
}

func (b *batch) addEvent(e outEvent) {
	b.events = append(b.events, e)
	b.bytes += len(e.encoded)
}
