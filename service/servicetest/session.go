package servicetest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"

	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
)

// sessionCredit is each subscription's flow-control credit in bytes.
const sessionCredit = 64 << 10

// SessionClient is a client whose Subscribe method multiplexes subscriptions over one
// Session call, so the same test can cover both RPCs. Each subscription has its own
// flow-control credit and can stall without blocking the others.
type SessionClient struct {
	fanfarev1.FanfareServiceClient

	mu      sync.Mutex // guards current
	current *session
}

// NewSessionClient wraps client. The caller must call Close.
func NewSessionClient(client fanfarev1.FanfareServiceClient) *SessionClient {
	return &SessionClient{FanfareServiceClient: client}
}

// Close ends the current session.
func (s *SessionClient) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current != nil {
		s.current.cancel()
		<-s.current.done
		s.current = nil
	}
}

// Subscribe adds a subscription to the current session, opening a new session if
// necessary.
func (s *SessionClient) Subscribe(ctx context.Context, request *fanfarev1.SubscribeRequest, _ ...grpc.CallOption) (grpc.ServerStreamingClient[fanfarev1.SubscribeResponse], error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current == nil || s.current.hasEnded() {
		current, err := newSession(s.FanfareServiceClient)
		if err != nil {
			return nil, err
		}
		s.current = current
	}
	return s.current.subscribe(ctx, request)
}

// session demultiplexes one Session call.
type session struct {
	call   fanfarev1.FanfareService_SessionClient
	cancel context.CancelFunc
	// done is closed when the receive loop exits.
	done chan struct{}

	mu      sync.Mutex // guards the fields below and call.Send
	err     error
	lastID  uint32
	streams map[uint32]*sessionStream
}

func newSession(client fanfarev1.FanfareServiceClient) (*session, error) {
	ctx, cancel := context.WithCancel(context.Background())
	call, err := client.Session(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	s := &session{call: call, cancel: cancel, done: make(chan struct{}), streams: make(map[uint32]*sessionStream)}
	go func() {
		defer close(s.done)
		defer cancel()
		s.receiveLoop()
	}()
	return s, nil
}

func (s *session) hasEnded() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err != nil
}

// subscribe adds a subscription to the session. As with a real streaming call, errors are
// reported by the Recv method of the returned stream.
func (s *session) subscribe(ctx context.Context, request *fanfarev1.SubscribeRequest) (*sessionStream, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastID++
	stream := &sessionStream{done: ctx.Done(), ctxErr: ctx.Err, session: s, id: s.lastID, changed: make(chan struct{}, 1)}
	if s.err != nil {
		stream.end(s.err)
		return stream, nil
	}
	s.streams[stream.id] = stream
	_ = s.call.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{
		Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: stream.id, Request: request, Credit: proto.Uint64(sessionCredit)},
	}}) // if Send fails, the receive loop gets the error from Recv
	context.AfterFunc(ctx, func() { s.unsubscribe(stream) })
	return stream, nil
}

func (s *session) unsubscribe(stream *sessionStream) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.streams[stream.id] == stream {
		_ = s.call.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Unsubscribe{
			Unsubscribe: &fanfarev1.SessionUnsubscribe{SubscriptionId: stream.id},
		}})
	}
}

func (s *session) grantCredit(stream *sessionStream, bytes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.streams[stream.id] == stream {
		_ = s.call.Send(&fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Credit{
			Credit: &fanfarev1.SessionCredit{SubscriptionId: stream.id, Bytes: uint64(bytes)},
		}})
	}
}

func (s *session) receiveLoop() {
	for {
		response, err := s.call.Recv()
		if errors.Is(err, io.EOF) {
			err = status.Error(codes.Unavailable, "the session ended")
		}
		if err == nil {
			err = s.dispatch(response)
		}
		if err != nil {
			s.end(err)
			return
		}
	}
}

func (s *session) end(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = err
	for _, stream := range s.streams {
		stream.end(err)
	}
	clear(s.streams)
}

// dispatch delivers a response to its subscriptions. A Status notice without
// subscription IDs applies to every subscription.
func (s *session) dispatch(response *fanfarev1.SessionResponse) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(response.GetSubscriptionIds()) == 0 {
		for _, stream := range s.streams {
			if response.GetStatus() != nil {
				stream.enqueue(toSubscribeResponse(response))
			}
		}
		return nil
	}
	for _, id := range response.GetSubscriptionIds() {
		stream := s.streams[id]
		if stream == nil {
			return status.Errorf(codes.Internal, "response %v has unknown subscription ID %d", response, id)
		}
		switch n := response.GetNotice().(type) {
		case *fanfarev1.SessionResponse_Unsubscribed:
			stream.end(status.FromContextError(stream.ctxErr()).Err())
		case *fanfarev1.SessionResponse_Ended:
			stream.end(statusError(n.Ended.GetError()))
		case *fanfarev1.SessionResponse_Closed:
			stream.enqueue(toSubscribeResponse(response))
			stream.end(io.EOF)
		default:
			stream.enqueue(toSubscribeResponse(response))
			continue
		}
		delete(s.streams, id)
	}
	return nil
}

func toSubscribeResponse(response *fanfarev1.SessionResponse) *fanfarev1.SubscribeResponse {
	out := &fanfarev1.SubscribeResponse{Frames: response.GetFrames(), ResumeToken: response.GetResumeToken()}
	switch n := response.GetNotice().(type) {
	case *fanfarev1.SessionResponse_Subscribed:
		out.Notice = &fanfarev1.SubscribeResponse_Subscribed{Subscribed: n.Subscribed}
	case *fanfarev1.SessionResponse_CaughtUp:
		out.Notice = &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: n.CaughtUp}
	case *fanfarev1.SessionResponse_Gap:
		out.Notice = &fanfarev1.SubscribeResponse_Gap{Gap: n.Gap}
	case *fanfarev1.SessionResponse_Status:
		out.Notice = &fanfarev1.SubscribeResponse_Status{Status: n.Status}
	case *fanfarev1.SessionResponse_Closed:
		out.Notice = &fanfarev1.SubscribeResponse_Closed{Closed: n.Closed}
	}
	return out
}

// statusError converts an error from a Session response to the equivalent gRPC status
// error.
func statusError(e *fanfarev1.Error) error {
	info := &errdetails.ErrorInfo{Domain: service.ErrorDomain, Reason: service.ReasonName(e.GetReason())}
	if p := e.GetPosition(); p != nil {
		info.Metadata = map[string]string{"position": positionOf(p).String()}
	}
	details := []protoadapt.MessageV1{info}
	if e.GetRetryIn() != nil {
		details = append(details, &errdetails.RetryInfo{RetryDelay: e.GetRetryIn()})
	}
	st, err := status.New(codes.Code(e.GetCode()), e.GetMessage()).WithDetails(details...)
	if err != nil {
		return fmt.Errorf("%v: %w", e, err)
	}
	return st.Err()
}

// sessionStream presents one subscription of a session as a Subscribe call.
type sessionStream struct {
	grpc.ClientStream // always nil, so methods not defined below panic
	// done and ctxErr come from the context passed to Subscribe.
	done    <-chan struct{}
	ctxErr  func() error
	session *session
	id      uint32
	// changed wakes Recv when queue or err changes.
	changed chan struct{}

	mu    sync.Mutex // guards the fields below
	queue []*fanfarev1.SubscribeResponse
	err   error
}

func (stream *sessionStream) enqueue(response *fanfarev1.SubscribeResponse) {
	stream.mu.Lock()
	defer stream.mu.Unlock()
	stream.queue = append(stream.queue, response)
	stream.notify()
}

func (stream *sessionStream) end(err error) {
	stream.mu.Lock()
	defer stream.mu.Unlock()
	stream.err = err
	stream.notify()
}

func (stream *sessionStream) notify() {
	wait.Signal(stream.changed)
}

// Recv implements grpc.ServerStreamingClient.
func (stream *sessionStream) Recv() (*fanfarev1.SubscribeResponse, error) {
	for {
		response, err := stream.tryDequeue()
		if len(response.GetFrames()) > 0 {
			stream.session.grantCredit(stream, proto.Size(&fanfarev1.SubscribeResponse{Frames: response.GetFrames()}))
		}
		if response != nil || err != nil {
			return response, err
		}
		select {
		case <-stream.changed:
		case <-stream.done:
			return nil, status.FromContextError(stream.ctxErr()).Err()
		}
	}
}

func (stream *sessionStream) tryDequeue() (*fanfarev1.SubscribeResponse, error) {
	stream.mu.Lock()
	defer stream.mu.Unlock()
	if len(stream.queue) == 0 {
		return nil, stream.err
	}
	response := stream.queue[0]
	stream.queue = stream.queue[1:]
	return response, nil
}

// Header implements grpc.ClientStream.
func (stream *sessionStream) Header() (metadata.MD, error) { return nil, nil }
