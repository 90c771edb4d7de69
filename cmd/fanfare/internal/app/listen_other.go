//go:build !linux

package app

import "syscall"

// setModeBeforeBind does nothing: only Linux lets an unbound socket have a mode.
func setModeBeforeBind(_, _ string, _ syscall.RawConn) error { return nil }
