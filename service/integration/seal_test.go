package integration

import (
	"errors"
	"io"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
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

// The frames of one message reach the store together, so the seal could share a commit with the
// frame that fails.
func TestSealStream_PipelineRefusesIncompleteStream(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newFixture(t, db)
		// send makes a new call with one message, and returns the reason for each frame's error.
		send := func(frames ...*fanfarev1.FrameInput) []string {
			call, err := fx.replicaA.Client.PublishPipeline(fx.ctx)
			require.NoError(t, err)
			require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{Frame: frames[0], MoreFrames: frames[1:], IndependentFrames: true}))
			require.NoError(t, call.CloseSend())
			reasons := make([]string, len(frames))
			for response, err := call.Recv(); !errors.Is(err, io.EOF); response, err = call.Recv() {
				require.NoError(t, err)
				for _, r := range append(response.GetMoreResponses(), response) {
					if e := r.GetError(); e != nil {
						reasons[r.GetRequestId()] = clientlib.ReasonName(e.GetReason())
					}
				}
			}
			return reasons
		}
		for reason, spoil := range map[string]func(*fanfarev1.FrameInput){
			"INVALID_FIELD":      func(f *fanfarev1.FrameInput) { f.EventType = "fanfare.gap" },
			"EXPECTATION_FAILED": func(f *fanfarev1.FrameInput) { f.ExpectedSequence = new(uint64(7)) },
			"KEY_CONFLICT":       func(f *fanfarev1.FrameInput) { f.IdempotencyKey = "1" },
		} {
			stream := backlog.StreamName{Channel: "answers", Scope: reason}
			first, rejected, last := durable(stream, "1"), durable(stream, "2"), durable(stream, "3")
			first.IdempotencyKey, last.Seal = "1", true
			spoil(rejected)
			require.Equal(t, []string{"", reason, "STREAM_INCOMPLETE"}, send(first, rejected, last))
			require.Equal(t, []string{"", reason, "STREAM_INCOMPLETE"}, send(first, rejected, last), "a resend after lost responses")
			require.False(t, fx.getStream(stream).GetSealed())

			require.Equal(t, []string{"", ""}, send(durable(stream, "2"), last))
			page := fx.readFrames(stream, nil)
			require.Equal(t, []string{"1", "2", "3"}, payloads(page.GetFrames()))
			require.True(t, page.GetSealed())
		}
	})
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

func TestSealStream_KeepsLongAnswerWhole(t *testing.T) {
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, func(c *servicetest.Config) { c.Backlog = nil })
		fx.publishN(testStream, 1500, 0)
		fx.sealStream(testStream)
		sub := fx.subscribe(fromOldest(testStream))
		sub.requireSequences(1, 1500)
		require.Empty(t, sub.gaps())

		fx.setPolicyAndAwaitOldest(&fanfarev1.Policy{Channel: testStream.Channel, Backlog: new(uint64(1000))}, 501)
		fx.subscribe(fromOldest(testStream)).requireGap(fanfarev1.GapReason_GAP_REASON_TRIMMED)
		require.NotNil(t, fx.readFrames(testStream, nil).GetGap())
	})
}
