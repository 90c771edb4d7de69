package sqlitebacklog

import (
	"maps"

	"github.com/fanfare-io/fanfare/backlog"
)

// feedBacklog returns the backlog of a channel's feed, or nil if the feed is disabled.
func (s *Store) feedBacklog(channel string) *uint64 {
	if set := s.reads.policies.set.Load(); set != nil {
		return set.exact[channel].FeedBacklog
	}
	return nil
}

// streamBounds returns a stream's effective retention bounds.
func (s *Store) streamBounds(name backlog.StreamName) backlog.Bounds {
	bounds := s.bounds(name.Channel)
	if name.Channel == backlog.FeedChannel {
		bounds.RetentionAge = s.bounds(name.Scope).RetentionAge
		if frames := s.feedBacklog(name.Scope); frames != nil {
			bounds.Backlog = *frames
		}
	}
	return bounds
}

// copyToFeed appends a frame to the feed of source's channel, if there is one. The frame
// refers to source's current head.
func (t *transaction) copyToFeed(source *streamRow, p *backlog.Publication) {
	if source.feed == nil {
		return
	}
	headers := map[string]string{backlog.HeaderScope: source.name.Scope, backlog.HeaderPosition: source.position().String()}
	maps.Copy(headers, p.Headers)
	t.appendFrame(source.feed, &publication{
		Publication: backlog.Publication{Stream: source.feed.name, Payload: p.Payload, ContentType: p.ContentType, EventType: p.EventType, Headers: headers},
		headersJSON: backlog.EncodeHeaders(headers),
	})
}

// markFeed appends a marker frame to the feed of source's channel, if there is one.
func (t *transaction) markFeed(source *streamRow, eventType string) {
	t.copyToFeed(source, &backlog.Publication{EventType: eventType, Payload: []byte{}}) // nil would be stored as NULL
}
