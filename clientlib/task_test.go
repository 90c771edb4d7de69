package clientlib_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestTask_UnaryCalls(t *testing.T) {
	t.Parallel()
	c, ctx := newFixture(t).directClient, t.Context()
	options := clientlib.EnqueueOptions{ContentType: "text/plain", Headers: map[string]string{"a": "b"}, MaxAttempts: 3, UniqueKey: "k"}
	enqueued, err := c.Enqueue(ctx, "c", "g", []byte("x"), options)
	require.NoError(t, err)
	duplicate, err := c.Enqueue(ctx, "c", "g", nil, options)
	require.NoError(t, err)
	require.Equal(t, clientlib.Enqueued{ID: enqueued.ID, Duplicate: true}, duplicate)

	firstAttempt, err := c.ClaimTask(ctx, enqueued.ID, 0)
	require.NoError(t, err)
	leaseExpiry, err := c.ExtendTask(ctx, firstAttempt.ID, firstAttempt.LeaseToken, 2*time.Hour)
	require.NoError(t, err)
	require.Greater(t, leaseExpiry.Sub(firstAttempt.Created), time.Hour)
	require.NoError(t, c.FailTask(ctx, firstAttempt.ID, firstAttempt.LeaseToken, errors.New("broken")))

	secondAttempt, err := c.ClaimTask(ctx, enqueued.ID, 0)
	require.NoError(t, err)
	require.Equal(t, &clientlib.Task{
		ID: enqueued.ID, Channel: "c", Group: "g", Payload: []byte("x"), ContentType: "text/plain", Headers: options.Headers,
		UniqueKey: "k", Attempt: 2, MaxAttempts: 3, LastError: "broken", Created: firstAttempt.Created, LeaseToken: secondAttempt.LeaseToken,
	}, secondAttempt)
	require.ErrorIs(t, c.CompleteTask(ctx, firstAttempt.ID, firstAttempt.LeaseToken), clientlib.ErrTaskNotOpen)
	require.NoError(t, c.CompleteTask(ctx, secondAttempt.ID, secondAttempt.LeaseToken))

	options.ReleaseKeyOnClaim = true
	enqueued, err = c.Enqueue(ctx, "c", "g", nil, options)
	require.NoError(t, err)
	released, err := c.ClaimTask(ctx, enqueued.ID, 0)
	require.NoError(t, err)
	require.Empty(t, released.UniqueKey)
}

// Enqueue delegates to the fake server's Publish method. Tests can therefore set the
// result with the onPublish hook, and count the calls with len(s.frames()).
func (s *fakeServer) Enqueue(ctx context.Context, _ *fanfarev1.EnqueueRequest) (*fanfarev1.EnqueueResponse, error) {
	_, err := s.Publish(ctx, nil)
	return &fanfarev1.EnqueueResponse{}, err
}

func TestEnqueue_RetriesOnlyIfNotStored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// DRAINING guarantees that the task was not stored, so the client retries. The
		// second error gives no such guarantee, so the client must not make a third
		// attempt.
		results := []error{serverError(codes.Unavailable, clientlib.ReasonDraining, 0), plainError(codes.Unavailable), nil}
		s := &fakeServer{onPublish: func(_ context.Context, attempt int) error { return results[attempt-1] }}
		_, err := s.client(t).Enqueue(t.Context(), "c", "g", nil, clientlib.EnqueueOptions{UniqueKey: "k"})
		require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown)
		require.Len(t, s.frames(), 2)
	})
}
