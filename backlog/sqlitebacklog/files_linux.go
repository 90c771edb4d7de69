package sqlitebacklog

import (
	"errors"
	"math"
	"os"

	"golang.org/x/sys/unix"
)

// flockDatabase locks the database's inode until unflockDatabase. On Linux's local file
// systems, flock(2) locks do not conflict with SQLite's fcntl(2) locks.
//
// It returns an error only if the file is already locked. After any other failure, such as
// missing flock support, it returns (false, nil), and only the store's separate lock file
// protects the database.
func flockDatabase(file *os.File) (locked bool, err error) {
	err = unix.Flock(int(file.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if errors.Is(err, unix.EWOULDBLOCK) {
		return false, err
	}
	return err == nil, nil
}

// unflockDatabase releases the lock at once. Closing file is not enough, because a child process
// that is being started shares the lock until it calls exec.
func unflockDatabase(file *os.File) {
	_ = unix.Flock(int(file.Fd()), unix.LOCK_UN) // after a failure, closing file releases the lock
}

// availableBytes returns the free space that an unprivileged user has on the volume of path. Some
// file systems, such as a tmpfs without a limit, report no size.
func availableBytes(path string) (bytes int64, known bool) {
	var stat unix.Statfs_t
	if err := unix.Statfs(path, &stat); err != nil || stat.Blocks == 0 || stat.Frsize <= 0 {
		return 0, false
	}
	blockBytes := uint64(stat.Frsize)
	return int64(min(stat.Bavail, math.MaxInt64/blockBytes) * blockBytes), true
}

// allocate reserves disk space for a range of file without changing existing content. It fails
// only for lack of space, and does nothing on a file system without fallocate(2).
func allocate(file *os.File, offset, length int64) error {
	for {
		switch err := unix.Fallocate(int(file.Fd()), 0, offset, length); {
		case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
			return err
		case !errors.Is(err, unix.EINTR):
			return nil
		}
	}
}
