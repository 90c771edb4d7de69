package gateway

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

type fakeConn struct {
	net.Conn
	closed bool
}

func (c *fakeConn) Close() error {
	c.closed = true
	return nil
}

func TestConnLimiter_EvictsLongestIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := newConnLimiter(0, 4)
		var conns []*fakeConn
		add := func() (waited time.Duration) {
			conn, start := &fakeConn{}, time.Now()
			conns = append(conns, conn)
			limiter.onConnState(conn, http.StateNew)
			return time.Since(start)
		}
		for range 4 {
			require.Zero(t, add())
		}
		limiter.onConnState(conns[0], http.StateIdle)
		limiter.onConnState(conns[2], http.StateActive)
		time.Sleep(time.Second)

		for _, i := range []int{1, 3, 0, 2} {
			require.False(t, conns[i].closed, "connection %d", i)
			require.Zero(t, add())
			require.True(t, conns[i].closed, "connection %d", i)
			// Late state changes of an evicted connection are ignored.
			limiter.onConnState(conns[i], http.StateActive)
			limiter.onConnState(conns[i], http.StateClosed)
			time.Sleep(time.Millisecond)
		}
		require.Len(t, limiter.conns, 4)

		// The oldest connection is now 4 ms into its grace period.
		require.Equal(t, evictionGrace-4*time.Millisecond, add())
		require.True(t, conns[4].closed)

		limiter.onConnState(conns[5], http.StateClosed)
		require.Zero(t, add())
		require.False(t, conns[6].closed)
	})
}

func TestConnLimiter_NeverEvictsStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := newConnLimiter(2, 3)
		add := func() *fakeConn {
			conn := &fakeConn{}
			limiter.onConnState(conn, http.StateNew)
			return conn
		}
		acquire := func(conn net.Conn) func() {
			t.Helper()
			release, ok := limiter.acquireStream(conn)
			require.True(t, ok)
			return release
		}
		first, second, idle := add(), add(), add()
		releaseFirst, releaseExtra := acquire(first), acquire(first)
		_, ok := limiter.acquireStream(second)
		require.False(t, ok, "acquired a stream beyond the limit")
		releaseExtra()
		releaseSecond := acquire(second)

		for range 20 {
			limiter.onConnState(first, http.StateActive)
			add()
		}
		require.False(t, first.closed)
		require.False(t, second.closed)
		require.True(t, idle.closed)
		require.Len(t, limiter.conns, 5)

		releaseFirst()
		_, ok = limiter.acquireStream(idle)
		require.False(t, ok, "acquired a stream on an evicted connection")
		for range 20 {
			add()
		}
		require.True(t, first.closed, "a connection must be evictable after its last stream ends")
		limiter.onConnState(second, http.StateClosed)
		releaseSecond()
		require.Zero(t, limiter.streams)
	})
}

func TestGateway_EventStreamsAndRPCsShareStreamLimit(t *testing.T) {
	t.Parallel()
	f := newFixture(t, Config{MaxConnections: 2})
	open := func() *eventStream { return openEventStream(t, http1Client, f.url+"/v1/streams/c/s") }
	call, events := subscribeRaw(t, f.url, "c"), open()
	for _, closeOne := range []func(){func() { _ = call.Close() }, events.close} {
		require.Contains(t, open().skipTo("fanfare.reconnect").Data, "LIMIT_REACHED")
		require.Equal(t, 200, get(t, f.url+"/healthz").status)
		closeOne()
		testenv.Eventually(t, "a stream slot is free", func() bool { return open().next().Type != "fanfare.reconnect" })
	}
}

// Timeouts are disabled, so only eviction can let new clients in.
func TestGateway_ServesDuringConnectionFlood(t *testing.T) {
	testenv.Integration(t)
	config := Config{MaxConnections: 10, timeouts: noReadTimeouts}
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
				existing := openEventStream(t, http1Client, url+"/v1/streams/c/s")
				existing.skipTo("fanfare.caught_up")
				flood(t, url, capacity, data)

				// The flood can evict a new connection before its request is read, so retry.
				testenv.Eventually(t, "a health probe succeeds", func() bool {
					return readUntil(dialRaw(t, url, rawGet("/healthz")), "200 OK") == nil
				})
				var late net.Conn
				testenv.Eventually(t, "a new event stream opens", func() bool {
					late = dialRaw(t, url, rawGet("/v1/streams/c/s"))
					return readUntil(late, "caught_up") == nil
				})
				f.publish(t, "c", "s", "marker")
				require.Equal(t, "marker", existing.nextFrame())
				require.NoError(t, readUntil(late, "data: marker"))
			})
		}
	}
}

// flood starts 2*capacity clients that send data, stall, and reconnect when disconnected,
// until the test ends. It returns once the server has closed the excess connections.
func flood(t *testing.T, url string, capacity int, data string) {
	t.Helper()
	ctx := t.Context()
	var evictions atomic.Int64
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	stall := func() {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", strings.TrimPrefix(url, "http://"))
		if err != nil {
			return
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
		_, _ = io.WriteString(conn, data)
		if data == http1PartialHeader {
			wg.Go(func() { _ = trickle(conn, "x") })
		}
		_, _ = io.Copy(io.Discard, conn)
		evictions.Add(1)
	}
	for range 2 * capacity {
		wg.Go(func() {
			for ctx.Err() == nil {
				stall()
				select {
				case <-ctx.Done():
				case <-time.After(200 * time.Millisecond):
				}
			}
		})
	}
	testenv.Eventually(t, "excess connections are evicted", func() bool { return evictions.Load() >= int64(capacity) })
}
