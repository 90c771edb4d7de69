package gateway

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestHeaderTimeout_IsLoggedOnlyForIncompleteHeaders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newAuthFixtureOn(t, listenInMemory(t))
		// Each of these clients stalls, but not in the middle of a request header.
		for _, data := range []string{"", rawGet("/livez"), http2Preface + http2Settings, rawPostHeader("/livez", "text/plain", 10)} {
			dialRaw(t, f.url, data)
		}
		time.Sleep(2 * defaultTimeouts.idle)
		require.Empty(t, f.logs.Lines("limit=http_header_timeout"))

		dialRaw(t, f.url, http1PartialHeader)
		f.awaitLog(t, "limit=http_header_timeout")
	})
}
