package hub

import (
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// The hub normally learns of each frame from an announcement (a NOTIFY) on the bus. If it
// reads a durable frame from the store first, it parks the read until
// the announcement arrives or a grace period ends. Otherwise the frame could overtake an
// earlier ephemeral frame, which is not stored and arrives only on the bus.

// readTriggers lists ways to make the hub read frames from the store before their
// announcements arrive. Each trigger returns a cleanup function to call before the test
// ends.
var readTriggers = map[string]func(fx *fixture, name backlog.StreamName) (cleanup func()){
	"refresh requested by the bus": func(fx *fixture, _ backlog.StreamName) func() {
		fx.bus.requestRefresh()
		return func() {}
	},
	"periodic check": func(*fixture, backlog.StreamName) func() {
		time.Sleep(10 * time.Second)
		return func() {}
	},
	"new subscription": func(fx *fixture, name backlog.StreamName) func() {
		subscribeResult := fx.subscribeAsync(name, After(backlog.Position{Epoch: 1, Sequence: 7777}))
		return func() {
			for s := range subscribeResult {
				s.nextNotice()
			}
		}
	},
}

// A durable frame that is read before its announcement must not overtake an earlier
// ephemeral frame, and is delivered as soon as it is announced.
func TestPark_PreservesCommitOrder(t *testing.T) {
	for name, triggerRead := range readTriggers {
		for _, streamExists := range []bool{true, false} {
			for _, announceOneByOne := range []bool{false, true} {
				for _, closed := range []bool{false, true} {
					t.Run(fmt.Sprintf("%s/streamExists=%t/announceOneByOne=%t/closed=%t", name, streamExists, announceOneByOne, closed), func(t *testing.T) {
						withHub(t, Config{ResyncInterval: 10 * time.Second}, func(t *testing.T, fx *fixture) {
							if streamExists {
								fx.publishDurables(ordersStream, 1000, 3)
								fx.publishEphemerals(ordersStream, 1000, 1)
							}
							s := fx.subscribe(ordersStream, Live())
							s.expectCaughtUp()
							s.expectIdle()
							fx.bus.pause()
							fx.publishEphemerals(ordersStream, 1, 1)
							want := append([]string{"e1"}, fx.publishMixed(ordersStream, 0, 25)...)
							if closed {
								fx.bus.close(ordersStream)
							}
							cleanup := triggerRead(fx, ordersStream)
							synctest.Wait()
							s.expectIdle()
							startedAt := time.Now()
							for i := 0; announceOneByOne && i < 20; i++ {
								fx.bus.deliverQueued(1)
								synctest.Wait()
							}
							fx.bus.resume()
							s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
							expectPayloads(t, s.all, want)
							if closed {
								s.expectClosed()
							} else {
								s.expectIdle()
							}
							require.Zero(t, time.Since(startedAt))
							cleanup()
						})
					})
				}
			}
		}
	}
}

// If the announcements never arrive, the subscriber receives a Gap after the grace
// period, followed by the parked frames. If the stream has no ephemeral frames, nothing
// is parked.
func TestPark_EndsAfterGracePeriod(t *testing.T) {
	for _, hasEphemerals := range []bool{true, false} {
		for _, streamExists := range []bool{true, false} {
			t.Run(fmt.Sprintf("ephemeral=%t/streamExists=%t", hasEphemerals, streamExists), func(t *testing.T) {
				withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
					if streamExists {
						fx.publishDurables(ordersStream, 0, 1)
						if hasEphemerals {
							fx.publishEphemerals(ordersStream, 0, 1)
						}
					}
					s := fx.subscribe(ordersStream, Live())
					s.expectCaughtUp()
					from := int(fx.store.head(ordersStream).Sequence)
					fx.bus.setDropAll(true)
					if hasEphemerals {
						fx.publishEphemerals(ordersStream, 1, 1)
					}
					fx.publishDurables(ordersStream, from, 5)
					fx.bus.setDropAll(false)
					loadsBefore := fx.store.loadCount()
					startedAt := time.Now()
					fx.bus.requestRefresh()
					synctest.Wait()
					if hasEphemerals {
						s.expectIdle()
						s.expectGap(GapEphemeralMaybeMissed)
					}
					expectPayloads(t, s.readDurables(5), durablePayloads(from, 5))
					elapsed := time.Since(startedAt)
					require.Equal(t, elapsed >= announceGracePeriod, hasEphemerals)
					require.LessOrEqual(t, elapsed, announceGracePeriod)
					fx.publishMixed(ordersStream, 10, 10)
					s.readUntil("the announced frames", func() bool { return len(s.all) == 15 })
					time.Sleep(time.Minute)
					s.expectIdle()
					require.LessOrEqual(t, fx.store.loadCount()-loadsBefore, 3) // publishMixed announced two frames without their payloads, and each may need a read
				})
			})
		}
	}
}

// If the announcement that a stream was closed is lost, the subscription ends after the
// grace period. The subscriber first receives a Gap, since ephemeral frames may have been
// lost too.
func TestPark_UnannouncedClose(t *testing.T) {
	for _, reopened := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: 10 * time.Second}, func(t *testing.T, fx *fixture) {
			fx.publishEphemerals(ordersStream, 0, 1)
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.bus.setDropAll(true)
			fx.publishDurables(ordersStream, 3, 1)
			last := fx.bus.close(ordersStream)
			fx.bus.setDropAll(false)
			fx.bus.requestRefresh()
			synctest.Wait()
			s.expectIdle()
			if reopened {
				fx.publishDurables(ordersStream, 100, 2)
			}
			startedAt := time.Now()
			s.expectGap(GapEphemeralMaybeMissed)
			expectPayloads(t, s.readDurables(4), durablePayloads(0, 4))
			require.Equal(t, last, s.expectClosed())
			require.LessOrEqual(t, time.Since(startedAt), announceGracePeriod+500*time.Millisecond)
			if !reopened {
				require.GreaterOrEqual(t, time.Since(startedAt), announceGracePeriod)
			}
		})
	}
}

func TestPark_CloseSharesGracePeriodWithFrames(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.pause()
		fx.publishDurables(ordersStream, 0, 5)
		fx.bus.close(ordersStream)
		fx.bus.requestRefresh()
		synctest.Wait()
		startedAt := time.Now()
		fx.bus.deliverQueued(5)
		fx.bus.queued = nil // drop the undelivered announcements
		expectPayloads(t, s.readDurables(5), durablePayloads(0, 5))
		s.expectIdle()
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectClosed()
		elapsed := time.Since(startedAt)
		require.GreaterOrEqual(t, elapsed, announceGracePeriod)
		require.LessOrEqual(t, elapsed, announceGracePeriod)
	})
}

// Requests for more reads do not extend a parked read's deadline. A frame that the read just
// missed waits for it, and then for the next one.
func TestPark_DeadlinePerRead(t *testing.T) {
	withHub(t, Config{ResyncInterval: 50 * time.Millisecond}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		startedAt := time.Now()
		publishedAt := make(map[string]time.Duration)
		next := 0
		fx.bus.pause()
		for i := range 60 {
			publishedAt[fmt.Sprint(next)] = time.Since(startedAt)
			fx.publishDurables(ordersStream, next, 1)
			next++
			time.Sleep(49 * time.Millisecond)
			if i == 10 {
				fx.bus.deliverQueued(10)
				fx.bus.queued = nil // drop the remaining announcements
			}
			for {
				d, ok, err := s.sub.TryNext(1)
				require.NoError(t, err)
				if !ok {
					break
				}
				require.NoError(t, s.record(d))
				if n := len(s.durable); n > 0 && d.Notice == nil {
					require.LessOrEqual(t, time.Since(startedAt)-publishedAt[s.durable[n-1]], 2*announceGracePeriod+100*time.Millisecond)
				}
			}
		}
		require.GreaterOrEqual(t, len(s.durable), 20)
	})
}

func TestPark_SkippedAfterReconnect(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.publishDurables(ordersStream, 0, 5)
		fx.bus.listen()
		startedAt := time.Now()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readDurables(5), durablePayloads(0, 5))
		require.Zero(t, time.Since(startedAt))
	})
}

// After the bus reconnects, the subscriber gets a Gap because ephemeral frames may have
// been lost. Here an announcement triggers that Gap while the hub is still rereading the
// stream. The read then returns a durable frame that follows an unannounced ephemeral
// frame. The first Gap does not cover that frame, so the subscriber must get a second one.
func TestPark_SecondGapAfterReconnect(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) { time.Sleep(100 * time.Millisecond) })
		fx.bus.disconnect()
		fx.bus.listen()
		fx.publishEphemerals(ordersStream, 1, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(1, 1))
		fx.bus.pause()
		fx.publishEphemerals(ordersStream, 2, 1)
		fx.publishDurables(ordersStream, 0, 1)
		startedAt := time.Now()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readDurables(1), durablePayloads(0, 1))
		require.LessOrEqual(t, time.Since(startedAt), 100*time.Millisecond+announceGracePeriod)
		fx.bus.resume()
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(1, 2))
	})
}

// A parked read that fills the tail must not evict the ephemeral frames that arrived meanwhile.
func TestPark_EveryLoadedFrameIsUnannounced(t *testing.T) {
	for limit, cfg := range map[string]Config{"bytes": {TailBytes: 16 << 10}, "frames": {TailFrames: 50}} {
		for _, streamExists := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/streamExists=%t", limit, streamExists), func(t *testing.T) {
				withHub(t, cfg, func(t *testing.T, fx *fixture) {
					if streamExists {
						fx.publishEphemerals(ordersStream, 0, 1)
					}
					s := fx.subscribe(ordersStream, Live())
					s.expectCaughtUp()
					fx.bus.pause()
					var want []string
					for i := range 40 {
						payload := fmt.Sprint(i, strings.Repeat("x", 3000))
						fx.bus.publishEphemeral(ordersStream, fmt.Sprint("e", i))
						fx.bus.publishByReference(ordersStream, payload)
						want = append(want, fmt.Sprint("e", i), payload)
					}
					loadsBefore := fx.store.loadCount()
					fx.bus.requestRefresh()
					synctest.Wait()
					s.expectIdle()
					startedAt := time.Now()
					fx.bus.resume()
					s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
					expectPayloads(t, s.all, want)
					require.Zero(t, time.Since(startedAt))
					require.LessOrEqual(t, fx.store.loadCount()-loadsBefore, 2*40)
					require.Zero(t, s.gapCount())
				})
			})
		}
	}
}

// Replays can occupy every page reader for seconds, so a live burst must not depend on one.
func TestPark_LargeReadIsNotRepeated(t *testing.T) {
	withHub(t, Config{TailBytes: 16 << 10}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		for range 2 {
			fx.bus.pause()
			want := slices.Clone(s.all)
			for i := range 4 {
				payload := fmt.Sprint(i, strings.Repeat("x", 3000))
				fx.bus.publishEphemeral(ordersStream, fmt.Sprint("e", i))
				fx.bus.publishByReference(ordersStream, payload)
				want = append(want, fmt.Sprint("e", i), payload)
			}
			fx.bus.requestRefresh()
			synctest.Wait()
			fx.bus.resume()
			s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
			expectPayloads(t, s.all, want)
			require.Zero(t, fx.store.pageCount())
		}
	})
}

func TestPark_WindowMovesPastLargeRead(t *testing.T) {
	withHub(t, Config{TailFrames: 4}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.pause()
		for i := range 4 {
			fx.bus.publishByReference(ordersStream, fmt.Sprint(i))
		}
		fx.bus.requestRefresh()
		synctest.Wait()
		fx.bus.resume()
		fx.publishDurables(ordersStream, 4, 8)
		s.readOneByOne(12)
		expectPayloads(t, s.durable, durablePayloads(0, 12))
	})
}

func TestPark_EveryLoadedFrameOfNewStreamIsUnannounced(t *testing.T) {
	withHub(t, Config{TailBytes: 16 << 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		fx.bus.pause()
		fx.publishEphemerals(ordersStream, 0, 1)
		for i := range 40 {
			fx.bus.publishByReference(ordersStream, fmt.Sprint(i, strings.Repeat("x", 3000)))
		}
		startedAt := time.Now()
		fx.bus.deliverQueued(3)
		s.expectIdle()
		fx.bus.resume()
		s.readDurables(40)
		require.Zero(t, time.Since(startedAt))
		require.Len(t, s.all, 41)
		require.Equal(t, "e0", s.all[0])
		require.Zero(t, s.gapCount())
	})
}

// On a busy stream, the store is always ahead of the announcements, so the hub parks
// every read. This must not cause extra store reads or gaps.
func TestPark_BusyStream(t *testing.T) {
	for _, payloadBytes := range []int{10, 3000} {
		t.Run(fmt.Sprint(payloadBytes), func(t *testing.T) {
			withHub(t, Config{TailBytes: 64 << 10}, func(t *testing.T, fx *fixture) {
				fx.publishEphemerals(ordersStream, 0, 1)
				s := fx.subscribe(ordersStream, Live())
				s.expectCaughtUp()
				var next atomic.Int64
				var want []string
				publish := func(n int) {
					for range n {
						i := next.Add(1)
						payload := fmt.Sprint(i, strings.Repeat("x", payloadBytes))
						fx.bus.publishEphemeral(ordersStream, fmt.Sprint("e", i))
						fx.bus.publishByReference(ordersStream, payload)
						want = append(want, fmt.Sprint("e", i), payload)
					}
				}
				// Keep the newest 10 announcements queued, so that the store is always ahead.
				fx.bus.pause()
				loadsBefore, pagesBefore := fx.store.loadCount(), fx.store.pageCount()
				const rounds = 300
				for i := range rounds {
					publish(2)
					if i%20 == 0 {
						fx.bus.requestRefresh()
					}
					time.Sleep(10 * time.Millisecond)
					fx.bus.deliverQueued(max(0, len(fx.bus.queued)-10))
					synctest.Wait()
					for {
						d, ok, err := s.sub.TryNext(maxDeliveryBytes)
						require.NoError(t, err)
						if !ok {
							break
						}
						require.NoError(t, s.record(d))
					}
				}
				require.LessOrEqual(t, len(want)-len(s.all), 2*(10+4), "twice the lag of the bus")
				fx.bus.resume()
				s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
				expectPayloads(t, s.all, want)
				loads, pages := fx.store.loadCount(), fx.store.pageCount()
				require.LessOrEqual(t, loads-loadsBefore, 3*rounds)
				require.Zero(t, pages-pagesBefore)
				require.Zero(t, s.gapCount())
				time.Sleep(time.Second)
				synctest.Wait()
				loadsWhenIdle := fx.store.loadCount()
				time.Sleep(5 * time.Second)
				require.Equal(t, loadsWhenIdle, fx.store.loadCount())
			})
		})
	}
}

func TestPark_CountsAgainstMemoryLimit(t *testing.T) {
	for name, c := range map[string]struct{ limit, wantAtLeast int64 }{
		"within the limit": {1 << 20, 120_000},
		"over the limit":   {50_000, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{MaxTailBytes: c.limit}, func(t *testing.T, fx *fixture) {
				fx.publishEphemerals(ordersStream, 0, 1)
				s := fx.subscribe(ordersStream, Live())
				s.expectCaughtUp()
				fx.bus.pause()
				fx.publishEphemerals(ordersStream, 1, 1)
				want := []string{"e1"}
				for i := range 40 {
					want = append(want, fmt.Sprint(i, strings.Repeat("x", 3000)))
					fx.bus.publishByReference(ordersStream, want[i+1])
				}
				fx.bus.requestRefresh()
				synctest.Wait()
				s.expectIdle()
				stats := fx.hub.Stats()
				require.GreaterOrEqual(t, stats.TailBytes, c.wantAtLeast)
				require.LessOrEqual(t, stats.TailBytes, c.limit)
				require.Equal(t, c.wantAtLeast == 0, stats.TailEvictions > 0)
				fx.bus.resume()
				s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
				expectPayloads(t, s.all, want)
				require.Zero(t, s.gapCount())
				fx.hub.lookupStream(ordersStream).evictAllFrames()
				require.Zero(t, fx.hub.Stats().TailBytes, "the parked bytes must have been released")
			})
		})
	}
}

func TestPark_ReopenedStream(t *testing.T) {
	for _, announcementsLost := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
			fx.publishDurables(ordersStream, 0, 2)
			fx.publishEphemerals(ordersStream, 0, 1)
			s := fx.subscribe(ordersStream, Oldest())
			s.ephemeral, s.all = nil, nil
			s.expectCaughtUp()
			fx.bus.pause()
			fx.publishEphemerals(ordersStream, 1, 1)
			fx.publishDurables(ordersStream, 2, 2)
			last := fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 100, 2)
			fx.bus.requestRefresh()
			synctest.Wait()
			s.expectIdle()
			startedAt := time.Now()
			if announcementsLost {
				fx.bus.queued = nil // drop the undelivered announcements
				s.expectGap(GapEphemeralMaybeMissed)
				expectPayloads(t, s.readDurables(4), durablePayloads(0, 4))
				require.Equal(t, last, s.expectClosed())
				elapsed := time.Since(startedAt)
				require.GreaterOrEqual(t, elapsed, announceGracePeriod)
				require.LessOrEqual(t, elapsed, announceGracePeriod)
				return
			}
			fx.bus.resume()
			require.Equal(t, last, s.expectClosed())
			expectPayloads(t, s.all, append(durablePayloads(0, 2), "e1", "2", "3"))
			require.Zero(t, time.Since(startedAt))
		})
	}
}

// A client may resume from a position that it received from another replica. If that
// position has not been announced on this replica yet, the subscription must wait instead
// of reporting GapAhead.
func TestParkedStart_WaitsForAnnouncements(t *testing.T) {
	for name, c := range map[string]struct {
		start  func(head backlog.Position) Start
		from   int
		reason GapReason
	}{
		"at the head":     {After, 45, 0},
		"before the head": {func(p backlog.Position) Start { p.Sequence -= 3; return After(p) }, 42, 0},
		"after the head":  {func(p backlog.Position) Start { p.Sequence++; return After(p) }, 0, GapAhead},
		"another epoch":   {func(p backlog.Position) Start { p.Epoch++; return After(p) }, 0, GapEpochChanged},
		"last":            {func(backlog.Position) Start { return Last(30) }, 15, 0},
	} {
		for _, announcementsLost := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/lost=%t", name, announcementsLost), func(t *testing.T) {
				withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
					fx.publishDurables(ordersStream, 0, 40)
					fx.publishEphemerals(ordersStream, 0, 1)
					existingSub := fx.subscribe(ordersStream, Live())
					existingSub.expectCaughtUp()
					fx.bus.pause()
					fx.publishEphemerals(ordersStream, 1, 1)
					fx.publishDurables(ordersStream, 40, 5)
					startedAt := time.Now()
					result := fx.subscribeAsync(ordersStream, c.start(fx.store.head(ordersStream)))
					synctest.Wait()
					existingSub.expectIdle()
					require.Empty(t, result, "the subscription must wait for the announcements")
					if announcementsLost {
						fx.bus.queued = nil // drop the undelivered announcements
					}
					fx.bus.resume()
					s := <-result
					require.NotNil(t, s)
					elapsed := time.Since(startedAt)
					require.Equal(t, elapsed > 0, announcementsLost)
					require.LessOrEqual(t, elapsed, announceGracePeriod)
					if c.reason != 0 {
						s.expectGap(c.reason)
					} else {
						require.Equal(t, uint64(c.from), s.subscribed.ResumeAfter.Sequence)
						require.Equal(t, uint64(45), s.subscribed.Head.Sequence)
					}
					fx.bus.publish(ordersStream, "45")
					expectPayloads(t, s.readDurables(46-c.from), durablePayloads(c.from, 46-c.from))
					existingSub.readUntil("all frames", func() bool { return len(existingSub.durable) == 6 })
					if !announcementsLost {
						expectPayloads(t, existingSub.all, append([]string{"e1"}, durablePayloads(40, 6)...))
					}
				})
			})
		}
	}
}

// startBlockedSubscribe opens a subscription that cannot start until more announcements
// arrive. The stream has 45 frames, of which only 40 have been announced, and the
// subscription resumes after frame 43. Call newSubscriber only after receiving nil from
// subscribeErr.
func (fx *fixture) startBlockedSubscribe(t *testing.T) (existingSub *subscriber, subscribeErr chan error, newSubscriber func() *subscriber) {
	t.Helper()
	fx.publishDurables(ordersStream, 0, 40)
	fx.publishEphemerals(ordersStream, 0, 1)
	existingSub = fx.subscribe(ordersStream, Live())
	existingSub.expectCaughtUp()
	fx.bus.pause()
	fx.publishEphemerals(ordersStream, 1, 1)
	fx.publishDurables(ordersStream, 40, 5)
	position := fx.store.head(ordersStream)
	position.Sequence = 43
	subscribeErr = make(chan error, 1)
	var got *Subscription
	var subscribed Subscribed
	go func() {
		var err error
		got, subscribed, err = subscribe(t.Context(), fx.hub, ordersStream, After(position))
		subscribeErr <- err
	}()
	synctest.Wait()
	require.Empty(t, subscribeErr, "the subscription must wait for the announcements")
	return existingSub, subscribeErr, func() *subscriber {
		fx.t.Cleanup(got.Close)
		return &subscriber{fixture: fx, name: ordersStream, sub: got, subscribed: subscribed, position: subscribed.ResumeAfter}
	}
}

// A subscription's start position must be resolved again after a database failover,
// because the new primary may not have the frame at that position.
func TestParkedStart_Failover(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		_, subscribeErr, newSubscriber := fx.startBlockedSubscribe(t)
		fx.bus.queued = nil // drop the undelivered announcements
		fx.bus.disconnect()
		fx.store.restart()
		fx.store.loseCommits(ordersStream, 5)
		fx.bus.resume()
		fx.bus.listen()
		require.NoError(t, <-subscribeErr)
		fx.publishDurables(ordersStream, 100, 5)
		s := newSubscriber()
		require.False(t, s.subscribed.Resumed)
		s.expectGap(GapAhead)
	})
}

func TestParkedStart_TimesOutWhileDisconnected(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		existingSub, subscribeErr, _ := fx.startBlockedSubscribe(t)
		fx.bus.queued = nil // drop the undelivered announcements
		startedAt := time.Now()
		fx.bus.disconnect()
		require.ErrorIs(t, <-subscribeErr, ErrNotListening)
		require.LessOrEqual(t, time.Since(startedAt), 6*time.Second)
		fx.bus.resume()
		fx.bus.listen()
		existingSub.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, existingSub.readDurables(5), durablePayloads(40, 5))
	})
}

func TestParkedStart_SurvivesReconnect(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		_, subscribeErr, newSubscriber := fx.startBlockedSubscribe(t)
		fx.bus.queued = nil // drop the undelivered announcements
		fx.bus.disconnect()
		fx.bus.resume()
		fx.bus.listen()
		require.NoError(t, <-subscribeErr)
		s := newSubscriber()
		got := s.subscribed
		require.True(t, got.Resumed)
		require.Equal(t, uint64(43), got.ResumeAfter.Sequence)
		expectPayloads(t, s.readDurables(2), durablePayloads(43, 2))
	})
}

// An outage causes one Gap before Closed, and the hub does not wait out the grace period.
func TestPark_OutageBeforeCloseAnnouncement(t *testing.T) {
	for name, c := range map[string]struct{ readFirst, reopen, reconnect bool }{
		"closing, announcements missed": {readFirst: true},
		"closing, reconnected":          {readFirst: true, reconnect: true},
		"reopened, reconnected":         {reopen: true, reconnect: true},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 1)
				s := fx.subscribeAndCatchUp(Live())
				fx.store.publishEphemeral(ordersStream, "missed")
				a, _ := fx.store.close(ordersStream)
				if c.reopen {
					fx.store.publish(ordersStream, "new")
				}
				if c.readFirst {
					fx.bus.requestRefresh()
					synctest.Wait()
				}
				startedAt := time.Now()
				if c.reconnect {
					fx.bus.disconnect()
					fx.bus.listen()
				} else {
					fx.bus.reportMissedThenAnnounce(a)
				}
				s.expectGap(GapEphemeralMaybeMissed)
				s.expectClosed()
				require.Zero(t, time.Since(startedAt))
			})
		})
	}
}
