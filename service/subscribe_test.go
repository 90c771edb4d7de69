package service

import (
	"context"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Frames have random sizes, and the client reads at random times. The server's sends must
// never block, and every frame must arrive once, in order.
func TestSubscribe_SendsNeverBlock(t *testing.T) {
	t.Parallel()
	for seed := range testenv.Seeds(t, testenv.Scale[uint64](4, 12)) {
		synctest.Test(t, func(t *testing.T) {
			const frames = 80
			random := rand.New(rand.NewPCG(seed, 0))
			fx := newFixture(t, func(c *Config) { c.WriteTimeout = time.Hour })
			for sequence := range uint64(frames) {
				fx.store.sizes[sequence+1] = randomSize(random)
			}
			s := backlog.StreamName{Channel: "sizes"}
			fx.publish(s, random.IntN(frames/2)) // to be replayed
			call := fx.subscribe(s, newConn())
			for tries := 0; call.frameCount < frames; tries++ {
				require.Less(t, tries, 100_000, "seed %d: stuck at frame %d", seed, call.frameCount)
				fx.publish(s, min(random.IntN(4), frames-int(fx.head(s))))
				call.read(random.IntN(5))
				if random.IntN(3) > 0 {
					synctest.Wait()
				}
				if random.IntN(20) == 0 {
					time.Sleep(fx.server.cfg.Heartbeat) // makes the server send a Heartbeat notice
				}
			}
			call.requireFrames(frames)
			call.cancel()
			require.Equal(t, codes.Canceled, status.Code(call.wait()), "seed %d", seed)
		})
	}
}

// A large message uses up the call's write quota, which is the number of unwritten bytes
// that grpc-go will buffer. Even a small send would then block the sending goroutine,
// which also serves other calls. So nothing else is sent until the client has read the
// large message.
func TestSubscribe_LargeFrameIsSentAlone(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.store.sizes[2] = maxTestPayload
		s := backlog.StreamName{Channel: "large"}
		stalledCall, healthyCall := fx.subscribe(s, newConn()), fx.subscribe(s, newConn())
		stalledCall.readAll()
		fx.publish(s, 4)
		healthyCall.readAll()
		healthyCall.requireFrames(4)
		for range 3 { // the first frame, the large frame, then the remaining two together
			synctest.Wait()
			require.Equal(t, 1, stalledCall.inFlight())
			stalledCall.read(1)
		}
		stalledCall.requireFrames(4)
		fx.publishEach(s, 2*grpcsend.MaxInFlight) // small frames are no longer sent one at a time
		require.Equal(t, grpcsend.MaxInFlight, stalledCall.inFlight())
	})
}

func TestSubscribe_StalledCallIsIsolated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const frames = 500
		fx := newFixture(t, nil)
		fx.store.size = 4000
		s := backlog.StreamName{Channel: "stalled"}
		c := newConn()
		stalledCall := fx.subscribe(s, c)
		healthyCalls := []*fakeCall{fx.subscribe(s, c), fx.subscribe(s, c), fx.subscribe(s, newConn())}
		start := time.Now()
		for sent := 1; sent <= frames; sent++ {
			fx.publish(s, 1)
			for i, healthyCall := range healthyCalls {
				healthyCall.readAll()
				require.Equal(t, sent, healthyCall.frameCount, "call %d", i)
			}
		}
		require.Zero(t, time.Since(start))
		for _, healthyCall := range healthyCalls {
			healthyCall.requireFrames(frames)
		}
		require.Equal(t, grpcsend.MaxInFlight, stalledCall.inFlight())
		stalledCall.readAll()
		stalledCall.requireFrames(frames)
	})
}

// The Closed notice is the last message of a call, so the call ends without waiting for
// the client to read the notice.
func TestSubscribe_ClosedEndsCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "closed"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight-1)
		fx.hub.Announce([]backlog.Announcement{{
			Kind: backlog.AnnounceClosed, Stream: s, StreamEpoch: fakeEpoch,
			Frame: backlog.Frame{Position: backlog.Position{Epoch: fakeEpoch, Sequence: grpcsend.MaxInFlight - 1}},
		}})
		synctest.Wait()
		require.Equal(t, grpcsend.MaxInFlight, call.inFlight())
		require.NoError(t, call.requireEndsAfter(0))
	})
}

func TestSubscribe_PanicIsIsolated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "panic"}
		c := newConn()
		firstCall, panickingCall, lastCall := fx.subscribe(s, c), fx.subscribe(s, c), fx.subscribe(s, c)
		fx.publish(s, 1)
		for _, call := range []*fakeCall{firstCall, panickingCall, lastCall} {
			call.readAll()
		}
		panickingCall.stream.setSendHook(func() { panic("a bug") })
		fx.publish(s, 1)
		require.ErrorContains(t, requireRPCError(t, panickingCall.wait(), "INTERNAL"), "a bug")
		fx.publish(s, 1)
		for _, call := range []*fakeCall{firstCall, lastCall} {
			call.readAll()
			call.requireFrames(3)
		}
		panickingCall.requireFrames(1)
	})
}

// grpc-go forbids SendMsg after the handler returns. This test cancels calls while frames
// are being sent, and relies on the fake stream (quotaStream) and the race detector to
// report a late send.
func TestSubscribe_NoSendAfterHandlerReturns(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, nil)
	s := backlog.StreamName{Channel: "ends"}
	c := newConn()
	ctx, cancel := context.WithCancel(context.Background())
	publisherDone := make(chan struct{})
	go func() {
		defer close(publisherDone)
		for ctx.Err() == nil {
			fx.publish(s, 1)
			runtime.Gosched()
		}
	}()
	defer func() { cancel(); <-publisherDone }()
	const callCount = 20
	for round := range testenv.Scale(10, 30) {
		calls := make([]*fakeCall, callCount)
		for i := range calls {
			calls[i] = fx.subscribe(s, c)
			calls[i].stream.readContinuously()
		}
		testenv.Eventually(t, "all calls get frames", func() bool {
			for _, call := range calls {
				if call.stream.sendCount.Load() < int64(3+round%5) {
					return false
				}
			}
			return true
		})
		for _, call := range calls {
			call.cancel()
		}
		for _, call := range calls {
			require.Error(t, <-call.ended)
		}
	}
}

func TestSubscribe_FanOut(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct{ connections, calls int }{{1, 600}, {300, 1}, {20, 20}} {
		t.Run(fmt.Sprintf("%d connections with %d calls each", tt.connections, tt.calls), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				const frames = 3
				fx := newFixture(t, nil)
				s := backlog.StreamName{Channel: "fanout"}
				start := time.Now()
				var calls []*fakeCall
				for range tt.connections {
					c := newConn()
					for range tt.calls {
						calls = append(calls, fx.subscribe(s, c))
					}
				}
				for range frames {
					fx.publishEach(s, 1)
					for _, call := range calls {
						call.read(grpcsend.MaxInFlight)
					}
				}
				for _, call := range calls {
					call.readAll()
					call.requireFrames(frames)
				}
				require.Zero(t, time.Since(start))
			})
		})
	}
}

func TestSubscribe_PublishDuringSend(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const frames = 10
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "during"}
		fx.publish(s, 1)
		call := fx.subscribe(s, newConn())
		call.readAll()
		call.stream.readContinuously()
		call.stream.setSendHook(func() {
			if fx.head(s) < frames {
				fx.publish(s, 1)
			}
		})
		sendsBefore := call.stream.sendCount.Load()
		fx.publish(s, 1)
		synctest.Wait()
		require.EqualValues(t, frames-1, call.stream.sendCount.Load()-sendsBefore)
	})
}

// Publishers and reading clients race with the server's sends. If the server missed the
// wake-up for a call's last frame, that frame would never be sent and the test would time
// out.
func TestSubscribe_NoLostWakeups(t *testing.T) {
	t.Parallel()
	random := testenv.NewRandom(t)
	const connections, perConnection, streams, frames = 4, 5, 5, 200
	fx := newFixture(t, nil)
	name := func(i int) backlog.StreamName { return backlog.StreamName{Channel: fmt.Sprint("lost", i)} }
	var calls []*fakeCall
	for range connections {
		c := newConn()
		for i := range perConnection {
			calls = append(calls, fx.subscribe(name(i%streams), c))
		}
	}
	var wg sync.WaitGroup
	for i := range streams {
		wg.Go(func() {
			for remaining := frames; remaining > 0; {
				n := min(remaining, 1+random.IntN(3))
				fx.publish(name(i), n)
				remaining -= n
				runtime.Gosched()
			}
		})
	}
	defer wg.Wait()
	deadline := time.Now().Add(testenv.Timeout)
	for slices.ContainsFunc(calls, func(c *fakeCall) bool { return c.frameCount < frames }) {
		require.True(t, time.Now().Before(deadline), "timed out waiting for frames")
		for _, call := range calls {
			call.read(1 + random.IntN(grpcsend.MaxInFlight))
		}
		runtime.Gosched()
	}
}
