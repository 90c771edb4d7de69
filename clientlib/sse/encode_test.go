package sse_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	gosse "github.com/tmaxmax/go-sse"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// parseThirdParty parses an event stream with an independent library.
func parseThirdParty(text []byte) (events []event, err error) {
	for e, err := range gosse.Read(bytes.NewReader(text), &gosse.ReadConfig{MaxEventSize: len(text) + 1}) {
		if err != nil {
			return nil, err
		}
		kind := e.Type
		if kind == "" {
			kind = "message"
		}
		events = append(events, event{kind: kind, data: e.Data, id: e.LastEventID})
	}
	return events, nil
}

// parseStrict parses an event stream with this package's test parser, which rejects
// malformed input.
func parseStrict(source io.Reader) (events []event, err error) {
	p := newParser(source)
	for {
		e, err := p.next()
		if errors.Is(err, errEnded) {
			return events, nil
		}
		if err != nil {
			return nil, err
		}
		events = append(events, e)
	}
}

// decodeFrame reconstructs a frame from an event as the package documentation describes.
func decodeFrame(e event, asJSON bool) (f clientlib.Frame, err error) {
	if e.kind != "fanfare.frame" && !asJSON {
		f.Payload, f.EventType = []byte(e.data), e.kind
		if e.kind == "message" {
			f.EventType = ""
		}
		f.Position, err = clientlib.ParsePosition(e.id)
		return f, err
	}
	var d eventData
	if err := json.Unmarshal([]byte(e.data), &d); err != nil {
		return f, fmt.Errorf("%q: %w", e.data, err)
	}
	f = clientlib.Frame{EventType: d.EventType, Payload: d.PayloadBase64, Ephemeral: d.Ephemeral, ContentType: d.ContentType, Headers: d.Headers}
	if d.Payload != nil {
		f.Payload = []byte(*d.Payload)
	}
	if d.Created != nil {
		f.Created = *d.Created
	}
	if d.Position != "" {
		f.Position, err = clientlib.ParsePosition(d.Position)
	}
	return f, err
}

// checkEncoding verifies that f round-trips in the plain and JSON formats, with both
// parseStrict and parseThirdParty, and without affecting the frames around it.
func checkEncoding(t testing.TB, f clientlib.Frame) {
	t.Helper()
	s := clientlib.Stream{Channel: "orders", Scope: "7"}
	f.Position = clientlib.Position{Epoch: 1<<63 - 1, Sequence: 2}
	before := clientlib.Frame{Payload: []byte("before"), Position: clientlib.Position{Epoch: 5, Sequence: 1}}
	after := clientlib.Frame{Payload: []byte("after"), Position: clientlib.Position{Epoch: 5, Sequence: 3}}
	for _, asJSON := range []bool{false, true} {
		var text []byte
		for _, frame := range []*clientlib.Frame{&before, &f, &after} {
			text = append(text, sse.EncodeFrame(s, frame, asJSON)...)
		}
		events, err := parseStrict(bytes.NewReader(text))
		require.NoError(t, err, "%.300q", text)
		thirdPartyEvents, err := parseThirdParty(text)
		require.NoError(t, err, "%.300q", text)
		require.Equal(t, thirdPartyEvents, events)
		require.Len(t, events, 3)
		for i, want := range []*clientlib.Frame{&before, &f, &after} {
			got, err := decodeFrame(events[i], asJSON)
			require.NoError(t, err)
			if !asJSON && want.EventType == "message" { // "message" is SSE's default type, which decodeFrame returns as ""
				got.EventType = "message"
			}
			payload := string(want.Payload)
			if !asJSON && events[i].kind != "fanfare.frame" {
				payload = strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(payload)
			}
			require.Equal(t, payload, string(got.Payload))
			require.Equal(t, strings.ToValidUTF8(want.EventType, "\ufffd"), got.EventType)
			require.Equal(t, want.Position, got.Position)
			require.Equal(t, want.Position.String(), events[i].id)
		}
	}
}

// Event types that could inject fields or impersonate reserved events.
var hostileEventTypes = []string{
	"", " ", " x", "x:y", "data", "id: 1", "message", "open", "error", "fanfare.gap", "fanfare.frame", "fanfare.", "fanfare",
	"x\ndata: forged\n\nid: 1", "a\rb", "a\r\nb", "a\x00b", "a\u0085b", "a\u2028b\u2029", "\ufeff", "ünï😀", "\xff",
}

// Payloads that SSE encoders commonly mishandle.
var hostilePayloads = []string{
	"", " ", "\n", "\n\n", "\r", "\r\n", "\n\r", "a\n", "\na", "a\rb", "a\r\nb", "\x00", "a\x00b", ":", ": comment", "data: x\n\nid: 9-9",
	"\ufeff", "\ufeffx", "x\ufeff", "\u2028\u2029\u0085", "\xff", "\xc3", "é", "😀", "\xed\xa0\x80", "{\"stream\":1}", "retry: 1", "id\n", "event: x\ndata: y\n\n",
}

func TestEncode_RoundTrip(t *testing.T) {
	t.Parallel()
	for b := range 256 {
		checkEncoding(t, clientlib.Frame{Payload: []byte{byte(b)}})
		checkEncoding(t, clientlib.Frame{Payload: []byte{'a', byte(b), 'z'}, EventType: "kind"})
		checkEncoding(t, clientlib.Frame{Payload: []byte("x"), EventType: "a" + string(rune(b)) + "z"})
	}
	for _, eventType := range hostileEventTypes {
		for _, payload := range hostilePayloads {
			checkEncoding(t, clientlib.Frame{Payload: []byte(payload), EventType: eventType})
		}
	}
	repeatCount := testenv.Scale(32<<10, 1<<20)
	for _, pattern := range []string{"xxxx", "\n", "é\r", "\xff"} {
		checkEncoding(t, clientlib.Frame{Payload: []byte(strings.Repeat(pattern, repeatCount))})
	}
}

func FuzzEncode(f *testing.F) {
	for i, eventType := range hostileEventTypes {
		f.Add([]byte(hostilePayloads[i%len(hostilePayloads)]), eventType)
	}
	for i, payload := range hostilePayloads {
		f.Add([]byte(payload), hostileEventTypes[i%len(hostileEventTypes)])
	}
	f.Fuzz(func(t *testing.T, payload []byte, eventType string) {
		// The event type is a protobuf string, so real frames never have invalid UTF-8 in it.
		checkEncoding(t, clientlib.Frame{Payload: payload, EventType: strings.ToValidUTF8(eventType, "")})
	})
}

func TestEncode_CarriageReturnsKeepEventType(t *testing.T) {
	frame := &clientlib.Frame{Payload: []byte("a\r\nb\rc"), EventType: "comment", Ephemeral: true}
	require.Equal(t, "event: comment\ndata: a\ndata: b\ndata: c\n\n", string(sse.EncodeFrame(clientlib.Stream{}, frame, false)))
}

func TestEncode_JSONFields(t *testing.T) {
	created := time.Date(2026, 1, 2, 15, 4, 5, 123456000, time.UTC)
	want := clientlib.Frame{
		Position: clientlib.Position{Epoch: 1<<63 - 1, Sequence: 1<<63 - 2}, Payload: []byte("<p>\r\n"), ContentType: "text/html", EventType: "a",
		Headers: map[string]string{"n": "v\r\n"}, Created: created,
	}
	encoded := sse.EncodeFrame(clientlib.Stream{Channel: "o", Scope: "1"}, &want, true)
	const text = `data: {"stream":{"channel":"o","scope":"1"},"position":"9223372036854775807-9223372036854775806","payload":"<p>\r\n",` +
		`"content_type":"text/html","event_type":"a","headers":{"n":"v\r\n"},"created":"2026-01-02T15:04:05.123456Z"}` +
		"\nid: 9223372036854775807-9223372036854775806\n\n"
	require.Equal(t, text, string(encoded))
	ephemeral := sse.EncodeFrame(clientlib.Stream{Channel: "o"}, &clientlib.Frame{Payload: []byte{0xff}, Ephemeral: true}, true)
	require.Equal(t, `data: {"stream":{"channel":"o","scope":""},"payload_base64":"/w==","ephemeral":true}`+"\n\n", string(ephemeral))
}

// The test parser must handle all line endings, comments and a byte order mark, wherever
// the input is split.
func TestParser_FollowsStandard(t *testing.T) {
	const text = "\ufeff: hello\nretry: 10\nid: 1\nevent:a\ndata:x\ndata:  y\n\nid: 2\ndata: \ufeffz\n\ndata:\n\n:\n"
	want := []event{{"a", "x\n y", "1"}, {"message", "\ufeffz", "2"}, {"message", "", "2"}}
	for _, lineEnding := range []string{"\n", "\r\n", "\r"} {
		stream := strings.ReplaceAll(text, "\n", lineEnding)
		for splitAt := range len(stream) {
			got, err := parseStrict(io.MultiReader(strings.NewReader(stream[:splitAt]), strings.NewReader(stream[splitAt:])))
			require.NoError(t, err)
			require.Equal(t, want, got, "split at %d, line ending %q", splitAt, lineEnding)
		}
	}
	for _, invalidInput := range []string{"data: x", "data: x\n", "x: y\n\n", "data\n\n", "data: \xff\n\n", "retry: 1s\n\n"} {
		_, err := parseStrict(strings.NewReader(invalidInput))
		require.Error(t, err, "%q", invalidInput)
	}
}
