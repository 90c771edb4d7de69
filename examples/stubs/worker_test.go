//go:build e2e

package stubs

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

type workCall = interceptedCall[fanfarev1.WorkRequest, fanfarev1.WorkResponse]

// workerFixture runs worker.py behind a proxy. Its handlers run until finishHandlers is called.
type workerFixture struct {
	project
	replica *servicetest.Replica
	process *servicetest.Process
	accept  func() workCall
}

func newWorkerFixture(t *testing.T) *workerFixture {
	w := &workerFixture{project: newProject(t)}
	// Heartbeats would come between the responses that a test expects.
	w.replica = servicetest.Start(t, "sqlite::memory:", func(c *servicetest.Config) { c.Service.Heartbeat = time.Hour })
	w.replace("worker.py", "await asyncio.sleep(1)", "import os\n    while not os.path.exists('finish'): await asyncio.sleep(0.01)")
	return w
}

// connect starts the worker, and returns its first call after WorkStarted.
func (w *workerFixture) connect() workCall {
	address, accept := interceptCalls[fanfarev1.WorkRequest, fanfarev1.WorkResponse](w.t, w.replica)
	w.process, w.accept = w.start(address, "worker.py", "orders", "mail"), accept
	return w.acceptWithCredits(4)
}

func (w *workerFixture) acceptWithCredits(credits uint32) workCall {
	w.t.Helper()
	call := w.accept()
	start := call.request()
	require.Equal(w.t, credits, start.GetCredits())
	call.reply(call.submit(start))
	return call
}

func (w *workerFixture) enqueue(payload string) {
	_, err := w.replica.TaskClient.Enqueue(w.t.Context(), &fanfarev1.EnqueueRequest{Channel: "orders", Group: "mail", Payload: []byte(payload)})
	require.NoError(w.t, err)
}

// startFirstTask waits until the worker is running task 1.
func (w *workerFixture) startFirstTask(call workCall) *fanfarev1.TaskClaim {
	w.enqueue("hello")
	response := call.response()
	call.reply(response)
	w.await("task 1: attempt 1")
	return response.GetClaim()
}

func (w *workerFixture) finishHandlers() {
	require.NoError(w.t, os.WriteFile(filepath.Join(w.dir, "finish"), nil, 0o600))
}

func (w *workerFixture) await(pattern string) {
	w.t.Helper()
	awaitOutput(w.t, w.process, pattern)
}

func (w *workerFixture) requireTask(id int, state fanfarev1.TaskState, attempt uint32) {
	w.t.Helper()
	list, err := w.replica.TaskClient.ListTasks(w.t.Context(), &fanfarev1.ListTasksRequest{})
	require.NoError(w.t, err)
	require.Equal(w.t, state, list.GetTasks()[id-1].GetState())
	require.Equal(w.t, attempt, list.GetTasks()[id-1].GetAttempt())
}

func TestWorker_RunsMoreTasksThanSlots(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.finishHandlers()
	w.connect().forwardAll()
	for id := 1; id <= 6; id++ {
		w.enqueue("hello")
		w.await(fmt.Sprintf("task %d: completed", id))
		w.requireTask(id, fanfarev1.TaskState_TASK_STATE_COMPLETED, 1)
	}
	w.enqueue("not UTF-8: \xff")
	w.await("task 7: failed")
}

func TestWorker_ResendsCompletion(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	call := w.connect()
	w.startFirstTask(call)
	w.finishHandlers()
	call.reply(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Result{Result: &fanfarev1.WorkResult{
		RequestId: call.request().GetRequestId(), TaskId: 1, Error: &fanfarev1.Error{Code: int32(codes.Unavailable)},
	}}})
	resent := call.request()
	require.NotNil(t, resent.GetComplete())
	call.submit(resent)

	// The result is lost. A worker that holds a claim must not wait as long as the error asks.
	lost, err := status.New(codes.Unavailable, "retry later").WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(time.Hour)})
	require.NoError(t, err)
	call.end(lost.Err())
	w.acceptWithCredits(3).forwardAll()
	w.await("task 1: already completed")
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_COMPLETED, 1)
}

func TestWorker_TracksTwoClaimsOfOneTask(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	call := w.connect()
	_, err := w.replica.TaskClient.FailTask(t.Context(), &fanfarev1.FailTaskRequest{
		TaskId: 1, LeaseToken: w.startFirstTask(call).GetLeaseToken(), Retry: &fanfarev1.FailTaskRequest_RetryAfter{RetryAfter: durationpb.New(0)},
	})
	require.NoError(t, err)
	call.reply(call.response())
	w.await("task 1: attempt 2")
	call.end(status.Error(codes.Unavailable, "connection lost"))
	w.acceptWithCredits(2).forwardAll()
	w.finishHandlers()
	w.await("task 1: completed")
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_COMPLETED, 2)
}

func TestWorker_ReleasesClaimsWhileStopping(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	call := w.connect()
	w.startFirstTask(call)
	call.forwardAll()
	require.NoError(t, w.process.Signal(syscall.SIGTERM))
	w.await("stopping")
	w.enqueue("late")
	w.await("(?s)(task 2: released.*){3}") // once for each unused credit
	w.finishHandlers()
	require.NoError(t, w.process.AwaitExit(t.Context()))
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_COMPLETED, 1)
	w.requireTask(2, fanfarev1.TaskState_TASK_STATE_WAITING, 0)
	require.NotRegexp(t, "(?s)(task 2: released.*){4}", w.process.Log())
}

// The event loops of Windows inherit add_signal_handler from AbstractEventLoop, where it is not implemented.
func TestWorker_StopsWithoutLoopSignalHandlers(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.replace("worker.py", "import common\n", "import common\ndel asyncio.SelectorEventLoop.add_signal_handler\n")
	call := w.connect()
	w.startFirstTask(call)
	call.forwardAll()
	require.NoError(t, w.process.Signal(syscall.SIGINT))
	w.await("stopping")
	w.finishHandlers()
	require.NoError(t, w.process.AwaitExit(t.Context()))
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_COMPLETED, 1)
}

func TestWorker_ExitsAtSecondSignal(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.startFirstTask(w.connect())
	require.NoError(t, w.process.Signal(syscall.SIGTERM))
	w.await("stopping")
	require.NoError(t, w.process.Signal(syscall.SIGTERM))
	require.EqualError(t, w.process.AwaitExit(t.Context()), "signal: terminated")
}

func TestWorker_ReleasesClaimAfterClosingItsSide(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	call := w.connect()
	w.enqueue("late")
	claim := call.response()
	require.NoError(t, w.process.Signal(syscall.SIGTERM))
	require.ErrorIs(t, call.client.RecvMsg(&fanfarev1.WorkRequest{}), io.EOF)
	call.reply(claim)
	call.forwardAll()
	w.acceptWithCredits(0).forwardAll()
	require.NoError(t, w.process.AwaitExit(t.Context()))
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_WAITING, 0)
}

func TestWorker_ExitsOnPermanentError(t *testing.T) {
	t.Parallel()
	worker := newProject(t).start(servicetest.Start(t, "sqlite::memory:").Addr, "worker.py", "orders", "")
	require.EqualError(t, worker.AwaitExit(t.Context()), "exit status 1")
	require.Contains(t, worker.Log(), "INVALID_ARGUMENT")
}
