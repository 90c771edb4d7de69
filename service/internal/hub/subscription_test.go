package hub

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// In each round, a single publish races with Subscribe. Steady traffic would hide a lost
// wake-up, because the next frame would wake the subscription and cause the missed frame
// to be delivered too.
func TestSubscription_PublishRacesWithSubscribe(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	rounds := 1000
	if testing.Short() {
		rounds = 200
	}
	fx := newFixture(t, Config{})
	for i := range rounds {
		name := streamName(i % 50)
		headBefore := fx.store.head(name)
		start := []Start{Oldest(), Live(), Last(1), After(headBefore)}[i%4]
		publishDone := make(chan struct{})
		payload := fmt.Sprint("round ", i)
		delay := time.Duration(random.IntN(300)) * time.Microsecond
		go func() {
			defer close(publishDone)
			time.Sleep(delay)
			if i%3 == 0 {
				fx.bus.publishByReference(name, payload)
			} else {
				fx.bus.publish(name, payload)
			}
		}()
		s := fx.subscribe(name, start)
		headAfterSubscribe := fx.store.head(name)
		<-publishDone
		if start.kind == startLive && headAfterSubscribe != headBefore {
			// The frame may predate the subscription, in which case Live does not deliver it.
			s.sub.Close()
			continue
		}
		s.readUntil("the frame", func() bool { return slices.Contains(s.durable, payload) })
		require.Equal(t, 1, len(slices.DeleteFunc(slices.Clone(s.durable), func(p string) bool { return p != payload })))
		s.sub.Close()
	}
}

func TestSubscription_CaughtUpAtInitialHead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 100)
		s := fx.subscribe(ordersStream, Oldest())
		fx.publishDurables(ordersStream, 100, 50)
		s.expectCaughtUp()
		expectPayloads(t, s.durable, durablePayloads(0, 100))
		expectPayloads(t, s.readDurables(150), durablePayloads(0, 150))
		s.expectIdle()
	})
}

func TestSubscription_PublishDuringReplay(t *testing.T) {
	withHub(t, Config{TailFrames: 100, PageFrames: 64}, func(t *testing.T, fx *fixture) {
		fx.store.backlogLimit = 10000
		fx.publishDurables(ordersStream, 0, 2000)
		s := fx.subscribe(ordersStream, Oldest())
		s.readDurables(100)
		fx.publishDurables(ordersStream, 2000, 50)
		for i := range 500 {
			fx.bus.publish(ordersStream, fmt.Sprint(2050+i))
			s.readDurables(min(len(s.durable)+1, 2000))
		}
		s.expectCaughtUp()
		expectPayloads(t, s.durable, durablePayloads(0, 2000))
		expectPayloads(t, s.readDurables(2550), durablePayloads(0, 2550))
		s.expectIdle()
	})
}

func TestSubscription_CatchesUpAfterStall(t *testing.T) {
	withHub(t, Config{TailFrames: 256, PageFrames: 100}, func(t *testing.T, fx *fixture) {
		n := testenv.Scale(3000, 20000)
		fx.store.backlogLimit = uint64(n)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.publishDurables(ordersStream, 0, n)
		s.readDurables(n / 3)
		resumedSub := fx.subscribe(ordersStream, After(s.position))
		readCount := len(s.durable)
		expectPayloads(t, resumedSub.readDurables(n-readCount), durablePayloads(readCount, n-readCount))
		expectPayloads(t, s.readDurables(n), durablePayloads(0, n))
		s.expectIdle()
	})
}

func TestSubscription_LiveMatchesReplay(t *testing.T) {
	fx := newFixture(t, Config{})
	fx.store.backlogLimit = 3000
	var liveSubs []*subscriber
	for range 7 {
		liveSubs = append(liveSubs, fx.subscribe(ordersStream, Live()))
	}
	go fx.publishDurables(ordersStream, 0, 3000)
	for _, s := range liveSubs {
		expectPayloads(t, s.readDurables(3000), durablePayloads(0, 3000))
	}
	for range 2 {
		s := fx.subscribe(ordersStream, Oldest())
		expectPayloads(t, s.readDurables(3000), durablePayloads(0, 3000))
	}
}

func TestSubscription_ConcurrentClose(t *testing.T) {
	t.Parallel()
	const rounds, subsPerRound = 100, 10
	fx := newFixture(t, Config{TailFrames: 64, Linger: time.Millisecond})
	fx.store.backlogLimit = 1 << 20
	longLivedSub := fx.subscribe(ordersStream, Live())
	publishedCount, checkedCount := 0, 0
	for range rounds {
		var group errgroup.Group
		var wakes atomic.Int64
		var subs []*Subscription
		for i := range subsPerRound {
			sub := fx.subscribe(ordersStream, []Start{Live(), Last(10), Last(200)}[i%3]).sub
			sub.SetWake(func() { wakes.Add(1) })
			subs = append(subs, sub)
		}
		for i, sub := range subs {
			group.Go(func() error {
				for {
					_, ok, err := sub.TryNext(maxDeliveryBytes)
					if errors.Is(err, ErrSubscriptionClosed) {
						return nil
					}
					if err != nil {
						return fmt.Errorf("subscription %d: %w", i, err)
					}
					if !ok {
						time.Sleep(10 * time.Microsecond)
					}
				}
			})
			group.Go(func() error {
				time.Sleep(time.Duration(i*20) * time.Microsecond)
				sub.Close()
				sub.Close()
				return nil
			})
		}
		for i := range 20 {
			if i%5 == 4 {
				fx.bus.publishEphemeral(ordersStream, "e")
				continue
			}
			fx.publishDurables(ordersStream, publishedCount, 1)
			publishedCount++
		}
		require.NoError(t, group.Wait())
		expectPayloads(t, longLivedSub.readDurables(publishedCount)[checkedCount:], durablePayloads(checkedCount, publishedCount-checkedCount))
		checkedCount = publishedCount
	}
	require.Equal(t, 1, fx.hub.Subscribers(ordersStream))
	s := fx.hub.lookupStream(ordersStream)
	// Poll, because a page read for a closed subscription may still be in flight.
	testenv.Eventually(t, "only the open subscription remains", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.current.headWaiters.list) <= 1 && s.current.readers == 1 && len(s.current.pages) == 0 && len(s.pending) == 0
	})
}

// TryNotice delivers notices, such as CaughtUp, but no frames. If the next undelivered
// item is a frame, the subscription is paused until the caller reads frames again.
func TestSubscription_TryNotice(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		fx.publishDurables(name, 0, 3)
		var wakes atomic.Int64
		wakeCount := func() int64 { return wakes.Load() }
		sub := fx.hub.Subscribe(name, Live())
		defer sub.Close()
		sub.SetWake(func() { wakes.Add(1) })
		nextNotice := func() (n Notice) {
			t.Helper()
			testenv.Eventually(t, "there is a notice", func() bool {
				d, ok, err := sub.TryNotice()
				require.NoError(t, err)
				n = d.Notice
				return ok
			})
			return n
		}
		require.IsType(t, Subscribed{}, nextNotice())
		require.IsType(t, CaughtUp{}, nextNotice())
		expectNoNotice(t, sub)
		fx.bus.publish(name, "3")
		expectNoNotice(t, sub)
		wakesBefore := wakeCount()
		for i := range 10 { // more frames than the hub keeps in memory
			fx.bus.publish(name, fmt.Sprint(4+i))
			expectNoNotice(t, sub)
		}
		require.Equal(t, wakesBefore, wakeCount(), "durable frames must not wake a paused subscription")
		// Resuming delivers all 11 frames.
		reader := &subscriber{fixture: fx, name: name, sub: sub, position: sub.Position()}
		reader.readOneByOne(11)
		expectNoNotice(t, sub)
		fx.bus.publishEphemeral(name, "e")
		expectNoNotice(t, sub)
		wakesBefore = wakeCount()
		for i := range 3 {
			fx.bus.publishEphemeral(name, fmt.Sprint("e", i))
			expectNoNotice(t, sub)
		}
		require.Equal(t, wakesBefore, wakeCount(), "ephemeral frames must not wake a paused subscription until an unread frame is evicted from memory")
		fx.bus.publishEphemeral(name, "too many")
		fx.bus.publishEphemeral(name, "too many")
		require.Equal(t, wakesBefore+1, wakeCount(), "eviction must wake the subscription once")
		_, _, err := sub.TryNotice()
		require.ErrorIs(t, err, ErrSlowSubscriber)
	})
}

func TestSubscription_RefusesToSkipFrames(t *testing.T) {
	for name, corrupt := range map[string]func(*Subscription){
		"first frame is missing":     func(s *Subscription) { s.tail.entries = s.tail.entries[1:] },
		"second frame is missing":    func(s *Subscription) { s.tail.entries = slices.Delete(s.tail.entries, 1, 2) },
		"frame replaces another":     func(s *Subscription) { s.tail.entries[1] = s.tail.entries[0] },
		"cursor moves without a Gap": func(s *Subscription) { s.pendingGap = &pendingGap{tail: s.tail, after: s.tail.head} },
	} {
		for ephemerals := range 2 {
			t.Run(fmt.Sprintf("%s, %d ephemeral frames", name, ephemerals), func(t *testing.T) {
				withHub(t, Config{Logger: slog.New(slog.DiscardHandler)}, func(t *testing.T, fx *fixture) {
					s := fx.subscribe(ordersStream, Live())
					s.expectCaughtUp()
					fx.publishDurables(ordersStream, 0, 3)
					fx.publishEphemerals(ordersStream, 0, ephemerals)
					synctest.Wait()
					corrupt(s.sub)
					_, _, err := s.sub.TryNext(1 << 20)
					require.ErrorContains(t, err, "panic in stream: hub: ")
					expectPayloads(t, fx.subscribe(ordersStream, After(s.position)).readDurables(3), durablePayloads(0, 3))
				})
			})
		}
	}
}

func TestSubscription_PanicInPageReadEndsSubscription(t *testing.T) {
	withHub(t, Config{TailFrames: 1, Logger: slog.New(slog.DiscardHandler)}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		fx.hub.encode = func(backlog.Frame) []byte { panic("a bug") }
		_, err := s.next(t.Context())
		require.ErrorContains(t, err, "a bug")
	})
}

func TestSubscription_PanicInLoadEndsOnlyItsStream(t *testing.T) {
	withHub(t, Config{Logger: slog.New(slog.DiscardHandler)}, func(t *testing.T, fx *fixture) {
		s, other := fx.subscribe(ordersStream, Live()), fx.subscribe(streamName(2), Live())
		fx.publishDurables(ordersStream, 0, 3)
		s.readDurables(3)
		s.sub.tail.entries = nil
		_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Last(1))
		require.ErrorContains(t, err, "index out of range")
		_, err = s.next(t.Context())
		require.ErrorContains(t, err, "index out of range")
		fx.publishDurables(other.name, 0, 1)
		other.readDurables(1)
		expectPayloads(t, fx.subscribe(ordersStream, Last(1)).readDurables(1), durablePayloads(2, 1))
	})
}

// A client that can repeat a panic must not be able to flood the log with stacks.
func TestSubscription_RepeatedPanicIsLoggedOnce(t *testing.T) {
	var logs testenv.Logs
	withHub(t, Config{Logger: logs.Logger()}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		fx.hub.encode = func(backlog.Frame) []byte { panic("a bug") }
		for range 3 {
			_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Oldest())
			require.ErrorContains(t, err, "a bug")
		}
		require.Len(t, logs.Lines("panic in stream"), 1)
	})
}
