package clientlib

import (
	"fmt"
	"maps"
	"strings"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Event is a value returned by a subscription: *[Frame], *[Subscribed], *[CaughtUp],
// *[Gap], *[Status], *[Closed] or *[Interrupted].
type Event interface{ event() }

// Frame is a published message. Do not modify its payload or headers: subscriptions to
// the same stream may share them.
type Frame struct {
	// Position is the frame's position in its stream, or zero for an ephemeral frame.
	Position Position
	// Payload holds the published bytes. It may be empty.
	Payload []byte
	// ContentType is the media type set by the publisher, if any.
	ContentType string
	// EventType is the event type set by the publisher, if any.
	EventType string
	// Headers holds the headers set by the publisher and the server, or nil. See [Frame.Sender].
	Headers map[string]string
	// Created is when the frame was assigned its sequence number, by the database's
	// clock. For an ephemeral frame, it is the publish time. Do not use it to order
	// frames.
	Created time.Time
	// Ephemeral is true if the frame is not stored. Such a frame does not advance the
	// subscription's position.
	Ephemeral bool
}

// senderHeader is set by the server, which rejects a request that contains it.
const senderHeader = "fanfare.sender"

// Sender returns the subject of the publisher's token, which the server has verified. It is
// empty if the frame was published through SQL, without a token, or with a token that has no
// subject. The value comes from the header "fanfare.sender". Publishing and enqueuing omit
// that header, so a received frame's Headers can be passed on.
func (f *Frame) Sender() string { return f.Headers[senderHeader] }

// withoutSender does not modify headers.
func withoutSender(headers map[string]string) map[string]string {
	if _, ok := headers[senderHeader]; ok {
		headers = maps.Clone(headers)
		delete(headers, senderHeader)
	}
	return headers
}

// Subscribed reports that the subscription is active: every frame committed from now on
// will be delivered, or reported in a [Gap]. It precedes all frames and is repeated after
// each reconnect.
type Subscribed struct {
	// Head is the stream's newest position, or zero if the stream does not exist.
	Head Position
	// Oldest is the oldest sequence available for replay, or Head.Sequence+1 if the
	// backlog is empty.
	Oldest uint64
	// ResumeAfter is the position after which delivery starts, unless a Gap follows.
	ResumeAfter Position
	// Resumed is true if the subscription asked to resume from a position and no durable
	// frames after that position are missing.
	Resumed bool
	// Ephemeral is true if the stream has ever carried an ephemeral frame. After a
	// reconnect to such a stream, a Gap with the reason [GapEphemeralMaybeMissed] follows.
	Ephemeral bool
	// Trimmed is true if the stream's first frames are no longer retained, so a
	// subscription started with [Oldest] does not receive the whole stream.
	Trimmed bool
	// Closed is true if the stream is currently closed. The next publish reopens it.
	Closed bool
	// Sealed is true if the stream is sealed, which means that it is complete and accepts no
	// more frames. A Closed event then follows the replay.
	Sealed bool
}

// CaughtUp reports that the stored frames have been replayed. It occurs once after each
// Subscribed. A later Gap that reports missing durable frames starts another replay, which
// also ends with CaughtUp. A Gap during a replay adds none.
type CaughtUp struct {
	// Position is the subscription's current position.
	Position Position
}

// Gap reports that frames are missing at this point in the stream.
type Gap struct {
	// Reason is the cause of the gap.
	Reason GapReason
	// Requested is the position from which delivery could not continue.
	Requested Position
	// Oldest is the oldest sequence that can be replayed.
	Oldest uint64
	// Head is the stream's newest position.
	Head Position
	// ResumeAfter is the position after which delivery continues. For
	// GapEphemeralMaybeMissed it equals Requested.
	ResumeAfter Position
}

// GapReason is the cause of a [Gap]. Treat unknown values as data loss.
type GapReason int32

// Gap reasons.
const (
	// GapTrimmed means that frames after the position are no longer in the backlog.
	GapTrimmed = GapReason(fanfarev1.GapReason_GAP_REASON_TRIMMED)
	// GapEpochChanged means that the position belongs to another epoch: the stream was
	// closed and reopened, or the database lost commits.
	GapEpochChanged = GapReason(fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED)
	// GapAhead means that the position is past the stream's newest frame, because the
	// database lost commits, for example in a failover or restore.
	GapAhead = GapReason(fanfarev1.GapReason_GAP_REASON_AHEAD)
	// GapEphemeralMaybeMissed means that ephemeral frames may have been missed. No durable
	// frame was lost, and the position is unchanged.
	GapEphemeralMaybeMissed = GapReason(fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED)
)

// String returns the reason's protocol name, such as TRIMMED.
func (r GapReason) String() string {
	if name, ok := strings.CutPrefix(fanfarev1.GapReason(r).String(), "GAP_REASON_"); ok {
		return name
	}
	return fmt.Sprintf("GapReason(%d)", int32(r))
}

// Status reports whether the server can deliver to the subscription. While it
// cannot, durable frames are delayed and ephemeral frames may be missed.
type Status struct {
	// Listening is false while the server's database listener is disconnected, its database has
	// failed pings for 10 seconds, or stale revocations pause the subscription.
	Listening bool
}

// Closed reports that the stream was closed or sealed. It is the last event; io.EOF
// follows.
type Closed struct {
	// Last is the stream's final position.
	Last Position
	// Sealed is true if the stream is complete and its frames remain readable.
	Sealed bool
}

// Interrupted reports that the RPC failed and that the subscription will reconnect
// automatically. Ephemeral frames published before the next Subscribed are missed;
// durable frames are replayed.
type Interrupted struct {
	// Err is the cause, usually an *[Error].
	Err error
	// RetryIn is the delay before the next attempt.
	RetryIn time.Duration
}

func (*Frame) event()       {}
func (*Subscribed) event()  {}
func (*CaughtUp) event()    {}
func (*Gap) event()         {}
func (*Status) event()      {}
func (*Closed) event()      {}
func (*Interrupted) event() {}

func frameFromProto(f *fanfarev1.Frame) *Frame {
	frame := &Frame{
		Position:    positionFromProto(f.GetPosition()),
		Payload:     f.GetPayload(),
		ContentType: f.GetContentType(),
		EventType:   f.GetEventType(),
		Headers:     f.GetHeaders(),
		Ephemeral:   f.GetEphemeral(),
	}
	if created := f.GetCreated(); created != nil {
		frame.Created = created.AsTime()
	}
	return frame
}

func gapFromProto(gap *fanfarev1.Gap) *Gap {
	return &Gap{
		Reason:      GapReason(gap.GetReason()),
		Requested:   positionFromProto(gap.GetRequested()),
		Oldest:      gap.GetOldest(),
		Head:        positionFromProto(gap.GetHead()),
		ResumeAfter: positionFromProto(gap.GetResumeAfter()),
	}
}
