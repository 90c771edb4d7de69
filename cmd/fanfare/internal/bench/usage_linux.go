package bench

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

func readUsage(procRoot string, pid int) (Usage, error) {
	if _, err := os.Stat(procRoot + "/self/status"); err != nil {
		return Usage{}, ErrUsageUnsupported
	}
	dir := fmt.Sprintf("%s/%d/", procRoot, pid)
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return Usage{}, fmt.Errorf("no process with PID %d", pid)
	}
	resident, err := residentBytes(dir)
	if err != nil {
		return Usage{}, err
	}
	cpu, err := cpuTime(pid)
	return Usage{cpu, resident}, err
}

// cpuTime reads the process's CPU clock, which is more precise than the 10 ms ticks in
// /proc/PID/stat. The clock ID is derived as in clock_getcpuclockid(3): the low three bits
// hold the clock type, and the other bits hold the complement of the PID.
func cpuTime(pid int) (time.Duration, error) {
	const clockSched = 2 // CPUCLOCK_SCHED
	var t unix.Timespec
	if err := unix.ClockGettime(int32(^pid<<3|clockSched), &t); err != nil {
		return 0, fmt.Errorf("read CPU time of process %d: %w", pid, err)
	}
	return time.Duration(t.Nano()), nil
}

// residentBytes reads the resident set size from a /proc/PID directory. It prefers the file
// smaps_rollup, which is exact but is unreadable for other users' processes. It falls back
// to the file named status, whose value can be off by a few pages per CPU.
func residentBytes(dir string) (int64, error) {
	for _, file := range []struct{ name, field string }{{"smaps_rollup", "Rss:"}, {"status", "VmRSS:"}} {
		text, err := os.ReadFile(dir + file.name)
		if err != nil {
			continue
		}
		for line := range strings.Lines(string(text)) {
			fields := strings.Fields(line)
			if len(fields) == 3 && fields[0] == file.field && fields[2] == "kB" {
				kilobytes, err := strconv.ParseInt(fields[1], 10, 64)
				return kilobytes << 10, err
			}
		}
	}
	return 0, fmt.Errorf("no resident set size in %sstatus", dir)
}
