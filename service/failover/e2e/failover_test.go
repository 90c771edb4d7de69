//go:build e2e && unix

// Package e2e tests failover with the hub and its workers in separate processes. The hub
// is a Fanfare server that the workers on one host share over a Unix socket. If the hub
// fails, each worker switches to a local server in its own process.
package e2e

import (
	"bytes"
	"encoding/gob"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// host is a database, a hub socket and the worker processes that use them.
type host struct {
	t       testing.TB
	db      servicetest.Database
	conn    *pgx.Conn
	socket  string // empty if the host has no hub
	workers []*worker
}

func newHost(t testing.TB) *host {
	db := servicetest.NewDatabase(t, servicetest.PostgreSQL)
	return &host{t: t, db: db, conn: pgtest.Dial(t, db.URL), socket: servicetest.SocketPath(t)}
}

func (h *host) startHub() *servicetest.Process {
	h.t.Helper()
	hub, _ := servicetest.Serve(h.t, "--store", h.db.URL, "--grpc", "unix://"+h.socket, "--http", "off", "--backlog", "1000000000", "--instance", "hub", "--drain-delay", "0")
	return hub
}

// newHostWithoutHub returns a host whose workers are not given a hub address.
func newHostWithoutHub(t testing.TB) *host {
	h := newHost(t)
	h.startHub().Kill() // migrates the schema and saves the backlog
	h.awaitListeners(0, 0)
	h.socket = ""
	return h
}

// countConnections counts the database sessions whose application_name has the given prefix.
func (h *host) countConnections(prefix string) int {
	return pgtest.Query[int](h.t, h.conn, "select count(*) from pg_stat_activity where datname = current_database() and starts_with(application_name, $1)", prefix)
}

// awaitListeners waits until hubs and local servers hold the given numbers of LISTEN
// connections. It polls because PostgreSQL ends the sessions of a killed process
// asynchronously.
func (h *host) awaitListeners(hubs, local int) {
	h.t.Helper()
	testenv.Eventually(h.t, fmt.Sprintf("%d hub and %d local listeners", hubs, local), func() bool {
		return h.countConnections("fanfare-listen/hub") == hubs && h.countConnections("fanfare-listen/local:") == local
	})
}

// worker controls a process that executes runWorker.
type worker struct {
	*servicetest.Process
	t           testing.TB
	stdin       io.WriteCloser
	historyFile string
}

// launchWorker starts cmd, which must be the test binary, as a worker.
func (h *host) launchWorker(cmd *exec.Cmd, cfg workerConfig) *worker {
	h.t.Helper()
	cfg.Name, cfg.HistoryFile = fmt.Sprint("worker ", len(h.workers)), filepath.Join(h.t.TempDir(), "run")
	cfg.Database, cfg.Seed = h.db.URL, testenv.Seed(h.t)+uint64(len(h.workers))
	config, err := json.Marshal(cfg)
	require.NoError(h.t, err)
	hub := ""
	if h.socket != "" {
		hub = "unix://" + h.socket
	}
	cmd.Env = append(os.Environ(), workerEnv+"="+string(config), failover.HubEnv+"="+hub)
	stdin, err := cmd.StdinPipe()
	require.NoError(h.t, err)
	w := &worker{Process: servicetest.Launch(h.t, cmd), t: h.t, stdin: stdin, historyFile: cfg.HistoryFile}
	h.workers = append(h.workers, w)
	return w
}

// startWorkers starts n workers and waits until they have subscribed.
func (h *host) startWorkers(n int, cfg workerConfig) (workers []*worker) {
	h.t.Helper()
	for range n {
		workers = append(workers, h.launchWorker(exec.Command(os.Args[0]), cfg))
	}
	awaitEvent(eventReady, workers...)
	return workers
}

func awaitEvent(event string, workers ...*worker) {
	for _, w := range workers {
		w.t.Helper()
		_, err := w.AwaitOutput(w.t.Context(), event)
		require.NoError(w.t, err)
	}
}

// awaitProgress waits until each worker has published more frames.
func awaitProgress(workers ...*worker) {
	for _, w := range workers {
		w.t.Helper()
		// Workers print a line as they publish. Wait for two more lines, because the first may
		// report a publish from before this call.
		want := len(w.Stdout.Lines(eventPublished)) + 2
		testenv.Eventually(w.t, "more publishes", func() bool { return len(w.Stdout.Lines(eventPublished)) >= want })
	}
}

func (h *host) broadcast(command string) {
	for _, w := range h.workers {
		_, err := fmt.Fprintln(w.stdin, command)
		require.NoError(h.t, err)
	}
}

// finish publishes a final frame to each stream, stops the workers, and checks all
// guarantees against their combined history, which it returns.
func (h *host) finish() servicetest.Run {
	h.t.Helper()
	h.broadcast(commandQuiesce)
	awaitEvent(eventQuiesced, h.workers...)
	var run servicetest.Run
	for i := range workerStreams {
		s, start := workerStream(i), monotonicNow()
		position := h.db.PublishSQL(h.t, s, finalPayload)
		run.Publishes = append(run.Publishes, confirmedPublish("test", s, []byte(finalPayload), start, position))
	}
	h.broadcast(commandFinish)
	for _, w := range h.workers {
		require.NoError(h.t, w.AwaitExit(h.t.Context()))
		data, err := os.ReadFile(w.historyFile)
		require.NoError(h.t, err)
		var workerRun servicetest.Run
		require.NoError(h.t, gob.NewDecoder(bytes.NewReader(data)).Decode(&workerRun))
		run.Publishes = append(run.Publishes, workerRun.Publishes...)
		run.Subscribers = append(run.Subscribers, workerRun.Subscribers...)
	}
	servicetest.Check(h.t, run, servicetest.Gapless)
	return run
}

func TestWorker_WithoutHub(t *testing.T) {
	t.Parallel()
	h := newHostWithoutHub(t)
	awaitProgress(h.startWorkers(2, workerConfig{Publishes: true})...)
	h.awaitListeners(0, 2)
	h.finish()
	for _, w := range h.workers {
		require.Empty(t, w.Stdout.Lines(eventFailover))
		require.Empty(t, w.Stderr.Lines("hub"))
	}
}

func TestHub_KilledUnderLoad(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	hub := h.startHub()
	h.startWorkers(4, workerConfig{Publishes: true})
	h.startWorkers(4, workerConfig{Publishes: true, Session: true})
	awaitProgress(h.workers...)
	h.awaitListeners(1, 0)

	hub.Kill()
	awaitEvent(eventFailover, h.workers...)
	awaitProgress(h.workers...)
	h.awaitListeners(0, 8)

	h.startHub()
	awaitProgress(h.workers...)
	h.awaitListeners(1, 8)
	h.finish()
	for _, w := range h.workers {
		require.Len(t, w.Stdout.Lines(eventFailover), 1)
	}
}

// A frozen hub's socket stays open, so workers detect the failure only when a keepalive
// ping times out. This takes 15 seconds.
func TestHub_Frozen(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	hub := h.startHub()
	awaitProgress(h.startWorkers(2, workerConfig{Publishes: true})...)
	require.NoError(t, hub.Signal(syscall.SIGSTOP))
	awaitEvent(eventFailover, h.workers...)
	awaitProgress(h.workers...)
	// The hub may now commit requests that the workers have already retried.
	require.NoError(t, hub.Signal(syscall.SIGCONT))
	awaitProgress(h.workers...)
	h.finish()
}

func TestWorker_Frozen(t *testing.T) {
	t.Parallel()
	h := newHost(t)
	hostHub := servicetest.Start(t, h.db.URL, func(c *servicetest.Config) {
		c.Backlog = new(int64(1 << 40))
		c.Service.Keepalive, c.Service.KeepaliveTimeout = time.Second, 4*time.Second
	})
	lis, err := net.Listen("unix", h.socket)
	require.NoError(t, err)
	hostHub.Serve(lis)
	healthyWorkers, frozenWorker := h.startWorkers(2, workerConfig{Publishes: true}), h.startWorkers(1, workerConfig{})[0]

	require.NoError(t, frozenWorker.Signal(syscall.SIGSTOP))
	testenv.Eventually(t, "the hub to disconnect the worker", func() bool { return hostHub.Hub.Subscribers(workerStream(0)) == len(healthyWorkers) })
	awaitProgress(healthyWorkers...)
	require.NoError(t, frozenWorker.Signal(syscall.SIGCONT))
	h.finish()
	require.Len(t, frozenWorker.Stdout.Lines(eventFailover), 1)
	for _, w := range healthyWorkers {
		require.Empty(t, w.Stdout.Lines(eventFailover))
	}
}

func TestWorker_ChurnLeaksNoHubResources(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("requires /proc")
	}
	t.Parallel()
	h := newHost(t)
	hub := h.startHub()
	openFiles := func() int {
		entries, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", hub.PID()))
		require.NoError(t, err)
		return len(entries)
	}
	startAndStopWorkers := func() {
		workers := h.startWorkers(5, workerConfig{})
		h.awaitListeners(1, 0)
		for i, w := range workers {
			if i%2 == 0 {
				w.Kill()
			} else {
				require.NoError(t, w.stdin.Close())
				require.ErrorAs(t, w.AwaitExit(t.Context()), new(*exec.ExitError))
			}
		}
	}
	startAndStopWorkers() // warm up
	filesBefore, connectionsBefore := openFiles(), h.countConnections("fanfare-")
	for range testenv.Scale(9, 100) {
		startAndStopWorkers()
	}
	// Allow a few extra connections, because the hub's pool grows when the database is slow.
	// The loop above runs more than maxPoolGrowth rounds, so a leak of one connection per
	// round still fails the test.
	const maxPoolGrowth = 8
	testenv.Eventually(t, "the hub to close its sockets", func() bool { return openFiles() <= filesBefore+maxPoolGrowth })
	require.LessOrEqual(t, h.countConnections("fanfare-"), connectionsBefore+maxPoolGrowth)
}

func TestWorker_SocketPermissionDenied(t *testing.T) {
	// This test is not parallel because it writes and then runs a copy of the test binary. A
	// process forked by another test could inherit the descriptor that is open for writing,
	// and running the copy would then fail with ETXTBSY ("text file busy").
	h := newHost(t)
	h.startHub()
	dir := filepath.Dir(h.socket)
	require.NoError(t, errors.Join(os.Chmod(dir, 0o755), os.Chmod(h.socket, 0)))
	// Root ignores file permissions. When the test runs as root, it starts a
	// world-readable copy of the binary as the user "nobody".
	executable, err := os.ReadFile(os.Args[0])
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "worker"), executable, 0o755))
	for _, hubOnly := range []bool{false, true} {
		cmd := exec.Command(filepath.Join(dir, "worker"))
		cmd.Dir = dir
		if os.Getuid() == 0 {
			cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
		}
		w := h.launchWorker(cmd, workerConfig{HubOnly: hubOnly})
		require.ErrorAs(t, w.AwaitExit(t.Context()), new(*exec.ExitError))
		require.NotEmpty(t, w.Stderr.Lines("permission denied: uid", h.socket))
		require.Empty(t, w.Stdout.Lines(eventFailover))
	}
}
