package sse_test

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestConn_Headers(t *testing.T) {
	f, _ := newFakeFixture(t, sse.Config{})
	b := f.openCaughtUp(streamPath, "Accept-Encoding", "gzip, br")
	for name, want := range map[string]string{
		"Cache-Control":          "no-store, no-transform",
		"X-Accel-Buffering":      "no",
		"Referrer-Policy":        "no-referrer",
		"X-Content-Type-Options": "nosniff",
		"Content-Encoding":       "",
		"Content-Length":         "",
	} {
		require.Equal(t, want, b.response.Header.Get(name), name)
	}
	require.InDelta(t, 4, b.parser.retry.Seconds(), 2, "the randomized retry delay must be 2 to 6 seconds")
	require.Equal(t, "0-0", b.lastEventID())
}

func TestConn_ReplayLiveAndClose(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	head := f.publish("1", "a", "b\nc\n", "")
	// nginx uses HTTP/1.0 for upstream requests by default.
	http10Response, err := http.ReadResponse(bufio.NewReader(f.rawGet(streamPath, "HTTP/1.0")), nil)
	require.NoError(t, err)
	require.Empty(t, http10Response.TransferEncoding)
	browsers := []*browser{f.open(streamPath), {t: t, parser: newParser(http10Response.Body)}}
	for _, b := range browsers {
		b.expect("a", "b\nc\n", "", caughtUpEvent(head))
		require.Equal(t, head.String(), b.lastEventID())
	}
	last := f.publish("1", "d")
	for _, b := range browsers {
		b.expect("d")
		require.Equal(t, last.String(), b.lastEventID())
	}
	clienttest.CloseStream(t, f.replica, "1")
	for _, b := range browsers {
		b.expect(fmt.Sprintf(`fanfare.closed {"stream":{"channel":"orders","scope":"1"},"last":%q,"sealed":false}`, last))
		b.expectEnd()
	}
	require.Equal(t, http.StatusNoContent, f.status(streamPath, "Last-Event-ID", last.String()))
}

// The handler must not set "Connection: close" on HTTP/2 responses, because that would
// shut down the connection that all of a browser's event streams share.
func TestConn_HTTP2SharesOneConnection(t *testing.T) {
	t.Parallel()
	var connections atomic.Int64
	f := newFixture(t, sse.Config{}, func(s *http.Server) {
		s.Protocols = protocols(false, true)
		s.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
			connections.Add(1)
			return ctx
		}
	})
	f.http.Transport = &http.Transport{Protocols: protocols(false, true)}
	var browsers []*browser
	for i := range 30 {
		browsers = append(browsers, f.openCaughtUp(fmt.Sprint("/v1/events/orders/", i)))
	}
	for i, b := range browsers {
		f.publish(strconv.Itoa(i), "a")
		b.expect("a")
	}
	require.Equal(t, 400, f.status(streamPath+"?last=x"))
	require.EqualValues(t, 1, connections.Load())
}

func TestConn_MultipleStreams(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{})
	query := url.Values{}
	var positions []string
	for i := range 50 {
		scope := fmt.Sprintf("a/%%b %d", i)
		positions = append(positions, f.publish(scope, "first").String())
		query.Add("stream", "orders/"+url.PathEscape(scope))
	}
	target := "/v1/events?" + query.Encode()
	b := f.open(target)
	for range 100 { // one frame and one caught_up per stream
		b.next()
	}
	require.Equal(t, strings.Join(positions, ","), b.lastEventID())
	b.disconnect()

	positions[7] = f.publish("a/%b 7", "second").String()
	b = f.open(target, "Last-Event-ID", b.lastEventID())
	secondFrame := b.await(`"second"`)
	require.Equal(t, strings.Join(positions, ","), secondFrame.id)
	require.Contains(t, secondFrame.data, `"stream":{"channel":"orders","scope":"a/%b 7"}`)
	f.publishEphemeral("a/%b 8", "typing")
	require.Equal(t, secondFrame.id, b.await(`"ephemeral":true`).id)
}

// Once a client has received the first byte of the response, it may assume that it will
// receive every frame committed from then on. The handler must therefore subscribe before
// it responds.
func TestConn_SendsNothingUntilSubscribed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{})
		server.holdSubscribes(true)
		start := time.Now()
		time.AfterFunc(time.Second, func() { server.holdSubscribes(false) })
		b := f.open(streamPath)
		require.Equal(t, time.Second, time.Since(start))
		server.publishEphemeral()
		b.await("1 after") // the fake server's first ephemeral payload starts with this text
	})
}

func TestConn_SendsReconnectWhileUpstreamIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{SubscribeTimeout: 50 * time.Millisecond})
		server.publish(2)
		server.setListening(false)
		for range 3 {
			f.open(streamPath, "Last-Event-ID", "1-1").expectReconnect("UNAVAILABLE", "1-1")
		}
		server.setListening(true)
		f.open(streamPath, "Last-Event-ID", "1-1").expect("1-2")
	})
}

func TestConn_EndsWhenGrantExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		grant := sse.Grant{Expires: time.Now().Add(4 * time.Second)}
		f, server := newFakeFixture(t, sse.Config{Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) { return grant, nil }})
		server.publish(1)
		f.openCaughtUp(streamPath).expectReconnect("TOKEN_EXPIRED", "1-1")
		require.Zero(t, time.Until(grant.Expires))
		require.Equal(t, 401, f.status(streamPath, "Last-Event-ID", "1-1"))
	})
}

func TestConn_SlowReaderDoesNotOutlastGrant(t *testing.T) {
	for _, c := range []struct{ http2, expires bool }{{false, false}, {true, false}, {true, true}} {
		synctest.Test(t, func(t *testing.T) {
			const lifetime = 15 * time.Second
			grant := sse.Grant{Watch: func(revoke func(time.Duration)) func() {
				timer := time.AfterFunc(lifetime, func() { revoke(0) })
				return func() { timer.Stop() }
			}}
			if c.expires {
				grant = sse.Grant{Expires: time.Now().Add(lifetime)}
			}
			f, server := newFakeFixture(t, sse.Config{Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) { return grant, nil }},
				func(s *http.Server) { s.Protocols = protocols(true, true) })
			f.http.Transport = &http.Transport{
				DialContext: f.dial, Protocols: protocols(!c.http2, c.http2), HTTP2: &http.HTTP2Config{MaxReceiveBufferPerStream: 16 << 10},
			}
			server.publishPadded(1, 512<<10)
			response, err := f.http.Get("http://localhost" + streamPath)
			require.NoError(t, err)
			defer response.Body.Close()
			time.Sleep(10 * time.Second)
			_, err = io.CopyN(io.Discard, response.Body, 16<<10)
			require.NoError(t, err)
			require.Equal(t, 1, f.statsWhenIdle().Connections)
			time.Sleep(6 * time.Second)
			stats := f.statsWhenIdle()
			require.Zero(t, stats.Connections, "%+v", c)
			require.Zero(t, stats.Slow)
		})
	}
}

func TestConn_PausedGrantHoldsBackFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var paused atomic.Bool
		f, server := newFakeFixture(t, sse.Config{
			Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) { return sse.Grant{Paused: paused.Load}, nil },
		})
		server.publish(1)
		live := f.openCaughtUp(streamPath + "?from=live")
		paused.Store(true)
		replaying := f.open(streamPath)
		server.publish(1)
		start := time.Now()
		time.AfterFunc(20*time.Second-time.Millisecond, func() { paused.Store(false) })
		expectStatus := func(b *browser, listening string) {
			require.Regexp(t, `^fanfare.status .*"listening":`+listening, b.next().String())
		}
		expectStatus(replaying, "false")
		expectStatus(live, "false")
		expectStatus(live, "true")
		live.expect("1-2")
		require.Equal(t, 20*time.Second, time.Since(start))
		require.Equal(t, 1, live.parser.comments, "heartbeats")
		expectStatus(replaying, "true")
		replaying.expect("1-1")
		require.Equal(t, 1, replaying.parser.comments, "heartbeats")
	})
}

func TestConn_HeartbeatsContinuePastServerTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{Heartbeat: 3 * time.Second}, func(s *http.Server) {
			s.ReadTimeout, s.WriteTimeout, s.IdleTimeout = time.Second, time.Second, time.Second
		})
		b := f.openCaughtUp(streamPath)
		for n := 1; n <= 3; n++ {
			time.AfterFunc(4*time.Second, func() { server.publish(1) })
			b.expect(fmt.Sprint("1-", n))
			require.Equal(t, n, b.parser.comments)
		}
	})
}

func TestConn_HeartbeatEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{Heartbeat: time.Second})
		start := time.Now()
		b := f.open(streamPath + "?heartbeat=event")
		heartbeat := b.next()
		data := fmt.Sprintf(`{"interval_ms":1000,"retry_in_ms":%d}`, b.parser.retry.Milliseconds())
		require.Equal(t, event{"fanfare.heartbeat", data, "0-0"}, heartbeat)
		b.await("caught_up")

		time.Sleep(time.Second / 2)
		server.publish(1) // must not delay the next heartbeat
		b.expect("1-1", heartbeat.String(), heartbeat.String())
		require.Equal(t, 2*time.Second, time.Since(start))
		require.Equal(t, "1-1", b.lastEventID())
	})
}

func TestConn_MaxAge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const age = 4 * time.Second
		f, server := newFakeFixture(t, sse.Config{MaxAge: age})
		server.publish(1)
		start := time.Now()
		b := f.openCaughtUp(streamPath)
		b.expectReconnect("MAX_CALL_AGE", "1-1")
		require.InDelta(t, age*95/100, time.Since(start), float64(age/20))
		require.Less(t, b.parser.retry, time.Second)

		// A client could not resubscribe while the listener is down.
		b = f.openCaughtUp(streamPath)
		server.setListening(false)
		b.await("fanfare.status")
		time.Sleep(age * 3 / 2)
		require.Equal(t, 1, f.statsWhenIdle().Connections)
		server.setListening(true)
		b.await("fanfare.status")
		b.expectReconnect("MAX_CALL_AGE", "1-1")
	})
}

func TestConn_UnavailableServerRefusesAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, _ := newFakeFixture(t, sse.Config{Unavailable: func() bool { return true }})
		start := time.Now()
		f.open(streamPath, "Last-Event-ID", "1-5").expectReconnect("UNAVAILABLE", "1-5")
		require.Zero(t, time.Since(start))
	})
}

func TestConn_StalledClientIsDisconnected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const relayBytes = 256 << 10
		f, server := newFakeFixture(t, sse.Config{WriteTimeout: time.Second, RelayBytes: relayBytes})
		server.publish(1)
		stalledClient, healthyClient := f.openCaughtUp(streamPath), f.openCaughtUp(streamPath)
		for n := 2; n <= 10; n++ {
			server.publishPadded(1, 50<<10)
			require.Equal(t, fmt.Sprint("1-", n), healthyClient.next().id)
		}
		require.Zero(t, f.Stats().Slow, "the healthy client must not have waited for the timeout")
		time.Sleep(time.Second)
		stats := f.statsWhenIdle()
		require.EqualValues(t, 1, stats.Slow)
		require.Equal(t, 1, stats.Connections)
		require.LessOrEqual(t, stats.RelayBytes, int64(relayBytes))

		resumedClient := f.open(streamPath, "Last-Event-ID", stalledClient.lastEventID())
		for n := 2; n <= 10; n++ {
			require.Equal(t, fmt.Sprint("1-", n), resumedClient.next().id)
		}
	})
}

// A client must be able to tell a complete response from a broken one, and must not delay the
// release of its stream by the way that it leaves.
func TestConn_Endings(t *testing.T) {
	const lastChunk = "0\r\n\r\n"
	for name, c := range map[string]struct {
		end      func(f *fixture, conn *net.TCPConn, panics *atomic.Bool)
		complete bool
	}{
		"half-close": {func(f *fixture, conn *net.TCPConn, _ *atomic.Bool) { require.NoError(f.t, conn.CloseWrite()) }, true},
		"pipelined request": {func(f *fixture, conn *net.TCPConn, _ *atomic.Bool) {
			_, err := io.WriteString(conn, "G")
			require.NoError(f.t, err)
			f.publish("1", "marker")
			readThrough(f.t, conn, "marker")
			f.Drain(f.t.Context())
		}, true},
		"panic": {func(f *fixture, _ *net.TCPConn, panics *atomic.Bool) {
			panics.Store(true)
			f.publish("1", "a")
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			var panics, ended atomic.Bool
			grant := sse.Grant{
				Begin: func() (func(), error) { return func() { ended.Store(true) }, nil },
				Paused: func() bool {
					if panics.Load() {
						panic(http.ErrAbortHandler)
					}
					return false
				},
			}
			f := newFixture(t, sse.Config{Heartbeat: time.Hour, Authorize: func(*http.Request, []clientlib.Stream) (sse.Grant, error) { return grant, nil }})
			conn := f.rawGet(streamPath, "HTTP/1.1")
			readThrough(t, conn, "caught_up")
			require.False(t, ended.Load())
			c.end(f, conn.(*net.TCPConn), &panics)
			rest, err := io.ReadAll(conn) // unread input can turn the close into a reset
			require.NotErrorIs(t, err, os.ErrDeadlineExceeded)
			require.Equal(t, c.complete, strings.HasSuffix(string(rest), lastChunk), "%q", rest)
			require.True(t, ended.Load())
			require.Zero(t, f.Stats().Connections)
		})
	}
}

// Closing a TLS connection writes an alert, which blocks if the client has stopped reading.
func TestConn_StalledTLSClientDoesNotDelayClose(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close() // only its certificate is needed
	for _, frames := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			upstream, client := startUpstream(t)
			pipes := newPipeListener()
			f := serveOn(t, tls.NewListener(pipes, &tls.Config{Certificates: server.TLS.Certificates}), client, sse.Config{})
			f.dial = func(ctx context.Context, network, addr string) (net.Conn, error) {
				conn, err := pipes.dial(ctx, network, addr)
				t.Cleanup(func() { _ = conn.Close() })
				return tls.Client(conn, &tls.Config{InsecureSkipVerify: true}), err
			}
			readThrough(t, f.rawGet(streamPath, "HTTP/1.0"), "caught_up")
			upstream.publish(frames)
			synctest.Wait()
			start := time.Now()
			f.Close()
			require.LessOrEqual(t, time.Since(start), time.Second)
		})
	}
}

func TestConn_WriteTimeoutOverTCP(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{WriteTimeout: 200 * time.Millisecond}, func(s *http.Server) {
		s.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
			assert.NoError(t, conn.(*net.TCPConn).SetWriteBuffer(4<<10))
			return ctx
		}
	})
	f.rawGet(streamPath, "HTTP/1.1")
	testenv.Eventually(t, "the socket buffers to fill and the write to time out", func() bool {
		f.publish("1", strings.Repeat("x", 50<<10))
		return f.Stats().Slow == 1
	})
}

// The write timeout applies to each chunk of a frame, not to the whole frame. Otherwise a
// slow client would time out on a large frame, reconnect and time out again, forever.
func TestConn_SlowClientReceivesLargeFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, server := newFakeFixture(t, sse.Config{WriteTimeout: time.Second})
		server.publishPadded(1, 160<<10)
		conn := f.rawGet(streamPath, "HTTP/1.1")
		for range 160 { // 40 KiB/s
			_, err := io.CopyN(io.Discard, conn, 1<<10)
			require.NoError(t, err)
			time.Sleep(25 * time.Millisecond)
		}
		readThrough(t, conn, "caught_up")
	})
}
