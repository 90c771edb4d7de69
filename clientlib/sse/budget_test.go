package sse_test

import (
	"fmt"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func heapBytes() int64 {
	synctest.Wait()
	runtime.GC()
	runtime.GC() // the second cycle frees the buffers that grpc-go keeps in a sync.Pool
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// Clients behind the stream's event cache (the ring) read the backlog in chunks (pages),
// whose total size MaxReplayBytes must limit. The test is not parallel because it
// measures the heap.
func TestBudget_BoundsPagesOfStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, size, limit, replays = 32, 128 << 10, 512 << 10, 2
		const bound int64 = limit + replays*(2*size+1<<10) // an entry holds the payload and its encoding
		f, u := newFakeFixture(t, sse.Config{MaxReplayBytes: limit, MaxReplays: replays, RelayBytes: 1, WriteTimeout: time.Hour, SubscribeTimeout: time.Hour})
		u.publishPadded(clients+4, size)
		f.openCaughtUp(streamPath + "?from=live") // leaves only the newest frame in the ring
		before := heapBytes()
		for i := range clients {
			f.rawGet(fmt.Sprint(streamPath, "?after=1-", i), "HTTP/1.1")
		}
		testenv.Eventually(t, "stalled clients to be evicted", func() bool {
			require.LessOrEqual(t, f.Stats().ReplayBytes, bound)
			return f.Stats().Slow >= clients/4
		})
		require.Less(t, heapBytes()-before, 4*bound)
		healthy := f.open(fmt.Sprint(streamPath, "?after=1-", clients))
		for n := 1; n <= 4; n++ {
			require.Equal(t, fmt.Sprint("1-", clients+n), healthy.next().id)
		}
	})
}

// A stalled write pins a large entry even after the ring has evicted it.
func TestBudget_BoundsRingEntriesOfStalledClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const clients, size, limit = 6, 90 << 10, 200 << 10
		f, u := newFakeFixture(t, sse.Config{MaxReplayBytes: limit, WriteTimeout: time.Hour})
		for i := range clients {
			f.openCaughtUp(fmt.Sprint("/v1/streams/stalled/", i))
		}
		u.publishPadded(1, size)
		testenv.Eventually(t, "stalled clients to be evicted", func() bool {
			require.LessOrEqual(t, f.Stats().ReplayBytes, int64(limit+2*size+1<<10))
			return f.Stats().Slow >= clients/2
		})
		pages := f.Stats().Pages
		healthy := f.openCaughtUp(streamPath + "?from=live")
		u.publishPadded(1, size)
		require.Equal(t, "1-2", healthy.next().id)
		require.Equal(t, pages, f.Stats().Pages, "the healthy client must stay on the ring")
	})
}

func TestBudget_ReleasedOnDisconnect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, u := newFakeFixture(t, sse.Config{RelayBytes: 1})
		u.publishPadded(4, 100<<10)
		live := f.openCaughtUp(streamPath)
		require.Zero(t, f.idleStats().ReplayBytes)

		replaying := f.open(streamPath) // stalls while receiving a replay page
		require.Positive(t, f.idleStats().ReplayBytes)
		replaying.disconnect()
		require.Zero(t, f.idleStats().ReplayBytes)

		u.publishPadded(1, 100<<10) // the live client stalls while receiving a ring entry
		synctest.Wait()
		u.publish(1) // evicts that entry
		require.Positive(t, f.idleStats().ReplayBytes)
		live.disconnect()
		require.Zero(t, f.idleStats().ReplayBytes)
	})
}

// A client that stalls in a heartbeat between two batches must either hold no memory or
// be evictable. Otherwise it would block other clients until its write timeout.
func TestBudget_StalledHeartbeat(t *testing.T) {
	for name, c := range map[string]struct {
		largeFrames, smallFrames int
		holdsMemory              bool
	}{
		"within a page":      {3, 1, true},
		"after a page":       {1, 1, false},
		"after a ring entry": {1, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, u := newFakeFixture(t, sse.Config{Heartbeat: time.Second, MaxReplayBytes: 1, RelayBytes: 1, WriteTimeout: time.Hour})
				u.publishPadded(c.largeFrames, 20<<10) // one batch each
				u.publish(c.smallFrames)
				f.openCaughtUp(streamPath + "?from=live").disconnect() // leaves only the newest frame in the ring

				conn := f.rawGet(streamPath+"?heartbeat=event", "HTTP/1.1")
				readThrough(t, conn, "xxx")
				time.Sleep(time.Second)          // a heartbeat becomes due
				readThrough(t, conn, "\n\n\r\n") // the end of the batch and its HTTP chunk
				require.Equal(t, c.holdsMemory, f.idleStats().ReplayBytes > 0)
				f.openCaughtUp(streamPath)
				require.Equal(t, c.holdsMemory, f.Stats().Slow == 1)
			})
		})
	}
}
