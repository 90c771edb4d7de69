package clientlib

// Event types of the marker frames in a feed. A marker has no payload, and reports that the
// stream in [Frame.Source] was sealed or closed.
const (
	EventTypeSourceSealed = "fanfare.source_sealed"
	EventTypeSourceClosed = "fanfare.source_closed"
)

// Feed returns the stream that carries a copy of every durable frame of a channel, from all
// scopes. Each scope's frames keep their order. Use [Frame.Source] to tell the scopes apart.
//
// Reading the feed fails with [ReasonInvalidField] unless the channel's policy sets
// feed_backlog. A token needs a subscribe permission that names the channel "fanfare.feed".
func Feed(channel string) Stream { return Stream{Channel: "fanfare.feed", Scope: channel} }

// Source identifies the original of a frame in a feed.
type Source struct {
	// Scope is the scope to which the frame was published.
	Scope string
	// Position is the frame's position in that stream or, for a marker, the stream's final
	// position. To resume the feed itself, use [Frame.Position].
	Position Position
}

// Source returns where a feed's frame was published. It returns false for frames of other streams.
func (f *Frame) Source() (Source, bool) {
	text, ok := f.Headers["fanfare.position"]
	if !ok {
		return Source{}, false
	}
	position, err := ParsePosition(text)
	return Source{Scope: f.Headers["fanfare.scope"], Position: position}, err == nil
}
