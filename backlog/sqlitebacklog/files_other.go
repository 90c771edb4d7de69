//go:build !linux

package sqlitebacklog

import "os"

// flockDatabase does nothing outside Linux, because on macOS and the BSDs a flock(2) lock
// would conflict with SQLite's fcntl(2) locks. Only the store's separate lock file keeps
// a second server from opening the database.
func flockDatabase(*os.File) (locked bool, err error) { return false, nil }

func unflockDatabase(*os.File) {}

// availableBytes reports that free space is unknown, so the store keeps no reserve outside Linux.
func availableBytes(string) (bytes int64, known bool) { return 0, false }

func allocate(*os.File, int64, int64) error { return nil }
