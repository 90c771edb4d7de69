package app

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/gofrs/flock"
)

// UnixPrefix starts the address of a Unix socket, as in unix:///run/fanfare.sock.
const UnixPrefix = "unix://"

const (
	// socketMode restricts a Unix socket to its owner, because clients on it are not
	// authenticated.
	socketMode fs.FileMode = 0o600
	// tempNameLength is the length of the temporary file name that makeSocket uses: a dot
	// and eight hexadecimal digits.
	tempNameLength = 9
	// dirLockTimeout bounds the wait for a directory lock, which is normally held for
	// milliseconds.
	dirLockTimeout = 5 * time.Second
)

// ListenError reports that a server could not open one of its addresses.
type ListenError struct {
	// FlagName is the flag that set the address: "grpc", "http" or "metrics-addr".
	FlagName string
	Address  string
	Err      error
}

func (e *ListenError) Error() string { return fmt.Sprintf("cannot listen on %s: %v", e.Address, e.Err) }
func (e *ListenError) Unwrap() error { return e.Err }

// socket is a listener whose Accept can be interrupted by setting a deadline.
type socket interface {
	net.Listener
	SetDeadline(time.Time) error
}

// listen opens HOST:PORT or unix:///PATH. Errors are of type *ListenError.
func listen(ctx context.Context, flagName, address string, logger *slog.Logger) (socket, error) {
	var lis net.Listener
	var err error
	if path, ok := strings.CutPrefix(address, UnixPrefix); ok {
		lis, err = listenUnix(ctx, path, logger)
	} else {
		lis, err = new(net.ListenConfig).Listen(ctx, "tcp", address)
	}
	if errors.Is(err, errAddressInUse) {
		err = syscall.EADDRINUSE // unwrap, because ListenError already includes the address
	}
	if err != nil {
		return nil, &ListenError{flagName, address, err}
	}
	return lis.(socket), nil
}

// dialAddress returns the address at which clients reach lis.
func dialAddress(lis net.Listener) string {
	if lis.Addr().Network() == "unix" {
		return UnixPrefix + lis.Addr().String()
	}
	return lis.Addr().String()
}

// warnIfExposed logs a warning if other hosts can reach address and either authentication
// or TLS is off.
func warnIfExposed(address net.Addr, authenticated, encrypted bool, logger *slog.Logger) {
	tcp, ok := address.(*net.TCPAddr)
	switch {
	case !ok || tcp.IP.IsLoopback(), authenticated && encrypted:
	case authenticated:
		logger.Warn("serving without TLS: tokens and frames are unencrypted; set --tls-cert-file, or use a TLS proxy or service mesh", "address", address)
	default:
		logger.Warn("serving without authentication: any client that can reach this address has access to all streams", "address", address)
	}
}

// CheckSocketPath returns an error if path is too long for a Unix socket address. The
// socket is first created under a temporary name in the same directory, so that temporary
// path must fit too.
func CheckSocketPath(path string) error {
	limit := len(syscall.RawSockaddrUnix{}.Path) - 1
	if n := max(len(path), len(filepath.Dir(path))+1+tempNameLength); n > limit {
		return fmt.Errorf("socket path too long: needs %d bytes, limit is %d", n, limit)
	}
	return nil
}

// listenUnix creates a Unix socket, replacing one left behind by a killed server.
func listenUnix(ctx context.Context, path string, logger *slog.Logger) (socket, error) {
	dir := filepath.Dir(path)
	info, err := os.Stat(dir)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("directory %s does not exist", dir)
	case err != nil:
		return nil, err
	}
	if mode := info.Mode(); mode.Perm()&0o022 != 0 && mode&fs.ModeSticky == 0 {
		logger.Warn("socket directory is writable by other users, who could replace the socket; restrict its permissions",
			"directory", dir, "mode", mode.String())
	}
	defer lockDirectory(ctx, dir)()
	if err := removeStaleSocket(path); err != nil {
		return nil, err
	}
	return makeSocket(path)
}

// lockDirectory serializes socket creation and removal across processes. Otherwise two
// servers starting together could both find a stale socket, and the second server would
// remove the socket that the first had just created. That race is rare, so a failure to
// lock the directory is ignored.
func lockDirectory(ctx context.Context, dir string) (unlock func()) {
	ctx, cancel := context.WithTimeout(ctx, dirLockTimeout)
	defer cancel()
	lock := flock.New(dir, flock.SetFlag(os.O_RDONLY))
	_, _ = lock.TryLockContext(ctx, 10*time.Millisecond)
	return func() { _ = lock.Close() }
}

// makeSocket binds a temporary name, sets the mode and renames the socket, so that the
// file at path is never accessible to other users. Setting the umask instead would affect
// the whole process.
func makeSocket(path string) (socket, error) {
	var name [(tempNameLength - 1) / 2]byte
	_, _ = rand.Read(name[:]) // never fails
	// The name is random rather than based on the PID, because processes in different
	// containers can share the directory and often have the same PID.
	tempPath := filepath.Join(filepath.Dir(path), "."+hex.EncodeToString(name[:]))
	lis, err := bindSocket(tempPath)
	if err != nil {
		return nil, err
	}
	file, err := os.Lstat(tempPath)
	if err := errors.Join(err, os.Chmod(tempPath, socketMode), os.Rename(tempPath, path)); err != nil {
		return nil, errors.Join(err, lis.Close(), os.Remove(tempPath))
	}
	return &unixListener{UnixListener: lis, path: path, file: file}, nil
}

func bindSocket(path string) (*net.UnixListener, error) {
	config := net.ListenConfig{Control: setModeBeforeBind}
	lis, err := config.Listen(context.Background(), "unix", path)
	if err != nil {
		return nil, err
	}
	unix := lis.(*net.UnixListener)
	unix.SetUnlinkOnClose(false)
	return unix, nil
}

// unixListener removes its socket file on Close.
type unixListener struct {
	*net.UnixListener
	path string
	// file identifies the socket file that this listener created, so that Close does not
	// remove a different file at the same path.
	file       fs.FileInfo
	removeOnce sync.Once
}

// Close removes the socket file and then closes the socket. In the opposite order, another
// server could consider the file stale and replace it in between. A missing file tells
// clients that the server shut down cleanly.
func (l *unixListener) Close() error {
	var err error
	l.removeOnce.Do(func() { err = l.removeFile() })
	return errors.Join(err, l.UnixListener.Close())
}

// removeFile removes the socket file unless another server has replaced it.
func (l *unixListener) removeFile() error {
	defer lockDirectory(context.Background(), filepath.Dir(l.path))()
	current, err := os.Lstat(l.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case !os.SameFile(current, l.file):
		return nil
	default:
		return os.Remove(l.path)
	}
}

func (l *unixListener) Addr() net.Addr { return &net.UnixAddr{Name: l.path, Net: "unix"} }

// removeStaleSocket removes a socket that no process is listening on. Any other file at
// path is an error.
func removeStaleSocket(path string) error {
	info, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case info.Mode()&fs.ModeSocket == 0:
		return errors.New("file exists and is not a socket")
	}
	conn, err := net.DialTimeout("unix", path, time.Second)
	if err == nil {
		conn.Close()
		return syscall.EADDRINUSE
	}
	if !errors.Is(err, errConnectionRefused) {
		return fmt.Errorf("probe existing socket: %w", err)
	}
	return os.Remove(path)
}
