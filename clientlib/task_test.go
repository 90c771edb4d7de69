package clientlib_test

import (
	"context"
	"errors"
	"testing"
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
// result with the onPublish hook, and see each call's key in s.frames().
func (s *fakeServer) Enqueue(ctx context.Context, r *fanfarev1.EnqueueRequest) (*fanfarev1.EnqueueResponse, error) {
	_, err := s.Publish(ctx, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{IdempotencyKey: r.GetIdempotencyKey(), GeneratedKey: r.GetGeneratedKey()}})
	return &fanfarev1.EnqueueResponse{}, err
}

func TestEnqueue_Retries(t *testing.T) {
	for name, test := range map[string]struct {
		key               string
		options           []clientlib.Option
		outage, clockJump time.Duration
		wantErrs          []error
	}{
		"outage ends in time": {outage: 9 * time.Minute},
		"caller's key":        {key: "k", outage: 20 * time.Minute},
		"key expires":         {outage: 11 * time.Minute, wantErrs: []error{clientlib.ErrRetryTimeout, clientlib.ErrOutcomeUnknown}},
		"system suspended":    {clockJump: time.Hour, wantErrs: []error{clientlib.ErrRetryTimeout, clientlib.ErrOutcomeUnknown}},
		"no key":              {options: []clientlib.Option{clientlib.WithoutIdempotencyKeys()}, wantErrs: []error{clientlib.ErrOutcomeUnknown}},
	} {
		runSynctest(t, name, func(t *testing.T) {
			var clock wallClock
			start := time.Now()
			s := &fakeServer{onPublish: func(_ context.Context, attempt int) error {
				switch {
				case attempt == 2: // the task may have been stored
					clock.jump(test.clockJump)
					return plainError(codes.Unavailable)
				case attempt == 1, time.Since(start) < test.outage:
					return serverError(codes.Unavailable, "STORE_UNAVAILABLE", 10*time.Second)
				}
				return nil
			}}
			client := s.client(t, append(test.options, clientlib.WithWallClock(clock.now))...)
			_, err := client.Enqueue(t.Context(), "c", "g", nil, clientlib.EnqueueOptions{IdempotencyKey: test.key, UniqueKey: "u"})
			require.Equal(t, test.wantErrs == nil, err == nil, err)
			for _, want := range test.wantErrs {
				require.ErrorIs(t, err, want)
			}
			attempts := s.frames()
			require.GreaterOrEqual(t, len(attempts), 2)
			require.Equal(t, test.key == "" && test.options == nil, attempts[0].GetGeneratedKey())
			require.Equal(t, attempts[0].GetIdempotencyKey(), attempts[len(attempts)-1].GetIdempotencyKey())
		})
	}
}
