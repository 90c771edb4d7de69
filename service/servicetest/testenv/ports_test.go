package testenv

import (
	"net"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

// The kernel keeps the reservation, so another process would be refused in the same way.
func TestFreePort_StaysReservedWithoutServer(t *testing.T) {
	port, err := FreePort()
	require.NoError(t, err)
	runtime.GC()
	require.False(t, reservePort(port))

	require.True(t, canBindTCP(port))
	server, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port})
	require.NoError(t, err)
	defer server.Close()
	require.False(t, canBindTCP(port))
}
