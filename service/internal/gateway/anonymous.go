package gateway

import (
	"bytes"
	"crypto/tls"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	maxAnonymousConns = 512
	// anonymousInputRate limits the combined input of all unauthenticated connections, in bytes
	// per second. The first unthrottledBytes of each connection are exempt, which is enough for
	// a TLS handshake and a typical header.
	anonymousInputRate = 1 << 20
	unthrottledBytes   = 7 << 10
	// A read that contains more than maxUnthrottledLines newlines is always throttled, because
	// parsing many tiny header fields allocates memory faster than the garbage collector
	// frees it.
	maxUnthrottledLines = 100
	// HTTP/2 can compress a request to a few bytes, so limiting the input rate alone would
	// allow too many requests. Once a connection has maxUnthrottledRequests concurrent
	// requests, each further request therefore counts as inputBytesPerExtraRequest of input.
	maxUnthrottledRequests    = 8
	inputBytesPerExtraRequest = 2 << 10

	// The remaining constants estimate the memory that net/http holds for a client. Estimates
	// are needed because a handler cannot measure that memory.

	// memoryPerRequest is the memory for one request. It includes the request's goroutines,
	// its decompressed HTTP/2 header and a response that the client does not read.
	memoryPerRequest = 128 << 10
	// A connection's input counts toward the budget only if it exceeds
	// maxUncountedInputBytes, which is enough for a TLS handshake or a health probe. The
	// uncounted memory is still bounded, because there are at most maxAnonymousConns
	// connections.
	maxUncountedInputBytes = 2500
	// headerExpansionFactor is the number of bytes that net/http allocates for each byte of
	// an HTTP/1.1 header with many tiny fields.
	headerExpansionFactor = 40
)

// anonymousListener limits anonymous connections, which are connections that have not yet
// presented a valid credential. It limits both their number and their memory use. When
// either limit is reached, it closes an existing anonymous connection. It does not reject
// new connections, because health probes and new clients are also anonymous.
type anonymousListener struct {
	net.Listener
	limiter   *limits.ConnLimiter
	inputRate *rate.Limiter
	budgets   *limits.Budgets
}

// anonymousUsage counts the requests and input that a connection has received since it was
// last idle. The connection's memory use is estimated from these counts.
type anonymousUsage struct{ requests, inputBytes, lastReadBytes int }

func (u *anonymousUsage) estimatedMemory() int {
	memory := u.requests * memoryPerRequest
	if u.inputBytes > maxUncountedInputBytes {
		memory += u.inputBytes + min(u.inputBytes, maxHeaderBytes)*headerExpansionFactor
	}
	return memory
}

func newAnonymousListener(lis net.Listener, usesTLS bool, budgets *limits.Budgets, rejections *limits.Recorder) *anonymousListener {
	return &anonymousListener{
		Listener: lis, budgets: budgets, inputRate: rate.NewLimiter(anonymousInputRate, anonymousInputRate),
		limiter: limits.NewConnLimiter(limits.AnonymousConnConfig(maxAnonymousConns, usesTLS, rejections)),
	}
}

func (l *anonymousListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &meteredConn{Conn: conn, listener: l, done: make(chan struct{})}
	c.client.Store(new(conn.RemoteAddr().String()))
	c.memory = l.budgets.Anonymous.NewHolder(*c.client.Load(), func() { _ = c.abort() })
	l.limiter.Add(c)
	return c, nil
}

// meteredConn is a connection accepted by an anonymousListener. With TLS, the tls.Conn wraps
// this connection, so Read sees encrypted bytes.
type meteredConn struct {
	net.Conn
	listener              *anonymousListener
	authenticated, closed atomic.Bool
	readStarted           atomic.Bool
	done                  chan struct{} // closed by Close
	// unauthenticatedRequests is the set of requests (*meteredRequest) in progress that have
	// no valid credential. While the connection is anonymous, its memory estimate includes
	// these requests. When the connection authenticates, markAuthenticated uses this set to
	// start tracking each request separately.
	unauthenticatedRequests sync.Map
	// client is the identity that authenticated the connection, and until then its address.
	client atomic.Pointer[string]
	// memory is closed when the connection authenticates.
	memory *limits.Holder

	mu    sync.Mutex // guards usage
	usage anonymousUsage
}

// updateUsage changes c's usage and enforces the memory budget, which may close c.
func (c *meteredConn) updateUsage(change func(*anonymousUsage)) {
	c.mu.Lock()
	before := c.usage.estimatedMemory()
	change(&c.usage)
	delta := c.usage.estimatedMemory() - before
	c.mu.Unlock()
	c.memory.Add(delta)
}

// asMeteredConn returns the meteredConn that conn wraps, or nil if authentication is
// disabled.
func asMeteredConn(conn net.Conn) *meteredConn {
	if tlsConn, ok := conn.(*tls.Conn); ok {
		conn = tlsConn.NetConn()
	}
	c, _ := conn.(*meteredConn)
	return c
}

// withAnonymousLimits counts unauthenticated requests toward the anonymous memory limit.
func withAnonymousLimits(next http.HandlerFunc) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := asMeteredConn(requestConn(r))
		if c == nil {
			next(w, r)
			return
		}
		if !c.authenticated.Load() {
			c.onRequest()
		}
		request := &meteredRequest{ResponseWriter: w, conn: c, http2: w.(*trackingWriter).isHTTP2()}
		request.serve(next, r)
	})
}

func (c *meteredConn) Read(p []byte) (int, error) {
	if !c.readStarted.Swap(true) {
		if err := c.listener.limiter.WaitHandshake(c); err != nil {
			return 0, err
		}
	}
	n, err := c.Conn.Read(p)
	if n == 0 || c.authenticated.Load() {
		return n, err
	}
	var throttled bool
	c.updateUsage(func(u *anonymousUsage) {
		u.inputBytes += n
		u.lastReadBytes = n
		throttled = u.inputBytes > unthrottledBytes
	})
	if throttled || bytes.Count(p[:n], []byte("\n")) > maxUnthrottledLines {
		c.throttle(n)
	}
	if c.closed.Load() {
		return 0, net.ErrClosed
	}
	return n, err
}

// throttle waits until the input rate allows n bytes or c is authenticated or closed. It
// polls the rate limiter instead of reserving tokens, so that a connection that is evicted
// while it waits consumes no tokens.
func (c *meteredConn) throttle(n int) {
	for !c.closed.Load() && !c.authenticated.Load() && !c.listener.inputRate.AllowN(time.Now(), n) {
		select {
		case <-time.After(10 * time.Millisecond):
		case <-c.done:
			// An evicted connection no longer counts toward the memory limit. Stop waiting,
			// so that net/http frees the connection's memory promptly.
		}
	}
}

func (c *meteredConn) Close() error {
	c.memory.Close()
	return c.abort()
}

func (c *meteredConn) abort() error {
	if !c.closed.Swap(true) {
		close(c.done)
	}
	c.listener.limiter.Remove(c)
	return c.Conn.Close()
}

// onRequest adds a request to c's memory estimate. The request counts until the connection
// is idle, because net/http waits for the client to read the response even after the handler
// has returned.
func (c *meteredConn) onRequest() {
	var throttled bool
	c.updateUsage(func(u *anonymousUsage) {
		u.requests++
		throttled = u.requests > maxUnthrottledRequests
	})
	if throttled {
		c.throttle(inputBytesPerExtraRequest)
	}
	if c.closed.Load() {
		// net/http runs handlers for buffered requests even after the connection has been
		// closed. Abort those requests.
		panic(http.ErrAbortHandler)
	}
}

// onIdle resets c's memory estimate. The bytes of the last read still count, because they
// may contain the next request.
func (c *meteredConn) onIdle() {
	c.updateUsage(func(u *anonymousUsage) { u.requests, u.inputBytes = 0, u.lastReadBytes })
}

// markAuthenticated exempts r and its connection from the anonymous limits. The connection's
// exemption is permanent. A proxy may share one connection among many users, and closing it
// because of one unauthenticated user would disconnect them all. The connection's other
// requests are still limited individually; see meteredRequest.
//
// markAuthenticated also applies caller's connection limit, which may set a response header,
// so call it before writing the response.
func markAuthenticated(r *http.Request, caller limits.Caller) {
	if applyConnLimit, ok := r.Context().Value(connLimitFuncKey{}).(func(limits.Caller)); ok {
		applyConnLimit(caller)
	}
	if request, ok := r.Context().Value(meteredRequestKey{}).(*meteredRequest); ok {
		request.authenticated.Store(true)
	}
	if c := asMeteredConn(requestConn(r)); c != nil && !c.authenticated.Swap(true) {
		c.client.Store(&caller.ID)
		c.listener.limiter.RemoveAuthenticated(c)
		c.memory.Close()
		for request := range c.unauthenticatedRequests.Range {
			request.(*meteredRequest).chargeSeparately()
		}
	}
}
