package listener

import (
	"strings"
	"time"
)

const (
	// maxSplitBytes limits a reassembled entry. It exceeds the base64 size of the
	// largest frame.
	maxSplitBytes = 8 << 20
	// partTimeout is how long to wait for the next part. PostgreSQL sends a
	// transaction's notifications together and the listener's ping detects a stalled
	// connection sooner, so this timeout expires only if the part was never sent.
	partTimeout = 10 * time.Second
)

// assembler reassembles entries (encoded announcements) that are split across envelopes
// (signed NOTIFY payloads). It buffers one entry at a time: PostgreSQL queues a
// transaction's notifications under one lock, so parts of different entries never
// interleave. It must see only verified envelopes, so that a forger can neither start nor
// interrupt an entry. It is not safe for concurrent use.
type assembler struct {
	timeout time.Duration

	// key identifies the current or most recent entry, so that the remaining parts of a
	// broken entry are not counted again.
	key   splitKey
	total uint32
	next  uint32 // next expected part, or 0 when idle
	text  strings.Builder
	last  time.Time // arrival time of the latest part
}

type splitKey struct {
	pid             uint32
	transaction, id uint64
}

func newAssembler() *assembler { return &assembler{timeout: partTimeout} }

// reassemble consumes e.Parts and inserts the entries they complete into e.Announcements,
// preserving order. It returns the number of incomplete or malformed entries dropped.
func (a *assembler) reassemble(e *Envelope, now time.Time) (broken int) {
	parts, complete := e.Parts, e.Announcements
	e.Parts = nil
	if len(parts) == 0 {
		return a.discardPartial()
	}
	e.Announcements = nil
	copied := 0
	copyUpTo := func(offset int) {
		if offset > copied {
			broken += a.discardPartial()
			e.Announcements = append(e.Announcements, complete[copied:offset]...)
			copied = offset
		}
	}
	for _, p := range parts {
		copyUpTo(p.Offset)
		text, lost := a.add(splitKey{e.PID, e.Transaction, p.ID}, p, now)
		broken += lost
		if text != "" && (kindOf(text) == "S" || e.addEntry(text) != nil) {
			broken++
		}
	}
	copyUpTo(len(complete))
	return broken
}

// add buffers a part and returns the entry's text once it is complete.
func (a *assembler) add(key splitKey, p Part, now time.Time) (text string, broken int) {
	if a.next != 0 && (key != a.key || p.Number != a.next || p.Total != a.total) {
		broken = a.discardPartial()
	}
	switch {
	case a.next != 0:
	case p.Number == 1:
		a.key, a.total, a.next = key, p.Total, 1
	case key == a.key:
		return "", broken // this entry was already counted as broken
	default:
		a.key = key
		return "", broken + 1
	}
	if a.text.Len()+len(p.Chunk) > maxSplitBytes {
		return "", broken + a.discardPartial()
	}
	a.text.WriteString(p.Chunk)
	a.last = now
	if a.next < a.total {
		a.next++
		return "", broken
	}
	text = a.text.String()
	a.clear()
	if text == "" {
		broken++
	}
	return text, broken
}

// discardPartial discards the incomplete entry, if any, and returns the number discarded.
func (a *assembler) discardPartial() (broken int) {
	if a.next == 0 {
		return 0
	}
	a.clear()
	return 1
}

func (a *assembler) clear() {
	a.next = 0
	a.text.Reset()
}

// timeUntilExpiry returns the time left until the next part is overdue, and whether a
// part is expected at all.
func (a *assembler) timeUntilExpiry(now time.Time) (left time.Duration, waiting bool) {
	return a.last.Add(a.timeout).Sub(now), a.next != 0
}
