package transcode

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/limits"
)

func reserveFor(m *memoryLimiter, address string) *reservation {
	return m.newReservation(&http.Request{RemoteAddr: address}, time.Second)
}

func TestMemoryLimiter_EnforcesClientAndTotalLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), newMemoryLimiter(1000)
		a1, a2 := reserveFor(m, "[2001:db8::1]:1"), reserveFor(m, "[2001:db8::2]:2")
		b, c := reserveFor(m, "192.0.2.2:1"), reserveFor(m, "@")
		require.NoError(t, a1.grow(ctx, 500))
		require.ErrorIs(t, a2.grow(ctx, 1), errMemoryLimit, "client limit")
		require.NoError(t, b.grow(ctx, 500))
		require.ErrorIs(t, c.grow(ctx, 1), errMemoryLimit, "total limit")
		a1.shrink(250)
		require.NoError(t, c.grow(ctx, 250))
		require.ErrorIs(t, a2.grow(ctx, 250), errMemoryLimit, "total limit")

		for _, r := range []*reservation{a1, a2, b, c} {
			r.close()
		}
		require.True(t, m.total.TryAcquire(1000), "memory leaked")
		require.Empty(t, m.shares)
	})
}

func TestMemoryLimiter_SeparatesIdentitiesBehindOneAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, m, quotas := t.Context(), newMemoryLimiter(8<<20), limits.NewQuotas(limits.Quota{Calls: 10})
		reserve := func(id string) *reservation {
			caller := limits.Caller{ID: id}
			r := m.newReservation(new(http.Request).WithContext(context.WithValue(ctx, callerKey{}, caller)), time.Second)
			var err error
			r.account, err = quotas.Acquire(caller, limits.QuotaCalls)
			require.NoError(t, err)
			return r
		}
		first := reserve("ann")
		require.NoError(t, first.grow(ctx, 2<<20))
		require.NoError(t, reserve("ann").grow(ctx, 2<<20))
		require.ErrorIs(t, reserve("ann").grow(ctx, 1), errMemoryLimit)
		require.ErrorIs(t, reserve("ann").grow(ctx, 1<<20), errUploadLimit)
		require.False(t, first.share.unarySlots.TryAcquire(maxUnaryCalls))
		require.NoError(t, reserve("bob").grow(ctx, 4<<20))
		first.close()
		require.NoError(t, reserve("ann").grow(ctx, 1<<20))
	})
}

func TestReservation_WaitsForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMemoryLimiter(1000)
		require.True(t, m.total.TryAcquire(1000))
		time.AfterFunc(time.Second/2, func() { m.total.Release(1000) })
		require.NoError(t, reserveFor(m, "192.0.2.1:1").grow(t.Context(), 500))
	})
}

func TestClientPrefix(t *testing.T) {
	for address, want := range map[string]string{
		"192.0.2.1:1":              "192.0.2.1/32",
		"[::ffff:192.0.2.1]:2":     "192.0.2.1/32",
		"[2001:db8:0:1::1]:1":      "2001:db8:0:1::/64",
		"[2001:db8:0:1:ffff::2]:2": "2001:db8:0:1::/64",
		"[2001:db8:0:2::1]:1":      "2001:db8:0:2::/64",
		"[fe80::1%eth0]:1":         "fe80::/64",
	} {
		assert.Equal(t, want, clientPrefix(address).String(), address)
	}
}
