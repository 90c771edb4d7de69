package limits

import (
	"log/slog"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// handshakeConfig allows a burst of 20 handshakes (2*MaxConns), and then one per second.
var handshakeConfig = ConnConfig{MaxConns: 10, HandshakeInterval: time.Second, Rejections: NewRecorder(slog.New(slog.DiscardHandler))}

// runHandshakes connects n clients in sequence, calls remove after each handshake, and
// returns the total time taken.
func runHandshakes(t *testing.T, limiter *ConnLimiter, n int, remove func(net.Conn)) time.Duration {
	start := time.Now()
	for range n {
		conn, connectedAt := &fakeConn{ip: "192.0.2.1"}, time.Now()
		limiter.Add(conn)
		throttledBefore := limiter.config.Rejections.Counts()[AnonymousHandshakes]
		require.NoError(t, limiter.WaitHandshake(conn))
		require.Equal(t, time.Since(connectedAt) > 0, limiter.config.Rejections.Counts()[AnonymousHandshakes] > throttledBefore)
		remove(conn)
	}
	return time.Since(start)
}

func TestWaitHandshake_CountsOnlyAnonymousClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(handshakeConfig)
		require.Zero(t, runHandshakes(t, limiter, 1000, limiter.RemoveAuthenticated))
		require.Zero(t, runHandshakes(t, limiter, 20, limiter.Remove), "handshakes within the burst size must not wait")
		require.Equal(t, 5*time.Second, runHandshakes(t, limiter, 5, limiter.Remove))
		require.Empty(t, limiter.sources)
	})
}

func TestWaitHandshake_ServesAddressesRoundRobin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewConnLimiter(handshakeConfig)
		runHandshakes(t, limiter, 20, limiter.Remove) // uses up the burst
		var attackers sync.WaitGroup
		defer attackers.Wait()
		for i := range 9 {
			conn := &fakeConn{ip: "192.0.2.2"}
			limiter.Add(conn)
			defer limiter.Remove(conn)
			attackers.Go(func() {
				// Only the first attacker is allowed a handshake before the test ends.
				if err := limiter.WaitHandshake(conn); i > 0 {
					assert.ErrorIs(t, err, net.ErrClosed, "Remove must end the wait")
				}
			})
			synctest.Wait()
		}
		// A client at another address waits for only one of the nine attackers. That attacker
		// proceeds after one second, and the client proceeds a second later.
		require.Equal(t, 2*time.Second, runHandshakes(t, limiter, 1, limiter.Remove))
	})
}
