package service

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	middleware "github.com/grpc-ecosystem/go-grpc-middleware/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/forwarded"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

const (
	authorizationKey = "authorization"
	bearerScheme     = "bearer" // case-insensitive (RFC 9110, section 11.1)
)

// trustedIdentity is the identity of callers that need no token. It has all permissions.
var trustedIdentity = auth.Trusted()

func (s *Server) authenticateUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	ctx, err := s.authenticate(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	defer releaseQuota(ctx)
	response, err := handler(ctx, req)
	return response, withSubject(err, auth.FromContext(ctx))
}

func (s *Server) authenticateStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	// Verify the token on a temporary goroutine. Parsing a JWT on the handler's goroutine
	// would double its stack to 16 KiB, and that memory would be held until the call ends.
	ctx := stream.Context()
	result := make(chan error, 1)
	go func() {
		result <- catchPanic(func() (err error) {
			if ctx, err = s.authenticate(ctx, info.FullMethod); err != nil {
				s.logRejectedCall(ctx, info.FullMethod, err)
			}
			return err
		})
	}()
	if err := <-result; err != nil {
		return err
	}
	defer releaseQuota(ctx)
	return withSubject(handler(srv, &middleware.WrappedServerStream{ServerStream: stream, WrappedContext: ctx}), auth.FromContext(ctx))
}

// authenticate verifies the caller's token, checks that it permits the method, and
// returns ctx with the caller's identity. A method that is missing from the methods
// table is denied. On success, the call counts against the caller's quota until
// releaseQuota is called.
func (s *Server) authenticate(ctx context.Context, method string) (context.Context, error) {
	if methods[method].Public {
		return ctx, nil
	}
	caller, err := s.verifyCaller(ctx)
	if err != nil {
		return ctx, withSubject(toAuthError(err), caller)
	}
	ctx, err = s.admitCaller(ctx, method, caller)
	return ctx, withSubject(err, caller)
}

func (s *Server) admitCaller(ctx context.Context, method string, caller *auth.Identity) (context.Context, error) {
	if methodInfo := methods[method]; !methodInfo.anyToken && !caller.AllowsAny(methodInfo.action) {
		if methodInfo.action == auth.Ephemeral {
			return ctx, permissionDeniedError(auth.Publish, `or "ephemeral" for `+method)
		}
		return ctx, permissionDeniedError(methodInfo.action, "for "+method)
	}
	if err := grpcsend.Admit(ctx, caller.QuotaOwner()); err != nil {
		return ctx, err
	}
	return s.acquireQuota(auth.NewContext(ctx, caller), method)
}

// verifyCaller verifies the call's bearer token. Calls over a Unix socket need no token,
// because the socket's file mode controls access. If such a call sends a token anyway,
// the token's permissions apply. A call that a proxy or an edge without keys has relayed needs
// a token, because its client has not passed the file mode.
func (s *Server) verifyCaller(ctx context.Context) (*auth.Identity, error) {
	values := metadata.ValueFromIncomingContext(ctx, authorizationKey)
	switch {
	case len(values) == 0 && isUnixSocket(ctx) && !forwarded.Any(incomingHeader(ctx)):
		return trustedIdentity, nil
	case len(values) == 0:
		return nil, errNoToken
	case len(values) > 1:
		return nil, fmt.Errorf("%w: %s metadata appears %d times", auth.ErrInvalid, authorizationKey, len(values))
	}
	scheme, token, _ := strings.Cut(values[0], " ")
	if !strings.EqualFold(scheme, bearerScheme) {
		return nil, fmt.Errorf("%w: %s metadata does not use the Bearer scheme", auth.ErrInvalid, authorizationKey)
	}
	caller, err := s.cfg.Verifier.Verify(ctx, strings.TrimSpace(token))
	if err != nil {
		return nil, err
	}
	return caller, s.admitToken(ctx, caller)
}

func incomingHeader(ctx context.Context) forwarded.Header {
	return func(name string) []string { return metadata.ValueFromIncomingContext(ctx, name) }
}

func refuseForwardedUnary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if err := checkForwarded(ctx, info.FullMethod); err != nil {
		return nil, err
	}
	return handler(ctx, req)
}

func refuseForwardedStream(srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if err := checkForwarded(stream.Context(), info.FullMethod); err != nil {
		return err
	}
	return handler(srv, stream)
}

// checkForwarded keeps a proxy from exposing a server that has no keys. In-process calls come from
// the application, or from the HTTP gateway, which has its own check.
func checkForwarded(ctx context.Context, method string) error {
	if methods[method].Public || isInProcess(ctx) {
		return nil
	}
	if err := forwarded.Check(incomingHeader(ctx)); err != nil {
		return &rpcError{code: codes.PermissionDenied, reason: fanfarev1.ErrorReason_ERROR_REASON_PERMISSION_DENIED, message: err.Error()}
	}
	return nil
}

var errNoToken = fmt.Errorf("%w: no token provided", auth.ErrInvalid)

// isUnixSocket reports whether a call arrived directly on one of this server's Unix
// sockets. A Unix peer address is not enough, because an HTTP handler can also put such an
// address in ctx. The function therefore also checks that the gRPC server accepted the
// connection itself.
func isUnixSocket(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	_, isUnixAddr := p.Addr.(*net.UnixAddr)
	_, err := grpcsend.FromContext(ctx)
	return isUnixAddr && err == nil
}

// caller returns the identity of the call's client, or nil if the call was not
// authenticated. A nil identity has no permissions.
func (s *Server) caller(ctx context.Context) *auth.Identity {
	if s.cfg.Verifier == nil {
		return trustedIdentity
	}
	return auth.FromContext(ctx)
}

// authorize returns an error unless the caller may perform the action on the stream.
func (s *Server) authorize(ctx context.Context, action auth.Action, stream backlog.StreamName) error {
	return authorize(s.caller(ctx), action, stream)
}

func authorize(caller *auth.Identity, action auth.Action, stream backlog.StreamName) error {
	switch {
	case caller.Expired(time.Now()):
		return tokenExpiredError()
	case !caller.Allows(action, stream.Channel, stream.Scope):
		return streamDeniedError(action, stream)
	default:
		return nil
	}
}

// Limits on the "ephemeral" permission, which is meant for untrusted users. Every ephemeral
// frame passes through each replica's notification buffer, and a flood of them disconnects
// slow subscribers. Each one can also create a stream.
const (
	// maxEphemeralOnlyBytes limits the [backlog.Publication.Size] of a frame.
	maxEphemeralOnlyBytes = 4 << 10
	// ephemeralOnlyCost is the number of bytes that a frame counts toward the publish rate if
	// the token lacks the publish permission on the frame's stream.
	ephemeralOnlyCost = 16 << 10
)

// authorizePublish requires the publish permission, or the ephemeral permission for a small
// ephemeral frame. If p seals its stream, it also requires the seal permission. It sets p.Sender
// to the caller's subject, so that no RPC can publish without doing so.
func authorizePublish(caller *auth.Identity, p *backlog.Publication) error {
	action := auth.Publish
	if p.Ephemeral && !caller.Allows(auth.Publish, p.Stream.Channel, p.Stream.Scope) {
		action = auth.Ephemeral
	}
	if err := authorize(caller, action, p.Stream); err != nil {
		return err
	}
	if action == auth.Ephemeral && p.Size() > maxEphemeralOnlyBytes {
		return permissionDeniedError(auth.Publish, fmt.Sprintf("for a frame of %d bytes; %q allows up to %d, including names and headers",
			p.Size(), permissionNames[action], maxEphemeralOnlyBytes))
	}
	if err := backlog.ValidateSender(caller.Subject); err != nil {
		return toRPCError(err)
	}
	p.Sender = caller.Subject
	if p.Seal {
		return authorize(caller, auth.Seal, p.Stream)
	}
	return nil
}

// toAuthError converts a verification error to an RPC error. The client learns only whether
// the token is missing, too long, invalid, expired or revoked; the details go to the log.
func toAuthError(err error) *rpcError {
	if revoked, ok := errors.AsType[*auth.RevokedError](err); ok {
		rpcErr := tokenExpiredError()
		rpcErr.message = revoked.Error()
		if !revoked.NoIssueTime {
			rpcErr.message += "; reconnect with a new token"
		}
		rpcErr.retryIn, rpcErr.reissueIn = revoked.RetryIn, revoked.ReissueIn
		rpcErr.subject, rpcErr.revoked = auth.RejectedSubject(err), true
		return rpcErr
	}
	switch {
	case errors.Is(err, auth.ErrExpired):
		rpcErr := tokenExpiredError()
		rpcErr.subject = auth.RejectedSubject(err)
		return rpcErr
	case errors.Is(err, auth.ErrInvalid):
		rpcErr := &rpcError{
			code:    codes.Unauthenticated,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_UNAUTHENTICATED,
			message: auth.InvalidTokenMessage(err),
			cause:   err,
		}
		if errors.Is(err, errNoToken) {
			rpcErr.message = `missing token; expected the header "authorization: Bearer TOKEN"`
			rpcErr.cause = nil
		}
		return rpcErr
	case errors.Is(err, auth.ErrNoKeys), errors.Is(err, auth.ErrRevocationsStale):
		return &rpcError{
			code:    codes.Unavailable,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_UNAUTHENTICATED,
			message: "token verification is temporarily unavailable; the request was not processed; retry later",
			retryIn: storeRetryDelay,
			cause:   err,
		}
	default:
		return toRPCError(err)
	}
}

func tokenExpiredError() *rpcError {
	return &rpcError{
		code:    codes.Unauthenticated,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_TOKEN_EXPIRED,
		message: "token expired; reconnect with a new token",
	}
}

// permissionNames holds each action's name in token claims.
var permissionNames = map[auth.Action]string{
	auth.Subscribe: "subscribe", auth.Publish: "publish", auth.Seal: "seal", auth.Enqueue: "enqueue", auth.Work: "work", auth.Admin: "admin",
	auth.Ephemeral: "ephemeral", auth.Presence: "presence", auth.Edge: "edge",
}

func streamDeniedError(action auth.Action, stream backlog.StreamName) *rpcError {
	if source, ok := strings.CutPrefix(stream.Channel, backlog.PresencePrefix); ok {
		action = auth.Presence
		stream.Channel = source
	} else if stream.Channel == backlog.RevocationChannel {
		action = auth.Edge
	}
	return permissionDeniedError(action, fmt.Sprintf("on channel %q, scope %q", stream.Channel, stream.Scope))
}

func permissionDeniedError(action auth.Action, target string) *rpcError {
	return &rpcError{
		code:    codes.PermissionDenied,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_PERMISSION_DENIED,
		message: fmt.Sprintf("permission denied: token lacks %q %s", permissionNames[action], target),
	}
}

// proxiedMethod is the method name logged for requests that Authenticate rejects.
var proxiedMethod = "/" + fanfarev1.FanfareService_ServiceDesc.ServiceName + "/*"

// Authenticate verifies the values of a request's Authorization header, so that a proxy
// can reject the request before reading its body. It does not check permissions. method is the
// RPC's full name, if the proxy knows it.
//
// It returns the identity, which is nil if authentication is disabled. On failure it logs
// and returns the gRPC status that the call would fail with. It may block for up to 5
// seconds while keys are fetched, and is safe for concurrent use.
func (s *Server) Authenticate(ctx context.Context, method string, authorization []string) (*auth.Identity, error) {
	if s.cfg.Verifier == nil {
		return nil, nil
	}
	identity, err := s.verifyCaller(metadata.NewIncomingContext(ctx, metadata.MD{authorizationKey: authorization}))
	if err == nil {
		return identity, nil
	}
	err = withSubject(toAuthError(err), identity)
	s.callLog.logCall(ctx, proxiedMethod, err, 0)
	s.logRejectedCall(ctx, method, err)
	return nil, err
}
