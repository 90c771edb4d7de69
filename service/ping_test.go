package service

import (
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/test/bufconn"
)

// The server accepts pings at any rate. Only grpc-go's limit on queued replies keeps a client that
// does not read them from filling memory (CVE-2019-9512).
func TestPingFlood_StopsReadingAtQueueLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const flood = 20_000 // the limit is 10,000
		listener := bufconn.Listen(4 << 10)
		serveOn(t, testServer(nil), listener)
		conn, err := listener.Dial()
		require.NoError(t, err)
		defer conn.Close()
		var sent atomic.Int64
		go func() {
			framer := http2.NewFramer(conn, nil)
			_, _ = io.WriteString(conn, http2.ClientPreface)
			for err := framer.WriteSettings(); err == nil && sent.Add(1) < flood; {
				err = framer.WritePing(false, [8]byte{})
			}
		}()
		synctest.Wait()
		requireBetween(t, sent.Load(), 100, flood-1)
	})
}
