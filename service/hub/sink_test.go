package hub

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestOnListen_RefreshesAllStreamsInOneLoad(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		var all []*subscriber
		for i := range 20 {
			fx.publishMany(streamName(i), 0, 3)
			s := fx.subscribe(streamName(i), Oldest())
			s.expectCaughtUp()
			all = append(all, s)
		}
		loads := fx.store.loadCount()
		fx.bus.disconnect()
		for i := range all {
			fx.publishMany(streamName(i), 3, 5)
		}
		fx.store.restart()
		fx.bus.listen()
		for i, s := range all {
			expectPayloads(t, s.readFrames(8), durablePayloads(0, 8))
			fx.publishMany(streamName(i), 8, 1)
			expectPayloads(t, s.readFrames(9), durablePayloads(0, 9))
			s.expectIdle()
		}
		require.Equal(t, loads+1, fx.store.loadCount())
	})
}

// After a failover that lost commits, the new server may announce exactly the next
// sequence. Appending it would make the refresh verify that frame instead of the old
// head, and hide the loss.
func TestOnListen_NewOriginWaitsForRefresh(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 7)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.store.loseCommits(orders, 2)
		fx.publishMany(orders, 100, 2)
		fx.bus.listenAndAnnounce(func() []backlog.Announcement {
			return []backlog.Announcement{
				fx.store.publishEphemeral(orders, "e0"), fx.store.publish(orders, "102"), fx.store.publishEphemeral(orders, "e1"),
			}
		})
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectGap(GapEpochChanged)
		s.expectCaughtUp()
		s.readEphemerals(2)
		expectPayloads(t, s.all[7:], append(durablePayloads(0, 5), "100", "101", "e0", "102", "e1"))
		s.expectIdle()
	})
}

// With an unchanged origin no commits were lost, so announcements need not wait for the
// refresh.
func TestOnListen_SameOriginKeepsAppending(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 3)
		s := fx.subscribe(orders, Oldest())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Second) })
		fx.bus.disconnect()
		fx.bus.listen()
		startedAt := time.Now()
		fx.publishMixed(orders, 3, 10)
		s.readUntil("all frames", func() bool { return len(s.all) == 3+10 })
		require.LessOrEqual(t, time.Since(startedAt), time.Second) // pointers need one read
	})
}

func TestResync_RateLimited(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.subscribe(orders, Oldest()).expectCaughtUp()
		before := fx.store.loadCount()
		for range 100 {
			fx.bus.resync()
			time.Sleep(50 * time.Millisecond)
		}
		after := fx.store.loadCount()
		require.GreaterOrEqual(t, after-before, 5)
		require.LessOrEqual(t, after-before, 6)
	})
}

func TestStatus_ReachesEverySubscription(t *testing.T) {
	withHub(t, Config{StatusNotices: true, TailFrames: 10}, func(t *testing.T, fx *fixture) {
		fx.publishMany(orders, 0, 100)
		var all []*subscriber
		for i, name := range []backlog.StreamName{orders, orders, streamName(2), streamName(3)} {
			s := fx.subscribe(name, Live())
			if i != 1 {
				s.expectCaughtUp()
				s.expectIdle()
			}
			all = append(all, s)
		}
		paging := fx.subscribe(orders, Oldest())
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				time.Sleep(10 * time.Second)
			}
		})
		paging.expectIdle() // requests a page
		unread := fx.subscribe(orders, Live())
		for range 3 {
			fx.bus.disconnect()
			for _, s := range append(all, paging) {
				s.expectStatus(false)
				s.skipCaughtUpAndExpectIdle()
			}
			fx.bus.listen()
			for _, s := range append(all, paging) {
				s.expectStatus(true)
				s.expectIdle()
			}
		}
		// A subscription that was not reading gets only the latest status.
		unread.expectStatus(true)
		unread.expectCaughtUp()
		unread.expectIdle()
		fresh := fx.subscribe(orders, Live())
		fresh.expectCaughtUp()
		fresh.expectIdle()
		fx.store.setBeforeRead(nil)
		expectPayloads(t, paging.readFrames(100), durablePayloads(0, 100))
	})
}

func TestStatus_DisabledByDefault(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		synctest.Wait()
		s.expectIdle()
		fx.bus.listen()
		synctest.Wait()
		s.expectIdle()
	})
}

// An outage (a possible loss of announcements) yields one Gap, ordered between earlier
// and later frames. Streams without ephemeral frames and later subscriptions get none.
func TestOutage_ReportedOnce(t *testing.T) {
	outages := map[string]func(fx *fixture){
		"reconnect": func(fx *fixture) {
			fx.bus.disconnect()
			fx.publishMany(orders, 5, 2)
			fx.bus.publishEphemeral(orders, "missed")
			fx.bus.listen()
		},
		"restarted server": func(fx *fixture) {
			fx.bus.disconnect()
			fx.publishMany(orders, 5, 2)
			fx.store.restart()
			fx.bus.publishEphemeral(orders, "missed")
			fx.bus.listen()
		},
		"missed announcements": func(fx *fixture) {
			fx.bus.setDropAll(true)
			fx.publishMany(orders, 5, 2)
			fx.bus.publishEphemeral(orders, "missed")
			fx.bus.setDropAll(false)
			fx.bus.reportMissed()
		},
	}
	for name, outage := range outages {
		for _, firstLost := range []bool{false, true} { // the lost ephemeral frame is the stream's first
			for _, beforeRefresh := range []bool{false, true} { // the next ephemeral frame arrives before the refresh
				t.Run(fmt.Sprintf("%s/firstLost=%t/beforeRefresh=%t", name, firstLost, beforeRefresh), func(t *testing.T) {
					withHub(t, Config{}, func(t *testing.T, fx *fixture) {
						other := streamName(7)
						fx.publishMany(other, 0, 1)
						durableSub := fx.subscribe(other, Oldest())
						durableSub.readFrames(1)
						s, unread := fx.subscribe(orders, Live()), fx.subscribe(orders, Live())
						if !firstLost {
							fx.publishEphemerals(orders, 0, 1)
						}
						fx.publishMany(orders, 0, 5)
						s.readFrames(5)
						s.expectCaughtUpAndIdle()
						for i := range 3 {
							outage(fx)
							if !beforeRefresh {
								time.Sleep(minResyncDelay)
								synctest.Wait()
							}
							fx.publishEphemerals(orders, 1+i, 1)
							g := s.readNthGap(1 + i)
							require.Equal(t, GapEphemeralMaybeMissed, g.Reason)
							require.Equal(t, g.ResumeAfter, g.Requested)
							require.Equal(t, uint64(1), g.Oldest)
							require.GreaterOrEqual(t, g.Head.Sequence, uint64(5))
							if firstLost {
								require.Len(t, s.ephemeral, i)
							} else {
								require.Len(t, s.ephemeral, i+1)
							}
							s.readUntil("the next frame", func() bool { return slices.Contains(s.ephemeral, fmt.Sprint("e", 1+i)) })
							time.Sleep(minResyncDelay)
							synctest.Wait()
							s.readUntil("the durable frames", func() bool { return s.position == fx.store.head(orders) })
							s.expectIdle()
							later := fx.subscribe(orders, Live())
							later.expectCaughtUp()
							later.expectIdle()
							later.sub.Close()
							durableSub.skipCaughtUpAndExpectIdle()
						}
						unread.readUntil("all frames", func() bool { return len(unread.all) == len(s.all) })
						expectPayloads(t, unread.all, s.all)
						require.Equal(t, 3, unread.gapCount())
					})
				})
			}
		}
	}
}

func TestOutage_DuringFirstLoad(t *testing.T) {
	for _, stored := range []int{0, 3} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishMany(orders, 0, stored)
			fx.store.afterRead = func(string) {
				fx.store.afterRead = nil
				fx.bus.setDropAll(true)
				fx.publishEphemerals(orders, 0, 1)
				fx.bus.setDropAll(false)
				fx.bus.reportMissed()
			}
			s := fx.subscribe(orders, Live())
			s.expectCaughtUp()
			s.expectGap(GapEphemeralMaybeMissed)
			time.Sleep(2 * minResyncDelay)
			s.expectIdle()
		})
	}
}

// A flapping listener must not grow the queue. An active subscription gets a Gap for
// each outage, and a stalled one gets a single Gap.
func TestOutage_ConsecutiveOutagesMerge(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s, unread := fx.subscribe(orders, Live()), fx.subscribe(orders, Live())
		s.expectCaughtUp()
		for i := range 200 {
			fx.bus.disconnect()
			fx.bus.listen()
			synctest.Wait()
			s.readNthGap(i + 1)
			s.expectIdle()
		}
		require.Equal(t, 1, len(fx.hub.lookupStream(orders).current.ephemerals.list))
		unread.expectCaughtUp()
		unread.expectGap(GapEphemeralMaybeMissed)
		unread.expectIdle()
	})
}

func TestOutage_BeforeFirstFrame(t *testing.T) {
	for _, name := range []string{"nothing", "durable", "ephemeral"} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(orders, Live())
			s.expectCaughtUp()
			fx.bus.disconnect()
			switch name {
			case "durable":
				fx.publishMany(orders, 0, 1)
			case "ephemeral":
				fx.publishEphemerals(orders, 0, 1)
			}
			fx.bus.listen()
			synctest.Wait()
			if name == "ephemeral" {
				require.True(t, s.expectGap(GapEphemeralMaybeMissed).ResumeAfter.IsZero())
			}
			fx.publishMany(orders, 1, 1)
			s.readUntil("the frame", func() bool { return len(s.durable) > 0 && s.durable[len(s.durable)-1] == "1" })
			s.expectIdle()
		})
	}
}

// The Gap must appear exactly where frames were lost, even if the frames around it were
// buffered until a store read.
func TestOutage_BetweenHeldFrames(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) {
			fx.store.setBeforeRead(nil)
			fx.publishEphemerals(orders, 1, 1)
			fx.bus.setDropAll(true)
			fx.publishEphemerals(orders, 2, 1)
			fx.bus.setDropAll(false)
			fx.bus.reportMissed()
			fx.publishEphemerals(orders, 3, 1)
		})
		fx.publishEphemerals(orders, 0, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.ephemeral, ephemeralPayloads(0, 2))
		s.readEphemerals(3)
		expectPayloads(t, s.ephemeral[2:], ephemeralPayloads(3, 1))
		time.Sleep(2 * minResyncDelay)
		s.expectIdle()
	})
	// The same, with a read that starts after the outage.
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.announceThenMiss(fx.store.publishEphemeral(orders, "e0"))
		fx.publishEphemerals(orders, 1, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.ephemeral, ephemeralPayloads(0, 1))
		s.readEphemerals(2)
		time.Sleep(2 * minResyncDelay)
		s.expectIdle()
	})
}

func TestOutage_SurvivesEviction(t *testing.T) {
	withHub(t, Config{TailFrames: 10}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.bus.listen()
		synctest.Wait()
		fx.publishMany(orders, 0, 500)
		fx.hub.lookupStream(orders).shrink()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readFrames(500), durablePayloads(0, 500))
		s.expectIdle()
	})
}

// On a closed stream the current tail is empty, so the Gap for an outage must report the
// closed epoch's positions, as Subscribed does.
func TestOutage_OnClosedStream(t *testing.T) {
	check := func(t *testing.T, s *subscriber, g Gap) {
		t.Helper()
		subscribed := s.subscribed
		require.Equal(t, subscribed.Head, g.Head)
		require.Equal(t, subscribed.Oldest, g.Oldest)
		require.Equal(t, subscribed.ResumeAfter, g.Requested)
		require.Equal(t, subscribed.ResumeAfter, g.ResumeAfter)
	}
	publish := func(fx *fixture) (last backlog.Position) {
		fx.publishMany(orders, 0, 5)
		fx.publishEphemerals(orders, 0, 2)
		last = fx.bus.close(orders)
		return last
	}
	starts := map[string]func(last backlog.Position) Start{
		"oldest":   func(backlog.Position) Start { return Oldest() },
		"live":     func(backlog.Position) Start { return Live() },
		"last":     func(backlog.Position) Start { return Last(2) },
		"position": func(last backlog.Position) Start { return After(last) },
	}
	for name, start := range starts {
		t.Run(name, func(t *testing.T) {
			withPollingHub(t, func(t *testing.T, fx *fixture) {
				last := publish(fx)
				for range 2 { // first from a load, then from the tail
					s := fx.subscribe(orders, start(last))
					check(t, s, s.expectGap(GapEphemeralMaybeMissed))
					require.Equal(t, last, s.subscribed.Head)
					s.expectCaughtUp()
					if name == "position" {
						s.expectClosed()
					}
				}
			})
		})
	}
	for _, resident := range []bool{true, false} {
		t.Run(fmt.Sprint("reconnect/resident=", resident), func(t *testing.T) {
			withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
				if resident { // the hub learns of the close from its announcement
					fx.publishMany(orders, 100, 1)
					fx.publishEphemerals(orders, 100, 1)
					fx.subscribe(orders, Oldest()).expectCaughtUp()
				}
				last := publish(fx)
				s := fx.subscribe(orders, Oldest())
				s.expectCaughtUp()
				fx.bus.disconnect()
				fx.bus.listen()
				g := s.expectGap(GapEphemeralMaybeMissed)
				check(t, s, g)
				require.Equal(t, last, g.Head)
				// After reopening, the Gap describes the new epoch.
				fx.publishMany(orders, 10, 3)
				s.readFrames(3)
				fx.bus.disconnect()
				fx.bus.listen()
				g = s.expectGap(GapEphemeralMaybeMissed)
				require.Equal(t, fx.store.head(orders), g.Head)
				require.Equal(t, uint64(1), g.Oldest)
			})
		})
	}
}

// The outage is already reported, so the close does not wait for its announcement.
func TestOutage_CloseWhileDisconnected(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
			if hasEphemerals {
				fx.publishEphemerals(orders, 0, 1)
			}
			fx.publishMany(orders, 0, 3)
			s := fx.subscribe(orders, Oldest())
			s.expectCaughtUp()
			fx.bus.disconnect()
			fx.publishMany(orders, 3, 2)
			last := fx.bus.close(orders)
			fx.bus.listen()
			startedAt := time.Now()
			if hasEphemerals {
				s.expectGap(GapEphemeralMaybeMissed)
			}
			require.Equal(t, last, s.expectClosed())
			expectPayloads(t, s.durable, durablePayloads(0, 5))
			require.Zero(t, time.Since(startedAt))
		})
	}
}

// Closed must not overtake an earlier outage, even if the lost ephemeral frame was the
// stream's first.
func TestOutage_PrecedesClosed(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishMany(orders, 0, 3)
			s := fx.subscribe(orders, Oldest())
			s.expectCaughtUp()
			if hasEphemerals {
				fx.store.publishEphemeral(orders, "missed")
			}
			a, _ := fx.store.close(orders)
			fx.bus.missThenAnnounce(a)
			startedAt := time.Now()
			if hasEphemerals {
				s.expectGap(GapEphemeralMaybeMissed)
			}
			require.Equal(t, a.Frame.Position, s.expectClosed())
			require.Zero(t, time.Since(startedAt))
		})
	}
}

// Announcements between a reconnect and its refresh are delivered after the Gap and
// before Closed, even if the refresh already sees the close.
func TestOutage_AnnouncementsBeforeRefresh(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		for _, streamMissing := range []bool{false, true} {
			withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
				if !streamMissing {
					fx.publishMany(orders, 0, 3)
				}
				s := fx.subscribe(orders, Oldest())
				s.expectCaughtUp()
				fx.bus.disconnect()
				if restarted {
					fx.store.restart()
				}
				fx.bus.listenAndAnnounce(func() []backlog.Announcement {
					list := []backlog.Announcement{fx.store.publishEphemeral(orders, "e0")}
					a, _ := fx.store.close(orders)
					return append(list, a)
				})
				startedAt := time.Now()
				s.expectGap(GapEphemeralMaybeMissed)
				expectPayloads(t, s.ephemeral, nil)
				s.expectClosed()
				expectPayloads(t, s.ephemeral, ephemeralPayloads(0, 1))
				require.Zero(t, time.Since(startedAt))
			})
		}
	}
}
