package failover_test

import (
	"context"
	"io"
	"log/slog"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"authorization": "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return false }

func withToken(ctx context.Context) context.Context {
	return metadata.NewOutgoingContext(ctx, metadata.Pairs("Authorization", "Bearer user"))
}

var tokenInterceptors = []grpc.DialOption{
	grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		return invoke(withToken(ctx), method, req, reply, cc, opts...)
	}),
	grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		return open(withToken(ctx), desc, cc, method, opts...)
	}),
}

// requireEveryRPCRefused calls each method of both services.
func (w *worker) requireEveryRPCRefused(ctx context.Context, opts ...grpc.CallOption) {
	w.t.Helper()
	requireRefused := func(method string, err error) {
		w.t.Helper()
		require.ErrorContains(w.t, err, "SendsOwnToken", method)
		requireCode(w.t, err, codes.FailedPrecondition)
	}
	for _, service := range []grpc.ServiceDesc{fanfarev1.FanfareService_ServiceDesc, fanfarev1.TaskService_ServiceDesc} {
		prefix := "/" + service.ServiceName + "/"
		for _, method := range service.Methods {
			requireRefused(method.MethodName, w.Invoke(ctx, prefix+method.MethodName, &emptypb.Empty{}, &emptypb.Empty{}, opts...))
		}
		for _, desc := range service.Streams {
			call, err := w.NewStream(ctx, &desc, prefix+desc.StreamName, opts...)
			if err == nil {
				_ = call.SendMsg(&emptypb.Empty{}) // RecvMsg returns the status
				err = call.RecvMsg(&emptypb.Empty{})
			}
			requireRefused(desc.StreamName, err)
		}
	}
}

// requireClientRefused checks that the Go client reports the refusal instead of retrying.
func (w *worker) requireClientRefused(options ...clientlib.Option) {
	w.t.Helper()
	client, frame := clienttest.FromConn(w.t, w, options...), clienttest.Frame("s", "a")
	_, err := client.Publish(w.ctx, frame)
	requireCode(w.t, err, codes.FailedPrecondition)
	require.NotErrorIs(w.t, err, clientlib.ErrOutcomeUnknown)

	publisher := client.NewPublisher(w.ctx)
	pending, err := publisher.Publish(w.ctx, frame)
	if err == nil {
		_, err = pending.Wait(w.ctx)
	}
	require.ErrorContains(w.t, err, "SendsOwnToken")
	require.ErrorContains(w.t, publisher.Close(), "SendsOwnToken")

	sub := client.Subscribe(w.ctx, frame.Stream, clientlib.Oldest())
	defer sub.Close()
	_, err = sub.Next(w.ctx)
	requireCode(w.t, err, codes.FailedPrecondition)

	err = client.Work(w.ctx, "tasks", "group", func(context.Context, *clientlib.Task) error { return nil }, clientlib.WorkOptions{})
	requireCode(w.t, err, codes.FailedPrecondition)

	handler := sse.New(client, sse.Config{Authorize: sse.AllowAll, Logger: slog.New(slog.DiscardHandler)})
	defer handler.Close()
	server := httptest.NewServer(handler)
	defer server.Close()
	server.Client().Timeout = testenv.Timeout
	response, err := server.Client().Get(server.URL + "/v1/events/c/")
	require.NoError(w.t, err)
	defer response.Body.Close()
	events, err := io.ReadAll(response.Body)
	require.NoError(w.t, err)
	require.Contains(w.t, string(events), "event: fanfare.reconnect")
	require.NotContains(w.t, string(events), "secret")
}

func TestConn_RefusesTokensBeforeAndAfterFailover(t *testing.T) {
	fx := newFixture(t)
	hub, log := fx.startHub(), &testenv.Logs{}
	w := fx.newWorker(failover.Config{Logger: log.Logger()})
	intercepted := fx.newWorker(failover.Config{DialOptions: tokenInterceptors})
	dialed := fx.newWorker(failover.Config{DialOptions: []grpc.DialOption{grpc.WithPerRPCCredentials(bearer("user"))}})
	requireRefused := func() {
		w.requireEveryRPCRefused(withToken(fx.ctx))
		w.requireEveryRPCRefused(fx.ctx, grpc.PerRPCCredentials(bearer("user")))
		w.requireClientRefused(clientlib.WithToken(""))
		w.requireClientRefused(clientlib.WithToken("user"), clientlib.WithSession())
		intercepted.requireEveryRPCRefused(fx.ctx)
		dialed.requireEveryRPCRefused(fx.ctx)
	}
	w.publish("secret")
	sub := w.subscribe(nil)
	requireRefused()
	w.requireOnHub()

	require.NoError(t, hub.crash())
	requireCode(t, sub.readToEnd(), codes.Unavailable)
	w.requireFailover(failover.Lost)
	requireRefused()

	w.publish("marker")
	w.subscribe(nil).requirePayloads("secret", "marker")
	require.Len(t, log.Lines("SendsOwnToken"), 1)
}

func TestConn_RefusesTokensWithoutHub(t *testing.T) {
	fx := newFixture(t)
	fx.newWorker(failover.Config{Hub: failover.NoHub}).requireEveryRPCRefused(withToken(fx.ctx))
}

// tokenTagger adds a token after the interceptors have run.
type tokenTagger struct{}

func (tokenTagger) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return withToken(ctx)
}
func (tokenTagger) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (tokenTagger) HandleRPC(context.Context, stats.RPCStats)                         {}
func (tokenTagger) HandleConn(context.Context, stats.ConnStats)                       {}

func TestConn_LocalServerRefusesHiddenTokens(t *testing.T) {
	fx := newFixture(t)
	log := &testenv.Logs{}
	w := fx.newWorker(failover.Config{
		DialOptions: []grpc.DialOption{grpc.WithStatsHandler(tokenTagger{})},
		Logger:      log.Logger(),
	})
	w.requireEveryRPCRefused(fx.ctx)
	w.requireClientRefused()
	w.requireFailover(failover.Absent)
	require.Len(t, log.Lines("SendsOwnToken"), 1)
}

func TestConn_HubOnlyPassesTokens(t *testing.T) {
	fx := newFixture(t)
	fx.startHub()
	fx.newWorker(failover.Config{HubOnly: true, DialOptions: tokenInterceptors}).publish("a")
}

func TestConn_OwnTokenFailsOverAndLosesNothing(t *testing.T) {
	fx := newFixture(t)
	hub, w := fx.startHub(), fx.newWorker(failover.Config{SendsOwnToken: true, DialOptions: tokenInterceptors})
	traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return w })
	traffic.AwaitAcknowledged(100)
	require.NoError(t, hub.crash())
	testenv.Eventually(t, "a failover", func() bool { return !w.UsesHub() })
	traffic.AwaitAcknowledged(100)
	traffic.Finish()
}
