package backlog

import (
	"fmt"
	"strconv"
	"strings"
)

// MaxPositionValue is the largest epoch or sequence. Both must fit a signed 64-bit
// integer such as PostgreSQL's bigint or Java's long.
const MaxPositionValue = 1<<63 - 1

// Position identifies a frame in a stream. As a resume point it is exclusive: delivery
// starts with the next frame.
//
// The zero value, 0-0, is the position before the first frame of a stream that
// has never existed.
type Position struct {
	// Epoch distinguishes frames that have the same sequence number. It is the XOR of two
	// values: the stream epoch, which changes when a closed stream reopens, and the frame's
	// origin, an ID that the database had when the frame was written. That ID changes when
	// the database restarts, fails over or is restored.
	Epoch uint64
	// Sequence counts frames from 1. Zero is the position before the first frame.
	Sequence uint64
}

// ReopenPosition returns the position between the close of a stream epoch and the first
// frame of the next one. Its sequence is 0. Its epoch is the stream epoch with bit 62
// cleared, so it differs from every other position, in which that bit is set. The SQL
// function head computes the same value.
func ReopenPosition(closedStreamEpoch uint64) Position {
	return Position{Epoch: closedStreamEpoch ^ 1<<62}
}

// PrecedesOpen reports whether p is 0-0 or a [ReopenPosition], which belong to no stream epoch.
func (p Position) PrecedesOpen() bool { return p.Sequence == 0 && p.Epoch&(1<<62) == 0 }

// IsZero reports whether p is 0-0.
func (p Position) IsZero() bool { return p == Position{} }

// String returns the text form EPOCH-SEQUENCE, both decimal.
func (p Position) String() string { return string(p.Append(make([]byte, 0, 40))) }

// Append appends the text form, at most 39 bytes for a valid position, to b.
func (p Position) Append(b []byte) []byte {
	b = strconv.AppendUint(b, p.Epoch, 10)
	b = append(b, '-')
	return strconv.AppendUint(b, p.Sequence, 10)
}

// ParsePosition parses EPOCH-SEQUENCE: two decimal numbers below 2^63 without signs,
// spaces or leading zeros. It accepts only the output of [Position.String], so a
// malformed position is never mistaken for a valid one.
func ParsePosition(s string) (Position, error) {
	epoch, sequence, found := strings.Cut(s, "-")
	if !found {
		return Position{}, positionError(s)
	}
	var p Position
	var ok bool
	if p.Epoch, ok = parseDecimal(epoch); !ok {
		return Position{}, positionError(s)
	}
	if p.Sequence, ok = parseDecimal(sequence); !ok {
		return Position{}, positionError(s)
	}
	return p, nil
}

func positionError(s string) error {
	if len(s) > 64 {
		s = s[:64] + "…"
	}
	return fmt.Errorf("invalid position %q: expected EPOCH-SEQUENCE, two decimal numbers below 2^63 without leading zeros", s)
}

// parseDecimal parses a 63-bit number without leading zeros. ParseUint rejects signs.
func parseDecimal(s string) (uint64, bool) {
	n, err := strconv.ParseUint(s, 10, 63)
	return n, err == nil && (s == "0" || s[0] != '0')
}
