package hub

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// readTriggers lists ways to make the hub read frames from the store before their
// announcements arrive. Each returns a function to call before the test ends.
var readTriggers = map[string]func(fx *fixture, name backlog.StreamName) (cleanup func()){
	"resync": func(fx *fixture, _ backlog.StreamName) func() {
		fx.bus.resync()
		return func() {}
	},
	"periodic check": func(*fixture, backlog.StreamName) func() {
		time.Sleep(10 * time.Second)
		return func() {}
	},
	"new subscription": func(fx *fixture, name backlog.StreamName) func() {
		done := fx.subscribeAsync(name, After(backlog.Position{Epoch: 1, Sequence: 7777}))
		return func() {
			for s := range done {
				s.nextNotice()
			}
		}
	},
}

// A durable frame that is read before its announcement must not overtake an earlier
// ephemeral frame, and is delivered as soon as it is announced.
func TestWithhold_PreservesCommitOrder(t *testing.T) {
	for name, read := range readTriggers {
		for _, exists := range []bool{true, false} {
			for _, oneByOne := range []bool{false, true} {
				for _, closed := range []bool{false, true} {
					t.Run(fmt.Sprintf("%s/exists=%t/oneByOne=%t/closed=%t", name, exists, oneByOne, closed), func(t *testing.T) {
						withHub(t, Config{ResyncInterval: 10 * time.Second}, func(t *testing.T, fx *fixture) {
							if exists {
								fx.publishMany(orders, 1000, 3)
								fx.publishEphemerals(orders, 1000, 1)
							}
							s := fx.subscribe(orders, Live())
							s.expectCaughtUp()
							s.expectIdle()
							fx.bus.hold()
							fx.publishEphemerals(orders, 1, 1)
							want := append([]string{"e1"}, fx.publishMixed(orders, 0, 25)...)
							if closed {
								fx.bus.close(orders)
							}
							cleanup := read(fx, orders)
							synctest.Wait()
							s.expectIdle()
							startedAt := time.Now()
							for i := 0; oneByOne && i < 20; i++ {
								fx.bus.releaseFirst(1)
								synctest.Wait()
							}
							fx.bus.release(false)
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

// If the announcements never arrive, withheld frames follow a Gap after the grace
// period. A stream without ephemeral frames does not wait.
func TestWithhold_EndsAfterGracePeriod(t *testing.T) {
	for _, hasEphemerals := range []bool{true, false} {
		for _, exists := range []bool{true, false} {
			t.Run(fmt.Sprintf("ephemeral=%t/exists=%t", hasEphemerals, exists), func(t *testing.T) {
				withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
					if exists {
						fx.publishMany(orders, 0, 1)
						if hasEphemerals {
							fx.publishEphemerals(orders, 0, 1)
						}
					}
					s := fx.subscribe(orders, Live())
					s.expectCaughtUp()
					from := int(fx.store.head(orders).Sequence)
					fx.bus.setDropAll(true)
					if hasEphemerals {
						fx.publishEphemerals(orders, 1, 1)
					}
					fx.publishMany(orders, from, 5)
					fx.bus.setDropAll(false)
					before := fx.store.loadCount()
					startedAt := time.Now()
					fx.bus.resync()
					synctest.Wait()
					reads := 1
					if hasEphemerals {
						s.expectIdle()
						s.expectGap(GapEphemeralMaybeMissed)
						reads = 2
					}
					expectPayloads(t, s.readFrames(5), durablePayloads(from, 5))
					d := time.Since(startedAt)
					require.Equal(t, d >= announceGracePeriod, hasEphemerals)
					require.LessOrEqual(t, d, announceGracePeriod+2*overdueCheckInterval)
					fx.publishMixed(orders, 10, 10)
					s.readUntil("the announced frames", func() bool { return len(s.all) == 15 })
					time.Sleep(time.Minute)
					s.expectIdle()
					require.LessOrEqual(t, fx.store.loadCount()-before, reads+2) // publishMixed announced two frames by pointer, and each may need a read
				})
			})
		}
	}
}

// An unannounced close takes effect after the grace period. A Gap precedes it, since
// ephemeral frames may have been lost too.
func TestWithhold_UnannouncedClose(t *testing.T) {
	for _, reopened := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: 10 * time.Second}, func(t *testing.T, fx *fixture) {
			fx.publishEphemerals(orders, 0, 1)
			fx.publishMany(orders, 0, 3)
			s := fx.subscribe(orders, Oldest())
			s.expectCaughtUp()
			fx.bus.setDropAll(true)
			fx.publishMany(orders, 3, 1)
			last := fx.bus.close(orders)
			fx.bus.setDropAll(false)
			fx.bus.resync()
			synctest.Wait()
			s.expectIdle()
			if reopened {
				fx.publishMany(orders, 100, 2)
			}
			startedAt := time.Now()
			s.expectGap(GapEphemeralMaybeMissed)
			expectPayloads(t, s.readFrames(4), durablePayloads(0, 4))
			require.Equal(t, last, s.expectClosed())
			require.LessOrEqual(t, time.Since(startedAt), announceGracePeriod+500*time.Millisecond)
			if !reopened {
				require.GreaterOrEqual(t, time.Since(startedAt), announceGracePeriod)
			}
		})
	}
}

func TestWithhold_CloseSharesGracePeriodWithFrames(t *testing.T) {
	withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.hold()
		fx.publishMany(orders, 0, 5)
		fx.bus.close(orders)
		fx.bus.resync()
		synctest.Wait()
		startedAt := time.Now()
		fx.bus.releaseFirst(5)
		fx.bus.queued = nil
		expectPayloads(t, s.readFrames(5), durablePayloads(0, 5))
		s.expectIdle()
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectClosed()
		d := time.Since(startedAt)
		require.GreaterOrEqual(t, d, announceGracePeriod)
		require.LessOrEqual(t, d, announceGracePeriod+2*overdueCheckInterval)
	})
}

// Each withheld range has its own deadline, which later reads do not extend.
func TestWithhold_DeadlinePerRead(t *testing.T) {
	withHub(t, Config{ResyncInterval: 50 * time.Millisecond}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		startedAt := time.Now()
		published := make(map[string]time.Duration)
		next := 0
		fx.bus.hold()
		for i := range 60 {
			published[fmt.Sprint(next)] = time.Since(startedAt)
			fx.publishMany(orders, next, 1)
			next++
			time.Sleep(49 * time.Millisecond)
			if i == 10 {
				fx.bus.releaseFirst(10)
				fx.bus.queued = nil // all others are lost
			}
			for {
				d, ok, err := s.sub.TryNext(1)
				require.NoError(t, err)
				if !ok {
					break
				}
				require.NoError(t, s.record(d))
				if n := len(s.durable); n > 0 && d.Notice == nil {
					require.LessOrEqual(t, time.Since(startedAt)-published[s.durable[n-1]], announceGracePeriod+400*time.Millisecond)
				}
			}
		}
		require.GreaterOrEqual(t, len(s.durable), 30)
	})
}

func TestWithhold_SkippedAfterReconnect(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.disconnect()
		fx.publishMany(orders, 0, 5)
		fx.bus.listen()
		startedAt := time.Now()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readFrames(5), durablePayloads(0, 5))
		require.Zero(t, time.Since(startedAt))
	})
}

// After a reconnect, an announcement can trigger the Gap for the outage before the first
// store read finishes. If that read returns a durable frame while an earlier ephemeral
// frame is still unannounced, the subscriber must get a second Gap.
func TestWithhold_SecondGapAfterReconnect(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishEphemerals(orders, 0, 1)
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.store.setBeforeRead(func(string) { time.Sleep(100 * time.Millisecond) })
		fx.bus.disconnect()
		fx.bus.listen()
		fx.publishEphemerals(orders, 1, 1)
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readEphemerals(1), ephemeralPayloads(1, 1))
		fx.bus.hold()
		fx.publishEphemerals(orders, 2, 1)
		fx.publishMany(orders, 0, 1)
		startedAt := time.Now()
		s.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, s.readFrames(1), durablePayloads(0, 1))
		require.LessOrEqual(t, time.Since(startedAt), 100*time.Millisecond)
		fx.bus.release(false)
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(1, 2))
	})
}

// A load returns only the newest frames, which may all be unannounced. The announced
// ones must then be read as pages, still in commit order.
func TestWithhold_EntireLoad(t *testing.T) {
	for _, exists := range []bool{true, false} {
		withHub(t, Config{TailBytes: 16 << 10}, func(t *testing.T, fx *fixture) {
			if exists {
				fx.publishEphemerals(orders, 0, 1)
			}
			s := fx.subscribe(orders, Live())
			s.expectCaughtUp()
			fx.bus.hold()
			var want []string
			for i := range 40 {
				payload := fmt.Sprint(i, strings.Repeat("x", 3000))
				fx.bus.publishEphemeral(orders, fmt.Sprint("e", i))
				fx.bus.publishPointer(orders, payload)
				want = append(want, fmt.Sprint("e", i), payload)
			}
			before := fx.store.loadCount()
			fx.bus.resync()
			synctest.Wait()
			s.expectIdle()
			for n := 4; n <= len(want); n += 4 {
				fx.bus.releaseFirst(4)
				s.readUntil("the announced frames", func() bool { return len(s.all) >= n })
				expectPayloads(t, s.all, want[:n])
				s.expectIdle()
			}
			require.LessOrEqual(t, fx.store.loadCount()-before, 2*40)
			require.Zero(t, s.gapCount())
		})
	}
}

func TestWithhold_EntireLoadOfNewStream(t *testing.T) {
	withHub(t, Config{TailBytes: 16 << 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(orders, Live())
		s.expectCaughtUp()
		fx.bus.hold()
		fx.publishEphemerals(orders, 0, 1)
		for i := range 40 {
			fx.bus.publishPointer(orders, fmt.Sprint(i, strings.Repeat("x", 3000)))
		}
		startedAt := time.Now()
		fx.bus.releaseFirst(3)
		s.readFrames(2)
		s.expectIdle()
		require.Zero(t, time.Since(startedAt))
		fx.bus.release(false)
		s.readFrames(40)
		require.Len(t, s.all, 41)
		require.Equal(t, "e0", s.all[0])
		require.Zero(t, s.gapCount())
	})
}

// Continuous withholding must not cause extra reads or gaps.
func TestWithhold_BusyStream(t *testing.T) {
	for _, payloadBytes := range []int{10, 3000} {
		t.Run(fmt.Sprint(payloadBytes), func(t *testing.T) {
			withHub(t, Config{TailBytes: 64 << 10}, func(t *testing.T, fx *fixture) {
				fx.publishEphemerals(orders, 0, 1)
				s := fx.subscribe(orders, Live())
				s.expectCaughtUp()
				var next atomic.Int64
				var want []string
				publish := func(n int) {
					for range n {
						i := next.Add(1)
						payload := fmt.Sprint(i, strings.Repeat("x", payloadBytes))
						fx.bus.publishEphemeral(orders, fmt.Sprint("e", i))
						fx.bus.publishPointer(orders, payload)
						want = append(want, fmt.Sprint("e", i), payload)
					}
				}
				// Announcements always trail the store.
				fx.bus.hold()
				before, pagesBefore := fx.store.loadCount(), fx.store.pageCount()
				const rounds = 300
				for i := range rounds {
					publish(2)
					if i%20 == 0 {
						fx.bus.resync()
					}
					time.Sleep(10 * time.Millisecond)
					fx.bus.releaseFirst(max(0, len(fx.bus.queued)-10))
					synctest.Wait()
					for {
						d, ok, err := s.sub.TryNext(messageBytes)
						require.NoError(t, err)
						if !ok {
							break
						}
						require.NoError(t, s.record(d))
					}
				}
				require.LessOrEqual(t, len(want)-len(s.all), 10)
				fx.bus.release(false)
				s.readUntil("all frames", func() bool { return len(s.all) == len(want) })
				expectPayloads(t, s.all, want)
				loads, pages := fx.store.loadCount(), fx.store.pageCount()
				require.LessOrEqual(t, loads-before, 3*rounds)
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

func TestWithhold_ReopenedStream(t *testing.T) {
	for _, lost := range []bool{false, true} {
		withHub(t, Config{ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
			fx.publishMany(orders, 0, 2)
			fx.publishEphemerals(orders, 0, 1)
			s := fx.subscribe(orders, Oldest())
			s.ephemeral, s.all = nil, nil
			s.expectCaughtUp()
			fx.bus.hold()
			fx.publishEphemerals(orders, 1, 1)
			fx.publishMany(orders, 2, 2)
			last := fx.bus.close(orders)
			fx.publishMany(orders, 100, 2)
			fx.bus.resync()
			synctest.Wait()
			s.expectIdle()
			startedAt := time.Now()
			if lost {
				fx.bus.queued = nil
				s.expectGap(GapEphemeralMaybeMissed)
				expectPayloads(t, s.readFrames(4), durablePayloads(0, 4))
				require.Equal(t, last, s.expectClosed())
				d := time.Since(startedAt)
				require.GreaterOrEqual(t, d, announceGracePeriod)
				require.LessOrEqual(t, d, announceGracePeriod+2*overdueCheckInterval)
				return
			}
			fx.bus.release(false)
			require.Equal(t, last, s.expectClosed())
			expectPayloads(t, s.all, append(durablePayloads(0, 2), "e1", "2", "3"))
			require.Zero(t, time.Since(startedAt))
		})
	}
}

// A client that read further on another replica must not get GapAhead just because this
// replica's announcements are late.
func TestDeferredStart_WaitsForTail(t *testing.T) {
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
		for _, lost := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/lost=%t", name, lost), func(t *testing.T) {
				withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
					fx.publishMany(orders, 0, 40)
					fx.publishEphemerals(orders, 0, 1)
					running := fx.subscribe(orders, Live())
					running.expectCaughtUp()
					fx.bus.hold()
					fx.publishEphemerals(orders, 1, 1)
					fx.publishMany(orders, 40, 5)
					startedAt := time.Now()
					result := fx.subscribeAsync(orders, c.start(fx.store.head(orders)))
					synctest.Wait()
					running.expectIdle()
					require.Empty(t, result, "the subscription must wait for the announcements")
					if lost {
						fx.bus.queued = nil
					}
					fx.bus.release(false)
					s := <-result
					require.NotNil(t, s)
					d := time.Since(startedAt)
					require.Equal(t, d > 0, lost)
					require.LessOrEqual(t, d, announceGracePeriod+2*overdueCheckInterval)
					if c.reason != 0 {
						s.expectGap(c.reason)
					} else {
						require.Equal(t, uint64(c.from), s.subscribed.ResumeAfter.Sequence)
						require.Equal(t, uint64(45), s.subscribed.Head.Sequence)
					}
					fx.bus.publish(orders, "45")
					expectPayloads(t, s.readFrames(46-c.from), durablePayloads(c.from, 46-c.from))
					running.readUntil("all frames", func() bool { return len(running.durable) == 6 })
					if !lost {
						expectPayloads(t, running.all, append([]string{"e1"}, durablePayloads(40, 6)...))
					}
				})
			})
		}
	}
}

// deferredSubscribe opens a subscription that cannot start until more announcements
// arrive. It resumes after frame 43 of 45 while only 40 have been announced. Call the
// returned function only after receiving a nil error from the channel.
func (fx *fixture) deferredSubscribe(t *testing.T) (running *subscriber, subscribed chan error, sub func() *subscriber) {
	t.Helper()
	fx.publishMany(orders, 0, 40)
	fx.publishEphemerals(orders, 0, 1)
	running = fx.subscribe(orders, Live())
	running.expectCaughtUp()
	fx.bus.hold()
	fx.publishEphemerals(orders, 1, 1)
	fx.publishMany(orders, 40, 5)
	position := fx.store.head(orders)
	position.Sequence = 43
	subscribed = make(chan error, 1)
	var got *Subscription
	var ack Subscribed
	go func() {
		var err error
		got, ack, err = subscribe(t.Context(), fx.hub, orders, After(position))
		subscribed <- err
	}()
	synctest.Wait()
	require.Empty(t, subscribed, "the subscription must wait for the announcements")
	return running, subscribed, func() *subscriber {
		fx.t.Cleanup(got.Close)
		return &subscriber{fixture: fx, name: orders, sub: got, subscribed: ack, position: ack.ResumeAfter}
	}
}

// A subscription's start position must be resolved again after a database failover,
// because the new primary may not have the frame at that position.
func TestDeferredStart_Failover(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		_, subscribed, sub := fx.deferredSubscribe(t)
		fx.bus.queued = nil
		fx.bus.disconnect()
		fx.store.restart()
		fx.store.loseCommits(orders, 5)
		fx.bus.release(false)
		fx.bus.listen()
		require.NoError(t, <-subscribed)
		fx.publishMany(orders, 100, 5)
		s := sub()
		require.False(t, s.subscribed.Resumed)
		s.expectGap(GapAhead)
	})
}

func TestDeferredStart_TimesOutWhileDisconnected(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		running, subscribed, _ := fx.deferredSubscribe(t)
		fx.bus.queued = nil
		startedAt := time.Now()
		fx.bus.disconnect()
		require.ErrorIs(t, <-subscribed, ErrNotListening)
		require.LessOrEqual(t, time.Since(startedAt), 6*time.Second)
		fx.bus.release(false)
		fx.bus.listen()
		running.expectGap(GapEphemeralMaybeMissed)
		expectPayloads(t, running.readFrames(5), durablePayloads(40, 5))
	})
}

func TestDeferredStart_SurvivesReconnect(t *testing.T) {
	withHub(t, Config{TailFrames: 10, ResyncInterval: time.Hour}, func(t *testing.T, fx *fixture) {
		_, subscribed, sub := fx.deferredSubscribe(t)
		fx.bus.queued = nil
		fx.bus.disconnect()
		fx.bus.release(false)
		fx.bus.listen()
		require.NoError(t, <-subscribed)
		s := sub()
		got := s.subscribed
		require.True(t, got.Resumed)
		require.Equal(t, uint64(43), got.ResumeAfter.Sequence)
		expectPayloads(t, s.readFrames(2), durablePayloads(43, 2))
	})
}
