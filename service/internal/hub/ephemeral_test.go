package hub

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A reconnecting client relies on Subscribed.Ephemeral to learn that it may have missed
// ephemeral frames.
func TestEphemeral_ReportedInSubscribedNotice(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		firstSub := fx.subscribe(ordersStream, Oldest())
		firstSub.expectCaughtUp()
		require.False(t, firstSub.subscribed.Ephemeral)
		fx.publishEphemerals(ordersStream, 0, 1)
		firstSub.readEphemerals(1)
		for _, start := range []Start{Live(), After(firstSub.position)} {
			laterSub := fx.subscribe(ordersStream, start)
			laterSub.expectCaughtUp()
			require.True(t, laterSub.subscribed.Ephemeral)
		}
	})
}

func TestEphemeral_OnlyForCurrentSubscribers(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		s.expectIdle()
		fx.publishEphemerals(ordersStream, 1, 2)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(1, 2))
		require.Equal(t, fx.store.head(ordersStream), s.sub.Position())
		liveSub := fx.subscribe(ordersStream, Live())
		liveSub.expectCaughtUp()
		liveSub.expectIdle()
		resumedSub := fx.subscribe(ordersStream, After(s.position))
		resumedSub.expectCaughtUp()
		resumedSub.expectIdle()
		fx.publishDurables(ordersStream, 3, 1)
		for _, s := range []*subscriber{s, liveSub, resumedSub} {
			s.readUntil("the frame", func() bool { return len(s.durable) > 0 && s.durable[len(s.durable)-1] == "3" })
			s.expectIdle()
		}
	})
}

func TestEphemeral_NotDeduplicated(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		for range 5 {
			fx.bus.publishEphemeral(ordersStream, "same")
		}
		expectPayloads(t, s.readEphemerals(5), []string{"same", "same", "same", "same", "same"})
		s.expectCaughtUpAndIdle()
	})
}

func TestEphemeral_KeepsPublishOrder(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		var want []string
		for i := range 40 {
			want = append(want, fx.publishMixed(ordersStream, 25*i, 25)...)
			if i%2 == 0 {
				s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
			}
		}
		s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
		expectPayloads(t, s.all, want)
		s.expectIdle()
	})
}

func TestEphemeral_WaitsForReplay(t *testing.T) {
	for name, cfg := range map[string]Config{
		"replay from memory":                   {},
		"replay from the store":                {PageFrames: 64, TailFrames: 400},
		"replay from the store in small pages": {PageFrames: 7, TailFrames: 400},
	} {
		for _, maxBytes := range []int{1, 300, maxDeliveryBytes} {
			t.Run(fmt.Sprintf("%s/maxBytes=%d", name, maxBytes), func(t *testing.T) {
				withHub(t, cfg, func(t *testing.T, fx *fixture) {
					fx.store.backlogLimit = 10000
					fx.publishDurables(ordersStream, 0, 1000)
					fx.store.trim(ordersStream, 900)
					s := fx.subscribe(ordersStream, Oldest())
					want := append(durablePayloads(100, 900), fx.publishMixed(ordersStream, 1000, 300)...)
					for len(s.all) < len(want) {
						d, err := s.sub.Next(t.Context(), maxBytes)
						require.NoError(t, err)
						require.NoError(t, s.record(d))
					}
					expectPayloads(t, s.all, want)
					require.Len(t, s.notices, 1)
					require.IsType(t, CaughtUp{}, s.notices[0])
					s.expectIdle()
				})
			})
		}
	}
}

func TestEphemeral_FollowsCaughtUp(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 10)
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishEphemerals(ordersStream, 0, 1)
		s.expectCaughtUp()
		expectPayloads(t, s.all, durablePayloads(0, 10))
		expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(0, 1))
	})
}

// A single ephemeral frame races with Subscribe. If it is published after Subscribed, it
// must arrive exactly once.
func TestEphemeral_RacesWithSubscribe(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	rounds := 1000
	if testing.Short() {
		rounds = 200
	}
	fx := newFixture(t, Config{Linger: time.Millisecond})
	for i := range rounds {
		name := streamName(i % 50)
		start := []Start{Oldest(), Live(), Last(1)}[i%3]
		delay := time.Duration(random.IntN(200)) * time.Microsecond
		payload := fmt.Sprint("round ", i)
		subscribeDone, publishedAfterSubscribe := make(chan struct{}), make(chan bool)
		go func() {
			time.Sleep(delay)
			select {
			case <-subscribeDone:
				fx.bus.publishEphemeral(name, payload)
				publishedAfterSubscribe <- true
			default:
				fx.bus.publishEphemeral(name, payload)
				publishedAfterSubscribe <- false
			}
		}()
		s := fx.subscribe(name, start)
		close(subscribeDone)
		if <-publishedAfterSubscribe {
			s.readUntil("the frame", func() bool { return len(s.ephemeral) > 0 })
		}
		fx.bus.publishEphemeral(name, "marker")
		s.readUntil("the marker", func() bool { return slices.Contains(s.ephemeral, "marker") })
		if len(s.ephemeral) > 1 {
			require.Equal(t, []string{payload, "marker"}, s.ephemeral)
		}
		s.sub.Close()
	}
}

// Ephemeral frames can arrive while the hub first loads a stream from the store. The
// subscription starts at the newest durable frame that the load returns (the loaded head).
// Ephemeral frames published before that frame are skipped, and all later frames are
// delivered.
func TestEphemeral_DuringFirstLoad(t *testing.T) {
	for _, storedCount := range []int{0, 5} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, storedCount)
			fx.store.setBeforeRead(func(string) {
				fx.store.setBeforeRead(nil)
				fx.publishEphemerals(ordersStream, 0, 1) // skipped, because the next frame becomes the loaded head
				fx.publishDurables(ordersStream, storedCount, 1)
				fx.publishEphemerals(ordersStream, 1, 1)
			})
			fx.store.afterRead = func(string) {
				fx.store.afterRead = nil
				fx.publishEphemerals(ordersStream, 2, 1)
				fx.publishDurables(ordersStream, storedCount+1, 1)
				fx.publishEphemerals(ordersStream, 3, 1)
			}
			s := fx.subscribe(ordersStream, Live())
			require.Equal(t, uint64(storedCount)+1, s.subscribed.Head.Sequence)
			s.readEphemerals(3)
			expectPayloads(t, s.all, []string{"e1", "e2", fmt.Sprint(storedCount + 1), "e3"})
			s.expectIdle()
		})
	}
}

// An ephemeral frame can reach the hub after newer durable frames. It is still delivered,
// but not to subscriptions that started after those durable frames were published.
func TestEphemeral_LateArrival(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.pause()
		fx.publishEphemerals(ordersStream, 0, 1)
		fx.publishDurables(ordersStream, 3, 2)
		fx.publishEphemerals(ordersStream, 1, 1)
		fx.bus.requestRefresh() // makes the hub reread the stream from the store
		expectPayloads(t, s.readDurables(5), durablePayloads(0, 5))
		laterSub := fx.subscribe(ordersStream, Live())
		fx.bus.resume()
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(0, 2))
		expectPayloads(t, laterSub.readEphemerals(1), ephemeralPayloads(1, 1))
		s.expectIdle()
		laterSub.expectCaughtUpAndIdle()
	})
}

func TestEphemeral_TriggersReadOfMissedDurableFrames(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.setDropAll(true)
		fx.publishDurables(ordersStream, 3, 2)
		fx.bus.setDropAll(false)
		startedAt := time.Now()
		fx.publishEphemerals(ordersStream, 0, 1)
		s.readEphemerals(1)
		expectPayloads(t, s.all, append(durablePayloads(0, 5), "e0"))
		require.Zero(t, time.Since(startedAt))
	})
}

// An ephemeral frame carries the position of the preceding durable frame. If that frame is
// not in the store, the hub must still deliver the ephemeral frame and all later frames,
// and must not keep rereading the store.
func TestEphemeral_MissingPredecessor(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		s.allowEarlyEphemeralFrames = true
		before := fx.store.loadCount()
		a := fx.store.publishEphemeral(ordersStream, "e0")
		a.Frame.Position.Sequence = 77 // beyond the head
		fx.bus.injectAnnouncement(a)
		fx.publishEphemerals(ordersStream, 1, 1)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(0, 2))
		fx.publishMixed(ordersStream, 3, 20)
		s.readUntil("all frames", func() bool { return len(s.all) == 3+2+20 })
		require.LessOrEqual(t, fx.store.loadCount()-before, 8)
	})
}

// smallFrameBytes is the approximate encoded size of a test frame.
const smallFrameBytes = 40

func TestEphemeral_EvictionEndsSlowSubscriber(t *testing.T) {
	for name, cfg := range map[string]Config{
		"frame limit": {TailFrames: 50},
		"byte limit":  {TailBytes: 50 * (entryOverhead + smallFrameBytes)},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, cfg, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 5)
				fastSub, slowSub, durableOnlySub := fx.subscribe(ordersStream, Oldest()), fx.subscribe(ordersStream, Oldest()), fx.subscribe(streamName(7), Live())
				slowSub.readDurables(5)
				fx.publishDurables(streamName(7), 0, 500)
				want := durablePayloads(0, 5)
				for i := range 50 {
					want = append(want, fx.publishMixed(ordersStream, 5+10*i, 10)...)
					fastSub.readUntil("all frames", func() bool { return len(fastSub.all) == len(want) })
				}
				expectPayloads(t, fastSub.all, want)
				require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(2*50*(entryOverhead+smallFrameBytes))) // two streams
				slowSub.expectCaughtUp()
				for range 2 {
					_, _, err := slowSub.sub.TryNext(maxDeliveryBytes)
					require.ErrorIs(t, err, ErrSlowSubscriber)
				}
				newSub := fx.subscribe(ordersStream, After(slowSub.sub.Position()))
				require.True(t, newSub.subscribed.Resumed)
				newSub.expectCaughtUp()
				expectPayloads(t, newSub.durable, durableOnly(want)[5:])
				// Without ephemeral frames, a slow subscription catches up by reading the store.
				expectPayloads(t, durableOnlySub.readDurables(500), durablePayloads(0, 500))
				require.Equal(t, uint64(1), fx.hub.Stats().Slow)
			})
		})
	}
}

// Evicting an unread ephemeral frame from memory normally ends a subscription with
// ErrSlowSubscriber. In this test, ephemeral frames are published before some subscriptions
// start, but reach the hub afterward. Those subscriptions are not meant to receive the
// frames, so the eviction alone must not end them.
func TestEphemeral_EvictionDoesNotEndLaterSubscribers(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		earlierSub := fx.subscribe(ordersStream, Live())
		earlierSub.expectCaughtUp()
		fx.bus.pause()
		fx.publishEphemerals(ordersStream, 0, 8)
		fx.publishDurables(ordersStream, 3, 2)
		fx.bus.requestRefresh()
		earlierSub.readDurables(2) // read from the store before their announcements
		noticeOnlySub, readingSub, stalledSub := fx.subscribe(ordersStream, Live()), fx.subscribe(ordersStream, Live()), fx.subscribe(ordersStream, Live())
		for _, s := range []*subscriber{noticeOnlySub, readingSub, stalledSub} {
			s.expectCaughtUp()
		}
		fx.publishDurables(ordersStream, 5, 1)
		fx.bus.requestRefresh()
		readingSub.readUntil("a Gap notice", func() bool { return readingSub.gapCount() == 1 })
		d, ok, err := noticeOnlySub.sub.TryNotice()
		require.NoError(t, err)
		require.True(t, ok)
		require.NoError(t, noticeOnlySub.record(d))
		require.Equal(t, 1, noticeOnlySub.gapCount())
		expectNoNotice(t, noticeOnlySub.sub)
		fx.bus.resume()
		expectNoNotice(t, noticeOnlySub.sub)
		for _, s := range []*subscriber{noticeOnlySub, readingSub} {
			expectPayloads(t, s.readDurables(1), durablePayloads(5, 1))
			s.expectIdle()
		}
		_, _, err = earlierSub.sub.TryNext(maxDeliveryBytes)
		require.ErrorIs(t, err, ErrSlowSubscriber)
		// stalledSub fails because its unread Gap notice was evicted together with the frames.
		_, _, err = stalledSub.sub.TryNext(maxDeliveryBytes)
		require.ErrorIs(t, err, ErrSlowSubscriber)
		// The next ephemeral frames are published after the two remaining subscriptions started,
		// so evicting these frames must end both subscriptions.
		expectNoNotice(t, noticeOnlySub.sub)
		fx.publishEphemerals(ordersStream, 8, 8)
		for _, s := range []*subscriber{noticeOnlySub, readingSub} {
			_, _, err := s.sub.TryNotice()
			require.ErrorIs(t, err, ErrSlowSubscriber)
		}
	})
}

func TestEphemeral_FreedOnceDelivered(t *testing.T) {
	withHub(t, Config{TailFrames: 64}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 20)
		var subscribers []*subscriber
		for range 3 {
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			subscribers = append(subscribers, s)
		}
		before := fx.hub.Stats().TailBytes
		for i := range 1000 {
			fx.publishEphemerals(ordersStream, i, 1)
			for _, s := range subscribers {
				s.readEphemerals(i + 1)
				s.expectIdle()
			}
		}
		require.LessOrEqual(t, fx.hub.Stats().TailBytes-before, int64(2*(entryOverhead+smallFrameBytes)))
		pages := fx.store.pageCount()
		newSub := fx.subscribe(ordersStream, Oldest())
		newSub.expectCaughtUp()
		expectPayloads(t, newSub.durable, durablePayloads(0, 20))
		require.Equal(t, pages, fx.store.pageCount(), "durable frames must be served from memory")
		// A stream without subscriptions keeps no ephemeral frames.
		for _, s := range append(subscribers, newSub) {
			s.sub.Close()
		}
		before = fx.hub.Stats().TailBytes
		fx.publishEphemerals(ordersStream, 0, 100)
		require.Equal(t, before, fx.hub.Stats().TailBytes)
	})
}

func TestEphemeral_CountsTowardMaxTailBytes(t *testing.T) {
	const limit = 256 << 10
	withHub(t, Config{MaxTailBytes: limit}, func(t *testing.T, fx *fixture) {
		var stalledSubs []*subscriber
		for i := range 20 {
			s := fx.subscribe(streamName(100+i), Live())
			s.expectCaughtUp()
			stalledSubs = append(stalledSubs, s)
		}
		fastSub := fx.subscribe(ordersStream, Live())
		payload := strings.Repeat("x", 1000)
		for n := range 100 {
			for i := range 20 {
				fx.bus.publishEphemeral(streamName(100+i), fmt.Sprint(n, payload))
			}
			time.Sleep(time.Millisecond) // makes ordersStream the most recently used stream
			fx.bus.publishEphemeral(ordersStream, fmt.Sprint(n))
			fastSub.readEphemerals(n + 1)
			synctest.Wait()
			require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(limit))
		}
		slowCount := 0
		for _, s := range stalledSubs {
			for s.sub.err == nil {
				d, ok, err := s.sub.TryNext(maxDeliveryBytes)
				switch {
				case errors.Is(err, ErrSlowSubscriber):
					slowCount++
				case !ok || err != nil:
					t.Fatalf("TryNext = %v, %v; want frames or ErrSlowSubscriber", ok, err)
				default:
					require.NoError(t, s.record(d))
				}
				if len(s.ephemeral) == 100 {
					break
				}
			}
		}
		require.GreaterOrEqual(t, slowCount, 15)
	})
}

func TestEphemeral_PrecedesClosed(t *testing.T) {
	for _, name := range []string{"announced", "announced late", "close found by rereading the store", "close found by a new subscription"} {
		for _, atHead := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/atHead=%t", name, atHead), func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					fx.publishDurables(ordersStream, 0, 3)
					s := fx.subscribe(ordersStream, Oldest())
					if atHead {
						s.expectCaughtUp()
						s.expectIdle()
					}
					fx.publishEphemerals(ordersStream, 0, 1)
					if name != "announced" {
						fx.bus.pause()
					}
					want := append(durablePayloads(0, 3), "e0")
					want = append(want, fx.publishMixed(ordersStream, 3, 20)...)
					last := fx.bus.close(ordersStream)
					switch name {
					case "close found by rereading the store":
						fx.bus.requestRefresh()
						synctest.Wait()
					case "close found by a new subscription":
						// Subscribe blocks until the bus has announced the frames that the hub loaded from the
						// store, so release the announcements from a timer.
						time.AfterFunc(announceGracePeriod/2, func() { fx.bus.resume() })
						fx.subscribe(ordersStream, After(backlog.Position{Epoch: last.Epoch, Sequence: 77})).expectGap(GapAhead)
					}
					fx.bus.resume()
					s.expectCaughtUpThenClosed(last)
					require.ElementsMatch(t, want, s.all)
				})
			})
		}
	}
}

func TestEphemeral_OpensStream(t *testing.T) {
	for _, closed := range []bool{false, true} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			if closed {
				fx.publishDurables(ordersStream, 0, 3)
				fx.bus.close(ordersStream)
			}
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			s.expectIdle()
			predecessor := fx.bus.publishEphemeral(ordersStream, "e0")
			require.Zero(t, predecessor.Sequence)
			require.NotZero(t, predecessor.Epoch)
			expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(0, 1))
			require.True(t, s.sub.Position().IsZero())
			fx.publishEphemerals(ordersStream, 1, 1)
			fx.publishDurables(ordersStream, 10, 2)
			fx.publishEphemerals(ordersStream, 2, 1)
			s.readEphemerals(3)
			expectPayloads(t, s.all, []string{"e0", "e1", "10", "11", "e2"})
			last := fx.bus.close(ordersStream)
			require.Equal(t, last, s.expectClosed())
		})
	}
}

func TestEphemeral_DeliveredWhenAnnouncedAfterStreamCloses(t *testing.T) {
	for _, durableCount := range []int{0, 2} {
		for _, reopened := range []bool{false, true} {
			t.Run(fmt.Sprintf("durable=%d/reopened=%t", durableCount, reopened), func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					s := fx.subscribe(ordersStream, Oldest())
					s.expectCaughtUp()
					fx.bus.pause()
					fx.publishEphemerals(ordersStream, 0, 2)
					fx.publishDurables(ordersStream, 0, durableCount)
					fx.publishEphemerals(ordersStream, 2, 2)
					last := fx.bus.close(ordersStream)
					if reopened {
						fx.publishEphemerals(ordersStream, 100, 2)
						fx.publishDurables(ordersStream, 100, 2)
					}
					fx.bus.resume()
					expectPayloads(t, s.readEphemerals(4), ephemeralPayloads(0, 4))
					expectPayloads(t, s.durable, durablePayloads(0, durableCount))
					require.Equal(t, last, s.expectClosed())
					require.Equal(t, last, s.sub.Position())
					newSub := fx.subscribe(ordersStream, After(last))
					if reopened {
						newSub.expectGap(GapEpochChanged)
						expectPayloads(t, newSub.readDurables(2), durablePayloads(100, 2))
						expectPayloads(t, newSub.ephemeral, nil)
					} else {
						newSub.expectCaughtUpThenClosed(last)
					}
				})
			})
		}
	}
}

func TestEphemeral_RepeatedReopening(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Oldest())
		for i := range 50 {
			s.expectCaughtUp()
			if i%2 == 0 {
				fx.publishEphemerals(ordersStream, 3*i, 3)
				fx.publishDurables(ordersStream, i, 1)
			} else {
				fx.publishDurables(ordersStream, i, 1)
				fx.publishEphemerals(ordersStream, 3*i, 3)
			}
			fx.bus.close(ordersStream)
			expectPayloads(t, s.readEphemerals(3), ephemeralPayloads(3*i, 3))
			expectPayloads(t, s.readDurables(1), durablePayloads(i, 1))
			s.expectClosed()
			s.sub.Close()
			s = fx.subscribe(ordersStream, Oldest())
		}
	})
}

func TestEphemeral_DeliveredBeforeGapFromLostCommits(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishEphemerals(ordersStream, 0, 2)
		fx.publishDurables(ordersStream, 3, 2)
		fx.publishEphemerals(ordersStream, 2, 1)
		fx.bus.disconnect()
		fx.store.loseCommits(ordersStream, 4)
		fx.bus.listen()
		synctest.Wait()
		s.expectCaughtUp()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.all, []string{"0", "1", "2", "e0", "e1", "3", "4", "e2"})
		s.expectGap(GapAhead)
		s.expectCaughtUp()
		fx.publishEphemerals(ordersStream, 3, 1)
		expectPayloads(t, s.readEphemerals(4), ephemeralPayloads(0, 4))
		expectPayloads(t, s.durable[5:], durablePayloads(0, 1))
		s.expectIdle()
	})
}

func TestEphemeral_DeliveredBeforeGapFromDeletedFrames(t *testing.T) {
	withHub(t, Config{TailFrames: 100}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		s.allowEarlyEphemeralFrames = true
		fx.publishDurables(ordersStream, 3, 60)
		fx.publishEphemerals(ordersStream, 0, 3)
		fx.hub.evictDurable(ordersStream)
		fx.store.trim(ordersStream, 0)
		fx.bus.close(ordersStream)
		fx.store.remove(ordersStream)
		fx.publishDurables(ordersStream, 100, 2)
		fx.publishEphemerals(ordersStream, 3, 1)
		fx.subscribe(ordersStream, Live()).expectCaughtUp()
		expectPayloads(t, s.readEphemerals(3), ephemeralPayloads(0, 3))
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectGap(GapAhead)
		s.readUntil("all frames", func() bool { return len(s.ephemeral) == 4 && len(s.durable) == 3+2 })
		expectPayloads(t, s.all[6:], []string{"100", "101", "e3"})
		s.expectIdle()
	})
}

// evictDurable evicts a stream's durable frames from memory and keeps its ephemeral
// frames.
func (h *Hub) evictDurable(name backlog.StreamName) {
	s := h.lookupStream(name)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.current.clearWindow()
	s.updateTailBytesLocked(s.current)
}

func TestEphemeral_RemovalOfNeverStoredStreamCausesNoGap(t *testing.T) {
	for _, removalSeen := range []bool{false, true} {
		t.Run(fmt.Sprint("removal seen ", removalSeen), func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.bus.publishEphemeral(ordersStream, "creates the stream")
				running := fx.subscribe(ordersStream, Live())
				saved := running.position
				fx.store.remove(ordersStream)
				subscribers := []*subscriber{running}
				if removalSeen {
					subscribers = append(subscribers, fx.subscribe(ordersStream, After(saved)))
				}
				fx.bus.publishEphemeral(ordersStream, "typing")
				synctest.Wait()
				fx.bus.publish(ordersStream, "first")
				require.Equal(t, []string{"typing"}, running.readEphemerals(1))
				for _, s := range append(subscribers, fx.subscribe(ordersStream, After(saved))) {
					require.Equal(t, []string{"first"}, s.readDurables(1))
					require.Zero(t, s.gapCount())
				}
			})
		})
	}
}

func TestEphemeral_GapPrecedesFrameAnnouncedBeforeRefresh(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.bus.publishEphemeral(ordersStream, "earlier")
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.bus.publishEphemeral(ordersStream, "lost")
		fx.bus.listenAndAnnounce(func() []backlog.Announcement { return []backlog.Announcement{fx.store.publish(ordersStream, "later")} })
		s.expectGap(GapEphemeralMaybeMissed)
		require.Empty(t, s.durable)
	})
}

// The subscriber jumps over the tail in which a polling hub queued its only Gap.
func TestEphemeral_PollingGapSurvivesSkippedTail(t *testing.T) {
	withHub(t, Config{PollOnly: true, TailFrames: 1}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		for _, publish := range []func(backlog.StreamName, string) backlog.Announcement{fx.store.publish, fx.store.publishEphemeral} {
			fx.store.remove(ordersStream)
			publish(ordersStream, "x")
			fx.hub.refreshAll()
			synctest.Wait()
		}
		s.expectGap(GapEphemeralMaybeMissed)
	})
}
