package gateway

import (
	"io"
	"net/http"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestKeepAlive_LimitsConnectionsPerIdentity(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newAuthFixtureOn(t, listenInMemory(t))
		newClient := func() *http.Client { return &http.Client{Transport: &http.Transport{DialContext: dialListener}} }
		keptAlive := func(client *http.Client) bool {
			r := roundTrip(t, client, f.url+"/v1/publish", publishBody("c", "room-1", "x"), withToken(f.writerToken))
			require.Equal(t, http.StatusOK, r.StatusCode)
			_, err := io.Copy(io.Discard, r.Body)
			require.NoError(t, err)
			synctest.Wait()
			return !r.Close
		}
		var last *http.Client
		for range 40 { // the connection limit: the fixture's quota of 20 subscriptions plus 20 calls
			last = newClient()
			require.True(t, keptAlive(last))
		}
		require.False(t, keptAlive(newClient()))
		f.awaitLog(t, "limit=http_identity_connections")
		require.True(t, keptAlive(last))

		last.CloseIdleConnections()
		synctest.Wait()
		require.True(t, keptAlive(newClient()))
	})
}
