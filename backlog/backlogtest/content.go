package backlogtest

import (
	"bytes"
	"context"
	"fmt"
	"strings"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var contentTests = []test{
	{"Payloads", testPayloads},
	{"Headers", testHeaders},
	{"ContentAndEventTypes", testContentAndEventTypes},
	{"SpecialNames", testSpecialNames},
	{"NamesAreComparedByteByByte", testNamesStayDistinct},
	{"ManyScopes", testManyScopes},
}

// allBytes returns every byte value, including NUL and invalid UTF-8.
func allBytes() []byte {
	b := make([]byte, 256)
	for i := range b {
		b[i] = byte(i)
	}
	return b
}

// binaryPayload returns n bytes that cycle through all byte values.
func binaryPayload(n int) []byte {
	return bytes.Repeat(allBytes(), n/256+1)[:n]
}

// roundTrip publishes p and asserts that both Load and ReadPage return it unchanged.
func (h *harness) roundTrip(p backlog.Publication) {
	h.Helper()
	position := h.publish(p)
	loaded := h.load(backlog.LoadRequest{Stream: p.Stream, MaxFrames: 1, MaxBytes: 1})
	if len(loaded.Frames) != 1 || loaded.Frames[0].Position != position {
		h.Fatalf("load returned %v, want one frame at %s", framePositions(loaded.Frames), position)
	}
	expectSameContent(h, loaded.Frames[0], p)
	page := h.page(pageRequestAfter(p.Stream, loaded.Before))
	if len(page.Frames) != 1 || page.Frames[0].Position != position {
		h.Fatalf("page returned %v, want one frame at %s", framePositions(page.Frames), position)
	}
	expectSameContent(h, page.Frames[0], p)
}

func testPayloads(h *harness) {
	stream := streamName("payloads")
	for _, payload := range [][]byte{
		{}, nil, {0}, {0, 0, 0}, []byte("\n"), []byte("\\x00"), []byte("\\000"), []byte("\ufeffBOM"), []byte("invalid \xff\xfe\xc0\x80"),
		[]byte(`{"nul":"\u0000"}`), []byte(strings.Repeat("😀", 1999)), []byte(strings.Repeat("e\u0301", 3000)), allBytes(),
	} {
		h.roundTrip(backlog.Publication{Stream: stream, Payload: payload})
	}
	// Sizes around PostgreSQL's NOTIFY limit (8,000 bytes) and page size (8 KiB).
	for _, n := range []int{1990, 2000, 4095, 4096, 4097, 5700, 5800, 5900, 5999, 6000, 7999, 8000, 8001, 8192, 10_000, 100_000} {
		h.roundTrip(backlog.Publication{Stream: stream, Payload: binaryPayload(n)})
	}
	h.roundTrip(backlog.Publication{Stream: stream, Payload: binaryPayload(backlog.DefaultMaxFrameBytes)})
}

func testHeaders(h *harness) {
	stream := streamName("headers")
	maxHeaders := map[string]string{}
	for i := range backlog.MaxHeaders {
		key := fmt.Sprintf("header %02d", i)
		maxHeaders[key] = strings.Repeat("v", backlog.MaxHeaderBytes/backlog.MaxHeaders-len(key))
	}
	for _, headers := range []map[string]string{
		nil, {}, {"a": ""}, {"A": "1", "a": "2"}, {`quote"`: `back\slash`, "'": "\u0001\t\r\n\u0085\u2028", "ключ": "значение", "😀": "👍"},
		{"escape": `\u0000`, "surrogate": `\ud800`, "json": `{"a":[1,2,null]}`, "number": "1e400", " space ": "  "}, maxHeaders,
	} {
		h.roundTrip(backlog.Publication{Stream: stream, Payload: []byte("x"), Headers: headers})
		h.roundTrip(backlog.Publication{Stream: stream, Headers: headers})
		h.roundTrip(backlog.Publication{Stream: stream, Headers: headers, Sender: strings.Repeat(`"`, backlog.MaxSenderBytes)})
	}
}

func testContentAndEventTypes(h *harness) {
	stream := streamName("types")
	for _, s := range []string{"text/plain; charset=utf-8", "a|b", `"';--`, "%s$1", "Ünïcödé", strings.Repeat("é", 127) + "x", "fanfare"} {
		h.roundTrip(backlog.Publication{Stream: stream, ContentType: s, EventType: s, IdempotencyKey: s, Payload: []byte(s)})
	}
}

// specialNames are chosen to reveal SQL injection bugs. Some of the names would also collide
// if a store applied faulty escaping, Unicode normalization or case folding.
var specialNames = []string{
	`a"b`, `a'b`, `a;b`, `a--b`, `"; NOTIFY x, 'y`, `pg_sleep(5)`, `$1`, `%s`, `a\b`, `😀`, `select`, `fanfare`, `Fanfare.streams`,
	"orders", "Orders", "ORDERS", "a:b", "a_b", "a-b", "a b", "a/b", "a.b", "a|b", "a,b", "{a,b}", `{"a"}`, "NULL", "null", " ", "  ",
	"é", "e\u0301", "\u00a0", "\u200b", "a\u2028b", "ß", "SS", "ı", "I", "i", "https://example.com/channels?x=1#y",
}

func testSpecialNames(h *harness) {
	longestName := strings.Repeat("é", 127) + "x" // 255 bytes
	names := append([]string{longestName}, specialNames...)
	var streams []backlog.StreamName
	for _, name := range names {
		streams = append(streams, streamName(name), streamName("fixed", name), streamName(name, name))
	}
	batch := make([]backlog.Publication, len(streams))
	for i, s := range streams {
		batch[i] = durable(s, s.Channel+"\x00"+s.Scope)
	}
	for i, outcome := range h.publishBatch(batch) {
		equal(h, fmt.Sprintf("sequence in %q", streams[i]), outcome.Position.Sequence, 1)
	}
	for i, s := range streams {
		h.publish(durable(s, "second"))
		loaded := h.load(allFramesRequest(s))
		equalAll(h, fmt.Sprintf("payloads of %q", s), payloads(loaded.Frames), []string{string(batch[i].Payload), "second"})
		equal(h, "name in the state", loaded.State.Stream, s)
	}
}

// Two streams must stay distinct even if concatenating the channel and scope gives the
// same string for both, or if their names differ only in spaces.
func testNamesStayDistinct(h *harness) {
	streams := []backlog.StreamName{streamName("ab", "c"), streamName("a", "bc"), streamName("abc"), streamName("abc", " "), streamName("ab ", "c"), streamName("ab", " c")}
	for i, s := range streams {
		equal(h, fmt.Sprintf("sequence in %q", s), h.publish(durable(s, fmt.Sprint(i))).Sequence, 1)
	}
	for i, s := range streams {
		equalAll(h, fmt.Sprintf("payloads of %q", s), payloads(h.load(allFramesRequest(s)).Frames), []string{fmt.Sprint(i)})
	}
}

// Streams with different scopes must stay distinct. The test uses enough scopes to cause
// collisions if a store identified streams by a 16-bit hash.
func testManyScopes(h *harness) {
	total := testenv.Scale(1000, 5000)
	for start := 0; start < total; start += backlog.MaxBatchFrames {
		batch := make([]backlog.Publication, backlog.MaxBatchFrames)
		for i := range batch {
			// Multiplying by a large odd number yields unique, random-looking scopes.
			scope := fmt.Sprintf("%x", uint64(start+i)*0x9e3779b97f4a7c15)
			batch[i] = durable(streamName("scopes", scope), scope)
		}
		h.publishBatch(batch)
		requests := make([]backlog.LoadRequest, len(batch))
		for i := range batch {
			requests[i] = allFramesRequest(batch[i].Stream)
		}
		result, err := h.Load(h.context(), 0, requests)
		require.NoError(h, err)
		for i, loaded := range result.Streams {
			equalAll(h, "payloads", payloads(loaded.Frames), []string{batch[i].Stream.Scope})
		}
	}
}

var limitTests = []test{
	{"InvalidFields", testInvalidFields},
	{"ExactlyTheLimit", testExactLimits},
	{"BatchLimits", testBatchLimits},
	{"AllMethodsValidateNames", testNameValidation},
	{"LoadRequests", testLoadRequestLimit},
	{"RejectionIsIsolated", testRejectionIsolated},
}

// invalidCase modifies a publication so that one field violates a limit.
type invalidCase struct {
	field, reason string
	change        func(*backlog.Publication)
}

func invalidCases() []invalidCase {
	tooLong := strings.Repeat("x", 256)
	headers := func(n, size int) map[string]string {
		m := make(map[string]string, n)
		for i := range n {
			m[fmt.Sprintf("h%04d", i)] = strings.Repeat("v", size)
		}
		return m
	}
	list := []invalidCase{
		{"channel", "empty", func(p *backlog.Publication) { p.Stream.Channel = "" }},
		{"channel", "reserved", func(p *backlog.Publication) { p.Stream.Channel = "fanfare.feed" }},
		{"headers", "reserved name", func(p *backlog.Publication) { p.Headers = map[string]string{"fanfare.sender": "x"} }},
		{"event_type", "reserved", func(p *backlog.Publication) { p.EventType = "fanfare.gap" }},
		{"payload", "too long", func(p *backlog.Publication) { p.Payload = make([]byte, backlog.DefaultMaxFrameBytes+1) }},
		{"headers", "too many", func(p *backlog.Publication) { p.Headers = headers(backlog.MaxHeaders+1, 1) }},
		{"headers", "too long", func(p *backlog.Publication) { p.Headers = headers(1, backlog.MaxHeaderBytes-4) }},
		{"headers", "empty name", func(p *backlog.Publication) { p.Headers = map[string]string{"": "x"} }},
		{"headers", "control character in a name", func(p *backlog.Publication) { p.Headers = map[string]string{"a\nb": "x"} }},
		{"headers", "invalid UTF-8 in a value", func(p *backlog.Publication) { p.Headers = map[string]string{"a": "\xff"} }},
		{"headers", "NUL in a value", func(p *backlog.Publication) { p.Headers = map[string]string{"a": "x\x00"} }},
		{"expected_sequence", "2^63", func(p *backlog.Publication) { p.Expected = &backlog.Expectation{Sequence: 1 << 63} }},
		{"expected_epoch", "2^63", func(p *backlog.Publication) { *p = withExpectedHead(*p, 1, 1<<63) }},
	}
	for field, set := range map[string]func(*backlog.Publication, string){
		"channel":         func(p *backlog.Publication, s string) { p.Stream.Channel = s },
		"scope":           func(p *backlog.Publication, s string) { p.Stream.Scope = s },
		"token.sub":       func(p *backlog.Publication, s string) { p.Sender = s },
		"content_type":    func(p *backlog.Publication, s string) { p.ContentType = s },
		"event_type":      func(p *backlog.Publication, s string) { p.EventType = s },
		"idempotency_key": func(p *backlog.Publication, s string) { p.IdempotencyKey = s },
	} {
		for reason, value := range map[string]string{
			"too long": tooLong, "too long in bytes": strings.Repeat("é", 128), "invalid UTF-8": "a\xc3", "overlong UTF-8": "\xc0\xaf",
			"surrogate": "\xed\xa0\x80", "NUL": "a\x00b", "tab": "a\tb", "line feed": "a\nb", "carriage return": "a\rb", "DEL": "a\x7f", "C1 control character": "a\u0085b",
		} {
			list = append(list, invalidCase{field, reason, func(p *backlog.Publication) { set(p, value) }})
		}
	}
	return list
}

func testInvalidFields(h *harness) {
	for _, tc := range invalidCases() {
		label := tc.field + " " + tc.reason
		p := durable(streamName("rejected"), "x")
		tc.change(&p)
		_, err := h.tryPublish(p)
		equal(h, label+": field", requireErrorAs[*backlog.LimitError](h, label, err).Field, tc.field)
		_, err = h.PublishBatch(h.context(), []backlog.Publication{durable(streamName("good"), "x"), p})
		equal(h, label+" in a batch: field", requireErrorAs[*backlog.LimitError](h, label+" in a batch", err).Field, tc.field)
		equal(h, label+": index", requireErrorAs[*backlog.BatchError](h, label, err).Index, 1)
	}
	require.Empty(h, h.listAll(), "rejected publishes must not create streams")
}

func testExactLimits(h *harness) {
	longestName := strings.Repeat("é", 127) + "x" // 255 bytes
	p := backlog.Publication{
		Stream: streamName(longestName, longestName), ContentType: longestName, EventType: longestName, IdempotencyKey: longestName, Payload: binaryPayload(backlog.DefaultMaxFrameBytes),
		Headers: map[string]string{"h": strings.Repeat("v", backlog.MaxHeaderBytes-1)},
	}
	h.roundTrip(p)
	equal(h, "sequence of the duplicate", h.expectDuplicate(p).Sequence, 1)
}

func testBatchLimits(h *harness) {
	stream := streamName("batch")
	_, err := h.PublishBatch(h.context(), nil)
	require.ErrorAs(h, err, new(*backlog.LimitError), "empty batch")

	batch := make([]backlog.Publication, backlog.MaxBatchFrames+1)
	for i := range batch {
		batch[i] = durable(stream, "")
	}
	_, err = h.PublishBatch(h.context(), batch)
	require.ErrorAs(h, err, new(*backlog.LimitError), "too many frames")
	equal(h, "last sequence of a full batch", h.publishBatch(batch[1:])[backlog.MaxBatchFrames-1].Position.Sequence, backlog.MaxBatchFrames)

	// The stream name counts toward the batch size.
	quarterOfLimit := backlog.Publication{Stream: stream, Payload: binaryPayload(backlog.MaxBatchBytes/4 - len(stream.Channel))}
	batch = []backlog.Publication{quarterOfLimit, quarterOfLimit, quarterOfLimit, quarterOfLimit}
	h.publishBatch(batch)
	batch[3].EventType = "x"
	_, err = h.PublishBatch(h.context(), batch)
	require.ErrorAs(h, err, new(*backlog.LimitError), "too many bytes")
	equal(h, "head", h.state(stream).Head.Sequence, backlog.MaxBatchFrames+4)
}

func testNameValidation(h *harness) {
	ctx := h.context()
	for _, name := range []backlog.StreamName{{}, streamName("a\x00"), streamName("a", "\xff"), streamName(strings.Repeat("x", 256))} {
		_, err := h.CloseStream(ctx, name, nil)
		require.ErrorAs(h, err, new(*backlog.LimitError), "close %q", name)
		_, err = h.Load(ctx, 0, []backlog.LoadRequest{{Stream: name}})
		require.ErrorAs(h, err, new(*backlog.LimitError), "load %q", name)
		_, err = h.ReadPage(ctx, 0, pageRequestAfter(name, backlog.Position{}))
		require.ErrorAs(h, err, new(*backlog.LimitError), "read %q", name)
	}
}

func testLoadRequestLimit(h *harness) {
	requests := make([]backlog.LoadRequest, backlog.MaxLoadRequests+1)
	for i := range requests {
		requests[i] = allFramesRequest(streamName("load", fmt.Sprint(i)))
	}
	_, err := h.Load(h.context(), 0, requests)
	require.ErrorAs(h, err, new(*backlog.LimitError), "too many requests")
	result, err := h.Load(h.context(), 0, requests[1:])
	require.NoError(h, err)
	equal(h, "streams", len(result.Streams), backlog.MaxLoadRequests)
}

// A rejected publish does not affect other publishes in the same transaction.
func testRejectionIsolated(h *harness) {
	stream := streamName("shared")
	first := h.publish(keyed(stream, "key", "first"))
	errs := concurrently(h, 60, func(ctx context.Context, i int) error {
		var p backlog.Publication
		switch i % 3 {
		case 0:
			p = keyed(stream, "key", "different content")
		case 1:
			p = withExpectedHead(durable(stream, "x"), 1<<40)
		default:
			p = durable(stream, "good")
		}
		_, err := backlog.Publish(ctx, h.Store, p)
		return err
	})
	for i, err := range errs {
		switch i % 3 {
		case 0:
			equal(h, "position", requireErrorAs[*backlog.KeyConflictError](h, "conflict", err).Position, first)
		case 1:
			require.ErrorAs(h, err, new(*backlog.ExpectationError), "publish with a wrong expected head")
		default:
			require.NoError(h, err, "valid publish")
		}
	}
	equal(h, "head", h.state(stream).Head.Sequence, 21) // the first frame and 20 valid publishes
}
