package clientlib_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	fakeLease      = 30 * time.Second
	handlerTimeout = 10*fakeLease + time.Second
)

var storeUnavailable = &fanfarev1.Error{Code: int32(codes.Unavailable)}

type workCall struct {
	fakeCall
	stream fanfarev1.TaskService_WorkServer
}

func (s *fakeServer) Work(stream fanfarev1.TaskService_WorkServer) error {
	call := workCall{s.newCall(stream), stream}
	s.calls <- call
	return call.wait()
}

// workerFixture is a worker with a concurrency of 2, and the server side of its current RPC.
type workerFixture struct {
	workCall
	server       fakeServer
	client       *clientlib.Client
	stop         context.CancelFunc
	actions      chan func() error // a running handler receives one function, calls it and returns its error
	cancelCauses chan error        // why handlers were canceled
	workErr      chan error        // the result of Work
	logs         testenv.Logs
}

// runWorkerTest runs test in virtual time, with a worker that has just started task 1.
func runWorkerTest(t *testing.T, name string, test func(*testing.T, *workerFixture)) {
	runSynctest(t, name, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		f := &workerFixture{stop: stop, actions: make(chan func() error), cancelCauses: make(chan error, 2), workErr: make(chan error, 1)}
		f.client = f.server.client(t, clientlib.WithLogger(f.logs.Logger()))
		go func() {
			f.workErr <- f.client.Work(ctx, "c", "g", f.handle, clientlib.WorkOptions{Concurrency: 2, HandlerTimeout: handlerTimeout, StopTimeout: fakeLease / 2})
		}()
		f.acceptWorkCall(2)
		f.assignTask(1)
		test(t, f)
	})
}

func (f *workerFixture) handle(ctx context.Context, _ *clientlib.Task) error {
	select {
	case action := <-f.actions:
		return action()
	case <-ctx.Done():
		f.cancelCauses <- context.Cause(ctx)
		return ctx.Err()
	}
}

func (f *workerFixture) finishHandler(err error) { f.actions <- func() error { return err } }

// blockHandler makes a running handler ignore cancellation until the test ends.
func (f *workerFixture) blockHandler() {
	f.actions <- func() error { <-f.t.Context().Done(); return nil }
}

// requireLostLease asserts that the worker has logged exactly one lost lease, with the given cause.
func (f *workerFixture) requireLostLease(cause string) {
	f.t.Helper()
	synctest.Wait()
	lines := f.logs.Lines(`msg="task lease lost"`)
	require.Len(f.t, lines, 1, f.logs.String())
	require.Contains(f.t, lines[0], cause)
}

func (f *workerFixture) send(response *fanfarev1.WorkResponse) {
	require.NoError(f.t, f.stream.Send(response))
	synctest.Wait()
}

func (f *workerFixture) acceptWorkCall(credits uint32) {
	f.workCall = accept[workCall](&f.server)
	f.expect("start", credits)
	f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Started{Started: &fanfarev1.WorkStarted{Lease: durationpb.New(fakeLease)}}})
}

func (f *workerFixture) assignTask(id int64) {
	f.assign(&fanfarev1.Task{Id: id, Attempt: 1, MaxAttempts: 10})
}

func (f *workerFixture) assign(task *fanfarev1.Task) {
	f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Claim{Claim: &fanfarev1.TaskClaim{Task: task}}})
}

func (f *workerFixture) respondTo(request *fanfarev1.WorkRequest, e *fanfarev1.Error) {
	f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Result{Result: &fanfarev1.WorkResult{RequestId: request.GetRequestId(), Error: e}}})
}

// rejectAsNotOpen answers a request with TASK_NOT_OPEN. The message does not name the state,
// because workers must not parse it.
func (f *workerFixture) rejectAsNotOpen(request *fanfarev1.WorkRequest, state fanfarev1.TaskState) {
	f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Result{Result: &fanfarev1.WorkResult{
		RequestId: request.GetRequestId(), State: state,
		Error: &fanfarev1.Error{Code: int32(codes.FailedPrecondition), Reason: fanfarev1.ErrorReason_ERROR_REASON_TASK_NOT_OPEN, Message: "task not open"},
	}}})
}

// expect receives the worker's next request and checks its action and credits. Credits
// are the number of additional tasks that the worker asks for.
func (f *workerFixture) expect(action string, credits uint32) *fanfarev1.WorkRequest {
	f.t.Helper()
	request, err := f.stream.Recv()
	require.NoError(f.t, err)
	got := strings.ToLower(strings.TrimPrefix(fmt.Sprintf("%T", request.GetAction()), "*fanfarev1.WorkRequest_"))
	if request.GetFail().GetRelease() {
		got = "release"
	}
	require.Equal(f.t, action, got)
	require.Equal(f.t, credits, request.GetCredits())
	return request
}

func (f *workerFixture) expectEOF() {
	f.t.Helper()
	_, err := f.stream.Recv()
	require.ErrorIs(f.t, err, io.EOF)
}

func TestWork_Results(t *testing.T) {
	runWorkerTest(t, "handler errors and panics fail the task", func(t *testing.T, f *workerFixture) {
		fail := func(action func() error) *fanfarev1.FailTaskRequest {
			f.actions <- action
			defer f.assignTask(1)
			return f.expect("fail", 1).GetFail()
		}
		require.True(t, fail(func() error { return fmt.Errorf("wrapped: %w", clientlib.Permanent(io.EOF)) }).GetPermanent())
		require.Equal(t, time.Hour, fail(func() error { return clientlib.RetryAfter(time.Hour, io.EOF) }).GetRetryAfter().AsDuration())
		require.Equal(t, time.Hour, fail(func() error { return clientlib.RetryAfter(time.Hour, nil) }).GetRetryAfter().AsDuration())
		require.Contains(t, fail(func() error { panic("broken") }).GetError(), "panic: broken")
		require.Contains(t, fail(func() error { runtime.Goexit(); return nil }).GetError(), "Goexit")
		// A long error message with invalid UTF-8 must still be sent, in truncated form.
		require.Less(t, len(fail(func() error { return errors.New("\xff" + strings.Repeat("x", 9000)) }).GetError()), 5000)
	})
	runWorkerTest(t, "a result is resent until the server gives a final answer", func(t *testing.T, f *workerFixture) {
		f.finishHandler(nil)
		f.respondTo(f.expect("complete", 1), storeUnavailable)
		f.expect("complete", 0)
		f.end(plainError(codes.Unavailable))
		f.acceptWorkCall(2)
		f.rejectAsNotOpen(f.expect("complete", 0), fanfarev1.TaskState_TASK_STATE_COMPLETED)
		require.NotContains(t, f.logs.String(), "lease lost")
		f.stop()
		f.expectEOF()
		f.end(nil)
		require.NoError(t, <-f.workErr)
	})
}

func TestWork_UnconfirmedResults(t *testing.T) {
	runWorkerTest(t, "outlast the lease and shorten the reconnect delay", func(t *testing.T, f *workerFixture) {
		f.finishHandler(nil)
		request := f.expect("complete", 1)
		time.Sleep(fakeLease * 3 / 2) // less than the idle timeout
		f.respondTo(request, storeUnavailable)
		f.expect("complete", 0)
		start := time.Now()
		f.end(serverError(codes.Unavailable, clientlib.ReasonDraining, fakeLease))
		f.acceptWorkCall(2)
		f.expect("complete", 0)
		require.Equal(t, 2*time.Second, time.Since(start))
	})
	runWorkerTest(t, "are limited", func(_ *testing.T, f *workerFixture) {
		for range 1000 {
			f.finishHandler(nil)
			f.expect("complete", 1)
			f.assignTask(1)
		}
		f.finishHandler(nil)
		f.respondTo(f.expect("complete", 0), nil)
		f.expect("<nil>", 1)
	})
}

func TestWork_Lease(t *testing.T) {
	runWorkerTest(t, "survives errors and reconnects", func(t *testing.T, f *workerFixture) {
		for range 5 {
			f.respondTo(f.expect("extend", 0), storeUnavailable)
			f.expect("extend", 0)
			f.end(serverError(codes.Unavailable, clientlib.ReasonDraining, fakeLease))
			f.acceptWorkCall(1)
			f.respondTo(f.expect("extend", 0), nil)
		}
		require.Empty(t, f.cancelCauses)
	})
	runWorkerTest(t, "extension rejected", func(t *testing.T, f *workerFixture) {
		f.rejectAsNotOpen(f.expect("extend", 0), fanfarev1.TaskState_TASK_STATE_CANCELED)
		require.Len(t, f.cancelCauses, 1)
		require.ErrorIs(t, <-f.cancelCauses, clientlib.ErrLeaseLost)
		f.rejectAsNotOpen(f.expect("fail", 1), fanfarev1.TaskState_TASK_STATE_CANCELED)
		f.requireLostLease("task not open")
	})
	runWorkerTest(t, "completion rejected", func(_ *testing.T, f *workerFixture) {
		f.finishHandler(nil)
		f.rejectAsNotOpen(f.expect("complete", 1), fanfarev1.TaskState_TASK_STATE_CANCELED)
		f.requireLostLease("task not open")
	})
	runWorkerTest(t, "expires before the completion is confirmed", func(_ *testing.T, f *workerFixture) {
		f.finishHandler(nil)
		request := f.expect("complete", 1)
		time.Sleep(fakeLease + time.Second) // less than the idle timeout
		f.rejectAsNotOpen(request, fanfarev1.TaskState_TASK_STATE_COMPLETED)
		f.requireLostLease("unreachable")
	})
	runWorkerTest(t, "a handler that ignores the loss is abandoned", func(t *testing.T, f *workerFixture) {
		f.blockHandler()
		f.rejectAsNotOpen(f.expect("extend", 0), fanfarev1.TaskState_TASK_STATE_RUNNING)
		f.expect("fail", 1)
		require.Contains(t, f.logs.String(), "abandoned")
	})
	runWorkerTest(t, "expires one lease duration after the last confirmed extension was sent", func(t *testing.T, f *workerFixture) {
		start := time.Now()
		request := f.expect("extend", 0)
		time.Sleep(time.Second)
		f.respondTo(request, nil)
		require.ErrorIs(t, <-f.cancelCauses, clientlib.ErrLeaseLost)
		// The worker sent the extension a third of the way through the first lease.
		require.Equal(t, fakeLease/3+fakeLease, time.Since(start))
		f.requireLostLease("unreachable")
	})
}

func TestWork_HandlerTimeout(t *testing.T) {
	extend := func(f *workerFixture, times int) {
		for range times {
			f.respondTo(f.expect("extend", 0), nil)
		}
	}
	const extensions = int(handlerTimeout / (fakeLease / 3))
	runWorkerTest(t, "cancels the handler and fails the attempt", func(t *testing.T, f *workerFixture) {
		extend(f, extensions)
		require.Contains(t, f.expect("fail", 1).GetFail().GetError(), "timed out after 5m1s")
		require.ErrorIs(t, <-f.cancelCauses, clientlib.ErrHandlerTimeout)
		require.NotContains(t, f.logs.String(), "abandoned")
	})
	runWorkerTest(t, "abandons a handler that ignores cancellation", func(t *testing.T, f *workerFixture) {
		f.blockHandler()
		extend(f, extensions+1) // the lease is kept while the worker waits for the handler
		require.Contains(t, f.expect("fail", 1).GetFail().GetError(), "timed out after 5m1s")
		require.Contains(t, f.logs.String(), "abandoned")
	})
}

func TestWork_Stop(t *testing.T) {
	runWorkerTest(t, "releases tasks that arrive after the stop or outlast the stop timeout", func(t *testing.T, f *workerFixture) {
		f.stop()
		f.assignTask(2)
		f.respondTo(f.expect("release", 0), nil)
		f.respondTo(f.expect("extend", 0), nil)
		f.expect("release", 0)
		require.ErrorIs(t, <-f.cancelCauses, clientlib.ErrWorkerStopped)
		require.ErrorIs(t, <-f.workErr, clientlib.ErrOutcomeUnknown, "the last release was not answered")
	})
	runWorkerTest(t, "releases a task that arrives after CloseSend", func(t *testing.T, f *workerFixture) {
		f.stop()
		f.finishHandler(nil)
		f.respondTo(f.expect("complete", 0), nil)
		f.expectEOF()
		f.assignTask(2)
		f.end(nil)
		f.acceptWorkCall(0)
		f.respondTo(f.expect("release", 0), nil)
		f.expectEOF()
		f.end(nil)
		require.NoError(t, <-f.workErr)
	})
	runWorkerTest(t, "abandons a handler that ignores cancellation", func(t *testing.T, f *workerFixture) {
		f.blockHandler()
		f.stop()
		f.respondTo(f.expect("extend", 0), nil)
		f.respondTo(f.expect("extend", 0), nil)
		f.respondTo(f.expect("release", 0), nil)
		f.expectEOF()
		f.end(nil)
		require.NoError(t, <-f.workErr)
		require.Contains(t, f.logs.String(), "abandoned")
	})
	runWorkerTest(t, "permanent error", func(t *testing.T, f *workerFixture) {
		f.end(serverError(codes.PermissionDenied, "PERMISSION_DENIED", 0))
		requireCode(t, <-f.workErr, codes.PermissionDenied)
		require.Len(t, f.cancelCauses, 1)
	})
	runWorkerTest(t, "client closed", func(t *testing.T, f *workerFixture) {
		go f.client.Close()
		f.expect("release", 0)
		require.ErrorIs(t, <-f.workErr, clientlib.ErrClosed)
	})
}

func TestWork_Warnings(t *testing.T) {
	const warning = "level=WARN"
	runWorkerTest(t, "RetryAfter on the last attempt", func(t *testing.T, f *workerFixture) {
		f.finishHandler(clientlib.RetryAfter(0, nil))
		f.respondTo(f.expect("fail", 1), nil)
		require.Empty(t, f.logs.Lines(warning))
		f.assign(&fanfarev1.Task{Id: 1, Attempt: 10, MaxAttempts: 10})
		f.finishHandler(clientlib.RetryAfter(0, nil))
		f.expect("fail", 1)
		require.Len(t, f.logs.Lines(warning, "attempt=10"), 1)
	})
	runWorkerTest(t, "database outage", func(t *testing.T, f *workerFixture) {
		f.finishHandler(nil)
		request := f.expect("complete", 1)
		for start := time.Now(); time.Since(start) < 50*time.Second; request = f.expect("complete", 0) {
			f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Error{Error: storeUnavailable}})
			f.respondTo(request, storeUnavailable)
		}
		f.requireLostLease("unreachable")
		require.Len(t, f.logs.Lines(warning), 3, "the lost lease, and one failed request per 30 s")
		f.respondTo(request, &fanfarev1.Error{Code: int32(codes.InvalidArgument)})
		require.Len(t, f.logs.Lines(warning), 4, "a permanent error is always a warning")
		f.send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Error{Error: &fanfarev1.Error{
			Code: int32(codes.Unavailable), Reason: fanfarev1.ErrorReason_ERROR_REASON_NOT_LISTENING}}})
		require.Len(t, f.logs.Lines(warning), 5, "and so is a new reason")
	})
	runWorkerTest(t, "a handler that stops after a lost lease", func(t *testing.T, f *workerFixture) {
		f.rejectAsNotOpen(f.expect("extend", 0), fanfarev1.TaskState_TASK_STATE_CANCELED)
		f.expect("fail", 1)
		f.requireLostLease("task not open")
		require.Len(t, f.logs.Lines(warning), 1)
	})
	runWorkerTest(t, "a handler that fails by itself after a lost lease", func(t *testing.T, f *workerFixture) {
		result := make(chan error)
		f.actions <- func() error { return <-result }
		f.rejectAsNotOpen(f.expect("extend", 0), fanfarev1.TaskState_TASK_STATE_CANCELED)
		f.requireLostLease("task not open")
		result <- errors.New("disk full")
		f.expect("fail", 1)
		require.Len(t, f.logs.Lines(warning, "disk full"), 1)
	})
}

// captureStderr replaces standard error until the test ends, and returns a function that reads it.
func captureStderr(t *testing.T) func() string {
	file, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	require.NoError(t, err)
	original := os.Stderr
	os.Stderr = file
	t.Cleanup(func() { os.Stderr, _ = original, file.Close() })
	return func() string {
		synctest.Wait()
		text, err := os.ReadFile(file.Name())
		require.NoError(t, err)
		return string(text)
	}
}

func TestDefaultLogger(t *testing.T) {
	runSynctest(t, "reports an unreachable server, but not for subscriptions", func(t *testing.T) {
		stderr := captureStderr(t)
		refuse := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) { return nil, errors.New("wrong address") })
		client := clienttest.FromConn(t, clienttest.Connect(t, []string{"fake"}, refuse))
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		client.Subscribe(ctx, clienttest.Stream("s"), clientlib.Oldest())
		enqueue(t, client.NewPublisher(t.Context()), "s", "1")
		require.NoError(t, client.Work(ctx, "c", "g", func(context.Context, *clientlib.Task) error { return nil }, clientlib.WorkOptions{}))
		require.Regexp(t, "worker interrupted.*wrong address", stderr())
		require.Regexp(t, "publisher interrupted.*wrong address", stderr())
		require.NotContains(t, stderr(), "subscription")
	})
	runSynctest(t, "reports a panic, but no routine event", func(t *testing.T) {
		stderr := captureStderr(t)
		f := &workerFixture{actions: make(chan func() error), cancelCauses: make(chan error, 2)}
		client := f.server.client(t, clientlib.WithToken("token"))
		go func() { _ = client.Work(t.Context(), "c", "g", f.handle, clientlib.WorkOptions{}) }()
		f.acceptWorkCall(1)
		for _, code := range []codes.Code{codes.Unauthenticated, codes.Unavailable} { // an expired token, a proxy's timeout
			time.Sleep(10 * time.Second)
			f.end(plainError(code))
			f.acceptWorkCall(1)
		}
		f.assignTask(1)
		f.finishHandler(clientlib.RetryAfter(time.Hour, nil))
		f.respondTo(f.expect("fail", 1), nil)
		require.Empty(t, stderr())

		f.assignTask(2)
		f.actions <- func() error { panic("broken") }
		f.respondTo(f.expect("fail", 1), nil)
		require.Regexp(t, "WARN.*task=2.*panic: broken", stderr())
	})
}
