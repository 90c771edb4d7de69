package service

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// manualStore completes a publish only when the test calls complete.
type manualStore struct {
	fakeStore

	mu        sync.Mutex
	callbacks []func(backlog.Outcome, error)
}

func newManualStore() *manualStore {
	s := &manualStore{}
	s.onSubmit = func(_ context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.callbacks = append(s.callbacks, done)
	}
	return s
}

func (s *manualStore) submitCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.callbacks)
}

// complete finishes the i-th publish with the given sequence number.
func (s *manualStore) complete(i int, sequence uint64) {
	s.mu.Lock()
	done := s.callbacks[i]
	s.mu.Unlock()
	done(backlog.Outcome{Position: backlog.Position{Epoch: 1, Sequence: sequence}}, nil)
}

func publishRequest(id uint64, channel string) *fanfarev1.PublishPipelineRequest {
	return &fanfarev1.PublishPipelineRequest{RequestId: id, Frame: &fanfarev1.FrameInput{Channel: channel}}
}

func openPublishPipeline(t *testing.T, store backlog.Store) fanfarev1.FanfareService_PublishPipelineClient {
	t.Helper()
	client, _, _ := serve(t, testServer(store))
	stream, err := client.PublishPipeline(t.Context())
	require.NoError(t, err)
	return stream
}

func mustSend(t *testing.T, stream fanfarev1.FanfareService_PublishPipelineClient, request *fanfarev1.PublishPipelineRequest) {
	t.Helper()
	require.NoError(t, stream.Send(request))
}

func TestPublishPipeline_PreservesOrder(t *testing.T) {
	t.Parallel()
	const n = 5000
	store := &fakeStore{}
	stream := openPublishPipeline(t, store)
	go func() {
		for i := range uint64(n) {
			if stream.Send(publishRequest(i, []string{"a", "b", "c"}[i%3])) != nil {
				return
			}
		}
		_ = stream.CloseSend()
	}()
	sequenceByID := map[uint64]uint64{}
	for {
		response, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
		sequenceByID[response.GetRequestId()] = response.GetPublished().GetPosition().GetSequence()
	}
	require.Len(t, sequenceByID, n)
	for id, sequence := range sequenceByID {
		require.Equal(t, id/3+1, sequence, "request %d", id)
	}
}

// Invalid frames do not end the call, and a slow publish does not delay other acks.
func TestPublishPipeline_AcksOutOfOrder(t *testing.T) {
	t.Parallel()
	store := newManualStore()
	stream := openPublishPipeline(t, store)
	mustSend(t, stream, publishRequest(1, "a"))
	mustSend(t, stream, publishRequest(2, "b"))
	mustSend(t, stream, &fanfarev1.PublishPipelineRequest{RequestId: 3})
	mustSend(t, stream, publishRequest(4, "a\n"))
	expect := func(id uint64, invalidField string) {
		t.Helper()
		response, err := stream.Recv()
		require.NoError(t, err)
		require.Equal(t, id, response.GetRequestId())
		require.Equal(t, invalidField, response.GetError().GetField())
	}
	expect(3, "frame")
	expect(4, "frame.channel")
	store.complete(1, 7)
	expect(2, "")
	require.NoError(t, stream.CloseSend())
	store.complete(0, 1)
	expect(1, "")
	_, err := stream.Recv()
	require.ErrorIs(t, err, io.EOF)
}

func TestPublishPipeline_MoreFrames(t *testing.T) {
	t.Parallel()
	const valid = 2 * maxPipelinedFrames // combined acks must free all of their slots
	stream := openPublishPipeline(t, &fakeStore{})
	request := publishRequest(1, "a")
	for range valid - 1 {
		request.MoreFrames = append(request.MoreFrames, request.GetFrame())
	}
	request.MoreFrames = append(request.MoreFrames, &fanfarev1.FrameInput{}, request.GetFrame())
	mustSend(t, stream, request)
	mustSend(t, stream, publishRequest(0, "a"))
	responses := map[uint64]*fanfarev1.PublishPipelineResponse{}
	for len(responses) < valid+3 {
		response, err := stream.Recv()
		require.NoError(t, err)
		for _, r := range append(response.GetMoreResponses(), response) {
			responses[r.GetRequestId()] = r
		}
	}
	for id := uint64(1); id <= valid; id++ {
		require.Equal(t, id, responses[id].GetPublished().GetPosition().GetSequence())
	}
	require.Equal(t, "frame.channel", responses[valid+1].GetError().GetField())
	require.EqualValues(t, codes.Aborted, responses[valid+2].GetError().GetCode())
	require.EqualValues(t, valid+1, responses[0].GetPublished().GetPosition().GetSequence(), "the next message is unaffected")
}

func TestPublishPipeline_IndependentFrames(t *testing.T) {
	t.Parallel()
	stream := openPublishPipeline(t, &fakeStore{})
	request := publishRequest(1, "a")
	request.MoreFrames, request.IndependentFrames = []*fanfarev1.FrameInput{{}, request.GetFrame()}, true
	mustSend(t, stream, request)
	responses := map[uint64]*fanfarev1.PublishPipelineResponse{}
	for len(responses) < 3 {
		response, err := stream.Recv()
		require.NoError(t, err)
		require.True(t, response.GetSupportsIndependentFrames())
		for _, r := range append(response.GetMoreResponses(), response) {
			responses[r.GetRequestId()] = r
		}
	}
	require.Equal(t, "frame.channel", responses[2].GetError().GetField())
	require.EqualValues(t, 2, responses[3].GetPublished().GetPosition().GetSequence())
}

func TestPublishPipeline_Timeouts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &fakeStore{}
		store.onSubmit = func(ctx context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
			context.AfterFunc(ctx, func() { done(backlog.Outcome{}, ctx.Err()) })
		}
		call, start := startFakePublishCall(t, testServer(store)), time.Now()
		request := publishRequest(0, "a")
		request.MoreFrames, request.TimeoutsMs = []*fanfarev1.FrameInput{request.GetFrame(), request.GetFrame()}, []uint32{0, 2000, 1000}
		call.requests <- request
		for i, id := range []uint64{2, 1} {
			response := <-call.responses
			require.Equal(t, id, response.GetRequestId())
			require.EqualValues(t, codes.DeadlineExceeded, response.GetError().GetCode())
			require.Equal(t, time.Duration(i+1)*time.Second, time.Since(start))
		}
		time.Sleep(time.Hour)
		call.requireOpenWithNoResponse()

		call = startFakePublishCall(t, testServer(store))
		request.TimeoutsMs = []uint32{1000}
		call.requests <- request
		requireReason(t, <-call.ended, "INVALID_FIELD")
	})
}

func TestPublishPipeline_Backpressure(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := newManualStore()
		call := startFakePublishCall(t, testServer(store))
		for i := range uint64(2 * maxPipelinedFrames) {
			call.requests <- publishRequest(i, "a")
		}
		synctest.Wait()
		require.Equal(t, maxPipelinedFrames, store.submitCount())
		store.complete(0, 1)
		synctest.Wait()
		require.Equal(t, maxPipelinedFrames+1, store.submitCount())
	})
}

func TestPublishPipeline_PropagatesCancellation(t *testing.T) {
	t.Parallel()
	store := &fakeStore{}
	canceled := make(chan struct{})
	store.onSubmit = func(ctx context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
		context.AfterFunc(ctx, func() {
			done(backlog.Outcome{}, ctx.Err())
			close(canceled)
		})
	}
	client, _, _ := serve(t, testServer(store))
	ctx, cancel := context.WithCancel(t.Context())
	stream, err := client.PublishPipeline(ctx)
	require.NoError(t, err)
	mustSend(t, stream, publishRequest(1, "a"))
	testenv.Eventually(t, "the frame is submitted", func() bool { return len(store.submissions()) == 1 })
	cancel()
	select {
	case <-canceled:
	case <-time.After(testenv.Timeout):
		t.Fatal("the store's context was not canceled")
	}
}

// fakePublishCall is a PublishPipeline call for synctest. Its client reads every response
// immediately.
type fakePublishCall struct {
	grpc.ServerStream
	t         *testing.T
	ctx       context.Context
	requests  chan *fanfarev1.PublishPipelineRequest
	responses chan *fanfarev1.PublishPipelineResponse
	ended     chan error
}

func startFakePublishCall(t *testing.T, s *Server) *fakePublishCall {
	ctx, cancel := context.WithCancel(grpcsend.NewContext(t.Context(), newConn()))
	c := &fakePublishCall{
		t: t, ctx: ctx, ended: make(chan error, 1),
		requests:  make(chan *fanfarev1.PublishPipelineRequest, 2*maxPipelinedFrames),
		responses: make(chan *fanfarev1.PublishPipelineResponse, 2*maxPipelinedFrames),
	}
	go func() {
		defer cancel() // like grpc-go when the handler returns
		c.ended <- s.PublishPipeline(&grpc.GenericServerStream[fanfarev1.PublishPipelineRequest, fanfarev1.PublishPipelineResponse]{ServerStream: c})
	}()
	t.Cleanup(func() {
		cancel()
		s.goroutines.Wait()
	})
	return c
}

func (c *fakePublishCall) Context() context.Context { return c.ctx }

func (c *fakePublishCall) RecvMsg(message any) error {
	select {
	case r := <-c.requests:
		proto.Merge(message.(proto.Message), r)
		return nil
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
}

func (c *fakePublishCall) SendMsg(message any) error {
	data, err := grpcsend.NewCodec().Marshal(message)
	if err != nil {
		c.t.Error(err)
		return err
	}
	defer data.Free()
	response := &fanfarev1.PublishPipelineResponse{}
	assert.NoError(c.t, proto.Unmarshal(data.Materialize(), response))
	c.responses <- response
	return nil
}

// send sends a request and waits until all of the server's goroutines are blocked.
func (c *fakePublishCall) send(id uint64) {
	c.requests <- publishRequest(id, "a")
	synctest.Wait()
}

// requireOpenWithNoResponse checks that the call is open and has no new responses.
func (c *fakePublishCall) requireOpenWithNoResponse() {
	c.t.Helper()
	synctest.Wait()
	select {
	case err := <-c.ended:
		c.t.Fatalf("the call ended with %v", err)
	case response := <-c.responses:
		c.t.Fatalf("unexpected response %v", response)
	default:
	}
}

// Before the server closes a call, it acknowledges every frame already submitted to the
// store, however long the commit takes. Frames that arrive later are not published.
func TestPublishPipeline_AcksBeforeClosing(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := newManualStore()
		s := testServer(store)
		call := startFakePublishCall(t, s)
		call.send(1)
		close(s.closing)
		time.Sleep(s.cfg.DrainGrace + 10*drainWriteTimeout)
		call.send(2)
		call.requireOpenWithNoResponse()
		store.complete(0, 5)
		response := <-call.responses
		require.EqualValues(t, 1, response.GetRequestId())
		require.EqualValues(t, 5, response.GetPublished().GetPosition().GetSequence())
		requireReason(t, <-call.ended, "DRAINING")
		require.Len(t, store.submissions(), 1)
	})
}

// The server submits at most maxPipelinedFrames requests at a time. Requests that are
// still waiting to be submitted when a drain starts must not be published.
func TestPublishPipeline_DrainWithFullPipeline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := newManualStore()
		s := testServer(store)
		call := startFakePublishCall(t, s)
		for i := range uint64(2 * maxPipelinedFrames) {
			call.requests <- publishRequest(i, "a")
		}
		synctest.Wait()
		close(s.closing)
		time.Sleep(s.cfg.DrainGrace) // the call is now closing
		call.requireOpenWithNoResponse()
		require.Equal(t, maxPipelinedFrames, store.submitCount())
		for i := range maxPipelinedFrames {
			store.complete(i, uint64(i+1))
		}
		requireReason(t, <-call.ended, "DRAINING")
		require.Len(t, call.responses, maxPipelinedFrames)
		require.Len(t, store.submissions(), maxPipelinedFrames)
	})
}

// stalledStream is a stream whose client never reads. SendMsg blocks until ctx is
// canceled.
type stalledStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s *stalledStream) Context() context.Context { return s.ctx }

func (s *stalledStream) SendMsg(any) error {
	<-s.ctx.Done()
	return status.FromContextError(s.ctx.Err()).Err()
}

// runOnStalledStream runs the given send loop on a stalledStream. Like grpc-go, it cancels
// the stream when the handler returns.
func runOnStalledStream(ctx context.Context, s *Server, loop sendLoop) error {
	ctx, cancel := context.WithCancel(grpcsend.NewContext(ctx, newConn()))
	defer cancel()
	return s.runSendLoop(&stalledStream{ctx: ctx}, loop, s.jitteredMaxAge(), unreadAcksError())
}

func sendOnce(_ context.Context, w *responseSender, _ context.Context) error {
	return w.send(&fanfarev1.PublishPipelineResponse{})
}

func waitForCancel(ctx context.Context, _ *responseSender, _ context.Context) error {
	<-ctx.Done()
	return toRPCError(ctx.Err())
}

// Reaching MaxCallAge neither shortens nor extends the write timeout.
func TestSendLoop_WriteTimeout(t *testing.T) {
	t.Parallel()
	for _, maxAge := range []time.Duration{0, 15 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			s := configuredServer(nil, Config{MaxCallAge: maxAge})
			start := time.Now()
			requireReason(t, runOnStalledStream(t.Context(), s, sendOnce), "OUTCOME_UNKNOWN")
			require.Equal(t, s.cfg.WriteTimeout, time.Since(start))
		})
	}
}

func TestSendLoop_IdleCallDoesNotTimeOut(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		require.Equal(t, codes.DeadlineExceeded, status.Code(runOnStalledStream(ctx, testServer(nil), waitForCancel)))
	})
}

func TestSendLoop_BlockedSendDoesNotDelayDrain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := testServer(nil)
		ended := make(chan error, 1)
		go func() { ended <- runOnStalledStream(t.Context(), s, sendOnce) }()
		synctest.Wait()
		start := time.Now()
		close(s.closing)
		requireReason(t, <-ended, "OUTCOME_UNKNOWN")
		require.Equal(t, minDrainCloseDelay+drainWriteTimeout, time.Since(start))
	})
}

func TestResponseSender_SendAfterHandlerReturned(t *testing.T) {
	t.Parallel()
	w := &responseSender{stream: &stalledStream{ctx: t.Context()}}
	w.end()
	require.ErrorIs(t, w.send(&fanfarev1.PublishPipelineResponse{}), errCallEnded)
}

func TestSendLoop_RecoversPanic(t *testing.T) {
	t.Parallel()
	err := runOnStalledStream(t.Context(), testServer(nil), func(context.Context, *responseSender, context.Context) error { panic("a bug") })
	requireReason(t, err, "INTERNAL")
}

func waitForClosing(_ context.Context, _ *responseSender, closeCtx context.Context) error {
	<-closeCtx.Done()
	return context.Cause(closeCtx)
}

// Without jitter, clients that connected together would reach MaxCallAge and reconnect
// at the same time, again and again. The calls' end times must be spread evenly over the
// last tenth of MaxCallAge.
func TestSendLoop_MaxAgeIsJittered(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const n, age = 1000, time.Hour
		s := testServer(nil)
		s.cfg.MaxCallAge, s.cfg.WriteTimeout = age, age
		start := time.Now()
		ended := make(chan time.Duration, n)
		for range n {
			go func() {
				assert.Equal(t, "MAX_CALL_AGE", reasonOf(runOnStalledStream(t.Context(), s, waitForClosing)))
				ended <- time.Since(start)
			}()
		}
		const buckets = 10
		var histogram [buckets]int
		for range n {
			elapsed := <-ended
			requireBetween(t, elapsed, age*9/10, age)
			histogram[min(buckets-1, int((elapsed-age*9/10)*buckets/(age/10)))]++
		}
		for _, count := range histogram {
			requireBetween(t, count, n/buckets/3, n/buckets*2)
		}
	})
}

// Once a drain has started, MaxCallAge must no longer end a call. If the call ended before
// the server sent the HTTP/2 GOAWAY frame, the client would reconnect to the draining server.
func TestSendLoop_DrainOverridesMaxAge(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := testServer(nil)
		s.cfg.MaxCallAge = time.Hour
		ended := make(chan error, 1)
		go func() { ended <- runOnStalledStream(t.Context(), s, waitForClosing) }()
		// Jitter can end the call as early as 90% of MaxCallAge. Sleep until just before then.
		time.Sleep(s.cfg.MaxCallAge*9/10 - time.Nanosecond)
		s.cfg.DrainGrace = 10 * s.cfg.MaxCallAge
		// Simulate many open calls. The server then spreads their closing over most of
		// DrainGrace, so this call is likely to be still open at MaxCallAge.
		s.usedSlots.Store(1e9)
		close(s.closing)
		requireReason(t, <-ended, "DRAINING")
	})
}
