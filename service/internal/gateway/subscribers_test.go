package gateway

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSubscribers_CountsEachBrowser(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{})
	f.publish(t, "c", "s", "x")
	for _, scope := range []string{"s", "s", "s", "s", "other", "other"} {
		openEventStream(t, http.DefaultClient, f.url+"/v1/events/c/"+scope).skipTo("fanfare.subscribed")
	}
	counts := func() [2]any {
		return [2]any{
			get(t, f.url+"/v1/streams/get?channel=c&scope=s").field(t, "stream", "subscribers"),
			get(t, f.url+"/healthz").field(t, "hub", "subscribers"),
		}
	}
	fifth := roundTrip(t, http.DefaultClient, f.url+"/v1/events/c/s", "")
	require.NoError(t, readUntil(fifth.Body, "fanfare.subscribed"))
	// The handler checks the stream's head with a temporary subscription, which counts until it has ended.
	testenv.Eventually(t, "one count for each browser", func() bool { return counts() == [2]any{5.0, 7.0} })
	require.NoError(t, fifth.Body.Close())
	testenv.Eventually(t, "the counts drop", func() bool { return counts() == [2]any{4.0, 6.0} })
}
