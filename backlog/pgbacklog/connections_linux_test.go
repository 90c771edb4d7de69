package pgbacklog

import (
	"context"
	"io"
	"net"
	"net/url"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// openOnTwoHosts opens a store whose URL has two hosts for one server, and params appended.
// After silence, the first host drops every packet. pgtest.Proxy cannot do that, because the
// kernel still acknowledges the packets of a blackholed connection.
func openOnTwoHosts(t testing.TB, params string) (s *Store, silence func()) {
	t.Helper()
	u, err := url.Parse(migrateDefaultSchema(t, pgtest.Start(t).URL("postgres")))
	require.NoError(t, err)
	target := u.Host
	var config net.ListenConfig
	config.SetMultipathTCP(false) // MPTCP sockets do not support IP_MINTTL
	first, err := config.Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	context.AfterFunc(t.Context(), func() { _ = first.Close() })
	var sockets sync.Map
	sockets.Store(first, nil)
	go func() {
		for client, err := first.Accept(); err == nil; client, err = first.Accept() {
			sockets.Store(client, nil)
			context.AfterFunc(t.Context(), func() { _ = client.Close() })
			if server, err := net.Dial("tcp", target); err == nil {
				go func() { _, _ = io.Copy(server, client); _ = server.Close() }()
				go func() { _, _ = io.Copy(client, server) }()
			}
		}
	}()
	u.Host = first.Addr().String() + "," + target
	s = openStoreOn(t, Config{URL: u.String() + params, ConnectTimeout: Config{}.withDefaults().ConnectTimeout}).Store
	mustPublish(t, s, publication("s", "before"))
	require.NoError(t, errorOf(s.Load(t.Context(), 0, nil)))
	return s, func() {
		for socket := range sockets.Range {
			dropPackets(t, socket.(syscall.Conn))
		}
	}
}

// dropPackets makes the kernel discard every packet that arrives for socket.
func dropPackets(t testing.TB, socket syscall.Conn) {
	// No packet has a TTL of 255. A socket filter would need privileges on some kernels.
	if raw, err := socket.SyscallConn(); assert.NoError(t, err) {
		assert.NoError(t, raw.Control(func(fd uintptr) {
			assert.NoError(t, unix.SetsockoptInt(int(fd), unix.IPPROTO_IP, unix.IP_MINTTL, 255))
		}))
	}
}

func TestUserTimeout_LeavesSilentHost(t *testing.T) {
	t.Parallel()
	s, silence := openOnTwoHosts(t, "&connect_timeout=1&tcp_user_timeout=500")
	conn, err := s.pagePool.acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	silence()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	require.Error(t, conn.Ping(ctx))
	require.NoError(t, ctx.Err(), "the kernel must close the connection")
	mustPublish(t, s, withIdempotencyKey(publication("s", "after"), "key"))
}

func TestUserTimeout_RejectsInvalidValue(t *testing.T) {
	t.Parallel()
	for _, value := range []string{"3s", "-1", "2147483648"} {
		assert.ErrorContains(t, Config{URL: "postgres://db/app?tcp_user_timeout=" + value}.Check(), "tcp_user_timeout")
	}
}

// BenchmarkSilentPrimary reports the time until a publish and a read succeed after the first
// host has gone silent. Each attempt has a deadline of 2 s. Run it with -benchtime 1x.
func BenchmarkSilentPrimary(b *testing.B) {
	for name, params := range map[string]string{
		"default":          "",
		"connect_timeout":  "&connect_timeout=1",
		"tcp_user_timeout": "&connect_timeout=1&tcp_user_timeout=3000",
	} {
		b.Run(name, func(b *testing.B) {
			s, silence := openOnTwoHosts(b, params)
			silence()
			start := time.Now()
			secondsUntil := func(attempt func(context.Context) error) float64 {
				for {
					ctx, cancel := context.WithTimeout(b.Context(), 2*time.Second)
					err := attempt(ctx)
					cancel()
					if err == nil {
						return time.Since(start).Seconds()
					}
					time.Sleep(50 * time.Millisecond)
				}
			}
			read := make(chan float64)
			go func() { read <- secondsUntil(func(ctx context.Context) error { return errorOf(s.Load(ctx, 0, nil)) }) }()
			b.ReportMetric(secondsUntil(func(ctx context.Context) error { return errorOf(backlog.Publish(ctx, s, publication("s", "x"))) }), "publish-s")
			b.ReportMetric(<-read, "read-s")
		})
	}
}
