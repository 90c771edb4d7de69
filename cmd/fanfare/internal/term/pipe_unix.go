//go:build unix

package term

import (
	"errors"
	"io"
	"os"
	"sync"

	"golang.org/x/sys/unix"
)

// WatchPipe calls onClose when the reading end of w is closed. It does nothing unless w is
// a pipe or socket. Without WatchPipe, the first command in "fanfare subscribe | head -1"
// would run until its next write, which may never come. The returned function stops the
// watcher goroutine and waits for it to exit.
func WatchPipe(w io.Writer, onClose func()) (stop func()) {
	noop := func() {}
	file, ok := w.(*os.File)
	if !ok || !isPipe(file) {
		return noop
	}
	conn, err := file.SyscallConn()
	if err != nil {
		return noop
	}
	// The stop function closes stopWriter to wake the watcher from its poll(2) call.
	stopReader, stopWriter, err := os.Pipe()
	if err != nil {
		return noop
	}
	var watcher sync.WaitGroup
	watcher.Go(func() {
		defer stopReader.Close()
		_ = conn.Control(func(fd uintptr) {
			if awaitHangUp(unix.Poll, int32(fd), int32(stopReader.Fd())) {
				onClose()
			}
		})
	})
	return func() {
		stopWriter.Close()
		watcher.Wait()
	}
}

// PipeClosed reports whether w is a pipe or socket whose reading end is closed. It does not block.
// On macOS, it always returns false; see awaitHangUp.
func PipeClosed(w io.Writer) bool {
	file, ok := w.(*os.File)
	if !ok || !isPipe(file) {
		return false
	}
	fds := []unix.PollFd{{Fd: int32(file.Fd())}}
	_, err := unix.Poll(fds, 0)
	return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}

func isPipe(file *os.File) bool {
	info, err := file.Stat()
	return err == nil && info.Mode()&(os.ModeNamedPipe|os.ModeSocket) != 0
}

// awaitHangUp blocks until the other end of watchedFD or stopFD is closed. It returns true
// if the other end of watchedFD was closed and the other end of stopFD is still open.
func awaitHangUp(poll func([]unix.PollFd, int) (int, error), watchedFD, stopFD int32) bool {
	// Linux always reports POLLERR and POLLHUP, but macOS ignores a descriptor that requests no
	// events. stopFD must therefore request one. On macOS, a closed output is noticed only at the
	// next write.
	fds := []unix.PollFd{{Fd: watchedFD}, {Fd: stopFD, Events: unix.POLLIN}}
	for {
		_, err := poll(fds, -1)
		if errors.Is(err, unix.EINTR) || errors.Is(err, unix.EAGAIN) {
			continue
		}
		return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0 && fds[1].Revents == 0
	}
}
