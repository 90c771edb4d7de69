package sse_test

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func heapBytes() int64 {
	synctest.Wait()
	return int64(testenv.LiveHeap())
}

// The handler caches each stream's recent events in a ring buffer. Clients that need older
// events read them from the server in pages, and MaxReplayBytes must limit the total size
// of those pages. The test is not parallel because it measures the heap.
func TestBudget_BoundsPagesOfStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, size, limit, replays = 32, 128 << 10, 512 << 10, 2
		// Each concurrent replay may exceed the limit by one entry. An entry holds the payload,
		// an encoded copy of the payload and up to 1 KiB of overhead.
		const maxExpectedBytes int64 = limit + replays*(2*size+1<<10)
		f, server := newFakeFixture(t, sse.Config{MaxReplayBytes: limit, MaxReplays: replays, RelayBytes: 1, WriteTimeout: time.Hour, SubscribeTimeout: time.Hour})
		server.publishPadded(clients+4, size)
		f.openCaughtUp(streamPath + "?last=1") // leaves only the newest frame in the ring
		before := heapBytes()
		for i := range clients {
			f.rawGet(fmt.Sprint(streamPath, "?after=1-", i), "HTTP/1.1")
		}
		testenv.Eventually(t, "stalled clients to be evicted", func() bool {
			require.LessOrEqual(t, f.Stats().ReplayBytes, maxExpectedBytes)
			return f.Stats().Slow >= clients/4
		})
		if testenv.Long() {
			require.Less(t, heapBytes()-before, 4*maxExpectedBytes)
		}
		healthyClient := f.open(fmt.Sprint(streamPath, "?after=1-", clients))
		for n := 1; n <= 4; n++ {
			require.Equal(t, fmt.Sprint("1-", clients+n), healthyClient.next().id)
		}
	})
}

// A stalled write keeps a large entry in memory even after the ring has evicted the entry.
// MaxReplayBytes must limit that memory too.
func TestBudget_BoundsRingEntriesOfStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, size, limit = 6, 90 << 10, 200 << 10
		f, server := newFakeFixture(t, sse.Config{MaxReplayBytes: limit, WriteTimeout: time.Hour})
		for i := range clients {
			f.openCaughtUp(fmt.Sprint("/v1/events/stalled/", i))
		}
		server.publishPadded(1, size)
		testenv.Eventually(t, "stalled clients to be evicted", func() bool {
			require.LessOrEqual(t, f.Stats().ReplayBytes, int64(limit+2*size+1<<10))
			return f.Stats().Slow >= clients/2
		})
		pages := f.Stats().Pages
		healthyClient := f.openCaughtUp(streamPath + "?from=live")
		server.publishPadded(1, size)
		require.Equal(t, "1-2", healthyClient.next().id)
		require.Equal(t, pages, f.Stats().Pages, "the healthy client must be served from the ring, without page reads")
	})
}

// Asking for a second format of the events that an identity holds must not take it past its share.
func TestBudget_SecondFormatStaysWithinShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const frames, size, share = 8, 32 << 10, 512 << 10
		f, server := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: 2 * share, RelayBytes: 4 << 20, WriteTimeout: time.Hour}))
		server.publish(1)
		f.openCaughtUp(streamPath + "?user=greedy&from=live")
		server.publishPadded(frames, size)
		for _, format := range []string{"plain", "json"} {
			for i := range frames {
				synctest.Wait()
				f.open(fmt.Sprint(streamPath, "?user=greedy&format=", format, "&after=1-", i+1))
			}
		}
		require.Less(t, f.statsWhenIdle().ReplayBytes, int64(share+3*size))
	})
}

// The stalled clients of one identity must not delay another identity, even at the same position.
func TestBudget_IdentityShare(t *testing.T) {
	const clients, size, limit = 32, 64 << 10, 1 << 20
	for name, stall := range map[string]func(*fixture, *upstream){
		"pages": func(f *fixture, _ *upstream) {
			for i := range clients {
				f.rawGet(fmt.Sprint(streamPath, "?user=greedy&after=1-", i), "HTTP/1.1")
				synctest.Wait()
			}
		},
		"cached events": func(f *fixture, server *upstream) {
			for range clients {
				f.openCaughtUp(streamPath + "?user=greedy&from=live")
				server.publishPadded(1, size)
				synctest.Wait()
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, server := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: limit, RelayBytes: 1, WriteTimeout: time.Hour, SubscribeTimeout: time.Hour}))
				server.publishPadded(clients+4, size)
				stall(f, server)
				require.Less(t, f.statsWhenIdle().ReplayBytes, int64(limit))

				start := time.Now()
				other := f.open(fmt.Sprint(streamPath, "?user=other&after=1-", clients-1))
				require.Equal(t, fmt.Sprint("1-", clients), other.next().id)
				require.Less(t, time.Since(start), time.Second, "the other identity must not wait for an eviction")
				other.disconnect()

				// The identity's own stalled clients make room for its healthy one.
				require.Equal(t, "1-1", f.open(streamPath+"?user=greedy&after=1-0").next().id)
				require.Positive(t, f.statsWhenIdle().Slow)
			})
		})
	}
}

func TestBudget_ForgetsClientsThatLeftWhileWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 64 << 10
		f, server := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: size, WriteTimeout: time.Hour}))
		f.openCaughtUp(streamPath) // stalls on the first frame, and fills the budget
		server.publishPadded(2, size)
		synctest.Wait()
		for _, user := range []string{"", "ann"} { // ann has a share, but waits for its parent
			conn := f.rawGet(streamPath+"?after=1-1&user="+user, "HTTP/1.0")
			readThrough(t, conn, "id: 1-1\n\n")
			synctest.Wait()
			require.Equal(t, 1, f.WaitingForMemory())
			require.NoError(t, conn.Close())
			synctest.Wait()
			require.Zero(t, f.WaitingForMemory())
		}
	})
}

func TestBudget_ReleasedOnDisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{RelayBytes: 1})
		server.publishPadded(4, 100<<10)
		liveClient := f.openCaughtUp(streamPath)
		require.Zero(t, f.statsWhenIdle().ReplayBytes)

		replayClient := f.open(streamPath) // stalls while receiving a replay page
		require.Positive(t, f.statsWhenIdle().ReplayBytes)
		replayClient.disconnect()
		require.Zero(t, f.statsWhenIdle().ReplayBytes)

		server.publishPadded(1, 100<<10) // the live client stalls while receiving a ring entry
		synctest.Wait()
		server.publish(1) // evicts that entry
		require.Positive(t, f.statsWhenIdle().ReplayBytes)
		liveClient.disconnect()
		require.Zero(t, f.statsWhenIdle().ReplayBytes)
	})
}

// A client can stop reading while the handler writes a heartbeat between two batches of
// events. That client must either hold no replay memory or be evictable. Otherwise it
// would block other clients until its write timeout expires.
func TestBudget_StalledHeartbeat(t *testing.T) {
	for name, c := range map[string]struct {
		largeFrames, smallFrames int
		holdsMemory              bool
	}{
		"in the middle of a replay page":      {3, 1, true},
		"after a replay page":                 {1, 1, false},
		"after an event from the ring buffer": {1, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, server := newFakeFixture(t, sse.Config{Heartbeat: time.Second, MaxReplayBytes: 1, RelayBytes: 1, WriteTimeout: time.Hour})
				server.publishPadded(c.largeFrames, 20<<10) // each frame is large enough to be written as its own batch
				server.publish(c.smallFrames)
				f.openCaughtUp(streamPath + "?last=1") // leaves only the newest frame in the ring

				conn := f.rawGet(streamPath+"?heartbeat=event", "HTTP/1.1")
				readThrough(t, conn, "xxx")      // the start of the first frame's padding
				time.Sleep(time.Second)          // a heartbeat becomes due
				readThrough(t, conn, "\n\n\r\n") // the end of the batch and its HTTP chunk
				require.Equal(t, c.holdsMemory, f.statsWhenIdle().ReplayBytes > 0)
				f.openCaughtUp(streamPath)
				require.Equal(t, c.holdsMemory, f.Stats().Slow == 1, "the stalled client must be evicted if and only if it holds memory")
			})
		})
	}
}

func TestBudget_ReleasedAtEndOfStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{})
		server.publish(3)
		server.closeStream()
		b := f.open("/v1/events?stream=a/1&stream=a/2&after.0=1-1")
		go func() { _, _ = io.Copy(io.Discard, b.response.Body) }()
		stats := f.statsWhenIdle()
		require.Equal(t, 1, stats.Connections, "the second stream keeps the response open")
		require.Zero(t, stats.ReplayBytes)
	})
}

func TestBudget_ReleasedWithUnfinishedRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{MaxReplayBytes: 1, RelayBytes: 1, Heartbeat: 2 * time.Second})
		server.publishPadded(3, 200<<10)
		stalled := f.rawGet(streamPath, "HTTP/1.1")
		synctest.Wait()
		waiting := f.rawGet(streamPath+"?last=2", "HTTP/1.1")
		require.Equal(t, 1, f.statsWhenIdle().Replays)
		require.NoError(t, waiting.Close())
		require.Zero(t, f.statsWhenIdle().Replays)
		require.NoError(t, stalled.Close())

		// A page arrives while its client is stalled on a heartbeat.
		b := f.openCaughtUp(streamPath + "?from=live")
		server.holdSubscribesMatching(isPageRead)
		server.publish(1)
		synctest.Wait()
		server.publish(5)
		synctest.Wait()
		b.expect("1-4")
		time.Sleep(3 * time.Second)
		server.holdSubscribes(false)
		require.Positive(t, f.statsWhenIdle().ReplayBytes)
		b.disconnect()
		require.Zero(t, f.statsWhenIdle().ReplayBytes)
	})
}

func TestBudget_FullShareEvictsOnlyItsOwnClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: 1 << 20, RelayBytes: 1}))
		server.publishPadded(1, 600<<10)
		server.publishPadded(2, 20<<10)
		other := f.open(streamPath + "?user=other&last=2") // has the oldest stalled write
		time.Sleep(time.Second)
		f.crowd(1, streamPath+"?user=greedy")
		f.open(streamPath + "?user=greedy&from=live").disconnect() // must not reset the share
		synctest.Wait()
		f.open(streamPath + "?user=greedy&last=1").await("1-3")
		require.EqualValues(t, 1, f.Stats().Slow)
		other.await("1-3")
	})
}

func TestBudget_QueuedReadsDoNotTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{MaxReplays: 1, RelayBytes: 1})
		var browsers []*browser
		for i := range 5 {
			browsers = append(browsers, f.openCaughtUp(fmt.Sprint("/v1/events/a/", i)))
		}
		for range 3 { // each client stalls on the first frame, and the second leaves the ring
			server.publish(1)
			synctest.Wait()
		}
		server.locked(func() { server.shouldPause = isPageRead })
		for _, b := range browsers {
			b.expect("1-1")
		}
		for range browsers {
			time.Sleep(6 * time.Second)
			server.setDeliveryPaused(false)
		}
		for _, b := range browsers {
			b.expect("1-2")
		}
	})
}

func TestBudget_IdentitiesShareSpareReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const own, spare = 2, 16
		f, server := newFakeFixture(t, withUsers(sse.Config{}))
		server.publish(1)
		for _, round := range []string{"first", "after the slots were returned"} {
			server.holdSubscribesMatching(isPageRead)
			for user := 1; user <= 3; user++ {
				f.crowd(maxIdentityStarts, fmt.Sprintf("/v1/events/%c%d/#?user=%[2]d", round[0], user))
				require.Equal(t, spare+user*own, f.Stats().Replays, round)
			}
			server.holdSubscribes(false)
			require.Zero(t, f.statsWhenIdle().Replays)
		}
	})
}

// Each of the greedy request's streams needs a page of its own, which ends in a frame that grows
// ninefold when it is encoded in both formats. All sizes are an eighth of the defaults.
func TestBudget_ConcurrentReadsLeaveMemoryForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, withUsers(sse.Config{MaxReplayBytes: 32 << 20, RelayBytes: 128 << 10}))
		server.publish(60)
		server.publishWithSuffix(1, strings.Repeat("\n", 128<<10))
		f.openCaughtUp("/v1/events/a/0?from=live&user=plain")
		server.publish(1) // leaves no room in the ring for the large frame
		target := "/v1/events?user=greedy&per_stream=true"
		for i := range 50 {
			target += fmt.Sprintf("&stream=a/0&last.%d=%d", i, i+2)
		}
		// The reads overlap, and finish one at a time in the order in which they began.
		var began []uint64
		holdAllBut := func(finished int) {
			server.holdSubscribesMatching(func(r *fanfarev1.SubscribeRequest) bool {
				if r.GetLast() > 1 && !slices.Contains(began, r.GetLast()) {
					began = append(began, r.GetLast())
				}
				return slices.Index(began, r.GetLast()) >= finished
			})
			synctest.Wait()
		}
		holdAllBut(0)
		f.crowd(1, target)
		for finished := range 51 {
			holdAllBut(finished)
		}

		start := time.Now()
		f.open(streamPath + "?user=other&after=1-59").await("1-62")
		require.Less(t, time.Since(start), time.Second)
	})
}
