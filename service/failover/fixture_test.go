package failover_test

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(postgresMain{m}) }

// postgresMain stops the shared PostgreSQL server before goleak runs.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

// fixture holds a migrated database and the socket path of a host hub, which is the Fanfare
// server that the worker processes on one host share.
type fixture struct {
	t        *testing.T
	ctx      context.Context
	database string
	socket   string
}

// newFixture creates a database on the shared PostgreSQL server and marks the test as
// parallel. If PostgreSQL settings are given, it starts a dedicated server with those
// settings instead, and the test runs serially.
func newFixture(t *testing.T, settings ...string) *fixture {
	t.Helper()
	newDatabase := pgtest.NewDatabase
	if len(settings) == 0 {
		t.Parallel()
	} else {
		// Tests with custom settings check connection limits, so they rely on workers
		// connecting one at a time (see pgbacklog.Admit). A worker waits at most 3 s for
		// its turn, and load from parallel tests could make that wait time out.
		newDatabase = pgtest.Start(t, settings...).NewDatabase
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*testenv.Timeout)
	t.Cleanup(cancel)
	fx := &fixture{t: t, ctx: ctx, database: newDatabase(t), socket: servicetest.SocketPath(t)}
	require.NoError(t, pgbacklog.Migrate(ctx, fx.database, pgbacklog.DefaultSchema, slog.New(slog.DiscardHandler)))
	return fx
}

// listen creates the hub's socket. Like the real server, it renames the socket into place
// once it is listening, because workers assume that the hub has crashed if the socket
// file exists but refuses connections.
func (fx *fixture) listen() *socketListener {
	fx.t.Helper()
	lis, err := net.Listen("unix", fx.socket+".new")
	require.NoError(fx.t, err)
	require.NoError(fx.t, os.Rename(fx.socket+".new", fx.socket))
	return &socketListener{Listener: lis, path: fx.socket}
}

// socketListener removes its socket file on the first Close, unless keepFile is set.
type socketListener struct {
	net.Listener
	path     string
	keepFile atomic.Bool
}

func (l *socketListener) Close() error {
	if !l.keepFile.Swap(true) {
		_ = os.Remove(l.path)
	}
	return l.Listener.Close()
}

// createStaleSocket leaves a socket file without a listener, as a crashed hub does.
func (fx *fixture) createStaleSocket() { require.NoError(fx.t, fx.listen().Listener.Close()) }

type testHub struct {
	*servicetest.Replica
	lis *socketListener
}

func (fx *fixture) startReplica(options ...func(*servicetest.Config)) *servicetest.Replica {
	fx.t.Helper()
	return servicetest.Start(fx.t, fx.database, append(options, func(c *servicetest.Config) {
		// Keep every frame, and shut down without a drain delay.
		c.Backlog, c.Service.DrainDelay = new(int64(1<<40)), -1
	})...)
}

func (fx *fixture) startHub(options ...func(*servicetest.Config)) *testHub {
	fx.t.Helper()
	hub := &testHub{fx.startReplica(options...), fx.listen()}
	hub.Serve(hub.lis)
	return hub
}

// crash stops the hub without removing its socket file.
func (h *testHub) crash() error {
	h.lis.keepFile.Store(true)
	return h.Stop()
}

// startHungHub starts a hub that accepts calls and never responds. However, if subscribeErr
// is not nil, Subscribe fails with that error. The returned channel is closed when a
// Publish call arrives.
func (fx *fixture) startHungHub(subscribeErr error) <-chan struct{} {
	publishReceived := make(chan struct{})
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		switch method, _ := grpc.MethodFromServerStream(stream); {
		case method == fanfarev1.FanfareService_Publish_FullMethodName:
			close(publishReceived)
		case method == fanfarev1.FanfareService_Subscribe_FullMethodName && subscribeErr != nil:
			return subscribeErr
		}
		<-stream.Context().Done()
		return stream.Context().Err()
	}))
	lis := fx.listen()
	go func() { _ = server.Serve(lis) }()
	fx.t.Cleanup(server.Stop)
	return publishReceived
}

// countSessions counts the database's sessions that satisfy an SQL condition.
func (fx *fixture) countSessions(condition string) int {
	fx.t.Helper()
	conn := pgtest.Dial(fx.t, fx.database)
	defer func() { _ = conn.Close(fx.ctx) }()
	return pgtest.Query[int](fx.t, conn, "select count(*) from pg_stat_activity where datname = current_database() and "+condition)
}

// awaitListeners waits until the database has wantHub LISTEN connections from hubs and
// wantLocal from the in-process servers that workers start when they fail over.
func (fx *fixture) awaitListeners(wantHub, wantLocal int) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprintf("%d hub and %d local listeners", wantHub, wantLocal), func() bool {
		return fx.countSessions("application_name like 'fanfare-listen/local:%'") == wantLocal &&
			fx.countSessions("application_name like 'fanfare-listen/%'") == wantHub+wantLocal
	})
}

// worker is a Conn that records its failovers. All workers use the same stream.
type worker struct {
	*failover.Conn
	fanfarev1.FanfareServiceClient
	t         *testing.T
	ctx       context.Context
	failovers chan failover.Reason
}

// newWorker creates a worker. cfg.Hub and cfg.Database default to the fixture's socket and
// database.
func (fx *fixture) newWorker(cfg failover.Config) *worker {
	fx.t.Helper()
	w := &worker{t: fx.t, ctx: fx.ctx, failovers: make(chan failover.Reason, 100)}
	cfg.Hub, cfg.Database = cmp.Or(cfg.Hub, "unix://"+fx.socket), cmp.Or(cfg.Database, fx.database)
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	cfg.OnFailover = func(reason failover.Reason, _ error) { w.failovers <- reason }
	conn, err := failover.New(cfg)
	require.NoError(fx.t, err)
	fx.t.Cleanup(func() { _ = conn.Close() })
	w.Conn, w.FanfareServiceClient = conn, fanfarev1.NewFanfareServiceClient(conn)
	return w
}

// requireFailover waits for exactly one failover with the given reason.
func (w *worker) requireFailover(reason failover.Reason) {
	w.t.Helper()
	testenv.Eventually(w.t, "a failover", func() bool { return len(w.failovers) > 0 })
	require.Equal(w.t, reason, <-w.failovers)
	require.Empty(w.t, w.failovers)
	state := w.State()
	require.False(w.t, state.Hub)
	require.Equal(w.t, reason, state.Reason)
	require.Error(w.t, state.Err)
	require.NotZero(w.t, state.Since)
}

func (w *worker) requireOnHub() {
	w.t.Helper()
	state := w.State()
	require.Equal(w.t, failover.State{Hub: true, Since: state.Since}, state)
	require.Empty(w.t, w.failovers)
}

// returnToHub retries ReturnToHub until the hub is ready.
func (w *worker) returnToHub() {
	w.t.Helper()
	testenv.Eventually(w.t, "ReturnToHub to succeed", func() bool { return w.ReturnToHub(w.ctx) == nil })
}

func publishRequest(payload string) *fanfarev1.PublishRequest {
	return &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: []byte(payload)}}
}

func (w *worker) publishAsync(payload string, options ...grpc.CallOption) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := w.Publish(w.ctx, publishRequest(payload), options...)
		result <- err
	}()
	return result
}

func (w *worker) publish(payload string) {
	w.t.Helper()
	require.NoError(w.t, <-w.publishAsync(payload))
}

// subscribeError subscribes to channel and waits for the first response. It returns the
// error, if any.
func (w *worker) subscribeError(channel string) error {
	call, err := w.Subscribe(w.ctx, &fanfarev1.SubscribeRequest{Channel: channel})
	if err == nil {
		_, err = call.Recv()
	}
	return err
}

type subscription struct {
	t        *testing.T
	call     fanfarev1.FanfareService_SubscribeClient
	position *fanfarev1.Position // position of the last frame returned by requirePayloads
	buffered []*fanfarev1.Frame
}

// subscribe subscribes after the given position, or from the oldest frame if the position
// is nil.
func (w *worker) subscribe(after *fanfarev1.Position) *subscription {
	w.t.Helper()
	request := &fanfarev1.SubscribeRequest{Channel: "c"}
	if after != nil {
		request.Start = &fanfarev1.SubscribeRequest_After{After: after}
	}
	call, err := w.Subscribe(w.ctx, request)
	require.NoError(w.t, err)
	first, err := call.Recv()
	require.NoError(w.t, err)
	require.NotNil(w.t, first.GetSubscribed())
	return &subscription{t: w.t, call: call, position: first.GetSubscribed().GetResumeAfter()}
}

func (s *subscription) requirePayloads(payloads ...string) {
	s.t.Helper()
	for _, want := range payloads {
		for len(s.buffered) == 0 {
			response, err := s.call.Recv()
			require.NoError(s.t, err)
			require.Nil(s.t, response.GetGap())
			s.buffered = response.GetFrames()
		}
		require.Equal(s.t, want, string(s.buffered[0].GetPayload()))
		s.position, s.buffered = s.buffered[0].GetPosition(), s.buffered[1:]
	}
}

// readToEnd discards responses and returns the error that ends the call.
func (s *subscription) readToEnd() (err error) {
	for err == nil {
		_, err = s.call.Recv()
	}
	return err
}

func requireCode(t *testing.T, err error, code codes.Code) {
	t.Helper()
	require.Equal(t, code, status.Code(err), "error: %v", err)
}
