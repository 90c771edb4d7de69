package service

import (
	"context"
	"fmt"
	"net"
	"slices"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

const (
	// connectionTimeout bounds the handshake of a new connection.
	connectionTimeout = 10 * time.Second
	// maxHeaderListBytes bounds the metadata of a call.
	maxHeaderListBytes = 16 << 10
	// maxBatchOverheadBytes is an upper bound on the protobuf overhead of a batch: the tags and
	// lengths of 1,000 frames with 32 headers each.
	maxBatchOverheadBytes = 1 << 20
	// maxQueryBytes bounds the requests of methods with large responses. A valid one has only
	// a few names and a position.
	maxQueryBytes = 16 << 10
)

// ServerOptions returns the required options for the grpc.Server that serves s:
// credentials, codec, limits, keepalive and interceptors.
//
// Callers may append options, except for a codec, a decompressor, window and buffer sizes,
// grpc.InTapHandle and grpc.Creds (use [Config.Credentials]). Appended interceptor chains
// run after authentication. Pass each listener through [Server.LimitListener].
func (s *Server) ServerOptions() []grpc.ServerOption {
	return append(s.transportOptions(),
		grpc.ChainUnaryInterceptor(s.unaryInterceptors()...),
		grpc.ChainStreamInterceptor(s.streamInterceptors()...),
	)
}

// LimitListener wraps a listener of the grpc.Server that serves s, to limit the connections
// that have not presented a token. All listeners of s share the limit.
func (s *Server) LimitListener(lis net.Listener) net.Listener { return s.limiter.Listener(lis) }

// NewHealthOnlyServer returns a gRPC server that serves only health checks and passes all
// other calls to the reject handler. The server has the same credentials and limits as s,
// but uses neither the store nor the hub.
func (s *Server) NewHealthOnlyServer(health grpc_health_v1.HealthServer, reject grpc.StreamHandler) *grpc.Server {
	g := grpc.NewServer(append(s.transportOptions(),
		grpc.ChainUnaryInterceptor(grpcsend.LimitUnary, grpcsend.ReadRequest(waitUnthrottled), disableCompressionUnary),
		grpc.ChainStreamInterceptor(grpcsend.LimitStream, disableCompressionStream),
		grpc.UnknownServiceHandler(reject),
	)...)
	grpc_health_v1.RegisterHealthServer(grpcsend.DeferReads(g), health)
	return g
}

func (s *Server) newLimiter() *grpcsend.Limiter {
	return grpcsend.NewLimiter(grpcsend.LimiterConfig{
		MaxConns:        s.cfg.MaxConnections,
		MaxRequestBytes: maxRequestBytes(s.cfg.MaxFrameBytes),
		Authenticates:   s.cfg.Verifier != nil,
		TLS:             s.cfg.Credentials.Info().SecurityProtocol != "insecure",
		Public:          func(method string) bool { return methods[method].Public },
		Rejections:      s.cfg.Rejections,
		NewError: func(method, message string, requestReceived bool) error {
			err := &rpcError{code: codes.ResourceExhausted, reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, message: message, retryIn: limitRetryDelay}
			if requestReceived && methods[method].Publishes { // unacknowledged frames may have been stored
				err.code, err.reason = codes.Unknown, fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN
			}
			s.callLog.runErrorHook(err.reason)
			return err
		},
	})
}

func (s *Server) transportOptions() []grpc.ServerOption {
	return append(grpcsend.ServerOptions(s.cfg.Credentials, s.limiter),
		grpc.MaxConcurrentStreams(s.cfg.MaxConcurrentStreams),
		grpc.MaxHeaderListSize(maxHeaderListBytes),
		grpc.ConnectionTimeout(connectionTimeout),
		// Pings detect clients that disappeared without closing their connection.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: s.cfg.Keepalive, Timeout: s.cfg.KeepaliveTimeout}),
		// Subscribers can be idle for long periods, so let clients ping too. By default,
		// grpc-go closes connections that ping more often than every 5 minutes.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 10 * time.Second, PermitWithoutStream: true}),
		// Make Stop wait for handlers, so that the store is not closed while in use.
		grpc.WaitForHandlers(true),
	)
}

// maxRequestBytes returns the transport's request size limit. It leaves headroom above the
// batch and frame limits, so that a moderately oversized request gets a validation error
// naming the field instead of a transport error.
func maxRequestBytes(maxFrameBytes int) int {
	return max(2*backlog.MaxBatchBytes, maxFrameBytes) + maxBatchOverheadBytes
}

// unaryInterceptors and streamInterceptors return the chains in this order, outermost
// first:
//
//  1. Interceptors from Config, which see every call, including rejected ones.
//  2. Transport limits, then logging. Logging wraps the next two steps so that it records
//     recovered panics and authentication failures.
//  3. Panic recovery.
//  4. Authentication and quotas, if enabled.
//  5. Streaming only: ending the call when the server drains or the token expires. This
//     step needs the verified token from step 4.
//  6. Unary only: reading the request. Earlier interceptors see an empty message, and
//     can reject a call before the client has sent most of a large request.
//  7. Unary only: the connection's limit on unread responses.
//  8. Unary only: the identity's limits on large queries and on the publish rate. All of
//     the identity's connections share these limits, so they follow steps 6 and 7, in
//     which a stalled client can keep a call waiting.
//  9. Disabling response compression.
func (s *Server) unaryInterceptors() []grpc.UnaryServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.UnaryInterceptors),
		grpcsend.LimitUnary,
		s.callLog.interceptUnary,
		recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(handlePanic)),
	)
	if s.cfg.Verifier != nil {
		interceptors = append(interceptors, s.authenticateUnary)
	}
	return append(interceptors, grpcsend.ReadRequest(waitUnthrottled), limitUnreadResponses, throttle, disableCompressionUnary)
}

func (s *Server) streamInterceptors() []grpc.StreamServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.StreamInterceptors),
		grpcsend.LimitStream,
		s.callLog.interceptStream,
		recovery.StreamServerInterceptor(recovery.WithRecoveryHandler(handlePanic)),
	)
	if s.cfg.Verifier != nil {
		interceptors = append(interceptors, s.authenticateStream)
	}
	return append(interceptors, s.closeOnDrainOrExpiry, disableCompressionStream)
}

func handlePanic(p any) error { return panicError(p) }

// limitUnreadResponses bounds the memory that a client can pin by requesting large
// responses without reading them. Calls beyond the connection's limit wait.
func limitUnreadResponses(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if !methods[info.FullMethod].largeResponse {
		return handler(ctx, req)
	}
	conn, err := grpcsend.FromContext(ctx)
	if err != nil {
		return nil, err
	}
	// The decoded request stays in memory while the call waits.
	if size := proto.Size(req.(proto.Message)); size > maxQueryBytes {
		return nil, toRPCError(&backlog.LimitError{Field: "request", Message: fmt.Sprintf("is %d bytes; the limit is %d", size, maxQueryBytes)})
	}
	return conn.LimitUnread(ctx, auth.FromContext(ctx).QuotaOwner().ID, req, handler, retainQuota(ctx))
}

func disableCompressionUnary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if err := disableCompression(ctx); err != nil {
		return nil, err
	}
	return handler(ctx, req)
}

func disableCompressionStream(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if err := disableCompression(stream.Context()); err != nil {
		return err
	}
	return handler(srv, stream)
}

// disableCompression disables response compression. grpc-go would otherwise compress
// responses whenever the client compresses its requests. A message would be compressed
// again for each subscriber, which costs about twenty times as much as sending it.
// Compression also prevents grpcsend from detecting when a message has been written.
func disableCompression(ctx context.Context) error {
	err := grpc.SetSendCompressor(ctx, encoding.Identity)
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		// grpc-go returns a generic error for a canceled call, which would map to INTERNAL.
		return toRPCError(ctx.Err())
	default:
		return toRPCError(err)
	}
}

// closeOnDrainOrExpiry ends a streaming call when the server drains or the caller's token
// expires. It applies to handlers that do not watch for these events, such as health
// watches and reflection. Such calls would otherwise delay GracefulStop and outlive their
// tokens.
func (s *Server) closeOnDrainOrExpiry(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if methods[info.FullMethod].handlesDrainAndExpiry {
		return handler(srv, stream)
	}
	return s.runUntilDrainOrExpiry(srv, stream, handler)
}

func (s *Server) runUntilDrainOrExpiry(srv any, stream grpc.ServerStream, handler grpc.StreamHandler) error {
	expired := s.tokenExpiry(stream.Context())
	done := make(chan error, 1)
	// When this function returns, grpc-go cancels the stream, which stops the handler.
	s.goroutines.Go(func() {
		done <- catchPanic(func() error { return handler(srv, stream) })
	})
	select {
	case err := <-done:
		return err
	case <-expired:
		return tokenExpiredError()
	case <-s.closing:
		return drainingError(reconnectDelay())
	}
}
