package hub

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestHub_SubscribeErrors(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		readErr := errors.New("broken")
		fx.store.setReadError(readErr)
		_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Oldest())
		require.ErrorIs(t, err, readErr)
		fx.store.setReadError(backlog.ErrOriginMismatch)
		startedAt := time.Now()
		_, _, err = subscribe(t.Context(), fx.hub, ordersStream, Oldest())
		require.ErrorIs(t, err, backlog.ErrOriginMismatch)
		require.GreaterOrEqual(t, time.Since(startedAt), 5*time.Second)
		fx.store.setReadError(nil)
		fx.bus.disconnect()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _, err = subscribe(ctx, fx.hub, ordersStream, Oldest())
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Zero(t, fx.hub.Subscribers(ordersStream))
		fx.bus.listen()
		fx.subscribe(ordersStream, Oldest()).expectCaughtUp()
	})
}

func TestHub_RefusesSubscriptionsAfterListenTimeout(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		for range 2 { // each outage has its own timeout
			fx.bus.disconnect()
			disconnectedAt := time.Now()
			time.Sleep(time.Second)
			require.False(t, fx.hub.RefusesSubscriptions())
			for range 2 { // the first subscription waits, and the second fails at once
				_, _, err := subscribe(t.Context(), fx.hub, ordersStream, Oldest())
				require.ErrorIs(t, err, ErrNotListening)
				require.Equal(t, 5*time.Second, time.Since(disconnectedAt))
			}
			require.True(t, fx.hub.RefusesSubscriptions())
			fx.bus.listen()
			require.False(t, fx.hub.RefusesSubscriptions())
		}
	})
}

func TestHub_Stop(t *testing.T) {
	store := newFakeStore()
	bus := newFakeBus(store)
	h := New(bus, store, encodeForTest, Config{})
	bus.sink = h
	bus.listen()
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- h.Run(ctx) }()
	sub, _, err := subscribe(t.Context(), h, ordersStream, Live())
	require.NoError(t, err)
	closedSub, _, err := subscribe(t.Context(), h, ordersStream, Live())
	require.NoError(t, err)
	closedSub.Close()
	closedSub.Close()
	_, err = closedSub.Next(t.Context(), 1)
	require.ErrorIs(t, err, ErrSubscriptionClosed)
	_, err = sub.Next(t.Context(), 1)
	require.NoError(t, err)
	time.AfterFunc(10*time.Millisecond, cancel)
	_, err = sub.Next(t.Context(), 1)
	require.ErrorIs(t, err, ErrStopped)
	sub.Close()
	require.NoError(t, <-done)
	_, _, err = subscribe(t.Context(), h, streamName(9), Live())
	require.ErrorIs(t, err, ErrStopped)
}

func TestHub_LoadsAndEncodesOnce(t *testing.T) {
	const frames = 20
	clients := testenv.Scale(1000, 10000)
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 10)
		var mu sync.Mutex
		encodeCounts := make(map[string]int)
		encode := fx.hub.encode
		fx.hub.encode = func(f backlog.Frame) []byte {
			mu.Lock()
			defer mu.Unlock()
			encodeCounts[f.Position.String()]++
			return encode(f)
		}
		subs := make([]*subscriber, clients)
		for i := range subs {
			subs[i] = fx.subscribe(ordersStream, Oldest())
		}
		for _, s := range subs {
			s.expectCaughtUp()
			s.expectIdle()
		}
		fx.publishDurables(ordersStream, 10, frames)
		for _, s := range subs {
			expectPayloads(t, s.readDurables(10+frames), durablePayloads(0, 10+frames))
		}
		require.Equal(t, 10, fx.store.loadedFrames)
		for _, n := range encodeCounts {
			require.Equal(t, 1, n)
		}
		require.Equal(t, clients, fx.hub.Subscribers(ordersStream))
	})
}

// A stream stays in memory for Config.Linger (10 s by default) after its last subscription
// closes.
func TestHub_KeepsUnusedStreamForLingerPeriod(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		fx.publishDurables(ordersStream, 0, 5)
		s := fx.subscribe(ordersStream, Oldest())
		s.expectCaughtUp()
		s.sub.Close()
		time.Sleep(9 * time.Second)
		fx.bus.publish(ordersStream, "5")
		newSub := fx.subscribe(ordersStream, Oldest())
		newSub.expectCaughtUp()
		expectPayloads(t, newSub.durable, durablePayloads(0, 6))
		require.Equal(t, 5, fx.store.loadedFrames, "the frames must be served from memory, not loaded again")
		time.Sleep(9 * time.Second)
		newSub.sub.Close()
		time.Sleep(9 * time.Second)
		stats := fx.hub.Stats()
		require.Equal(t, 1, stats.Streams)
		require.NotZero(t, stats.TailBytes)
		time.Sleep(2 * time.Second)
		stats = fx.hub.Stats()
		require.Zero(t, stats.Streams)
		require.Zero(t, stats.TailBytes)
		require.Zero(t, stats.Subscribers)
	})
}

// Unused streams count against no quota, so a client that subscribes to one stream after
// another must not be able to accumulate them.
func TestHub_LimitsUnusedStreams(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		for i := range maxIdleStreams + 100 {
			fx.hub.Subscribe(streamName(i), Live()).Close()
		}
		synctest.Wait()
		require.Equal(t, maxIdleStreams, fx.hub.Stats().Streams)
		require.Nil(t, fx.hub.lookupStream(streamName(0)), "the oldest streams must be removed first")
	})
}

// A tail is a stream's in-memory window of recent frames. Config.TailBytes limits each tail.
func TestHub_LimitsBytesPerTail(t *testing.T) {
	withHub(t, Config{TailBytes: 100 << 10}, func(t *testing.T, fx *fixture) {
		s := fx.subscribe(ordersStream, Live())
		s.expectCaughtUp()
		largePayload := strings.Repeat("x", 30<<10)
		for range 20 {
			fx.bus.publish(ordersStream, largePayload)
		}
		require.LessOrEqual(t, fx.hub.Stats().TailBytes, int64(100<<10))
		s.readDurables(20)
		fx.bus.publish(ordersStream, strings.Repeat("y", 300<<10))
		s.readDurables(21)
		s.expectIdle()
		pages := fx.store.pageCount()
		tailBytes := fx.hub.Stats().TailBytes
		require.GreaterOrEqual(t, tailBytes, int64(300<<10))
		require.LessOrEqual(t, tailBytes, int64(310<<10))
		newSub := fx.subscribe(ordersStream, Last(1))
		newSub.readDurables(1)
		require.Equal(t, pages, fx.store.pageCount(), "an oversized newest frame must stay in the tail")
	})
}

// When the total size of all tails exceeds Config.MaxTailBytes, the hub empties some tails.
// The affected subscriptions must read from the store instead and miss nothing.
func TestHub_LimitsTotalTailBytes(t *testing.T) {
	const limit = 1 << 20
	fx := newFixture(t, Config{MaxTailBytes: limit, MaxPageBytes: 128 << 10, PageBytes: 32 << 10})
	var subs []*subscriber
	for i := range 50 {
		s := fx.subscribe(streamName(i), Live())
		subs = append(subs, s)
	}
	payload := strings.Repeat("x", 1000)
	for n := range 100 {
		for i := range 50 {
			fx.bus.publish(streamName(i), fmt.Sprint(n, payload))
		}
		// Tails are emptied in the background, so the total may briefly exceed the limit.
		testenv.Eventually(t, "the tails shrink", func() bool { return fx.hub.Stats().TailBytes <= limit })
	}
	// The hub reads a new stream's first frames from the store in the background, so the
	// tails may not have reached the limit yet.
	testenv.Eventually(t, "a tail is emptied", func() bool { return fx.hub.Stats().TailEvictions > 0 })
	for _, s := range subs {
		s.readDurables(100)
		require.LessOrEqual(t, fx.hub.Stats().PageBytes, int64(128<<10))
	}
}

func TestHub_RateLimitsRepeatedWarnings(t *testing.T) {
	var log testenv.Logs
	cfg := Config{TailFrames: 10, ResyncInterval: time.Second, Logger: log.Logger()}
	withHub(t, cfg, func(t *testing.T, fx *fixture) {
		// The long streams have more frames than fit in a tail, so replaying them reads the store.
		const streams, longStreams = 1000, 10
		var subs []*subscriber
		for i := range streams {
			n := 1
			if i < longStreams {
				n = 50
			}
			fx.publishDurables(streamName(i), 0, n)
			subs = append(subs, fx.subscribe(streamName(i), Oldest()))
		}
		countWarningsDuring := func(d time.Duration) int {
			before := strings.Count(log.String(), "\n")
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
				for _, s := range subs[:longStreams] {
					_, _, _ = s.sub.TryNext(1) // makes the hub read older frames from the store
				}
			}
			return strings.Count(log.String(), "\n") - before
		}
		fx.store.setReadError(backlog.ErrUnavailable)
		// Simulate reconnecting clients. Each subscribes to a new stream, which fails to load.
		for i := range 600 {
			go func() {
				time.Sleep(time.Duration(i) * 100 * time.Millisecond)
				_, _, err := subscribe(t.Context(), fx.hub, streamName(streams+i), Live())
				assert.Error(t, err)
			}()
		}
		n := countWarningsDuring(time.Minute)
		// There are three distinct warnings. Each is logged at most once per logInterval (10 s).
		require.GreaterOrEqual(t, n, 3)
		require.LessOrEqual(t, n, 3*7, "each warning may be logged once at the start and 6 more times in a minute")
		require.Contains(t, log.String(), "suppressed=")
		fx.store.setReadError(nil)
		for _, s := range subs[:longStreams] {
			expectPayloads(t, s.readDurables(50), durablePayloads(0, 50))
			s.expectCaughtUpAndIdle()
		}
		synctest.Wait()
		// After a quiet interval, the next failure is logged immediately.
		time.Sleep(logInterval)
		before := len(log.String())
		fx.store.setReadError(errors.New("second failure"))
		fx.bus.requestRefresh() // makes the hub reread every stream from the store
		synctest.Wait()
		got := log.String()[before:]
		require.Equal(t, 1, strings.Count(got, "\n"))
		require.Contains(t, got, "refresh failed")
		require.Contains(t, got, fmt.Sprint("streams=", streams))
	})
}

// BenchmarkFanOut delivers each frame to 1,000 subscriptions. One goroutine reads every
// subscription whose SetWake callback has run, as the server does for each connection.
func BenchmarkFanOut(b *testing.B) { benchmarkFanOut(b, (*fakeStore).publish) }

func BenchmarkFanOutEphemeral(b *testing.B) { benchmarkFanOut(b, (*fakeStore).publishEphemeral) }

func benchmarkFanOut(b *testing.B, publish func(*fakeStore, backlog.StreamName, string) backlog.Announcement) {
	const subscribers = 1000
	fx := newFixture(b, Config{maxDirectWakes: subscribers}) // the loop below does not wait for turns
	fx.bus.publish(ordersStream, "first")
	subs := make([]*Subscription, subscribers)
	woken := make([]atomic.Bool, subscribers)
	for i := range subs {
		subs[i] = fx.subscribe(ordersStream, Live()).sub
		subs[i].SetWake(func() { woken[i].Store(true) })
		drain(b, subs[i])
	}
	announcements := make([]backlog.Announcement, b.N)
	payload := strings.Repeat("x", 200)
	for i := range announcements {
		announcements[i] = publish(fx.store, ordersStream, payload)
	}
	b.ReportAllocs()
	b.ResetTimer()
	for i := range announcements {
		fx.hub.Announce(announcements[i : i+1])
		for j, sub := range subs {
			if woken[j].Swap(false) {
				drain(b, sub)
			}
		}
	}
	b.StopTimer()
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/subscribers, "ns/delivery")
	for _, sub := range subs {
		if got := sub.Position(); got != fx.store.head(ordersStream) {
			b.Fatalf("subscription stopped at %s, before the head", got)
		}
	}
}

func drain(b *testing.B, sub *Subscription) {
	for {
		if _, ok, err := sub.TryNext(maxDeliveryBytes); err != nil {
			b.Fatal(err)
		} else if !ok {
			return
		}
	}
}

// BenchmarkSubscribe opens and closes a subscription that is served from the tail.
func BenchmarkSubscribe(b *testing.B) {
	fx := newFixture(b, Config{})
	fx.publishDurables(ordersStream, 0, 100)
	drain(b, fx.subscribe(ordersStream, Oldest()).sub)
	b.ReportAllocs()
	for b.Loop() {
		sub, _, err := subscribe(b.Context(), fx.hub, ordersStream, Oldest())
		if err != nil {
			b.Fatal(err)
		}
		sub.Close()
	}
}
