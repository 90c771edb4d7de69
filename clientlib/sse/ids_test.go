package sse_test

import (
	"bufio"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib/sse"
)

func TestIDs_CanBeOmitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{})
		server.publish(1)
		server.publishPadded(1, 20<<10) // large events are written separately
		target := perStreamPath + "&stream=orders/1&stream=orders/2"
		for parameter, want := range map[string]string{"": "1-2,1-2", "&event_ids=true": "1-2,1-2", "&event_ids=false": ""} {
			b := f.open(target+parameter, "Last-Event-ID", "1-0,1-1")
			require.Equal(t, map[int]string{
				0: "subscribed:1-0 1-1 1-2 caught_up:1-2",
				1: "subscribed:1-1 1-2 caught_up:1-2",
			}, b.readByIndex(7))
			require.Equal(t, want, b.lastEventID(), parameter)
		}
		// Only per_stream gives every start position, without which a client could not resume.
		for _, target := range []string{streamPath + "?event_ids=false", target + "&event_ids=no"} {
			require.Equal(t, "event_ids", decodeError(t, recordResponse(f, http.MethodGet, target)).Field)
		}
	})
}

// BenchmarkEventSize measures a frame of about 100 bytes on a connection like that of fanfare.js. The
// fake server's epochs have one digit, and real ones have up to 19.
func BenchmarkEventSize(b *testing.B) {
	for _, streams := range []int{1, 50} {
		for _, ids := range []bool{true, false} {
			b.Run(fmt.Sprintf("streams=%d/ids=%t", streams, ids), func(b *testing.B) {
				upstream, client := startUpstream(b)
				handler := sse.New(client, sse.Config{Authorize: sse.AllowAll})
				server := httptest.NewServer(handler)
				defer server.Close()
				defer handler.Close()
				response, err := http.Get(fmt.Sprint(server.URL, perStreamPath, "&event_ids=", ids, strings.Repeat("&stream=orders/1", streams)))
				require.NoError(b, err)
				defer response.Body.Close()
				body := bufio.NewReader(response.Body)
				// readEvents reads one event that contains text for each stream.
				readEvents := func(text string) (size int) {
					for n, found := 0, false; n < streams; {
						line, err := body.ReadString('\n')
						require.NoError(b, err)
						size += len(line)
						if found = found || strings.Contains(line, text); found && line == "\n" {
							n, found = n+1, false
						}
					}
					return size
				}
				readEvents("fanfare.caught_up")
				size := 0
				for b.Loop() {
					upstream.publishPadded(1, 100)
					size += readEvents(`"payload"`)
				}
				b.ReportMetric(float64(size)/float64(b.N*streams), "bytes/frame")
			})
		}
	}
}
