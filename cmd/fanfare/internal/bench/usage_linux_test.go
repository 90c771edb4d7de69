package bench

import (
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestResidentBytes(t *testing.T) {
	const status = "Name:\tx\nVmPeak:\t  999 kB\nVmRSS:\t    1024 kB\nThreads:\t8\n"
	const rollup = "00400000-7fff ---p 00000000 00:00 0 [rollup]\nRss:                2048 kB\nPss:                 100 kB\n"
	for _, c := range []struct {
		name    string
		files   map[string]string
		want    int64
		wantErr string
	}{
		{"prefers smaps_rollup", map[string]string{"status": status, "smaps_rollup": rollup}, 2 << 20, ""},
		{"falls back to status", map[string]string{"status": status}, 1 << 20, ""},
		{"unknown unit", map[string]string{"status": "VmRSS:\t 1 MB\n"}, 0, "no resident set size"},
		{"non-numeric size", map[string]string{"status": "VmRSS:\t many kB\n"}, 0, "many"},
		{"no files", nil, 0, "no resident set size"},
	} {
		dir := t.TempDir()
		for name, text := range c.files {
			require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
		}
		got, err := residentBytes(dir + "/")
		if c.wantErr != "" {
			require.ErrorContains(t, err, c.wantErr, c.name)
			continue
		}
		require.NoError(t, err, c.name)
		require.Equal(t, c.want, got, c.name)
	}
}

func TestReadUsage_Errors(t *testing.T) {
	_, err := readUsage(t.TempDir(), os.Getpid())
	require.ErrorIs(t, err, ErrUsageUnsupported)
	_, err = ReadUsage(1 << 30) // above the kernel's maximum PID
	require.ErrorContains(t, err, "no process")
}

func TestReadUsage_TracksCurrentProcess(t *testing.T) {
	usage := func() Usage {
		t.Helper()
		u, err := ReadUsage(os.Getpid())
		require.NoError(t, err)
		return u
	}
	debug.FreeOSMemory() // so that the allocation cannot reuse resident pages
	before := usage()
	const size = 64 << 20
	memory := make([]byte, size)
	// Write to every page to make it resident.
	for i := 0; i < size; i += os.Getpagesize() {
		memory[i] = 1
	}
	require.GreaterOrEqual(t, usage().Resident-before.Resident, int64(size/2))
	runtime.KeepAlive(memory)
	// Spin until the process has used another 50 ms of CPU time.
	deadline := time.Now().Add(testenv.Timeout)
	for usage().CPU < before.CPU+50*time.Millisecond {
		require.False(t, time.Now().After(deadline), "CPU time does not advance")
	}
	// Cross-check with getrusage.
	var times unix.Rusage
	require.NoError(t, unix.Getrusage(unix.RUSAGE_SELF, &times))
	rusageCPU, reportedCPU := time.Duration(times.Utime.Nano()+times.Stime.Nano()), usage().CPU
	require.LessOrEqual(t, rusageCPU, reportedCPU)
	require.LessOrEqual(t, reportedCPU-rusageCPU, 5*time.Second)
}
