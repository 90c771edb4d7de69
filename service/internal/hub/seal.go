package hub

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// handleSealAnnouncementLocked handles the announcement of a seal. It seals the current
// tail if the tail has every frame and subscribers have been told of all earlier outages
// (periods in which announcements may have been lost). Otherwise it buffers the
// announcement until the stream has been read from the store again.
func (s *stream) handleSealAnnouncementLocked(a *backlog.Announcement, atArrival arrivalState, hooks *wakeHooks) {
	if t := s.current; a.Frame.Position == t.head && s.handledOutages >= atArrival.outages {
		s.transitionLocked(t, tailSealed, hooks)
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
	case t.state == tailWaiting, state.Closed:
	case !state.Sealed:
		// If the hub knew of a seal or close before the read started, the database must have
		// lost that commit. Request another read, because the stream may have been sealed again
		// in the meantime. A seal that arrived during the read is kept, because the read may
		// simply predate it.
		if snap.endKnown && t == snap.tail {
			t.endReadAt = time.Time{}
			s.transitionLocked(t, tailActive, hooks)
			s.refreshForced = true
		}
	case t.state == tailSealed:
	case t.head != state.Head: // the last frames are withheld
		s.awaitEndAnnouncementLocked(t)
	case outageReported || !s.expectsEphemeralsLocked(t):
		s.transitionLocked(t, tailSealed, hooks)
	case isOverdue(t.endReadAt, snap.startedAt):
		s.reportOutageLocked(t, hooks)
		s.transitionLocked(t, tailSealed, hooks)
	default:
		s.awaitEndAnnouncementLocked(t)
	}
}
