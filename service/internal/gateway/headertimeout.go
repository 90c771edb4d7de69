package gateway

import (
	"crypto/tls"
	"net"
	"os"
	"sync/atomic"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const limitHeaderTimeout limits.Limit = "http_header_timeout"

// headerTimeoutListener reports clients that start a TLS handshake or an HTTP/1.1 request
// but do not complete the request header in time. net/http has no hook for this timeout.
type headerTimeoutListener struct {
	net.Listener
	onTimeout func(net.Conn)
}

func (l headerTimeoutListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &headerTimeoutConn{Conn: conn, onTimeout: l.onTimeout}, nil
}

type headerTimeoutConn struct {
	net.Conn
	onTimeout func(net.Conn)
	// active is true from the end of a request header until the connection is idle.
	active atomic.Bool
	// headerStarted is true if part of the next request or TLS handshake has arrived. A read
	// timeout is then a header timeout rather than an idle timeout.
	headerStarted atomic.Bool
}

// asHeaderTimeoutConn returns conn as a *headerTimeoutConn, after unwrapping any TLS layer.
// It returns nil for other connection types.
func asHeaderTimeoutConn(conn net.Conn) *headerTimeoutConn {
	if tlsConn, ok := conn.(*tls.Conn); ok {
		conn = tlsConn.NetConn()
	}
	c, _ := conn.(*headerTimeoutConn)
	return c
}

func (c *headerTimeoutConn) setActive(active bool) {
	c.active.Store(active)
	c.headerStarted.Store(false)
}

func (c *headerTimeoutConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 && !c.active.Load() {
		c.headerStarted.Store(true)
	}
	if os.IsTimeout(err) && c.headerStarted.Swap(false) {
		c.onTimeout(c)
	}
	return n, err
}
