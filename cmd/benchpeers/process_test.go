//go:build linux

package benchpeers

import (
	"context"
	"debug/buildinfo"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// launch runs a server until b ends, and waits until it accepts connections on address.
func launch(b *testing.B, address, program string, args ...string) *servicetest.Process {
	cmd := exec.Command(program, args...)
	if serverCPU != "" {
		cmd = exec.Command("taskset", append([]string{"--cpu-list", serverCPU, program}, args...)...)
	}
	cmd.Env = []string{"PATH=" + os.Getenv("PATH")} // other variables could change settings
	// Stop servers with SIGTERM, even if the benchmark crashes. SIGKILL would leave nginx's
	// workers running.
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	p := servicetest.Launch(b, cmd)
	b.Cleanup(func() {
		assert.NoError(b, p.Signal(syscall.SIGTERM), "server exited early")
		_ = p.AwaitExit(context.Background()) // Launch kills a server that does not exit
	})
	testenv.Eventually(b, program+" is listening", func() bool {
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
	return p
}

var (
	parentPattern = regexp.MustCompile(`PPid:\s+(\d+)`)
	memoryPattern = regexp.MustCompile(`Pss_(?:Anon|Shmem):\s+(\d+) kB`)
)

// withChildren returns pids and their child processes, such as nginx's workers and
// PostgreSQL's backends.
func withChildren(pids []int) []int {
	all := slices.Clone(pids)
	paths, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, path := range paths {
		status, _ := os.ReadFile(path) // the process may have exited
		if match := parentPattern.FindSubmatch(status); match != nil {
			if parent, _ := strconv.Atoi(string(match[1])); slices.Contains(pids, parent) {
				pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
				all = append(all, pid)
			}
		}
	}
	return all
}

// memoryKiB sums the proportional set sizes of the processes, so shared memory counts once.
// It excludes mapped files and the kernel's socket buffers.
func memoryKiB(b *testing.B, pids []int) (total float64) {
	for _, pid := range withChildren(pids) {
		text, err := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", pid))
		matches := memoryPattern.FindAllSubmatch(text, -1)
		// Only a child may have exited.
		require.False(b, matches == nil && slices.Contains(pids, pid), "read memory of process %d: %v", pid, err)
		for _, match := range matches {
			kib, _ := strconv.Atoi(string(match[1]))
			total += float64(kib)
		}
	}
	return total
}

// statusMiB returns one of the sizes in a process's status file; see proc_pid_status(5).
func statusMiB(b *testing.B, pid int, field string) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	require.NoError(b, err)
	match := regexp.MustCompile(field + `:\s+(\d+) kB`).FindSubmatch(status)
	require.NotNil(b, match, "process %d has exited", pid)
	kib, err := strconv.ParseFloat(string(match[1]), 64)
	require.NoError(b, err)
	return kib / 1024
}

// startCPUTimer returns a function that reports the processes' CPU time since this call.
func startCPUTimer(b *testing.B, pids []int) func() time.Duration {
	read := func() map[int]time.Duration {
		times := map[int]time.Duration{}
		for _, pid := range withChildren(pids) {
			// The clock of clock_getcpuclockid(3) is more precise than /proc's 10 ms ticks.
			var t unix.Timespec
			if err := unix.ClockGettime(int32(^pid<<3|2), &t); err == nil {
				times[pid] = time.Duration(t.Nano())
			} else {
				require.NotContains(b, pids, pid, "read CPU time: %v", err)
			}
		}
		return times
	}
	before := read()
	return func() (total time.Duration) {
		for pid, t := range read() {
			total += t - before[pid]
		}
		return total
	}
}

// describeRun returns the versions, the machine and the settings, as sentences.
func describeRun(b *testing.B) string {
	find := func(pattern string, command ...string) string {
		output, err := exec.Command(command[0], command[1:]...).CombinedOutput()
		require.NoError(b, err, "%s", output)
		match := regexp.MustCompile(pattern).FindSubmatch(output)
		require.NotNil(b, match, "%q not found in the output of %s", pattern, command)
		return string(match[1])
	}
	moduleVersion := func(path string) string {
		info, err := buildinfo.ReadFile(path)
		require.NoError(b, err)
		return strings.TrimPrefix(info.Main.Version, "v")
	}
	_, address := startNchan(b)
	nchanVersion, err := post(b.Context(), "http://"+address+"/version", nil)
	require.NoError(b, err)
	return fmt.Sprintf("Fanfare `%s`, PostgreSQL %s, Centrifugo %s, NATS %s and Nchan %s on nginx %s. "+
		"Linux with %d cores (%s). Medians; rounds: %d, subscribers: %s.",
		find(`fanfare (\S+)`, fanfarePath(), "--version"),
		find(`\) (\S+)`, filepath.Join(pgtest.Start(b).BinDir(), "postgres"), "--version"),
		moduleVersion(*centrifugoPath), moduleVersion(*natsPath),
		nchanVersion,
		find(`nginx/(\S+)`, filepath.Join(*nchanDir, "run"), nchanFile("usr/sbin/nginx"), "-v"),
		runtime.NumCPU(), find(`Model name:\s+(.+)`, "env", "LC_ALL=C", "lscpu"), *rounds, withCommas(*subscribers))
}
