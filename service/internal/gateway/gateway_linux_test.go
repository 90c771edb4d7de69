package gateway

import (
	"crypto/tls"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// recordingListener records the most recently accepted connection.
type recordingListener struct {
	net.Listener
	lastConn net.Conn
}

func (l *recordingListener) Accept() (_ net.Conn, err error) {
	l.lastConn, err = l.Listener.Accept()
	return l.lastConn, err
}

func TestGateway_SetsTCPUserTimeout(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]*tls.Config{"plaintext": nil, "TLS": {}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			lis := &recordingListener{Listener: listen(t)}
			defer lis.Close()
			dialRaw(t, lis.Addr().String(), "")
			conn, err := New(lis, Config{TLS: config}).lis.Accept()
			require.NoError(t, err)
			defer conn.Close()

			socket, err := lis.lastConn.(*net.TCPConn).File()
			require.NoError(t, err)
			defer socket.Close()
			milliseconds, err := unix.GetsockoptInt(int(socket.Fd()), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT)
			require.NoError(t, err)
			require.EqualValues(t, deadPeerTimeout.Milliseconds(), milliseconds)
		})
	}
}
