package service

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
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

// stuckOutbox cannot publish its revocations.
type stuckOutbox struct {
	backlog.OutboxReader
	minAges []time.Duration
}

func (o *stuckOutbox) FlushRevocations(_ context.Context, minAge time.Duration) error {
	o.minAges = append(o.minAges, minAge)
	return errors.Join(backlog.ErrUnavailable, backlog.ErrRevocationsInOutbox)
}

func TestReadRevocations_FailsUntilFlushed(t *testing.T) {
	t.Parallel()
	outbox := &stuckOutbox{}
	s := configuredServer(nil, Config{Outbox: outbox})
	for _, after := range []*fanfarev1.Position{nil, {Epoch: 1, Sequence: 1}} {
		_, err := s.readRevocations(t.Context(), &fanfarev1.ReadFramesRequest{Channel: backlog.RevocationChannel, After: after})
		require.Contains(t, describeLoopError(err), backlog.ErrRevocationsInOutbox.Error())
	}
	require.Equal(t, []time.Duration{0, revocationFlushDelay}, outbox.minAges)
}

func TestRevocationReader_LogsCauseOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs testenv.Logs
		reader := RevocationReader{
			Revocations: loadedRevocations(),
			Read:        configuredServer(nil, Config{Outbox: &stuckOutbox{}}).readRevocations,
			Watch:       func(context.Context, func()) {},
			OnResult:    func(error) {},
			Logger:      logs.Logger(),
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.NoError(t, reader.Run(ctx))
		require.Len(t, logs.Lines("WARN", backlog.ErrRevocationsInOutbox.Error()), 1)
	})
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

func TestRevocationReader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// The store has one frame per page, and its head is at sequence 3.
		var reads, frames atomic.Int64
		var fault atomic.Value
		fault.Store("")
		reader := RevocationReader{
			Revocations: auth.NewRevocations(0),
			Read: func(ctx context.Context, req *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
				reads.Add(1)
				page := &fanfarev1.ReadFramesResponse{Next: req.GetAfter(), Head: &fanfarev1.Position{Sequence: 3}}
				switch fault.Load() {
				case "hang":
					<-ctx.Done()
					return nil, ctx.Err()
				case "error":
					return nil, errors.New("refused")
				case "no progress":
					page.Head.Sequence++
				case "slow":
					time.Sleep(time.Second)
				}
				if after := req.GetAfter().GetSequence(); after < 3 {
					frames.Add(1)
					page.Frames, page.Next = []*fanfarev1.Frame{{Payload: []byte("alice")}}, &fanfarev1.Position{Sequence: after + 1}
				}
				return page, nil
			},
			Watch:    func(context.Context, func()) {}, // as if the subscription were refused
			OnResult: func(error) {},
			Logger:   slog.New(slog.DiscardHandler),
			Loops:    new(backlog.Loops),
		}
		go func() { _ = reader.Run(t.Context()) }()
		stale := func() bool {
			synctest.Wait()
			return reader.Revocations.Stale(time.Now())
		}
		time.Sleep(20 * time.Second)
		require.False(t, stale())
		require.EqualValues(t, 3+10, reads.Load())
		require.EqualValues(t, 3, frames.Load(), "each frame is read once")

		fault.Store("slow")
		time.Sleep(3500 * time.Millisecond) // a read starts after 2 s and takes 1 s
		fault.Store("error")
		time.Sleep(8499 * time.Millisecond)
		require.False(t, stale())
		time.Sleep(time.Millisecond)
		require.True(t, stale(), "the age counts from the start of the read")

		for _, name := range []string{"hang", "error", "no progress"} {
			fault.Store(name)
			reads.Store(0)
			time.Sleep(70 * time.Second)
			require.True(t, stale(), name)
			require.LessOrEqual(t, reads.Load(), int64(70*4+1), name)
			require.Len(t, LoopWarnings(reader.Loops), 1, name)
			fault.Store("")
			time.Sleep(revocationReadTimeout + revocationRetryDelay)
			require.False(t, stale(), name)
		}
	})
}
