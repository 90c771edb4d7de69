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

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

func loadedRevocations() *auth.Revocations {
	r := auth.NewRevocations()
	r.MarkLoaded()
	return r
}

func TestRevocations_UnavailableUntilLoaded(t *testing.T) {
	t.Parallel()
	s := configuredServer(nil, Config{Verifier: testVerifier(t), Revocations: auth.NewRevocations()})
	_, err := s.Authenticate(t.Context(), "Bearer "+signToken(t, subscribeGrant("alice", "chat")))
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
