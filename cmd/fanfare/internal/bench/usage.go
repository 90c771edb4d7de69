package bench

import (
	"errors"
	"time"
)

// Usage is a process's resource usage as reported by the operating system.
type Usage struct {
	// CPU is the total user and system time, including that of exited threads.
	CPU time.Duration
	// Resident is the resident set size in bytes.
	Resident int64
}

// ErrUsageUnsupported is returned by ReadUsage on systems without Linux's /proc.
var ErrUsageUnsupported = errors.New("measuring process CPU and memory requires Linux with /proc")

// ReadUsage returns the current resource usage of a process.
func ReadUsage(pid int) (Usage, error) { return readUsage("/proc", pid) }
