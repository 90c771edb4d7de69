package gateway

import (
	"context"
	"net/http"
	"sync"

	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// connQuota counts one connection toward the quota of the first identity that uses it.
type connQuota struct {
	mu      sync.Mutex
	account *limits.Account
	closed  bool
}

// assign counts the connection toward caller, unless it already has an owner.
func (c *connQuota) assign(quotas *limits.Quotas, caller limits.Caller, total int) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.account == nil && !c.closed {
		c.account, err = quotas.AcquireConn(transcode.QuotaCaller(caller), total)
	}
	return err
}

func (c *connQuota) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.account.Release(limits.QuotaConnections)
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
		c, open := g.conns.Load(requestConn(r))
		if !open {
			return
		}
		if err := c.(*openConn).quota.assign(g.config.Quotas, caller, g.config.MaxConnections); err != nil {
			w.Header().Set("Connection", "close")
			transcode.RecordLimit(g.config.Rejections, r, caller, err)
		}
	}))
}
