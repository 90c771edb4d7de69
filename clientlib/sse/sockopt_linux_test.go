package sse_test

import (
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/clientlib/sse"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// A write timeout cannot detect an unreachable client, because heartbeats fit in the
// socket buffer and so writes never block. ConnContext must make the kernel close the
// connection when sent data stays unacknowledged.
func TestConnContext_ClosesUnreachableConnection(t *testing.T) {
	t.Parallel()
	f := newFixture(t, sse.Config{Heartbeat: 100 * time.Millisecond}, func(s *http.Server) {
		s.ConnContext = sse.ConnContext(500 * time.Millisecond)
	})
	conn := f.rawGet(streamPath, "HTTP/1.1")
	readThrough(t, conn, "caught_up")
	dropPackets(t, conn.(*net.TCPConn))
	testenv.Eventually(t, "the connection and its subscription to close", func() bool {
		return f.Stats().Connections == 0 && f.replica.Hub.Stats().Subscribers == 0
	})
}

// dropPackets makes the kernel discard incoming packets without acknowledging them.
func dropPackets(t *testing.T, c *net.TCPConn) {
	t.Helper()
	raw, err := c.SyscallConn()
	require.NoError(t, err)
	// No packet has a TTL of 255. A socket filter would need privileges on some kernels.
	require.NoError(t, raw.Control(func(fd uintptr) {
		err = unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MINTTL, 255)
	}))
	require.NoError(t, err)
}
