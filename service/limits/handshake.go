package limits

import (
	"net"
	"time"
)

// WaitHandshake blocks until [ConnConfig.HandshakeInterval] allows conn to start its TLS
// handshake. It reports whether the rate limit was reached, and returns net.ErrClosed if conn
// is evicted or removed while it waits. Call it once per connection, outside the accept loop.
//
// Client addresses take turns, so a flood from one address delays a client at another
// address by only one handshake.
func (l *ConnLimiter) WaitHandshake(conn net.Conn) (throttled bool, err error) {
	l.mu.Lock()
	c := l.conns[conn]
	l.mu.Unlock()
	if c == nil {
		return false, nil // an evicted connection is closed, so its handshake fails at once
	}
	// Both locks are granted in FIFO order. The first lock ensures that each address has at
	// most one connection in the queue for the second.
	for _, lock := range []chan struct{}{c.source.handshakeLock, l.handshakeLock} {
		select {
		case lock <- struct{}{}:
			defer func() { <-lock }()
		case <-c.removed:
			return false, net.ErrClosed
		}
	}
	for delay := l.tryHandshake(c); delay > 0; delay = l.tryHandshake(c) {
		throttled = true
		select {
		case <-time.After(delay):
		case <-c.removed:
			return true, net.ErrClosed
		}
	}
	l.Touch(conn) // after a long wait, conn would otherwise be the next to be evicted
	return throttled, nil
}

// tryHandshake takes a token from the handshake token bucket and returns zero. If the bucket
// is empty, it returns the time until the next token. The bucket is not a rate.Limiter,
// because that type cannot refund a token that has been used.
func (l *ConnLimiter) tryHandshake(c *trackedConn) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	interval, burst := l.config.HandshakeInterval, time.Duration(2*l.config.MaxConns)
	refillTime := max(time.Until(l.handshakeBucketFullAt), 0) + interval
	if delay := refillTime - burst*interval; delay > 0 {
		return delay
	}
	l.handshakeBucketFullAt, c.tookHandshakeToken = time.Now().Add(refillTime), true
	return 0
}
