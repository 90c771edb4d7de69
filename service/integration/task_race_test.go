package integration

import (
	"cmp"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestComplete_RaceAcrossReplicasHasOneWinner(t *testing.T) {
	parallel(t)
	fx := newCluster(t, postgres(t))
	clients := []fanfarev1.WorkServiceClient{fanfarev1.NewWorkServiceClient(fx.replicaA.Conn), fanfarev1.NewWorkServiceClient(fx.replicaB.Conn)}
	// Several races run at once, so that the replicas' batches also overlap.
	const races, concurrency = 1000, 10
	var results [races][2]error
	concurrently(t, concurrency, func(first int) error {
		for i := first; i < races; i += concurrency {
			enqueued, err := clients[0].Enqueue(fx.ctx, &fanfarev1.EnqueueRequest{Channel: "test", Group: "race"})
			if err != nil {
				return err
			}
			claimed, err := clients[1].Claim(fx.ctx, &fanfarev1.ClaimRequest{TaskId: enqueued.GetTaskId()})
			if err != nil {
				return err
			}
			pending := generate(2, func(replica int) <-chan error {
				return async(func() error {
					_, err := clients[replica].Complete(fx.ctx, &fanfarev1.CompleteRequest{TaskId: enqueued.GetTaskId(), LeaseToken: claimed.GetClaim().GetLeaseToken()})
					return err
				})
			})
			results[i] = [2]error{<-pending[0], <-pending[1]}
		}
		return nil
	})
	for i, errs := range results {
		require.NotEqual(t, errs[0] == nil, errs[1] == nil, "race %d must have one winner: %v", i, errs)
		requireStatus(t, cmp.Or(errs[0], errs[1]), codes.FailedPrecondition, "TASK_NOT_OPEN")
	}
}
