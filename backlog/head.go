package backlog

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"
)

// Prefix selects the streams of one channel whose scopes start with the same bytes.
type Prefix struct{ Channel, ScopePrefix string }

// Validate checks the arguments of a watch. The error is a *LimitError.
func (p Prefix) Validate() error {
	return cmp.Or(StreamName{Channel: p.Channel}.ValidateUnreserved(), checkName("scope_prefix", p.ScopePrefix, MaxScopeBytes))
}

// Contains reports whether p selects the stream.
func (p Prefix) Contains(stream StreamName) bool {
	return stream.Channel == p.Channel && strings.HasPrefix(stream.Scope, p.ScopePrefix)
}

func (p Prefix) String() string {
	return fmt.Sprintf("channel %q, scope prefix %q", p.Channel, p.ScopePrefix)
}

// HeadReader reads the newest frames of many streams of one channel.
type HeadReader interface {
	// ReadHeads returns the first streams within the request's ranges, in one snapshot. It costs an
	// index lookup for each range and each frame. origin is checked as in [Reader.Load].
	ReadHeads(ctx context.Context, origin uint64, request HeadsRequest) (HeadsPage, error)
}

// HeadsRequest selects streams of a channel, which must not be reserved.
type HeadsRequest struct {
	Channel string
	// Scopes must be sorted and disjoint.
	Scopes []NameRange
	// MaxStreams must be positive.
	MaxStreams int
	// MaxBytes ends the page at the frame with which the payloads reach this size. Zero asks for no
	// frames, which is several times cheaper.
	MaxBytes int
}

// HeadsPage is the result of a HeadsRequest.
type HeadsPage struct {
	// Heads is sorted bytewise by scope. It includes streams without a frame, so that a read takes a
	// bounded time however many of those there are.
	Heads []Head
	// NotBefore is as in [Loaded].
	NotBefore time.Time
}

// Head is the frame of a stream that a new subscription would replay last.
type Head struct {
	Scope       string
	StreamEpoch uint64
	// Frame is zero if the stream is closed, or has no frame to replay. If the request asks for no
	// frames, only Position is set, and the frame may have been created before NotBefore.
	Frame Frame
}

// IsFull reports whether a page has reached a limit of its request, so that more streams may follow.
func (p *HeadsPage) IsFull(request *HeadsRequest) bool {
	bytes := 0
	for i := range p.Heads {
		bytes += len(p.Heads[i].Frame.Payload)
	}
	return len(p.Heads) >= request.MaxStreams || request.MaxBytes > 0 && bytes >= request.MaxBytes
}

// Advance removes the scopes up to and including last from the request.
func (r *HeadsRequest) Advance(last string) { r.Scopes = rangesFrom(r.Scopes, nextName(last)) }
