//go:build e2e

package e2e

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// One of four tasks kills the worker process that runs them all. The test restarts the worker, as a
// supervisor would.
func TestTaskCrash_OnlyTheCauseDies(t *testing.T) {
	t.Parallel()
	for name, store := range map[string]string{"PostgreSQL": servicetest.NewPostgreSQL(t).URL, "SQLite": clienttest.MemoryStore} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, address := servicetest.Serve(t, "--store", store, "--task-poll-interval", "100ms")
			client := fanfarev1.NewTaskServiceClient(clienttest.Connect(t, []string{address}))
			const healthy, crashing = "sleep 0.5", "kill -KILL $PPID"
			for _, script := range []string{healthy, crashing, healthy, healthy} {
				_, err := client.Enqueue(t.Context(), &fanfarev1.EnqueueRequest{Channel: "c", Group: "g", Payload: []byte(script), MaxAttempts: 3})
				require.NoError(t, err)
			}
			var worker *servicetest.Process
			var states []fanfarev1.TaskState
			testenv.Eventually(t, "all tasks to finish", func() bool {
				ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				defer cancel()
				if worker == nil || worker.AwaitExit(ctx) != nil && ctx.Err() == nil {
					worker = servicetest.Launch(t, command(t, "task run c g --concurrency 4 --lease 2s --server", address, "--", "sh"))
				}
				response, err := client.ListTasks(t.Context(), &fanfarev1.ListTasksRequest{})
				require.NoError(t, err)
				states = nil
				for _, task := range response.GetTasks() {
					if task.GetFinished() == nil {
						return false
					}
					states = append(states, task.GetState())
				}
				return true
			})
			const completed, dead = fanfarev1.TaskState_TASK_STATE_COMPLETED, fanfarev1.TaskState_TASK_STATE_DEAD
			require.Equal(t, []fanfarev1.TaskState{completed, dead, completed, completed}, states)
		})
	}
}
