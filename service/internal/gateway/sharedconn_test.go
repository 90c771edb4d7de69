package gateway

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// All HTTP clients share one connection to the server, which these requests must not get closed.
// The test does not run in parallel: beside the flood tests, its 1,000 round trips can outlast the
// subscriber's timeout.
func TestGateway_FailedRequestsSpareOtherCalls(t *testing.T) {
	f := newFixture(t, Config{})
	sub := f.subscribe(t, rpcProtocol{}, "c", "s", "")
	check := func(name, value string) {
		send(t, f.url+"/grpc.health.v1.Health/Check", "\x00\x00\x00\x00\x00",
			withHeader("Content-Type", "application/grpc-web+proto"), withHeader(name, value))
	}
	check("Baggage", strings.Repeat("x", maxHeaderBytes))
	for i := range 500 {
		check("Grpc-X-Bin", "!")
		check("Grpc-Timeout", fmt.Sprintf("%du", 1+i%100))
	}
	f.publish(t, "c", "s", "marker")
	for len(sub.Msg().GetFrames()) == 0 {
		require.True(t, sub.Receive(), sub.Err())
	}
	require.Empty(t, f.logs.Lines("lost its connection"))
}
