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
	distinct := map[time.Duration]bool{}
	var first, last time.Duration
	for range clients {
		p := c.newBackoff()
		for attempt := range attempts {
			d := p.next(0)
			distinct[d] = true
			require.GreaterOrEqual(t, d, defaultMinBackoff)
			require.LessOrEqual(t, d, defaultMaxBackoff)
			if attempt == 0 {
				first += d
			}
			if attempt == attempts-1 {
				last += d
			}
		}
		p.reset()
		require.LessOrEqual(t, p.next(0), backoffMultiplier*defaultMinBackoff)
	}
	require.Greater(t, len(distinct), clients*attempts*9/10)
	require.Less(t, first/clients, 300*time.Millisecond, "mean first delay")
	require.Greater(t, last/clients, 2*time.Second, "mean last delay")
}

func TestRetryBackoff_AddsJitterToServerDelay(t *testing.T) {
	c := newConfig([]Option{WithBackoff(10*time.Millisecond, time.Second)})
	distinct := map[time.Duration]bool{}
	for range 200 {
		p := c.newBackoff()
		for range 10 {
			d := p.next(10 * time.Second)
			require.GreaterOrEqual(t, d, 10*time.Second)
			require.LessOrEqual(t, d, 11*time.Second)
			distinct[d] = true
		}
	}
	require.Greater(t, len(distinct), 1800)
}

func TestWithBackoff_CorrectsInvalidValues(t *testing.T) {
	for _, d := range [][2]time.Duration{{0, 0}, {-1, -1}, {time.Minute, time.Second}} {
		c := newConfig([]Option{WithBackoff(d[0], d[1])})
		require.Positive(t, c.minBackoff)
		require.GreaterOrEqual(t, c.maxBackoff, c.minBackoff)
		p := c.newBackoff()
		p.next(0) // must not panic
	}
}

// Retries and log lines must slow down even if the server accepts each RPC before it
// fails.
func TestRetryPolicy_BacksOffWithoutProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(nil)
		r := c.newRetryPolicy()
		logged, calls := 0, 0
		for start := time.Now(); time.Since(start) < 10*time.Minute; calls++ {
			r.onAccepted()
			delay, permanent := r.onFailure(&Error{Code: codes.Internal})
			require.False(t, permanent)
			if r.shouldLog() {
				logged++
			}
			time.Sleep(delay)
		}
		require.Less(t, calls, 300, "the mean delay should approach 2.5 s")
		require.LessOrEqual(t, logged, 10)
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
