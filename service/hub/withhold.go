package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// announceGracePeriod is how long a stream with ephemeral frames waits for the
// announcement of a frame, close or seal that it has already read.
const announceGracePeriod = time.Second

// unannouncedRange records frames read from the store before their announcements
// arrived.
type unannouncedRange struct {
	upTo   uint64 // head sequence of the read
	readAt time.Time
}

// unannouncedRanges is in increasing order of both sequence and read time.
type unannouncedRanges []unannouncedRange

// overdueCheckInterval is the interval between checks for overdue announcements. Ranges closer
// together than this are merged, which bounds their number.
const overdueCheckInterval = announceGracePeriod / 8

func (l *unannouncedRanges) add(upTo uint64, now time.Time) {
	last := len(*l) - 1
	switch {
	case last >= 0 && (*l)[last].upTo >= upTo:
	case last >= 0 && now.Sub((*l)[last].readAt) < overdueCheckInterval:
		(*l)[last].upTo = upTo
	default:
		*l = append(*l, unannouncedRange{upTo, now})
	}
}

// prune removes the ranges that have been announced.
func (l *unannouncedRanges) prune(announced uint64) {
	for len(*l) > 0 && (*l)[0].upTo <= announced {
		*l = (*l)[1:]
	}
	if len(*l) == 0 {
		*l = nil
	}
}

// overdue reports whether the oldest range's grace period has expired.
func (l unannouncedRanges) overdue(at time.Time) bool {
	return len(l) > 0 && isOverdue(l[0].readAt, at)
}

// isOverdue reports whether the grace period that began at readAt has expired. It
// returns false if readAt is zero.
func isOverdue(readAt, at time.Time) bool {
	return !readAt.IsZero() && at.Sub(readAt) >= announceGracePeriod+overdueCheckInterval
}

// maxAnnouncedSequence returns the highest sequence that is in the tail or was named by an
// announcement of any kind.
func (t *tail) maxAnnouncedSequence() uint64 {
	return max(t.head.Sequence, t.maxHeldSequence, t.ephemerals.maxPredecessorSeq)
}

// recordAnnouncement advances busSequence. Ephemeral frames do not count, because they
// only repeat the sequence of their predecessor.
func (t *tail) recordAnnouncement(a *backlog.Announcement) {
	if t.streamEpoch != 0 && t.streamEpoch == a.StreamEpoch && a.Kind != backlog.AnnounceEphemeral {
		t.busSequence = max(t.busSequence, a.Frame.Position.Sequence)
	}
}

// maxAnnouncedSequence returns the highest sequence among the queued announcements of a
// stream epoch that has no tail yet.
func (h *heldQueue) maxAnnouncedSequence(streamEpoch uint64) (upTo uint64) {
	for i := range h.list {
		if a := &h.list[i]; a.StreamEpoch == streamEpoch {
			upTo = max(upTo, a.Frame.Position.Sequence)
		}
	}
	return upTo
}

// withholdLocked removes the durable frames that have not been announced yet from a load
// (a store read), so that they are not delivered before earlier ephemeral frames still in
// transit. It returns the load and entries to apply, and whether an outage (a possible
// loss of ephemeral frames) has been reported to subscribers.
//
// After the grace period, or on the first load of a listen session, the announcements
// may never arrive. withholdLocked then reports an outage and returns the complete load.
func (s *stream) withholdLocked(snap readSnapshot, l backlog.Loaded, newEntries []*entry, sessionID uint64, outageReported bool, hooks *wakeHooks) (backlog.Loaded, []*entry, bool) {
	t := s.current
	upTo, truncate := s.truncationPointLocked(snap, l)
	switch {
	case !truncate:
		t.unannounced = nil
		return l, newEntries, outageReported
	case outageReported, t.streamEpoch != 0 && t.unannounced.overdue(snap.startedAt), s.verifiedSession != sessionID:
		if !outageReported {
			s.reportOutageLocked(t, hooks)
		}
		t.unannounced = nil
		return l, newEntries, true
	}
	for len(newEntries) > 0 && newEntries[len(newEntries)-1].position.Sequence > upTo.Sequence {
		newEntries = newEntries[:len(newEntries)-1]
	}
	return truncateLoad(l, upTo), newEntries, outageReported
}

// truncationPointLocked reports whether a load must be truncated, and at which position.
func (s *stream) truncationPointLocked(snap readSnapshot, l backlog.Loaded) (upTo backlog.Position, truncate bool) {
	t := s.current
	if !l.State.Exists || !s.expectsEphemeralsLocked(t) || (t.streamEpoch == 0 && t.previousEpoch == l.State.StreamEpoch) {
		return upTo, false
	}
	// sequences[0] is the preferred truncation point, but the load may not include its
	// position. sequences[1] is a fallback that the load was asked to verify.
	sequences := [2]uint64{s.held.maxAnnouncedSequence(l.State.StreamEpoch), 0}
	if t.streamEpoch == l.State.StreamEpoch {
		sequences = [2]uint64{t.maxAnnouncedSequence(), max(snap.announced, t.head.Sequence)}
		t.unannounced.prune(sequences[0])
	}
	if sequences[0] >= l.State.Head.Sequence {
		return upTo, false
	}
	if _, diverged := checkDivergence(snap.head, l); diverged && t.streamEpoch == l.State.StreamEpoch {
		return upTo, false
	}
	for _, sequence := range sequences {
		upTo = positionIn(l, sequence)
		if upTo.Epoch == 0 && t.streamEpoch == l.State.StreamEpoch && sequence == t.head.Sequence {
			upTo = t.head
		}
		if upTo.Epoch != 0 {
			return upTo, true
		}
	}
	return upTo, false // the row was trimmed, and possibly its successors too
}

// truncateLoad returns the load as it would have been when head was the newest position.
func truncateLoad(l backlog.Loaded, head backlog.Position) backlog.Loaded {
	l.State.Head, l.State.Closed, l.State.Sealed = head, false, false
	if l.State.Base.Sequence > head.Sequence {
		l.State.Base = head
	}
	if l.Before.Sequence >= head.Sequence {
		l.Before, l.Frames = head, nil
	} else {
		l.Frames = l.Frames[:head.Sequence-l.Before.Sequence]
	}
	return l
}

// awaitWithheldLocked starts the grace period for the withheld part of a load.
func (s *stream) awaitWithheldLocked(l backlog.Loaded) {
	if !s.isBehindLocked(l) {
		return
	}
	t, now := s.current, time.Now()
	t.unannounced.add(l.State.Head.Sequence, now)
	if l.State.Closed && t.closeReadAt.IsZero() {
		t.closePosition, t.closeReadAt = l.State.Head, now
	}
	s.scheduleOverdueCheckLocked()
}

// isBehindLocked reports whether the current tail ends before the load's head.
func (s *stream) isBehindLocked(l backlog.Loaded) bool {
	t := s.current
	return t.streamEpoch != 0 && t.streamEpoch == l.State.StreamEpoch && t.head.Sequence < l.State.Head.Sequence
}

// isWithheldLocked reports whether an announcement refers to the withheld part of a
// load.
func (s *stream) isWithheldLocked(a *heldAnnouncement, l backlog.Loaded) bool {
	sequence := a.Frame.Position.Sequence
	return a.frame == nil && a.StreamEpoch == l.State.StreamEpoch && s.isBehindLocked(l) &&
		sequence > s.current.head.Sequence && sequence <= l.State.Head.Sequence
}

// scheduleOverdueCheckLocked asks the scheduler to check the stream for overdue announcements.
func (s *stream) scheduleOverdueCheckLocked() {
	if !s.awaitingAnnouncements {
		s.awaitingAnnouncements = true
		s.hub.awaitingAnnouncements.push(s)
	}
}

// checkGracePeriods reports whether the stream is waiting for announcements, and whether
// a grace period has expired.
func (s *stream) checkGracePeriods(now time.Time) (waiting, overdue bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t := s.current; t != nil && !s.removed {
		t.unannounced.prune(t.maxAnnouncedSequence())
		waiting = len(t.unannounced) > 0 || !t.closeReadAt.IsZero() || !t.seal.readAt.IsZero()
		overdue = t.unannounced.overdue(now) || isOverdue(t.closeReadAt, now) || isOverdue(t.seal.readAt, now)
		for _, f := range s.formerTails {
			waiting = waiting || !f.closingSince.IsZero()
			overdue = overdue || isOverdue(f.closingSince, now)
		}
	}
	s.awaitingAnnouncements = waiting && !overdue
	return waiting, overdue
}

// splitOverdue splits streams into those that need a refresh and those still within
// their grace period. It omits streams that are no longer waiting.
func splitOverdue(streams []*stream) (overdue, remaining []*stream) {
	now := time.Now()
	for _, s := range streams {
		switch waiting, late := s.checkGracePeriods(now); {
		case late:
			overdue = append(overdue, s)
		case waiting:
			remaining = append(remaining, s)
		}
	}
	return overdue, remaining
}

// deferredStart is a subscription whose start position was resolved by a load that
// included unannounced frames. The subscription starts once those frames are in the tail.
// The result is valid only in the load's listen session, because another server may have
// lost those commits.
type deferredStart struct {
	*pendingStart
	result    StartResult
	state     backlog.StreamState
	tail      *tail
	sessionID uint64
}

// completeDeferredStartsLocked completes the deferred starts whose frames are now in the
// tail and requeues those that are no longer valid.
func (s *stream) completeDeferredStartsLocked(hooks *wakeHooks) {
	if len(s.deferred) == 0 {
		return
	}
	waiting, sessionID := s.deferred[:0], s.hub.sessionID.Load()
	for _, p := range s.deferred {
		switch {
		case p.sessionID < sessionID:
			s.requeueLocked(p)
		case p.tail == s.current && p.tail.head.Sequence < p.state.Head.Sequence:
			waiting = append(waiting, p)
		case p.tail == s.current && !p.state.Closed:
			p.placeLocked(s.placementForLocked(p.result, p.state), hooks)
		default:
			s.requeueLocked(p)
		}
	}
	clear(s.deferred[len(waiting):])
	s.deferred = waiting
}

// requeueLocked makes a deferred subscription wait for a new load.
func (s *stream) requeueLocked(p deferredStart) {
	if !p.sub.closed {
		s.pending = append(s.pending, p.pendingStart)
		s.queueLoadLocked()
	}
}

// requeueDeferredStarts requeues all deferred starts after a disconnect. If the bus stays
// disconnected, a deferred start would wait forever, whereas a load times out.
func (s *stream) requeueDeferredStarts() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, p := range s.deferred {
		s.requeueLocked(p)
	}
	s.deferred = nil
}
