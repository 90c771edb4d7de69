//go:build e2e

package conformance_test

import (
	"net/http"
	"net/http/httptest"
	"path"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// TestEnqueue loses the response to an enqueue, and completes its task before the client can retry.
// That frees a unique key, so only an idempotency key can prevent a second task.
func TestEnqueue(t *testing.T) {
	for name, command := range agentCommands(t) {
		for scenario, test := range map[string]struct {
			idempotencyKey, uniqueKey string
			taskExists, wantDuplicate bool
		}{
			"no key":            {},
			"unique key":        {uniqueKey: "u"},
			"unique key in use": {uniqueKey: "u", taskExists: true, wantDuplicate: true},
			"own key":           {idempotencyKey: "k", wantDuplicate: true},
		} {
			t.Run(name+"/"+scenario, func(t *testing.T) {
				t.Parallel()
				server := servicetest.Start(t, clienttest.MemoryStore)
				if test.taskExists {
					_, err := server.TaskClient.Enqueue(t.Context(), &fanfarev1.EnqueueRequest{Channel: "c", Group: "g", UniqueKey: test.uniqueKey})
					require.NoError(t, err)
				}
				proxy := startFaultProxy(t, server.Addr)
				loseFirstEnqueueResponse(t, proxy, server.TaskClient)
				a := startAgent(t, command, []string{proxy.address}, false, nil)
				enqueue := func(payload string) message {
					a.send(message{
						"op": "enqueue", "id": "e", "channel": "c", "group": "g", "payload": payload,
						"idempotency_key": test.idempotencyKey, "unique_key": test.uniqueKey,
					})
					return a.next("e")
				}

				result := enqueue("")
				require.Equal(t, "result", result.text("event"), result)
				stored, err := server.TaskClient.ListTasks(t.Context(), &fanfarev1.ListTasksRequest{})
				require.NoError(t, err)
				require.Len(t, stored.GetTasks(), 1)
				require.Equal(t, fanfarev1.TaskState_TASK_STATE_COMPLETED, stored.GetTasks()[0].GetState())
				require.Equal(t, strconv.FormatInt(stored.GetTasks()[0].GetId(), 10), result.text("task_id"))
				require.Equal(t, test.wantDuplicate, result["duplicate"])

				next := enqueue("aGk=")
				if test.idempotencyKey != "" {
					require.Equal(t, "ALREADY_EXISTS/KEY_CONFLICT", formatError(next))
					return
				}
				require.Equal(t, false, next["duplicate"], "each call needs a key of its own: %v", next)
				require.NotEqual(t, result.text("task_id"), next.text("task_id"))
			})
		}
	}
}

// loseFirstEnqueueResponse makes the proxy forward the first Enqueue, complete task 1, and reset the call.
func loseFirstEnqueueResponse(t *testing.T, proxy *faultProxy, tasks fanfarev1.TaskServiceClient) {
	var lost atomic.Bool
	proxy.intercept(func(r *http.Request) {
		if path.Base(r.URL.Path) != "Enqueue" || lost.Swap(true) {
			return
		}
		assert.NoError(t, proxy.forward(httptest.NewRecorder(), r.Clone(t.Context())))
		claimed, err := tasks.ClaimTask(t.Context(), &fanfarev1.ClaimTaskRequest{TaskId: 1})
		assert.NoError(t, err)
		_, err = tasks.CompleteTask(t.Context(), &fanfarev1.CompleteTaskRequest{TaskId: 1, LeaseToken: claimed.GetClaim().GetLeaseToken()})
		assert.NoError(t, err)
		panic(http.ErrAbortHandler)
	})
}
