package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// sealState records whether a tail (a stream's in-memory window of frames) is sealed, which
// means that the stream accepts no more frames. At most one field is set.
//
// New subscriptions can still replay a sealed tail. The state is cleared if the stream is
// closed, or if a database failover loses the commit that sealed the stream.
type sealState struct {
	// last is the position at which subscriptions end.
	last backlog.Position
	// readAt is when a store read found the seal. It is set only while the hub waits for the
	// seal's announcement (its NOTIFY message).
	readAt time.Time
}

// isSealed reports whether subscriptions end at t's head.
func (t *tail) isSealed() bool { return t.seal.last == t.head && t.streamEpoch != 0 }

func (t *tail) sealAt(last backlog.Position, hooks *wakeHooks) {
	t.seal = sealState{last: last}
	t.headWaiters.wake(hooks)
}

// handleSealAnnouncementLocked handles the announcement of a seal. It seals the current
// tail if the tail has every frame and subscribers have been told of all earlier outages
// (periods in which announcements may have been lost). Otherwise it buffers the
// announcement until the stream has been read from the store again.
func (s *stream) handleSealAnnouncementLocked(a *backlog.Announcement, atArrival arrivalState, hooks *wakeHooks) {
	if t := s.current; a.Frame.Position == t.head && s.handledOutages >= atArrival.outages {
		t.sealAt(t.head, hooks)
		return
	}
	s.holdAndRefreshLocked(a, nil, atArrival)
}

// applySealLocked updates the current tail's seal from a store read. snap describes the tail
// when the read started, and state is the read's result.
//
// A read can find the seal while earlier ephemeral frames are still in transit. Sealing at
// once would end subscriptions before those frames arrive, so the seal is deferred until its
// announcement arrives or a timeout expires. It is not deferred if outageReported is true,
// because subscribers have then just been told that they may have missed ephemeral frames.
func (s *stream) applySealLocked(snap readSnapshot, state backlog.StreamState, outageReported bool, hooks *wakeHooks) {
	switch t := s.current; {
	case !state.Sealed:
		// The read found no seal. If the hub knew of a seal before the read started, the
		// database must have lost the commit that sealed the stream. Clear the seal and request
		// another read, because the stream may have been sealed again in the meantime. A seal
		// that arrived during the read is kept, because the read may simply predate it.
		if snap.sealKnown && t == snap.tail {
			t.seal = sealState{}
			s.refreshForced = true
		}
	case t.seal.last == state.Head:
		// The tail is already sealed at this position.
	case outageReported || !s.expectsEphemeralsLocked(t):
		t.sealAt(state.Head, hooks)
	case isOverdue(t.seal.readAt, snap.startedAt):
		s.reportOutageLocked(t, hooks)
		t.sealAt(state.Head, hooks)
	default:
		if t.seal.readAt.IsZero() {
			t.seal = sealState{readAt: time.Now()}
		}
		s.scheduleOverdueCheckLocked()
	}
}
