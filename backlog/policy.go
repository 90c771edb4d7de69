package backlog

import (
	"cmp"
	"fmt"
	"strings"
	"time"
)

// MaxPolicies limits the number of policies in a store, because all policies are scanned
// whenever a stream's state is read.
const MaxPolicies = 1000

// MaxPolicyAge is the largest RetentionAge or StreamRetention that a policy may set.
const MaxPolicyAge = 100 * 365 * 24 * time.Hour

// Policy sets retention bounds for a channel or channel prefix. If several policies match
// a channel, each bound is taken from the most specific policy in which that bound is not
// nil. The order of precedence is the exact channel, then prefixes from longest to
// shortest, then [DefaultBounds]. The empty prefix matches every channel and so sets the
// store's defaults. As an exception, no prefix matches a reserved channel.
type Policy struct {
	// Channel is a channel name or prefix. It may be empty only if Prefix is set.
	Channel string
	// Prefix is true if the policy is for all channels that begin with Channel.
	Prefix bool
	// Backlog is how many of the newest frames a new subscription may replay. It must be
	// below 2^63. Zero disables replay.
	Backlog *uint64
	// RetentionAge is the maximum age of replayed frames: a whole number of microseconds
	// up to MaxPolicyAge. Zero means no limit.
	RetentionAge *time.Duration
	// StreamRetention is how long a closed or empty stream is kept: a positive whole
	// number of microseconds up to MaxPolicyAge.
	StreamRetention *time.Duration
	// FeedBacklog, if not nil, enables the channel's [Feed] and is the feed's Backlog. The feed
	// gets a copy of each durable frame, and a marker frame for each seal and close, possibly
	// after a delay. It has the channel's RetentionAge. FeedBacklog is not allowed for a prefix.
	// It is the only field that may be set for a channel that begins with PresencePrefix.
	FeedBacklog *uint64
}

// The names of a policy's bounds, as in the protocol and in SQL.
const (
	FieldBacklog         = "backlog"
	FieldRetentionAge    = "retention_age"
	FieldStreamRetention = "stream_retention"
	FieldFeedBacklog     = "feed_backlog"
)

// PolicyFields lists the names of all of a policy's bounds.
var PolicyFields = []string{FieldBacklog, FieldRetentionAge, FieldStreamRetention, FieldFeedBacklog}

// Bounds are a stream's effective retention settings; see [Policy].
type Bounds struct {
	Backlog         uint64
	RetentionAge    time.Duration
	StreamRetention time.Duration
}

// LastUsedUpdateInterval is the minimum interval at which ephemeral publishes update a stream's
// last-used time. Because that time can lag, a stream that has carried ephemeral frames
// is kept this much longer than its StreamRetention.
const LastUsedUpdateInterval = time.Minute

// NeverStoredRetention replaces the default StreamRetention for an unsealed stream that has
// never stored a frame, such as one that carries only ephemeral frames.
const NeverStoredRetention = time.Hour

// DefaultBounds apply unless a policy overrides them.
var DefaultBounds = Bounds{Backlog: 1000, StreamRetention: 7 * 24 * time.Hour}

// The limits of [KeepsAllFrames].
const (
	WholeStreamFrames = 16384
	WholeStreamBytes  = 2 << 20
	WholeStreamAge    = time.Hour
)

// KeepsAllFrames reports whether an untrimmed stream that has outgrown the default backlog has a
// backlog of WholeStreamFrames instead. Such a stream may be finite, like a generated answer, and
// is then useless without its start. age is the time from its first frame until its seal, or until
// now. The rule applies only if no policy sets the channel's backlog.
func KeepsAllFrames(channel string, frames, payloadBytes int64, age time.Duration) bool {
	return frames > int64(DefaultBounds.Backlog) && frames <= WholeStreamFrames && payloadBytes <= WholeStreamBytes &&
		age < WholeStreamAge && !IsReserved(channel)
}

// HasBounds reports whether p sets at least one bound.
func (p *Policy) HasBounds() bool {
	return p.Backlog != nil || p.RetentionAge != nil || p.StreamRetention != nil || p.FeedBacklog != nil
}

// Without returns p with the named bounds cleared; see [PolicyFields].
func (p Policy) Without(fields ...string) Policy {
	for _, field := range fields {
		switch field {
		case FieldBacklog:
			p.Backlog = nil
		case FieldRetentionAge:
			p.RetentionAge = nil
		case FieldStreamRetention:
			p.StreamRetention = nil
		case FieldFeedBacklog:
			p.FeedBacklog = nil
		}
	}
	return p
}

// Merge returns p with every bound that update sets replaced by update's value.
func (p Policy) Merge(update Policy) Policy {
	p.Backlog = cmp.Or(update.Backlog, p.Backlog)
	p.RetentionAge = cmp.Or(update.RetentionAge, p.RetentionAge)
	p.StreamRetention = cmp.Or(update.StreamRetention, p.StreamRetention)
	p.FeedBacklog = cmp.Or(update.FeedBacklog, p.FeedBacklog)
	return p
}

// Validate checks p against every limit. The error is a *LimitError.
func (p *Policy) Validate() error {
	if p.Channel == RevocationChannel && !p.Prefix {
		return p.validateForRevocations()
	}
	channel, isPresence := strings.CutPrefix(p.Channel, PresencePrefix)
	if others := p.Without(FieldFeedBacklog); isPresence && (p.Prefix || others.HasBounds()) {
		return &LimitError{"channel", "of presence changes accepts only feed_backlog, and only as an exact channel"}
	}
	if channel != "" || !p.Prefix {
		if err := (StreamName{Channel: channel}).ValidateUnreserved(); err != nil {
			return err
		}
	}
	if p.FeedBacklog != nil && p.Prefix {
		return &LimitError{FieldFeedBacklog, "must be set on an exact channel, not on a prefix"}
	}
	if p.FeedBacklog != nil && *p.FeedBacklog > MaxPositionValue {
		return &LimitError{FieldFeedBacklog, "must be below 2^63"}
	}
	if p.Backlog != nil && *p.Backlog > MaxPositionValue {
		return &LimitError{"backlog", "must be below 2^63"}
	}
	if err := checkAge("retention_age", p.RetentionAge); err != nil {
		return err
	}
	if p.StreamRetention != nil && *p.StreamRetention == 0 {
		return &LimitError{"stream_retention", "must not be 0"}
	}
	return checkAge("stream_retention", p.StreamRetention)
}

func checkAge(field string, age *time.Duration) error {
	switch {
	case age == nil:
		return nil
	case *age < 0:
		return &LimitError{field, "must not be negative"}
	case *age > MaxPolicyAge:
		return &LimitError{field, fmt.Sprintf("must be at most %d hours, 100 years", MaxPolicyAge/time.Hour)}
	case *age%time.Microsecond != 0:
		return &LimitError{field, "must be in whole microseconds"}
	}
	return nil
}

// BoundsOf returns the effective bounds of a channel. If prefix is true, channel is
// treated as a prefix and exact-channel policies are ignored.
func BoundsOf(policies []Policy, channel string, prefix bool) Bounds {
	var backlogPolicy, agePolicy, retentionPolicy *Policy
	for i := range policies {
		p := &policies[i]
		if !p.matches(channel, prefix) {
			continue
		}
		if p.Backlog != nil && p.moreSpecificThan(backlogPolicy) {
			backlogPolicy = p
		}
		if p.RetentionAge != nil && p.moreSpecificThan(agePolicy) {
			agePolicy = p
		}
		if p.StreamRetention != nil && p.moreSpecificThan(retentionPolicy) {
			retentionPolicy = p
		}
	}
	b := DefaultBounds
	if channel == RevocationChannel {
		b.Backlog, b.RetentionAge = MaxPositionValue, DefaultRevocationAge
	} else if strings.HasPrefix(channel, PresencePrefix) {
		b = PresenceBounds
	}
	if backlogPolicy != nil {
		b.Backlog = *backlogPolicy.Backlog
	}
	if agePolicy != nil {
		b.RetentionAge = *agePolicy.RetentionAge
	}
	if retentionPolicy != nil {
		b.StreamRetention = *retentionPolicy.StreamRetention
	}
	return b
}

func (p *Policy) matches(channel string, prefix bool) bool {
	if p.Prefix {
		return strings.HasPrefix(channel, p.Channel) && !IsReserved(channel)
	}
	return !prefix && p.Channel == channel
}

// moreSpecificThan reports whether p takes precedence over other, given that both match
// the same channel. other may be nil.
func (p *Policy) moreSpecificThan(other *Policy) bool {
	return other == nil || !p.Prefix || other.Prefix && len(p.Channel) > len(other.Channel)
}

// ComparePolicies orders policies bytewise by channel, with an exact-channel policy
// before a prefix policy of the same name.
func ComparePolicies(a, b Policy) int {
	if c := cmp.Compare(a.Channel, b.Channel); c != 0 || a.Prefix == b.Prefix {
		return c
	}
	if b.Prefix {
		return -1
	}
	return 1
}
