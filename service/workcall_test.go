package service

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// fakeTaskStore is a task store that never runs out of tasks. All tasks belong to channel
// "chat" and group "lobby".
type fakeTaskStore struct {
	claimErr error
	// latency is how long UpdateClaim takes to report its result.
	latency                 time.Duration
	claimCount, updateCount atomic.Int64
}

func (f *fakeTaskStore) ClaimTasks(context.Context, backlog.GroupName, int, time.Duration) ([]backlog.Claim, bool, error) {
	if f.claimErr != nil {
		return nil, false, f.claimErr
	}
	return []backlog.Claim{{Task: backlog.Task{ID: f.claimCount.Add(1), Payload: payloadOf(0, 256<<10)}}}, true, nil
}

func (f *fakeTaskStore) UpdateClaim(_ context.Context, _ backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	f.updateCount.Add(1)
	time.AfterFunc(f.latency, func() { done(backlog.ClaimResult{}, nil) })
}

func (*fakeTaskStore) TaskGroup(context.Context, int64) (backlog.GroupName, error) {
	return backlog.GroupName{Channel: "chat", Group: "lobby"}, nil
}

func (*fakeTaskStore) Enqueue(context.Context, backlog.NewTask) (backlog.Enqueued, error) {
	return backlog.Enqueued{}, nil
}

func (*fakeTaskStore) ClaimTask(context.Context, int64, time.Duration) (backlog.Claim, error) {
	return backlog.Claim{}, nil
}

func (*fakeTaskStore) ListTasks(context.Context, backlog.TaskFilter) ([]backlog.Task, bool, error) {
	return nil, false, nil
}

func (*fakeTaskStore) TaskSummary(context.Context) (backlog.TaskSummary, error) {
	return backlog.TaskSummary{}, nil
}

func (*fakeTaskStore) ListGroups(context.Context, string, backlog.GroupName, int) ([]backlog.GroupStats, error) {
	return nil, nil
}

func (*fakeTaskStore) RequeueTask(context.Context, int64) (backlog.Task, error) {
	return backlog.Task{}, nil
}

func (*fakeTaskStore) CancelTask(context.Context, int64) (backlog.Task, error) {
	return backlog.Task{}, nil
}

func workStartRequest(credits uint32) *fanfarev1.WorkRequest {
	return &fanfarev1.WorkRequest{Credits: credits, Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{Channel: "chat", Group: "lobby"}}}
}

var completeTaskRequest = &fanfarev1.WorkRequest{RequestId: 7, Action: &fanfarev1.WorkRequest_Complete{Complete: &fanfarev1.CompleteTaskRequest{TaskId: 1, LeaseToken: "token"}}}

// openWorkCall opens a Work call and sends requests. It must be called inside synctest.Test.
func (fx *fixture) openWorkCall(requests ...*fanfarev1.WorkRequest) fanfarev1.TaskService_WorkClient {
	token := signToken(fx.t, auth.Grant{Lifetime: testLifetime, Permissions: auth.Permissions{Work: []auth.Permission{{Channel: "chat", Scope: "*"}}}})
	synctest.Wait() // for the health service to see that the bus is listening
	client := fanfarev1.NewTaskServiceClient(serveInMemory(fx.t, fx.server, insecure.NewCredentials()))
	stream, err := client.Work(withAuthorization(fx.t.Context(), "Bearer "+token))
	require.NoError(fx.t, err)
	for _, request := range requests {
		require.NoError(fx.t, stream.Send(request))
	}
	synctest.Wait()
	return stream
}

// readAllWorkResponses returns a call's responses, except for heartbeats, and its final
// status. If the call started successfully, the first response acknowledges the start
// request.
func readAllWorkResponses(stream fanfarev1.TaskService_WorkClient) (responses []*fanfarev1.WorkResponse, err error) {
	for {
		response, err := stream.Recv()
		if err != nil {
			return responses, err
		}
		if response.GetHeartbeat() == nil {
			responses = append(responses, response)
		}
	}
}

func TestWork_RejectsLargeRequestButNotLongError(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fail := func(token, message string) *fanfarev1.WorkRequest {
			return &fanfarev1.WorkRequest{Action: &fanfarev1.WorkRequest_Fail{Fail: &fanfarev1.FailTaskRequest{TaskId: 1, LeaseToken: token, Error: message}}}
		}
		long := strings.Repeat("x", 2*maxQueryBytes)
		stream := newFixture(t, nil).openWorkCall(workStartRequest(0), fail("token", long), fail(long, ""))
		require.NoError(t, stream.CloseSend())
		responses, err := readAllWorkResponses(stream)
		require.Equal(t, codes.InvalidArgument, status.Code(err))
		require.Len(t, responses, 2)
		require.NotNil(t, responses[1].GetResult())
		require.Nil(t, responses[1].GetResult().GetError())
	})
}

func TestWork_SendsHeartbeatsAfterStart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.Heartbeat = time.Second })
		stream := fx.openWorkCall()
		time.Sleep(2 * time.Second)
		require.NoError(t, stream.Send(workStartRequest(0)))
		response, err := stream.Recv()
		require.NoError(t, err)
		require.NotNil(t, response.GetStarted())
		for range 2 {
			waitStart := time.Now()
			response, err := stream.Recv()
			require.NoError(t, err)
			require.NotNil(t, response.GetHeartbeat())
			require.Equal(t, time.Second, time.Since(waitStart))
		}
	})
}

func TestWork_ReportsListenerStatus(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		open := func() fanfarev1.TaskService_WorkClient {
			stream := fx.openWorkCall(workStartRequest(0))
			response, err := stream.Recv()
			require.NoError(t, err)
			require.NotNil(t, response.GetStarted())
			return stream
		}
		requireStatus := func(stream fanfarev1.TaskService_WorkClient, listening bool) {
			response, err := stream.Recv()
			require.NoError(t, err)
			requireProtoEqual(t, &fanfarev1.Status{Listening: listening}, response.GetStatus())
		}
		before := open()
		fx.disconnect()
		requireStatus(before, false)
		during := open()
		requireStatus(during, false)
		fx.listen(2)
		requireStatus(before, true)
		requireStatus(during, true)
	})
}

func TestWork_SendsPendingResultsBeforeClosing(t *testing.T) {
	t.Parallel()
	for reason, configure := range map[string]func(*Config){
		"DRAINING":      nil,
		"MAX_CALL_AGE":  func(c *Config) { c.MaxCallAge = time.Second },
		"TOKEN_EXPIRED": func(c *Config) { c.Verifier = testVerifier(t) },
	} {
		synctest.Test(t, func(t *testing.T) {
			fx := newFixture(t, configure)
			fx.taskStore.latency = 2 * testLifetime
			stream := fx.openWorkCall(workStartRequest(0), completeTaskRequest)
			if reason == "DRAINING" {
				close(fx.server.closing)
			}
			responses, err := readAllWorkResponses(stream)
			require.Equal(t, reason, reasonOf(err))
			require.Len(t, responses, 2)
			requireProtoEqual(t, &fanfarev1.WorkResult{RequestId: 7, TaskId: 1}, responses[1].GetResult())
		})
	}
}

func TestWork_ProtocolErrorsEndCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		for _, requests := range [][]*fanfarev1.WorkRequest{{completeTaskRequest}, {{}}, {workStartRequest(0), workStartRequest(0)}, {workStartRequest(10_001)}} {
			_, err := readAllWorkResponses(fx.openWorkCall(requests...))
			require.Equal(t, "INVALID_FIELD", reasonOf(err))
		}
		fx.requireUsedSlots(0)
	})
}

func TestWork_CountsTowardServerLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.MaxSubscriptions = 1 })
		fx.openWorkCall(workStartRequest(0))
		require.EqualValues(t, 1, fx.server.buildHealthz(&healthState{ready: true}).Work.Subscriptions)
		_, err := readAllWorkResponses(fx.openWorkCall())
		require.Equal(t, "LIMIT_REACHED", reasonOf(err))
	})
}

func TestWork_ReportsClaimErrorWithoutEndingCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.taskStore.claimErr = backlog.ErrUnavailable
		stream := fx.openWorkCall(workStartRequest(1))
		require.NoError(t, stream.CloseSend())
		responses, err := readAllWorkResponses(stream)
		require.ErrorIs(t, err, io.EOF)
		require.Len(t, responses, 2)
		require.Equal(t, "STORE_UNAVAILABLE", ReasonName(responses[1].GetError().GetReason()))
	})
}

func TestWork_StalledWorkerIsDisconnected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		stream := fx.openWorkCall(workStartRequest(10_000))
		time.Sleep(fx.server.cfg.WriteTimeout + time.Second)
		responses, err := readAllWorkResponses(stream)
		require.Equal(t, "SLOW_SUBSCRIBER", reasonOf(err))
		// The worker sent no updates, so every UpdateClaim call released a task.
		claimed, released := fx.taskStore.claimCount.Load(), fx.taskStore.updateCount.Load()
		require.Less(t, claimed, int64(100), "flow control must stop the server from claiming more tasks")
		require.EqualValues(t, claimed-released, len(responses)-1, "each claimed task must be either sent to the worker or released")
	})
}

func TestWork_LimitsPendingRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, nil)
		fx.taskStore.latency = time.Second
		stream := fx.openWorkCall(workStartRequest(0))
		for range maxPendingRequests + 10 {
			require.NoError(t, stream.Send(completeTaskRequest))
		}
		require.NoError(t, stream.CloseSend())
		synctest.Wait()
		require.EqualValues(t, maxPendingRequests, fx.taskStore.updateCount.Load())
		responses, err := readAllWorkResponses(stream)
		require.ErrorIs(t, err, io.EOF)
		require.Len(t, responses, 1+maxPendingRequests+10)
	})
}

func TestWork_RequestsWithoutUpdateReturnTheirQuota(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fx := newFixture(t, func(c *Config) { c.Verifier, c.Quotas = testVerifier(t), limits.NewQuotas(limits.Quota{Calls: 1}) })
		for range 10 { // more than the identity's limit of 8 queued updates
			_, err := readAllWorkResponses(fx.openWorkCall(workStartRequest(0), &fanfarev1.WorkRequest{}, workStartRequest(0)))
			require.Equal(t, "INVALID_FIELD", reasonOf(err))
			synctest.Wait()
		}
	})
}
