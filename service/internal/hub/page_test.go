package hub

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// pagingConfig keeps only ten frames in memory, so the hub must read older frames from the
// store in pages. A replay of 1,000 frames takes ten page reads.
var pagingConfig = Config{TailFrames: 10, PageFrames: 100}

func (fx *fixture) expectPageReads(n int) {
	fx.t.Helper()
	require.Equal(fx.t, n, fx.store.pageCount(), "page reads")
}

// expectPagesFreed requires that no page is cached or indexed once recent pages have expired.
func (fx *fixture) expectPagesFreed() {
	fx.t.Helper()
	synctest.Wait()
	time.Sleep(pageLinger)
	synctest.Wait()
	require.Zero(fx.t, fx.hub.Stats().PageBytes)
	require.Zero(fx.t, fx.hub.pages.unusedBytes)
	for _, s := range fx.hub.residentStreams() {
		require.Zero(fx.t, indexedPages(s))
	}
}

// indexedPages returns the number of entries in the page indexes of the stream's newest tail.
func indexedPages(s *stream) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := cmp.Or(s.closedTail, s.current)
	return len(t.pages) + len(t.recentPages)
}

// readAndClose reads n frames through a new subscription, and returns the last position.
func (fx *fixture) readAndClose(start Start, n int) backlog.Position {
	fx.t.Helper()
	s := fx.subscribe(ordersStream, start)
	s.readOneByOne(n)
	s.sub.Close()
	return s.position
}

func TestPage_SharedBetweenSubscriptions(t *testing.T) {
	random := testenv.NewRandom(t)
	withHub(t, Config{TailFrames: 10, PageFrames: 50, PageReaders: 2}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		var mu sync.Mutex
		activeReads, maxActiveReads := 0, 0
		addActiveReads := func(n int) {
			mu.Lock()
			defer mu.Unlock()
			activeReads += n
			maxActiveReads = max(maxActiveReads, activeReads)
		}
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				addActiveReads(1)
				time.Sleep(time.Millisecond)
				addActiveReads(-1)
			}
		})
		var group errgroup.Group
		for i := range 200 {
			frames := 1000 - 200*(i%4) // four start positions
			s := fx.subscribe(ordersStream, Last(uint64(frames)))
			group.Go(func() error {
				for len(s.durable) < frames {
					if _, err := s.next(t.Context()); err != nil {
						return err
					}
					time.Sleep(random.Duration(time.Millisecond))
				}
				return nil
			})
		}
		require.NoError(t, group.Wait())
		// The four start positions need 20, 16, 12 and 8 pages. That is 56 reads if
		// subscriptions with the same start share every page, and 2,800 if they share none.
		require.LessOrEqual(t, fx.store.pageCount(), 100)
		require.Equal(t, 2, maxActiveReads)
		fx.expectPagesFreed()
	})
}

func TestPage_FreedOnClose(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageFrames: 50, PageReaders: 1}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		a, b := fx.subscribe(ordersStream, Oldest()), fx.subscribe(ordersStream, Last(500))
		readsUnblocked := make(chan struct{})
		fx.store.setBeforeRead(func(string) { <-readsUnblocked })
		a.expectIdle()
		b.expectIdle()
		synctest.Wait()
		a.sub.Close()
		b.sub.Close()
		close(readsUnblocked)
		synctest.Wait()
		require.Equal(t, 1, fx.store.pageCount())
		fx.expectPagesFreed()
	})
}

func TestPage_RetriesFailedRead(t *testing.T) {
	withHub(t, Config{TailFrames: 10}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishDurables(ordersStream, 0, 50)
		fx.store.setReadError(backlog.ErrUnavailable)
		time.AfterFunc(3*time.Second, func() { fx.store.setReadError(nil) })
		expectPayloads(t, s.readDurables(50), durablePayloads(0, 50))
	})
}

func TestPage_TrimmedRowsYieldGap(t *testing.T) {
	withHub(t, Config{TailFrames: 10}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.publishDurables(ordersStream, 0, 100)
		fx.store.trim(ordersStream, 20)
		g := s.expectGap(GapTrimmed)
		require.Equal(t, uint64(81), g.Oldest)
		require.Equal(t, uint64(80), g.ResumeAfter.Sequence)
		s.expectCaughtUp()
		expectPayloads(t, s.durable[len(s.durable)-20:], durablePayloads(80, 20))
		fx.publishDurables(ordersStream, 100, 1)
		s.readUntil("the live frame", func() bool { return s.durable[len(s.durable)-1] == "100" })
	})
}

// An existing subscription can read frames beyond the backlog limit until the store deletes
// their rows. A new subscription gets only the frames within the limit.
func TestPage_ReadsBeyondBacklogLimit(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageFrames: 8}, func(t *testing.T, fx *fixture) {
		fx.store.backlogLimit = 5
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.publishDurables(ordersStream, 0, 100)
		expectPayloads(t, s.readDurables(100), durablePayloads(0, 100))
		lateSubscriber := fx.subscribe(ordersStream, Oldest())
		lateSubscriber.expectCaughtUp()
		expectPayloads(t, lateSubscriber.durable, durablePayloads(95, 5))
	})
}

func TestPage_ConcurrentTrim(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withHub(t, Config{TailFrames: 20, PageFrames: 7}, func(t *testing.T, fx *fixture) {
			const n = 2000
			fx.store.backlogLimit = n
			fx.publishDurables(ordersStream, 0, n)
			if hasEphemerals {
				fx.publishEphemerals(ordersStream, 0, 1)
			}
			var subscribers []*subscriber
			for i := range 10 {
				subscribers = append(subscribers, fx.subscribe(ordersStream, Last(uint64(n-50*i))))
			}
			var framesToKeep atomic.Int64
			framesToKeep.Store(n)
			fx.store.setBeforeRead(func(op string) {
				if op == "page" {
					fx.store.trim(ordersStream, int(max(100, framesToKeep.Add(-5))))
				}
			})
			for step := 0; step < 100*n && slices.ContainsFunc(subscribers, func(s *subscriber) bool { return s.position.Sequence < n }); step++ {
				for i, s := range subscribers {
					if step%(i+1) != 0 {
						continue // subscribers read at different speeds
					}
					d, ok, err := s.sub.TryNext(200)
					require.NoError(t, err)
					if !ok {
						time.Sleep(time.Millisecond) // let pending page reads finish
						continue
					}
					// s.record fails if frames were skipped without a Gap.
					require.NoError(t, s.record(d))
				}
			}
			gaps := 0
			fx.store.setBeforeRead(nil)
			fx.publishDurables(ordersStream, n, 1)
			for i, s := range subscribers {
				s.readUntil("the next frame", func() bool { return s.durable[len(s.durable)-1] == fmt.Sprint(n) })
				for _, notice := range s.notices {
					if g, ok := notice.(Gap); ok {
						require.Equal(t, GapTrimmed, g.Reason)
					}
				}
				gaps += s.gapCount()
				receivedAllFrames := len(s.durable) == n-50*i+1
				require.Equal(t, receivedAllFrames, s.gapCount() == 0, "subscription %d", i)
			}
			require.NotZero(t, gaps, "the test must trim unread rows")
		})
	}
}

// Some subscriptions repeatedly fall behind and read pages, which take a second each.
// Live subscriptions must still receive every frame immediately.
func TestPage_DoesNotDelayLiveDelivery(t *testing.T) {
	withHub(t, Config{TailFrames: 50, PageFrames: 20, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		const liveCount, laggingCount, rounds, framesPerRound = 10, 10, 10, 120
		fx.store.backlogLimit = rounds * framesPerRound
		var liveSubscribers, laggingSubscribers []*subscriber
		for range liveCount {
			s := fx.subscribe(ordersStream, Live())
			s.expectCaughtUp()
			liveSubscribers = append(liveSubscribers, s)
		}
		for range laggingCount {
			laggingSubscribers = append(laggingSubscribers, fx.subscribe(ordersStream, Live()))
		}
		fx.publishDurables(ordersStream, 0, 1) // the first frame makes the hub read the stream from the store
		for _, s := range liveSubscribers {
			s.readDurables(1)
		}
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				time.Sleep(time.Second)
			}
		})
		publishedCount := 1
		for round := range rounds {
			var readers errgroup.Group
			for i, s := range laggingSubscribers {
				// In each round, half of these subscribers read while the rest stall. They
				// swap roles in the next round.
				if (round+i)%2 == 0 {
					n := publishedCount
					readers.Go(func() error {
						for len(s.durable) < n {
							if _, err := s.next(t.Context()); err != nil {
								return err
							}
						}
						return nil
					})
				}
			}
			for range framesPerRound {
				startedAt := time.Now()
				fx.publishDurables(ordersStream, publishedCount, 1)
				publishedCount++
				for _, s := range liveSubscribers {
					s.readDurables(publishedCount)
				}
				require.Zero(t, time.Since(startedAt))
				time.Sleep(10 * time.Millisecond)
			}
			require.NoError(t, readers.Wait())
		}
		for _, s := range append(liveSubscribers, laggingSubscribers...) {
			expectPayloads(t, s.readDurables(publishedCount), durablePayloads(0, publishedCount))
		}
		require.GreaterOrEqual(t, fx.store.pageCount(), rounds)
	})
}

func TestPageCache_EvictsPagesOfStalledSubscribers(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageFrames: 64, PageBytes: 32 << 10, MaxPageBytes: 64 << 10}, func(t *testing.T, fx *fixture) {
		payload := strings.Repeat("x", 1000)
		for range 900 {
			fx.bus.publish(ordersStream, payload)
		}
		var subscribers []*subscriber
		for i := range 20 {
			s := fx.subscribe(ordersStream, Last(uint64(100+40*i)))
			s.readOneByOne(1)
			subscribers = append(subscribers, s)
		}
		require.LessOrEqual(t, fx.hub.Stats().PageBytes, int64(64<<10))
		for i, s := range subscribers {
			s.readDurables(100 + 40*i)
		}
		fx.expectPagesFreed()
	})
}

func TestPageQueue_RoundRobin(t *testing.T) {
	q := newPageQueue()
	a, b := &stream{}, &stream{}
	for range 5 {
		q.push(&page{stream: a})
	}
	q.push(&page{stream: b})
	var order []*stream
	for range 6 {
		order = append(order, q.take(t.Context()).stream)
	}
	require.Same(t, b, order[1])
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.Nil(t, q.take(ctx))
}

func TestPageQueue_PrefetchHasLowPriority(t *testing.T) {
	q := newPageQueue()
	prefetch := &page{stream: &stream{}}
	require.True(t, q.pushPrefetch(prefetch))
	for i := range 3 {
		q.push(&page{stream: &stream{}, after: backlog.Position{Sequence: uint64(i)}})
	}
	require.False(t, q.pushPrefetch(&page{stream: &stream{}}), "a prefetch must be rejected while regular reads are queued")
	for range 3 {
		require.NotSame(t, prefetch, q.take(t.Context()))
	}
	require.Same(t, prefetch, q.take(t.Context()))
	for range maxQueuedPrefetches {
		require.True(t, q.pushPrefetch(&page{stream: &stream{}}))
	}
	require.False(t, q.pushPrefetch(&page{stream: &stream{}}), "a prefetch must be rejected when the prefetch queue is full")
}

// The hub starts prefetching when the subscriber is halfway through the first page, and then
// stays one page ahead of the subscriber.
func TestPrefetch_OnePageAhead(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		s := fx.subscribe(ordersStream, Oldest())
		s.readOneByOne(50)
		fx.expectPageReads(1)
		s.readOneByOne(2)
		fx.expectPageReads(2)
		s.readOneByOne(48)
		fx.expectPageReads(2)
		// From the second page on, reading a page's first frame starts the next prefetch.
		s.readOneByOne(1)
		fx.expectPageReads(3)
		readsUnblocked := make(chan struct{})
		unblockReads := sync.OnceFunc(func() { close(readsUnblocked) })
		defer unblockReads()
		fx.store.setBeforeRead(func(string) { <-readsUnblocked })
		s.readOneByOne(199) // the rest of this page and the prefetched one
		s.expectIdle()
		unblockReads()
		expectPayloads(t, s.readDurables(1000), durablePayloads(0, 1000))
		fx.expectPageReads(10)
		s.sub.Close()
		fx.expectPagesFreed()
	})
}

func TestPrefetch_SharedBetweenSubscriptions(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		var subscribers []*subscriber
		for range 50 {
			subscribers = append(subscribers, fx.subscribe(ordersStream, Oldest()))
		}
		for n := 75; n < 1000; n += 75 {
			for i, s := range subscribers {
				s.readOneByOne(max(0, n-i-len(s.durable)))
			}
		}
		for _, s := range subscribers {
			expectPayloads(t, s.readDurables(1000), durablePayloads(0, 1000))
		}
		fx.expectPageReads(10)
		fx.expectPagesFreed()
	})
}

func TestPrefetch_EvictedFirst(t *testing.T) {
	const limit = 100 << 10 // two pages of 32 frames fit, three do not
	withHub(t, Config{TailFrames: 10, PageBytes: 32 << 10, MaxPageBytes: limit}, func(t *testing.T, fx *fixture) {
		payload := strings.Repeat("x", 1000)
		for range 900 {
			fx.bus.publish(ordersStream, payload)
		}
		expectReadsAndCacheLimit := func(pages int) {
			t.Helper()
			fx.expectPageReads(pages)
			assert.LessOrEqual(t, fx.hub.Stats().PageBytes, int64(limit))
		}
		a := fx.subscribe(ordersStream, Oldest())
		a.readOneByOne(18) // the last read triggers a prefetch
		expectReadsAndCacheLimit(2)
		b := fx.subscribe(ordersStream, Last(700))
		b.readOneByOne(1)
		expectReadsAndCacheLimit(3)
		b.readOneByOne(25) // the cache is full, so nothing is prefetched
		expectReadsAndCacheLimit(3)
		a.readOneByOne(14) // a's current page is still cached
		expectReadsAndCacheLimit(3)
		a.readOneByOne(1) // a's prefetched page was evicted and must be read again
		expectReadsAndCacheLimit(4)
		b.readOneByOne(6)
		expectReadsAndCacheLimit(4)
		a.readDurables(900)
		b.readDurables(700)
	})
}

func TestPrefetch_DiscardsPageThatOverflowsCache(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageBytes: 32 << 10, MaxPageBytes: 70 << 10}, func(t *testing.T, fx *fixture) {
		payload := strings.Repeat("x", 1000)
		for range 900 {
			fx.bus.publish(ordersStream, payload)
		}
		s := fx.subscribe(ordersStream, Oldest())
		s.readOneByOne(32)
		fx.expectPageReads(2)
		s.readOneByOne(1)
		fx.expectPageReads(4) // the discarded page is read again, and the next page is prefetched
		s.readDurables(900)
	})
}

func TestPrefetch_InvalidatedByStreamChange(t *testing.T) {
	for _, tt := range []struct {
		name   string
		change func(fx *fixture)
		reason GapReason
	}{
		{"trimmed", func(fx *fixture) {
			fx.store.trim(ordersStream, 20)
			fx.hub.Resync()
		}, GapTrimmed},
		{"closed and trimmed", func(fx *fixture) {
			fx.bus.close(ordersStream)
			fx.store.trim(ordersStream, 20)
		}, GapTrimmed},
		{"closed and reopened", func(fx *fixture) {
			fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 0, 20)
			fx.store.mu.Lock()
			fx.store.streams[ordersStream].pastEpochs = nil // the old epoch's rows are deleted
			fx.store.mu.Unlock()
		}, GapEpochChanged},
		{"commits were lost", func(fx *fixture) {
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, 950)
			fx.bus.listen()
		}, GapAhead},
		{"trimmed while disconnected", func(fx *fixture) {
			fx.bus.disconnect()
			fx.store.trim(ordersStream, 20)
		}, GapTrimmed},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 1000)
				s := fx.subscribe(ordersStream, Oldest())
				s.readOneByOne(60)
				fx.expectPageReads(2)
				tt.change(fx)
				synctest.Wait()
				s.readOneByOne(40)
				expectPayloads(t, s.durable, durablePayloads(0, 100))
				if tt.name == "trimmed while disconnected" {
					s.expectIdle()
					synctest.Wait()
					fx.expectPageReads(3)
					fx.bus.listen()
				}
				s.expectGap(tt.reason)
				expectPayloads(t, s.durable, durablePayloads(0, 100))
			})
		})
	}
}

func TestPrefetch_NotRetried(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		s := fx.subscribe(ordersStream, Oldest())
		s.readOneByOne(40)
		fx.store.setReadError(errors.New("store unavailable"))
		s.readOneByOne(60)
		fx.expectPageReads(2)
		fx.store.setReadError(nil)
		expectPayloads(t, s.readDurables(1000), durablePayloads(0, 1000))
		fx.expectPageReads(11)
	})
}

func TestPrefetch_FreedOnClose(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		a, b := fx.subscribe(ordersStream, Oldest()), fx.subscribe(ordersStream, Last(500))
		a.readOneByOne(60)
		readsUnblocked := make(chan struct{})
		b.readOneByOne(40)
		fx.store.setBeforeRead(func(string) { <-readsUnblocked })
		b.readOneByOne(20)
		a.sub.Close()
		b.sub.Close()
		close(readsUnblocked)
		synctest.Wait()
		fx.expectPageReads(4)
		fx.expectPagesFreed()
	})
}

func TestRecentPage_ReusedByLaterSubscriptions(t *testing.T) {
	for _, closed := range []bool{false, true} {
		withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
			position := fx.bus.publish(ordersStream, "first")
			fx.publishDurables(ordersStream, 0, 990)
			if closed {
				fx.bus.close(ordersStream)
			}
			for range 33 {
				position = fx.readAndClose(After(position), 30)
			}
			fx.expectPageReads(10)
			fx.expectPagesFreed()
		})
	}
}

func TestRecentPage_ReadInProgressIsJoined(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				time.Sleep(time.Second)
			}
		})
		first := fx.subscribe(ordersStream, Oldest())
		first.expectIdle()
		synctest.Wait()
		first.sub.Close()
		fx.subscribe(ordersStream, Oldest()).readDurables(1)
		synctest.Wait()
		fx.expectPageReads(1)
	})
}

func TestRecentPage_ReuseDoesNotDelayExpiry(t *testing.T) {
	withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1000)
		for _, pageReads := range []int{1, 1, 2} {
			fx.readAndClose(Oldest(), 1)
			fx.expectPageReads(pageReads)
			time.Sleep(pageLinger * 2 / 3)
		}
	})
}

func TestRecentPage_NotReusedAfterStreamChange(t *testing.T) {
	for name, change := range map[string]func(fx *fixture){
		"trimmed": func(fx *fixture) {
			fx.store.trim(ordersStream, 20)
			fx.hub.Resync()
		},
		"closed": func(fx *fixture) { fx.bus.close(ordersStream) },
		"closed and reopened": func(fx *fixture) {
			fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 0, 1)
		},
		"disconnected": func(fx *fixture) { fx.bus.disconnect() },
		"reconnected": func(fx *fixture) {
			fx.bus.disconnect()
			fx.bus.listen()
		},
		"commits were lost": func(fx *fixture) {
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, 950)
			fx.bus.listen()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 1000)
				s := fx.subscribe(ordersStream, Last(990))
				fx.readAndClose(Oldest(), 1)
				change(fx)
				synctest.Wait()
				s.expectIdle()
				synctest.Wait()
				fx.expectPageReads(2)
			})
		})
	}
}

// The page's validity matches in these cases, because the page is read after the first change.
func TestRecentPage_NotReusedAfterSecondChange(t *testing.T) {
	for name, tt := range map[string]struct{ before, after func(fx *fixture) }{
		"trimmed while disconnected": {
			before: func(fx *fixture) { fx.bus.disconnect() },
			after:  func(fx *fixture) { fx.store.trim(ordersStream, 20) },
		},
		"trimmed while closed": {
			before: func(fx *fixture) { fx.bus.close(ordersStream) },
			after: func(fx *fixture) {
				fx.store.trim(ordersStream, 20)
				fx.hub.Resync()
			},
		},
		"reopened while closed": {
			before: func(fx *fixture) { fx.bus.close(ordersStream) },
			after:  func(fx *fixture) { fx.publishDurables(ordersStream, 0, 1) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, pagingConfig, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 1000)
				first, second := fx.subscribe(ordersStream, Oldest()), fx.subscribe(ordersStream, Last(990))
				tt.before(fx)
				first.readOneByOne(1)
				first.sub.Close()
				tt.after(fx)
				synctest.Wait()
				second.expectIdle()
				synctest.Wait()
				fx.expectPageReads(2)
			})
		})
	}
}

func TestRecentPage_EvictedBeforePagesInUse(t *testing.T) {
	const limit = 100 << 10 // two pages of 32 frames fit, three do not
	withHub(t, Config{TailFrames: 10, PageBytes: 32 << 10, MaxPageBytes: limit}, func(t *testing.T, fx *fixture) {
		payload := strings.Repeat("x", 1000)
		for range 900 {
			fx.bus.publish(ordersStream, payload)
		}
		stalled := fx.subscribe(ordersStream, Oldest())
		stalled.readOneByOne(1)
		for i := range uint64(5) {
			fx.readAndClose(Last(100+100*i), 1)
			require.LessOrEqual(t, fx.hub.Stats().PageBytes, int64(limit))
		}
		stalled.readOneByOne(1)
		fx.expectPageReads(6)
		stalled.readOneByOne(20)
		fx.expectPageReads(7) // an unused page does not prevent a prefetch
	})
}

func TestRecentPage_LimitedPerStreamAndFreedWithIt(t *testing.T) {
	withHub(t, Config{TailFrames: 10, PageFrames: 1, Linger: pageLinger / 10}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 4*maxRecentPages)
		fx.readAndClose(Oldest(), 2*maxRecentPages)
		s := fx.hub.lookupStream(ordersStream)
		require.Equal(t, maxRecentPages, indexedPages(s))
		time.Sleep(pageLinger / 5)
		require.Zero(t, fx.hub.Stats().PageBytes)
		require.Zero(t, indexedPages(s))
	})
}

func TestMissingRows_OneGapThenNextStoredFrame(t *testing.T) {
	// Each case loses the frames 2 and 3 of 4, and returns a subscriber that is at frame 1.
	publishWithHole := func(fx *fixture) {
		fx.bus.pause()
		defer fx.bus.resume()
		for _, payload := range []string{"2", "3", "4"} {
			fx.bus.publishByReference(ordersStream, payload)
		}
		fx.store.deleteRows(ordersStream, 2, 3)
	}
	for name, start := range map[string]func(fx *fixture, first backlog.Position) *subscriber{
		"live": func(fx *fixture, _ backlog.Position) *subscriber {
			s := fx.subscribe(ordersStream, Live())
			publishWithHole(fx)
			return s
		},
		"replay": func(fx *fixture, first backlog.Position) *subscriber {
			publishWithHole(fx)
			return fx.subscribe(ordersStream, After(first))
		},
		"ended epoch": func(fx *fixture, _ backlog.Position) *subscriber {
			s := fx.subscribe(ordersStream, Live())
			fx.withoutAnnouncements(func() {
				publishWithHole(fx)
				fx.bus.close(ordersStream)
				fx.bus.publish(ordersStream, "reopened")
			})
			fx.bus.requestRefresh()
			return s
		},
	} {
		for _, tailFrames := range []int{1, 100} {
			t.Run(fmt.Sprint(name, "/", tailFrames), func(t *testing.T) {
				withHub(t, Config{TailFrames: tailFrames}, func(t *testing.T, fx *fixture) {
					s := start(fx, fx.bus.publish(ordersStream, "1"))
					require.Equal(t, []string{"4"}, s.readDurables(1))
					require.Equal(t, 1, s.gapCount())
					require.Less(t, fx.store.loadCount()+fx.store.pageCount(), 10)
				})
			})
		}
	}
}

// The frames before and after the missing row have different epochs.
func TestMissingRows_RestartRepeatsNothing(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "1")
		running := fx.subscribe(ordersStream, Live())
		missing := fx.bus.publish(ordersStream, "2")
		fx.bus.disconnect()
		fx.store.restart()
		next := fx.bus.publish(ordersStream, "3")
		fx.store.deleteRows(ordersStream, 2, 2)
		fx.bus.listen()

		require.Equal(t, []string{"2", "3"}, running.readDurables(2))
		require.Zero(t, running.gapCount())
		for _, epoch := range []uint64{missing.Epoch, next.Epoch} {
			s := fx.subscribe(ordersStream, After(backlog.Position{Epoch: epoch, Sequence: 2}))
			require.Equal(t, []string{"3"}, s.readDurables(1))
			require.Zero(t, s.gapCount())
		}
		fx.subscribe(ordersStream, After(backlog.Position{Epoch: missing.Epoch ^ 2, Sequence: 2})).expectGap(GapEpochChanged)
	})
}

func TestMissingRows_LoggedWhenOnlyPageFindsThem(t *testing.T) {
	var log testenv.Logs
	withHub(t, Config{TailFrames: 1, Logger: log.Logger()}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "1")
		s := fx.subscribe(ordersStream, Live())
		fx.bus.pause()
		for _, payload := range []string{"2", "3", "4", "5"} {
			fx.bus.publishByReference(ordersStream, payload)
		}
		fx.store.deleteRows(ordersStream, 2, 3)
		fx.bus.resume()
		require.Equal(t, []string{"4", "5"}, s.readDurables(2))
		synctest.Wait()
		require.Len(t, log.Lines("channel dropped "), 2)
	})
}

// A load that accepts a position for which pages keep failing must not cause a busy loop.
func TestReposition_WaitsWithoutProgress(t *testing.T) {
	withHub(t, Config{TailFrames: 1}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		var pages atomic.Int32
		fx.store.setBeforeRead(func(op string) {
			if op == "page" && pages.Add(1) <= 5 {
				fx.store.setReadError(backlog.ErrTrimmed)
			} else {
				fx.store.setReadError(nil)
			}
		})
		start := time.Now()
		fx.subscribe(ordersStream, Oldest()).readDurables(3)
		require.Equal(t, 4*repositionDelay, time.Since(start))
	})
}
