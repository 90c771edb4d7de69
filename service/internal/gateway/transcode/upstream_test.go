package transcode

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// callVariants describes an empty request in each protocol. timeoutHeader and timeout are
// the header name and value that set a 100 ms timeout.
var callVariants = map[string]struct{ path, contentType, body, timeoutHeader, timeout string }{
	"REST":            {"/v1/publish", "application/json", "{}", "X-Server-Timeout", "0.1"},
	"Connect unary":   {publishMethod, "application/json", "{}", "Connect-Timeout-Ms", "100"},
	"Connect stream":  {subscribeMethod, "application/connect+json", string(withEnvelope(0, []byte("{}"))), "Connect-Timeout-Ms", "100"},
	"gRPC-Web unary":  {publishMethod, "application/grpc-web+json", string(withEnvelope(0, []byte("{}"))), "Grpc-Timeout", "100m"},
	"gRPC-Web stream": {subscribeMethod, "application/grpc-web+proto", string(withEnvelope(0, nil)), "Grpc-Timeout", "100000u"},
}

// The gRPC server resets the HTTP/2 stream when the deadline passes. The client must see
// DEADLINE_EXCEEDED, not the error for a lost connection.
func TestUpstream_ClientTimeout(t *testing.T) {
	t.Parallel()
	f := newFixture(t, fakeServer{beforeReturn: blockUntilDone}, Config{UnaryTimeout: time.Hour})
	for name, call := range callVariants {
		t.Run(name, func(t *testing.T) {
			r := f.post(t, call.path, call.contentType, strings.NewReader(call.body), call.timeoutHeader, call.timeout)
			r.requireCode(t, connect.CodeDeadlineExceeded)
		})
	}
}

func TestUpstream_ClientDisconnectCancelsCall(t *testing.T) {
	t.Parallel()
	for name, call := range callVariants {
		t.Run(name, func(t *testing.T) {
			clientCtx, disconnect := context.WithCancel(t.Context())
			defer disconnect()
			var canceled atomic.Bool
			f := newFixture(t, fakeServer{beforeReturn: func(ctx context.Context) {
				disconnect()
				<-ctx.Done()
				canceled.Store(true)
			}}, Config{UnaryTimeout: time.Hour})
			_, err := f.client.Do(f.newRequest(t, call.path, call.contentType, strings.NewReader(call.body)).WithContext(clientCtx))
			require.ErrorIs(t, err, context.Canceled)
			testenv.Eventually(t, "the server's call is canceled", canceled.Load)
		})
	}
}

func TestUpstream_DialFailure(t *testing.T) {
	t.Parallel()
	fixtureWithDialError := func(err error) *fixture {
		return newFixture(t, fakeServer{}, Config{Dial: func(context.Context) (net.Conn, error) { return nil, err }})
	}
	f := fixtureWithDialError(errors.New("internal detail"))
	for _, call := range callVariants {
		r := f.post(t, call.path, call.contentType, strings.NewReader(call.body))
		r.requireCode(t, connect.CodeUnavailable)
		require.NotContains(t, r.body, "internal detail")
	}

	f = fixtureWithDialError(statusWithReason(codes.Unavailable, "DRAINING", "shutting down").Err())
	r := f.postJSON(t, "/v1/publish", "{}")
	r.requireJSONError(t, 503, "unavailable", "DRAINING")
	require.Equal(t, "shutting down", r.Message)
}

func TestUpstream_ConnectionLostDuringUnaryCall(t *testing.T) {
	t.Parallel()
	call := func(path string) result {
		var f *fixture
		f = newFixture(t, fakeServer{beforeReturn: func(ctx context.Context) {
			_ = (<-f.upstreamConns).Close()
			<-ctx.Done()
		}}, Config{})
		return f.postJSON(t, path, "{}")
	}
	// The publish may have been stored, so its outcome is unknown. A read is safe to retry.
	call("/v1/publish").requireJSONError(t, 500, "unknown", "OUTCOME_UNKNOWN")
	call(getStreamMethod).requireJSONError(t, 503, "unavailable", "")
}

func TestUpstream_ConnectionLostDuringStream(t *testing.T) {
	t.Parallel()
	for name, protocol := range browserProtocols {
		f := newFixture(t, fakeServer{responses: []*fanfarev1.SubscribeResponse{frameResponse(1)}, beforeReturn: blockUntilDone}, Config{})
		stream := f.subscribe(t, protocol)
		require.True(t, stream.Receive(), name)
		require.NoError(t, (<-f.upstreamConns).Close())
		require.False(t, stream.Receive(), name)
		require.Equal(t, connect.CodeUnavailable, connect.CodeOf(stream.Err()), name)
		require.Len(t, f.logs.Lines("WARN", "lost its connection"), 1, name)
	}
}

func TestUpstream_DoesNotWarnDuringShutdown(t *testing.T) {
	t.Parallel()
	var f *fixture
	f = newFixture(t, fakeServer{beforeReturn: func(ctx context.Context) {
		f.handler.Close()
		_ = (<-f.upstreamConns).Close()
		<-ctx.Done()
	}}, Config{})
	f.postJSON(t, getStreamMethod, "{}").requireJSONError(t, 503, "unavailable", "")
	require.Empty(t, f.logs.Lines("WARN"))
}

// grpc-go closes a connection on which a request has trailers, and all users share that connection.
func TestUpstream_DropsRequestTrailers(t *testing.T) {
	t.Parallel()
	for name, call := range callVariants {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, fakeServer{}, Config{})
			request := f.newRequest(t, call.path, call.contentType, strings.NewReader(call.body))
			request.ContentLength, request.Trailer = -1, http.Header{"Checksum": {"0"}}
			response, err := f.client.Do(request)
			require.NoError(t, err)
			defer response.Body.Close()
			_, err = io.Copy(io.Discard, response.Body)
			require.NoError(t, err)
			require.Equal(t, http.StatusOK, f.postJSON(t, "/v1/publish", "{}").status)
			require.Len(t, f.upstreamConns, 1)
		})
	}
}

// If the gateway has aborted a call, the client gets the gateway's status instead of the
// server's OK. An error from the server is passed on unchanged.
func TestUpstream_AbortStatusReplacesOKButNotServerErrors(t *testing.T) {
	t.Parallel()
	var call callState
	call.abortStatus.Store(status.New(codes.Unavailable, "message dropped"))
	request := new(http.Request).WithContext(withCallState(t.Context(), &call))
	for serverCode, want := range map[codes.Code]codes.Code{codes.OK: codes.Unavailable, codes.PermissionDenied: codes.PermissionDenied} {
		response := &http.Response{Body: http.NoBody, Trailer: http.Header{}, Request: request}
		setStatus(response.Trailer, status.New(serverCode, ""))
		require.NoError(t, new(upstream).wrapResponse(response))
		_, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.Equal(t, fmt.Sprint(int(want)), response.Trailer.Get("Grpc-Status"))
	}
}

func TestShouldForward(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]bool{
		"Authorization": true, "Grpc-Timeout": true, "Traceparent": true,
		"Cookie": false, "X-Forwarded-Client-Cert": false, "X-User": false, "Last-Event-Id": false,
	} {
		assert.Equal(t, want, shouldForward(name), name)
	}
}

func TestParseGRPCTimeout(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]time.Duration{
		"1H": time.Hour, "2M": 2 * time.Minute, "3S": 3 * time.Second, "00000004m": 4 * time.Millisecond,
		"5u": 5 * time.Microsecond, "0n": 0, "99999999H": math.MaxInt64,
	} {
		got, ok := parseGRPCTimeout(text)
		assert.True(t, ok, text)
		assert.Equal(t, want, got, text)
	}
	for _, text := range []string{"", "1", "S", "1s", "-1S", "+1S", "1.5S", "123456789S", "1 S"} {
		_, ok := parseGRPCTimeout(text)
		assert.False(t, ok, text)
	}
}
