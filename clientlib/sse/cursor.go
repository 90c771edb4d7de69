package sse

import (
	"errors"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
)

// relayLagTimeout is how long a cursor waits for a lagging upstream subscription before
// reading from the backlog again.
const relayLagTimeout = time.Second

var (
	errHandlerClosed    = errors.New("handler is closed")
	errTooManyRelays    = errors.New("upstream subscription limit reached")
	errSubscribeTimeout = errors.New("timed out waiting for the subscription or join")
)

// cursor tracks one connection's position in one stream. All cursors of a stream share
// one upstream subscription (the relay), which caches recent events in a ring buffer (the
// ring). A cursor reads the backlog in chunks (replay pages) until it reaches a cached
// position, and then reads from the ring. A cursor is owned by the connection's goroutine
// and never blocks.
type cursor struct {
	relay *relay
	// budget is the connection's budget.
	budget *budget
	// wake wakes the connection. It is safe for concurrent use.
	wake func()
	// watcherIndex is this cursor's index in relay.watchers, guarded by relay.watchersMu.
	watcherIndex int
	// index is the index of this cursor's stream in the request.
	index  int
	format format
	start  start
	// requestNumber records when the HTTP request arrived, as a value of the handler's request
	// counter. Before the cursor starts, a server must confirm that the relay is up to date.
	// This number lets relay.confirmUpToDate ignore confirmations that predate the request.
	requestNumber uint64
	// resuming is true if the client sent Last-Event-ID, or if the cursor switched relays
	// after it had started.
	resuming bool

	// attached is true once the cursor has found the relay ready. From then on, every new
	// frame reaches this cursor.
	attached bool
	// ephemeralFrom is the first ring index from which ephemeral entries are delivered.
	ephemeralFrom uint64
	// started is true once c.start (such as "live" or "oldest") has been resolved to a
	// position.
	started bool
	// trimmed is true if the stream's first frames were no longer retained when the cursor
	// started.
	trimmed bool
	// position is the stream's position after the last emitted event.
	position clientlib.Position
	// nextFrame, if not zero, is the position of the first frame after the last replay
	// page. The cursor joins the ring at that frame.
	nextFrame clientlib.Position

	// onRing is true while the cursor reads from the ring rather than from replay pages.
	onRing bool
	// nextIndex is the next ring index to read.
	nextIndex uint64
	// replayableFrom is the first ring index from which replayable entries (durable
	// frames and gaps) are delivered. The client already has the earlier ones.
	replayableFrom uint64
	// caughtUpIndex is the ring index at which to send fanfare.caught_up.
	caughtUpIndex uint64
	// caughtUp is true once fanfare.caught_up has been sent.
	caughtUp bool

	page        *page     // replay page being delivered, or nil
	pageIndex   int       // next entry of the page to deliver
	pendingRead *pageRead // page read in progress, or nil
	// awaitingRelay is true when replay has passed the end of the ring. The cursor reads
	// no further page until the ring grows or the wait times out.
	awaitingRelay bool
	ringEndAtWait uint64    // ring.end when the wait began
	awaitDeadline time.Time // when the wait times out

	// ephemeralGapDue is true if an EPHEMERAL_MAYBE_MISSED gap must be sent next.
	ephemeralGapDue bool
	// ephemeralGapChecked is true once checkEphemeralGapLocked has decided whether a gap is due.
	ephemeralGapChecked bool
	// resubscribesAtAttach is how many times the relay had resubscribed when the cursor attached.
	resubscribesAtAttach int
	// pauseReported is true between the two status events for Grant.Paused.
	pauseReported bool
	// done is true after the last event.
	done bool
	// err is the error that ended the cursor, or nil if the stream was closed.
	err error
}

// resolveStart resolves the cursor's start to a position without blocking. It returns
// true once the position is known and all frames committed from now on will be
// delivered.
func (c *cursor) resolveStart() (bool, error) {
	switch {
	case c.started:
		return true, nil
	case c.pendingRead != nil:
		return c.finishRead(), c.err
	}
	if found, ready := c.resolveStartInRing(); found || !ready {
		return found, c.err
	}
	c.readPage(c.start)
	return false, c.err
}

// resolveStartInRing tries to start the cursor from the ring. ready is false if the
// cursor must wait for the relay or has failed. If ready is true but found is false, the
// ring does not contain the start, and the caller must read a page.
func (c *cursor) resolveStartInRing() (found, ready bool) {
	r := c.relay
	if c.switchRelayIfClosed() || !r.confirmUpToDate(c) {
		return false, false
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	if c.err = r.err; c.err != nil || !c.attachLocked() {
		return false, false
	}
	index, position := r.ring.end, r.position
	switch {
	case c.start.kind == fromLive, c.start.kind == fromLast && c.start.last == 0:
		if !r.caughtUp {
			return false, false // the ring has not reached the stream's head
		}
	case c.start.kind == fromAfter:
		position = c.start.position
		index, found = r.ring.find(position)
		if !found {
			return false, true
		}
	default:
		position = r.replayStartLocked(c.start)
		index, found = r.ring.find(position)
		if !found {
			return false, true
		}
	}
	c.position = position
	c.started = true
	c.trimmed = r.confirmedState.Trimmed
	c.seekLocked(index)
	return true, true
}

// attachLocked attaches the cursor if the relay is ready, and reports whether it is
// attached.
func (c *cursor) attachLocked() bool {
	r := c.relay
	if c.attached {
		return true
	}
	if !r.readyLocked() {
		return false
	}
	c.attached = true
	c.ephemeralFrom = r.ring.end
	c.ephemeralGapChecked = false
	c.resubscribesAtAttach = r.resubscribes
	c.checkEphemeralGapLocked()
	return true
}

// checkEphemeralGapLocked decides whether ephemeral frames may have been missed because
// the client or the relay reconnected. It does nothing until the relay has learned that
// the stream carries ephemeral frames.
func (c *cursor) checkEphemeralGapLocked() {
	r := c.relay
	if c.ephemeralGapChecked || !r.ephemeral {
		return
	}
	c.ephemeralGapChecked = true
	c.ephemeralGapDue = c.ephemeralGapDue || c.resuming || c.resubscribesAtAttach != r.resubscribes
}

// switchRelayIfClosed moves a cursor that is not reading from the ring to a new relay, if
// the current relay has ended because the stream was closed. It returns false if no switch
// was needed. If the switch fails, it ends the cursor with the error and returns true.
func (c *cursor) switchRelayIfClosed() bool {
	r := c.relay
	r.mu.RLock()
	streamClosed := r.ended && r.err == nil
	c.ephemeralGapDue = c.ephemeralGapDue || streamClosed && c.started && r.ephemeral
	r.mu.RUnlock()
	if !streamClosed {
		return false
	}
	next, err := r.handler.acquire(r.stream, c.start)
	if err != nil {
		c.fail(err)
		return true
	}
	c.close()
	c.relay, c.attached, c.onRing = next, false, false
	c.resuming = c.resuming || c.started
	next.enableFormat(c.format)
	next.watch(c)
	c.wake() // the relay may have become ready before watch
	return true
}

// close releases the cursor's page, pending read and relay.
func (c *cursor) close() {
	if c.pendingRead != nil {
		c.relay.abandonRead(c, c.pendingRead)
		c.pendingRead = nil
	}
	if c.page != nil {
		c.budget.release(c.page)
		c.page = nil
	}
	if !c.started {
		c.relay.abandonConfirmation(c)
	}
	c.relay.unwatch(c)
	c.relay.handler.release(c.relay)
}

func (c *cursor) fail(err error) { c.done, c.err = true, err }

// advance adds events to b until it is full or none are available.
func (c *cursor) advance(b *batch) {
	for b.hasSpace() && !c.done {
		switch {
		case b.paused != c.pauseReported && (b.paused || !c.relay.isInterrupted()):
			c.pauseReported = b.paused
			b.add(c, outNotice, encodeStatus(c.relay.stream, !b.paused))
		case c.ephemeralGapDue && c.attached:
			c.ephemeralGapDue = false
			b.add(c, outEphemeralGap, c.encodeEphemeralGap())
		case c.page != nil && b.paused:
			return
		case c.page != nil:
			c.emitPage(b)
		case c.pendingRead != nil:
			if !c.finishRead() {
				return
			}
		default:
			if !c.emitRing(b) {
				return
			}
		}
	}
}

func (c *cursor) encodeEphemeralGap() []byte {
	c.relay.mu.RLock()
	defer c.relay.mu.RUnlock()
	return c.encodeEphemeralGapLocked()
}

// encodeEphemeralGapLocked encodes an EPHEMERAL_MAYBE_MISSED gap at the cursor's
// position.
func (c *cursor) encodeEphemeralGapLocked() []byte {
	r := c.relay
	return encodeGap(r.stream, &clientlib.Gap{
		Reason: clientlib.EphemeralMaybeMissed, Requested: c.position, Oldest: r.oldest, Head: r.position, ResumeAfter: c.position,
	})
}

// emitPage adds the page's entries to b. After the last entry, b becomes responsible for
// releasing the page.
func (c *cursor) emitPage(b *batch) {
	for ; c.pageIndex < len(c.page.entries); c.pageIndex++ {
		if !b.hasSpace() {
			return
		}
		c.emit(b, c.page.entries[c.pageIndex])
		if c.done {
			return
		}
	}
	c.nextFrame = c.page.nextFrame
	c.awaitingRelay = c.page.caughtUp || c.page.aheadOfRelay
	c.awaitDeadline = time.Time{}
	if c.page.caughtUp && !c.caughtUp {
		c.caughtUp = true
		b.add(c, outNotice, encodeCaughtUp(c.relay.stream, c.position))
	}
	b.hold(c.budget, c.page)
	c.page = nil
}

// emit adds e to b. For ring entries the caller holds the relay's mutex.
func (c *cursor) emit(b *batch, e *entry) {
	switch e.kind {
	case kindDurable:
		c.position = e.position
		b.add(c, outFrame, e.encoded[c.format])
	case kindGap:
		c.position, c.caughtUp = e.position, false
		b.add(c, outGap, e.encoded[c.format])
	case kindSealed:
		c.position, c.done = e.position, true
		b.add(c, outSealed, e.encoded[c.format])
	case kindClosed:
		c.position, c.done = e.position, true
		b.add(c, outClosed, e.encoded[c.format])
	case kindEphemeral:
		b.add(c, outEphemeral, e.encoded[c.format])
	case kindEphemeralGap:
		b.add(c, outEphemeralGap, c.encodeEphemeralGapLocked()) // encoded per cursor, because it includes the position
	case kindStatus:
		if !c.pauseReported {
			b.add(c, outNotice, e.encoded[c.format])
		}
	}
}

// emitRing adds ring entries to b. It returns true if advance should continue.
func (c *cursor) emitRing(b *batch) bool {
	r := c.relay
	r.mu.RLock()
	if c.onRing && c.nextIndex < r.ring.base {
		c.fallBackToReplayLocked()
	}
	if !c.onRing && !c.joinRingLocked() {
		relayEnded, ringEnd := r.ended, r.ring.end
		r.mu.RUnlock()
		return c.catchUp(relayEnded, ringEnd)
	}
	defer r.mu.RUnlock()
	c.checkEphemeralGapLocked()
	if c.ephemeralGapDue {
		return true
	}
	for c.nextIndex < r.ring.end && b.hasSpace() {
		e := r.ring.at(c.nextIndex)
		index := c.nextIndex
		from := c.ephemeralFrom
		if e.kind.replayable() {
			from = c.replayableFrom
		}
		if index < from || e.removal && c.position.IsZero() {
			c.nextIndex++
			continue
		}
		if b.paused && (e.kind == kindDurable || e.kind == kindEphemeral) {
			return false
		}
		if len(e.encoded[c.format]) > batchBytes {
			if full := c.budget.acquire(e, e.size, false); full != nil {
				r.handler.wakeOnCapacity(full, c)
				return false
			}
			b.hold(c.budget, e)
		}
		c.nextIndex++
		c.emit(b, e)
		if e.kind == kindGap {
			c.caughtUpIndex = r.ring.end
		}
	}
	if !c.caughtUp && r.caughtUp && c.nextIndex >= c.caughtUpIndex && b.hasSpace() {
		c.caughtUp = true
		b.add(c, outNotice, encodeCaughtUp(r.stream, c.position))
	}
	streamOpen := !r.ended && !r.sealedLocked()
	if c.nextIndex < r.ring.end || streamOpen || !b.hasSpace() {
		return false
	}
	c.fail(r.err)
	if r.err == nil {
		c.emit(b, r.closedEvent)
	}
	return false
}

// joinRingLocked moves the cursor onto the ring if the ring contains its position.
func (c *cursor) joinRingLocked() bool {
	if !c.attachLocked() {
		return false
	}
	index, ok := c.relay.ring.find(c.position)
	if !ok && !c.nextFrame.IsZero() {
		index, ok = c.relay.ring.findFrame(c.nextFrame)
	}
	c.nextFrame = clientlib.Position{}
	if ok {
		c.seekLocked(index)
	}
	return ok
}

// seekLocked moves the cursor onto the ring and delivers replayable entries from index
// onward. The cursor may start reading at a lower index, to deliver the ephemeral entries
// that arrived during replay.
func (c *cursor) seekLocked(index uint64) {
	ring := &c.relay.ring
	c.skipLostEphemeralLocked(c.ephemeralFrom)
	c.onRing = true
	c.replayableFrom = index
	c.caughtUpIndex = ring.end
	c.awaitingRelay = false
	c.nextIndex = min(index, c.ephemeralFrom)
}

// fallBackToReplayLocked returns to replay after the ring evicted the cursor's next entry.
func (c *cursor) fallBackToReplayLocked() {
	c.relay.handler.fellBehind.Add(1)
	c.onRing = false
	c.skipLostEphemeralLocked(max(c.nextIndex, c.ephemeralFrom))
}

// skipLostEphemeralLocked skips the ephemeral entries that can no longer be delivered,
// either because they were evicted or because the ring has since had a gap in its durable
// frames. If a skipped entry was at or after fromIndex, the client has missed it, so an
// EPHEMERAL_MAYBE_MISSED gap is scheduled.
func (c *cursor) skipLostEphemeralLocked(fromIndex uint64) {
	ring := &c.relay.ring
	first := max(ring.base, ring.segmentStart)
	if fromIndex < first && ring.lostEphemeralEnd > fromIndex {
		c.ephemeralGapDue = true
	}
	c.ephemeralFrom = max(c.ephemeralFrom, first)
}

// catchUp requests a page, or waits for a lagging relay, when the cursor's position is
// not in the ring. It returns true if advance should continue.
func (c *cursor) catchUp(relayEnded bool, ringEnd uint64) bool {
	if relayEnded {
		if c.switchRelayIfClosed() {
			return !c.done && c.attached
		}
		c.fail(c.relay.err)
		return false
	}
	switch now := time.Now(); {
	case !c.awaitingRelay:
	case c.awaitDeadline.IsZero():
		c.ringEndAtWait = ringEnd
		c.awaitDeadline = now.Add(relayLagTimeout)
		return false
	case c.ringEndAtWait == ringEnd && now.Before(c.awaitDeadline):
		return false
	}
	c.awaitingRelay = false
	c.readPage(startAfter(c.position))
	return false
}

func (c *cursor) readPage(from start) {
	read, ok := c.relay.readPage(c, from)
	if !ok {
		c.fail(errHandlerClosed)
		return
	}
	c.pendingRead = read
}

// finishRead stores the pending read's page or error in the cursor, and reports whether a
// page is ready.
func (c *cursor) finishRead() bool {
	r := c.relay
	r.mu.RLock()
	done, result, err := c.pendingRead.done, c.pendingRead.page, c.pendingRead.err
	r.mu.RUnlock()
	if !done {
		return false
	}
	c.pendingRead = nil
	if err != nil {
		c.fail(err)
		return false
	}
	if !c.started {
		c.started, c.trimmed = true, result.trimmed
	}
	// This may change the epoch of a position with sequence 0, if the stream has opened since
	// the position was issued. The ring knows only the new epoch.
	c.position = result.resumeAfter
	c.page = result
	c.pageIndex = 0
	return true
}

// replaying reports whether the cursor holds or awaits a page.
func (c *cursor) replaying() bool { return c.page != nil || c.pendingRead != nil }

// resumed reports whether a newly started cursor continues from the client's position
// without a gap.
func (c *cursor) resumed() bool {
	startsWithGap := c.page != nil && len(c.page.entries) > 0 && c.page.entries[0].kind == kindGap
	return c.start.kind == fromAfter && !startsWithGap
}

// onlyCloseRemains reports whether the cursor's page contains nothing but a fanfare.closed
// event.
func (c *cursor) onlyCloseRemains() bool {
	return c.page != nil && len(c.page.entries) == 1 && c.page.entries[0].kind == kindClosed
}
