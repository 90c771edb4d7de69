package gateway

import (
	"container/list"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"time"
)

const (
	// evictionGrace protects a connection from eviction after its last activity. It is
	// long enough for a typical request, and short enough that a health probe queued
	// behind thousands of connections is accepted within a second.
	evictionGrace = 10 * time.Millisecond
	// reservedConns is the number of connections that streaming responses cannot occupy,
	// which leaves capacity for health probes.
	reservedConns = 64
)

// connLimiter caps concurrent streams at maxStreams and concurrent HTTP connections at
// maxStreams+extraConns. A stream here is a long-lived response: an event stream or a
// streaming RPC. At the connection cap, a new connection evicts the longest-idle
// connection that has no stream. Waiting instead would let idle clients block health
// probes and get a healthy server restarted.
type connLimiter struct {
	maxStreams, extraConns int

	mu    sync.Mutex // guards the fields below
	conns map[net.Conn]*trackedConn
	// evictable lists the connections without a stream, least recently active first.
	evictable *list.List
	// streams counts open streams on all connections.
	streams int
}

type trackedConn struct {
	conn       net.Conn
	lastActive time.Time
	streams    int
	// element is the entry in connLimiter.evictable. It is valid only while streams is 0.
	element *list.Element
}

func newConnLimiter(maxStreams, extraConns int) *connLimiter {
	return &connLimiter{maxStreams: maxStreams, extraConns: extraConns, conns: make(map[net.Conn]*trackedConn), evictable: list.New()}
}

// onConnState implements [http.Server.ConnState].
func (l *connLimiter) onConnState(conn net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		l.add(conn)
	case http.StateActive, http.StateIdle:
		l.touch(conn)
	case http.StateClosed, http.StateHijacked:
		l.remove(conn)
	}
}

// add registers a new connection, evicting another if necessary. It runs on the server's
// accept loop, so no other connection is added while it waits.
func (l *connLimiter) add(conn net.Conn) {
	for {
		wait := l.evictIfFull()
		if wait <= 0 {
			break
		}
		time.Sleep(wait)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	c := &trackedConn{conn: conn, lastActive: time.Now()}
	c.element = l.evictable.PushBack(c)
	l.conns[conn] = c
}

// evictIfFull closes the longest-idle connection if the limiter is full. If that
// connection is still within evictionGrace, it returns the time to wait instead.
func (l *connLimiter) evictIfFull() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.conns) < l.maxStreams+l.extraConns {
		return 0
	}
	// The list is not empty, because at most maxStreams connections have streams.
	oldest := l.evictable.Front().Value.(*trackedConn)
	if wait := evictionGrace - time.Since(oldest.lastActive); wait > 0 {
		return wait
	}
	l.removeLocked(oldest)
	conn := oldest.conn
	if secured, ok := conn.(*tls.Conn); ok {
		conn = secured.NetConn() // a TLS close writes an alert, which can block for seconds
	}
	_ = conn.Close()
	return 0
}

// touch records activity on a connection, which may already have been evicted.
func (l *connLimiter) touch(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c := l.conns[conn]; c != nil && c.streams == 0 {
		c.lastActive = time.Now()
		l.evictable.MoveToBack(c.element)
	}
}

func (l *connLimiter) remove(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c := l.conns[conn]; c != nil {
		l.removeLocked(c)
	}
}

func (l *connLimiter) removeLocked(c *trackedConn) {
	delete(l.conns, c.conn)
	if c.streams == 0 {
		l.evictable.Remove(c.element)
	}
}

// acquireStream takes a stream slot and protects conn from eviction until release is
// called, which must happen exactly once. It fails if the stream limit is reached or
// conn was evicted.
func (l *connLimiter) acquireStream(conn net.Conn) (release func(), ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.conns[conn]
	if c == nil || l.streams >= l.maxStreams {
		return nil, false
	}
	l.streams++
	if c.streams++; c.streams == 1 {
		l.evictable.Remove(c.element)
	}
	return func() { l.releaseStream(c) }, true
}

func (l *connLimiter) releaseStream(c *trackedConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.streams--
	if c.streams--; c.streams > 0 || l.conns[c.conn] != c {
		return
	}
	c.lastActive = time.Now()
	c.element = l.evictable.PushBack(c)
}
