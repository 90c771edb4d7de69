package gateway

import (
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/rs/cors"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/service/internal/forwarded"
	"github.com/fanfare-io/fanfare/service/internal/gateway/transcode"
)

// withSecurityAndRecovery adds security headers and recovers from panics. It logs
// nothing about the request, because the URL and headers may contain credentials.
func withSecurityAndRecovery(next http.Handler, logger *slog.Logger) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		header := w.Header()
		header.Set("X-Content-Type-Options", "nosniff")
		// Keep signed URLs out of Referer headers.
		header.Set("Referrer-Policy", "no-referrer")
		// The web console's handler replaces this Content-Security-Policy with its own.
		header.Set("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'")
		header.Set("Cross-Origin-Resource-Policy", "same-origin")
		tracker := &trackingWriter{ResponseWriter: w}
		defer func() {
			p := recover()
			if p == nil {
				return
			}
			if err, ok := p.(error); ok && errors.Is(err, http.ErrAbortHandler) {
				panic(p)
			}
			logger.Error("panic in HTTP handler", "panic", p, "stack", string(debug.Stack()))
			// Always abort, so that a partial response cannot look complete. If nothing
			// has been written, send a 500 first and flush it, because aborting discards
			// buffered data. Event streams get no 500: an EventSource reconnects after a
			// broken connection but never after an error status.
			if !tracker.started && !isEventStream(r) {
				transcode.Reject(w, http.StatusInternalServerError, "internal error; see the server log for details")
				_ = http.NewResponseController(w).Flush()
			}
			panic(http.ErrAbortHandler)
		}()
		next.ServeHTTP(tracker, r)
	})
}

// closeUnlessReady ends keep-alive while the server is not ready or is draining. A load balancer
// that works on connections only stops sending new ones, so a client would otherwise stay until
// its connection broke under a request. On HTTP/2, net/http sends GOAWAY instead of the header,
// and lets the connection's other requests finish.
func closeUnlessReady(next http.Handler, ready func() bool) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !ready() {
			w.Header().Set("Connection", "close")
		}
		next.ServeHTTP(w, r)
	})
}

func isEventStream(r *http.Request) bool {
	return r.Method != http.MethodPost && (r.URL.Path == eventsPath || r.URL.Path == watchPath || strings.HasPrefix(r.URL.Path, eventsPath+"/"))
}

// trackingWriter records whether the response has started.
type trackingWriter struct {
	http.ResponseWriter
	started bool
}

func (w *trackingWriter) WriteHeader(status int) {
	w.started = w.started || status >= http.StatusOK
	w.ResponseWriter.WriteHeader(status)
}

func (w *trackingWriter) Write(p []byte) (int, error) {
	w.started = true
	return w.ResponseWriter.Write(p)
}

// Flush implements http.Flusher.
func (w *trackingWriter) Flush() { _ = w.FlushError() }

// FlushError supports [http.ResponseController].
func (w *trackingWriter) FlushError() error {
	w.started = true
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// SetWriteDeadline supports [http.ResponseController]. On HTTP/2, it postpones a deadline instead of
// removing it. Otherwise net/http would start a new timer for the next deadline even if the client
// has canceled the request, and that timer would keep the request and its connection in memory.
//
// This relies on http.Server.WriteTimeout, which gives every request its first timer.
func (w *trackingWriter) SetWriteDeadline(deadline time.Time) error {
	if deadline.IsZero() && w.isHTTP2() {
		deadline = time.Now().Add(distantFuture)
	}
	return http.NewResponseController(w.ResponseWriter).SetWriteDeadline(deadline)
}

const distantFuture = 100 * 365 * 24 * time.Hour

// Unwrap supports [http.ResponseController].
func (w *trackingWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// isHTTP2 reports whether the connection uses HTTP/2. A request's ProtoMajor cannot tell, because
// net/http also accepts "PRI * HTTP/2.0" on an HTTP/1 connection.
func (w *trackingWriter) isHTTP2() bool {
	_, isHTTP1 := w.ResponseWriter.(http.Hijacker)
	return !isHTTP1
}

// streamClosed returns a channel that receives a value when an HTTP/2 request's stream has closed.
func (w *trackingWriter) streamClosed() <-chan bool {
	return w.ResponseWriter.(http.CloseNotifier).CloseNotify() //nolint:staticcheck // the request's context ends earlier, when the handler returns
}

// originMatcher returns a function that matches an origin against the allowed patterns,
// or nil if allowed is empty.
func originMatcher(allowed []string) func(origin string) bool {
	if len(allowed) == 0 {
		return nil
	}
	patterns := make([]*regexp.Regexp, len(allowed))
	for i, origin := range allowed {
		patterns[i] = regexp.MustCompile("^(?i:" + strings.Replace(regexp.QuoteMeta(origin), `\*`, ".*", 1) + ")$")
	}
	return func(origin string) bool {
		return slices.ContainsFunc(patterns, func(p *regexp.Regexp) bool { return p.MatchString(origin) })
	}
}

// corsMiddleware returns CORS middleware for the allowed origins. If allowCookies is
// true, cross-origin requests may include cookies, unless all origins are allowed.
func corsMiddleware(allowed []string, allowCookies bool) func(http.Handler) http.Handler {
	if len(allowed) == 0 {
		// Bypass the cors package, which treats an empty list as allowing every origin.
		return func(next http.Handler) http.Handler { return next }
	}
	return cors.New(cors.Options{
		AllowedOrigins: allowed,
		AllowedMethods: []string{http.MethodGet, http.MethodPost, http.MethodPatch},
		// As for event streams, allow any header, because tracing libraries add their own.
		AllowedHeaders:   []string{"*"},
		ExposedHeaders:   []string{"Grpc-Status", "Grpc-Message", "Grpc-Status-Details-Bin", "Retry-After"},
		AllowCredentials: allowCookies && !slices.Contains(allowed, "*"),
		MaxAge:           600, // seconds
	}).Handler
}

// rejectUnlistedOrigins rejects cross-origin writes by browsers unless the origin is
// allowed. CORS is not enough, because browsers submit cross-origin forms without first
// sending a CORS preflight request.
func rejectUnlistedOrigins(next http.Handler, allowed []string) http.Handler {
	protection := http.NewCrossOriginProtection()
	isAllowed := originMatcher(allowed)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if origin := r.Header.Get("Origin"); protection.Check(r) != nil && (isAllowed == nil || !isAllowed(origin)) {
			transcode.Reject(w, http.StatusForbidden, fmt.Sprintf("forbidden cross-origin request from %.100q; allow the origin with --http-allowed-origin", origin))
			return
		}
		next.ServeHTTP(w, r)
	})
}

// LoopbackOnly protects an unauthenticated loopback server from remote web pages by
// rejecting their requests with 403. In a DNS rebinding attack, a remote page's host name
// resolves to 127.0.0.1, so the browser treats the page's requests as same-origin. Only
// the Host header distinguishes these requests from local requests.
//
// Host must be localhost or a loopback address, with an optional port. A missing Host
// header, which HTTP/1.0 permits, is accepted because browsers always send the header.
// An Origin header, if present, must either name localhost or a loopback address, or be
// accepted by isAllowedOrigin. isAllowedOrigin may be nil. hostRemedy says how to allow other hosts.
func LoopbackOnly(next http.Handler, isAllowedOrigin func(origin string) bool, hostRemedy string) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Host != "" && !forwarded.IsLoopback(r.Host) {
			transcode.Reject(w, http.StatusForbidden, "forbidden Host header: this server accepts only localhost or a loopback address; "+hostRemedy)
			return
		}
		for _, origin := range r.Header.Values("Origin") {
			if isAllowedOrigin != nil && isAllowedOrigin(origin) {
				continue
			}
			if u, err := url.Parse(origin); err != nil || !forwarded.IsLoopback(u.Host) {
				transcode.Reject(w, http.StatusForbidden, "forbidden Origin header: this server accepts only loopback and explicitly allowed origins")
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}

// refuseForwarded keeps a proxy from exposing a server that has no keys. It exempts the endpoints
// for monitoring, which never need a token. It also logs refusals, because an EventSource does not
// show the response to its user.
func refuseForwarded(next http.Handler, logger *slog.Logger) http.Handler {
	var sampler logsample.Sampler
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := forwarded.CheckHTTP(r); err != nil && !slices.Contains([]string{"/healthz", "/livez", "/metrics"}, r.URL.Path) {
			sampler.Log(r.Context(), logger, slog.LevelWarn, "HTTP request refused", "peer.address", r.RemoteAddr, "error", err)
			transcode.Reject(w, http.StatusForbidden, err.Error())
			return
		}
		next.ServeHTTP(w, r)
	})
}
