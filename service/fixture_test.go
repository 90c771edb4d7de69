package service

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

const maxTestPayload = 1 << 20

const payloadPattern = "0123456789abcdefghijklmnopqrstuvwxyz."

var testPayloads = bytes.Repeat([]byte(payloadPattern), maxTestPayload/len(payloadPattern)+2)

// payloadOf returns a payload that differs between consecutive sequence numbers.
func payloadOf(sequence uint64, size int) []byte {
	from := int(sequence % uint64(len(payloadPattern)))
	return testPayloads[from : from+size]
}

// payloadStore is a fakeStore whose frames have payloads.
type payloadStore struct {
	fakeStore
	// size is the default payload size. sizes overrides it by sequence number.
	size  int
	sizes map[uint64]int
	// If loadGate is set, Load blocks until the channel is closed.
	loadGate chan struct{}
}

func (s *payloadStore) payload(sequence uint64) []byte {
	if size, ok := s.sizes[sequence]; ok {
		return payloadOf(sequence, size)
	}
	return payloadOf(sequence, s.size)
}

func (s *payloadStore) fill(frames []backlog.Frame) {
	for i := range frames {
		frames[i].Payload = s.payload(frames[i].Position.Sequence)
	}
}

func (s *payloadStore) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	if s.loadGate != nil {
		select {
		case <-s.loadGate:
		case <-ctx.Done():
			return backlog.LoadResult{}, ctx.Err()
		}
	}
	result, err := s.fakeStore.Load(ctx, origin, requests)
	for _, loaded := range result.Streams {
		s.fill(loaded.Frames)
	}
	return result, err
}

func (s *payloadStore) ReadPage(ctx context.Context, origin uint64, r backlog.PageRequest) (backlog.Page, error) {
	page, err := s.fakeStore.ReadPage(ctx, origin, r)
	s.fill(page.Frames)
	return page, err
}

// ReadHeads returns one page of all streams under the first scope.
func (s *payloadStore) ReadHeads(_ context.Context, _ uint64, r backlog.HeadsRequest) (page backlog.HeadsPage, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for stream, head := range s.heads {
		if (backlog.Prefix{Channel: r.Channel, ScopePrefix: r.Scopes[0].First}).Contains(stream) || len(r.Scopes) > 1 {
			frame := backlog.Frame{Position: backlog.Position{Epoch: 1, Sequence: head}, Payload: s.payload(head)}
			page.Heads = append(page.Heads, backlog.Head{Scope: stream.Scope, StreamEpoch: 1, Frame: frame})
		}
	}
	return page, nil
}

// fixture is a Server with a real hub (the fan-out component), a fake store and a fake bus
// (the source of notifications). Tests call its streaming handlers directly with fake
// streams, usually under synctest.
type fixture struct {
	t         *testing.T
	server    *Server
	hub       *hub.Hub
	bus       *fakeBus
	store     *payloadStore
	taskStore fakeTaskStore
	// caller is the identity used for new calls.
	caller *auth.Identity
	// If sendGate is set, the server's new sending goroutines wait until the channel is
	// closed.
	sendGate atomic.Pointer[chan struct{}]
	// announceMu keeps announcements in sequence order.
	announceMu sync.Mutex
	goroutines sync.WaitGroup
}

// newFixture returns a running fixture whose bus is listening. configure may be nil.
func newFixture(t *testing.T, configure func(*Config)) *fixture {
	t.Helper()
	return newFixtureWithHub(t, hub.Config{}, configure)
}

// newFixtureWithHub is like newFixture, but configures the hub with hubConfig. It
// overrides the timeouts, load delay and page size.
func newFixtureWithHub(t *testing.T, hubConfig hub.Config, configure func(*Config)) *fixture {
	t.Helper()
	cfg := Config{Logger: slog.New(slog.DiscardHandler)}
	if configure != nil {
		configure(&cfg)
	}
	fx := &fixture{t: t, bus: &fakeBus{}, store: &payloadStore{size: 10, sizes: map[uint64]int{}}}
	hubConfig.ListenTimeout, hubConfig.ReadTimeout, hubConfig.PageFrames = time.Hour, time.Hour, 8
	fx.hub = hub.New(fx.bus, fx.store, encodeOrPanic, hubConfig)
	fx.server = New(fx.store, fx.hub, fx.bus, work.New(&fx.taskStore, work.Config{}), cfg)
	fx.server.sendPool.Spawn = func(worker func()) {
		gate := fx.sendGate.Load()
		go func() {
			if gate != nil {
				<-*gate
			}
			worker()
		}()
	}
	fx.listen(1)
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	fx.goroutines.Go(func() { _ = fx.hub.Run(ctx) })
	fx.goroutines.Go(func() { fx.server.health.watchBus(ctx) })
	t.Cleanup(func() {
		cancel()
		fx.goroutines.Wait()
		fx.server.goroutines.Wait()
		fx.server.watches.Wait()
		fx.server.tasks.Close()
	})
	return fx
}

// panicEventType marks a frame that makes a fixture's hub panic.
const panicEventType = "panic"

func encodeOrPanic(f backlog.Frame) []byte {
	if f.EventType == panicEventType {
		panic("a bug")
	}
	return EncodeFrame(f)
}

func (fx *fixture) listen(id uint64) {
	fx.bus.setSessionID(id)
	fx.hub.OnListen(backlog.ListenSession{ID: id})
	fx.server.watches.OnListen(backlog.ListenSession{ID: id})
}

// pauseSends waits for the send pool to become idle and stops it until resume is called.
func (fx *fixture) pauseSends() (resume func()) {
	synctest.Wait()
	gate := make(chan struct{})
	fx.sendGate.Store(&gate)
	return func() { close(gate) }
}

// requireUsedSlots checks how much of the server's subscription limit is in use.
func (fx *fixture) requireUsedSlots(want int64) {
	fx.t.Helper()
	synctest.Wait()
	require.Equal(fx.t, want, fx.server.usedSlots.Load())
}

func (fx *fixture) disconnect() {
	fx.bus.setSessionID(0)
	fx.hub.OnDisconnect(nil)
}

func (fx *fixture) head(s backlog.StreamName) uint64 {
	fx.store.mu.Lock()
	defer fx.store.mu.Unlock()
	return fx.store.heads[s]
}

// publish adds n frames to the store and passes them to the hub in one batch.
func (fx *fixture) publish(s backlog.StreamName, n int) {
	fx.announceMu.Lock()
	defer fx.announceMu.Unlock()
	announcements := make([]backlog.Announcement, n)
	for i := range announcements {
		p := fx.store.assignPosition(backlog.Publication{Stream: s}).Position
		announcements[i] = backlog.Announcement{
			Kind:        backlog.AnnounceFrame,
			Stream:      s,
			StreamEpoch: fakeEpoch,
			Frame:       backlog.Frame{Position: p, Created: time.Now(), Payload: fx.store.payload(p.Sequence)},
		}
	}
	fx.hub.Announce(announcements)
}

func (fx *fixture) publishEphemeral(s backlog.StreamName, n int) {
	fx.announceMu.Lock()
	defer fx.announceMu.Unlock()
	at := backlog.Position{Epoch: fakeEpoch, Sequence: fx.head(s)}
	announcements := make([]backlog.Announcement, n)
	for i := range announcements {
		announcements[i] = backlog.Announcement{
			Kind: backlog.AnnounceEphemeral, Stream: s, StreamEpoch: fakeEpoch,
			Frame: backlog.Frame{Position: at, Created: time.Now(), Ephemeral: true},
		}
	}
	fx.hub.Announce(announcements)
}

// publishEach publishes n frames and lets the server settle after each, so that they are
// sent as separate messages. It requires synctest.
func (fx *fixture) publishEach(s backlog.StreamName, n int) {
	for range n {
		synctest.Wait()
		fx.publish(s, 1)
	}
	synctest.Wait()
}

func newConn() *grpcsend.Conn { return grpcsend.NewConn(io.NopCloser(nil)) }

func (fx *fixture) callContext(c *grpcsend.Conn) (context.Context, context.CancelFunc) {
	ctx := grpcsend.NewContext(context.WithoutCancel(fx.t.Context()), c)
	return context.WithCancel(auth.NewContext(ctx, fx.caller))
}

// subscribe starts a Subscribe call from the oldest frame.
func (fx *fixture) subscribe(s backlog.StreamName, c *grpcsend.Conn) *fakeCall {
	ctx, cancel := fx.callContext(c)
	call := &fakeCall{
		fixture: fx,
		name:    s,
		stream:  &quotaStream{t: fx.t, ctx: ctx, quota: grpcsend.WriteQuota},
		cancel:  cancel,
		ended:   make(chan error, 1),
	}
	request := &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope}
	fx.goroutines.Go(func() {
		err := fx.server.Subscribe(request, &grpc.GenericServerStream[fanfarev1.SubscribeRequest, fanfarev1.SubscribeResponse]{ServerStream: call.stream})
		call.stream.returned = true
		call.ended <- err
	})
	fx.t.Cleanup(func() { // runs before the fixture's cleanup
		cancel()
		call.stream.readContinuously()
	})
	return call
}

// grpcPrefixBytes is the size of the prefix that gRPC adds to each message.
const grpcPrefixBytes = 5

// quotaStream is a fake grpc.ServerStream that models grpc-go's write quota, the limit on
// a call's unwritten bytes. It buffers messages until the test reads them, and accepts no
// message while the quota is used up.
type quotaStream struct {
	grpc.ServerStream // nil, so unexpected calls panic
	t                 testing.TB
	ctx               context.Context
	onSend            atomic.Pointer[func()]
	// returned is set when the handler returns. It is deliberately unsynchronized, so
	// that the race detector reports a concurrent send.
	returned  bool
	sendCount atomic.Int64 // SendMsg calls

	mu        sync.Mutex // guards the fields below
	quota     int
	unwritten []mem.BufferSlice
	// autoRead discards each message as soon as it is sent.
	autoRead bool
}

func (s *quotaStream) Context() context.Context { return s.ctx }

// SendMsg fails the test in the cases where grpc-go would block.
func (s *quotaStream) SendMsg(message any) error {
	if hook := s.onSend.Load(); hook != nil {
		(*hook)()
	}
	s.sendCount.Add(1)
	data, err := grpcsend.NewCodec().Marshal(message)
	if err != nil {
		s.t.Error(err)
		return err
	}
	defer data.Free()
	if s.returned {
		s.t.Error("SendMsg called after the handler returned")
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.quota <= 0 {
		s.t.Errorf("SendMsg of %d bytes would block behind %d messages", data.Len(), len(s.unwritten))
		return status.Error(codes.Internal, "blocked")
	}
	s.quota -= data.Len() + grpcPrefixBytes
	data.Ref()
	s.unwritten = append(s.unwritten, data)
	if s.autoRead {
		go s.write(1)
	}
	return nil
}

// setSendHook sets a function that runs at the start of every SendMsg.
func (s *quotaStream) setSendHook(hook func()) { s.onSend.Store(&hook) }

// write simulates the transport writing up to n messages, and returns them.
func (s *quotaStream) write(n int) [][]byte {
	s.mu.Lock()
	n = min(n, len(s.unwritten))
	written := s.unwritten[:n:n]
	s.unwritten = slices.Clone(s.unwritten[n:])
	s.mu.Unlock()
	messages := make([][]byte, n)
	for i, data := range written {
		messages[i] = data.Materialize()
		s.mu.Lock()
		s.quota += len(messages[i]) + grpcPrefixBytes
		s.mu.Unlock()
		data.Free()
	}
	return messages
}

// readContinuously simulates a fast client that discards all messages.
func (s *quotaStream) readContinuously() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.autoRead = true
	go s.write(len(s.unwritten))
}

// dropWithoutFree discards the unwritten messages without calling Free on their buffers,
// so that only the garbage collector can release them.
func (s *quotaStream) dropWithoutFree() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unwritten = nil
}

// fakeCall is the client side of a Subscribe call. Messages stay unread until the test
// calls read or readAll.
type fakeCall struct {
	fixture *fixture
	name    backlog.StreamName
	stream  *quotaStream
	cancel  context.CancelFunc
	// ended receives the handler's result.
	ended chan error

	responses  []*fanfarev1.SubscribeResponse // messages read so far
	frameCount int                            // frames in those messages
}

// wait returns the handler's result. It requires synctest.
func (c *fakeCall) wait() error {
	c.fixture.t.Helper()
	select {
	case err := <-c.ended:
		return err
	case <-time.After(2 * time.Hour):
		c.fixture.t.Fatal("the call did not end")
		return nil
	}
}

// requireEndsAfter is like wait, and also checks that the wait takes exactly the given
// duration on the synctest clock.
func (c *fakeCall) requireEndsAfter(want time.Duration) error {
	c.fixture.t.Helper()
	start := time.Now()
	err := c.wait()
	require.Equal(c.fixture.t, want, time.Since(start))
	return err
}

func (c *fakeCall) requireRunning() {
	c.fixture.t.Helper()
	select {
	case err := <-c.ended:
		c.fixture.t.Fatalf("the call ended unexpectedly: %v", err)
	default:
	}
}

// read reads up to n messages and verifies the order and payload of their frames.
func (c *fakeCall) read(n int) {
	c.fixture.t.Helper()
	for _, message := range c.stream.write(n) {
		response := &fanfarev1.SubscribeResponse{}
		require.NoError(c.fixture.t, proto.Unmarshal(message, response))
		for _, f := range response.GetFrames() {
			c.frameCount++
			sequence := f.GetPosition().GetSequence()
			if sequence != uint64(c.frameCount) || !bytes.Equal(f.GetPayload(), c.fixture.store.payload(sequence)) {
				c.fixture.t.Fatalf("frame %d has the wrong position (%v) or payload (%d bytes)", c.frameCount, f.GetPosition(), len(f.GetPayload()))
			}
		}
		if c.frameCount > 0 && response.GetClosed() == nil {
			require.Equal(c.fixture.t, backlog.Position{Epoch: fakeEpoch, Sequence: uint64(c.frameCount)}.String(), response.GetResumeToken())
		}
		c.responses = append(c.responses, response)
	}
}

// readAll reads until the server has nothing more to send. It requires synctest.
func (c *fakeCall) readAll() {
	c.fixture.t.Helper()
	for synctest.Wait(); c.inFlight() > 0; synctest.Wait() {
		c.read(c.inFlight())
	}
}

func (c *fakeCall) inFlight() int {
	c.stream.mu.Lock()
	defer c.stream.mu.Unlock()
	return len(c.stream.unwritten)
}

// requireFrames checks that the client read Subscribed first, exactly n frames, and one
// CaughtUp.
func (c *fakeCall) requireFrames(n int) {
	c.fixture.t.Helper()
	subscribed, caughtUp := 0, 0
	for _, r := range c.responses {
		if r.GetSubscribed() != nil {
			subscribed++
		}
		if r.GetCaughtUp() != nil {
			caughtUp++
		}
	}
	t := c.fixture.t
	require.Equal(t, n, c.frameCount, "frames")
	require.Equal(t, 1, subscribed, "Subscribed notices")
	require.Equal(t, 1, caughtUp, "CaughtUp notices")
	require.NotNil(t, c.responses[0].GetSubscribed())
}

// heartbeats returns the position of each Heartbeat notice.
func (c *fakeCall) heartbeats() (positions []*fanfarev1.Position) {
	for _, r := range c.responses {
		if p := r.GetHeartbeat(); p != nil {
			positions = append(positions, p.GetPosition())
		}
	}
	return positions
}

// requireReconnect checks that the last message was Reconnect with the given values.
func (c *fakeCall) requireReconnect(sequence uint64, retryIn time.Duration) {
	c.fixture.t.Helper()
	t := c.fixture.t
	require.NotEmpty(t, c.responses)
	last := c.responses[len(c.responses)-1].GetReconnect()
	require.NotNil(t, last)
	require.Equal(t, sequence, last.GetResumeAfter().GetSequence())
	require.Equal(t, retryIn, last.GetRetryIn().AsDuration())
}

// fakeSession is the client side of a Session call. It checks every response that it
// reads against the protocol.
type fakeSession struct {
	*fakeCall
	requests chan *fanfarev1.SessionRequest
	received []*fanfarev1.SessionResponse
	// subs holds the subscriptions that have not ended.
	subs map[uint32]*fakeSubscription
}

// fakeSubscription is the client's view of one subscription.
type fakeSubscription struct {
	// frameCount is the number of frames received.
	frameCount int
	// notices holds the field names of the notices received.
	notices []string
	// credit is how many more bytes the server may send, or nil if unlimited.
	credit *int64
}

// sessionStream is a quotaStream that also receives the client's requests.
type sessionStream struct {
	*quotaStream
	requests chan *fanfarev1.SessionRequest
}

func (s *sessionStream) RecvMsg(message any) error {
	select {
	case r, ok := <-s.requests:
		if !ok {
			return io.EOF
		}
		proto.Merge(message.(proto.Message), r)
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func (fx *fixture) startSession(c *grpcsend.Conn) *fakeSession {
	ctx, cancel := fx.callContext(c)
	s := &fakeSession{
		fakeCall: &fakeCall{fixture: fx, stream: &quotaStream{t: fx.t, ctx: ctx, quota: grpcsend.WriteQuota}, cancel: cancel, ended: make(chan error, 1)},
		requests: make(chan *fanfarev1.SessionRequest, 10_000),
		subs:     make(map[uint32]*fakeSubscription),
	}
	call := &sessionStream{s.stream, s.requests}
	fx.goroutines.Go(func() {
		// Like grpc-go, cancel the context when the handler returns.
		defer cancel()
		err := fx.server.Session(&grpc.GenericServerStream[fanfarev1.SessionRequest, fanfarev1.SessionResponse]{ServerStream: call})
		call.returned = true
		s.ended <- err
	})
	fx.t.Cleanup(func() {
		cancel()
		s.stream.readContinuously()
	})
	return s
}

// subscribe subscribes from the oldest frame, without a credit limit.
func (s *fakeSession) subscribe(id uint32, name backlog.StreamName) {
	s.subscribeWithCredit(id, name, nil)
}

func (s *fakeSession) subscribeWithCredit(id uint32, name backlog.StreamName, credit *uint64) {
	sub := &fakeSubscription{}
	if credit != nil {
		sub.credit = new(int64(*credit))
	}
	s.subs[id] = sub
	s.requests <- &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{
		SubscriptionId: id, Request: &fanfarev1.SubscribeRequest{Channel: name.Channel, Scope: name.Scope}, Credit: credit,
	}}}
}

func (s *fakeSession) unsubscribe(id uint32) {
	s.requests <- &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Unsubscribe{Unsubscribe: &fanfarev1.SessionUnsubscribe{SubscriptionId: id}}}
}

func (s *fakeSession) addCredit(id uint32, credit uint64) {
	if sub := s.subs[id]; sub != nil && sub.credit != nil {
		*sub.credit += int64(credit)
	}
	s.requests <- &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Credit{Credit: &fanfarev1.SessionCredit{SubscriptionId: id, Bytes: credit}}}
}

// read reads, checks and returns up to n messages.
func (s *fakeSession) read(n int) []*fanfarev1.SessionResponse {
	s.fixture.t.Helper()
	var responses []*fanfarev1.SessionResponse
	for _, message := range s.stream.write(n) {
		response := &fanfarev1.SessionResponse{}
		require.NoError(s.fixture.t, proto.Unmarshal(message, response))
		if err := s.check(response); err != nil {
			s.fixture.t.Fatalf("%v: %v", summarize(response), err)
		}
		responses = append(responses, response)
	}
	s.received = append(s.received, responses...)
	return responses
}

// readAll reads until the server has nothing more to send. It requires synctest.
func (s *fakeSession) readAll() []*fanfarev1.SessionResponse {
	s.fixture.t.Helper()
	from := len(s.received)
	for synctest.Wait(); s.inFlight() > 0; synctest.Wait() {
		s.read(s.inFlight())
	}
	return s.received[from:]
}

func summarize(r *fanfarev1.SessionResponse) string {
	return fmt.Sprintf("%d frames, %v for %v", len(r.GetFrames()), r.GetNotice(), r.GetSubscriptionIds())
}

// check validates a response and updates the client's state.
func (s *fakeSession) check(r *fanfarev1.SessionResponse) error {
	if len(r.GetSubscriptionIds()) == 0 {
		if r.GetResumeToken() != "" {
			return errors.New("resume token in a response for all subscriptions")
		}
		switch r.GetNotice().(type) {
		case *fanfarev1.SessionResponse_Heartbeat, *fanfarev1.SessionResponse_Status, *fanfarev1.SessionResponse_Reconnect,
			*fanfarev1.SessionResponse_Authenticated:
			return nil
		}
		return errors.New("missing subscription IDs")
	}
	if ids := r.GetSubscriptionIds(); len(slices.Compact(slices.Sorted(slices.Values(ids)))) != len(ids) {
		return errors.New("duplicate subscription ID")
	}
	for _, id := range r.GetSubscriptionIds() {
		sub := s.subs[id]
		if sub == nil {
			return fmt.Errorf("unknown subscription %d", id)
		}
		if err := s.checkSubscription(sub, r); err != nil {
			return fmt.Errorf("subscription %d: %w", id, err)
		}
		switch r.GetNotice().(type) {
		case *fanfarev1.SessionResponse_Unsubscribed, *fanfarev1.SessionResponse_Ended, *fanfarev1.SessionResponse_Closed:
			delete(s.subs, id)
		}
	}
	return nil
}

func (s *fakeSession) checkSubscription(sub *fakeSubscription, r *fanfarev1.SessionResponse) error {
	if sub.credit != nil && len(r.GetFrames()) > 0 {
		if *sub.credit <= 0 {
			return fmt.Errorf("frames sent with %d bytes of credit", *sub.credit)
		}
		*sub.credit -= int64(proto.Size(&fanfarev1.SubscribeResponse{Frames: r.GetFrames()}))
	}
	for _, f := range r.GetFrames() {
		sub.frameCount++
		sequence := f.GetPosition().GetSequence()
		if sequence != uint64(sub.frameCount) || !bytes.Equal(f.GetPayload(), s.fixture.store.payload(sequence)) {
			return fmt.Errorf("frame %d has the wrong position (%v) or payload (%d bytes)", sub.frameCount, f.GetPosition(), len(f.GetPayload()))
		}
	}
	if r.GetNotice() == nil {
		if len(sub.notices) == 0 || len(r.GetFrames()) == 0 {
			return errors.New("empty response, or frames before Subscribed")
		}
		return nil
	}
	name := string(r.ProtoReflect().WhichOneof(r.ProtoReflect().Descriptor().Oneofs().Get(0)).Name())
	switch {
	case name == "ended" || name == "unsubscribed":
	case (len(sub.notices) == 0) != (name == "subscribed"): // Subscribed must come first, and only once
		return fmt.Errorf("unexpected %s notice after notices %v", name, sub.notices)
	}
	sub.notices = append(sub.notices, name)
	return nil
}

// requireFrames checks that a subscription received exactly n frames, Subscribed and
// CaughtUp.
func (s *fakeSession) requireFrames(id uint32, n int) {
	s.fixture.t.Helper()
	sub := s.subs[id]
	require.NotNil(s.fixture.t, sub, "subscription %d has ended", id)
	require.Equal(s.fixture.t, n, sub.frameCount, "subscription %d", id)
	require.Equal(s.fixture.t, []string{"subscribed", "caught_up"}, sub.notices, "subscription %d", id)
}

func countFrameMessages(responses []*fanfarev1.SessionResponse) (n int) {
	for _, r := range responses {
		if len(r.GetFrames()) > 0 {
			n++
		}
	}
	return n
}

func (s *fakeSession) sendSubscribe(r *fanfarev1.SessionSubscribe) {
	s.subs[r.GetSubscriptionId()] = &fakeSubscription{}
	s.requests <- &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: r}}
}

// requireEnded reads all responses and returns the error with which the subscription
// ended.
func (s *fakeSession) requireEnded(id uint32) *fanfarev1.Error {
	s.fixture.t.Helper()
	for _, r := range s.readAll() {
		if r.GetEnded() != nil && slices.Contains(r.GetSubscriptionIds(), id) {
			return r.GetEnded().GetError()
		}
	}
	s.fixture.t.Fatalf("subscription %d did not end", id)
	return nil
}

// readExactlyOne reads all responses and requires that there is exactly one.
func (s *fakeSession) readExactlyOne() *fanfarev1.SessionResponse {
	s.fixture.t.Helper()
	responses := s.readAll()
	require.Len(s.fixture.t, responses, 1)
	return responses[0]
}

func (s *fakeSession) authenticate(token string) {
	s.requests <- &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Authenticate{Authenticate: &fanfarev1.SessionAuthenticate{Token: token}}}
}

// randomSize returns a roughly log-uniform size from 1 byte to 1 MiB.
func randomSize(random *rand.Rand) int {
	return min(maxTestPayload, 1<<random.IntN(21)+random.IntN(1<<random.IntN(15)))
}
