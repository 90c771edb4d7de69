//go:build unix

package sqlitebacklog

import (
	"errors"
	"os"
	"syscall"
)

// dropPrivileges switches from root to the user "nobody".
func dropPrivileges() error {
	if os.Geteuid() != 0 {
		return nil
	}
	const nobody = 65534
	return errors.Join(syscall.Setgroups(nil), syscall.Setgid(nobody), syscall.Setuid(nobody))
}
