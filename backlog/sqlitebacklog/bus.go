package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// maxDeliveryBatch limits the announcements per Sink.Announce call, so that queue
// capacity is released gradually.
const maxDeliveryBatch = 1024

var (
	errBusRunning = errors.New("bus is already running")
	errBusStopped = errors.New("bus stopped")
)

// Bus delivers a store's commits to an in-process sink, in commit order. Every announcement
// of a frame includes the payload, whatever its size. Commits wait for the sink only when
// the bus's queue is full. No announcement is dropped, so the sink sees each call of Run as
// one uninterrupted connection (a listen session).
//
// A Bus is safe for concurrent use.
type Bus struct {
	origin   uint64
	maxBytes int64 // queue capacity

	// ready wakes Run.
	ready chan struct{}

	// mu guards the fields below. Nothing blocks while holding it.
	mu sync.Mutex
	// runs counts the calls of Run.
	runs uint64
	// open is true from just before OnListen until Run returns.
	open bool
	// session is set once the sink's OnListen has returned.
	session backlog.ListenSession
	// sessionChanged is closed and replaced when session changes.
	sessionChanged chan struct{}
	queue          []backlog.Announcement
	// bytes is the total size of the announcements that are queued or being delivered.
	bytes int64
	// freed is closed and replaced whenever space is freed in the queue.
	freed     chan struct{}
	resyncDue bool
}

// newBus returns a bus that queues up to maxBytes. An empty queue accepts a transaction
// of any size.
func newBus(origin uint64, maxBytes int64) *Bus {
	return &Bus{
		origin: origin, maxBytes: maxBytes,
		ready:          make(chan struct{}, 1),
		sessionChanged: make(chan struct{}),
		freed:          make(chan struct{}),
	}
}

// Run delivers announcements to sink until ctx ends, then returns nil. Each call starts
// a new listen session. It returns an error if another call is in progress.
func (b *Bus) Run(ctx context.Context, sink backlog.Sink) error {
	session, err := b.begin()
	if err != nil {
		return err
	}
	sink.OnListen(session)
	b.setSession(session)
	defer sink.OnDisconnect(errBusStopped)
	defer b.end()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-b.ready:
		}
		for more := true; more && ctx.Err() == nil; {
			more = b.deliver(sink)
			if b.takeResync() {
				sink.Resync()
			}
		}
	}
}

// Ensure returns the current listen session, waiting for Run to start if necessary. It
// fails only if ctx ends first.
func (b *Bus) Ensure(ctx context.Context) (backlog.ListenSession, error) {
	for {
		b.mu.Lock()
		session, sessionChanged := b.session, b.sessionChanged
		b.mu.Unlock()
		if session.ID != 0 {
			return session, nil
		}
		select {
		case <-sessionChanged:
		case <-ctx.Done():
			return backlog.ListenSession{}, fmt.Errorf("wait for the bus to run: %w", ctx.Err())
		}
	}
}

// Current returns the current listen session, whose ID is 0 if Run is not running.
func (b *Bus) Current() backlog.ListenSession {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.session
}

// begin opens the queue. Run calls begin before making the session visible to Ensure, so
// any commit that happens after Ensure has returned is queued.
func (b *Bus) begin() (backlog.ListenSession, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.open {
		return backlog.ListenSession{}, errBusRunning
	}
	b.open = true
	b.runs++
	return backlog.ListenSession{ID: b.runs, Origin: b.origin}, nil
}

func (b *Bus) setSession(session backlog.ListenSession) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.setSessionLocked(session)
}

func (b *Bus) setSessionLocked(session backlog.ListenSession) {
	b.session = session
	close(b.sessionChanged)
	b.sessionChanged = make(chan struct{})
}

// end closes and discards the queue. No stored frames are lost, because the sink of the
// next Run call starts by reading the store.
func (b *Bus) end() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.open = false
	b.queue, b.resyncDue = nil, false
	b.releaseLocked(b.bytes)
	b.setSessionLocked(backlog.ListenSession{})
}

// announce queues a committed transaction's announcements and takes ownership of them.
// Calls must be in commit order. announce blocks while the queue is full. If ctx ends
// first, the announcements are queued anyway, exceeding maxBytes, so that none are lost.
// announce does nothing unless Run is active.
func (b *Bus) announce(ctx context.Context, announcements []backlog.Announcement) {
	size := int64(0)
	for i := range announcements {
		size += announcementBytes(&announcements[i])
	}
	for {
		queued, freed := b.enqueue(announcements, size, ctx.Err() != nil)
		if queued {
			return
		}
		select {
		case <-freed:
		case <-ctx.Done():
		}
	}
}

// enqueue tries to queue announcements. If they do not fit, it returns a channel that is
// closed when capacity is freed.
func (b *Bus) enqueue(announcements []backlog.Announcement, size int64, force bool) (queued bool, freed <-chan struct{}) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.open || len(announcements) == 0 {
		return true, nil
	}
	if b.bytes > 0 && b.bytes+size > b.maxBytes && !force {
		return false, b.freed
	}
	b.queue = append(b.queue, announcements...)
	b.bytes += size
	b.wake()
	return true, nil
}

// requestResync schedules a Sink.Resync call, which makes the sink reread its streams from
// the store. Pending requests are coalesced.
func (b *Bus) requestResync() {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.open {
		b.resyncDue = true
		b.wake()
	}
}

// takeResync returns and clears the pending resync request.
func (b *Bus) takeResync() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	due := b.resyncDue
	b.resyncDue = false
	return due
}

func (b *Bus) wake() {
	wait.Signal(b.ready)
}

// deliver sends the next batch to the sink and reports whether there was one. The batch
// counts against maxBytes until Announce returns.
func (b *Bus) deliver(sink backlog.Sink) bool {
	b.mu.Lock()
	n := min(len(b.queue), maxDeliveryBatch)
	batch := b.queue[:n:n]
	b.queue = b.queue[n:]
	if len(b.queue) == 0 {
		b.queue = nil // do not reuse the backing array, which now belongs to the sink
	}
	b.mu.Unlock()
	if n == 0 {
		return false
	}
	size := int64(0)
	for i := range batch {
		size += announcementBytes(&batch[i])
	}
	sink.Announce(batch)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.releaseLocked(size)
	return true
}

func (b *Bus) releaseLocked(n int64) {
	b.bytes -= n
	close(b.freed)
	b.freed = make(chan struct{})
}

// announcementOverhead approximates the fixed size of an Announcement in bytes.
const announcementOverhead = 256

func announcementBytes(a *backlog.Announcement) int64 {
	n := announcementOverhead + len(a.Stream.Channel) + len(a.Stream.Scope) +
		len(a.Frame.Payload) + len(a.Frame.ContentType) + len(a.Frame.EventType)
	for name, value := range a.Frame.Headers {
		n += len(name) + len(value)
	}
	return int64(n)
}
