package service

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

func TestAuth_EphemeralPermissionAndSender(t *testing.T) {
	t.Parallel()
	lobby := []auth.Permission{{Channel: "chat", Scope: "lobby"}}
	ephemeral, publish := auth.Permissions{Ephemeral: lobby, Seal: lobby}, auth.Permissions{Publish: lobby}
	const largest = maxEphemeralOnlyBytes - len("chatlobby")
	type input = fanfarev1.FrameInput
	for name, c := range map[string]struct {
		subject     string
		permissions auth.Permissions
		frame       *input
		want        string
	}{
		"ephemeral frame":  {"ann", ephemeral, &input{Ephemeral: true, Payload: make([]byte, largest)}, "ok"},
		"durable frame":    {"ann", ephemeral, &input{}, "PERMISSION_DENIED"},
		"sealing frame":    {"ann", ephemeral, &input{Seal: true}, "PERMISSION_DENIED"},
		"ephemeral seal":   {"ann", ephemeral, &input{Ephemeral: true, Seal: true}, "INVALID_FIELD"},
		"another scope":    {"ann", ephemeral, &input{Ephemeral: true, Scope: "2"}, "PERMISSION_DENIED"},
		"large payload":    {"ann", ephemeral, &input{Ephemeral: true, Payload: make([]byte, largest+1)}, "PERMISSION_DENIED"},
		"large header":     {"ann", ephemeral, &input{Ephemeral: true, Headers: map[string]string{"a": strings.Repeat("x", largest)}}, "PERMISSION_DENIED"},
		"forged sender":    {"", ephemeral, &input{Ephemeral: true, Headers: map[string]string{"fanfare.sender": "bob"}}, "INVALID_FIELD"},
		"large by publish": {"ann", publish, &input{Ephemeral: true, Payload: make([]byte, largest+1)}, "ok"},
		"longest subject":  {strings.Repeat("a", 255), publish, &input{}, "ok"},
		"long subject":     {strings.Repeat("a", 256), publish, &input{}, "INVALID_FIELD"},
		"odd subject":      {"ann\nbob", publish, &input{}, "INVALID_FIELD"},
		"no subject":       {"", publish, &input{}, "ok"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newAuthFixture(t)
			ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, auth.Grant{Subject: c.subject, Lifetime: testLifetime, Permissions: c.permissions}))
			c.frame.Channel, c.frame.Scope = "chat", "lobby"+c.frame.GetScope()
			typing := &input{Channel: "chat", Scope: "lobby", Ephemeral: true}
			for method, request := range map[string]proto.Message{
				fanfarev1.FanfareService_Publish_FullMethodName:         &fanfarev1.PublishRequest{Frame: c.frame},
				fanfarev1.FanfareService_PublishBatch_FullMethodName:    &fanfarev1.PublishBatchRequest{Frames: []*input{typing, c.frame}},
				fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{Frame: c.frame},
			} {
				assert.Equal(t, c.want, fx.requestOutcome(t, ctx, method, request), method)
			}
			require.Equal(t, c.want == "ok", len(fx.store.submissions()) > 0)
			for _, p := range fx.store.submissions() {
				assert.Equal(t, c.subject, p.Sender)
			}
		})
	}
}

// At the default rate of 8 MiB/s, 512 frames use up the burst and 512 more take a second.
func TestQuota_EphemeralOnlyFramesCostMore(t *testing.T) {
	t.Parallel()
	chat, other := []auth.Permission{{Channel: "chat"}}, []auth.Permission{{Channel: "other"}}
	frame := &fanfarev1.FrameInput{Channel: "chat", Ephemeral: true}
	for _, c := range []struct {
		permissions auth.Permissions
		want        time.Duration
	}{
		{auth.Permissions{Ephemeral: chat, Publish: chat}, 0},
		{auth.Permissions{Ephemeral: chat}, time.Second},
		{auth.Permissions{Ephemeral: chat, Publish: other}, time.Second},
	} {
		for _, requests := range [][]proto.Message{
			slices.Repeat([]proto.Message{&fanfarev1.PublishRequest{Frame: frame}}, 1024),
			slices.Repeat([]proto.Message{&fanfarev1.PublishBatchRequest{Frames: slices.Repeat([]*fanfarev1.FrameInput{frame}, 512)}}, 2),
			slices.Repeat([]proto.Message{frame}, 1024), // a pipeline
		} {
			synctest.Test(t, func(t *testing.T) {
				s := &Server{cfg: Config{}.withDefaults()}
				identity, err := testVerifier(t).Verify(t.Context(), signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: c.permissions}))
				require.NoError(t, err)
				ctx, err := s.acquireQuota(auth.NewContext(context.Background(), identity), fanfarev1.FanfareService_PublishBatch_FullMethodName)
				require.NoError(t, err)
				defer releaseQuota(ctx)
				start := time.Now()
				for _, request := range requests {
					done, err := quotaFromContext(ctx).waitToPublish(ctx, request)
					require.NoError(t, err)
					done()
				}
				assert.Equal(t, c.want, time.Since(start).Round(10*time.Millisecond), "%T with %+v", requests[0], c.permissions)
			})
		}
	}
}
