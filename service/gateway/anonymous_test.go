package gateway

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestAnonymousListener_EvictsOnlyAnonymousConnections(t *testing.T) {
	t.Parallel()
	for name, attack := range map[string]struct {
		data, limit string
		conns       int
	}{
		"idle":           {"", "connections", maxAnonymousConns},
		"partial header": {http1PartialHeader + strings.Repeat("x", maxHeaderBytes), "memory", 100},
		"partial body":   {rawPostHeader("/v1/publish", "application/json", 100), "memory", maxAnonymousMemory / requestCost},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newAuthFixtureOn(t, listenInMemory(t))
				events := openEventStream(t, http1Client, f.url+"/v1/streams/c/room-1", withToken(f.readerToken))
				oldest := dialRaw(t, f.url, attack.data)
				time.Sleep(2 * time.Second) // new connections are protected from eviction for this long
				for range attack.conns {
					dialRaw(t, f.url, attack.data)
				}
				// Without an age difference, the requests below would tie with the attack for eviction.
				time.Sleep(100 * time.Millisecond)
				f.awaitLog(t, "limit=http_anonymous_"+attack.limit)
				require.NoError(t, oldest.SetDeadline(time.Now().Add(time.Millisecond)))
				require.True(t, closedByServer(oldest))
				require.Equal(t, 200, get(t, f.url+"/livez").status)
				f.publishAsWriter(t, "marker")
				require.Equal(t, "marker", events.nextFrame())
			})
		})
	}
}

func TestAnonymousListener_ReleasesCompletedRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newAuthFixtureOn(t, listenInMemory(t))
		for _, client := range []*http.Client{{Transport: &http.Transport{DialContext: dialListener}}, newHTTP2Client(t)} {
			for range maxAnonymousMemory/requestCost + 1 {
				_, err := io.Copy(io.Discard, roundTrip(t, client, f.url+"/livez", "").Body)
				require.NoError(t, err)
				synctest.Wait()
			}
			client.CloseIdleConnections()
		}
		require.Empty(t, f.logs.Lines("limit reached"))
	})
}
