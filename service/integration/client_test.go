package integration

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	gapAhead        = fanfarev1.GapReason_GAP_REASON_AHEAD
	gapEpochChanged = fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED
	gapTrimmed      = fanfarev1.GapReason_GAP_REASON_TRIMMED
	gapEphemeral    = fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
)

func fromOldest(s backlog.StreamName) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope}
}

func live(s backlog.StreamName) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope, Start: &fanfarev1.SubscribeRequest_Live{Live: true}}
}

func after(s backlog.StreamName, p backlog.Position) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope, Start: &fanfarev1.SubscribeRequest_After{After: toProto(p)}}
}

func lastN(s backlog.StreamName, n uint64) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: s.Channel, Scope: s.Scope, Start: &fanfarev1.SubscribeRequest_Last{Last: n}}
}

// subscription is the client side of a Subscribe call. It reads only on demand, so a test
// can simulate a stalled client by not reading. Every read verifies that durable frames
// are contiguous and that heartbeats carry the current position.
type subscription struct {
	t      *testing.T
	call   grpc.ServerStreamingClient[fanfarev1.SubscribeResponse]
	cancel context.CancelFunc

	subscribed *fanfarev1.Subscribed
	position   backlog.Position               // the resume position after all responses read so far
	frames     []*fanfarev1.Frame             // read but not yet consumed
	notices    []*fanfarev1.SubscribeResponse // excluding Subscribed and Heartbeat
	heartbeats int
}

// trySubscribe opens a subscription and waits for Subscribed.
func (fx *fixture) trySubscribe(ctx context.Context, client fanfarev1.FanfareServiceClient, request *fanfarev1.SubscribeRequest) (sub *subscription, err error) {
	sub = &subscription{t: fx.t}
	ctx, sub.cancel = context.WithCancel(ctx)
	if sub.call, err = client.Subscribe(ctx, request); err == nil {
		err = sub.recv()
	}
	if err == nil && sub.subscribed == nil {
		err = errors.New("first response is not Subscribed")
	}
	if err != nil {
		sub.cancel()
	}
	return sub, err
}

func (fx *fixture) subscribeVia(client fanfarev1.FanfareServiceClient, request *fanfarev1.SubscribeRequest) *subscription {
	fx.t.Helper()
	sub, err := fx.trySubscribe(fx.ctx, client, request)
	require.NoError(fx.t, err)
	return sub
}

func (fx *fixture) subscribe(request *fanfarev1.SubscribeRequest) *subscription {
	fx.t.Helper()
	return fx.subscribeVia(fx.replicaB.Client, request)
}

// subscribeError returns the error, if any, with which replica B rejects request.
func (fx *fixture) subscribeError(request *fanfarev1.SubscribeRequest) error {
	sub, err := fx.trySubscribe(fx.ctx, fx.replicaB.Client, request)
	sub.cancel()
	return err
}

// resume subscribes after p and requires that the server resumes from p.
func (fx *fixture) resume(s backlog.StreamName, p backlog.Position) *subscription {
	fx.t.Helper()
	sub := fx.subscribe(after(s, p))
	require.True(fx.t, sub.subscribed.GetResumed(), "resumed after %s", p)
	require.Equal(fx.t, p.Sequence, sub.position.Sequence)
	return sub
}

// subscribeN opens n subscriptions concurrently, cycling through requests.
func (fx *fixture) subscribeN(client fanfarev1.FanfareServiceClient, n int, requests ...*fanfarev1.SubscribeRequest) []*subscription {
	fx.t.Helper()
	subs := make([]*subscription, n)
	concurrently(fx.t, n, func(i int) (err error) {
		subs[i], err = fx.trySubscribe(fx.ctx, client, requests[i%len(requests)])
		return err
	})
	return subs
}

// liveRequests returns a live-only SubscribeRequest for each of the first n streams.
func liveRequests(n int) []*fanfarev1.SubscribeRequest {
	return makeSlice(n, func(i int) *fanfarev1.SubscribeRequest { return live(nthStream(i)) })
}

// publishAndExpectMarker publishes a marker frame to s and requires that each subscription
// receives it next, which proves that no other frame was pending.
func (fx *fixture) publishAndExpectMarker(s backlog.StreamName, subs ...*subscription) {
	fx.t.Helper()
	fx.publish(durable(s, "marker"))
	for _, sub := range subs {
		sub.requirePayloads("marker")
	}
}

func (s *subscription) recv() error {
	response, err := s.call.Recv()
	if err != nil {
		return err
	}
	for _, frame := range response.GetFrames() {
		if frame.GetEphemeral() && frame.GetPosition() == nil {
			continue
		}
		if frame.GetEphemeral() || frame.GetPosition().GetSequence() != s.position.Sequence+1 {
			return fmt.Errorf("unexpected frame position %v after %s", frame.GetPosition(), s.position)
		}
		s.position = toPosition(frame.GetPosition())
	}
	s.frames = append(s.frames, response.GetFrames()...)
	switch notice := response.GetNotice().(type) {
	case nil:
	case *fanfarev1.SubscribeResponse_Subscribed:
		s.subscribed, s.position = notice.Subscribed, toPosition(notice.Subscribed.GetResumeAfter())
	case *fanfarev1.SubscribeResponse_Heartbeat:
		s.heartbeats++
		if p := notice.Heartbeat.GetPosition(); p.GetSequence() != s.position.Sequence {
			return fmt.Errorf("heartbeat has position %v, want %s", p, s.position)
		}
	case *fanfarev1.SubscribeResponse_Gap:
		s.position = toPosition(notice.Gap.GetResumeAfter())
		s.notices = append(s.notices, response)
	default:
		s.notices = append(s.notices, response)
	}
	return nil
}

func (s *subscription) readUntil(done func() bool) error {
	for !done() {
		if err := s.recv(); err != nil {
			return err
		}
	}
	return nil
}

// readToEnd returns the error that ends the call, which is io.EOF for status OK.
func (s *subscription) readToEnd() error { return s.readUntil(func() bool { return false }) }

// skipTo discards frames until it reaches a sequence number. A Gap is an error.
func (s *subscription) skipTo(sequence uint64) error {
	err := s.readUntil(func() bool {
		s.frames = nil
		return s.position.Sequence >= sequence
	})
	if gaps := s.gaps(); err == nil && len(gaps) > 0 {
		return fmt.Errorf("unexpected gaps: %v", gaps)
	}
	return err
}

// tryNext consumes the next n frames.
func (s *subscription) tryNext(n int) ([]*fanfarev1.Frame, error) {
	if err := s.readUntil(func() bool { return len(s.frames) >= n }); err != nil {
		return nil, fmt.Errorf("after %d of %d frames: %w", len(s.frames), n, err)
	}
	frames := s.frames[:n]
	s.frames = s.frames[n:]
	return frames, nil
}

func (s *subscription) next(n int) []*fanfarev1.Frame {
	s.t.Helper()
	frames, err := s.tryNext(n)
	require.NoError(s.t, err)
	return frames
}

// payloads returns the frames' payloads with their padding removed.
func payloads(frames []*fanfarev1.Frame) []string {
	return makeSlice(len(frames), func(i int) string { return strings.TrimRight(string(frames[i].GetPayload()), " ") })
}

func (s *subscription) requirePayloads(want ...string) {
	s.t.Helper()
	require.Equal(s.t, want, payloads(s.next(len(want))))
}

// requireSequences requires that the next frames are durable and have the sequence
// numbers in [first, last].
func (s *subscription) requireSequences(first, last uint64) {
	s.t.Helper()
	for i, frame := range s.next(int(last + 1 - first)) {
		require.Equal(s.t, first+uint64(i), frame.GetPosition().GetSequence())
	}
}

// awaitNotice returns the first matching notice, reading more responses if necessary.
func (s *subscription) awaitNotice(match func(*fanfarev1.SubscribeResponse) bool) *fanfarev1.SubscribeResponse {
	s.t.Helper()
	require.NoError(s.t, s.readUntil(func() bool { return slices.ContainsFunc(s.notices, match) }), "notices: %v", s.notices)
	return s.notices[slices.IndexFunc(s.notices, match)]
}

func (s *subscription) awaitCaughtUp() {
	s.t.Helper()
	s.awaitNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetCaughtUp() != nil })
}

// requireGap waits for the first Gap and checks its reason.
func (s *subscription) requireGap(reason fanfarev1.GapReason) *fanfarev1.Gap {
	s.t.Helper()
	gap := s.awaitNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetGap() != nil }).GetGap()
	require.Equal(s.t, reason, gap.GetReason())
	return gap
}

func (s *subscription) gaps() (reasons []fanfarev1.GapReason) {
	for _, notice := range s.notices {
		if gap := notice.GetGap(); gap != nil {
			reasons = append(reasons, gap.GetReason())
		}
	}
	return reasons
}

// requireFinalNotice checks that the last notice satisfies match and that no earlier
// notice does.
func (s *subscription) requireFinalNotice(match func(*fanfarev1.SubscribeResponse) bool) *fanfarev1.SubscribeResponse {
	s.t.Helper()
	require.NotEmpty(s.t, s.notices)
	require.Equal(s.t, len(s.notices)-1, slices.IndexFunc(s.notices, match), "notices: %v", s.notices)
	return s.notices[len(s.notices)-1]
}

// requireClosed reads to the end of the call. It checks that all frames up to last
// arrived, followed by a Closed notice, and that the call ended with status OK.
func (s *subscription) requireClosed(last backlog.Position) {
	s.t.Helper()
	require.ErrorIs(s.t, s.readToEnd(), io.EOF)
	closed := s.requireFinalNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetClosed() != nil }).GetClosed()
	require.Equal(s.t, last, toPosition(closed.GetLast()))
	require.Equal(s.t, last, s.position)
}

// requireReconnect checks that the server asks the client to reconnect. The server must send
// a Reconnect notice with the resume position, and then end the call with UNAVAILABLE.
func (s *subscription) requireReconnect(reason string) {
	s.t.Helper()
	err := s.readToEnd()
	requireStatus(s.t, err, codes.Unavailable, reason)
	reconnect := s.requireFinalNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetReconnect() != nil }).GetReconnect()
	require.Equal(s.t, s.position, toPosition(reconnect.GetResumeAfter()))
	_, retryIn := statusDetails(err)
	require.Equal(s.t, retryIn, reconnect.GetRetryIn().AsDuration())
	require.Positive(s.t, retryIn)
	require.LessOrEqual(s.t, retryIn, time.Second)
}

// requireEvicted requires that the call ends with a SLOW_SUBSCRIBER error that includes
// the resume position.
func (s *subscription) requireEvicted() {
	s.t.Helper()
	err := s.readToEnd()
	requireStatus(s.t, err, codes.ResourceExhausted, "SLOW_SUBSCRIBER")
	info, _ := statusDetails(err)
	require.Equal(s.t, s.position.String(), info.GetMetadata()["position"])
}

// clientConn is a client with its own connection. Its HTTP/2 stream window is fixed at
// 64 KiB, so an unread call quickly causes backpressure.
type clientConn struct {
	fanfarev1.FanfareServiceClient
	*grpc.ClientConn
	socket atomic.Pointer[net.TCPConn]
}

func dial(t *testing.T, addr string, options ...grpc.DialOption) *clientConn {
	t.Helper()
	c := &clientConn{}
	var err error
	c.ClientConn, err = grpc.NewClient("passthrough:///"+addr, append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(64 << 10),
		grpc.WithStaticConnWindowSize(1 << 20),
		wrapSocket(func(conn net.Conn) net.Conn {
			c.socket.Store(conn.(*net.TCPConn))
			return conn
		}),
	}, options...)...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	c.FanfareServiceClient = fanfarev1.NewFanfareServiceClient(c.ClientConn)
	return c
}

// reset aborts the connection with a TCP RST.
func (c *clientConn) reset() {
	if socket := c.socket.Load(); socket != nil {
		_ = socket.SetLinger(0)
		_ = socket.Close()
	}
	_ = c.Close()
}

func wrapSocket(wrap func(net.Conn) net.Conn) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
		if err != nil {
			return nil, err
		}
		return wrap(conn), nil
	})
}

// rawClient is a minimal HTTP/2 client that records what the server sends. It answers
// pings but never replenishes its flow-control windows. RFC 9113, section 5.2, allows
// this.
type rawClient struct {
	t *testing.T

	mu     sync.Mutex // guards state and writes to framer
	framer *http2.Framer
	state  rawState
}

type rawState struct {
	closed             bool
	pings, pingReplies int
	succeeded          int // calls that ended with status OK
	goAways            []http2.ErrCode
	// Reconnect notices, counted before and after the first GOAWAY.
	reconnectsBeforeGoAway, reconnectsAfterGoAway int
}

func dialRaw(t *testing.T, addr string) *rawClient {
	t.Helper()
	conn, err := net.Dial("tcp", addr)
	require.NoError(t, err)
	c := &rawClient{t: t, framer: http2.NewFramer(conn, conn)}
	c.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	require.NoError(t, c.framer.WriteSettings())
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			frame, err := c.framer.ReadFrame()
			c.handle(frame, err)
			if err != nil {
				return
			}
		}
	}()
	t.Cleanup(func() {
		_ = conn.Close()
		<-done
	})
	return c
}

func (c *rawClient) handle(frame http2.Frame, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.state.closed = err != nil
	switch f := frame.(type) {
	case *http2.PingFrame:
		if f.IsAck() {
			c.state.pingReplies++
		} else {
			c.state.pings++
			_ = c.framer.WritePing(true, f.Data)
		}
	case *http2.GoAwayFrame:
		c.state.goAways = append(c.state.goAways, f.ErrCode)
	case *http2.MetaHeadersFrame:
		if slices.Contains(f.Fields, hpack.HeaderField{Name: "grpc-status", Value: "0"}) {
			c.state.succeeded++
		}
	case *http2.DataFrame:
		const (
			prefixBytes  = 5        // length of the gRPC message header
			reconnectTag = 8<<3 | 2 // protobuf tag of SubscribeResponse.reconnect: field 8, length-delimited
		)
		switch data := f.Data(); {
		case len(data) <= prefixBytes || data[prefixBytes] != reconnectTag:
		case len(c.state.goAways) == 0:
			c.state.reconnectsBeforeGoAway++
		default:
			c.state.reconnectsAfterGoAway++
		}
	}
}

// await waits until the state satisfies condition, and returns that state.
func (c *rawClient) await(description string, condition func(rawState) bool) (state rawState) {
	c.t.Helper()
	testenv.Eventually(c.t, description, func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		state = c.state
		return condition(state)
	})
	return state
}

func (c *rawClient) awaitClosed() rawState {
	c.t.Helper()
	return c.await("the server to close the connection", func(s rawState) bool { return s.closed })
}

func (c *rawClient) write(writeFrames func(*http2.Framer) error) {
	c.t.Helper()
	c.mu.Lock()
	defer c.mu.Unlock()
	require.NoError(c.t, writeFrames(c.framer))
}

// startCalls starts n identical calls with the stream IDs 1, 3, 5 and so on.
func (c *rawClient) startCalls(n uint32, method string, request proto.Message) {
	c.t.Helper()
	body, err := proto.Marshal(request)
	require.NoError(c.t, err)
	message := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for _, field := range []hpack.HeaderField{
		{Name: ":method", Value: "POST"},
		{Name: ":scheme", Value: "http"},
		{Name: ":path", Value: method},
		{Name: ":authority", Value: "fanfare"},
		{Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	} {
		require.NoError(c.t, encoder.WriteField(field))
	}
	for i := range n {
		c.write(func(f *http2.Framer) error {
			err := f.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*i + 1, BlockFragment: headers.Bytes(), EndHeaders: true})
			return errors.Join(err, f.WriteData(2*i+1, true, message))
		})
	}
}
