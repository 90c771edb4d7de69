package clientlib

import (
	"fmt"
	"strconv"
	"strings"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Stream identifies a stream, the unit of ordering and replay. Names are compared byte
// by byte.
type Stream struct {
	// Channel is the topic, such as "orders": 1 to 255 bytes of UTF-8 without control
	// characters.
	Channel string
	// Scope selects a stream within the channel, such as an order ID: 0 to 255 bytes of
	// UTF-8 without control characters.
	Scope string
}

// String returns the quoted channel and scope, for display.
func (s Stream) String() string {
	if s.Scope == "" {
		return strconv.Quote(s.Channel)
	}
	return strconv.Quote(s.Channel) + " " + strconv.Quote(s.Scope)
}

// Position identifies a frame in a stream. As a starting point it is exclusive: delivery
// begins with the next frame. The zero value, 0-0, is the position of a stream that has
// not been created yet.
//
// Compare positions for equality only. The epoch can change between consecutive frames
// without data loss, for example after a database restart. Only a [Gap] indicates loss.
type Position struct {
	// Epoch distinguishes frames that have the same Sequence. Sequence numbers can be
	// reused after a stream is closed or the database is restored. Epoch is below 2^63.
	Epoch uint64
	// Sequence is the frame's number within the stream, and is below 2^63. Frames are
	// numbered consecutively from 1, so 0 is the position before the first frame.
	Sequence uint64
}

// IsZero reports whether p is 0-0.
func (p Position) IsZero() bool { return p == Position{} }

// String returns EPOCH-SEQUENCE in decimal.
func (p Position) String() string {
	return strconv.FormatUint(p.Epoch, 10) + "-" + strconv.FormatUint(p.Sequence, 10)
}

// MarshalText implements encoding.TextMarshaler using [Position.String].
func (p Position) MarshalText() ([]byte, error) { return []byte(p.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler using [ParsePosition].
func (p *Position) UnmarshalText(text []byte) error {
	parsed, err := ParsePosition(string(text))
	if err == nil {
		*p = parsed
	}
	return err
}

// ParsePosition parses the output of [Position.String]. It accepts only that canonical
// form, so that a malformed position is not mistaken for a different one.
func ParsePosition(text string) (Position, error) {
	epoch, sequence, found := strings.Cut(text, "-")
	p := Position{}
	var epochOK, sequenceOK bool
	p.Epoch, epochOK = parseDecimal(epoch)
	p.Sequence, sequenceOK = parseDecimal(sequence)
	if !found || !epochOK || !sequenceOK {
		return Position{}, fmt.Errorf("invalid position %.64q: want EPOCH-SEQUENCE, two decimal numbers below 2^63 without leading zeros", text)
	}
	return p, nil
}

// parseDecimal parses a 63-bit number in canonical form.
func parseDecimal(text string) (uint64, bool) {
	n, err := strconv.ParseUint(text, 10, 63)
	return n, err == nil && strconv.FormatUint(n, 10) == text
}

func (p Position) proto() *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}
}

func positionFromProto(p *fanfarev1.Position) Position {
	return Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}
}

// Start selects where a subscription begins. The zero value is [Oldest].
type Start struct {
	kind     startKind
	position Position
	last     uint64
}

type startKind uint8

const (
	startOldest startKind = iota
	startLive
	startAfter
	startLast
)

// Oldest replays the entire backlog.
func Oldest() Start { return Start{} }

// Live skips the backlog and delivers only frames that are committed after the
// [Subscribed] event.
func Live() Start { return Start{kind: startLive} }

// After begins with the frame after p, typically a saved [Subscription.Position]. If
// that frame is unavailable, the [Subscribed] event is followed by a [Gap].
func After(p Position) Start { return Start{kind: startAfter, position: p} }

// Last replays up to n of the newest frames. Last(0) is equivalent to Live.
func Last(n uint64) Start { return Start{kind: startLast, last: n} }

func (s Start) request(stream Stream) *fanfarev1.SubscribeRequest {
	r := &fanfarev1.SubscribeRequest{Channel: stream.Channel, Scope: stream.Scope}
	switch s.kind {
	case startOldest:
		r.Start = &fanfarev1.SubscribeRequest_Oldest{Oldest: true}
	case startLive:
		r.Start = &fanfarev1.SubscribeRequest_Live{Live: true}
	case startAfter:
		r.Start = &fanfarev1.SubscribeRequest_After{After: s.position.proto()}
	case startLast:
		r.Start = &fanfarev1.SubscribeRequest_Last{Last: s.last}
	}
	return r
}
