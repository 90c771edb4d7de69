package clientlib

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const (
	// MaxConcurrency is the limit on [WorkOptions.Concurrency].
	MaxConcurrency = 10000
	// DefaultStopTimeout is the default of [WorkOptions.StopTimeout].
	DefaultStopTimeout = 30 * time.Second

	// flushTimeout limits how long a stopping worker tries to report its last results.
	flushTimeout = 10 * time.Second
	// abandonTimeout is how long the worker waits for a canceled handler to return.
	abandonTimeout = 10 * time.Second
	// maxResultDelay caps the reconnect delay of a worker with unconfirmed results. After a
	// database outage, servers wait only 15 s for them.
	maxResultDelay = 2 * time.Second
	// maxExtraClaims is how many tasks a worker may hold beyond its concurrency. It bounds the
	// unconfirmed results if a server hands out tasks but cannot store results.
	maxExtraClaims = 1000
	// maxTimerLag is how late a timer may fire in a process that is running normally.
	maxTimerLag = 100 * time.Millisecond
	// retryWarningInterval limits the warnings of a database outage, in which every claim and
	// every task update fails once a second.
	retryWarningInterval = 30 * time.Second
)

// TaskHandler runs one attempt of a task. Returning nil completes the task. An error or a panic
// fails the attempt; see also [Permanent] and [RetryAfter].
//
// A handler must return soon after ctx is canceled. Unless its work is done, it must return an
// error, such as ctx.Err(), because nil still completes the task. context.Cause matches
// [ErrHandlerTimeout], [ErrLeaseLost] or [ErrWorkerStopped]. A handler that is still running
// 10 s later is abandoned: the worker logs it and proceeds as if it had returned an error.
// Its goroutine keeps running, but no longer counts toward the concurrency limit.
//
// A handler may instead complete its task by calling the SQL function complete_task in
// its own transaction, and then return nil. Committing that transaction ends the lease,
// so the commit should be the handler's last step.
type TaskHandler func(ctx context.Context, task *Task) error

// WorkOptions configures [Client.Work].
type WorkOptions struct {
	// Concurrency is the number of handlers that may run at once: 1 to 10,000; 0 means 1.
	Concurrency int
	// Lease is how long a task stays claimed after its worker dies: 100 ms to 24 hours; 0
	// means 30 s. It does not limit how long a handler may run.
	Lease time.Duration
	// HandlerTimeout is how long a handler may run before its context is canceled. The error
	// that it then returns fails the attempt. Zero means no limit; it must not be negative.
	HandlerTimeout time.Duration
	// PollInterval is how often the server polls the store for due tasks: 50 ms to 1
	// hour; 0 means the server's default, normally 1 s.
	PollInterval time.Duration
	// StopTimeout is how long a stopping worker waits before it cancels its handlers. Zero
	// means 30 s, and a negative value cancels them at once.
	StopTimeout time.Duration
}

// Work runs handler for the tasks of a group, each in its own goroutine, until ctx is done.
// It extends leases while handlers run, and reconnects after transient errors without
// interrupting the handlers. It leaves a replica that has lost its database as
// [Client.Subscribe] does, and keeps its leases. It logs outages, failed attempts, lost leases and
// abandoned handlers to standard error, or to the logger of [WithLogger]. While the database is
// down, it logs one failed request every 30 s as a warning, and the others at level DEBUG.
//
// Work resends a result until the server accepts or refuses it, even after the lease has
// expired. It takes no tasks while it holds Concurrency + 1,000 that are running or unconfirmed.
//
// When ctx is done, Work stops taking tasks and waits for the handlers. A handler's
// context carries ctx's values, but is not canceled with ctx. Work cancels the handlers
// after StopTimeout. If a canceled handler returns an error, its task is released without
// counting the attempt.
//
// Work returns after all handlers have returned or been abandoned. The result is nil after a
// graceful stop, unless the last results could not be reported within 10 s. A permanent
// *[Error], such as PERMISSION_DENIED, cancels the handlers at once and is returned.
// [Client.Close] also cancels the handlers at once, and Work then returns [ErrClosed]. Do
// not call Close from a handler.
func (c *Client) Work(ctx context.Context, channel, group string, handler TaskHandler, options WorkOptions) error {
	if e := validateStrings("", stringField{"channel", channel}, stringField{"group", group}); e != nil {
		return e
	}
	if n := options.Concurrency; n < 0 || n > MaxConcurrency {
		return &Error{
			Code: codes.InvalidArgument, Reason: ReasonInvalidField, Field: "concurrency",
			Message: fmt.Sprintf("concurrency must be 1 to %d, got %d", MaxConcurrency, n),
		}
	}
	if options.HandlerTimeout < 0 {
		return &Error{
			Code: codes.InvalidArgument, Reason: ReasonInvalidField, Field: "handler_timeout",
			Message: fmt.Sprintf("handler_timeout must not be negative, got %s", options.HandlerTimeout),
		}
	}
	if handler == nil {
		return errors.New("handler must not be nil")
	}
	w := &worker{
		client: c, handler: handler, handlerTimeout: options.HandlerTimeout,
		callerContext: ctx, baseContext: context.WithoutCancel(ctx),
		logger: c.backgroundLogger.With("channel", channel, "group", group),
		start:  &fanfarev1.WorkStart{Channel: channel, Group: group, Lease: durationpb.New(options.Lease), PollInterval: durationpb.New(options.PollInterval)},
		wake:   make(chan struct{}, 1), claims: map[uint64]*claim{}, freeSlots: max(options.Concurrency, 1),
		retryWarnedAt: map[string]time.Time{},
	}
	w.maxClaims = w.freeSlots + maxExtraClaims
	result := make(chan error, 1)
	if !c.spawn(ctx, func(ctx context.Context) { result <- w.run(ctx, cmp.Or(options.StopTimeout, DefaultStopTimeout)) }) {
		return ErrClosed
	}
	return <-result
}

// worker is the state of one Client.Work call. The state is kept across reconnects, each
// of which starts a new Work RPC.
type worker struct {
	client         *Client
	handler        TaskHandler
	handlerTimeout time.Duration
	maxClaims      int
	callerContext  context.Context
	baseContext    context.Context // callerContext without cancellation
	logger         *slog.Logger
	start          *fanfarev1.WorkStart
	handlers       sync.WaitGroup
	wake           chan struct{} // signals the sending goroutine
	// retryWarnedAt has an entry for each error reason. Only the receiving goroutine uses it.
	retryWarnedAt map[string]time.Time

	mu sync.Mutex // guards the fields below and the mutable fields of each claim
	// claims holds each task until the server confirms its result. The key is
	// claim.requestID.
	claims        map[uint64]*claim
	lastRequestID uint64
	sendQueue     []*fanfarev1.WorkRequest
	lease         time.Duration
	freeSlots     int
	credits       int // how many more tasks the server may send on the current RPC
	connected     bool
	stopping      bool
}

// claim tracks a task from its arrival until the server confirms its result.
type claim struct {
	taskID     int64
	leaseToken string
	cancel     context.CancelCauseFunc
	// timer fires when it is time to extend the lease or to retry a failed request, and when
	// the lease expires.
	timer   *time.Timer
	expires time.Time
	// lost is true once the lease has expired or the server has rejected its token.
	lost bool
	// requestID changes with each request, so that responses to earlier requests are ignored.
	requestID uint64
	// queuedAt is when the latest request was queued. It is zero if no request is awaiting a
	// response.
	queuedAt time.Time
	// finished is true once the result is known. failure is nil if the task succeeded.
	finished bool
	failure  *fanfarev1.FailTaskRequest
}

func (w *worker) run(ctx context.Context, stopTimeout time.Duration) error {
	callContext, disconnect := context.WithCancel(w.baseContext)
	defer disconnect()
	var err error
	disconnected := make(chan struct{})
	go func() {
		defer close(disconnected)
		err = w.reconnectLoop(callContext)
	}()
	select {
	case <-ctx.Done():
	case <-disconnected:
	}
	w.stopHandlers(stopTimeout, disconnected)
	if w.stopped() {
		disconnect()
	}
	defer time.AfterFunc(flushTimeout, disconnect).Stop()
	<-disconnected
	if w.client.isClosed() {
		err = ErrClosed
	}
	return cmp.Or(err, w.abandonClaims())
}

// stopHandlers stops taking tasks and waits for the handlers. It cancels them after the
// timeout, or earlier if the worker has failed or the client is closed.
func (w *worker) stopHandlers(timeout time.Duration, failed <-chan struct{}) {
	w.mu.Lock()
	w.stopping = true
	w.mu.Unlock()
	signal(w.wake)
	handlersDone := make(chan struct{})
	go func() {
		defer close(handlersDone)
		w.handlers.Wait()
	}()
	select {
	case <-handlersDone:
	case <-time.After(timeout):
	case <-failed:
	case <-w.client.closing:
	}
	w.mu.Lock()
	for _, c := range w.claims {
		c.cancel(ErrWorkerStopped)
	}
	w.mu.Unlock()
	<-handlersDone
}

// acceptingLocked reports whether the worker takes new tasks. It also checks the context,
// because the run method sets stopping only some time after the context is canceled.
func (w *worker) acceptingLocked() bool { return !w.stopping && w.callerContext.Err() == nil }

// stopped reports whether a stopping worker has nothing left to send or receive.
func (w *worker) stopped() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.stopping && !w.connected && len(w.claims) == 0
}

// abandonClaims stops the timers of claims whose results the server has not confirmed. It
// returns an error if there are any such claims.
func (w *worker) abandonClaims() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.claims) == 0 {
		return nil
	}
	defer clear(w.claims) // a timer that has already fired must not restart itself
	for _, c := range w.claims {
		c.timer.Stop()
	}
	return fmt.Errorf("%w: worker stopped with unconfirmed task results (%d); those tasks may run again", ErrOutcomeUnknown, len(w.claims))
}

// reconnectLoop repeats the Work RPC until the worker has stopped or fails permanently.
func (w *worker) reconnectLoop(ctx context.Context) error {
	retry := w.client.newRetryPolicy()
	retry.background = true
	for {
		err := w.runCall(ctx, &retry)
		maxDelay := w.endCall()
		if ctx.Err() != nil || w.stopped() {
			return nil
		}
		if err == nil {
			continue // tasks arrived after CloseSend, so start another RPC to release them
		}
		e := toError(err)
		delay, permanent := retry.onFailure(e)
		if permanent {
			return e
		}
		delay = min(delay, maxDelay)
		w.client.telemetry.recordInterruption(e)
		retry.logFailure("worker interrupted", e, delay, "channel", w.start.Channel, "group", w.start.Group)
		if !sleep(ctx, delay) {
			return nil
		}
	}
}

// runCall runs one Work RPC. It returns nil if the worker ended the RPC.
func (w *worker) runCall(ctx context.Context, retry *retryPolicy) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx, err := retry.auth.authorize(ctx)
	if err != nil {
		return err
	}
	idle := newWatchdog(w.client.idleTimeout, func() { cancel(errIdle) })
	defer idle.stop()
	ctx, movable := w.client.newMovableCall(ctx, cancel, retry.resumeOn)
	defer movable.close()
	call, err := openCall(ctx, cancel, w.client, func() (fanfarev1.TaskService_WorkClient, error) {
		return w.client.taskStub.Work(ctx, grpc.MaxCallRecvMsgSize(maxMessageBytes))
	})
	if err != nil {
		return err
	}
	w.beginCall()
	sendClosed := make(chan bool)
	go func() { sendClosed <- w.send(ctx, call) }()
	err = w.receive(call, idle, movable, retry)
	cancel(nil)
	if <-sendClosed && errors.Is(err, io.EOF) {
		return nil
	}
	return recvError(ctx, err)
}

// beginCall queues the start request and all unanswered requests.
func (w *worker) beginCall() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.connected, w.credits = true, 0
	w.sendQueue = []*fanfarev1.WorkRequest{{Action: &fanfarev1.WorkRequest_Start{Start: w.start}}}
	for _, c := range slices.Collect(maps.Values(w.claims)) {
		if !c.queuedAt.IsZero() {
			w.queueRequestLocked(c)
		}
	}
}

// endCall marks the worker as disconnected. It returns the longest reconnect delay that
// does not put current leases or results at risk.
func (w *worker) endCall() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.connected = false
	delay := time.Duration(math.MaxInt64)
	for _, c := range w.claims {
		if c.finished {
			delay = min(delay, maxResultDelay)
		}
		if time.Now().Before(c.expires) {
			// A lease is extended after a third of its duration. This delay allows
			// several reconnect attempts in the remaining two thirds.
			delay = min(delay, w.lease/6)
		}
	}
	return delay
}

// send sends queued requests until the RPC ends. It reports whether it closed the stream.
func (w *worker) send(ctx context.Context, call fanfarev1.TaskService_WorkClient) (closed bool) {
	for {
		requests, last := w.takeRequests()
		for _, request := range requests {
			if call.Send(request) != nil {
				return false // Recv returns the cause
			}
		}
		if last {
			return call.CloseSend() == nil
		}
		select {
		case <-w.wake:
		case <-ctx.Done():
			return false
		}
	}
}

// takeRequests empties the send queue. The first request grants the server one credit
// (permission to send one task) for each free handler slot that has no credit yet. The
// credits are sent together so that the server can claim that many tasks in one query.
// last is true if the worker is stopping and will have nothing more to send.
func (w *worker) takeRequests() (requests []*fanfarev1.WorkRequest, last bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	requests, w.sendQueue = w.sendQueue, nil
	if room := min(w.freeSlots, w.maxClaims-len(w.claims)); room > w.credits && w.acceptingLocked() {
		if len(requests) == 0 {
			requests = []*fanfarev1.WorkRequest{{}}
		}
		requests[0].Credits = uint32(room - w.credits)
		w.credits = room
	}
	return requests, w.stopping && len(w.claims) == 0
}

func (w *worker) receive(call fanfarev1.TaskService_WorkClient, idle watchdog, movable *movableCall, retry *retryPolicy) error {
	for {
		response, err := recvWithin(idle, call.Recv)
		if err != nil {
			return err
		}
		switch item := response.GetItem().(type) {
		case *fanfarev1.WorkResponse_Started:
			retry.onAccepted()
			w.mu.Lock()
			w.lease = item.Started.GetLease().AsDuration()
			w.mu.Unlock()
			w.logger.Info("worker connected")
		case *fanfarev1.WorkResponse_Claim:
			w.handleClaim(taskFromProto(item.Claim))
		case *fanfarev1.WorkResponse_Result:
			retry.onProgress()
			if err := w.handleResult(item.Result); err != nil {
				w.logUpdateError(w.logLevel(errorFromProto(item.Result.GetError())), item.Result.GetTaskId(), err)
			}
		case *fanfarev1.WorkResponse_Status:
			movable.setHealthy(item.Status.GetListening())
		case *fanfarev1.WorkResponse_Error:
			e := errorFromProto(item.Error)
			w.logger.Log(w.baseContext, w.logLevel(e), "claim failed; the server will retry", "error", e)
		}
	}
}

// logLevel returns the level at which to log the server's error for a claim or a task update. Of
// the errors that will be retried, only one per reason and retryWarningInterval is a warning.
func (w *worker) logLevel(e *Error) slog.Level {
	if e.isPermanent() {
		return slog.LevelWarn
	}
	if time.Since(w.retryWarnedAt[e.Reason]) < retryWarningInterval {
		return slog.LevelDebug
	}
	w.retryWarnedAt[e.Reason] = time.Now()
	return slog.LevelWarn
}

// handleClaim starts a handler, or releases the task if the worker is stopping.
func (w *worker) handleClaim(task *Task) {
	ctx, cancel := context.WithCancelCause(w.baseContext)
	w.mu.Lock()
	defer w.mu.Unlock()
	c := &claim{taskID: task.ID, leaseToken: task.LeaseToken, cancel: cancel, expires: time.Now().Add(w.lease)}
	c.timer = time.AfterFunc(w.lease/3, func() {
		if err := w.handleTimer(c); err != nil {
			w.logUpdateError(slog.LevelWarn, c.taskID, err)
		}
	})
	w.assignRequestIDLocked(c)
	w.credits--
	w.freeSlots--
	if !w.acceptingLocked() {
		w.finishLocked(c, c.releaseRequest())
		return
	}
	w.handlers.Go(func() { w.runHandler(ctx, c, task) })
}

func (c *claim) releaseRequest() *fanfarev1.FailTaskRequest {
	return &fanfarev1.FailTaskRequest{TaskId: c.taskID, LeaseToken: c.leaseToken, Retry: &fanfarev1.FailTaskRequest_Release{Release: true}}
}

var (
	errHandlerExited    = errors.New("handler called runtime.Goexit")
	errHandlerAbandoned = fmt.Errorf("still running %s after cancellation", abandonTimeout)
)

// runHandler runs one attempt and queues its result.
func (w *worker) runHandler(ctx context.Context, c *claim, task *Task) {
	if w.handlerTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, w.handlerTimeout, fmt.Errorf("%w after %s", ErrHandlerTimeout, w.handlerTimeout))
		defer cancel()
	}
	logAttrs := []any{"task", c.taskID, "attempt", task.Attempt, "max_attempts", task.MaxAttempts}
	err := w.callHandler(ctx, task)
	cause := context.Cause(ctx)
	if errors.Is(err, errHandlerAbandoned) {
		w.logger.Error("abandoned a handler that ignored cancellation", append(logAttrs, "cause", cause)...)
	}
	var failure *fanfarev1.FailTaskRequest
	switch {
	case err == nil:
	case errors.Is(cause, ErrWorkerStopped):
		failure = c.releaseRequest()
	default:
		// The worker has already logged a lost lease, and the handler's cancellation adds nothing.
		reported := errors.Is(cause, ErrLeaseLost) && (errors.Is(err, context.Canceled) || errors.Is(err, cause))
		if cause != nil {
			err = fmt.Errorf("%w; handler: %w", cause, err)
		}
		failure = newFailRequest(c.taskID, c.leaseToken, err)
		// The handler expected this failure, as for a rate limit, and the task will run again.
		postponed := failure.GetRetryAfter() != nil && cause == nil && task.Attempt < task.MaxAttempts
		level := slog.LevelWarn
		if reported || postponed {
			level = slog.LevelInfo
		}
		w.logger.Log(w.baseContext, level, "task attempt failed", append(logAttrs, "error", err)...)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.finishLocked(c, failure)
}

// callHandler returns the handler's error, or errHandlerAbandoned if the handler is still
// running abandonTimeout after ctx is canceled.
func (w *worker) callHandler(ctx context.Context, task *Task) error {
	result := make(chan error, 1)
	go func() {
		err := errHandlerExited
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panic: %v\n\n%s", value, debug.Stack())
			}
			result <- err
		}()
		err = w.handler(w.client.telemetry.extract(ctx, task.Headers), task)
	}()
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
	}
	select {
	case err := <-result:
		return err
	case <-time.After(abandonTimeout):
		return errHandlerAbandoned
	}
}

// finishLocked frees the claim's slot and queues its result. It does so even after the
// lease has expired, because the token stays valid until the task is claimed again.
func (w *worker) finishLocked(c *claim, failure *fanfarev1.FailTaskRequest) {
	c.cancel(nil)
	c.finished, c.failure = true, failure
	w.freeSlots++
	w.queueRequestLocked(c)
}

func (w *worker) assignRequestIDLocked(c *claim) {
	delete(w.claims, c.requestID)
	w.lastRequestID++
	c.requestID = w.lastRequestID
	w.claims[c.requestID] = c
}

// queueRequestLocked queues a request that reports the task's result. If the handler is
// still running, it queues a lease extension instead.
func (w *worker) queueRequestLocked(c *claim) {
	w.assignRequestIDLocked(c)
	c.queuedAt = time.Now()
	request := &fanfarev1.WorkRequest{RequestId: c.requestID}
	switch {
	case !c.finished:
		request.Action = &fanfarev1.WorkRequest_Extend{Extend: &fanfarev1.ExtendTaskRequest{TaskId: c.taskID, LeaseToken: c.leaseToken}}
	case c.failure != nil:
		request.Action = &fanfarev1.WorkRequest_Fail{Fail: c.failure}
	default:
		request.Action = &fanfarev1.WorkRequest_Complete{Complete: &fanfarev1.CompleteTaskRequest{TaskId: c.taskID, LeaseToken: c.leaseToken}}
	}
	w.sendQueue = append(w.sendQueue, request)
	signal(w.wake)
}

// handleTimer cancels the handler if its lease has expired, and returns the cause. It
// extends a valid lease or resends the result, unless a request is already awaiting a
// response.
func (w *worker) handleTimer(c *claim) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.claims[c.requestID] != c {
		return nil
	}
	remaining := time.Until(c.expires)
	if remaining > 0 {
		c.timer.Reset(remaining)
	} else {
		err = c.loseLease(w.expiryCause(-remaining))
	}
	if c.queuedAt.IsZero() && (remaining > 0 || c.finished) {
		w.queueRequestLocked(c)
	}
	return err
}

// expiryCause names the likely reason why a lease expired. A claim's timer fires at the
// expiry, so the worker notices it late only if the process was not running.
func (w *worker) expiryCause(noticedAfter time.Duration) error {
	if noticedAfter > maxTimerLag {
		return fmt.Errorf("the %s lease expired, probably because the process was paused or short of CPU", w.lease)
	}
	return fmt.Errorf("the %s lease expired, probably because the server or its database was unreachable or slow", w.lease)
}

// loseLease cancels the handler. It returns the error to log, or nil if the lease was
// already lost. The caller must hold worker.mu.
func (c *claim) loseLease(cause error) error {
	if c.lost {
		return nil
	}
	c.lost = true
	err := fmt.Errorf("%w: %w", ErrLeaseLost, cause)
	c.cancel(err)
	return err
}

func (w *worker) logUpdateError(level slog.Level, taskID int64, err error) {
	message := "task update failed"
	if errors.Is(err, ErrLeaseLost) {
		message = "task lease lost"
	}
	w.logger.Log(w.baseContext, level, message, "task", taskID, "error", err)
}

// handleResult applies the response to a claim's latest request. It returns an error if
// there is one to log.
func (w *worker) handleResult(result *fanfarev1.WorkResult) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	c := w.claims[result.GetRequestId()]
	if c == nil {
		return nil
	}
	queuedAt := c.queuedAt
	c.queuedAt = time.Time{}
	if result.GetError() != nil {
		e := errorFromProto(result.GetError())
		if !e.isPermanent() {
			delay := time.Second
			if remaining := time.Until(c.expires); remaining > 0 {
				delay = min(delay, w.lease/6, remaining)
			}
			c.timer.Reset(delay)
			return e
		}
		c.timer.Stop()
		err = w.handleRejectionLocked(c, e, result.GetState())
	} else if !c.finished {
		// The lease was extended at some time after queuedAt, so counting from queuedAt never
		// overestimates the expiry.
		c.expires = queuedAt.Add(w.lease)
		c.timer.Reset(w.lease/3 - time.Since(queuedAt))
	}
	if c.finished {
		c.timer.Stop()
		delete(w.claims, c.requestID)
		if w.stopping || w.credits < w.freeSlots {
			signal(w.wake)
		}
	}
	return err
}

// handleRejectionLocked ends a lease after a permanent error. It returns an error if there
// is one to log.
func (w *worker) handleRejectionLocked(c *claim, e *Error, state fanfarev1.TaskState) error {
	if c.finished && e.Reason != ReasonTaskNotOpen && e.Code != codes.NotFound {
		return e // the server rejected the result, not the token
	}
	if overdue := time.Since(c.expires); overdue >= 0 {
		return c.loseLease(w.expiryCause(overdue))
	}
	err := c.loseLease(e)
	// While the lease is valid, TASK_NOT_OPEN is expected if the handler completed the task
	// in SQL, or if the worker resent a result that the server had already applied.
	if e.Reason == ReasonTaskNotOpen && (c.failure != nil || state == fanfarev1.TaskState_TASK_STATE_COMPLETED) {
		return nil
	}
	return err
}
