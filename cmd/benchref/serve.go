package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	codecproto "google.golang.org/grpc/encoding/proto" // registers the protobuf codec that newCodec wraps
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	// maxConcurrentStreams is the limit on HTTP/2 streams per connection. It is high enough
	// for any benchmark to use a single connection.
	maxConcurrentStreams = 100_000
	// defaultBuffer is the default number of frames buffered per subscription. The
	// benchmark's publisher never gets further ahead of a subscriber than this, so it never
	// blocks. A larger buffer would inflate memory per idle subscription.
	defaultBuffer = 64
)

type serveOptions struct {
	mode    string
	listen  string
	backlog int
	buffer  int
}

func serveCommand() *cobra.Command {
	var o serveOptions
	cmd := &cobra.Command{
		Use:   "serve",
		Short: "Run a minimal in-memory fan-out server",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			enc, err := encoderFor(o.mode)
			if err != nil {
				return err
			}
			if o.backlog < 0 || o.buffer < 0 {
				return fmt.Errorf("--backlog and --buffer must not be negative")
			}
			l, err := net.Listen("tcp", o.listen)
			if err != nil {
				return err
			}
			fmt.Fprintln(cmd.OutOrStdout(), "serving on", l.Addr())
			return serve(cmd.Context(), l, newHub(enc, o.backlog, o.buffer))
		},
	}
	cmd.Flags().StringVar(&o.mode, "mode", "bare", "\"bare\" (encode each frame once) or \"naive\" (encode per subscriber)")
	cmd.Flags().StringVar(&o.listen, "listen", "127.0.0.1:0", "address to listen on")
	cmd.Flags().IntVar(&o.backlog, "backlog", 0, "frames per stream to keep for replay")
	cmd.Flags().IntVar(&o.buffer, "buffer", defaultBuffer, "messages buffered per subscription before publishers block")
	return cmd
}

// serve runs the server until ctx ends, then aborts all calls.
func serve(ctx context.Context, l net.Listener, h *hub) error {
	g := grpc.NewServer(grpc.ForceServerCodecV2(newCodec()), grpc.MaxConcurrentStreams(maxConcurrentStreams))
	fanfarev1.RegisterFanfareServiceServer(g, &server{hub: h})
	stop := context.AfterFunc(ctx, g.Stop)
	defer stop()
	return g.Serve(l)
}

// server implements the publish and subscribe methods of FanfareService.
type server struct {
	fanfarev1.UnimplementedFanfareServiceServer
	hub *hub
}

// Publish implements fanfarev1.FanfareServiceServer.
func (s *server) Publish(_ context.Context, r *fanfarev1.PublishRequest) (*fanfarev1.PublishResponse, error) {
	if err := validateFrame(r.GetFrame()); err != nil {
		return nil, err
	}
	return s.hub.publish(r.GetFrame())
}

// PublishBatch implements fanfarev1.FanfareServiceServer.
func (s *server) PublishBatch(_ context.Context, r *fanfarev1.PublishBatchRequest) (*fanfarev1.PublishBatchResponse, error) {
	for _, f := range r.GetFrames() {
		if err := validateFrame(f); err != nil {
			return nil, err
		}
	}
	response := &fanfarev1.PublishBatchResponse{Results: make([]*fanfarev1.PublishResponse, 0, len(r.GetFrames()))}
	for _, f := range r.GetFrames() {
		result, err := s.hub.publish(f)
		if err != nil {
			return nil, err
		}
		response.Results = append(response.Results, result)
	}
	return response, nil
}

func validateFrame(f *fanfarev1.FrameInput) error {
	if f.GetChannel() == "" {
		return status.Error(codes.InvalidArgument, "frame.channel is empty")
	}
	// Idempotency keys that a client generated automatically are accepted but ignored,
	// because the benchmark never retries.
	if f.GetEphemeral() || f.GetIdempotencyKey() != "" && !f.GetGeneratedKey() || f.ExpectedSequence != nil || f.ExpectedEpoch != nil {
		return status.Error(codes.Unimplemented, "ephemeral frames, idempotency keys and expected positions are not supported")
	}
	return nil
}

// Subscribe implements fanfarev1.FanfareServiceServer.
func (s *server) Subscribe(r *fanfarev1.SubscribeRequest, call grpc.ServerStreamingServer[fanfarev1.SubscribeResponse]) error {
	if r.GetChannel() == "" {
		return status.Error(codes.InvalidArgument, "channel is empty")
	}
	sub, initialMessages := s.hub.subscribe(r)
	defer sub.unsubscribe()
	if err := initialMessages.send(call, s.hub.encoder); err != nil {
		return err
	}
	for {
		select {
		case m := <-sub.messages:
			if err := call.SendMsg(m.content); err != nil {
				return err
			}
		case <-call.Context().Done():
			return status.FromContextError(call.Context().Err()).Err()
		}
	}
}

// maxMessageBytes matches Fanfare's limit for a batch of replayed frames.
const maxMessageBytes = 64 << 10

type streamName struct{ channel, scope string }

// hub is the reference server's in-memory state. Streams are never removed.
type hub struct {
	encoder encoder
	backlog int // frames kept per stream
	buffer  int // channel capacity per subscription
	epoch   uint64

	mu      sync.RWMutex // guards streams; never held together with stream.mu
	streams map[streamName]*stream
}

// stream holds a backlog and its subscriptions.
type stream struct {
	hub *hub

	// mu keeps channel sends in sequence order. A publisher holds it while blocked on a
	// full channel.
	mu            sync.Mutex
	head          uint64
	recent        []*message // the newest frames, up to 2*hub.backlog; elements are never overwritten
	subscriptions []*subscription
}

// message is a frame shared by subscriptions. Their Go channels carry *message instead of
// the content itself, because a pointer needs half as much buffer memory as an interface
// value.
type message struct {
	content any // the argument to SendMsg
	size    int // encoded size in bytes
}

// subscription is one Subscribe call.
type subscription struct {
	stream   *stream
	index    int // index in stream.subscriptions; guarded by stream.mu
	messages chan *message
	done     chan struct{} // closed when the subscriber stops reading
}

func newHub(enc encoder, backlog, buffer int) *hub {
	return &hub{
		encoder: enc, backlog: backlog, buffer: buffer,
		epoch:   rand.Uint64()>>2 | 1<<62, // encodes to as many bytes as a typical Fanfare epoch
		streams: make(map[streamName]*stream),
	}
}

func (h *hub) stream(name streamName) *stream {
	h.mu.RLock()
	s := h.streams[name]
	h.mu.RUnlock()
	if s != nil {
		return s
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.streams[name] == nil {
		h.streams[name] = &stream{hub: h}
	}
	return h.streams[name]
}

// publish assigns a sequence and sends the frame to every subscription, blocking on full
// channels.
func (h *hub) publish(f *fanfarev1.FrameInput) (*fanfarev1.PublishResponse, error) {
	s := h.stream(streamName{f.GetChannel(), f.GetScope()})
	s.mu.Lock()
	defer s.mu.Unlock()
	position := h.position(s.head + 1)
	m, err := h.encoder.newMessage(&fanfarev1.Frame{
		Position: position, Created: timestamppb.Now(),
		Payload: f.GetPayload(), ContentType: f.GetContentType(), EventType: f.GetEventType(), Headers: f.GetHeaders(),
	})
	if err != nil {
		return nil, err
	}
	s.head++
	if h.backlog > 0 {
		s.appendToBacklog(m)
	}
	for _, sub := range s.subscriptions {
		select {
		case sub.messages <- m:
		default:
			select {
			case sub.messages <- m:
			case <-sub.done:
			}
		}
	}
	return &fanfarev1.PublishResponse{Position: position}, nil
}

// position returns the position of the frame with the given sequence number. Sequence 0
// precedes the first frame and has the zero position.
func (h *hub) position(sequence uint64) *fanfarev1.Position {
	if sequence == 0 {
		return &fanfarev1.Position{}
	}
	return &fanfarev1.Position{Epoch: h.epoch, Sequence: sequence}
}

// appendToBacklog stores m for replay. To drop old frames it allocates a new slice,
// because subscriptions may still be replaying from the old slice.
func (s *stream) appendToBacklog(m *message) {
	if len(s.recent) >= 2*s.hub.backlog {
		s.recent = slices.Clone(s.recent[len(s.recent)-s.hub.backlog+1:])
	}
	s.recent = append(s.recent, m)
}

// preamble is everything that a subscription receives before live frames.
type preamble struct {
	subscribed *fanfarev1.Subscribed
	replay     []*message
	caughtUp   *fanfarev1.Position
}

// subscribe registers a subscription. Frames that were already published are returned in
// the preamble, and later frames are sent to sub.messages.
func (h *hub) subscribe(r *fanfarev1.SubscribeRequest) (*subscription, preamble) {
	sub := &subscription{
		stream:   h.stream(streamName{r.GetChannel(), r.GetScope()}),
		messages: make(chan *message, h.buffer),
		done:     make(chan struct{}),
	}
	s := sub.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	sub.index = len(s.subscriptions)
	s.subscriptions = append(s.subscriptions, sub)
	replayable := s.recent[max(0, len(s.recent)-h.backlog):]
	oldest := s.head - uint64(len(replayable)) + 1
	after := min(max(requestedStart(r, s.head), oldest-1), s.head)
	return sub, preamble{
		subscribed: &fanfarev1.Subscribed{Head: h.position(s.head), Oldest: oldest, ResumeAfter: h.position(after), Resumed: r.GetAfter() != nil},
		replay:     replayable[after-(oldest-1):],
		caughtUp:   h.position(s.head),
	}
}

// requestedStart returns the sequence number just before the first frame that r asks for,
// whether or not that frame is still in the backlog.
func requestedStart(r *fanfarev1.SubscribeRequest, head uint64) uint64 {
	switch from := r.GetStart().(type) {
	case *fanfarev1.SubscribeRequest_Live:
		return head
	case *fanfarev1.SubscribeRequest_After:
		return from.After.GetSequence()
	case *fanfarev1.SubscribeRequest_Last:
		return head - min(from.Last, head)
	}
	return 0
}

// send sends the Subscribed notice, the replayed frames in batches, and the CaughtUp notice.
func (p preamble) send(call grpc.ServerStream, enc encoder) error {
	err := call.SendMsg(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{Subscribed: p.subscribed}})
	if err != nil {
		return err
	}
	for rest := p.replay; len(rest) > 0; {
		n, size := 1, rest[0].size
		for n < len(rest) && size+rest[n].size <= maxMessageBytes {
			size += rest[n].size
			n++
		}
		if err := call.SendMsg(enc.join(rest[:n])); err != nil {
			return err
		}
		rest = rest[n:]
	}
	return call.SendMsg(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_CaughtUp{CaughtUp: &fanfarev1.CaughtUp{Position: p.caughtUp}}})
}

func (sub *subscription) unsubscribe() {
	close(sub.done) // before locking, because a publisher blocked on sub.messages holds s.mu
	s := sub.stream
	s.mu.Lock()
	defer s.mu.Unlock()
	last := s.subscriptions[len(s.subscriptions)-1]
	s.subscriptions[sub.index] = last
	last.index = sub.index
	s.subscriptions[len(s.subscriptions)-1] = nil
	s.subscriptions = s.subscriptions[:len(s.subscriptions)-1]
}

// encoder is the strategy for encoding frames: once per frame, or once per subscriber.
type encoder interface {
	// newMessage prepares a frame that many subscriptions will send concurrently.
	newMessage(*fanfarev1.Frame) (*message, error)
	// join combines frames into one argument for SendMsg.
	join(messages []*message) any
}

func encoderFor(mode string) (encoder, error) {
	switch mode {
	case "bare":
		return encodeOnce{}, nil
	case "naive":
		return encodePerSubscriber{}, nil
	}
	return nil, fmt.Errorf("invalid --mode %q: must be \"bare\" or \"naive\"", mode)
}

// encodedResponse is a serialized SubscribeResponse. Subscriptions can share it, because
// grpc-go never frees or reuses a mem.SliceBuffer.
type encodedResponse struct{ buffers mem.BufferSlice }

// encodeOnce encodes each frame when it is published.
type encodeOnce struct{}

func (encodeOnce) newMessage(f *fanfarev1.Frame) (*message, error) {
	b, err := proto.Marshal(&fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}})
	if err != nil {
		return nil, err
	}
	return &message{&encodedResponse{mem.BufferSlice{mem.SliceBuffer(b)}}, len(b)}, nil
}

// join concatenates the encoded messages. Protobuf decodes the result as one message that
// contains all of the frames.
func (encodeOnce) join(messages []*message) any {
	joined := &encodedResponse{make(mem.BufferSlice, 0, len(messages))}
	for _, m := range messages {
		joined.buffers = append(joined.buffers, m.content.(*encodedResponse).buffers...)
	}
	return joined
}

// encodePerSubscriber leaves encoding to each subscription's SendMsg.
type encodePerSubscriber struct{}

func (encodePerSubscriber) newMessage(f *fanfarev1.Frame) (*message, error) {
	m := &fanfarev1.SubscribeResponse{Frames: []*fanfarev1.Frame{f}}
	return &message{m, proto.Size(m)}, nil
}

func (encodePerSubscriber) join(messages []*message) any {
	joined := &fanfarev1.SubscribeResponse{Frames: make([]*fanfarev1.Frame, 0, len(messages))}
	for _, m := range messages {
		joined.Frames = append(joined.Frames, m.content.(*fanfarev1.SubscribeResponse).GetFrames()...)
	}
	return joined
}

// codec is the protobuf codec, except that it sends an *encodedResponse as is.
type codec struct{ encoding.CodecV2 }

func newCodec() codec { return codec{encoding.GetCodecV2(codecproto.Name)} }

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	if m, ok := v.(*encodedResponse); ok {
		return m.buffers, nil
	}
	return c.CodecV2.Marshal(v)
}
