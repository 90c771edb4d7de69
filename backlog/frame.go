package backlog

import (
	"maps"
	"time"
)

// SenderHeader is the header of a Frame that holds its [Publication.Sender].
const SenderHeader = ReservedPrefix + "sender"

// StreamName identifies a stream, the unit of ordering and replay. Names are compared
// bytewise, without case folding or normalization.
type StreamName struct {
	// Channel is the topic, such as "orders": 1 to 255 bytes.
	Channel string
	// Scope selects a stream within the channel, such as an order ID: 0 to 255 bytes.
	Scope string
}

// Frame is a published message. Payload and Headers are shared between receivers and
// must not be modified.
type Frame struct {
	// Position locates a durable (stored) frame in its stream. An ephemeral frame instead
	// carries the stream's head (newest position) at publish time. The head's sequence is 0 if
	// no durable frame has been published since the stream was created or reopened.
	Position Position
	// Ephemeral frames are not stored and have no sequence number. They reach only the
	// clients subscribed at commit time.
	Ephemeral bool
	// ContentType and EventType are set by the publisher, 0 to 255 bytes each.
	ContentType string
	EventType   string
	// Headers holds the publisher's headers and SenderHeader. It is nil if there are none.
	Headers map[string]string
	// Payload is opaque to Fanfare and may be empty. The store limits its size.
	Payload []byte
	// Created is the publish time by the store's clock, in UTC with microsecond
	// precision. Clocks can jump, so order frames by sequence instead.
	Created time.Time
}

// Publication is a request to publish one frame.
type Publication struct {
	Stream StreamName
	// Ephemeral delivers the frame to current subscribers without storing it. This option
	// cannot be combined with IdempotencyKey, Expected or Seal.
	Ephemeral   bool
	Payload     []byte
	ContentType string
	EventType   string
	Headers     map[string]string
	// Sender is the publisher's verified subject, or empty: up to MaxSenderBytes without control
	// characters. It counts toward no other limit, and a retry may have a different one.
	Sender string
	// IdempotencyKey (optional, up to 255 bytes) makes retries safe: publishing to the
	// same stream with the same key returns the original frame's position.
	IdempotencyKey string
	// GeneratedKey marks an IdempotencyKey that a client generated only for its own retries.
	// Such a key is kept for GeneratedKeyWindow. GeneratedKey is ignored if IdempotencyKey
	// is empty.
	GeneratedKey bool
	// Expected, if not nil, makes the publish conditional on the stream's head.
	Expected *Expectation
	// Seal makes this frame the last one: the stream is atomically marked as complete, and
	// later publishes fail. A retry with the same idempotency key must have the same value
	// of Seal, or it is rejected as a conflict.
	Seal bool
}

// FrameHeaders returns a copy of p.Headers with SenderHeader added if p has a sender, or nil
// if the frame has no headers.
func (p *Publication) FrameHeaders() map[string]string {
	if len(p.Headers) == 0 && p.Sender == "" {
		return nil
	}
	headers := make(map[string]string, len(p.Headers)+1)
	maps.Copy(headers, p.Headers)
	if p.Sender != "" {
		headers[SenderHeader] = p.Sender
	}
	return headers
}

// Expectation is a precondition on a stream's head, checked atomically with the publish.
// A closed or nonexistent stream has sequence 0.
type Expectation struct {
	Sequence uint64
	// Epoch, if not nil, must equal the epoch of the head's position.
	Epoch *uint64
}

// Outcome is the result of a successful publish. It is zero for an ephemeral frame.
type Outcome struct {
	// Position is the new frame's position or, for a duplicate, the original's.
	Position Position
	// Duplicate is true if the idempotency key was already used and nothing was stored.
	Duplicate bool
}
