package integration

import (
	"context"
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// sessionClient returns a client whose Subscribe calls share one Session.
func sessionClient(t *testing.T, replica *servicetest.Replica) fanfarev1.FanfareServiceClient {
	client := servicetest.NewSessionClient(replica.Client)
	t.Cleanup(client.Close)
	return client
}

// sessionCall is a raw Session RPC, for tests that inspect individual responses.
type sessionCall struct {
	t      *testing.T
	call   fanfarev1.FanfareService_SessionClient
	cancel context.CancelFunc
	// frames and notices are keyed by subscription ID. Session-wide notices have ID 0.
	// Heartbeat notices are omitted.
	frames  map[int][]*fanfarev1.Frame
	notices map[int][]*fanfarev1.SessionResponse
}

func (fx *fixture) openSession(client fanfarev1.FanfareServiceClient) *sessionCall {
	fx.t.Helper()
	ctx, cancel := context.WithCancel(fx.ctx)
	call, err := client.Session(ctx)
	require.NoError(fx.t, err)
	return &sessionCall{t: fx.t, call: call, cancel: cancel, frames: map[int][]*fanfarev1.Frame{}, notices: map[int][]*fanfarev1.SessionResponse{}}
}

func subscribeRequest(id int, request *fanfarev1.SubscribeRequest) *fanfarev1.SessionRequest {
	return &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{
		Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: uint32(id), Request: request},
	}}
}

func unsubscribeRequest(id int) *fanfarev1.SessionRequest {
	return &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Unsubscribe{
		Unsubscribe: &fanfarev1.SessionUnsubscribe{SubscriptionId: uint32(id)},
	}}
}

func (s *sessionCall) send(request *fanfarev1.SessionRequest) {
	s.t.Helper()
	require.NoError(s.t, s.call.Send(request))
}

func (s *sessionCall) recv() error {
	response, err := s.call.Recv()
	if err != nil {
		return err
	}
	ids := response.GetSubscriptionIds()
	if len(ids) == 0 {
		ids = []uint32{0}
	}
	for _, id := range ids {
		s.frames[int(id)] = append(s.frames[int(id)], response.GetFrames()...)
		if response.GetNotice() != nil && response.GetHeartbeat() == nil {
			s.notices[int(id)] = append(s.notices[int(id)], response)
		}
	}
	return nil
}

func (s *sessionCall) readToEnd() (err error) {
	for err == nil {
		err = s.recv()
	}
	return err
}

func (s *sessionCall) awaitNotice(id int, match func(*fanfarev1.SessionResponse) bool) {
	s.t.Helper()
	for !slices.ContainsFunc(s.notices[id], match) {
		require.NoError(s.t, s.recv())
	}
}

// awaitFrames waits until a subscription has n frames, and returns all its payloads.
func (s *sessionCall) awaitFrames(id, n int) []string {
	s.t.Helper()
	for len(s.frames[id]) < n {
		require.NoError(s.t, s.recv())
	}
	return payloads(s.frames[id])
}

// subscribe starts one subscription per request, with IDs counting from 1, and waits until
// every subscription has caught up.
func (s *sessionCall) subscribe(requests ...*fanfarev1.SubscribeRequest) {
	s.t.Helper()
	for i, request := range requests {
		delete(s.frames, i+1)
		delete(s.notices, i+1)
		s.send(subscribeRequest(i+1, request))
	}
	for i := range requests {
		s.awaitNotice(i+1, func(r *fanfarev1.SessionResponse) bool { return r.GetCaughtUp() != nil })
	}
}

// requireSessionResumes opens a new session that continues each subscription of oldSession
// after its last received frame. It checks that the two sessions together received every
// frame. oldSession must have subscribed with liveRequests(streams).
func (fx *fixture) requireSessionResumes(oldSession *sessionCall, streams, framesPerStream int) {
	fx.t.Helper()
	newSession := fx.openSession(fx.replicaA.Client)
	newSession.subscribe(makeSlice(streams, func(i int) *fanfarev1.SubscribeRequest {
		var position backlog.Position
		if received := oldSession.frames[i+1]; len(received) > 0 {
			position = toPosition(received[len(received)-1].GetPosition())
		}
		return after(nthStream(i), position)
	})...)
	for id := 1; id <= streams; id++ {
		require.Equal(fx.t, makeSlice(framesPerStream, strconv.Itoa), payloads(slices.Concat(oldSession.frames[id], newSession.frames[id])))
	}
}

func TestSession_IndependentStartPositions(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	positions := fx.publishN(testStream, 100, 0)
	client := sessionClient(t, fx.replicaB)
	subs := fx.subscribeN(client, 4, fromOldest(testStream), after(testStream, positions[41]), lastN(testStream, 3), live(testStream))
	for i, first := range []uint64{1, 43, 98, 101} {
		subs[i].requireSequences(first, 100)
		subs[i].awaitCaughtUp()
	}
	fx.publishAndExpectMarker(otherStream, fx.subscribeVia(client, live(otherStream)))
	fx.publishAndExpectMarker(testStream, subs...)
}

func TestSession_ReturningCreditUsedRestoresInitialCredit(t *testing.T) {
	parallel(t)
	const limited, unlimited, window = 1, 2, 4096
	fx := newFixture(t, sqlite(t))
	s := fx.openSession(fx.replicaA.Client)
	grant := func(bytes uint64) {
		s.send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Credit{
			Credit: &fanfarev1.SessionCredit{SubscriptionId: limited, Bytes: bytes},
		}})
	}
	receive := func(frames int) {
		for remaining := 2 * frames; remaining > 0; {
			response, err := s.call.Recv()
			require.NoError(t, err)
			require.Nil(t, response.GetEnded())
			remaining -= len(response.GetFrames())
			require.Equal(t, len(response.GetFrames()) > 0 && response.GetSubscriptionIds()[0] == limited, response.GetCreditUsed() > 0)
			grant(response.GetCreditUsed())
		}
	}

	fx.publishN(testStream, 300, 200)
	request := subscribeRequest(limited, fromOldest(testStream))
	request.GetSubscribe().Credit = proto.Uint64(window)
	s.send(request)
	s.send(subscribeRequest(unlimited, fromOldest(testStream)))
	receive(300)
	for _, frame := range []*fanfarev1.FrameInput{
		durable(testStream, ""), ephemeral(testStream, "typing"), durable(testStream, strings.Repeat("x", 1<<20)),
	} {
		fx.publish(frame)
		receive(1)
	}

	// The server ends a subscription whose credit would reach 2^63, which reveals its exact credit.
	// It answers requests in order, so Unsubscribed shows that the first grant was accepted.
	grant(math.MaxInt64 - window)
	s.send(unsubscribeRequest(unlimited))
	s.awaitNotice(unlimited, func(r *fanfarev1.SessionResponse) bool { return r.GetUnsubscribed() != nil })
	require.Empty(t, s.notices[limited], "the credit was above the window")
	grant(1)
	s.send(unsubscribeRequest(limited))
	s.awaitNotice(limited, func(*fanfarev1.SessionResponse) bool { return true })
	require.Equal(t, "credit.bytes", s.notices[limited][0].GetEnded().GetError().GetField(), "the credit was below the window")
}

func TestSession_ClosedStreamFreesSubscriptionID(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	session := fx.openSession(fx.replicaB.Client)
	session.subscribe(live(testStream), live(testStream), live(otherStream))
	positionBeforeClose := fx.publish(durable(testStream, "last"))
	session.awaitFrames(1, 1)
	require.NoError(t, fx.closeStream(testStream))
	for id := 1; id <= 2; id++ {
		session.awaitNotice(id, func(r *fanfarev1.SessionResponse) bool { return r.GetClosed() != nil })
		require.Equal(t, []string{"last"}, payloads(session.frames[id]))
	}

	// Reopen the stream with a "marker" frame, and wait until replica B has seen the new epoch.
	fx.publishAndExpectMarker(testStream, fx.subscribe(fromOldest(testStream)))
	session.subscribe(after(testStream, positionBeforeClose))
	require.Equal(t, gapEpochChanged, session.notices[1][1].GetGap().GetReason())
	require.Equal(t, []string{"marker"}, session.awaitFrames(1, 1))

	fx.publish(durable(otherStream, "unaffected"))
	require.Equal(t, []string{"unaffected"}, session.awaitFrames(3, 1))
	require.Len(t, session.notices[3], 2, "Subscribed and CaughtUp must be the only notices")
}

func TestSession_OutageSendsGapPerSubscriptionAndStatusOnce(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	const streams = 10
	session := fx.openSession(fx.replicaB.Client)
	session.subscribe(slices.Repeat(liveRequests(streams), 2)...)
	for i := range streams {
		fx.publish(ephemeral(nthStream(i), "before"))
		session.awaitFrames(i+1, 1)
	}
	fx.killListener(fx.dialSQL())
	fx.publishToStreams(streams, "after")
	for id := 1; id <= 2*streams; id++ {
		require.Equal(t, []string{"before", "after"}, session.awaitFrames(id, 2))
		session.awaitNotice(id, func(r *fanfarev1.SessionResponse) bool { return r.GetGap().GetReason() == gapEphemeral })
	}
	// The session as a whole gets at most one Status for the outage and one for the recovery.
	require.LessOrEqual(t, len(session.notices[0]), 2)
	for _, notice := range session.notices[0] {
		require.NotNil(t, notice.GetStatus())
	}
}

func TestSession_EvictedAfterWriteTimeout(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), shortWriteTimeout)
	const streams, frames = 3, 50
	client := dial(t, fx.replicaB.Addr)
	stalledSession, activeSession := fx.openSession(client), fx.openSession(client)
	stalledSession.subscribe(liveRequests(streams)...)
	activeSession.subscribe(liveRequests(streams)...)
	for i := range streams {
		fx.publishN(nthStream(i), frames, 8000)
		activeSession.awaitFrames(i+1, frames)
	}
	fx.awaitSubscribers(streams)
	requireStatus(t, stalledSession.readToEnd(), codes.ResourceExhausted, "SLOW_SUBSCRIBER")
	fx.requireSessionResumes(stalledSession, streams, frames)
}

func TestSession_ResumesAfterDrain(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t), drainGrace(testenv.Timeout))
	const streams, frames = 10, 20
	session := fx.openSession(fx.replicaB.Client)
	session.subscribe(liveRequests(streams)...)
	for i := range streams {
		fx.publishN(nthStream(i), frames, 0)
	}
	drainResult := async(func() error { return fx.replicaB.Drain(fx.ctx) })
	requireStatus(t, session.readToEnd(), codes.Unavailable, "DRAINING")
	require.NoError(t, <-drainResult)
	require.Len(t, session.notices[0], 1)
	reconnect := session.notices[0][0].GetReconnect()
	require.Positive(t, reconnect.GetRetryIn().AsDuration())
	require.Nil(t, reconnect.GetResumeAfter())
	fx.requireSessionResumes(session, streams, frames)
}
