package hub

import "github.com/fanfare-io/fanfare/backlog"

// Delivery is the result of reading a subscription: frames or a notice, never both.
type Delivery struct {
	// Frames holds encoded frames in order. The durable ones are contiguous. The slice
	// and its bytes are shared between subscriptions and must not be modified.
	Frames [][]byte
	// Last is the subscription's position after this delivery. Ephemeral frames do not
	// advance it.
	Last backlog.Position
	// Resume is where a client that has handled this delivery resumes. It differs from Last
	// after a close, and until a closed stream's next durable frame.
	Resume backlog.Position
	// Notice is nil if there are Frames.
	Notice Notice
	// AtEnd is true if nothing more is available. The caller need not call TryNext again
	// until the callback set with [Subscription.SetWake] signals that there is more to
	// read.
	AtEnd bool
}

// Notice is a control message: [Subscribed], [Gap], [CaughtUp], [Status] or [Closed].
type Notice interface{ notice() }

// Subscribed is the first delivery of every subscription.
type Subscribed struct {
	// Head is the stream's newest position when the subscription starts. It is zero if the
	// stream does not exist or has only carried ephemeral frames, and the final position if
	// the stream is closed.
	Head backlog.Position
	// Oldest is the oldest sequence that a new subscription could replay. If there is nothing
	// to replay, it is Head.Sequence + 1.
	Oldest uint64
	// ResumeAfter is the position after which delivery begins. If a Gap follows, ResumeAfter
	// is the position that the client requested. A client that reconnects before it receives
	// the Gap therefore requests the same position and is sent the Gap again.
	ResumeAfter backlog.Position
	// Resumed is true if the subscriber asked to start after a position, and delivery
	// continues from that position without a gap.
	Resumed bool
	// Ephemeral is true if the stream has ever carried an ephemeral frame.
	Ephemeral bool
	// Closed and Sealed are the stream's state when the subscription starts. At most one is
	// true.
	Closed, Sealed bool
}

// GapReason is the cause of a [Gap].
type GapReason uint8

const (
	// GapTrimmed means that frames after the subscriber's position were trimmed or deleted.
	GapTrimmed GapReason = iota + 1
	// GapEpochChanged means that the position belongs to a different epoch, for example
	// because the stream has since been closed and reopened.
	GapEpochChanged
	// GapAhead means that the position is beyond the stream's head.
	GapAhead
	// GapEphemeralMaybeMissed means that ephemeral frames may have been lost. Durable
	// frames are unaffected.
	GapEphemeralMaybeMissed
)

func (r GapReason) String() string {
	switch r {
	case GapTrimmed:
		return "trimmed"
	case GapEpochChanged:
		return "epoch changed"
	case GapAhead:
		return "ahead"
	case GapEphemeralMaybeMissed:
		return "ephemeral maybe missed"
	default:
		return "unknown"
	}
}

// Gap reports that the frames between Requested and ResumeAfter are unavailable. For
// GapEphemeralMaybeMissed the two positions are equal, and the Gap precedes any frame
// that arrived after the possible loss.
type Gap struct {
	Reason GapReason
	// Requested is the subscriber's position before the gap.
	Requested backlog.Position
	// Oldest is the oldest sequence that can be replayed.
	Oldest uint64
	// Head is the stream's newest position.
	Head backlog.Position
	// ResumeAfter is the subscriber's new position.
	ResumeAfter backlog.Position
}

// CaughtUp marks the end of replay. A replay starts after Subscribed and after each Gap
// other than GapEphemeralMaybeMissed. CaughtUp is sent once the subscriber has received
// every durable frame that existed when the replay started.
type CaughtUp struct {
	// Position is the subscriber's current position.
	Position backlog.Position
}

// Closed reports that the stream was closed or sealed. The next read returns io.EOF.
type Closed struct {
	// Last is the stream's final position.
	Last backlog.Position
	// Sealed is true if the stream was sealed.
	Sealed bool
}

func (Subscribed) notice() {}
func (Gap) notice()        {}
func (CaughtUp) notice()   {}
func (Closed) notice()     {}

// Status reports that the bus (the hub's source of new frames, such as a LISTEN
// connection) disconnected or reconnected. While the bus is disconnected, durable frames
// are delayed and ephemeral frames may be lost. If the status changes several times
// between reads, only the latest is delivered. Status is delivered only if
// [Config.StatusNotices] is set.
type Status struct {
	// Listening is also false because of [Hub.SetStoreFailing] or [Subscription.SetSuspended].
	Listening bool
}

func (Status) notice() {}
