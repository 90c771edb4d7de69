package hub

import (
	"slices"
	"sort"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// maxReusedQueueCapacity limits the memory that an empty ephemeralQueue retains. A slice
// with a larger capacity is freed instead of reused.
const maxReusedQueueCapacity = 64

// ephemeralQueue holds the ephemeral frames and outage markers of a tail (a stream's
// in-memory window of recent frames), in arrival order. An outage marker records a point at
// which announcements may have been lost, and is delivered as a Gap.
//
// An item is deliverable once the tail holds the item's predecessor, which is the last
// durable frame published before the item. The queue is guarded by stream.mu.
type ephemeralQueue struct {
	list []ephemeralItem
	// frameCount is the number of ephemeral frames in list, excluding outage markers.
	frameCount int
	// lastID is the ID of the newest item ever added.
	lastID uint64
	// The next three fields are used to detect whether a subscription missed an evicted item.
	evictedFrameID        uint64 // ID of the last evicted frame
	evictedPredecessorSeq uint64 // highest predecessorSeq of an evicted frame
	evictedOutageID       uint64 // ID of the last evicted outage
	// maxPredecessorSeq is the highest predecessor sequence that a queued frame is waiting
	// for. While it exceeds the tail's head, the missing frames must be read from the store.
	maxPredecessorSeq uint64
}

// ephemeralItem is an ephemeral frame or an outage marker.
type ephemeralItem struct {
	// id increases along the queue, but IDs are not always consecutive.
	id uint64
	// predecessorSeq is the sequence of the durable frame that precedes the item.
	predecessorSeq uint64
	// entry is nil for an outage marker.
	entry *entry
}

func (e *ephemeralQueue) add(frame *entry) {
	e.append(frame.position.Sequence, frame)
	e.frameCount++
}

// addOutage queues an outage marker. If the last item is also an outage marker, the new
// marker takes its place. A lagging subscription then gets one Gap for both outages, and the
// queue stays bounded.
func (e *ephemeralQueue) addOutage(predecessorSeq uint64) {
	if n := len(e.list); n > 0 && e.list[n-1].entry == nil {
		predecessorSeq = e.list[n-1].predecessorSeq
		e.list = e.list[:n-1]
	}
	e.append(predecessorSeq, nil)
}

func (e *ephemeralQueue) append(predecessorSeq uint64, frame *entry) {
	e.lastID++
	e.list = append(e.list, ephemeralItem{id: e.lastID, predecessorSeq: predecessorSeq, entry: frame})
}

// after returns the items with an ID greater than id.
func (e *ephemeralQueue) after(id uint64) []ephemeralItem {
	return e.list[sort.Search(len(e.list), func(i int) bool { return e.list[i].id > id }):]
}

// clampPredecessors caps predecessorSeq at the given sequence for items with IDs up to
// maxID, and reports whether any item changed. This unblocks ephemeral frames whose
// predecessor turned out not to be in the store.
func (e *ephemeralQueue) clampPredecessors(maxID, sequence uint64) (changed bool) {
	if e.maxPredecessorSeq <= sequence {
		return false
	}
	e.maxPredecessorSeq = 0
	for i := range e.list {
		item := &e.list[i]
		if item.id <= maxID && item.predecessorSeq > sequence {
			item.predecessorSeq = sequence
			changed = true
		}
		e.maxPredecessorSeq = max(e.maxPredecessorSeq, item.predecessorSeq)
	}
	return changed
}

// drop evicts the n oldest items and returns the bytes freed.
func (e *ephemeralQueue) drop(n int) (bytes int) {
	if n == 0 {
		return 0
	}
	for _, item := range e.list[:n] {
		if item.entry == nil {
			e.evictedOutageID = item.id
			continue
		}
		bytes += item.entry.bytes() + entryOverhead
		e.evictedFrameID = item.id
		e.evictedPredecessorSeq = max(e.evictedPredecessorSeq, item.predecessorSeq)
		e.frameCount--
	}
	clear(e.list[:n]) // the backing array would keep the frames alive
	switch {
	case n < len(e.list):
		e.list = e.list[n:]
	case cap(e.list) <= maxReusedQueueCapacity:
		e.list = e.list[:0]
	default:
		e.list = nil
	}
	return bytes
}

// addEphemeral queues an ephemeral frame. The caller sets allDelivered if every
// subscription has received all deliverable items. Those items are then no longer needed,
// so they are removed from the queue.
func (t *tail) addEphemeral(frame *entry, allDelivered bool) {
	if allDelivered {
		t.dropEphemerals(t.countDeliverableEphemerals())
	}
	t.ephemerals.add(frame)
	t.countAppended(frame)
}

// countDeliverableEphemerals returns the number of deliverable items at the front of the
// queue.
func (t *tail) countDeliverableEphemerals() int {
	list := t.ephemerals.list
	n := slices.IndexFunc(list, func(item ephemeralItem) bool { return item.predecessorSeq > t.head.Sequence })
	if n < 0 {
		return len(list)
	}
	return n
}

func (t *tail) dropEphemerals(n int) { t.bytes -= t.ephemerals.drop(n) }

// clearEphemerals evicts all ephemeral frames, which ends the subscriptions that still
// need them. An outage marker at the end of the queue is kept, because a subscription that
// has received all the frames stays open and must still be told about the outage.
func (t *tail) clearEphemerals() {
	n := len(t.ephemerals.list)
	for n > 0 && t.ephemerals.list[n-1].entry == nil {
		n--
	}
	t.dropEphemerals(n)
}

// handleEphemeralLocked queues an announced ephemeral frame in t. frame is nil if it
// has not been encoded yet.
func (s *stream) handleEphemeralLocked(t *tail, a *backlog.Announcement, frame *entry, atArrival arrivalState, hooks *wakeHooks) {
	s.hasEphemerals = true
	s.lastUsed = time.Now()
	if s.held.ephemeral.count > 0 {
		// The held frames precede this one, so they belong to epochs that a read has skipped, and a
		// Gap reports them. If a failover restored such an epoch, they would be delivered out of order.
		s.held.dropEphemerals()
		s.updateHeldBytesLocked()
	}
	// Earlier outages must be delivered before this frame.
	s.reportNewOutagesLocked(atArrival.outages, hooks)
	if t == s.current {
		s.refreshIfMissingLocked(t, a.Frame.Position.Sequence)
	}
	if !s.hasReadersLocked(t) {
		return
	}
	if frame == nil {
		frame = s.hub.newEntry(a.Frame)
	}
	t.addEphemeral(frame, len(t.headWaiters.list) == t.readers && len(s.formerTails) == 0)
	s.enforceLimitsLocked(t, hooks)
	s.hub.counters.ephemeralFrames.Add(1)
	t.headWaiters.wake(hooks)
}

// refreshIfMissingLocked schedules a read from the store if t does not yet have the durable
// frame with the given sequence, which an ephemeral frame is waiting for.
func (s *stream) refreshIfMissingLocked(t *tail, sequence uint64) {
	if sequence > t.head.Sequence {
		t.ephemerals.maxPredecessorSeq = max(t.ephemerals.maxPredecessorSeq, sequence)
		s.queueRefreshLocked()
	}
}

// hasReadersLocked reports whether an existing subscription may read t, either now or
// after finishing an earlier tail of the stream.
func (s *stream) hasReadersLocked(t *tail) bool { return t.readers > 0 || len(s.formerTails) > 0 }

// markHasEphemeralsLocked sets s.hasEphemerals if a store read found that the stream
// carries ephemeral frames. A hub that polls the store cannot receive such frames, so it
// sends each subscription one Gap instead.
func (s *stream) markHasEphemeralsLocked(hasEphemerals bool, hooks *wakeHooks) {
	if s.hasEphemerals || !hasEphemerals {
		return
	}
	s.hasEphemerals = true
	if s.current != nil && s.hasUndeliverableEphemeralsLocked() {
		s.reportOutageLocked(s.current, hooks)
	}
}

// hasUndeliverableEphemeralsLocked reports whether the stream carries ephemeral frames that
// cannot be delivered because the hub is in poll mode.
func (s *stream) hasUndeliverableEphemeralsLocked() bool {
	return s.hasEphemerals && s.hub.cfg.PollOnly
}

// reportNewOutagesLocked updates the stream's copy of the hub's outage count. If the count has
// increased and the stream has ephemeral frames, it reports the outage to the subscriptions.
func (s *stream) reportNewOutagesLocked(hubOutageCount uint64, hooks *wakeHooks) {
	if s.handledOutages >= hubOutageCount {
		return
	}
	s.handledOutages = hubOutageCount
	if s.hasEphemerals {
		s.reportOutageToAllLocked(hooks)
	}
}

// reportOutagesAfterReadLocked reports the outages that precede all held frames. A read that found
// no ephemeral frames proves that there were none only for the outages before it began.
func (s *stream) reportOutagesAfterReadLocked(snap readSnapshot, hooks *wakeHooks) {
	count := snap.outages
	if s.hasEphemerals {
		count = s.hub.outages.Load()
	}
	s.reportNewOutagesLocked(s.held.reportableOutageCount(count), hooks)
}

// reportOutageToAllLocked queues an outage marker in every tail that can still receive
// ephemeral frames.
func (s *stream) reportOutageToAllLocked(hooks *wakeHooks) {
	s.reportOutageLocked(s.current, hooks)
	for _, t := range s.formerTails {
		if t.state == tailDraining || t.state == tailClosed {
			s.reportOutageLocked(t, hooks)
		}
	}
}

// reportOutageLocked queues an outage marker, to be delivered after t's newest durable
// frame.
func (s *stream) reportOutageLocked(t *tail, hooks *wakeHooks) {
	if s.hasReadersLocked(t) {
		t.ephemerals.addOutage(t.head.Sequence)
		t.headWaiters.wake(hooks)
	}
}
