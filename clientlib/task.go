package clientlib

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Limits of a FailTaskRequest.
const (
	maxTaskErrorBytes = 4 << 10
	maxRetryDelay     = 365 * 24 * time.Hour
)

// EnqueueOptions holds the optional fields of a new task.
type EnqueueOptions struct {
	// ContentType and Headers have the same limits as in a [FrameInput].
	ContentType string
	Headers     map[string]string
	// Delay postpones the first attempt by up to 365 days.
	Delay time.Duration
	// MaxAttempts is 1 to 1,000; 0 means 10.
	MaxAttempts int
	// IdempotencyKey, if not empty, stores one task for all calls with this key, channel and
	// group within 24 hours, even if the task has finished. A call with a different payload,
	// content type or headers fails with [ReasonKeyConflict]. It is at most 255 bytes.
	IdempotencyKey string
	// UniqueKey, if not empty, prevents the task from being stored while the group has a
	// waiting or running task with the same key. It is at most 255 bytes.
	UniqueKey string
	// ReleaseKeyOnClaim frees UniqueKey, which must be set, when the task is first claimed. A
	// later enqueue then stores a new task, which can run at the same time as this one.
	ReleaseKeyOnClaim bool
}

// Enqueued is the result of [Client.Enqueue].
type Enqueued struct {
	// ID identifies the new task or, for a duplicate, the existing task.
	ID int64
	// Duplicate is true if nothing was stored, because UniqueKey is in use or IdempotencyKey
	// was already used. With an IdempotencyKey, a retry of this call also sets it.
	Duplicate bool
}

// Task is a claimed task.
type Task struct {
	// ID is unique across channels and groups.
	ID             int64
	Channel, Group string
	// Payload, ContentType, Headers and UniqueKey are exactly as enqueued, except that
	// UniqueKey is empty if the task was enqueued with ReleaseKeyOnClaim.
	Payload     []byte
	ContentType string
	Headers     map[string]string
	UniqueKey   string
	// Attempt counts from 1 to MaxAttempts.
	Attempt, MaxAttempts int
	// LastError is the error of the most recent failed attempt, if any.
	LastError string
	// Created is when the task was enqueued, by the store's clock.
	Created time.Time
	// LeaseToken identifies this claim. Pass it to [Client.CompleteTask], [Client.FailTask],
	// [Client.ExtendTask] or the SQL function complete_task.
	LeaseToken string
}

func taskFromProto(claim *fanfarev1.TaskClaim) *Task {
	t := claim.GetTask()
	return &Task{
		ID: t.GetId(), Channel: t.GetChannel(), Group: t.GetGroup(),
		Payload: t.GetPayload(), ContentType: t.GetContentType(), Headers: t.GetHeaders(), UniqueKey: t.GetUniqueKey(),
		Attempt: int(t.GetAttempt()), MaxAttempts: int(t.GetMaxAttempts()), LastError: t.GetLastError(),
		Created: t.GetCreated().AsTime(), LeaseToken: claim.GetLeaseToken(),
	}
}

// Enqueue stores a task and blocks until it is committed. channel and group are 1 to 255
// bytes each, and payload is at most the server's frame limit (1 MiB by default).
//
// A task without an idempotency key gets a random one, so that retries store it once. Retries
// and errors work as in [Client.Publish]. If the error matches [ErrOutcomeUnknown], the task
// may have been stored.
func (c *Client) Enqueue(ctx context.Context, channel, group string, payload []byte, options EnqueueOptions) (Enqueued, error) {
	fields := []stringField{
		{"channel", channel}, {"group", group}, {"content_type", options.ContentType},
		{"unique_key", options.UniqueKey}, {"idempotency_key", options.IdempotencyKey},
	}
	for name, value := range options.Headers {
		fields = append(fields, stringField{"headers", name}, stringField{"headers", value})
	}
	if e := validateStrings("", fields...); e != nil {
		return Enqueued{}, e
	}
	request := &fanfarev1.EnqueueRequest{
		Channel: channel, Group: group, Payload: payload, ContentType: options.ContentType,
		Headers: c.telemetry.inject(ctx, withoutSender(options.Headers), options.IdempotencyKey),
		Delay:   durationpb.New(options.Delay), MaxAttempts: toUint32(options.MaxAttempts),
		UniqueKey: options.UniqueKey, ReleaseKeyOnClaim: options.ReleaseKeyOnClaim, IdempotencyKey: options.IdempotencyKey,
	}
	var response *fanfarev1.EnqueueResponse
	send := func(ctx context.Context, callOptions ...grpc.CallOption) (err error) {
		response, err = c.taskStub.Enqueue(ctx, request, callOptions...)
		return err
	}
	var err error
	switch {
	case options.IdempotencyKey != "":
		err = c.retry(ctx, idempotentCall, send)
	case c.noIdempotencyKeys:
		err = c.retry(ctx, nonIdempotentCall, send)
	default:
		key, generated := c.generateKey()
		request.IdempotencyKey, request.GeneratedKey = key, true
		err = c.retryWithGeneratedKey(ctx, generated, send)
	}
	return Enqueued{ID: response.GetTaskId(), Duplicate: response.GetDuplicate()}, err
}

// ClaimTask leases one task by ID, even if the task is not yet due. The lease duration is
// 100 ms to 24 hours; 0 means 30 s. The lease is not extended automatically. The error
// matches [ErrTaskNotOpen] if the task has finished or has an unexpired lease.
//
// Transient errors are retried until ctx is done, but only if the call definitely had no
// effect. Otherwise the error matches [ErrOutcomeUnknown].
func (c *Client) ClaimTask(ctx context.Context, id int64, lease time.Duration) (*Task, error) {
	response, err := callUnary(ctx, c, nonIdempotentCall, c.taskStub.ClaimTask, &fanfarev1.ClaimTaskRequest{TaskId: id, Lease: durationpb.New(lease)})
	if err != nil {
		return nil, err
	}
	return taskFromProto(response.GetClaim()), nil
}

// CompleteTask marks a claimed task as completed. The error matches [ErrTaskNotOpen] if the
// lease token is stale. Retries work as in [Client.ClaimTask].
func (c *Client) CompleteTask(ctx context.Context, id int64, leaseToken string) error {
	_, err := callUnary(ctx, c, nonIdempotentCall, c.taskStub.CompleteTask, &fanfarev1.CompleteTaskRequest{TaskId: id, LeaseToken: leaseToken})
	return err
}

// FailTask ends an attempt and records cause as the task's last error. The task is retried
// with backoff unless cause comes from [Permanent] or [RetryAfter]. The FailTask call itself
// returns the same errors as [Client.CompleteTask] and is retried in the same way.
func (c *Client) FailTask(ctx context.Context, id int64, leaseToken string, cause error) error {
	_, err := callUnary(ctx, c, nonIdempotentCall, c.taskStub.FailTask, newFailRequest(id, leaseToken, cause))
	return err
}

// ExtendTask renews a lease and returns the new expiry time according to the store's
// clock. The lease duration counts from now and is 100 ms to 24 hours; 0 means 30 s.
// Errors and retries work as in [Client.CompleteTask].
func (c *Client) ExtendTask(ctx context.Context, id int64, leaseToken string, lease time.Duration) (time.Time, error) {
	response, err := callUnary(ctx, c, nonIdempotentCall, c.taskStub.ExtendTask, &fanfarev1.ExtendTaskRequest{TaskId: id, LeaseToken: leaseToken, Lease: durationpb.New(lease)})
	if err != nil {
		return time.Time{}, err
	}
	return response.GetExpires().AsTime(), nil
}

// Permanent wraps err so that the task is marked dead and is not retried, even if it has
// attempts left. Permanent returns nil if err is nil, and a handler that returns nil completes its task.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return &retryOverrideError{error: err, permanent: true}
}

// RetryAfter returns an error that makes the task's next attempt, if it has one left, due after
// delay. The delay is clamped to between 0 and 365 days. The error wraps err.
//
// The attempt fails even if err is nil, so do not wrap a call that may succeed. The worker logs the
// failure at level INFO instead of WARN, unless it was the last attempt.
func RetryAfter(delay time.Duration, err error) error {
	if err == nil {
		err = fmt.Errorf("retry in %s", delay)
	}
	return &retryOverrideError{error: err, delay: min(max(delay, 0), maxRetryDelay)}
}

// retryOverrideError overrides the default backoff of a failed task.
type retryOverrideError struct {
	error
	permanent bool
	delay     time.Duration
}

func (e *retryOverrideError) Unwrap() error { return e.error }

func newFailRequest(id int64, leaseToken string, cause error) *fanfarev1.FailTaskRequest {
	// Truncate and sanitize the error text. Workers send this request on the streaming Work
	// RPC, and an oversized message or invalid UTF-8 would abort that RPC. Unlike
	// cause.Error, fmt.Sprint tolerates a nil cause and an Error method that panics.
	text := fmt.Sprint(cause)
	text = strings.ToValidUTF8(text[:min(len(text), maxTaskErrorBytes)], "\uFFFD")
	request := &fanfarev1.FailTaskRequest{TaskId: id, LeaseToken: leaseToken, Error: text}
	if retry, ok := errors.AsType[*retryOverrideError](cause); ok && retry.permanent {
		request.Retry = &fanfarev1.FailTaskRequest_Permanent{Permanent: true}
	} else if ok {
		request.Retry = &fanfarev1.FailTaskRequest_RetryAfter{RetryAfter: durationpb.New(retry.delay)}
	}
	return request
}
