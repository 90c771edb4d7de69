package gateway

import (
	"context"
	"net"
	"net/http"
	"sync"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const limitIdentityConns limits.Limit = "http_identity_connections"

// identityConns counts the open HTTP connections of each authenticated identity. If several
// identities share a connection, the connection counts only toward the first identity that
// used it. The zero value is ready to use.
type identityConns struct {
	mu sync.Mutex
	// owners maps each open connection to its identity, or to "" before assign is called.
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

// assign counts conn toward identity, unless conn already has an owner. It returns false if
// identity would exceed maxConns connections.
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

// connLimitFuncKey is the context key for a function that applies the per-identity
// connection limit. markAuthenticated calls that function once the caller is known.
type connLimitFuncKey struct{}

// withIdentityConnLimit returns a copy of r whose context holds a function that applies the
// per-identity connection limit. If the authenticated caller has too many connections,
// that function arranges for the connection to close after the response. The request is
// still served, because a caller behind a proxy does not control which connection is used.
// On HTTP/2, net/http sends GOAWAY and lets the connection's other requests finish.
func (g *Gateway) withIdentityConnLimit(w http.ResponseWriter, r *http.Request) *http.Request {
	return r.WithContext(context.WithValue(r.Context(), connLimitFuncKey{}, func(caller limits.Caller) {
		maxConns := g.config.Quotas.MaxConns(caller, g.config.MaxConnections)
		if !g.identityConns.assign(requestConn(r), caller.ID, maxConns) {
			w.Header().Set("Connection", "close")
			g.config.Rejections.Record(r.Context(), limitIdentityConns, "value", maxConns, "identity", caller.ID)
		}
	}))
}
