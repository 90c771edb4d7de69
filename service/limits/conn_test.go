package limits

import (
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

type fakeConn struct {
	net.Conn
	ip     string
	closed bool
}

func (c *fakeConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(c.ip)} }

func (c *fakeConn) Close() error {
	c.closed = true
	return nil
}

func TestConnLimiter_EvictsLongestIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(ConnConfig{MaxConns: 4, Grace: 10 * time.Millisecond})
		var conns []*fakeConn
		add := func() (waited time.Duration) {
			conn, start := &fakeConn{}, time.Now()
			conns = append(conns, conn)
			limiter.Add(conn)
			return time.Since(start)
		}
		for range 4 {
			require.Zero(t, add())
		}
		limiter.Touch(conns[0])
		limiter.Touch(conns[2])
		time.Sleep(time.Second)

		for _, i := range []int{1, 3, 0, 2} {
			require.False(t, conns[i].closed, "connection %d", i)
			require.Zero(t, add())
			require.True(t, conns[i].closed, "connection %d", i)
			// Late state changes of an evicted connection are ignored.
			limiter.Touch(conns[i])
			limiter.Remove(conns[i])
			time.Sleep(time.Millisecond)
		}
		require.Len(t, limiter.conns, 4)

		// The oldest connection is now 4 ms into its grace period.
		require.Equal(t, 6*time.Millisecond, add())
		require.True(t, conns[4].closed)

		limiter.Remove(conns[5])
		require.Zero(t, add())
		require.False(t, conns[6].closed)
	})
}

func TestConnLimiter_NeverEvictsPinned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(ConnConfig{MaxConns: 5, MaxPins: 2})
		add := func() *fakeConn {
			conn := &fakeConn{}
			limiter.Add(conn)
			return conn
		}
		acquire := func(conn net.Conn) func() {
			t.Helper()
			release, ok := limiter.Pin(conn)
			require.True(t, ok)
			return release
		}
		first, second, idle := add(), add(), add()
		releaseFirst, releaseExtra := acquire(first), acquire(first)
		_, ok := limiter.Pin(second)
		require.False(t, ok, "acquired a pin beyond the limit")
		releaseExtra()
		releaseSecond := acquire(second)

		for range 20 {
			limiter.Touch(first)
			add()
		}
		require.False(t, first.closed)
		require.False(t, second.closed)
		require.True(t, idle.closed)
		require.Len(t, limiter.conns, 5)

		releaseFirst()
		_, ok = limiter.Pin(idle)
		require.False(t, ok, "acquired a pin on an evicted connection")
		for range 20 {
			add()
		}
		require.True(t, first.closed, "a connection must be evictable after its last pin is released")
		limiter.Remove(second)
		releaseSecond()
		require.Zero(t, limiter.pins)
	})
}

func TestConnLimiter_EvictsFromBusiestSource(t *testing.T) {
	// Each format yields a single source: one IPv4 address (%.0s prints nothing) or one IPv6
	// /64.
	for _, format := range []string{"192.0.2.%.0s1", "2001:db8::%s"} {
		evictions := 0
		limiter := NewConnLimiter(ConnConfig{MaxConns: 3, OnEvict: func(net.Conn) { evictions++ }})
		other := &fakeConn{ip: "192.0.2.2"}
		limiter.Add(other)
		for i := range 10 {
			limiter.Add(&fakeConn{ip: fmt.Sprintf(format, fmt.Sprint(i))})
		}
		require.False(t, other.closed)
		require.Equal(t, 8, evictions)
	}
}

var burstConfig = AnonymousConnConfig(256, false, nil)

func TestConnLimiter_LegitimateBurstWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := burstConfig
		config.OnEvict = func(net.Conn) { t.Fatal("a legitimate client was evicted") }
		limiter := NewConnLimiter(config)
		for range 3 { // a rolling restart causes several bursts
			for range 4 * config.MaxConns {
				conn := &fakeConn{}
				limiter.Add(conn)
				time.AfterFunc(1500*time.Millisecond, func() { limiter.Promote(conn) })
			}
			time.Sleep(5 * time.Second)
		}
	})
}

// flood adds as many connections as Linux's accept queue holds, and returns the time taken.
func flood(limiter *ConnLimiter) time.Duration {
	start := time.Now()
	for range 4096 {
		limiter.Add(&fakeConn{})
	}
	return time.Since(start)
}

func TestConnLimiter_RepeatedFloodsStallOnlyOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(burstConfig)
		require.Less(t, flood(limiter), 3*time.Second)
		for _, pause := range []time.Duration{0, 3 * time.Second, 10 * time.Second} {
			time.Sleep(pause)
			require.Less(t, flood(limiter), time.Second)
		}
		time.Sleep(waitRefillDivisor * burstConfig.LongGrace)
		require.Greater(t, flood(limiter), burstConfig.LongGrace, "LongGrace must apply again after a quiet period")
	})
}

func TestConnLimiter_FloodSparesSomeSlowClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(burstConfig)
		limiter.waitBudgetUsed, limiter.lastRefill = burstConfig.LongGrace, time.Now()
		slow := &fakeConn{}
		limiter.Add(slow)
		flood(limiter)
		require.False(t, slow.closed, "some slow clients must survive a flood")
		time.Sleep(burstConfig.LongGrace)
		limiter.Add(&fakeConn{})
		require.True(t, slow.closed)
		require.Equal(t, 1, limiter.protectedCount)
	})
}
