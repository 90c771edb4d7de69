package integration

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSubscribe_ReceivesFramePublishedRightAfterSubscribed(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noPeriodicResync)
		for i := range testenv.Scale(40, 300) {
			sub := fx.subscribe(live(nthStream(i)))
			fx.publishAndExpectMarker(nthStream(i), sub)
			sub.cancel()
		}
	})
}

// Each round publishes a single frame, because a later frame would wake the subscriber and
// hide a missed wake-up for the first frame.
func TestSubscribe_RacesWithPublish(t *testing.T) {
	random := testenv.NewRandom(t)
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noPeriodicResync)
		clients := []fanfarev1.FanfareServiceClient{fx.replicaB.Client, sessionClient(t, fx.replicaB)}
		concurrently(t, 10, func(worker int) error {
			for round := range testenv.Scale(12, 100) {
				// Each stream is used for two rounds. It is new in the first round, and
				// already in the replica's memory in the second.
				s, sequence := nthStream(1000*worker+round/2), uint64(1+round%2)
				publishResult := async(func() error {
					time.Sleep(random.Duration(3 * time.Millisecond))
					return fx.tryPublish(durable(s, "x"))
				})
				sub, err := fx.trySubscribe(fx.ctx, clients[worker%2], fromOldest(s))
				if err != nil {
					return err
				}
				if err := errors.Join(sub.skipTo(sequence), <-publishResult); err != nil {
					return err
				}
				sub.cancel()
			}
			return nil
		})
	})
}

// A subscriber must receive frames that commit while its stream is being loaded. The
// proxy holds back the load query's result until new frames have committed, so the result
// is stale when it reaches the replica.
func TestSubscribe_FramesCommittedDuringLoad(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	proxy, conn := fx.startWithPoolProxy(), fx.dialSQL()
	head := fx.publish(durable(nthStream(1), "head"))
	for i, request := range []*fanfarev1.SubscribeRequest{fromOldest(nthStream(0)), after(nthStream(1), head)} {
		s := nthStream(i)
		querySent := proxy.HoldReply(s.Channel)
		var sub *subscription
		subscribeResult := async(func() (err error) {
			sub, err = fx.trySubscribe(fx.ctx, fx.replicaB.Client, request)
			return err
		})
		select {
		case <-querySent:
		case err := <-subscribeResult:
			t.Fatalf("Subscribe returned without loading the stream: %v", err)
		}
		testenv.Eventually(t, "the load query to finish", func() bool {
			return pgtest.Query[bool](t, conn, `select bool_and(state = 'idle') from pg_stat_activity
				where datname = current_database() and application_name like 'fanfare-load%'`)
		})
		fx.publishN(s, 3, 0)
		proxy.Restore()
		require.NoError(t, <-subscribeResult)
		sub.requirePayloads("0", "1", "2")
		fx.publishAndExpectMarker(s, sub)
	}
}

func TestSubscribe_WaitsForListener(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy := fx.startWithListenerProxy()
	proxy.Refuse()
	proxy.Cut()
	fx.awaitListening(false)

	var sub *subscription
	subscribeResult := async(func() (err error) {
		sub, err = fx.trySubscribe(fx.ctx, fx.replicaB.Client, live(testStream))
		return err
	})
	ctx, cancel := context.WithTimeout(fx.ctx, 200*time.Millisecond)
	defer cancel()
	_, err := fx.trySubscribe(ctx, fx.replicaB.Client, live(testStream))
	require.Contains(t, []codes.Code{codes.DeadlineExceeded, codes.Unavailable}, status.Code(err))

	proxy.Restore()
	require.NoError(t, <-subscribeResult)
	fx.publishAndExpectMarker(testStream, sub)
	fx.awaitSubscribers(1)
}

// Half of the calls time out within milliseconds, which must not affect the other calls.
func TestSubscribe_BurstAtStartup(t *testing.T) {
	random := testenv.NewRandom(t)
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		subs := make([]*subscription, testenv.Scale(50, 200))
		concurrently(t, 2*len(subs), func(i int) (err error) {
			if i%2 == 0 {
				subs[i/2], err = fx.trySubscribe(fx.ctx, fx.replicaB.Client, live(nthStream(i/2)))
				return err
			}
			ctx, cancel := context.WithTimeout(fx.ctx, random.Duration(10*time.Millisecond))
			defer cancel()
			_, _ = fx.trySubscribe(ctx, fx.replicaB.Client, live(nthStream(i)))
			return nil
		})
		fx.publishToStreams(len(subs), "x")
		for _, sub := range subs {
			sub.requirePayloads("x")
		}
	})
}

func TestSubscribe_ReplayPrecedesLiveFrames(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, func(c *servicetest.Config) { c.Hub.TailFrames, c.Hub.PageFrames = 50, 50 })
		const storedFrames = 200
		fx.publishN(testStream, storedFrames, 4000)
		sub := fx.subscribeVia(dial(t, fx.replicaB.Addr), fromOldest(testStream))
		sub.requireSequences(1, 10)

		// The subscriber is stalled in the middle of its replay.
		for i := range 10 {
			fx.publish(ephemeral(testStream, strconv.Itoa(2*i)))
			fx.publish(durable(testStream, strconv.Itoa(2*i+1)))
		}
		sub.awaitCaughtUp()
		require.GreaterOrEqual(t, sub.position.Sequence, uint64(storedFrames))
		sub.requireSequences(11, storedFrames)
		sub.requirePayloads(makeSlice(20, strconv.Itoa)...)
		fx.publishAndExpectMarker(testStream, sub)
		require.Len(t, sub.notices, 1, "CaughtUp must be the only notice")
	})
}

func TestSubscribe_ConcurrentPublishersShareOneOrder(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		recorder := fx.startRecording()
		for i := range 4 {
			recorder.follow(testStream, servicetest.FollowerConfig{Client: fx.randomClient, ReconnectEvery: time.Duration(i) * 100 * time.Millisecond})
		}
		concurrently(t, 16, func(publisher int) error {
			for i := range testenv.Scale(15, 250) {
				// Every other frame is too large to inline in a NOTIFY.
				if _, err := recorder.publisher(publisher).Publish(fx.ctx, durable(testStream, paddedNumber(1000*publisher+i, i%2*9000))); err != nil {
					return err
				}
			}
			return nil
		})
		recorder.follow(testStream, servicetest.FollowerConfig{Client: fx.randomClient})
		recorder.finish()
	})
}

func TestSubscribe_BatchesFramesUpTo64KiB(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	const frames = 3 * 100
	for range 3 {
		fx.publishN(testStream, 99, 1000)
		fx.publishN(testStream, 1, 100_000)
	}
	sub := fx.subscribe(fromOldest(testStream))
	messages := 0
	for received := 0; received < frames; messages++ {
		response, err := sub.call.Recv()
		require.NoError(t, err)
		require.Nil(t, response.GetNotice())
		if len(response.GetFrames()) > 1 {
			require.LessOrEqual(t, proto.Size(response), 64<<10)
		}
		received += len(response.GetFrames())
	}
	require.Less(t, messages, frames/5)
}

func TestSubscribe_HeartbeatsInterleaveWithFrames(t *testing.T) {
	parallel(t)
	random := testenv.NewRandom(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Service.Heartbeat = time.Millisecond })
	subs := fx.subscribeN(fx.replicaB.Client, 4, liveRequests(4)...)
	concurrently(t, len(subs), func(i int) error {
		stopPublishing := repeatInBackground(t, 3*time.Millisecond, func() error { return fx.tryPublish(durable(nthStream(i), paddedNumber(0, random.IntN(20_000)))) })
		defer stopPublishing()
		defer subs[i].cancel()
		return subs[i].readUntil(func() bool { return len(subs[i].frames) >= testenv.Scale(30, 150) && subs[i].heartbeats >= 3 })
	})
}

// Each frame must arrive immediately. A compressor that buffered small messages would
// hold a frame back until the next frame was published.
func TestSubscribe_GzipClient(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	client := dial(t, fx.replicaB.Addr, grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name)))
	sub := fx.subscribeVia(client, live(testStream))
	for i := range 3 {
		_, err := client.Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: durable(testStream, paddedNumber(i, 1000))})
		require.NoError(t, err)
		sub.requirePayloads(strconv.Itoa(i))
	}
}
