package integration

import (
	"errors"
	"io"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/sync/errgroup"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// The tests in this file measure the whole process, so they must not run in parallel.

// startLeakCheck records the goroutine count. The returned function waits until the hub is
// empty and the count is back at that level.
func (fx *fixture) startLeakCheck() (awaitCleanup func()) {
	fx.publish(durable(otherStream, "warm-up"))
	limit := runtime.NumGoroutine() + 5 // connection pools may grow
	return func() {
		fx.t.Helper()
		testenv.Eventually(fx.t, "an empty hub", func() bool {
			stats := fx.replicaB.Hub.Stats()
			return stats.Streams == 0 && stats.Subscribers == 0 && stats.TailBytes == 0 && stats.PageBytes == 0
		})
		testenv.Eventually(fx.t, "goroutines to exit", func() bool { return runtime.NumGoroutine() <= limit })
	}
}

// churnStreams subscribes to the streams in [from, to) and ends each subscription in one
// of three ways: by canceling it while the stream is empty, by canceling it after a
// frame, or by closing the stream.
func (fx *fixture) churnStreams(from, to int) {
	fx.t.Helper()
	var g errgroup.Group
	g.SetLimit(20)
	for i := from; i < to; i++ {
		g.Go(func() error {
			s := nthStream(i)
			sub, err := fx.trySubscribe(fx.ctx, fx.replicaB.Client, fromOldest(s))
			defer sub.cancel()
			if err != nil || i%3 == 0 {
				return err
			}
			if err := errors.Join(fx.tryPublish(durable(s, "x")), sub.skipTo(1)); err != nil || i%3 == 1 {
				return err
			}
			if err := fx.closeStream(s); err != nil {
				return err
			}
			if err := sub.readToEnd(); !errors.Is(err, io.EOF) {
				return err
			}
			return nil
		})
	}
	require.NoError(fx.t, g.Wait())
}

func TestMemory_ShortLivedStreams(t *testing.T) {
	testenv.MeasuresMemory(t)
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db, evictIdleStreamsQuickly)
		awaitCleanup := fx.startLeakCheck()
		streams := testenv.Scale(300, 60_000)
		fx.churnStreams(0, streams/4)
		awaitCleanup()
		before := testenv.LiveHeap()
		fx.churnStreams(streams/4, streams)
		awaitCleanup()
		require.Less(t, testenv.LiveHeap()-before, testenv.Scale(1<<20, 2<<20))
	})
}

func TestMemory_LongLivedSubscription(t *testing.T) {
	testenv.MeasuresMemory(t)
	const batchSize = 200
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Hub.TailFrames = batchSize })
	sub := fx.subscribe(live(testStream))
	frames := makeSlice(batchSize, func(i int) *fanfarev1.FrameInput { return ephemeral(testStream, paddedNumber(i, 200)) })
	deliver := func(n int) {
		for range n / batchSize {
			fx.publishAll(frames...)
			sub.next(batchSize)
		}
	}
	deliver(1000)
	heapBefore, goroutinesBefore := testenv.LiveHeap(), runtime.NumGoroutine()
	deliver(testenv.Scale(5000, 2_000_000))
	require.Less(t, testenv.LiveHeap()-heapBefore, 512<<10)
	testenv.Eventually(t, "a stable goroutine count", func() bool { return runtime.NumGoroutine() <= goroutinesBefore+2 })
}

func TestMemory_StalledSubscribers(t *testing.T) {
	testenv.MeasuresMemory(t)
	const tailBytes, frameBytes, stalledCalls = 1 << 20, 50_000, 10
	fx := newFixture(t, sqlite(t), func(c *servicetest.Config) { c.Hub.TailBytes = tailBytes })
	activeSub := fx.subscribe(live(testStream))
	fx.subscribeN(dial(t, fx.replicaB.Addr), stalledCalls, live(testStream))
	before := testenv.LiveHeap()
	for i := range testenv.Scale(200, 3600) {
		frame := durable(testStream, paddedNumber(i, frameBytes))
		frame.Ephemeral = i%10 != 0
		fx.publish(frame)
		activeSub.next(1)
	}
	// Each stalled call holds one frame and two 64 KiB buffers: the client's flow-control
	// window and the server's write buffer.
	const bytesPerCall, slack = 2*64<<10 + frameBytes, 2 << 20
	require.Less(t, testenv.LiveHeap()-before, tailBytes+stalledCalls*bytesPerCall+slack)
}

// If a client does not read its responses, the server must not load a page of frames into
// memory for every ReadFrames call that the client makes.
func TestMemory_UnreadPages(t *testing.T) {
	testenv.MeasuresMemory(t)
	fx := newFixture(t, postgres(t))
	const calls, pageBytes = 100, 1_000_000
	fx.publishN(testStream, 1, pageBytes)
	fx.publishN(otherStream, 1, 0)
	before := testenv.LiveHeap()
	client := dialRaw(t, fx.replicaB.Addr)
	client.startCalls(calls, fanfarev1.FanfareService_ReadFrames_FullMethodName, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, Scope: testStream.Scope})
	// Other connections are still served. These reads also give the stalled calls time to run.
	for range calls {
		require.Len(t, fx.readFrames(otherStream, nil).GetFrames(), 1)
	}
	require.Less(t, testenv.LiveHeap()-before, calls*pageBytes*6/10, "the heap must grow by less than 60% of the total size of the requested pages")

	// Cancel most calls and enlarge the flow-control windows so that the rest can
	// finish.
	const remaining = 10
	for i := range uint32(calls - remaining) {
		// Client-initiated HTTP/2 streams have odd IDs.
		client.write(func(f *http2.Framer) error { return f.WriteRSTStream(2*i+1, http2.ErrCodeCancel) })
	}
	client.write(func(f *http2.Framer) error {
		return errors.Join(f.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30}), f.WriteWindowUpdate(0, 1<<30))
	})
	client.await("the remaining responses", func(s rawState) bool { return s.succeeded == remaining })
}

func TestMemory_SubscribersDisconnectDuringDelivery(t *testing.T) {
	random := testenv.NewRandom(t)
	fx := newFixture(t, postgres(t), evictIdleStreamsQuickly)
	awaitCleanup := fx.startLeakCheck()
	stop := repeatInBackground(t, time.Millisecond, func() error { return fx.tryPublish(ephemeral(testStream, "x")) })
	defer stop()
	for range testenv.Scale(4, 100) {
		clients := makeSlice(testenv.Scale(30, 200), func(int) *clientConn { return dial(t, fx.replicaB.Addr) })
		concurrently(t, len(clients), func(i int) error {
			defer clients[i].reset()
			sub, err := fx.trySubscribe(fx.ctx, clients[i], live(testStream))
			if err != nil {
				return err
			}
			_, err = sub.tryNext(random.IntN(6))
			switch i % 3 {
			case 0:
				sub.cancel()
			case 1:
				_ = clients[i].Close()
			}
			return err
		})
	}
	stop()
	awaitCleanup()
}

func TestMemory_AbortedSessions(t *testing.T) {
	random := testenv.NewRandom(t)
	const limit = 200
	fx := newFixture(t, postgres(t), evictIdleStreamsQuickly, maxSubscriptions(limit), shortWriteTimeout, shortUnreadTimeout)
	for i := range 4 {
		fx.publishN(nthStream(i), 20, 20_000)
	}
	awaitCleanup := fx.startLeakCheck()
	for round := range testenv.Scale(12, 400) {
		client := dial(t, fx.replicaB.Addr)
		session := fx.openSession(client)
		n := random.IntN(40)
		for id := 1; id <= n; id++ {
			request := subscribeRequest(id, fromOldest(nthStream(id%6)))
			if id%5 == 0 {
				request.GetSubscribe().Credit = new(random.Uint64N(100_000))
			}
			session.send(request)
			if id%7 == 0 {
				session.send(unsubscribeRequest(id - 1))
			}
		}
		for range random.IntN(n/4 + 1) {
			require.NoError(t, session.recv())
		}
		switch round % 4 {
		case 0:
			session.cancel()
		case 1:
			require.NoError(t, client.Close())
		case 2:
			require.NoError(t, session.call.CloseSend())
			require.ErrorIs(t, session.readToEnd(), io.EOF)
		}
		client.reset()
	}
	awaitCleanup()
	fx.requireFreeSlots(limit)
}

func TestMemory_SessionSubscriptions(t *testing.T) {
	testenv.MeasuresMemory(t)
	fx := newFixture(t, postgres(t), evictIdleStreamsQuickly)
	n, maxBytesPerSubscription := testenv.Scale(2000, 20_000), testenv.Scale(2048, 1024)
	awaitCleanup := fx.startLeakCheck()
	// sendAndAwaitAll sends one request per subscription, then reads until each subscription
	// has received a response for which match returns true.
	sendAndAwaitAll := func(call fanfarev1.FanfareService_SessionClient, request func(id int) *fanfarev1.SessionRequest, match func(*fanfarev1.SessionResponse) bool) {
		sendErr := async(func() (err error) {
			for id := 1; id <= n && err == nil; id++ {
				err = call.Send(request(id))
			}
			return err
		})
		for matched := 0; matched < n; {
			response, err := call.Recv()
			require.NoError(t, err)
			if match(response) {
				matched += len(response.GetSubscriptionIds())
			}
		}
		require.NoError(t, <-sendErr)
	}
	// measure spreads n subscriptions over the given number of streams. It returns the heap
	// growth while they are open (used) and after they have ended (retained).
	measure := func(streams int) (used, retained int) {
		session := fx.openSession(fx.replicaB.Client)
		defer session.cancel()
		before := testenv.LiveHeap()
		sendAndAwaitAll(session.call, func(id int) *fanfarev1.SessionRequest { return subscribeRequest(id, live(nthStream(id%streams))) },
			func(r *fanfarev1.SessionResponse) bool { return r.GetCaughtUp() != nil })
		require.Equal(t, n, fx.replicaB.Hub.Stats().Subscribers)
		used = testenv.LiveHeap() - before
		sendAndAwaitAll(session.call, unsubscribeRequest, func(r *fanfarev1.SessionResponse) bool { return r.GetUnsubscribed() != nil })
		awaitCleanup()
		return used, testenv.LiveHeap() - before
	}
	for _, streams := range []int{1, n} {
		const maxBytesPerStream = 1536
		measure(streams) // warm up maps and buffers
		used, retained := measure(streams)
		t.Logf("%d streams: %d bytes per subscription", streams, used/n)
		require.Less(t, used, n*maxBytesPerSubscription+streams*maxBytesPerStream)
		require.Less(t, retained, n*maxBytesPerSubscription/8+1<<20)
	}
}
