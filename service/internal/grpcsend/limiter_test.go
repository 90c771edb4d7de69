package grpcsend

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"io"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

const (
	checkMethod = healthgrpc.Health_Check_FullMethodName
	watchMethod = healthgrpc.Health_Watch_FullMethodName
	// In these tests, the following methods need a token. A token is simply the name
	// of the caller's identity.
	unaryMethod        = healthgrpc.Health_List_FullMethodName
	streamMethod       = "/test.Service/Method"
	serverStreamMethod = "/test.Service/ServerStream"
	downloadMethod     = "/test.Service/Download"
	subscribeMethod    = "/test.Service/Subscribe"
	// stillOpen is a placeholder code for a call that has not received a status yet.
	stillOpen codes.Code = 99
)

func newTestLimiter(maxConns int) *Limiter {
	return NewLimiter(LimiterConfig{
		MaxConns: maxConns, MaxRequestBytes: 4 << 20, Authenticates: true,
		Public:   func(method string) bool { return method == checkMethod || method == watchMethod },
		NewError: func(_, message string, _ bool) error { return status.Error(codes.ResourceExhausted, message) },
		// Each identity may have two connections.
		Quotas:     limits.NewQuotas(limits.Quota{Subscriptions: 1, Calls: 1}),
		Budgets:    limits.NewBudgets(nil),
		Rejections: limits.NewRecorder(slog.New(slog.DiscardHandler)),
	})
}

// fakeTCPListener makes in-memory connections look like TCP, so that the limits apply.
type fakeTCPListener struct{ net.Listener }

func (l fakeTCPListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return fakeTCPConn{conn}, err
}

type fakeTCPConn struct{ net.Conn }

func (fakeTCPConn) LocalAddr() net.Addr { return &net.TCPAddr{} }

type limitedServer struct {
	*Limiter
	t        *testing.T
	server   *grpc.Server
	listener *bufconn.Listener
	reads    atomic.Int64 // calls of ReadRequest's wait function
}

// authenticate accepts any token as an identity. For two special tokens, it blocks until
// the call ends: for "unverified" before it calls Admit, and for "throttled" afterward.
func authenticate(ctx context.Context) error {
	token := metadata.ValueFromIncomingContext(ctx, "token")[0]
	if callFromContext(ctx).public {
		return nil
	}
	if token != "unverified" {
		if err := Admit(ctx, limits.Caller{ID: token}); err != nil || token != "throttled" {
			return err
		}
	}
	<-ctx.Done()
	return ctx.Err()
}

func readRequests(_ any, stream grpc.ServerStream) (err error) {
	for err = authenticate(stream.Context()); err == nil; {
		err = stream.RecvMsg(&wrapperspb.StringValue{})
	}
	return err
}

// download sends one message that keeps the connection's writer busy.
func download(srv any, stream grpc.ServerStream) error {
	if err := stream.SendMsg(wrapperspb.Bytes(make([]byte, 32<<20))); err != nil {
		return err
	}
	return readRequests(srv, stream)
}

// subscribe sends one tracked message, and fails when a request arrives.
func subscribe(_ any, stream grpc.ServerStream) error {
	conn, _ := FromContext(stream.Context())
	_ = authenticate(stream.Context())
	_ = stream.SendMsg(&Message{Proto: wrapperspb.String("subscribed"), Tracker: NewTracker(conn)})
	_ = stream.RecvMsg(&wrapperspb.StringValue{})
	return status.Error(codes.Unauthenticated, "token expired")
}

// withLimitedServer runs test against a server that allows 2 anonymous and 6 authenticated
// connections.
func withLimitedServer(t *testing.T, test func(*testing.T, *limitedServer)) {
	synctest.Test(t, func(t *testing.T) {
		s := &limitedServer{Limiter: newTestLimiter(8), t: t, listener: bufconn.Listen(4 << 10)}
		s.anonymousBudget.Size, s.requestBudget.Size, s.responseBudget.Size = 128<<10, 1<<20, 1<<20
		server := grpc.NewServer(append(ServerOptions(insecure.NewCredentials(), s.Limiter),
			grpc.ChainUnaryInterceptor(LimitUnary, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
				if err := authenticate(ctx); err != nil {
					return nil, err
				}
				return handler(ctx, req)
			}, ReadRequest(func(context.Context, string) error {
				s.reads.Add(1)
				return nil
			})),
			grpc.StreamInterceptor(LimitStream),
			grpc.UnknownServiceHandler(readRequests))...)
		server.RegisterService(&grpc.ServiceDesc{
			ServiceName: "test.Service", Streams: []grpc.StreamDesc{
				{StreamName: "ServerStream", Handler: readRequests, ServerStreams: true},
				{StreamName: "Download", Handler: download, ServerStreams: true},
				{StreamName: "Subscribe", Handler: subscribe, ServerStreams: true, ClientStreams: true},
			},
		}, nil)
		healthgrpc.RegisterHealthServer(DeferReads(server), health.NewServer())
		go func() { _ = server.Serve(s.Listener(fakeTCPListener{s.listener})) }()
		defer server.Stop()
		s.server = server
		test(t, s)
		server.Stop()
		synctest.Wait()
		require.Zero(t, s.chargedBytes())
		for range 2 {
			_, err := s.config.Quotas.AcquireConn(limits.Caller{ID: "a"}, 8)
			require.NoError(t, err, "closed connections must not count toward the quota")
		}
	})
}

// chargedBytes returns the total usage of the server's memory budgets.
func (s *limitedServer) chargedBytes() int64 {
	return s.anonymousBudget.Used() + s.requestBudget.Used() + s.responseBudget.Used()
}

func (s *limitedServer) rejections(limit limits.Limit) int {
	synctest.Wait() // the server records an eviction only after it has closed the connection
	return int(s.config.Rejections.Counts()[limit])
}

// rawClient speaks HTTP/2 without obeying flow control. Its methods return when the server
// is idle, and ignore write errors.
type rawClient struct {
	net.Conn
	framer *http2.Framer
	token  string
	calls  uint32
	// Both maps are keyed by HTTP/2 stream ID.
	results       sync.Map // the call's status code
	windowUpdates sync.Map // the increment of the last WINDOW_UPDATE
}

func (s *limitedServer) dialWithoutReading(token string, settings ...http2.Setting) *rawClient {
	conn, err := s.listener.Dial()
	require.NoError(s.t, err)
	c := &rawClient{Conn: conn, framer: http2.NewFramer(conn, conn), token: token}
	c.framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	_, _ = io.WriteString(conn, http2.ClientPreface)
	_ = c.framer.WriteSettings(settings...)
	// A new anonymous connection is protected from eviction. Wait until that protection ends.
	time.Sleep(4 * time.Second)
	return c
}

func (s *limitedServer) dial(token string, settings ...http2.Setting) *rawClient {
	c := s.dialWithoutReading(token, settings...)
	go func() {
		for frame, err := c.framer.ReadFrame(); err == nil; frame, err = c.framer.ReadFrame() {
			c.record(frame)
		}
	}()
	return c
}

func (c *rawClient) record(frame http2.Frame) {
	switch frame := frame.(type) {
	case *http2.WindowUpdateFrame:
		c.windowUpdates.Store(frame.StreamID, frame.Increment)
	case *http2.MetaHeadersFrame:
		for _, field := range frame.Fields {
			if code, _ := strconv.Atoi(field.Value); field.Name == "grpc-status" {
				c.results.Store(frame.StreamID, codes.Code(code))
			}
		}
	}
}

func (c *rawClient) open(method string, headers ...string) (id uint32) {
	var block bytes.Buffer
	headers = append([]string{":method", "POST", ":authority", "test", ":path", method, "content-type", "application/grpc", "token", c.token}, headers...)
	for i := 0; i < len(headers); i += 2 {
		_ = hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: headers[i], Value: headers[i+1]})
	}
	c.calls++
	id = 2*c.calls - 1 // clients use odd stream IDs
	_ = c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})
	synctest.Wait()
	return id
}

// send writes data to stream id and returns id, so that tests can write c.result(c.send(...)).
func (c *rawClient) send(id uint32, data []byte, end bool) uint32 {
	for len(data) > 0 {
		n := min(len(data), 16<<10)
		_ = c.framer.WriteData(id, end && n == len(data), data[:n])
		data = data[n:]
		synctest.Wait()
	}
	return id
}

func (c *rawClient) call(method string) codes.Code {
	return c.result(c.send(c.open(method), request(0), true))
}

func (c *rawClient) result(id uint32) codes.Code {
	synctest.Wait()
	code, _ := c.results.LoadOrStore(id, stillOpen)
	return code.(codes.Code)
}

func (c *rawClient) windowExtended(id uint32) bool {
	_, ok := c.windowUpdates.Load(id)
	return ok
}

func (c *rawClient) closed() bool {
	synctest.Wait()
	return c.framer.WriteSettingsAck() != nil
}

// request returns a length-prefixed gRPC message that contains a string of the given size.
func request(size int) []byte {
	body, _ := proto.Marshal(wrapperspb.String(strings.Repeat("x", size)))
	return append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(body))), body...)
}

func compressedRequest(size int) []byte {
	var body bytes.Buffer
	w := gzip.NewWriter(&body)
	_, _ = w.Write(request(size)[grpcHeaderBytes:])
	_ = w.Close()
	return append(binary.BigEndian.AppendUint32([]byte{1}, uint32(body.Len())), body.Bytes()...)
}

func TestLimiter_EvictsOldestUnfinishedRequest(t *testing.T) {
	for token, size := range map[string]int{"throttled": 250 << 10, "reading": 400 << 10} {
		for _, method := range []string{unaryMethod, streamMethod} {
			withLimitedServer(t, func(t *testing.T, s *limitedServer) {
				c := s.dial(token)
				idle := c.open(streamMethod)
				var ids []uint32
				for range 6 {
					ids = append(ids, c.send(c.open(method), request(size)[:size], false))
				}
				require.LessOrEqual(t, s.chargedBytes(), s.requestBudget.Size)
				require.Equal(t, codes.ResourceExhausted, c.result(ids[0]))
				require.Equal(t, stillOpen, c.result(ids[5]))
				require.Equal(t, stillOpen, c.result(idle))
				require.Positive(t, s.rejections(limits.RequestMemory))

				other := s.dial("other")
				require.Equal(t, codes.OK, other.result(other.send(other.open(unaryMethod), request(400<<10), true)))
			})
		}
	}
}

// No timeout ends a call whose request never arrives, so a budget must count the call itself.
func TestLimiter_EvictsCallsThatAwaitRequest(t *testing.T) {
	for _, method := range []string{unaryMethod, serverStreamMethod} {
		for _, data := range [][]byte{nil, request(1), request(200 << 10)[:100]} {
			withLimitedServer(t, func(t *testing.T, s *limitedServer) {
				c := s.dial("a")
				first := c.send(c.open(method), data, false)
				for range 2 * s.requestBudget.Size / runningCallOverheadBytes {
					c.send(c.open(method), data, false)
				}
				require.Equal(t, codes.ResourceExhausted, c.result(first), "%s after %d bytes", method, len(data))
			})
		}
	}
}

// On a slow link, the writer always waits for the socket, and its queue never empties.
func TestLimiter_ReleasesResetCallsOfSlowReader(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		s.responseBudget.Size = 16 * streamOverheadBytes
		c := s.dialWithoutReading("a", http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30})
		require.NoError(t, c.framer.WriteWindowUpdate(0, 1<<30))
		c.open(downloadMethod)
		for range 50 {
			require.NoError(t, c.framer.WriteRSTStream(c.open(streamMethod), http2.ErrCodeCancel))
			for id := c.send(c.open(unaryMethod), request(0), true); c.result(id) == stillOpen; {
				frame, err := c.framer.ReadFrame()
				require.NoError(t, err)
				c.record(frame)
			}
		}
		require.Zero(t, s.rejections(limits.ResponseMemory))
	})
}

// All of a backend's subscriptions end at once when its token expires.
func TestLimiter_DoesNotCountShortErrorOfSubscription(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c := s.dialWithoutReading("a")
		id := c.open(subscribeMethod)
		c.open(downloadMethod) // blocks the writer
		c.send(id, request(0), false)
		require.Zero(t, s.responseBudget.Used())
	})
}

func TestLimiter_LargeRequestsWait(t *testing.T) {
	for _, compression := range []string{"identity", "gzip"} {
		withLimitedServer(t, func(t *testing.T, s *limitedServer) {
			// The server extends a call's flow-control window when the call gets an upload slot.
			startUpload := func(c *rawClient) uint32 {
				return c.send(c.open(unaryMethod, "grpc-encoding", compression), request(1 << 20)[:grpcHeaderBytes], false)
			}
			c, otherConn := s.dial("a"), s.dial("a")
			for range maxUploads {
				require.True(t, c.windowExtended(startUpload(c)))
			}
			last := startUpload(c)
			require.False(t, c.windowExtended(last))
			require.EqualValues(t, maxUploads, s.reads.Load(), "the wait function must run after the wait for a slot")

			require.Equal(t, codes.OK, c.result(c.send(c.open(unaryMethod, "grpc-encoding", "gzip"), compressedRequest(10), true)), "a small request must not wait")
			require.True(t, otherConn.windowExtended(startUpload(otherConn)), "another connection must not wait")
			c.token = "b"
			require.True(t, c.windowExtended(startUpload(c)), "another identity must not wait")

			// Canceling the first call frees its upload slot for the waiting call.
			require.NoError(t, c.framer.WriteRSTStream(1, http2.ErrCodeCancel))
			synctest.Wait()
			require.True(t, c.windowExtended(last))
		})
	}
}

func TestLimiter_Decompression(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c, data := s.dial("a"), compressedRequest(10)
		call := func(method string) uint32 { return c.send(c.open(method, "grpc-encoding", "gzip"), data, true) }

		for range maxDecompressions {
			s.decompressor.slots <- struct{}{}
		}
		waiting := call(unaryMethod)
		require.Equal(t, stillOpen, c.result(waiting))
		// Canceled calls that need no token must not stay queued for a slot.
		before := runtime.NumGoroutine()
		for range 100 {
			require.NoError(t, c.framer.WriteRSTStream(call(checkMethod), http2.ErrCodeCancel))
		}
		synctest.Wait()
		require.Less(t, runtime.NumGoroutine(), before+50)
		<-s.decompressor.slots
		require.Equal(t, codes.OK, c.result(waiting))
	})
}

func TestDecompressor_StopsAfterSizeLimit(t *testing.T) {
	data, err := decompressor{make(chan struct{}, 1), 100}.Do(bytes.NewReader(compressedRequest(1000)[grpcHeaderBytes:]))
	require.NoError(t, err)
	require.Len(t, data, 101)
}

func TestLimiter_PublicRequestSize(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c := s.dial("")
		for _, data := range [][]byte{request(1000)[:10], compressedRequest(100_000), append(request(0), request(0)...), append(request(0), request(1)[:grpcHeaderBytes]...)} {
			require.Equal(t, codes.ResourceExhausted, c.result(c.send(c.open(watchMethod, "grpc-encoding", "gzip"), data, true)))
		}
	})
}

func TestLimiter_ClosesConnectionThatHoldsMemory(t *testing.T) {
	for name, attack := range map[string]func(*rawClient){
		"open health watches": func(c *rawClient) { c.call(watchMethod) },
		"unread responses":    func(c *rawClient) { c.send(c.open(checkMethod, "x", strings.Repeat("x", 4000)), request(0), true) },
		"invalid headers":     func(c *rawClient) { c.open(checkMethod, "grpc-timeout", "x") },
		"SETTINGS flood":      func(c *rawClient) { _ = c.framer.WriteSettings(make([]http2.Setting, 200)...) },
	} {
		for _, limit := range []limits.Limit{limits.AnonymousMemory, limits.ResponseMemory} {
			withLimitedServer(t, func(t *testing.T, s *limitedServer) {
				healthClient, c := s.dial(""), s.dialWithoutReading("a", http2.Setting{ID: http2.SettingInitialWindowSize})
				check := healthClient.open(checkMethod)
				if limit == limits.ResponseMemory {
					c.call(unaryMethod)
				}
				for i := 0; !c.closed(); i++ {
					require.Less(t, i, 2000, "attack %q did not reach limit %s", name, limit)
					attack(c)
				}
				require.Equal(t, 1, s.rejections(limit), name)
				require.Equal(t, codes.OK, healthClient.result(healthClient.send(check, request(0), true)), name)
			})
		}
	}
}

// Left to grpc-go, such a connection would keep its calls for a second, and their sends could block.
func TestLimiter_ClosesConnectionAtOnceAfterIllegalHeaders(t *testing.T) {
	for name, id := range map[string]uint32{"older call": 1, "newest call": 3, "even ID": 4} {
		withLimitedServer(t, func(t *testing.T, s *limitedServer) {
			c := s.dial("a")
			c.open(subscribeMethod)
			c.open(subscribeMethod)
			require.False(t, c.closed(), name)
			_ = c.framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, EndHeaders: true, EndStream: true})
			require.True(t, c.closed(), name)
		})
	}
}

type closeHookConn struct {
	net.Conn
	onClose func()
}

func (c *closeHookConn) Close() error {
	defer c.onClose()
	return c.Conn.Close()
}

func TestLimiter_RecordsEvictionWhenWriterFailsFirst(t *testing.T) {
	conn, _ := net.Pipe()
	l, raw := newTestLimiter(8), &closeHookConn{Conn: conn}
	m := newMeteredConn(l, raw, raw)
	raw.onClose = func() { _, _ = m.Write([]byte{0}) }
	m.Evict(l.responseBudget)
	require.EqualValues(t, 1, l.config.Rejections.Counts()[limits.ResponseMemory])
}

func TestLimiter_AnonymousConnections(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		admittedClient, unverifiedClient := s.dial("a"), s.dial("unverified")
		require.Equal(t, codes.OK, admittedClient.call(unaryMethod))
		unverifiedClient.open(unaryMethod, "x", strings.Repeat("x", 2*unchargedCallBytes))
		require.Equal(t, stillOpen, unverifiedClient.call(checkMethod), "the server must stop reading from the connection while it verifies the token")
		silentConn, err := s.listener.Dial()
		require.NoError(t, err)
		defer silentConn.Close()
		for range 10 {
			require.Equal(t, codes.OK, s.dial("").call(checkMethod))
		}
		require.Equal(t, 10, s.rejections(limits.AnonymousConnections))
		require.Zero(t, s.chargedBytes(), "eviction must interrupt the verification")
		require.False(t, admittedClient.closed())
	})
}

func TestLimiter_HandshakeDoesNotDelayStop(t *testing.T) {
	for _, sent := range []string{"", http2.ClientPreface} {
		withLimitedServer(t, func(t *testing.T, s *limitedServer) {
			conn, err := s.listener.Dial()
			require.NoError(t, err)
			defer conn.Close()
			_, err = conn.Write([]byte(sent))
			require.NoError(t, err)
			synctest.Wait()
			start := time.Now()
			s.server.GracefulStop()
			require.Zero(t, time.Since(start))
		})
	}
}

// lateListener returns a connection even after Close, as an Accept that races with it can.
type lateListener struct {
	net.Listener
	conn net.Conn
}

func (l lateListener) Accept() (net.Conn, error) { return l.conn, nil }

func TestLimiter_ClosesConnectionAcceptedDuringClose(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		client, server := net.Pipe()
		lis := s.Listener(lateListener{bufconn.Listen(1), server})
		require.NoError(t, client.SetReadDeadline(time.Now().Add(time.Second)))
		require.NoError(t, lis.Close())
		_, err := lis.Accept()
		require.NoError(t, err)
		_, err = client.Read(make([]byte, 1))
		require.ErrorIs(t, err, io.EOF)
	})
}

func TestLimiter_ThrottlesAnonymousConnections(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		c, healthClient := s.dial(""), s.dial("")
		start := time.Now()
		c.send(1, make([]byte, anonymousReadRate/4), false)
		require.Greater(t, time.Since(start), 100*time.Millisecond)
		require.Equal(t, codes.OK, healthClient.call(checkMethod))
	})
}

func TestLimiter_AdmittedConnections(t *testing.T) {
	withLimitedServer(t, func(t *testing.T, s *limitedServer) {
		first, idle := s.dial("a"), s.dial("a")
		first.open(streamMethod)
		require.Equal(t, codes.OK, idle.call(unaryMethod))
		third := s.dial("a")
		require.Equal(t, codes.ResourceExhausted, third.call(unaryMethod))
		require.Equal(t, 1, s.rejections(limits.QuotaConnections))

		for i := range 4 {
			c := s.dial(strconv.Itoa(i))
			require.Equal(t, stillOpen, c.result(c.open(streamMethod)))
		}
		last := s.dial("last")
		require.Equal(t, codes.ResourceExhausted, last.call(unaryMethod))
		require.Equal(t, codes.OK, last.call(checkMethod))
		require.True(t, idle.closed())
		require.False(t, first.closed())

		require.NoError(t, first.Close())
		synctest.Wait()
		require.Equal(t, codes.OK, third.call(unaryMethod))
	})
}

func TestRequestQueue_FindsMessagesAtAnyFrameSize(t *testing.T) {
	data := bytes.Join([][]byte{request(0), request(20), request(0), request(3)}, nil)
	for size := 1; size <= len(data); size++ {
		var q requestQueue
		for chunk := range slices.Chunk(data, size) {
			var frame bytes.Buffer
			require.NoError(t, http2.NewFramer(&frame, nil).WriteDataPadded(1, false, chunk, make([]byte, size%3)))
			q.add((*frameHeader)(frame.Next(frameHeaderBytes)), frame.Bytes())
		}
		require.Len(t, q.completeMessageBytes, 4)
		for range 4 {
			q.pop()
		}
		require.Zero(t, q.bytes)
	}
}
