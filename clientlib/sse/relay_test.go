package sse_test

import (
	"bufio"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/turns"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// subscriptions returns the number of open Subscribe RPCs once the synctest bubble is idle.
func (u *upstream) subscriptions() int {
	synctest.Wait()
	u.mu.Lock()
	defer u.mu.Unlock()
	return len(u.calls) + u.held
}

// All clients of a stream share one relay: an upstream subscription with a cache of
// recent events (the ring).
func TestRelay_SharesOneSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients = 100
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		var browsers []*browser
		for range clients {
			browsers = append(browsers, f.openCaughtUp(streamPath))
		}
		require.Equal(t, 1, u.subscriptions())
		u.publish(1)
		for _, b := range browsers {
			b.expect("1-2")
		}
		stats := f.Stats()
		require.Equal(t, 1, stats.Streams)
		require.EqualValues(t, 1, stats.Pages, "only the first client reads the backlog")
		require.Equal(t, clients, stats.Connections)
		require.EqualValues(t, clients, stats.Requests)
		require.EqualValues(t, 2*clients, stats.Frames)
	})
}

// A relay starts empty. One page must fill it for all clients that resume later.
func TestRelay_BackfillsFromPage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(4)
		live := f.openCaughtUp(streamPath + "?from=live")
		f.open(streamPath+"?after=1-1").expect("1-2", "1-3", "1-4")
		f.open(streamPath+"?after=1-2").expect("1-3", "1-4")
		require.Equal(t, "1-2", f.open(streamPath+"?after=1-1&format=json").next().id)
		require.EqualValues(t, 1, f.Stats().Pages)
		u.publish(1)
		live.expect("1-5")
	})
}

func TestRelay_ConcurrentResumesShareBackfill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(30)
		f.openCaughtUp(streamPath + "?from=live")
		u.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool { return r.GetAfter() != nil })
		for i := range 20 {
			f.rawGet(fmt.Sprint(streamPath, "?after=1-", i+1), "HTTP/1.1")
			synctest.Wait()
		}
		u.holdSubscribes(false)
		require.EqualValues(t, 1, f.statsWhenIdle().Pages)
	})
}

func TestRelay_ReplaysInLargePages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
		u.publishPadded(300, 10_000)
		b := f.open(streamPath)
		require.Less(t, f.statsWhenIdle().ReplayBytes, int64(150<<10), "the first page must be small")
		b.await("1-300")
		require.LessOrEqual(t, f.Stats().Pages, uint64(4))
	})
}

func TestRelay_ReportsStalledUpstream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var loops backlog.Loops
		f, u := newFakeFixture(t, sse.Config{Loops: &loops})
		stalledAfter := func(d time.Duration) time.Duration {
			time.Sleep(d)
			return loops.Status()[0].Stalled
		}
		u.holdSubscribes(true)
		for range 5 { // each request times out, and its relay stops
			f.get(streamPath)
			time.Sleep(5 * time.Second)
		}
		require.GreaterOrEqual(t, stalledAfter(0), backlog.StallThreshold)

		u.holdSubscribes(false)
		f.openCaughtUp(streamPath)
		require.Zero(t, stalledAfter(time.Second))
		u.holdSubscribes(true)
		u.interrupt()
		require.Equal(t, 20*time.Second, stalledAfter(20*time.Second))
		require.Error(t, loops.Status()[0].Err)
		u.holdSubscribes(false)
		require.Zero(t, stalledAfter(time.Second))
	})
}

// Requests that arrive during a confirmation share the next one, which begins at once.
func TestRelay_SharesConfirmationsWithoutDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		f.openCaughtUp(streamPath) // keeps the relay running
		u.holdSubscribes(true)
		for range 20 {
			f.rawGet(streamPath, "HTTP/1.1")
			require.Equal(t, 2, u.subscriptions(), "the relay and one confirmation")
		}
		var confirmations atomic.Int64
		u.holdSubscribesMatching(func(*fanfarev1.SubscribeRequest) bool {
			confirmations.Add(1)
			return false
		})
		synctest.Wait()
		require.EqualValues(t, 2, confirmations.Load(), "one for the first request and one for the others")

		f.rawGet(streamPath, "HTTP/1.1")
		synctest.Wait() // does not advance the clock
		require.EqualValues(t, 3, confirmations.Load(), "a confirmation must not wait for a timer")
	})
}

// Only connections count against a caller's quota, so no subscription may outlive them.
func TestRelay_StopsWithLastClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		first := f.openCaughtUp(streamPath)
		u.holdSubscribes(true)
		second := f.rawGet(streamPath, "HTTP/1.1")
		require.Equal(t, 2, u.subscriptions(), "the relay and the second client's confirmation")
		first.disconnect()
		require.Equal(t, 2, u.subscriptions())
		require.NoError(t, second.Close())
		require.Zero(t, u.subscriptions())
		require.Zero(t, f.Stats().Streams)
		require.Zero(t, f.Stats().RelayBytes)
	})
}

func TestRelay_MaxRelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{MaxRelays: 2})
		u.publish(1)
		twoStreamClient := f.openCaughtUp("/v1/events?stream=orders/1&stream=orders/2")
		f.open("/v1/events/orders/3", "Last-Event-ID", "1-1").expectReconnect("LIMIT_REACHED", "1-1")
		require.EqualValues(t, 1, f.Stats().ToldToReconnect)
		oneStreamClient := f.openCaughtUp(streamPath)
		twoStreamClient.disconnect()
		require.Equal(t, 1, u.subscriptions())

		f.open("/v1/events/orders/3").expect("1-1")
		u.publish(1)
		oneStreamClient.expect("1-2")
	})
}

// The plain format omits headers, but the cache keeps them for a later request in JSON.
func TestRelay_CountsHeaders(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	b := f.openCaughtUp(streamPath)
	frame := clienttest.Frame("1", "small")
	frame.Headers = map[string]string{"large": strings.Repeat("x", 8000)}
	clienttest.PublishFrame(t, f.client, frame)
	b.expect("small")
	require.Greater(t, f.Stats().RelayBytes, int64(8000))
}

// Encoding cached events in a second format grows the ring, so the ring must be trimmed
// even though no event was added.
func TestRelay_SecondFormatRespectsLimits(t *testing.T) {
	const limit = 100 << 10
	for _, config := range []sse.Config{{RelayBytes: limit}, {MaxRelayBytes: limit}} {
		f, u := newFakeFixture(t, config)
		u.publishPadded(50, 850)
		plainClient := f.openCaughtUp(streamPath)
		require.Greater(t, f.Stats().RelayBytes, int64(limit*9/10))
		jsonClient := f.openCaughtUp(streamPath + "?format=json&from=live")
		// A request does not wait for an eviction that another goroutine has begun.
		testenv.Eventually(t, "the cache to fit its limit", func() bool { return f.Stats().RelayBytes <= limit })
		u.publish(1)
		plainClient.await("1-51")
		jsonClient.await("1-51")
	}
}

// A closed stream's ring stays in memory while a stalled client is reading it. The handler
// must still be able to evict that ring. Otherwise it would have to evict the rings of open
// streams to stay within MaxRelayBytes.
func TestRelay_EvictsRingOfClosedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 200 << 10
		f, u := newFakeFixture(t, sse.Config{MaxRelayBytes: limit})
		f.openCaughtUp(streamPath) // this client stops reading
		u.publishPadded(3, 25<<10)
		u.closeStream()
		require.Zero(t, f.statsWhenIdle().Streams)
		require.Greater(t, f.Stats().RelayBytes, int64(limit/2))

		time.Sleep(time.Second)
		u.publishPadded(4, 10<<10)
		f.openCaughtUp(streamPath)
		pageReadsBefore := f.statsWhenIdle().Pages // a client receives its page before the eviction
		// The reopened stream's events must still be cached, so resuming reads no pages
		// from upstream.
		require.Equal(t, "2-4", f.openCaughtUp(streamPath, "Last-Event-ID", "2-1").lastEventID())
		require.Equal(t, pageReadsBefore, f.Stats().Pages)
		require.LessOrEqual(t, f.statsWhenIdle().RelayBytes, int64(limit))
		require.Equal(t, 3, f.Stats().Connections)
	})
}

// A request must get the same response from a lagging relay as from a new relay.
func TestRelay_LagDoesNotAffectNewRequests(t *testing.T) {
	publish, closeStream := func(u *upstream) { u.publish(3) }, (*upstream).closeStream
	ephemeral, expire := (*upstream).publishEphemeral, (*upstream).expire
	type steps []func(*upstream)
	for name, tt := range map[string]struct{ beforePause, duringPause steps }{
		"created":                     {nil, steps{publish}},
		"appended":                    {steps{publish}, steps{publish}},
		"closed":                      {steps{publish}, steps{closeStream}},
		"reopened":                    {steps{publish, closeStream}, steps{publish}},
		"reopened by ephemeral frame": {steps{publish, closeStream}, steps{ephemeral}},
		"closed and reopened":         {steps{publish}, steps{closeStream, publish}},
		"reopened and closed":         {steps{publish, closeStream}, steps{publish, closeStream}},
		"reopened twice":              {steps{ephemeral, publish, closeStream}, steps{publish, closeStream, ephemeral}},
		"created and reopened":        {steps{ephemeral}, steps{publish, closeStream, ephemeral}},
		"expired":                     {steps{publish, closeStream}, steps{expire}},
		"expired and created":         {steps{publish, closeStream}, steps{expire, publish}},
	} {
		for _, query := range []string{"from=oldest", "from=live", "last=2", "after=0-0", "after=1-3", "after=2-0", "after=2-3"} {
			t.Run(name+"/"+query, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f, u := newFakeFixture(t, sse.Config{})
					for _, step := range tt.beforePause {
						step(u)
					}
					earlierClient := f.openCaughtUp(streamPath) // keeps the relay running
					u.setDeliveryPaused(true)
					for _, step := range tt.duringPause {
						step(u)
					}
					time.AfterFunc(500*time.Millisecond, func() { u.setDeliveryPaused(false) })
					transcript := func() []string {
						b := f.get(streamPath + "?" + query)
						defer time.AfterFunc(5*time.Second, b.disconnect).Stop()
						events := []string{b.response.Status}
						for e, err := b.parser.next(); err == nil; e, err = b.parser.next() {
							events = append(events, e.String())
						}
						return events
					}
					got := transcript()
					earlierClient.disconnect()
					time.Sleep(time.Hour)
					require.Zero(t, f.Stats().Streams)
					require.Equal(t, transcript(), got)
				})
			})
		}
	}
}

// An ephemeral frame has reopened the stream, but the relay has not received that frame
// and still considers the stream closed. A client that resumes in the new epoch must
// catch up instead of waiting for a Closed event.
func TestRelay_ResumesInStreamReopenedByEphemeralFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publishEphemeral()
		u.publish(1)
		u.closeStream()
		f.openCaughtUp(streamPath) // keeps the relay running
		u.setDeliveryPaused(true)
		u.publishEphemeral()
		f.open(streamPath + "?after=2-0").await("fanfare.caught_up")
	})
}

// A stream is reopened, closed and removed while its relay lags. Only the earlier clients get the
// frames of that epoch.
func TestRelay_RemovedEpochSkipsLaterClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		u.closeStream()
		earlier := f.openCaughtUp(streamPath)
		u.setDeliveryPaused(true)
		u.publish(1)
		u.closeStream()
		u.expire()
		later := f.openCaughtUp(streamPath)
		u.setDeliveryPaused(false)
		earlier.await("2-1")
		earlier.await("fanfare.closed")
		u.publish(1)
		synctest.Wait()
		later.await("3-1")
		require.NotContains(t, strings.Join(later.seen, "\n"), "2-1")
	})
}

// Clients from before and after the removal of a closed stream get its next epoch without a gap, and
// all of them are counted.
func TestRelay_ServesClientsOnBothSidesOfRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		u.closeStream()
		first, second := f.openCaughtUp(streamPath), f.openCaughtUp(streamPath)
		u.expire()
		third := f.openCaughtUp(streamPath)
		synctest.Wait()
		require.Equal(t, 3, f.Stats().Streams+f.SharedSubscriptions(clientlib.Stream{}))
		require.Equal(t, 3, f.Stats().Streams+f.SharedSubscriptions(clientlib.Stream{Channel: "orders", Scope: "1"}))
		u.publish(1)
		first.await("2-1")
		second.await("2-1")
		third.await("2-1")
		require.Zero(t, f.Stats().Gaps)
	})
}

// A lagging relay's Gap for the removal of its stream concerns only the earlier clients.
func TestRelay_RemovalGapSkipsLaterClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		u.closeStream()
		earlier := f.openCaughtUp(streamPath)
		u.expire()
		later := f.openCaughtUp(streamPath)
		u.interrupt() // the relay gets the Gap when it resumes
		earlier.await("fanfare.gap")
		u.publish(1)
		later.await("2-1")
		require.NotContains(t, strings.Join(later.seen, "\n"), "fanfare.gap")
	})
}

// A relay that resumes from 0-0 gets a Gap if the stream has opened and closed since. A client that
// already knows the stream's epoch can still read its frames.
func TestRelay_GapBeforeEpochSkipsClientsInIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		earlier := f.openCaughtUp(streamPath)
		u.holdSubscribesMatching(isPageRead)
		time.AfterFunc(time.Second, func() { // after the later client's request is confirmed
			u.setDeliveryPaused(true)
			u.publish(2)
			u.holdSubscribes(false)
		})
		later := f.open(streamPath + "?after=9-9")
		later.await("fanfare.gap")
		synctest.Wait()
		u.closeStream()
		u.locked(func() {
			for c := range u.calls {
				c.pending, c.paused = nil, false
			}
		})
		u.interrupt()
		earlier.await("fanfare.gap")
		later.await("1-2")
		later.await("fanfare.closed")
	})
}

// The answer to relay.resolveBase arrives after a Gap has moved the relay to a later epoch.
func TestRelay_IgnoresOutdatedBase(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		u.publish(1)
		u.closeStream()
		waiting := f.openCaughtUp(streamPath)
		u.holdSubscribesMatching(isPageRead)
		late := f.rawGet(streamPath+"?after=1-1", "HTTP/1.1")
		synctest.Wait()
		u.publishEphemeral() // the late client's page now ends at 2-0
		u.locked(func() {
			u.shouldPause = func(r *fanfarev1.SubscribeRequest) bool { return positionText(r.GetAfter()) == reopenToken(1) }
		})
		u.holdSubscribes(false)
		synctest.Wait()
		u.locked(func() { u.shouldPause = nil })
		u.interrupt()
		u.publish(1)
		u.closeStream()
		u.publishEphemeral()
		waiting.await("EPOCH_CHANGED")
		u.setDeliveryPaused(false)
		readThrough(t, late, `"resume_after":"3-0"`)
	})
}

func TestRelay_DoesNotOutrunItsRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const frames = 200 // several times the ring
		f, server := newFakeFixture(t, sse.Config{RelayBytes: 16 << 10})
		for range turns.Size {
			f.openCaughtUp(streamPath) // stalls on the first frame
		}
		b := f.openCaughtUp(streamPath)
		synctest.Wait()
		f.DelayRounds(time.Millisecond)
		start := time.Now()
		server.publish(frames)
		for n := 1; n <= frames; n++ {
			b.expect(fmt.Sprint("1-", n))
		}
		require.Zero(t, f.Stats().FellBehind)
		require.Positive(t, time.Since(start), "the stream was not woken in turns")
		require.Zero(t, f.Stats().Slow, "a round waited for a stalled client's write timeout")
	})
}

// A relay that waits for its turn stops reading, which could lose ephemeral frames upstream.
func TestRelay_HurriesOnlyWithEphemeralFrames(t *testing.T) {
	for _, ephemeral := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			f, server := newFakeFixture(t, sse.Config{RelayBytes: 16 << 10})
			for range turns.MaxDirect + 1 {
				f.openCaughtUp(streamPath)
			}
			proceed := make(chan struct{})
			defer close(proceed)
			f.HoldTurns(proceed)
			synctest.Wait()
			if ephemeral {
				server.publishEphemeral()
			}
			require.Zero(t, f.statsWhenIdle().Frames)
			server.publishPadded(1, 5<<10)
			require.Equal(t, ephemeral, f.statsWhenIdle().Frames > 0)
		})
	}
}

// BenchmarkRoomsOnBusyProcessors measures one frame to each of 100 rooms of five, in a process
// whose application keeps every processor busy.
func BenchmarkRoomsOnBusyProcessors(b *testing.B) {
	const rooms, members = 100, 5
	upstream, client := startUpstream(b)
	handler := sse.New(client, sse.Config{Authorize: sse.AllowAll})
	server := httptest.NewServer(handler)
	defer server.Close()
	defer handler.Close()
	var bodies []*bufio.Reader
	for i := range rooms * members {
		response, err := http.Get(fmt.Sprint(server.URL, "/v1/events/rooms/", i%rooms))
		require.NoError(b, err)
		defer response.Body.Close()
		bodies = append(bodies, bufio.NewReader(response.Body))
	}
	var stop atomic.Bool
	defer stop.Store(true)
	for range 4 * runtime.GOMAXPROCS(0) {
		go func() {
			for !stop.Load() {
			}
		}()
	}
	for n := 1; b.Loop(); n++ {
		upstream.publish(1) // the fake server sends it to every stream
		for _, body := range bodies {
			for line := ""; line != fmt.Sprintf("data: 1-%d\n", n); {
				var err error
				line, err = body.ReadString('\n')
				require.NoError(b, err)
			}
		}
	}
}

// A request that was admitted just before Close asks for its relay while others are still stopping.
func TestRelay_StopsAfterClosedHandlerRefusedAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{})
		release, err := f.AcquireRelay(clientlib.Stream{Channel: "a", Scope: "early"})
		require.NoError(t, err)
		require.Equal(t, 1, u.subscriptions())
		f.Close()
		_, err = f.AcquireRelay(clientlib.Stream{Channel: "a", Scope: "late"})
		require.Error(t, err)
		require.NotPanics(t, release)
		require.Zero(t, u.subscriptions())
	})
}
