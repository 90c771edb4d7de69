package cli

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/term"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const taskStatePrefix = "TASK_STATE_"

func (p *program) taskCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "task",
		Short: "Enqueue, run and manage tasks",
		Long: `A task is a background job that belongs to a channel and a group of workers. Only
one worker at a time holds a lease (a time-limited claim) on the task and runs
it. A task may run more than once if its worker crashes.

A failed task is retried with backoff. If its last attempt fails, the task is
marked as dead and is not retried again.`,
		Example: `  fanfare task enqueue mail senders --data ann@example.com
  fanfare task run mail senders -- cat
  fanfare task list mail senders`,
		// Unknown flags probably belong to a misspelled subcommand, so ignore them and let
		// RunE report the unknown subcommand.
		FParseErrWhitelist: cobra.FParseErrWhitelist{UnknownFlags: true},
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownSubcommand(cmd, args[0])
			}
			return usagef("expected a subcommand (%s)", strings.Join(commandNames(cmd), ", "))
		},
	}
	cmd.AddCommand(p.taskEnqueueCommand(), p.taskRunCommand(), p.taskListCommand(), p.taskRequeueCommand(), p.taskCancelCommand())
	return cmd
}

func validateGroupArgs(_ *cobra.Command, args []string) error {
	if len(args) != 2 {
		return usagef("expected CHANNEL and GROUP, got %s", pluralize(len(args), "argument"))
	}
	return usageErrorFromLimitError(backlog.GroupName{Channel: args[0], Group: args[1]}.Validate(), nil)
}

// enqueueOptions are the flags of fanfare task enqueue.
type enqueueOptions struct {
	connection
	task              backlog.NewTask
	data, file, delay string
	headers           []string
	json              bool
}

func (p *program) taskEnqueueCommand() *cobra.Command {
	var o enqueueOptions
	cmd := &cobra.Command{
		Use:   "enqueue CHANNEL GROUP",
		Short: "Enqueue a task",
		Long: `Enqueue a task and print its ID once it is committed. The payload comes from
--data, --file or standard input.`,
		Example: `  fanfare task enqueue mail senders --data ann@example.com
  fanfare task enqueue mail reminders --data ann@example.com --delay 2d --unique-key ann
  fanfare task enqueue mail receipts --data 4711 --idempotency-key order-4711  # safe to retry`,
		Args: withPayloadHint(validateGroupArgs),
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			request, err := o.buildRequest(args[0], args[1])
			if err != nil {
				return err
			}
			if request.Payload, err = p.loadPayload(cmd.Context(), cmd, o.data, o.file); err != nil {
				return err
			}
			return p.enqueue(cmd.Context(), &o, request)
		}),
	}
	o.addFlags(cmd)
	o.addTimeoutFlag(cmd, defaultTimeout, "request timeout")
	f := cmd.Flags()
	f.StringVar(&o.data, "data", "", "use this text as the payload")
	f.StringVar(&o.file, "file", "", "read the payload from `PATH`")
	f.StringVar(&o.task.ContentType, "content-type", "", "media type of the payload, such as application/json")
	f.StringArrayVar(&o.headers, "header", nil, "add the header `NAME=VALUE` (repeatable)")
	f.StringVar(&o.delay, "delay", "", "postpone the first attempt by `DURATION`, up to 365d")
	f.IntVar(&o.task.MaxAttempts, "max-attempts", backlog.DefaultMaxAttempts, "number of attempts before the task fails permanently, up to 1000")
	f.StringVar(&o.task.IdempotencyKey, "idempotency-key", "", "if the group has seen this `KEY`, store nothing and print the first task's ID, even if it has finished")
	f.StringVar(&o.task.UniqueKey, "unique-key", "", "if a waiting or running task of the group has this `KEY`, store nothing and print that task's ID")
	f.BoolVar(&o.task.ReleaseKeyOnClaim, "release-key-on-claim", false, "free the unique key when the task is claimed, so that a later enqueue stores a new task")
	f.BoolVar(&o.json, "json", false, "print the result as a JSON object")
	return cmd
}

// buildRequest builds the request from the flags, without its payload.
func (o *enqueueOptions) buildRequest(channel, group string) (_ *fanfarev1.EnqueueRequest, err error) {
	t := o.task
	t.Group = backlog.GroupName{Channel: channel, Group: group}
	if t.Headers, err = parseHeaders(o.headers); err != nil {
		return nil, err
	}
	if t.Delay, err = parseDuration(cmp.Or(o.delay, "0s")); err != nil || t.Delay < 0 || t.Delay > backlog.MaxTaskDelay {
		return nil, usagef("--delay must be a duration from 0s to 365d, such as 30s, 5m or 7d, got %q", o.delay)
	}
	if t.MaxAttempts == 0 {
		return nil, usagef("--max-attempts must be 1 to %d, got 0", backlog.MaxAttempts)
	}
	return &fanfarev1.EnqueueRequest{
		Channel: channel, Group: group, ContentType: t.ContentType, Headers: t.Headers,
		Delay: durationpb.New(t.Delay), MaxAttempts: uint32(t.MaxAttempts), UniqueKey: t.UniqueKey, ReleaseKeyOnClaim: t.ReleaseKeyOnClaim,
		IdempotencyKey: t.IdempotencyKey,
	}, usageErrorFromLimitError(t.Validate(math.MaxInt), fieldFlags)
}

func (p *program) enqueue(ctx context.Context, o *enqueueOptions, request *fanfarev1.EnqueueRequest) error {
	var response *fanfarev1.EnqueueResponse
	err := o.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		response, err = fanfarev1.NewTaskServiceClient(conn).Enqueue(ctx, request)
		return err
	})
	if err != nil && request.GetIdempotencyKey() != "" {
		return withRetryAdvice(err, "the task may have been stored; it is safe to retry with the same --idempotency-key")
	}
	if err != nil {
		return withRetryAdvice(err, "the task may have been stored; a retry could store it twice (use --idempotency-key to make retries safe)")
	}
	// If standard output is a closed pipe, SIGPIPE would kill the process before it could
	// report the stored task's ID on standard error.
	signal.Ignore(syscall.SIGPIPE)
	if o.json {
		err = p.display(p.stdout).JSONEncoder(p.stdout).Encode(map[string]any{"task_id": response.GetTaskId(), "duplicate": response.GetDuplicate()})
	} else {
		_, err = fmt.Fprintln(p.stdout, response.GetTaskId())
	}
	if err != nil {
		return fmt.Errorf("%w; the task was stored with ID %d", &outputError{err}, response.GetTaskId())
	}
	if response.GetDuplicate() && !o.json {
		fmt.Fprintln(p.stderr, "duplicate key: nothing was stored; the ID is that of the existing task")
	}
	return nil
}

func (p *program) taskListCommand() *cobra.Command {
	var c connection
	var state string
	var asJSON bool
	cmd := &cobra.Command{
		Use:   "list [CHANNEL [GROUP]]",
		Short: "List tasks",
		Long: `List tasks in ID order. For a waiting task, the DUE column shows when the task
can run. For a running task, it shows when the lease expires. The table truncates
long names and errors; --json prints them in full, with the payload.`,
		Example: `  fanfare task list
  fanfare task list mail senders --state dead --json`,
		Args: cobra.MaximumNArgs(2),
		RunE: withFailureExitCode(func(cmd *cobra.Command, args []string) error {
			args = append(args, "", "") // CHANNEL and GROUP default to empty, which matches all tasks
			filter := backlog.TaskFilter{Channel: args[0], Group: args[1], State: backlog.TaskState(state), Limit: backlog.MaxListedTasks}
			if err := usageErrorFromLimitError(filter.Validate(), fieldFlags); err != nil {
				return err
			}
			out := bufio.NewWriter(p.stdout)
			return cmp.Or(c.listTasks(cmd.Context(), filter, newTaskPrinter(out, p.display(p.stdout), asJSON)), flush(out))
		}),
	}
	c.addFlags(cmd)
	c.addTimeoutFlag(cmd, defaultTimeout, "timeout for each page of results")
	cmd.Flags().StringVar(&state, "state", "", "list only tasks in this `STATE`: waiting, running, completed, dead or canceled")
	cmd.Flags().BoolVar(&asJSON, "json", false, "print one JSON object per task")
	return cmd
}

// listTasks calls printPage with each page of tasks.
func (c *connection) listTasks(ctx context.Context, filter backlog.TaskFilter, printPage func([]*fanfarev1.Task) error) error {
	request := &fanfarev1.ListTasksRequest{
		Channel: filter.Channel, Group: filter.Group, PageSize: uint32(filter.Limit),
		State: fanfarev1.TaskState(fanfarev1.TaskState_value[taskStatePrefix+strings.ToUpper(string(filter.State))]),
	}
	for {
		var page *fanfarev1.ListTasksResponse
		err := c.call(ctx, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			page, err = fanfarev1.NewTaskServiceClient(conn).ListTasks(ctx, request)
			return err
		})
		if err != nil {
			return err
		}
		if err := printPage(page.GetTasks()); err != nil {
			return &outputError{err}
		}
		request.PageToken = page.GetNextPageToken()
		if request.PageToken == "" {
			return nil
		}
	}
}

// newTaskPrinter returns a function that prints one page as JSON lines or table rows.
func newTaskPrinter(out io.Writer, d term.Display, asJSON bool) func([]*fanfarev1.Task) error {
	if asJSON {
		encoder := d.JSONEncoder(out)
		return func(page []*fanfarev1.Task) error {
			for _, task := range page {
				if err := encoder.Encode(newTaskJSON(task)); err != nil {
					return err
				}
			}
			return nil
		}
	}
	t := term.NewTable(out, d, term.Column{Title: "ID", Numeric: true}, term.Column{Title: "CHANNEL"}, term.Column{Title: "GROUP"},
		term.Column{Title: "STATE"}, term.Column{Title: "ATTEMPTS", Numeric: true}, term.Column{Title: "DUE"}, term.Column{Title: "ERROR"})
	return func(page []*fanfarev1.Task) error {
		for _, task := range page {
			t.Row(taskCells(task, d)...)
		}
		return t.Flush()
	}
}

var taskStateStyles = map[string]term.Style{"running": term.Success, "completed": term.Dim, "dead": term.Error, "canceled": term.Dim}

func taskState(t *fanfarev1.Task) string {
	return strings.ToLower(strings.TrimPrefix(t.GetState().String(), taskStatePrefix))
}

func taskCells(t *fanfarev1.Task, d term.Display) []term.Cell {
	due := "-"
	if t.GetFinished() == nil {
		due = t.GetDue().AsTime().Format(time.RFC3339)
	}
	return []term.Cell{
		{Text: fmt.Sprint(t.GetId())},
		{Text: truncate(d.Escape(t.GetChannel()))},
		{Text: truncate(d.Escape(t.GetGroup()))},
		{Text: taskState(t), Style: taskStateStyles[taskState(t)]},
		{Text: fmt.Sprintf("%d/%d", t.GetAttempt(), t.GetMaxAttempts())},
		{Text: due, Style: term.Dim},
		{Text: cmp.Or(truncate(d.ForDiagnostics().Escape(oneLine(t.GetLastError()))), "-")},
	}
}

// taskJSON is one line of task list --json.
type taskJSON struct {
	ID          int64  `json:"id"`
	Channel     string `json:"channel"`
	Group       string `json:"group"`
	State       string `json:"state"`
	Attempt     uint32 `json:"attempt"`
	MaxAttempts uint32 `json:"max_attempts"`
	LastError   string `json:"last_error,omitempty"`
	payloadJSON
	ContentType string            `json:"content_type,omitempty"`
	Headers     map[string]string `json:"headers,omitempty"`
	UniqueKey   string            `json:"unique_key,omitempty"`
	Created     time.Time         `json:"created"`
	Due         time.Time         `json:"due,omitzero"`
	Finished    time.Time         `json:"finished,omitzero"`
}

func newTaskJSON(t *fanfarev1.Task) taskJSON {
	object := taskJSON{
		ID: t.GetId(), Channel: t.GetChannel(), Group: t.GetGroup(), State: taskState(t),
		Attempt: t.GetAttempt(), MaxAttempts: t.GetMaxAttempts(), LastError: t.GetLastError(), payloadJSON: newPayloadJSON(t.GetPayload()),
		ContentType: t.GetContentType(), Headers: t.GetHeaders(), UniqueKey: t.GetUniqueKey(), Created: t.GetCreated().AsTime(),
	}
	if t.GetFinished() == nil {
		object.Due = t.GetDue().AsTime()
	} else {
		object.Finished = t.GetFinished().AsTime()
	}
	return object
}
