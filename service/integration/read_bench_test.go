package integration

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// BenchmarkHistoryOverHTTP measures a page of ReadFrames as REST JSON and as Connect protobuf,
// against "fanfare serve" on PostgreSQL. Payloads are 200 bytes of JSON. The client only discards
// the response.
func BenchmarkHistoryOverHTTP(b *testing.B) {
	server, address := servicetest.Serve(b, "--store", pgtest.NewDatabase(b))
	match, err := server.AwaitOutput(b.Context(), `console on (http://[^/]+)/`)
	require.NoError(b, err)
	_, err = clienttest.New(b, address).PublishBatch(b.Context(), makeSlice(1000, func(i int) clientlib.FrameInput {
		payload := fmt.Appendf(nil, `{"id":%4d,"state":"paid","note":%q}`, i, strings.Repeat("x", 164))
		return clientlib.FrameInput{Stream: clientlib.Stream{Channel: "history"}, Payload: payload, ContentType: "application/json"}
	}))
	require.NoError(b, err)
	client := &http.Client{Transport: &http.Transport{DisableCompression: true}}
	defer client.CloseIdleConnections()
	for _, frames := range []int{100, 1000} {
		body, err := proto.Marshal(&fanfarev1.ReadFramesRequest{Channel: "history", Limit: uint32(frames)})
		require.NoError(b, err)
		for _, c := range []struct {
			name, method, path string
			body               []byte
		}{
			{"rest", http.MethodGet, fmt.Sprint("/v1/frames?channel=history&limit=", frames), nil},
			{"protobuf", http.MethodPost, fanfarev1.FanfareService_ReadFrames_FullMethodName, body},
		} {
			b.Run(fmt.Sprintf("%s/frames=%d", c.name, frames), func(b *testing.B) {
				for b.Loop() {
					request, err := http.NewRequestWithContext(b.Context(), c.method, match[1]+c.path, bytes.NewReader(c.body))
					require.NoError(b, err)
					request.Header.Set("Content-Type", "application/proto")
					response, err := client.Do(request)
					require.NoError(b, err)
					size, err := io.Copy(io.Discard, response.Body)
					require.NoError(b, err)
					require.NoError(b, response.Body.Close())
					require.Greater(b, int(size), 200*frames)
				}
				b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(b.N*frames), "µs/frame")
			})
		}
	}
}
