package hub

import (
	"fmt"
	"slices"
)

// tailState is the stage of a tail's life. The first three states belong to a stream's current
// tail, and the others to its former tails.
type tailState uint8

const (
	// tailWaiting means that the stream does not exist or is closed. The tail is empty and has
	// no stream epoch.
	tailWaiting tailState = iota
	// tailActive means that the frames of one stream epoch are being appended.
	tailActive
	// tailSealed means that subscriptions end at the head. New subscriptions can still replay
	// the tail. It stays sealed for its remaining readers if the stream expires.
	tailSealed
	// tailDraining means that the last frames of a replaced epoch are being read.
	tailDraining
	// tailClosed means that subscriptions get the remaining frames, Closed and io.EOF.
	tailClosed
	// tailDiverged means that the store has nothing that follows on from the head. Subscriptions
	// get the remaining frames and a Gap, and then move to the next tail.
	tailDiverged
)

// tailTransitions lists the states that can follow each state.
var tailTransitions = map[tailState][]tailState{
	tailWaiting: {
		tailActive,   // the store has the next epoch
		tailDiverged, // the next epoch is gone or unknown
	},
	tailActive: {
		tailWaiting, // the stream expired without having stored a frame
		tailSealed,
		tailClosed,   // the stream was closed
		tailDraining, // the stream was reopened or removed
		tailDiverged, // the database lost commits, or a replaced tail has no readers
	},
	tailSealed: {
		tailActive,   // the database lost the seal
		tailClosed,   // the stream was closed
		tailDiverged, // as for an active tail
	},
	tailDraining: {
		tailClosed,   // the epoch was read to its end
		tailDiverged, // the rest of the epoch is gone
	},
}

// transitionLocked is the only function that changes a tail's state. It starts the work of the
// new state, and wakes the tail's readers.
func (s *stream) transitionLocked(t *tail, to tailState, hooks *wakeHooks) {
	if t.state == to {
		return
	}
	if !slices.Contains(tailTransitions[t.state], to) {
		panic(fmt.Sprintf("hub: invalid tail transition from state %d to %d", t.state, to))
	}
	t.state = to
	t.headWaiters.wake(hooks)
	switch to {
	case tailDraining:
		s.queueDrainPageLocked(t)
	case tailClosed, tailDiverged:
		if to == tailDiverged && s.expectsEphemeralsLocked(t) {
			// The Gap may skip whole epochs, and the next tail did not wait for frames in transit.
			s.reportOutageLocked(t, hooks)
		}
		s.endedEpochs.add(t.streamEpoch)
		s.freeIfUnusedLocked(t)
	}
}

// hasEnded reports whether subscriptions leave the tail when they reach its head.
func (t *tail) hasEnded() bool {
	return t.state == tailSealed || t.state == tailClosed || t.state == tailDiverged
}
