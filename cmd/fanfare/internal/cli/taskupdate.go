package cli

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/backlog/textfile"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	// concurrentTaskUpdates hides the network's latency, but leaves workers' claims their turns on the
	// server's few connections.
	concurrentTaskUpdates = 8
	// taskUpdatePage is the number of tasks that are held for printing in order.
	taskUpdatePage = 256

	manyTasksHelp = `

With "-", the IDs come from standard input. A task that does not exist or is in the
wrong state is reported and skipped, and the exit code is then 1.`
)

type taskUpdate func(context.Context, fanfarev1.TaskServiceClient, int64) (*fanfarev1.Task, error)

func (p *program) taskRequeueCommand() *cobra.Command {
	return p.taskUpdateCommand(&cobra.Command{
		Use:   "requeue ID...",
		Short: "Run dead or canceled tasks again",
		Long: `Schedule dead (permanently failed) or canceled tasks to run now, reset their
attempt counts, and print them.` + manyTasksHelp,
		Example: `  fanfare task requeue 17 18
  fanfare task list mail senders --state dead --json | jq .id | fanfare task requeue -`,
	}, func(ctx context.Context, client fanfarev1.TaskServiceClient, id int64) (*fanfarev1.Task, error) {
		response, err := client.RequeueTask(ctx, &fanfarev1.RequeueTaskRequest{TaskId: id})
		return response.GetTask(), err
	})
}

func (p *program) taskCancelCommand() *cobra.Command {
	return p.taskUpdateCommand(&cobra.Command{
		Use:   "cancel ID...",
		Short: "Cancel tasks",
		Long: `Cancel waiting, running or dead (permanently failed) tasks and print them. If a
task is running, its worker stops it the next time the worker tries to extend the
task's lease. Canceling twice is not an error.` + manyTasksHelp,
		Example: "  fanfare task cancel 17",
	}, func(ctx context.Context, client fanfarev1.TaskServiceClient, id int64) (*fanfarev1.Task, error) {
		response, err := client.CancelTask(ctx, &fanfarev1.CancelTaskRequest{TaskId: id})
		return response.GetTask(), err
	})
}

// taskUpdateCommand sets up cmd to call update with each of its IDs and print the tasks.
func (p *program) taskUpdateCommand(cmd *cobra.Command, update taskUpdate) *cobra.Command {
	u := taskUpdater{update: update}
	u.addFlags(cmd)
	u.addTimeoutFlag(cmd, defaultTimeout, "timeout for each task")
	cmd.Flags().BoolVar(&u.json, "json", false, "print one JSON object per task")
	cmd.RunE = withFailureExitCode(func(cmd *cobra.Command, args []string) error {
		ids, err := p.readTaskIDs(cmd.Context(), args)
		if err != nil {
			return err
		}
		conn, err := u.dial()
		if err != nil {
			return err
		}
		defer conn.Close()
		// SIGPIPE would end the command before it could say which tasks it has changed.
		signal.Ignore(syscall.SIGPIPE)
		bar := term.NewProgressBar(p.stderr, p.display(p.stderr))
		return bar.Run(cmd.Context(), func() error { return p.updateTasks(cmd.Context(), &u, conn, ids, bar) })
	})
	return cmd
}

// readTaskIDs returns the distinct IDs in their order. It checks all of them before a task is changed.
func (p *program) readTaskIDs(ctx context.Context, words []string) (ids []int64, err error) {
	if len(words) == 0 {
		return nil, usagef(`expected task IDs, or "-" to read them from standard input`)
	}
	if slices.Equal(words, []string{"-"}) {
		select {
		case input := <-receiveAsync(func() ([]byte, error) {
			text, err := io.ReadAll(textfile.NewReader(p.stdin))
			return text, cmp.Or(err, io.EOF)
		}, nil):
			if !errors.Is(input.err, io.EOF) {
				return nil, fmt.Errorf("reading standard input: %w", input.err)
			}
			words = strings.Fields(string(input.message))
		case <-ctx.Done():
			return nil, errInterrupted
		}
	}
	seen := map[int64]bool{}
	for _, word := range words {
		id, err := strconv.ParseInt(word, 10, 64)
		if err != nil || id < 1 {
			return nil, usagef("task ID must be a positive 64-bit integer, got %.64q", subscriptionlog.Redact(word))
		}
		if !seen[id] {
			seen[id], ids = true, append(ids, id)
		}
	}
	return ids, nil
}

// taskUpdater holds the flags of fanfare task requeue or cancel, and the command's RPC.
type taskUpdater struct {
	connection
	json   bool
	update taskUpdate
}

func (p *program) updateTasks(ctx context.Context, u *taskUpdater, conn *grpc.ClientConn, ids []int64, bar *term.ProgressBar) error {
	out, notices := bufio.NewWriter(bar.Wrap(p.stdout)), bar.Wrap(p.stderr)
	printPage := newTaskPrinter(out, p.display(p.stdout), u.json)
	bar.Start(int64(len(ids)), term.Tasks)
	var changed, skipped int
	for page := range slices.Chunk(ids, taskUpdatePage) {
		tasks, refusals, err := u.updatePage(ctx, fanfarev1.NewTaskServiceClient(conn), page)
		if len(ids) == 1 && len(tasks) == 0 {
			return withRetryAdvice(u.explainError(ctx, cmp.Or(err, refusals[0])), "the task may have been changed; check fanfare task list")
		}
		for i, refusal := range refusals {
			if refusal != nil {
				skipped++
				fmt.Fprintf(notices, "skipped task %d: %s\n", page[i], p.display(p.stderr).ForDiagnostics().Escape(u.explainError(ctx, refusal).Error()))
			}
		}
		changed += len(tasks)
		bar.Set(int64(changed + skipped))
		if len(tasks) > 0 {
			if printErr := cmp.Or(printPage(tasks), out.Flush()); printErr != nil && len(ids) == 1 {
				return fmt.Errorf("%w; task %d is now %s", &outputError{printErr}, ids[0], taskState(tasks[0]))
			} else if printErr != nil {
				return fmt.Errorf("%w; %d of %d tasks were changed", &outputError{printErr}, changed, len(ids))
			}
		}
		if err != nil {
			return fmt.Errorf("%w; at least %d of %d tasks were changed; check fanfare task list", u.explainError(ctx, err), changed, len(ids))
		}
	}
	if skipped > 0 {
		return fmt.Errorf("skipped %d of %d tasks", skipped, len(ids))
	}
	return nil
}

// updatePage returns the tasks that it changed, and for each ID the server's refusal or nil. It stops
// at an error that does not concern just one task.
func (u *taskUpdater) updatePage(ctx context.Context, client fanfarev1.TaskServiceClient, ids []int64) (tasks []*fanfarev1.Task, refusals []error, err error) {
	tasks, refusals = make([]*fanfarev1.Task, len(ids)), make([]error, len(ids))
	// A failure starts no further calls, but lets the running ones finish, so that their outcome is known.
	group, failed := errgroup.WithContext(context.Background())
	group.SetLimit(concurrentTaskUpdates)
	for i, id := range ids {
		group.Go(func() (err error) {
			if failed.Err() != nil {
				return nil
			}
			ctx, cancel := u.withTimeout(ctx)
			defer cancel()
			tasks[i], err = u.update(ctx, client, id)
			if code := status.Code(err); code == codes.NotFound || code == codes.FailedPrecondition {
				refusals[i], err = err, nil
			}
			return err
		})
	}
	err = group.Wait()
	return slices.DeleteFunc(tasks, func(t *fanfarev1.Task) bool { return t == nil }), refusals, err
}
