package integration

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/work"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// insertTaskSQL adds a task without sending the notification that fanfare.enqueue sends.
const insertTaskSQL = `insert into fanfare.tasks (channel, group_name, payload) values ('jobs', 'emails', 'x') returning id`

// openIdleWorker opens a Work call on replica B and waits until the replica has queried
// the store for tasks once.
func (fx *fixture) openIdleWorker(pollInterval time.Duration) fanfarev1.TaskService_WorkClient {
	fx.t.Helper()
	queriesBefore := fx.replicaB.Tasks.Stats().ClaimQueries
	stream, err := fx.replicaB.TaskClient.Work(fx.ctx)
	require.NoError(fx.t, err)
	require.NoError(fx.t, stream.Send(&fanfarev1.WorkRequest{Credits: 100, Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{
		Channel: "jobs", Group: "emails", Lease: durationpb.New(time.Hour), PollInterval: durationpb.New(pollInterval),
	}}}))
	response, err := stream.Recv()
	require.NoError(fx.t, err)
	require.Equal(fx.t, pollInterval, response.GetStarted().GetPollInterval().AsDuration())
	testenv.Eventually(fx.t, "the first claim query", func() bool { return fx.replicaB.Tasks.Stats().ClaimQueries > queriesBefore })
	return stream
}

func (fx *fixture) enqueueInGroup(group string) int64 {
	fx.t.Helper()
	response, err := fx.replicaA.TaskClient.Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "jobs", Group: group})
	require.NoError(fx.t, err)
	return response.GetTaskId()
}

// nextWorkResponse returns the next response that is neither a heartbeat nor a Status.
func nextWorkResponse(t *testing.T, stream fanfarev1.TaskService_WorkClient) *fanfarev1.WorkResponse {
	t.Helper()
	for {
		response, err := stream.Recv()
		require.NoError(t, err)
		if response.GetHeartbeat() == nil && response.GetStatus() == nil {
			return response
		}
	}
}

// receiveClaim asserts that the next response assigns task id to the worker, and returns
// the lease token.
func receiveClaim(t *testing.T, stream fanfarev1.TaskService_WorkClient, id int64) string {
	t.Helper()
	response := nextWorkResponse(t, stream)
	require.Equal(t, id, response.GetClaim().GetTask().GetId(), "%v", response)
	return response.GetClaim().GetLeaseToken()
}

// The worker's poll interval is an hour, so it receives a task only if a notification wakes
// it. On PostgreSQL, the worker is on replica B and the notifications come from replica A.
func TestTaskService_TaskLifecycle(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		client, stream := fx.replicaA.TaskClient, fx.openIdleWorker(time.Hour)
		id := fx.enqueueInGroup("emails")
		staleToken := receiveClaim(t, stream, id)
		_, err := client.RequeueTask(fx.ctx, &fanfarev1.RequeueTaskRequest{TaskId: id})
		requireStatus(t, err, codes.FailedPrecondition, "TASK_NOT_REQUEUEABLE")
		_, err = client.FailTask(fx.ctx, &fanfarev1.FailTaskRequest{TaskId: id, LeaseToken: staleToken, Retry: &fanfarev1.FailTaskRequest_Release{Release: true}})
		require.NoError(t, err)
		failResponse, err := client.FailTask(fx.ctx, &fanfarev1.FailTaskRequest{TaskId: id, LeaseToken: receiveClaim(t, stream, id), Retry: &fanfarev1.FailTaskRequest_Permanent{Permanent: true}})
		require.NoError(t, err)
		require.Equal(t, fanfarev1.TaskState_TASK_STATE_DEAD, failResponse.GetState())
		_, err = client.RequeueTask(fx.ctx, &fanfarev1.RequeueTaskRequest{TaskId: id})
		require.NoError(t, err)
		token := receiveClaim(t, stream, id)

		complete := func(id int64, token string) *fanfarev1.WorkResult {
			require.NoError(t, stream.Send(&fanfarev1.WorkRequest{Action: &fanfarev1.WorkRequest_Complete{Complete: &fanfarev1.CompleteTaskRequest{TaskId: id, LeaseToken: token}}}))
			response := nextWorkResponse(t, stream)
			require.Equal(t, id, response.GetResult().GetTaskId())
			return response.GetResult()
		}
		otherID := fx.enqueueInGroup("reports")
		otherClaim, err := client.ClaimTask(fx.ctx, &fanfarev1.ClaimTaskRequest{TaskId: otherID})
		require.NoError(t, err)
		require.Equal(t, fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_FOUND, complete(otherID, otherClaim.GetClaim().GetLeaseToken()).GetError().GetReason())
		// TASK_NOT_OPEN means that the task has finished or is not leased to the caller.
		require.Equal(t, fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_OPEN, complete(id, staleToken).GetError().GetReason())
		require.Equal(t, "lease_token", complete(id, "").GetError().GetField())
		require.Nil(t, complete(id, token).GetError())
		require.Equal(t, fanfarev1.TaskState_TASK_STATE_COMPLETED, complete(id, token).GetState())
		_, err = client.CancelTask(fx.ctx, &fanfarev1.CancelTaskRequest{TaskId: id})
		requireStatus(t, err, codes.FailedPrecondition, "TASK_NOT_OPEN")
		info, _ := statusDetails(err)
		require.Equal(t, "completed", info.GetMetadata()["state"])
	})
}

func TestTaskService_IdempotencyKey(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		// repeat sends a request to one replica, cancels its task, and sends the request to the other.
		repeat := func(request *fanfarev1.EnqueueRequest) (duplicates []bool) {
			request.Channel, request.Group = "jobs", "emails"
			first, err := fx.replicaA.TaskClient.Enqueue(fx.ctx, request)
			require.NoError(t, err)
			_, err = fx.replicaA.TaskClient.CancelTask(fx.ctx, &fanfarev1.CancelTaskRequest{TaskId: first.GetTaskId()})
			require.NoError(t, err)
			second, err := fx.replicaB.TaskClient.Enqueue(fx.ctx, request)
			require.NoError(t, err)
			require.Equal(t, first.GetTaskId(), second.GetTaskId())
			return []bool{first.GetDuplicate(), second.GetDuplicate()}
		}
		require.Equal(t, []bool{false, true}, repeat(&fanfarev1.EnqueueRequest{IdempotencyKey: "own"}))
		require.Equal(t, []bool{false, false}, repeat(&fanfarev1.EnqueueRequest{IdempotencyKey: "generated", GeneratedKey: true, UniqueKey: "free"}))
		_, err := fx.replicaA.TaskClient.Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "jobs", Group: "emails", UniqueKey: "u"})
		require.NoError(t, err)
		require.Equal(t, []bool{true, true}, repeat(&fanfarev1.EnqueueRequest{IdempotencyKey: "merged", GeneratedKey: true, UniqueKey: "u"}))

		_, err = fx.replicaB.TaskClient.Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "jobs", Group: "emails", IdempotencyKey: "own", Payload: []byte("x")})
		requireStatus(t, err, codes.AlreadyExists, "KEY_CONFLICT")
	})
}

func TestTaskService_NotificationsShareListenConnection(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	conn, stream := fx.dialSQL(), fx.openIdleWorker(time.Hour)
	receiveClaim(t, stream, pgtest.Query[int64](t, conn, `select task_id from fanfare.enqueue('jobs', 'emails', 'x')`))
	connections, err := fx.db.ListenerConnections(fx.ctx)
	require.NoError(t, err)
	require.Equal(t, map[string]int{"fanfare-listen/" + fx.replicaB.Instance: 1}, connections)
	// Each of these events must wake the worker: a notification for its group, a reconnect
	// of the LISTEN connection, and a notification that names no group.
	for _, wake := range []func(){
		func() { pgtest.Exec(t, conn, `notify fanfare_fanfare_tasks, 'emails'`) },
		func() { fx.killListener(conn) },
		func() { pgtest.Exec(t, conn, `notify fanfare_fanfare_tasks`) },
	} {
		id := pgtest.Query[int64](t, conn, insertTaskSQL)
		wake()
		receiveClaim(t, stream, id)
	}
}

func TestTaskService_ClaimsOnceListenIsActive(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy := fx.startWithListenerProxy()
	proxy.Refuse()
	proxy.Cut()
	fx.awaitListening(false)
	stream := fx.openIdleWorker(time.Hour)
	id := pgtest.Query[int64](t, fx.dialSQL(), `select task_id from fanfare.enqueue('jobs', 'emails', 'x')`)
	proxy.Restore()
	receiveClaim(t, stream, id)
}

func TestTaskService_PollsWithoutNotifications(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.PostgreSQL.DisableTaskNotify = true })
	conn := fx.dialSQL()
	requirePolling := func() {
		stream := fx.openIdleWorker(work.MinPollInterval)
		receiveClaim(t, stream, pgtest.Query[int64](t, conn, insertTaskSQL))
		require.NoError(t, fx.replicaB.Stop())
	}
	requirePolling()

	proxy := fx.startWithListenerProxy(func(c *servicetest.Config) { c.PostgreSQL.DisableTaskNotify = false })
	proxy.Refuse()
	proxy.Cut()
	fx.awaitListening(false)
	requirePolling()
}

func TestTaskService_Pagination(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	fx.enqueueInGroup("a")
	fx.enqueueInGroup("b")
	var taskToken, groupToken string
	for _, want := range []string{"a", "b"} {
		tasks, err := fx.replicaA.TaskClient.ListTasks(fx.ctx, &fanfarev1.ListTasksRequest{PageSize: 1, PageToken: taskToken})
		require.NoError(t, err)
		require.Equal(t, want, tasks.GetTasks()[0].GetGroup())
		groups, err := fx.replicaA.TaskClient.ListGroups(fx.ctx, &fanfarev1.ListGroupsRequest{PageSize: 1, PageToken: groupToken})
		require.NoError(t, err)
		require.Equal(t, want, groups.GetGroups()[0].GetGroup())
		taskToken, groupToken = tasks.GetNextPageToken(), groups.GetNextPageToken()
	}
	require.Empty(t, taskToken+groupToken)
}

func TestTaskService_InvalidFields(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	short, negative := durationpb.New(time.Millisecond), durationpb.New(-1)
	for _, c := range []struct {
		method, field string
		request       proto.Message
	}{
		{"Enqueue", "group", &fanfarev1.EnqueueRequest{Channel: "a"}},
		{"Enqueue", "delay", &fanfarev1.EnqueueRequest{Channel: "a", Group: "b", Delay: &durationpb.Duration{Seconds: 1, Nanos: -1}}},
		{"Enqueue", "idempotency_key", &fanfarev1.EnqueueRequest{Channel: "a", Group: "b", IdempotencyKey: "a\nb"}},
		{"Enqueue", "max_attempts", &fanfarev1.EnqueueRequest{Channel: "a", Group: "b", MaxAttempts: 1001}},
		{"Work", "start.poll_interval", &fanfarev1.WorkRequest{Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{Channel: "a", Group: "b", PollInterval: short}}}},
		{"ClaimTask", "lease", &fanfarev1.ClaimTaskRequest{TaskId: 1, Lease: short}},
		{"CompleteTask", "task_id", &fanfarev1.CompleteTaskRequest{}},
		{"ExtendTask", "lease", &fanfarev1.ExtendTaskRequest{TaskId: 1, Lease: negative}},
		{"FailTask", "retry_after", &fanfarev1.FailTaskRequest{TaskId: 1, Retry: &fanfarev1.FailTaskRequest_RetryAfter{RetryAfter: negative}}},
		{"ListTasks", "state", &fanfarev1.ListTasksRequest{State: 99}},
		{"ListTasks", "page_token", &fanfarev1.ListTasksRequest{PageToken: "-1"}},
		{"ListGroups", "page_size", &fanfarev1.ListGroupsRequest{PageSize: 1001}},
	} {
		err := fx.replicaA.Conn.Invoke(fx.ctx, "/fanfare.v1.TaskService/"+c.method, c.request, &emptypb.Empty{})
		requireStatus(t, err, codes.InvalidArgument, "INVALID_FIELD")
		require.ErrorContains(t, err, c.field)
	}
}
