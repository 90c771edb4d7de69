package transcode

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"math"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/logsample"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	// upstreamWindowBytes is the HTTP/2 flow-control window per stream.
	upstreamWindowBytes = 64 << 10
	// upstreamPingInterval is the idle time before a ping checks that the server is alive.
	upstreamPingInterval = 20 * time.Second
	upstreamPingTimeout  = 10 * time.Second
	upstreamHost         = "fanfare.internal"
	// copyBufferBytes is small because each stream holds a buffer for its lifetime.
	copyBufferBytes = 8 << 10
)

// callState is per-call state shared by Handler and the upstream proxy. It is passed
// through vanguard, the transcoding library, in the request context.
type callState struct {
	// needsValidation is true for binary requests, which vanguard forwards without decoding.
	needsValidation bool
	// endTurn, if not nil, lets another large request be decoded; see maxDecodes.
	endTurn func()
	// forwarded is set once the request has been decoded and passed to the proxy.
	forwarded bool
	// sent is set once the request has been written to a connection to the server.
	sent atomic.Bool
	// responseMemory counts a unary call's response. It is nil for a streaming call.
	responseMemory *limits.Holder
	// abortStatus is set if the gateway drops part of a response stream. The server does
	// not know about the loss, so the client receives this status instead of OK or
	// CANCELED.
	abortStatus atomic.Pointer[status.Status]
}

type callStateKey struct{}

func withCallState(ctx context.Context, call *callState) context.Context {
	return context.WithValue(ctx, callStateKey{}, call)
}

func callStateFrom(ctx context.Context) *callState { return ctx.Value(callStateKey{}).(*callState) }

// upstream proxies the gRPC requests that vanguard produces to the server.
type upstream struct {
	transport *http.Transport
	proxy     *httputil.ReverseProxy
	methods   map[string]Method
	logger    *slog.Logger
	sampler   logsample.Sampler
	// closing is set once the server has begun to shut down.
	closing atomic.Bool
}

func newUpstream(config Config) *upstream {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	u := &upstream{
		transport: &http.Transport{
			DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
				conn, err := config.Dial(ctx)
				if err != nil {
					err = &dialError{err}
				}
				return conn, err
			},
			Protocols:          &protocols,
			DisableCompression: true,
			HTTP2: &http.HTTP2Config{
				MaxReceiveBufferPerStream: upstreamWindowBytes,
				SendPingTimeout:           upstreamPingInterval,
				PingTimeout:               upstreamPingTimeout,
			},
		},
		methods: config.Methods,
		logger:  config.Logger,
	}
	u.proxy = &httputil.ReverseProxy{
		Transport:      u.transport,
		Rewrite:        rewriteProxyRequest,
		FlushInterval:  -1,
		ModifyResponse: u.wrapResponse,
		ErrorHandler:   u.handleProxyError,
		ErrorLog:       slog.NewLogLogger(config.Logger.Handler(), slog.LevelDebug),
		BufferPool:     &copyBufferPool{sync.Pool{New: func() any { return new([copyBufferBytes]byte) }}},
	}
	return u
}

// ServeHTTP implements http.Handler.
func (u *upstream) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	call := callStateFrom(r.Context())
	// vanguard decodes the body as it is read. Read the whole body before forwarding it, so
	// that a malformed request never reaches the server.
	body, err := io.ReadAll(r.Body)
	if err == nil && len(body) == 0 {
		// Even an empty gRPC message has a 5-byte prefix, so an empty body holds no message.
		err = errors.New("expected exactly one complete message")
	}
	if err == nil && call.needsValidation {
		err = validateRequest(r.URL.Path, body)
	}
	if call.endTurn != nil {
		call.endTurn()
	}
	if err != nil {
		writeTrailersOnly(w, malformedRequestStatus(err))
		return
	}
	call.forwarded = true
	// GetBody lets the transport retry a request that the server did not process before GOAWAY.
	r.GetBody = func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(body)), nil }
	r.Body, _ = r.GetBody()
	r.ContentLength = int64(len(body))
	r, cancel := withDeadline(r)
	defer cancel()
	trace := &httptrace.ClientTrace{WroteHeaders: func() { call.sent.Store(true) }}
	u.proxy.ServeHTTP(w, r.WithContext(httptrace.WithClientTrace(r.Context(), trace)))
}

// withDeadline applies the earlier of the client's timeout and the context's deadline to
// both the context and the Grpc-Timeout header. The server's deadline must not expire
// before the context's deadline. Otherwise the server would reset the stream, and the
// gateway would report a lost connection instead of a timeout.
func withDeadline(r *http.Request) (*http.Request, context.CancelFunc) {
	timeout, hasTimeout := parseGRPCTimeout(r.Header.Get("Grpc-Timeout"))
	deadline, hasDeadline := r.Context().Deadline()
	switch remaining := time.Until(deadline); {
	case hasTimeout && (!hasDeadline || timeout < remaining):
		ctx, cancel := context.WithTimeout(r.Context(), timeout)
		return r.WithContext(ctx), cancel
	case hasDeadline:
		r.Header.Set("Grpc-Timeout", strconv.FormatInt(max(remaining.Milliseconds(), 0)+1, 10)+"m")
	}
	return r, func() {}
}

var timeoutUnits = map[byte]time.Duration{
	'H': time.Hour, 'M': time.Minute, 'S': time.Second, 'm': time.Millisecond, 'u': time.Microsecond, 'n': time.Nanosecond,
}

// parseGRPCTimeout parses a Grpc-Timeout value: up to 8 digits and a unit. It returns
// false for a missing or malformed value. The server rejects malformed values itself.
func parseGRPCTimeout(text string) (time.Duration, bool) {
	if len(text) < 2 || len(text) > 9 {
		return 0, false
	}
	unit := timeoutUnits[text[len(text)-1]]
	value := text[:len(text)-1]
	n, err := strconv.ParseUint(value, 10, 32)
	if err != nil || unit == 0 {
		return 0, false
	}
	if time.Duration(n) > math.MaxInt64/unit {
		return math.MaxInt64, true
	}
	return time.Duration(n) * unit, true
}

// dialError marks a failure to connect, which means the request was not sent.
type dialError struct{ error }

func (u *upstream) close() {
	u.closing.Store(true)
	u.transport.CloseIdleConnections()
}

// forwardedHeaders are sent to the server, along with Grpc-* headers. Other headers could
// be mistaken for trusted metadata. Cookies are excluded because browsers attach them
// automatically, even to requests that another site triggers.
var forwardedHeaders = map[string]bool{
	"Authorization": true, "Content-Type": true, "User-Agent": true,
	"Traceparent": true, "Tracestate": true, "Baggage": true,
}

func shouldForward(name string) bool {
	return forwardedHeaders[name] || strings.HasPrefix(name, "Grpc-")
}

// rewriteProxyRequest keeps only the listed parts of the client's request. All users share the
// connection to the server, which closes it after a protocol error such as a request with trailers.
func rewriteProxyRequest(r *httputil.ProxyRequest) {
	r.Out = (&http.Request{
		Method: http.MethodPost, URL: &url.URL{Scheme: "http", Host: upstreamHost, Path: r.Out.URL.Path},
		Header: r.Out.Header, Body: r.Out.Body, GetBody: r.Out.GetBody, ContentLength: r.Out.ContentLength,
	}).WithContext(r.Out.Context())
	for name := range r.Out.Header {
		if !shouldForward(name) {
			delete(r.Out.Header, name)
		}
	}
	r.Out.Header.Set("Te", "trailers")
	// The server logs this address. Any X-Forwarded-For sent by the client was removed above.
	r.Out.Header.Set("X-Forwarded-For", r.In.RemoteAddr)
}

// handleProxyError reports a call that failed before the server responded.
func (u *upstream) handleProxyError(w http.ResponseWriter, r *http.Request, err error) {
	writeTrailersOnly(w, u.transportErrorStatus(r, err))
}

// writeTrailersOnly writes a gRPC response that consists only of a status.
func writeTrailersOnly(w http.ResponseWriter, st *status.Status) {
	w.Header().Set("Content-Type", "application/grpc")
	setStatus(w.Header(), st)
	w.WriteHeader(http.StatusOK)
}

func setStatus(header http.Header, st *status.Status) {
	header.Set("Grpc-Status", strconv.Itoa(int(st.Code())))
	header.Set("Grpc-Message", url.PathEscape(st.Message()))
	if len(st.Proto().GetDetails()) > 0 {
		if details, err := proto.Marshal(st.Proto()); err == nil {
			header.Set("Grpc-Status-Details-Bin", base64.RawStdEncoding.EncodeToString(details))
		}
	}
}

// transportErrorStatus converts a transport error to the status that the client receives.
func (u *upstream) transportErrorStatus(r *http.Request, err error) *status.Status {
	ctx := r.Context()
	if st := callStateFrom(ctx).abortStatus.Load(); st != nil {
		return st
	}
	// The server may end the call at the deadline just before the context's timer fires.
	// ctx.Err is still nil then, so compare the deadline with the current time instead.
	deadline, hasDeadline := ctx.Deadline()
	switch {
	case hasDeadline && !time.Now().Before(deadline):
		return status.New(codes.DeadlineExceeded, "deadline exceeded")
	case isEvicted(ctx) && u.methods[r.URL.Path].UnsafeToRetry:
		return statusWithReason(codes.Unknown, clientlib.ReasonOutcomeUnknown, "server memory limit reached; the request may or may not have been committed")
	case isEvicted(ctx):
		return limitStatus(errRequestMemory.Limit, errRequestMemory)
	case ctx.Err() != nil:
		return status.New(codes.Canceled, "call canceled")
	}
	u.logTransportError(ctx, err)
	var dialErr *dialError
	if errors.As(err, &dialErr) {
		if st, ok := status.FromError(dialErr.error); ok {
			return st
		}
	} else if u.methods[r.URL.Path].UnsafeToRetry {
		// The request may have reached the server. Report UNKNOWN, because proxies and
		// client libraries retry UNAVAILABLE automatically.
		return statusWithReason(codes.Unknown, clientlib.ReasonOutcomeUnknown, "connection to the server lost; the request may or may not have been committed")
	}
	return status.New(codes.Unavailable, "server unreachable or connection lost")
}

// logTransportError warns if a call failed because its connection was lost. That connection never
// leaves the process, so outside a shutdown its loss is a bug, and it ends the calls of all users.
// A client can cause the other errors, such as oversized headers, which affect only its own call.
func (u *upstream) logTransportError(ctx context.Context, err error) {
	if !callStateFrom(ctx).sent.Load() || errors.As(err, new(http2.StreamError)) || u.closing.Load() {
		u.logger.Debug("upstream gRPC call failed", "error", err)
		return
	}
	u.sampler.Log(ctx, u.logger, slog.LevelWarn, "HTTP gateway lost its connection to the server; report this as a bug", "error", err)
}

// wrapResponse makes an interrupted response end with a gRPC status. By default,
// ReverseProxy would abort the client's connection without sending a status. wrapResponse
// also counts a unary response toward the response budget.
func (u *upstream) wrapResponse(response *http.Response) error {
	body := &responseBody{Reader: response.Body, Closer: response.Body, response: response, upstream: u}
	response.Body = body
	if memory := callStateFrom(response.Request.Context()).responseMemory; memory != nil {
		// Count the whole message before the first write to the client, which can block. After a
		// read error, the next read fails too and reports the error.
		prefix := make([]byte, envelopeBytes)
		n, _ := io.ReadFull(body.Reader, prefix)
		body.Reader = io.MultiReader(bytes.NewReader(prefix[:n]), body.Reader)
		memory.Add(responseCopies * int(binary.BigEndian.Uint32(prefix[1:])))
	}
	return nil
}

type responseBody struct {
	io.Reader
	io.Closer
	response *http.Response
	upstream *upstream
}

func (b *responseBody) Read(p []byte) (int, error) {
	n, err := b.Reader.Read(p)
	if err == nil {
		return n, nil
	}
	var st *status.Status
	if !errors.Is(err, io.EOF) {
		st = b.upstream.transportErrorStatus(b.response.Request, err)
	} else if b.response.Trailer.Get("Grpc-Status") == "0" {
		// The server may finish successfully after the gateway has dropped a message.
		st = callStateFrom(b.response.Request.Context()).abortStatus.Load()
	}
	if st != nil {
		b.response.Trailer = http.Header{}
		setStatus(b.response.Trailer, st)
	}
	return n, io.EOF
}

// copyBufferPool implements httputil.BufferPool.
type copyBufferPool struct{ pool sync.Pool }

func (b *copyBufferPool) Get() []byte       { return b.pool.Get().(*[copyBufferBytes]byte)[:] }
func (b *copyBufferPool) Put(buffer []byte) { b.pool.Put((*[copyBufferBytes]byte)(buffer)) }
