package grpcsend

import (
	"bytes"
	"context"
	"io"
	"net"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// These tests check the assumptions in the package documentation against real grpc-go.
// Each test is named after one assumption in doc.go.

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	// clientWindow is the client's HTTP/2 receive window for each stream.
	clientWindow = 64 << 10
)

// testCall gives a test both ends of a streaming call.
type testCall struct {
	t          *testing.T
	clientConn *grpc.ClientConn
	client     grpc.ClientStream
	server     grpc.ServerStream
	conn       *Conn
	// cancel cancels the call from the client. Closing finish makes the handler return.
	cancel context.CancelFunc
	finish chan struct{}
}

// startServer returns a function that starts calls on one connection to a new server.
func startServer(t *testing.T) (startCall func() *testCall) {
	calls := make(chan *testCall)
	server := grpc.NewServer(append(ServerOptions(insecure.NewCredentials(), newTestLimiter(100)),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			c := &testCall{t: t, server: stream, finish: make(chan struct{})}
			calls <- c
			select {
			case <-c.finish:
			case <-stream.Context().Done():
			}
			return nil
		}))...)
	listener := bufconn.Listen(1 << 20)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)

	clientConn, err := grpc.NewClient("passthrough:///test",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(clientWindow),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }))
	require.NoError(t, err)
	t.Cleanup(func() { _ = clientConn.Close() })

	return func() *testCall {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		t.Cleanup(cancel)
		client, err := clientConn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/test.Service/Method")
		require.NoError(t, err)
		synctest.Wait()
		select {
		case c := <-calls:
			c.clientConn, c.client, c.cancel = clientConn, client, cancel
			c.conn, err = FromContext(c.server.Context())
			require.NoError(t, err)
			return c
		default:
			t.Fatalf("the call did not reach its handler: %v", client.RecvMsg(&wrapperspb.BytesValue{}))
			return nil
		}
	}
}

// startStalledCall returns a call whose receive window is filled by exactly one message,
// so that grpc-go can write nothing more until the client reads.
func startStalledCall(t *testing.T) *testCall {
	c := startServer(t)()
	c.send(NewTracker(c.conn), clientWindow-grpcHeaderBytes)
	return c
}

// startSend starts sending a message with the given encoded size. It waits until SendMsg
// either returns or blocks. The returned channel holds SendMsg's result, or is empty if
// SendMsg is blocked.
func (c *testCall) startSend(tracker *Tracker, size int) chan error {
	value := wrapperspb.Bytes(make([]byte, size))
	for proto.Size(value) > size {
		value.Value = value.Value[1:]
	}
	result := make(chan error, 1)
	go func() { result <- c.server.SendMsg(&Message{Proto: value, Tracker: tracker}) }()
	synctest.Wait()
	return result
}

func (c *testCall) send(tracker *Tracker, size int) {
	c.t.Helper()
	result := c.startSend(tracker, size)
	require.Len(c.t, result, 1, "SendMsg of %d bytes blocked; has grpc-go's write quota shrunk?", size)
	require.NoError(c.t, <-result)
}

func (c *testCall) receive() error {
	defer synctest.Wait()
	return c.client.RecvMsg(&wrapperspb.BytesValue{})
}

func TestGRPC_WriteQuota(t *testing.T) {
	require.Less(t, (MaxInFlight-1)*(MaxMessageBytes+MaxSuffixBytes+grpcHeaderBytes), WriteQuota)
	synctest.Test(t, func(t *testing.T) {
		c := startStalledCall(t)
		tracker := NewTracker(c.conn)
		c.send(tracker, WriteQuota-grpcHeaderBytes-1)
		c.send(tracker, 1<<20) // while any quota remains, grpc-go accepts a message of any size
		require.Empty(t, c.startSend(tracker, 0), "SendMsg should block once the quota is used up")
	})
}

func TestGRPC_BufferLifetime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStalledCall(t)
		tracker := NewTracker(c.conn)
		c.send(tracker, 100)
		c.send(tracker, 1<<20)
		require.EqualValues(t, 2, tracker.InFlight())

		require.NoError(t, c.receive()) // reopens the window
		require.EqualValues(t, 1, tracker.InFlight(), "a partly written message is still in flight")
		require.NoError(t, c.receive())
		require.NoError(t, c.receive())
		require.Zero(t, tracker.InFlight())

		c.send(tracker, 0)
		require.Zero(t, tracker.InFlight(), "an empty message must be freed too")
	})
}

func TestGRPC_HandlerReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStalledCall(t)
		tracker := NewTracker(c.conn)
		c.send(tracker, 1<<20)
		sendResult := c.startSend(tracker, 100)
		require.Empty(t, sendResult)

		close(c.finish)
		synctest.Wait()
		require.Len(t, sendResult, 1, "SendMsg is still blocked")
		require.Error(t, <-sendResult)
		require.EqualValues(t, 1, tracker.InFlight())

		require.NoError(t, c.receive())
		require.NoError(t, c.receive())
		require.ErrorIs(t, c.receive(), io.EOF)
		require.Zero(t, tracker.InFlight())
	})
}

func TestGRPC_Cancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startStalledCall(t)
		tracker := NewTracker(c.conn)
		c.send(tracker, 100)
		state, weakTracker := tracker.trackerState, weak.Make(tracker)

		c.cancel()
		synctest.Wait()
		require.ErrorIs(t, c.server.Context().Err(), context.Canceled)
		runtime.GC()
		require.True(t, state.refs.Load() == 0 || weakTracker.Value() == nil, "grpc-go still holds the message")
	})
}

func TestGRPC_ConnectionIdentity(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startCall := startServer(t)
		first, second, otherConnCall := startCall(), startCall(), startServer(t)()
		require.Same(t, first.conn, second.conn)
		require.NotSame(t, first.conn, otherConnCall.conn)

		require.NoError(t, first.conn.Close())
		require.Equal(t, codes.Unavailable, status.Code(second.receive()))
		require.Error(t, second.server.Context().Err())

		require.False(t, isClosed(otherConnCall.conn))
		require.NoError(t, otherConnCall.clientConn.Close())
		synctest.Wait()
		require.True(t, isClosed(otherConnCall.conn))
	})
}

func TestGRPC_Codec(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		encode := func(m *fanfarev1.SessionResponse) []byte {
			b, err := proto.Marshal(m)
			require.NoError(t, err)
			return b
		}
		want := &fanfarev1.SessionResponse{
			Frames:          []*fanfarev1.Frame{{Payload: bytes.Repeat([]byte("a"), 40_000)}, {Payload: []byte("b")}},
			SubscriptionIds: []uint32{1, 2},
		}
		sharedFrames := [][]byte{encode(&fanfarev1.SessionResponse{Frames: want.Frames[:1]}), encode(&fanfarev1.SessionResponse{Frames: want.Frames[1:]})}
		suffix := encode(&fanfarev1.SessionResponse{SubscriptionIds: want.SubscriptionIds})

		startCall := startServer(t)
		for range 2 { // the second call would expose any change to the shared bytes
			c := startCall()
			require.NoError(t, c.server.SendMsg(&Message{Encoded: sharedFrames, Suffix: &suffix, Tracker: NewTracker(c.conn)}))
			got := &fanfarev1.SessionResponse{}
			require.NoError(t, c.client.RecvMsg(got))
			require.True(t, proto.Equal(want, got))
		}
	})
}

// Valid, malformed and unfinished calls arrive in a single write. The limiter must match
// each HTTP/2 frame to its call, and must release every call's memory when the call ends.
func TestGRPC_FrameOrder(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c := s.dialWithoutReading("a")
		var batch bytes.Buffer
		c.framer = http2.NewFramer(&batch, nil)
		ids := []uint32{c.open(unaryMethod), c.open(unaryMethod), c.open("malformed"), c.open(unaryMethod, "grpc-encoding", "unknown")}
		c.open(unaryMethod, "grpc-timeout", "1S")
		for _, id := range ids {
			c.send(id, request(2*unchargedCallBytes), true)
		}
		_, err := c.Write(batch.Bytes())
		require.NoError(t, err)
		synctest.Wait()
		require.Positive(t, s.chargedBytes())
		time.Sleep(2 * time.Second)
		require.Zero(t, s.chargedBytes())
	})
}

// grpc-go must not extend a call's flow-control window until the handler reads.
func TestGRPC_DeferredReads(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c := s.dial("throttled") // with this token, calls block before reading their request
		require.False(t, c.windowExtended(c.send(c.open(unaryMethod), request(1 << 20)[:streamWindow], false)))
		// With an ordinary token, the handler reads the request. grpc-go must then extend the
		// window, so that there is always room for a request of maxSmallRequestBytes.
		c.token = "a"
		require.True(t, c.windowExtended(c.send(c.open(streamMethod), request(streamWindow-maxSmallRequestBytes-100), false)))
	})
}

// WriteStatus must end the call and interrupt a blocked RecvMsg.
func TestGRPC_Status(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := startServer(t)()
		recvErr := make(chan error)
		go func() { recvErr <- c.server.RecvMsg(&wrapperspb.BytesValue{}) }()
		synctest.Wait()
		stream := grpc.ServerTransportStreamFromContext(c.server.Context()).(transportStream)
		require.NoError(t, stream.WriteStatus(status.New(codes.ResourceExhausted, "")))
		require.Error(t, <-recvErr)
		require.Equal(t, codes.ResourceExhausted, status.Code(c.receive()))
	})
}

// grpc-go must write full buffers for as long as it has more data queued. After a shorter
// write, the limiter assumes that the queue is empty and stops counting the memory of the
// queued responses.
func TestGRPC_Flushing(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		s.responseBudget.Size = 256 << 20
		c := s.dialWithoutReading("a")
		c.call(unaryMethod)
		for range 20 { // each error response is large, because it quotes the invalid header
			c.open(unaryMethod, "grpc-timeout", strings.Repeat("x", 8000))
		}
		_, err := io.CopyN(io.Discard, c, 2*writeBufferBytes)
		require.NoError(t, err)
		synctest.Wait()
		require.Positive(t, s.chargedBytes(), "responses are still queued")
		go func() { _, _ = io.Copy(io.Discard, c) }()
		synctest.Wait()
		require.Zero(t, s.chargedBytes())
	})
}

func TestGRPC_ReceiveBuffers(t *testing.T) {
	require.True(t, mem.IsBelowBufferPoolingThreshold(1<<10))
	for _, length := range []int{1<<10 + 1, 4 << 10, 4<<10 + 1, 16 << 10} {
		require.Equal(t, bufferBytes(length), cap(*mem.DefaultBufferPool().Get(length)))
	}
}
