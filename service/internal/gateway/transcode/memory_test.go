package transcode

import (
	"context"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

func newClientReservation(m *memoryLimiter, address string) *reservation {
	return m.newReservation(&http.Request{RemoteAddr: address}, time.Second)
}

func TestMemoryLimiter_EnforcesClientAndTotalLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), newMemoryLimiter(1000)
		// One client may use half of the total. "@" is the address of a Unix socket peer.
		clientA1, clientA2 := newClientReservation(m, "192.0.2.1:1"), newClientReservation(m, "192.0.2.1:1")
		clientB, clientC := newClientReservation(m, "192.0.2.2:1"), newClientReservation(m, "@")
		require.NoError(t, clientA1.grow(ctx, 500))
		require.ErrorIs(t, clientA2.grow(ctx, 1), errJSONMemory, "client A has used its half of the memory")
		require.NoError(t, clientB.grow(ctx, 500))
		require.ErrorIs(t, clientC.grow(ctx, 1), errJSONMemory, "all memory is in use")
		clientA1.shrink(250)
		require.NoError(t, clientC.grow(ctx, 250))
		require.ErrorIs(t, clientA2.grow(ctx, 250), errJSONMemory, "all memory is in use")

		for _, r := range []*reservation{clientA1, clientA2, clientB, clientC} {
			r.close()
		}
		require.True(t, m.total.TryAcquire(1000), "memory leaked")
		require.Empty(t, m.shares)
	})
}

func TestMemoryLimiter_SeparatesIdentitiesBehindOneAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, m := t.Context(), newMemoryLimiter(8<<20)
		newUserReservation := func(id string) *reservation {
			return m.newReservation(new(http.Request).WithContext(context.WithValue(ctx, callerKey{}, limits.Caller{ID: id})), time.Second)
		}
		annReservation := newUserReservation("ann")
		require.NoError(t, annReservation.grow(ctx, 2<<20))
		require.NoError(t, newUserReservation("ann").grow(ctx, 2<<20))
		require.ErrorIs(t, newUserReservation("ann").grow(ctx, 1), errJSONMemory, "ann has used her half of the memory")
		require.NoError(t, newUserReservation("bob").grow(ctx, 4<<20))
		annReservation.close()
		require.NoError(t, newUserReservation("ann").grow(ctx, 1<<20))
	})
}

func TestReservation_WaitsForMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMemoryLimiter(1000)
		require.True(t, m.total.TryAcquire(1000))
		time.AfterFunc(time.Second/2, func() { m.total.Release(1000) })
		require.NoError(t, newClientReservation(m, "192.0.2.1:1").grow(t.Context(), 500))
	})
}
