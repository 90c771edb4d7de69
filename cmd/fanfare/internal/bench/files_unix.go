//go:build unix

package bench

import (
	"fmt"
	"math"

	"golang.org/x/sys/unix"
)

// spareFiles is the number of file descriptors needed in addition to one per connection. It
// covers the benchmark's other open files and the descriptors that the server reserves for
// its own use.
const spareFiles = 900

// checkFileLimit verifies that RLIMIT_NOFILE allows the given number of connections.
func checkFileLimit(connections int) error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return fmt.Errorf("read open file limit: %w", err)
	}
	if need := connections + spareFiles; int64(need) > int64(min(limit.Cur, math.MaxInt64)) {
		return fmt.Errorf("open file limit too low: %d connections need %d files, limit is %d; raise the limit with ulimit -n (also for the server) or lower --connections", connections, need, limit.Cur)
	}
	return nil
}
