package service

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http/httptest"
	"path"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

// compressionRecorder is a stats.Handler that records each response's compression.
type compressionRecorder struct {
	mu        sync.Mutex
	encodings []string
}

func (c *compressionRecorder) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return ctx
}
func (c *compressionRecorder) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}
func (c *compressionRecorder) HandleConn(context.Context, stats.ConnStats) {}
func (c *compressionRecorder) HandleRPC(_ context.Context, s stats.RPCStats) {
	if h, ok := s.(*stats.InHeader); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.encodings = append(c.encodings, h.Compression)
	}
}

func TestServerOptions_ResponsesAreNotCompressed(t *testing.T) {
	t.Parallel()
	_, conn, _ := serve(t, testServer(nil))
	recorder := &compressionRecorder{}
	gzipConn := dial(t, conn.Target(), grpc.WithStatsHandler(recorder), grpc.WithDefaultCallOptions(grpc.UseCompressor(gzip.Name)))
	client := fanfarev1.NewFanfareServiceClient(gzipConn)
	frame := &fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, 10_000)}
	_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: frame})
	require.NoError(t, err)
	stream, err := client.PublishPipeline(t.Context())
	require.NoError(t, err)
	mustSend(t, stream, &fanfarev1.PublishPipelineRequest{Frame: frame})
	_, err = stream.Recv()
	require.NoError(t, err)
	recorder.mu.Lock()
	defer recorder.mu.Unlock()
	require.Len(t, recorder.encodings, 2)
	require.Subset(t, []string{"", "identity"}, recorder.encodings)
}

func TestServerOptions_MaxRequestSize(t *testing.T) {
	t.Parallel()
	client, _, _ := serve(t, testServer(nil))
	headers := map[string]string{}
	for i := range backlog.MaxHeaders {
		headers[fmt.Sprint(i)] = ""
	}
	batch := &fanfarev1.PublishBatchRequest{}
	for range backlog.MaxBatchFrames {
		batch.Frames = append(batch.Frames, &fanfarev1.FrameInput{Channel: "c", Headers: headers, Payload: make([]byte, backlog.MaxBatchBytes/backlog.MaxBatchFrames-100)})
	}
	_, err := client.PublishBatch(t.Context(), batch)
	assert.NoError(t, err)
	// An oversized frame gets a validation error, not a transport error.
	_, err = client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, 5<<20)}})
	requireInvalidField(t, err, "frame.payload")
}

// SetSendCompressor fails on a call that is already canceled. The interceptors must then
// return the context's error instead of INTERNAL.
func TestDisableCompression_CanceledCall(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		canceledCtx, cancel := context.WithCancel(t.Context())
		cancel()
		expiredCtx, cancelExpired := context.WithDeadline(t.Context(), time.Unix(0, 0))
		defer cancelExpired()
		for want, ctx := range map[codes.Code]context.Context{codes.Canceled: canceledCtx, codes.DeadlineExceeded: expiredCtx, codes.Internal: t.Context()} {
			// These contexts have no gRPC call, so SetSendCompressor always fails.
			_, err := disableCompressionUnary(ctx, nil, nil, nil)
			require.Equal(t, want, status.Code(err))
			require.Equal(t, want, status.Code(disableCompressionStream(nil, &stalledStream{ctx: ctx}, nil, nil)))
		}

		// grpc-go marks the stream as done before it cancels the context.
		lateCtx, cancelLate := context.WithCancel(t.Context())
		time.AfterFunc(time.Millisecond, cancelLate)
		require.Equal(t, codes.Canceled, status.Code(disableCompression(lateCtx)))
	})
}

// observedStream passes a copy of each response to onSend.
type observedStream struct {
	grpc.ServerStream
	onSend func(proto.Message)
}

func (s observedStream) SendMsg(m any) error {
	s.onSend(proto.Clone(m.(proto.Message)))
	return s.ServerStream.SendMsg(m)
}

func TestServerOptions_InterceptorsSeeEntireStream(t *testing.T) {
	t.Parallel()
	for method, response := range map[string]proto.Message{
		fanfarev1.FanfareService_Subscribe_FullMethodName: &fanfarev1.SubscribeResponse{},
		fanfarev1.FanfareService_Session_FullMethodName:   &fanfarev1.SessionResponse{},
	} {
		synctest.Test(t, func(t *testing.T) {
			sent, results := make(chan proto.Message, 100), make(chan error, 2)
			observe := func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
				err := handler(srv, observedStream{stream, func(m proto.Message) { sent <- m }})
				results <- err
				return err
			}
			// Install observe twice: as the outermost and as the innermost interceptor.
			fx := newFixture(t, func(c *Config) { c.StreamInterceptors = append(c.StreamInterceptors, observe) })
			conn := serveInMemory(t, fx.server, insecure.NewCredentials(), grpc.ChainStreamInterceptor(observe))
			desc := &grpc.StreamDesc{ServerStreams: true, ClientStreams: path.Base(method) == "Session"}
			stream, err := conn.NewStream(t.Context(), desc, method)
			require.NoError(t, err)
			require.NoError(t, stream.SendMsg(validRequests[method]))

			fx.publishEach(chatLobby, 2)
			for range 4 { // Subscribed, CaughtUp and two frames
				require.NoError(t, stream.RecvMsg(response))
				requireProtoEqual(t, response, <-sent)
				requireProtoEqual(t, response, <-sent)
			}
			require.Empty(t, results, "the handler returned while the call was still open")

			close(fx.server.closing)
			requireReason(t, <-results, "DRAINING")
			requireReason(t, <-results, "DRAINING")
		})
	}
}

func TestServerOptions_ConfigInterceptorsRunBeforeAuthentication(t *testing.T) {
	t.Parallel()
	results := make(chan error, 1)
	s := configuredServer(nil, Config{
		Verifier: testVerifier(t),
		UnaryInterceptors: []grpc.UnaryServerInterceptor{func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			response, err := handler(ctx, req)
			results <- err
			return response, err
		}},
		StreamInterceptors: []grpc.StreamServerInterceptor{func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
			err := handler(srv, stream)
			results <- err
			return err
		}},
	})
	fx := &authFixture{conn: serveInMemory(t, s, insecure.NewCredentials())}
	for _, method := range []string{publishMethod, fanfarev1.FanfareService_Subscribe_FullMethodName} {
		require.Equal(t, "UNAUTHENTICATED", fx.callOutcome(t, t.Context(), method))
		require.Len(t, results, 1)
		requireReason(t, <-results, "UNAUTHENTICATED")
	}
}

func TestServerOptions_TLS(t *testing.T) {
	t.Parallel()
	// Borrow httptest's self-signed certificate for example.com.
	tlsServer := httptest.NewTLSServer(nil)
	tlsServer.Close()
	roots := x509.NewCertPool()
	roots.AddCert(tlsServer.Certificate())

	peers := make(chan *peer.Peer, 1)
	s := configuredServer(nil, Config{
		Credentials: credentials.NewTLS(&tls.Config{Certificates: tlsServer.TLS.Certificates, ClientAuth: tls.RequireAnyClientCert}),
		UnaryInterceptors: []grpc.UnaryServerInterceptor{func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			p, _ := peer.FromContext(ctx)
			peers <- p
			if _, err := grpcsend.FromContext(ctx); err != nil {
				return nil, err // TLS connections must be tracked too, for the per-connection limits
			}
			return handler(ctx, req)
		}},
	})
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	serveOn(t, s, listener)
	listStreams := func(creds credentials.TransportCredentials) error {
		_, err := fanfarev1.NewFanfareServiceClient(dial(t, listener.Addr().String(), grpc.WithTransportCredentials(creds))).ListStreams(t.Context(), &fanfarev1.ListStreamsRequest{})
		return err
	}
	require.NoError(t, listStreams(credentials.NewTLS(&tls.Config{RootCAs: roots, Certificates: tlsServer.TLS.Certificates})))
	info, ok := (<-peers).AuthInfo.(credentials.TLSInfo)
	require.True(t, ok)
	require.True(t, tlsServer.Certificate().Equal(info.State.PeerCertificates[0]))
	require.Equal(t, codes.Unavailable, status.Code(listStreams(insecure.NewCredentials())))
}

// The server tracks connections by wrapping its transport credentials, and passing
// grpc.Creds replaces that wrapper. Calls must then fail, because otherwise the
// per-connection limits would silently stop applying.
func TestServerOptions_UntrackedConnectionIsAnError(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	conn := serveInMemory(t, s, insecure.NewCredentials(), grpc.Creds(insecure.NewCredentials()))
	_, err := fanfarev1.NewFanfareServiceClient(conn).Publish(t.Context(), &fanfarev1.PublishRequest{Frame: newLobbyFrame()})
	require.ErrorIs(t, err, grpcsend.ErrNoConn)

	_, err = s.admitCall(t.Context())
	require.ErrorIs(t, err, grpcsend.ErrNoConn)
	_, err = limitUnreadResponses(t.Context(), nil, &grpc.UnaryServerInfo{FullMethod: fanfarev1.FanfareService_ReadFrames_FullMethodName}, nil)
	require.ErrorIs(t, err, grpcsend.ErrNoConn)
}

func TestServerOptions_IdentityIsLimitedToHalfOfMaxConnections(t *testing.T) {
	t.Parallel()
	const maxConns = 8
	_, conn, _ := serve(t, configuredServer(nil, Config{Verifier: testVerifier(t), MaxConnections: maxConns}))
	connect := func(subject string) error {
		ctx := metadata.AppendToOutgoingContext(t.Context(), authorizationKey, "Bearer "+signToken(t, subscribeGrant(subject, "chat")))
		_, err := fanfarev1.NewFanfareServiceClient(dial(t, conn.Target())).ListStreams(ctx, &fanfarev1.ListStreamsRequest{})
		return err
	}
	for range maxConns / 2 {
		require.NoError(t, connect("alice"))
	}
	requireReason(t, connect("alice"), "LIMIT_REACHED")
	require.NoError(t, connect("bob"))
}
