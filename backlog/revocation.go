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

// DefaultRevocationAge is how long revocations hold, unless a policy on RevocationChannel sets
// another RetentionAge.
const DefaultRevocationAge = 48 * time.Hour

// untilHeader holds the time until which a revocation holds, in Unix seconds. It lets readers of
// the stream forget revocations without knowing the policy.
const untilHeader = ReservedPrefix + "until"

// NewRevocation is a helper for implementations of [Store.Revoke]. It validates subject and returns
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

// RevokedUntil returns the time until which a revocation holds, given the headers of its frame.
func RevokedUntil(headers map[string]string) time.Time {
	seconds, _ := strconv.ParseInt(headers[untilHeader], 10, 64) // only the store writes these frames
	return time.Unix(seconds, 0)
}

// validateForRevocations allows only an age limit. A limit on the count would let later
// revocations undo earlier ones, and without a limit they would fill every server's memory.
func (p *Policy) validateForRevocations() error {
	if others := p.Without(FieldRetentionAge); others.HasBounds() {
		return &LimitError{"channel", fmt.Sprintf("%q accepts only retention_age", RevocationChannel)}
	}
	if p.RetentionAge != nil && *p.RetentionAge == 0 {
		return &LimitError{"retention_age", "must not be 0 for revocations"}
	}
	return checkAge("retention_age", p.RetentionAge)
}
