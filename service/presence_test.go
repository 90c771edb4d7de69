package service

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

func (s *fakeStore) ReportPresence(context.Context, backlog.PresenceBatch) ([]int, error) {
	return nil, nil
}

func (s *fakeStore) Presence(context.Context, backlog.StreamName) ([]backlog.Member, backlog.Position, error) {
	return nil, backlog.Position{}, nil
}

func presenceGrant(subject string) auth.Grant {
	grant := subscribeGrant(subject, "chat", "orders")
	grant.Permissions.Presence = []auth.Permission{{Channel: "chat", Scope: "*"}}
	return grant
}

func joinRequest(request *fanfarev1.SubscribeRequest) *fanfarev1.SessionRequest {
	return &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: request}}}
}

func TestJoin_ChecksPermissionAndMember(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	go func() { _ = fx.Presence().Run(t.Context()) }()
	for _, c := range []struct{ subject, channel, name, info, want string }{
		{"alice", "chat", "", "", "ok"},
		{"alice", backlog.PresencePrefix + "chat", "alice", "", "ok"},
		{"alice", "orders", "", "", "PERMISSION_DENIED"},
		{"alice", "chat", "bob", "", "INVALID_FIELD"},
		{"", "chat", "bob", "", "INVALID_FIELD"},
		{"alice", "chat", "", strings.Repeat("x", backlog.MaxInfoBytes+1), "INVALID_FIELD"},
	} {
		ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, presenceGrant(c.subject)))
		request := &fanfarev1.SubscribeRequest{Channel: c.channel, Join: &fanfarev1.Member{Name: c.name, Info: c.info}}
		assert.Equal(t, c.want, fx.requestOutcome(t, ctx, fanfarev1.FanfareService_Subscribe_FullMethodName, request), "%.40v", c)
		assert.Equal(t, c.want, fx.requestOutcome(t, ctx, fanfarev1.FanfareService_Session_FullMethodName, joinRequest(request)), "%.40v", c)
	}
}

func TestJoin_InSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newTokenFixture(t, "chat")
		s := fx.startSession(newConn())
		s.authenticate(signToken(t, presenceGrant("alice")))
		s.sendSubscribe(joinRequest(&fanfarev1.SubscribeRequest{Channel: "chat", Join: &fanfarev1.Member{}}).GetSubscribe())
		s.subscribe(2, chatLobby)
		s.readAll()
		require.Empty(t, s.subs[1].notices, "the holder is not running, so the join is not confirmed")
		s.requireFrames(2, 0)

		fx.goroutines.Go(func() { _ = fx.server.Presence().Run(t.Context()) })
		s.readAll()
		s.requireFrames(1, 0)

		s.authenticate(signToken(t, subscribeGrant("alice", "chat")))
		require.Equal(t, "PERMISSION_DENIED", ReasonName(s.requireEnded(1).GetReason()))
		s.requireFrames(2, 0)
	})
}

// The default burst of 8 MiB is enough for 64 joins.
func TestJoin_CountsTowardPublishRate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newTokenFixture(t, "chat").server
		account, err := s.cfg.Quotas.Acquire(limits.Caller{ID: "alice"}, limits.QuotaSubscriptions)
		require.NoError(t, err)
		for i := range 65 {
			_, err := s.join(chatLobby, &backlog.Member{Name: "alice"}, account)
			require.Equal(t, i == 64, quotaError(err) != nil, "join %d: %v", i, err)
		}
	})
}
