package hub

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// These tests cover held announcements. If an announcement arrives before the hub has read
// the stream's state from the store, the hub holds (buffers) the announcement until that
// read completes.

func TestHeldAnnouncements_LargeFrameIsReadFromStore(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		largePayload := strings.Repeat("x", 200<<10)
		fx.bus.publish(ordersStream, "first")
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.bus.publish(ordersStream, "small")
			fx.bus.publish(ordersStream, largePayload)
			fx.bus.publish(ordersStream, "small too")
		}
		s := fx.subscribe(ordersStream, Oldest())
		expectPayloads(t, s.readDurables(4), []string{"first", "small", largePayload, "small too"})
	})
}

func TestHeldAnnouncements_DurableOverflowIsReadFromStore(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 3)
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.publishDurables(ordersStream, 3, 10*maxHeldCount+1)
		}
		s := fx.subscribe(ordersStream, Oldest())
		expectPayloads(t, s.readDurables(10*maxHeldCount+4), durablePayloads(0, 10*maxHeldCount+4))
		s.expectIdle()
	})
}

// When a new stream begins with a burst of ephemeral frames, the hub holds the frames until
// it has read the stream from the store. No frame may be lost as long as the burst is within
// the TailFrames and TailBytes limits.
func TestHeldAnnouncements_EphemeralBurst(t *testing.T) {
	for _, n := range []int{900, 4000} {
		for name, runBurst := range map[string]func(fx *fixture, publishBurst func()){
			"before the stream exists": func(fx *fixture, publishBurst func()) {
				fx.bus.pause()
				publishBurst()
				fx.bus.resume()
			},
			"during the first store read": func(fx *fixture, publishBurst func()) {
				fx.store.setBeforeRead(func(string) {
					fx.store.setBeforeRead(nil)
					publishBurst()
				})
				fx.bus.publishEphemeral(ordersStream, "first")
			},
		} {
			t.Run(fmt.Sprintf("%s/frames=%d", name, n), func(t *testing.T) {
				withHub(t, Config{}, func(t *testing.T, fx *fixture) {
					s := fx.subscribe(ordersStream, Live())
					s.expectCaughtUp()
					s.expectIdle()
					runBurst(fx, func() { fx.publishEphemerals(ordersStream, 0, n) })
					synctest.Wait()
					fx.publishDurables(ordersStream, 0, 1)
					s.readDurables(1)
					want := append(ephemeralPayloads(0, n), "0")
					expectPayloads(t, s.all[max(0, len(s.all)-len(want)):], want)
					require.Len(t, s.notices, 1)
					s.expectIdle()
				})
			})
		}
	}
}

// If the held ephemeral frames exceed TailFrames or TailBytes, the hub drops frames.
// Subscriptions that were waiting for the store read get a Gap; later subscriptions do not.
func TestHeldAnnouncements_EphemeralOverflowYieldsGap(t *testing.T) {
	for name, exceedLimit := range map[string]func(fx *fixture){
		"too many frames": func(fx *fixture) { fx.publishEphemerals(ordersStream, 0, 201) },
		"too many bytes": func(fx *fixture) {
			for range 5 {
				fx.bus.publishEphemeral(ordersStream, strings.Repeat("x", 60<<10))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{TailFrames: 200, TailBytes: 256 << 10}, func(t *testing.T, fx *fixture) {
				fx.publishDurables(ordersStream, 0, 3)
				fx.store.afterRead = func(string) {
					fx.store.afterRead = nil
					exceedLimit(fx)
					assert.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(256<<10))
				}
				s := fx.subscribe(ordersStream, Live())
				s.expectCaughtUp()
				s.expectGap(GapEphemeralMaybeMissed)
				expectPayloads(t, s.all, nil)
				s.readEphemerals(1)
				s.expectIdle()
				lateSubscriber := fx.subscribe(ordersStream, Live())
				lateSubscriber.expectCaughtUp()
				lateSubscriber.expectIdle()
			})
		})
	}
	// Announcements of durable frames have a separate limit. Exceeding that limit causes no
	// Gap, because the hub can read durable frames from the store.
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.store.afterRead = func(string) {
			fx.store.afterRead = nil
			fx.publishEphemerals(ordersStream, 0, 1)
			fx.publishDurables(ordersStream, 0, 3*maxHeldCount)
			fx.publishEphemerals(ordersStream, 1, 1)
		}
		s := fx.subscribe(ordersStream, Live())
		expectPayloads(t, s.readEphemerals(2), ephemeralPayloads(0, 2))
		s.expectCaughtUpAndIdle()
	})
}

func TestHeldAnnouncements_CountsTowardMaxTailBytes(t *testing.T) {
	const limit, streams = 256 << 10, 40
	withHub(t, Config{MaxTailBytes: limit}, func(t *testing.T, fx *fixture) {
		var subscribers []*subscriber
		for i := range streams {
			s := fx.subscribe(streamName(i), Live())
			s.expectCaughtUp()
			subscribers = append(subscribers, s)
		}
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Second) })
		payload := strings.Repeat("x", 1000)
		for i := range streams {
			for n := range 20 {
				fx.bus.publishEphemeral(streamName(i), fmt.Sprint(n, payload))
			}
			synctest.Wait()
			require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(limit))
			time.Sleep(time.Millisecond) // gives the streams distinct last-use times
		}
		gaps := 0
		for i, s := range subscribers {
			s.readUntil("the frames, or a gap", func() bool { return len(s.ephemeral) == 20 || s.gapCount() == 1 })
			gaps += s.gapCount()
			fx.bus.publishEphemeral(streamName(i), "marker")
			s.readUntil("the marker", func() bool { return slices.Contains(s.ephemeral, "marker") })
			if len(s.ephemeral) != 21 { // 20 frames and the marker
				require.Equal(t, []string{"marker"}, s.ephemeral)
				require.Equal(t, 1, s.gapCount())
			}
		}
		require.NotZero(t, gaps)
		require.NotEqual(t, streams, gaps)
	})
}

func TestHeldAnnouncements_FreedWithStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.store.setBeforeRead(func(string) { time.Sleep(time.Second) })
		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		_, _, err := subscribe(ctx, fx.hub, ordersStream, Live())
		require.Error(t, err)
		fx.publishEphemerals(ordersStream, 0, 100)
		require.GreaterOrEqual(t, fx.hub.Stats().TailBytes, int64(100*entryOverhead))
		time.Sleep(11 * time.Second) // the hub drops an unused stream after Config.Linger, 10 s by default
		stats := fx.hub.Stats()
		require.Zero(t, stats.TailBytes)
		require.Zero(t, stats.Streams)
	})
}

// In each case the hub cannot read the store between the announcement of a frame and the
// deletion of its row.
func TestHeldAnnouncements_LogsFrameWithoutRow(t *testing.T) {
	trim := func(fx *fixture) { fx.store.trim(ordersStream, 1) }
	deleteRow := func(fx *fixture) { fx.store.deleteRows(ordersStream, 2, 2) }
	for _, tt := range []struct {
		name string
		// laterFrames is the number of frames published after the frame that is lost.
		laterFrames int
		// announcedLate delays the announcements until the hub has read the store.
		announcedLate bool
		deleteRow     func(*fixture)
	}{
		{"deleted", 4, false, deleteRow},
		{"deleted head", 0, false, deleteRow},
		{"deleted before the announcement", 4, true, deleteRow},
		{"deleted and closed", 4, false, func(fx *fixture) { deleteRow(fx); fx.bus.close(ordersStream) }},
		{"trimmed", 4, false, trim},
		{"trimmed after the queue overflowed", 2 * maxHeldCount, false, func(fx *fixture) { fx.store.trim(ordersStream, 2*maxHeldCount) }},
		{"trimmed before the announcement", 4, true, trim},
		{"closed", 4, false, func(fx *fixture) { fx.bus.close(ordersStream); trim(fx) }},
		{"closed before the announcement", 4, true, func(fx *fixture) { fx.bus.close(ordersStream); trim(fx) }},
		{"reopened", 4, false, func(fx *fixture) { trim(fx); fx.bus.close(ordersStream); fx.bus.publish(ordersStream, "new") }},
		{"removed", 0, false, func(fx *fixture) { fx.store.remove(ordersStream) }},
		{"replaced in a failover", 0, false, func(fx *fixture) {
			fx.bus.disconnect()
			fx.store.loseCommits(ordersStream, 1)
			fx.bus.publish(ordersStream, "same sequence")
			fx.bus.listen()
		}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var log testenv.Logs
			withHub(t, Config{Logger: log.Logger()}, func(t *testing.T, fx *fixture) {
				fx.bus.publish(ordersStream, "first")
				fx.subscribe(ordersStream, Live()).expectCaughtUp()
				fx.store.setReadError(backlog.ErrUnavailable)
				if tt.announcedLate {
					fx.bus.pause()
				}
				fx.bus.publishByReference(ordersStream, "lost")
				lost := fx.store.head(ordersStream)
				for range tt.laterFrames {
					fx.bus.publishByReference(ordersStream, "later")
				}
				last := fx.store.head(ordersStream)
				tt.deleteRow(fx)
				fx.store.setReadError(nil)
				fx.bus.requestRefresh()
				time.Sleep(10 * time.Second) // longer than the delay between failed reads
				fx.bus.resume()
				synctest.Wait()

				require.Len(t, log.Lines("channel dropped row-"+lost.String()+`"`), 1)
				if last != lost && tt.name != "reopened" {
					require.Empty(t, log.Lines("channel dropped row-"+last.String()), "the last frame has a row")
				}
			})
		})
	}
}
