package app

import (
	"errors"
	"syscall"
)

// setModeBeforeBind sets the mode that Linux uses to create the socket file. Other users
// then cannot connect between bind and chmod, regardless of the umask.
func setModeBeforeBind(_, _ string, c syscall.RawConn) error {
	var chmodErr error
	err := c.Control(func(fd uintptr) { chmodErr = syscall.Fchmod(int(fd), uint32(socketMode)) })
	return errors.Join(err, chmodErr)
}
