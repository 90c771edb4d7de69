package gateway

import (
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// An authenticated event stream shares an HTTP/2 connection with unauthenticated requests
// whose responses are not read. Some of those requests start before the event stream.
func TestMeteredRequest_EvictionKeepsConnectionOpen(t *testing.T) {
	t.Parallel()
	for name, path := range map[string]string{"small response": "/livez", "large response": "/openapi.json"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f, client := newAuthFixtureOn(t, listenInMemory(t)), newHTTP2Client(t)
				client.Transport.(*http.Transport).HTTP2 = &http.HTTP2Config{MaxReceiveBufferPerStream: 4}
				var responses []*http.Response
				fillHalfOfLimit := func() {
					for range maxAnonymousMemory/requestCost/2 + 1 {
						time.Sleep(time.Millisecond)
						responses = append(responses, roundTrip(t, client, f.url+path, ""))
					}
				}
				fillHalfOfLimit()
				events := openEventStream(t, client, f.url+"/v1/streams/c/room-1", withToken(f.readerToken))
				fillHalfOfLimit()
				f.awaitLog(t, "limit=http_anonymous_memory")
				fillHalfOfLimit() // evicts the remaining requests that started before the event stream
				synctest.Wait()

				_, err := io.ReadAll(responses[0].Body)
				require.ErrorContains(t, err, "stream error")
				f.publishAsWriter(t, "marker")
				require.Equal(t, "marker", events.nextFrame())
			})
		})
	}
}
