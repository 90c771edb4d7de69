package sse_test

import (
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func TestCursor_StartsAtRequestedPosition(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	secondPosition := f.publish("1", "a", "b").String()
	head := f.publish("1", "c", "d", "e")
	for _, c := range []struct{ query, lastEventID, want string }{
		{"", "", "a b c d e"},
		{"?from=oldest", "", "a b c d e"},
		{"?from=live", "", ""},
		{"?last=2", "", "d e"},
		{"?last=0", "", ""},
		{"?last=100", "", "a b c d e"},
		{"?after=" + secondPosition, "", "c d e"},
		{"?after=" + head.String(), "", ""},
		{"?after=" + secondPosition, head.String(), ""},
		{"?from=live", secondPosition, "c d e"},
		{"?from=live&_=1&padding=true&lastEventId=" + secondPosition, "", "c d e"},
		{"?lastEventId=" + secondPosition, head.String(), ""},
		{"?last=1", secondPosition, "c d e"},
	} {
		f.open(streamPath+c.query, "Last-Event-ID", c.lastEventID).expect(append(strings.Fields(c.want), caughtUpEvent(head))...)
	}
}

func TestCursor_UnknownPositionProducesGap(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	head := f.publish("1", "a", "b")
	for _, p := range []clientlib.Position{{Epoch: head.Epoch, Sequence: 1000}, {Epoch: head.Epoch ^ 1, Sequence: 1}, {Epoch: 1<<63 - 1, Sequence: 1<<63 - 1}} {
		b := f.open(streamPath, "Last-Event-ID", p.String())
		require.Regexp(t, `^fanfare.gap .*"reason":"(AHEAD|EPOCH_CHANGED)"`, b.next().String())
		b.await("caught_up")
		f.publish("1", "next")
		b.expect("next")
	}
}

func TestCursor_ReplaysClosedStreamAfterGap(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	head := f.publish("1", "a")
	clienttest.CloseStream(t, f.replica, "1")
	for reason, p := range map[string]clientlib.Position{
		"AHEAD":         {Epoch: head.Epoch, Sequence: 9},
		"EPOCH_CHANGED": {Epoch: head.Epoch ^ 1, Sequence: 1},
	} {
		b := f.open(streamPath + "?after=" + p.String())
		require.Contains(t, b.next().String(), reason)
		b.expect("a")
		b.await("fanfare.closed")
		b.expectEnd()
	}
}

func TestCursor_HeadOfClosedStreamWaitsForReopen(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	// The handler's subscription to scope 1 starts before the stream reopens, and its
	// subscription to scope 2 starts afterward.
	heads := map[string]clientlib.Position{}
	for _, scope := range []string{"1", "2"} {
		f.publish(scope, "old")
		clienttest.CloseStream(t, f.replica, scope)
		state, err := f.client.GetStream(t.Context(), clienttest.Stream(scope))
		require.NoError(t, err)
		heads[scope] = state.Head
	}
	waiting := f.open(streamPath + "?after=" + heads["1"].String())
	waiting.expect(caughtUpEvent(heads["1"]))
	reconnected := f.open(streamPath, "Last-Event-ID", waiting.lastEventID())
	reconnected.expect(caughtUpEvent(heads["1"]))

	for scope, head := range heads {
		target := "/v1/events/orders/" + scope + "?after=" + head.String()
		f.publish(scope, "a", "b")
		late := f.open(target)
		late.expect("a", "b")
		clienttest.CloseStream(t, f.replica, scope)
		late.await("fanfare.closed")
		closedAgain := f.open(target)
		closedAgain.expect("a", "b")
		closedAgain.await("fanfare.closed")
	}
	waiting.expect("a", "b")
	reconnected.expect("a", "b")
}

func TestCursor_ReconnectsWhileWaitingForReopen(t *testing.T) {
	t.Parallel()
	for _, query := range []string{"", "?from=live", "?last=1", "?after=0-0"} {
		f := newFixture(t, sse.Config{})
		f.publish("1", "old")
		clienttest.CloseStream(t, f.replica, "1")
		id := f.openCaughtUp(streamPath + query).lastEventID()
		var browsers []*browser
		reconnect := func() { // to the relay that is waiting, and to a new one
			for _, handler := range []*fixture{f, serveOn(t, newPipeListener(), f.client, sse.Config{})} {
				browsers = append(browsers, handler.open(streamPath+query, "Last-Event-ID", id))
			}
		}
		reconnect()
		f.publishEphemeral("1", "reopen")
		reconnect()
		f.publish("1", "new")
		reconnect()
		clienttest.CloseStream(t, f.replica, "1")
		reconnect()
		for _, b := range browsers {
			require.NotContains(t, b.next().data, "EPOCH_CHANGED", query)
			b.await("fanfare.closed")
			durable := slices.DeleteFunc(b.seen[:len(b.seen)-1], func(e string) bool {
				return e == "reopen" || strings.Contains(e, "caught_up") || strings.Contains(e, "EPHEMERAL_MAYBE_MISSED")
			})
			require.Equal(t, []string{"new"}, durable, query)
		}
	}
}

func TestCursor_StopsAfterCloseOfEphemeralOnlyStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	b := f.openCaughtUp(streamPath)
	f.publishEphemeral("1", "x")
	b.expect("x")
	clienttest.CloseStream(t, f.replica, "1")
	b.await("fanfare.closed")
	require.Equal(t, http.StatusNoContent, f.status(streamPath, "Last-Event-ID", b.lastEventID()))
}

// A stalled client is still before the first frame when its frames leave the cache and the
// stream is closed. The next relay is also before a first frame, but in a later epoch.
func TestCursor_StalledClientDoesNotSkipEpoch(t *testing.T) {
	for want, reopened := range map[string]int{"data: 2-1": 0, "EPOCH_CHANGED": 1} {
		synctest.Test(t, func(t *testing.T) {
			f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
			u.publish(1)
			u.closeStream()
			stalled := f.rawGet(streamPath, "HTTP/1.1")
			synctest.Wait()
			u.publish(3)
			u.closeStream()
			u.publish(reopened)
			f.openCaughtUp(streamPath) // starts the next relay
			readThrough(t, stalled, want)
		})
	}
}

// An ephemeral frame reopens the stream between a request's confirmation and its page read.
func TestCursor_JoinsRelayAfterGapIntoEmptyEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		u.closeStream()
		f.openCaughtUp(streamPath) // keeps the relay running
		u.holdSubscribesMatching(isPageRead)
		time.AfterFunc(time.Millisecond, func() {
			u.publishEphemeral()
			u.holdSubscribes(false)
		})
		f.open(streamPath + "?after=1-1").await("1 after 2-0")
	})
}

// After the database loses commits, the stream reuses sequence numbers in a new epoch. The
// handler's event cache then holds each number twice, so a lookup must also match the
// epoch.
func TestCursor_FindsPositionInCacheAfterGap(t *testing.T) {
	f, u := newFakeFixture(t, sse.Config{})
	u.publish(5)
	b := f.openCaughtUp(streamPath)
	u.loseCommits(5)
	u.publish(3)
	b.await("2-3")
	pagesBefore := f.Stats().Pages
	for id, want := range map[string][]string{"2-0": {"2-1", "2-2", "2-3"}, "2-1": {"2-2", "2-3"}, "2-2": {"2-3"}} {
		f.open(streamPath, "Last-Event-ID", id).expect(want...)
	}
	require.Equal(t, pagesBefore, f.Stats().Pages, "clients must be served from the cache, without reading the backlog")
	f.open(streamPath, "Last-Event-ID", "1-3").expect(
		`fanfare.gap {"stream":{"channel":"orders","scope":"1"},"reason":"EPOCH_CHANGED","requested":"1-3","oldest":"1","head":"2-3","resume_after":"2-0"}`)
}

func isPageRead(r *fanfarev1.SubscribeRequest) bool { return !r.GetLive() }

// A client gets frames from two sources: the relay, which is the upstream subscription
// that all clients of a stream share, and pages read from the backlog. Only the relay
// carries ephemeral frames. To keep them in order with durable frames, a page must not
// deliver frames that the relay has not received yet.
func TestCursor_WaitsForLaggingRelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(3)
		existingClient := f.openCaughtUp(streamPath)
		u.setDeliveryPaused(true)
		// Publish after the handler has checked that the relay is at the stream's head,
		// and before the page is read.
		u.holdSubscribesMatching(isPageRead)
		time.AfterFunc(time.Millisecond, func() {
			u.publish(1)
			u.publishEphemeral()
			u.publish(1)
			u.holdSubscribes(false)
		})
		b := f.open(streamPath + "?after=1-4")
		_, err := b.parser.next()
		require.NoError(t, err)
		require.Equal(t, "1-4", b.lastEventID())
		u.publishEphemeral()
		u.setDeliveryPaused(false)
		u.publish(1)

		// "N after P" is the payload of the Nth ephemeral frame, published after position
		// P.
		want := []string{"1 after 1-4", "1-5", "2 after 1-5", "1-6"}
		existingClient.expect("1-4")
		existingClient.expect(want...)
		b.await("1-6")
		require.Equal(t, want, slices.DeleteFunc(b.seen, func(e string) bool { return strings.HasPrefix(e, "fanfare.caught_up") }))
	})
}

// After a database restart, the stream's next frame has a new epoch. A page of older frames skips
// no ephemeral frame, even if it learns of that epoch before the relay does.
func TestCursor_NoEphemeralGapIfPageStaysInRelayEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publishEphemeral()
		u.publishPadded(4, 100_000) // two pages
		u.simulateDatabaseRestart()
		u.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool { return r.GetAfter().GetSequence() == 2 })
		b := f.open(streamPath)
		b.await("1-2")
		u.setDeliveryPaused(true)
		u.publishEphemeral()
		u.publish(1)
		u.holdSubscribes(false)
		b.await("1-4")
		u.setDeliveryPaused(false)
		b.await("2 after 1-4")
		b.await("2-5")
		require.NotContains(t, strings.Join(b.seen, " "), "fanfare.gap")
	})
}

// The relay may also learn of the new epoch first, while the page's first response is on its way.
func TestCursor_NoEphemeralGapIfRelayHasPassedPageHead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publishEphemeral()
		u.publishPadded(4, 100_000) // two pages
		u.simulateDatabaseRestart()
		u.locked(func() {
			u.shouldPause = func(r *fanfarev1.SubscribeRequest) bool { return r.GetAfter().GetSequence() == 2 }
		})
		b := f.open(streamPath)
		b.await("1-2")
		synctest.Wait()
		u.publishEphemeral()
		u.publish(1)
		synctest.Wait()
		u.setDeliveryPaused(false)
		b.await("2 after 1-4")
		b.await("2-5")
		require.NotContains(t, strings.Join(b.seen, " "), "fanfare.gap")
	})
}

// New frames reach a client only while the relay is subscribed upstream. Until then the
// handler must tell the client to reconnect, even if it could read the backlog.
func TestCursor_RequiresSubscribedRelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{SubscribeTimeout: time.Second, RelayBytes: 1})
		u.publish(3)
		u.holdSubscribesMatching((*fanfarev1.SubscribeRequest).GetLive)
		f.open(streamPath).expectReconnect("UNAVAILABLE", "")
		u.holdSubscribes(false)
		b := f.openCaughtUp(streamPath)

		u.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool { return r.GetAfter() != nil })
		u.interrupt()
		b.await(`"listening":false`)
		for _, query := range []string{"", "?from=live", "?after=1-3"} {
			f.open(streamPath+query).expectReconnect("UNAVAILABLE", "")
		}
		u.holdSubscribes(false)
		b = f.open(streamPath + "?after=1-3")
		u.publishEphemeral()
		b.await("1 after 1-3")

		// Only the relay's replica has lost its listener, so another one confirms the request.
		u.locked(func() {
			u.broadcastLocked(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Status{Status: &fanfarev1.Status{}}})
		})
		b.await(`"listening":false`)
		f.open(streamPath+"?after=1-3").expectReconnect("UNAVAILABLE", "")
	})
}

func TestCursor_CancelsPageReadWhenLastClientDisconnects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{MaxReplays: 1, RelayBytes: 1})
		u.publish(3)
		f.openCaughtUp(streamPath + "?from=live")
		u.holdSubscribesMatching(isPageRead)
		requireReads := func(running, waiting int) {
			t.Helper()
			stats := f.statsWhenIdle()
			require.Equal(t, running, stats.Replays)
			require.Equal(t, waiting, stats.ReplaysWaiting)
		}
		var conns []net.Conn
		for i := range 40 { // the requests alternate between two start positions, so they need two reads
			conns = append(conns, f.rawGet(fmt.Sprint(streamPath, "?last=", 2+i%2), "HTTP/1.1"))
		}
		requireReads(1, 1)
		for _, conn := range conns[1:] {
			require.NoError(t, conn.Close())
		}
		requireReads(1, 0)
		require.NoError(t, conns[0].Close())
		requireReads(0, 0)
		u.holdSubscribes(false)
		f.openCaughtUp(streamPath + "?last=1")
	})
}

// An ephemeral-only stream has an epoch, but no durable frame that a cursor could look
// up in the event cache.
func TestCursor_JoinsEphemeralOnlyStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	for i, query := range []string{"", "", "?from=live", "?last=5", "?after=0-0"} {
		b := f.openCaughtUp(streamPath + query)
		f.publishEphemeral("1", strconv.Itoa(i))
		b.expect(strconv.Itoa(i))
	}
}

func TestCursor_EphemeralGapAfterClientReconnects(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	head := f.publish("1", "a")
	b := f.openCaughtUp(streamPath)
	f.publishEphemeral("1", "x")
	b.expect("x")
	require.Equal(t, head.String(), b.lastEventID(), "ephemeral frames must not change the id")
	f.openCaughtUp(streamPath) // keeps the relay running
	b.disconnect()

	// The second handler's relay has never seen an ephemeral frame.
	for _, handler := range []*fixture{f, serveOn(t, newPipeListener(), f.client, sse.Config{})} {
		newClient := handler.openCaughtUp(streamPath)
		resumedClient := handler.open(streamPath, "Last-Event-ID", b.lastEventID())
		resumedClient.expect(fmt.Sprintf(`fanfare.gap {"stream":{"channel":"orders","scope":"1"},"reason":"EPHEMERAL_MAYBE_MISSED",`+
			`"requested":"%[1]s","oldest":"1","head":"%[1]s","resume_after":"%[1]s"}`, head), caughtUpEvent(head))
		f.publishEphemeral("1", "y")
		resumedClient.expect("y")
		newClient.expect("y")
		require.Zero(t, newClient.countEphemeralGaps())
	}
}

func TestCursor_EphemeralGapAfterRelayReconnects(t *testing.T) {
	f, u := newFakeFixture(t, sse.Config{})
	u.publish(1)
	b := f.openCaughtUp(streamPath)
	u.holdSubscribes(true)
	u.interrupt()
	b.await(`"listening":false`)
	u.publishEphemeral() // the stream's first ephemeral frame is missed
	u.holdSubscribes(false)
	b.await(`"listening":true`)
	for _, frame := range []string{"2 after", "3 after"} {
		u.publishEphemeral()
		b.await(frame)
		require.Equal(t, 1, b.countEphemeralGaps())
	}

	u.interrupt()
	b.await("EPHEMERAL_MAYBE_MISSED")
	u.publishEphemeral()
	b.await("4 after")
	require.Equal(t, 2, b.countEphemeralGaps())
}

func TestCursor_EphemeralGapAfterSwitchingRelays(t *testing.T) {
	for name, steps := range map[string][]func(*upstream){
		"only the old relay has ephemeral frames": {(*upstream).publishEphemeral, (*upstream).closeStream, (*upstream).expire},
		"only the new relay has them":             {(*upstream).closeStream, (*upstream).publishEphemeral},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, u := newFakeFixture(t, sse.Config{RelayBytes: 600})
				u.publish(3)
				b := f.openCaughtUp(streamPath + "?from=live")
				for range 5 { // the client stalls on the first frame, and the second leaves the ring
					u.publish(1)
					synctest.Wait()
				}
				for _, step := range steps {
					step(u)
					synctest.Wait()
				}
				b.await("fanfare.caught_up")
				require.Positive(t, b.countEphemeralGaps())
			})
		})
	}
}

func TestCursor_NoEphemeralGapAfterMissingOnlyDurableFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
		b := f.openCaughtUp(streamPath)
		u.publishEphemeral()
		b.await("1 after")
		for range 5 {
			u.publish(1)
			synctest.Wait()
		}
		b.await("1-5")
		require.Positive(t, f.Stats().FellBehind)
		require.Zero(t, b.countEphemeralGaps())
	})
}

// A browser arrives after a failover has lost a reopened stream's only frame, which the relay has
// yet to receive.
func TestCursor_GapFollowsLostFirstFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publishEphemeral()
		u.closeStream()
		f.openCaughtUp(streamPath)
		u.setDeliveryPaused(true)
		u.publish(1)
		u.loseCommits(1)
		b := f.openCaughtUp(streamPath)
		u.setDeliveryPaused(false)
		u.publish(1)
		b.await("3-1")
		require.Regexp(t, `"position":"3-0".*2-1.*"reason":"AHEAD".*3-1`, b.seen)
	})
}

func TestCursor_ReportsRecoveryAfterFallingBehind(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
		b := f.openCaughtUp(streamPath)
		u.setListening(false)
		synctest.Wait() // the write of the first status event stalls
		u.setListening(true)
		u.publish(2)
		synctest.Wait()
		b.await("1-2")
		require.Regexp(t, `"listening":false.*"listening":true`, b.seen)
	})
}

func TestCursor_EphemeralGapIfRelayHasSeenOnlyAGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		b := f.openCaughtUp(streamPath)
		u.setListening(false)
		u.locked(func() { u.hasEphemeral = true })
		u.setListening(true)
		b.await("EPHEMERAL_MAYBE_MISSED")
		require.Contains(t, f.open(streamPath, "Last-Event-ID", "1-1").next().data, "EPHEMERAL_MAYBE_MISSED")
	})
}

// A read that has started may lack a later client's format, and may predate its position.
func TestCursor_DoesNotJoinStartedRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
		u.publish(3)
		u.locked(func() { u.shouldPause = isPageRead })
		f.crowd(1, streamPath+"?after=1-4") // is answered with a gap
		u.locked(func() { u.shouldPause = nil })
		u.publish(3)
		time.AfterFunc(time.Second, func() { u.setDeliveryPaused(false) })
		f.open(streamPath+"?after=1-4").expect("1-5", "1-6")
	})
}

func TestCursor_ReportsTrimmedStart(t *testing.T) {
	// RelayBytes is the size of the event cache. With the default size (selected by 0),
	// frames come from the cache. With a 1-byte cache, they come from the backlog.
	for _, relayBytes := range []int{0, 1} {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: relayBytes})
		u.publish(5)
		require.Contains(t, f.openCaughtUp(streamPath).subscribed[0], `"resumed":false,"trimmed":false`)
		u.trim(3)
		require.Contains(t, f.openCaughtUp(streamPath).subscribed[0], `"resumed":false,"trimmed":true`)
		require.Contains(t, f.openCaughtUp(streamPath + "?after=1-3").subscribed[0], `"resumed":true,"trimmed":true`)
		require.Contains(t, f.openCaughtUp(streamPath + "?after=9-3").subscribed[0], `"resumed":false,"trimmed":true`)
	}
}
