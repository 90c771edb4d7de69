package servicetest

import (
	"context"
	"fmt"
	"os"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { os.Exit(pgtest.Run(m)) }

func unlimitedBacklog(c *Config) { c.Backlog = new(int64(1 << 40)) }

func TestTraffic_SurvivesReplicaCrashes(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	OnEachStore(t, nil, func(t *testing.T, db Database) {
		var currentReplica atomic.Pointer[Replica]
		currentReplica.Store(Start(t, db.URL, unlimitedBacklog))
		traffic := StartTraffic(t, func() fanfarev1.FanfareServiceClient { return currentReplica.Load().Client })
		for range testenv.Scale(2, 5) {
			traffic.AwaitAcknowledged(testenv.Scale[int64](100, 500))
			require.NoError(t, currentReplica.Load().Stop())
			currentReplica.Store(Start(t, db.URL, unlimitedBacklog))
		}
		traffic.Finish()
	})
}

// failureRecorder records calls to Errorf instead of failing the test.
type failureRecorder struct {
	testing.TB
	failures string
}

func (r *failureRecorder) Errorf(format string, args ...any) {
	r.failures += fmt.Sprintf(format, args...)
}

// lossyClient acknowledges its first frame without publishing it.
type lossyClient struct {
	fanfarev1.FanfareServiceClient
	dropped atomic.Bool
}

func (c *lossyClient) Publish(ctx context.Context, request *fanfarev1.PublishRequest, options ...grpc.CallOption) (*fanfarev1.PublishResponse, error) {
	if c.dropped.CompareAndSwap(false, true) {
		return &fanfarev1.PublishResponse{Position: &fanfarev1.Position{Epoch: 1, Sequence: 1}}, nil
	}
	return c.FanfareServiceClient.Publish(ctx, request, options...)
}

func TestTraffic_DetectsLostFrame(t *testing.T) {
	t.Parallel()
	client := &lossyClient{FanfareServiceClient: Start(t, "sqlite::memory:", unlimitedBacklog).Client}
	recorder := &failureRecorder{TB: t}
	traffic := StartTraffic(recorder, func() fanfarev1.FanfareServiceClient { return client })
	traffic.AwaitAcknowledged(100)
	traffic.Finish()
	require.Contains(t, recorder.failures, "Resumable violated 3 times", "the lost frame must be reported once for each of the stream's three subscribers")
}
