package integration

import (
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// drainGrace sets how long a draining replica waits for its calls to end. It also disables
// the delay before draining starts.
func drainGrace(grace time.Duration) option {
	return func(c *servicetest.Config) { c.Service.DrainDelay, c.Service.DrainGrace = -1, grace }
}

// Load balancers must see the replica become unready before it rejects any call.
func TestDrain_KeepsServingDuringDelay(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db, func(c *servicetest.Config) { c.Service.DrainDelay = time.Hour })
		fx.awaitReadiness(true)
		existingSub := fx.subscribe(live(testStream))
		ctx, skipDelay := context.WithCancel(fx.ctx)
		defer skipDelay()
		drainResult := async(func() error { return fx.replicaB.Drain(ctx) })
		fx.awaitReadiness(false)

		lateSub := fx.subscribeVia(dial(t, fx.replicaB.Addr), live(testStream))
		fx.publishAll(durable(testStream, "durable"), ephemeral(testStream, "ephemeral"))
		existingSub.requirePayloads("durable", "ephemeral")
		lateSub.requirePayloads("durable", "ephemeral")
		skipDelay()
		require.NoError(t, <-drainResult)
	})
}

func TestDrain_SubscribersResumeOnOtherReplica(t *testing.T) {
	parallel(t)
	random := testenv.NewRandom(t)
	fx := newCluster(t, postgres(t), drainGrace(testenv.Timeout))
	const streams = 20
	fx.publishToStreams(streams, "first")
	subs := fx.subscribeN(fx.replicaB.Client, testenv.Scale(200, 5000), liveRequests(streams)...)
	stop := repeatInBackground(t, 10*time.Millisecond, func() error { return fx.tryPublish(durable(nthStream(random.IntN(streams)), "x")) })
	defer stop()
	require.NoError(t, fx.replicaB.Drain(fx.ctx))
	stop()

	fx.replicaB = fx.replicaA // fx.resume subscribes through replicaB
	lastPositions := fx.publishToStreams(streams, "last")
	for i, sub := range subs {
		sub.requireReconnect("DRAINING")
		require.NoError(t, fx.resume(nthStream(i%streams), sub.position).skipTo(lastPositions[i%streams].Sequence))
	}
}

// A draining server should send the HTTP/2 GOAWAY frame before it sends subscribers the
// Reconnect notice. Otherwise clients would retry on the same connection. grpc-go does not
// report when GOAWAY is sent, so the server can only delay the Reconnect notices briefly.
// Because the order depends on timing, the test does not run in parallel and tolerates some
// early notices.
func TestDrain_SendsGoAwayBeforeReconnect(t *testing.T) {
	fx := newFixture(t, sqlite(t), drainGrace(testenv.Timeout))
	const calls = 400
	client := dialRaw(t, fx.replicaB.Addr)
	client.startCalls(calls, fanfarev1.FanfareService_Subscribe_FullMethodName, live(testStream))
	fx.awaitSubscribers(calls)
	fx.subscribe(live(testStream)).awaitCaughtUp()
	require.NoError(t, fx.replicaB.Drain(fx.ctx))
	state := client.awaitClosed()
	require.Greater(t, state.reconnectsAfterGoAway, state.reconnectsBeforeGoAway)
}

// Stalled calls must not block shutdown, and the store must stay open until the calls
// that are replaying frames have ended.
func TestDrain_EndsStalledAndReplayingCalls(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		var logs testenv.Logs
		fx := newFixture(t, db, smallTail, drainGrace(500*time.Millisecond), func(c *servicetest.Config) { c.Logger = logs.Logger() })
		const frames = 200
		fx.publishN(testStream, frames, 4000)
		subs := fx.subscribeN(dial(t, fx.replicaB.Addr), testenv.Scale(6, 50), fromOldest(testStream))
		slowReaders := makeSlice(len(subs)/2, func(i int) <-chan error {
			return async(func() error {
				return subs[i].readUntil(func() bool { time.Sleep(10 * time.Millisecond); return false })
			})
		})
		require.NoError(t, fx.replicaB.Drain(fx.ctx))
		fx.restart()
		require.Empty(t, logs.Lines("level=ERROR"))

		for i, sub := range subs {
			if i < len(slowReaders) {
				requireCode(t, <-slowReaders[i], codes.Unavailable)
			} else {
				require.Error(t, sub.readToEnd())
			}
			require.NoError(t, fx.resume(testStream, sub.position).skipTo(frames))
		}
	})
}

func maxCallAge(age time.Duration) option {
	return func(c *servicetest.Config) { c.Service.MaxCallAge = age }
}

func TestMaxCallAge_EndsIdleAndStalledSubscriptions(t *testing.T) {
	parallel(t)
	const age, frames = 2 * time.Second, 200
	fx := newFixture(t, postgres(t), maxCallAge(age))
	fx.publishN(testStream, frames, 4000)
	stalledSub := fx.subscribeVia(dial(t, fx.replicaB.Addr), fromOldest(testStream))
	// MaxCallAge is jittered, so a newer subscription may expire before stalledSub does.
	// Waiting for two subscriptions in a row to expire guarantees that stalledSub has
	// expired too.
	for range 2 {
		start := time.Now()
		fx.subscribe(live(testStream)).requireReconnect("MAX_CALL_AGE")
		require.GreaterOrEqual(t, time.Since(start), age*9/10)
	}
	stalledSub.requireReconnect("MAX_CALL_AGE")
	require.Less(t, len(stalledSub.frames), frames)
	fx.replicaB = fx.startReplica(fx.db.URL, maxCallAge(0))
	require.NoError(t, fx.resume(testStream, stalledSub.position).skipTo(frames))
}

func TestMaxCallAge_ResumingSubscribersLoseNothing(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), smallTail, maxCallAge(100*time.Millisecond))
	rec := fx.startRecording()
	sent := 0
	publish := func(n int) {
		require.NoError(t, rec.publisher(0).PublishBatch(fx.ctx, makeSlice(n, func(i int) *fanfarev1.FrameInput { return durable(testStream, strconv.Itoa(sent+i)) })))
		sent += n
	}
	publish(300)
	var calls atomic.Int64
	client := func() fanfarev1.FanfareServiceClient {
		calls.Add(1)
		return fx.replicaB.Client
	}
	for range 3 {
		rec.follow(testStream, servicetest.FollowerConfig{Client: client})
		rec.follow(testStream, servicetest.FollowerConfig{Client: client, Start: live(testStream)})
		rec.follow(testStream, servicetest.FollowerConfig{Client: client, ReadDelay: 20 * time.Millisecond})
	}
	for int(calls.Load()) < testenv.Scale(50, 200) {
		publish(3)
	}
	rec.finish()
}

func TestMaxCallAge_LockedStreamDoesNotStallPublishPipeline(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), maxCallAge(100*time.Millisecond))
	fx.publishAll(durable(testStream, "first"))
	release, err := fx.db.LockStream(fx.ctx, testStream)
	require.NoError(t, err)
	defer release()
	call, err := fx.replicaA.Client.PublishPipeline(fx.ctx)
	require.NoError(t, err)
	requirePublished := func(id uint64) {
		ack, err := call.Recv()
		require.NoError(t, err)
		require.Equal(t, id, ack.GetRequestId())
		require.Nil(t, ack.GetError())
	}
	require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: durable(testStream, "locked")}))
	for range 2 { // the age is jittered, so one newer call could expire first
		fx.subscribe(live(otherStream)).requireReconnect("MAX_CALL_AGE")
	}
	require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{RequestId: 2, Frame: durable(otherStream, "x")}))
	requirePublished(2)
	release()
	requirePublished(1)
}

// When the server ends a PublishPipeline call, exactly the acknowledged frames are stored,
// so the client can resend the rest without creating duplicates.
func TestDrain_PublishPipelineAcknowledgesAllStoredFrames(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db, drainGrace(testenv.Timeout))
		call, err := fx.replicaB.Client.PublishPipeline(fx.ctx)
		require.NoError(t, err)
		var drainResult <-chan error
		var sent, acked uint64
		for ; ; acked++ {
			for ; sent < acked+20; sent++ {
				_ = call.Send(&fanfarev1.PublishPipelineRequest{RequestId: sent, Frame: durable(testStream, "x")}) // Recv reports errors
			}
			ack, err := call.Recv()
			if err != nil {
				requireStatus(t, err, codes.Unavailable, "DRAINING")
				break
			}
			require.Equal(t, acked, ack.GetRequestId())
			require.Equal(t, acked+1, ack.GetPublished().GetPosition().GetSequence())
			if acked == 100 {
				drainResult = async(func() error { return fx.replicaB.Drain(fx.ctx) })
			}
		}
		require.NoError(t, <-drainResult)
		fx.restart()
		require.Equal(t, acked, fx.getStream(testStream).GetHead().GetSequence())
	})
}

// A replica must shut down even if the database stops responding. The proxy keeps the
// connections open, and the store's own timeouts are longer than the test's deadline, so
// the test passes only if the replica aborts its connections.
func TestDrain_DatabaseUnresponsive(t *testing.T) {
	parallel(t)
	frame := durable(testStream, "in flight")
	for name, call := range map[string]func(context.Context, fanfarev1.FanfareServiceClient) error{
		"Publish": func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
			_, err := c.Publish(ctx, &fanfarev1.PublishRequest{Frame: frame})
			return err
		},
		"PublishBatch": func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
			_, err := c.PublishBatch(ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{frame, frame}})
			return err
		},
		"PublishPipeline": func(ctx context.Context, c fanfarev1.FanfareServiceClient) error {
			stream, err := c.PublishPipeline(ctx)
			if err == nil {
				err = stream.Send(&fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: frame})
			}
			for err == nil {
				_, err = stream.Recv()
			}
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			db := postgres(t)
			proxy := pgtest.Proxy(t, db.URL)
			r := servicetest.Start(t, proxy.URL(db.URL), func(c *servicetest.Config) {
				c.Service.DrainDelay, c.Service.DrainGrace = -1, time.Millisecond
			})
			querySent := proxy.HoldReply("in flight")
			result := async(func() error { return call(t.Context(), r.Client) })
			<-querySent
			proxy.Blackhole(pgtest.BothWays)
			select {
			case err := <-async(func() error { return errors.Join(r.Drain(t.Context()), r.Stop()) }):
				require.NoError(t, err)
			case <-time.After(14 * time.Second): // pgx gives up on a connection after 15 s
				proxy.Cut()
				t.Fatal("shutdown is waiting for the database")
			}
			require.Error(t, <-result)
		})
	}
}
