//go:build unix

package app

import (
	"math"
	"syscall"
)

// openFileLimit returns RLIMIT_NOFILE, which the Go runtime has already raised to the
// hard limit.
func openFileLimit() (files int, known bool) {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return 0, false
	}
	return int(min(limit.Cur, math.MaxInt32)), true
}
