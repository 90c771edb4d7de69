package clientlib_test

import (
	"context"
	"math"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

func TestStreamCalls_Errors(t *testing.T) {
	t.Parallel()
	c, ctx, stream := newFixture(t).directClient, clienttest.Context(t), clienttest.Stream("s")
	_, err := c.GetStream(ctx, stream)
	require.ErrorIs(t, err, clientlib.ErrStreamNotFound)
	lastPosition, err := c.SealStream(ctx, stream)
	require.NoError(t, err)
	_, err = c.Publish(ctx, frame("s", "late"))
	require.ErrorIs(t, err, clientlib.ErrStreamSealed)
	wrongEpoch := lastPosition.Epoch ^ 1
	_, err = c.CloseStream(ctx, stream, clientlib.CloseOptions{ExpectedEpoch: wrongEpoch})
	requireCode(t, err, codes.Aborted)
	_, err = c.ReadFrames(ctx, clienttest.Stream("\xff"), clientlib.ReadOptions{})
	require.Equal(t, "scope", requireClientError(t, err, codes.InvalidArgument).Field)
	for _, n := range []int{-1, math.MinInt, math.MaxInt} {
		_, err = c.ReadFrames(ctx, stream, clientlib.ReadOptions{Limit: n})
		require.Equal(t, "limit", requireClientError(t, err, codes.InvalidArgument).Field)
		_, err = c.Enqueue(ctx, "c", "g", nil, clientlib.EnqueueOptions{MaxAttempts: n})
		require.Equal(t, "max_attempts", requireClientError(t, err, codes.InvalidArgument).Field)
	}
}

func (*fakeServer) GetStream(context.Context, *fanfarev1.GetStreamRequest) (*fanfarev1.GetStreamResponse, error) {
	return nil, plainError(codes.Unavailable)
}

// GetStream changes nothing on the server, so a failed call must not be reported as
// ErrOutcomeUnknown.
func TestGetStream_RetriesUntilDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, err := new(fakeServer).client(t).GetStream(clienttest.Context(t), clienttest.Stream("s"))
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
	})
}
