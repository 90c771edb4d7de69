package service

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A drain (graceful shutdown) sends NOT_SERVING to each health Watch call and then ends the
// call, so that the call does not delay the shutdown.
func TestDrain_EndsHealthWatchers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := configuredServer(nil, Config{})
		listener := bufconn.Listen(64 << 10)
		grpcServer := serveOn(t, s, listener)
		conn := dialInMemory(t, listener, insecure.NewCredentials())
		makeReady(s, time.Now())
		watch, err := grpc_health_v1.NewHealthClient(conn).Watch(t.Context(), &grpc_health_v1.HealthCheckRequest{})
		require.NoError(t, err)
		response, err := watch.Recv()
		require.NoError(t, err)
		require.Equal(t, grpc_health_v1.HealthCheckResponse_SERVING, response.GetStatus())
		start := time.Now()
		drainErr := make(chan error, 1)
		go func() { drainErr <- s.Drain(t.Context(), grpcServer) }()
		response, err = watch.Recv()
		require.NoError(t, err)
		require.Equal(t, grpc_health_v1.HealthCheckResponse_NOT_SERVING, response.GetStatus())
		_, err = watch.Recv()
		require.Equal(t, "DRAINING", reasonOf(err))
		require.NoError(t, <-drainErr)
		require.Less(t, time.Since(start), s.cfg.DrainDelay+s.cfg.DrainGrace)
	})
}

func TestDrain_CancelClosesConnections(t *testing.T) {
	t.Parallel()
	store := newManualStore()
	s := testServer(store)
	s.cfg.DrainDelay, s.cfg.DrainGrace = time.Hour, time.Hour
	client, _, grpcServer := serve(t, s)
	store.onSubmit = func(ctx context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
		context.AfterFunc(ctx, func() { done(backlog.Outcome{}, backlog.ErrOutcomeUnknown) })
	}
	publishErr := make(chan error, 1)
	go func() {
		_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c"}})
		publishErr <- err
	}()
	testenv.Eventually(t, "the frame is submitted", func() bool { return len(store.submissions()) == 1 })
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	assert.NoError(t, s.Drain(ctx, grpcServer))
	require.Error(t, <-publishErr)
}

func TestDrain_RejectsNewCalls(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	close(s.closing)
	requireReason(t, runOnStalledStream(t.Context(), s, sendOnce), "DRAINING")
}

// The drain jitter is the random time for which a call stays open during a drain. With many
// calls, these times are spread over the first two thirds of DrainGrace.
func TestDrain_Jitter(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	require.Equal(t, minDrainCloseDelay, s.drainCloseDelay())
	s.usedSlots.Store(1e6)
	var early, late int
	for range 1000 {
		d := s.drainCloseDelay()
		requireBetween(t, d, minDrainCloseDelay, s.cfg.DrainGrace*2/3)
		if d < s.cfg.DrainGrace/3 {
			early++
		} else {
			late++
		}
	}
	require.Greater(t, early, 300)
	require.Greater(t, late, 300)
}

// Frames keep flowing until the drain jitter has passed.
func TestDrain_SendsReconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "drain"}
		call := fx.subscribe(s, newConn())
		fx.publishEach(s, 2)
		call.readAll()
		start := time.Now()
		close(fx.server.closing)
		time.Sleep(10 * time.Millisecond)
		fx.publish(s, 1)
		rpcErr := requireRPCError(t, call.wait(), "DRAINING")
		require.Equal(t, minDrainCloseDelay, time.Since(start))
		call.readAll()
		call.requireFrames(3)
		call.requireReconnect(3, rpcErr.retryIn)
	})
}

// Once the drain starts to close a stalled call, the server waits for drainWriteTimeout and
// then ends the call. It does not matter when the client stopped reading.
func TestDrain_StalledSubscriber(t *testing.T) {
	t.Parallel()
	for name, blockedBeforeDrain := range map[string]bool{"blocked on a frame": true, "blocked on Reconnect": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fx := newFixture(t, nil)
				s := backlog.StreamName{Channel: "drain"}
				call := fx.subscribe(s, newConn())
				call.readAll()
				fx.publishEach(s, grpcsend.MaxInFlight)
				if blockedBeforeDrain {
					fx.publishEach(s, 1)
					time.Sleep(fx.server.cfg.WriteTimeout / 3)
				}
				close(fx.server.closing)
				requireReason(t, call.requireEndsAfter(minDrainCloseDelay+drainWriteTimeout), "DRAINING")
				call.readAll()
				call.requireFrames(grpcsend.MaxInFlight)
			})
		})
	}
}

func TestDrain_LateReaderReceivesReconnect(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "drain"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight)
		close(fx.server.closing)
		time.Sleep(drainWriteTimeout)
		call.readAll()
		rpcErr := requireRPCError(t, call.wait(), "DRAINING")
		call.readAll()
		call.requireReconnect(grpcsend.MaxInFlight, rpcErr.retryIn)
	})
}

func TestDrain_BeforeSubscribed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.disconnect()
		call := fx.subscribe(backlog.StreamName{Channel: "drain"}, newConn())
		synctest.Wait()
		close(fx.server.closing)
		requireReason(t, call.wait(), "DRAINING")
		call.readAll()
		require.Empty(t, call.responses)
	})
}

// A call that has exceeded MaxCallAge but is blocked on a write must end like any other
// drained call. In particular it must wait for the drain jitter, which gives the server
// time to send the HTTP/2 GOAWAY frame first.
func TestDrain_OverridesMaxAge(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.MaxCallAge = 10 * time.Second; c.Heartbeat = time.Hour })
		s := backlog.StreamName{Channel: "age"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight+1)
		time.Sleep(15 * time.Second) // past the maximum age, but the Reconnect notice cannot be sent
		close(fx.server.closing)
		requireReason(t, call.requireEndsAfter(minDrainCloseDelay+drainWriteTimeout), "DRAINING")
	})
}

func TestDrain_SpreadsDisconnects(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n, buckets = 1000, 10
		fx := newFixture(t, func(c *Config) { c.DrainGrace = time.Minute })
		var calls []*fakeCall
		for i := range n {
			call := fx.subscribe(backlog.StreamName{Channel: "c", Scope: fmt.Sprint(i)}, newConn())
			call.stream.readContinuously()
			calls = append(calls, call)
		}
		synctest.Wait()
		start := time.Now()
		close(fx.server.closing)
		elapsed := make([]time.Duration, n)
		var wg sync.WaitGroup
		for i, call := range calls {
			wg.Go(func() {
				assert.Equal(t, "DRAINING", reasonOf(<-call.ended))
				elapsed[i] = time.Since(start)
			})
		}
		wg.Wait()
		const spread = n * time.Second / 500 // a drain closes about 500 calls per second
		var histogram [buckets]int
		for _, d := range elapsed {
			requireBetween(t, d, minDrainCloseDelay, spread)
			histogram[min(buckets-1, int(d*buckets/spread))]++
		}
		for _, count := range histogram {
			requireBetween(t, count, n/buckets/4, n/buckets*2)
		}
	})
}

// Each streaming call occupies one of MaxSubscriptions slots. It must release that slot
// exactly once, no matter how the call ends.
func TestSlots_ReleasedExactlyOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const limit, clients, rounds = 10, 40, 50
		s := testServer(nil)
		s.cfg.MaxSubscriptions, s.cfg.MaxCallAge = limit, time.Minute
		var rejected atomic.Int64
		var mu sync.Mutex // guards running and peak
		var running, peak int
		loops := []sendLoop{
			func(context.Context, *responseSender, context.Context) error { return nil },
			func(context.Context, *responseSender, context.Context) error { return io.ErrUnexpectedEOF },
			func(context.Context, *responseSender, context.Context) error { panic("a bug") },
			waitForClosing,
			sendOnce, // blocked until the write timeout
			waitForCancel,
		}
		call := func(loop sendLoop) error {
			ctx, cancel := context.WithTimeout(t.Context(), 45*time.Second)
			defer cancel()
			return runOnStalledStream(ctx, s, func(ctx context.Context, w *responseSender, closeCtx context.Context) error {
				mu.Lock()
				running++
				peak = max(peak, running)
				mu.Unlock()
				defer func() {
					mu.Lock()
					defer mu.Unlock()
					running--
				}()
				return loop(ctx, w, closeCtx)
			})
		}
		var wg sync.WaitGroup
		for client := range clients {
			wg.Go(func() {
				for round := range rounds {
					if err := call(loops[(client+round)%len(loops)]); err != nil && reasonOf(err) == "LIMIT_REACHED" {
						rejected.Add(1)
					}
					n := s.usedSlots.Load()
					assert.True(t, 0 <= n && n <= limit, "%d slots in use", n)
					time.Sleep(time.Duration(client+round) * time.Millisecond)
				}
			})
		}
		wg.Wait()
		s.goroutines.Wait()
		require.Zero(t, s.usedSlots.Load())
		require.NotZero(t, rejected.Load())
		require.Equal(t, limit, peak)
	})
}

func TestSlots_HeldUntilClientReads(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.UnreadTimeout = time.Hour })
		s := backlog.StreamName{Channel: "slots"}
		call := fx.subscribe(s, newConn())
		call.readAll()
		fx.publishEach(s, grpcsend.MaxInFlight+1)
		requireReason(t, call.wait(), "SLOW_SUBSCRIBER")
		for range grpcsend.MaxInFlight {
			fx.requireUsedSlots(1)
			call.read(1)
		}
		fx.requireUsedSlots(0)
	})
}

func TestSlots_ReleasedOnCancel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.UnreadTimeout = time.Hour })
		call := fx.subscribe(backlog.StreamName{Channel: "slots"}, newConn())
		fx.requireUsedSlots(1)
		require.NotZero(t, call.inFlight())
		call.cancel()
		fx.requireUsedSlots(0)
	})
}

func TestSlots_ReleasedByUnreadTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		s := backlog.StreamName{Channel: "slots"}
		c := newConn()
		call := fx.subscribe(s, c)
		fx.publishEach(s, grpcsend.MaxInFlight)
		requireReason(t, call.wait(), "SLOW_SUBSCRIBER")
		endedAt := time.Now()
		<-c.Done()
		require.Equal(t, fx.server.cfg.UnreadTimeout, time.Since(endedAt))
		fx.requireUsedSlots(0)
	})
}

// The gateway sends the calls of all HTTP clients over one in-process connection.
func TestUnreadTimeout_SparesInProcessConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx, c := newFixture(t, nil), newConn()
		ctx, cancel := fx.callContext(c)
		defer cancel()
		tracker := grpcsend.NewTracker(c)
		tracker.Ref() // an unread message
		require.True(t, fx.server.tryAcquireSlot())
		fx.server.releaseCall(peer.NewContext(ctx, &peer.Peer{Addr: bufconn.Listen(1).Addr()}), tracker)
		time.Sleep(10 * fx.server.cfg.UnreadTimeout)
		fx.requireUsedSlots(1) // closing the connection would have released the slot
		tracker.Free()
		fx.requireUsedSlots(0)
	})
}

// grpc-go may drop a message without freeing it. The slot is then released only when the
// call's grpcsend.Tracker is garbage collected, so the server must not keep a reference
// to the Tracker of a finished call. This test cannot use synctest, because the runtime
// runs garbage collection cleanups outside the synctest bubble.
func TestSlots_ReleasedByGarbageCollector(t *testing.T) {
	t.Parallel()
	fx := newFixture(t, func(c *Config) { c.WriteTimeout, c.UnreadTimeout = 10*time.Millisecond, time.Hour })
	s := backlog.StreamName{Channel: "slots"}
	call := fx.subscribe(s, newConn())
	testenv.Eventually(t, "Subscribed and CaughtUp are in flight", func() bool { return call.inFlight() == 2 })
	fx.publish(s, 1)
	testenv.Eventually(t, "a frame is in flight", func() bool { return call.inFlight() == 3 })
	fx.publish(s, 1)
	testenv.Eventually(t, "two frames are in flight", func() bool { return call.inFlight() == 4 })
	fx.publish(s, 1)
	requireReason(t, <-call.ended, "SLOW_SUBSCRIBER")
	require.EqualValues(t, 1, fx.server.usedSlots.Load())
	call.stream.dropWithoutFree()
	testenv.Eventually(t, "the slot is released", func() bool {
		runtime.GC()
		return fx.server.usedSlots.Load() == 0
	})
}
