//go:build e2e && compat

package stubs

import (
	"testing"

	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestWorker_ReplacesSilentCall(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.replace("common.py", "SILENCE_TIMEOUT = 60", "SILENCE_TIMEOUT = 3")
	w.finishHandlers()
	w.connect()
	w.acceptWithCredits(4).forwardAll()
	w.enqueue("hello")
	w.await("task 1: completed")
}

func TestWorker_ExtendsLease(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.replace("worker.py", "LEASE = 30", "LEASE = 3")
	call := w.connect()
	w.startFirstTask(call)
	for range 4 { // outlasts the first lease
		request := call.request()
		require.NotNil(t, request.GetExtend())
		call.reply(call.submit(request))
	}
	call.forwardAll()
	w.finishHandlers()
	w.await("task 1: completed")
	w.requireTask(1, fanfarev1.TaskState_TASK_STATE_COMPLETED, 1)
}

func TestWorker_StopsHandlerOfCanceledTask(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.replace("worker.py", "LEASE = 30", "LEASE = 3")
	call := w.connect()
	w.startFirstTask(call)
	call.forwardAll()
	_, err := w.replica.TaskClient.CancelTask(t.Context(), &fanfarev1.CancelTaskRequest{TaskId: 1})
	require.NoError(t, err)
	w.await("task 1: lease lost")
}

func TestWorker_StopsHandlerWhenLeaseExpires(t *testing.T) {
	t.Parallel()
	w := newWorkerFixture(t)
	w.replace("worker.py", "LEASE = 30", "LEASE = 1")
	w.startFirstTask(w.connect())
	w.await("task 1: lease lost")
}
