package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// sealState records whether a tail (a stream's in-memory window of frames) is sealed. At
// most one field is set. Unlike a close, a seal leaves the tail in use: new subscriptions
// still read from the tail, and a close or a failover can remove the seal.
type sealState struct {
	// last is the position at which subscriptions end.
	last backlog.Position
	// readAt is when a store read found the seal. It is set only while the seal's announcement
	// has not arrived.
	readAt time.Time
}

// isSealed reports whether subscriptions end at t's head.
func (t *tail) isSealed() bool { return t.seal.last == t.head && t.streamEpoch != 0 }

func (t *tail) sealAt(last backlog.Position, hooks *wakeHooks) {
	t.seal = sealState{last: last}
	t.headWaiters.wake(hooks)
}

// announceSealedLocked handles the announcement of a seal. It seals the current tail if the
// tail has every frame and subscribers have been told of all earlier bus outages. Otherwise
// it buffers the announcement until the stream has been read from the store again.
func (s *stream) announceSealedLocked(a *backlog.Announcement, at arrival, hooks *wakeHooks) {
	if t := s.current; a.Frame.Position == t.head && s.outages >= at.outages {
		t.sealAt(t.head, hooks)
		return
	}
	s.holdAndRefreshLocked(a, nil, at)
}

// applySealLocked updates the current tail's seal from a store read. If earlier ephemeral
// frames may be in transit, the seal takes effect only when its announcement arrives or the
// wait for the announcement times out.
func (s *stream) applySealLocked(snap readSnapshot, state backlog.StreamState, outageReported bool, hooks *wakeHooks) {
	switch t := s.current; {
	case !state.Sealed:
		// Only a read that started after the seal was known shows that the database lost it.
		// Read once more, because the stream may have been sealed again during the read.
		if snap.sealKnown && t == snap.tail {
			t.seal, s.refreshWanted = sealState{}, true
		}
	case t.seal.last == state.Head:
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
