package service

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/limits"
)

func newQuotaFixture(t *testing.T, quota limits.Quota) *authFixture {
	fx := newAuthFixture(t)
	fx.cfg.Quotas = limits.NewQuotas(quota)
	return fx
}

// tenantContext returns a context whose token has all permissions.
func tenantContext(t *testing.T, subject string) context.Context {
	grant := subscribeGrant(subject, "*")
	wildcard := grant.Permissions.Subscribe
	grant.Permissions = auth.Permissions{Subscribe: wildcard, Publish: wildcard, Seal: wildcard, Work: wildcard, Admin: true}
	return withAuthorization(t.Context(), "Bearer "+signToken(t, grant))
}

func TestQuota_CoversEveryMethod(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newQuotaFixture(t, limits.Quota{Subscriptions: 2, Calls: 1})
		client := fanfarev1.NewFanfareServiceClient(fx.conn)
		aliceCtx, bobCtx := tenantContext(t, "alice"), tenantContext(t, "bob")
		ctx, cancel := context.WithCancel(aliceCtx)
		defer cancel()
		// Use up Alice's quotas. PublishStream counts as her one call. The Session call and the
		// subscription within it count as her two subscriptions.
		_, err := client.PublishStream(ctx)
		require.NoError(t, err)
		session, err := client.Session(ctx)
		require.NoError(t, err)
		require.NoError(t, session.SendMsg(validRequests[fanfarev1.FanfareService_Session_FullMethodName]))

		for method, m := range methods {
			synctest.Wait()
			if !m.Public {
				require.Equal(t, "LIMIT_REACHED", fx.callOutcome(t, aliceCtx, method), method)
				require.Equal(t, "ok", fx.callOutcome(t, bobCtx, method), method)
			}
		}
		// The subscription quota rejected two methods: Subscribe and Session.
		require.EqualValues(t, 2, fx.cfg.Rejections.Counts()[limits.QuotaSubscriptions])
		require.Contains(t, fx.log.String(), "sub:alice")
		cancel()
		for method := range methods {
			synctest.Wait()
			require.Equal(t, "ok", fx.callOutcome(t, aliceCtx, method), method)
		}
	})
}

// The quota allows 1 KiB per second and each request carries 1 KiB, so the last of Alice's
// eight requests waits about seven seconds. Bob has his own quota and is not delayed.
func TestQuota_PublishRate(t *testing.T) {
	t.Parallel()
	const rate = 1 << 10
	frame := newLobbyFrame()
	frame.Payload = make([]byte, rate)
	for method, request := range map[string]proto.Message{
		fanfarev1.FanfareService_Publish_FullMethodName:       &fanfarev1.PublishRequest{Frame: frame},
		fanfarev1.FanfareService_PublishBatch_FullMethodName:  &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{frame}},
		fanfarev1.FanfareService_PublishStream_FullMethodName: &fanfarev1.PublishStreamRequest{RequestId: 1, Frame: frame},
		fanfarev1.WorkService_Enqueue_FullMethodName:          &fanfarev1.EnqueueRequest{Channel: "chat", Group: "lobby", Payload: frame.Payload},
	} {
		synctest.Test(t, func(t *testing.T) {
			fx := newQuotaFixture(t, limits.Quota{PublishRate: rate})
			aliceCtx, start := tenantContext(t, "alice"), time.Now()
			var calls sync.WaitGroup
			for range 8 {
				calls.Go(func() {
					_, err := fx.call(aliceCtx, method, request)
					assert.NoError(t, err, method)
				})
			}
			synctest.Wait()
			assert.Equal(t, "ok", fx.callOutcome(t, tenantContext(t, "bob"), method))
			assert.Zero(t, time.Since(start), method)
			calls.Wait()
			requireBetween(t, time.Since(start), 7*time.Second, 8*time.Second)
		})
	}
}
