package hub

import (
	"sort"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// entryOverhead estimates an entry's memory beyond its encoded bytes: the struct, its
// slot in the window and allocator rounding.
const entryOverhead = 128

// entry is an immutable encoded frame.
type entry struct {
	position backlog.Position
	created  time.Time
	// frame holds the encoded bytes. It is a one-element array so that frame[:] can be used
	// as Delivery.Frames without allocating.
	frame [1][]byte
}

func (e *entry) bytes() int { return len(e.frame[0]) }

// mustFollow panics unless e directly follows a sequence. Every durable frame passes this check as
// it is delivered, so that a bug elsewhere in the hub cannot skip or repeat a frame silently.
func (e *entry) mustFollow(sequence uint64) {
	if e.position.Sequence != sequence+1 {
		panic("hub: frames are not contiguous")
	}
}

// tail is the in-memory window of the newest frames of one stream epoch. A stream epoch
// lasts from the stream's creation or reopening until its close. Frames reach the tail
// through announcements (NOTIFY messages) or through reads from the store. stream.mu guards
// all fields.
type tail struct {
	state tailState
	// streamEpoch is 0 while the tail is waiting for the stream to be created or
	// reopened.
	streamEpoch uint64
	// previousEpoch is set if this tail was created to wait for a closed stream to reopen. It
	// is the stream's epoch before the close.
	previousEpoch uint64

	// base is the position before entries[0]; its epoch is 0 if not known. The
	// entries are contiguous and end at head.
	base       backlog.Position
	entries    []*entry
	head       backlog.Position
	ephemerals ephemeralQueue
	// bytes is the size of entries and ephemerals.
	bytes int
	// newFrames and newBytes count the frames appended since stream.countArrivalLocked last ran.
	newFrames, newBytes int
	// accountedBytes is how much of that size has been added to the total in Hub.tailBytes.
	accountedBytes int
	// exhaustedLoadBytes is the largest LoadRequest.MaxBytes that failed to extend the window
	// as far back as requested, or 0. A load with no more than that would fail too.
	exhaustedLoadBytes int
	// neededAfter is the lowest sequence that a cursor has had since stream.evictUnusedFrames last ran.
	neededAfter uint64

	// start is the position at which subscriptions enter this tail after their previous
	// tail has diverged.
	start backlog.Position
	// backlogBase is the sequence just before the oldest frame that a new subscription can
	// replay, as of the last read from the store.
	backlogBase uint64

	// awaited identifies the announced frames that a page has yet to read, so that those
	// without a row can be logged.
	awaited []backlog.Announcement
	// holes lists the latest missing rows that reads found, so that late announcements of those
	// rows can be logged.
	holes []backlog.Hole
	// reason and next are set once the tail has been replaced. If it diverges, reason is
	// reported in the Gap, and next is the tail that the subscriptions move to.
	reason GapReason
	next   *tail
	// rebuilt is the latest result of stream.rebuildTailLocked for this tail.
	rebuilt *tail

	// readers counts the subscriptions whose cursor is in this tail.
	readers int
	// headWaiters holds the subscriptions waiting at the head.
	headWaiters waitList
	// paused holds the subscriptions that are out of flow-control credit. It is allocated
	// on first use.
	paused *pausedSet
	// pages holds the batches of older frames that subscriptions are reading from the
	// store. The key is the sequence just before the page's first frame.
	pages map[uint64]*page
	// recentPages holds the pages that were read within pageLinger, oldest first, whether or
	// not they are in use.
	recentPages []*page
}

// add appends the entries that continue from the head and skips the rest.
func (t *tail) add(entries []*entry) {
	for _, e := range entries {
		if e.position.Sequence != t.head.Sequence+1 {
			continue
		}
		t.entries = append(t.entries, e)
		t.countAppended(e)
		t.head = e.position
	}
}

func (t *tail) countAppended(e *entry) {
	t.bytes += e.bytes() + entryOverhead
	t.newBytes += e.bytes() + entryOverhead
	t.newFrames++
}

// merge adds loaded entries, which start right after loadBase. If frames are missing
// between the head and these entries, the entries replace the window. Otherwise they extend
// the window at either end.
func (t *tail) merge(loadBase backlog.Position, newEntries []*entry) {
	switch {
	case loadBase.Sequence > t.head.Sequence:
		t.clearWindow()
		t.base, t.head = loadBase, loadBase
	case loadBase.Sequence < t.base.Sequence:
		t.prepend(loadBase, newEntries)
	case loadBase.Sequence == t.base.Sequence && t.base.Epoch == 0:
		t.base = loadBase
	}
	t.add(newEntries)
}

// prepend extends the window backward with newEntries, provided that no frames are
// missing between those entries and the window.
func (t *tail) prepend(loadBase backlog.Position, newEntries []*entry) {
	n := int(min(t.base.Sequence-loadBase.Sequence, uint64(len(newEntries))))
	if n == 0 {
		return
	}
	last := newEntries[n-1].position
	if last.Sequence != t.base.Sequence || (t.base.Epoch != 0 && last != t.base) {
		return
	}
	t.entries = append(newEntries[:n:n], t.entries...)
	for _, e := range newEntries[:n] {
		t.bytes += e.bytes() + entryOverhead
	}
	t.base = loadBase
}

// trim evicts the oldest frames, durable or ephemeral, until the tail is within the
// limits or has one frame left. An outage marker, which records a possible loss of
// ephemeral frames, is evicted only together with a later ephemeral frame.
func (t *tail) trim(maxFrames, maxBytes int) {
	frames, bytes := len(t.entries)+t.ephemerals.frameCount, t.bytes
	ephemeralItems := t.ephemerals.list
	// nextDurable and nextEphemeral index the next candidates for eviction. ephemeralsToDrop
	// is updated only when an ephemeral frame is evicted, so that outage markers after the
	// last evicted frame are kept.
	nextDurable, nextEphemeral, ephemeralsToDrop := 0, 0, 0
	for frames > 1 && (frames > maxFrames || bytes > maxBytes) {
		var oldest *entry
		if nextEphemeral == len(ephemeralItems) ||
			nextDurable < len(t.entries) && t.entries[nextDurable].position.Sequence <= ephemeralItems[nextEphemeral].predecessorSeq {
			oldest = t.entries[nextDurable]
			nextDurable++
		} else {
			oldest = ephemeralItems[nextEphemeral].entry
			nextEphemeral++
			if oldest == nil {
				continue
			}
			ephemeralsToDrop = nextEphemeral
		}
		bytes -= oldest.bytes() + entryOverhead
		frames--
	}
	t.drop(nextDurable)
	t.dropEphemerals(ephemeralsToDrop)
}

// drop evicts the n oldest entries.
func (t *tail) drop(n int) {
	if n == 0 {
		return
	}
	for i, e := range t.entries[:n] {
		t.bytes -= e.bytes() + entryOverhead
		t.base = e.position
		t.entries[i] = nil // the backing array would keep the entry alive
	}
	t.entries = t.entries[n:]
	if len(t.entries) == 0 {
		t.entries = nil
	}
}

// clearWindow evicts all entries. Lagging subscriptions then read from the store.
func (t *tail) clearWindow() {
	t.drop(len(t.entries))
	t.exhaustedLoadBytes = 0
}

// positionAt returns the position at a sequence; ok is false if it is outside the
// window or not known.
func (t *tail) positionAt(sequence uint64) (p backlog.Position, ok bool) {
	switch {
	case sequence < t.base.Sequence || sequence > t.head.Sequence:
		return backlog.Position{}, false
	case sequence == t.base.Sequence:
		return t.base, t.base.Epoch != 0
	default:
		return t.entries[sequence-t.base.Sequence-1].position, true
	}
}

// contradicts reports whether the window has another position at p's sequence.
func (t *tail) contradicts(p backlog.Position) bool {
	known, ok := t.positionAt(p.Sequence)
	return ok && known != p
}

// replayBase returns the sequence after which a new subscription may replay. Replay is
// limited to the newest backlogFrames frames, and excludes frames created before notBefore.
// The age limit can be checked only for frames in memory, so the result may be too low if
// the backlog also has older frames.
func (t *tail) replayBase(backlogFrames uint64, notBefore time.Time) uint64 {
	replayBase := max(t.backlogBase, saturatingSub(t.head.Sequence, backlogFrames))
	if notBefore.IsZero() {
		return replayBase
	}
	// The binary search assumes that creation times increase with the sequence. If the
	// server's clock was set back, the cutoff can be wrong by the size of that adjustment.
	expiredCount := sort.Search(len(t.entries), func(i int) bool { return !t.entries[i].created.Before(notBefore) })
	if expiredCount == 0 {
		return replayBase
	}
	return max(replayBase, t.base.Sequence+uint64(expiredCount))
}

// framesAfter returns one batch of the frames that follow the given sequence, which must
// be inside the window.
func (t *tail) framesAfter(after, maxSequence uint64, maxBytes int) ([][]byte, backlog.Position) {
	entries := t.entries[after-t.base.Sequence:]
	return collectFrames(entries, after, maxSequence, maxBytes)
}

// collectFrames returns one batch of frames and the position of its last frame. The
// batch stays within maxSequence and maxBytes, except that it always has at least one
// frame. The entries must continue from the sequence after.
func collectFrames(entries []*entry, after, maxSequence uint64, maxBytes int) ([][]byte, backlog.Position) {
	entries[0].mustFollow(after)
	n := 1
	bytes := entries[0].bytes()
	for n < len(entries) && entries[n].position.Sequence <= maxSequence && bytes+entries[n].bytes() <= maxBytes {
		entries[n].mustFollow(after + uint64(n))
		bytes += entries[n].bytes()
		n++
	}
	last := entries[n-1].position
	if n == 1 {
		return entries[0].frame[:], last
	}
	frames := make([][]byte, n)
	for i, e := range entries[:n] {
		frames[i] = e.frame[0]
	}
	return frames, last
}

// pageStart returns the position after which to read from the store for a subscription at
// cursor. A cursor at sequence 0 may belong to no epoch, and a page request takes 0-0 for the
// start of any epoch.
func pageStart(cursor backlog.Position) backlog.Position {
	if cursor.Sequence == 0 {
		return backlog.Position{}
	}
	return cursor
}

// visibleHead returns the head as subscribers see it; see [backlog.StreamState.NeverStored].
func (t *tail) visibleHead() backlog.Position {
	if t.head.Sequence == 0 && t.previousEpoch == 0 {
		return t.start
	}
	return t.head
}
