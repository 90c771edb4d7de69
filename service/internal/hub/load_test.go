package hub

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Thousands of clients that reconnect at once must cost only a few queries.
func TestLoad_BatchesSimultaneousSubscribers(t *testing.T) {
	streams, clients := testenv.Scale(40, 200), testenv.Scale(1000, 5000)
	for _, tt := range []struct {
		name  string
		start func(i int, head backlog.Position) Start
		// maxPages is the maximum number of page reads. Subscribers that replay a long backlog
		// must share those reads.
		maxPages int
	}{
		{"oldest frame", func(int, backlog.Position) Start { return Oldest() }, streams},
		{"last 50", func(int, backlog.Position) Start { return Last(50) }, 0},
		{"positions that can be resumed", func(i int, head backlog.Position) Start {
			return After(backlog.Position{Epoch: head.Epoch, Sequence: uint64(20 + i%30)})
		}, 0},
		{"positions that cannot be resumed", func(_ int, head backlog.Position) Start {
			return After(backlog.Position{Epoch: head.Epoch, Sequence: 1000})
		}, 2 * streams},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				for i := range streams {
					fx.publishDurables(streamName(i), 0, 50)
				}
				// Simulate query latency.
				fx.store.setBeforeRead(func(string) { time.Sleep(2 * time.Millisecond) })
				var group errgroup.Group
				for i := range clients {
					group.Go(func() error {
						name := streamName(i % streams)
						sub, subscribed, err := subscribe(t.Context(), fx.hub, name, tt.start(i, fx.store.head(name)))
						if err != nil {
							return err
						}
						defer sub.Close()
						reader := &subscriber{fixture: fx, name: name, sub: sub, subscribed: subscribed, position: subscribed.ResumeAfter}
						for reader.position.Sequence != 50 || len(reader.notices) == 0 {
							if _, err := reader.next(t.Context()); err != nil {
								return err
							}
						}
						return nil
					})
				}
				require.NoError(t, group.Wait())
				loads, pages := fx.store.loadCount(), fx.store.pageCount()
				require.LessOrEqual(t, loads, 10)
				require.LessOrEqual(t, pages, tt.maxPages)
			})
		})
	}
}

// Every new subscription waits for the loader, and each old frame can cost a disk read.
func TestLoad_LeavesLongReplaysToPages(t *testing.T) {
	for _, resident := range []bool{false, true} {
		for name, start := range map[string]func(head backlog.Position) Start{
			"oldest":   func(backlog.Position) Start { return Oldest() },
			"position": func(head backlog.Position) Start { return After(backlog.Position{Epoch: head.Epoch, Sequence: 100}) },
			"last":     func(backlog.Position) Start { return Last(maxLoadedRecent + 1) },
		} {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 300)
				if resident {
					fx.subscribe(ordersStream, Live())
				}
				s := fx.subscribe(ordersStream, start(fx.store.head(ordersStream)))
				limit := maxLoadedReplay
				if name == "position" {
					limit = maxLoadedRecent
				}
				require.LessOrEqual(t, fx.store.loadedFrames, limit, "%s, resident: %t", name, resident)
				s.expectCaughtUp()
				require.Equal(t, fx.store.head(ordersStream), s.position)
			})
		}
	}
}

// Long replays are left to pages even if they need only a few frames from before the tail, because
// extending the tail reads all of it again.
func TestLoad_CountsReplayFromHead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		fx.subscribe(ordersStream, Live())
		fx.publishDurables(ordersStream, 5, 300)
		fx.subscribe(ordersStream, Oldest()).readDurables(305)
		require.Zero(t, fx.store.loadedFrames)
	})
}

// Clients join a stream while they open rooms whose frames are on a slow disk. The stream's large
// frames need a refresh, which must not wait for those rooms.
func TestLoad_OldFramesDoNotDelayResidentStream(t *testing.T) {
	for name, resident := range map[string]bool{"new room": false, "resident room": true} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				room := streamName(2)
				fx.publishDurables(room, 0, 100)
				if resident {
					fx.subscribe(room, Live()) // loads none of the old frames
				}
				fx.publishDurables(ordersStream, 0, 1)
				s := fx.subscribe(ordersStream, Live())
				s.expectCaughtUp()
				fx.store.loadTimes = map[backlog.StreamName]time.Duration{room: time.Second, streamName(3): time.Millisecond}
				fx.subscribeAsync(streamName(3), Live()) // occupies the loader, so that the next two share a batch
				synctest.Wait()
				opened, joined := fx.subscribeAsync(room, Last(50)), fx.subscribeAsync(ordersStream, Live())
				time.Sleep(10 * time.Millisecond)
				startedAt := time.Now()
				fx.bus.publishByReference(ordersStream, "1")
				s.readDurables(1)
				require.Zero(t, time.Since(startedAt))
				(<-joined).readDurables(1)
				(<-opened).readDurables(50)
			})
		})
	}
}

// The small query for resident streams must not undo the shrinking that the other query causes.
func TestLoad_SplitBatchShrinksForLargeFrames(t *testing.T) {
	const streams, frameBytes, batchBytes = 3000, 512, 64 << 10
	withHub(t, Config{BatchBytes: batchBytes}, func(t *testing.T, fx *fixture) {
		isResident := func(i int) bool { return i%20 == 0 }
		for i := range streams {
			fx.store.publish(streamName(i), strings.Repeat("x", frameBytes))
			if isResident(i) {
				fx.subscribe(streamName(i), Live())
			}
		}
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Millisecond) })
		loadsBefore := fx.store.loadCount()
		for i := range streams {
			start := Last(1)
			if isResident(i) {
				start = Live()
			}
			defer fx.hub.Subscribe(streamName(i), start).Close()
		}
		time.Sleep(time.Second)
		// Batches of 1,000, 500 and 250 streams leave 1,250, which need ten more, with two queries each.
		require.GreaterOrEqual(t, fx.store.loadCount()-loadsBefore, 2*13)
	})
}

// While the store hangs, the second part of a batch must not wait for a timeout of its own.
func TestLoad_SplitBatchFailsTogether(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.subscribe(ordersStream, Live())
		fx.store.loadTimes = map[backlog.StreamName]time.Duration{ordersStream: 20 * time.Second, streamName(3): time.Millisecond}
		fx.subscribeAsync(streamName(3), Live())
		synctest.Wait()
		loadsBefore := fx.store.loadCount()
		defer fx.hub.Subscribe(ordersStream, Live()).Close()
		_, _, err := subscribe(t.Context(), fx.hub, streamName(2), Live())
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		require.LessOrEqual(t, fx.store.loadCount()-loadsBefore, 2)
	})
}

func TestLoad_FailureRepeatsReplacedRefresh(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 1, 1) })
		fx.store.afterRead = func(string) { time.Sleep(time.Second) }
		fx.bus.requestRefresh()
		synctest.Wait()
		fx.store.setReadError(backlog.ErrUnavailable)
		_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Live())
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		fx.store.setReadError(nil)
		expectPayloads(t, s.readDurables(1), durablePayloads(1, 1))
	})
}

func TestLoad_ConcurrentPublish(t *testing.T) {
	for _, phase := range []string{"before the read", "after the read"} {
		for _, initialFrames := range []int{0, 5} {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, initialFrames)
				head := fx.store.head(ordersStream)
				publish := func(op string) {
					fx.store.setBeforeRead(nil)
					fx.store.afterRead = nil
					fx.publishDurables(ordersStream, initialFrames, 3)
				}
				if phase == "before the read" {
					fx.store.setBeforeRead(publish)
				} else {
					fx.store.afterRead = publish
				}
				s := fx.subscribe(ordersStream, After(head))
				expectPayloads(t, s.readDurables(3), durablePayloads(initialFrames, 3))
				s.expectCaughtUpAndIdle()
				require.LessOrEqual(t, fx.store.loadCount(), 2)
			})
		}
	}
}

// If the bus disconnects during a load (the store read that starts a subscription), the
// load must be retried. Otherwise the hub would miss frames that were committed after the
// read, because a disconnected bus does not announce them.
func TestLoad_DisconnectDuringRead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 2)
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.bus.disconnect()
			fx.bus.publish(ordersStream, "2") // not announced
			time.AfterFunc(time.Second, fx.bus.listen)
		}
		startedAt := time.Now()
		s := fx.subscribe(ordersStream, Oldest())
		require.GreaterOrEqual(t, time.Since(startedAt), time.Second, "Subscribed must wait until the bus reconnects")
		require.Equal(t, uint64(3), s.subscribed.Head.Sequence)
		s.expectCaughtUp()
		expectPayloads(t, s.durable, durablePayloads(0, 3))
	})
}

// The bus reconnects after a load has read the store but before the result is applied. On
// a reconnect the hub rereads only streams that have finished loading, so the load itself
// must be retried to find the unannounced frame.
func TestLoad_ReconnectBeforeApply(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		var once sync.Once
		fx.hub.encode = func(f backlog.Frame) []byte {
			once.Do(func() {
				fx.bus.disconnect()
				fx.bus.publish(ordersStream, "1") // not announced
				fx.bus.listen()
				synctest.Wait()
			})
			return encodeForTest(f)
		}
		startedAt := time.Now()
		s := fx.subscribe(ordersStream, Oldest())
		require.Equal(t, fx.store.head(ordersStream), s.subscribed.Head, "the first session's load must be discarded")
		expectPayloads(t, s.readDurables(2), durablePayloads(0, 2))
		require.LessOrEqual(t, time.Since(startedAt), time.Second)
	})
}

func TestLoad_ReadsOnlyRequestedStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "0")
		firstPosition := fx.store.head(ordersStream)
		for i := range 1000 {
			fx.bus.publish(streamName(100+i%10), "other")
		}
		fx.bus.publish(ordersStream, "1")
		s := fx.subscribe(ordersStream, After(firstPosition))
		expectPayloads(t, s.readDurables(1), durablePayloads(1, 1))
		fx.bus.publish(ordersStream, "2")
		expectPayloads(t, s.readDurables(2), durablePayloads(1, 2))
		require.LessOrEqual(t, fx.store.loadedFrames, 2)
	})
}

func TestLoad_RetriesOriginMismatch(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		fx.store.setReadError(backlog.ErrOriginMismatch)
		time.AfterFunc(time.Second, func() { fx.store.setReadError(nil) })
		expectPayloads(t, fx.subscribe(ordersStream, Oldest()).readDurables(3), durablePayloads(0, 3))
	})
}

func TestLoad_TimeoutIsUnavailable(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.store.setBeforeRead(func(string) { time.Sleep(20 * time.Second) })
		_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Oldest())
		require.ErrorIs(t, err, backlog.ErrUnavailable)
		require.NotErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestLoad_SubscriberCancels(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		unblockRead := make(chan struct{})
		fx.store.setBeforeRead(func(string) { <-unblockRead })
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(time.Second, cancel)
		_, _, err := subscribe(ctx, fx.hub, ordersStream, Oldest())
		require.ErrorIs(t, err, context.Canceled)
		close(unblockRead)
		fx.bus.publish(ordersStream, "0")
		expectPayloads(t, fx.subscribe(ordersStream, Oldest()).readDurables(1), durablePayloads(0, 1))
		require.Equal(t, 1, fx.hub.Subscribers(ordersStream))
	})
}

// Subscribing and canceling in a loop must not grow memory while loads are stalled.
func TestLoad_PrunesClosedSubscriptions(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		fx.publishDurables(name, 0, 3)
		fx.bus.disconnect() // no load can finish while the bus is disconnected
		h := fx.hub
		s := h.acquire(name)
		defer h.release(s)
		for range 10_000 {
			sub := &Subscription{hub: h, stream: h.acquire(name)}
			s.mu.Lock()
			s.pending = append(s.pending, &pendingStart{start: Oldest(), sub: sub, isNew: true})
			s.mu.Unlock()
			sub.Close()
		}
		s.mu.Lock()
		pendingCount := len(s.pending)
		s.mu.Unlock()
		require.LessOrEqual(t, pendingCount, 100)
	})
}

// The tail has free slots, but TailBytes leaves no room for the frames that the subscriptions need.
func TestLoad_DoesNotRereadFullTail(t *testing.T) {
	for _, closed := range []bool{false, true} {
		withHub(t, Config{TailBytes: 10_000}, func(t *testing.T, fx *fixture) {
			first := fx.bus.publish(ordersStream, "first")
			for range 100 {
				fx.bus.publish(ordersStream, strings.Repeat("x", 1000))
			}
			if closed {
				fx.bus.close(ordersStream)
			}
			for range 5 {
				fx.subscribe(ordersStream, After(first)).readDurables(100)
			}
			require.Equal(t, 10, fx.store.loadedFrames)
		})
	}
}

func TestLoad_ExtendsTailAfterSlowLoad(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 100)
		fx.store.slowDisk.Store(true)
		fx.subscribe(ordersStream, Last(50)).readDurables(50)
		fx.store.slowDisk.Store(false)
		loads := fx.store.loads
		fx.subscribe(ordersStream, Last(50)).readDurables(50)
		require.Equal(t, loads+1, fx.store.loads)
	})
}

// The window stays short because the next frame is large, although the load was far below its limit.
func TestLoad_DoesNotRereadTailAfterLargeFrame(t *testing.T) {
	withHub(t, Config{TailBytes: 10_000}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, strings.Repeat("x", 10_000))
		fx.publishDurables(ordersStream, 0, 10)
		for range 5 {
			fx.subscribe(ordersStream, Last(11)).readDurables(11)
		}
		require.Equal(t, 10, fx.store.loadedFrames)
	})
}

func TestLoad_NewFramesAreNotOptional(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 100)
		fx.store.slowDisk.Store(true)
		live := fx.subscribe(ordersStream, Live())
		fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 100, 20) })
		fx.hub.refreshAll()
		live.readDurables(20)
		fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 120, 20) })
		fx.subscribe(ordersStream, Last(50)) // its load also asks for old frames
		live.readDurables(20)
		require.Zero(t, fx.store.pageCount())
	})
}

// Thousands of clients can return at once, and a page for each would take much longer than the batch.
func TestLoad_ShortResumeNeedsNoPage(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 200)
		position := fx.store.head(ordersStream)
		fx.publishDurables(ordersStream, 200, 128)
		fx.subscribe(ordersStream, After(position)).readDurables(128)
		require.Zero(t, fx.store.pageCount())
	})
}

func TestLoad_RefillsEvictedTail(t *testing.T) {
	withHub(t, Config{TailBytes: 10_000}, func(t *testing.T, fx *fixture) {
		for range 100 {
			fx.bus.publish(ordersStream, strings.Repeat("x", 1000))
		}
		fx.subscribe(ordersStream, Oldest())
		fx.hub.lookupStream(ordersStream).evictAllFrames()
		fx.subscribe(ordersStream, Last(5)).readDurables(5)
		require.Zero(t, fx.store.pageCount())
	})
}

// A load of a closed stream skips the sequences of the closed tail, which a new epoch reuses.
func TestLoad_FindsUnannouncedReopen(t *testing.T) {
	for _, frames := range []int{5, 20} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 10)
			fx.bus.close(ordersStream)
			waiting := fx.subscribe(ordersStream, Oldest())
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 100, frames) })
			for _, s := range []*subscriber{fx.subscribe(ordersStream, Oldest()), waiting} {
				expectPayloads(t, s.readDurables(frames), durablePayloads(100, frames))
				require.Zero(t, s.gapCount())
			}
		})
	}
}

// Every load is slow enough for a refresh to overtake it.
func TestLoad_OvertakenLoadStartsSubscription(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		fx.subscribe(ordersStream, Live())
		var inLoad atomic.Bool
		fx.store.afterRead = func(string) {
			if inLoad.CompareAndSwap(false, true) {
				fx.hub.refreshAll()
				time.Sleep(time.Second)
				inLoad.Store(false)
			}
		}
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishDurables(ordersStream, 1, 1)
		s.readDurables(2)
	})
}

func TestRefresh_RetriesUntilStoreRecovers(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.publishDurables(ordersStream, 0, 2)
		fx.store.setReadError(backlog.ErrUnavailable)
		fx.bus.listen()
		time.AfterFunc(time.Second, func() { fx.store.setReadError(backlog.ErrOriginMismatch) })
		time.AfterFunc(2*time.Second, func() { fx.store.setReadError(nil) })
		expectPayloads(t, s.readDurables(2), durablePayloads(0, 2))
	})
}

func TestBatchSize_AdaptsToFrameSize(t *testing.T) {
	h := New(nil, nil, nil, Config{BatchBytes: 1000})
	size := h.newBatchSize()
	simulateLoad := func(bytes int) {
		size.observe([]backlog.Loaded{{Frames: []backlog.Frame{{Payload: make([]byte, bytes)}}}})
		size.adapt()
	}
	for range 20 {
		simulateLoad(2000)
	}
	require.Equal(t, minBatchStreams, size.streams)
	simulateLoad(500)
	require.Equal(t, minBatchStreams, size.streams)
	for range 20 {
		simulateLoad(10)
	}
	require.Equal(t, backlog.MaxLoadRequests, size.streams)
}

// A load extends the window backward. Meanwhile, its newest frame is announced and then evicted.
func TestLoad_WindowIsEvictedDuringRead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 2)
		fx.subscribe(ordersStream, Live())
		fx.publishDurables(ordersStream, 2, 5)
		fx.bus.pause()
		fx.publishDurables(ordersStream, 7, 1)
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.bus.resume()
			fx.hub.lookupStream(ordersStream).evictAllFrames()
		}
		expectPayloads(t, fx.subscribe(ordersStream, Last(20)).readDurables(8), durablePayloads(0, 8))
		expectPayloads(t, fx.subscribe(ordersStream, Last(1)).readDurables(1), durablePayloads(7, 1))
	})
}
