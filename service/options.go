package service

import (
	"context"
	"slices"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/gzip" // accept compressed requests
	"google.golang.org/grpc/keepalive"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

const (
	// connectionTimeout bounds the handshake of a new connection.
	connectionTimeout = 10 * time.Second
	// maxHeaderListBytes bounds the metadata of a call.
	maxHeaderListBytes = 16 << 10
	// framingBytes is an upper bound on the protobuf overhead of a batch: the tags and
	// lengths of 1,000 frames with 32 headers each.
	framingBytes = 1 << 20
	// Fixed HTTP/2 receive windows. grpc-go's dynamic windows grow to 16 MiB per stream
	// and cost a ping round trip for nearly every request. A single request may still
	// exceed the window. At 100 ms round-trip time, the fixed windows limit a
	// PublishStream to 2.5 MB/s.
	streamWindow     = 256 << 10
	connectionWindow = 1 << 20
)

// ServerOptions returns the required options for the grpc.Server that serves s:
// credentials, codec, limits, keepalive and interceptors.
//
// Callers may append options, except for a codec, grpc.InTapHandle and grpc.Creds (use
// [Config.Credentials]). Appended interceptor chains run after authentication.
func (s *Server) ServerOptions() []grpc.ServerOption {
	return append(grpcsend.ServerOptions(s.cfg.Credentials),
		grpc.MaxConcurrentStreams(s.cfg.MaxConcurrentStreams),
		grpc.MaxRecvMsgSize(maxRequestBytes(s.cfg.MaxFrameBytes)),
		grpc.MaxHeaderListSize(maxHeaderListBytes),
		grpc.ConnectionTimeout(connectionTimeout),
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(connectionWindow),
		// Pings detect clients that disappeared without closing their connection.
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: s.cfg.Keepalive, Timeout: s.cfg.KeepaliveTimeout}),
		// Subscribers can be idle for long periods, so let clients ping too. By default,
		// grpc-go closes connections that ping more often than every 5 minutes.
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: 10 * time.Second, PermitWithoutStream: true}),
		// Make Stop wait for handlers, so that the store is not closed while in use.
		grpc.WaitForHandlers(true),
		grpc.ChainUnaryInterceptor(s.unaryInterceptors()...),
		grpc.ChainStreamInterceptor(s.streamInterceptors()...),
	)
}

// maxRequestBytes leaves headroom above the batch and frame limits, so that a moderately
// oversized request gets a validation error naming the field instead of a transport
// error.
func maxRequestBytes(maxFrameBytes int) int {
	return max(2*backlog.MaxBatchBytes, maxFrameBytes) + framingBytes
}

// unaryInterceptors and streamInterceptors return the chains in this order, outermost
// first:
//
//  1. Interceptors from Config, which see every call, including rejected ones.
//  2. Logging, which sees recovered panics and authentication failures.
//  3. Panic recovery.
//  4. Authentication and quotas, if enabled.
//  5. Streaming only: closing on drain or token expiry, which needs the caller's
//     identity.
//  6. Unary only: reading the request. Earlier interceptors see an empty message, and
//     can delay or reject a call while most of a large request is still with the client.
//  7. Unary only: the publish rate and the limit on unread responses. The latter follows
//     the quotas, because identities can share a connection.
//  8. Disabling response compression.
func (s *Server) unaryInterceptors() []grpc.UnaryServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.UnaryInterceptors),
		s.callLog.interceptUnary,
		recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(handlePanic)),
	)
	if s.cfg.Verifier != nil {
		interceptors = append(interceptors, s.authenticateUnary)
	}
	return append(interceptors, grpcsend.ReadRequest, throttlePublishes, limitUnreadResponses, disableCompressionUnary)
}

func (s *Server) streamInterceptors() []grpc.StreamServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.StreamInterceptors),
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
	return conn.LimitUnread(ctx, req, handler, retainQuota(ctx))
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

// disableCompression disables response compression. grpc-go would otherwise use the
// client's compressor, which costs about twenty times as much per subscriber as the send
// itself and defeats grpcsend's write tracking.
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

// closeOnDrainOrExpiry ends streaming calls whose handlers do not do so themselves, such
// as health watches and reflection. They would otherwise delay GracefulStop and outlive
// their tokens.
func (s *Server) closeOnDrainOrExpiry(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if methods[info.FullMethod].handlesDrainAndExpiry {
		return handler(srv, stream)
	}
	return s.superviseHandler(srv, stream, handler)
}

func (s *Server) superviseHandler(srv any, stream grpc.ServerStream, handler grpc.StreamHandler) error {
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
