package sse_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func (f *fixture) seal(scope string) clientlib.Position {
	f.t.Helper()
	response, err := f.replica.Client.SealStream(clienttest.Context(f.t), &fanfarev1.SealStreamRequest{Channel: "orders", Scope: scope})
	require.NoError(f.t, err)
	return clientlib.Position{Epoch: response.GetLast().GetEpoch(), Sequence: response.GetLast().GetSequence()}
}

// expectSealed asserts that the rest of the response has exactly the given frames and ends
// with a seal.
func (b *browser) expectSealed(last clientlib.Position, payloads ...string) {
	b.t.Helper()
	var got []string
	e := b.next()
	for ; e.kind != "fanfare.closed"; e = b.next() {
		if e.kind == "message" {
			got = append(got, e.data)
		}
	}
	require.Equal(b.t, payloads, got)
	require.Contains(b.t, e.data, fmt.Sprintf(`"last":%q,"sealed":true`, last))
	require.Equal(b.t, last.String()+".sealed", e.id)
	b.expectEnd()
}

func TestSeal_EndsResponseForEveryStartPosition(t *testing.T) {
	t.Parallel()
	for _, config := range []sse.Config{{}, {RelayBytes: 1}, {MaxRelayBytes: 1}} {
		f := newFixture(t, config)
		liveBrowser := f.openCaughtUp(streamPath)
		first := f.publish("1", "a")
		f.publish("1", "b", "c")
		last := f.seal("1")
		f.holdSealedRelay()
		liveBrowser.expectSealed(last, "a", "b", "c")
		for query, want := range map[string][]string{
			"":                              {"a", "b", "c"},
			"?after=1-1":                    {"a", "b", "c"}, // an unknown epoch replays from the start
			"?after=" + first.String():      {"b", "c"},
			"?last=1":                       {"c"},
			"?from=live":                    nil,
			"?lastEventId=" + last.String(): nil, // a browser that disconnected just before fanfare.closed
		} {
			f.open(streamPath+query).expectSealed(last, want...)
			serveOn(t, newPipeListener(), f.client, config).open(streamPath+query).expectSealed(last, want...)
		}
		require.Equal(t, http.StatusNoContent, f.status(streamPath, "Last-Event-ID", liveBrowser.lastEventID()))
	}
}

func TestSeal_EmptyStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	for range 2 { // the first iteration seals a nonexistent stream, and the second seals a closed stream
		waitingBrowser := f.openCaughtUp(streamPath)
		last := f.seal("1")
		f.holdSealedRelay()
		waitingBrowser.expectSealed(last)
		for _, query := range []string{"", "?from=live", "?last=1", "?after=0-0", "?after=1-1", "?after=" + last.String()} {
			f.open(streamPath + query).expectSealed(last)
			serveOn(t, newPipeListener(), f.client, sse.Config{}).open(streamPath + query).expectSealed(last)
		}
		clienttest.CloseStream(t, f.replica, "1")
	}
}

func TestSeal_MultipleStreams(t *testing.T) {
	t.Parallel()
	const target = "/v1/events?stream=orders/1&stream=orders/2"
	f := newFixture(t, sse.Config{})
	first := f.seal("1")
	b := f.open(target)
	b.await(`"sealed":true`)
	second := f.publish("2", "still open")
	require.Equal(t, fmt.Sprintf("%s.sealed,%s", first, second), b.await("still open").id)
	b.disconnect()

	clienttest.CloseStream(t, f.replica, "1")
	f.publish("1", "the name is reused")
	f.seal("2")
	b = f.open(target, "Last-Event-ID", b.lastEventID())
	b.await(`"sealed":true`)
	b.expectEnd()
	require.NotContains(t, fmt.Sprint(b.subscribed, b.seen), `"scope":"1"`)
	require.Equal(t, http.StatusNoContent, f.status(target, "Last-Event-ID", b.lastEventID()))
}

// holdSealedRelay keeps the relay of the sealed stream orders/1 running until the test ends.
// The second stream keeps the connection open.
func (f *fixture) holdSealedRelay() {
	f.t.Helper()
	f.open("/v1/events?stream=orders/1&stream=orders/2&from=live").await(`"sealed":true`)
}

func TestSeal_CacheIsSharedUntilStreamIsClosed(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	for _, payload := range []string{"old", "new"} {
		f.publish("1", payload)
		last := f.seal("1")
		f.holdSealedRelay()
		for range 2 {
			f.open(streamPath).expectSealed(last, payload)
			require.Equal(t, 2, f.Stats().Streams)
		}
		clienttest.CloseStream(t, f.replica, "1")
	}
	require.EqualValues(t, 2, f.Stats().Pages, "one page fills each relay's cache")
}

func TestSeal_StreamIsReplacedDuringReplay(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	tinyCacheServer := serveOn(t, newPipeListener(), f.client, sse.Config{RelayBytes: 1})
	largePayload := strings.Repeat("x", 64<<10)
	f.publish("1", largePayload, largePayload, largePayload, largePayload)
	f.seal("1")
	tinyCacheServer.holdSealedRelay()
	stalledBrowser := tinyCacheServer.open(streamPath)
	clienttest.CloseStream(t, f.replica, "1")
	f.publish("1", "new")
	last := f.seal("1")
	stalledBrowser.await("fanfare.gap")
	stalledBrowser.expectSealed(last, "new")
}

func TestSeal_LostStartIsAGap(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	_, err := f.replica.Client.SetPolicy(clienttest.Context(t), &fanfarev1.SetPolicyRequest{Policy: &fanfarev1.Policy{Channel: "orders", Backlog: new(uint64(2))}})
	require.NoError(t, err)
	liveBrowser := f.openCaughtUp(streamPath)
	f.publish("1", "a", "b", "c")
	last := f.seal("1")
	f.holdSealedRelay()
	liveBrowser.expectSealed(last, "a", "b", "c")
	for _, server := range []*fixture{f, serveOn(t, newPipeListener(), f.client, sse.Config{})} { // with and without cached frames
		b := server.open(streamPath)
		b.await(`"reason":"TRIMMED"`)
		b.expectSealed(last, "b", "c")
	}
}
