package hub

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func (fx *fixture) expectLag(name backlog.StreamName, want uint64, description string) {
	fx.t.Helper()
	fx.store.mu.Lock()
	state := fx.store.stateLocked(name)
	fx.store.mu.Unlock()
	require.Equal(fx.t, want, fx.hub.MaxLag(&state), description)
}

func TestMaxLag_ReportsSlowestSubscription(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		fx.expectLag(name, 0, "unknown stream")
		fx.publishDurables(name, 0, 10)
		fx.expectLag(name, 0, "a stream without subscriptions")
		slowSub := fx.subscribe(name, Oldest())
		fx.expectLag(name, 10, "nothing read yet")
		fastSub := fx.subscribe(name, Live())
		fastSub.expectCaughtUp()
		slowSub.readDurables(10)
		slowSub.expectCaughtUp()
		fx.expectLag(name, 0, "both caught up")
		fx.publishDurables(name, 10, 5)
		fastSub.readDurables(5)
		fx.expectLag(name, 5, "only the fast subscription is caught up")
		fx.bus.publishEphemeral(name, "e")
		fx.expectLag(name, 5, "ephemeral frames do not count")
		slowSub.sub.Close()
		fastSub.readUntil("the ephemeral frame", func() bool { return len(fastSub.ephemeral) == 1 })
		fx.expectLag(name, 0, "slow subscription closed")
	})
}

// A frame counts toward the lag as soon as it is stored, even if its announcement (the
// notification that tells the hub about it) has not arrived yet.
func TestMaxLag_IncludesUnannouncedFrames(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		sub := fx.subscribe(name, Live())
		sub.expectCaughtUp()
		fx.bus.pause()
		fx.bus.publish(name, "0")
		fx.expectLag(name, 1, "the first frame is not announced")
		fx.bus.resume()
		sub.readDurables(1)
		fx.expectLag(name, 0, "after the announcement")
		fx.bus.pause()
		fx.bus.publish(name, "1")
		fx.bus.publish(name, "2")
		fx.expectLag(name, 2, "two unannounced frames")
		fx.bus.resume()
		sub.readDurables(3)
		fx.expectLag(name, 0, "after the announcements")
	})
}

func TestMaxLag_ExcludesGaps(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		start := After(fx.bus.publish(name, "0"))
		fx.publishDurables(name, 1, 9)
		fx.store.trim(name, 3)
		sub := fx.subscribe(name, start)
		fx.expectLag(name, 3, "before the Gap")
		sub.expectGap(GapTrimmed)
		fx.expectLag(name, 3, "after the Gap")
		sub.readDurables(3)
		sub.expectCaughtUp()
		fx.expectLag(name, 0, "caught up")
	})
}

func TestMaxLag_AcrossClose(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		fx.publishDurables(name, 0, 4)
		slowSub := fx.subscribe(name, Oldest())
		fx.bus.close(name)
		fx.expectLag(name, 4, "frames before the close")
		reopenedStreamSub := fx.subscribe(name, Live())
		reopenedStreamSub.expectCaughtUp()
		fx.publishDurables(name, 4, 3)
		fx.expectLag(name, 4, "the subscription from before the close is slowest")
		slowSub.readDurables(4)
		slowSub.expectCaughtUp()
		slowSub.expectClosed()
		fx.expectLag(name, 3, "the subscription to the reopened stream is slowest")
		reopenedStreamSub.readDurables(3)
		fx.expectLag(name, 0, "caught up")
	})
}

// When a database failover loses commits, subscriptions receive a Gap and the stream is
// replayed. The lag must include both the unread frames from before the failover and the
// frames replayed after the Gap.
func TestMaxLag_AcrossLostCommits(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		name := backlog.StreamName{Channel: "c"}
		fx.publishDurables(name, 0, 4)
		sub, otherSub := fx.subscribe(name, Oldest()), fx.subscribe(name, Oldest())
		otherSub.readDurables(4)
		otherSub.expectCaughtUp()
		fx.bus.disconnect()
		fx.store.loseCommits(name, 2)
		fx.store.restart()
		// Publish before the bus reconnects. Otherwise the hub would find the stream's
		// head below sequence 4 and report GapAhead instead of GapEpochChanged.
		fx.publishDurables(name, 10, 3)
		fx.bus.listen()
		gap := otherSub.expectGap(GapEpochChanged)
		framesAfterGap := fx.store.head(name).Sequence - gap.ResumeAfter.Sequence
		fx.expectLag(name, 4+framesAfterGap, "nothing read yet")
		sub.readDurables(4)
		sub.expectCaughtUp()
		sub.expectGap(GapEpochChanged)
		sub.readDurables(4 + int(framesAfterGap))
		otherSub.readDurables(4 + int(framesAfterGap))
		fx.expectLag(name, 0, "both caught up")
	})
}

func TestMaxLag_RandomOperations(t *testing.T) {
	for seed := range testenv.Seeds(t, 20) {
		withHub(t, Config{}, func(t *testing.T, fx *fixture) {
			random := rand.New(rand.NewPCG(seed, 1))
			name := backlog.StreamName{Channel: "c"}
			var subs []*subscriber
			published := 0
			for step := range 300 {
				switch operation := random.IntN(5); {
				case operation == 0 || len(subs) == 0:
					subs = append(subs, fx.subscribe(name, Oldest()))
				case operation == 1:
					fx.publishDurables(name, published, 3)
					published += 3
				case operation == 2:
					i := random.IntN(len(subs))
					subs[i].sub.Close()
					subs = append(subs[:i], subs[i+1:]...)
				default:
					_, _, err := subs[random.IntN(len(subs))].sub.TryNext(1)
					require.NoError(t, err)
				}
				want := uint64(0)
				for _, s := range subs {
					want = max(want, uint64(published)-s.sub.Position().Sequence)
				}
				fx.expectLag(name, want, fmt.Sprintf("seed %d, step %d, %d subscriptions", seed, step, len(subs)))
			}
			hubStream := fx.hub.lookupStream(name)
			hubStream.mu.Lock()
			subscriberCount := len(hubStream.subscribers.list)
			hubStream.mu.Unlock()
			require.Equal(t, len(subs), subscriberCount)
		})
	}
}

func TestWake_OnlyWaitingSubscriptions(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		atHeadSub := fx.subscribe(ordersStream, Live())
		laggingSub := fx.subscribe(ordersStream, Live())
		wakes := map[string]int{}
		atHeadSub.sub.SetWake(func() { wakes["atHead"]++ })
		laggingSub.sub.SetWake(func() { wakes["behind"]++ })
		_, ok, _ := atHeadSub.sub.TryNext(1)
		require.True(t, ok)
		atHeadSub.expectIdle()
		fx.bus.pause()
		fx.publishDurables(ordersStream, 0, 10)
		fx.bus.resume()
		synctest.Wait()
		require.Equal(t, 1, wakes["atHead"])
		require.Zero(t, wakes["behind"])
		fx.publishDurables(ordersStream, 10, 10)
		synctest.Wait()
		require.Equal(t, 1, wakes["atHead"])
	})
}

// BenchmarkMaxLag measures MaxLag on a stream with 100,000 subscriptions that are all
// caught up or all one frame behind. MaxLag scans subscriptions in chunks, and the
// locked-ns metric is how long it holds the stream's lock per chunk.
func BenchmarkMaxLag(b *testing.B) {
	const subscribers = 100_000
	for _, caughtUp := range []bool{true, false} {
		b.Run(fmt.Sprintf("caughtUp=%t", caughtUp), func(b *testing.B) {
			fx := newFixture(b, Config{})
			fx.bus.publish(ordersStream, "first")
			for range subscribers {
				drain(b, fx.subscribe(ordersStream, Live()).sub)
			}
			want := uint64(0)
			if !caughtUp {
				fx.bus.publish(ordersStream, "second")
				want = 1
			}
			state := fx.store.stateLocked(ordersStream)
			chunks := 0
			b.ResetTimer()
			for range b.N {
				if got := fx.hub.MaxLag(&state); got != want {
					b.Fatalf("lag = %d, want %d", got, want)
				}
				chunks += (subscribers + lagScanChunkSize - 1) / lagScanChunkSize
			}
			if !caughtUp {
				b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(chunks), "locked-ns")
			}
		})
	}
}

func TestAwaitedStreams_OnlyStreamsThatDoNotExist(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		missing, durable, ephemeral, closed, closedEarlier := streamName(0), streamName(1), streamName(2), streamName(3), streamName(4)
		fx.publishDurables(closedEarlier, 0, 1)
		fx.bus.close(closedEarlier)
		for i := range 5 {
			fx.subscribe(streamName(i), Live())
		}
		require.ElementsMatch(t, []backlog.StreamName{missing, durable, ephemeral, closed}, fx.hub.AwaitedStreams())

		fx.publishDurables(durable, 0, 1)
		fx.publishEphemerals(ephemeral, 0, 1)
		fx.publishDurables(closed, 0, 1)
		fx.bus.close(closed)
		synctest.Wait()
		require.Equal(t, []backlog.StreamName{missing}, fx.hub.AwaitedStreams())
	})
}
