package limits

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func acquireAccount(t *testing.T, q *Quotas, id string) *Account {
	t.Helper()
	a, err := q.Acquire(Caller{ID: id}, QuotaCalls)
	require.NoError(t, err)
	return a
}

func beginPublish(t *testing.T, a *Account, size int) (done func()) {
	t.Helper()
	done, err := a.BeginPublish(t.Context(), 1, size)
	require.NoError(t, err)
	return done
}

func withTimeout(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestQuotas_Acquire(t *testing.T) {
	t.Parallel()
	q := NewQuotas(Quota{Calls: 2})
	for caller, wantAdmitted := range map[Caller]int{
		{}:                     10, // a caller without an ID is exempt
		{ID: "a"}:              2,  // the default quota applies
		{"b", Quota{Calls: 1}}: 2,  // a caller's quota cannot lower the default
		{"c", Quota{Calls: 5}}: 5,  // a caller's quota can raise the default
	} {
		admitted := 0
		for range 10 {
			if _, err := q.Acquire(caller, QuotaCalls); err == nil {
				admitted++
			} else {
				require.Equal(t, &Error{QuotaCalls, wantAdmitted, caller.ID}, err)
			}
		}
		require.Equal(t, wantAdmitted, admitted, caller)
	}
}

func TestQuotas_RemovesOnlyIdleAccounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := NewQuotas(Quota{})
		// Neither account is idle: the first has a call in progress, and the second has published
		// so recently that its token bucket has not refilled.
		activeAccount, recentAccount := acquireAccount(t, q, "active"), acquireAccount(t, q, "recent")
		beginPublish(t, recentAccount, 1)()
		recentAccount.Release(QuotaCalls)
		// Create enough idle accounts to trigger their removal.
		for i := range 3 * minSweepThreshold {
			acquireAccount(t, q, strconv.Itoa(i)).Release(QuotaCalls)
		}
		require.LessOrEqual(t, len(q.accounts), minSweepThreshold)
		require.Same(t, activeAccount, acquireAccount(t, q, "active"))
		require.Same(t, recentAccount, acquireAccount(t, q, "recent"))
	})
}

func TestAccount_Publish(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := NewQuotas(Quota{})
		a, start := acquireAccount(t, q, "a"), time.Now()
		beginPublish(t, a, DefaultPublishRate)()
		require.Zero(t, time.Since(start))
		// The first request used the whole burst allowance, so this request is delayed.
		commit := beginPublish(t, a, 3*DefaultPublishRate)
		require.Equal(t, 3*time.Second, time.Since(start))
		require.EqualValues(t, 1, q.Throttled())

		_, err := a.BeginPublish(withTimeout(t, time.Hour), 1, 1)
		require.ErrorIs(t, err, context.DeadlineExceeded, "BeginPublish must block while too many bytes are uncommitted")
		commit()

		// Fill the queue of throttled requests with one large request. Further requests must be
		// rejected.
		go func() { _, _ = a.BeginPublish(withTimeout(t, time.Second), 1, minQueueCapacityBytes) }()
		synctest.Wait()
		dequeue, err := a.BeginQueue(1, minQueueCapacityBytes)
		require.NoError(t, err)
		defer dequeue()
		_, err = a.BeginQueue(1, 1)
		require.Equal(t, &Error{QuotaPublishRate, DefaultPublishRate, "a"}, err)

		// The large request times out, but still counts against the rate limit. Its size is 64
		// MiB, of which the burst allowance covers 8 MiB. The other 56 MiB take 7 seconds at 8
		// MiB/s, so 5 seconds remain after this sleep.
		time.Sleep(2 * time.Second)
		start = time.Now()
		require.NoError(t, a.WaitUnthrottled(t.Context()))
		require.Equal(t, 5*time.Second, time.Since(start), "a canceled request must still count against the rate limit")
	})
}

func TestQuotas_AcquireConn(t *testing.T) {
	for _, tt := range []struct{ raisedCalls, total, want int }{{0, 100, 5}, {0, 8, 4}, {4, 8, 7}} {
		quotas, caller := NewQuotas(Quota{Subscriptions: 3, Calls: 2}), Caller{ID: "ann", Quota: Quota{Calls: tt.raisedCalls}}
		for range tt.want {
			_, err := quotas.AcquireConn(caller, tt.total)
			require.NoError(t, err)
		}
		_, err := quotas.AcquireConn(caller, tt.total)
		require.Equal(t, &Error{Limit: QuotaConnections, Value: tt.want, Identity: "ann"}, err)
	}
}
