package listener

import (
	"strings"
	"time"
)

const (
	// maxReassembledBytes limits the size of a reassembled entry. It leaves room for the
	// largest frame after base64 encoding.
	maxReassembledBytes = 8 << 20
	// partTimeout is how long to wait for the next part. It should expire only if the part
	// was never sent: PostgreSQL sends a transaction's notifications together, and the
	// listener's ping detects a stalled connection before this timeout does.
	partTimeout = 10 * time.Second
)

// assembler joins the parts of an entry, which is an encoded announcement. An entry is split
// into parts if it does not fit in one envelope, which is a signed NOTIFY payload.
//
// The assembler needs to buffer only one entry at a time. PostgreSQL queues a
// transaction's notifications under one lock, so parts of different entries never
// interleave. Callers must verify each envelope's signature first, so that a forged NOTIFY
// can neither start nor interrupt an entry. An assembler is not safe for concurrent use.
type assembler struct {
	timeout time.Duration

	// key identifies the current or most recent entry. It is kept after an entry is
	// dropped, so that the entry's remaining parts are not counted as further dropped
	// entries.
	key        entryKey
	totalParts uint32
	nextPart   uint32 // next expected part, or 0 when idle
	text       strings.Builder
	lastPartAt time.Time // arrival time of the latest part
}

// entryKey identifies the entry that a part belongs to.
type entryKey struct {
	pid             uint32
	transaction, id uint64
}

func newAssembler() *assembler { return &assembler{timeout: partTimeout} }

// reassemble buffers the parts in e and removes them from e.Parts. When an entry is
// complete, it is inserted into e.Announcements at the offset of its last part. The result
// is the number of incomplete or malformed entries that were dropped.
func (a *assembler) reassemble(e *Envelope, now time.Time) (dropped int) {
	parts, announcements := e.Parts, e.Announcements
	e.Parts = nil
	if len(parts) == 0 {
		return a.discardPartial()
	}
	e.Announcements = nil
	copied := 0
	copyUpTo := func(offset int) {
		if offset > copied {
			dropped += a.discardPartial()
			e.Announcements = append(e.Announcements, announcements[copied:offset]...)
			copied = offset
		}
	}
	for _, p := range parts {
		copyUpTo(p.Offset)
		text, newlyDropped := a.add(entryKey{e.PID, e.Transaction, p.ID}, p, now)
		dropped += newlyDropped
		// A reassembled entry must not itself be a part (entry kind "S").
		if text != "" && (kindOf(text) == "S" || e.addEntry(text) != nil) {
			dropped++
		}
	}
	copyUpTo(len(announcements))
	return dropped
}

// add buffers a part and returns the entry's text once it is complete.
func (a *assembler) add(key entryKey, p Part, now time.Time) (text string, dropped int) {
	if a.nextPart != 0 && (key != a.key || p.Number != a.nextPart || p.Total != a.totalParts) {
		dropped = a.discardPartial()
	}
	switch {
	case a.nextPart != 0: // p is the expected part
	case p.Number == 1:
		a.key, a.totalParts, a.nextPart = key, p.Total, 1
	case key == a.key:
		return "", dropped // this entry was already counted as dropped
	default: // the entry's first part is missing
		a.key = key
		return "", dropped + 1
	}
	if a.text.Len()+len(p.Chunk) > maxReassembledBytes {
		return "", dropped + a.discardPartial()
	}
	a.text.WriteString(p.Chunk)
	a.lastPartAt = now
	if a.nextPart < a.totalParts {
		a.nextPart++
		return "", dropped
	}
	text = a.text.String()
	a.clear()
	if text == "" {
		dropped++
	}
	return text, dropped
}

// discardPartial discards the incomplete entry, if any, and returns the number discarded.
func (a *assembler) discardPartial() (dropped int) {
	if a.nextPart == 0 {
		return 0
	}
	a.clear()
	return 1
}

func (a *assembler) clear() {
	a.nextPart = 0
	a.text.Reset()
}

// timeUntilExpiry returns the time left until the next part is overdue, and whether a
// part is expected at all.
func (a *assembler) timeUntilExpiry(now time.Time) (left time.Duration, waiting bool) {
	return a.lastPartAt.Add(a.timeout).Sub(now), a.nextPart != 0
}
