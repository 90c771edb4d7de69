package failover

import (
	"context"
	"log/slog"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const authorizationKey = "authorization"

var errUncheckedToken = status.Error(codes.FailedPrecondition, "call has a token, which a local server cannot check; "+
	"set failover.Config.HubOnly if the tokens are your users', or SendsOwnToken if the token is the worker's own")

// tokenGuard refuses calls that carry a token, because a local server would allow them whatever
// the token's permissions are.
//
// It refuses them while the hub is still in use too. Otherwise the mistake would show only after a
// failover, which one slow user can cause, and would then fail everyone's calls.
type tokenGuard struct {
	logger  *slog.Logger
	logOnce sync.Once
}

// dialOptions returns the guard's interceptors. They must follow the application's options, so
// that they see the tokens that its interceptors add.
func (g *tokenGuard) dialOptions() []grpc.DialOption {
	unary := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if err := g.checkOutgoing(ctx, opts); err != nil {
			return err
		}
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		if err := g.checkOutgoing(ctx, opts); err != nil {
			return nil, err
		}
		return open(ctx, desc, cc, method, opts...)
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

func (g *tokenGuard) checkOutgoing(ctx context.Context, opts []grpc.CallOption) error {
	md, _ := metadata.FromOutgoingContext(ctx)
	if len(md[authorizationKey]) > 0 || slices.ContainsFunc(opts, isCredentials) {
		return g.refuse()
	}
	return nil
}

func isCredentials(option grpc.CallOption) bool {
	credentials, ok := option.(grpc.PerRPCCredsCallOption)
	return ok && credentials.Creds != nil
}

// checkIncoming runs in the local server. It catches the tokens of grpc.WithPerRPCCredentials,
// which grpc-go adds after the interceptors have run. A nil guard allows every call.
func (g *tokenGuard) checkIncoming(ctx context.Context) error {
	if g != nil && len(metadata.ValueFromIncomingContext(ctx, authorizationKey)) > 0 {
		return g.refuse()
	}
	return nil
}

// refuse also logs the first refusal, because the subscriptions of an sse.Handler have no caller
// that would see the error.
func (g *tokenGuard) refuse() error {
	g.logOnce.Do(func() { g.logger.Error("refusing calls with tokens", "error", errUncheckedToken) })
	return errUncheckedToken
}
