package sqlitebacklog

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// flockDatabase locks the database's inode until file is closed. On Linux's local file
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
