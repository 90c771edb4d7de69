package hub

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// ErrSubscriptionClosed is returned by reads after [Subscription.Close].
var ErrSubscriptionClosed = errors.New("subscription closed")

// ErrSlowSubscriber ends a subscription if an ephemeral frame is evicted before the
// subscription reads it. The client can resume from [Subscription.Position].
var ErrSlowSubscriber = errors.New("slow subscriber: unread ephemeral frames were evicted")

// Subscription is a cursor into one stream. It reads recent frames from the stream's tail,
// which is an in-memory window of the newest frames. It reads older frames from pages,
// which are ranges of frames loaded from the store. A stream gets a new tail when the
// stored frames no longer continue from the current tail's last frame, for example because
// the database lost commits.
//
// Only one goroutine at a time may call TryNext, TryNotice or Next. The other methods are
// safe for concurrent use.
type Subscription struct {
	// The fields used by every read come first, so that they occupy as few CPU cache lines as
	// possible. Each extra line costs one cache miss per subscriber per frame.

	hub    *Hub
	stream *stream

	// The remaining fields are guarded by stream.mu.

	// tail is nil until the start position is resolved and after the subscription ends.
	tail *tail
	// subscribed is the undelivered Subscribed notice. It is set when the start position
	// is resolved, and cleared by the first delivery.
	subscribed *Subscribed
	// cursor is the last position delivered.
	cursor backlog.Position
	// ephemeralID is the ID of the last item in tail.ephemerals that was delivered or
	// skipped. An item is either an ephemeral frame or a marker for an outage during which
	// ephemeral frames may have been lost.
	ephemeralID uint64
	// replayEnd is the sequence at which CaughtUp is delivered. It is set to the stream's
	// head when the subscription starts, and again whenever a Gap moves the cursor.
	replayEnd uint64
	caughtUp  bool
	// repositioning is true after a read of stored frames failed, while the hub reloads the stream
	// from the store to find where delivery can continue.
	repositioning bool
	// repositioned is true if no page has been read since the subscription last repositioned.
	repositioned bool
	closed       bool
	// finishedPage is true once the subscription has read a page to its end.
	finishedPage bool
	// statusVersion is the value of Hub.statusVersion as of the subscription's start or
	// its last Status notice. If the two values differ, a Status notice is due.
	statusVersion uint32
	// statusDue is true if suspended has changed since the last Status; see SetSuspended.
	suspended, statusDue bool

	// pendingGap, if set, is delivered before any more durable frames.
	pendingGap *pendingGap
	// page is set while the subscription replays frames older than the tail's in-memory
	// window.
	page *page
	// err is the terminal error returned by all further reads.
	err       error
	wakeHook  func()
	waitList  *waitList
	waitIndex int32
	// subscriberIndex is the 1-based index in stream.subscribers, or 0 if absent.
	subscriberIndex int32
	// cancel stops a new subscription's wait for the hub to start listening for
	// announcements. It is nil if the subscription did not have to wait.
	cancel context.CancelFunc

	// wakeup is created by the first call to Next.
	wakeup chan struct{}
	// startSequence is the stream's head sequence when the subscription started. It is reset
	// to 0 when the subscription moves to another tail. The subscription skips ephemeral
	// frames that precede this sequence, because they were published before it started.
	startSequence uint64
}

// Stream returns the name of the subscription's stream.
func (s *Subscription) Stream() backlog.StreamName { return s.stream.name }

// Position returns the last position delivered, or the start position before any frame.
// It is zero until the start is resolved and while waiting for a stream's first frame.
func (s *Subscription) Position() backlog.Position {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	return s.cursor
}

// ResumePosition returns the current value of [Delivery.Resume] for a subscription that has
// not ended.
func (s *Subscription) ResumePosition() backlog.Position {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	return s.resumePositionLocked()
}

func (s *Subscription) resumePositionLocked() backlog.Position {
	switch t := s.tail; {
	case !s.cursor.PrecedesOpen(), t == nil:
		return s.cursor
	case s.pendingGap != nil && s.pendingGap.atStart:
		return s.cursor // resuming must report the Gap again
	case t.previousEpoch != 0:
		// The cursor may be 0-0, which causes a Gap on a stream that was ever closed.
		return backlog.ReopenPosition(t.previousEpoch)
	default:
		return backlog.Position{} // the stream was never closed, or retention has removed it
	}
}

// SetWake sets the hook that signals when to call TryNext again. Call it before the
// first TryNext, and do not combine it with Next, which installs its own hook.
//
// The hook is armed (enabled for one call) when TryNext returns false or returns a delivery
// with AtEnd set. It is then called as soon as another delivery may be available. Calls may
// be spurious and may race with Close. The hook runs on an arbitrary goroutine with no hub
// lock held, and must not block.
func (s *Subscription) SetWake(hook func()) {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	s.wakeHook = hook
}

// TryNext returns the next delivery without blocking and advances the cursor. A delivery
// is a notice, or frames totaling at most maxBytes; a single frame may exceed that
// limit. If nothing is available, TryNext arms the wake hook and returns false.
//
// Errors are final: io.EOF after [Closed], [ErrSubscriptionClosed], [ErrSlowSubscriber],
// a startup error described at [Hub.Subscribe], or an error that describes a panic in the hub.
func (s *Subscription) TryNext(maxBytes int) (Delivery, bool, error) {
	return s.tryRead(max(1, maxBytes))
}

// TryNotice is like TryNext but delivers only notices, for clients that are out of
// flow-control credit. If a frame is next, the subscription pauses, and the wake hook
// fires only for a [Status] or [ErrSlowSubscriber]. Call TryNext to resume.
func (s *Subscription) TryNotice() (Delivery, bool, error) { return s.tryRead(0) }

// SetSuspended records whether the caller withholds frames because of a fault of its own. A
// change queues a [Status], but does not fire the wake hook.
func (s *Subscription) SetSuspended(suspended bool) {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	if s.suspended != suspended {
		s.suspended, s.statusDue = suspended, s.hub.cfg.StatusNotices
	}
}

// tryRead implements TryNext and, if maxBytes is 0, TryNotice.
func (s *Subscription) tryRead(maxBytes int) (_ Delivery, _ bool, err error) {
	// Unlike containPanic, return the error at once. The cursor may have passed frames that were
	// not delivered, so the caller must not go on to send it in a heartbeat.
	defer func() {
		if p := recover(); p != nil {
			err = s.stream.failAfterPanic(p)
		}
	}()
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	if s.err != nil {
		return Delivery{}, false, s.err
	}
	for {
		switch d, result := s.stepLocked(maxBytes); result {
		case stepDelivered:
			if s.tail != nil { // Closed has left the tail and set Resume
				d.Resume = s.resumePositionLocked()
			}
			d.AtEnd = s.armWakeIfAtEndLocked()
			s.countDeliveryLocked(&d)
			return d, true, nil
		case stepBlocked:
			return Delivery{}, false, nil
		case stepEnded:
			return Delivery{}, false, s.err
		case stepContinue:
		}
	}
}

// Next is the blocking form of TryNext. It also returns ctx's error, or [ErrStopped] if
// the hub has stopped and nothing is left to deliver.
func (s *Subscription) Next(ctx context.Context, maxBytes int) (Delivery, error) {
	wakeup := s.ensureWakeupChannel()
	for {
		d, ok, err := s.TryNext(maxBytes)
		if ok || err != nil {
			return d, err
		}
		select {
		case <-wakeup:
		case <-ctx.Done():
			return Delivery{}, ctx.Err()
		case <-s.hub.stopped:
			return Delivery{}, ErrStopped
		}
	}
}

func (s *Subscription) ensureWakeupChannel() chan struct{} {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	if s.wakeup == nil {
		wakeup := make(chan struct{}, 1)
		s.wakeup = wakeup
		s.wakeHook = func() { wait.Signal(wakeup) }
	}
	return s.wakeup
}

// Close ends the subscription. It is idempotent.
func (s *Subscription) Close() {
	if s.close() {
		s.hub.release(s.stream)
	}
}

// close ends the subscription. It returns false if the subscription was already closed.
func (s *Subscription) close() bool {
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	if s.closed {
		return false
	}
	s.closed = true
	s.err = cmp.Or(s.stream.failure, ErrSubscriptionClosed)
	if s.cancel != nil {
		s.cancel()
	}
	s.pendingGap = nil
	if s.tail == nil || s.repositioning {
		s.stream.prunePendingLocked()
	}
	s.leavePageLocked()
	s.leaveTailLocked()
	s.stream.subscribers.remove(s)
	// Unblock a concurrent Next.
	if s.wakeup != nil {
		wait.Signal(s.wakeup)
	}
	return true
}

// fail ends a subscription that could not start.
func (s *Subscription) fail(err error) {
	var hooks wakeHooks
	defer hooks.call()
	s.stream.mu.Lock()
	defer s.stream.mu.Unlock()
	if s.closed {
		return
	}
	s.err = err
	hooks.add(s)
}

// countDeliveryLocked adds a delivery to the hub's statistics.
func (s *Subscription) countDeliveryLocked(d *Delivery) {
	if d.Notice == nil {
		s.hub.counters.delivered.Add(uint64(len(d.Frames)))
	} else if gap, ok := d.Notice.(Gap); ok {
		s.hub.counters.gaps[gap.Reason].Add(1)
	}
}

// stepResult is the outcome of stepLocked.
type stepResult uint8

const (
	stepDelivered stepResult = iota
	stepBlocked
	stepContinue
	stepEnded
)

// stepLocked finds the next delivery. The cases are in priority order. The function is not
// split up, because each extra call would copy the returned Delivery, and the copying
// costs as much as the rest of the work.
func (s *Subscription) stepLocked(maxBytes int) (Delivery, stepResult) {
	t := s.tail
	switch {
	case t == nil:
		return Delivery{}, stepBlocked
	case s.subscribed != nil:
		d := Delivery{Last: s.cursor, Notice: *s.subscribed}
		s.subscribed = nil
		return d, stepDelivered
	case s.statusDue || s.statusVersion != s.hub.statusVersion.Load():
		return s.deliverStatusLocked(), stepDelivered
	case s.pendingGap != nil:
		return s.deliverGapLocked(maxBytes)
	case s.repositioning:
		return Delivery{}, stepBlocked
	case !s.caughtUp && s.cursor.Sequence >= s.replayEnd:
		s.caughtUp = true
		return Delivery{Last: s.cursor, Notice: CaughtUp{Position: s.cursor}}, stepDelivered
	case s.ephemeralID < t.ephemerals.lastID:
		if d, result := s.deliverWithEphemeralsLocked(maxBytes); result != stepContinue {
			return d, result
		}
	}
	// No notice or ephemeral frame is due.
	switch {
	case maxBytes == 0 && (s.page != nil || s.cursor.Sequence < t.head.Sequence):
		return s.pauseLocked()
	case s.page != nil:
		return s.deliverFromPageLocked(maxBytes)
	case s.cursor.Sequence < t.base.Sequence:
		s.page = s.hub.acquirePageLocked(s.stream, t, pageStart(s.cursor))
		return Delivery{}, stepContinue
	case s.cursor.Sequence < t.head.Sequence:
		frames, last := t.framesAfter(s.cursor.Sequence, s.maxBatchSequence(), maxBytes)
		return s.deliverFramesLocked(frames, last), stepDelivered
	default:
		return s.handleEndOfTailLocked()
	}
}

// maxBatchSequence returns the highest sequence that the next batch may include. A batch must
// end where a CaughtUp notice or an ephemeral item is due.
func (s *Subscription) maxBatchSequence() uint64 {
	limit := uint64(backlog.MaxPositionValue)
	if !s.caughtUp {
		limit = s.replayEnd
	}
	if e := &s.tail.ephemerals; s.ephemeralID < e.lastID {
		if next := e.after(s.ephemeralID); len(next) > 0 {
			limit = min(limit, next[0].predecessorSeq)
		}
	}
	return limit
}

func (s *Subscription) deliverFramesLocked(frames [][]byte, last backlog.Position) Delivery {
	s.cursor = last
	return Delivery{Frames: frames, Last: last}
}

func (s *Subscription) deliverFromPageLocked(maxBytes int) (Delivery, stepResult) {
	p := s.page
	switch {
	case !p.done:
		s.joinWaitListLocked(&p.waiters)
		return Delivery{}, stepBlocked
	case p.err != nil:
		s.leavePageLocked()
		if hole, ok := errors.AsType[*backlog.Hole](p.err); ok {
			s.queueHoleGapLocked(hole)
		} else {
			s.repositionLocked(errors.Is(p.err, errPageNotContiguous))
		}
		return Delivery{}, stepContinue
	}
	s.repositioned = false
	entries := s.hub.pages.get(p)
	from := s.cursor.Sequence - p.after.Sequence
	if from >= uint64(len(entries)) {
		// The page is exhausted or was evicted.
		s.finishedPage = s.finishedPage || len(entries) > 0
		s.nextPageLocked()
		return Delivery{}, stepContinue
	}
	// Prefetch only after the subscription has read more than half a page, so that a client
	// that never reads causes no extra query.
	if s.finishedPage || from > uint64(len(entries)/2) {
		s.hub.prefetchLocked(p, entries[len(entries)-1].position)
	}
	frames, last := collectFrames(entries[from:], s.cursor.Sequence, s.maxBatchSequence(), maxBytes)
	return s.deliverFramesLocked(frames, last), stepDelivered
}

// nextPageLocked moves to the next page, or to the tail's in-memory window. It acquires
// the next page before it releases the current page, because the current page may hold the
// only reference to the prefetched next page.
func (s *Subscription) nextPageLocked() {
	p := s.page
	s.page = nil
	if t := s.tail; s.cursor.Sequence < t.base.Sequence {
		s.page = s.hub.acquirePageLocked(s.stream, t, pageStart(s.cursor))
	}
	s.hub.releasePageLocked(p)
}

// handleEndOfTailLocked handles a cursor at the tail's head.
func (s *Subscription) handleEndOfTailLocked() (Delivery, stepResult) {
	switch t := s.tail; t.state {
	case tailClosed, tailSealed:
		s.err = io.EOF
		s.cursor = t.head // the cursor is still zero if the stream had no durable frames
		s.leaveTailLocked()
		resume := backlog.ReopenPosition(t.streamEpoch)
		// A feed misses the frames that are published while it is closed, so resuming must cause a Gap.
		if t.state == tailSealed || s.stream.name.Channel == backlog.FeedChannel {
			resume = t.head
		}
		return Delivery{Last: t.head, Resume: resume, Notice: Closed{Last: t.head, Sealed: t.state == tailSealed}}, stepDelivered
	case tailDiverged:
		s.queueDivergenceGapLocked()
		return Delivery{}, stepContinue
	default:
		s.joinWaitListLocked(&t.headWaiters)
		return Delivery{}, stepBlocked
	}
}

// armWakeIfAtEndLocked arms the wake hook and returns true if nothing is left to deliver.
func (s *Subscription) armWakeIfAtEndLocked() bool {
	t := s.tail
	if t == nil || t.hasEnded() {
		return false
	}
	hasFrames := s.cursor.Sequence != t.head.Sequence || s.ephemeralID != t.ephemerals.lastID
	hasNotices := s.subscribed != nil || !s.caughtUp || s.pendingGap != nil
	if hasFrames || hasNotices || s.repositioning || s.page != nil {
		return false
	}
	s.joinWaitListLocked(&t.headWaiters)
	return true
}

// repositionLocked is called when the frames after the cursor can no longer be read. It
// queues a store read to find where delivery can continue, as for a new subscription.
func (s *Subscription) repositionLocked(cursorIsStored bool) {
	s.repositioning = true
	s.stream.pending = append(s.stream.pending, &pendingStart{start: After(s.resumePositionLocked()), sub: s, cursorIsStored: cursorIsStored})
	if s.repositioned {
		s.stream.queueLoadAfter(repositionDelay)
	} else {
		s.stream.queueLoadLocked()
	}
	s.repositioned = true
}

// repositionDelay is the wait before a subscription repositions again without having made
// progress.
const repositionDelay = time.Second

// queueHoleGapLocked queues a Gap that moves the cursor past missing rows, or to the first
// frame that is still in memory.
func (s *Subscription) queueHoleGapLocked(hole *backlog.Hole) {
	t, after := s.tail, hole.Last
	if t.base.Sequence <= after.Sequence {
		after = backlog.Position{Epoch: cmp.Or(t.base.Epoch, after.Epoch), Sequence: t.base.Sequence}
	}
	if after.Sequence > s.cursor.Sequence {
		oldest := t.replayBase(s.stream.state.Backlog, s.stream.replayCutoffLocked()) + 1
		s.pendingGap = &pendingGap{tail: t, after: after,
			gap: Gap{Reason: GapTrimmed, Requested: s.cursor, Oldest: oldest, Head: t.head, ResumeAfter: after}}
	}
}

func (s *Subscription) deliverStatusLocked() Delivery {
	s.statusVersion, s.statusDue = s.hub.statusVersion.Load(), false
	// The version counts disconnects and reconnects, so it is even while the hub is
	// listening.
	return Delivery{Last: s.cursor, Notice: Status{Listening: s.statusVersion%2 == 0 && !s.suspended}}
}

// pendingGap is an undelivered Gap and the position at which delivery continues. If
// gap.Reason is zero, the cursor moves without a notice.
type pendingGap struct {
	gap   Gap
	tail  *tail
	after backlog.Position
	// atStart is true if the Gap concerns the position that the subscriber asked to start after.
	atStart bool
	// needsEphemeralGap is true if a GapEphemeralMaybeMissed must be delivered first, because
	// the move may skip epochs with ephemeral frames, or because a hub that only polls the store
	// (Config.PollOnly) cannot deliver such frames.
	needsEphemeralGap bool
	// sentEphemeralGap is true once such a Gap has been delivered with nothing left in the old tail.
	// It covers whatever that tail still receives, because its epoch ended before the Gap was sent.
	sentEphemeralGap bool
}

// queueDivergenceGapLocked queues a Gap that moves the subscription to the next tail. It
// is called when the stored frames no longer follow on from the current tail's head, for
// example because the database lost commits.
func (s *Subscription) queueDivergenceGapLocked() {
	t, next := s.tail, s.tail.next
	s.pendingGap = &pendingGap{tail: next, after: next.start, gap: Gap{
		Reason:      t.reason,
		Requested:   s.cursor,
		Oldest:      next.start.Sequence + 1,
		Head:        next.visibleHead(),
		ResumeAfter: next.start,
	}}
}

// deliverGapLocked returns the pending Gap and moves the cursor past the gap. If the Gap
// leads to another tail, the current tail's remaining ephemeral frames are delivered first.
func (s *Subscription) deliverGapLocked(maxBytes int) (Delivery, stepResult) {
	pending := s.pendingGap
	if pending.tail != s.tail && s.ephemeralID < s.tail.ephemerals.lastID && !pending.sentEphemeralGap {
		if d, result := s.deliverWithEphemeralsLocked(maxBytes); result != stepContinue {
			_, isGap := d.Notice.(Gap)
			pending.sentEphemeralGap = isGap && s.ephemeralID == s.tail.ephemerals.lastID
			return d, result
		}
	}
	if pending.needsEphemeralGap && !pending.sentEphemeralGap {
		pending.sentEphemeralGap = true
		return s.outageGapLocked(), stepDelivered
	}
	if pending.gap.Reason == 0 && pending.after.Sequence != s.cursor.Sequence {
		panic("hub: cursor moves without a Gap")
	}
	s.pendingGap = nil
	s.enterTailLocked(pending.tail, pending.after)
	if pending.gap.Reason == 0 {
		s.replayEnd = min(s.replayEnd, pending.tail.head.Sequence) // a failover may have lost the rest
		return Delivery{}, stepContinue
	}
	s.replayEnd = pending.tail.head.Sequence
	s.caughtUp = false
	return Delivery{Last: pending.after, Notice: pending.gap}, stepDelivered
}

// startLocked places a new subscription at target, and queues its first notices.
func (s *Subscription) startLocked(target placement) {
	s.subscribed = &target.subscribed
	s.subscribed.Ephemeral = s.stream.hasEphemerals
	s.stream.subscribers.add(s)
	s.enterTailLocked(target.tail, target.subscribed.ResumeAfter)
	// Skip ephemeral items that arrived before the subscription.
	s.ephemeralID = target.tail.ephemerals.lastID
	s.startSequence = target.tail.head.Sequence
	s.replayEnd = s.startSequence
	s.statusVersion = s.hub.initialStatusVersion()
	if polls := s.stream.hasUndeliverableEphemeralsLocked(); polls || target.gap != nil {
		s.pendingGap = target.pendingGap()
		s.pendingGap.atStart, s.pendingGap.needsEphemeralGap = target.gap != nil, polls
	}
}

// finishRepositionLocked continues delivery at target after repositionLocked.
func (s *Subscription) finishRepositionLocked(target placement, cursorIsStored bool) {
	s.repositioning = false
	if cursorIsStored && s.tail.streamEpoch != s.stream.state.StreamEpoch {
		// A load cannot find the cursor in a replaced epoch, but pages can read on from it.
		s.pendingGap = &pendingGap{tail: s.stream.rebuildTailLocked(s.tail, s.cursor, target.tail), after: s.cursor, needsEphemeralGap: s.stream.hasEphemerals}
		return
	}
	if target.gap == nil && s.cursor.Sequence == 0 {
		if target.tail == s.tail {
			return // read the page again
		}
		// The store accepts 0-0 even after the stream has expired, but the subscription's tail
		// had frames that can no longer be read.
		target.gap = &Gap{Reason: GapEpochChanged, Oldest: target.subscribed.Oldest, Head: target.subscribed.Head, ResumeAfter: target.after}
	}
	s.pendingGap = target.pendingGap()
	s.pendingGap.gap.Requested = s.cursor
	s.pendingGap.needsEphemeralGap = target.tail != s.tail && s.stream.hasEphemerals
}

func (p placement) pendingGap() *pendingGap {
	pending := &pendingGap{tail: p.tail, after: p.after}
	if p.gap != nil {
		pending.gap = *p.gap
	}
	return pending
}

// enterTailLocked moves the cursor into t. A subscription that comes from another tail
// receives all of t's ephemeral frames.
func (s *Subscription) enterTailLocked(t *tail, cursor backlog.Position) {
	s.leavePageLocked()
	s.cursor = cursor
	t.neededAfter = min(t.neededAfter, cursor.Sequence)
	if t == s.tail {
		return
	}
	s.leaveTailLocked()
	if stream := s.stream; t != stream.current && !slices.Contains(stream.formerTails, t) {
		stream.formerTails = append(stream.formerTails, t) // it was freed before a Gap led here
	}
	t.readers++
	s.tail, s.ephemeralID, s.startSequence = t, 0, 0
}

func (s *Subscription) leaveTailLocked() {
	if s.waitList != nil {
		s.waitList.remove(s)
	}
	if t := s.tail; t != nil {
		s.tail = nil
		t.readers--
		s.stream.freeIfUnusedLocked(t)
	}
}

func (s *Subscription) leavePageLocked() {
	if s.waitList != nil {
		s.waitList.remove(s)
	}
	if p := s.page; p != nil {
		s.page = nil
		s.hub.releasePageLocked(p)
	}
}

func (s *Subscription) joinWaitListLocked(w *waitList) {
	if s.waitList == w {
		return
	}
	if s.waitList != nil {
		s.waitList.remove(s)
	}
	w.add(s)
}

// deliverWithEphemeralsLocked delivers the ephemeral frames that are due, merged in order
// with the tail's durable frames. If an outage marker is due first, it delivers a Gap
// instead. It returns stepContinue if it has nothing to deliver.
func (s *Subscription) deliverWithEphemeralsLocked(maxBytes int) (Delivery, stepResult) {
	if s.missedEphemeralLocked() {
		return s.failSlowSubscriberLocked()
	}
	position := s.cursor
	next := s.pendingEphemeralsLocked()
	if len(next) > 0 && next[0].entry == nil && s.isDueLocked(&next[0], position) {
		s.ephemeralID = next[0].id
		return s.outageGapLocked(), stepDelivered
	}
	if maxBytes == 0 {
		if len(next) > 0 && s.isDueLocked(&next[0], position) {
			return s.pauseLocked()
		}
		return Delivery{}, stepContinue
	}
	c := frameCollector{maxBytes: maxBytes}
	for {
		if len(next) > 0 && s.isDueLocked(&next[0], position) {
			if next[0].entry == nil || !c.add(next[0].entry) {
				break
			}
			s.ephemeralID, next = next[0].id, next[1:]
			continue
		}
		e := s.nextInWindowLocked(position)
		if e == nil || !c.add(e) {
			break
		}
		e.mustFollow(position.Sequence)
		position = e.position
	}
	if c.first == nil {
		return Delivery{}, stepContinue
	}
	return s.deliverFramesLocked(c.collected(), position), stepDelivered
}

// missedEphemeralLocked reports whether an item that s still needed was evicted. Frames
// published before s started are not needed, so it advances s.ephemeralID past them.
func (s *Subscription) missedEphemeralLocked() bool {
	e := &s.tail.ephemerals
	switch {
	case s.ephemeralID >= e.evictedFrameID:
		return false
	case s.startSequence <= e.evictedPredecessorSeq, s.ephemeralID < e.evictedOutageID:
		return true
	default:
		s.ephemeralID = e.evictedFrameID
		return false
	}
}

// pendingEphemeralsLocked returns the undelivered ephemeral items, after advancing
// s.ephemeralID past any frames at the front of the queue that were published before s
// started.
func (s *Subscription) pendingEphemeralsLocked() []ephemeralItem {
	next := s.tail.ephemerals.after(s.ephemeralID)
	for len(next) > 0 && next[0].entry != nil && next[0].predecessorSeq < s.startSequence {
		s.ephemeralID, next = next[0].id, next[1:]
	}
	return next
}

// isDueLocked reports whether item can be delivered at the given position. An item is
// normally due once the durable frame before it has been delivered. If the tail has ended
// or s is leaving the tail, that frame may never arrive, so the item is delivered without
// it.
func (s *Subscription) isDueLocked(item *ephemeralItem, position backlog.Position) bool {
	t := s.tail
	switch {
	case s.pendingGap != nil:
		return true
	case !s.caughtUp && position.Sequence >= s.replayEnd:
		return false // CaughtUp is next
	default:
		return item.predecessorSeq <= position.Sequence || (t.hasEnded() && position.Sequence >= t.head.Sequence)
	}
}

// nextInWindowLocked returns the durable frame after the given position, or nil if that
// frame is outside the window or a notice or page must be delivered first.
func (s *Subscription) nextInWindowLocked(position backlog.Position) *entry {
	t := s.tail
	switch {
	case s.pendingGap != nil, s.page != nil, !s.caughtUp && position.Sequence >= s.replayEnd:
		return nil
	case position.Sequence < t.base.Sequence, position.Sequence >= t.head.Sequence:
		return nil
	default:
		return t.entries[position.Sequence-t.base.Sequence]
	}
}

// outageGapLocked returns the Gap for an outage. It does not move the cursor.
func (s *Subscription) outageGapLocked() Delivery {
	t, state := s.tail, &s.stream.state
	head := t.visibleHead()
	oldest := t.replayBase(state.Backlog, s.stream.replayCutoffLocked()) + 1
	if t.state == tailWaiting {
		// The stream is closed or does not exist yet. Report its last head and an empty
		// backlog, as the Subscribed notice does.
		head, oldest = state.VisibleHead(), state.Head.Sequence+1
	}
	return Delivery{Last: s.cursor, Notice: Gap{
		Reason:      GapEphemeralMaybeMissed,
		Requested:   s.cursor,
		Oldest:      oldest,
		Head:        head,
		ResumeAfter: s.cursor,
	}}
}

func (s *Subscription) failSlowSubscriberLocked() (Delivery, stepResult) {
	s.hub.counters.slowSubscribers.Add(1)
	s.err = ErrSlowSubscriber
	s.pendingGap = nil
	s.leavePageLocked()
	s.leaveTailLocked()
	return Delivery{}, stepEnded
}

// frameCollector batches encoded frames up to maxBytes. It accepts a first frame of any
// size.
type frameCollector struct {
	maxBytes, bytes int
	first           *entry
	frames          [][]byte // allocated only for two or more frames
}

func (c *frameCollector) add(e *entry) bool {
	switch {
	case c.first == nil:
		c.first = e
	case c.bytes+e.bytes() > c.maxBytes:
		return false
	default:
		if c.frames == nil {
			c.frames = append(make([][]byte, 0, 8), c.first.frame[0])
		}
		c.frames = append(c.frames, e.frame[0])
	}
	c.bytes += e.bytes()
	return true
}

func (c *frameCollector) collected() [][]byte {
	if c.frames == nil {
		return c.first.frame[:]
	}
	return c.frames
}
