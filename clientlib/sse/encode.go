package sse

import (
	"bytes"
	"encoding/json"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/fanfare-io/fanfare/clientlib"
)

// format selects how frames are encoded as server-sent events.
type format uint8

const (
	formatPlain format = iota
	formatJSON
	numFormats
)

// Event types reserved by this package.
const (
	eventFrame      = "fanfare.frame"
	eventSubscribed = "fanfare.subscribed"
	eventGap        = "fanfare.gap"
	eventCaughtUp   = "fanfare.caught_up"
	eventStatus     = "fanfare.status"
	eventClosed     = "fanfare.closed"
	eventError      = "fanfare.error"
	eventReconnect  = "fanfare.reconnect"
	eventHeartbeat  = "fanfare.heartbeat"

	reservedEventPrefix = "fanfare."
)

// encodeFrame encodes a frame as an event without an id. An encoded event consists of
// its field lines followed by a blank line.
func encodeFrame(stream clientlib.Stream, f *clientlib.Frame, encoding format) []byte {
	switch {
	case encoding == formatJSON:
		return encodeEvent("", frameJSON(stream, f))
	case isPlain(f):
		return encodeEvent(f.EventType, normalizeLineEndings(f.Payload))
	default:
		return encodeEvent(eventFrame, frameJSON(stream, f))
	}
}

// normalizeLineEndings converts CRLF and CR to LF, the only line ending that SSE data can
// contain.
func normalizeLineEndings(text []byte) []byte {
	if bytes.IndexByte(text, '\r') < 0 {
		return text
	}
	text = bytes.ReplaceAll(text, []byte("\r\n"), []byte("\n"))
	return bytes.ReplaceAll(text, []byte("\r"), []byte("\n"))
}

// isPlain reports whether f can be sent without a JSON wrapper. The payload must be text,
// and the event type must be a single line of text that is not a reserved name.
func isPlain(f *clientlib.Frame) bool {
	if !utf8.Valid(f.Payload) || bytes.IndexByte(f.Payload, 0) >= 0 {
		return false
	}
	t := f.EventType
	switch t {
	case "open", "error": // reserved by EventSource
		return false
	}
	return !strings.HasPrefix(t, reservedEventPrefix) && !strings.ContainsAny(t, "\r\n\x00") && utf8.ValidString(t)
}

// encodeEvent encodes an SSE event, with one "data:" field per line. Parsers strip one
// space after the colon, so always writing that space preserves a line's leading spaces.
func encodeEvent(event string, data []byte) []byte {
	const field = "data: "
	lines := bytes.Count(data, []byte{'\n'}) + 1
	b := make([]byte, 0, len(data)+lines*len(field)+len(event)+len("event: \n")+2)
	if event != "" {
		b = append(append(append(b, "event: "...), event...), '\n')
	}
	for more := true; more; {
		var line []byte
		line, data, more = bytes.Cut(data, []byte{'\n'})
		b = append(append(append(b, field...), line...), '\n')
	}
	return append(b, '\n')
}

type streamJSON struct {
	Channel string `json:"channel"`
	Scope   string `json:"scope"`
}

func frameJSON(stream clientlib.Stream, f *clientlib.Frame) []byte {
	v := struct {
		Stream        streamJSON          `json:"stream"`
		Position      *clientlib.Position `json:"position,omitempty"`
		Payload       *string             `json:"payload,omitempty"`
		PayloadBase64 []byte              `json:"payload_base64,omitempty"`
		ContentType   string              `json:"content_type,omitempty"`
		EventType     string              `json:"event_type,omitempty"`
		Headers       map[string]string   `json:"headers,omitempty"`
		Sender        string              `json:"sender,omitempty"`
		Created       *time.Time          `json:"created,omitempty"`
		Ephemeral     bool                `json:"ephemeral,omitempty"`
	}{
		Stream: streamJSON(stream), ContentType: f.ContentType, EventType: f.EventType,
		Headers: f.Headers, Sender: f.Sender(), Ephemeral: f.Ephemeral,
	}
	if !f.Ephemeral {
		v.Position = &f.Position
	}
	if !f.Created.IsZero() {
		created := f.Created.UTC()
		v.Created = &created
	}
	if utf8.Valid(f.Payload) {
		text := string(f.Payload)
		v.Payload = &text
	} else {
		v.PayloadBase64 = f.Payload
	}
	return jsonLine(v)
}

// jsonLine encodes v as a single line of JSON.
func jsonLine(v any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		panic(err) // callers pass only encodable types
	}
	return bytes.TrimSuffix(b.Bytes(), []byte{'\n'})
}

func encodeSubscribed(c *cursor, perStream bool) []byte {
	v := struct {
		Stream    streamJSON          `json:"stream"`
		Resumed   bool                `json:"resumed"`
		Trimmed   bool                `json:"trimmed"`
		Position  *clientlib.Position `json:"position,omitempty"`
		Ephemeral bool                `json:"ephemeral,omitempty"`
	}{Stream: streamJSON(c.relay.stream), Resumed: c.resumed(), Trimmed: c.trimmed}
	if perStream {
		v.Position, v.Ephemeral = &c.position, c.relay.carriesEphemeral()
	}
	return encodeEvent(eventSubscribed, jsonLine(v))
}

func encodeError(stream clientlib.Stream, body errorBody) []byte {
	return encodeEvent(eventError, jsonLine(struct {
		Stream streamJSON `json:"stream"`
		errorBody
	}{streamJSON(stream), body}))
}

func encodeGap(stream clientlib.Stream, g *clientlib.Gap) []byte {
	return encodeEvent(eventGap, jsonLine(struct {
		Stream      streamJSON         `json:"stream"`
		Reason      string             `json:"reason"`
		Requested   clientlib.Position `json:"requested"`
		Oldest      uint64             `json:"oldest,string"`
		Head        clientlib.Position `json:"head"`
		ResumeAfter clientlib.Position `json:"resume_after"`
	}{streamJSON(stream), g.Reason.String(), g.Requested, g.Oldest, g.Head, g.ResumeAfter}))
}

func encodeCaughtUp(stream clientlib.Stream, p clientlib.Position) []byte {
	return encodeEvent(eventCaughtUp, jsonLine(struct {
		Stream   streamJSON         `json:"stream"`
		Position clientlib.Position `json:"position"`
	}{streamJSON(stream), p}))
}

func encodeStatus(stream clientlib.Stream, listening bool) []byte {
	return encodeEvent(eventStatus, jsonLine(struct {
		Stream    streamJSON `json:"stream"`
		Listening bool       `json:"listening"`
	}{streamJSON(stream), listening}))
}

func encodeClosed(stream clientlib.Stream, closed *clientlib.Closed) []byte {
	return encodeEvent(eventClosed, jsonLine(struct {
		Stream streamJSON         `json:"stream"`
		Last   clientlib.Position `json:"last"`
		Sealed bool               `json:"sealed"`
	}{streamJSON(stream), closed.Last, closed.Sealed}))
}

func encodeHeartbeat(interval, retry time.Duration, expires time.Time) []byte {
	var expiresIn int64
	if !expires.IsZero() {
		expiresIn = max(1, time.Until(expires).Milliseconds())
	}
	return encodeEvent(eventHeartbeat, jsonLine(struct {
		Interval  int64 `json:"interval_ms"`
		Retry     int64 `json:"retry_in_ms"`
		ExpiresIn int64 `json:"expires_in_ms,omitempty"`
	}{interval.Milliseconds(), retry.Milliseconds(), expiresIn}))
}

func appendReconnect(b []byte, reason, message string, retry time.Duration, metadata map[string]string) []byte {
	b = appendRetry(b, retry)
	return append(b, encodeEvent(eventReconnect, jsonLine(struct {
		Reason   string            `json:"reason"`
		Retry    int64             `json:"retry_in_ms"`
		Message  string            `json:"message,omitempty"`
		Metadata map[string]string `json:"metadata,omitempty"`
	}{reason, retry.Milliseconds(), message, metadata}))...)
}

func appendRetry(b []byte, retry time.Duration) []byte {
	return append(strconv.AppendInt(append(b, "retry: "...), retry.Milliseconds(), 10), '\n')
}

// sealedSuffix marks a sealed stream's position in event IDs. It first appears in the ID of
// the stream's fanfare.closed event. When a client reconnects, the suffix tells the server
// that the client received that event. The position alone cannot show this, because the
// last frame has the same position.
const sealedSuffix = ".sealed"

// streamProgress is one stream's part of an event ID.
type streamProgress struct {
	position clientlib.Position
	sealed   bool
}

// jsonEventEnd is the end of an encoded event whose data is a JSON object.
const jsonEventEnd = "}\n\n"

// insertIndex adds the field "index" to the JSON event at the end of b. Events are encoded once
// for all connections, but the index differs between them.
func insertIndex(b []byte, index int) []byte {
	b = append(b[:len(b)-len(jsonEventEnd)], `,"index":`...)
	return append(strconv.AppendInt(b, int64(index), 10), jsonEventEnd...)
}

// insertID adds an id field before the blank line at the end of b. The field comes last
// because some clients store an ID as soon as they parse it. If the ID came first and the
// connection broke before the data arrived, such a client would resume without the event.
func insertID(b []byte, id []streamProgress) []byte {
	b = append(b[:len(b)-1], "id: "...)
	for i, p := range id {
		if i > 0 {
			b = append(b, ',')
		}
		b = strconv.AppendUint(b, p.position.Epoch, 10)
		b = append(b, '-')
		b = strconv.AppendUint(b, p.position.Sequence, 10)
		if p.sealed {
			b = append(b, sealedSuffix...)
		}
	}
	return append(b, "\n\n"...)
}
