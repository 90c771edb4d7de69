// Package launch starts the processes and HTTP servers of the examples. It exists only to
// run the examples; applications that use Fanfare do not need it.
package launch

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v7"
)

// ReplicaArgs returns the arguments that make the fanfare binary serve as one of three
// local replicas.
func ReplicaArgs(name, httpAddr, grpcAddr string) []string {
	return []string{
		"serve", "--instance", "replica-" + name, "--http", httpAddr, "--grpc", grpcAddr,
		"--replicas", "3", "--drain-delay", "0", "--log-level", "warn",
	}
}

// Environment returns this process's environment with FANFARE_STORE set to database. It
// omits the other FANFARE_ variables, which would reconfigure the replicas.
func Environment(database string) []string {
	env := slices.DeleteFunc(os.Environ(), func(variable string) bool { return strings.HasPrefix(variable, "FANFARE_") })
	return append(env, "FANFARE_STORE="+database)
}

// FreeAddresses returns n unused loopback addresses. The ports are below the ephemeral
// range, so the kernel cannot give a replica's port to another socket while the replica
// restarts.
func FreeAddresses(n int) (addresses []string, err error) {
	for tries := 0; len(addresses) < n; tries++ {
		lis, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", 11_000+rand.IntN(9_000)))
		if err != nil && tries < 1000 {
			continue
		}
		if err != nil {
			return nil, err
		}
		defer lis.Close() // held until return so that the ports are distinct
		addresses = append(addresses, lis.Addr().String())
	}
	return addresses, nil
}

// ServeHTTP serves until ctx is canceled, then shuts down gracefully.
func ServeHTTP(ctx context.Context, lis net.Listener, handler http.Handler) error {
	server := &http.Server{
		Handler:           handler,
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       30 * time.Second,
		WriteTimeout:      30 * time.Second,
		// IdleTimeout must exceed the upstream keepalive_timeout of an nginx proxy in front
		// of this server. Otherwise nginx could reuse a connection that is being closed.
		IdleTimeout: 2 * time.Minute,
	}
	serveErr := make(chan error, 1)
	go func() { serveErr <- server.Serve(lis) }()
	select {
	case err := <-serveErr:
		return err
	case <-ctx.Done():
	}
	shutdownCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	err := server.Shutdown(shutdownCtx)
	<-serveErr //nolint:errcheck // always http.ErrServerClosed
	return err
}

const (
	readyTimeout = time.Minute
	// stopTimeout is the grace period between SIGTERM and SIGKILL.
	stopTimeout = 10 * time.Second
)

// Process is a restartable child process.
type Process struct {
	Name   string
	Binary string
	Args   []string
	Env    []string
	// ReadyURL responds with HTTP status 200 once the process is ready.
	ReadyURL string
	// Log receives the output, with Name before each line.
	Log io.Writer

	mu      sync.Mutex  // guards process
	process *os.Process // nil when not running
}

// Run starts the process and waits for it. If ctx is canceled, Run stops the process and
// returns nil. If the process exits for any other reason, Run returns an error.
func (p *Process) Run(ctx context.Context) error {
	command := exec.CommandContext(ctx, p.Binary, p.Args...)
	command.Env = p.Env
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.WaitDelay = stopTimeout
	log := &prefixWriter{dst: p.Log, prefix: fmt.Sprintf("[%s] ", p.Name)}
	command.Stdout, command.Stderr = log, log // os/exec serializes writes to a shared writer
	if err := command.Start(); err != nil {
		return err
	}
	p.setProcess(command.Process)
	defer p.setProcess(nil)
	err := command.Wait()
	if ctx.Err() != nil {
		return nil
	}
	if err == nil {
		return fmt.Errorf("%s exited", p.Name)
	}
	return fmt.Errorf("%s exited: %w", p.Name, err)
}

func (p *Process) setProcess(process *os.Process) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.process = process
}

// PID returns the process ID, or 0 if the process is not running.
func (p *Process) PID() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.process == nil {
		return 0
	}
	return p.process.Pid
}

// Kill simulates a crash with SIGKILL. It reports whether the process was running.
func (p *Process) Kill() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.process != nil && p.process.Kill() == nil
}

// AwaitReady polls ReadyURL for up to a minute.
func (p *Process) AwaitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		return struct{}{}, checkReady(ctx, p.ReadyURL)
	}, backoff.WithBackOff(backoff.NewConstantBackOff(50*time.Millisecond)), backoff.WithMaxElapsedTime(0))
	if err != nil {
		return fmt.Errorf("%s is not ready: %w", p.Name, err)
	}
	return nil
}

func checkReady(ctx context.Context, url string) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("GET %s: %s", url, response.Status)
	}
	return nil
}

// prefixWriter adds a prefix to each line and forwards it in a single Write. It is not
// safe for concurrent use.
type prefixWriter struct {
	dst     io.Writer
	prefix  string
	pending []byte // incomplete last line
}

func (w *prefixWriter) Write(p []byte) (int, error) {
	w.pending = append(w.pending, p...)
	for {
		end := bytes.IndexByte(w.pending, '\n')
		if end < 0 {
			return len(p), nil
		}
		if _, err := w.dst.Write(append([]byte(w.prefix), w.pending[:end+1]...)); err != nil {
			return 0, err
		}
		w.pending = w.pending[end+1:]
	}
}
