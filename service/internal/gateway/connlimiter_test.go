package gateway

import (
	"context"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestGateway_EventStreamsAndRPCsShareStreamingCallLimit(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{MaxConnections: 2})
	open := func() *eventStream { return openEventStream(t, http1Client, f.url+"/v1/events/c/s") }
	rpcConn, events := subscribeRaw(t, f.url, "c"), open()
	for _, freeSlot := range []func(){func() { _ = rpcConn.Close() }, events.close} {
		require.Contains(t, open().skipTo("fanfare.reconnect").Data, "LIMIT_REACHED")
		require.Equal(t, 200, get(t, f.url+"/healthz").status)
		freeSlot()
		testenv.Eventually(t, "a stream slot is free", func() bool { return open().next().Type != "fanfare.reconnect" })
	}
}

// Stalled clients occupy every connection that the gateway allows. The read timeouts are too
// long to expire during the test, so the gateway can serve a new client only by evicting a
// stalled connection.
func TestGateway_ServesDuringConnectionFlood(t *testing.T) {
	testenv.Integration(t)
	config := Config{MaxConnections: 10, timeouts: longTimeouts}
	capacity := config.MaxConnections + reservedConns
	for _, mode := range []string{"server", "edge"} {
		for name, data := range map[string]string{
			"no data":              "",
			"partial HTTP1 header": http1PartialHeader,
			"HTTP2 preface":        http2Preface,
			"partial HTTP2 header": http2Preface + http2Settings + http2PartialHeader,
		} {
			t.Run(mode+"/"+name, func(t *testing.T) {
				f := newFixture(t, config)
				url := f.url
				if mode == "edge" {
					url = f.startEdge(t, config)
				}
				existingStream := openEventStream(t, http1Client, url+"/v1/events/c/s")
				existingStream.skipTo("fanfare.caught_up")
				flood(t, url, capacity, data)

				// During the flood, the gateway may evict a new connection before reading its
				// request, so retry.
				testenv.Eventually(t, "a health probe succeeds", func() bool {
					return readUntil(dialRaw(t, url, rawGet("/healthz")), "200 OK") == nil
				})
				var newConn net.Conn
				testenv.Eventually(t, "a new event stream opens", func() bool {
					newConn = dialRaw(t, url, rawGet("/v1/events/c/s"))
					return readUntil(newConn, "caught_up") == nil
				})
				f.publish(t, "c", "s", "marker")
				require.Equal(t, "marker", existingStream.nextFrame())
				require.NoError(t, readUntil(newConn, "data: marker"))
			})
		}
	}
}

// flood starts 2*capacity clients that run until the test ends. Each client sends data,
// stalls until the server disconnects it, and then reconnects. flood returns once the
// server has closed the excess connections.
func flood(t *testing.T, url string, capacity int, data string) {
	t.Helper()
	ctx := t.Context()
	var evictions atomic.Int64
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	connectAndStall := func() {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", strings.TrimPrefix(url, "http://"))
		if err != nil {
			return
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
		_, _ = io.WriteString(conn, data)
		if data == http1PartialHeader {
			wg.Go(func() { _ = writeSlowlyUntilError(conn, "x") })
		}
		_, _ = io.Copy(io.Discard, conn)
		evictions.Add(1)
	}
	for range 2 * capacity {
		wg.Go(func() {
			for ctx.Err() == nil {
				connectAndStall()
				select {
				case <-ctx.Done():
				case <-time.After(200 * time.Millisecond):
				}
			}
		})
	}
	testenv.Eventually(t, "excess connections are evicted", func() bool { return evictions.Load() >= int64(capacity) })
}
