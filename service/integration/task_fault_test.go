package integration

import (
	"cmp"
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/work"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestComplete_RaceAcrossReplicasHasOneWinner(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	clients := []fanfarev1.TaskServiceClient{fx.replicaA.TaskClient, fx.replicaB.TaskClient}
	// In each race, both replicas try to complete the same task. A replica writes
	// concurrent completions in one batch. Run several races at once, so that the test
	// also covers conflicts between batches of several tasks.
	const concurrency = 10
	races := testenv.Scale(100, 1000)
	results := make([][2]error, races)
	concurrently(t, concurrency, func(firstRace int) error {
		for i := firstRace; i < races; i += concurrency {
			enqueueResponse, err := clients[0].Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "test", Group: "race"})
			if err != nil {
				return err
			}
			claimResponse, err := clients[1].ClaimTask(fx.ctx, &fanfarev1.ClaimTaskRequest{TaskId: enqueueResponse.GetTaskId()})
			if err != nil {
				return err
			}
			completions := makeSlice(2, func(replica int) <-chan error {
				return async(func() error {
					_, err := clients[replica].CompleteTask(fx.ctx, &fanfarev1.CompleteTaskRequest{TaskId: enqueueResponse.GetTaskId(), LeaseToken: claimResponse.GetClaim().GetLeaseToken()})
					return err
				})
			})
			results[i] = [2]error{<-completions[0], <-completions[1]}
		}
		return nil
	})
	for i, errs := range results {
		require.NotEqual(t, errs[0] == nil, errs[1] == nil, "race %d must have one winner: %v", i, errs)
		requireStatus(t, cmp.Or(errs[0], errs[1]), codes.FailedPrecondition, "TASK_NOT_OPEN")
	}
}

// openWorker opens a Work call on replica B with one credit and the shortest poll interval.
func (fx *fixture) openWorker(ctx context.Context, lease time.Duration) (fanfarev1.TaskService_WorkClient, error) {
	stream, err := fx.replicaB.TaskClient.Work(ctx)
	if err != nil {
		return nil, err
	}
	_ = stream.Send(&fanfarev1.WorkRequest{Credits: 1, Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{
		Channel: "jobs", Group: "emails", Lease: durationpb.New(lease), PollInterval: durationpb.New(work.MinPollInterval),
	}}})
	_, err = stream.Recv() // if Send failed, Recv returns the cause
	return stream, err
}

// awaitTask skips error responses and returns the next claimed task.
func awaitTask(t *testing.T, stream fanfarev1.TaskService_WorkClient) *fanfarev1.Task {
	t.Helper()
	for {
		if claim := nextWorkResponse(t, stream).GetClaim(); claim != nil {
			return claim.GetTask()
		}
	}
}

func TestWork_RecoversFromLostClaimResponseAndOutage(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy, conn := fx.startWithPoolProxy(), fx.dialSQL()
	id := fx.enqueueInGroup("emails")
	// Let the claim query, which contains the group name, reach the database, but
	// withhold the response. The task is then leased without any worker receiving it.
	proxy.HoldReply("emails")
	ctx, cancel := context.WithCancel(fx.ctx)
	defer cancel()
	_, err := fx.openWorker(ctx, backlog.MinLease)
	require.NoError(t, err)
	testenv.Eventually(t, "the claim to commit", func() bool {
		return pgtest.Query[bool](t, conn, `select attempt > 0 from fanfare.tasks`)
	})
	cancel()
	proxy.Refuse()
	proxy.Cut()

	stream, err := fx.openWorker(fx.ctx, backlog.MinLease)
	require.NoError(t, err)
	require.EqualValues(t, codes.Unavailable, nextWorkResponse(t, stream).GetError().GetCode())
	proxy.Restore()
	task := awaitTask(t, stream)
	require.Equal(t, id, task.GetId())
	require.Greater(t, task.GetAttempt(), uint32(1))
}

func TestWork_CanceledCallsReleaseTasksAndSubscriptions(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy, conn := fx.startWithPoolProxy(), fx.dialSQL()
	id := fx.enqueueInGroup("emails")
	// Withhold the claim query's response until the call has ended. The lease lasts an hour,
	// so only a release can make the task available again.
	proxy.HoldReply("emails")
	ctx, cancel := context.WithCancel(fx.ctx)
	defer cancel()
	_, err := fx.openWorker(ctx, time.Hour)
	require.NoError(t, err)
	testenv.Eventually(t, "the claim to commit", func() bool {
		return pgtest.Query[bool](t, conn, `select attempt > 0 from fanfare.tasks`)
	})
	cancel()
	testenv.Eventually(t, "the subscription to close", func() bool { return fx.replicaB.Tasks.Stats().Subscriptions == 0 })
	proxy.Restore()
	testenv.Eventually(t, "the task to be released without counting the attempt", func() bool {
		return pgtest.Query[bool](t, conn, `select state = 'waiting' and attempt = 0 from fanfare.tasks`)
	})
	receiveClaim(t, fx.openIdleWorker(work.MinPollInterval), id)
}

// A task that is sent just before its call is canceled returns only when its lease expires,
// so this test needs short leases and cannot tell a release from an expiry.
func TestWork_CancellationRacesLoseNoTasks(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db)
		const callers = 5
		rounds := testenv.Scale(20, 100)
		concurrently(t, callers, func(int) (err error) {
			for i := 0; i < rounds && err == nil; i++ {
				ctx, cancel := context.WithCancel(fx.ctx)
				if _, err = fx.openWorker(ctx, backlog.MinLease); err == nil {
					_, err = fx.replicaA.TaskClient.Enqueue(ctx, &fanfarev1.EnqueueRequest{Channel: "jobs", Group: "emails", MaxAttempts: backlog.MaxAttempts})
				}
				cancel() // races with replica B noticing and claiming the new task
			}
			return err
		})
		testenv.Eventually(t, "all subscriptions to close", func() bool { return fx.replicaB.Tasks.Stats().Subscriptions == 0 })
		stream := fx.openIdleWorker(work.MinPollInterval)
		require.NoError(t, stream.Send(&fanfarev1.WorkRequest{Credits: uint32(callers * rounds)}))
		claimedIDs := map[int64]bool{}
		for range callers * rounds {
			claimedIDs[awaitTask(t, stream).GetId()] = true
		}
		require.Len(t, claimedIDs, callers*rounds)
	})
}
