package hub

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// expectSealed requires that the subscription ends with a seal at the given position.
func (s *subscriber) expectSealed(last backlog.Position) {
	s.t.Helper()
	s.expectClosed()
	require.Equal(s.t, Closed{Last: last, Sealed: true}, s.notices[len(s.notices)-1])
}

func (fx *fixture) subscribeAndCatchUp(start Start) *subscriber {
	fx.t.Helper()
	s := fx.subscribe(ordersStream, start)
	s.expectCaughtUp()
	return s
}

func TestSeal_EndsCurrentAndLaterSubscriptions(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(fx *fixture)
		want    []string
	}{
		"new stream":                     {func(*fixture) {}, nil},
		"closed stream":                  {func(fx *fixture) { fx.bus.publish(ordersStream, "old"); fx.bus.close(ordersStream) }, nil},
		"backlog larger than TailFrames": {func(fx *fixture) { fx.publishDurables(ordersStream, 0, 20) }, durablePayloads(0, 20)},
	} {
		for _, mode := range []string{"announcements delivered", "announcements lost", "polling"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				withHub(t, Config{TailFrames: 4, ResyncInterval: time.Second, PollOnly: mode == "polling"}, func(t *testing.T, fx *fixture) {
					fx.bus.setDropAll(mode != "announcements delivered")
					c.prepare(fx)
					liveSubscriber, sealedAt := fx.subscribeAndCatchUp(Live()), time.Now()
					last := fx.bus.seal(ordersStream)
					liveSubscriber.expectSealed(last)
					require.Equal(t, mode == "announcements delivered", time.Since(sealedAt) == 0, "the seal must arrive immediately if announced, and otherwise with the next periodic check of the store")

					for _, replica := range []*fixture{fx, newFixtureWithStore(t, fx.store, Config{})} {
						for start, want := range map[Start][]string{Oldest(): c.want, Live(): nil, After(last): nil} {
							s := replica.subscribeAndCatchUp(start)
							require.True(t, s.subscribed.Sealed)
							s.expectSealed(last)
							require.Equal(t, want, s.durable)
						}
					}
					loads := fx.store.loadCount()
					time.Sleep(3 * time.Second)
					require.Equal(t, loads, fx.store.loadCount(), "periodic checks must not reload a sealed stream")
				})
			})
		}
	}
}

// Subscribers must receive a seal after the ephemeral frames that were published before
// it. The cases vary the kind of the last frame before the seal, and whether the bus's
// announcements (notifications of frames and seals) arrive on time, late or never.
func TestSeal_DeliveredAfterEphemeralFrames(t *testing.T) {
	// publishMixed cycles through the kinds of frame, so the number of frames determines the
	// kind of the last frame.
	for name, frames := range map[string]int{
		"last frame is ephemeral":                     1,
		"last frame is announced with its payload":    2,
		"last frame is announced without its payload": 5,
	} {
		for _, mode := range []string{"announced on time", "announced late", "announcements lost", "disconnected"} {
			t.Run(name+"/"+mode, func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					fx.bus.publish(ordersStream, "first")
					s := fx.subscribeAndCatchUp(Live())
					fx.bus.pause()
					want := fx.publishMixed(ordersStream, 2, frames)
					last := fx.bus.seal(ordersStream)
					if mode != "announced on time" {
						fx.bus.requestRefresh() // makes the hub read the seal from the store before it is announced
						synctest.Wait()
						s.expectIdle()
					}
					if mode == "disconnected" {
						fx.bus.disconnect()
						fx.bus.listen()
					}
					if mode == "announced on time" || mode == "announced late" {
						fx.bus.resume()
					} else {
						s.expectGap(GapEphemeralMaybeMissed)
						want = durableOnly(want)
					}
					s.expectSealed(last)
					expectPayloads(t, s.all, want)
				})
			})
		}
	}
}

// The result of a store read that began before the seal must not unseal the stream.
func TestSeal_NotUndoneByStaleRead(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		last := fx.bus.publish(ordersStream, "0")
		s := fx.subscribeAndCatchUp(Live())
		fx.store.afterRead = func(string) {
			fx.bus.seal(ordersStream)
			fx.store.setReadError(backlog.ErrUnavailable)
		}
		fx.bus.requestRefresh()
		synctest.Wait()
		s.expectSealed(last)
	})
}

func TestSeal_LostInFailover(t *testing.T) {
	for lostFrames := range 2 {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 2)
			slowSubscriber := fx.subscribeAndCatchUp(Oldest())
			fx.bus.seal(ordersStream)
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, lostFrames)
			fx.bus.listen()

			s := fx.subscribeAndCatchUp(Live())
			require.False(t, s.subscribed.Sealed)
			s.expectIdle()
			if lostFrames > 0 {
				slowSubscriber.expectGap(GapAhead)
				slowSubscriber.expectCaughtUp()
			}
			slowSubscriber.expectIdle()
			fx.bus.publish(ordersStream, "more")
			last := fx.bus.seal(ordersStream)
			s.expectSealed(last)
			slowSubscriber.expectSealed(last)
		})
	}
}

func TestSeal_RemovedStreamCanBeRecreated(t *testing.T) {
	for frames := range 3 {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.bus.publish(ordersStream, "old")
			slowSubscriber := fx.subscribeAndCatchUp(Oldest())
			last := fx.bus.seal(ordersStream)
			fx.store.remove(ordersStream)
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, frames) })

			s := fx.subscribeAndCatchUp(Oldest())
			require.False(t, s.subscribed.Sealed)
			fx.publishDurables(ordersStream, frames, 1)
			require.Equal(t, durablePayloads(0, frames+1), s.readDurables(frames+1))
			synctest.Wait()
			s.expectIdle()
			slowSubscriber.expectSealed(last)
		})
	}
}

func TestSeal_CloseLetsStreamReopen(t *testing.T) {
	for _, dropCloseAnnouncement := range []bool{false, true} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.bus.publish(ordersStream, "old")
			last := fx.bus.seal(ordersStream)
			fx.subscribe(ordersStream, Live()) // makes the hub keep the stream in memory
			fx.bus.setDropAll(dropCloseAnnouncement)
			fx.bus.close(ordersStream)
			fx.bus.setDropAll(false)

			require.Equal(t, Closed{Last: last}, fx.subscribeAndCatchUp(After(last)).nextNotice())
			s := fx.subscribeAndCatchUp(Oldest())
			require.Equal(t, Subscribed{Head: last, Oldest: 2, Closed: true}, s.subscribed)
			fx.bus.publish(ordersStream, "new")
			require.Equal(t, []string{"new"}, s.readDurables(1))
			s.expectIdle()
		})
	}
}

// falseSeal returns the announcement of a seal that the store does not have.
func falseSeal(lastFrame backlog.Announcement) backlog.Announcement {
	lastFrame.Kind = backlog.AnnounceSealed
	return lastFrame
}

func TestSeal_HeldAnnouncementMustMatchStore(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribeAndCatchUp(Live())
		fx.bus.injectAnnouncement(falseSeal(fx.store.publish(ordersStream, "0")))
		s.readDurables(1)
		synctest.Wait()
		s.expectIdle()
	})
}

func TestSeal_CommittedDuringReadThatUnseals(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		a := fx.store.publish(ordersStream, "0")
		s := fx.subscribeAndCatchUp(Live())
		fx.bus.injectAnnouncement(falseSeal(a))
		seal := sync.OnceFunc(func() { fx.bus.seal(ordersStream) })
		fx.store.afterRead = func(string) { seal() }
		fx.bus.requestRefresh()
		synctest.Wait()
		s.expectSealed(a.Frame.Position)
	})
}
