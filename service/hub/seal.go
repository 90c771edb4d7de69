package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// sealState records the seal of a tail's stream epoch. At most one field is set. Unlike
// a close, a seal does not end the tail: new subscriptions still start in it, and a close
// or a failover can remove the seal.
type sealState struct {
	// last is the position at which subscriptions end.
	last backlog.Position
	// readAt is when a read found the seal, while the tail waits for its announcement.
	readAt time.Time
}

// isSealed reports whether subscriptions end at t's head.
func (t *tail) isSealed() bool { return t.seal.last == t.head && t.streamEpoch != 0 }

func (t *tail) sealAt(last backlog.Position, hooks *wakeHooks) {
	t.seal = sealState{last: last}
	t.headWaiters.wake(hooks)
}

// announceSealedLocked seals the current tail if it has every frame and all outages have
// been reported. Otherwise it holds the announcement.
func (s *stream) announceSealedLocked(a *backlog.Announcement, at arrival, hooks *wakeHooks) {
	if t := s.current; a.Frame.Position == t.head && s.outages >= at.outages {
		t.sealAt(t.head, hooks)
		return
	}
	s.holdAndRefreshLocked(a, nil, at)
}

// applySealLocked updates the current tail's seal from a read. If earlier ephemeral frames
// may be in transit, the seal takes effect when its announcement arrives or is overdue.
func (s *stream) applySealLocked(snap readSnapshot, state backlog.StreamState, outageReported bool, hooks *wakeHooks) {
	switch t := s.current; {
	case !state.Sealed:
		// Only a read that started after the seal was known shows that the database lost it.
		// Refresh afterward, because the stream may have been sealed again during the read.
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
