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

// When the bus reconnects, the hub refreshes its streams: it rereads their state from the
// store.
func TestOnListen_RefreshesAllStreamsInOneLoad(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		var subscribers []*subscriber
		for i := range 20 {
			fx.publishDurables(streamName(i), 0, 3)
			s := fx.subscribe(streamName(i), Oldest())
			s.expectCaughtUp()
			subscribers = append(subscribers, s)
		}
		loads := fx.store.loadCount()
		fx.bus.disconnect()
		for i := range subscribers {
			fx.publishDurables(streamName(i), 3, 5)
		}
		fx.store.restart()
		fx.bus.listen()
		for i, s := range subscribers {
			expectPayloads(t, s.readDurables(8), durablePayloads(0, 8))
			fx.publishDurables(streamName(i), 8, 1)
			expectPayloads(t, s.readDurables(9), durablePayloads(0, 9))
			s.expectIdle()
		}
		require.Equal(t, loads+1, fx.store.loadCount())
	})
}

// A failover changes the origin (the ID of the database's history) and may lose commits.
// The refresh detects the loss by checking whether the hub's newest frame is still in the
// store. The hub must therefore not append frames from the new server before the refresh,
// even if their sequence numbers continue the stream. Such a frame would become the hub's
// newest frame. The refresh would find it in the store and conclude that nothing was lost.
func TestOnListen_NewOriginWaitsForRefresh(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 7)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.store.loseCommits(ordersStream, 2)
		fx.publishDurables(ordersStream, 100, 2)
		fx.bus.listenAndAnnounce(func() []backlog.Announcement {
			return []backlog.Announcement{
				fx.store.publishEphemeral(ordersStream, "e0"), fx.store.publish(ordersStream, "102"), fx.store.publishEphemeral(ordersStream, "e1"),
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
		fx.publishDurables(ordersStream, 0, 3)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Second) })
		fx.bus.disconnect()
		fx.bus.listen()
		startedAt := time.Now()
		fx.publishMixed(ordersStream, 3, 10)
		s.readUntil("all frames", func() bool { return len(s.all) == 3+10 })
		// Allow for one store read, because some announcements only point to a stored
		// frame.
		require.LessOrEqual(t, time.Since(startedAt), time.Second)
	})
}

// A resync rereads the state of all streams from the store.
func TestResync_RateLimited(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
		before := fx.store.loadCount()
		for range 100 {
			fx.bus.requestRefresh()
			time.Sleep(50 * time.Millisecond)
		}
		after := fx.store.loadCount()
		// The loop takes 5 seconds, and the hub resyncs at most once a second.
		require.GreaterOrEqual(t, after-before, 5)
		require.LessOrEqual(t, after-before, 6)
	})
}

func TestStatus_ReachesEverySubscription(t *testing.T) {
	withHub(t, Config{StatusNotices: true, TailFrames: 10}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 100)
		var subscribers []*subscriber
		for i, name := range []backlog.StreamName{ordersStream, ordersStream, streamName(2), streamName(3)} {
			s := fx.subscribe(name, Live())
			if i != 1 { // one subscriber leaves its CaughtUp notice unread
				s.expectCaughtUp()
				s.expectIdle()
			}
			subscribers = append(subscribers, s)
		}
		replayingSub := fx.subscribe(ordersStream, Oldest())
		fx.store.setBeforeRead(func(op string) {
			if op == "page" {
				time.Sleep(10 * time.Second)
			}
		})
		replayingSub.expectIdle() // starts a slow page read
		stalledSub := fx.subscribe(ordersStream, Live())
		for range 3 {
			fx.bus.disconnect()
			for _, s := range append(subscribers, replayingSub) {
				s.expectStatus(false)
				s.skipCaughtUpAndExpectIdle()
			}
			fx.bus.listen()
			for _, s := range append(subscribers, replayingSub) {
				s.expectStatus(true)
				s.expectIdle()
			}
		}
		// A subscription that was not reading gets only the latest status.
		stalledSub.expectStatus(true)
		stalledSub.expectCaughtUp()
		stalledSub.expectIdle()
		newSub := fx.subscribe(ordersStream, Live())
		newSub.expectCaughtUp()
		newSub.expectIdle()
		fx.store.setBeforeRead(nil)
		expectPayloads(t, replayingSub.readDurables(100), durablePayloads(0, 100))
	})
}

func TestStatus_DisabledByDefault(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		synctest.Wait()
		s.expectIdle()
		fx.bus.listen()
		synctest.Wait()
		s.expectIdle()
	})
}

// An outage (a possible loss of announcements) yields one Gap notice, which is delivered
// between the frames from before and after the outage. There is no Gap for a stream without
// ephemeral frames, or for a subscription that starts after the outage.
func TestOutage_ReportedOnce(t *testing.T) {
	outages := map[string]func(fx *fixture){
		"reconnect": func(fx *fixture) {
			fx.bus.disconnect()
			fx.publishDurables(ordersStream, 5, 2)
			fx.bus.publishEphemeral(ordersStream, "missed")
			fx.bus.listen()
		},
		"restarted server": func(fx *fixture) {
			fx.bus.disconnect()
			fx.publishDurables(ordersStream, 5, 2)
			fx.store.restart()
			fx.bus.publishEphemeral(ordersStream, "missed")
			fx.bus.listen()
		},
		"missed announcements": func(fx *fixture) {
			fx.bus.setDropAll(true)
			fx.publishDurables(ordersStream, 5, 2)
			fx.bus.publishEphemeral(ordersStream, "missed")
			fx.bus.setDropAll(false)
			fx.bus.reportMissed()
		},
	}
	for name, outage := range outages {
		for _, firstEphemeralLost := range []bool{false, true} { // the lost ephemeral frame is the stream's first
			for _, publishBeforeRefresh := range []bool{false, true} { // the next ephemeral frame arrives before the refresh
				t.Run(fmt.Sprintf("%s/firstEphemeralLost=%t/publishBeforeRefresh=%t", name, firstEphemeralLost, publishBeforeRefresh), func(t *testing.T) {
					withHub(t, Config{}, func(t *testing.T, fx *fixture) {
						durableOnlyStream := streamName(7)
						fx.publishDurables(durableOnlyStream, 0, 1)
						durableSub := fx.subscribe(durableOnlyStream, Oldest())
						durableSub.readDurables(1)
						s, stalledSub := fx.subscribe(ordersStream, Live()), fx.subscribe(ordersStream, Live())
						if !firstEphemeralLost {
							fx.publishEphemerals(ordersStream, 0, 1)
						}
						fx.publishDurables(ordersStream, 0, 5)
						s.readDurables(5)
						s.expectCaughtUpAndIdle()
						for i := range 3 {
							outage(fx)
							if !publishBeforeRefresh {
								time.Sleep(minResyncDelay)
								synctest.Wait()
							}
							fx.publishEphemerals(ordersStream, 1+i, 1)
							g := s.readNthGap(1 + i)
							require.Equal(t, GapEphemeralMaybeMissed, g.Reason)
							require.Equal(t, g.ResumeAfter, g.Requested)
							require.Equal(t, uint64(1), g.Oldest)
							require.GreaterOrEqual(t, g.Head.Sequence, uint64(5))
							if firstEphemeralLost {
								require.Len(t, s.ephemeral, i)
							} else {
								require.Len(t, s.ephemeral, i+1)
							}
							s.readUntil("the next frame", func() bool { return slices.Contains(s.ephemeral, fmt.Sprint("e", 1+i)) })
							time.Sleep(minResyncDelay)
							synctest.Wait()
							s.readUntil("the durable frames", func() bool { return s.position == fx.store.head(ordersStream) })
							s.expectIdle()
							laterSub := fx.subscribe(ordersStream, Live())
							laterSub.expectCaughtUp()
							laterSub.expectIdle()
							laterSub.sub.Close()
							durableSub.skipCaughtUpAndExpectIdle()
						}
						stalledSub.readUntil("all frames", func() bool { return len(stalledSub.all) == len(s.all) })
						expectPayloads(t, stalledSub.all, s.all)
						require.Equal(t, 3, stalledSub.gapCount())
					})
				})
			}
		}
	}
}

func TestOutage_DuringFirstLoad(t *testing.T) {
	for _, storedFrames := range []int{0, 3} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, storedFrames)
			fx.store.afterRead = func(string) {
				fx.store.afterRead = nil
				fx.bus.setDropAll(true)
				fx.publishEphemerals(ordersStream, 0, 1)
				fx.bus.setDropAll(false)
				fx.bus.reportMissed()
			}
			s := fx.subscribe(ordersStream, Live())
			s.expectCaughtUp()
			s.expectGap(GapEphemeralMaybeMissed)
			time.Sleep(2 * minResyncDelay)
			s.expectIdle()
		})
	}
}

// Repeated reconnects must not grow the stream's queue of ephemeral frames and outages. A
// subscription that keeps reading gets a Gap for each outage, and a stalled subscription
// gets a single Gap.
func TestOutage_ConsecutiveOutagesMerge(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s, stalledSub := fx.subscribe(ordersStream, Live()), fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		for i := range 200 {
			fx.bus.disconnect()
			fx.bus.listen()
			synctest.Wait()
			s.readNthGap(i + 1)
			s.expectIdle()
		}
		require.Equal(t, 1, len(fx.hub.lookupStream(ordersStream).current.ephemerals.list))
		stalledSub.expectCaughtUp()
		stalledSub.expectGap(GapEphemeralMaybeMissed)
		stalledSub.expectIdle()
	})
}

func TestOutage_BeforeFirstFrame(t *testing.T) {
	for _, publishedDuringOutage := range []string{"nothing", "durable", "ephemeral"} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Live())
			s.expectCaughtUp()
			fx.bus.disconnect()
			switch publishedDuringOutage {
			case "durable":
				fx.publishDurables(ordersStream, 0, 1)
			case "ephemeral":
				fx.publishEphemerals(ordersStream, 0, 1)
			}
			fx.bus.listen()
			synctest.Wait()
			if publishedDuringOutage == "ephemeral" {
				require.True(t, s.expectGap(GapEphemeralMaybeMissed).ResumeAfter.IsZero())
			}
			fx.publishDurables(ordersStream, 1, 1)
			s.readUntil("the frame", func() bool { return len(s.durable) > 0 && s.durable[len(s.durable)-1] == "1" })
			s.expectIdle()
		})
	}
}

// The Gap must appear exactly where frames were lost, even if the frames around it were
// buffered while the hub waited for a store read.
func TestOutage_BetweenBufferedFrames(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) {
			fx.store.setBeforeRead(nil)
			fx.publishEphemerals(ordersStream, 1, 1)
			fx.bus.setDropAll(true)
			fx.publishEphemerals(ordersStream, 2, 1)
			fx.bus.setDropAll(false)
			fx.bus.reportMissed()
			fx.publishEphemerals(ordersStream, 3, 1)
		})
		fx.publishEphemerals(ordersStream, 0, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.ephemeral, ephemeralPayloads(0, 2))
		s.readEphemerals(3)
		expectPayloads(t, s.ephemeral[2:], ephemeralPayloads(3, 1))
		time.Sleep(2 * minResyncDelay)
		s.expectIdle()
	})
	// Repeat the test with a store read that starts after the outage.
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.announceThenReportMissed(fx.store.publishEphemeral(ordersStream, "e0"))
		fx.publishEphemerals(ordersStream, 1, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.ephemeral, ephemeralPayloads(0, 1))
		s.readEphemerals(2)
		time.Sleep(2 * minResyncDelay)
		s.expectIdle()
	})
}

func TestOutage_GapSurvivesFrameEviction(t *testing.T) {
	withHub(t, Config{TailFrames: 10}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.bus.listen()
		synctest.Wait()
		fx.publishDurables(ordersStream, 0, 500)
		fx.hub.lookupStream(ordersStream).evictAllFrames()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readDurables(500), durablePayloads(0, 500))
		s.expectIdle()
	})
}

// On a closed stream, the Gap for an outage must report the stream's last head and an empty
// backlog, as the Subscribed notice does.
func TestOutage_OnClosedStream(t *testing.T) {
	requireGapMatchesSubscribed := func(t *testing.T, s *subscriber, g Gap) {
		t.Helper()
		subscribed := s.subscribed
		require.Equal(t, subscribed.Head, g.Head)
		require.Equal(t, subscribed.Oldest, g.Oldest)
		require.Equal(t, subscribed.ResumeAfter, g.Requested)
		require.Equal(t, subscribed.ResumeAfter, g.ResumeAfter)
	}
	publishAndClose := func(fx *fixture) (last backlog.Position) {
		fx.publishDurables(ordersStream, 0, 5)
		fx.publishEphemerals(ordersStream, 0, 2)
		last = fx.bus.close(ordersStream)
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
				last := publishAndClose(fx)
				for range 2 { // the first subscription starts from the store, the second from memory
					s := fx.subscribe(ordersStream, start(last))
					requireGapMatchesSubscribed(t, s, s.expectGap(GapEphemeralMaybeMissed))
					require.Equal(t, last, s.subscribed.Head)
					s.expectCaughtUp()
					if name == "position" {
						s.expectClosed()
					}
				}
			})
		})
	}
	for _, inMemory := range []bool{true, false} {
		t.Run(fmt.Sprint("reconnect/inMemory=", inMemory), func(t *testing.T) {
			withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
				if inMemory { // load the stream into the hub, so that the hub processes the close announcement
					fx.publishDurables(ordersStream, 100, 1)
					fx.publishEphemerals(ordersStream, 100, 1)
					fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
				}
				last := publishAndClose(fx)
				s := fx.subscribe(ordersStream, Oldest())
				s.expectCaughtUp()
				fx.bus.disconnect()
				fx.bus.listen()
				g := s.expectGap(GapEphemeralMaybeMissed)
				requireGapMatchesSubscribed(t, s, g)
				require.Equal(t, last, g.Head)
				// After reopening, the Gap describes the new epoch.
				fx.publishDurables(ordersStream, 10, 3)
				s.readDurables(3)
				fx.bus.disconnect()
				fx.bus.listen()
				g = s.expectGap(GapEphemeralMaybeMissed)
				require.Equal(t, fx.store.head(ordersStream), g.Head)
				require.Equal(t, uint64(1), g.Oldest)
			})
		})
	}
}

// If a stream is closed while the bus is disconnected, the hub learns of the close from
// the store. The announcement was lost in the outage, so the hub delivers Closed without
// waiting for it.
func TestOutage_CloseWhileDisconnected(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
			if hasEphemerals {
				fx.publishEphemerals(ordersStream, 0, 1)
			}
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.bus.disconnect()
			fx.publishDurables(ordersStream, 3, 2)
			last := fx.bus.close(ordersStream)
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

// The Gap for an outage must be delivered before a later Closed, even if the lost frame
// was the stream's first ephemeral frame.
func TestOutage_PrecedesClosed(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			if hasEphemerals {
				fx.store.publishEphemeral(ordersStream, "missed")
			}
			a, _ := fx.store.close(ordersStream)
			fx.bus.reportMissedThenAnnounce(a)
			startedAt := time.Now()
			if hasEphemerals {
				s.expectGap(GapEphemeralMaybeMissed)
			}
			require.Equal(t, a.Frame.Position, s.expectClosed())
			require.Zero(t, time.Since(startedAt))
		})
	}
}

// An ephemeral frame and a close are announced after a reconnect, but before the hub has
// refreshed the stream. The subscriber must receive the Gap, the frame and Closed in that
// order, even though the refresh finds the stream already closed.
func TestOutage_AnnouncementsBeforeRefresh(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		for _, streamMissing := range []bool{false, true} {
			withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
				if !streamMissing {
					fx.publishDurables(ordersStream, 0, 3)
				}
				s := fx.subscribe(ordersStream, Oldest())
				s.expectCaughtUp()
				fx.bus.disconnect()
				if restarted {
					fx.store.restart()
				}
				fx.bus.listenAndAnnounce(func() []backlog.Announcement {
					list := []backlog.Announcement{fx.store.publishEphemeral(ordersStream, "e0")}
					a, _ := fx.store.close(ordersStream)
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
