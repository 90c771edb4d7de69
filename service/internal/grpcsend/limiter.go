package grpcsend

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const limitConns limits.Limit = "grpc_connections"

const (
	// maxAnonymousConns limits the connections that have not presented a valid token. Each
	// can hold about 200 KiB in TLS and HTTP/2 buffers.
	maxAnonymousConns = 256
	// evictionGrace is how long an authenticated connection is protected from eviction after
	// its last call.
	evictionGrace = 50 * time.Millisecond

	// anonymousReadRate limits the combined input of all anonymous connections, in bytes per
	// second. The first unthrottledBytes of each connection are exempt. Without the limit, a
	// flood would allocate memory faster than the garbage collector frees it.
	anonymousReadRate = 8 << 20
	unthrottledBytes  = 12 << 10

	// maxDecompressions limits how many requests are decompressed at a time, because a few
	// kilobytes can expand to the maximum request size.
	maxDecompressions = 8
	// maxUploads limits the large requests that one identity sends on one connection at a time.
	// Further requests wait, and the server buffers at most one flow-control window for each.
	maxUploads = 16
)

// LimiterConfig configures a [Limiter]. All fields are required.
type LimiterConfig struct {
	// MaxConns limits all connections. Values below 8 mean 8.
	MaxConns int
	// MaxRequestBytes is the size limit of one request message.
	MaxRequestBytes int
	// Authenticates is true if the server calls [Admit] after it verifies a token. If it is
	// false, connections are anonymous only during their handshake.
	Authenticates bool
	// TLS is true if network connections begin with a TLS handshake.
	TLS bool
	// Public reports whether a method needs no token.
	Public func(method string) bool
	// NewError returns the status for a call that is aborted because of a limit.
	// requestReceived is true if the handler has already received a request.
	NewError   func(method, message string, requestReceived bool) error
	Quotas     *limits.Quotas
	Budgets    *limits.Budgets
	Rejections *limits.Recorder
}

// Limiter bounds the connections of a server and the memory that grpc-go holds for them.
// It exempts in-process connections, whose clients enforce their own limits.
//
// A server needs [ServerOptions], [Limiter.Listener], [DeferReads] and the interceptors
// [LimitUnary], [LimitStream] and [ReadRequest].
type Limiter struct {
	config LimiterConfig
	// A connection moves from anonymousConns to admittedConns when it authenticates (see
	// Admit), so anonymous clients can evict only each other. A connection cannot be evicted
	// from admittedConns while it has authenticated calls.
	anonymousConns, admittedConns *limits.ConnLimiter

	anonymousBudget, requestBudget, responseBudget *limits.Budget
	decompressor                                   decompressor
	// publicDecompressionLock admits one request to a public method at a time to the
	// decompressor. A wait in the decompressor cannot be canceled, and no quota limits these
	// calls, so a client that cancels them could otherwise build up an unbounded queue.
	publicDecompressionLock *semaphore.Weighted

	// anonymousRateLock lets only one connection at a time wait on anonymousRate. With several
	// waiters, a canceled wait would not return all of its reserved tokens.
	anonymousRateLock *semaphore.Weighted
	anonymousRate     *rate.Limiter

	// metered maps each accepted net.Conn to its *meteredConn.
	metered sync.Map
}

// NewLimiter returns a Limiter.
func NewLimiter(config LimiterConfig) *Limiter {
	config.MaxConns = max(config.MaxConns, 8)
	l := &Limiter{
		config:                  config,
		anonymousBudget:         &config.Budgets.Anonymous,
		requestBudget:           &config.Budgets.Requests,
		responseBudget:          &config.Budgets.Responses,
		decompressor:            decompressor{make(chan struct{}, maxDecompressions), config.MaxRequestBytes},
		publicDecompressionLock: semaphore.NewWeighted(1),
		anonymousRateLock:       semaphore.NewWeighted(1),
		anonymousRate:           rate.NewLimiter(anonymousReadRate, anonymousReadRate/8),
	}
	anonymousCap := min(maxAnonymousConns, config.MaxConns/4)
	anonymousConfig := limits.AnonymousConnConfig(anonymousCap, config.TLS, config.Rejections)
	anonymousConfig.OnEvict = func(conn net.Conn) {
		if m, ok := l.metered.Load(conn); ok {
			// A Read that the limiter has paused is not waiting on the socket, so it
			// would not notice that conn was closed. release makes that Read fail.
			m.(*meteredConn).release()
		}
	}
	if !config.Authenticates {
		// Without authentication every client is trusted. A proxy that keeps many gRPC health
		// Watch calls open could exceed the anonymous budget.
		l.anonymousBudget = l.requestBudget
	}
	l.anonymousConns = limits.NewConnLimiter(anonymousConfig)
	admittedCap := config.MaxConns - anonymousCap
	l.admittedConns = limits.NewConnLimiter(limits.ConnConfig{
		// MaxPins limits the connections that have calls in progress and therefore cannot
		// be evicted. It is below MaxConns so that there is always room for a new
		// connection.
		MaxConns: admittedCap, MaxPins: admittedCap - anonymousCap/2, Grace: evictionGrace,
		Rejections: config.Rejections, Limit: limitConns,
	})
	return l
}

func (l *Limiter) record(limit limits.Limit, conn net.Conn, message string) {
	l.config.Rejections.Record(context.Background(), limit, "peer.address", fmt.Sprint(conn.RemoteAddr()), "error", message)
}

// enforce evicts calls and connections until memory use is within every budget. It checks
// the response budget last, because evicting a call from another budget can move the memory
// that the call still holds to the response budget.
func (l *Limiter) enforce() {
	l.anonymousBudget.Enforce()
	l.requestBudget.Enforce()
	l.responseBudget.Enforce()
}

// Listener returns a listener that applies the limit on anonymous connections.
func (l *Limiter) Listener(lis net.Listener) net.Listener {
	return &limitedListener{Listener: lis, limiter: l}
}

type limitedListener struct {
	net.Listener
	limiter *Limiter
	closed  atomic.Bool
}

// Accept does not wrap the connection, because grpc-go sets the TCP user timeout only on a
// *net.TCPConn.
func (l *limitedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil && !isInProcess(conn) {
		l.limiter.anonymousConns.Add(conn)
		if l.closed.Load() { // Close may have missed this connection
			l.closeHandshakes()
		}
	}
	return conn, err
}

// Close also closes the server's connections that are still in their handshake. grpc-go would wait
// for them before it stops or sends GOAWAY, so one silent client could delay that for everyone.
func (l *limitedListener) Close() error {
	l.closed.Store(true)
	l.closeHandshakes()
	return l.Listener.Close()
}

func (l *limitedListener) closeHandshakes() {
	for _, conn := range l.limiter.anonymousConns.Conns() {
		if m, ok := l.limiter.metered.Load(conn); !ok || !m.(*meteredConn).established.Load() {
			_ = conn.Close()
			l.limiter.anonymousConns.Remove(conn) // ends WaitHandshake
		}
	}
}

func isInProcess(conn net.Conn) bool { return conn.LocalAddr().Network() == "bufconn" }

// Admit records that the call has a valid token. The first such call counts the connection
// toward caller's quota. If a limit is reached, Admit ends the call and returns an error.
//
// The server stops reading from an anonymous connection until its latest call is admitted or
// has ended. A call must therefore not block before Admit, except to verify the token.
func Admit(ctx context.Context, caller limits.Caller) error {
	if c := callFromContext(ctx); c != nil {
		return c.admit(caller)
	}
	return nil
}

// LimitUnary is the interceptor that lets a [Limiter] end unary calls. It must precede any
// interceptor that blocks.
func LimitUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (response any, err error) {
	c := callFromContext(ctx)
	if c == nil {
		return handler(ctx, req)
	}
	if err = c.begin(ctx, unaryCall); err == nil {
		response, err = handler(ctx, req)
	}
	message, _ := response.(proto.Message)
	return response, c.finish(proto.Size(message), err)
}

// LimitStream is the equivalent of [LimitUnary] and [ReadRequest] for streaming calls.
func LimitStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	stream = checkedStream{stream}
	c := callFromContext(stream.Context())
	if c == nil {
		return handler(srv, stream)
	}
	kind := serverStreamingCall
	if info.IsClientStream {
		kind = clientStreamingCall
	}
	err := c.begin(stream.Context(), kind)
	if err == nil {
		err = handler(srv, &limitedStream{stream, c})
	}
	if c.tracker.Load() != nil && !errors.Is(stream.Context().Err(), context.Canceled) {
		return c.finish(0, err) // the call keeps its slot; see [Tracker.Finish]
	}
	return c.finish(c.unwrittenBytes(), err)
}

// checkedStream applies withFieldCheck to every request.
type checkedStream struct{ grpc.ServerStream }

func (s checkedStream) RecvMsg(m any) error { return withFieldCheck(s.ServerStream.RecvMsg)(m) }

type limitedStream struct {
	grpc.ServerStream
	call *call
}

// SendMsg updates call.sentBytes. grpc-go accepts a message once less than WriteQuota of the earlier
// ones is unwritten.
func (s *limitedStream) SendMsg(m any) error {
	c, size := s.call, frameOverheadBytes
	switch m := m.(type) {
	case *Message:
		c.tracker.Store(m.Tracker.trackerState)
		size += m.size()
	case proto.Message:
		size += proto.Size(m)
	}
	c.sentBytes.Store(int64(min(c.unwrittenBytes(), WriteQuota) + size))
	return s.ServerStream.SendMsg(m)
}

func (s *limitedStream) RecvMsg(m any) error {
	return s.call.receive(s.Context(), m, func() error { return nil }, s.ServerStream.RecvMsg)
}
