package hub

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// stream is the state of a stream that is resident (held in memory). Its newest frames are
// kept in a window called a tail. Two kinds of store read update a stream: a load finds
// where new subscriptions start, and a refresh brings an existing tail up to date. Between
// reads, announcements (normally NOTIFY messages) report new frames. An announcement that
// cannot be applied yet is held (buffered) until the next read.
//
// A stream epoch lasts from the stream's creation or reopening until its close. Each epoch
// gets a new tail.
type stream struct {
	hub  *Hub
	name backlog.StreamName

	// references counts subscriptions, including pending ones, and idleSince is when the
	// count last dropped to 0. Both are guarded by Hub.mu.
	references int
	idleSince  time.Time

	// mu guards everything below, and the tails, subscriptions and pages of the
	// stream.
	mu sync.Mutex
	// current is the tail that receives new frames. While the stream is closed or does
	// not exist, it is an empty tail waiting for the next stream epoch. It is nil until
	// the first load.
	current *tail
	// closedTail is set only while the stream is closed. It is the tail of the most recent
	// stream epoch.
	closedTail *tail
	// formerTails holds earlier tails that still have entries or readers, including
	// closedTail.
	formerTails []*tail
	state       backlog.StreamState // from the last read; a close also updates it
	notBefore   time.Time           // older frames cannot be replayed, as of the last read
	stateReadAt time.Time           // when the last read was applied
	// lastReadSessionID is the ID of the listen session (one uninterrupted LISTEN connection)
	// in which the last read ran, and origin is that session's origin.
	lastReadSessionID, origin uint64
	// hasEphemerals is true if the stream has ever carried an ephemeral frame.
	hasEphemerals bool
	// handledOutages counts the outages (possible losses of announcements) that this stream
	// has handled. It is less than Hub.outages while any are unhandled.
	handledOutages uint64
	// read is the load or refresh that is in progress or parked, or nil.
	read        *streamLoad
	held        heldQueue // announcements that cannot be applied until the next read
	endedEpochs recentEpochs
	// pending holds the subscriptions that are waiting for a load.
	pending []*pendingStart
	// closedPendingCount is an upper bound on the number of closed subscriptions in pending.
	closedPendingCount int
	// loadQueued and refreshQueued are true while the stream is in Hub.loads and
	// Hub.refreshes, respectively.
	loadQueued, refreshQueued bool
	// refreshForced forces a refresh even if no announcement is held.
	refreshForced bool
	// removed is true once the stream is no longer resident.
	removed bool
	// failure is set if a panic has ended the stream's subscriptions.
	failure error
	// lastUsed is the time of the last frame, load or subscription.
	lastUsed    time.Time
	subscribers subscriberSet
	// audience is nil until the stream has too many subscriptions to wake directly.
	audience *audience
}

// arrivalState records the hub's origin and outage count at the time an announcement arrived.
type arrivalState struct {
	origin  uint64
	outages uint64
}

func (s *stream) handleAnnouncement(a *backlog.Announcement, atArrival arrivalState, hooks *wakeHooks) {
	defer s.containPanic()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.removed {
		return
	}
	s.handleAnnouncementLocked(a, nil, atArrival, hooks)
	if s.hasParkedReadLocked() {
		s.applyOrParkLocked(hooks)
	}
}

// handleAnnouncementLocked applies an announcement, ignores it, or holds it until the next
// read from the store. If the announcement is for an ephemeral frame that has already been
// encoded, frame is that encoding. Otherwise frame is nil.
func (s *stream) handleAnnouncementLocked(a *backlog.Announcement, frame *entry, atArrival arrivalState, hooks *wakeHooks) {
	t, p := s.current, a.Frame.Position
	switch {
	case t == nil:
		s.holdLocked(a, frame, atArrival)
	case s.origin != atArrival.origin:
		// The tail was read from a different server. Apply and ignore nothing until a read has
		// shown that no commits were lost. The loss of a close brings an ended epoch back.
		s.holdAndRefreshLocked(a, frame, atArrival)
	case s.applyToFormerTailLocked(a, frame, atArrival, hooks):
	case a.StreamEpoch != 0 && a.StreamEpoch != t.streamEpoch && s.endedEpochs.has(a.StreamEpoch) && s.state.Exists:
		// Ignore a late announcement for a stream epoch that has ended. This case does not
		// apply if the last read found no stream: a database restore may have brought the
		// epoch back, so the next case checks with a refresh.
		s.recordIfDroppedLocked(a)
	case t.state == tailWaiting || a.StreamEpoch != t.streamEpoch:
		s.holdAndRefreshLocked(a, frame, atArrival)
	case a.Kind == backlog.AnnounceClosed, a.Kind == backlog.AnnounceSealed:
		s.handleEndAnnouncementLocked(a, atArrival, hooks)
	case a.Kind == backlog.AnnounceEphemeral:
		s.handleEphemeralLocked(t, a, frame, atArrival, hooks)
	case a.Origin != atArrival.origin:
		s.holdAndRefreshLocked(a, nil, atArrival)
	case p.Sequence <= t.head.Sequence:
		// A read has already passed this frame, but may not have found its row.
		s.recordIfDroppedLocked(a)
	case a.Kind == backlog.AnnounceFrame && t.state == tailActive && p == backlog.Position{Epoch: t.streamEpoch ^ atArrival.origin, Sequence: t.head.Sequence + 1}:
		if s.hasEphemerals {
			s.reportNewOutagesLocked(atArrival.outages, hooks) // the Gap precedes the frame
		}
		s.appendLocked(t, a, hooks)
	default:
		s.holdAndRefreshLocked(a, nil, atArrival)
	}
}

// applyToFormerTailLocked applies an announcement to the tail of a stream epoch that a read has
// ended, and reports whether there is such a tail. Its ephemeral frames may have been held until
// that read. Its durable frames come from the store.
func (s *stream) applyToFormerTailLocked(a *backlog.Announcement, frame *entry, atArrival arrivalState, hooks *wakeHooks) bool {
	for _, t := range s.formerTails {
		switch {
		case t.streamEpoch != a.StreamEpoch || t.streamEpoch == s.current.streamEpoch:
		case a.Kind == backlog.AnnounceEphemeral && (t.state == tailDraining || t.state == tailClosed):
			s.handleEphemeralLocked(t, a, frame, atArrival, hooks)
			return true
		case t.state == tailDraining:
			if announcesRow(a) && a.Frame.Position.Sequence > t.head.Sequence {
				t.await(a)
			}
			return true
		}
	}
	return false
}

// appendLocked appends the frame that directly follows the head. This is the fast path
// for live delivery.
func (s *stream) appendLocked(t *tail, a *backlog.Announcement, hooks *wakeHooks) {
	t.add([]*entry{s.hub.newEntry(a.Frame)})
	s.enforceLimitsLocked(t, hooks)
	s.lastUsed = time.Now()
	s.hub.counters.appendedFrames.Add(1)
	t.headWaiters.wake(hooks)
}

// handleEndAnnouncementLocked handles the announcement of a close or seal. It ends the current
// tail if the tail has every frame and subscribers have been told of all earlier outages.
// Otherwise it holds the announcement.
func (s *stream) handleEndAnnouncementLocked(a *backlog.Announcement, atArrival arrivalState, hooks *wakeHooks) {
	switch t := s.current; {
	case a.Frame.Position != t.head || s.handledOutages < atArrival.outages:
		s.holdAndRefreshLocked(a, nil, atArrival)
	case a.Kind == backlog.AnnounceSealed:
		s.transitionLocked(t, tailSealed, hooks)
	default:
		s.closeLocked(t, hooks)
	}
}

// holdAndRefreshLocked holds an announcement and queues a refresh to check it against
// the store.
func (s *stream) holdAndRefreshLocked(a *backlog.Announcement, frame *entry, atArrival arrivalState) {
	s.holdLocked(a, frame, atArrival)
	s.queueRefreshLocked()
}

// holdLocked holds an announcement until the next read.
func (s *stream) holdLocked(a *backlog.Announcement, frame *entry, atArrival arrivalState) {
	if a.Kind != backlog.AnnounceEphemeral {
		s.held.addDurable(a, atArrival)
		return
	}
	if frame == nil {
		frame = s.hub.newEntry(a.Frame)
	}
	s.lastUsed = time.Now()
	evictedCount := s.held.addEphemeral(a, frame, atArrival, s.hub.cfg.TailFrames, s.hub.cfg.TailBytes)
	s.hub.counters.missedEphemerals.Add(uint64(evictedCount))
	s.updateHeldBytesLocked()
}

// closeLocked replaces the current tail t with an empty tail that waits for the stream to
// reopen.
func (s *stream) closeLocked(t *tail, hooks *wakeHooks) {
	s.state.Closed, s.state.EverClosed, s.state.Head = true, true, t.head
	s.closedTail, s.current = t, &tail{previousEpoch: t.streamEpoch}
	s.formerTails = append(s.formerTails, t)
	s.transitionLocked(t, tailClosed, hooks)
}

// expectsEphemeralsLocked reports whether ephemeral frames for t's readers may be in
// transit.
func (s *stream) expectsEphemeralsLocked(t *tail) bool {
	return s.hasEphemerals && !s.hub.cfg.PollOnly && s.hasReadersLocked(t)
}

// releaseClosedTailLocked releases the closed tail after the stream is reopened or deleted.
func (s *stream) releaseClosedTailLocked() {
	if t := s.closedTail; t != nil {
		s.closedTail = nil
		s.freeIfUnusedLocked(t)
	}
}

// freeIfUnusedLocked frees t if it has no readers, gets no more frames, and no subscription can
// start in it.
func (s *stream) freeIfUnusedLocked(t *tail) {
	if t == s.current || t == s.closedTail || t.readers > 0 || t.state == tailDraining {
		return
	}
	t.clearWindow()
	t.clearEphemerals()
	s.updateTailBytesLocked(t)
	s.hub.expireRecentPagesLocked(t)
	if i := slices.Index(s.formerTails, t); i >= 0 {
		s.formerTails = slices.Delete(s.formerTails, i, i+1)
	}
}

// updateTailBytesLocked updates Hub.tailBytes with t's current size.
func (s *stream) updateTailBytesLocked(t *tail) {
	s.hub.addTailBytes(t.bytes - t.accountedBytes)
	t.accountedBytes = t.bytes
}

// updateHeldBytesLocked updates Hub.tailBytes with the size of the held ephemeral frames.
func (s *stream) updateHeldBytesLocked() {
	s.hub.addTailBytes(s.held.ephemeral.bytes - s.held.accountedBytes)
	s.held.accountedBytes = s.held.ephemeral.bytes
}

// evictAllFrames empties the stream's tails, evicts its parked and held ephemeral frames, and
// returns the bytes freed.
func (s *stream) evictAllFrames() int {
	var hooks wakeHooks
	defer hooks.call()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.evictAllFramesLocked(&hooks)
}

func (s *stream) evictAllFramesLocked(hooks *wakeHooks) int {
	freedBytes := s.evictParkedFramesLocked() + s.held.ephemeral.bytes
	s.hub.counters.missedEphemerals.Add(uint64(s.held.evictEphemerals()))
	s.updateHeldBytesLocked()
	for _, t := range append(slices.Clone(s.formerTails), s.current) {
		if t == nil {
			continue
		}
		freedBytes += t.bytes
		t.clearWindow()
		t.clearEphemerals()
		t.wakeSlowSubscribersLocked(hooks)
		s.updateTailBytesLocked(t)
	}
	return freedBytes
}

// evictUnusedFrames evicts the durable frames that no subscription has needed since the previous call.
func (s *stream) evictUnusedFrames() {
	defer s.containPanic()
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.current
	if t == nil {
		return
	}
	slowest := s.slowestCursorLocked()
	if n := saturatingSub(min(t.neededAfter, slowest), t.base.Sequence); n > 0 {
		t.drop(int(n))
		t.exhaustedLoadBytes = 0
		s.updateTailBytesLocked(t)
	}
	t.neededAfter = slowest
}

// slowestCursorLocked returns the sequence after which subscriptions still need the current tail's frames.
func (s *stream) slowestCursorLocked() uint64 {
	slowest := s.current.head.Sequence
	for _, sub := range s.subscribers.list {
		switch {
		case sub.tail == nil: // the subscription has ended
		case sub.tail != s.current || sub.pendingGap != nil:
			return 0 // the subscription may continue anywhere in the current tail
		default:
			slowest = min(slowest, sub.cursor.Sequence)
		}
	}
	return slowest
}

// remove frees a stream that is no longer resident.
func (s *stream) remove() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.removed = true
	s.dropReadLocked()
	s.held = heldQueue{accountedBytes: s.held.accountedBytes}
	s.evictAllFramesLocked(&wakeHooks{}) // there are no subscriptions to wake
	for _, t := range []*tail{s.current, s.closedTail} {
		if t != nil {
			s.hub.expireRecentPagesLocked(t)
		}
	}
}

// containPanic limits a panic to this stream. Otherwise a client that can repeat the panic could
// crash every replica. It must be deferred before s.mu is locked, and the unlock must be deferred too.
func (s *stream) containPanic() {
	if p := recover(); p != nil {
		_ = s.failAfterPanic(p) // the subscriptions report the error
	}
}

// failAfterPanic ends the stream's subscriptions with the error that it returns, and forgets the
// stream, so that clients resume from the store. It does not recover if this cleanup panics too.
func (s *stream) failAfterPanic(p any) error {
	h := s.hub
	h.sampler.Log(context.Background(), h.log, slog.LevelError, "panic in stream",
		"channel", s.name.Channel, "scope", s.name.Scope, "panic", p, "stack", string(debug.Stack()))
	h.mu.Lock()
	if h.streams[s.name] == s {
		delete(h.streams, s.name)
	}
	h.mu.Unlock()
	var hooks wakeHooks
	defer hooks.call()
	err := fmt.Errorf("panic in stream: %v", p)
	for _, sub := range s.setFailure(err, &hooks) {
		sub.Close()
	}
	s.remove()
	return err
}

// setFailure ends and returns the stream's subscriptions.
func (s *stream) setFailure(err error, hooks *wakeHooks) []*Subscription {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.failure = err
	subs, starts := slices.Clone(s.subscribers.list), s.pending
	if s.read != nil {
		starts = slices.Concat(starts, s.read.starts)
	}
	for _, p := range starts {
		subs = append(subs, p.sub)
	}
	for _, sub := range subs {
		sub.err = err
		hooks.add(sub)
	}
	return subs
}

func (s *stream) queueLoadLocked() {
	if !s.loadQueued {
		s.loadQueued = true
		s.hub.loads.push(s)
	}
}

func (s *stream) queueLoadAfter(delay time.Duration) {
	time.AfterFunc(delay, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.queueLoadLocked()
	})
}

// queueRefreshLocked queues a refresh, unless the first load is still pending. In that
// case the refresh is unnecessary: either the load sees the change, or the stream is read
// again afterward.
func (s *stream) queueRefreshLocked() {
	if s.markRefreshQueuedLocked() {
		s.hub.refreshes.push(s)
	}
}

// markRefreshQueuedLocked sets refreshQueued. If it returns true, the caller must push
// the stream to Hub.refreshes.
func (s *stream) markRefreshQueuedLocked() bool {
	if s.refreshQueued || s.current == nil || s.removed {
		return false
	}
	s.refreshQueued = true
	return true
}

// markForcedRefresh requests a refresh that runs even if the stream looks up to date. If
// markForcedRefresh returns true, the caller must push the stream to Hub.refreshes.
func (s *stream) markForcedRefresh() bool {
	s.checkParkedRead() // an outage ends its wait
	s.mu.Lock()
	defer s.mu.Unlock()
	s.refreshForced = true
	return s.markRefreshQueuedLocked()
}

// refreshDueLocked reports whether a queued refresh is still needed. A concurrent read
// may already have covered the held announcements.
func (s *stream) refreshDueLocked() bool {
	return s.refreshForced || !s.held.isEmpty() || (s.current != nil && s.current.ephemerals.maxPredecessorSeq > s.current.head.Sequence)
}

// readSnapshot is a stream's state at the start of a read. The read's result is compared
// with this snapshot instead of the current state. The current state may include frames
// committed after the query ran, and their absence from the result would look like data
// loss.
type readSnapshot struct {
	tail        *tail
	head        backlog.Position
	lastHeldID  uint64 // ID of the newest held announcement
	ephemeralID uint64 // ID of the tail's newest ephemeral item
	outages     uint64 // Hub.outages
	sealed      bool
}

func (s *stream) snapshotLocked() readSnapshot {
	snap := readSnapshot{tail: s.current, lastHeldID: s.held.lastID, outages: s.hub.outages.Load()}
	if t := s.current; t != nil {
		snap.head = t.head
		snap.ephemeralID = t.ephemerals.lastID
		snap.sealed = t.state == tailSealed
	}
	return snap
}

// applyLoadLocked updates the stream from a load. newEntries holds the loaded frames. Since snap
// was taken, the window may have moved, but the stream's current tail must be the same.
func (s *stream) applyLoadLocked(snap readSnapshot, loaded backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	t := s.current
	if t == nil {
		// Use the outage count from the start of the read, so that an outage during the read
		// is still reported.
		s.handledOutages = snap.outages
		s.createTailsLocked(loaded, newEntries, hooks)
		s.setStateLocked(loaded)
		s.applySealLocked(snap, loaded.State, hooks)
		return
	}
	removed := !loaded.State.Exists || loaded.State.StreamEpoch != t.streamEpoch && loaded.State.PreviousStreamEpoch == 0
	if removed && t.state == tailActive && s.state.NeverStored() && !s.isRemovedOpeningAnnouncedLocked(snap, loaded.State) {
		// Nothing was lost, so t waits for the stream to be created again.
		t.streamEpoch, t.base, t.head = 0, backlog.Position{}, backlog.Position{}
		s.transitionLocked(t, tailWaiting, hooks)
	}
	// Report outages before adding the loaded frames, because a lost ephemeral frame may have
	// been published before any of those frames.
	s.reportEvictedEphemeralsLocked(hooks)
	s.reportOutagesAfterReadLocked(snap, hooks)
	if t.state == tailWaiting {
		s.advanceWaitingTailLocked(t, loaded, newEntries, hooks)
	} else {
		s.advanceTailLocked(t, snap, loaded, newEntries, hooks)
	}
	s.setStateLocked(loaded)
	s.applySealLocked(snap, loaded.State, hooks)
}

// isRemovedOpeningAnnouncedLocked reports whether a stream that a read found removed is known to have
// stored a frame, a close or a seal, in the current tail's epoch or in one that came and went since.
func (s *stream) isRemovedOpeningAnnouncedLocked(snap readSnapshot, state backlog.StreamState) bool {
	return s.isSequenceAnnouncedLocked(s.current.streamEpoch, 1) || slices.ContainsFunc(s.held.list, func(a heldAnnouncement) bool {
		showsOpening := a.Kind != backlog.AnnounceEphemeral || a.Frame.Position.Sequence > 0
		return a.id <= snap.lastHeldID && showsOpening && a.StreamEpoch != state.StreamEpoch && !s.endedEpochs.has(a.StreamEpoch)
	})
}

// applySealLocked updates the current tail's seal from a read.
func (s *stream) applySealLocked(snap readSnapshot, state backlog.StreamState, hooks *wakeHooks) {
	switch t := s.current; {
	case t.state == tailWaiting:
	case state.Sealed:
		s.transitionLocked(t, tailSealed, hooks)
	case snap.sealed && t == snap.tail:
		// The hub knew of the seal before the read started, so the database has lost that commit.
		// Request another read, because the stream may have been sealed again in the meantime. A
		// seal that arrived during the read is kept, because the read may simply predate it.
		s.transitionLocked(t, tailActive, hooks)
		s.refreshForced = true
	}
}

// setStateLocked caches the loaded state. For a closed stream, that state describes the
// stream epoch that ended.
func (s *stream) setStateLocked(l backlog.Loaded) {
	state := l.State
	s.state = state
	s.notBefore = l.NotBefore
	s.stateReadAt = time.Now()
	if s.closedTail != nil {
		s.state.Closed, s.state.Head = true, s.closedTail.head
		s.closedTail.backlogBase = state.Base.Sequence
	}
}

// replayCutoffLocked returns the creation time before which frames are too old to replay, or
// zero if there is no age limit. It adds the time elapsed since the last read to the cutoff
// that the store reported, so the hub's clock need not agree with the store's.
func (s *stream) replayCutoffLocked() time.Time {
	if s.notBefore.IsZero() {
		return time.Time{}
	}
	return s.notBefore.Add(time.Since(s.stateReadAt))
}

// createTailsLocked creates the stream's tails from a load.
func (s *stream) createTailsLocked(l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	s.current = &tail{}
	if !l.State.Exists {
		return
	}
	if !l.State.NeverStored() {
		s.current.start = l.State.Base
	}
	s.activateTailLocked(s.current, l, newEntries, hooks)
}

// advanceWaitingTailLocked gives the waiting tail t the epoch that follows t.previousEpoch. Only
// the store can say which epoch that is, because announcements can be late or lost.
func (s *stream) advanceWaitingTailLocked(t *tail, l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	switch {
	case !l.State.Exists:
		// The stream never existed, or retention removed it.
		s.releaseClosedTailLocked()
		t.previousEpoch = 0
	case l.State.Closed && s.closedTail != nil && l.State.Head == s.closedTail.head:
		// The stream is still closed.
	case l.State.PreviousStreamEpoch == t.previousEpoch:
		s.releaseClosedTailLocked()
		s.activateTailLocked(t, l, newEntries, hooks)
		s.hub.counters.loadedFrames.Add(t.head.Sequence - l.Before.Sequence)
	case l.NextEpoch.StreamEpoch != 0:
		// The stream was opened, closed and reopened since the last read.
		t.streamEpoch, t.head = l.NextEpoch.StreamEpoch, l.NextEpoch.Floor
		t.base = t.head
		s.transitionLocked(t, tailActive, hooks)
		s.retireTailLocked(t, l, newEntries, hooks)
	default:
		s.replaceTailLocked(t, GapEpochChanged, l, newEntries, hooks)
		s.transitionLocked(t, tailDiverged, hooks)
	}
}

// activateTailLocked gives the waiting tail t the epoch and frames of a load.
func (s *stream) activateTailLocked(t *tail, l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	t.streamEpoch = l.State.StreamEpoch
	t.base, t.head = l.Before, l.Before
	t.backlogBase = l.State.Base.Sequence
	t.add(newEntries)
	s.enforceLimitsLocked(t, hooks)
	s.transitionLocked(t, tailActive, hooks)
	if l.State.Closed {
		s.closeLocked(t, hooks)
	}
}

// advanceTailLocked extends the active tail t, or ends t if the load shows that the stream
// epoch has changed or that the database lost commits.
func (s *stream) advanceTailLocked(t *tail, snap readSnapshot, l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	state := l.State
	if !state.Exists || state.StreamEpoch != t.streamEpoch {
		s.retireTailLocked(t, l, newEntries, hooks)
		return
	}
	if reason, ok := checkDivergence(snap.head, l); ok {
		s.replaceTailLocked(t, reason, l, newEntries, hooks)
		s.transitionLocked(t, tailDiverged, hooks)
		return
	}
	t.backlogBase = state.Base.Sequence
	oldHead := t.head
	t.merge(l.Before, newEntries)
	s.hub.counters.loadedFrames.Add(t.head.Sequence - oldHead.Sequence)
	s.enforceLimitsLocked(t, hooks)
	clamped := t.ephemerals.clampPredecessors(snap.ephemeralID, t.head.Sequence)
	if clamped || t.head != oldHead {
		t.headWaiters.wake(hooks)
	}
	if state.Closed && t.head == state.Head {
		s.closeLocked(t, hooks)
	}
}

// checkDivergence reports whether the store, as seen by load l, no longer matches a tail
// that ends at head. If so, it also returns the reason to report in the Gap.
func checkDivergence(head backlog.Position, l backlog.Loaded) (GapReason, bool) {
	if l.State.Head.Sequence < head.Sequence {
		return GapAhead, true
	}
	storedPosition := loadedPositionAt(l, head.Sequence)
	if storedPosition.Epoch == 0 && head.Sequence < l.State.Floor {
		// The frame at head and some later frames were trimmed, so there is nothing to
		// compare. A subscription that needs those frames gets a Gap when it tries to read
		// them from the store.
		return 0, false
	}
	return GapEpochChanged, storedPosition != head && !isStored(head, l)
}

// replaceTailLocked creates the successor of t from a load.
func (s *stream) replaceTailLocked(t *tail, reason GapReason, l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	s.releaseClosedTailLocked()
	s.formerTails = append(s.formerTails, t)
	s.createTailsLocked(l, newEntries, hooks)
	t.reason, t.next = reason, s.current
	if s.closedTail != nil {
		t.next = s.closedTail
	}
}

// retireTailLocked replaces a tail whose stream epoch is no longer the current one in load l.
// The tail then drains: its remaining frames are read from the store and delivered.
func (s *stream) retireTailLocked(t *tail, l backlog.Loaded, newEntries []*entry, hooks *wakeHooks) {
	hasReaders := s.hasReadersLocked(t)
	s.replaceTailLocked(t, GapEpochChanged, l, newEntries, hooks)
	switch {
	case !hasReaders:
		s.transitionLocked(t, tailDiverged, hooks)
	case t.state == tailSealed: // no frames remain
		s.freeIfUnusedLocked(t)
	default:
		s.transitionLocked(t, tailDraining, hooks)
	}
}

// rebuildTailLocked returns a tail that continues a replaced epoch from cursor, after a failover has
// lost the newest frames of its tail t. If the epoch cannot be read to its end, a Gap leads to next.
func (s *stream) rebuildTailLocked(t *tail, cursor backlog.Position, next *tail) *tail {
	from := pageStart(cursor)
	if r := t.rebuilt; r == nil || r.head.Sequence < from.Sequence || r.contradicts(from) {
		t.rebuilt = &tail{
			state: tailDraining, streamEpoch: t.streamEpoch, previousEpoch: t.previousEpoch,
			base: from, head: from, reason: GapEpochChanged, next: next,
		}
		s.formerTails = append(s.formerTails, t.rebuilt)
		s.queueDrainPageLocked(t.rebuilt)
	}
	return t.rebuilt
}

func (s *stream) queueDrainPageLocked(t *tail) {
	s.hub.pageQueue.push(&page{stream: s, tail: t, after: pageStart(t.head), forEndedEpoch: true})
}

// applyDrainPageLocked applies the result of a page read to a draining tail, and either reads the
// next page or ends the tail.
func (s *stream) applyDrainPageLocked(t *tail, entries []*entry, err error, hooks *wakeHooks) {
	switch hole, isHole := errors.AsType[*backlog.Hole](err); {
	case s.removed:
		s.transitionLocked(t, tailDiverged, hooks)
		return
	case isHole:
		// Skip the hole. Each reader gets a Gap when its own page read reaches the hole.
		t.merge(hole.Last, nil)
	case err != nil:
		s.endDrainLocked(t, tailDiverged, hooks)
		return
	case len(entries) == 0:
		s.endDrainLocked(t, tailClosed, hooks)
		return
	default:
		t.add(entries)
		s.hub.counters.loadedFrames.Add(uint64(len(entries)))
	}
	s.enforceLimitsLocked(t, hooks)
	t.headWaiters.wake(hooks)
	s.queueDrainPageLocked(t)
}

// endDrainLocked ends a draining tail, and logs the announced frames that it did not find.
func (s *stream) endDrainLocked(t *tail, state tailState, hooks *wakeHooks) {
	for i := range t.awaited {
		if a := &t.awaited[i]; a.Frame.Position.Sequence > t.head.Sequence {
			s.recordDropped(a)
		}
	}
	s.transitionLocked(t, state, hooks)
}

// enforceLimitsLocked trims t to the configured limits.
func (s *stream) enforceLimitsLocked(t *tail, hooks *wakeHooks) {
	s.countArrivalLocked(t, hooks)
	t.trim(s.hub.cfg.TailFrames, s.hub.cfg.TailBytes)
	t.wakeSlowSubscribersLocked(hooks)
	s.updateTailBytesLocked(t)
}
