package app

import (
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func mustListenUnix(t *testing.T, path string, logger *slog.Logger) socket {
	t.Helper()
	lis, err := listenUnix(t.Context(), path, logger)
	require.NoError(t, err)
	t.Cleanup(func() { _ = lis.Close() })
	return lis
}

func requireOwnerOnlySocket(t *testing.T, path string) {
	t.Helper()
	info, err := os.Lstat(path)
	require.NoError(t, err)
	require.Equal(t, fs.ModeSocket|0o600, info.Mode())
}

// When several servers try to replace a stale socket file at once, exactly one succeeds.
func TestListenUnix_StaleSocketRace(t *testing.T) {
	path := servicetest.SocketPath(t)
	for range testenv.Scale(20, 200) {
		stale, err := bindSocket(path)
		require.NoError(t, err)
		require.NoError(t, stale.Close()) // leaves the file, as a killed process does
		winners := make(chan socket, 4)
		var wg sync.WaitGroup
		for range cap(winners) {
			wg.Go(func() {
				if lis, err := listenUnix(t.Context(), path, discardLogger); err == nil {
					winners <- lis
				} else {
					assert.ErrorIs(t, err, syscall.EADDRINUSE)
				}
			})
		}
		wg.Wait()
		require.Len(t, winners, 1)
		require.NoError(t, (<-winners).Close())
	}
}

func TestListenUnix_LeavesNoFiles(t *testing.T) {
	dir := filepath.Dir(servicetest.SocketPath(t))
	path := filepath.Join(dir, "s")
	lis := mustListenUnix(t, path, discardLogger)
	requireOwnerOnlySocket(t, path)
	require.NoError(t, lis.Close())
	entries, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, entries)
	require.ErrorIs(t, lis.Close(), net.ErrClosed)
}

func TestListenUnix_CloseDoesNotRemoveNewerSocket(t *testing.T) {
	path := servicetest.SocketPath(t)
	first := mustListenUnix(t, path, discardLogger)
	require.NoError(t, os.Remove(path))
	mustListenUnix(t, path, discardLogger)
	require.NoError(t, first.Close())
	conn, err := net.Dial("unix", path)
	require.NoError(t, err)
	require.NoError(t, conn.Close())
}

func TestListenUnix_WarnsIfDirWritable(t *testing.T) {
	for mode, wantWarnings := range map[fs.FileMode]int{0o755: 0, 0o775: 1, 0o777: 1, fs.ModeSticky | 0o777: 0} {
		dir := filepath.Dir(servicetest.SocketPath(t))
		require.NoError(t, os.Chmod(dir, mode))
		var logs testenv.Logs
		mustListenUnix(t, filepath.Join(dir, "s"), logs.Logger())
		require.Len(t, logs.Lines("level=WARN", dir), wantWarnings, "mode %s", mode)
	}
}

func TestBindSocket_CreatesFileWithMode0600(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("requires Linux")
	}
	path := servicetest.SocketPath(t)
	lis, err := bindSocket(path)
	require.NoError(t, err)
	defer lis.Close()
	requireOwnerOnlySocket(t, path)
}

func TestWarnIfExposed(t *testing.T) {
	for _, tc := range []struct {
		address       net.Addr
		authenticated bool
		logPattern    string
	}{
		{&net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}, false, "^$"},
		{&net.TCPAddr{IP: net.IPv6loopback}, true, "^$"},
		{&net.UnixAddr{Name: "/run/fanfare.sock", Net: "unix"}, true, "^$"},
		{&net.TCPAddr{IP: net.IPv6zero}, false, "without authentication"},
		{&net.TCPAddr{IP: net.IPv6zero}, true, "without TLS"},
		{&net.TCPAddr{IP: net.IPv4(10, 0, 0, 1)}, true, "without TLS"},
	} {
		var logs testenv.Logs
		warnIfExposed(tc.address, tc.authenticated, false, logs.Logger())
		require.Regexp(t, tc.logPattern, logs.String(), "%+v", tc)
		// With TLS enabled, the "without TLS" cases log nothing, and the other cases are
		// unchanged.
		var logsWithTLS testenv.Logs
		warnIfExposed(tc.address, tc.authenticated, true, logsWithTLS.Logger())
		require.Regexp(t, strings.Replace(tc.logPattern, "without TLS", "^$", 1), logsWithTLS.String(), "%+v", tc)
	}
}
