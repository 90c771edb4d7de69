package limits

import (
	"context"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func openAccount(t *testing.T, q *Quotas, id string) *Account {
	t.Helper()
	a, err := q.Acquire(Caller{ID: id}, QuotaCalls)
	require.NoError(t, err)
	return a
}

func publish(t *testing.T, a *Account, size int) (done func()) {
	t.Helper()
	done, err := a.Publish(t.Context(), size)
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
	for caller, want := range map[Caller]int{{}: 10, {ID: "a"}: 2, {"b", Quota{Calls: 1}}: 2, {"c", Quota{Calls: 5}}: 5} {
		admitted := 0
		for range 10 {
			if _, err := q.Acquire(caller, QuotaCalls); err == nil {
				admitted++
			} else {
				require.Equal(t, &Error{QuotaCalls, want, caller.ID}, err)
			}
		}
		require.Equal(t, want, admitted, caller)
	}
}

func TestQuotas_RemovesOnlyIdleAccounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := NewQuotas(Quota{})
		open, recent := openAccount(t, q, "open"), openAccount(t, q, "recent")
		publish(t, recent, 1)()
		recent.Release(QuotaCalls)
		for i := range 3 * minSweepSize {
			openAccount(t, q, strconv.Itoa(i)).Release(QuotaCalls)
		}
		require.LessOrEqual(t, len(q.accounts), minSweepSize)
		require.Same(t, open, openAccount(t, q, "open"))
		require.Same(t, recent, openAccount(t, q, "recent"))
	})
}

func TestAccount_Publish(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		q := NewQuotas(Quota{})
		a, start := openAccount(t, q, "a"), time.Now()
		publish(t, a, DefaultPublishRate)()
		require.Zero(t, time.Since(start))
		commit := publish(t, a, 3*DefaultPublishRate)
		require.Equal(t, 3*time.Second, time.Since(start))
		require.EqualValues(t, 1, q.Throttled())

		_, err := a.Publish(withTimeout(t, time.Hour), 1)
		require.ErrorIs(t, err, context.DeadlineExceeded, "too many uncommitted bytes")
		commit()

		go func() { _, _ = a.Publish(withTimeout(t, time.Second), minWaitingBytes) }()
		synctest.Wait()
		_, err = a.Publish(t.Context(), 1)
		require.Equal(t, &Error{QuotaPublishRate, DefaultPublishRate, "a"}, err)

		time.Sleep(2 * time.Second)
		start = time.Now()
		_, err = a.Upload(t.Context())
		require.NoError(t, err)
		require.Equal(t, 5*time.Second, time.Since(start), "a canceled request is still charged")
	})
}
