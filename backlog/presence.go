package backlog

import (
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

// ErrBatchOutOfOrder means that a holder's batch does not follow the last one that the store
// has from that holder, or that the holder has expired. Nothing was changed.
var ErrBatchOutOfOrder = errors.New("presence batch is out of order")

// PresenceStore records which members are present on which streams. A holder is the process
// that has a member's connection. A member is present for as long as any holder reports it.
// [Store.Run] removes the holders whose lease has ended.
type PresenceStore interface {
	// ReportPresence applies a batch and renews the holder's lease. The same transaction
	// publishes one frame to [StreamName.Presence] for each stream whose members changed.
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
