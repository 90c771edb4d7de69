package failover

import (
	"context"
	"log/slog"
	"reflect"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const authorizationKey = "authorization"

var errUncheckedToken = status.Error(codes.FailedPrecondition, "call has a token, which a local server cannot check; "+
	"if the tokens are your users', set failover.Config.HubOnly and give the hub keys; if the token is the worker's own, set SendsOwnToken")

// tokenGuard refuses calls that carry a token, because a local server would allow them whatever
// the token's permissions are.
//
// It refuses them while the hub is still in use too. Otherwise the mistake would show only after a
// failover, which one slow user can cause, and would then fail everyone's calls.
type tokenGuard struct {
	logger  *slog.Logger
	logOnce sync.Once
	// dialedWithCredentials is set by the first call. All connections have the same options.
	inspectOnce           sync.Once
	dialedWithCredentials bool
}

// dialOptions returns the guard's interceptors. They must follow the application's options, so
// that they see the tokens that its interceptors add.
func (g *tokenGuard) dialOptions() []grpc.DialOption {
	unary := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if err := g.checkOutgoing(ctx, cc, opts); err != nil {
			return err
		}
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		if err := g.checkOutgoing(ctx, cc, opts); err != nil {
			return nil, err
		}
		return open(ctx, desc, cc, method, opts...)
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

func (g *tokenGuard) checkOutgoing(ctx context.Context, cc *grpc.ClientConn, opts []grpc.CallOption) error {
	g.inspectOnce.Do(func() { g.dialedWithCredentials = hasPerRPCCredentials(cc) })
	md, _ := metadata.FromOutgoingContext(ctx)
	if g.dialedWithCredentials || len(md[authorizationKey]) > 0 || slices.ContainsFunc(opts, isCredentials) {
		return g.refuse()
	}
	return nil
}

func isCredentials(option grpc.CallOption) bool {
	credentials, ok := option.(grpc.PerRPCCredsCallOption)
	return ok && credentials.Creds != nil
}

// hasPerRPCCredentials reports whether cc has the option grpc.WithPerRPCCredentials. Interceptors
// do not see its tokens, and grpc-go has no API to inspect an option. If a later grpc-go renames
// the fields, a test fails, and checkIncoming still refuses the tokens.
func hasPerRPCCredentials(cc *grpc.ClientConn) bool {
	value := reflect.ValueOf(cc).Elem()
	for _, name := range []string{"dopts", "copts", "PerRPCCredentials"} {
		if value.Kind() != reflect.Struct {
			return false
		}
		value = value.FieldByName(name)
	}
	return value.Kind() == reflect.Slice && value.Len() > 0
}

// checkIncoming runs in the local server, so that no token gets through whatever added it. A nil
// guard allows every call.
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
