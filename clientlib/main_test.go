package clientlib_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { clienttest.MainWithExamples(m) }

var (
	frame     = clienttest.Frame
	ephemeral = clienttest.Ephemeral
	publish   = clienttest.Publish
)

// numbers returns the integers from first to last as payloads.
func numbers(first, last int) (payloads []string) {
	for n := first; n <= last; n++ {
		payloads = append(payloads, strconv.Itoa(n))
	}
	return payloads
}

// requireClientError asserts that err wraps a *clientlib.Error with the given code, and
// returns the wrapped error.
func requireClientError(t *testing.T, err error, code codes.Code) *clientlib.Error {
	t.Helper()
	var e *clientlib.Error
	require.ErrorAs(t, err, &e)
	require.Equal(t, code, e.Code, e)
	return e
}

func requireCode(t *testing.T, err error, code codes.Code) {
	t.Helper()
	_ = requireClientError(t, err, code)
}

// fixture is an in-memory replica with two clients.
type fixture struct {
	replica      *servicetest.Replica
	proxy        *pgtest.ProxyServer
	client       *clientlib.Client // connects through proxy
	directClient *clientlib.Client // bypasses proxy
}

func newFixture(t *testing.T, options ...clientlib.Option) *fixture {
	r := servicetest.Start(t, clienttest.MemoryStore)
	proxy := pgtest.Proxy(t, r.Addr)
	return &fixture{replica: r, proxy: proxy, client: clienttest.New(t, proxy.Addr(), options...), directClient: clienttest.New(t, r.Addr)}
}

// modes holds the client options for the two ways to subscribe: one Subscribe RPC per
// subscription, or one shared Session RPC.
var modes = map[string][]clientlib.Option{"subscribe": nil, "session": {clientlib.WithSession()}}

func forEachSubscribeMode(t *testing.T, test func(*testing.T, *fixture)) {
	t.Parallel()
	for name, options := range modes {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newFixture(t, options...))
		})
	}
}

func (f *fixture) awaitSubscribers(t *testing.T, n int) {
	t.Helper()
	testenv.Eventually(t, fmt.Sprint(n, " subscribers on the server"), func() bool { return f.replica.Hub.Stats().Subscribers == n })
}

// reader wraps a subscription with assertions.
type reader struct {
	*clientlib.Subscription
	t    *testing.T
	seen []string // summaries of all events read
}

func subscribe(t *testing.T, c *clientlib.Client, scope string, start clientlib.Start, options ...clientlib.SubscribeOption) *reader {
	return &reader{Subscription: c.Subscribe(t.Context(), clienttest.Stream(scope), start, options...), t: t}
}

func (r *reader) next() (clientlib.Event, error) {
	ctx, cancel := context.WithTimeoutCause(context.Background(), testenv.Timeout, errors.New("timed out waiting for an event"))
	defer cancel()
	e, err := r.Next(ctx)
	if err == nil {
		r.seen = append(r.seen, summarize(e))
	}
	return e, err
}

// summarize formats the deterministic fields of an event. A durable frame becomes
// "SEQUENCE PAYLOAD".
func summarize(e clientlib.Event) string {
	switch e := e.(type) {
	case *clientlib.Frame:
		if e.Ephemeral {
			return "ephemeral " + string(e.Payload)
		}
		return fmt.Sprintf("%d %s", e.Position.Sequence, e.Payload)
	case *clientlib.Subscribed:
		if e.Resumed {
			return fmt.Sprintf("resumed after %d", e.ResumeAfter.Sequence)
		}
		return fmt.Sprintf("subscribed after %d", e.ResumeAfter.Sequence)
	case *clientlib.CaughtUp:
		return fmt.Sprintf("caught up at %d", e.Position.Sequence)
	case *clientlib.Gap:
		return fmt.Sprintf("gap %s after %d", e.Reason, e.ResumeAfter.Sequence)
	case *clientlib.Closed:
		return fmt.Sprintf("closed at %d", e.Last.Sequence)
	case *clientlib.Interrupted:
		return "interrupted"
	default:
		return fmt.Sprintf("%T", e)
	}
}

// expect asserts the summaries of the next events.
func (r *reader) expect(want ...string) {
	r.t.Helper()
	for _, summary := range want {
		require.Equal(r.t, summary, summarize(await[clientlib.Event](r)), "events so far: %q", r.seen)
	}
}

// expectFrames asserts the payloads of the next frames, skipping other events.
func (r *reader) expectFrames(want ...string) {
	r.t.Helper()
	for _, payload := range want {
		require.Equal(r.t, payload, string(await[*clientlib.Frame](r).Payload))
	}
}

// await skips to the next event of type E.
func await[E clientlib.Event](r *reader) E {
	r.t.Helper()
	for {
		e, err := r.next()
		require.NoError(r.t, err, "events so far: %q", r.seen)
		if e, ok := e.(E); ok {
			return e
		}
	}
}

// drain reads all events and returns the error that ended the subscription.
func (r *reader) drain() error {
	for {
		if _, err := r.next(); err != nil {
			return err
		}
	}
}

// fakeServer simulates behavior that tests cannot trigger in a real server. It uses
// in-memory connections, so it works inside synctest.
//
// Streaming RPCs are driven by the test, which accepts them with acceptPublishPipeline,
// acceptSubscribe or acceptSession.
type fakeServer struct {
	fanfarev1.UnimplementedFanfareServiceServer
	fanfarev1.UnimplementedTaskServiceServer
	// onPublish, if set, decides whether a Publish, PublishBatch or Enqueue attempt fails.
	// Attempts are numbered from 1.
	onPublish func(ctx context.Context, attempt int) error
	// health, if set, is registered as the health service.
	health        grpc_health_v1.HealthServer
	serverOptions []grpc.ServerOption
	dialOptions   []grpc.DialOption

	t     *testing.T
	calls chan any

	mu       sync.Mutex
	received []*fanfarev1.FrameInput
}

func (s *fakeServer) start(t *testing.T) *bufconn.Listener {
	s.t, s.calls = t, make(chan any, 100)
	listener := bufconn.Listen(64 << 10)
	server := grpc.NewServer(s.serverOptions...)
	fanfarev1.RegisterFanfareServiceServer(server, s)
	fanfarev1.RegisterTaskServiceServer(server, s)
	if s.health != nil {
		grpc_health_v1.RegisterHealthServer(server, s.health)
	}
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return listener
}

// client starts the server and returns a client connected to it.
func (s *fakeServer) client(t *testing.T, options ...clientlib.Option) *clientlib.Client {
	conn := clienttest.Connect(t, []string{"fake"}, append(clienttest.InMemory(s.start(t)), s.dialOptions...)...)
	return clienttest.FromConn(t, conn, options...)
}

// frames returns the first frame of each Publish and PublishBatch attempt.
func (s *fakeServer) frames() []*fanfarev1.FrameInput {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.received)
}

func (s *fakeServer) Publish(ctx context.Context, r *fanfarev1.PublishRequest) (*fanfarev1.PublishResponse, error) {
	s.mu.Lock()
	s.received = append(s.received, r.GetFrame())
	attempt := len(s.received)
	s.mu.Unlock()
	if s.onPublish != nil {
		if err := s.onPublish(ctx, attempt); err != nil {
			return nil, err
		}
	}
	return &fanfarev1.PublishResponse{Position: fakePosition(1), Duplicate: attempt > 1}, nil
}

func (s *fakeServer) PublishBatch(ctx context.Context, r *fanfarev1.PublishBatchRequest) (*fanfarev1.PublishBatchResponse, error) {
	result, err := s.Publish(ctx, &fanfarev1.PublishRequest{Frame: r.GetFrames()[0]})
	return &fanfarev1.PublishBatchResponse{Results: slices.Repeat([]*fanfarev1.PublishResponse{result}, len(r.GetFrames()))}, err
}

// fakeCall is the server side of a streaming RPC. It stays open until the test calls end
// or the client cancels it.
type fakeCall struct {
	t      *testing.T
	ctx    context.Context
	result chan error
}

func (s *fakeServer) newCall(stream grpc.ServerStream) fakeCall {
	return fakeCall{t: s.t, ctx: stream.Context(), result: make(chan error, 1)}
}

func (c fakeCall) end(err error) { c.result <- err }

func (c fakeCall) wait() error {
	select {
	case err := <-c.result:
		return err
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
}

// accept returns the next streaming RPC, which must have type C.
func accept[C any](s *fakeServer) C {
	s.t.Helper()
	var call any
	select {
	case call = <-s.calls:
	case <-time.After(testenv.Timeout):
		s.t.Fatal("timed out waiting for an RPC")
	}
	return call.(C)
}

// runSynctest runs a subtest in a synctest bubble.
func runSynctest(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

func fakePosition(sequence uint64) *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: 7, Sequence: sequence}
}

// fakeFrames returns frames whose payloads are their sequence numbers.
func fakeFrames(sequences ...uint64) (frames []*fanfarev1.Frame) {
	for _, n := range sequences {
		frames = append(frames, &fanfarev1.Frame{Position: fakePosition(n), Payload: fmt.Append(nil, n)})
	}
	return frames
}

func fakeSubscribed(r *fanfarev1.SubscribeRequest) *fanfarev1.Subscribed {
	return &fanfarev1.Subscribed{ResumeAfter: fakePosition(r.GetAfter().GetSequence()), Resumed: r.GetAfter() != nil}
}

// serverError returns a status error with the details that a Fanfare server attaches.
func serverError(code codes.Code, reason string, retryIn time.Duration) error {
	st, _ := status.New(code, "injected error").WithDetails(
		&errdetails.ErrorInfo{Domain: clientlib.ErrorDomain, Reason: reason},
		&errdetails.RetryInfo{RetryDelay: durationpb.New(retryIn)},
	)
	return st.Err()
}

// plainError returns a status error without details, like the errors from grpc-go or a
// proxy.
func plainError(code codes.Code) error { return status.Error(code, "injected error") }
