package backlog

import "strings"

// The headers that a feed adds to each frame. They do not count towards the header limits.
const (
	// HeaderScope holds the scope of the source stream.
	HeaderScope = ReservedPrefix + "scope"
	// HeaderPosition holds the frame's position in the source stream. In a marker frame, it
	// holds the stream's final position.
	HeaderPosition = ReservedPrefix + "position"
)

// The event types of the marker frames that report the end of a source stream in a feed.
const (
	EventSourceSealed = ReservedPrefix + "source_sealed"
	EventSourceClosed = ReservedPrefix + "source_closed"
)

// Feed returns the name of a channel's feed; see [Policy.FeedBacklog].
func Feed(channel string) StreamName { return StreamName{Channel: FeedChannel, Scope: channel} }

// CheckFeedEnabled returns a *LimitError if the stream is a feed that is not enabled.
func (l *Loaded) CheckFeedEnabled() error {
	if !l.FeedDisabled {
		return nil
	}
	channel := ShellQuote(l.State.Stream.Scope)
	if strings.HasPrefix(l.State.Stream.Scope, "-") {
		channel = "-- " + channel // it would be taken for a flag
	}
	return &LimitError{"scope", "names a channel whose feed is disabled; enable it with: fanfare policy set --feed-backlog 100000 " + channel}
}
