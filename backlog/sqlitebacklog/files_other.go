//go:build !linux

package sqlitebacklog

import "os"

// flockDatabase does nothing, leaving only the lock file: on macOS and the BSDs, a
// flock(2) lock would conflict with SQLite's fcntl(2) locks.
func flockDatabase(*os.File) (held bool, err error) { return false, nil }
