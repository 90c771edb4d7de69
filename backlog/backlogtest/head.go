package backlogtest

import (
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

var headTests = []test{
	{"AgreeWithLoad", testHeadsAgreeWithLoad},
	{"PrefixesAreLiteral", testHeadPrefixes},
	{"Pages", testHeadPages},
	{"Origin", testHeadsOrigin},
}

func headsRequest(channel, prefix string) backlog.HeadsRequest {
	return backlog.HeadsRequest{Channel: channel, Scopes: []backlog.NameRange{backlog.NamesWithPrefix(prefix)}, MaxStreams: 1000, MaxBytes: 1 << 20}
}

func (h *harness) heads(request backlog.HeadsRequest) backlog.HeadsPage {
	h.Helper()
	page, err := h.ReadHeads(h.context(), 0, request)
	require.NoError(h, err)
	return page
}

func headScopes(page backlog.HeadsPage) (scopes []string) {
	for _, head := range page.Heads {
		scopes = append(scopes, head.Scope)
	}
	return scopes
}

func testHeadsAgreeWithLoad(h *harness) {
	stream := func(scope string) backlog.StreamName { return streamName("map", scope) }
	for _, scope := range []string{"aged", "aged, then sealed", "closed", "open", "reopened", "sealed"} {
		h.publishMany(stream(scope), 3)
	}
	h.hooks.Age(h.T, h.Store, stream("aged"), 2*time.Hour)
	h.hooks.Age(h.T, h.Store, stream("aged, then sealed"), 2*time.Hour)
	h.close(stream("closed"))
	h.close(stream("reopened"))
	h.publish(backlog.Publication{Stream: stream("reopened"), ContentType: "text/plain", EventType: "moved", Headers: map[string]string{"a": "b"}, Sender: "ann"})
	for _, scope := range []string{"aged, then sealed", "empty", "sealed"} {
		_, err := h.SealStream(h.context(), stream(scope))
		require.NoError(h, err)
	}
	expect := func(label string, frames int) {
		request := headsRequest("map", "")
		page := h.heads(request)
		request.MaxBytes = 0
		positions := h.heads(request)
		require.Len(h, page.Heads, 7, label)
		equalAll(h, label, headScopes(positions), headScopes(page))
		for i, head := range page.Heads {
			loaded := h.load(allFramesRequest(stream(head.Scope)))
			want := backlog.Head{Scope: head.Scope, StreamEpoch: loaded.State.StreamEpoch}
			if state := loaded.State; !state.Closed && state.Base.Sequence < state.Head.Sequence {
				want.Frame = loaded.Frames[len(loaded.Frames)-1]
				frames--
			}
			assert.Equal(h, want, head, label)
			if head.Scope != "aged, then sealed" { // only its frame shows its age
				assert.Equal(h, backlog.Frame{Position: want.Frame.Position}, positions.Heads[i].Frame, "%s: %s", label, head.Scope)
			}
			assert.WithinDuration(h, loaded.NotBefore, positions.NotBefore, time.Minute, label)
		}
		equal(h, label+": frames not found", frames, 0)
	}
	expect("no limits", 5)
	h.setBounds(backlog.Bounds{Backlog: 100, RetentionAge: time.Hour})
	expect("age limit", 3)
	h.hooks.Sweep(h.T, h.Store)
	h.setBounds(backlog.Bounds{Backlog: 1})
	expect("trimmed", 3)
	h.setBounds(backlog.Bounds{Backlog: 0})
	expect("no backlog", 0)
}

func testHeadPrefixes(h *harness) {
	scopes := []string{
		"", "%", "%a", "*", "A", "_", "a", "a%", "a%b", "a*", "a*b", "a/", "a//", "a/b", "a0", `a\`, `a\b`, "a_", "a_b", "ab", "e\u0301",
		"è", "é", "é/1", "ê", "\U0010FFFF", strings.Repeat("\U0010FFFF", 63),
	}
	var names []backlog.StreamName
	for _, scope := range scopes {
		names = append(names, streamName("ma", scope), streamName("map", scope), streamName("map2", scope))
	}
	h.createStreams(names)
	for _, prefix := range append(scopes, "e", "z") {
		want := slices.DeleteFunc(slices.Clone(scopes), func(scope string) bool { return !strings.HasPrefix(scope, prefix) })
		equalAll(h, "prefix "+prefix, headScopes(h.heads(headsRequest("map", prefix))), want)
	}
}

func testHeadPages(h *harness) {
	for _, scope := range strings.Fields("f e d c b a") {
		h.publish(durable(streamName("map", scope), strings.Repeat("x", 10)))
	}
	h.close(streamName("map", "b"))
	for _, tt := range []struct {
		streams, bytes int
		want           string
	}{
		{2, 0, "ab ce f"}, {2, 1000, "ab ce f"}, {10, 1, "a bc e f "}, {10, 20, "abc ef "}, {10, 21, "abce f"},
	} {
		request := backlog.HeadsRequest{Channel: "map", MaxStreams: tt.streams, MaxBytes: tt.bytes, Scopes: []backlog.NameRange{
			{First: "a", Last: "c"}, backlog.ExactName("cc"), backlog.ExactName("e"), backlog.ExactName("f"),
		}}
		var pages []string
		for {
			page := h.heads(request)
			pages = append(pages, strings.Join(headScopes(page), ""))
			if !page.IsFull(&request) {
				break
			}
			request.Advance(page.Heads[len(page.Heads)-1].Scope)
		}
		assert.Equal(h, tt.want, strings.Join(pages, " "), "%+v", tt)
	}
}

func testHeadsOrigin(h *harness) {
	_, err := h.ReadHeads(h.context(), h.origin(), headsRequest("map", ""))
	require.NoError(h, err)
	_, err = h.ReadHeads(h.context(), h.origin()^1, headsRequest("map", ""))
	require.ErrorIs(h, err, backlog.ErrOriginMismatch)
}
