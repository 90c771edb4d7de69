package clientlib

import (
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

// generatedKeyLifetime is how long the client may retry with a generated idempotency key.
// The server keeps such a key for 15 minutes, after which a retry could store the frame or
// task again.
const generatedKeyLifetime = 10 * time.Minute

// keyTime is when an idempotency key was generated, by the monotonic and the wall clock.
type keyTime struct{ monotonic, wall time.Time }

func (c *Client) generateKey() (string, keyTime) {
	return rand.Text(), keyTime{time.Now(), c.wallClock().Round(0)}
}

// isKeyTooOld reports whether a generated key must no longer be sent. It checks both clocks: the
// monotonic clock stops while the system is suspended, and the wall clock can be set back.
func (c *Client) isKeyTooOld(generated keyTime) bool {
	return max(time.Since(generated.monotonic), c.wallClock().Sub(generated.wall)) >= generatedKeyLifetime
}

// retryWithGeneratedKey is like retry, but also stops when the request's generated key expires.
func (c *Client) retryWithGeneratedKey(ctx context.Context, generated keyTime, try func(context.Context, ...grpc.CallOption) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer time.AfterFunc(generatedKeyLifetime, func() { cancel(ErrRetryTimeout) }).Stop()
	checkKey := func() error {
		if !c.isKeyTooOld(generated) {
			return nil
		}
		cancel(ErrRetryTimeout)
		return &Error{Code: codes.Unavailable, Message: "the generated idempotency key has expired", unsent: true}
	}
	return c.retry(ctx, idempotentCall, func(ctx context.Context, options ...grpc.CallOption) error {
		if err := checkKey(); err != nil {
			return err
		}
		// Check the key again just before sending, because it can expire if the machine is
		// suspended while the attempt waits for a connection.
		var expiryErr error
		sent := false
		err := try(ctx, append(options, beforeSend(func() error {
			expiryErr = checkKey()
			sent = sent || expiryErr == nil // an interceptor may send more than once
			return expiryErr
		}))...)
		if expiryErr != nil && !sent {
			return expiryErr
		}
		return err
	})
}
