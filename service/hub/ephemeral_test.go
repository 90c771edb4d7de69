package hub

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// A reconnecting client relies on Subscribed.Ephemeral to learn that it may have missed
// ephemeral frames.
func TestEphemeral_FlagInSubscribed(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		firstSub := fx.subscribe(orders, Oldest())
		firstSub.expectCaughtUp()
		require.False(t, firstSub.subscribed.Ephemeral)
		fx.publishEphemerals(orders, 0, 1)
		firstSub.readEphemerals(1)
		for _, start := range []Start{Live(), After(firstSub.position)} {
			laterSub := fx.subscribe(orders, start)
			laterSub.expectCaughtUp()
			require.True(t, laterSub.subscribed.Ephemeral)
		}
	})
}

func TestEphemeral_OnlyForCurrentSubscribers(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		s.expectIdle()
		fx.publishEphemerals(orders, 1, 2)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(1, 2))
		require.Equal(t, fx.store.head(orders), s.sub.Position())
		liveSub := fx.subscribe(orders, Live())
		liveSub.expectCaughtUp()
		liveSub.expectIdle()
		resumedSub := fx.subscribe(orders, After(s.position))
		resumedSub.expectCaughtUp()
		resumedSub.expectIdle()
		fx.publishMany(orders, 3, 1)
		for _, s := range []*subscriber{s, liveSub, resumedSub} {
			s.readUntil("the frame", func() bool { return len(s.durable) > 0 && s.durable[len(s.durable)-1] == "3" })
			s.expectIdle()
		}
	})
}

func TestEphemeral_NotDeduplicated(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Live())
		for range 5 {
			fx.bus.publishEphemeral(orders, "same")
		}
		expectPayloads(t, s.readEphemerals(5), []string{"same", "same", "same", "same", "same"})
		s.expectCaughtUpAndIdle()
	})
}

func TestEphemeral_KeepsPublishOrder(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		var want []string
		for i := range 40 {
			want = append(want, fx.publishMixed(orders, 25*i, 25)...)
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
		for _, maxBytes := range []int{1, 300, messageBytes} {
			t.Run(fmt.Sprintf("%s/maxBytes=%d", name, maxBytes), func(t *testing.T) {
				withHub(t, cfg, func(t *testing.T, fx *fixture) {
					fx.store.backlogLimit = 10000
					fx.publishMany(orders, 0, 1000)
					fx.store.trim(orders, 900)
					s := fx.subscribe(orders, Oldest())
					want := append(durablePayloads(100, 900), fx.publishMixed(orders, 1000, 300)...)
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
		fx.publishMany(orders, 0, 10)
		s := fx.subscribe(orders, Oldest())
		fx.publishEphemerals(orders, 0, 1)
		s.expectCaughtUp()
		expectPayloads(t, s.all, durablePayloads(0, 10))
		expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(0, 1))
	})
}

// A single ephemeral frame races with Subscribe. If it is published after Subscribed, it
// must arrive exactly once.
func TestEphemeral_RacesWithSubscribe(t *testing.T) {
	t.Parallel()
	rounds := 1000
	if testing.Short() {
		rounds = 200
	}
	fx := newFixture(t, Config{Linger: time.Millisecond})
	for i := range rounds {
		name := streamName(i % 50)
		start := []Start{Oldest(), Live(), Last(1)}[i%3]
		delay := time.Duration(rand.IntN(200)) * time.Microsecond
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
			fx.publishMany(orders, 0, storedCount)
			fx.store.setBeforeRead(func(string) {
				fx.store.setBeforeRead(nil)
				fx.publishEphemerals(orders, 0, 1) // skipped, because the next frame becomes the loaded head
				fx.publishMany(orders, storedCount, 1)
				fx.publishEphemerals(orders, 1, 1)
			})
			fx.store.afterRead = func(string) {
				fx.store.afterRead = nil
				fx.publishEphemerals(orders, 2, 1)
				fx.publishMany(orders, storedCount+1, 1)
				fx.publishEphemerals(orders, 3, 1)
			}
			s := fx.subscribe(orders, Live())
			require.Equal(t, uint64(storedCount)+1, s.subscribed.Head.Sequence)
			s.readEphemerals(3)
			expectPayloads(t, s.all, []string{"e1", "e2", fmt.Sprint(storedCount + 1), "e3"})
			s.expectIdle()
		})
	}
}

// An ephemeral frame can reach the hub after newer durable frames. It is still delivered,
// except to subscriptions that started at one of those newer frames.
func TestEphemeral_LateArrival(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		fx.bus.hold()
		fx.publishEphemerals(orders, 0, 1)
		fx.publishMany(orders, 3, 2)
		fx.publishEphemerals(orders, 1, 1)
		fx.bus.resync() // makes the hub reread the stream from the store
		expectPayloads(t, s.readFrames(5), durablePayloads(0, 5))
		laterSub := fx.subscribe(orders, Live())
		fx.bus.release(false /* shuffled */)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(0, 2))
		expectPayloads(t, laterSub.readEphemerals(1), ephemeralPayloads(1, 1))
		s.expectIdle()
		laterSub.expectCaughtUpAndIdle()
	})
}

func TestEphemeral_TriggersReadOfMissedDurableFrames(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		fx.bus.setDropAll(true)
		fx.publishMany(orders, 3, 2)
		fx.bus.setDropAll(false)
		startedAt := time.Now()
		fx.publishEphemerals(orders, 0, 1)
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
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		s.allowMissingPredecessor = true
		before := fx.store.loadCount()
		a := fx.store.publishEphemeral(orders, "e0")
		a.Frame.Position.Sequence = 77 // beyond the head
		fx.bus.forge(a)
		fx.publishEphemerals(orders, 1, 1)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(0, 2))
		fx.publishMixed(orders, 3, 20)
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
				fx.publishMany(orders, 0, 5)
				fastSub, slowSub, durableOnlySub := fx.subscribe(orders, Oldest()), fx.subscribe(orders, Oldest()), fx.subscribe(streamName(7), Live())
				slowSub.readFrames(5)
				fx.publishMany(streamName(7), 0, 500)
				want := durablePayloads(0, 5)
				for i := range 50 {
					want = append(want, fx.publishMixed(orders, 5+10*i, 10)...)
					fastSub.readUntil("all frames", func() bool { return len(fastSub.all) == len(want) })
				}
				expectPayloads(t, fastSub.all, want)
				require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(2*50*(entryOverhead+smallFrameBytes))) // two streams
				slowSub.expectCaughtUp()
				for range 2 {
					_, _, err := slowSub.sub.TryNext(messageBytes)
					require.ErrorIs(t, err, ErrSlowSubscriber)
				}
				newSub := fx.subscribe(orders, After(slowSub.sub.Position()))
				require.True(t, newSub.subscribed.Resumed)
				newSub.expectCaughtUp()
				expectPayloads(t, newSub.durable, durableOnly(want)[5:])
				// Without ephemeral frames, a slow subscription catches up by reading the store.
				expectPayloads(t, durableOnlySub.readFrames(500), durablePayloads(0, 500))
				require.Equal(t, uint64(1), fx.hub.Stats().Slow)
			})
		})
	}
}

// Evicting an unread ephemeral frame from memory normally ends a subscription with
// ErrSlowSubscriber. Here the frames reach the hub late. A subscription that started after
// they were committed would not have received them anyway, so it must keep running.
func TestEphemeral_EvictionDoesNotEndLaterSubscribers(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		earlierSub := fx.subscribe(orders, Live())
		earlierSub.expectCaughtUp()
		fx.bus.hold()
		fx.publishEphemerals(orders, 0, 8)
		fx.publishMany(orders, 3, 2)
		fx.bus.resync()
		earlierSub.readFrames(2) // read from the store before their announcements
		noticeOnlySub, readingSub, stalledSub := fx.subscribe(orders, Live()), fx.subscribe(orders, Live()), fx.subscribe(orders, Live())
		for _, s := range []*subscriber{noticeOnlySub, readingSub, stalledSub} {
			s.expectCaughtUp()
		}
		fx.publishMany(orders, 5, 1)
		fx.bus.resync()
		readingSub.readUntil("a Gap notice", func() bool { return readingSub.gapCount() == 1 })
		d, ok, err := noticeOnlySub.sub.TryNotice()
		require.NoError(t, err)
		require.True(t, ok)
		require.NoError(t, noticeOnlySub.record(d))
		require.Equal(t, 1, noticeOnlySub.gapCount())
		expectNoNotice(t, noticeOnlySub.sub)
		fx.bus.release(false /* shuffled */)
		expectNoNotice(t, noticeOnlySub.sub)
		for _, s := range []*subscriber{noticeOnlySub, readingSub} {
			expectPayloads(t, s.readFrames(1), durablePayloads(5, 1))
			s.expectIdle()
		}
		_, _, err = earlierSub.sub.TryNext(messageBytes)
		require.ErrorIs(t, err, ErrSlowSubscriber)
		// This subscription had not read the Gap, which was evicted with the frames.
		_, _, err = stalledSub.sub.TryNext(messageBytes)
		require.ErrorIs(t, err, ErrSlowSubscriber)
		// The next ephemeral frames are published after the two remaining subscriptions started,
		// so evicting these frames must end both subscriptions.
		expectNoNotice(t, noticeOnlySub.sub)
		fx.publishEphemerals(orders, 8, 8)
		for _, s := range []*subscriber{noticeOnlySub, readingSub} {
			_, _, err := s.sub.TryNotice()
			require.ErrorIs(t, err, ErrSlowSubscriber)
		}
	})
}

func TestEphemeral_FreedOnceDelivered(t *testing.T) {
	withHub(t, Config{TailFrames: 64}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 20)
		var subscribers []*subscriber
		for range 3 {
			s := fx.subscribe(orders, Oldest())
			s.expectCaughtUp()
			subscribers = append(subscribers, s)
		}
		before := fx.hub.Stats().TailBytes
		for i := range 1000 {
			fx.publishEphemerals(orders, i, 1)
			for _, s := range subscribers {
				s.readEphemerals(i + 1)
				s.expectIdle()
			}
		}
		require.LessOrEqual(t, fx.hub.Stats().TailBytes-before, int64(2*(entryOverhead+smallFrameBytes)))
		pages := fx.store.pageCount()
		newSub := fx.subscribe(orders, Oldest())
		newSub.expectCaughtUp()
		expectPayloads(t, newSub.durable, durablePayloads(0, 20))
		require.Equal(t, pages, fx.store.pageCount(), "durable frames must be served from memory")
		// A stream without subscriptions keeps no ephemeral frames.
		for _, s := range append(subscribers, newSub) {
			s.sub.Close()
		}
		before = fx.hub.Stats().TailBytes
		fx.publishEphemerals(orders, 0, 100)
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
		fastSub := fx.subscribe(orders, Live())
		payload := strings.Repeat("x", 1000)
		for n := range 100 {
			for i := range 20 {
				fx.bus.publishEphemeral(streamName(100+i), fmt.Sprint(n, payload))
			}
			time.Sleep(time.Millisecond) // makes orders the most recently used stream
			fx.bus.publishEphemeral(orders, fmt.Sprint(n))
			fastSub.readEphemerals(n + 1)
			synctest.Wait()
			require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(limit))
		}
		slowCount := 0
		for _, s := range stalledSubs {
			for s.sub.err == nil {
				d, ok, err := s.sub.TryNext(messageBytes)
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
					fx.publishMany(orders, 0, 3)
					s := fx.subscribe(orders, Oldest())
					if atHead {
						s.expectCaughtUp()
						s.expectIdle()
					}
					fx.publishEphemerals(orders, 0, 1)
					if name != "announced" {
						fx.bus.hold()
					}
					want := append(durablePayloads(0, 3), "e0")
					want = append(want, fx.publishMixed(orders, 3, 20)...)
					last := fx.bus.close(orders)
					switch name {
					case "close found by rereading the store":
						fx.bus.resync()
						synctest.Wait()
					case "close found by a new subscription":
						// Subscribe blocks until the bus has announced the frames that the hub loaded from the
						// store, so release the announcements from a timer.
						time.AfterFunc(announceGracePeriod/2, func() { fx.bus.release(false /* shuffled */) })
						fx.subscribe(orders, After(backlog.Position{Epoch: last.Epoch, Sequence: 77})).expectGap(GapAhead)
					}
					fx.bus.release(false /* shuffled */)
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
				fx.publishMany(orders, 0, 3)
				fx.bus.close(orders)
			}
			s := fx.subscribe(orders, Oldest())
			s.expectCaughtUp()
			s.expectIdle()
			predecessor := fx.bus.publishEphemeral(orders, "e0")
			require.Zero(t, predecessor.Sequence)
			require.NotZero(t, predecessor.Epoch)
			expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(0, 1))
			require.True(t, s.sub.Position().IsZero())
			fx.publishEphemerals(orders, 1, 1)
			fx.publishMany(orders, 10, 2)
			fx.publishEphemerals(orders, 2, 1)
			s.readEphemerals(3)
			expectPayloads(t, s.all, []string{"e0", "e1", "10", "11", "e2"})
			last := fx.bus.close(orders)
			require.Equal(t, last, s.expectClosed())
		})
	}
}

func TestEphemeral_EpochAnnouncedLate(t *testing.T) {
	for _, durableCount := range []int{0, 2} {
		for _, reopened := range []bool{false, true} {
			t.Run(fmt.Sprintf("durable=%d/reopened=%t", durableCount, reopened), func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					s := fx.subscribe(orders, Oldest())
					s.expectCaughtUp()
					fx.bus.hold()
					fx.publishEphemerals(orders, 0, 2)
					fx.publishMany(orders, 0, durableCount)
					fx.publishEphemerals(orders, 2, 2)
					last := fx.bus.close(orders)
					if reopened {
						fx.publishEphemerals(orders, 100, 2)
						fx.publishMany(orders, 100, 2)
					}
					fx.bus.release(false /* shuffled */)
					expectPayloads(t, s.readEphemerals(4), ephemeralPayloads(0, 4))
					expectPayloads(t, s.durable, durablePayloads(0, durableCount))
					require.Equal(t, last, s.expectClosed())
					require.Equal(t, last, s.sub.Position())
					newSub := fx.subscribe(orders, After(last))
					if reopened {
						newSub.expectGap(GapEpochChanged)
						expectPayloads(t, newSub.readFrames(2), durablePayloads(100, 2))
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
		s := fx.subscribe(orders, Oldest())
		for i := range 50 {
			s.expectCaughtUp()
			if i%2 == 0 {
				fx.publishEphemerals(orders, 3*i, 3)
				fx.publishMany(orders, i, 1)
			} else {
				fx.publishMany(orders, i, 1)
				fx.publishEphemerals(orders, 3*i, 3)
			}
			fx.bus.close(orders)
			expectPayloads(t, s.readEphemerals(3), ephemeralPayloads(3*i, 3))
			expectPayloads(t, s.readFrames(1), durablePayloads(i, 1))
			s.expectClosed()
			s.sub.Close()
			s = fx.subscribe(orders, Oldest())
		}
	})
}

func TestEphemeral_DeliveredBeforeGapFromLostCommits(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		fx.publishEphemerals(orders, 0, 2)
		fx.publishMany(orders, 3, 2)
		fx.publishEphemerals(orders, 2, 1)
		fx.bus.disconnect()
		fx.store.loseCommits(orders, 4)
		fx.bus.listen()
		synctest.Wait()
		s.expectCaughtUp()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.all, []string{"0", "1", "2", "e0", "e1", "3", "4", "e2"})
		s.expectGap(GapAhead)
		s.expectCaughtUp()
		fx.publishEphemerals(orders, 3, 1)
		expectPayloads(t, s.readEphemerals(4), ephemeralPayloads(0, 4))
		expectPayloads(t, s.durable[5:], durablePayloads(0, 1))
		s.expectIdle()
	})
}

func TestEphemeral_DeliveredBeforeGapFromDeletedFrames(t *testing.T) {
	withHub(t, Config{TailFrames: 100}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		s.allowMissingPredecessor = true
		fx.publishMany(orders, 3, 60)
		fx.publishEphemerals(orders, 0, 3)
		fx.hub.evictDurable(orders)
		fx.store.trim(orders, 0)
		fx.bus.close(orders)
		fx.store.remove(orders)
		fx.publishMany(orders, 100, 2)
		fx.publishEphemerals(orders, 3, 1)
		fx.subscribe(orders, Live()).expectCaughtUp()
		expectPayloads(t, s.readEphemerals(3), ephemeralPayloads(0, 3))
		g, _ := s.readUntilGap()
		require.NotEqual(t, GapEphemeralMaybeMissed, g.Reason)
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
	s.accountTailLocked(s.current)
}
