package service

import (
	"context"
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
	all := []auth.Permission{{Channel: "*", Scope: "*"}}
	for want, permissions := range map[time.Duration]auth.Permissions{0: {Publish: all}, time.Second: {Ephemeral: all}} {
		synctest.Test(t, func(t *testing.T) {
			s := &Server{cfg: Config{}.withDefaults()}
			identity, err := testVerifier(t).Verify(t.Context(), signToken(t, auth.Grant{Lifetime: testLifetime, Permissions: permissions}))
			require.NoError(t, err)
			ctx, err := s.acquireQuota(auth.NewContext(context.Background(), identity), fanfarev1.FanfareService_PublishBatch_FullMethodName)
			require.NoError(t, err)
			defer releaseQuota(ctx)
			start := time.Now()
			for range 2 {
				done, err := quotaFromContext(ctx).waitToPublish(ctx, &fanfarev1.PublishBatchRequest{Frames: make([]*fanfarev1.FrameInput, 512)})
				require.NoError(t, err)
				done()
			}
			require.Equal(t, want, time.Since(start).Round(time.Millisecond))
		})
	}
}
