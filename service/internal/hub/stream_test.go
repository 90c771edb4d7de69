package hub

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A pointer is an announcement that refers to a stored frame instead of containing it.
// The hub must read such frames from the store and still deliver all frames in order.
func TestAnnounce_PointersKeepOrder(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		for i := range 200 {
			if i%3 == 0 {
				fx.bus.publishByReference(ordersStream, fmt.Sprint(i))
			} else {
				fx.bus.publish(ordersStream, fmt.Sprint(i))
			}
		}
		expectPayloads(t, s.readDurables(200), durablePayloads(0, 200))
		s.expectCaughtUpAndIdle()
	})
}

func TestAnnounce_OutOfOrder(t *testing.T) {
	random := testenv.NewRandom(t)
	for range 20 {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			fx.bus.pause()
			fx.publishDurables(ordersStream, 0, 20)
			fx.bus.resumeShuffled(random.Rand)
			expectPayloads(t, s.readDurables(20), durablePayloads(0, 20))
			s.expectCaughtUpAndIdle()
		})
	}
}

func TestAnnounce_IgnoresDuplicates(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		var firstAnnouncement backlog.Announcement
		fx.bus.commit(func() []backlog.Announcement {
			firstAnnouncement = fx.store.publish(ordersStream, "0")
			return []backlog.Announcement{firstAnnouncement}
		})
		fx.publishDurables(ordersStream, 1, 4)
		subAtHead := fx.subscribe(ordersStream, After(fx.store.head(ordersStream)))
		for range 5 {
			fx.bus.injectAnnouncement(firstAnnouncement)
			fx.bus.injectAnnouncement(toPointerAnnouncement(firstAnnouncement))
		}
		fx.bus.publish(ordersStream, "5")
		expectPayloads(t, s.readDurables(6), durablePayloads(0, 6))
		expectPayloads(t, subAtHead.readDurables(1), durablePayloads(5, 1))
		s.expectIdle()
	})
}

func TestAnnounce_UnannouncedFramesAreRecovered(t *testing.T) {
	t.Run("by the next announcement", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, 3) })
			fx.publishDurables(ordersStream, 3, 1)
			expectPayloads(t, s.readDurables(4), durablePayloads(0, 4))
		})
	})
	t.Run("by the periodic check", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, 3) })
			startedAt := time.Now()
			expectPayloads(t, s.readDurables(3), durablePayloads(0, 3))
			require.LessOrEqual(t, time.Since(startedAt), 30*time.Second)
		})
	})
	t.Run("when the bus asks the hub to reread its streams", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, 3) })
			fx.bus.requestRefresh()
			startedAt := time.Now()
			expectPayloads(t, s.readDurables(3), durablePayloads(0, 3))
			require.Zero(t, time.Since(startedAt))
		})
	})
}

func TestAnnounce_InvalidAnnouncementsDeliverNothing(t *testing.T) {
	var log testenv.Logs
	cfg := Config{Logger: log.Logger()}
	withHub(t, cfg, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		head := fx.store.head(ordersStream)
		streamEpoch := head.Epoch ^ fx.store.origin
		announcement := func(kind backlog.AnnouncementKind, streamEpoch, origin, sequence uint64) backlog.Announcement {
			return backlog.Announcement{
				Kind: kind, Stream: ordersStream, StreamEpoch: streamEpoch, Origin: origin, RowID: fmt.Sprint("row", sequence),
				Frame: backlog.Frame{Position: backlog.Position{Epoch: streamEpoch ^ origin, Sequence: sequence}, Payload: []byte("forged")},
			}
		}
		origin := fx.store.origin
		// The stream ends at sequence 5. Each announcement refers to a missing row, or has the
		// wrong sequence, stream epoch, origin or kind.
		for _, a := range []backlog.Announcement{
			announcement(backlog.AnnouncePointer, streamEpoch, origin, 6),
			announcement(backlog.AnnouncePointer, streamEpoch, origin, backlog.MaxPositionValue),
			announcement(backlog.AnnounceFrame, streamEpoch, origin, 7),
			announcement(backlog.AnnounceFrame, streamEpoch, origin+1, 6),
			announcement(backlog.AnnounceFrame, streamEpoch+1, origin, 6),
			announcement(backlog.AnnounceFrame, streamEpoch+1, origin, 1),
			announcement(backlog.AnnounceFrame, streamEpoch, origin, 0),
			announcement(backlog.AnnounceFrame, streamEpoch, origin, 3),
			announcement(backlog.AnnounceClosed, streamEpoch, origin, 4),
			announcement(backlog.AnnounceClosed, streamEpoch, origin, 6),
			announcement(backlog.AnnounceClosed, streamEpoch, origin+1, 5),
			announcement(backlog.AnnounceClosed, streamEpoch+1, origin, 5),
			announcement(backlog.AnnounceClosed, 0, 0, 0),
			announcement(0, streamEpoch, origin, 6),    // unset kind
			announcement(77, streamEpoch+1, origin, 6), // unknown kind
		} {
			fx.bus.injectAnnouncement(a)
			synctest.Wait()
			s.expectIdle()
		}
		fx.publishDurables(ordersStream, 5, 2)
		expectPayloads(t, s.readDurables(7), durablePayloads(0, 7))
		s.expectIdle()
		for _, want := range []string{"channel dropped row6", "channel dropped row7", fmt.Sprint("channel dropped row", uint64(backlog.MaxPositionValue))} {
			require.Contains(t, log.String(), want)
		}
	})
}

// A lost announcement makes the hub read frames from the store. The hub must then return
// to the fast path, where it takes frames directly from announcements, even if more
// frames are published during every read.
func TestAnnounce_BusyStreamReturnsToFastPath(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		var mu sync.Mutex
		publishedCount := 0
		publish := func(string) {
			mu.Lock()
			defer mu.Unlock()
			fx.publishDurables(ordersStream, publishedCount, 10)
			publishedCount += 10
		}
		fx.store.setBeforeRead(publish)
		fx.store.afterRead = publish
		loadsBefore := fx.store.loadCount()
		fx.bus.setCopiesToDeliver(func() int { return 0 }) // drop all announcements
		publish("")
		fx.bus.setCopiesToDeliver(nil)
		for range 100 {
			publish("")
			synctest.Wait()
		}
		expectPayloads(t, s.readDurables(publishedCount), durablePayloads(0, publishedCount))
		require.LessOrEqual(t, fx.store.loadCount()-loadsBefore, 2, "too many store reads")
	})
}

func TestAnnounce_PointerToTrimmedRow(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		for _, remainingRows := range []int{0, 2} {
			t.Run(fmt.Sprintf("ephemeral=%t/remaining=%d", hasEphemerals, remainingRows), func(t *testing.T) {
				withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
					fx.publishDurables(ordersStream, 0, 5)
					if hasEphemerals {
						fx.publishEphemerals(ordersStream, 0, 1)
					}
					s := fx.subscribe(ordersStream, Oldest())
					s.expectCaughtUp()
					fx.bus.pause()
					for i := range 4 {
						fx.bus.publishByReference(ordersStream, fmt.Sprint(5+i))
					}
					fx.store.trim(ordersStream, remainingRows)
					loads, pages := fx.store.loadCount(), fx.store.pageCount()
					fx.bus.resume()
					g := s.expectGap(GapTrimmed)
					require.Equal(t, uint64(9-remainingRows), g.ResumeAfter.Sequence)
					require.Equal(t, uint64(10-remainingRows), g.Oldest)
					s.expectCaughtUp()
					fx.publishDurables(ordersStream, 9, 1)
					want := append(durablePayloads(0, 5), durablePayloads(9-remainingRows, remainingRows+1)...)
					expectPayloads(t, s.readDurables(len(want)), want)
					s.expectIdle()
					require.LessOrEqual(t, fx.store.loadCount()-loads+fx.store.pageCount()-pages, 6, "too many store reads")
				})
			})
		}
	}
}

func TestStream_LostCommits(t *testing.T) {
	t.Run("subscriber is ahead of the store", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 7)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, 2)
			fx.bus.listen()
			g := s.expectGap(GapAhead)
			require.Equal(t, uint64(7), g.Requested.Sequence)
			require.Equal(t, uint64(5), g.Head.Sequence)
			require.Zero(t, g.ResumeAfter.Sequence)
			require.Equal(t, uint64(1), g.Oldest)
			s.expectCaughtUp()
			fx.publishDurables(ordersStream, 5, 1)
			expectPayloads(t, s.readDurables(13)[7:], durablePayloads(0, 6))
		})
	})
	t.Run("sequences reused", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 7)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			slowSub := fx.subscribe(ordersStream, Oldest())
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, 2)
			fx.publishDurables(ordersStream, 100, 5)
			fx.bus.listen()
			s.expectGap(GapEpochChanged)
			s.expectCaughtUp()
			want := append(durablePayloads(0, 5), durablePayloads(100, 5)...)
			expectPayloads(t, s.durable[7:], want)
			// A lagging subscription first receives the frames that the hub had buffered before the
			// commits were lost, and then the Gap.
			slowSub.readUntil("the gap", func() bool { return len(slowSub.notices) > 1 })
			slowSub.expectCaughtUp()
			expectPayloads(t, slowSub.durable, append(durablePayloads(0, 7), want...))
		})
	})
	t.Run("a restart loses nothing", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			fx.bus.disconnect()
			fx.store.restart()
			fx.bus.listen()
			fx.publishDurables(ordersStream, 3, 3)
			expectPayloads(t, s.readDurables(6), durablePayloads(0, 6))
			resumedSub := fx.subscribe(ordersStream, After(backlog.Position{}))
			expectPayloads(t, resumedSub.readDurables(6), durablePayloads(0, 6))
		})
	})
	t.Run("entire stream lost", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.bus.disconnect()
			fx.store.remove(ordersStream)
			fx.bus.listen()
			g := s.expectGap(GapEpochChanged)
			require.Zero(t, g.ResumeAfter)
			require.Equal(t, uint64(1), g.Oldest)
			s.expectCaughtUp()
			fx.publishDurables(ordersStream, 10, 2)
			expectPayloads(t, s.readDurables(5)[3:], durablePayloads(10, 2))
		})
	})
}

func TestStream_CloseAndReopen(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishDurables(ordersStream, 0, 5)
		last := fx.bus.close(ordersStream)
		expectPayloads(t, s.readDurables(5), durablePayloads(0, 5))
		s.expectCaughtUpThenClosed(last)

		// While the stream is closed, resuming from a position yields the remaining
		// frames and Closed. Subscriptions with other start options wait for the stream
		// to reopen.
		middlePosition := backlog.Position{Epoch: last.Epoch, Sequence: 3}
		for _, inMemory := range []bool{true, false} {
			if !inMemory {
				s.sub.Close()
				time.Sleep(11 * time.Second) // longer than the default Config.Linger
				require.Zero(t, fx.hub.Stats().Streams)
			}
			newSub := fx.subscribe(ordersStream, After(middlePosition))
			got := newSub.subscribed
			require.True(t, got.Resumed)
			require.Equal(t, last, got.Head)
			require.Equal(t, uint64(1), got.Oldest)
			newSub.expectCaughtUpThenClosed(last)
			expectPayloads(t, newSub.durable, durablePayloads(3, 2))
			newSub.sub.Close()
		}
		waitingSub := fx.subscribe(ordersStream, Oldest())
		got := waitingSub.subscribed
		require.Equal(t, last, got.Head)
		require.Zero(t, got.ResumeAfter)
		require.Equal(t, uint64(6), got.Oldest)
		subFromZero := fx.subscribe(ordersStream, After(backlog.Position{}))
		require.Zero(t, subFromZero.expectGap(GapEpochChanged).ResumeAfter)
		subFromZero.expectCaughtUp()

		fx.publishDurables(ordersStream, 100, 3)
		expectPayloads(t, waitingSub.readDurables(3), durablePayloads(100, 3))
		expectPayloads(t, subFromZero.readDurables(3), durablePayloads(100, 3))
		lateSub := fx.subscribe(ordersStream, After(middlePosition))
		lateSub.expectGap(GapEpochChanged)
		expectPayloads(t, lateSub.readDurables(3), durablePayloads(100, 3))
	})
}

// The Closed notice is delivered after all frames published before the close, even if
// those frames are announced as pointers, out of order, or after the stream has reopened.
func TestStream_CloseFollowsUnreadFrames(t *testing.T) {
	random := testenv.NewRandom(t)
	for _, reopened := range []bool{false, true} {
		// The shuffled case is repeated to cover several random orders.
		for _, order := range []string{"in order", "shuffled", "shuffled", "shuffled"} {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				s := fx.subscribe(ordersStream, Oldest())
				s.expectCaughtUp()
				fx.bus.pause()
				fx.bus.publish(ordersStream, "0")
				fx.bus.publishByReference(ordersStream, "1")
				fx.bus.publishByReference(ordersStream, "2")
				last := fx.bus.close(ordersStream)
				if reopened {
					fx.publishDurables(ordersStream, 100, 2)
				}
				if order == "shuffled" {
					fx.bus.resumeShuffled(random.Rand)
				} else {
					fx.bus.resume()
				}
				s.readUntil("the first epoch's frames", func() bool { return len(s.durable) == 3 })
				expectPayloads(t, s.durable, durablePayloads(0, 3))
				require.Equal(t, last, s.expectClosed())
			})
		}
	}
}

// The subscription receives the remaining frames from before the close, and then Closed.
func TestStream_ReopenedWhileDisconnected(t *testing.T) {
	for _, atHead := range []bool{true, false} {
		withHub(t, Config{TailFrames: 8, PageFrames: 5}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 20)
			s := fx.subscribe(ordersStream, Oldest())
			if atHead {
				s.expectCaughtUp()
			}
			fx.bus.disconnect()
			fx.publishDurables(ordersStream, 20, 30)
			last := fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 100, 20)
			fx.bus.listen()
			expectPayloads(t, s.readDurables(50), durablePayloads(0, 50))
			s.expectCaughtUpThenClosed(last)
		})
	}
}

func TestStream_RecreatedWhileDisconnected(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.publishDurables(ordersStream, 5, 5)
		fx.store.remove(ordersStream)
		fx.publishDurables(ordersStream, 100, 2)
		fx.bus.listen()
		s.expectGap(GapEpochChanged)
		s.expectCaughtUp()
		expectPayloads(t, s.durable[5:], durablePayloads(100, 2))
	})
}

func TestStream_DeliversOldFramesAnnouncedAfterReopen(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.pause()
		fx.publishDurables(ordersStream, 0, 30)
		last := fx.bus.close(ordersStream)
		fx.publishDurables(ordersStream, 100, 2)
		fx.bus.resume()
		expectPayloads(t, s.readDurables(30), durablePayloads(0, 30))
		require.Equal(t, last, s.expectClosed())
	})
}

// The stream is closed while a store read is in flight. The outdated result of that read
// must not make the hub treat the stream as open again.
func TestStream_CloseDuringRead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.bus.close(ordersStream)
		}
		fx.bus.requestRefresh()
		s.expectClosed()
		synctest.Wait()
		waitingSub := fx.subscribe(ordersStream, Oldest())
		waitingSub.expectCaughtUp()
		waitingSub.expectIdle()
		fx.publishDurables(ordersStream, 100, 2)
		expectPayloads(t, waitingSub.readDurables(2), durablePayloads(100, 2))
	})
}

func TestStream_DeletedWhileSubscriptionWaits(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		fx.bus.close(ordersStream)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.store.remove(ordersStream)
		time.Sleep(31 * time.Second) // longer than the default Config.ResyncInterval
		synctest.Wait()
		fx.publishDurables(ordersStream, 10, 2)
		expectPayloads(t, s.readDurables(2), durablePayloads(10, 2))
		newSub := fx.subscribe(ordersStream, After(backlog.Position{}))
		require.True(t, newSub.subscribed.Resumed, "resuming from the zero position must succeed in a recreated stream")
	})
}

// The first frames of a stream arrive all at once and do not fit in the tail, the hub's
// in-memory buffer of recent frames. All of them must still be delivered.
func TestStream_FirstBurstExceedsTail(t *testing.T) {
	withHub(t, Config{TailFrames: 10}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.pause()
		fx.publishDurables(ordersStream, 0, 200)
		fx.bus.resume()
		expectPayloads(t, s.readDurables(200), durablePayloads(0, 200))
	})
}

func TestStream_RepeatedReopening(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		for i := range 50 {
			s.expectCaughtUp()
			for j := range 3 {
				fx.bus.publish(ordersStream, fmt.Sprint(i*3+j))
			}
			fx.bus.close(ordersStream)
			expectPayloads(t, s.readDurables(3), durablePayloads(i*3, 3))
			s.expectClosed()
			s.sub.Close()
			s = fx.subscribe(ordersStream, Oldest())
		}
		require.Equal(t, 1, fx.hub.Subscribers(ordersStream))
	})
}

// A logical restore brings back an ended epoch without changing the origin.
func TestStream_RestoredAfterRemoval(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		s := fx.subscribeAndCatchUp(Live())
		saved := fx.store.backUp(ordersStream)
		fx.store.remove(ordersStream)
		fx.bus.requestRefresh()
		s.expectGap(GapEpochChanged)
		synctest.Wait()
		fx.store.streams[ordersStream] = saved
		fx.publishDurables(ordersStream, 1, 1)
		expectPayloads(t, s.readDurables(2), durablePayloads(0, 2))
	})
}

func TestStream_StaleReadDoesNotReviveExpiredEpoch(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "old")
		fx.bus.close(ordersStream)
		s := fx.subscribeAndCatchUp(Live())
		fx.store.afterRead = func(string) { time.Sleep(time.Second) }
		fx.bus.requestRefresh()
		synctest.Wait()
		fx.store.afterRead = nil
		fx.store.remove(ordersStream)
		fx.subscribe(ordersStream, Live()) // this load overtakes the refresh
		time.Sleep(2 * time.Second)
		s.expectIdle()
	})
}

func TestStream_RemovedBeforeFirstAnnouncedFrameIsRead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribeAndCatchUp(Live())
		a := fx.store.publish(ordersStream, "0")
		fx.store.remove(ordersStream)
		fx.bus.injectAnnouncement(toPointerAnnouncement(a))
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectGap(GapEpochChanged)
	})
}

func TestStream_GapLeadsToClosedEpoch(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "old")
		s := fx.subscribeAndCatchUp(Live())
		fx.store.remove(ordersStream)
		fx.store.publish(ordersStream, "new")
		last := fx.bus.close(ordersStream)
		s.expectGap(GapEpochChanged)
		s.expectCaughtUp()
		require.Equal(t, []string{"new"}, s.durable)
		require.Equal(t, last, s.expectClosed())
	})
}

func TestStream_CloseLostWhileDraining(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "old")
		s := fx.subscribeAndCatchUp(Live())
		saved := fx.store.backUp(ordersStream)
		failOver := sync.OnceFunc(func() {
			fx.bus.disconnect()
			fx.store.restore(ordersStream, saved)
			fx.bus.listen()
		})
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				failOver()
			}
		})
		fx.store.close(ordersStream)
		fx.bus.publish(ordersStream, "new")
		s.expectGap(GapEpochChanged)
	})
}

// A slow refresh sees a stream that has expired by the time a subscription starts.
func TestStream_OvertakenReadDoesNotReviveExpiredStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.subscribe(ordersStream, Live())
		release := make(chan struct{})
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			<-release
		}
		fx.bus.publish(ordersStream, "expired")
		synctest.Wait()
		fx.store.remove(ordersStream)
		s := fx.subscribe(ordersStream, Live())
		close(release)
		synctest.Wait()
		s.expectCaughtUpAndIdle()
	})
}

// A slow refresh sees a stream between the loss of its close and a second close.
func TestStream_OvertakenReadDoesNotReopenClosedStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "old")
		backup := fx.store.backUp(ordersStream)
		fx.bus.close(ordersStream)
		fx.subscribe(ordersStream, Live())
		release := make(chan struct{})
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			<-release
		}
		fx.bus.disconnect()
		fx.store.restore(ordersStream, backup)
		fx.bus.listen()
		synctest.Wait()
		fx.bus.close(ordersStream)
		s := fx.subscribe(ordersStream, Live())
		close(release)
		synctest.Wait()
		s.expectCaughtUpAndIdle()
	})
}

// The subscriber is so slow that its Gap leads to a tail that has already been replaced.
func TestFormerTail_EnteredAfterItWasFreed(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		for range 2 {
			fx.store.remove(ordersStream)
			fx.store.publish(ordersStream, "trimmed")
			fx.store.trim(ordersStream, 0)
			fx.hub.refreshAll()
			synctest.Wait()
		}
		s.expectGap(GapEpochChanged)
		fx.publishEphemerals(ordersStream, 0, 1)
		fx.publishDurables(ordersStream, 1, 1)
		s.readDurables(1)
		expectPayloads(t, s.all, []string{"e0", "1"})
	})
}

// A drain outlives its last reader, so its frames must stay within reach of the sweeper.
func TestStream_DrainWithoutReadersCanBeEvicted(t *testing.T) {
	withHub(t, Config{PageFrames: 1}, func(t *testing.T, fx *fixture) {
		fx.bus.publish(ordersStream, "old")
		s := fx.subscribeAndCatchUp(Live())
		pages := make(chan struct{})
		defer close(pages)
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				<-pages
			}
		})
		fx.store.publish(ordersStream, "unannounced")
		fx.store.close(ordersStream)
		fx.bus.publish(ordersStream, "new")
		synctest.Wait()
		s.sub.Close()
		pages <- struct{}{}
		synctest.Wait()
		fx.hub.lookupStream(ordersStream).evictAllFrames()
		require.Zero(t, fx.hub.Stats().TailBytes)
	})
}

func TestSweep_KeepsFramesWhileSubscribersReturn(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := streamName(0)
		live := fx.subscribe(name, Live())
		fx.publishDurables(name, 0, 200)
		live.readDurables(200)
		for range 5 {
			time.Sleep(sweepInterval - time.Second)
			s := fx.subscribe(name, Oldest())
			s.readDurables(200)
			s.sub.Close()
		}
		require.Zero(t, fx.hub.Stats().Pages)
		time.Sleep(2 * sweepInterval)
		require.Zero(t, fx.hub.Stats().TailBytes)
	})
}

// The tail may have the only copy of the frames that a stalled subscription has yet to receive.
func TestSweep_KeepsFramesOfStalledSubscription(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := streamName(0)
		live, stalled := fx.subscribe(name, Live()), fx.subscribe(name, Live())
		fx.publishDurables(name, 0, 10)
		live.readDurables(10)
		fx.store.trim(name, 1)
		time.Sleep(4 * sweepInterval)
		expectPayloads(t, stalled.readDurables(10), durablePayloads(0, 10))
		require.Zero(t, stalled.gapCount())
	})
}

// The caller may take a while to close a subscription that has ended.
func TestSweep_EndedSubscriptionKeepsNothing(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		slow := fx.subscribe(ordersStream, Live())
		slow.expectCaughtUp()
		fx.publishEphemerals(ordersStream, 0, 1)
		fx.publishDurables(ordersStream, 1, 8)
		synctest.Wait()
		_, _, err := slow.sub.TryNext(maxDeliveryBytes)
		require.ErrorIs(t, err, ErrSlowSubscriber)
		require.Positive(t, fx.hub.Stats().TailBytes)
		time.Sleep(2*sweepInterval + time.Second)
		require.Zero(t, fx.hub.Stats().TailBytes)
	})
}
