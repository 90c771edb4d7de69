package transcode

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/gen/openapi"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	publishMethod   = fanfarev1.FanfareService_Publish_FullMethodName
	batchMethod     = fanfarev1.FanfareService_PublishBatch_FullMethodName
	policyMethod    = fanfarev1.FanfareService_SetPolicy_FullMethodName
	getStreamMethod = fanfarev1.FanfareService_GetStream_FullMethodName
	subscribeMethod = fanfarev1.FanfareService_Subscribe_FullMethodName
	healthMethod    = grpc_health_v1.Health_Check_FullMethodName
)

var browserProtocols = map[string]connect.ClientOption{"Connect": connect.WithProtoJSON(), "gRPC-Web": connect.WithGRPCWeb()}

// fakeServer implements Publish, GetStream and Subscribe. By default, each succeeds at once.
type fakeServer struct {
	fanfarev1.UnimplementedFanfareServiceServer
	// responses are sent to each subscriber.
	responses []*fanfarev1.SubscribeResponse
	// streamBytes is the approximate size of the response to GetStream.
	streamBytes int
	// beforeReturn, if set, runs at the end of each call.
	beforeReturn func(context.Context)
}

func blockUntilDone(ctx context.Context) { <-ctx.Done() }

func (s fakeServer) finish(ctx context.Context) error {
	if s.beforeReturn != nil {
		s.beforeReturn(ctx)
	}
	return status.FromContextError(ctx.Err()).Err()
}

func (s fakeServer) Publish(ctx context.Context, _ *fanfarev1.PublishRequest) (*fanfarev1.PublishResponse, error) {
	return &fanfarev1.PublishResponse{}, s.finish(ctx)
}

func (s fakeServer) GetStream(ctx context.Context, _ *fanfarev1.GetStreamRequest) (*fanfarev1.GetStreamResponse, error) {
	return &fanfarev1.GetStreamResponse{Stream: &fanfarev1.Stream{Channel: strings.Repeat("x", s.streamBytes)}}, s.finish(ctx)
}

func (s fakeServer) Subscribe(_ *fanfarev1.SubscribeRequest, stream fanfarev1.FanfareService_SubscribeServer) error {
	for _, response := range s.responses {
		if err := stream.Send(response); err != nil {
			return err
		}
	}
	return s.finish(stream.Context())
}

// fixture is a Handler in front of a fakeServer.
type fixture struct {
	logs          testenv.Logs
	handler       *Handler
	url           string
	client        *http.Client
	upstreamConns chan net.Conn
}

func newFixture(t *testing.T, server fakeServer, config Config) *fixture {
	t.Helper()
	f := newUnstartedFixture(t, server, config)
	httpServer := httptest.NewServer(f.handler)
	t.Cleanup(httpServer.Close)
	f.url, f.client = httpServer.URL, httpServer.Client()
	f.client.Timeout = testenv.Timeout
	return f
}

// newMemoryFixture is like newFixture but uses no sockets, so it works under synctest. It
// does not reuse connections, because a bufconn deadline can still fire after it has been
// cleared, which would fail the connection's next request.
func newMemoryFixture(t *testing.T, server fakeServer, config Config) *fixture {
	t.Helper()
	f, lis := newUnstartedFixture(t, server, config), bufconn.Listen(1<<20)
	httpServer := &httptest.Server{Listener: lis, Config: &http.Server{Handler: f.handler}}
	httpServer.Start()
	t.Cleanup(httpServer.Close)
	f.url, f.client = httpServer.URL, &http.Client{Timeout: testenv.Timeout, Transport: &http.Transport{
		DialContext:       func(ctx context.Context, _, _ string) (net.Conn, error) { return lis.DialContext(ctx) },
		DisableKeepAlives: true,
	}}
	return f
}

func newUnstartedFixture(t *testing.T, server fakeServer, config Config) *fixture {
	t.Helper()
	f := &fixture{upstreamConns: make(chan net.Conn, 100)}
	lis := bufconn.Listen(64 << 10)
	grpcServer := grpc.NewServer()
	fanfarev1.RegisterFanfareServiceServer(grpcServer, server)
	go func() { _ = grpcServer.Serve(lis) }()
	t.Cleanup(grpcServer.Stop)
	if config.Dial == nil {
		config.Dial = func(ctx context.Context) (net.Conn, error) {
			conn, err := lis.DialContext(ctx)
			if err == nil {
				f.upstreamConns <- conn
			}
			return conn, err
		}
	}
	config.Rejections = limits.NewRecorder(slog.New(slog.DiscardHandler))
	config.Budgets = limits.NewBudgets(config.Rejections)
	config.Rules, config.Logger = openapi.Rules, f.logs.Logger()
	config.Methods = map[string]Method{
		publishMethod: {UnsafeToRetry: true}, getStreamMethod: {}, subscribeMethod: {Streaming: true}, healthMethod: {Public: true},
		batchMethod: {UnsafeToRetry: true}, policyMethod: {},
	}
	var err error
	f.handler, err = New(config)
	require.NoError(t, err)
	t.Cleanup(f.handler.Close)
	return f
}

// newRequest returns a POST request. headers alternates names and values.
func (f *fixture) newRequest(t *testing.T, path, contentType string, body io.Reader, headers ...string) *http.Request {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, f.url+path, body)
	require.NoError(t, err)
	r.Header.Set("Content-Type", contentType)
	for pair := range slices.Chunk(headers, 2) {
		r.Header.Set(pair[0], pair[1])
	}
	return r
}

// result is a complete HTTP response. Problem is set if the body is a JSON error.
type result struct {
	Problem
	status int
	header http.Header
	body   string
}

func (f *fixture) post(t *testing.T, path, contentType string, body io.Reader, headers ...string) result {
	t.Helper()
	response, err := f.client.Do(f.newRequest(t, path, contentType, body, headers...))
	require.NoError(t, err)
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	r := result{status: response.StatusCode, header: response.Header, body: string(data)}
	if response.Header.Get("Content-Type") == "application/json" {
		require.NoError(t, json.Unmarshal(data, &r.Problem))
	}
	return r
}

func (f *fixture) postJSON(t *testing.T, path, body string, headers ...string) result {
	t.Helper()
	return f.post(t, path, "application/json", strings.NewReader(body), headers...)
}

func (r result) requireJSONError(t *testing.T, httpStatus int, code, reason string) {
	t.Helper()
	require.Equal(t, []any{httpStatus, code, reason}, []any{r.status, r.Code, r.Reason}, r.body)
}

// requireCode checks the error code of a response in any protocol.
func (r result) requireCode(t *testing.T, code connect.Code) {
	t.Helper()
	pattern := fmt.Sprintf(`(?i)"code":"%s"|grpc-status: %d\b`, code, code)
	require.Regexp(t, pattern, r.body+"grpc-status: "+r.header.Get("Grpc-Status"))
}

func (f *fixture) subscribe(t *testing.T, options ...connect.ClientOption) *connect.ServerStreamForClient[fanfarev1.SubscribeResponse] {
	t.Helper()
	client := connect.NewClient[fanfarev1.SubscribeRequest, fanfarev1.SubscribeResponse](f.client, f.url+subscribeMethod, options...)
	stream, err := client.CallServerStream(t.Context(), connect.NewRequest(&fanfarev1.SubscribeRequest{Channel: "c"}))
	require.NoError(t, err)
	t.Cleanup(func() { _ = stream.Close() })
	return stream
}

func requireRPCError(t *testing.T, err error, code connect.Code, reason string) {
	t.Helper()
	var rpcErr *connect.Error
	require.ErrorAs(t, err, &rpcErr)
	require.Equal(t, code, rpcErr.Code(), rpcErr.Message())
	require.NotEmpty(t, rpcErr.Details())
	detail, err := rpcErr.Details()[0].Value()
	require.NoError(t, err)
	require.Equal(t, reason, detail.(*errdetails.ErrorInfo).GetReason())
}

// acquireAllMemory waits until all of the limiter's memory is free, and then acquires it.
func acquireAllMemory(t *testing.T, m *memoryLimiter) {
	t.Helper()
	testenv.Eventually(t, "all memory is released", func() bool { return m.total.TryAcquire(m.limit) })
}

// requireMemoryReleased fails the test if a request has leaked its reservation.
func requireMemoryReleased(t *testing.T, m *memoryLimiter) {
	t.Helper()
	acquireAllMemory(t, m)
	m.total.Release(m.limit)
}

func (f *fixture) requireBudgetsReleased(t *testing.T) {
	t.Helper()
	budgets := f.handler.config.Budgets
	testenv.Eventually(t, "the budgets are empty", func() bool { return budgets.Requests.Used() == 0 && budgets.Responses.Used() == 0 })
}

// identifyByToken is a Config.Authorize that uses the Authorization header as the identity.
func identifyByToken(r *http.Request) (limits.Caller, error) {
	return limits.Caller{ID: r.Header.Get("Authorization")}, nil
}

// postInBackground sends body to /v1/publish as identity, with the given Content-Length. The upload
// stalls if body is shorter. The channel receives the status, which is 0 for a network error.
func (f *fixture) postInBackground(t *testing.T, identity, body string, contentLength int) <-chan int {
	t.Helper()
	conn, err := f.client.Transport.(*http.Transport).DialContext(t.Context(), "tcp", "")
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	result := make(chan int, 1)
	go func() {
		_, _ = fmt.Fprintf(conn, "POST /v1/publish HTTP/1.1\r\nHost: test\r\nContent-Type: application/json\r\nAuthorization: %s\r\nContent-Length: %d\r\n\r\n%s", identity, contentLength, body)
		var code int
		_, _ = fmt.Fscanf(conn, "HTTP/1.1 %d", &code)
		result <- code
	}()
	synctest.Wait()
	return result
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(p []byte) (int, error) { return f(p) }

// requireRejectedBeforeBodyRead checks that a request fails without its body being read.
func (f *fixture) requireRejectedBeforeBodyRead(t *testing.T, path, contentType string, httpStatus int) {
	t.Helper()
	w := httptest.NewRecorder()
	f.handler.ServeHTTP(w, f.newRequest(t, path, contentType, readerFunc(func([]byte) (int, error) {
		t.Error("the request body was read")
		return 0, io.EOF
	})))
	require.Equal(t, httpStatus, w.Code)
}

func compress(t *testing.T, text string) []byte {
	t.Helper()
	var buf bytes.Buffer
	w := gzip.NewWriter(&buf)
	_, err := io.WriteString(w, text)
	require.NoError(t, err)
	require.NoError(t, w.Close())
	return buf.Bytes()
}

// paddedJSON returns an empty JSON object of the given size.
func paddedJSON(size int) string { return "{" + strings.Repeat(" ", size-2) + "}" }

// If the body were read first, slow unauthenticated clients could exhaust the request
// memory.
func TestHandler_AuthorizesBeforeReadingBody(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{}, Config{Authorize: func(r *http.Request) (limits.Caller, error) {
		if r.Header.Get("Authorization") == "" {
			return limits.Caller{}, statusWithReason(codes.Unauthenticated, "UNAUTHENTICATED", "missing token").Err()
		}
		return limits.Caller{}, nil
	}})
	f.requireRejectedBeforeBodyRead(t, "/v1/publish", "application/json", 401)
	f.postJSON(t, "/v1/publish", "{}").requireJSONError(t, 401, "unauthenticated", "UNAUTHENTICATED")
	require.Equal(t, 200, f.postJSON(t, "/v1/publish", "{}", "Authorization", "Bearer token").status)
	for _, protocol := range browserProtocols {
		client := connect.NewClient[fanfarev1.PublishRequest, fanfarev1.PublishResponse](f.client, f.url+publishMethod, protocol)
		_, err := client.CallUnary(t.Context(), connect.NewRequest(&fanfarev1.PublishRequest{}))
		requireRPCError(t, err, connect.CodeUnauthenticated, "UNAUTHENTICATED")
		stream := f.subscribe(t, protocol)
		require.False(t, stream.Receive())
		requireRPCError(t, stream.Err(), connect.CodeUnauthenticated, "UNAUTHENTICATED")
	}

	// The health check is a public method, which needs no token. The request therefore
	// reaches the fake server, which has no health service. Public methods also have a
	// lower request size limit than other methods.
	f.postJSON(t, healthMethod, "{}").requireJSONError(t, 501, "unimplemented", "")
	require.Equal(t, 413, f.postJSON(t, healthMethod, paddedJSON(maxPublicBodyBytes+1)).status)
	compressed := bytes.NewReader(withEnvelope(flagCompressed, compress(t, paddedJSON(maxPublicBodyBytes+1))))
	require.Equal(t, 413, f.post(t, healthMethod, "application/grpc-web+json", compressed, "Grpc-Encoding", "gzip").status)
}

func TestHandler_LimitsRequestMemory(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, body := newMemoryFixture(t, fakeServer{}, Config{}), paddedJSON(64<<10)
		// Only the last byte exceeds the budget. An earlier rejection could close the connection
		// while the client is still writing.
		f.handler.config.Budgets.Requests.Size = int64(requestOverheadBytes + requestCopies*len(body) - 1)
		r := f.postJSON(t, "/v1/publish", body)
		r.requireJSONError(t, 429, "resource_exhausted", "LIMIT_REACHED")
		require.Positive(t, r.RetryInMillis)
		// Compressed requests count with their decompressed size.
		require.Equal(t, 429, f.postJSON(t, "/v1/publish", string(compress(t, body)), "Content-Encoding", "gzip").status)
		message := bytes.NewReader(withEnvelope(flagCompressed, compress(t, body)))
		f.post(t, publishMethod, "application/grpc-web+json", message, "Grpc-Encoding", "gzip").requireCode(t, connect.CodeResourceExhausted)
		require.EqualValues(t, 3, f.handler.config.Rejections.Counts()[limits.RequestMemory])
		f.requireBudgetsReleased(t)
	})
}

func TestHandler_StalledBodiesDoNotDelayIdentity(t *testing.T) {
	t.Parallel()
	for _, declaredBytes := range []int{200 << 10, 6 << 20} {
		synctest.Test(t, func(t *testing.T) {
			f := newMemoryFixture(t, fakeServer{}, Config{Authorize: identifyByToken, Quotas: limits.NewQuotas(limits.Quota{})})
			for range 8 {
				f.postInBackground(t, "ann", paddedJSON(100<<10), declaredBytes)
				f.postInBackground(t, "bob", paddedJSON(100<<10), declaredBytes)
			}
			start := time.Now()
			for _, identity := range []string{"ann", "eve"} {
				assert.Equal(t, 200, f.postJSON(t, "/v1/publish", paddedJSON(2<<20), "Authorization", identity).status, identity)
			}
			assert.Zero(t, time.Since(start))
			time.Sleep(defaultUnaryTimeout) // lets the stalled requests end
		})
	}
}

func TestHandler_EvictsRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const size = 200 << 10
		commit := make(chan struct{})
		f := newMemoryFixture(t, fakeServer{beforeReturn: func(context.Context) { <-commit }}, Config{Authorize: identifyByToken})
		f.handler.config.Budgets.Requests.Size = 3 * (requestOverheadBytes + requestCopies*size)
		post := func(identity string) <-chan int { return f.postInBackground(t, identity, paddedJSON(size), size) }

		first, second := post("ann"), post("ann")
		stalled := f.postInBackground(t, "ann", paddedJSON(size), size+1)
		start, bob := time.Now(), post("bob")
		assert.Equal(t, 429, <-stalled, "a request that is still arriving must be evicted before forwarded ones")
		assert.Equal(t, 429, <-post("ann"), "a new request must not evict its identity's forwarded ones")
		eve := post("eve")
		assert.Equal(t, 500, <-first, "the outcome of a forwarded publish is unknown")
		assert.Zero(t, time.Since(start))
		close(commit)
		for _, result := range []<-chan int{second, bob, eve} {
			assert.Equal(t, 200, <-result)
		}
		f.requireBudgetsReleased(t)
	})
}

// This test cannot use synctest. While a write is blocked, ReverseProxy's flush timer may wait for a
// mutex, which keeps a bubble from becoming idle.
func TestHandler_EvictsUnreadResponses(t *testing.T) {
	t.Parallel()
	for contentType, request := range map[string][]byte{"application/json": []byte("{}"), "application/grpc-web": withEnvelope(0, nil)} {
		t.Run(contentType, func(t *testing.T) {
			const size = 2 << 20 // more than the connection buffers
			f := newMemoryFixture(t, fakeServer{streamBytes: size}, Config{Authorize: identifyByToken})
			f.handler.config.Budgets.Responses.Size = 4 * responseCopies * size
			var bodies []io.Reader
			for _, identity := range []string{"bob", "ann", "ann", "ann"} {
				response, err := f.client.Do(f.newRequest(t, getStreamMethod, contentType, bytes.NewReader(request), "Authorization", identity, "Accept-Encoding", "identity"))
				require.NoError(t, err)
				t.Cleanup(func() { _ = response.Body.Close() })
				bodies = append(bodies, response.Body)
			}
			testenv.Eventually(t, "the evicted request ends", func() bool {
				return f.handler.config.Budgets.Requests.Used() == int64(3*(requestOverheadBytes+requestCopies*len(request)))
			})
			for i, body := range bodies {
				n, err := io.Copy(io.Discard, body)
				assert.Equal(t, i == 1, n < size, "%s: only ann's first response must be evicted; response %d: %v", contentType, i, err)
			}
			require.EqualValues(t, 1, f.handler.config.Rejections.Counts()[limits.ResponseMemory])
			f.requireBudgetsReleased(t)
		})
	}
}

func TestHandler_LimitsDecompressedSize(t *testing.T) {
	t.Parallel()
	testenv.Integration(t)
	f := newFixture(t, fakeServer{}, Config{})
	oversizedBody := paddedJSON(int(f.handler.maxBodyBytes) + 1)
	// Build a gzip body that expands beyond the limit. The gzip format allows compressed
	// chunks to be concatenated, and repeating one chunk is faster than compressing the
	// whole body.
	const chunkSize = 64 << 10
	compressed := slices.Concat(compress(t, "{}"), bytes.Repeat(compress(t, strings.Repeat(" ", chunkSize)), len(oversizedBody)/chunkSize+1))
	for _, path := range []string{"/v1/publish", publishMethod} {
		f.postJSON(t, path, oversizedBody).requireJSONError(t, 413, "invalid_argument", "INVALID_FIELD")
		f.postJSON(t, path, string(compressed), "Content-Encoding", "gzip").requireJSONError(t, 413, "invalid_argument", "INVALID_FIELD")
	}
	body := bytes.NewReader(withEnvelope(flagCompressed, compressed))
	f.post(t, publishMethod, "application/grpc-web+json", body, "Grpc-Encoding", "gzip").requireCode(t, connect.CodeInvalidArgument)
	f.requireBudgetsReleased(t)
}

func TestHandler_RejectsInvalidGzip(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{}, Config{})
	validGzip := string(compress(t, paddedJSON(1000)))
	for _, path := range []string{"/v1/publish", publishMethod} {
		require.Equal(t, 200, f.postJSON(t, path, validGzip, "Content-Encoding", "gzip").status)
		for _, body := range []string{"{}", paddedJSON(100), validGzip[:len(validGzip)/2]} {
			f.postJSON(t, path, body, "Content-Encoding", "gzip").requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
		}
	}
}

func TestHandler_RejectsMalformedMessages(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{}, Config{})
	require.Equal(t, 200, f.post(t, publishMethod, "application/proto", http.NoBody).status, "an empty message is valid")
	for contentType, body := range map[string]string{"application/proto": "\xff\xff\xff", "application/json": "{} x"} {
		r := f.post(t, publishMethod, contentType, strings.NewReader(body))
		require.Equal(t, 400, r.status, contentType)
		require.Contains(t, r.body, "INVALID_FIELD", contentType)
	}

	r := f.postJSON(t, "/v1/publish", `{"frame": {"expected_sequence": "`+strings.Repeat("9", 100_000)+`"}}`)
	r.requireJSONError(t, 400, "invalid_argument", "INVALID_FIELD")
	require.Less(t, len(r.Message), 1024, "the error message must truncate the invalid value")
	for name := range r.header {
		require.NotContains(t, name, "Grpc-", "REST errors must not carry gRPC headers")
	}
}

// Decoding these requests would take far more memory than the request budget counts for them.
// The fake server answers UNIMPLEMENTED, so INVALID_ARGUMENT shows that they were not forwarded.
func TestHandler_RejectsRequestsThatExpand(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{}, Config{})
	batch := func(frame string, n int) string {
		return `{"frames":[` + strings.Repeat(frame+",", n-1) + frame + "]}"
	}
	var headers []string
	for i := range backlog.MaxHeaders {
		headers = append(headers, fmt.Sprintf(`"%d":""`, i))
	}
	fullFrame := `{"headers":{` + strings.Join(headers, ",") + `},"event_type":"\"` + strings.Repeat("{,", 100) + `\\"}`
	longMask := `{"update_mask":"a` + strings.Repeat(",a", 40_000) + `"}`
	falseLength := string(withEnvelope(0, []byte("{}"))) + "\x00\x01\xff\xff\xff" // declares 32 MiB
	for name, tt := range map[string]struct {
		path, contentType, body string
		want                    connect.Code
	}{
		"largest batch":  {batchMethod, "application/json", batch(fullFrame, backlog.MaxBatchFrames), connect.CodeUnimplemented},
		"REST frames":    {"/v1/publish-batch", "application/json", batch("{}", 10_000), connect.CodeInvalidArgument},
		"Connect frames": {batchMethod, "application/json", batch("{}", 10_000), connect.CodeInvalidArgument},
		"binary frames":  {batchMethod, "application/proto", strings.Repeat("\x0a\x00", 130_000), connect.CodeInvalidArgument},
		"headers":        {batchMethod, "application/json", batch(fullFrame, 4*backlog.MaxBatchFrames), connect.CodeInvalidArgument},
		"field mask":     {policyMethod, "application/json", longMask, connect.CodeInvalidArgument},
		"false length":   {batchMethod, "application/grpc-web+json", falseLength, connect.CodeInvalidArgument},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f.post(t, tt.path, tt.contentType, strings.NewReader(tt.body)).requireCode(t, tt.want)
		})
	}
}

func TestHandler_LargeRequestsTakeTurnsToDecode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var forwarded atomic.Int64
		commit := make(chan struct{})
		f := newMemoryFixture(t, fakeServer{beforeReturn: func(context.Context) { forwarded.Add(1); <-commit }}, Config{Authorize: identifyByToken})
		decoding := newClientReservation(f.handler.decodes, "ann")
		require.NoError(t, decoding.grow(t.Context(), maxDecodes/2))
		var results []<-chan int
		post := func(identity string, size int) {
			results = append(results, f.postInBackground(t, identity, paddedJSON(size), size))
		}
		post("ann", smallRequestBytes+1)
		assert.Zero(t, forwarded.Load())
		post("ann", smallRequestBytes)
		for range maxDecodes { // a turn must not last until the commit
			post("bob", smallRequestBytes+1)
		}
		assert.EqualValues(t, 1+maxDecodes, forwarded.Load())
		close(commit)
		time.Sleep(time.Hour)
		assert.Equal(t, 429, <-results[0], "after waiting for too long")
		results = results[1:]
		f.client.Timeout = 0
		compressed := string(compress(t, paddedJSON(smallRequestBytes+1)))
		assert.Equal(t, 429, f.postJSON(t, "/v1/publish", compressed, "Content-Encoding", "gzip", "Authorization", "ann").status, "the decompressed size counts")
		post("ann", smallRequestBytes+1)
		decoding.close()
		for _, result := range results {
			assert.Equal(t, 200, <-result)
		}
		requireMemoryReleased(t, f.handler.decodes)
	})
}

// stalledWriter is the response writer of a client that reads nothing until resume is closed.
type stalledWriter struct {
	*httptest.ResponseRecorder
	resume <-chan struct{}
}

func (w stalledWriter) Write(p []byte) (int, error) {
	<-w.resume
	return w.ResponseRecorder.Write(p)
}

func TestHandler_UnreadErrorHoldsNoTurnToDecode(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newMemoryFixture(t, fakeServer{}, Config{})
		resume := make(chan struct{})
		w := stalledWriter{httptest.NewRecorder(), resume}
		// vanguard refuses this route itself, so the proxy never ends the turn.
		request := f.newRequest(t, "/v1/unknown", "application/json", strings.NewReader(strings.Repeat("x", smallRequestBytes+1)))
		go f.handler.ServeHTTP(w, request)
		synctest.Wait()
		assert.True(t, f.handler.decodes.total.TryAcquire(maxDecodes), "all turns are free")
		close(resume)
		synctest.Wait()
		assert.Equal(t, 404, w.Code)
	})
}

func TestHandler_UnaryTimeout(t *testing.T) {
	t.Parallel()
	config := Config{UnaryTimeout: time.Second}
	for name, call := range map[string]struct{ path, contentType string }{
		"reading a unary request":     {"/v1/publish", "application/json"},
		"reading a streaming request": {subscribeMethod, "application/connect+json"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, fakeServer{}, config)
			stalledBody, w := io.Pipe()
			defer w.Close()
			f.post(t, call.path, call.contentType, stalledBody).requireJSONError(t, 408, "deadline_exceeded", "")
		})
	}
	t.Run("waiting for the server", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			f := newMemoryFixture(t, fakeServer{beforeReturn: blockUntilDone}, config)
			f.postJSON(t, "/v1/publish", "{}").requireJSONError(t, 504, "deadline_exceeded", "")
		})
	})
}

// If the deadline ignored the time spent reading the request, a publish could commit
// after the HTTP write timeout and lose its response.
func TestHandler_ServerDeadlineAccountsForReadTime(t *testing.T) {
	t.Parallel()
	const readTime = 200 * time.Millisecond
	remaining := make(chan time.Duration, 1)
	f := newFixture(t, fakeServer{beforeReturn: func(ctx context.Context) {
		deadline, ok := ctx.Deadline()
		assert.True(t, ok, "the server must receive a deadline")
		remaining <- time.Until(deadline)
	}}, Config{})
	w := httptest.NewRecorder()
	f.handler.ServeHTTP(w, f.newRequest(t, publishMethod, "application/json", readerFunc(func(p []byte) (int, error) {
		time.Sleep(readTime)
		return copy(p, "{}"), io.EOF
	})))
	require.Equal(t, 200, w.Code)
	// Grpc-Timeout is rounded up to the next millisecond.
	require.LessOrEqual(t, <-remaining, defaultUnaryTimeout-readTime+time.Millisecond)
}

// An overloaded store can refuse a call in time only if it knows the caller's deadline.
func TestHandler_ServerTimeoutHeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		remaining := make(chan time.Duration, 1)
		f := newMemoryFixture(t, fakeServer{beforeReturn: func(ctx context.Context) {
			deadline, _ := ctx.Deadline()
			remaining <- time.Until(deadline)
		}}, Config{MaxFrameBytes: 100})
		for path, serve := range map[string]http.HandlerFunc{"/v1/publish": f.handler.ServeHTTP, "/v1/events/c/s": f.handler.ServeRawPublish} {
			post := func(timeout string) *httptest.ResponseRecorder {
				w, r := httptest.NewRecorder(), f.newRequest(t, path, "application/json", strings.NewReader("{}"))
				r.Header.Set("X-Server-Timeout", timeout)
				serve(w, r)
				return w
			}
			for timeout, want := range map[string]time.Duration{"1.5": 1500 * time.Millisecond, "1e30": defaultUnaryTimeout} {
				require.Equal(t, 200, post(timeout).Code, timeout)
				require.InDelta(t, want, <-remaining, float64(time.Millisecond), timeout)
			}
			for _, timeout := range []string{"2s", "0", "-1", "NaN"} {
				require.Contains(t, post(timeout).Body.String(), `"field":"X-Server-Timeout"`, timeout)
			}
		}
	})
}
