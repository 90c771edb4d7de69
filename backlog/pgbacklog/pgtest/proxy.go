package pgtest

import (
	"bytes"
	"fmt"
	"net"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// Direction selects one or both directions of traffic through a proxy.
type Direction uint8

// Traffic directions.
const (
	ToServer Direction = 1 << iota
	ToClient
	BothWays = ToServer | ToClient
)

// ProxyServer is a TCP proxy that injects network faults. It is safe for concurrent
// use.
type ProxyServer struct {
	listener net.Listener
	tasks    sync.WaitGroup

	idleTimeout   atomic.Int64 // a time.Duration
	bytesToClient atomic.Int64

	// mu guards the fields below.
	mu     sync.Mutex
	target string
	links  map[*link]struct{}
	// changed is closed and replaced to wake goroutines blocked in awaitUnblocked.
	changed           chan struct{}
	blockedDirections Direction
	refuse            bool
	delay             time.Duration
	closed            bool
	// trigger is the pending HoldReply pattern, or nil.
	trigger   []byte
	triggered chan struct{} // closed when trigger matches
}

// link is one proxied connection.
type link struct {
	client, server net.Conn
	once           sync.Once
	done           chan struct{} // closed when both sides have been closed
	// holdsReply blocks traffic to the client. It is guarded by ProxyServer.mu.
	holdsReply bool
	// recentBytes holds the last bytes sent to the server, so that a HoldReply pattern is
	// found even if it is split across two reads.
	recentBytes []byte
}

// Proxy starts a proxy to target, which is a PostgreSQL URL or the HOST:PORT of any
// TCP server. The proxy stops when t ends.
func Proxy(t testing.TB, target string) *ProxyServer {
	t.Helper()
	address, err := hostPort(target)
	require.NoError(t, err)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatalf("start a proxy: %v", err)
	}
	p := &ProxyServer{listener: l, target: address, links: map[*link]struct{}{}, changed: make(chan struct{})}
	p.tasks.Go(p.accept)
	t.Cleanup(p.close)
	return p
}

func hostPort(target string) (string, error) {
	if !strings.Contains(target, "://") {
		return target, nil
	}
	u, err := url.Parse(target)
	if err != nil {
		return "", fmt.Errorf("parse proxy target: %w", err)
	}
	if u.Port() == "" {
		return net.JoinHostPort(u.Hostname(), "5432"), nil
	}
	return u.Host, nil
}

// URL returns databaseURL with the proxy as its host.
func (p *ProxyServer) URL(databaseURL string) string {
	u, err := url.Parse(databaseURL)
	if err != nil {
		return databaseURL // connecting will report the error
	}
	u.Host = p.Addr()
	return u.String()
}

// Addr returns the proxy's HOST:PORT.
func (p *ProxyServer) Addr() string { return p.listener.Addr().String() }

// SetTarget redirects new connections, like a DNS change. Open connections are
// unaffected.
func (p *ProxyServer) SetTarget(t testing.TB, target string) {
	t.Helper()
	address, err := hostPort(target)
	require.NoError(t, err)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.target = address
}

// Cut closes all open connections and discards data in flight. The proxy still accepts new
// connections.
func (p *ProxyServer) Cut() { p.cut(false) }

// Reset is like Cut but sends TCP RST instead of FIN.
func (p *ProxyServer) Reset() { p.cut(true) }

// Refuse closes new connections immediately, until Restore.
func (p *ProxyServer) Refuse() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = true
}

// Blackhole stops forwarding in the given directions on all connections, until
// Restore. Sockets stay open, so a sender blocks once the kernel buffers are full.
func (p *ProxyServer) Blackhole(directions Direction) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.blockedDirections = directions
	p.wakeLocked()
}

// Delay delays every forwarded chunk by d, until Restore.
func (p *ProxyServer) Delay(d time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay = d
}

// HoldReply simulates a lost response. The next request that contains trigger reaches
// the server, but all further responses on that connection are held. The returned
// channel is closed when the trigger is seen. Restore delivers the held data; Cut and
// Reset discard it. A second call replaces a pending trigger.
func (p *ProxyServer) HoldReply(trigger string) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.trigger, p.triggered = []byte(trigger), make(chan struct{})
	return p.triggered
}

// Restore undoes Refuse, Blackhole, Delay and HoldReply, and delivers held data.
func (p *ProxyServer) Restore() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.blockedDirections, p.refuse, p.delay, p.trigger = 0, false, 0, nil
	for l := range p.links {
		l.holdsReply = false
	}
	p.wakeLocked()
}

// SetIdleTimeout closes connections on which the server has sent nothing for d, like a
// load balancer. Call it before clients connect.
func (p *ProxyServer) SetIdleTimeout(d time.Duration) { p.idleTimeout.Store(int64(d)) }

// BytesToClient returns the total number of bytes forwarded to clients.
func (p *ProxyServer) BytesToClient() int64 { return p.bytesToClient.Load() }

// Connections returns the number of open connections.
func (p *ProxyServer) Connections() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.links)
}

func (p *ProxyServer) wakeLocked() {
	close(p.changed)
	p.changed = make(chan struct{})
}

func (p *ProxyServer) cut(reset bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for l := range p.links {
		l.close(reset)
	}
}

func (p *ProxyServer) close() {
	_ = p.listener.Close()
	p.mu.Lock()
	p.closed = true
	p.wakeLocked()
	p.mu.Unlock()
	p.Cut()
	p.tasks.Wait()
}

func (p *ProxyServer) accept() {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return // closed
		}
		p.tasks.Go(func() { p.serve(client) })
	}
}

func (p *ProxyServer) serve(client net.Conn) {
	defer client.Close()
	target, ok := p.admit()
	if !ok {
		return
	}
	server, err := net.DialTimeout("tcp", target, 10*time.Second)
	if err != nil {
		return
	}
	defer server.Close()
	l := &link{client: client, server: server, done: make(chan struct{})}
	if !p.add(l) {
		return
	}
	defer p.remove(l)
	var wg sync.WaitGroup
	wg.Go(func() { p.copy(l, server, client, ToServer) })
	p.copy(l, client, server, ToClient)
	wg.Wait()
}

func (p *ProxyServer) admit() (target string, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.target, !p.refuse && !p.closed
}

func (p *ProxyServer) add(l *link) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || p.refuse {
		return false
	}
	p.links[l] = struct{}{}
	return true
}

func (p *ProxyServer) remove(l *link) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.links, l)
}

// copy forwards one direction until either side closes, then closes both sides. While
// Blackhole is in effect, the close is not forwarded either, because a real network outage
// would also drop the FIN packet.
func (p *ProxyServer) copy(l *link, to, from net.Conn, direction Direction) {
	defer l.close(false)
	buffer := make([]byte, 32<<10)
	for {
		if idle := time.Duration(p.idleTimeout.Load()); idle > 0 && direction == ToClient {
			_ = from.SetReadDeadline(time.Now().Add(idle))
		}
		n, err := from.Read(buffer)
		if !p.awaitUnblocked(l, direction) {
			return
		}
		if n > 0 {
			if direction == ToServer {
				p.matchTrigger(l, buffer[:n])
			} else {
				p.bytesToClient.Add(int64(n))
			}
			if _, err := to.Write(buffer[:n]); err != nil {
				// The sender must not see the close while the opposite direction is blocked.
				p.awaitUnblocked(l, BothWays&^direction)
				return
			}
		}
		if err != nil {
			return
		}
	}
}

// awaitUnblocked sleeps for the configured delay, and then waits while Blackhole or
// HoldReply blocks the direction. It returns false if the link has closed.
func (p *ProxyServer) awaitUnblocked(l *link, direction Direction) bool {
	p.mu.Lock()
	delay := p.delay
	p.mu.Unlock()
	if delay > 0 {
		select {
		case <-time.After(delay):
		case <-l.done:
			return false
		}
	}
	for {
		p.mu.Lock()
		blocked, closed, changed := p.blockedDirections, p.closed, p.changed
		if l.holdsReply {
			blocked |= ToClient
		}
		p.mu.Unlock()
		if closed {
			return false
		}
		if blocked&direction == 0 {
			return true
		}
		select {
		case <-changed:
		case <-l.done:
			return false
		}
	}
}

// matchTrigger starts holding the link's responses if chunk completes the trigger.
func (p *ProxyServer) matchTrigger(l *link, chunk []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.trigger == nil {
		l.recentBytes = nil
		return
	}
	l.recentBytes = append(l.recentBytes, chunk...)
	if bytes.Contains(l.recentBytes, p.trigger) {
		l.holdsReply, l.recentBytes, p.trigger = true, nil, nil
		close(p.triggered)
		return
	}
	l.recentBytes = l.recentBytes[max(0, len(l.recentBytes)-len(p.trigger)+1):]
}

// close closes both sides, with a TCP RST if reset is set.
func (l *link) close(reset bool) {
	l.once.Do(func() {
		for _, c := range []net.Conn{l.client, l.server} {
			if tcp, ok := c.(*net.TCPConn); ok && reset {
				_ = tcp.SetLinger(0)
			}
			_ = c.Close()
		}
		close(l.done)
	})
}
