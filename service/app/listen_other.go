//go:build !linux

package app

import "syscall"

// setModeBeforeBind does nothing, because only Linux can set a Unix socket's file
// permissions before the socket is bound.
func setModeBeforeBind(_, _ string, _ syscall.RawConn) error { return nil }
