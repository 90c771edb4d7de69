package gateway

import (
	"context"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// stuckAfter is how long an HTTP/2 request may take to close before chargeUntilClosed counts it. It
// must exceed the delays of an overloaded server, which could otherwise close a proxy's connection.
const stuckAfter = time.Second

// meteredRequest counts one request toward the memory budget for unauthenticated
// clients. That budget normally applies to whole connections, but a connection
// becomes exempt once any of its requests has a valid credential. A proxy may still send
// other users' unauthenticated requests on the same connection. These requests are counted
// individually, and can be aborted without affecting other requests.
//
// A slow client can block a handler that is reading the body or writing the response. An
// unauthenticated request therefore starts to count at its handler's first read or write.
// Handlers verify credentials first, so authenticated requests never count.
type meteredRequest struct {
	http.ResponseWriter
	conn                              *meteredConn
	http2                             bool
	memory                            *limits.Holder
	authenticated, wroteBody, charged atomic.Bool
	// lacksSlot is true for an event stream until it has a streaming slot, and thus a quota.
	lacksSlot atomic.Bool
	ended     sync.Once
	// identity is the result of authorizer.authenticate. Only the handler's goroutine uses it.
	identity *auth.Identity
}

// serve calls next. It wraps the request body and the response writer so that every read and
// write calls m.charge.
func (m *meteredRequest) serve(next http.Handler, r *http.Request) {
	m.memory = m.conn.listener.budgets.Anonymous.NewHolder(r.RemoteAddr, m.abort)
	defer m.memory.Close() // a ResponseWriter must not be used after its handler has returned
	defer m.conn.unauthenticatedRequests.Delete(m)
	defer m.chargeUntilClosed()
	m.lacksSlot.Store(isEventStream(r))
	r = r.WithContext(context.WithValue(r.Context(), meteredRequestKey{}, m))
	r.Body = meteredBody{r.Body, m}
	next.ServeHTTP(m, r)
	if m.http2 && m.wroteBody.Load() && !m.authenticated.Load() {
		// Sending the buffered response blocks if the client is not reading. Flush now, while
		// the budget can still abort the request. Otherwise net/http would flush after the handler
		// has returned, when the request can no longer be aborted.
		m.Flush()
	}
}

// meteredRequestKey is the context key for a request's *meteredRequest.
type meteredRequestKey struct{}

// charge counts the request toward the memory limit, unless the request is authenticated or
// has already been counted. If the connection has not authenticated, the request is already
// included in the connection's usage. In that case, charge only registers the request, and
// markAuthenticated calls chargeSeparately when the connection authenticates.
func (m *meteredRequest) charge() {
	if m.authenticated.Load() {
		if m.lacksSlot.Load() {
			m.chargeUntilClosed()
		}
		return
	}
	// Store the request before checking the connection, so that a concurrent markAuthenticated
	// cannot miss the request.
	m.conn.unauthenticatedRequests.Store(m, nil)
	if m.conn.authenticated.Load() {
		m.chargeSeparately()
	}
}

func (m *meteredRequest) chargeSeparately() {
	if !m.authenticated.Load() && !m.charged.Swap(true) {
		m.memory.Add(memoryPerRequest)
	}
}

// chargeUntilClosed counts an HTTP/2 request that has finished, or was refused or aborted, toward
// the response budget. No quota counts such a request, but net/http holds it until the client has
// read the response or the reset. Only closing the connection can free it. A proxy reads such small
// responses at once, so its connection is not at risk.
func (m *meteredRequest) chargeUntilClosed() {
	if !m.http2 {
		return
	}
	m.ended.Do(func() {
		c, closed := m.conn, m.ResponseWriter.(*trackingWriter).streamClosed()
		go func() {
			select {
			case <-closed:
			case <-time.After(stuckAfter):
				memory := c.listener.budgets.Responses.NewHolder(*c.client.Load(), func() { _ = c.abort() })
				defer memory.Close()
				memory.Add(memoryPerRequest)
				<-closed
			}
		}()
	})
}

// abort ends the request. On HTTP/2, it sets a write deadline in the past, which makes
// net/http reset the request's stream and keep the connection open. On HTTP/1.1, it closes
// the connection.
func (m *meteredRequest) abort() {
	if m.http2 {
		_ = http.NewResponseController(m.ResponseWriter).SetWriteDeadline(time.Unix(1, 0))
		m.chargeUntilClosed()
	} else {
		_ = m.conn.Close()
	}
}

func (m *meteredRequest) Write(p []byte) (int, error) {
	m.charge()
	if len(p) > 0 {
		m.wroteBody.Store(true)
	}
	return m.ResponseWriter.Write(p)
}

func (m *meteredRequest) Flush() { _ = m.FlushError() }

func (m *meteredRequest) FlushError() error {
	m.charge()
	return http.NewResponseController(m.ResponseWriter).Flush()
}

func (m *meteredRequest) Unwrap() http.ResponseWriter { return m.ResponseWriter }

type meteredBody struct {
	io.ReadCloser
	request *meteredRequest
}

func (b meteredBody) Read(p []byte) (int, error) {
	b.request.charge()
	return b.ReadCloser.Read(p)
}
