package service

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// fakeEpoch is the epoch of every stream in a fakeStore.
const fakeEpoch = 1

// fakeStore is an in-memory store that can inject errors and delays. It tracks stream
// heads and generates frames on demand.
type fakeStore struct {
	backlog.Store // nil, so unexpected calls panic

	mu    sync.Mutex // guards the fields below once the store is in use
	heads map[backlog.StreamName]uint64
	// sealed is the one stream that is sealed, if any.
	sealed backlog.StreamName
	// submitted records the arguments of Submit in order.
	submitted []backlog.Publication
	// onSubmit, if set, replaces the default of succeeding immediately.
	onSubmit func(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error))
	// err, if set, is returned by every method except Submit.
	err error
	// lastPageRequest records the argument of ReadPage.
	lastPageRequest backlog.PageRequest
	policies        []backlog.Policy
	onSetPolicy     func()
}

func (s *fakeStore) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	s.mu.Lock()
	s.submitted = append(s.submitted, p)
	onSubmit := s.onSubmit
	s.mu.Unlock()
	if onSubmit == nil {
		done(s.assignPosition(p), nil)
		return
	}
	onSubmit(ctx, p, done)
}

func (s *fakeStore) assignPosition(p backlog.Publication) backlog.Outcome {
	if p.Ephemeral {
		return backlog.Outcome{}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.heads == nil {
		s.heads = map[backlog.StreamName]uint64{}
	}
	s.heads[p.Stream]++
	return backlog.Outcome{Position: backlog.Position{Epoch: fakeEpoch, Sequence: s.heads[p.Stream]}}
}

func (s *fakeStore) submissions() []backlog.Publication {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]backlog.Publication(nil), s.submitted...)
}

func (s *fakeStore) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	if s.err != nil {
		return nil, s.err
	}
	out := make([]backlog.Outcome, len(batch))
	var pending sync.WaitGroup
	pending.Add(len(batch))
	for i, p := range batch {
		s.Submit(ctx, p, func(o backlog.Outcome, _ error) {
			out[i] = o
			pending.Done()
		})
	}
	pending.Wait()
	return out, nil
}

func (s *fakeStore) CloseStream(context.Context, backlog.StreamName, *uint64) (backlog.CloseOutcome, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return backlog.CloseOutcome{AlreadyClosed: true}, s.err
}

func (s *fakeStore) SealStream(context.Context, backlog.StreamName) (backlog.SealOutcome, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return backlog.SealOutcome{}, s.err
}

func (s *fakeStore) Revoke(context.Context, string) (time.Time, error) { return time.Now(), s.err }

func (s *fakeStore) ReadRevocations(context.Context, string) (backlog.RevocationPage, error) {
	return backlog.RevocationPage{}, nil
}

func (s *fakeStore) OldRevocations(context.Context, []string) ([]time.Time, error) { return nil, nil }

func (s *fakeStore) Load(_ context.Context, _ uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return backlog.LoadResult{}, s.err
	}
	loaded := make([]backlog.Loaded, len(requests))
	for i, r := range requests {
		loaded[i] = s.loadLocked(r)
	}
	return backlog.LoadResult{Streams: loaded}, nil
}

func (s *fakeStore) Changed(_ context.Context, _ uint64, known []backlog.StreamState) (changed []int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range known {
		if state := s.stateLocked(known[i].Stream); state.ChangedFrom(&known[i]) {
			changed = append(changed, i)
		}
	}
	return changed, s.err
}

func (s *fakeStore) loadLocked(r backlog.LoadRequest) backlog.Loaded {
	l := backlog.Loaded{State: s.stateLocked(r.Stream)}
	head := l.State.Head.Sequence
	afterSequence := max(min(r.After, head), head-min(head, uint64(r.MaxFrames)))
	l.Before, l.Frames = s.positionLocked(r.Stream, afterSequence), s.framesLocked(r.Stream, afterSequence, head)
	for _, sequence := range r.LookupSequences {
		l.LookupResults = append(l.LookupResults, s.positionLocked(r.Stream, sequence))
	}
	return l
}

func (s *fakeStore) ReadPage(_ context.Context, _ uint64, r backlog.PageRequest) (backlog.Page, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return backlog.Page{}, s.err
	}
	s.lastPageRequest = r
	last := min(s.heads[r.Stream], r.After.Sequence+uint64(r.MaxFrames))
	return backlog.Page{State: s.stateLocked(r.Stream), Frames: s.framesLocked(r.Stream, r.After.Sequence, last)}, nil
}

func (s *fakeStore) stateLocked(stream backlog.StreamName) backlog.StreamState {
	head, exists := s.heads[stream]
	if !exists {
		return backlog.StreamState{Stream: stream}
	}
	bounds := backlog.BoundsOf(s.policies, stream.Channel, false)
	return backlog.StreamState{
		Stream:       stream,
		Exists:       true,
		Sealed:       stream == s.sealed,
		StreamEpoch:  fakeEpoch,
		Head:         s.positionLocked(stream, head),
		Base:         s.positionLocked(stream, head-min(head, bounds.Backlog)),
		Backlog:      bounds.Backlog,
		RetentionAge: bounds.RetentionAge,
	}
}

// framesLocked returns the frames with sequence numbers in (after, last].
func (s *fakeStore) framesLocked(stream backlog.StreamName, after, last uint64) []backlog.Frame {
	var frames []backlog.Frame
	for after < last {
		after++
		frames = append(frames, backlog.Frame{Position: s.positionLocked(stream, after), Created: time.Now()})
	}
	return frames
}

// positionLocked returns the position of the frame with the given sequence number. The
// epoch is 0 if there is no such frame yet.
func (s *fakeStore) positionLocked(stream backlog.StreamName, sequence uint64) backlog.Position {
	if sequence > s.heads[stream] {
		return backlog.Position{Sequence: sequence}
	}
	return backlog.Position{Epoch: fakeEpoch, Sequence: sequence}
}

func (s *fakeStore) SetPolicy(_ context.Context, p backlog.Policy, reset ...string) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return s.err
	}
	if i := slices.IndexFunc(s.policies, func(old backlog.Policy) bool { return backlog.ComparePolicies(old, p) == 0 }); i >= 0 {
		p = s.policies[i].Without(reset...).Merge(p)
		s.policies = slices.Delete(s.policies, i, i+1)
	}
	if p.HasBounds() {
		s.policies = append(s.policies, p)
	}
	if s.onSetPolicy != nil {
		s.onSetPolicy()
	}
	return nil
}

func (s *fakeStore) Policies(context.Context) ([]backlog.Policy, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err != nil {
		return nil, s.err
	}
	return slices.SortedFunc(slices.Values(s.policies), backlog.ComparePolicies), nil
}

// ListChannels lists nothing. Listings are tested on real stores.
func (s *fakeStore) ListChannels(context.Context, []backlog.NameRange, int) ([]string, error) {
	return nil, s.err
}

func (s *fakeStore) Ping(context.Context) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

func (s *fakeStore) setErr(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
}

// hangingStore blocks in Ping until the context ends.
type hangingStore struct{ fakeStore }

func (*hangingStore) Ping(ctx context.Context) error {
	<-ctx.Done()
	return fmt.Errorf("ping: %w", ctx.Err())
}

// fakeBus is a hub.Bus that the test connects and disconnects with setSessionID. Session
// ID 0 means disconnected.
type fakeBus struct {
	mu      sync.Mutex // guards the fields below
	session backlog.ListenSession
	changed chan struct{} // created by Ensure, closed by setSessionID
}

func (b *fakeBus) Ensure(ctx context.Context) (backlog.ListenSession, error) {
	for {
		b.mu.Lock()
		if b.changed == nil {
			b.changed = make(chan struct{})
		}
		session, changed := b.session, b.changed
		b.mu.Unlock()
		if session.ID != 0 {
			return session, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return backlog.ListenSession{}, ctx.Err()
		}
	}
}

func (b *fakeBus) Current() backlog.ListenSession {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.session
}

func (b *fakeBus) setSessionID(id uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.session = backlog.ListenSession{ID: id}
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}

// testServer returns a server whose hub is not running, so it cannot serve subscriptions.
// A nil store means a new fakeStore.
func testServer(store backlog.Store) *Server {
	return configuredServer(store, Config{DrainDelay: -1, DrainGrace: 2 * time.Second})
}

func configuredServer(store backlog.Store, cfg Config) *Server {
	if store == nil {
		store = &fakeStore{}
	}
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	bus := &fakeBus{}
	return New(store, hub.New(bus, store, EncodeFrame, hub.Config{}), bus, nil, cfg)
}

func serverWithLogs(store backlog.Store) (*Server, *testenv.Logs) {
	logs := &testenv.Logs{}
	return configuredServer(store, Config{Logger: logs.Logger()}), logs
}

// serve serves s on a loopback port until the test ends.
func serve(t testing.TB, s *Server) (fanfarev1.FanfareServiceClient, *grpc.ClientConn, *grpc.Server) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	g := serveOn(t, s, listener)
	conn := dial(t, listener.Addr().String())
	return fanfarev1.NewFanfareServiceClient(conn), conn, g
}

// serveInMemory serves s without a socket, so it also works under synctest.
func serveInMemory(t *testing.T, s *Server, clientCreds credentials.TransportCredentials, extraOptions ...grpc.ServerOption) *grpc.ClientConn {
	listener := bufconn.Listen(64 << 10)
	serveOn(t, s, listener, extraOptions...)
	return dialInMemory(t, listener, clientCreds)
}

func dialInMemory(t *testing.T, listener *bufconn.Listener, creds credentials.TransportCredentials, opts ...grpc.DialOption) *grpc.ClientConn {
	return dial(t, "passthrough:///example.com", append(opts, grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))...)
}

func serveOn(t testing.TB, s *Server, listener net.Listener, extraOptions ...grpc.ServerOption) *grpc.Server {
	g := grpc.NewServer(append(s.ServerOptions(), extraOptions...)...)
	s.Register(g)
	serveDone := make(chan struct{})
	go func() {
		defer close(serveDone)
		_ = g.Serve(s.LimitListener(listener)) // fails if Stop runs first
	}()
	t.Cleanup(func() {
		g.Stop()
		<-serveDone
	})
	return g
}

func dial(t testing.TB, target string, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(target, append([]grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}, opts...)...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// reasonCodes holds the status code that the protocol specifies for each reason.
var reasonCodes = map[string]codes.Code{
	"DRAINING":              codes.Unavailable,
	"EPHEMERAL_UNAVAILABLE": codes.FailedPrecondition,
	"INTERNAL":              codes.Internal,
	"INVALID_FIELD":         codes.InvalidArgument,
	"LIMIT_REACHED":         codes.ResourceExhausted,
	"MAX_CALL_AGE":          codes.Unavailable,
	"OUTCOME_UNKNOWN":       codes.Unknown,
	"PERMISSION_DENIED":     codes.PermissionDenied,
	"SLOW_SUBSCRIBER":       codes.ResourceExhausted,
	"STORE_UNAVAILABLE":     codes.Unavailable,
	"TOKEN_EXPIRED":         codes.Unauthenticated,
	"UNAUTHENTICATED":       codes.Unauthenticated,
}

// requireReason checks that a handler's error has the reason and the matching code.
func requireReason(t *testing.T, err error, reason string) {
	t.Helper()
	require.Error(t, err)
	require.Equal(t, reason, reasonOf(err), err.Error())
	require.Equal(t, reasonCodes[reason], status.Code(err))
	if status.Code(err) == codes.Unavailable {
		require.Positive(t, toRPCError(err).retryIn)
	}
}

// requireRPCError is like requireReason, and returns the error for further checks.
func requireRPCError(t *testing.T, err error, reason string) *rpcError {
	t.Helper()
	requireReason(t, err, reason)
	return toRPCError(err)
}

func requireBetween[T cmp.Ordered](t *testing.T, got, low, high T) {
	t.Helper()
	require.True(t, low <= got && got <= high, "got %v, want %v to %v", got, low, high)
}

func requireProtoEqual(t *testing.T, want, got proto.Message) {
	t.Helper()
	require.True(t, proto.Equal(want, got), "got %v, want %v", got, want)
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// reasonOf returns the ErrorInfo reason of a status error, or the error's text if there
// is no reason.
func reasonOf(err error) string {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok {
			return info.GetReason()
		}
	}
	return err.Error()
}

// requireInvalidField checks that err is INVALID_FIELD and that its BadRequest names
// field.
func requireInvalidField(t *testing.T, err error, field string) {
	t.Helper()
	st := status.Convert(err)
	requireReason(t, err, "INVALID_FIELD")
	for _, d := range st.Details() {
		if badRequest, ok := d.(*errdetails.BadRequest); ok {
			require.Equal(t, field, badRequest.GetFieldViolations()[0].GetField())
			return
		}
	}
	t.Errorf("%v has no BadRequest", st)
}
