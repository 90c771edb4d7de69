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

func (c *fakeConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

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

		// Connections 1 and 3 were not touched, so they are evicted before 0 and 2.
		for _, i := range []int{1, 3, 0, 2} {
			require.False(t, conns[i].closed, "connection %d", i)
			require.Zero(t, add())
			require.True(t, conns[i].closed, "connection %d", i)
			// Touch and Remove must ignore an evicted connection.
			limiter.Touch(conns[i])
			limiter.Remove(conns[i])
			time.Sleep(time.Millisecond)
		}
		require.Len(t, limiter.conns, 4)

		// The oldest connection is 4 ms old, so Add must wait 6 ms for its grace period to end.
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
		mustPin := func(conn net.Conn) func() {
			t.Helper()
			release, ok := limiter.Pin(conn)
			require.True(t, ok)
			return release
		}
		first, second, idle := add(), add(), add()
		releaseFirst, releaseExtra := mustPin(first), mustPin(first)
		_, ok := limiter.Pin(second)
		require.False(t, ok, "acquired a pin beyond the limit")
		releaseExtra()
		releaseSecond := mustPin(second)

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
	// The limiter groups connections by source, which is an IPv4 address or an IPv6 /64
	// network. Each function below returns addresses that belong to a single source.
	sameIPv4Address := func(int) string { return "192.0.2.1" }
	sameIPv6Network := func(i int) string { return fmt.Sprintf("2001:db8::%d", i) }
	for _, busySourceIP := range []func(int) string{sameIPv4Address, sameIPv6Network} {
		evictions := 0
		limiter := NewConnLimiter(ConnConfig{MaxConns: 3, OnEvict: func(net.Conn) { evictions++ }})
		otherSourceConn := &fakeConn{ip: "192.0.2.2"}
		limiter.Add(otherSourceConn)
		for i := range 10 {
			limiter.Add(&fakeConn{ip: busySourceIP(i)})
		}
		require.False(t, otherSourceConn.closed)
		require.Equal(t, 8, evictions)
	}
}

var anonymousConfig = AnonymousConnConfig(256, false, nil)

func TestConnLimiter_LegitimateBurstCausesNoEvictions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := anonymousConfig
		config.OnEvict = func(net.Conn) { t.Fatal("a legitimate client was evicted") }
		limiter := NewConnLimiter(config)
		for range 3 { // simulate a rolling restart, which causes several bursts
			for range 4 * config.MaxConns {
				conn := &fakeConn{}
				limiter.Add(conn)
				// Each client authenticates after 1.5 s, which is within the long grace period.
				time.AfterFunc(1500*time.Millisecond, func() { limiter.RemoveAuthenticated(conn) })
			}
			time.Sleep(5 * time.Second)
		}
	})
}

// flood adds 4,096 connections, which is the default capacity of Linux's accept queue. It
// returns how long that took.
func flood(limiter *ConnLimiter) time.Duration {
	start := time.Now()
	for range 4096 {
		limiter.Add(&fakeConn{})
	}
	return time.Since(start)
}

func TestConnLimiter_OnlyFirstFloodCausesLongWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(anonymousConfig)
		require.Less(t, flood(limiter), 3*time.Second)
		for _, pause := range []time.Duration{0, 3 * time.Second, 10 * time.Second} {
			time.Sleep(pause)
			require.Less(t, flood(limiter), time.Second)
		}
		// Add may block for only a limited total time. Sleep until that allowance is restored.
		time.Sleep(waitRefillDivisor * anonymousConfig.LongGrace)
		require.Greater(t, flood(limiter), anonymousConfig.LongGrace, "LongGrace must apply again after a quiet period")
	})
}
