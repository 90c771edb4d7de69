package sse

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
)

const (
	// pageBytes is the size at which a page is full; its last frame may exceed it.
	pageBytes = 128 << 10
	// largePageBytes replaces pageBytes while memory is plentiful; see Handler.pageLimit.
	largePageBytes = 1 << 20
	// pageFillTimeout limits how long a non-empty page waits for more frames from a slow
	// server.
	pageFillTimeout = 100 * time.Millisecond
)

// page is a chunk of the backlog, replayed from the server.
//
// The clients of a stream share one upstream subscription, called the relay, which caches
// recent events in a ring buffer (the ring). A client whose position is not in the ring
// reads pages instead. A page is empty if the requested start turns out to be in the ring.
type page struct {
	// resumeAfter is the start position as resolved by the server.
	resumeAfter clientlib.Position
	// trimmed is true if the stream's first frames are no longer retained.
	trimmed bool
	// entries holds durable frames, gaps that change the client's position, and the Closed
	// event, if any.
	entries []*entry
	// nextFrame, if not zero, is the position of the first frame after the page. That
	// frame and the ephemeral frames before it are delivered from the ring.
	nextFrame clientlib.Position
	// caughtUp is true if the page reached the stream's head.
	caughtUp bool
	// aheadOfRelay is true if the page stopped at a frame that the relay has not received yet.
	aheadOfRelay bool
	// skipsEphemerals is true if the stream has ephemeral frames and the page may lead into an
	// epoch that the relay has not reached, so that the ring cannot supply them in order.
	skipsEphemerals bool

	// bytes is the size of entries. It counts against the budget of each cursor that has the page.
	bytes int
}

// end returns the position of a client that has received the page.
func (p *page) end() clientlib.Position {
	if len(p.entries) == 0 {
		return p.resumeAfter
	}
	return p.entries[len(p.entries)-1].position
}

// pageRead is a pending or completed read of one page. Its result is shared by all waiting
// cursors, each of which tracks one client's position in the stream. The relay's mutex
// guards the fields.
type pageRead struct {
	waiters map[*cursor]struct{}
	cancel  context.CancelFunc
	started bool
	// shares lists the identities' semaphores in which the read holds a slot, once per slot.
	shares []slots
	// page and err are valid once done is true.
	done bool
	page *page
	err  error
}

func newPageRead() *pageRead { return &pageRead{waiters: map[*cursor]struct{}{}} }

// readQueue serializes the page reads that have the same start. A cursor that arrives
// after the current read has started waits for the next read. The cursor cannot share the
// current read, because its client may have received frames from another server since that
// read began. The current read would then check the client's position against outdated
// stream state.
type readQueue struct{ current, next *pageRead }

// readKey identifies the cursors that may share page reads.
type readKey struct {
	from start
	// first is true for the page that begins a response.
	first bool
	// throttled is nil unless the cursors belong to an identity that has used up its share of
	// the budget. Their reads wait for that share, so other identities must not depend on them.
	throttled *budget
}

func (k readKey) resumes() bool { return k.first && k.from.kind == fromAfter }

// readPage requests the page at the given start and wakes c when the page is ready. It
// returns false if the handler is closed.
func (r *relay) readPage(c *cursor, from start) (*pageRead, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	key := readKey{from: from, first: !c.started()}
	var share slots
	if c.budget.parent != nil {
		if share = c.budget.tryBeginRead(); share == nil {
			key.throttled = c.budget
		}
	}
	read := r.joinableReadLocked(key)
	if read == nil {
		return nil, false // the slot is not needed again
	}
	read.waiters[c] = struct{}{}
	if share != nil {
		read.shares = append(read.shares, share)
	}
	return read, true
}

// joinableReadLocked returns a read that has not started, or nil if the handler is closed.
func (r *relay) joinableReadLocked(key readKey) *pageRead {
	if r.reads == nil {
		r.reads = map[readKey]*readQueue{}
	}
	queue := r.reads[key]
	switch {
	case queue == nil:
		queue = &readQueue{current: newPageRead()}
		if _, ok := r.handler.startTask(func(ctx context.Context) { r.readPages(ctx, key, queue) }); !ok {
			return nil
		}
		r.reads[key] = queue
		return queue.current
	case !queue.current.started && len(queue.current.waiters) > 0:
		// Join the current read. A read without waiters cannot be joined, because it was
		// canceled or it failed before it started.
		return queue.current
	case queue.next == nil:
		queue.next = newPageRead()
	}
	return queue.next
}

// abandonRead removes c from read. The read is canceled when its last waiter leaves.
func (r *relay) abandonRead(c *cursor, read *pageRead) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if read.done {
		if read.page != nil {
			c.budget.release(read.page)
		}
		return
	}
	delete(read.waiters, c)
	if len(read.waiters) == 0 && read.cancel != nil {
		read.cancel()
	}
}

// readPages runs the reads in queue until it is empty.
func (r *relay) readPages(ctx context.Context, key readKey, queue *readQueue) {
	for {
		r.runCurrentRead(ctx, key, queue)
		r.mu.Lock()
		queue.current, queue.next = queue.next, nil
		done := queue.current == nil
		if done {
			delete(r.reads, key)
		}
		r.mu.Unlock()
		if done {
			return
		}
	}
}

func (r *relay) runCurrentRead(ctx context.Context, key readKey, queue *readQueue) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r.mu.Lock()
	read := queue.current
	read.cancel = cancel
	if len(read.waiters) == 0 {
		cancel()
	}
	r.mu.Unlock()
	defer r.awaitBackfill(ctx, key)()
	p, err := r.readWithinLimits(ctx, key, read)
	r.mu.Lock()
	read.done, read.page, read.err = true, p, err
	waiters := read.waiters
	read.waiters = nil
	if p != nil && len(waiters) > 0 { // without waiters, the relay may have been released
		r.backfillLocked(p)
		for _, e := range p.entries {
			e.frame = nil // the page is already encoded in every waiter's format
		}
		for c := range waiters {
			c.budget.acquire(p, p.bytes, true)
		}
	}
	// Free the slots only now, so that the next reads see this page's size.
	for _, share := range read.shares {
		share.release()
	}
	r.mu.Unlock()
	for c := range waiters {
		c.wake()
	}
	r.handler.evictCachedEvents()
}

// awaitBackfill makes clients that resume just before the ring take turns, because one client's
// page usually caches the positions of many others. The wait is short, so that a throttled
// read cannot block other identities. The result ends the turn.
func (r *relay) awaitBackfill(ctx context.Context, key readKey) (done func()) {
	r.mu.RLock()
	near := key.resumes() && r.ring.canExtendTo(key.from.position)
	r.mu.RUnlock()
	if near {
		select {
		case r.backfillSlot <- struct{}{}:
			return func() { <-r.backfillSlot }
		case <-time.After(pageFillTimeout):
		case <-ctx.Done():
		}
	}
	return func() {}
}

// emptyPageIfCached starts read and returns its empty page if the ring has been backfilled to
// the position from which its clients resume. Otherwise it returns nil.
func (r *relay) emptyPageIfCached(key readKey, read *pageRead) *page {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !key.resumes() {
		return nil
	}
	if _, cached := r.findStartLocked(key.from.position); !cached {
		return nil
	}
	read.started = true
	return &page{resumeAfter: key.from.position, trimmed: r.confirmedState.Trimmed}
}

// readWithinLimits reads a page once Config.MaxReplays and Config.MaxReplayBytes allow
// it.
func (r *relay) readWithinLimits(ctx context.Context, key readKey, read *pageRead) (*page, error) {
	if p := r.emptyPageIfCached(key, read); p != nil {
		return p, nil
	}
	h := r.handler
	if key.throttled != nil {
		share, err := h.beginRead(ctx, key.throttled)
		if err != nil {
			return nil, err
		}
		r.mu.Lock()
		read.shares = append(read.shares, share)
		r.mu.Unlock()
	}
	common, err := h.beginRead(ctx, h.budget)
	if err != nil {
		return nil, err
	}
	defer common.release()
	r.mu.Lock()
	read.started = true
	r.mu.Unlock()
	// The timeout starts only now. Otherwise, under overload, each read would begin just before it.
	ctx, cancel := context.WithTimeoutCause(ctx, h.config.SubscribeTimeout, errors.New("timed out reading a replay page"))
	defer cancel()
	h.pages.Add(1)
	p, err := r.subscribePage(ctx, key.from, h.pageLimit(key.first))
	if err != nil {
		return nil, err
	}
	if err := r.resolveBase(ctx, p.end()); err != nil {
		return nil, err
	}
	return p, nil
}

// pageLimit returns the size of the next page. Each page costs a query, so pages are large while
// the budget is under an eighth full. The reads in progress can then add another eighth. A first
// page is always small, because the response waits for it and the client may never read it.
func (h *Handler) pageLimit(first bool) int {
	eighth := h.config.MaxReplayBytes / 8
	if first || h.budget.used() >= int64(eighth) {
		return pageBytes
	}
	return max(pageBytes, min(largePageBytes, eighth/h.config.MaxReplays))
}

// backfillLocked caches the last frames of a page that ends where the ring begins, so that the
// next clients that resume among those frames need no page.
func (r *relay) backfillLocked(p *page) {
	previousBytes := r.ring.bytes
	for i, e := range slices.Backward(p.entries) {
		previous := p.resumeAfter
		if i > 0 {
			previous = p.entries[i-1].position
		}
		if !r.ring.canPrepend(e, previous) || r.ring.bytes > r.handler.config.RelayBytes {
			break
		}
		cached := *e // shares the encodings, but keeps the frame that the page will drop
		cached.encodeAll(r.stream, r.formats)
		r.ring.prepend(&cached, previous)
		r.markNeeded(r.ring.base)
		r.updatedAt = time.Now()
	}
	r.trimLocked(previousBytes)
}

// subscribePage reads a page through a temporary subscription.
func (r *relay) subscribePage(ctx context.Context, from start, limit int) (*page, error) {
	// Frames that are read beyond the end of the page are discarded, so the buffer stays small.
	s := r.handler.client.Subscribe(ctx, r.stream, from.toClientStart(), clientlib.WithReadAhead(pageBytes))
	defer func() { _ = s.Close() }()
	builder := pageBuilder{relay: r, from: from, page: &page{}, limit: limit}
	nextCtx := ctx
	for {
		e, err := r.next(nextCtx, s)
		switch {
		case err == nil:
		case errors.Is(err, io.EOF), builder.page.bytes > 0:
			return builder.finish(), nil
		default:
			return nil, err
		}
		if builder.handle(e) {
			return builder.finish(), nil
		}
		if builder.page.bytes > 0 && nextCtx == ctx {
			var stop context.CancelFunc
			nextCtx, stop = context.WithTimeout(ctx, pageFillTimeout)
			defer stop()
		}
	}
}

// pageBuilder assembles a page from subscription events.
type pageBuilder struct {
	relay *relay
	from  start
	page  *page
	limit int // size at which the page is full
	// expectsClosedEvent is true when replaying a closed stream, so a Closed event will
	// follow.
	expectsClosedEvent bool
	// relayEpoch is the relay's epoch when the read began. relayLags is true if the stream has
	// ephemeral frames, and its head was then in an epoch that the relay had not reached.
	relayEpoch uint64
	relayLags  bool
}

// finish returns the page. If that ends with a frame of the relay's epoch, the ring can still supply
// every ephemeral frame in order, even if the stream's head is in a later epoch.
func (p *pageBuilder) finish() *page {
	if end := p.page.end(); p.relayLags && (end.Sequence == 0 || end.Epoch != p.relayEpoch) {
		p.page.skipsEphemerals = true
	}
	return p.page
}

// handle processes one event and reports whether the page is complete. It ignores
// ephemeral frames, which are delivered only from the ring.
func (p *pageBuilder) handle(event clientlib.Event) (complete bool) {
	r := p.relay
	switch e := event.(type) {
	case *clientlib.Subscribed:
		return p.handleSubscribed(e)
	case *clientlib.Frame:
		if e.Ephemeral {
			return false
		}
		return p.handleFrame(e)
	case *clientlib.Gap:
		if e.Reason == clientlib.GapEphemeralMaybeMissed {
			p.page.skipsEphemerals = true
		} else {
			p.expectsClosedEvent = !awaitsReopen(e.ResumeAfter, e.Head, e.Oldest) && r.closedAt(e.Head)
			p.add(newControlEntry(kindGap, e.ResumeAfter, encodeGap(r.stream, e)))
		}
	case *clientlib.Closed:
		p.add(newClosedEntry(r.stream, e))
		return true
	case *clientlib.CaughtUp:
		p.page.caughtUp = true
		return !p.expectsClosedEvent
	}
	return false
}

func (p *pageBuilder) handleFrame(f *clientlib.Frame) (complete bool) {
	r := p.relay
	switch loc := r.locate(f.Position); {
	case loc == inRing:
		p.page.nextFrame = f.Position
		return true
	case loc == aheadOfRing && !p.expectsClosedEvent:
		p.page.aheadOfRelay = true
		return true
	default:
		p.add(newEntry(r.stream, f, f.Position, r.enabledFormats()))
		return p.page.bytes >= p.limit || loc == justBeforeRing
	}
}

func (p *pageBuilder) handleSubscribed(e *clientlib.Subscribed) (complete bool) {
	if p.page.bytes > 0 {
		return true // the subscription reconnected mid-page
	}
	p.relay.expireIfUnsealed(e)
	p.page.resumeAfter, p.page.trimmed = e.ResumeAfter, e.Trimmed
	startsWithoutGap := (p.from.kind != fromAfter || e.Resumed) && !p.from.lacksSealedStart(e)
	p.expectsClosedEvent = p.from.kind == fromAfter && e.Resumed && !awaitsReopen(e.ResumeAfter, e.Head, e.Oldest) && p.relay.closedAt(e.Head)
	if startsWithoutGap && !p.expectsClosedEvent && p.relay.contains(e.ResumeAfter) {
		return true // the client can continue from the ring
	}
	p.relayEpoch = p.relay.epoch()
	p.relayLags = e.Ephemeral && e.Head.Epoch != p.relayEpoch && !p.relay.closedAt(e.Head) && !p.relay.contains(e.Head)
	return false
}

func (p *pageBuilder) add(e *entry) {
	p.page.entries = append(p.page.entries, e)
	p.page.bytes += e.size
	if e.frame != nil {
		p.page.bytes -= len(e.frame.Payload) // runCurrentRead drops the decoded frame
	}
}

// location is a durable frame's position relative to the ring.
type location uint8

const (
	// outsideRing means that the frame is older than the ring or in another epoch.
	outsideRing location = iota
	// justBeforeRing means that the frame immediately precedes the ring's oldest entry.
	justBeforeRing
	inRing
	// aheadOfRing means that the relay has not received the frame yet. The frame must be
	// delivered from the ring, so that it does not overtake earlier ephemeral frames.
	aheadOfRing
)

func (r *relay) locate(p clientlib.Position) location {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if _, ok := r.ring.findFrame(p); ok {
		return inRing
	}
	switch {
	case r.ring.isBasePosition(p):
		return justBeforeRing
	case p.Sequence > r.position.Sequence:
		return aheadOfRing
	default:
		return outsideRing
	}
}

func (r *relay) enabledFormats() [numFormats]bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.formats
}

// closedAt reports whether the ring's current segment began after a close at position head.
func (r *relay) closedAt(head clientlib.Position) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return !head.IsZero() && r.previousHead == head
}
