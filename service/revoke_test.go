package service

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

func loadedRevocations() *auth.Revocations {
	r := auth.NewRevocations(time.Hour)
	r.MarkCurrent(time.Now())
	return r
}

func TestRevocations_UnavailableUntilLoaded(t *testing.T) {
	t.Parallel()
	s := configuredServer(nil, Config{Verifier: testVerifier(t), Revocations: auth.NewRevocations(0)})
	_, err := s.Authenticate(t.Context(), "", []string{"Bearer " + signToken(t, subscribeGrant("alice", "chat"))})
	require.Equal(t, codes.Unavailable, status.Code(err))
	s.health.updateState(func(h *healthState) { h.store.err, h.bus.err = nil, nil })
	require.False(t, s.Stats().Ready)
}

func TestRevocation_Session(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx, revocations := newTokenFixture(t, "chat"), loadedRevocations()
		fx.server.cfg.Revocations = revocations
		s := fx.startSession(newConn())
		s.subscribe(1, chatLobby)
		oldToken, revokedAt := signToken(t, subscribeGrant("alice", "chat")), time.Now()
		time.Sleep(3 * time.Second)
		s.authenticate(signToken(t, subscribeGrant("alice", "chat")))
		s.readAll()

		revocations.Add("alice", revokedAt, revokedAt.Add(time.Hour))
		s.readAll()
		s.requireRunning() // only the session's first token is revoked
		s.authenticate(oldToken)
		requireReason(t, s.requireEndsAfter(0), "TOKEN_EXPIRED")
	})
}

// A call is authenticated when its headers arrive, but the client decides when the request follows.
func TestRevocation_AppliesToDelayedRequest(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		revocations := loadedRevocations()
		conn := serveInMemory(t, configuredServer(nil, Config{Verifier: testVerifier(t), Revocations: revocations}), insecure.NewCredentials())
		token := signToken(t, auth.Grant{Subject: "alice", Lifetime: time.Hour, Permissions: auth.Permissions{Admin: true}})
		call, err := conn.NewStream(withAuthorization(t.Context(), "Bearer "+token), &grpc.StreamDesc{}, fanfarev1.FanfareService_Revoke_FullMethodName)
		require.NoError(t, err)
		synctest.Wait()
		revocations.Add("alice", time.Now(), time.Now().Add(time.Hour))
		require.NoError(t, call.SendMsg(&fanfarev1.RevokeRequest{Subject: "bob"}))
		requireReason(t, call.RecvMsg(&fanfarev1.RevokeResponse{}), "TOKEN_EXPIRED")
	})
}

// newRevocationFixture returns a fixture whose revocations become stale after one second.
func newRevocationFixture(t *testing.T) (*fixture, *auth.Revocations) {
	fx, revocations := newTokenFixture(t, "chat"), auth.NewRevocations(time.Second)
	revocations.MarkCurrent(time.Now())
	fx.server.cfg.Revocations, fx.server.cfg.Heartbeat = revocations, time.Second
	fx.server.sendPool.IdleInterval = time.Second
	return fx, revocations
}

func TestStaleRevocations_PauseSubscriptions(t *testing.T) {
	t.Parallel()
	for _, revoked := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			fx, revocations := newRevocationFixture(t)
			call, session := fx.subscribe(chatLobby, newConn()), fx.startSession(newConn())
			session.subscribe(1, chatLobby)
			requireFrames := func(n int) {
				call.readAll()
				call.requireFrames(n)
				session.readAll()
				session.requireFrames(1, n)
			}
			fx.publish(chatLobby, 1)
			requireFrames(1)

			time.Sleep(time.Second)
			fx.publish(chatLobby, 1)
			requireFrames(1)
			session.subscribe(2, chatLobby)
			require.EqualValues(t, codes.Unavailable, session.requireEnded(2).GetCode())
			session.authenticate(signToken(t, subscribeGrant("alice", "chat")))
			require.NotNil(t, session.readExactlyOne().GetAuthenticated())
			heartbeats := len(call.heartbeats())
			time.Sleep(time.Second)
			require.NotNil(t, session.readExactlyOne().GetHeartbeat())
			requireFrames(1)
			require.Len(t, call.heartbeats(), heartbeats+1)

			if !revoked {
				revocations.MarkCurrent(time.Now())
				requireFrames(2)
				return
			}
			revocations.Add("alice", time.Now(), time.Now().Add(time.Hour))
			revocations.MarkCurrent(time.Now())
			requireFrames(1)
			requireReason(t, call.requireEndsAfter(0), "TOKEN_EXPIRED")
			requireReason(t, session.requireEndsAfter(0), "TOKEN_EXPIRED")
		})
	}
}

func TestStaleRevocations_PauseWorkersAndPublishers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx, revocations := newRevocationFixture(t)
		conn, ctx := serveInMemory(t, fx.server, insecure.NewCredentials()), tenantContext(t, "alice")
		worker, err := fanfarev1.NewTaskServiceClient(conn).Work(ctx)
		require.NoError(t, err)
		pipeline, err := fanfarev1.NewFanfareServiceClient(conn).PublishPipeline(ctx)
		require.NoError(t, err)
		publish := func() *fanfarev1.Error {
			require.NoError(t, pipeline.Send(&fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: &fanfarev1.FrameInput{Channel: "chat"}}))
			response, err := pipeline.Recv()
			require.NoError(t, err)
			return response.GetError()
		}
		next := func() *fanfarev1.WorkResponse {
			response, err := worker.Recv()
			require.NoError(t, err)
			return response
		}

		time.Sleep(time.Second)
		require.EqualValues(t, codes.Unavailable, publish().GetCode())
		require.NoError(t, worker.Send(workStartRequest(1)))
		require.NotNil(t, next().GetStarted())
		requireProtoEqual(t, &fanfarev1.Status{}, next().GetStatus())
		require.NotNil(t, next().GetHeartbeat())
		require.NoError(t, worker.Send(completeTaskRequest))
		require.EqualValues(t, codes.Unavailable, next().GetResult().GetError().GetCode())
		require.NotNil(t, next().GetHeartbeat())

		revocations.MarkCurrent(time.Now())
		require.True(t, next().GetStatus().GetListening())
		require.NotNil(t, next().GetClaim())
		require.Nil(t, publish())
	})
}

func TestRevocationReporter_ListsSubjectsOnlyForEdges(t *testing.T) {
	t.Parallel()
	for _, isEdge := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			revocations := loadedRevocations()
			reporter := &revocationReporter{revocations: revocations, mayList: func() bool { return isEdge }}
			revoke := func(subject string) time.Time {
				time.Sleep(time.Minute)
				revocations.Add(subject, time.Now(), time.Now())
				return time.Now()
			}
			next := func(subject string) *fanfarev1.RevocationReport {
				field, reported := reporter.next()
				reporter.onSent(reported)
				var response fanfarev1.WatchResponse
				require.NoError(t, proto.Unmarshal(field, &response))
				if listed := response.GetRevocations().GetListed(); isEdge {
					require.Len(t, listed, 1)
					require.Equal(t, subject, listed[0].GetSubject())
				} else {
					require.Empty(t, listed)
				}
				return response.GetRevocations()
			}
			newestUnlisted := map[bool]time.Time{true: revoke("alice"), false: revoke("bob")}[isEdge]
			first := next("bob")
			require.True(t, first.GetIncomplete())
			require.WithinDuration(t, newestUnlisted, first.GetNewest().AsTime(), 0)
			require.False(t, reporter.isDue())
			revoke("carol")
			require.Equal(t, !isEdge, next("carol").GetIncomplete())
		})
	}
}
