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
	listener   net.Listener
	goroutines sync.WaitGroup

	idleTimeout   atomic.Int64 // a time.Duration
	bytesToClient atomic.Int64
	accepted      atomic.Int64
	hidesPID      atomic.Bool

	// mu guards the fields below.
	mu     sync.Mutex
	target string
	pairs  map[*connPair]struct{}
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

// connPair is one proxied connection: the client's socket and the socket to the server.
type connPair struct {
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
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatalf("start a proxy: %v", err)
	}
	p := &ProxyServer{listener: listener, target: address, pairs: map[*connPair]struct{}{}, changed: make(chan struct{})}
	p.goroutines.Go(p.accept)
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
	for pair := range p.pairs {
		pair.holdsReply = false
	}
	p.wakeLocked()
}

// SetIdleTimeout closes connections on which the server has sent nothing for d, like a
// load balancer. Call it before clients connect.
func (p *ProxyServer) SetIdleTimeout(d time.Duration) { p.idleTimeout.Store(int64(d)) }

// HidePID makes later connections look as if they went through a pooler, by changing the process ID
// in their handshakes. They must not use TLS, and cannot cancel queries.
func (p *ProxyServer) HidePID() { p.hidesPID.Store(true) }

// backendKeyData is the header of the message that has the process ID.
var backendKeyData = []byte("K\x00\x00\x00\x0c")

// BytesToClient returns the total number of bytes forwarded to clients.
func (p *ProxyServer) BytesToClient() int64 { return p.bytesToClient.Load() }

// Accepted returns the number of connections that clients have opened, including closed ones.
func (p *ProxyServer) Accepted() int64 { return p.accepted.Load() }

// Connections returns the number of open connections.
func (p *ProxyServer) Connections() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.pairs)
}

func (p *ProxyServer) wakeLocked() {
	close(p.changed)
	p.changed = make(chan struct{})
}

func (p *ProxyServer) cut(reset bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for pair := range p.pairs {
		pair.close(reset)
	}
}

func (p *ProxyServer) close() {
	_ = p.listener.Close()
	p.mu.Lock()
	p.closed = true
	p.wakeLocked()
	p.mu.Unlock()
	p.Cut()
	p.goroutines.Wait()
}

func (p *ProxyServer) accept() {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return // closed
		}
		p.goroutines.Go(func() { p.serve(client) })
	}
}

func (p *ProxyServer) serve(client net.Conn) {
	p.accepted.Add(1)
	defer client.Close()
	target, ok := p.targetIfAccepting()
	if !ok {
		return
	}
	server, err := net.DialTimeout("tcp", target, 10*time.Second)
	if err != nil {
		return
	}
	defer server.Close()
	pair := &connPair{client: client, server: server, done: make(chan struct{})}
	if !p.add(pair) {
		return
	}
	defer p.remove(pair)
	var wg sync.WaitGroup
	wg.Go(func() { p.copy(pair, server, client, ToServer) })
	p.copy(pair, client, server, ToClient)
	wg.Wait()
}

func (p *ProxyServer) targetIfAccepting() (target string, ok bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.target, !p.refuse && !p.closed
}

func (p *ProxyServer) add(pair *connPair) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed || p.refuse {
		return false
	}
	p.pairs[pair] = struct{}{}
	return true
}

func (p *ProxyServer) remove(pair *connPair) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.pairs, pair)
}

// copy forwards one direction until either side closes, then closes both sides. While
// Blackhole is in effect, the close is not forwarded either, because a real network outage
// would also drop the FIN packet.
func (p *ProxyServer) copy(pair *connPair, to, from net.Conn, direction Direction) {
	defer pair.close(false)
	buffer := make([]byte, 32<<10)
	hidePID := direction == ToClient && p.hidesPID.Load()
	for {
		if idle := time.Duration(p.idleTimeout.Load()); idle > 0 && direction == ToClient {
			_ = from.SetReadDeadline(time.Now().Add(idle))
		}
		n, err := from.Read(buffer)
		if !p.awaitUnblocked(pair, direction) {
			return
		}
		if hidePID {
			if _, pid, found := bytes.Cut(buffer[:n], backendKeyData); found && len(pid) > 0 {
				pid[0], hidePID = pid[0]^0x40, false
			}
		}
		if n > 0 {
			if direction == ToServer {
				p.matchTrigger(pair, buffer[:n])
			} else {
				p.bytesToClient.Add(int64(n))
			}
			if _, err := to.Write(buffer[:n]); err != nil {
				// Returning closes the sender's socket. That close travels in the opposite direction,
				// so wait until that direction is unblocked.
				p.awaitUnblocked(pair, BothWays&^direction)
				return
			}
		}
		if err != nil {
			return
		}
	}
}

// awaitUnblocked sleeps for the configured delay, and then waits while Blackhole or
// HoldReply blocks the direction. It returns false if the connection has closed.
func (p *ProxyServer) awaitUnblocked(pair *connPair, direction Direction) bool {
	p.mu.Lock()
	delay := p.delay
	p.mu.Unlock()
	if delay > 0 {
		select {
		case <-time.After(delay):
		case <-pair.done:
			return false
		}
	}
	for {
		p.mu.Lock()
		blocked, closed, changed := p.blockedDirections, p.closed, p.changed
		if pair.holdsReply {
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
		case <-pair.done:
			return false
		}
	}
}

// matchTrigger looks for the HoldReply pattern in chunk and the bytes just before it. On
// a match, it starts holding the connection's responses.
func (p *ProxyServer) matchTrigger(pair *connPair, chunk []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.trigger == nil {
		pair.recentBytes = nil
		return
	}
	pair.recentBytes = append(pair.recentBytes, chunk...)
	if bytes.Contains(pair.recentBytes, p.trigger) {
		pair.holdsReply, pair.recentBytes, p.trigger = true, nil, nil
		close(p.triggered)
		return
	}
	pair.recentBytes = pair.recentBytes[max(0, len(pair.recentBytes)-len(p.trigger)+1):]
}

// close closes both sides, with a TCP RST if reset is set.
func (pair *connPair) close(reset bool) {
	pair.once.Do(func() {
		for _, c := range []net.Conn{pair.client, pair.server} {
			if tcp, ok := c.(*net.TCPConn); ok && reset {
				_ = tcp.SetLinger(0)
			}
			_ = c.Close()
		}
		close(pair.done)
	})
}
