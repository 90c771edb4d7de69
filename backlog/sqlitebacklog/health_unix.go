//go:build unix

package sqlitebacklog

import "golang.org/x/sys/unix"

// checkWriteAccess fails if the process cannot write to path, for example after a read-only
// remount.
func checkWriteAccess(path string) error { return unix.Access(path, unix.W_OK) }
