package limits

import (
	"container/list"
	"context"
	"crypto/tls"
	"maps"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"sync"
	"time"
)

const (
	// evictionPollInterval is how often a waiting Add checks for room.
	evictionPollInterval = 2 * time.Millisecond
	// maxEvictionCandidates limits how many connections are examined per eviction.
	maxEvictionCandidates = 256
	// waitRefillDivisor sets how fast the wait budget (see ConnConfig.LongGrace) refills: by
	// 1/60 of the elapsed time, or one second per minute. With a faster refill, repeated
	// floods could block Add so often that several health probes in a row would fail.
	waitRefillDivisor = 60
	// handshakesPerCPU is how many TLS handshakes anonymous clients may start per second, for
	// each CPU. A handshake takes roughly 1 ms of CPU time, depending on the server's key.
	handshakesPerCPU = 100
)

// ConnConfig configures a [ConnLimiter].
type ConnConfig struct {
	// MaxConns limits the number of connections. It must be greater than MaxPins.
	MaxConns int
	// MaxPins limits the total number of pins held at once. A pin protects a connection from
	// eviction; see [ConnLimiter.Pin].
	MaxPins int
	// Grace is how long a connection is protected from eviction after its last activity. During
	// a flood, the limiter therefore accepts at most MaxConns connections per Grace.
	Grace time.Duration
	// LongGrace is used instead of Grace when the cap is first reached, so that a short burst
	// of legitimate clients waits instead of causing evictions.
	//
	// LongGrace is also the size of the wait budget, which is the total time that Add may
	// spend blocked before the limiter switches to Grace. Legitimate clients keep the budget
	// from running out, because each call to RemoveAuthenticated restores 1/MaxConns of it. A
	// flood of clients that never authenticate uses the budget up. The budget then refills
	// only slowly, so Add blocks for a long time only at the start of a flood.
	LongGrace time.Duration
	// HandshakeInterval limits the rate of TLS handshakes. [ConnLimiter.WaitHandshake] allows a
	// burst of 2*MaxConns handshakes, and then one per interval. Once a client authenticates,
	// its handshake no longer counts toward the limit, so legitimate clients are not slowed
	// down. Zero means no limit.
	HandshakeInterval time.Duration
	// Rejections, if not nil, records evictions under the name Limit, and throttled handshakes.
	Rejections *Recorder
	Limit      Limit
	// OnEvict, if not nil, is called after an evicted connection has been closed.
	OnEvict func(net.Conn)
}

// AnonymousConnConfig returns the settings for a limiter that allows up to maxConns
// unauthenticated connections. During a flood, a health probe may wait behind 4,096 other
// connections in Linux's accept queue. Grace is short enough for the limiter to accept all
// of those connections within a second. LongGrace is longer with TLS, because a burst of
// handshakes can take seconds of CPU time before the first client authenticates.
func AnonymousConnConfig(maxConns int, usesTLS bool, rejections *Recorder) ConnConfig {
	const floodConnsPerSecond, minGrace = 6400, 40 * time.Millisecond
	config := ConnConfig{
		MaxConns: maxConns, Grace: max(minGrace, time.Duration(maxConns)*time.Second/floodConnsPerSecond),
		LongGrace: 2 * time.Second, Rejections: rejections, Limit: AnonymousConnections,
	}
	if usesTLS {
		config.LongGrace = 4 * time.Second
		config.HandshakeInterval = time.Second / time.Duration(handshakesPerCPU*runtime.GOMAXPROCS(0))
	}
	return config
}

// ConnLimiter caps concurrent connections. At the cap, Add closes an unpinned connection to
// make room. It picks the client address with the most connections, and closes that address's
// longest-idle connection. Without eviction, idle clients could lock out health probes, and the
// failed probes would cause a healthy server to be restarted.
//
// It is safe for concurrent use. Methods ignore connections that have been evicted.
type ConnLimiter struct {
	config        ConnConfig
	handshakeLock chan struct{} // see WaitHandshake

	mu      sync.Mutex // guards the fields below
	conns   map[net.Conn]*trackedConn
	sources map[netip.Prefix]*source
	// evictable lists the unpinned connections, least recently active first.
	evictable list.List
	pins      int
	// waitBudgetUsed is the budget spent as of lastRefill; see ConnConfig.LongGrace.
	waitBudgetUsed time.Duration
	lastRefill     time.Time
	// handshakeBucketFullAt is the time at which the token bucket for handshakes will be full.
	handshakeBucketFullAt time.Time
}

// source holds the state shared by the connections from one client address.
type source struct {
	prefix                netip.Prefix
	conns, evictableConns int
	handshakeLock         chan struct{} // see WaitHandshake
}

type trackedConn struct {
	conn               net.Conn
	source             *source
	removed            chan struct{} // closed when the connection is unregistered
	tookHandshakeToken bool
	lastActive         time.Time
	pins               int
	// element is the entry in ConnLimiter.evictable. It is valid only while pins is 0.
	element *list.Element
}

// NewConnLimiter returns an empty ConnLimiter.
func NewConnLimiter(config ConnConfig) *ConnLimiter {
	config.Rejections.Declare(config.Limit, AnonymousHandshakes)
	return &ConnLimiter{
		config: config, handshakeLock: make(chan struct{}, 1),
		conns: make(map[net.Conn]*trackedConn), sources: make(map[netip.Prefix]*source),
	}
}

// Add registers a new connection. At the cap, it blocks until another connection is
// removed or can be evicted. Call it on the accept loop, so that further clients wait in
// the kernel's queue.
func (l *ConnLimiter) Add(conn net.Conn) {
	c := &trackedConn{conn: conn, removed: make(chan struct{})}
	evictedConn, added := l.tryAdd(c)
	for ; !added; evictedConn, added = l.tryAdd(c) {
		l.wait()
	}
	if evictedConn == nil {
		return
	}
	raw := evictedConn
	if tlsConn, ok := raw.(*tls.Conn); ok {
		raw = tlsConn.NetConn() // a TLS close writes an alert, which can block for seconds
	}
	_ = raw.Close()
	if l.config.OnEvict != nil {
		l.config.OnEvict(evictedConn)
	}
	l.record(l.config.Limit, evictedConn)
}

func (l *ConnLimiter) record(limit Limit, conn net.Conn) {
	l.config.Rejections.Record(context.Background(), limit, "max_connections", l.config.MaxConns,
		"local.address", conn.LocalAddr().String(), "peer.address", conn.RemoteAddr().String())
}

// wait sleeps for one polling interval and charges the time to the wait budget.
func (l *ConnLimiter) wait() {
	start := time.Now()
	time.Sleep(evictionPollInterval)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.waitBudgetUsed = min(l.waitBudgetUsed+time.Since(start), l.config.LongGrace)
}

// sourceOf returns the client's IPv4 address or IPv6 /64 network. It returns the zero Prefix
// if conn is not a TCP connection.
func sourceOf(conn net.Conn) netip.Prefix {
	tcp, _ := conn.RemoteAddr().(*net.TCPAddr)
	address := tcp.AddrPort().Addr().Unmap()
	return netip.PrefixFrom(address, min(address.BitLen(), 64)).Masked()
}

func (l *ConnLimiter) tryAdd(c *trackedConn) (evictedConn net.Conn, added bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.conns) >= l.config.MaxConns {
		victim := l.chooseVictimLocked()
		if !l.mayEvictLocked(victim) {
			return nil, false
		}
		evictedConn = victim.conn
		l.removeLocked(evictedConn)
	}
	prefix := sourceOf(c.conn)
	if l.sources[prefix] == nil {
		l.sources[prefix] = &source{prefix: prefix, handshakeLock: make(chan struct{}, 1)}
	}
	c.source = l.sources[prefix]
	c.source.conns++
	l.conns[c.conn] = c
	l.addEvictableLocked(c)
	return evictedConn, true
}

func (l *ConnLimiter) mayEvictLocked(c *trackedConn) bool {
	now := time.Now()
	idle := time.Since(c.lastActive)
	l.refillWaitBudgetLocked(now.Sub(l.lastRefill) / waitRefillDivisor)
	l.lastRefill = now
	if l.config.LongGrace-l.waitBudgetUsed >= evictionPollInterval {
		return idle >= max(l.config.Grace, l.config.LongGrace)
	}
	return idle >= l.config.Grace
}

func (l *ConnLimiter) refillWaitBudgetLocked(d time.Duration) {
	l.waitBudgetUsed = max(l.waitBudgetUsed-d, 0)
}

// chooseVictimLocked returns the next connection to evict. At the cap, at least one connection is
// unpinned, because MaxPins < MaxConns.
func (l *ConnLimiter) chooseVictimLocked() (victim *trackedConn) {
	maxCount := 0
	for i, e := 0, l.evictable.Front(); i < maxEvictionCandidates && e != nil; i, e = i+1, e.Next() {
		c := e.Value.(*trackedConn)
		if n := c.source.evictableConns; n > maxCount {
			victim, maxCount = c, n
		}
	}
	return victim
}

func (l *ConnLimiter) addEvictableLocked(c *trackedConn) {
	c.lastActive = time.Now()
	c.element = l.evictable.PushBack(c)
	c.source.evictableConns++
}

func (l *ConnLimiter) removeEvictableLocked(c *trackedConn) {
	l.evictable.Remove(c.element)
	c.source.evictableConns--
}

// Conns returns the registered connections.
func (l *ConnLimiter) Conns() []net.Conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Keys(l.conns))
}

// Touch records activity on a connection.
func (l *ConnLimiter) Touch(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c := l.conns[conn]; c != nil && c.pins == 0 {
		c.lastActive = time.Now()
		l.evictable.MoveToBack(c.element)
	}
}

// Remove unregisters a closed connection. The caller must still call any release functions
// that Pin returned for the connection.
func (l *ConnLimiter) Remove(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.removeLocked(conn)
}

// RemoveAuthenticated unregisters a connection that has authenticated. The connection's
// handshake stops counting toward the rate limit, and part of the wait budget is restored
// (see [ConnConfig.LongGrace]).
func (l *ConnLimiter) RemoveAuthenticated(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c := l.conns[conn]; c != nil && c.tookHandshakeToken {
		l.handshakeBucketFullAt = l.handshakeBucketFullAt.Add(-l.config.HandshakeInterval)
	}
	l.removeLocked(conn)
	l.refillWaitBudgetLocked(l.config.LongGrace / time.Duration(l.config.MaxConns))
}

func (l *ConnLimiter) removeLocked(conn net.Conn) {
	c := l.conns[conn]
	if c == nil {
		return
	}
	if c.pins == 0 {
		l.removeEvictableLocked(c)
	}
	c.source.conns--
	if c.source.conns == 0 {
		delete(l.sources, c.source.prefix)
	}
	close(c.removed)
	delete(l.conns, conn)
}

// Pin protects conn from eviction until release is called, which must happen exactly
// once. It fails if MaxPins is reached or conn was evicted.
func (l *ConnLimiter) Pin(conn net.Conn) (release func(), ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.conns[conn]
	if c == nil || l.pins >= l.config.MaxPins {
		return nil, false
	}
	l.pins++
	c.pins++
	if c.pins == 1 {
		l.removeEvictableLocked(c)
	}
	return func() { l.unpin(c) }, true
}

func (l *ConnLimiter) unpin(c *trackedConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.pins--
	c.pins--
	if c.pins == 0 && l.conns[c.conn] == c {
		l.addEvictableLocked(c)
	}
}
