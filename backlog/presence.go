package backlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

// Limits of presence. Lengths are in bytes.
const (
	MaxMembers         = 1000 // per stream
	MaxMemberBytes     = 255
	MaxInfoBytes       = 1 << 10
	MaxPresenceChanges = 500 // per batch
)

// DefaultPresenceLease is how long a holder's members stay after its last batch.
const DefaultPresenceLease = 45 * time.Second

// PresenceEventType is the event type of the frames that carry a PresenceDiff.
const PresenceEventType = "presence"

// PresenceBounds replace DefaultBounds for the streams of presence changes. Such a stream is never
// removed while there are members, so its first frame always follows an empty list of members.
var PresenceBounds = Bounds{Backlog: 1000, RetentionAge: time.Hour, StreamRetention: time.Hour}

// ErrBatchOutOfOrder means that a holder's batch does not follow the last one that the store
// has from that holder, or that the holder has expired. Nothing was changed.
var ErrBatchOutOfOrder = errors.New("presence batch is out of order")

// PresenceStore records which members are present on which streams. A holder is the process
// that has a member's connection. A member is present for as long as any holder reports it.
// A member's info is the one that was reported last by a holder that still has the member.
//
// [Store.Run] removes the holders whose lease has ended, once the store has been in unbroken
// contact with the database for a full lease. Until then, such a holder can still renew.
type PresenceStore interface {
	// ReportPresence applies a batch and renews the holder's lease. The same transaction
	// publishes one frame to [StreamName.Presence] for each stream whose members changed. That
	// frame is a PresenceDiff, and may exceed the store's payload limit but not MaxBatchBytes.
	//
	// It returns the ascending indexes of the changes that it skipped because their stream
	// already has MaxMembers other members. After any error other than a *LimitError, the
	// holder must either take a new ID or find out, by repeating the batch, that it has to.
	ReportPresence(ctx context.Context, batch PresenceBatch) (rejected []int, err error)

	// Presence returns a stream's members, sorted bytewise by name, and the position in
	// [StreamName.Presence] at which that list is current. Both come from one snapshot.
	Presence(ctx context.Context, stream StreamName) ([]Member, Position, error)
}

// Member is a subject that is present on a stream.
type Member struct {
	// Name has 1 to MaxMemberBytes of UTF-8 without control characters.
	Name string `json:"name"`
	// Info has up to MaxInfoBytes of UTF-8 without U+0000. Its meaning is up to the application.
	Info string `json:"info"`
}

// PresenceBatch holds the changes to one holder's members since its previous batch.
type PresenceBatch struct {
	// Holder is a random number from 1 to 2^63-1.
	Holder uint64
	// Sequence is 1 for a holder's first batch, and increases by one with each batch.
	Sequence uint64
	// Changes has up to MaxPresenceChanges entries, at most one per stream and member. A batch
	// without changes only renews the lease.
	Changes []PresenceChange
}

// PresenceChange adds or updates a holder's member, or removes it if Left is true.
type PresenceChange struct {
	Stream StreamName
	Member Member
	Left   bool
}

// PresenceDiff is the JSON payload of a frame that describes a change to a stream's members. A
// name occurs at most once in it.
type PresenceDiff struct {
	Joined  []Member `json:"joined"`
	Updated []Member `json:"updated"`
	Left    []string `json:"left"`
	// Count is the number of members after the change.
	Count int `json:"count"`
}

// Validate checks a batch against the limits. The error is a *LimitError.
func (b PresenceBatch) Validate() error {
	switch {
	case b.Holder == 0 || b.Holder > MaxPositionValue:
		return &LimitError{"holder", "must be 1 to 2^63-1"}
	case b.Sequence == 0 || b.Sequence > MaxPositionValue:
		return &LimitError{"sequence", "must be 1 to 2^63-1"}
	case len(b.Changes) > MaxPresenceChanges:
		return &LimitError{"changes", fmt.Sprintf("has %d entries, the limit is %d", len(b.Changes), MaxPresenceChanges)}
	}
	seen := make(map[[3]string]bool, len(b.Changes))
	for i, c := range b.Changes {
		var invalid *LimitError
		if errors.As(cmp.Or(c.Stream.ValidateUnreserved(), c.Member.Validate()), &invalid) {
			return &LimitError{fmt.Sprintf("changes[%d].%s", i, invalid.Field), invalid.Message}
		}
		key := [3]string{c.Stream.Channel, c.Stream.Scope, c.Member.Name}
		if seen[key] {
			return &LimitError{fmt.Sprintf("changes[%d]", i), "repeats the stream and member of an earlier change"}
		}
		seen[key] = true
	}
	return nil
}

// Validate checks a member against the limits. The error is a *LimitError.
func (m Member) Validate() error {
	switch {
	case m.Name == "":
		return &LimitError{"member", "must not be empty"}
	case len(m.Info) > MaxInfoBytes:
		return &LimitError{"info", fmt.Sprintf("has %d bytes, the limit is %d", len(m.Info), MaxInfoBytes)}
	case !utf8.ValidString(m.Info) || strings.IndexByte(m.Info, 0) >= 0:
		return &LimitError{"info", "must be valid UTF-8 without U+0000"}
	default:
		return checkName("member", m.Name, MaxMemberBytes)
	}
}
