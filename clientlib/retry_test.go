package clientlib

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
)

func TestRetryBackoff_BoundsAndJitter(t *testing.T) {
	c := newConfig(nil)
	const clients, attempts = 200, 12
	distinctDelays := map[time.Duration]bool{}
	var firstDelaySum, lastDelaySum time.Duration
	for range clients {
		backoff := c.newBackoff()
		for attempt := range attempts {
			d := backoff.next(0)
			distinctDelays[d] = true
			require.GreaterOrEqual(t, d, defaultMinBackoff)
			require.LessOrEqual(t, d, defaultMaxBackoff)
			if attempt == 0 {
				firstDelaySum += d
			}
			if attempt == attempts-1 {
				lastDelaySum += d
			}
		}
		backoff.reset()
		require.LessOrEqual(t, backoff.next(0), backoffMultiplier*defaultMinBackoff)
	}
	require.Greater(t, len(distinctDelays), clients*attempts*9/10, "jitter should make nearly all delays distinct")
	require.Less(t, firstDelaySum/clients, 300*time.Millisecond, "mean first delay")
	require.Greater(t, lastDelaySum/clients, 2*time.Second, "mean last delay")
}

func TestRetryBackoff_AddsJitterToSuggestedRetryDelay(t *testing.T) {
	c := newConfig([]Option{WithBackoff(10*time.Millisecond, time.Second)})
	distinctDelays := map[time.Duration]bool{}
	for range 200 {
		backoff := c.newBackoff()
		for range 10 {
			d := backoff.next(10 * time.Second)
			require.GreaterOrEqual(t, d, 10*time.Second)
			require.LessOrEqual(t, d, 11*time.Second)
			distinctDelays[d] = true
		}
	}
	require.Greater(t, len(distinctDelays), 1800, "jitter should make over 1,800 of the 2,000 delays distinct")
}

func TestWithBackoff_CorrectsInvalidValues(t *testing.T) {
	for _, bounds := range [][2]time.Duration{{0, 0}, {-1, -1}, {time.Minute, time.Second}} {
		c := newConfig([]Option{WithBackoff(bounds[0], bounds[1])})
		require.Positive(t, c.minBackoff)
		require.GreaterOrEqual(t, c.maxBackoff, c.minBackoff)
		backoff := c.newBackoff()
		backoff.next(0) // must not panic
	}
}

// A server may accept every RPC and then fail it without sending a frame. The client must
// still back off, and must log only a few of the failures.
func TestRetryPolicy_BacksOffWithoutProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(nil)
		r := c.newRetryPolicy()
		logLines, calls := 0, 0
		for start := time.Now(); time.Since(start) < 10*time.Minute; calls++ {
			r.onAccepted()
			delay, permanent := r.onFailure(&Error{Code: codes.Internal})
			require.False(t, permanent)
			if r.shouldLog() {
				logLines++
			}
			time.Sleep(delay)
		}
		require.Less(t, calls, 300, "the mean delay should approach 2.5 s, or about 240 calls in 10 minutes")
		require.LessOrEqual(t, logLines, 10)
	})
}

func TestRetryPolicy_ResetsAfterSuccess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(nil)
		for name, succeed := range map[string]func(r *retryPolicy){
			"frame received": (*retryPolicy).onProgress,
			"long-lived RPC": func(*retryPolicy) { time.Sleep(defaultMaxBackoff) },
		} {
			r := c.newRetryPolicy()
			for range 10 {
				r.onFailure(&Error{Code: codes.Unavailable})
			}
			r.onAccepted()
			succeed(&r)
			delay, _ := r.onFailure(&Error{Code: codes.Unavailable})
			require.LessOrEqual(t, delay, backoffMultiplier*defaultMinBackoff, name)
		}
	})
}

func TestError_IsPermanent(t *testing.T) {
	permanent := map[codes.Code]bool{
		codes.InvalidArgument: true, codes.NotFound: true, codes.PermissionDenied: true, codes.Unauthenticated: true,
		codes.FailedPrecondition: true, codes.Unimplemented: true, codes.AlreadyExists: true,
	}
	for code := codes.Canceled; code <= codes.Unauthenticated; code++ {
		require.Equal(t, permanent[code], (&Error{Code: code}).isPermanent(), code)
	}
	for _, test := range []struct {
		e    Error
		want bool
	}{
		{Error{Code: codes.ResourceExhausted, Reason: ReasonLimitReached}, true},
		{Error{Code: codes.ResourceExhausted, Reason: ReasonLimitReached, RetryIn: time.Second}, false},
		{Error{Code: codes.ResourceExhausted, Reason: ReasonSlowSubscriber}, false},
	} {
		require.Equal(t, test.want, test.e.isPermanent(), &test.e)
	}
}
