package integration

import (
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestEphemeral_DeliveredLiveButNeverReplayed(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		subs := []*subscription{fx.subscribeVia(fx.replicaA.Client, live(testStream)), fx.subscribe(fromOldest(testStream))}
		fx.publish(ephemeral(testStream, "e1"))
		require.Zero(t, fx.getStream(testStream).GetHead().GetSequence())
		first := fx.publish(durable(testStream, "d1"))
		positions := fx.publishAll(ephemeral(testStream, "e2"), ephemeral(testStream, "e2"), durable(testStream, "d2"), ephemeral(testStream, ""))
		require.Equal(t, []backlog.Position{{}, {}, {Epoch: first.Epoch, Sequence: 2}, {}}, positions)
		for _, sub := range subs {
			sub.requirePayloads("e1", "d1", "e2", "e2", "d2", "")
		}

		require.Equal(t, []string{"d1", "d2"}, payloads(fx.readFrames(testStream, nil).GetFrames()))
		replaySub, resumedSub := fx.subscribe(fromOldest(testStream)), fx.resume(testStream, first)
		replaySub.requirePayloads("d1", "d2")
		resumedSub.requirePayloads("d2")
		fx.publishAndExpectMarker(testStream, append(subs, replaySub, resumedSub)...)
	})
}

func TestEphemeral_PublishPipelinePreservesOrder(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		sub := fx.subscribe(live(testStream))
		call, err := fx.replicaA.Client.PublishPipeline(fx.ctx)
		require.NoError(t, err)
		const frames = 150
		for i := range frames {
			frame := durable(testStream, strconv.Itoa(i))
			frame.Ephemeral = i%3 != 0
			require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{RequestId: uint64(i), Frame: frame}))
		}
		for range frames {
			ack, err := call.Recv()
			require.NoError(t, err)
			require.Nil(t, ack.GetError())
			if id, position := ack.GetRequestId(), ack.GetPublished().GetPosition(); id%3 == 0 {
				require.Equal(t, id/3+1, position.GetSequence())
			} else {
				require.Nil(t, position)
			}
		}
		sub.requirePayloads(makeSlice(frames, strconv.Itoa)...)

		keyedFrame := ephemeral(testStream, "x")
		keyedFrame.IdempotencyKey = "key"
		require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{RequestId: frames, Frame: keyedFrame}))
		ack, err := call.Recv()
		require.NoError(t, err)
		require.Equal(t, "frame.idempotency_key", ack.GetError().GetField())
	})
}

func TestEphemeral_DeliveredBeforeCloseAndReopensClosedStream(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		last := fx.publish(durable(testStream, "x"))
		sub := fx.subscribe(live(testStream))
		fx.publish(ephemeral(testStream, "before close"))
		require.NoError(t, fx.closeStream(testStream))
		sub.requirePayloads("before close")
		sub.requireClosed(last)

		sub = fx.subscribe(fromOldest(testStream))
		fx.publish(ephemeral(testStream, "after close"))
		sub.requirePayloads("after close")
		require.False(t, fx.getStream(testStream).GetClosed())
		fx.publishAndExpectMarker(testStream, sub)
		require.EqualValues(t, 1, sub.position.Sequence)
		require.NotEqual(t, last.Epoch, sub.position.Epoch)
	})
}

// The first frame of the batch creates the stream, which the replica must then load from the
// store. Ephemeral frames are not stored, so the replica must buffer them during that load.
func TestEphemeral_BurstCreatesStream(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		sub := fx.subscribe(live(testStream))
		frames := makeSlice(backlog.MaxBatchFrames, func(i int) *fanfarev1.FrameInput { return ephemeral(testStream, strconv.Itoa(i)) })
		_, err := fx.replicaA.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: frames})
		require.NoError(t, err)
		fx.publish(durable(testStream, "marker"))
		sub.requirePayloads(append(makeSlice(len(frames), strconv.Itoa), "marker")...)
		require.Empty(t, sub.gaps())
	})
}

// A replica may read a durable frame from the store before it is notified of an earlier
// ephemeral frame. Subscribers must still receive the two frames in publish order.
//
// The test makes replicas read the store often. It publishes large frames, moves
// subscribers between replicas, shortens the interval between periodic reads
// (ResyncInterval), and sends invalid notifications.
func TestEphemeral_StoreReadsPreservePublishOrder(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, func(c *servicetest.Config) { c.Hub.ResyncInterval = 5 * time.Millisecond })
		rec := fx.startRecording()
		for range 3 {
			rec.follow(testStream, servicetest.FollowerConfig{Client: fx.randomClient, ReconnectEvery: 100 * time.Millisecond})
			steadyFollower := rec.follow(testStream, servicetest.FollowerConfig{Client: fx.randomClient})
			require.NoError(t, steadyFollower.AwaitSubscribed(fx.ctx))
		}
		if db.Has(servicetest.Notifications) {
			conn := fx.dialSQL()
			defer repeatInBackground(t, 100*time.Millisecond, func() error {
				_, err := conn.Exec(fx.ctx, "select pg_notify(fanfare._notify_channel(c), 'invalid') from fanfare.announcement_config c")
				return err
			})()
		}
		var lastID atomic.Int64
		// Frames alternate between ephemeral and durable. Every second pair is padded to 6000
		// bytes, so that its durable frame is too large for a notification and must be read
		// from the store.
		nextFrame := func(i int) *fanfarev1.FrameInput {
			frame := durable(testStream, paddedNumber(int(lastID.Add(1)), i/2%2*6000))
			frame.Ephemeral = i%2 == 0
			return frame
		}
		concurrently(t, 3, func(p int) (err error) {
			publisher := rec.publisher(p)
			for round := 0; round < testenv.Scale(8, 1000) && err == nil; round++ {
				err = publisher.PublishBatch(fx.ctx, makeSlice(20, nextFrame))
				for i := 0; i < 4 && err == nil; i++ {
					_, err = publisher.Publish(fx.ctx, nextFrame(i))
				}
			}
			return err
		})
		rec.finish()
	})
}
