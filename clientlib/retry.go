package clientlib

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"time"

	"github.com/cenkalti/backoff/v7"
)

const backoffMultiplier = 3

// retryBackoff generates exponentially growing delays with full jitter, so that clients
// that fail together do not retry together.
type retryBackoff struct {
	minDelay time.Duration
	// ceiling generates the upper bound of each random delay.
	ceiling backoff.ExponentialBackOff
}

func (c *config) newBackoff() retryBackoff {
	return retryBackoff{
		minDelay: c.minBackoff,
		ceiling: backoff.ExponentialBackOff{
			InitialInterval: min(backoffMultiplier*c.minBackoff, c.maxBackoff),
			Multiplier:      backoffMultiplier,
			MaxInterval:     c.maxBackoff,
		},
	}
}

// next returns the next delay. serverDelay is the minimum delay that the server asked
// for, or zero.
func (b *retryBackoff) next(serverDelay time.Duration) time.Duration {
	maxDelay := b.ceiling.NextBackOff()
	if serverDelay > 0 {
		return serverDelay + rand.N(maxDelay+1)
	}
	return b.minDelay + rand.N(maxDelay-b.minDelay+1)
}

func (b *retryBackoff) reset() { b.ceiling.Reset() }

// sleep waits for d. It returns false if ctx is done.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// retryPolicy decides whether and when to reconnect a streaming RPC.
type retryPolicy struct {
	client  *Client
	auth    authState
	backoff retryBackoff
	// failures counts consecutive RPCs that failed. onProgress resets it.
	failures int
	// acceptedAt is when the server accepted the current RPC, or zero.
	acceptedAt   time.Time
	everAccepted bool
	// resumeOn is the address of the replica for the next RPC, or empty for any.
	resumeOn string
	// refusedBy lists the replicas that tryOtherReplica has left since the last delay.
	refusedBy []string
	// background is true for workers, publishers and watches, which log an outage even without WithLogger.
	background bool
}

func (c *Client) newRetryPolicy() retryPolicy {
	return retryPolicy{client: c, auth: authState{tokens: &c.tokenCache}, backoff: c.newBackoff()}
}

// onAccepted records that the server accepted the RPC.
func (r *retryPolicy) onAccepted() {
	if r.acceptedAt.IsZero() {
		r.acceptedAt = time.Now()
	}
	r.everAccepted = true
	r.auth.onAccepted()
}

// onProgress resets the backoff after an RPC delivers data. onAccepted does not reset the
// backoff, because the server could accept every retry and then fail on the same frame.
func (r *retryPolicy) onProgress() {
	r.failures = 0
	r.backoff.reset()
}

// restart is called after a permanent error, if later work will use the same policy. That work
// gets a backoff and a token refresh of its own.
func (r *retryPolicy) restart() {
	r.onProgress()
	r.auth = authState{tokens: r.auth.tokens}
}

// onFailure returns the delay before the next attempt. If permanent is true, the RPC
// must not be retried.
func (r *retryPolicy) onFailure(e *Error) (delay time.Duration, permanent bool) {
	// An RPC that stayed open for a long time was healthy, even if it delivered no data.
	if !r.acceptedAt.IsZero() && time.Since(r.acceptedAt) >= r.client.maxBackoff {
		r.onProgress()
	}
	r.resumeOn = e.resumeOn
	if r.resumeOn != "" {
		r.onProgress() // earlier failures say nothing about that replica
	}
	r.acceptedAt = time.Time{}
	r.failures++
	// A new token might fix an authentication error, and a route that has worked might return.
	serverDelay, refresh := r.auth.requestRefresh(e)
	mayRecover := refresh || r.everAccepted && e.mayBeProxyRefusal()
	if e.isPermanent() && !mayRecover {
		return 0, true
	}
	return r.backoff.next(serverDelay), false
}

// maxImmediateRetries keeps a deployment that is full everywhere from getting a request per replica.
const maxImmediateRetries = 2

// tryOtherReplica is called after onFailure, with the replica that failed a subscription or nil.
// Limits apply per replica, and so does the delay that comes with LIMIT_REACHED. If it returns true,
// the next attempt goes to another replica and needs no delay.
func (r *retryPolicy) tryOtherReplica(e *Error, replica *readyReplica) bool {
	if e.Reason == ReasonLimitReached && replica != nil && len(r.refusedBy) < maxImmediateRetries {
		r.refusedBy = append(r.refusedBy, replica.address)
		if other, ok := replica.replicas.randomOther(r.refusedBy...); ok {
			r.resumeOn = other
			return true
		}
	}
	r.refusedBy = nil
	return false
}

// logFailure logs a failed RPC. To keep an outage from flooding the log, it logs only
// when the number of consecutive failures is a power of two.
func (r *retryPolicy) logFailure(msg string, e *Error, delay time.Duration, args ...any) {
	if !r.shouldLog() {
		return
	}
	level := slog.LevelWarn
	if e.Reason == ReasonDraining || e.Reason == ReasonMaxCallAge {
		level = slog.LevelInfo // routine server behavior
	}
	args = append(args, "error", e, "retry_in", delay, "failures", r.failures)
	logger := r.client.logger
	// One failure is routine: a token has expired, or a proxy has ended an idle call.
	if r.background && r.failures > 1 {
		logger = r.client.backgroundLogger
	}
	logger.Log(context.Background(), level, msg, args...)
}

func (r *retryPolicy) shouldLog() bool { return r.failures&(r.failures-1) == 0 }
