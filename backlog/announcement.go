package backlog

// ListenSession identifies one listener connection, from LISTEN until it disconnects.
type ListenSession struct {
	// ID counts sessions from 1. Zero means not listening.
	ID uint64
	// Origin identifies the database server. It changes when the database restarts, fails
	// over or is restored.
	Origin uint64
}

// AnnouncementKind is the type of event that an Announcement reports.
type AnnouncementKind uint8

// Kinds of announcements.
const (
	// AnnounceFrame carries a complete durable frame.
	AnnounceFrame AnnouncementKind = iota + 1
	// AnnouncePointer refers to a stored frame that is too large to send inline.
	AnnouncePointer
	// AnnounceClosed reports that the stream was closed after Frame.Position.
	AnnounceClosed
	// AnnounceEphemeral carries a complete ephemeral frame.
	AnnounceEphemeral
	// AnnounceSealed reports that the stream was sealed after Frame.Position. If a
	// publish sealed the stream (Publication.Seal), its frame is announced first.
	AnnounceSealed
	// AnnounceRevocations reports that revocations have committed, but are not yet in the stream of
	// RevocationChannel. Only Stream is set.
	AnnounceRevocations
)

// Announcement notifies every replica of a committed change to one stream.
//
// For durable frames the store is the source of truth, so receivers must tolerate lost,
// late, duplicate and reordered announcements. An ephemeral frame exists only in its
// announcement, so its loss must be reported to subscribers.
//
// A publisher locks the stream's row before it announces, and holds the lock until it
// commits. A stream's announcements are therefore in commit order.
type Announcement struct {
	Kind AnnouncementKind
	// MayHideRevocation is true if a revocation that committed with this change, or before it, may not
	// have been announced yet. It also applies to the announcements that follow in the same batch.
	MayHideRevocation bool
	Stream            StreamName
	// StreamEpoch changes when a closed stream reopens. Frame.Position.Epoch normally
	// equals StreamEpoch XOR Origin. For AnnounceEphemeral, Frame.Position.Epoch is
	// computed from the origin of the preceding durable frame instead.
	StreamEpoch uint64
	// Origin identifies the database server on which the frame was published.
	Origin uint64
	// Frame is complete for AnnounceFrame and AnnounceEphemeral. For other kinds only
	// its Position is set.
	Frame Frame
	// RowID identifies the stored row that an AnnouncePointer refers to. It is used in
	// logs.
	RowID string
}

// Sink receives events from a bus, which is a source of announcements such as a LISTEN
// connection. The hub, which delivers frames to subscribers, implements Sink. All methods
// except IsResident are called by one goroutine at a time, in order, and must not block on
// a store or a subscriber.
type Sink interface {
	// OnListen reports a new listen session. Announcements of earlier commits may have
	// been lost.
	OnListen(l ListenSession)
	// OnDisconnect reports that the current listen session has ended.
	OnDisconnect(err error)
	// IsResident reports whether the sink has the stream in memory. The bus may drop
	// announcements for other streams. IsResident is safe for concurrent use, does not
	// block and does not retain its argument.
	IsResident(stream StreamName) bool
	// Announce delivers announcements in commit order. The sink takes ownership of them.
	Announce(announcements []Announcement)
	// Resync asks the sink to reread its streams' state, because a policy changed or a
	// notification was unreadable or failed verification. Buses coalesce these calls.
	Resync()
	// OnMissed is like Resync, and also reports that an ephemeral frame may have been
	// lost. The bus normally calls it before delivering any announcement that follows the
	// loss. However, calls are limited to one per second, so a call may come later.
	OnMissed()
}
