package service

import (
	"context"
	"errors"
	"fmt"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/logsample"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const publishMethod = fanfarev1.FanfareService_Publish_FullMethodName

var errStoreDown = fmt.Errorf("%w: %s", backlog.ErrUnavailable, driverErrorText)

func TestCallLog_Sampling(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const repeats = 50
		logs := &testenv.Logs{}
		l := newCallLog(logs.Logger(), nil, limits.NewRecorder(logs.Logger()))
		// The cases share one log, so they also show that each method, code and reason is
		// sampled separately.
		for _, tt := range []struct {
			method    string // empty for a frame or subscription error within a streaming call
			err       error
			level     string
			wantLines int
		}{
			{publishMethod, errStoreDown, "WARN", 1},
			{fanfarev1.FanfareService_ReadFrames_FullMethodName, errStoreDown, "WARN", 1},
			{"", errStoreDown, "WARN", 1},
			{publishMethod, backlog.ErrOutcomeUnknown, "WARN", 1},
			{publishMethod, backlog.ErrPublishQueueFull, "WARN", 1},
			{publishMethod, backlog.ErrDiskFull, "WARN", 1},
			{publishMethod, errors.New("a bug"), "ERROR", errorLogBurst},
			{publishMethod, drainingError(time.Second), "DEBUG", repeats},
			{publishMethod, maxAgeError(time.Second), "DEBUG", repeats},
			{publishMethod, tokenExpiredError(), "DEBUG", repeats},
		} {
			before := len(logs.Lines("level=" + tt.level))
			for range repeats {
				if tt.method == "" {
					l.logInBandError(t.Context(), "item failed", toRPCError(tt.err))
				} else {
					l.logCall(t.Context(), tt.method, toRPCError(tt.err), 0)
				}
			}
			require.Len(t, logs.Lines("level="+tt.level), before+tt.wantLines, "%s: %v", tt.method, tt.err)
		}

		time.Sleep(logsample.DefaultInterval)
		l.logCall(t.Context(), publishMethod, toRPCError(errStoreDown), 0)
		require.Len(t, logs.Lines("grpc.method=Publish", "grpc.code=Unavailable", "reason=STORE_UNAVAILABLE", driverErrorText, "suppressed=49"), 1)
	})
}

type httpAddr string

func (httpAddr) Network() string  { return "http" }
func (a httpAddr) String() string { return string(a) }

// x-forwarded-for is trusted only from in-process peers such as the HTTP gateway.
func TestCallLog_PeerAddress(t *testing.T) {
	t.Parallel()
	fx := newAuthFixture(t)
	inProcessConn := fx.conn
	_, tcpConn, _ := serve(t, fx.Server)
	withForwardedFor := func(addresses ...string) context.Context {
		ctx := withAuthorization(t.Context(), "Bearer "+signToken(t, subscribeGrant("alice", "chat")))
		for _, address := range addresses {
			ctx = metadata.AppendToOutgoingContext(ctx, "x-forwarded-for", address)
		}
		return ctx
	}
	getStream := func(conn *grpc.ClientConn, ctx context.Context) {
		_, _ = fanfarev1.NewFanfareServiceClient(conn).GetStream(ctx, &fanfarev1.GetStreamRequest{Channel: "chat", Scope: "kitchen"})
	}
	subscribe := func(conn *grpc.ClientConn, ctx context.Context) {
		if call, err := fanfarev1.NewFanfareServiceClient(conn).Subscribe(ctx, &fanfarev1.SubscribeRequest{}); err == nil {
			_, _ = call.Recv()
		}
	}
	for _, c := range []struct {
		name          string
		call          func()
		want, notWant string
	}{
		{"over HTTP", func() { getStream(inProcessConn, withForwardedFor("192.0.2.7:1234")) }, "peer.address=192.0.2.7:1234 peer.via=http ", inProcessNetwork},
		{"a stream over HTTP", func() { subscribe(inProcessConn, withForwardedFor("192.0.2.7:1234")) }, "peer.address=192.0.2.7:1234 peer.via=http ", inProcessNetwork},
		{"in-process", func() { getStream(inProcessConn, withForwardedFor()) }, "peer.address=in-process grpc", "http"},
		{"several forwarded addresses", func() { getStream(inProcessConn, withForwardedFor("192.0.2.7:1", "192.0.2.8:1")) }, "peer.address=in-process grpc", "192.0.2"},
		{"spoofed over TCP", func() { getStream(tcpConn, withForwardedFor("192.0.2.7:1234")) }, "peer.address=127.0.0.1:", "192.0.2"},
		{"rejected by Authenticate", func() {
			_, _ = fx.Authenticate(peer.NewContext(t.Context(), &peer.Peer{Addr: httpAddr("192.0.2.9:1")}), "", nil)
		}, "peer.address=192.0.2.9:1 peer.via=http ", inProcessNetwork},
	} {
		t.Run(c.name, func(t *testing.T) {
			before := len(fx.log.String())
			c.call()
			require.Contains(t, fx.log.String()[before:], c.want)
			require.NotContains(t, fx.log.String()[before:], c.notWant)
		})
	}
}

func TestCallLog_FailedSessionSubscription(t *testing.T) {
	t.Parallel()
	s, log := serverWithLogs(nil)
	client, _, _ := serve(t, s)
	session, err := client.Session(t.Context())
	require.NoError(t, err)
	invalidSubscribe := &fanfarev1.SessionSubscribe{SubscriptionId: 1, Request: &fanfarev1.SubscribeRequest{}}
	require.NoError(t, session.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: invalidSubscribe}}))
	response, err := session.Recv()
	require.NoError(t, err)
	require.Equal(t, "request.channel", response.GetEnded().GetError().GetField())
	require.Len(t, log.Lines("session subscription failed", "peer.address=127.0.0.1:"), 1)
}

// The log includes an error's internal cause, which the client must not see. The log
// never includes the payload.
func TestCallLog_LevelAndCause(t *testing.T) {
	t.Parallel()
	store := &fakeStore{}
	s, log := serverWithLogs(store)
	client, _, _ := serve(t, s)
	var outcome func() error
	store.onSubmit = func(_ context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
		if err := outcome(); err != nil {
			done(backlog.Outcome{}, err)
			return
		}
		done(store.assignPosition(p), nil)
	}
	for i, test := range []struct {
		outcome  func() error
		code     codes.Code
		level    string
		wantText string
	}{
		{func() error { return nil }, codes.OK, "DEBUG", "grpc.code=OK"},
		{func() error { return fmt.Errorf("%w: %s", backlog.ErrUnavailable, driverErrorText) }, codes.Unavailable, "WARN", driverErrorText},
		{func() error { return &backlog.ExpectationError{} }, codes.Aborted, "DEBUG", "grpc.code=Aborted"},
		{func() error { return fmt.Errorf("%w: %s", backlog.ErrOutcomeUnknown, driverErrorText) }, codes.Unknown, "WARN", driverErrorText},
		{func() error { panic("a bug") }, codes.Internal, "ERROR", "calllog_test.go"},
		{func() error { return nil }, codes.OK, "DEBUG", "grpc.code=OK"}, // the server survives the panic
	} {
		outcome = test.outcome
		_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: []byte("a secret")}})
		require.Equal(t, test.code, status.Code(err))
		require.NotRegexp(t, `10\.0\.0\.7|a bug`, fmt.Sprint(err), "the client must not see the database address or the panic value")
		lines := log.Lines()
		require.Len(t, lines, i+1)
		require.Contains(t, lines[i], "level="+test.level)
		require.Contains(t, lines[i], test.wantText)
		require.NotContains(t, lines[i], "a secret")
	}
}

func TestCallLog_RejectedFrames(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		err         error
		level, text string
	}{
		{backlog.ErrPublishQueueFull, "WARN", "reason=PUBLISH_QUEUE_FULL"},
		{backlog.ErrNotificationQueueFull, "WARN", "reason=NOTIFICATION_QUEUE_FULL"},
		{backlog.ErrDiskFull, "WARN", "reason=DISK_FULL"},
		{backlog.ErrUnavailable, "WARN", "reason=STORE_UNAVAILABLE"},
		{backlog.ErrOutcomeUnknown, "WARN", "reason=OUTCOME_UNKNOWN"},
		{errStoreDown, "WARN", driverErrorText},
		{errors.New("a bug"), "ERROR", "a bug"},
		{&backlog.LimitError{Field: "channel"}, "DEBUG", "reason=INVALID_FIELD"},
		{&backlog.KeyConflictError{}, "DEBUG", "reason=KEY_CONFLICT"},
		{backlog.ErrSequenceExhausted, "DEBUG", "reason=SEQUENCE_EXHAUSTED"},
		{context.Canceled, "DEBUG", "grpc.code=Canceled"},
	} {
		s, log := serverWithLogs(nil)
		ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: &net.TCPAddr{IP: net.IPv4(10, 1, 2, 3), Port: 4567}})
		stream := &grpc.GenericServerStream[fanfarev1.PublishPipelineRequest, fanfarev1.PublishPipelineResponse]{ServerStream: &stalledStream{ctx: ctx}}
		p := &publishPipeline{server: s, stream: stream}
		p.reject(1, 0, tt.err)
		require.Len(t, log.Lines("level="+tt.level, tt.text, "peer.address=10.1.2.3:4567"), 1, log.String())
	}
}
