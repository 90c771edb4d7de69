package backlog

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

// Limits that do not depend on configuration. Lengths are in bytes.
const (
	MaxChannelBytes        = 255
	MaxScopeBytes          = 255
	MaxIdempotencyKeyBytes = 255
	MaxTypeBytes           = 255 // applies separately to the content type and the event type
	MaxSenderBytes         = 255 // the limit on "sub" in OpenID Connect Core 1.0, section 2
	MaxHeaders             = 32
	MaxHeaderBytes         = 8 << 10 // total of a frame's header names and values
	MaxBatchFrames         = 1000
	MaxBatchBytes          = 4 << 20 // sum of Publication.Size over a batch
	DefaultMaxFrameBytes   = 1 << 20
	// MinFrameLimit is the lowest payload limit that a server accepts. It lets fanfare.send
	// queue a small payload without reading the limit.
	MinFrameLimit = 4 << 10
	// ReservedPrefix starts the channels, header names and event types that only Fanfare
	// itself may create.
	ReservedPrefix = "fanfare."
)

// GeneratedKeyWindow is how long a store keeps an idempotency key that a client library
// generated; see Publication.GeneratedKey.
const GeneratedKeyWindow = 15 * time.Minute

// Validate checks a stream's name, which may be reserved. The error is a *LimitError.
func (n StreamName) Validate() error {
	if n.Channel == "" {
		return &LimitError{"channel", "must not be empty"}
	}
	// PresencePrefix does not count towards the limits, so that it can be added to any channel.
	if err := checkName("channel", strings.TrimPrefix(n.Channel, PresencePrefix), MaxChannelBytes); err != nil {
		return err
	}
	if n.Channel == FeedChannel {
		return checkName("scope", strings.TrimPrefix(n.Scope, PresencePrefix), MaxChannelBytes)
	}
	return checkName("scope", n.Scope, MaxScopeBytes)
}

// ValidateUnreserved is like Validate, but also rejects a reserved channel.
func (n StreamName) ValidateUnreserved() error {
	return cmp.Or(n.Validate(), checkUnreserved("channel", n.Channel))
}

// IsReserved reports whether a channel, header name or event type starts with ReservedPrefix.
func IsReserved(name string) bool { return strings.HasPrefix(name, ReservedPrefix) }

func checkUnreserved(field, name string) error {
	if IsReserved(name) {
		return &LimitError{field, fmt.Sprintf("must not begin with %q, which is reserved", ReservedPrefix)}
	}
	return nil
}

// Validate checks a publication against every limit, with maxFrameBytes for the
// payload (0 means DefaultMaxFrameBytes). The error is a *LimitError.
func (p *Publication) Validate(maxFrameBytes int) error {
	if maxFrameBytes == 0 {
		maxFrameBytes = DefaultMaxFrameBytes
	}
	if err := p.Stream.ValidateUnreserved(); err != nil {
		return err
	}
	if len(p.Payload) > maxFrameBytes {
		return &LimitError{"payload", fmt.Sprintf("has %d bytes, the limit is %d", len(p.Payload), maxFrameBytes)}
	}
	if err := checkName("content_type", p.ContentType, MaxTypeBytes); err != nil {
		return err
	}
	if err := checkName("event_type", p.EventType, MaxTypeBytes); err != nil {
		return err
	}
	if err := checkUnreserved("event_type", p.EventType); err != nil {
		return err
	}
	if err := checkName("idempotency_key", p.IdempotencyKey, MaxIdempotencyKeyBytes); err != nil {
		return err
	}
	if err := ValidateSender(p.Sender); err != nil {
		return err
	}
	if err := p.checkEphemeral(); err != nil {
		return err
	}
	if e := p.Expected; e != nil {
		if e.Sequence > MaxPositionValue {
			return &LimitError{"expected_sequence", "must be below 2^63"}
		}
		if e.Epoch != nil && *e.Epoch > MaxPositionValue {
			return &LimitError{"expected_epoch", "must be below 2^63"}
		}
	}
	return ValidateHeaders(p.Headers)
}

// ValidateSender checks a [Publication.Sender]. The error is a *LimitError that names the
// token's claim, which is where the value comes from.
func ValidateSender(subject string) error { return checkName("token.sub", subject, MaxSenderBytes) }

// checkEphemeral rejects options that require a stored frame.
func (p *Publication) checkEphemeral() error {
	switch {
	case !p.Ephemeral:
		return nil
	case p.IdempotencyKey != "":
		return &LimitError{"idempotency_key", "must be empty for an ephemeral frame, which is not stored"}
	case p.Expected != nil:
		return &LimitError{"expected_sequence", "must not be set for an ephemeral frame, which is not numbered"}
	case p.Seal:
		return &LimitError{"seal", "must not be set for an ephemeral frame; seal the stream separately"}
	default:
		return nil
	}
}

// ValidateBatch checks the arguments of PublishBatch; see [Publication.Validate] for
// maxFrameBytes. The error is a *LimitError, wrapped in a *BatchError if it concerns a
// single frame.
func ValidateBatch(batch []Publication, maxFrameBytes int) error {
	if len(batch) == 0 {
		return &LimitError{"frames", "must not be empty"}
	}
	if len(batch) > MaxBatchFrames {
		return &LimitError{"frames", fmt.Sprintf("has %d entries, the limit is %d", len(batch), MaxBatchFrames)}
	}
	totalBytes := 0
	for i := range batch {
		if err := batch[i].Validate(maxFrameBytes); err != nil {
			return &BatchError{Index: i, Err: err}
		}
		totalBytes += batch[i].Size()
	}
	if totalBytes > MaxBatchBytes {
		return &LimitError{"frames", fmt.Sprintf("has %d bytes, the limit is %d", totalBytes, MaxBatchBytes)}
	}
	return nil
}

// ValidateClose checks the arguments of CloseStream. The error is a *LimitError.
func ValidateClose(stream StreamName, epoch *uint64) error {
	if err := stream.ValidateUnreserved(); err != nil {
		return err
	}
	if epoch != nil && *epoch > MaxPositionValue {
		return &LimitError{"expected_epoch", "must be below 2^63"}
	}
	return nil
}

// ValidateLoad checks the arguments of Load. The error is a *LimitError.
func ValidateLoad(requests []LoadRequest) error {
	if n := len(requests); n > MaxLoadRequests {
		return &LimitError{"requests", fmt.Sprintf("has %d entries, the limit is %d", n, MaxLoadRequests)}
	}
	for i := range requests {
		if err := requests[i].Stream.Validate(); err != nil {
			return err
		}
	}
	return nil
}

// ValidateKnownStates checks the stream states passed to [Reader.Changed]. The error is a
// *LimitError.
func ValidateKnownStates(known []StreamState) error {
	if n := len(known); n > MaxLoadRequests {
		return &LimitError{"known", fmt.Sprintf("has %d entries, the limit is %d", n, MaxLoadRequests)}
	}
	for i := range known {
		if err := known[i].Stream.Validate(); err != nil {
			return err
		}
	}
	return nil
}

// Size returns the size of p in bytes, as counted toward batch and queue limits.
func (p *Publication) Size() int {
	n := len(p.Payload) + len(p.ContentType) + len(p.EventType) + len(p.IdempotencyKey) + len(p.Stream.Channel) + len(p.Stream.Scope)
	for k, v := range p.Headers {
		n += len(k) + len(v)
	}
	return n + EscapeBytes(p.Headers)
}

// EncodeHeaders returns headers as a JSON object with sorted keys, or "" if there are none. Apart
// from its punctuation, the result is at most twice the size that the limits count.
func EncodeHeaders(headers map[string]string) string {
	if len(headers) == 0 {
		return ""
	}
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false) // the limits do not count those escapes
	_ = encoder.Encode(headers)  // Maps of strings always marshal.
	return strings.TrimSuffix(text.String(), "\n")
}

// EscapeBytes returns what the limits add to the length of header values: five bytes for each
// control character below U+0020, except tabs and line breaks. Headers are stored and announced as
// JSON, in which such a character takes up to six bytes (RFC 8259, section 7).
func EscapeBytes(headers map[string]string) (n int) {
	for _, value := range headers {
		for i := range len(value) {
			if b := value[i]; b < ' ' && b != '\t' && b != '\n' && b != '\r' {
				n += len(`\u0001`) - 1
			}
		}
	}
	return n
}

// checkName verifies that s is valid UTF-8 of at most maxBytes, without control
// characters. Names appear in logs, psql output and server-sent events. In a server-sent
// event, a line break in the event type could inject forged events.
func checkName(field, s string, maxBytes int) error {
	if len(s) > maxBytes {
		return &LimitError{field, fmt.Sprintf("has %d bytes, the limit is %d", len(s), maxBytes)}
	}
	if !utf8.ValidString(s) {
		return &LimitError{field, "is not valid UTF-8"}
	}
	for _, r := range s {
		// These ranges are the Unicode control characters (category Cc).
		if r < 0x20 || (r >= 0x7f && r <= 0x9f) {
			return &LimitError{field, fmt.Sprintf("contains the control character U+%04X", r)}
		}
	}
	return nil
}

// ValidateHeaders checks the headers of a frame or task. The error is a *LimitError.
func ValidateHeaders(headers map[string]string) error {
	if len(headers) > MaxHeaders {
		return &LimitError{"headers", fmt.Sprintf("has %d entries, the limit is %d", len(headers), MaxHeaders)}
	}
	escapeBytes := EscapeBytes(headers)
	totalBytes := escapeBytes
	for name, value := range headers {
		if name == "" {
			return &LimitError{"headers", "has an entry with an empty name"}
		}
		if err := checkName("headers", name, MaxHeaderBytes); err != nil {
			return err
		}
		if IsReserved(name) {
			return &LimitError{"headers", fmt.Sprintf("has an entry %.64q whose name begins with %q, which is reserved", name, ReservedPrefix)}
		}
		if !utf8.ValidString(value) {
			return &LimitError{"headers", fmt.Sprintf("has an entry %.64q whose value is not valid UTF-8", name)}
		}
		// PostgreSQL text cannot contain NUL.
		if strings.IndexByte(value, 0) >= 0 {
			return &LimitError{"headers", fmt.Sprintf("has an entry %.64q whose value contains the control character U+0000", name)}
		}
		totalBytes += len(name) + len(value)
	}
	if totalBytes > MaxHeaderBytes {
		message := fmt.Sprintf("has %d bytes, the limit is %d", totalBytes, MaxHeaderBytes)
		if escapeBytes > 0 {
			message += "; control characters other than tabs and line breaks count as 6 bytes"
		}
		return &LimitError{"headers", message}
	}
	return nil
}
