package backlog

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// TaskStore persists tasks. It is safe for concurrent use, and validates arguments and
// reports database failures as [Store] does. All times come from the store's clock.
//
// Methods that take a task ID return ErrTaskNotFound if there is no such task. A task that
// another transaction has locked never delays calls for other tasks.
//
// For 15 s after a database outage of over 10 s, a running store treats no lease as expired, so
// that workers can report their results first.
type TaskStore interface {
	// Enqueue stores a task and returns after the commit. Concurrent calls share a
	// transaction, and an error in one task does not affect the others.
	Enqueue(ctx context.Context, task NewTask) (Enqueued, error)

	// ClaimTasks leases a group's due tasks, in order of due time and ID. A running task
	// is due once its lease has expired; if it has no attempts left, it becomes dead
	// instead. ClaimTasks stops when the number of claimed tasks reaches limit (1 to
	// MaxClaimTasks) or their total size reaches MaxClaimBytes. In either case the result
	// "more" is true, because further tasks may be due.
	//
	// A task whose lease has expired twice in a row may be crashing its worker. Once one such
	// task of a group is down to its last attempt, they are claimed one at a time.
	ClaimTasks(ctx context.Context, group GroupName, limit int, lease time.Duration) (claims []Claim, more bool, err error)

	// ClaimTask leases one task, even if it is delayed. It returns a *TaskNotOpenError if
	// the task has finished or has an unexpired lease.
	ClaimTask(ctx context.Context, id int64, lease time.Duration) (Claim, error)

	// UpdateClaim queues an update without blocking. Concurrent updates share a
	// transaction. done is called exactly once, possibly before UpdateClaim returns, and
	// must not block. If the lease token is stale, done receives a *TaskNotOpenError.
	UpdateClaim(ctx context.Context, update ClaimUpdate, done func(ClaimResult, error))

	// TaskGroup returns the group to which a task belongs.
	TaskGroup(ctx context.Context, id int64) (GroupName, error)

	// ListTasks returns matching tasks in ID order. It stops early once their total size
	// reaches 1 MiB. The result "more" is true if further tasks match.
	ListTasks(ctx context.Context, filter TaskFilter) (tasks []Task, more bool, err error)

	// ListGroups returns the groups whose names sort after the given name, in byte order.
	// The limit must be 1 to MaxListedTasks. A non-empty channel restricts the result to
	// that channel.
	ListGroups(ctx context.Context, channel string, after GroupName, limit int) ([]GroupStats, error)

	// TaskSummary returns statistics for monitoring. It reads one index entry for each
	// group with unfinished tasks, up to MaxSummaryGroups groups, so its cost does not
	// grow with the number of tasks.
	TaskSummary(ctx context.Context) (TaskSummary, error)

	// RequeueTask makes a dead or canceled task due now and resets its attempt count. It
	// may return ErrTaskNotRequeueable.
	RequeueTask(ctx context.Context, id int64) (Task, error)

	// CancelTask cancels a task and invalidates its lease token. It returns a
	// *TaskNotOpenError if the task has completed.
	CancelTask(ctx context.Context, id int64) (Task, error)
}

// Task limits and defaults.
const (
	MaxGroupBytes      = 255
	MaxUniqueKeyBytes  = 255
	MaxLeaseTokenBytes = 255
	DefaultMaxAttempts = 10
	MaxAttempts        = 1000
	MaxTaskDelay       = 365 * 24 * time.Hour
	MinLease           = 100 * time.Millisecond
	DefaultLease       = 30 * time.Second
	MaxLease           = 24 * time.Hour
	MaxTaskErrorBytes  = 4 << 10
	MaxClaimTasks      = 1000
	MaxClaimBytes      = 1 << 20 // total size of the payloads, headers and errors in one ClaimTasks result
	MaxListedTasks     = 1000
	MaxSummaryGroups   = 10_000

	DefaultTaskRetention     = 24 * time.Hour // completed and canceled tasks
	DefaultDeadTaskRetention = 14 * 24 * time.Hour
)

// Errors returned by a TaskStore.
var (
	// ErrTaskNotFound means the task never existed or has passed its retention period.
	ErrTaskNotFound = errors.New("task not found")
	// ErrTaskNotRequeueable means the task is neither dead nor canceled, or an unfinished
	// task has the same unique key. It is wrapped in an error that gives the cause and is
	// safe to send to clients.
	ErrTaskNotRequeueable = errors.New("task cannot be requeued")
)

// TaskNotOpenError reports that a task has finished or is not leased to the caller.
type TaskNotOpenError struct {
	ID    int64
	State TaskState
}

func (e *TaskNotOpenError) Error() string {
	if e.State == TaskRunning {
		return fmt.Sprintf("task not open: task %d is leased to another worker", e.ID)
	}
	return fmt.Sprintf("task not open: task %d is %s", e.ID, e.State)
}

// GroupName identifies a queue of tasks. Both parts have 1 to 255 bytes.
type GroupName struct {
	Channel, Group string
}

// TaskState is a stage in a task's lifecycle, spelled as it is in the database.
type TaskState string

// The task states. A dead task has failed permanently or run out of attempts. Completed,
// dead and canceled tasks are finished.
const (
	TaskWaiting   TaskState = "waiting"
	TaskRunning   TaskState = "running"
	TaskCompleted TaskState = "completed"
	TaskDead      TaskState = "dead"
	TaskCanceled  TaskState = "canceled"
)

// NewTask is a request to enqueue a task. Payload, ContentType and Headers have the same
// limits as in a [Publication].
type NewTask struct {
	Group       GroupName
	Payload     []byte
	ContentType string
	Headers     map[string]string
	// Delay postpones the first attempt: 0 to MaxTaskDelay.
	Delay time.Duration
	// MaxAttempts is 1 to [MaxAttempts]; 0 means DefaultMaxAttempts.
	MaxAttempts int
	// UniqueKey (optional, up to 255 bytes) is unique among the group's unfinished tasks.
	UniqueKey string
	// ReleaseKeyOnClaim makes the first claim clear the task's UniqueKey, which must be set.
	// Retries and requeues of the task therefore never conflict with a newer task.
	ReleaseKeyOnClaim bool
	// IdempotencyKey and GeneratedKey are as in a [Publication]. Enqueuing the same content in the
	// same group again returns the first result's ID as a duplicate, even if that task has
	// finished. Other content fails with a *TaskKeyConflictError.
	IdempotencyKey string
	GeneratedKey   bool
}

// TaskKeyConflictError reports that an idempotency key was used for a task with other content.
type TaskKeyConflictError struct {
	// ID identifies the task first enqueued with the key.
	ID int64
}

func (e *TaskKeyConflictError) Error() string {
	return fmt.Sprintf("idempotency key already used with different content for task %d", e.ID)
}

// Enqueued is the result of Enqueue.
type Enqueued struct {
	ID int64
	// Duplicate is true if ID is an existing task with the same unique key or idempotency key. A
	// repeat with a generated key is a retry of the same call, and gets the first attempt's value.
	Duplicate bool
}

// Task is a stored task.
type Task struct {
	ID          int64
	Group       GroupName
	Payload     []byte
	ContentType string
	Headers     map[string]string
	UniqueKey   string
	State       TaskState
	// Attempt counts the attempts started; it is 1 during the first claim.
	Attempt, MaxAttempts int
	LastError            string
	Created              time.Time
	// Due is when a waiting task can be claimed, or a running task's lease expires.
	Due time.Time
	// Finished is zero for an unfinished task.
	Finished time.Time
}

// Claim is a leased task.
type Claim struct {
	Task
	// LeaseToken identifies this claim in a ClaimUpdate. The token stays valid after the
	// lease expires, until the task is claimed again or finishes. It is random, because a
	// counter could repeat after a database failover.
	LeaseToken string
}

// ClaimAction is a worker's action on a claimed task.
type ClaimAction string

// The actions of a ClaimUpdate.
const (
	// ActionComplete completes the task.
	ActionComplete ClaimAction = "complete"
	// ActionExtend sets the lease's expiry to the current time plus ClaimUpdate.Duration.
	ActionExtend ClaimAction = "extend"
	// ActionFail schedules a retry, or makes the task dead if it has no attempts left. The
	// delay starts at 1 second, doubles up to 1 hour, and has up to 25% of jitter added.
	ActionFail ClaimAction = "fail"
	// ActionRetryAfter is ActionFail with a delay of ClaimUpdate.Duration.
	ActionRetryAfter ClaimAction = "retry_after"
	// ActionFailPermanently makes the task dead.
	ActionFailPermanently ClaimAction = "fail_permanently"
	// ActionRelease makes the task due now without counting the attempt.
	ActionRelease ClaimAction = "release"
)

// ClaimUpdate is a request to change a claimed task.
type ClaimUpdate struct {
	ID int64
	// Group is the group for which the caller is authorized. If the task belongs to
	// another group, the update fails with ErrTaskNotFound.
	Group      GroupName
	LeaseToken string
	Action     ClaimAction
	Duration   time.Duration
	// Error is why the attempt failed. The store keeps the first MaxTaskErrorBytes, and
	// replaces NUL and invalid UTF-8.
	Error string
}

// ClaimResult is a task's state and due time after a ClaimUpdate.
type ClaimResult struct {
	State TaskState
	Due   time.Time
}

// TaskFilter selects tasks for ListTasks. Empty fields match every task.
type TaskFilter struct {
	Channel, Group string
	State          TaskState
	// Retrying selects only the tasks that [GroupStats.Retrying] counts.
	Retrying bool
	// AfterID selects only tasks with a greater ID. Use it for pagination.
	AfterID int64
	// Limit is 1 to MaxListedTasks.
	Limit int
}

// TaskSummary describes the tasks of all groups, for monitoring.
type TaskSummary struct {
	// OldestDueAge is the longest time that a task has been due without being claimed. It
	// is 0 if no task is due.
	OldestDueAge time.Duration
	// LastDead is when the newest dead task finished, or zero if no task is dead.
	LastDead time.Time
}

// GroupStats counts a group's stored tasks by state.
type GroupStats struct {
	Group                                       GroupName
	Waiting, Running, Completed, Dead, Canceled uint64
	// Retrying counts the waiting and running tasks that have failed at least one attempt.
	Retrying uint64
	// OldestWaitingID is the waiting task that has been due the longest, or 0 if none is
	// due. OldestWaitingAge is how long it has been due.
	OldestWaitingID  int64
	OldestWaitingAge time.Duration
}
