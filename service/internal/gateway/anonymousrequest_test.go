package gateway

import (
	"bytes"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// An authenticated event stream shares an HTTP/2 connection with unauthenticated requests,
// which hold server memory because the client never reads their responses. At the memory
// limit, the gateway must abort those requests without closing the connection. This includes
// requests that started before the event stream authenticated the connection.
func TestMeteredRequest_EvictionKeepsConnectionOpen(t *testing.T) {
	t.Parallel()
	for name, path := range map[string]string{"small response": "/livez", "large response": "/openapi.json"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, client := newAuthFixtureOn(t, listenInMemory(t)), newHTTP2Client(t)
				// With a 4-byte flow-control window, the server blocks even on a small response.
				client.Transport.(*http.Transport).HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 4}
				var responses []*http.Response
				useHalfOfMemoryLimit := func() {
					for range maxAnonymousMemory/memoryPerRequest/2 + 1 {
						time.Sleep(time.Millisecond)
						responses = append(responses, roundTrip(t, client, f.url+path, ""))
					}
				}
				useHalfOfMemoryLimit()
				events := openEventStream(t, client, f.url+"/v1/events/c/room-1", withToken(f.readerToken))
				useHalfOfMemoryLimit()
				f.awaitLog(t, "limit=anonymous_memory")
				useHalfOfMemoryLimit() // evicts the remaining requests that started before the event stream
				synctest.Wait()

				_, err := io.ReadAll(responses[0].Body)
				require.ErrorContains(t, err, "stream error")
				f.publishAsWriter(t, "marker")
				require.Equal(t, "marker", events.nextFrame())
			})
		})
	}
}

func TestMeteredRequest_CountsWaitingScrapes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var waiting atomic.Int64
		f := newAuthFixtureWithMetrics(t, listenInMemory(t), http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			waiting.Add(1)
			defer waiting.Add(-1)
			<-r.Context().Done()
		}))
		request := f.dialWithoutReading(t, false)
		request("HEAD", "/v1/events/c/room-1") // authenticates the connection
		synctest.Wait()
		for range maxHTTP2Streams - 1 {
			request("GET", "/metrics")
			synctest.Wait()
		}
		require.EqualValues(t, maxAnonymousMemory/memoryPerRequest, waiting.Load())
	})
}

// No quota counts these requests, and net/http holds them until the client reads.
func TestMeteredRequest_CountsUnreadRequestsThatHaveEnded(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		method, path string
		// fullSocket blocks all frames. Otherwise the flow-control window blocks only the bodies.
		fullSocket bool
	}{
		"forbidden":            {"GET", "/v1/events/c/other", false},
		"refused event stream": {"GET", "/v1/events/c/other?per_stream=true", false},
		"no body":              {"HEAD", "/v1/events/c/room-1", true},
		"aborted":              {"GET", "/livez", true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newAuthFixtureOn(t, listenInMemory(t))
				events := openEventStream(t, newHTTP2Client(t), f.url+"/v1/events/c/room-1", withToken(f.readerToken))
				const requestsPerConn = maxHTTP2Streams - 2
				for range limits.NewBudgets(nil).Responses.Size/memoryPerRequest/requestsPerConn + 2 {
					request := f.dialWithoutReading(t, test.fullSocket)
					request("HEAD", "/v1/events/c/room-1") // authenticates the connection
					request("GET", "/console/console.js")
					for range requestsPerConn {
						request(test.method, test.path)
					}
				}
				time.Sleep(2 * stuckAfter)
				require.NotEmpty(t, f.logs.Lines("limit=response_memory"))
				f.publishAsWriter(t, "marker")
				require.Equal(t, "marker", events.nextFrame())
			})
		})
	}
}

// net/http serves this request over HTTP/1, where CloseNotify is silent once the handler returns.
func TestMeteredRequest_IgnoresIncompletePreface(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { // fails if a goroutine remains
		f := newAuthFixtureOn(t, listenInMemory(t))
		conn, err := dialListener(t.Context(), "", strings.TrimPrefix(f.url, "http://"))
		require.NoError(t, err)
		defer conn.Close()
		_, err = io.WriteString(conn, "PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n")
		require.NoError(t, err)
		response, err := io.ReadAll(conn)
		require.NoError(t, err)
		require.Contains(t, string(response), "400 Bad Request")
		time.Sleep(2 * stuckAfter)
	})
}

// dialWithoutReading opens an HTTP/2 connection, and returns a function that sends a request on it.
func (f *authFixture) dialWithoutReading(t *testing.T, fullSocket bool) (request func(method, path string)) {
	t.Helper()
	conn, err := dialListener(t.Context(), "", strings.TrimPrefix(f.url, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	window := uint32(1 << 20)
	if !fullSocket {
		window = 0
		go func() { _, _ = io.Copy(io.Discard, conn) }()
	}
	_, err = io.WriteString(conn, http2.ClientPreface)
	require.NoError(t, err)
	framer := http2.NewFramer(conn, nil)
	require.NoError(t, framer.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: window}))
	require.NoError(t, framer.WriteWindowUpdate(0, 1<<20))
	id := uint32(1)
	return func(method, path string) {
		var block bytes.Buffer
		for _, field := range [][2]string{{":method", method}, {":scheme", "http"}, {":path", path}, {"authorization", "Bearer " + f.readerToken}} {
			require.NoError(t, hpack.NewEncoder(&block).WriteField(hpack.HeaderField{Name: field[0], Value: field[1], Sensitive: true}))
		}
		require.NoError(t, framer.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true, EndStream: true}))
		id += 2
		synctest.Wait()
	}
}
