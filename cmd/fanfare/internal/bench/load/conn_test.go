package load

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testHandler is a StreamHandler whose state a test can wait for.
type testHandler struct {
	mu      sync.Mutex
	order   OrderChecker
	notices []NoticeKind
	at      time.Time
	bytes   int
	ended   bool
	err     error
}

func newTestHandler() *testHandler { return &testHandler{} }

func (h *testHandler) Subscribed(after uint64, at time.Time) {
	h.update(func() { h.order.Begin(after); h.at = at })
}

func (h *testHandler) Frames(n int, first, last uint64, bytes int, at time.Time) {
	h.update(func() { h.order.Frames(n, first, last); h.bytes += bytes; h.at = at })
}

func (h *testHandler) Notice(kind NoticeKind, at time.Time) {
	h.update(func() { h.order.Notice(kind); h.notices = append(h.notices, kind); h.at = at })
}

func (h *testHandler) End(err error) { h.update(func() { h.ended, h.err = true, err }) }

func (h *testHandler) update(fn func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.ended {
		panic("handler called after End")
	}
	fn()
}

// await waits for a condition, which is evaluated under h.mu.
func (h *testHandler) await(t *testing.T, description string, match func() bool) {
	t.Helper()
	testenv.Eventually(t, description, func() bool {
		h.mu.Lock()
		defer h.mu.Unlock()
		return match()
	})
}

func (h *testHandler) awaitFrame(t *testing.T, sequence uint64) {
	t.Helper()
	h.await(t, fmt.Sprintf("frame %d", sequence), func() bool { return h.order.Last() >= sequence })
}

func (h *testHandler) awaitEnd(t *testing.T) error {
	t.Helper()
	h.await(t, "End", func() bool { return h.ended })
	return h.err
}

func (h *testHandler) assertInOrder(t *testing.T) {
	t.Helper()
	h.mu.Lock()
	defer h.mu.Unlock()
	assert.NoError(t, h.order.Err())
}

// connect dials a server, and closes the connection when the test ends.
func connect(t *testing.T, address string, o Options) *Conn {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	c, err := Dial(ctx, address, o)
	require.NoError(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func startReplica(t *testing.T, options ...func(*servicetest.Config)) *servicetest.Replica {
	return servicetest.Start(t, "sqlite::memory:", options...)
}

func liveRequest(channel string) *fanfarev1.SubscribeRequest {
	return &fanfarev1.SubscribeRequest{Channel: channel, Start: &fanfarev1.SubscribeRequest_Live{Live: true}}
}

// publish publishes a frame. It may be called from any goroutine.
func publish(t *testing.T, c *Conn, frame *fanfarev1.FrameInput) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	b, err := c.Call(ctx, fanfarev1.FanfareService_Publish_FullMethodName, marshal(&fanfarev1.PublishRequest{Frame: frame}))
	assert.NoError(t, err)
	assert.NoError(t, proto.Unmarshal(b, new(fanfarev1.PublishResponse)))
}

func TestSubscribe_DurableAndEphemeralFrames(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	var handlers []*testHandler
	for range 50 {
		h := newTestHandler()
		handlers = append(handlers, h)
		err := c.Subscribe(liveRequest("orders"), h)
		require.NoError(t, err)
	}
	for _, h := range handlers {
		h.await(t, "CaughtUp", func() bool { return len(h.notices) > 0 })
	}
	payload := make([]byte, 200)
	for i := range 20 {
		publish(t, c, &fanfarev1.FrameInput{Channel: "orders", Payload: payload, Ephemeral: i%4 == 1})
	}
	for _, h := range handlers {
		h.awaitFrame(t, 15)
		h.assertInOrder(t)
		require.Equal(t, CaughtUp, h.notices[0])
		require.Equal(t, uint64(15), h.order.Durable())
		require.Equal(t, uint64(5), h.order.Ephemeral())
		require.GreaterOrEqual(t, h.bytes, 20*len(payload))
		require.LessOrEqual(t, h.bytes, 20*(len(payload)+50))
	}
}

func TestConn_LargeMessages(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	h := newTestHandler()
	err := c.Subscribe(liveRequest("large"), h)
	require.NoError(t, err)
	h.await(t, "CaughtUp", func() bool { return len(h.notices) > 0 })
	// Each request exceeds the server's initial 64 KiB flow control window, so several
	// requests wait for window updates at the same time.
	const frames = 8
	var publishes sync.WaitGroup
	for range frames {
		publishes.Go(func() { publish(t, c, &fanfarev1.FrameInput{Channel: "large", Payload: make([]byte, 900<<10)}) })
	}
	publishes.Wait()
	h.awaitFrame(t, frames)
	h.assertInOrder(t)
	require.GreaterOrEqual(t, h.bytes, frames*900<<10)
}

func TestCall_Concurrent(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	var calls sync.WaitGroup
	for range 256 {
		calls.Go(func() {
			for range 4 {
				publish(t, c, &fanfarev1.FrameInput{Channel: "many", Payload: []byte("x")})
			}
		})
	}
	calls.Wait()
	h := newTestHandler()
	err := c.Subscribe(&fanfarev1.SubscribeRequest{Channel: "many", Start: &fanfarev1.SubscribeRequest_Last{Last: 1000}}, h)
	require.NoError(t, err)
	h.awaitFrame(t, 1024)
	h.assertInOrder(t)
	require.Equal(t, uint64(1000), h.order.Durable())
}

func TestSubscribeStalled_StopsAtWindow(t *testing.T) {
	const window, frames = 8 << 10, 200
	c := connect(t, startReplica(t).Addr, Options{StreamWindow: window})
	stalledHandler, activeHandler := newTestHandler(), newTestHandler()
	err := c.SubscribeStalled(liveRequest("stalled"), stalledHandler)
	require.NoError(t, err)
	err = c.Subscribe(liveRequest("stalled"), activeHandler)
	require.NoError(t, err)
	for _, h := range []*testHandler{stalledHandler, activeHandler} {
		h.await(t, "CaughtUp", func() bool { return len(h.notices) > 0 })
	}
	for range frames {
		publish(t, c, &fanfarev1.FrameInput{Channel: "stalled", Payload: make([]byte, 200)})
	}
	activeHandler.awaitFrame(t, frames)
	stalledHandler.mu.Lock()
	received := stalledHandler.bytes
	stalledHandler.mu.Unlock()
	require.Positive(t, received)
	require.LessOrEqual(t, received, window)
	stalledHandler.assertInOrder(t)
	activeHandler.assertInOrder(t)
}

func TestSubscribeStalled_RequiresWindow(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	require.Error(t, c.SubscribeStalled(liveRequest("stalled"), newTestHandler()))
}

func TestConn_ReturnsServerStatus(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	_, err := c.Call(t.Context(), fanfarev1.FanfareService_Publish_FullMethodName, marshal(&fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{}}))
	s := status.Convert(err)
	require.Equal(t, codes.InvalidArgument, s.Code())
	require.NotZero(t, len(s.Details()))
	require.NotEmpty(t, s.Message())
	_, err = c.Call(t.Context(), "/fanfare.v1.FanfareService/Unknown", nil)
	require.Equal(t, codes.Unimplemented, status.Code(err))
	h := newTestHandler()
	err = c.Subscribe(&fanfarev1.SubscribeRequest{}, h)
	require.NoError(t, err)
	require.Equal(t, codes.InvalidArgument, status.Code(h.awaitEnd(t)))
}

func TestSubscribe_EndedByServer(t *testing.T) {
	replica := startReplica(t, func(c *servicetest.Config) { c.Service.DrainDelay = -1 })
	c := connect(t, replica.Addr, Options{})
	publish(t, c, &fanfarev1.FrameInput{Channel: "closed"})
	closedHandler, drainedHandler := newTestHandler(), newTestHandler()
	for channel, h := range map[string]*testHandler{"closed": closedHandler, "drained": drainedHandler} {
		err := c.Subscribe(&fanfarev1.SubscribeRequest{Channel: channel}, h)
		require.NoError(t, err)
		h.await(t, "CaughtUp", func() bool { return len(h.notices) > 0 })
	}
	_, err := replica.Client.CloseStream(t.Context(), &fanfarev1.CloseStreamRequest{Channel: "closed"})
	require.NoError(t, err)
	require.NoError(t, closedHandler.awaitEnd(t))
	require.Equal(t, Closed, closedHandler.notices[len(closedHandler.notices)-1])
	drainCtx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	require.NoError(t, replica.Drain(drainCtx))
	require.Equal(t, codes.Unavailable, status.Code(drainedHandler.awaitEnd(t)))
	require.Equal(t, Reconnect, drainedHandler.notices[len(drainedHandler.notices)-1])
	require.Equal(t, codes.Unavailable, status.Code(c.Subscribe(liveRequest("drained"), newTestHandler())))
}

func TestCall_Canceled(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := c.Call(ctx, fanfarev1.FanfareService_Publish_FullMethodName, make([]byte, 1<<20))
	require.ErrorIs(t, err, context.Canceled)
	// The unsent part of the canceled request must not block later calls.
	publish(t, c, &fanfarev1.FrameInput{Channel: "next", Payload: make([]byte, 500<<10)})
}

func TestConn_CallLimit(t *testing.T) {
	replica := startReplica(t, func(c *servicetest.Config) { c.Service.MaxConcurrentCalls = 2 })
	c := connect(t, replica.Addr, Options{})
	first, second := newTestHandler(), newTestHandler()
	err := c.Subscribe(liveRequest("orders"), first)
	require.NoError(t, err)
	err = c.Subscribe(liveRequest("orders"), second)
	require.NoError(t, err)
	require.ErrorIs(t, c.Subscribe(liveRequest("orders"), newTestHandler()), ErrCallLimit)
}

func TestConn_Close(t *testing.T) {
	c := connect(t, startReplica(t).Addr, Options{})
	h := newTestHandler()
	err := c.Subscribe(liveRequest("orders"), h)
	require.NoError(t, err)
	require.NoError(t, c.Close())
	require.True(t, h.ended)
	require.ErrorIs(t, h.err, ErrClosed)
	require.ErrorIs(t, c.Subscribe(liveRequest("orders"), newTestHandler()), ErrClosed)
	_, err = c.Call(t.Context(), fanfarev1.FanfareService_Publish_FullMethodName, nil)
	require.ErrorIs(t, err, ErrClosed)
}

// scriptedServer lets a test act as the server, one HTTP/2 frame at a time.
type scriptedServer struct {
	*http2.Framer
	t       *testing.T
	block   bytes.Buffer
	encoder *hpack.Encoder
}

// serveScript accepts one connection, sends SETTINGS, calls run and closes the
// connection.
func serveScript(t *testing.T, network, address string, settings []http2.Setting, run func(*scriptedServer)) string {
	t.Helper()
	listener, err := net.Listen(network, address)
	require.NoError(t, err)
	done := make(chan struct{})
	t.Cleanup(func() { listener.Close(); <-done })
	go func() {
		defer close(done)
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		defer conn.Close()
		_ = conn.SetDeadline(time.Now().Add(testenv.Timeout))
		if _, err := io.ReadFull(conn, make([]byte, len(http2.ClientPreface))); err != nil {
			t.Error(err)
			return
		}
		s := &scriptedServer{Framer: http2.NewFramer(conn, conn), t: t}
		s.AllowIllegalWrites = true
		s.encoder = hpack.NewEncoder(&s.block)
		s.assertNoError(s.WriteSettings(settings...))
		run(s)
	}()
	return listener.Addr().String()
}

func (s *scriptedServer) assertNoError(err error) {
	assert.NoError(s.t, err)
}

// await returns the next matching frame, or nil if the connection ends.
func (s *scriptedServer) await(match func(http2.Frame) bool) http2.Frame {
	for {
		frame, err := s.ReadFrame()
		if err != nil {
			return nil
		}
		if match(frame) {
			return frame
		}
	}
}

// readRequest reads a complete request and returns its stream ID.
func (s *scriptedServer) readRequest() uint32 {
	frame := s.await(func(f http2.Frame) bool {
		data, ok := f.(*http2.DataFrame)
		return ok && data.StreamEnded()
	})
	if frame == nil {
		s.t.Error("script: connection closed before a request arrived")
		return 1
	}
	return frame.Header().StreamID
}

// readUntilClosed reads until the client closes the connection.
func (s *scriptedServer) readUntilClosed() { s.await(func(http2.Frame) bool { return false }) }

func (s *scriptedServer) encodeHeaders(fields ...string) []byte {
	s.block.Reset()
	for i := 0; i < len(fields); i += 2 {
		s.assertNoError(s.encoder.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]}))
	}
	return s.block.Bytes()
}

func (s *scriptedServer) writeHeaderFields(id uint32, endStream bool, fields ...string) {
	s.assertNoError(s.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: s.encodeHeaders(fields...), EndHeaders: true, EndStream: endStream}))
}

func (s *scriptedServer) writeResponseHeaders(id uint32) {
	s.writeHeaderFields(id, false, ":status", "200", "content-type", "application/grpc")
}

func (s *scriptedServer) writeMessage(id uint32, b []byte) {
	s.assertNoError(s.WriteData(id, false, withMessagePrefix(b)))
}

// withMessagePrefix adds the gRPC message prefix.
func withMessagePrefix(b []byte) []byte {
	out := binary.BigEndian.AppendUint32([]byte{0}, uint32(len(b)))
	return append(out, b...)
}

func (s *scriptedServer) writeOKTrailers(id uint32) {
	s.writeHeaderFields(id, true, "grpc-status", "0", "grpc-message", "")
}

// connectScripted returns a connection to a scripted server.
func connectScripted(t *testing.T, run func(*scriptedServer)) *Conn {
	return connect(t, serveScript(t, "tcp", "127.0.0.1:0", nil, run), Options{})
}

func TestConn_StreamErrors(t *testing.T) {
	for _, test := range []struct {
		name    string
		respond func(*scriptedServer, uint32)
		code    codes.Code
		text    string
	}{
		{"trailers only", func(s *scriptedServer, id uint32) {
			s.writeHeaderFields(id, true, ":status", "200", "content-type", "application/grpc", "grpc-status", "9", "grpc-message", "not%20yet")
		}, codes.FailedPrecondition, "not yet"},
		{"stream reset", func(s *scriptedServer, id uint32) { s.assertNoError(s.WriteRSTStream(id, http2.ErrCodeRefusedStream)) }, codes.Unavailable, "REFUSED_STREAM"},
		{"HTML response", func(s *scriptedServer, id uint32) {
			s.writeHeaderFields(id, false, ":status", "200", "content-type", "text/html")
			s.assertNoError(s.WriteData(id, true, []byte("<html>")))
		}, codes.Unknown, "text/html"},
		{"HTTP error status", func(s *scriptedServer, id uint32) { s.writeHeaderFields(id, true, ":status", "503") }, codes.Unknown, "503"},
		{"no status", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.assertNoError(s.WriteData(id, true, nil))
		}, codes.Internal, "without a status"},
		{"non-numeric status", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.writeHeaderFields(id, true, "grpc-status", "fine")
		}, codes.Internal, "fine"},
		{"no message", func(s *scriptedServer, id uint32) { s.writeResponseHeaders(id); s.writeOKTrailers(id) }, codes.Internal, "without a response"},
		{"two messages", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.writeMessage(id, nil)
			s.writeMessage(id, nil)
		}, codes.Internal, "duplicate"},
		{"truncated message", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.assertNoError(s.WriteData(id, false, []byte{0, 0, 0, 0, 2, 1}))
			s.writeOKTrailers(id)
		}, codes.Internal, "truncated"},
		{"message before headers", func(s *scriptedServer, id uint32) { s.writeMessage(id, nil) }, codes.Internal, "before headers"},
		{"compressed message", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.assertNoError(s.WriteData(id, false, []byte{1, 0, 0, 0, 0}))
		}, codes.Internal, "compressed"},
		{"oversized message", func(s *scriptedServer, id uint32) {
			s.writeResponseHeaders(id)
			s.assertNoError(s.WriteData(id, false, []byte{0, 255, 255, 255, 255}))
		}, codes.Internal, "4294967295"},
		{"duplicate headers", func(s *scriptedServer, id uint32) { s.writeResponseHeaders(id); s.writeResponseHeaders(id) }, codes.Internal, "duplicate"},
		{"zero window increment", func(s *scriptedServer, id uint32) {
			s.assertNoError(s.WriteRawFrame(http2.FrameWindowUpdate, 0, id, []byte{0, 0, 0, 0}))
		}, codes.Internal, "protocol"},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := connectScripted(t, func(s *scriptedServer) {
				test.respond(s, s.readRequest())
				// The connection must remain usable.
				next := s.readRequest()
				s.writeResponseHeaders(next)
				s.writeMessage(next, []byte("next"))
				s.writeOKTrailers(next)
				s.readUntilClosed()
			})
			_, err := c.Call(t.Context(), "/call", []byte("request"))
			s := status.Convert(err)
			require.Equal(t, test.code, s.Code())
			require.Contains(t, s.Message(), test.text)
			b, err := c.Call(t.Context(), "/call", nil)
			require.NoError(t, err)
			require.Equal(t, "next", string(b))
		})
	}
}

func TestConn_ConnectionErrors(t *testing.T) {
	for _, test := range []struct {
		name  string
		fault func(*scriptedServer)
		code  codes.Code
	}{
		{"connection closed", func(*scriptedServer) {}, codes.Unavailable},
		{"headers for an unknown stream", func(s *scriptedServer) { s.writeResponseHeaders(7) }, codes.Internal},
		{"server-initiated stream", func(s *scriptedServer) { s.writeResponseHeaders(2) }, codes.Internal},
		{"data for an unknown stream", func(s *scriptedServer) { s.writeMessage(9, nil) }, codes.Internal},
		{"server push", func(s *scriptedServer) {
			s.assertNoError(s.WritePushPromise(http2.PushPromiseParam{StreamID: 1, PromiseID: 2, EndHeaders: true}))
		}, codes.Internal},
		{"invalid header block", func(s *scriptedServer) {
			s.assertNoError(s.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte{0xff, 0xff, 0xff}, EndHeaders: true}))
		}, codes.Internal},
		{"oversized header block", func(s *scriptedServer) {
			s.assertNoError(s.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: make([]byte, 16<<10)}))
			for range maxHeaderBytes / (16 << 10) {
				// The client may already have closed the connection, so ignore the error.
				_ = s.WriteContinuation(1, false, bytes.Repeat([]byte{0x82}, 16<<10))
			}
		}, codes.Internal},
		{"window overflow", func(s *scriptedServer) { s.assertNoError(s.WriteWindowUpdate(0, maxWindow)) }, codes.Internal},
		{"invalid setting", func(s *scriptedServer) {
			s.assertNoError(s.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 31}))
		}, codes.Internal},
		{"oversized frame", func(s *scriptedServer) {
			_ = s.WriteRawFrame(http2.FrameData, 0, 1, make([]byte, 1<<24-1))
		}, codes.Internal},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := connectScripted(t, func(s *scriptedServer) { s.readRequest(); test.fault(s) })
			_, err := c.Call(t.Context(), "/call", nil)
			require.Equal(t, test.code, status.Code(err))
			_, err = c.Call(t.Context(), "/call", nil)
			require.Equal(t, test.code, status.Code(err))
		})
	}
}

func TestConn_GoAwayKeepsAcceptedStreams(t *testing.T) {
	c := connectScripted(t, func(s *scriptedServer) {
		subscribeStreamID := s.readRequest()
		s.writeResponseHeaders(subscribeStreamID)
		s.readRequest()
		s.assertNoError(s.WriteGoAway(subscribeStreamID, http2.ErrCodeNo, []byte("maintenance")))
		s.writeMessage(subscribeStreamID, encodeNotice(subscribedField, position(4)))
		s.writeMessage(subscribeStreamID, encodeFrames(durableFrame(5)))
		s.readUntilClosed()
	})
	h := newTestHandler()
	err := c.Subscribe(liveRequest("orders"), h)
	require.NoError(t, err)
	for range 2 { // the first call is in flight during GOAWAY; the second starts afterward
		_, err := c.Call(t.Context(), "/call", nil)
		require.Equal(t, codes.Unavailable, status.Code(err))
		require.ErrorContains(t, err, "maintenance")
	}
	h.awaitFrame(t, 5)
	h.assertInOrder(t)
}

func TestDial_InvalidHandshake(t *testing.T) {
	for name, greeting := range map[string]string{
		"HTTP/1.1":           "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\n\r\nno",
		"empty response":     "",
		"no SETTINGS":        "\x00\x00\x08\x06\x00\x00\x00\x00\x0012345678",
		"garbage bytes":      strings.Repeat("\xfe\x01\x9c", 100),
		"truncated SETTINGS": "\x00\x00\x06\x04\x00\x00",
	} {
		t.Run(name, func(t *testing.T) {
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			defer listener.Close()
			go func() {
				if conn, err := listener.Accept(); err == nil {
					_, _ = io.WriteString(conn, greeting)
					_ = conn.(*net.TCPConn).CloseWrite()
					_, _ = io.Copy(io.Discard, conn)
					conn.Close()
				}
			}()
			ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
			defer cancel()
			_, err = Dial(ctx, listener.Addr().String(), Options{})
			require.Error(t, err)
			require.NoError(t, ctx.Err(), "Dial must fail before the timeout")
		})
	}
}

func TestDial_Timeout(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err = Dial(ctx, listener.Addr().String(), Options{})
	require.ErrorIs(t, err, context.DeadlineExceeded)
}

func TestCall_RespectsFlowControl(t *testing.T) {
	const window, size = 100, 100_000
	settings := []http2.Setting{{ID: http2.SettingInitialWindowSize, Val: window}}
	address := serveScript(t, "tcp", "127.0.0.1:0", settings, func(s *scriptedServer) {
		streamWindow, connWindow, got := window, initialWindow, 0
		for {
			data, ok := s.await(func(f http2.Frame) bool { return f.Header().Type == http2.FrameData }).(*http2.DataFrame)
			if !ok {
				t.Error("connection closed before the request ended")
				return
			}
			n := len(data.Data())
			got, streamWindow, connWindow = got+n, streamWindow-n, connWindow-n
			if streamWindow < 0 || connWindow < 0 {
				t.Errorf("window exceeded after %d bytes: stream %d, connection %d", got, streamWindow, connWindow)
				return
			}
			if data.StreamEnded() {
				break
			}
			if connWindow == 0 {
				s.assertNoError(s.WriteWindowUpdate(0, 50_000))
				connWindow += 50_000
			}
			if streamWindow == 0 {
				s.assertNoError(s.WriteWindowUpdate(data.StreamID, 7_000))
				streamWindow += 7_000
			}
		}
		assert.Equal(t, size+prefixBytes, got)
		s.writeResponseHeaders(1)
		s.writeMessage(1, []byte("done"))
		s.writeOKTrailers(1)
		s.readUntilClosed()
	})
	b, err := connect(t, address, Options{}).Call(t.Context(), "/call", make([]byte, size))
	require.NoError(t, err)
	require.Equal(t, "done", string(b))
}

func TestConn_AcknowledgesPingAndSettings(t *testing.T) {
	c := connectScripted(t, func(s *scriptedServer) {
		id := s.readRequest()
		s.assertNoError(s.WriteSettings(http2.Setting{ID: http2.SettingHeaderTableSize, Val: 0}))
		s.assertNoError(s.WritePing(false, [8]byte{1, 2, 3}))
		acknowledged := false
		s.await(func(f http2.Frame) bool {
			if settings, ok := f.(*http2.SettingsFrame); ok && settings.IsAck() {
				acknowledged = true
			}
			ping, ok := f.(*http2.PingFrame)
			return ok && ping.IsAck() && ping.Data == [8]byte{1, 2, 3}
		})
		assert.True(t, acknowledged, "SETTINGS must be acknowledged before the later PING")
		s.writeResponseHeaders(id)
		s.writeMessage(id, nil)
		s.writeOKTrailers(id)
		s.readUntilClosed()
	})
	_, err := c.Call(t.Context(), "/call", nil)
	assert.NoError(t, err)
}

func TestConn_ReassemblesFragments(t *testing.T) {
	frames := append(withMessagePrefix(encodeFrames(durableFrame(3), durableFrame(4), ephemeralFrame)), withMessagePrefix(encodeFrames(durableFrame(5)))...)
	frames = append(withMessagePrefix(encodeNotice(subscribedField, position(2))), frames...)
	c := connectScripted(t, func(s *scriptedServer) {
		id := s.readRequest()
		block := s.encodeHeaders(":status", "200", "content-type", "application/grpc+proto")
		s.assertNoError(s.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block[:3]}))
		s.assertNoError(s.WriteContinuation(id, true, block[3:]))
		for _, b := range frames {
			s.assertNoError(s.WriteDataPadded(id, false, []byte{b}, make([]byte, 3)))
		}
		s.writeOKTrailers(id)
		s.readUntilClosed()
	})
	h := newTestHandler()
	err := c.Subscribe(&fanfarev1.SubscribeRequest{Channel: "pieces"}, h)
	require.NoError(t, err)
	assert.NoError(t, h.awaitEnd(t))
	h.assertInOrder(t)
	require.Equal(t, uint64(5), h.order.Last())
	require.Equal(t, uint64(3), h.order.Durable())
	require.Equal(t, uint64(1), h.order.Ephemeral())
}

func TestDial_UnixSocket(t *testing.T) {
	path := filepath.Join(t.TempDir(), "socket")
	serveScript(t, "unix", path, nil, (*scriptedServer).readUntilClosed)
	connect(t, "unix://"+path, Options{})
}
