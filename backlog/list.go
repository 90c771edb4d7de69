package backlog

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// MaxListedStreams limits the result of each [Lister] call.
const MaxListedStreams = 1000

// Lister reads the index of stream names. Its callers use [ScanStreams].
//
// Ranges must be sorted and disjoint, and limit must be 1 to MaxListedStreams. Results are sorted
// bytewise. A call costs one index lookup per range and result, whatever lies between the ranges.
type Lister interface {
	// ListChannels returns the first channels within the ranges that have a stream.
	ListChannels(ctx context.Context, ranges []NameRange, limit int) ([]string, error)
	// ListStreams returns the first streams within the ranges.
	ListStreams(ctx context.Context, ranges []ScopeRange, limit int) ([]ListedStream, error)
}

// ListedStream is an entry in the list of streams. Load returns the rest of its state.
type ListedStream struct {
	Stream  StreamName
	Updated time.Time
}

// NameRange holds the channels or scopes from First to Last inclusive, in byte order. The bounds
// must be UTF-8 without NUL, but need not be valid names.
type NameRange struct{ First, Last string }

// ScopeRange holds some of the streams of one channel.
type ScopeRange struct {
	Channel string
	NameRange
}

// maxSuffix sorts after any text that fits in a name.
var maxSuffix = strings.Repeat(string(utf8.MaxRune), max(MaxChannelBytes, MaxScopeBytes)/utf8.UTFMax+1)

// ExactName returns the range that holds only name.
func ExactName(name string) NameRange { return NameRange{name, name} }

// NamesWithPrefix returns the range of the names that start with prefix.
func NamesWithPrefix(prefix string) NameRange { return NameRange{prefix, prefix + maxSuffix} }

// StreamFilter selects streams. Its ranges may overlap, and be in any order.
type StreamFilter struct {
	Channels []NameRange
	// Scopes selects streams within one of those channels.
	Scopes func(channel string) []NameRange
}

// ScanStreams yields the streams that filter selects and that sort after the given name, ordered
// bytewise by channel and scope. It stops after an error. expected is the number of streams that
// the caller expects to take, which sizes the first reads.
//
// The scan skips from one channel to the next, so it reads no stream outside the filter, but it
// does visit every channel in filter.Channels. It uses many short reads instead of one snapshot,
// so that other reads get a turn.
func ScanStreams(ctx context.Context, store Lister, filter StreamFilter, after StreamName, expected int) iter.Seq2[ListedStream, error] {
	return func(yield func(ListedStream, error) bool) {
		s := scan{store: store, filter: filter, after: after, limit: min(expected, MaxListedStreams), yield: yield}
		if err := s.run(ctx); err != nil {
			yield(ListedStream{}, err)
		}
	}
}

type scan struct {
	store  Lister
	filter StreamFilter
	after  StreamName
	// limit is the size of the next read. It doubles each time that the caller wants more.
	limit   int
	yield   func(ListedStream, error) bool
	stopped bool
}

func (s *scan) run(ctx context.Context) error {
	remaining := rangesFrom(s.filter.Channels, s.after.Channel)
	for len(remaining) > 0 && !s.stopped {
		limit := s.limit
		channels, err := s.store.ListChannels(ctx, remaining, limit)
		if err != nil {
			return err
		}
		if err := s.scanChannels(ctx, channels); err != nil || len(channels) < limit {
			return err
		}
		remaining = rangesFrom(remaining, nextName(channels[limit-1]))
	}
	return nil
}

// scanChannels yields the selected streams of some channels.
func (s *scan) scanChannels(ctx context.Context, channels []string) error {
	var ranges []ScopeRange
	for !s.stopped {
		for ; len(channels) > 0 && len(ranges) < MaxListedStreams; channels = channels[1:] {
			ranges = append(ranges, s.scopeRanges(channels[0])...)
		}
		if len(ranges) == 0 {
			return nil
		}
		streams, err := s.store.ListStreams(ctx, ranges, s.limit)
		if err != nil {
			return err
		}
		for _, stream := range streams {
			if s.stopped = !s.yield(stream, nil); s.stopped {
				return nil
			}
		}
		if len(streams) < s.limit {
			ranges = nil
		} else {
			ranges = scopeRangesAfter(ranges, streams[s.limit-1].Stream)
		}
		s.limit = min(2*s.limit, MaxListedStreams)
	}
	return nil
}

func (s *scan) scopeRanges(channel string) []ScopeRange {
	var ranges []ScopeRange
	for _, scopes := range rangesFrom(s.filter.Scopes(channel), "") {
		ranges = append(ranges, ScopeRange{channel, scopes})
	}
	return scopeRangesAfter(ranges, s.after)
}

// nextName returns a bound just above name. No name lies between, because names have no NUL.
func nextName(name string) string { return name + "\x01" }

// rangesFrom returns sorted, disjoint ranges that hold those names of ranges that are at least first.
func rangesFrom(ranges []NameRange, first string) []NameRange {
	var merged []NameRange
	for _, r := range slices.SortedFunc(slices.Values(ranges), func(a, b NameRange) int { return cmp.Compare(a.First, b.First) }) {
		switch n := len(merged); {
		case r.Last < first:
		case n > 0 && r.First <= merged[n-1].Last:
			merged[n-1].Last = max(merged[n-1].Last, r.Last)
		default:
			merged = append(merged, NameRange{max(r.First, first), r.Last})
		}
	}
	return merged
}

// scopeRangesAfter cuts the streams up to and including last from sorted, disjoint ranges.
func scopeRangesAfter(ranges []ScopeRange, last StreamName) []ScopeRange {
	ranges = slices.DeleteFunc(ranges, func(r ScopeRange) bool {
		return r.Channel < last.Channel || r.Channel == last.Channel && r.Last <= last.Scope
	})
	if len(ranges) > 0 && ranges[0].Channel == last.Channel {
		ranges[0].First = max(ranges[0].First, nextName(last.Scope))
	}
	return ranges
}
