package service

import (
	"context"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/limits"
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
	grant.Permissions = auth.Permissions{Subscribe: wildcard, Publish: wildcard, Seal: wildcard, Enqueue: wildcard, Work: wildcard, Admin: true, Edge: true}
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
		// Use up Alice's quotas. PublishPipeline counts as her one call. The Session call and the
		// subscription within it count as her two subscriptions.
		_, err := client.PublishPipeline(ctx)
		require.NoError(t, err)
		session, err := client.Session(ctx)
		require.NoError(t, err)
		require.NoError(t, session.SendMsg(validRequests[fanfarev1.FanfareService_Session_FullMethodName]))

		for method, m := range methods {
			synctest.Wait()
			if m.readsRevocations {
				require.Equal(t, "ok", fx.callOutcome(t, aliceCtx, method))
			} else if !m.Public {
				require.Equal(t, "LIMIT_REACHED", fx.callOutcome(t, aliceCtx, method), method)
				require.Equal(t, "ok", fx.callOutcome(t, bobCtx, method), method)
			}
		}
		// The subscription quota rejected two methods: Subscribe and Session.
		require.EqualValues(t, 3, fx.cfg.Rejections.Counts()[limits.QuotaSubscriptions])
		require.Contains(t, fx.log.String(), "sub:alice")
		cancel()
		for method := range methods {
			synctest.Wait()
			require.Equal(t, "ok", fx.callOutcome(t, aliceCtx, method), method)
		}
	})
}

type slowLoadStore struct{ backlog.Store }

func (s slowLoadStore) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	time.Sleep(10 * time.Millisecond)
	return s.Store.Load(ctx, origin, requests)
}

func TestQuota_CountsWaitingReadsOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const method, calls = fanfarev1.FanfareService_GetStream_FullMethodName, 8
		fx, ctx := newQuotaFixture(t, limits.Quota{Calls: calls}), tenantContext(t, "alice")
		fx.Server.store = slowLoadStore{fx.Server.store}
		var wg sync.WaitGroup
		for range calls {
			wg.Go(func() { assert.Equal(t, "ok", fx.callOutcome(t, ctx, method)) })
			synctest.Wait()
		}
		wg.Wait()
	})
}

// Backend instances often share a subject, so a frozen instance must not delay the others.
func TestQuota_StalledCallsDoNotDelayIdentity(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newQuotaFixture(t, limits.Quota{})
		for method := range methods {
			ctx, cancel := context.WithCancel(tenantContext(t, "alice"))
			for range grpcsend.MaxUnreadResponses {
				_, err := fx.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, method) // never sends a request
				require.NoError(t, err)
			}
			synctest.Wait()
			assert.Equal(t, "ok", fx.callOutcome(t, ctx, method), method)
			cancel()
		}
	})
}

// A client that reads no responses delays only its own identity's calls on its own connection.
func TestQuota_UnreadResponsesDoNotDelayOthers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const method = fanfarev1.FanfareService_ReadFrames_FullMethodName
		fx, aliceCtx := newQuotaFixture(t, limits.Quota{}), tenantContext(t, "alice")
		listener, otherConn := bufconn.Listen(64<<10), fx.conn
		serveOn(t, fx.Server, listener)
		fx.conn = dialInMemory(t, listener, insecure.NewCredentials(), grpc.WithStaticStreamWindowSize(64<<10))
		fx.store.size = 100 << 10 // more than the flow-control window
		for range 2 * grpcsend.MaxUnreadResponses {
			stream, err := fx.conn.NewStream(aliceCtx, &grpc.StreamDesc{}, method)
			require.NoError(t, err)
			require.NoError(t, stream.SendMsg(validRequests[method]))
		}
		synctest.Wait()
		ctx, cancel := context.WithTimeout(aliceCtx, time.Second)
		defer cancel()
		_, err := fx.call(ctx, method, validRequests[method])
		require.Equal(t, codes.DeadlineExceeded, status.Code(err))
		assert.Equal(t, "ok", fx.callOutcome(t, tenantContext(t, "bob"), method), "another identity")
		// A call that would wait must not keep a large request in memory.
		assert.Equal(t, "INVALID_FIELD", fx.requestOutcome(t, tenantContext(t, "alice"), method, &fanfarev1.ReadFramesRequest{Channel: strings.Repeat("x", 1<<20)}))
		fx.conn = otherConn
		assert.Equal(t, "ok", fx.callOutcome(t, tenantContext(t, "alice"), method), "another connection")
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
		fanfarev1.FanfareService_Publish_FullMethodName:         &fanfarev1.PublishRequest{Frame: frame},
		fanfarev1.FanfareService_PublishBatch_FullMethodName:    &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{frame}},
		fanfarev1.FanfareService_PublishPipeline_FullMethodName: &fanfarev1.PublishPipelineRequest{RequestId: 1, Frame: frame},
		fanfarev1.TaskService_Enqueue_FullMethodName:            &fanfarev1.EnqueueRequest{Channel: "chat", Group: "lobby", Payload: frame.Payload},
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

func TestQuota_PipelinedFramesWithTimeoutsDoNotWait(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newQuotaFixture(t, limits.Quota{PublishRate: 1 << 10})
		call, err := fanfarev1.NewFanfareServiceClient(fx.conn).PublishPipeline(tenantContext(t, "alice"))
		require.NoError(t, err)
		// Each frame counts as 256 bytes, so four fit in a second. Refused frames must not count.
		for range 2 {
			start := time.Now()
			for i := range 10 {
				require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{Frame: newLobbyFrame(), TimeoutsMs: []uint32{60_000}}))
				response, err := call.Recv()
				require.NoError(t, err)
				require.Equal(t, i >= 4, response.GetError().GetReason() == fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED)
			}
			require.Zero(t, time.Since(start))
			time.Sleep(time.Second)
		}
	})
}

func TestQuota_QueueCountsWholePipelineMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newQuotaFixture(t, limits.Quota{PublishRate: 1 << 10})
		ctx, cancel := context.WithCancel(tenantContext(t, "alice"))
		defer cancel()
		calls := make([]fanfarev1.FanfareService_PublishPipelineClient, 9)
		for i := range calls {
			var err error
			calls[i], err = fanfarev1.NewFanfareServiceClient(fx.conn).PublishPipeline(ctx)
			require.NoError(t, err)
		}
		frame := &fanfarev1.FrameInput{Channel: "chat", Payload: make([]byte, 8<<10)}
		for _, call := range calls { // eight messages of 8 MiB fill the queue
			synctest.Wait()
			require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{Frame: frame, MoreFrames: slices.Repeat([]*fanfarev1.FrameInput{frame}, 1023)}))
		}
		// The refusal ends the call, so that a seal cannot follow the refused frames.
		_ = calls[8].Send(&fanfarev1.PublishPipelineRequest{Frame: &fanfarev1.FrameInput{Channel: "chat", Seal: true}})
		_, err := calls[8].Recv()
		require.Equal(t, "LIMIT_REACHED", reasonOf(err))
		time.Sleep(time.Minute)
		require.False(t, slices.ContainsFunc(fx.store.submissions(), func(p backlog.Publication) bool { return p.Seal }))
	})
}

// Alice floods a store that commits nothing. However many calls she opens, and even if she
// abandons them, she fills only her share of the store's queue. Bob's write still gets in.
func TestQuota_LimitsQueuedWrites(t *testing.T) {
	t.Parallel()
	const calls, share = 8, 8 * 8
	for method, requests := range map[string][]proto.Message{
		fanfarev1.FanfareService_PublishPipeline_FullMethodName: slices.Repeat([]proto.Message{publishRequest(1, "chat")}, share),
		fanfarev1.FanfareService_PublishBatch_FullMethodName:    {&fanfarev1.PublishBatchRequest{Frames: slices.Repeat([]*fanfarev1.FrameInput{newLobbyFrame()}, share/2)}},
		fanfarev1.TaskService_Work_FullMethodName:               append([]proto.Message{workStartRequest(0)}, slices.Repeat([]proto.Message{completeTaskRequest}, share)...),
		fanfarev1.TaskService_CompleteTask_FullMethodName:       {completeTaskRequest.GetComplete()},
	} {
		t.Run(path.Base(method), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fx := newQuotaFixture(t, limits.Quota{Calls: calls})
				const latency = time.Second
				fx.taskStore.latency = latency
				fx.store.onSubmit = func(_ context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
					time.AfterFunc(latency, func() { done(backlog.Outcome{}, nil) })
				}
				sendAndAbandon := func(subject string) (totalWrites int) {
					ctx, cancel := context.WithCancel(tenantContext(t, subject))
					stream, err := fx.conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
					require.NoError(t, err)
					for _, request := range requests {
						require.NoError(t, stream.SendMsg(request))
					}
					if !methods[method].Streaming {
						require.NoError(t, stream.CloseSend())
					}
					synctest.Wait()
					cancel()
					synctest.Wait()
					return len(fx.store.submissions()) + int(fx.taskStore.updateCount.Load())
				}
				for range share {
					sendAndAbandon("alice")
				}
				require.Equal(t, share, sendAndAbandon("alice"))
				withBob := sendAndAbandon("bob")
				require.Greater(t, withBob, share)
				time.Sleep(2 * latency)
				require.Greater(t, sendAndAbandon("alice"), withBob, "finished writes must not count")
				time.Sleep(2 * latency)
			})
		})
	}
}
