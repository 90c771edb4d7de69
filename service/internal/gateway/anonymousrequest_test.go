package gateway

import (
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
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
