package hub

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// These tests cover the periodic check, which compares each stream held in memory with the
// store and refreshes (rereads) the streams that changed. The default interval is 30
// seconds, so sleeping for 31 seconds lets one check run.

// mutateStore edits ordersStream in the fake store without notifying the hub.
func (fx *fixture) mutateStore(change func(s *fakeStream, epoch *fakeEpoch)) {
	fx.store.mu.Lock()
	defer fx.store.mu.Unlock()
	s := fx.store.streams[ordersStream]
	change(s, s.current)
}

func TestCheck_FindsUnannouncedChanges(t *testing.T) {
	for name, change := range map[string]func(fx *fixture){
		"durable frame":         func(fx *fixture) { fx.publishDurables(ordersStream, 5, 1) },
		"first ephemeral frame": func(fx *fixture) { fx.bus.publishEphemeral(ordersStream, "e") },
		"stream closed":         func(fx *fixture) { fx.bus.close(ordersStream) },
		"stream reopened": func(fx *fixture) {
			fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 5, 5)
		},
		"stream removed":                         func(fx *fixture) { fx.store.remove(ordersStream) },
		"newest frame replaced after a failover": func(fx *fixture) { fx.mutateStore(func(_ *fakeStream, epoch *fakeEpoch) { epoch.headOrigin ^= 1 }) },
		"newest frame lost": func(fx *fixture) {
			fx.mutateStore(func(_ *fakeStream, epoch *fakeEpoch) {
				epoch.head, epoch.rows = epoch.head-1, epoch.rows[:len(epoch.rows)-1]
			})
		},
		"rows deleted externally": func(fx *fixture) { fx.store.trim(ordersStream, 2) },
		"backlog limit lowered": func(fx *fixture) {
			fx.store.mu.Lock()
			defer fx.store.mu.Unlock()
			fx.store.backlogLimit = 3
		},
		"age limit set": func(fx *fixture) {
			fx.store.mu.Lock()
			defer fx.store.mu.Unlock()
			fx.store.retentionAge = time.Hour
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 5)
				fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
				// Drop the announcements silently. If the bus reported the loss, the hub would
				// refresh the stream before the periodic check runs.
				fx.bus.setDropAll(true)
				change(fx)
				fx.bus.setDropAll(false)
				loadsBefore := fx.store.loadCount()
				time.Sleep(31 * time.Second)
				require.NotEqual(t, loadsBefore, fx.store.loadCount(), "the change must trigger a refresh")
				loadsAfterRefresh := fx.store.loadCount()
				time.Sleep(2 * time.Minute)
				require.LessOrEqual(t, fx.store.loadCount()-loadsAfterRefresh, 1) // a stream with ephemeral frames may need a second read
				newSub, _, err := subscribe(t.Context(), fx.hub, ordersStream, Live())
				require.NoError(t, err)
				defer newSub.Close()
				if name != "stream closed" && name != "stream removed" {
					require.Equal(t, fx.store.head(ordersStream), newSub.Position())
				}
			})
		})
	}
}

func TestCheck_SkipsUpToDateStreams(t *testing.T) {
	for name, change := range map[string]func(fx *fixture){
		"no change": func(*fixture) {},
		"first durable frame": func(fx *fixture) {
			fx.store.remove(ordersStream)
			time.Sleep(time.Minute)
			fx.publishDurables(ordersStream, 0, 1)
		},
		"durable frames":               func(fx *fixture) { fx.publishDurables(ordersStream, 2, 20) },
		"trimmed to the backlog limit": func(fx *fixture) { fx.publishDurables(ordersStream, 2, 20); fx.store.trim(ordersStream, 10) },
		"ephemeral frame":              func(fx *fixture) { fx.bus.publishEphemeral(ordersStream, "e") },
		"stream closed": func(fx *fixture) {
			fx.publishDurables(ordersStream, 2, 3)
			fx.bus.close(ordersStream)
		},
		"stream reopened": func(fx *fixture) {
			fx.bus.close(ordersStream)
			fx.publishDurables(ordersStream, 2, 3)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{}, func(t *testing.T, fx *fixture) {
				fx.store.backlogLimit = 10
				fx.publishDurables(ordersStream, 0, 2)
				fx.subscribe(ordersStream, Live()).expectCaughtUp()
				change(fx)
				time.Sleep(5 * time.Second)
				loads, checks := fx.store.loadCount(), fx.hub.Stats().Checks
				time.Sleep(2 * time.Minute)
				require.Zero(t, fx.store.loadCount()-loads)
				require.Equal(t, uint64(4), fx.hub.Stats().Checks-checks, "want one check every 30 s")
			})
		})
	}
}

// Age limits are measured by the store's clock. That clock drifts from the hub's clock,
// so the hub must reread it periodically.
func TestCheck_RereadsStoreClock(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.store.retentionAge = time.Hour
		fx.publishDurables(ordersStream, 0, 1)
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
		loadsBefore := fx.store.loadCount()
		time.Sleep(maxClockExtrapolation)
		require.Zero(t, fx.store.loadCount()-loadsBefore)
		for range 3 {
			loadsBefore = fx.store.loadCount()
			time.Sleep(maxClockExtrapolation + time.Minute)
			n := fx.store.loadCount() - loadsBefore
			require.GreaterOrEqual(t, n, 1)
			require.LessOrEqual(t, n, 2)
		}
	})
}

func TestCheck_FallsBackToRefresh(t *testing.T) {
	t.Run("check fails", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, 3) })
			fx.store.setReadError(backlog.ErrUnavailable)
			time.Sleep(40 * time.Second)
			fx.store.setReadError(nil)
			startedAt := time.Now()
			expectPayloads(t, s.readDurables(3), durablePayloads(0, 3))
			require.LessOrEqual(t, time.Since(startedAt), 10*time.Second)
		})
	})
	t.Run("check hangs", func(t *testing.T) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			s := fx.subscribe(ordersStream, Oldest())
			s.expectCaughtUp()
			unblock := make(chan struct{})
			defer close(unblock)
			fx.store.setBeforeRead(func(op string) {
				if op == "check" {
					<-unblock
				}
			})
			time.Sleep(31 * time.Second)
			fx.withoutAnnouncements(func() { fx.publishDurables(ordersStream, 0, 3) })
			startedAt := time.Now()
			expectPayloads(t, s.readDurables(3), durablePayloads(0, 3))
			require.LessOrEqual(t, time.Since(startedAt), 2*30*time.Second)
		})
	})
}

// A check that times out must be logged. The hub must not mistake the timeout for a
// cancellation during shutdown, which it does not log.
func TestCheck_LogsTimeout(t *testing.T) {
	var log testenv.Logs
	cfg := Config{Logger: log.Logger(), ReadTimeout: time.Second}
	withHub(t, cfg, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 1)
		fx.subscribe(ordersStream, Live()).expectCaughtUp()
		fx.store.setBeforeRead(func(op string) {
			if op == "check" {
				time.Sleep(2 * time.Second)
			}
		})
		time.Sleep(40 * time.Second)
	})
	require.Equal(t, 1, strings.Count(log.String(), "refresh failed"))
}

func TestCheck_SpreadOverInterval(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		// One query checks a limited number of streams. Checking 2,500 streams takes three
		// queries per 30-second interval, so the hub should run one query every 10 seconds.
		const streams = 2500
		var group errgroup.Group
		for i := range streams {
			group.Go(func() error {
				sub, _, err := subscribe(t.Context(), fx.hub, streamName(i), Live())
				if err == nil {
					t.Cleanup(sub.Close)
				}
				return err
			})
		}
		require.NoError(t, group.Wait())
		time.Sleep(31 * time.Second)
		loads := fx.store.loadCount()
		var checks []uint64
		for range 6 {
			checks = append(checks, fx.hub.Stats().Checks)
			time.Sleep(10 * time.Second)
		}
		for i := 1; i < len(checks); i++ {
			require.Equal(t, uint64(1), checks[i]-checks[i-1])
		}
		require.Equal(t, loads, fx.store.loadCount())
		require.LessOrEqual(t, fx.store.largestBatch(), backlog.MaxLoadRequests)
	})
}

// withPollingHub is like withHub, but the hub gets no announcements and polls every second.
func withPollingHub(t *testing.T, test func(t *testing.T, fx *fixture)) {
	t.Helper()
	withHub(t, Config{PollOnly: true, ResyncInterval: time.Second}, func(t *testing.T, fx *fixture) {
		fx.bus.setDropAll(true)
		test(t, fx)
	})
}

func TestPollOnly_DeliversWithinInterval(t *testing.T) {
	for _, hasEphemerals := range []bool{false, true} {
		withPollingHub(t, func(t *testing.T, fx *fixture) {
			if hasEphemerals {
				fx.publishEphemerals(ordersStream, 0, 1)
			}
			fx.publishDurables(ordersStream, 0, 3)
			s := fx.subscribe(ordersStream, Oldest())
			if hasEphemerals {
				s.expectGap(GapEphemeralMaybeMissed)
			}
			s.expectCaughtUp()
			expectPayloads(t, s.durable, durablePayloads(0, 3))
			for i := range 20 {
				startedAt := time.Now()
				fx.publishDurables(ordersStream, 3+i, 1)
				s.readDurables(4 + i)
				require.LessOrEqual(t, time.Since(startedAt), time.Second)
				time.Sleep(time.Duration(i) * 77 * time.Millisecond) // vary the offset within the poll interval
			}
			startedAt := time.Now()
			last := fx.bus.close(ordersStream)
			require.Equal(t, last, s.expectClosed())
			require.LessOrEqual(t, time.Since(startedAt), time.Second)
		})
	}
}

// Ephemeral frames are not stored, so a polling hub cannot deliver them. If a stream has
// had an ephemeral frame, every subscription to it must start with a gap notice.
func TestPollOnly_EphemeralStreamStartsWithGap(t *testing.T) {
	withPollingHub(t, func(t *testing.T, fx *fixture) {
		durableStream := streamName(7)
		fx.publishDurables(durableStream, 0, 3)
		fx.publishDurables(ordersStream, 0, 3)
		fx.publishEphemerals(ordersStream, 0, 1)
		head := fx.store.head(ordersStream)
		var subscribers []*subscriber
		for range 2 { // the first pass loads the stream; the second finds it in memory
			for _, start := range []Start{Oldest(), Live(), Last(1), After(head)} {
				s := fx.subscribe(ordersStream, start)
				gap := s.expectGap(GapEphemeralMaybeMissed)
				resumeAfter := s.subscribed.ResumeAfter
				require.Equal(t, resumeAfter, gap.ResumeAfter)
				require.Equal(t, resumeAfter, gap.Requested)
				require.Equal(t, head, gap.Head)
				require.Empty(t, s.all)
				s.expectCaughtUp()
				subscribers = append(subscribers, s)
			}
			aheadSub := fx.subscribe(ordersStream, After(backlog.Position{Epoch: head.Epoch, Sequence: head.Sequence + 1}))
			aheadSub.expectGap(GapEphemeralMaybeMissed)
			aheadSub.expectGap(GapAhead)
			aheadSub.expectCaughtUp()
			subscribers = append(subscribers, aheadSub)
		}
		durableSub := fx.subscribe(durableStream, Oldest())
		durableSub.expectCaughtUp()
		fx.publishDurables(ordersStream, 3, 2)
		fx.publishDurables(durableStream, 3, 2)
		time.Sleep(5 * time.Second)
		for _, s := range append(subscribers, durableSub) {
			s.readUntil("the last published frame", func() bool { return len(s.durable) >= 2 && s.durable[len(s.durable)-1] == "4" })
			s.expectIdle()
		}
	})
}

func TestPollOnly_FirstEphemeralFrameYieldsGap(t *testing.T) {
	for _, streamExists := range []bool{true, false} {
		withPollingHub(t, func(t *testing.T, fx *fixture) {
			if streamExists {
				fx.publishDurables(ordersStream, 0, 1)
			}
			s := fx.subscribe(ordersStream, Live())
			s.expectCaughtUp()
			time.Sleep(3 * time.Second)
			s.expectIdle()
			fx.publishEphemerals(ordersStream, 0, 1)
			fx.publishDurables(ordersStream, 1, 1)
			s.expectGap(GapEphemeralMaybeMissed)
			expectPayloads(t, s.readDurables(1), durablePayloads(1, 1))
			fx.publishEphemerals(ordersStream, 1, 1)
			time.Sleep(5 * time.Second)
			s.expectIdle()
			newSub := fx.subscribe(ordersStream, Live())
			newSub.expectGap(GapEphemeralMaybeMissed)
			newSub.expectCaughtUp()
			newSub.expectIdle()
			s.expectIdle()
		})
	}
}

func TestPollOnly_EachSubscriberGetsOneEphemeralGap(t *testing.T) {
	withPollingHub(t, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		existingSub := fx.subscribe(ordersStream, Live())
		existingSub.expectCaughtUp()
		fx.publishEphemerals(ordersStream, 0, 1)
		s := fx.subscribe(ordersStream, After(backlog.Position{Epoch: 1, Sequence: 77}))
		existingSub.expectGap(GapEphemeralMaybeMissed)
		s.expectGap(GapEphemeralMaybeMissed)
		s.expectGap(GapAhead)
		s.expectCaughtUp()
		time.Sleep(5 * time.Second)
		synctest.Wait()
		existingSub.expectIdle()
		s.expectIdle()
	})
}
