package clientlib_test

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// publishCall is the server side of a PublishPipeline RPC. It identifies frames by payload.
type publishCall struct {
	fakeCall
	stream     fanfarev1.FanfareService_PublishPipelineServer
	requestIDs map[string]uint64 // by payload
	// unread holds the rest of the latest message, whose next frame has the ID nextID.
	unread []*fanfarev1.FrameInput
	nextID uint64
	// timeouts has the timeouts_ms of all messages so far.
	timeouts []uint32
}

func (s *fakeServer) PublishPipeline(stream fanfarev1.FanfareService_PublishPipelineServer) error {
	call := &publishCall{fakeCall: s.newCall(stream), stream: stream, requestIDs: map[string]uint64{}}
	s.calls <- call
	return call.wait()
}

func (s *fakeServer) acceptPublishPipeline() *publishCall { return accept[*publishCall](s) }

// expect asserts the payloads of the next frames, whichever messages carry them.
func (c *publishCall) expect(payloads ...string) {
	c.t.Helper()
	for _, payload := range payloads {
		if len(c.unread) == 0 {
			r, err := c.stream.Recv()
			require.NoError(c.t, err)
			c.unread, c.nextID = append([]*fanfarev1.FrameInput{r.GetFrame()}, r.GetMoreFrames()...), r.GetRequestId()
			c.timeouts = append(c.timeouts, r.GetTimeoutsMs()...)
		}
		require.Equal(c.t, payload, string(c.unread[0].GetPayload()))
		c.requestIDs[payload] = c.nextID
		c.unread, c.nextID = c.unread[1:], c.nextID+1
	}
}

func (c *publishCall) ack(payload string) {
	c.ackWith(payload, &fanfarev1.PublishResponse{Position: fakePosition(c.requestIDs[payload])})
}

func (c *publishCall) ackWith(payload string, result *fanfarev1.PublishResponse) {
	c.respond(&fanfarev1.PublishPipelineResponse{
		RequestId: c.requestIDs[payload], Outcome: &fanfarev1.PublishPipelineResponse_Published{Published: result},
	})
}

func (c *publishCall) reject(payload string, e *fanfarev1.Error) {
	c.respond(&fanfarev1.PublishPipelineResponse{
		RequestId: c.requestIDs[payload], Outcome: &fanfarev1.PublishPipelineResponse_Error{Error: e},
	})
}

// respond sends r and waits until the client has processed it.
func (c *publishCall) respond(r *fanfarev1.PublishPipelineResponse) {
	require.NoError(c.t, c.stream.Send(r))
	synctest.Wait()
}

func (c *publishCall) expectAndAck(payloads ...string) {
	c.t.Helper()
	for _, payload := range payloads {
		c.expect(payload)
		c.ack(payload)
	}
}

var queueFull = &fanfarev1.Error{
	Code: int32(codes.ResourceExhausted), Reason: fanfarev1.ErrorReason_ERROR_REASON_PUBLISH_QUEUE_FULL,
	RetryIn: durationpb.New(time.Second),
}

func newFakePublisher(t *testing.T, options ...grpc.DialOption) (*fakeServer, *clientlib.Publisher) {
	server := &fakeServer{dialOptions: options}
	return server, server.client(t).NewPublisher(clienttest.Context(t))
}

func enqueueFrame(t *testing.T, p *clientlib.Publisher, f clientlib.FrameInput) *clientlib.Pending {
	t.Helper()
	pending, err := p.Publish(t.Context(), f)
	require.NoError(t, err)
	return pending
}

func enqueue(t *testing.T, p *clientlib.Publisher, scope string, payloads ...string) (pending []*clientlib.Pending) {
	t.Helper()
	for _, payload := range payloads {
		pending = append(pending, enqueueFrame(t, p, frame(scope, payload)))
	}
	return pending
}

func waitErr(t *testing.T, pending *clientlib.Pending) error {
	_, err := pending.Wait(clienttest.Context(t))
	return err
}

func requirePublished(t *testing.T, pending ...*clientlib.Pending) {
	t.Helper()
	for _, p := range pending {
		require.NoError(t, waitErr(t, p), "frame %q", p.Frame().Payload)
	}
}

func TestPublisher_StoresOnceInOrderAcrossConnectionResets(t *testing.T) {
	t.Parallel()
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		r := servicetest.Start(t, db.URL)
		proxy := pgtest.Proxy(t, r.Addr)
		p := clienttest.New(t, proxy.Addr()).NewPublisher(t.Context(), clientlib.WithWindow(40, 0))
		pending := map[string][]*clientlib.Pending{}
		for i, payload := range numbers(1, 100) {
			if i%20 == 0 {
				proxy.Reset()
			}
			for _, scope := range []string{"a", "b", "c"} {
				pending[scope] = append(pending[scope], enqueue(t, p, scope, payload)...)
			}
		}
		require.NoError(t, p.Close())

		directClient := clienttest.New(t, r.Addr)
		for scope, frames := range pending {
			sub := subscribe(t, directClient, scope, clientlib.Oldest())
			for _, f := range frames {
				got, err := f.Wait(t.Context())
				require.NoError(t, err)
				stored := await[*clientlib.Frame](sub)
				require.Equal(t, f.Frame().Payload, stored.Payload)
				require.Equal(t, clientlib.Published{Position: stored.Position}, got)
			}
			sub.expect("caught up at 100")
		}
	})
}

// A frame is overtaken when the server stores a later frame of the same stream. Retrying
// an overtaken frame would publish it out of order, so it fails instead.
func TestPublisher_RetriesRejectedFramesUnlessOvertaken(t *testing.T) {
	for name, test := range map[string]struct{ rejected, retried []string }{
		"last rejected":           {[]string{"3"}, []string{"3"}},
		"last two rejected":       {[]string{"2", "3"}, []string{"2", "3"}},
		"all rejected":            {[]string{"1", "2", "3"}, []string{"1", "2", "3"}},
		"first rejected":          {[]string{"1"}, nil},
		"first and last rejected": {[]string{"1", "3"}, []string{"3"}},
	} {
		runSynctest(t, name, func(t *testing.T) {
			server, p := newFakePublisher(t)
			payloads := numbers(1, 3)
			pending := enqueue(t, p, "s", payloads...)
			call := server.acceptPublishPipeline()
			call.expect(payloads...)
			for _, payload := range payloads {
				if slices.Contains(test.rejected, payload) {
					call.reject(payload, queueFull)
				} else {
					call.ack(payload)
				}
			}
			call.expectAndAck(test.retried...)
			for i, payload := range payloads {
				if slices.Contains(test.rejected, payload) && !slices.Contains(test.retried, payload) {
					require.Equal(t, clientlib.ReasonPublishQueueFull, requireClientError(t, waitErr(t, pending[i]), codes.ResourceExhausted).Reason)
				} else {
					requirePublished(t, pending[i])
				}
			}
		})
	}
}

// When an RPC breaks, the frames in flight may have been stored. Only a later one can have
// overtaken a rejected frame.
func TestPublisher_RetriesRejectedFrameBehindUnansweredOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := enqueue(t, p, "s", "1", "2", "3", "4")
		call := server.acceptPublishPipeline()
		call.expect("1", "2", "3", "4")
		call.reject("2", queueFull)
		call.reject("4", queueFull)
		call.end(plainError(codes.Unavailable))
		server.acceptPublishPipeline().expectAndAck("1", "3", "4")
		_ = requireClientError(t, waitErr(t, pending[1]), codes.ResourceExhausted)
		requirePublished(t, pending[0], pending[2], pending[3])
	})
}

// lossyStream keeps its first frame from being stored, and breaks instead of delivering a response.
type lossyStream struct{ grpc.ClientStream }

func (s lossyStream) SendMsg(message any) error {
	r := message.(*fanfarev1.PublishPipelineRequest)
	if r.GetRequestId() == 1 {
		if len(r.MoreFrames) == 0 {
			return nil
		}
		r.RequestId, r.Frame, r.MoreFrames = 2, r.MoreFrames[0], r.MoreFrames[1:]
	}
	return s.ClientStream.SendMsg(r)
}

func (s lossyStream) RecvMsg(message any) error {
	return cmp.Or(s.ClientStream.RecvMsg(message), plainError(codes.Unavailable))
}

func TestPublisher_ReportsReorderingAfterLostResponses(t *testing.T) {
	t.Parallel()
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		var called atomic.Bool
		lossyFirstCall := grpc.WithStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
			stream, err := next(ctx, desc, cc, method, options...)
			if err == nil && method == fanfarev1.FanfareService_PublishPipeline_FullMethodName && !called.Swap(true) {
				stream = lossyStream{stream}
			}
			return stream, err
		})
		conn := clienttest.Connect(t, []string{servicetest.Start(t, db.URL).Addr}, lossyFirstCall)
		p := clienttest.FromConn(t, conn).NewPublisher(t.Context())
		pending := append(enqueue(t, p, "s", "first", "second"), enqueueFrame(t, p, sealingFrame("s", "last")))

		requirePublished(t, pending[0])
		err := waitErr(t, pending[1])
		require.ErrorIs(t, err, clientlib.ErrOutOfOrder)
		require.EqualValues(t, 1, requireClientError(t, err, codes.Unknown).Position.Sequence)
		require.ErrorIs(t, waitErr(t, pending[2]), clientlib.ErrStreamIncomplete)
	})
}

func TestPublisher_AcceptsLowerSequencesThatResendsDidNotCause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := slices.Concat(enqueue(t, p, "s", "first", "reopened"), enqueue(t, p, "t", "other stream"))
		call := server.acceptPublishPipeline()
		call.expect("first", "reopened", "other stream")
		call.end(plainError(codes.Unavailable))
		call = server.acceptPublishPipeline()
		pending = append(pending, enqueue(t, p, "s", "reused key")...)
		call.expect("first", "reopened", "other stream", "reused key")
		call.ackWith("first", &fanfarev1.PublishResponse{Position: fakePosition(9)})
		call.ackWith("reopened", &fanfarev1.PublishResponse{Position: fakePosition(2)})
		call.ackWith("other stream", &fanfarev1.PublishResponse{Position: fakePosition(1), Duplicate: true})
		call.ackWith("reused key", &fanfarev1.PublishResponse{Position: fakePosition(1), Duplicate: true})
		requirePublished(t, pending...)
	})
}

func TestPublisher_RejectionBlocksOnlyItsStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		enqueue(t, p, "a", "a1")
		call := server.acceptPublishPipeline()
		call.expect("a1")
		call.reject("a1", queueFull)
		enqueue(t, p, "a", "a2")
		enqueue(t, p, "b", "b1")
		call.expectAndAck("b1", "a1", "a2")
	})
}

func TestPublisher_SendsUnblockedFramesBeforeNewOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := enqueue(t, p, "s", "1", "2", "3")
		call := server.acceptPublishPipeline()
		call.expect("1", "2", "3")
		call.reject("1", queueFull)
		pending = append(pending, enqueue(t, p, "s", "4")...) // frame 4 waits for the retry of frame 1
		synctest.Wait()
		call.ack("2") // frame 1 can no longer be retried, so frame 4 is sent while frame 3 is in flight
		requireCode(t, waitErr(t, pending[0]), codes.ResourceExhausted)
		pending = append(pending, enqueue(t, p, "s", "5")...)
		call.expectAndAck("4", "5")
		call.ack("3")
		requirePublished(t, pending[1:]...)
	})
}

func TestPublisher_RemembersUnknownOutcome(t *testing.T) {
	for name, ambiguousErr := range map[string]*fanfarev1.Error{
		"unknown":  {Code: int32(codes.Unknown), Reason: fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN},
		"internal": {Code: int32(codes.Internal), Reason: fanfarev1.ErrorReason_ERROR_REASON_INTERNAL},
	} {
		runSynctest(t, name+" then rejected", func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			server := &fakeServer{}
			pending := enqueue(t, server.client(t).NewPublisher(ctx), "s", "1")
			call := server.acceptPublishPipeline()
			call.expect("1")
			call.reject("1", ambiguousErr)
			call.expect("1")
			call.reject("1", queueFull)
			cancel()
			require.ErrorIs(t, waitErr(t, pending[0]), clientlib.ErrOutcomeUnknown)
		})
		runSynctest(t, name+" then overtaken", func(t *testing.T) {
			server, p := newFakePublisher(t)
			pending := enqueue(t, p, "s", "1", "2")
			call := server.acceptPublishPipeline()
			call.expect("1", "2")
			call.reject("1", ambiguousErr)
			call.ack("2")
			require.ErrorIs(t, waitErr(t, pending[0]), clientlib.ErrOutcomeUnknown)
		})
	}
	runSynctest(t, "disconnected then rejected locally", func(t *testing.T) {
		server, p := newFakePublisher(t, failNthSend(2, codes.InvalidArgument))
		pending := enqueue(t, p, "s", "1")
		call := server.acceptPublishPipeline()
		call.expect("1")
		call.end(plainError(codes.Unavailable))
		require.ErrorIs(t, waitErr(t, pending[0]), clientlib.ErrOutcomeUnknown)
	})
}

func TestPublisher_ResendsOnlyKeyedFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		frameWithoutKey, frameWithKey := enqueueFrame(t, p, ephemeral("s", "1")), enqueueFrame(t, p, frame("s", "2"))
		require.Empty(t, frameWithoutKey.Frame().IdempotencyKey)
		require.NotEmpty(t, frameWithKey.Frame().IdempotencyKey)
		call := server.acceptPublishPipeline()
		call.expect("1", "2")
		call.end(plainError(codes.Unavailable))
		server.acceptPublishPipeline().expectAndAck("2")
		require.ErrorIs(t, waitErr(t, frameWithoutKey), clientlib.ErrOutcomeUnknown)
		requirePublished(t, frameWithKey)
	})
}

func TestPublisher_ResendsInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		payloads := numbers(1, 60)
		for i, payload := range payloads {
			enqueue(t, p, strconv.Itoa(i%2), payload)
		}
		for ; len(payloads) > 0; payloads = payloads[10:] {
			call := server.acceptPublishPipeline()
			call.expectAndAck(payloads[:10]...)
			call.expect(payloads[10:]...)
			call.end(plainError(codes.Unavailable))
		}
		require.NoError(t, p.Close())
	})
}

// A proxy can answer keepalive pings on behalf of a server that has hung, so the
// publisher needs its own timeout to detect the hang.
func TestPublisher_ReconnectsAfterIdleTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		pending := enqueue(t, server.client(t, clientlib.WithIdleTimeout(time.Second)).NewPublisher(t.Context()), "s", "1", "2")
		server.acceptPublishPipeline().expect("1", "2")
		server.acceptPublishPipeline().expectAndAck("1", "2")
		requirePublished(t, pending...)
	})
}

// An oversized frame aborts every RPC that carries it. The other frames must be published
// once and in order, even if they have no idempotency key.
func TestPublisher_IsolatesOversizedFrame(t *testing.T) {
	t.Parallel()
	c := newFixture(t).directClient
	sub := subscribe(t, c, "s", clientlib.Oldest())
	await[*clientlib.CaughtUp](sub)
	p := c.NewPublisher(clienttest.Context(t))
	oversizedFrame := frame("s", strings.Repeat("x", 10<<20))
	var validPublishes, oversizedPublishes []*clientlib.Pending
	for i, payload := range numbers(1, 12) {
		f := frame("s", payload)
		f.Ephemeral = i%2 == 1
		validPublishes = append(validPublishes, enqueueFrame(t, p, f))
		if i%6 == 5 {
			oversizedPublishes = append(oversizedPublishes, enqueueFrame(t, p, oversizedFrame))
		}
	}
	require.ErrorContains(t, p.Close(), "2 of the publisher's frames failed")
	requirePublished(t, validPublishes...)
	for _, pending := range oversizedPublishes {
		requireCode(t, waitErr(t, pending), codes.ResourceExhausted)
	}
	publish(t, c, "s", "marker")
	sub.expectFrames(append(numbers(1, 12), "marker")...)
}

// The end of the RPC would also lose the response to a frame that the server has stored.
func TestPublisher_SendsOversizedFrameAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		p := server.client(t).NewPublisher(t.Context(), clientlib.WithWindow(0, 64<<20))
		earlier := enqueueFrame(t, p, ephemeral("s", "earlier"))
		enqueue(t, p, "s", strings.Repeat("x", 5<<20))
		call := server.acceptPublishPipeline()
		call.expect("earlier")
		go func() { _, _ = call.stream.Recv() }() // fails, because the fake server has gRPC's default limit
		synctest.Wait()
		call.ack("earlier")
		requirePublished(t, earlier)
	})
}

// A proxy's rate limit causes the same status code as an oversized frame. The publisher
// must not conclude from a few such errors that the frame is too large.
func TestPublisher_SurvivesBriefProxyRejections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := enqueue(t, p, "s", numbers(1, 5)...)
		for range 5 {
			call := server.acceptPublishPipeline()
			call.expect("1")
			call.end(plainError(codes.ResourceExhausted))
		}
		server.acceptPublishPipeline().expectAndAck(numbers(1, 5)...)
		requirePublished(t, pending...)
	})
}

const sendLimit = 1 << 10

// limitedCodec fails to marshal messages larger than sendLimit.
type limitedCodec struct{}

func (limitedCodec) Name() string { return "proto" }

func (limitedCodec) Marshal(message any) ([]byte, error) {
	if proto.Size(message.(proto.Message)) > sendLimit {
		return nil, errors.New("message too large")
	}
	return proto.Marshal(message.(proto.Message))
}

func (limitedCodec) Unmarshal(data []byte, message any) error {
	return proto.Unmarshal(data, message.(proto.Message))
}

// hookedStream calls onSend before each send and onRecv, if set, after each receive.
type hookedStream struct {
	grpc.ClientStream
	onSend func(message any) error
	onRecv func(message any)
}

func withStreamHooks(onSend func(any) error, onRecv func(any)) grpc.DialOption {
	return grpc.WithStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, next grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		stream, err := next(ctx, desc, cc, method, options...)
		return hookedStream{stream, onSend, onRecv}, err
	})
}

func (s hookedStream) SendMsg(message any) error {
	if err := s.onSend(message); err != nil {
		return err
	}
	return s.ClientStream.SendMsg(message)
}

func (s hookedStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil && s.onRecv != nil {
		s.onRecv(message)
	}
	return err
}

// failNthSend fails the connection's nth streaming send without aborting the RPC.
func failNthSend(n int, code codes.Code) grpc.DialOption {
	return withStreamHooks(func(any) error {
		if n--; n == 0 {
			return plainError(code)
		}
		return nil
	}, nil)
}

// When the client's own gRPC stack rejects a frame, the RPC is aborted. The outcome of
// earlier frames that the server has not yet acknowledged is then unknown. Only frames with
// an idempotency key can be resent without risking a duplicate.
func TestPublisher_ClientSideRejection(t *testing.T) {
	refuseLarge := func(message any) error {
		if proto.Size(message.(proto.Message)) > sendLimit {
			return plainError(codes.InvalidArgument)
		}
		return nil
	}
	for name, test := range map[string]struct {
		option grpc.DialOption
		code   codes.Code
	}{
		"size limit":  {grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(sendLimit)), codes.ResourceExhausted},
		"codec":       {grpc.WithDefaultCallOptions(grpc.ForceCodec(limitedCodec{})), codes.Internal},
		"interceptor": {withStreamHooks(refuseLarge, nil), codes.InvalidArgument},
	} {
		frames := []clientlib.FrameInput{ephemeral("s", "1"), frame("s", "2"), ephemeral("s", strings.Repeat("x", 2*sendLimit)), ephemeral("s", "3")}
		requireResults := func(t *testing.T, pending []*clientlib.Pending) {
			require.ErrorIs(t, waitErr(t, pending[0]), clientlib.ErrOutcomeUnknown)
			require.NotErrorIs(t, requireClientError(t, waitErr(t, pending[2]), test.code), clientlib.ErrOutcomeUnknown)
			requirePublished(t, pending[1], pending[3])
		}
		runSynctest(t, name, func(t *testing.T) {
			server, p := newFakePublisher(t, test.option)
			var pending []*clientlib.Pending
			for _, f := range frames {
				pending = append(pending, enqueueFrame(t, p, f))
				synctest.Wait() // so that each frame has a message of its own
			}
			server.acceptPublishPipeline()
			server.acceptPublishPipeline().expectAndAck("2", "3")
			requireResults(t, pending)
		})
		runSynctest(t, name+" in a combined message", func(t *testing.T) {
			server, _, pending := queueBehindHeldFrame(t, frames, test.option)
			<-pending[2].Done() // it aborts a second RPC, which carries the frames one by one
			synctest.Wait()
			for len(server.calls) > 0 {
				server.acceptPublishPipeline()
			}
			server.acceptPublishPipeline().expectAndAck("held", "2", "3")
			requireResults(t, pending)
		})
	}
}

func TestPublisher_RetriesTransientSendError(t *testing.T) {
	for _, code := range []codes.Code{codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Unauthenticated} {
		runSynctest(t, code.String(), func(t *testing.T) {
			server, p := newFakePublisher(t, failNthSend(2, code))
			enqueue(t, p, "s", "1")
			server.acceptPublishPipeline().expectAndAck("1")
			pending := enqueue(t, p, "s", "2")
			server.acceptPublishPipeline().expectAndAck("2")
			requirePublished(t, pending...)
		})
	}
}

// holdSends returns a dial option under which each message of a streaming RPC waits for a value
// from the channel. Frames that are published meanwhile queue up.
func holdSends(proceed <-chan struct{}) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, streamer grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		stream, err := streamer(ctx, desc, cc, method, options...)
		return heldStream{stream, proceed}, err
	})
}

type heldStream struct {
	grpc.ClientStream
	proceed <-chan struct{}
}

func (s heldStream) SendMsg(m any) error {
	<-s.proceed
	return s.ClientStream.SendMsg(m)
}

// queueBehindHeldFrame publishes the frame "held", behind which it queues the given frames. It then
// lets all messages through.
func queueBehindHeldFrame(t *testing.T, frames []clientlib.FrameInput, options ...grpc.DialOption) (*fakeServer, *publishCall, []*clientlib.Pending) {
	proceed := make(chan struct{})
	server, p := newFakePublisher(t, append(options, holdSends(proceed))...)
	enqueue(t, p, "s", "held")
	call := server.acceptPublishPipeline()
	synctest.Wait()
	var pending []*clientlib.Pending
	for _, f := range frames {
		pending = append(pending, enqueueFrame(t, p, f))
	}
	close(proceed)
	return server, call, pending
}

func TestPublisher_CombinesWaitingFrames(t *testing.T) {
	small, large, invalid := frame("s", "x"), frame("s", strings.Repeat("x", 40<<10)), frame("\xff", "x")
	for name, test := range map[string]struct {
		frames       []clientlib.FrameInput
		messageSizes []int
	}{
		"small frames":           {[]clientlib.FrameInput{small, small, small}, []int{3}},
		"size limit":             {[]clientlib.FrameInput{large, small, large, large}, []int{2, 1, 1}},
		"frame limit":            {slices.Repeat([]clientlib.FrameInput{ephemeral("", "")}, 1001), []int{1000, 1}},
		"gap in the request IDs": {[]clientlib.FrameInput{small, invalid, small, small}, []int{1, 2}},
	} {
		runSynctest(t, name, func(t *testing.T) {
			_, call, _ := queueBehindHeldFrame(t, test.frames)
			call.expect("held")
			for _, size := range test.messageSizes {
				request, err := call.stream.Recv()
				require.NoError(t, err)
				require.True(t, request.GetIndependentFrames())
				require.Equal(t, size, 1+len(request.GetMoreFrames()))
			}
		})
	}
}

func TestPublisher_ResendsSinglyIfClientRefusesCombinedMessage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b := strings.Repeat("a", sendLimit*2/3), strings.Repeat("b", sendLimit*2/3)
		server, _, pending := queueBehindHeldFrame(t, []clientlib.FrameInput{ephemeral("s", a), ephemeral("s", b)},
			grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(sendLimit)))
		server.acceptPublishPipeline().expectAndAck("held", a, b)
		requirePublished(t, pending...)
	})
}

func TestPublisher_RejectedFrameDoesNotFailOthersInItsMessage(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	p := f.client.NewPublisher(t.Context())
	requirePublished(t, enqueue(t, p, "s", "first")...)
	var valid, rejected []*clientlib.Pending
	for _, payload := range numbers(1, 500) {
		valid = append(valid, enqueue(t, p, "s", payload)...)
		rejected = append(rejected, enqueueFrame(t, p, clientlib.FrameInput{})) // it has no channel
	}
	for i := range valid {
		published, err := valid[i].Wait(clienttest.Context(t))
		require.NoError(t, err)
		require.EqualValues(t, i+2, published.Position.Sequence)
		requireCode(t, waitErr(t, rejected[i]), codes.InvalidArgument)
	}
}

func TestPublisher_CopiesExpected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		server, p := newFakePublisher(t, holdSends(proceed))
		enqueue(t, p, "s", "held")
		synctest.Wait()
		f := frame("s", "conditional")
		f.Expected = &clientlib.Expected{Sequence: 1}
		pending := enqueueFrame(t, p, f)
		f.Expected.Sequence++
		close(proceed)
		call := server.acceptPublishPipeline()
		call.expect("held")
		request, err := call.stream.Recv()
		require.NoError(t, err)
		require.EqualValues(t, 1, request.GetFrame().GetExpectedSequence())
		require.EqualValues(t, 1, pending.Frame().Expected.Sequence)
	})
}

func TestPublisher_BlocksWhileWindowIsFull(t *testing.T) {
	for name, window := range map[string]clientlib.PublisherOption{
		"frames": clientlib.WithWindow(2, 0), "bytes": clientlib.WithWindow(0, 6),
	} {
		runSynctest(t, name, func(t *testing.T) {
			server := &fakeServer{}
			p := server.client(t).NewPublisher(clienttest.Context(t), window)
			enqueue(t, p, "s", "aaa", "bbb")
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, err := p.Publish(ctx, frame("s", "ccc"))
			require.ErrorIs(t, err, context.DeadlineExceeded)
			server.acceptPublishPipeline().expectAndAck("aaa")
			enqueue(t, p, "s", "ccc")
		})
	}
}

func TestPublisher_ContinuesAfterRefusal(t *testing.T) {
	for _, code := range []codes.Code{codes.Unauthenticated, codes.Unimplemented} {
		runSynctest(t, code.String(), func(t *testing.T) {
			var logs testenv.Logs
			server := new(fakeServer)
			p := server.client(t, clientlib.WithLogger(logs.Logger())).NewPublisher(t.Context())
			pending := enqueue(t, p, "s", "1", "2")
			refused := server.acceptPublishPipeline()
			refused.expect("1")
			refusedAt := time.Now()
			refused.end(plainError(code))
			requireCode(t, waitErr(t, pending[0]), code)
			requireCode(t, waitErr(t, pending[1]), code)
			require.Zero(t, time.Since(refusedAt), "the errors must not wait for the next RPC")

			pending = enqueue(t, p, "s", "3")
			call := server.acceptPublishPipeline()
			require.GreaterOrEqual(t, time.Since(refusedAt), time.Second, "without a delay, an import fails all its frames in moments")
			call.expectAndAck("3")
			requirePublished(t, pending...)
			go func() {
				synctest.Wait()
				call.end(nil)
			}()
			requireCode(t, p.Close(), code)
			require.Len(t, logs.Lines("level=WARN", "refused", code.String()), 1)
		})
	}
	runSynctest(t, "Close does not wait for the delay", func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := enqueue(t, p, "s", "1")
		server.acceptPublishPipeline().end(plainError(codes.Unimplemented))
		require.Error(t, waitErr(t, pending[0]))
		start := time.Now()
		requireCode(t, p.Close(), codes.Unimplemented)
		require.Zero(t, time.Since(start))
	})
	runSynctest(t, "the next frames get a token refresh of their own", func(t *testing.T) {
		refreshes := 0
		server := new(fakeServer)
		p := server.client(t, clientlib.WithTokenSource(func(_ context.Context, refresh bool) (string, error) {
			if refresh {
				refreshes++
			}
			return strconv.Itoa(refreshes), nil
		})).NewPublisher(t.Context())
		for round := range 2 {
			pending := enqueue(t, p, "s", "1")
			server.acceptPublishPipeline().end(plainError(codes.Unauthenticated))
			server.acceptPublishPipeline().end(plainError(codes.Unauthenticated))
			requireCode(t, waitErr(t, pending[0]), codes.Unauthenticated)
			require.Equal(t, round+1, refreshes)
		}
	})
}

func TestPublisher_ReportsUnreadFailures(t *testing.T) {
	const message = "unchecked failures"
	run := func(name string, test func(*testing.T, *fakeServer, *clientlib.Client, *clientlib.Publisher, *testenv.Logs)) {
		runSynctest(t, name, func(t *testing.T) {
			server, logs := new(fakeServer), new(testenv.Logs)
			client := server.client(t, clientlib.WithLogger(logs.Logger()))
			test(t, server, client, client.NewPublisher(t.Context()), logs)
		})
	}
	run("logs each failure once", func(t *testing.T, _ *fakeServer, _ *clientlib.Client, p *clientlib.Publisher, logs *testenv.Logs) {
		first := enqueue(t, p, "first\xff", "1", "2")
		time.Sleep(time.Minute)
		require.Len(t, logs.Lines(message), 1)
		require.Len(t, logs.Lines("level=WARN", "2 of the publisher's frames", "first", "INVALID_FIELD"), 1)
		// Reading an old failure must not hide a new one.
		require.Error(t, waitErr(t, first[0]))
		enqueue(t, p, "second\xff", "3")
		time.Sleep(time.Minute)
		require.Len(t, logs.Lines(message, "second"), 1)
		require.ErrorContains(t, p.Close(), "2 of the publisher's frames")
		require.Len(t, logs.Lines(message), 2)
	})
	run("Close names an unread failure", func(t *testing.T, _ *fakeServer, _ *clientlib.Client, p *clientlib.Publisher, logs *testenv.Logs) {
		unread := enqueue(t, p, "unread\xff", "1")[0]
		handled := enqueue(t, p, "handled\xff", "2")[0]
		require.Error(t, waitErr(t, handled))
		require.Error(t, waitErr(t, handled))
		err := p.Close()
		require.Len(t, logs.Lines(message, "1 of the publisher's frames", "unread"), 1)
		require.ErrorIs(t, err, waitErr(t, unread))
		require.NoError(t, p.Close())
	})
	run("counts more failures than it keeps", func(t *testing.T, _ *fakeServer, _ *clientlib.Client, p *clientlib.Publisher, _ *testenv.Logs) {
		pending := enqueue(t, p, "bad\xff", make([]string, 3000)...)
		for _, f := range pending[1:] {
			require.Error(t, waitErr(t, f))
		}
		err := p.Close()
		require.ErrorContains(t, err, "1 of the publisher's frames")
		require.NotErrorIs(t, err, waitErr(t, pending[0]), "the publisher kept the oldest error")
	})
	run("Wait has time to follow", func(t *testing.T, _ *fakeServer, _ *clientlib.Client, p *clientlib.Publisher, logs *testenv.Logs) {
		for range 10 {
			pending := enqueue(t, p, "bad\xff", "1")[0]
			time.Sleep(4 * time.Second)
			require.Error(t, waitErr(t, pending))
		}
		require.NoError(t, p.Close())
		require.Empty(t, logs.Lines(message))
	})
	run("a Wait that gave up does not count", func(t *testing.T, server *fakeServer, _ *clientlib.Client, p *clientlib.Publisher, _ *testenv.Logs) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := enqueue(t, p, "s", "1")[0].Wait(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		call := server.acceptPublishPipeline()
		call.expect("1")
		call.reject("1", &fanfarev1.Error{Code: int32(codes.InvalidArgument)})
		call.end(nil)
		require.ErrorContains(t, p.Close(), "1 of the publisher's frames")
	})
	run("a blocked Wait counts", func(t *testing.T, _ *fakeServer, client *clientlib.Client, p *clientlib.Publisher, logs *testenv.Logs) {
		var waiters sync.WaitGroup
		for _, pending := range enqueue(t, p, "s", make([]string, 1000)...) {
			waiters.Go(func() { assert.Error(t, waitErr(t, pending)) })
		}
		synctest.Wait()
		require.NoError(t, client.Close())
		waiters.Wait()
		require.Empty(t, logs.Lines(message))
	})
	run("only the client is closed", func(t *testing.T, _ *fakeServer, client *clientlib.Client, p *clientlib.Publisher, logs *testenv.Logs) {
		enqueue(t, p, "s", "1", "2", "3")
		require.ErrorIs(t, client.Close(), clientlib.ErrClosed)
		require.Len(t, logs.Lines(message, "3 of the publisher's frames", "closed"), 1)
	})
	run("the client waits while frames get results", func(t *testing.T, server *fakeServer, client *clientlib.Client, p *clientlib.Publisher, _ *testenv.Logs) {
		enqueue(t, p, "s", "1", "2")
		closed := make(chan error)
		go func() { closed <- client.Close() }()
		call := server.acceptPublishPipeline()
		for _, payload := range []string{"1", "2"} {
			time.Sleep(20 * time.Second)
			call.expectAndAck(payload)
		}
		acknowledgedAt := time.Now()
		require.NoError(t, <-closed)
		require.Zero(t, time.Since(acknowledgedAt), "Close waited for the server to end the call")
	})
}

func TestPublisher_Shutdown(t *testing.T) {
	runSynctest(t, "permanent error", func(t *testing.T) {
		server, p := newFakePublisher(t)
		pending := enqueue(t, p, "s", "1")
		server.acceptPublishPipeline().end(plainError(codes.PermissionDenied))
		permissionErr := requireClientError(t, p.Close(), codes.PermissionDenied)
		require.ErrorIs(t, waitErr(t, pending[0]), permissionErr)
		_, err := p.Publish(t.Context(), frame("s", "2"))
		require.ErrorIs(t, err, clientlib.ErrClosed)
	})
	runSynctest(t, "context canceled", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		p := new(fakeServer).client(t).NewPublisher(ctx)
		pending := enqueue(t, p, "s", "1")
		cancel()
		require.ErrorIs(t, waitErr(t, pending[0]), context.Canceled)
		require.ErrorIs(t, p.Close(), context.Canceled)
	})
	runSynctest(t, "client closed", func(t *testing.T) {
		c := new(fakeServer).client(t)
		p := c.NewPublisher(t.Context())
		require.NoError(t, c.Close())
		_, err := p.Publish(t.Context(), frame("s", "1"))
		require.ErrorIs(t, err, clientlib.ErrClosed)
		require.ErrorIs(t, c.NewPublisher(t.Context()).Close(), clientlib.ErrClosed)
	})
	runSynctest(t, "closed twice", func(t *testing.T) {
		_, p := newFakePublisher(t)
		require.NoError(t, p.Close())
		require.NoError(t, p.Close())
		_, err := p.Publish(t.Context(), frame("s", "1"))
		require.ErrorIs(t, err, clientlib.ErrClosed)
	})
}

func TestPublisher_SealWaitsForEarlierFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		last := sealingFrame("a", "last")
		pending := append(enqueue(t, p, "a", "first"), enqueueFrame(t, p, last), enqueueFrame(t, p, frame("b", "other")))
		call := server.acceptPublishPipeline()
		call.expect("first")
		call.expectAndAck("other")
		call.reject("first", queueFull)
		call.expectAndAck("first", "last")
		requirePublished(t, pending...)
	})
}

func sealingFrame(scope, payload string) clientlib.FrameInput {
	f := frame(scope, payload)
	f.Seal = true
	return f
}

func TestPublisher_DoesNotSealIncompleteStream(t *testing.T) {
	for name, rejection := range map[string]*fanfarev1.Error{
		"invalid frame":   {Code: int32(codes.InvalidArgument)},
		"overtaken frame": queueFull,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server, p := newFakePublisher(t)
				enqueue(t, p, "a", "1", "2")
				seal := enqueueFrame(t, p, sealingFrame("a", "last"))
				call := server.acceptPublishPipeline()
				call.expect("1", "2")
				call.reject("1", rejection)
				call.ack("2")
				require.ErrorIs(t, waitErr(t, seal), clientlib.ErrStreamIncomplete)
				require.ErrorIs(t, waitErr(t, enqueueFrame(t, p, seal.Frame())), clientlib.ErrStreamIncomplete)

				otherStreamSeal := enqueueFrame(t, p, sealingFrame("b", "other"))
				call.expectAndAck("other")
				requirePublished(t, otherStreamSeal)
			})
		})
	}
}

func TestPublisher_ForgetsOldFailuresAtItsLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		p := server.client(t).NewPublisher(t.Context())
		failStreams := func(first, last int) {
			for _, scope := range numbers(first, last) {
				invalid := frame(scope, "")
				invalid.ContentType = "\xff"
				require.Error(t, waitErr(t, enqueueFrame(t, p, invalid)))
			}
		}
		seal := func(scope string) *clientlib.Pending { return enqueueFrame(t, p, sealingFrame(scope, scope)) }

		failStreams(1, 9_999)
		time.Sleep(2 * time.Hour)
		require.ErrorIs(t, waitErr(t, seal("1")), clientlib.ErrStreamIncomplete, "below the limit, failures are kept")
		failStreams(10_000, 10_010)
		require.ErrorIs(t, waitErr(t, seal("10010")), clientlib.ErrStreamIncomplete)
		first := seal("first")
		call := server.acceptPublishPipeline()
		call.expectAndAck("first")
		requirePublished(t, first)

		failStreams(10_011, 20_010)
		require.ErrorIs(t, waitErr(t, seal("unrelated")), clientlib.ErrStreamIncomplete, "too many recent failures")
		time.Sleep(time.Hour)
		second := seal("second")
		call.expectAndAck("second")
		requirePublished(t, second)
	})
}

func TestPublisher_CopiesPayloadAndHeaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		f := frame("s", "1")
		f.Headers = map[string]string{"n": "1"}
		pending, err := p.Publish(t.Context(), f)
		require.NoError(t, err)
		f.Payload[0], f.Headers["n"] = '2', "2"
		server.acceptPublishPipeline().expectAndAck("1")
		requirePublished(t, pending)
		require.Equal(t, "1", pending.Frame().Headers["n"])
	})
}

func TestPublisher_EqualPayloadsShareOneCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, p := newFakePublisher(t)
		f := frame("s", "0")
		var payloads [][]byte
		for _, digit := range []byte("112") {
			f.Payload[0] = digit
			pending, err := p.Publish(t.Context(), f)
			require.NoError(t, err)
			payloads = append(payloads, pending.Frame().Payload)
		}
		server.acceptPublishPipeline().expectAndAck("1", "1", "2")
		require.Same(t, &payloads[0][0], &payloads[1][0])
	})
}
