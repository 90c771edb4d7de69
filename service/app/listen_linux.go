package app

import (
	"errors"
	"syscall"
)

// setModeBeforeBind sets the mode that Linux uses to create the socket file. Without it, a
// permissive umask would let other users connect after bind creates the file and before
// chmod restricts it.
func setModeBeforeBind(_, _ string, c syscall.RawConn) error {
	var chmodErr error
	err := c.Control(func(fd uintptr) { chmodErr = syscall.Fchmod(int(fd), uint32(socketMode)) })
	return errors.Join(err, chmodErr)
}
