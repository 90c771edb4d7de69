package hub

import (
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
)

// waitList holds subscriptions waiting for the same event. It is guarded by stream.mu.
type waitList struct {
	list []*Subscription
}

// add inserts s, which must not be in any waitList.
func (w *waitList) add(s *Subscription) {
	s.waitList, s.waitIndex = w, int32(len(w.list))
	w.list = append(w.list, s)
}

// remove deletes s, which must be in w.
func (w *waitList) remove(s *Subscription) {
	last := len(w.list) - 1
	lastSub := w.list[last]
	w.list[s.waitIndex], lastSub.waitIndex = lastSub, s.waitIndex
	w.list[last] = nil
	w.list = w.list[:last]
	s.waitList = nil
}

// wake empties the list and adds each subscription's wake callback to hooks or, on a large
// stream, to the next round.
func (w *waitList) wake(hooks *wakeHooks) {
	for i, s := range w.list {
		s.waitList = nil
		if a := s.stream.largeAudienceLocked(); a != nil {
			a.addLocked(s, hooks)
		} else {
			hooks.add(s)
		}
		w.list[i] = nil
	}
	w.list = w.list[:0]
}

// wakeHooks collects the subscriptions' SetWake callbacks under stream.mu so that they
// can be called after unlocking.
type wakeHooks struct {
	list []func()
}

func (h *wakeHooks) add(s *Subscription) {
	if s.wakeHook != nil {
		h.list = append(h.list, s.wakeHook)
	}
}

// call runs and clears the collected hooks.
func (h *wakeHooks) call() {
	for i, f := range h.list {
		f()
		h.list[i] = nil
	}
	h.list = h.list[:0]
}

// pausedSet holds subscriptions that have frames available but whose clients are out of
// flow-control credit. These subscriptions read only notices (see TryNotice). They are
// woken only by a status change or by the eviction of an ephemeral frame that they have not
// delivered yet. The set is guarded by stream.mu.
type pausedSet struct {
	waitList
	// Every subscription in the set has delivered or skipped all ephemeral frames with IDs up
	// to minEphemeralID. wakeSlowSubscribersLocked skips its scan of the set if only those
	// frames have been evicted.
	minEphemeralID uint64
}

// pauseLocked adds s to the paused set of its tail (the stream's in-memory window of recent
// frames).
func (s *Subscription) pauseLocked() (Delivery, stepResult) {
	t := s.tail
	if t.paused == nil {
		t.paused = &pausedSet{}
	}
	if len(t.paused.list) == 0 || s.ephemeralID < t.paused.minEphemeralID {
		t.paused.minEphemeralID = s.ephemeralID
	}
	s.joinWaitListLocked(&t.paused.waitList)
	return Delivery{}, stepBlocked
}

func (t *tail) wakePausedLocked(hooks *wakeHooks) {
	if t.paused != nil {
		t.paused.wake(hooks)
	}
}

// wakeSlowSubscribersLocked wakes the paused subscriptions that missed an evicted ephemeral
// frame, so that they end with ErrSlowSubscriber.
func (t *tail) wakeSlowSubscribersLocked(hooks *wakeHooks) {
	paused := t.paused
	if paused == nil || len(paused.list) == 0 || paused.minEphemeralID >= t.ephemerals.evictedFrameID {
		return
	}
	minID := t.ephemerals.lastID
	for _, s := range slices.Clone(paused.list) {
		if s.missedEphemeralLocked() {
			paused.remove(s)
			hooks.add(s)
			continue
		}
		minID = min(minID, s.ephemeralID)
	}
	paused.minEphemeralID = minID
}

// lagScanChunkSize is the number of subscriptions that MaxLag scans per lock acquisition.
// Deliveries need the same lock, and a chunk of this size delays them by only tens of
// microseconds.
const lagScanChunkSize = 512

// subscriberSet holds a stream's started, open subscriptions in no particular order. It
// is guarded by stream.mu and is not used on the delivery path.
type subscriberSet struct {
	list []*Subscription
}

// add inserts s, which must not be in the set.
func (set *subscriberSet) add(s *Subscription) {
	set.list = append(set.list, s)
	s.subscriberIndex = int32(len(set.list)) // 1-based, because 0 means "not in the set"
}

// remove deletes s if it is in the set.
func (set *subscriberSet) remove(s *Subscription) {
	if s.subscriberIndex == 0 {
		return
	}
	last := len(set.list) - 1
	lastSub := set.list[last]
	set.list[s.subscriberIndex-1], lastSub.subscriberIndex = lastSub, s.subscriberIndex
	set.list[last] = nil
	set.list = set.list[:last]
	s.subscriberIndex = 0
}

// AwaitedStreams returns the resident streams that do not exist in the store, in no particular
// order. Some may have lost their last subscription.
func (h *Hub) AwaitedStreams() []backlog.StreamName {
	var names []backlog.StreamName
	for _, s := range h.residentStreams() {
		s.mu.Lock()
		if s.current != nil && s.current.state == tailWaiting && s.closedTail == nil && !s.hasEphemerals {
			names = append(names, s.name)
		}
		s.mu.Unlock()
	}
	return names
}

// SubscribedScopes implements pgbacklog.SubscribedScopes.
func (h *Hub) SubscribedScopes(channel string) (scopes []string) {
	for _, s := range h.residentStreams() {
		if s.name.Channel != channel {
			continue
		}
		s.mu.Lock()
		if len(s.subscribers.list) > 0 {
			scopes = append(scopes, s.name.Scope)
		}
		s.mu.Unlock()
	}
	return scopes
}

// MaxLag returns the number of stored frames not yet delivered to the stream's slowest
// subscription, or 0 if the stream has no subscriptions. state must be freshly read from
// the store. MaxLag ignores subscriptions that have not started, and it does not count
// frames that a Gap skips.
//
// MaxLag takes constant time if all subscriptions are caught up. Otherwise it scans them
// in chunks, so that deliveries continue meanwhile.
func (h *Hub) MaxLag(state *backlog.StreamState) uint64 {
	s := h.lookupStream(state.Stream)
	if s == nil {
		return 0
	}
	maxLag := uint64(0)
	// Scan backward. A concurrent removal moves the last element to a lower index, so a
	// subscription may be visited twice but is never skipped.
	for end := -1; end != 0; {
		maxLag, end = s.scanLag(state, maxLag, end)
	}
	return maxLag
}

// scanLag scans one chunk of subscribers.list[:end]. An end index of -1 starts a new
// scan. It returns the updated maximum and the end index for the next call, which is 0
// when the scan is complete.
func (s *stream) scanLag(state *backlog.StreamState, maxLag uint64, end int) (uint64, int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := len(s.subscribers.list)
	if end < 0 {
		if t := s.current; t != nil && len(t.headWaiters.list) == n && t.lag(state) == 0 {
			return 0, 0
		}
		end = n
	}
	end = min(end, n)
	from := max(0, end-lagScanChunkSize)
	for _, sub := range s.subscribers.list[from:end] {
		maxLag = max(maxLag, sub.lagLocked(state))
	}
	return maxLag, from
}

// lagLocked returns the number of durable frames not yet delivered.
func (s *Subscription) lagLocked(state *backlog.StreamState) uint64 {
	t, cursor := s.tail, s.cursor
	if t == nil {
		return 0
	}
	if s.pendingGap != nil {
		t, cursor = s.pendingGap.tail, s.pendingGap.after
	}
	lag := saturatingSub(t.head.Sequence, cursor.Sequence)
	// A tail that diverged from the store, for example in a failover, is followed by a
	// new tail. The subscription has yet to deliver that tail's frames too.
	for ; t.state == tailDiverged; t = t.next {
		lag += saturatingSub(t.next.head.Sequence, t.next.start.Sequence)
	}
	return lag + t.lag(state)
}

// lag returns the number of stored frames beyond the tail's head. If the tail is waiting
// for the stream to be created or reopened, the lag is the number of
// frames published since the creation or reopening.
func (t *tail) lag(state *backlog.StreamState) uint64 {
	switch {
	case t.hasEnded() || !state.Exists:
		return 0
	case t.streamEpoch == state.StreamEpoch:
		return saturatingSub(state.Head.Sequence, t.head.Sequence)
	case t.state == tailWaiting && !state.Closed && t.previousEpoch != state.StreamEpoch:
		return state.Head.Sequence
	}
	return 0
}
