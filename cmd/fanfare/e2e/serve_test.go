//go:build e2e

package e2e

import (
	"cmp"
	"context"
	"debug/elf"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/KimMachineGun/automemlimit/memlimit"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestServe_SIGTERMUnderLoad(t *testing.T) {
	t.Parallel()
	for name, store := range map[string]string{"postgresql": pgtest.NewDatabase(t), "sqlite": "sqlite:" + filepath.Join(t.TempDir(), "db")} {
		t.Run(name, func(t *testing.T) {
			flags := []string{"--store", store, "--grpc", "unix://" + servicetest.SocketPath(t), "--drain-delay", "100ms", "--backlog", "1000000"}
			server, address := servicetest.Serve(t, flags...)
			subscriber := servicetest.Launch(t, command(t, "subscribe c s --server", address))
			awaitOutput(t, subscriber, "caught up")
			publisher := servicetest.Launch(t, endlessPublisher(t, address))
			awaitOutput(t, publisher, `-1000\n`) // the position (EPOCH-SEQUENCE) of the 1000th frame

			require.NoError(t, server.Signal(syscall.SIGTERM))
			require.NoError(t, server.AwaitExit(t.Context()))
			require.NotRegexp(t, "level=ERROR|closed pool|database is closed", server.Log())
			require.EqualError(t, publisher.AwaitExit(t.Context()), "exit status 1")
			awaitOutput(t, subscriber, "DRAINING")

			servicetest.Serve(t, flags...)
			storedFrames := headSequence(t, address)
			require.GreaterOrEqual(t, storedFrames, len(publisher.Stdout.Lines()), "acknowledged frames were lost")
			testenv.Eventually(t, "subscriber has all stored frames", func() bool {
				return strings.HasSuffix(subscriber.Stdout.String(), fmt.Sprintf("\n%d\n", storedFrames))
			})
			for i, payload := range subscriber.Stdout.Lines() {
				require.Equal(t, strconv.Itoa(i+1), payload)
			}
		})
	}
}

// A SQLite server is killed at random times, including during startup. Acknowledged frames
// must be stored exactly once, and subscribers must resume without gaps.
func TestServe_SIGKILLUnderLoad(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	address := "unix://" + servicetest.SocketPath(t) // stable across restarts
	launch := func() *servicetest.Process {
		return servicetest.Launch(t, command(t, "serve --http off --backlog 100000000 --data-dir", dir, "--grpc", address))
	}
	random := testenv.NewRandom(t)
	killAfterRandomDelay := func(p *servicetest.Process, limit time.Duration) {
		time.Sleep(random.Duration(limit))
		p.Kill()
		require.EqualError(t, p.AwaitExit(t.Context()), "signal: killed")
	}
	server := launch()
	client := dialWithFastReconnect(t, address)
	traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return client })
	for n := range testenv.Scale(8, 100) {
		awaitReady(t, server)
		traffic.AwaitAcknowledged(1 + random.Int64N(5000))
		killAfterRandomDelay(server, 5*time.Millisecond)
		if n%4 == 3 { // in every fourth round, also kill a server during startup
			killAfterRandomDelay(launch(), 60*time.Millisecond)
		}
		server = launch()
	}
	awaitReady(t, server)
	traffic.Finish()
	require.NotContains(t, server.Log(), "level=ERROR")
}

func TestDrainDelay_ServesUntilSecondSignal(t *testing.T) {
	t.Parallel()
	server, address := serveInMemory(t, "--drain-delay", "1h")
	edge := servicetest.Launch(t, command(t, "edge --http 127.0.0.1:0 --drain-delay 1h --server", address))
	awaitResponse := func(p *servicetest.Process, path, pattern string) {
		re := regexp.MustCompile("(?s)^HTTP/1.1 " + pattern)
		testenv.Eventually(t, path+" matches "+pattern, func() bool {
			return re.MatchString(output(t, exec.Command("curl", "-si", httpURL(t, p)+path)))
		})
	}
	browser := servicetest.Launch(t, exec.Command("curl", "-sN", httpURL(t, edge)+"/v1/events/c/s"))
	awaitOutput(t, browser, "caught_up")

	for _, p := range []*servicetest.Process{edge, server} {
		require.NoError(t, p.Signal(syscall.SIGTERM))
		awaitResponse(p, "/healthz", `503.*"draining": ?true`)
		awaitResponse(p, "/livez", "200")
	}
	awaitResponse(edge, "/healthz", "503.*no ready server")
	output(t, command(t, "publish c s --data x --server", address))
	awaitOutput(t, browser, "data: x\n")

	for _, p := range []*servicetest.Process{edge, server} {
		require.NoError(t, p.Signal(os.Interrupt))
		require.EqualError(t, p.AwaitExit(t.Context()), "exit status 1")
		require.Contains(t, p.Log(), "second signal received")
	}
}

func TestServers_OutliveLogReader(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	for _, line := range []string{"serve --grpc 127.0.0.1:0 --store sqlite::memory:", "edge --server " + address} {
		httpAddress := testenv.FreeAddress(t)
		cmd := command(t, line+" --drain-delay 0 --http", httpAddress)
		log, err := cmd.StderrPipe()
		require.NoError(t, err)
		require.NoError(t, log.Close())
		require.NoError(t, cmd.Start())
		t.Cleanup(func() { _ = cmd.Process.Kill() })

		dropped := regexp.MustCompile(`(?m)^fanfare_log_dropped_lines_total [1-9]`)
		testenv.Eventually(t, "the metrics to count a lost line", func() bool {
			metrics, _ := exec.Command("curl", "-s", httpAddress+"/metrics").Output()
			return dropped.Match(metrics)
		})
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
		require.NoError(t, cmd.Wait(), line)
	}
}

func TestServe_LogsReducedConnectionLimit(t *testing.T) {
	t.Parallel()
	serve := command(t, "serve --grpc 127.0.0.1:0 --http 127.0.0.1:0 --store sqlite::memory:")
	cmd := exec.Command("bash", append([]string{"-c", `ulimit -n 256 && exec "$@"`, "bash"}, serve.Args...)...)
	cmd.Env = serve.Env
	awaitOutput(t, servicetest.Launch(t, cmd), "level=INFO .*connections=128 open_files=256")
}

func TestServe_GRPCHealthProbe(t *testing.T) {
	t.Parallel()
	probe, err := exec.LookPath(cmp.Or(os.Getenv("FANFARE_TEST_HEALTH_PROBE"), "grpc-health-probe"))
	require.NoError(t, err, "grpc-health-probe not found; install it with make test-e2e, or set FANFARE_TEST_HEALTH_PROBE")
	database := pgtest.NewDatabase(t)
	proxy := pgtest.Proxy(t, database)
	server, address := servicetest.Serve(t, "--store", database, "--listen-store", proxy.URL(database), "--drain-delay", "1h")
	const serving, notServing = 0, 4 // the probe's exit codes
	awaitProbe := func(service string, want int) {
		testenv.Eventually(t, fmt.Sprint("probe exits with code ", want), func() bool {
			cmd := exec.Command(probe, "-addr", address, "-service", service)
			_ = cmd.Run()
			return cmd.ProcessState.ExitCode() == want
		})
	}
	awaitProbe("", serving)
	proxy.Refuse()
	proxy.Cut()
	awaitProbe("", notServing)
	awaitProbe("liveness", serving)
	proxy.Restore()
	awaitProbe("", serving)
	require.NoError(t, server.Signal(syscall.SIGTERM))
	awaitProbe("", notServing)
}

func TestServe_TunesGCUnlessGOGCIsSet(t *testing.T) {
	t.Parallel()
	batch := &fanfarev1.PublishBatchRequest{}
	for i := range 100 {
		batch.Frames = append(batch.Frames, &fanfarev1.FrameInput{Channel: "c", Scope: strconv.Itoa(i), Payload: make([]byte, 10<<10)})
	}
	countGCCycles := func(gogc string) int {
		cmd := command(t, "serve --grpc 127.0.0.1:0 --http off --data-dir", t.TempDir())
		cmd.Env = append(cmd.Env, "GOGC="+gogc, "GODEBUG=gctrace=1")
		server := servicetest.Launch(t, cmd)
		client := dialWithFastReconnect(t, awaitReady(t, server))
		before := len(server.Stderr.Lines("gc "))
		for range 60 {
			_, err := client.PublishBatch(t.Context(), batch, grpc.WaitForReady(true))
			require.NoError(t, err)
		}
		return len(server.Stderr.Lines("gc ")) - before
	}
	require.LessOrEqual(t, countGCCycles(""), countGCCycles("100")/2)
}

func TestServers_SetMemoryLimitUnlessGOMEMLIMITIsSet(t *testing.T) {
	t.Parallel()
	_, address := serveInMemory(t)
	available, err := memlimit.FromSystem()
	require.NoError(t, err)
	if container, err := memlimit.FromCgroup(); err == nil {
		available = min(available, container)
	}
	metric := regexp.MustCompile(`(?m)^go_gc_gomemlimit_bytes (.+)`)
	for _, line := range []string{"serve --grpc 127.0.0.1:0 --store sqlite::memory:", "edge --server " + address} {
		for setting, want := range map[string]float64{"": 0.8 * float64(available), "300MiB": 300 << 20, "off": math.MaxInt64} {
			cmd := command(t, line+" --http 127.0.0.1:0")
			cmd.Env = append(cmd.Env, "GOMEMLIMIT="+setting)
			metrics := output(t, exec.Command("curl", "-sf", httpURL(t, servicetest.Launch(t, cmd))+"/metrics"))
			match := metric.FindStringSubmatch(metrics)
			require.NotNil(t, match, metrics)
			limit, err := strconv.ParseFloat(match[1], 64)
			require.NoError(t, err)
			require.InEpsilon(t, want, limit, 0.001, "%s with GOMEMLIMIT=%s", line, setting)
		}
	}
}

func TestServe_DataDirPermissionDenied(t *testing.T) {
	t.Parallel()
	// Root bypasses permissions, so under root the test runs a copy of the binary as
	// another user.
	worldReadableDir, err := os.MkdirTemp("", "fanfare-")
	require.NoError(t, err)
	defer os.RemoveAll(worldReadableDir)
	require.NoError(t, os.Chmod(worldReadableDir, 0o755))
	output(t, exec.Command("install", testenv.Build(t, "cmd/fanfare"), worldReadableDir))
	for name, mode := range map[string]os.FileMode{"read-only": 0o555, "inaccessible": 0} {
		dir := filepath.Join(worldReadableDir, name)
		require.NoError(t, os.Mkdir(dir, mode))
		for _, dataDir := range []string{dir, filepath.Join(dir, "child")} {
			cmd := command(t, "serve --data-dir", dataDir)
			cmd.Path, cmd.Dir = filepath.Join(worldReadableDir, "fanfare"), "/"
			if os.Getuid() == 0 {
				const nobodyID = 65534
				cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: nobodyID, Gid: nobodyID}}
			}
			p := servicetest.Launch(t, cmd)
			require.EqualError(t, p.AwaitExit(t.Context()), "exit status 1")
			require.Len(t, p.Stderr.Lines(dataDir, "--data-dir"), 1)
		}
	}
}

// "make run" must need only Go, make and bash, and must build a static binary.
func TestRelease_MakeRun(t *testing.T) {
	if !testenv.Long() {
		t.Skip("the release flags recompile every dependency; set FANFARE_LONG")
	}
	tools, bin := t.TempDir(), t.TempDir()
	for _, name := range []string{"go", "make", "bash"} {
		path, err := exec.LookPath(name)
		require.NoError(t, err)
		require.NoError(t, os.Symlink(path, filepath.Join(tools, name)))
	}
	makeCommand := func(args ...string) *exec.Cmd {
		cmd := exec.Command("make", append(args, "-C", testenv.Root(t), "BIN="+bin, "VERSION=v1.2.3")...)
		cmd.Env = append(os.Environ(), "PATH="+tools)
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		return cmd
	}
	out, err := makeCommand("build").CombinedOutput()
	require.NoError(t, err, "%s", out)
	binary := filepath.Join(bin, "fanfare")
	require.Contains(t, output(t, exec.Command(binary, "version")), "fanfare v1.2.3 ")
	if runtime.GOOS == "linux" {
		file, err := elf.Open(binary)
		require.NoError(t, err)
		defer file.Close()
		require.Nil(t, file.SectionByType(elf.SHT_DYNAMIC), "binary is dynamically linked")
	}

	p := servicetest.Launch(t, makeCommand("run", "FLAGS=--grpc 127.0.0.1:0 --http off --drain-delay 0 --data-dir "+t.TempDir()))
	t.Cleanup(func() { _ = syscall.Kill(-p.PID(), syscall.SIGKILL) })
	output(t, exec.Command(binary, "publish", "c", "s", "--server", awaitReady(t, p)))
	require.NoError(t, syscall.Kill(-p.PID(), syscall.SIGINT)) // Ctrl-C signals the process group
	require.NotErrorIs(t, p.AwaitExit(t.Context()), context.DeadlineExceeded)
	require.Contains(t, p.Log(), "shutting down")
	require.NotContains(t, p.Log(), "level=ERROR")
}
