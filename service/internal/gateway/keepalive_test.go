package gateway

import (
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/sqlitebacklog"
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

func TestKeepAlive_EndsWhileNotReady(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newFixtureOn(t, listenInMemory(t), sqlitebacklog.MemoryPath, Config{})
		client := &http.Client{Transport: &http.Transport{DialContext: dialListener}}
		defer client.CloseIdleConnections()
		keepsConnOpen := func() bool {
			r := roundTrip(t, client, f.url+"/livez", "")
			_, err := io.Copy(io.Discard, r.Body)
			require.NoError(t, err)
			return !r.Close
		}
		require.True(t, keepsConnOpen())
		require.NoError(t, f.drain())
		require.False(t, keepsConnOpen())
	})
}

// The maximum age also applies to the gateway's own connections to its server. Browsers and
// publishers must not notice that.
func TestMaxAge_EndsOnlyEventStreams(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const age = 10 * time.Second
		f := newFixtureOn(t, listenInMemory(t), sqlitebacklog.MemoryPath, Config{MaxAge: age})
		openEventStream(t, http1Client, f.url+"/v1/events/c/other").skipTo("fanfare.caught_up") // starts the session
		time.Sleep(age / 2)
		for range 3 {
			events := openEventStream(t, http1Client, f.url+"/v1/events/c/s")
			events.skipTo("fanfare.caught_up")
			for range 8 {
				time.Sleep(age / 10)
				require.Equal(t, http.StatusOK, send(t, f.url+"/v1/publish", publishBody("c", "s", "x")).status)
				require.True(t, isFrame(events.next()), "got %v", events.last)
			}
			require.Contains(t, events.next().Data, `"reason":"MAX_CALL_AGE"`)
		}
	})
}
