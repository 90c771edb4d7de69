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
		// publishKeepsConnOpen publishes a frame and reports whether the server left the
		// connection open.
		publishKeepsConnOpen := func(client *http.Client) bool {
			r := roundTrip(t, client, f.url+"/v1/publish", publishBody("c", "room-1", "x"), withToken(f.writerToken))
			require.Equal(t, http.StatusOK, r.StatusCode)
			_, err := io.Copy(io.Discard, r.Body)
			require.NoError(t, err)
			synctest.Wait()
			return !r.Close
		}
		var lastClient *http.Client
		// The connection limit for an identity (an authenticated caller) is the sum of its
		// quotas. The fixture allows 20 subscriptions and 20 other calls.
		const maxConnections = 20 + 20
		// An event stream's connection counts although it is hijacked.
		events := openEventStream(t, http1Client, f.url+"/v1/events/c/room-1", withToken(f.readerToken))
		events.skipTo("fanfare.caught_up")
		for range maxConnections - 1 {
			lastClient = newClient()
			require.True(t, publishKeepsConnOpen(lastClient))
		}
		require.False(t, publishKeepsConnOpen(newClient()))
		f.awaitLog(t, "limit=quota_connections")
		require.True(t, publishKeepsConnOpen(lastClient))

		lastClient.CloseIdleConnections()
		synctest.Wait()
		require.True(t, publishKeepsConnOpen(newClient()))

		events.close()
		synctest.Wait()
		require.True(t, publishKeepsConnOpen(newClient()))
	})
}
