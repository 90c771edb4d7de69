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
