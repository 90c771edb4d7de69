//go:build unix

package sqlitebacklog

import "golang.org/x/sys/unix"

// checkAccess fails if the process cannot write to path, for example after a read-only
// remount.
func checkAccess(path string) error { return unix.Access(path, unix.W_OK) }
