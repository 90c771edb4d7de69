package gateway

import (
	"context"
	"net"
	"net/http"
	"sync"

	"github.com/fanfare-io/fanfare/service/limits"
)

const limitIdentityConns limits.Limit = "http_identity_connections"

// identityConns counts the connections that each identity keeps alive. A connection counts
// toward its first caller. The zero value is ready to use.
type identityConns struct {
	mu sync.Mutex
	// owners has an entry for each open connection, which is empty until it is counted.
	owners map[net.Conn]string
	counts map[string]int
}

func (c *identityConns) add(conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.owners == nil {
		c.owners, c.counts = make(map[net.Conn]string), make(map[string]int)
	}
	c.owners[conn] = ""
}

// assign returns false if conn has no owner yet and identity already has maxConns.
func (c *identityConns) assign(conn net.Conn, identity string, maxConns int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if owner, open := c.owners[conn]; !open || owner != "" || identity == "" {
		return true
	}
	if c.counts[identity] >= maxConns {
		return false
	}
	c.owners[conn] = identity
	c.counts[identity]++
	return true
}

func (c *identityConns) remove(conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if owner := c.owners[conn]; owner != "" {
		if c.counts[owner]--; c.counts[owner] == 0 {
			delete(c.counts, owner)
		}
	}
	delete(c.owners, conn)
}

// keepAliveKey is the context key for the function that markAuthenticated calls.
type keepAliveKey struct{}

// withKeepAliveLimit returns a request whose connection closes after the response if the
// caller has too many. The request is still served, because a proxy may have chosen the
// connection. On HTTP/2, net/http sends GOAWAY and lets the other requests finish.
func (g *Gateway) withKeepAliveLimit(w http.ResponseWriter, r *http.Request) *http.Request {
	return r.WithContext(context.WithValue(r.Context(), keepAliveKey{}, func(caller limits.Caller) {
		maxConns := g.config.Quotas.MaxConns(caller, g.config.MaxConnections)
		if !g.identityConns.assign(requestConn(r), caller.ID, maxConns) {
			w.Header().Set("Connection", "close")
			g.config.Rejections.Record(r.Context(), limitIdentityConns, "value", maxConns, "identity", caller.ID)
		}
	}))
}
