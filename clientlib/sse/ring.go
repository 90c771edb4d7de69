package sse

import (
	"slices"
	"sort"

	"github.com/fanfare-io/fanfare/clientlib"
)

type entryKind uint8

const (
	kindDurable entryKind = iota
	kindEphemeral
	// kindGap reports missed durable frames and moves the client to a new position.
	kindGap
	// kindEphemeralGap reports that ephemeral frames may have been missed. The client's
	// position does not change.
	kindEphemeralGap
	// kindClosed and kindSealed end a stream. They are never stored in the ring. A client
	// that reads from the ring gets them from relay.closedEvent instead.
	kindClosed
	kindSealed
)

// replayable reports whether ring entries of this kind can also appear in a page of older
// frames fetched from a server. A replayable entry is sent to a client only if the entry
// comes after the client's position. Any other entry is sent to every client that was
// subscribed when the entry arrived.
func (k entryKind) replayable() bool { return k == kindDurable || k == kindGap }

// entry is an event encoded once for all clients. It is immutable once shared, except
// that formats may be added under the relay's mutex.
type entry struct {
	kind entryKind
	// aliasEpoch is set for a gap that starts at the ring's base position, if that has an alias. A
	// client at the alias knows its epoch, so a server may still resume it without a gap.
	aliasEpoch uint64
	// position is the stream's position after the event.
	position clientlib.Position
	// frame is nil for control events and in completed pages.
	frame *clientlib.Frame
	// encoded holds the event's bytes in each requested format.
	encoded [numFormats][]byte
	size    int
}

// entryOverhead approximates an entry's fixed memory cost.
const entryOverhead = 256

// headerOverhead approximates the memory that a header needs besides its text.
const headerOverhead = 64

// newEntry encodes a frame in the given formats.
func newEntry(stream clientlib.Stream, f *clientlib.Frame, position clientlib.Position, formats [numFormats]bool) *entry {
	e := &entry{kind: kindDurable, position: position, frame: f, size: entryOverhead + len(f.Payload) + len(f.ContentType) + len(f.EventType)}
	for name, value := range f.Headers {
		e.size += headerOverhead + len(name) + len(value)
	}
	if f.Ephemeral {
		e.kind = kindEphemeral
	}
	e.encodeAll(stream, formats)
	return e
}

// newControlEntry returns an entry for a control event, which is the same in all formats.
func newControlEntry(k entryKind, position clientlib.Position, encoded []byte) *entry {
	return &entry{kind: k, position: position, encoded: [numFormats][]byte{encoded, encoded}, size: entryOverhead + len(encoded)}
}

func newClosedEntry(stream clientlib.Stream, closed *clientlib.Closed) *entry {
	kind := kindClosed
	if closed.Sealed {
		kind = kindSealed
	}
	return newControlEntry(kind, closed.Last, encodeClosed(stream, closed))
}

// encode encodes the entry in the given format, unless it already has that format. It
// returns the number of bytes by which the entry grew.
func (e *entry) encode(stream clientlib.Stream, encoding format) int {
	if e.frame == nil || e.encoded[encoding] != nil {
		return 0
	}
	e.encoded[encoding] = encodeFrame(stream, e.frame, encoding)
	e.size += len(e.encoded[encoding])
	return len(e.encoded[encoding])
}

// encodeAll encodes the entry in those of the given formats that it lacks.
func (e *entry) encodeAll(stream clientlib.Stream, formats [numFormats]bool) {
	for encoding, enabled := range formats {
		if enabled {
			e.encode(stream, format(encoding))
		}
	}
}

func (e *entry) isEphemeral() bool { return e.kind == kindEphemeral || e.kind == kindEphemeralGap }

// ring caches a stream's newest entries. Each new entry gets the next index, and indexes
// never wrap around. The ring holds the entries with indexes in [base, end). Older frames from
// pages can be prepended, also at the indexes of entries that were evicted as unused.
type ring struct {
	entries   []*entry
	base, end uint64
	bytes     int
	// segmentStart is the index at which the current segment began. A segment is a run of
	// entries without a gap. Lookups search only the current segment; any other position
	// must be looked up on a Fanfare server.
	segmentStart uint64
	// basePosition is the position preceding the current segment's oldest cached entry.
	basePosition clientlib.Position
	// baseAlias is the position to which a server resolves basePosition. The two can differ
	// only before a stream's first frame; see relay.resolveBase.
	baseAlias clientlib.Position
	// ephemeralEnd is the index after the newest ephemeral frame or ephemeral gap.
	ephemeralEnd uint64
	// lostEphemeralEnd is the index after the newest ephemeral entry that was evicted or
	// belongs to an earlier segment.
	lostEphemeralEnd uint64
	// cursorMayLag is true if an eviction may have left a cursor at an index below base. That
	// cursor would take a prepended entry for the evicted one, so prepend must not reuse the index.
	cursorMayLag bool
}

// firstIndex is the index of the first entry added to a ring. Lower indexes are for prepend, so
// this is also the most frames from before the relay started that pages can backfill.
const firstIndex = 256

// canExtendTo reports whether p precedes the ring by at most firstIndex frames, and whether the
// indexes for those frames are free. It is false while the ring holds a gap.
func (r *ring) canExtendTo(p clientlib.Position) bool {
	if r.cursorMayLag || r.base < r.segmentStart {
		return false
	}
	return p.Sequence < r.basePosition.Sequence && r.basePosition.Sequence-p.Sequence <= min(r.base, firstIndex)
}

// canPrepend reports whether e, which follows position previous, is the frame before the ring's
// oldest entry.
func (r *ring) canPrepend(e *entry, previous clientlib.Position) bool {
	if previous.Sequence == 0 && previous.Epoch != e.position.Epoch {
		return false // only a server can resolve such a position
	}
	return r.canExtendTo(previous) && e.kind == kindDurable && e.position == r.basePosition
}

// prepend inserts an entry for which canPrepend is true.
func (r *ring) prepend(e *entry, previous clientlib.Position) {
	r.entries = slices.Insert(r.entries, 0, e)
	r.base--
	r.segmentStart = min(r.segmentStart, r.base)
	r.bytes += e.size
	r.basePosition, r.baseAlias = previous, previous
}

// startSegment begins a new segment after the given position.
func (r *ring) startSegment(position clientlib.Position) {
	r.segmentStart = r.end
	r.basePosition, r.baseAlias = position, position
	r.lostEphemeralEnd = r.ephemeralEnd
}

func (r *ring) add(e *entry) {
	r.entries = append(r.entries, e)
	r.end++
	r.bytes += e.size
	if e.isEphemeral() {
		r.ephemeralEnd = r.end
	}
}

// trim evicts the oldest entries until the ring fits limit, but keeps the newest.
func (r *ring) trim(limit int) {
	for r.bytes > limit && len(r.entries) > 1 {
		r.evictOldest()
	}
}

func (r *ring) clear() {
	for len(r.entries) > 0 {
		r.evictOldest()
	}
}

// evictUnused evicts the entries before index, and frees their indexes for prepend. No cursor may
// refer to a lower index.
func (r *ring) evictUnused(index uint64) {
	for r.base < index {
		r.evictOldest()
		r.cursorMayLag = false
	}
}

func (r *ring) evictOldest() {
	e := r.entries[0]
	r.entries[0] = nil
	r.entries = r.entries[1:]
	if len(r.entries) == 0 {
		r.entries = nil
	}
	switch {
	case e.isEphemeral():
		r.lostEphemeralEnd = max(r.lostEphemeralEnd, r.base+1)
	case e.kind == kindDurable && r.base >= r.segmentStart:
		r.basePosition, r.baseAlias = e.position, e.position
	}
	r.base++
	r.bytes -= e.size
	r.cursorMayLag = true
}

func (r *ring) at(index uint64) *entry { return r.entries[index-r.base] }

// find returns the index of the entry after p, if the ring contains p.
func (r *ring) find(p clientlib.Position) (index uint64, ok bool) {
	if r.isBasePosition(p) {
		return max(r.segmentStart, r.base), true
	}
	index, ok = r.findFrame(p)
	return index + 1, ok
}

// isBasePosition reports whether p immediately precedes the current segment's oldest
// entry.
func (r *ring) isBasePosition(p clientlib.Position) bool {
	return p == r.basePosition || p == r.baseAlias
}

// findFrame returns the index of the durable frame at p.
func (r *ring) findFrame(p clientlib.Position) (index uint64, ok bool) {
	first := max(r.segmentStart, r.base)
	n := r.end - first
	i := uint64(sort.Search(int(n), func(i int) bool {
		return r.at(first+uint64(i)).position.Sequence >= p.Sequence
	}))
	if i == n {
		return 0, false
	}
	// Entries that are not durable frames repeat the preceding frame's position. If the
	// search finds such an entry first, the frame itself has been evicted.
	e := r.at(first + i)
	return first + i, e.kind == kindDurable && e.position == p
}
