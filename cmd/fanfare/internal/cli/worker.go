package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthgrpc "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	taskEnvPrefix = environmentPrefix + "TASK_"
	// killDelay is how long a canceled command has between SIGTERM and SIGKILL. It is shorter
	// than the 10 s after which clientlib abandons a handler.
	killDelay = 5 * time.Second
	// stderrTailBytes is how much of a failed command's standard error is stored.
	stderrTailBytes = 1 << 10
)

var (
	errCommandStart = errors.New("cannot start the command")
	errOutputClosed = errors.New("stopped because the output pipe is closed")
)

// workerOptions are the flags of fanfare task run.
type workerOptions struct {
	connection
	clientlib.WorkOptions
	json bool
}

func (p *program) taskRunCommand() *cobra.Command {
	var o workerOptions
	cmd := &cobra.Command{
		Use:   "run CHANNEL GROUP [flags] -- COMMAND [ARG...]",
		Short: "Run a command for each task",
		Long: `Start a worker that runs COMMAND once per task, with the task's payload on
standard input. The command's output goes to the worker's standard output and
standard error. Exit status 0 completes the task. Any other status fails the
attempt and stores the last 1 KiB of standard error as the task's error. On
Linux, if a command fails while standard output is a closed pipe, the worker
returns the task to the queue instead, and exits with code 1.

The command inherits the environment, with these additions:

  FANFARE_TASK_ID            FANFARE_TASK_ATTEMPT (starts at 1)
  FANFARE_TASK_CHANNEL       FANFARE_TASK_MAX_ATTEMPTS
  FANFARE_TASK_GROUP         FANFARE_TASK_CONTENT_TYPE
  FANFARE_TASK_UNIQUE_KEY    FANFARE_TASK_HEADERS (a JSON object)
  FANFARE_TASK_LEASE_TOKEN

The worker holds a lease (a time-limited claim) on each running task. It extends
its leases and reconnects to the server automatically. If a lease is lost, the
task is canceled or --command-timeout passes, the command's process group gets
SIGTERM, then SIGKILL within 5s. Background processes in that process group are
killed when the task ends. On Windows, only the command itself is killed.

On Ctrl-C or SIGTERM, the worker takes no new tasks and waits for running
commands. After --stop-timeout, it stops the commands and returns their tasks to
the queue. On a second signal, the worker exits at once, and the tasks run again
when their leases expire.`,
		Example: `  fanfare task run mail senders -- cat
  fanfare task run mail senders --concurrency 4 -- sh -c 'echo "task $FANFARE_TASK_ID: $(cat)"'`,
		Annotations: map[string]string{daemonAnnotation: "true"},
		Args: func(cmd *cobra.Command, args []string) error {
			dash := cmd.ArgsLenAtDash()
			if dash < 0 || dash == len(args) {
				return usagef("expected CHANNEL GROUP -- COMMAND [ARG...]")
			}
			return validateGroupArgs(cmd, args[:dash])
		},
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			if err := o.validate(); err != nil {
				return err
			}
			if _, err := exec.LookPath(args[2]); err != nil {
				return fmt.Errorf("%w: %w", errCommandStart, err)
			}
			if err := o.checkReachable(cmd.Context()); err != nil {
				return err
			}
			return p.runWorker(cmd.Context(), &o, args[0], args[1], args[2:])
		}),
	}
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if cmd.Flags().NArg() > 2 { // the flag probably belongs to COMMAND
			return usagef("expected -- before the command %q", cmd.Flags().Arg(2))
		}
		return err
	})
	o.addFlags(cmd)
	o.addTimeoutFlag(cmd, defaultTimeout, "timeout for the first connection")
	f := cmd.Flags()
	f.IntVar(&o.Concurrency, "concurrency", 1, "run up to `N` commands at once")
	f.DurationVar(&o.Lease, "lease", backlog.DefaultLease, "lease duration, from 100ms to 24h; if this worker crashes, its tasks stay claimed for up to this long")
	f.DurationVar(&o.HandlerTimeout, "command-timeout", 0, "stop a command that runs for this long and fail its attempt; 0 means no limit")
	f.DurationVar(&o.StopTimeout, "stop-timeout", clientlib.DefaultStopTimeout, "how long to wait for running commands after a signal; 0 stops them at once")
	f.BoolVar(&o.json, "json", false, "write the worker's log to standard error as JSON lines")
	return cmd
}

func (o *workerOptions) validate() error {
	if o.Concurrency < 1 || o.Concurrency > clientlib.MaxConcurrency {
		return usagef("--concurrency must be 1 to %d, got %d", clientlib.MaxConcurrency, o.Concurrency)
	}
	if o.HandlerTimeout < 0 {
		return usagef("--command-timeout must not be negative")
	}
	if o.StopTimeout < 0 {
		return usagef("--stop-timeout must not be negative")
	}
	return usageErrorFromLimitError(backlog.ValidateLease(o.Lease), fieldFlags)
}

// checkReachable returns an error if the server cannot be reached. Without this check, a
// worker with a mistyped --server would retry forever.
func (c *connection) checkReachable(ctx context.Context) error {
	return c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := healthgrpc.NewHealthClient(conn).Check(ctx, &healthgrpc.HealthCheckRequest{})
		if code := status.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
			return err
		}
		return nil // ignore other errors, which may come from a proxy that blocks health checks
	})
}

func (p *program) runWorker(ctx context.Context, o *workerOptions, channel, group string, command []string) error {
	conn, err := o.dialWithoutToken() // clientlib sends and renews the token
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	// A write to a closed standard error must not kill the worker while it holds tasks. Unlike
	// signal.Ignore, this leaves the default action in place for the commands.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	stderr := pipeGuard{p.stderr, func() { stop(errOutputClosed) }}
	logger := slog.New(slog.NewTextHandler(stderr, nil))
	if o.json {
		logger = slog.New(slog.NewJSONHandler(stderr, nil))
	}
	client := clientlib.New(conn, clientlib.WithTokenSource(o.token.source()), clientlib.WithLogger(logger))
	defer client.Close()
	defer context.AfterFunc(ctx, func() {
		logger.Info("stopping after running commands finish; press Ctrl-C again to exit now", "timeout", o.StopTimeout.String())
	})()

	options := o.WorkOptions
	options.StopTimeout = cmp.Or(o.StopTimeout, -1) // in clientlib, -1 means no wait and 0 means the default
	err = client.Work(ctx, channel, group, func(ctx context.Context, task *clientlib.Task) error {
		err := p.runTask(ctx, command, task, stderr)
		// In these cases, every task would fail until it ran out of attempts.
		switch {
		case errors.Is(err, errCommandStart):
			stop(err)
		case err != nil && ctx.Err() == nil && term.PipeClosed(p.stdout):
			stop(errOutputClosed)
			return errors.Join(err, o.releaseTask(ctx, task))
		}
		return err
	}, options)
	if cause := context.Cause(ctx); errors.Is(cause, errCommandStart) || errors.Is(cause, errOutputClosed) {
		return cause
	}
	return o.explainError(ctx, err)
}

// releaseTask returns a task to the queue without counting the attempt. That ends the lease, so the
// server ignores the failure that the worker reports afterward.
func (c *connection) releaseTask(ctx context.Context, task *clientlib.Task) error {
	return c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := fanfarev1.NewTaskServiceClient(conn).FailTask(ctx, &fanfarev1.FailTaskRequest{
			TaskId: task.ID, LeaseToken: task.LeaseToken, Retry: &fanfarev1.FailTaskRequest_Release{Release: true},
		})
		return err
	})
}

func (p *program) runTask(ctx context.Context, command []string, task *clientlib.Task, stderr io.Writer) error {
	var tail tailWriter
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Stdin = bytes.NewReader(task.Payload)
	cmd.Stdout = p.stdout
	cmd.Stderr = io.MultiWriter(&tail, stderr)
	cmd.Env = p.taskEnvironment(task)
	cmd.WaitDelay = killDelay
	defer useProcessGroup(cmd)()
	if err := cmd.Start(); err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("%w: %w", errCommandStart, err))
	}
	err := cmd.Wait()
	interrupted := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	if cmd.ProcessState != nil && cmd.ProcessState.Success() && !interrupted {
		return nil // ignore the error that Wait returns if a background process kept a pipe open
	}
	if text := bytes.TrimSpace(tail); len(text) > 0 {
		return fmt.Errorf("%w: %s", err, text)
	}
	return err
}

func (p *program) taskEnvironment(task *clientlib.Task) (env []string) {
	for name, value := range p.env {
		env = append(env, name+"="+value)
	}
	headers := []byte("{}")
	if len(task.Headers) > 0 {
		headers, _ = json.Marshal(task.Headers) // cannot fail for strings
	}
	for name, value := range map[string]any{
		"ID": task.ID, "CHANNEL": task.Channel, "GROUP": task.Group, "LEASE_TOKEN": task.LeaseToken,
		"ATTEMPT": task.Attempt, "MAX_ATTEMPTS": task.MaxAttempts,
		"CONTENT_TYPE": task.ContentType, "HEADERS": string(headers), "UNIQUE_KEY": task.UniqueKey,
	} {
		env = append(env, fmt.Sprintf("%s%s=%v", taskEnvPrefix, name, value))
	}
	return env
}

// pipeGuard calls onClosed instead of failing a write to a closed pipe, so that running commands can finish.
type pipeGuard struct {
	out      io.Writer
	onClosed func()
}

func (g pipeGuard) Write(p []byte) (int, error) {
	n, err := g.out.Write(p)
	if errors.Is(err, syscall.EPIPE) {
		g.onClosed()
		return len(p), nil
	}
	return n, err
}

// tailWriter keeps the last stderrTailBytes written to it.
type tailWriter []byte

func (w *tailWriter) Write(p []byte) (int, error) {
	*w = append(*w, p...)
	*w = (*w)[max(0, len(*w)-stderrTailBytes):]
	return len(p), nil
}
