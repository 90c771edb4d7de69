package testenv

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// Tests take their ports from this range. The examples use lower ones, and Linux's ephemeral range
// starts at endPort. On other systems, it starts at 49152.
const firstPort, endPort = 20_000, 32_768

// reservations keeps the garbage collector from closing the sockets that reserve ports.
var reservations sync.Map

// FreeAddress returns a loopback address with a [FreePort].
func FreeAddress(t testing.TB) string {
	t.Helper()
	port, err := FreePort()
	require.NoError(t, err)
	return fmt.Sprint("127.0.0.1:", port)
}

// FreePort returns an unused TCP port for a server that must know its address in advance or restart
// on it. Until this process exits, no test in any process gets the same port, and the kernel does
// not assign it to another socket.
func FreePort() (int, error) {
	for range 1000 {
		if port := firstPort + rand.IntN(endPort-firstPort); reservePort(port) {
			return port, nil
		}
	}
	return 0, errors.New("no free loopback port")
}

// reservePort holds the UDP port of the same number, as a lock that all processes see.
func reservePort(port int) bool {
	reservation, err := net.ListenPacket("udp", fmt.Sprint("127.0.0.1:", port))
	if err != nil {
		return false
	}
	if !canBindTCP(port) {
		_ = reservation.Close()
		return false
	}
	reservations.Store(port, reservation)
	return true
}

// canBindTCP holds ForkLock, because a child that another test started meanwhile would inherit the
// socket, and keep the port in use until it called exec.
func canBindTCP(port int) bool {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	if err != nil {
		return false
	}
	defer func() { _ = syscall.Close(socket) }()
	return syscall.Bind(socket, &syscall.SockaddrInet4{Port: port, Addr: [4]byte{127, 0, 0, 1}}) == nil
}

// FreeIP returns a loopback address that no other test uses, in any process, until this test ends.
// A server can listen there on its default ports. It needs Linux, where all of 127.0.0.0/8 is loopback.
func FreeIP(t testing.TB) string {
	t.Helper()
	var err error
	for range 100 {
		ip := fmt.Sprintf("127.%d.%d.%d", 1+rand.IntN(254), rand.IntN(256), 1+rand.IntN(254))
		// This socket reserves the address.
		var reservation net.PacketConn
		if reservation, err = net.ListenPacket("udp", ip+":7420"); err == nil {
			t.Cleanup(func() { _ = reservation.Close() })
			return ip
		}
	}
	t.Fatalf("no free loopback address: %v", err)
	return ""
}
