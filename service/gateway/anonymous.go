package gateway

import (
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/fanfare-io/fanfare/service/limits"
)

const (
	limitAnonymousConns  limits.Limit = "http_anonymous_connections"
	limitAnonymousMemory limits.Limit = "http_anonymous_memory"

	maxAnonymousConns  = 512
	maxAnonymousMemory = 16 << 20
	// anonymousInputRate limits the combined input of all unauthenticated connections, in bytes
	// per second. The first unthrottledBytes of each connection are exempt, which is enough for
	// a TLS handshake and a typical header.
	anonymousInputRate = 1 << 20
	unthrottledBytes   = 7 << 10
	// A read that contains more than unthrottledLines newlines is always throttled, because
	// parsing many tiny header fields allocates memory faster than the garbage collector
	// frees it.
	unthrottledLines = 100
	// Once a connection has unthrottledRequests concurrent requests, each further request
	// counts as throttledRequestBytes of input. Counting the actual bytes is not enough,
	// because HTTP/2 compresses a request to a few bytes.
	unthrottledRequests   = 8
	throttledRequestBytes = 2 << 10

	// The remaining constants estimate the memory that net/http holds for a client, which
	// a handler can neither measure nor free.

	// requestCost covers a request's goroutines, its decompressed HTTP/2 header and a
	// response that the client does not read.
	requestCost = 128 << 10
	// Input of up to unchargedInputBytes, enough for a TLS handshake or a health probe,
	// does not count toward maxAnonymousMemory. The total is still bounded, because there
	// are at most maxAnonymousConns connections.
	unchargedInputBytes = 2500
	// headerExpansionFactor is the number of bytes that net/http allocates for each byte of
	// an HTTP/1.1 header with many tiny fields.
	headerExpansionFactor = 40
)

// anonymousListener limits the number and the memory of connections that have not yet
// presented a valid credential. When either limit is reached, it closes an existing
// anonymous connection. It does not reject new connections, because health probes and new
// clients are also anonymous.
type anonymousListener struct {
	net.Listener
	limiter    *limits.ConnLimiter
	rejections *limits.Recorder
	inputRate  *rate.Limiter

	mu sync.Mutex // guards the fields below
	// conns holds the connections that are open and anonymous.
	conns  map[*clientConn]*anonymousUsage
	memory int
}

// anonymousUsage is a connection's activity since it was last idle.
type anonymousUsage struct {
	since                               time.Time
	requests, inputBytes, lastReadBytes int
}

func (u *anonymousUsage) memory() int {
	memory := u.requests * requestCost
	if u.inputBytes > unchargedInputBytes {
		memory += u.inputBytes + min(u.inputBytes, maxHeaderBytes)*headerExpansionFactor
	}
	return memory
}

func newAnonymousListener(lis net.Listener, usesTLS bool, rejections *limits.Recorder) *anonymousListener {
	rejections.Declare(limitAnonymousConns, limitAnonymousMemory)
	return &anonymousListener{
		Listener: lis, rejections: rejections, conns: make(map[*clientConn]*anonymousUsage),
		inputRate: rate.NewLimiter(anonymousInputRate, anonymousInputRate),
		limiter: limits.NewConnLimiter(limits.AnonymousConnConfig(maxAnonymousConns, usesTLS, func(conn net.Conn) {
			recordEviction(rejections, limitAnonymousConns, maxAnonymousConns, conn)
		})),
	}
}

func recordEviction(rejections *limits.Recorder, limit limits.Limit, value int, conn net.Conn) {
	rejections.Record(context.Background(), limit, "value", value, "peer.address", conn.RemoteAddr().String())
}

func (l *anonymousListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &clientConn{Conn: conn, listener: l, done: make(chan struct{})}
	l.limiter.Add(c)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns[c] = new(anonymousUsage)
	return c, nil
}

// updateUsage changes c's usage and returns the connections that must be closed to make
// room.
func (l *anonymousListener) updateUsage(c *clientConn, change func(*anonymousUsage)) (evicted []*clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	usage := l.conns[c]
	if usage == nil {
		return nil
	}
	before := usage.memory()
	if before == 0 {
		usage.since = time.Now()
	}
	change(usage)
	l.memory += usage.memory() - before
	for l.memory > maxAnonymousMemory {
		victim := l.costliestLocked()
		l.removeLocked(victim)
		evicted = append(evicted, victim)
	}
	return evicted
}

// costliestLocked returns the connection with the largest product of memory and age. To
// exhaust the memory limit, an attacker's connections must either use a lot of memory or
// hold it for a long time. They therefore tend to have a larger product than legitimate
// connections. The age is padded by 0.1 s so that a new connection has a nonzero cost.
func (l *anonymousListener) costliestLocked() (costliest *clientConn) {
	now, highest := time.Now(), 0.0
	for c, usage := range l.conns {
		if cost := float64(usage.memory()) * (now.Sub(usage.since).Seconds() + 0.1); cost > highest {
			costliest, highest = c, cost
		}
	}
	return costliest
}

func (l *anonymousListener) remove(c *clientConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(c)
}

func (l *anonymousListener) removeLocked(c *clientConn) {
	if usage := l.conns[c]; usage != nil {
		l.memory -= usage.memory()
		delete(l.conns, c)
	}
}

// clientConn is a connection accepted by an anonymousListener. If TLS is enabled, a
// tls.Conn wraps the clientConn.
type clientConn struct {
	net.Conn
	listener              *anonymousListener
	authenticated, closed atomic.Bool
	done                  chan struct{} // closed by Close
}

// anonymousConn returns the clientConn under conn. It returns nil if conn has presented a
// valid credential or needs none.
func anonymousConn(conn net.Conn) *clientConn {
	if tlsConn, ok := conn.(*tls.Conn); ok {
		conn = tlsConn.NetConn()
	}
	if c, ok := conn.(*clientConn); ok && !c.authenticated.Load() {
		return c
	}
	return nil
}

func (c *clientConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n == 0 || c.authenticated.Load() {
		return n, err
	}
	var throttled bool
	c.updateUsage(func(u *anonymousUsage) {
		u.inputBytes, u.lastReadBytes = u.inputBytes+n, n
		throttled = u.inputBytes > unthrottledBytes
	})
	if throttled || bytes.Count(p[:n], []byte("\n")) > unthrottledLines {
		c.throttle(n)
	}
	if c.closed.Load() {
		return 0, net.ErrClosed
	}
	return n, err
}

// throttle waits until the input rate allows n bytes or c is no longer anonymous. It
// polls the rate limiter instead of reserving tokens, so that a connection that is
// evicted while it waits consumes no tokens.
func (c *clientConn) throttle(n int) {
	for !c.closed.Load() && !c.authenticated.Load() && !c.listener.inputRate.AllowN(time.Now(), n) {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-c.done:
			// An evicted connection no longer counts toward the memory limit. Stop waiting,
			// so that net/http frees the connection's memory promptly.
		}
	}
}

func (c *clientConn) Close() error {
	if !c.closed.Swap(true) {
		close(c.done)
	}
	c.listener.limiter.Remove(c)
	c.listener.remove(c)
	return c.Conn.Close()
}

func (c *clientConn) updateUsage(change func(*anonymousUsage)) {
	for _, evicted := range c.listener.updateUsage(c, change) {
		_ = evicted.Close()
		recordEviction(c.listener.rejections, limitAnonymousMemory, maxAnonymousMemory, evicted)
	}
}

// onRequest adds a request to c's memory estimate. The request counts until the connection
// is idle, because net/http waits for the client to read the response even after the handler
// has returned.
func (c *clientConn) onRequest() {
	var throttled bool
	c.updateUsage(func(u *anonymousUsage) {
		u.requests++
		throttled = u.requests > unthrottledRequests
	})
	if throttled {
		c.throttle(throttledRequestBytes)
	}
	if c.closed.Load() {
		// net/http runs handlers for buffered requests even after the connection has been
		// closed. Abort those requests.
		panic(http.ErrAbortHandler)
	}
}

// onIdle resets c's memory estimate. The bytes of the last read still count, because they
// may contain the next request.
func (c *clientConn) onIdle() {
	c.updateUsage(func(u *anonymousUsage) { u.requests, u.inputBytes, u.since = 0, u.lastReadBytes, time.Now() })
}

// markAuthenticated permanently exempts r's connection from the anonymous limits. The
// exemption is permanent because a proxy shares a connection among many users, and one
// unauthenticated user must not get that connection closed.
//
// markAuthenticated also applies caller's connection limit, which may set a response header,
// so call it before writing the response.
func markAuthenticated(r *http.Request, caller limits.Caller) {
	if applyConnLimit, ok := r.Context().Value(connLimitFuncKey{}).(func(limits.Caller)); ok {
		applyConnLimit(caller)
	}
	if c := anonymousConn(requestConn(r)); c != nil && !c.authenticated.Swap(true) {
		c.listener.limiter.Promote(c)
		c.listener.remove(c)
	}
}
