package integration

import (
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// shortKeepalive makes the server ping a connection after one idle second, which is the
// minimum that grpc-go allows.
func shortKeepalive(c *servicetest.Config) {
	c.Service.Keepalive, c.Service.KeepaliveTimeout = time.Second, 3*time.Second
}

func TestKeepalive_KeepsIdleConnections(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), shortKeepalive)
	sub := fx.subscribe(live(testStream))
	state := dialRaw(t, fx.replicaB.Addr).await("three pings", func(s rawState) bool { return s.pings >= 3 })
	require.Empty(t, state.goAways)
	fx.publishAndExpectMarker(testStream, sub)
}

// The users of the HTTP gateway share one connection, and each of them can make it ping.
func TestKeepalive_ToleratesFrequentPings(t *testing.T) {
	parallel(t)
	client := dialRaw(t, newFixture(t, sqlite(t)).replicaB.Addr)
	for n := range 10 {
		client.write(func(f *http2.Framer) error { return f.WritePing(false, [8]byte{}) })
		state := client.await("a reply", func(s rawState) bool { return s.pingReplies > n || len(s.goAways) > 0 })
		require.Empty(t, state.goAways)
	}
}

func TestMaxCallAge_SendsGoAway(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), maxCallAge(100*time.Millisecond))
	state := dialRaw(t, fx.replicaB.Addr).await("a GOAWAY", func(s rawState) bool { return len(s.goAways) > 0 })
	require.Equal(t, http2.ErrCodeNo, state.goAways[0])
}

func TestKeepalive_EndsSubscriptionsOfUnreachableClients(t *testing.T) {
	parallel(t)
	n := testenv.Scale(50, 1000)
	fx := newFixture(t, sqlite(t), shortKeepalive, evictIdleStreamsQuickly, maxSubscriptions(n+1))
	reachableSub := fx.subscribe(live(testStream))
	proxy := pgtest.Proxy(t, fx.replicaB.Addr)
	defer proxy.Cut()
	fx.subscribeN(dial(t, proxy.Addr()), n, liveRequests(n)...)
	proxy.Blackhole(pgtest.BothWays)
	fx.publishAndExpectMarker(testStream, reachableSub)
	testenv.Eventually(t, "eviction of the unreachable client's streams", func() bool { return fx.replicaB.Hub.Stats().Streams == 1 })
	fx.requireFreeSlots(n)
}

func TestHeartbeat_KeepsStreamOpenThroughProxy(t *testing.T) {
	parallel(t)
	const heartbeat, idleTimeout = 200 * time.Millisecond, 3 * time.Second
	subscribeViaProxy := func(fx *fixture) *subscription {
		proxy := pgtest.Proxy(t, fx.replicaB.Addr)
		proxy.SetIdleTimeout(idleTimeout)
		return fx.subscribeVia(dial(t, proxy.Addr()), live(testStream))
	}
	fx := newFixture(t, sqlite(t), func(c *servicetest.Config) { c.Service.Heartbeat = heartbeat })
	sub := subscribeViaProxy(fx)
	subWithoutHeartbeat := subscribeViaProxy(newFixture(t, sqlite(t), func(c *servicetest.Config) { c.Service.Heartbeat = time.Hour }))

	requireCode(t, subWithoutHeartbeat.readToEnd(), codes.Unavailable)
	fx.publishAndExpectMarker(testStream, sub)
	require.Positive(t, sub.heartbeats)
}

// This test waits for the server's fixed 10-second handshake timeout.
func TestConnection_IncompleteHandshakeTimesOut(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), shortKeepalive)
	sub := fx.subscribe(live(testStream))
	request := bytes.NewBufferString(http2.ClientPreface)
	framer := http2.NewFramer(request, nil)
	require.NoError(t, framer.WriteSettings())
	require.NoError(t, framer.WriteRawFrame(http2.FrameHeaders, http2.FlagHeadersEndHeaders, 1, make([]byte, 100)))

	conns := map[string]net.Conn{}
	for name, length := range map[string]int{
		"no data":         0,
		"partial preface": 5,
		"no settings":     len(http2.ClientPreface),
		"partial headers": request.Len() - 50, // the handshake is complete, so the keepalive timeout applies
	} {
		conn, err := net.Dial("tcp", fx.replicaB.Addr)
		require.NoError(t, err)
		defer conn.Close()
		require.NoError(t, conn.SetDeadline(time.Now().Add(testenv.Timeout)))
		_, err = conn.Write(request.Bytes()[:length])
		require.NoError(t, err)
		conns[name] = conn
	}
	for name, conn := range conns {
		_, err := io.Copy(io.Discard, conn)
		require.NotErrorIs(t, err, os.ErrDeadlineExceeded, name)
	}
	fx.publishAndExpectMarker(testStream, sub)
}

func TestConnection_MaxConcurrentCalls(t *testing.T) {
	parallel(t)
	const limit = 10
	fx := newFixture(t, sqlite(t), func(c *servicetest.Config) { c.Service.MaxConcurrentCalls = limit })
	saturatedClient := dial(t, fx.replicaB.Addr)
	subs := fx.subscribeN(saturatedClient, limit, live(testStream))

	ctx, cancel := context.WithTimeout(fx.ctx, 200*time.Millisecond)
	defer cancel()
	_, err := fx.trySubscribe(ctx, saturatedClient, live(testStream))
	requireCode(t, err, codes.DeadlineExceeded)
	fx.subscribe(live(testStream)) // other connections are unaffected
	subs[0].cancel()
	fx.subscribeVia(saturatedClient, live(testStream))
}
