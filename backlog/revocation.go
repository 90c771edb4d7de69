package backlog

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// MaxSubjectBytes limits a revoked subject. It equals the size limit of a token, so that every
// token with a subject can be revoked.
const MaxSubjectBytes = 8 << 10

// DefaultRevocationAge is how long a revocation stays in its stream and in the memory of servers,
// unless a policy on RevocationChannel sets another RetentionAge.
const DefaultRevocationAge = 48 * time.Hour

// untilHeader holds [Revocation.Until] in Unix seconds, so that readers need not know the policy.
const untilHeader = ReservedPrefix + "until"

// Revocation revokes the tokens that were issued to a subject until the time Created, by the store's
// clock. It is recent until retention trims it from the stream of RevocationChannel, and then old.
type Revocation struct {
	Subject string
	Created time.Time
	// Until is when the subject's tokens without an issue time work again.
	Until time.Time
}

// RevocationStore stores revocations, and never forgets the latest one of a subject.
type RevocationStore interface {
	RevocationReader

	// Revoke appends a frame for subject, which has 1 to MaxSubjectBytes, to the stream of
	// RevocationChannel. It returns [Revocation.Until]. Other errors are as for Submit.
	Revoke(ctx context.Context, subject string) (until time.Time, err error)

	// SetFollower makes each read of streams, members or tasks call follower.CatchUp before it
	// returns, unless the follower has read every revocation that had committed when the read took
	// place. Claims count as reads.
	SetFollower(follower RevocationFollower)
}

// RevocationReader reads revocations. Its calls do not wait for the reads of other data.
type RevocationReader interface {
	// ReadRevocations returns the recent revocations that follow a cursor, or all of them if the
	// cursor is empty. Once a page has More false, the pages have included every recent revocation that
	// had committed before the first was read. A revocation can appear again, with a later Created.
	ReadRevocations(ctx context.Context, cursor string) (RevocationPage, error)

	// OldRevocations returns the time of each subject's latest old revocation, or the zero time if
	// it has none. It takes up to MaxRevocationLookups subjects.
	OldRevocations(ctx context.Context, subjects []string) ([]time.Time, error)
}

// RevocationFollower holds the recent revocations of a store in memory.
type RevocationFollower interface {
	// Cursor returns the cursor after the revocations that the follower has applied. It does not block.
	Cursor() string
	// CatchUp returns once the follower has applied the revocations that committed before the call,
	// or else has paused deliveries until it has. It blocks for at most a few seconds.
	CatchUp()
}

// Limits of a RevocationReader.
const (
	// MaxRevocationLookups keeps a request with the longest subjects below 1 MiB.
	MaxRevocationLookups = 100
	// RevocationPageRows and RevocationPageBytes are the count and the subjects' size at which a
	// page is full.
	RevocationPageRows  = 2000
	RevocationPageBytes = 1 << 20
)

// RevocationPage is the result of [RevocationReader.ReadRevocations].
type RevocationPage struct {
	Revocations []Revocation
	// Cursor is valid for any Store on the same data.
	Cursor string
	More   bool
	// NewestOld is the time of the newest old revocation, or zero if there is none.
	NewestOld time.Time
	// Restarted is true if the page does not continue from a frame of the stream, so that revocations
	// up to NewestOld may have been skipped.
	Restarted bool
	// Lost is true if rows of the stream are missing; see [Hole].
	Lost bool
}

// ErrInvalidRevocationCursor is the error for a cursor that no store has returned.
var ErrInvalidRevocationCursor = &LimitError{"cursor", "must be empty or come from an earlier response"}

// ValidateRevocationLookups checks the argument of [RevocationReader.OldRevocations].
func ValidateRevocationLookups(subjects []string) error {
	if len(subjects) > MaxRevocationLookups {
		return &LimitError{"subjects", fmt.Sprintf("has %d elements, the limit is %d", len(subjects), MaxRevocationLookups)}
	}
	return nil
}

// AddFrames is a helper for Store implementations. It adds ascending frames of the stream, of which the
// first should follow the sequence "after", until the page is full. It returns the position to continue
// from.
func (p *RevocationPage) AddFrames(frames []Frame, after uint64, head Position) Position {
	bytes := 0
	for i, f := range frames {
		p.Revocations = append(p.Revocations, Revocation{string(f.Payload), f.Created, RevokedUntil(f.Headers)})
		p.Lost = p.Lost || f.Position.Sequence != after+1
		after = f.Position.Sequence
		bytes += len(f.Payload)
		if after < head.Sequence && (i+1 == RevocationPageRows || bytes >= RevocationPageBytes) {
			p.More = true
			return f.Position
		}
	}
	p.Lost = p.Lost || after != head.Sequence
	return head
}

// NewRevocation is a helper for implementations of [RevocationStore.Revoke]. It validates subject and returns
// the frame to append, whose payload is the subject. The SQL function revoke builds the same frame.
func NewRevocation(ctx context.Context, store Reader, subject string) (p Publication, until time.Time, err error) {
	switch {
	case subject == "":
		return p, until, &LimitError{"subject", "must not be empty"}
	case len(subject) > MaxSubjectBytes:
		return p, until, &LimitError{"subject", fmt.Sprintf("has %d bytes, the limit is %d", len(subject), MaxSubjectBytes)}
	case !utf8.ValidString(subject) || strings.IndexByte(subject, 0) >= 0:
		return p, until, &LimitError{"subject", "must be valid UTF-8 without U+0000"}
	}
	policies, err := store.Policies(ctx)
	if err != nil {
		return p, until, err
	}
	until = time.Now().Add(BoundsOf(policies, RevocationChannel, false).RetentionAge).Truncate(time.Second)
	return Publication{
		Stream:  StreamName{Channel: RevocationChannel},
		Payload: []byte(subject),
		Headers: map[string]string{untilHeader: strconv.FormatInt(until.Unix(), 10)},
	}, until, nil
}

// RevokedUntil returns [Revocation.Until], given the headers of a revocation's frame.
func RevokedUntil(headers map[string]string) time.Time {
	seconds, _ := strconv.ParseInt(headers[untilHeader], 10, 64) // only the store writes these frames
	return time.Unix(seconds, 0)
}

// validateForRevocations allows only an age limit. A limit on the count would cut short
// [Revocation.Until], and without a limit, revocations would fill every server's memory.
func (p *Policy) validateForRevocations() error {
	if others := p.Without(FieldRetentionAge); others.HasBounds() {
		return &LimitError{"channel", fmt.Sprintf("%q accepts only retention_age", RevocationChannel)}
	}
	if p.RetentionAge != nil && *p.RetentionAge == 0 {
		return &LimitError{"retention_age", "must not be 0 for revocations"}
	}
	return checkAge("retention_age", p.RetentionAge)
}

// RevokedMetadata returns the metadata of the error for a revoked token, which is the same in every
// protocol. If reissueIn is positive, the client may get another token after that time.
func RevokedMetadata(reissueIn time.Duration) map[string]string {
	metadata := map[string]string{"revoked": "true"}
	if reissueIn > 0 {
		metadata["reissue_in_ms"] = strconv.FormatInt(reissueIn.Milliseconds(), 10)
	}
	return metadata
}
