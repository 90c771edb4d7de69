package sqlitebacklog

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/backlog"
)

var testTask = backlog.NewTask{Group: backlog.GroupName{Channel: "c", Group: "g"}}

func TestTasks_ConfiguredRetention(t *testing.T) {
	t.Parallel()
	cfg := fileConfig(t)
	openRunning(t, Config{Path: cfg.Path, TaskRetention: time.Microsecond}).stop()
	s := openRunning(t, cfg) // uses the saved retention
	task, err := s.Enqueue(t.Context(), testTask)
	require.NoError(t, err)
	_, err = s.CancelTask(t.Context(), task.ID)
	require.NoError(t, err)
	s.sweep(t)
	require.Zero(t, s.countRows(t, "task_contents"))
}

// The cost of these queries must not grow with the number of stored tasks.
func TestTasks_QueryPlans(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath})
	for statement, index := range map[string]string{
		nextDueTaskSQL: "tasks_due", taskByKeySQL: "tasks_unique_key", listGroupTasksSQL: "tasks_state", sweepTasksSQL: "tasks_finished",
	} {
		// The arguments are dummy values for the statements' parameters.
		rows, err := s.reader.QueryContext(t.Context(), "explain query plan "+statement, 1, 1, 1, 1, 1)
		require.NoError(t, err)
		var plan, step string
		for rows.Next() {
			require.NoError(t, rows.Scan(new(int), new(int), new(int), &step))
			plan += step + "\n"
		}
		require.NoError(t, rows.Err())
		require.Contains(t, plan, index)
		require.NotRegexp(t, "SCAN task|TEMP B-TREE", plan)
	}
}

func TestTasks_UpdateClaimSucceedsWhilePublishQueueIsFull(t *testing.T) {
	t.Parallel()
	s := openRunning(t, Config{Path: MemoryPath, MaxQueuedFrames: 1})
	task, err := s.Enqueue(t.Context(), testTask)
	require.NoError(t, err)
	claim, err := s.ClaimTask(t.Context(), task.ID, time.Hour)
	require.NoError(t, err)

	conn, err := s.writer.Conn(t.Context()) // Holding the only write connection blocks commits.
	require.NoError(t, err)
	s.Submit(t.Context(), frame("c", "fills the queue"), func(backlog.Outcome, error) {})
	_, enqueueErr := s.Enqueue(t.Context(), testTask)
	done := make(chan error, 1)
	update := backlog.ClaimUpdate{ID: claim.ID, Group: claim.Group, LeaseToken: claim.LeaseToken, Action: backlog.ActionComplete}
	s.UpdateClaim(t.Context(), update, func(_ backlog.ClaimResult, err error) { done <- err })
	require.NoError(t, conn.Close())
	require.ErrorIs(t, enqueueErr, backlog.ErrPublishQueueFull)
	require.NoError(t, <-done)
}

// database/sql gives a free connection to a random waiter, so a commit that competed with
// every claim would wait longer the more groups a client polls.
func TestTasks_ClaimsDoNotCrowdOutCommits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openRunning(t, Config{Path: MemoryPath})
		synctest.Wait()
		conn, err := s.writer.Conn(t.Context())
		require.NoError(t, err)
		waitsBefore := s.writer.Stats().WaitCount
		var claims errgroup.Group
		for range 20 {
			claims.Go(func() error {
				_, _, err := s.ClaimTasks(t.Context(), testTask.Group, 1, time.Hour)
				return err
			})
		}
		synctest.Wait()
		waiters := s.writer.Stats().WaitCount - waitsBefore
		require.NoError(t, conn.Close())
		require.NoError(t, claims.Wait())
		require.EqualValues(t, 1, waiters)
	})
}

func TestProbeTasks_WritesOnlyWithUnfinishedTasks(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	walSizeAfterProbe := func() int64 {
		_, err := s.probeTasks(t.Context())
		require.NoError(t, err)
		info, err := os.Stat(s.path + "-wal")
		require.NoError(t, err)
		return info.Size()
	}
	size := walSizeAfterProbe()
	require.Equal(t, size, walSizeAfterProbe())
	_, err := s.Enqueue(t.Context(), testTask)
	require.NoError(t, err)
	size = walSizeAfterProbe()
	require.Greater(t, walSizeAfterProbe(), size)
}

func TestTasks_WorkersCanReportAfterRestart(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := openRunning(t, fileConfig(t))
		group := backlog.GroupName{Channel: "c", Group: "g"}
		claim := func() []backlog.Claim {
			claims, _, err := s.ClaimTasks(t.Context(), group, 10, time.Minute)
			require.NoError(t, err)
			return claims
		}
		for _, attempts := range []int{1, 2, 2} {
			_, err := s.Enqueue(t.Context(), backlog.NewTask{Group: group, MaxAttempts: attempts})
			require.NoError(t, err)
		}
		claims := claim()
		s.stop()
		time.Sleep(time.Hour)
		s = s.reopen(t)
		time.Sleep(10 * time.Second)
		require.Empty(t, claim())
		for _, c := range claims[:2] {
			done := make(chan error, 1)
			update := backlog.ClaimUpdate{Group: group, ID: c.ID, LeaseToken: c.LeaseToken, Action: backlog.ActionComplete}
			s.UpdateClaim(t.Context(), update, func(_ backlog.ClaimResult, err error) { done <- err })
			require.NoError(t, <-done)
		}
		time.Sleep(10 * time.Second)
		require.Len(t, claim(), 1, "the abandoned task runs again")
	})
}
