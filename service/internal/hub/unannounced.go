package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// A load (a store read) can return a durable frame before the frame's announcement (its
// NOTIFY) arrives. Ephemeral frames are not stored and arrive only as announcements, so
// delivering the durable frame at once could put it ahead of an earlier ephemeral frame.
// The code in this file keeps such durable frames out of the tail, the stream's in-memory
// window of recent frames, until they are announced or a grace period expires.

// announceGracePeriod is how long a stream with ephemeral frames waits for the
// announcement of a frame, close or seal that was already read from the store.
const announceGracePeriod = time.Second

// unannouncedRange records frames read from the store before their announcements
// arrived.
type unannouncedRange struct {
	upTo   uint64 // head sequence of the read
	readAt time.Time
}

// unannouncedRanges is in increasing order of both sequence and read time.
type unannouncedRanges []unannouncedRange

// overdueCheckInterval is the interval between checks for overdue announcements.
// Unannounced ranges that are read within one interval are merged, which limits the length
// of an unannouncedRanges list.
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
func (l *unannouncedRanges) prune(announcedSeq uint64) {
	for len(*l) > 0 && (*l)[0].upTo <= announcedSeq {
		*l = (*l)[1:]
	}
	if len(*l) == 0 {
		*l = nil
	}
}

// overdue reports whether the oldest range's grace period has expired.
func (l unannouncedRanges) overdue(now time.Time) bool {
	return len(l) > 0 && isOverdue(l[0].readAt, now)
}

// isOverdue reports whether the grace period that began at readAt has expired. It
// returns false if readAt is zero.
func isOverdue(readAt, now time.Time) bool {
	return !readAt.IsZero() && now.Sub(readAt) >= announceGracePeriod+overdueCheckInterval
}

// maxAnnouncedSequence returns the highest sequence that is in the tail or was named by an
// announcement of any kind.
func (t *tail) maxAnnouncedSequence() uint64 {
	return max(t.head.Sequence, t.maxHeldSequence, t.ephemerals.maxPredecessorSeq)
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

// withholdLocked removes unannounced durable frames from a load. It returns the load and
// entries to apply, and whether an outage (a possible loss of ephemeral frames) has been
// reported to subscribers.
//
// After the grace period, or on the first load of a listen session (one uninterrupted
// LISTEN connection), the announcements may never arrive. withholdLocked then reports an
// outage and returns the complete load.
func (s *stream) withholdLocked(snap readSnapshot, l backlog.Loaded, newEntries []*entry, sessionID uint64, outageReported bool, hooks *wakeHooks) (backlog.Loaded, []*entry, bool) {
	t := s.current
	upTo, truncate := s.truncationPointLocked(snap, l)
	switch {
	case !truncate:
		t.unannounced = nil
		return l, newEntries, outageReported
	case outageReported, t.state != tailWaiting && t.unannounced.overdue(snap.startedAt), s.lastReadSessionID != sessionID:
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
	if !l.State.Exists || !s.expectsEphemeralsLocked(t) || (t.state == tailWaiting && t.previousEpoch == l.State.StreamEpoch) {
		return upTo, false
	}
	// Truncating requires a full position: a sequence and its epoch. The first candidate is
	// the highest sequence announced so far, but the load may not include its epoch. The
	// second candidate is a fallback. It may be older, but its epoch was requested with the
	// load or is known from the tail.
	candidates := [2]uint64{s.held.maxAnnouncedSequence(l.State.StreamEpoch), 0}
	if t.streamEpoch == l.State.StreamEpoch {
		candidates = [2]uint64{t.maxAnnouncedSequence(), max(snap.announcedSeq, t.head.Sequence)}
		t.unannounced.prune(candidates[0])
	}
	if candidates[0] >= l.State.Head.Sequence {
		return upTo, false
	}
	if _, diverged := checkDivergence(snap.head, l); diverged && t.streamEpoch == l.State.StreamEpoch {
		return upTo, false
	}
	for _, sequence := range candidates {
		upTo = loadedPositionAt(l, sequence)
		if upTo.Epoch == 0 && t.streamEpoch == l.State.StreamEpoch && sequence == t.head.Sequence {
			upTo = t.head
		}
		if upTo.Epoch != 0 {
			return upTo, true
		}
	}
	// Neither candidate's epoch is known, because retention has deleted those frames.
	return upTo, false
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

// startGracePeriodLocked starts the grace period for the withheld part of a load.
func (s *stream) startGracePeriodLocked(l backlog.Loaded) {
	if !s.isBehindLocked(l) {
		return
	}
	t := s.current
	t.unannounced.add(l.State.Head.Sequence, time.Now())
	if l.State.Closed {
		s.awaitEndAnnouncementLocked(t)
	}
	s.scheduleOverdueCheckLocked()
}

// isBehindLocked reports whether the current tail ends before the load's head.
func (s *stream) isBehindLocked(l backlog.Loaded) bool {
	t := s.current
	return t.state != tailWaiting && t.streamEpoch == l.State.StreamEpoch && t.head.Sequence < l.State.Head.Sequence
}

// isWithheldLocked reports whether an announcement refers to the withheld part of a
// load.
func (s *stream) isWithheldLocked(a *heldAnnouncement, l backlog.Loaded) bool {
	sequence := a.Frame.Position.Sequence
	return a.ephemeralFrame == nil && a.StreamEpoch == l.State.StreamEpoch && s.isBehindLocked(l) &&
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
		waiting = len(t.unannounced) > 0 || !t.endReadAt.IsZero()
		overdue = t.unannounced.overdue(now) || isOverdue(t.endReadAt, now)
		for _, formerTail := range s.formerTails {
			waiting = waiting || !formerTail.endReadAt.IsZero()
			overdue = overdue || isOverdue(formerTail.endReadAt, now)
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
		switch waiting, expired := s.checkGracePeriods(now); {
		case expired:
			overdue = append(overdue, s)
		case waiting:
			remaining = append(remaining, s)
		}
	}
	return overdue, remaining
}

// deferredStart is a subscription whose start position was resolved by a load that included
// unannounced frames. The subscription starts once those frames are in the tail. The
// resolved position is valid only in the listen session in which the load ran, because a
// later session may be connected to a database server that lost those frames in a failover.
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
	waiting := s.deferred[:0]
	sessionID := s.hub.sessionID.Load()
	for _, start := range s.deferred {
		switch {
		case start.sessionID < sessionID, start.tail.streamEpoch != start.state.StreamEpoch:
			s.requeueLocked(start)
		case start.tail == s.current && start.tail.head.Sequence < start.state.Head.Sequence:
			waiting = append(waiting, start)
		case start.tail == s.current && !start.state.Closed:
			start.placeLocked(s.placementForLocked(start.result, start.state), hooks)
		default:
			s.requeueLocked(start)
		}
	}
	clear(s.deferred[len(waiting):])
	s.deferred = waiting
}

// requeueLocked makes a deferred subscription wait for a new load.
func (s *stream) requeueLocked(start deferredStart) {
	if !start.sub.closed {
		s.pending = append(s.pending, start.pendingStart)
		s.queueLoadLocked()
	}
}

// requeueDeferredStarts requeues all deferred starts after a disconnect. No announcements
// arrive while disconnected, so a deferred start could wait forever. A requeued start waits
// for a load instead, and loads have a timeout.
func (s *stream) requeueDeferredStarts() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, start := range s.deferred {
		s.requeueLocked(start)
	}
	s.deferred = nil
}
