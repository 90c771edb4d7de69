package service

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/fieldcount"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

// unaryInterceptors and streamInterceptors return the chains in this order, outermost
// first:
//
//  1. Interceptors from Config, which see every call, including rejected ones.
//  2. Transport limits, then logging. Logging wraps the next two steps so that it records
//     recovered panics and authentication failures.
//  3. Panic recovery.
//  4. Authentication and quotas or, without keys, refusing the remote clients of a proxy.
//  5. Streaming only: ending the call when the server drains or the token expires. This
//     step needs the verified token from step 4.
//  6. Unary only: reading the request. Earlier interceptors see an empty message, and
//     can reject a call before the client has sent most of a large request.
//  7. Unary only: the connection's limit on unread responses.
//  8. Unary only: the identity's limits on large queries and on the publish rate. All of
//     the identity's connections share these limits, so they follow steps 6 and 7, in
//     which a stalled client can keep a call waiting.
//  9. Unary only: checking that the token has not expired or been revoked during steps 6 to 8 or,
//     if the call reads stored data, during that read.
//  10. Streaming only: the size limit of reflection's requests.
//  11. Disabling response compression.
func (s *Server) unaryInterceptors() []grpc.UnaryServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.UnaryInterceptors),
		grpcsend.LimitUnary,
		s.callLog.interceptUnary,
		recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(handlePanic)),
	)
	if s.cfg.Verifier != nil {
		interceptors = append(interceptors, s.authenticateUnary)
	} else if !s.cfg.AllowForwarded {
		interceptors = append(interceptors, refuseForwardedUnary)
	}
	return append(interceptors, readRequest, limitUnreadResponses, throttle, s.recheckToken, disableCompressionUnary)
}

func (s *Server) streamInterceptors() []grpc.StreamServerInterceptor {
	interceptors := append(slices.Clone(s.cfg.StreamInterceptors),
		grpcsend.LimitStream,
		s.callLog.interceptStream,
		recovery.StreamServerInterceptor(recovery.WithRecoveryHandler(handlePanic)),
	)
	if s.cfg.Verifier != nil {
		interceptors = append(interceptors, s.authenticateStream)
	} else if !s.cfg.AllowForwarded {
		interceptors = append(interceptors, refuseForwardedStream)
	}
	return append(interceptors, s.closeOnDrainOrExpiry, limitReflectionRequests, disableCompressionStream)
}

func handlePanic(p any) error { return panicError(p) }

// readRequest is [grpcsend.ReadRequest], with a status for a request that has too many fields.
func readRequest(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	response, err := grpcsend.ReadRequest(waitUnthrottled)(ctx, req, info, handler)
	if errors.Is(err, fieldcount.ErrTooMany) {
		return nil, toRPCError(err)
	}
	return response, err
}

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
	if err := checkRequestSize(req.(proto.Message)); err != nil {
		return nil, toRPCError(err)
	}
	return conn.LimitUnread(ctx, auth.FromContext(ctx).QuotaOwner().ID, req, handler, func() func() { return retainQuota(ctx) })
}

// checkRequestSize bounds a decoded request that stays in memory while its call waits. No budget
// counts such a request.
func checkRequestSize(req proto.Message) error {
	if size := proto.Size(req); size > maxQueryBytes {
		return &backlog.LimitError{Field: "request", Message: fmt.Sprintf("is %d bytes; the limit is %d", size, maxQueryBytes)}
	}
	return nil
}

// limitReflectionRequests applies checkRequestSize to reflection, which repeats each request in its
// response.
func limitReflectionRequests(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if methods[info.FullMethod].anyToken {
		stream = smallRequestStream{stream}
	}
	return handler(srv, stream)
}

type smallRequestStream struct{ grpc.ServerStream }

func (s smallRequestStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if err := checkRequestSize(m.(proto.Message)); err != nil {
		return toRPCError(err)
	}
	return nil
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
	if err == nil {
		return nil
	}
	// grpc-go returns the same error for a canceled call as for headers that were sent too early,
	// and only the latter is a bug. The context tells them apart, but grpc-go cancels it a moment
	// after it marks the stream as done.
	select {
	case <-ctx.Done():
		return toRPCError(ctx.Err())
	case <-time.After(5 * time.Second):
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
	tokenEnded, stopWatching := s.watchToken(stream.Context())
	defer stopWatching()
	done := make(chan error, 1)
	// When this function returns, grpc-go cancels the stream, which stops the handler.
	s.goroutines.Go(func() {
		done <- catchPanic(func() error { return handler(srv, stream) })
	})
	select {
	case err := <-done:
		return err
	case err := <-tokenEnded:
		return err
	case <-s.closing:
		return drainingError(reconnectDelay())
	}
}
