package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

func (s *subscription) requireSealed(last backlog.Position, wantPayloads ...string) {
	s.t.Helper()
	s.requireClosed(last)
	require.True(s.t, s.notices[len(s.notices)-1].GetClosed().GetSealed())
	require.Equal(s.t, wantPayloads, payloads(s.frames))
}

func (fx *fixture) sealStream(s backlog.StreamName) *fanfarev1.SealStreamResponse {
	fx.t.Helper()
	response, err := fx.replicaA.Client.SealStream(fx.ctx, &fanfarev1.SealStreamRequest{Channel: s.Channel, Scope: s.Scope})
	require.NoError(fx.t, err)
	return response
}

func TestSealStream_Lifecycle(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noPeriodicResync)
		session := servicetest.NewSessionClient(fx.replicaB.Client)
		defer session.Close()
		// subscribeAll opens one subscription with the Subscribe RPC and two on the
		// session. The session gets two because the server can serve both from one shared
		// read position, and that path must report the seal too.
		subscribeAll := func() []*subscription {
			request := fromOldest(testStream)
			return []*subscription{fx.subscribe(request), fx.subscribeVia(session, request), fx.subscribeVia(session, request)}
		}
		subsBeforeSeal := subscribeAll()
		fx.publish(durable(testStream, "first"))
		frame := durable(testStream, "last")
		frame.Seal, frame.IdempotencyKey = true, "key"
		last := fx.publish(frame)
		for _, sub := range subsBeforeSeal {
			sub.requireSealed(last, "first", "last")
		}
		for _, sub := range subscribeAll() {
			require.True(t, sub.subscribed.GetSealed())
			sub.requireSealed(last, "first", "last")
		}
		require.Equal(t, last, fx.publish(frame), "a retry of the sealing frame must return its original position")
		requireStatus(t, fx.tryPublish(durable(testStream, "late")), codes.FailedPrecondition, "STREAM_SEALED")
		require.True(t, fx.sealStream(testStream).GetAlreadySealed())
		require.True(t, fx.getStream(testStream).GetSealed())
		require.True(t, fx.readFrames(testStream, nil).GetSealed())

		require.NoError(t, fx.closeStream(testStream))
		subsBeforeReopen := subscribeAll()
		fx.publish(durable(testStream, "reopened"))
		last = toPosition(fx.sealStream(testStream).GetLast())
		for _, sub := range subsBeforeReopen {
			require.True(t, sub.subscribed.GetClosed())
			sub.requireSealed(last, "reopened")
		}
	})
}

func TestSealStream_DetectedByPollingReplica(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), func(c *servicetest.Config) { c.PollInterval = 20 * time.Millisecond })
	last := fx.publish(durable(testStream, "only"))
	sub := fx.subscribe(fromOldest(testStream))
	fx.sealStream(testStream)
	sub.requireSealed(last, "only")
}
