package gateway

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/internal/limits"
)

var maxAnonymousMemory = int(limits.NewBudgets(nil).Anonymous.Size)

// A connection is anonymous until it presents a valid token. Each attack opens enough
// anonymous connections to exceed the limit on their number or on their memory.
func TestAnonymousListener_EvictsOnlyAnonymousConnections(t *testing.T) {
	t.Parallel()
	for name, attack := range map[string]struct {
		data, wantLimit string
		conns           int
	}{
		"idle":           {"", "connections", maxAnonymousConns},
		"partial header": {http1PartialHeader + strings.Repeat("x", maxHeaderBytes), "memory", 100},
		"partial body":   {rawPostHeader("/v1/publish", "application/json", 100), "memory", maxAnonymousMemory / memoryPerRequest},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newAuthFixtureOn(t, listenInMemory(t))
				authenticatedStream := openEventStream(t, http1Client, f.url+"/v1/events/c/room-1", withToken(f.readerToken))
				oldestConn := dialRaw(t, f.url, attack.data)
				time.Sleep(2 * time.Second) // new connections are protected from eviction for this long
				for range attack.conns {
					dialRaw(t, f.url, attack.data)
				}
				// The health check and the publish below open new connections. Let the
				// attacker's connections age first, so that the gateway evicts them and not the
				// new connections.
				time.Sleep(100 * time.Millisecond)
				f.awaitLog(t, "anonymous_"+attack.wantLimit)
				require.NoError(t, oldestConn.SetDeadline(time.Now().Add(time.Millisecond)))
				require.True(t, closedByServer(oldestConn))
				require.Equal(t, 200, get(t, f.url+"/livez").status)
				f.publishAsWriter(t, "marker")
				require.Equal(t, "marker", authenticatedStream.nextFrame())
			})
		})
	}
}

// Each anonymous request counts as memoryPerRequest bytes against maxAnonymousMemory. A request
// must stop counting once it completes. Otherwise the sequential requests in this test would
// exceed the limit.
func TestAnonymousListener_ReleasesCompletedRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newAuthFixtureOn(t, listenInMemory(t))
		for _, client := range []*http.Client{{Transport: &http.Transport{DialContext: dialListener}}, newHTTP2Client(t)} {
			for range maxAnonymousMemory/memoryPerRequest + 1 {
				_, err := io.Copy(io.Discard, roundTrip(t, client, f.url+"/livez", "").Body)
				require.NoError(t, err)
				synctest.Wait()
			}
			client.CloseIdleConnections()
		}
		require.Empty(t, f.logs.Lines("limit reached"))
	})
}
