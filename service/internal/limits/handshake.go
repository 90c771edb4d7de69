package limits

import (
	"net"
	"time"
)

// WaitHandshake blocks until [ConnConfig.HandshakeInterval] allows conn to start its TLS
// handshake. It returns net.ErrClosed if conn is evicted or removed while it waits. Call it
// once per connection, outside the accept loop.
//
// Waiting connections are served in round-robin order by client address, so a flood from one
// address delays a client at another address by only one handshake.
func (l *ConnLimiter) WaitHandshake(conn net.Conn) error {
	if l.config.HandshakeInterval == 0 {
		return nil
	}
	l.mu.Lock()
	c := l.conns[conn]
	l.mu.Unlock()
	if c == nil {
		return nil // an evicted connection is closed, so its handshake fails at once
	}
	// Take the lock for the client's address, and then the limiter-wide lock. Each address
	// thus has at most one connection waiting for the limiter-wide lock. Both locks are
	// granted in FIFO order, which results in round-robin order.
	for _, lock := range []chan struct{}{c.source.handshakeLock, l.handshakeLock} {
		select {
		case lock <- struct{}{}:
			defer func() { <-lock }()
		case <-c.removed:
			return net.ErrClosed
		}
	}
	delay := l.tryTakeHandshakeToken(c)
	if delay > 0 {
		l.record(AnonymousHandshakes, conn)
	}
	for ; delay > 0; delay = l.tryTakeHandshakeToken(c) {
		select {
		case <-time.After(delay):
		case <-c.removed:
			return net.ErrClosed
		}
	}
	l.Touch(conn) // after a long wait, conn would otherwise be the next to be evicted
	return nil
}

// tryTakeHandshakeToken takes a token from the handshake token bucket and returns zero. If
// the bucket is empty, it returns the time until the next token. The bucket is not a
// rate.Limiter, because that type cannot refund a token that has been used.
func (l *ConnLimiter) tryTakeHandshakeToken(c *trackedConn) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	// The bucket is stored as the time at which it will be full again, and taking a token
	// postpones that time by one interval. An empty bucket takes burst*interval to refill,
	// so a longer refillTime means that no token is available yet.
	interval := l.config.HandshakeInterval
	burst := time.Duration(2 * l.config.MaxConns)
	refillTime := max(time.Until(l.handshakeBucketFullAt), 0) + interval
	if delay := refillTime - burst*interval; delay > 0 {
		return delay
	}
	l.handshakeBucketFullAt = time.Now().Add(refillTime)
	c.tookHandshakeToken = true
	return 0
}
