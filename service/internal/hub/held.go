package hub

import (
	"cmp"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
)

// An announcement that cannot be applied yet is held (buffered) until the stream is next
// read from the store. These constants limit the announcements of durable frames held per
// stream. Holding these announcements is only an optimization. If they were discarded, the
// frames announced during one read would need another read, and a busy stream would be read
// continuously.
//
// Ephemeral frames cannot be read from the store, so larger limits apply to them:
// Config.TailFrames and Config.TailBytes.
const (
	maxHeldCount = 128
	maxHeldBytes = 256 << 10
)

// heldQueue holds announcements, in arrival order, that cannot yet be applied to a stream's
// tail (its in-memory window of recent frames). It is guarded by stream.mu.
type heldQueue struct {
	list []heldAnnouncement
	// Durable announcements and ephemeral frames have separate limits.
	durable, ephemeral heldSize
	// accountedBytes is the value of ephemeral.bytes that was last counted in the hub's
	// memory total, Hub.tailBytes.
	accountedBytes int
	// lastID is the ID of the newest announcement ever held.
	lastID uint64
	// lossUnreported is true if ephemeral frames were evicted and subscribers have not
	// yet been sent a Gap.
	lossUnreported bool
}

type heldAnnouncement struct {
	id uint64
	// outages is the hub's outage count when the announcement arrived. An outage is an
	// event, such as a reconnect, in which announcements may have been lost.
	outages uint64
	backlog.Announcement
	// ephemeralFrame is the encoded frame. It is nil for durable announcements.
	ephemeralFrame *entry
}

type heldSize struct{ count, bytes int }

// wouldOverflow reports whether one more item would exceed a limit. The first item fits
// regardless of its size.
func (h heldSize) wouldOverflow(bytes, maxCount, maxBytes int) bool {
	return h.count >= maxCount || (h.count > 0 && h.bytes+bytes > maxBytes)
}

// addDurable holds a durable announcement. On overflow it evicts the older durable
// announcements. That is safe because the new announcement still causes a store read, which
// also finds the frames of the evicted announcements. The oldest one is kept so that a loss
// is always logged, since retention deletes that frame first.
func (h *heldQueue) addDurable(a *backlog.Announcement, atArrival arrivalState) {
	announcement := *a
	if len(announcement.Frame.Payload) > maxHeldBytes/4 {
		// Keep only the position and read the payload from the store.
		announcement.Frame = backlog.Frame{Position: announcement.Frame.Position}
		announcement.Kind = backlog.AnnouncePointer
	}
	bytes := len(announcement.Frame.Payload)
	if h.durable.wouldOverflow(bytes, maxHeldCount, maxHeldBytes) {
		isDurable := func(a heldAnnouncement) bool { return a.ephemeralFrame == nil }
		oldest := h.list[slices.IndexFunc(h.list, isDurable)]
		h.list = slices.DeleteFunc(h.list, func(a heldAnnouncement) bool { return isDurable(a) && a.id != oldest.id })
		h.durable = heldSize{count: 1, bytes: len(oldest.Frame.Payload)}
	}
	h.append(&h.durable, bytes, heldAnnouncement{outages: atArrival.outages, Announcement: announcement})
}

// addEphemeral holds an ephemeral frame. On overflow it evicts all older ephemeral frames
// and returns how many it evicted.
func (h *heldQueue) addEphemeral(a *backlog.Announcement, frame *entry, atArrival arrivalState, maxFrames, maxBytes int) (evictedCount int) {
	announcement := *a
	announcement.Frame = backlog.Frame{Position: a.Frame.Position}
	bytes := frame.bytes() + entryOverhead
	if h.ephemeral.wouldOverflow(bytes, maxFrames, maxBytes) {
		evictedCount = h.evictEphemerals()
	}
	h.append(&h.ephemeral, bytes, heldAnnouncement{outages: atArrival.outages, Announcement: announcement, ephemeralFrame: frame})
	return evictedCount
}

// evictEphemerals evicts all ephemeral frames and returns their number.
func (h *heldQueue) evictEphemerals() (evictedCount int) {
	evictedCount = h.ephemeral.count
	if evictedCount > 0 {
		h.lossUnreported = true
		h.dropEphemerals()
	}
	return evictedCount
}

// dropEphemerals removes all ephemeral frames without reporting their loss.
func (h *heldQueue) dropEphemerals() {
	h.list = slices.DeleteFunc(h.list, func(a heldAnnouncement) bool { return a.ephemeralFrame != nil })
	h.ephemeral = heldSize{}
}

func (h *heldQueue) append(size *heldSize, bytes int, a heldAnnouncement) {
	h.lastID++
	size.count++
	size.bytes += bytes
	a.id = h.lastID
	h.list = append(h.list, a)
}

// takeAll empties the queue and returns its contents.
func (h *heldQueue) takeAll() []heldAnnouncement {
	list := h.list
	h.list, h.durable, h.ephemeral = nil, heldSize{}, heldSize{}
	return list
}

// isEmpty reports whether there are no held announcements and no evicted frames to report.
func (h *heldQueue) isEmpty() bool { return len(h.list) == 0 && !h.lossUnreported }

// recentEpochs is a ring buffer of the most recently ended stream epochs. The hub ignores
// announcements that arrive late for these epochs.
type recentEpochs struct {
	epochs [8]uint64
	next   int
}

func (e *recentEpochs) add(streamEpoch uint64) {
	e.epochs[e.next] = streamEpoch
	e.next = (e.next + 1) % len(e.epochs)
}

func (e *recentEpochs) has(streamEpoch uint64) bool { return slices.Contains(e.epochs[:], streamEpoch) }

// reportableOutageCount returns how many of the hub's outages may be reported to subscribers now,
// up to count. Outages that occurred after the oldest held ephemeral frame arrived are
// excluded, because that frame must be delivered first.
func (h *heldQueue) reportableOutageCount(count uint64) uint64 {
	for i := range h.list {
		if a := &h.list[i]; a.ephemeralFrame != nil {
			return min(a.outages, count)
		}
	}
	return count
}

// reconcileHeldAnnouncementsLocked processes the held announcements after a read. If a
// frame was announced before the read started (as recorded in snap) and the read did not
// find it, the frame does not exist and its announcement is dropped. Announcements that
// arrived during the read are handled as if they had just arrived. Each ephemeral frame
// goes to the tail of its stream epoch. Ephemeral frames and outages are passed on to
// subscribers in the order in which they occurred.
func (s *stream) reconcileHeldAnnouncementsLocked(snap readSnapshot, loaded backlog.Loaded, origin uint64, hooks *wakeHooks) {
	s.reportEvictedEphemeralsLocked(hooks)
	for _, hole := range loaded.Holes {
		s.recordHoleLocked(cmp.Or(s.closedTail, s.current), hole)
	}
	list := s.held.takeAll()
	s.updateHeldBytesLocked()
	for len(list) > 0 && list[0].id <= snap.lastHeldID {
		a := &list[0]
		list = list[1:]
		s.applyHeldLocked(a, arrivalState{origin, a.outages}, hooks)
		s.recordIfDroppedLocked(&a.Announcement)
	}
	s.reportNewOutagesLocked(snap.outages, hooks)
	for i := range list {
		s.handleAnnouncementLocked(&list[i].Announcement, list[i].ephemeralFrame, arrivalState{origin, list[i].outages}, hooks)
	}
}

// reportEvictedEphemeralsLocked reports an outage if held ephemeral frames were evicted.
func (s *stream) reportEvictedEphemeralsLocked(hooks *wakeHooks) {
	if s.held.lossUnreported {
		s.held.lossUnreported = false
		s.hasEphemerals = true
		s.reportOutageToAllLocked(hooks)
	}
}

// applyHeldLocked applies an announcement that was held before a read started. The read has
// supplied its durable frames, closes and seals, so only ephemeral frames remain.
func (s *stream) applyHeldLocked(a *heldAnnouncement, atArrival arrivalState, hooks *wakeHooks) {
	if s.applyToFormerTailLocked(&a.Announcement, a.ephemeralFrame, atArrival, hooks) {
		return
	}
	if a.ephemeralFrame != nil && s.current.state != tailWaiting && s.current.streamEpoch == a.StreamEpoch {
		s.handleEphemeralLocked(s.current, &a.Announcement, a.ephemeralFrame, atArrival, hooks)
	}
}

// recordIfDroppedLocked records an announcement as dropped if neither the tail nor the store
// has the announced frame. The last read must have been recent enough to see the frame's
// commit. Announcements for other stream epochs are ignored, because they may just be late.
func (s *stream) recordIfDroppedLocked(a *backlog.Announcement) {
	t, p := s.current, a.Frame.Position
	if s.closedTail != nil && s.closedTail.streamEpoch == a.StreamEpoch {
		t = s.closedTail
	}
	isCurrentEpoch := a.StreamEpoch == t.streamEpoch || (t.state == tailWaiting && !s.isPastEpochLocked(a.StreamEpoch))
	if !announcesRow(a) || !isCurrentEpoch {
		return
	}
	switch {
	case p.Sequence > t.head.Sequence: // the store does not have the row
	case p.Sequence <= min(t.base.Sequence, s.state.Floor): // retention deleted the row
	case slices.ContainsFunc(t.holes, func(h backlog.Hole) bool { return h.Contains(p.Sequence) }):
	case t.contradicts(p): // a failover lost the row, and another frame has its sequence
	case p.Sequence <= t.base.Sequence: // only a page read can tell
		t.await(a)
		return
	default:
		return
	}
	s.recordDropped(a)
}

// await remembers an announced frame until a page reads it. At the limit it forgets the oldest.
func (t *tail) await(a *backlog.Announcement) {
	t.awaited = append(t.awaited[max(0, len(t.awaited)+1-maxHeldCount):],
		backlog.Announcement{RowID: a.RowID, Frame: backlog.Frame{Position: a.Frame.Position}})
}

// forgetAwaited removes the awaited frames for which done returns true.
func (t *tail) forgetAwaited(done func(a backlog.Announcement) bool) {
	t.awaited = slices.DeleteFunc(t.awaited, done)
	if len(t.awaited) == 0 {
		t.awaited = nil
	}
}

// recordHoleLocked records the awaited frames in a hole as dropped, and remembers the hole.
func (s *stream) recordHoleLocked(t *tail, hole backlog.Hole) {
	if !slices.Contains(t.holes, hole) {
		t.holes = append(t.holes[max(0, len(t.holes)+1-maxHeldCount):], hole)
	}
	t.forgetAwaited(func(a backlog.Announcement) bool {
		missing := hole.Contains(a.Frame.Position.Sequence)
		if missing {
			s.recordDropped(&a)
		}
		return missing
	})
}

// announcesRow reports whether a announces a durable frame.
func announcesRow(a *backlog.Announcement) bool {
	return a.Kind == backlog.AnnounceFrame || a.Kind == backlog.AnnouncePointer
}

// recordDropped counts and logs an announced frame that has no row.
func (s *stream) recordDropped(a *backlog.Announcement) {
	position := a.Frame.Position.String()
	s.hub.counters.droppedAnnouncements.Add(1)
	s.hub.log.Warn("channel dropped "+cmp.Or(a.RowID, position), "channel", s.name.Channel, "scope", s.name.Scope, "position", position)
}

// isPastEpochLocked reports whether a stream epoch has ended or is ending.
func (s *stream) isPastEpochLocked(streamEpoch uint64) bool {
	return s.endedEpochs.has(streamEpoch) || slices.ContainsFunc(s.formerTails, func(t *tail) bool { return t.streamEpoch == streamEpoch })
}
