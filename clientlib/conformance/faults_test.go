//go:build e2e

package conformance_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// faultProxy is an HTTP/2 proxy. Like Caddy and Traefik, it answers pings itself, so keepalives
// do not reveal its faults.
type faultProxy struct {
	address, upstream string
	transport         *http.Transport
	// idlePings counts the HTTP/2 pings that clients sent after at least 5 s of silence.
	idlePings atomic.Int32

	mu            sync.Mutex // guards the fields below
	calls         []*proxiedCall
	refuses       func(method string) bool
	refusalStatus int
	onCall        func(*http.Request)
}

type proxiedCall struct {
	method  string
	refused bool
	cancel  context.CancelFunc
	silent  atomic.Bool
}

func startFaultProxy(t *testing.T, upstream string) *faultProxy {
	var h2c http.Protocols
	h2c.SetUnencryptedHTTP2(true)
	p := &faultProxy{upstream: upstream, transport: &http.Transport{Protocols: &h2c}}
	server := httptest.NewUnstartedServer(p)
	server.Config.Protocols = &h2c
	server.Listener = pingCounter{server.Listener, &p.idlePings}
	server.Start()
	t.Cleanup(server.Close)
	p.address = server.Listener.Addr().String()
	return p
}

type pingCounter struct {
	net.Listener
	pings *atomic.Int32
}

func (l pingCounter) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return &pingCountingConn{Conn: conn, pings: l.pings, lastRead: time.Now()}, err
}

type pingCountingConn struct {
	net.Conn
	pings    *atomic.Int32
	lastRead time.Time
}

func (c *pingCountingConn) Read(b []byte) (int, error) {
	const pingHeader = "\x00\x00\x08\x06\x00\x00\x00\x00\x00" // RFC 9113, section 6.7
	n, err := c.Conn.Read(b)
	if time.Since(c.lastRead) >= 5*time.Second && bytes.Contains(b[:n], []byte(pingHeader)) {
		c.pings.Add(1)
	}
	c.lastRead = time.Now()
	return n, err
}

// refuseWithoutText is a status for refuse. Like Envoy, the proxy then answers PERMISSION_DENIED
// in gRPC's format, without a message.
const refuseWithoutText = http.StatusOK

func (p *faultProxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	call := &proxiedCall{method: path.Base(r.URL.Path), cancel: cancel}
	p.mu.Lock()
	call.refused = p.refuses != nil && p.refuses(call.method)
	status, onCall := p.refusalStatus, p.onCall
	p.calls = append(p.calls, call)
	p.mu.Unlock()
	if onCall != nil {
		onCall(r)
	}
	if call.refused {
		if status == refuseWithoutText {
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set("Grpc-Status", "7")
		}
		w.WriteHeader(status)
		if status == http.StatusNotFound { // Envoy's 403 has no body
			_, _ = io.WriteString(w, "404 page not found\n")
		}
		return
	}
	defer context.AfterFunc(ctx, func() { _ = r.Body.Close() })() // the transport may be blocked reading it
	if p.forward(w, r.Clone(ctx)) != nil {
		if call.silent.Load() {
			<-r.Context().Done()
		}
		panic(http.ErrAbortHandler)
	}
}

// forward replaces httputil.ReverseProxy, which does not end a bidirectional call until the client
// sends its next message.
func (p *faultProxy) forward(w http.ResponseWriter, r *http.Request) error {
	r.URL.Scheme, r.URL.Host = "http", p.upstream
	response, err := p.transport.RoundTrip(r)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	maps.Copy(w.Header(), response.Header)
	_, err = io.Copy(flushingWriter{w}, response.Body)
	for name, values := range response.Trailer {
		w.Header()[http.TrailerPrefix+name] = values
	}
	return err
}

type flushingWriter struct{ http.ResponseWriter }

func (w flushingWriter) Write(b []byte) (int, error) {
	defer w.ResponseWriter.(http.Flusher).Flush()
	return w.ResponseWriter.Write(b)
}

// breakCalls ends the open calls at the server. If silent is true, the client is not told.
func (p *faultProxy) breakCalls(silent bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, call := range p.calls {
		call.silent.Store(silent)
		call.cancel()
	}
}

// refuse selects the methods whose new calls get an HTTP status. Nil selects none.
func (p *faultProxy) refuse(status int, selects func(method string) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refusalStatus, p.refuses = status, selects
}

// intercept runs a function before each new call is forwarded or refused.
func (p *faultProxy) intercept(onCall func(*http.Request)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.onCall = onCall
}

func allMethods(string) bool { return true }

// count returns how many calls of a method were forwarded, and how many were refused.
func (p *faultProxy) count(method string) (forwarded, refused int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, call := range p.calls {
		switch {
		case call.method != method:
		case call.refused:
			refused++
		default:
			forwarded++
		}
	}
	return forwarded, refused
}

// tokenIssuer answers an agent's token callback, each time with a different token.
type tokenIssuer struct {
	t       *testing.T
	failing atomic.Bool
	hangs   atomic.Int32 // how many more requests get no response

	mu       sync.Mutex
	lifetime time.Duration
	expires  time.Time
}

func (i *tokenIssuer) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	switch {
	case i.failing.Load():
		w.WriteHeader(http.StatusForbidden)
	case i.hangs.Add(-1) >= 0:
		<-i.t.Context().Done()
	default:
		_, _ = io.WriteString(w, signToken(i.t, rand.Text(), time.Until(i.nextExpiry())))
	}
}

// nextExpiry makes tokens that are issued at about the same time expire together.
func (i *tokenIssuer) nextExpiry() time.Time {
	i.mu.Lock()
	defer i.mu.Unlock()
	if time.Until(i.expires) < i.lifetime/2 {
		i.expires = time.Now().Add(i.lifetime)
	}
	return i.expires
}

func (i *tokenIssuer) setLifetime(lifetime time.Duration) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.lifetime = lifetime
}
