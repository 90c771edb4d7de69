package backlogtest

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// RunTasks is like Run for a store that also implements backlog.TaskStore. The store must
// use the default retention periods.
func RunTasks(t *testing.T, open func(t *testing.T) backlog.Store, hooks Hooks) {
	runGroup(t, "Tasks", []test{
		{"content and lease survive a restart", testTaskContent},
		{"claim order and limits", testClaimOrder},
		{"lease expiry and stale lease tokens", testLeases},
		{"last lease expires without a worker", testLastLeaseExpires},
		{"a task that crashes its worker dies alone", testCrashingTask},
		{"leases do not expire just after an outage", testLeasesAfterOutage},
		{"claim updates", testClaimUpdates},
		{"backoff", testBackoff},
		{"claim, requeue and cancel in each state", testTaskStates},
		{"unique keys", testUniqueKeys},
		{"unique key released on claim", testReleaseKeyOnClaim},
		{"idempotency keys", testTaskIdempotencyKeys},
		{"concurrent workers", testConcurrentWorkers},
		{"listing tasks and groups", testTaskLists},
		{"summary", testTaskSummary},
		{"retention", testTaskRetention},
		{"rejected calls", testRejectedTaskCalls},
	}, open, hooks)
}

// lease is the lease duration that the tests use. It is too long to expire during a test.
// Tests simulate the passage of time with Hooks.AgeTasks.
const lease = time.Hour

var (
	emailsGroup     = backlog.GroupName{Channel: "jobs", Group: "emails"}
	reportsGroup    = backlog.GroupName{Channel: "jobs", Group: "reports"}
	newsEmailsGroup = backlog.GroupName{Channel: "news", Group: "emails"}
	taskStates      = []backlog.TaskState{backlog.TaskWaiting, backlog.TaskRunning, backlog.TaskCompleted, backlog.TaskDead, backlog.TaskCanceled}
)

func testTaskContent(h *harness) {
	task := backlog.NewTask{
		Group: backlog.GroupName{Channel: `c'"\`, Group: "größe %"}, Payload: []byte{0, 0xff, '\n'}, ContentType: "a/b",
		Headers: map[string]string{"trace": "<é>\n"}, MaxAttempts: 3, UniqueKey: "key",
	}
	id := h.enqueue(task)
	claim := h.claimTask(id)
	h.Store = h.hooks.Reopen(h.T, h.Store)
	want := backlog.Task{
		ID: id, Group: task.Group, Payload: task.Payload, ContentType: "a/b", Headers: task.Headers, UniqueKey: "key",
		State: backlog.TaskRunning, Attempt: 1, MaxAttempts: 3, Created: claim.Created, Due: claim.Due,
	}
	assert.Equal(h, want, claim.Task)
	assert.Equal(h, want, h.task(id))
	group, err := h.tasks().TaskGroup(h.context(), id)
	require.NoError(h, err)
	assert.Equal(h, task.Group, group)
	h.updateClaim(claim, backlog.ActionComplete, 0)

	emptyTask := h.task(h.enqueue(backlog.NewTask{Group: emailsGroup, Headers: map[string]string{}}))
	assert.Empty(h, emptyTask.Payload)
	assert.Nil(h, emptyTask.Headers)
	assert.Equal(h, backlog.DefaultMaxAttempts, emptyTask.MaxAttempts)
}

func testClaimOrder(h *harness) {
	lateID := h.enqueue(backlog.NewTask{Group: emailsGroup, Delay: lease / 2})
	earlyID := h.enqueue(backlog.NewTask{Group: emailsGroup, Delay: lease / 4})
	h.enqueue(backlog.NewTask{Group: newsEmailsGroup})
	var smallIDs, largeIDs []int64
	for range 3 {
		smallIDs = append(smallIDs, h.enqueue(backlog.NewTask{Group: emailsGroup}))
		largeIDs = append(largeIDs, h.enqueue(backlog.NewTask{Group: reportsGroup, Payload: make([]byte, backlog.MaxClaimBytes/2)}))
	}
	h.expectClaims(emailsGroup, 2, true, smallIDs[:2]...)
	h.expectClaims(emailsGroup, 2, false, smallIDs[2])
	h.ageTasks(lease / 2)
	h.expectClaims(emailsGroup, 10, false, earlyID, lateID)
	h.expectClaims(reportsGroup, 10, true, largeIDs[:2]...)
	h.expectTasks(backlog.TaskFilter{Group: reportsGroup.Group, Limit: 10}, true, largeIDs[:2]...)
}

func testLeases(h *harness) {
	id := h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 2})
	// Make the task overdue, to verify that its lease starts at the claim and not at the
	// due time.
	h.ageTasks(2 * lease)
	firstClaim := h.expectClaims(emailsGroup, 10, false, id)[0]
	h.expectClaims(emailsGroup, 10, false)
	h.ageTasks(lease)
	// An expired lease can still be extended if no other worker has claimed the task.
	h.updateClaim(firstClaim, backlog.ActionExtend, lease)
	h.expectClaims(emailsGroup, 10, false)

	h.ageTasks(lease)
	secondClaim := h.expectClaims(emailsGroup, 10, false, id)[0]
	assert.Equal(h, 2, secondClaim.Attempt)
	for _, action := range []backlog.ClaimAction{backlog.ActionComplete, backlog.ActionExtend, backlog.ActionFail, backlog.ActionRelease} {
		h.expectNotOpen(errorOf(h.tryUpdateClaim(firstClaim, action, lease)), backlog.TaskRunning)
	}
	h.ageTasks(lease)
	nextID := h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 2})
	h.expectClaims(emailsGroup, 10, false, nextID)
	h.expectNotOpen(errorOf(h.tryUpdateClaim(secondClaim, backlog.ActionComplete, 0)), backlog.TaskDead)
	assert.NotEmpty(h, h.task(id).LastError)

	// Claims by ID treat expired leases in the same way.
	h.ageTasks(lease)
	h.claimTask(nextID)
	h.ageTasks(lease)
	h.expectNotOpen(errorOf(h.tasks().ClaimTask(h.context(), nextID, lease)), backlog.TaskDead)
	assert.Equal(h, backlog.TaskDead, h.task(nextID).State)
}

func testClaimUpdates(h *harness) {
	const duration, sanitizedError = 3 * time.Hour, "failed \uFFFD \uFFFD"
	for _, tt := range []struct {
		action               backlog.ClaimAction
		maxAttempts, attempt int
		state                backlog.TaskState
		delay                time.Duration
		lastError            string
	}{
		{backlog.ActionComplete, 1, 1, backlog.TaskCompleted, 0, ""},
		{backlog.ActionExtend, 1, 1, backlog.TaskRunning, duration, ""},
		{backlog.ActionFail, 1, 1, backlog.TaskDead, 0, sanitizedError},
		{backlog.ActionRetryAfter, 1, 1, backlog.TaskDead, 0, sanitizedError},
		{backlog.ActionRetryAfter, 2, 1, backlog.TaskWaiting, duration, sanitizedError},
		{backlog.ActionFailPermanently, 2, 1, backlog.TaskDead, 0, sanitizedError},
		{backlog.ActionRelease, 1, 0, backlog.TaskWaiting, 0, ""},
	} {
		claim := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: tt.maxAttempts}))
		result := h.updateClaim(claim, tt.action, duration)
		task := h.task(claim.ID)
		assert.Equal(h, backlog.ClaimResult{State: tt.state, Due: task.Due}, result, tt.action)
		assert.Equal(h, []any{tt.state, tt.attempt, tt.lastError}, []any{task.State, task.Attempt, task.LastError}, tt.action)
		updatedAt := task.Finished
		if tt.state == backlog.TaskWaiting || tt.state == backlog.TaskRunning {
			assert.Zero(h, task.Finished, tt.action)
			updatedAt = task.Due.Add(-tt.delay)
		}
		assert.WithinRange(h, updatedAt, task.Created, h.storeTime(), tt.action)
		if tt.state != backlog.TaskRunning {
			h.expectNotOpen(errorOf(h.tryUpdateClaim(claim, backlog.ActionComplete, 0)), tt.state)
		}
	}
}

func testBackoff(h *harness) {
	id := h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: backlog.MaxAttempts})
	for i := range 14 {
		delay := min(time.Second<<i, time.Hour)
		claim := h.claimTask(id)
		result := h.updateClaim(claim, backlog.ActionFail, 0)
		assert.WithinRange(h, result.Due, claim.Due.Add(delay-lease), h.storeTime().Add(delay+delay/4), "attempt %d", i+1)
	}
}

func testTaskStates(h *harness) {
	for _, state := range taskStates {
		id := h.createTaskInState(backlog.NewTask{Group: emailsGroup, Delay: lease}, state)
		if state != backlog.TaskWaiting {
			h.expectNotOpen(errorOf(h.tasks().ClaimTask(h.context(), id, lease)), state)
		}
		task, err := h.tasks().RequeueTask(h.context(), id)
		if state == backlog.TaskDead || state == backlog.TaskCanceled {
			require.NoError(h, err)
			assert.Equal(h, h.task(id), task)
			assert.Zero(h, task.Finished)
			assert.Equal(h, 1, h.expectClaims(emailsGroup, 10, false, id)[0].Attempt)
		} else {
			assert.ErrorIs(h, err, backlog.ErrTaskNotRequeueable, state)
		}

		task, err = h.tasks().CancelTask(h.context(), h.createTaskInState(backlog.NewTask{Group: emailsGroup}, state))
		if state == backlog.TaskCompleted {
			h.expectNotOpen(err, state)
			continue
		}
		require.NoError(h, err)
		assert.Equal(h, backlog.TaskCanceled, task.State)
		h.expectClaims(emailsGroup, 10, false)
	}
	claim := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup}))
	require.NoError(h, errorOf(h.tasks().CancelTask(h.context(), claim.ID)))
	h.expectNotOpen(errorOf(h.tryUpdateClaim(claim, backlog.ActionExtend, lease)), backlog.TaskCanceled)
}

func testTaskIdempotencyKeys(h *harness) {
	expectDuplicate := func(task backlog.NewTask, id int64) {
		h.Helper()
		result, err := h.tasks().Enqueue(h.context(), task)
		require.NoError(h, err)
		assert.Equal(h, backlog.Enqueued{ID: id, Duplicate: true}, result)
	}
	task := backlog.NewTask{Group: emailsGroup, Payload: []byte("receipt"), UniqueKey: "unique", IdempotencyKey: "order"}
	id := h.enqueue(task)
	// This key's result is the existing task, so its retry must not store one either.
	merged := task
	merged.IdempotencyKey, merged.GeneratedKey = "generated", true
	expectDuplicate(merged, id)
	h.updateClaim(h.claimTask(id), backlog.ActionComplete, 0)
	expectDuplicate(merged, id)
	task.Headers = map[string]string{"traceparent": "of the retry"}
	expectDuplicate(task, id)

	task.Payload = []byte("other")
	assert.Equal(h, &backlog.TaskKeyConflictError{ID: id}, errorOf(h.tasks().Enqueue(h.context(), task)))
	h.publish(keyed(streamName(emailsGroup.Channel, emailsGroup.Group), "order", "a frame's key is separate"))

	task.Group, task.UniqueKey = reportsGroup, ""
	results := inParallel(20, func(int) backlog.Enqueued {
		result, err := h.tasks().Enqueue(h.context(), task)
		assert.NoError(h, err)
		return result
	})
	repeat := backlog.Enqueued{ID: results[0].ID, Duplicate: true}
	assert.Len(h, slices.DeleteFunc(results, func(r backlog.Enqueued) bool { return r == repeat }), 1)
	h.expectClaims(emailsGroup, 10, false)
}

func testUniqueKeys(h *harness) {
	for _, state := range taskStates {
		task := backlog.NewTask{Group: emailsGroup, UniqueKey: string(state)}
		id := h.createTaskInState(task, state)
		secondResult, err := h.tasks().Enqueue(h.context(), task)
		require.NoError(h, err)
		assert.Equal(h, h.task(id).Finished.IsZero(), secondResult.Duplicate, state)
		assert.Equal(h, secondResult.Duplicate, secondResult.ID == id, state)
		assert.ErrorIs(h, errorOf(h.tasks().RequeueTask(h.context(), id)), backlog.ErrTaskNotRequeueable, state)
	}
	h.enqueue(backlog.NewTask{Group: newsEmailsGroup, UniqueKey: "waiting"})

	results := inParallel(20, func(int) backlog.Enqueued {
		result, err := h.tasks().Enqueue(h.context(), backlog.NewTask{Group: reportsGroup, UniqueKey: "waiting"})
		assert.NoError(h, err)
		return result
	})
	counts := map[backlog.Enqueued]int{}
	for _, result := range results {
		counts[result]++
	}
	assert.Equal(h, map[backlog.Enqueued]int{{ID: results[0].ID}: 1, {ID: results[0].ID, Duplicate: true}: 19}, counts)
}

func testReleaseKeyOnClaim(h *harness) {
	task := backlog.NewTask{Group: emailsGroup, UniqueKey: "k", ReleaseKeyOnClaim: true}
	expectDuplicateOf := func(id int64) {
		result, err := h.tasks().Enqueue(h.context(), task)
		require.NoError(h, err)
		assert.Equal(h, backlog.Enqueued{ID: id, Duplicate: true}, result)
	}
	firstID := h.enqueue(task)
	expectDuplicateOf(firstID)
	first := h.expectClaims(emailsGroup, 10, false, firstID)[0]
	assert.Empty(h, first.UniqueKey)
	second := h.claimTask(h.enqueue(task))

	// Neither a retry nor a requeue takes the key back from a newer task.
	thirdID := h.enqueue(backlog.NewTask{Group: emailsGroup, UniqueKey: "k"})
	h.updateClaim(first, backlog.ActionFail, 0)
	h.updateClaim(second, backlog.ActionFailPermanently, 0)
	require.NoError(h, errorOf(h.tasks().RequeueTask(h.context(), second.ID)))
	expectDuplicateOf(thirdID)
	// The duplicate did not change the existing task's setting.
	assert.Equal(h, "k", h.claimTask(thirdID).UniqueKey)
}

func testConcurrentWorkers(h *harness) {
	ids := inParallel(40, func(i int) int64 {
		result, err := h.tasks().Enqueue(h.context(), backlog.NewTask{Group: emailsGroup, Payload: []byte{byte(i)}})
		assert.NoError(h, err)
		return result.ID
	})
	claims := slices.Concat(inParallel(4, func(int) (workerClaims []backlog.Claim) {
		for {
			claims, more, err := h.tasks().ClaimTasks(h.context(), emailsGroup, 3, lease)
			assert.NoError(h, err)
			assert.LessOrEqual(h, len(claims), 3)
			if workerClaims = append(workerClaims, claims...); !more {
				return workerClaims
			}
		}
	})...)
	require.Len(h, claims, len(ids))
	// Complete each task twice, concurrently. Exactly one call must succeed, even if the
	// store batches both calls into one transaction.
	errs := inParallel(2*len(claims), func(i int) error { return errorOf(h.tryUpdateClaim(claims[i/2], backlog.ActionComplete, 0)) })
	for i, claim := range claims {
		assert.Equal(h, ids[claim.Payload[0]], claim.ID)
		assert.Contains(h, errs[2*i:2*i+2], nil)
		h.expectNotOpen(cmp.Or(errs[2*i], errs[2*i+1]), backlog.TaskCompleted)
	}
}

func testTaskLists(h *harness) {
	var ids []int64
	for _, state := range taskStates {
		ids = append(ids, h.createTaskInState(backlog.NewTask{Group: emailsGroup, Delay: lease}, state))
	}
	oldestID := h.enqueue(backlog.NewTask{Group: emailsGroup})
	h.ageTasks(2 * lease)
	uppercaseGroup := backlog.GroupName{Channel: "jobs", Group: "Z"} // "Z" sorts before "emails" in byte order.
	delayedID := h.enqueue(backlog.NewTask{Group: uppercaseGroup, Delay: lease})
	newsID := h.createTaskInState(backlog.NewTask{Group: newsEmailsGroup}, backlog.TaskDead)

	h.expectTasks(backlog.TaskFilter{Limit: 5}, true, ids...)
	h.expectTasks(backlog.TaskFilter{AfterID: ids[4], Limit: 3}, false, oldestID, delayedID, newsID)
	h.expectTasks(backlog.TaskFilter{Channel: "news", Limit: 9}, false, newsID)
	h.expectTasks(backlog.TaskFilter{Group: "Z", Limit: 9}, false, delayedID)
	h.expectTasks(backlog.TaskFilter{State: backlog.TaskDead, Limit: 9}, false, ids[3], newsID)
	h.expectTasks(backlog.TaskFilter{Channel: "jobs", Group: "emails", State: backlog.TaskWaiting, Limit: 9}, false, ids[0], oldestID)

	list := func(channel string, after backlog.GroupName, limit int) []backlog.GroupStats {
		groups, err := h.tasks().ListGroups(h.context(), channel, after, limit)
		require.NoError(h, err)
		for i := range groups {
			groups[i].OldestWaitingAge = groups[i].OldestWaitingAge.Round(lease)
		}
		return groups
	}
	want := []backlog.GroupStats{
		{Group: uppercaseGroup, Waiting: 1},
		{Group: emailsGroup, Waiting: 2, Running: 1, Completed: 1, Dead: 1, Canceled: 1, OldestWaitingID: oldestID, OldestWaitingAge: 2 * lease},
		{Group: newsEmailsGroup, Dead: 1},
	}
	assert.Equal(h, want, list("", backlog.GroupName{}, 9))
	assert.Equal(h, want[1:2], list("", uppercaseGroup, 1))
	assert.Equal(h, want[:2], list("jobs", backlog.GroupName{}, 9))
	assert.Equal(h, want[2:], list("news", uppercaseGroup, 9))
	assert.Empty(h, list("jobs", emailsGroup, 9))

	// A task is retrying from its first failure until it finishes.
	expectRetrying := func(ids ...int64) {
		h.expectTasks(backlog.TaskFilter{Retrying: true, Limit: 9}, false, ids...)
		assert.EqualValues(h, len(ids), list("jobs", uppercaseGroup, 1)[0].Retrying)
	}
	h.updateClaim(h.claimTask(oldestID), backlog.ActionFail, 0)
	expectRetrying(oldestID)
	h.ageTasks(lease)
	claim := h.claimTask(oldestID)
	expectRetrying(oldestID)
	h.updateClaim(claim, backlog.ActionComplete, 0)
	expectRetrying()
}

func testTaskSummary(h *harness) {
	summarize := func() backlog.TaskSummary {
		summary, err := h.tasks().TaskSummary(h.context())
		require.NoError(h, err)
		return summary
	}
	assert.Zero(h, summarize())
	h.enqueue(backlog.NewTask{Group: emailsGroup, Delay: 9 * lease})
	h.createTaskInState(backlog.NewTask{Group: emailsGroup}, backlog.TaskCompleted)
	h.createTaskInState(backlog.NewTask{Group: reportsGroup}, backlog.TaskRunning)
	assert.Zero(h, summarize(), "no task is due")

	h.createTaskInState(backlog.NewTask{Group: emailsGroup}, backlog.TaskDead)
	waitingID := h.enqueue(backlog.NewTask{Group: newsEmailsGroup})
	h.ageTasks(3 * lease)
	assert.Equal(h, 3*lease, summarize().OldestDueAge.Round(lease))
	h.updateClaim(h.claimTask(waitingID), backlog.ActionFailPermanently, 0)
	assert.Equal(h, 2*lease, summarize().OldestDueAge.Round(lease), "a task whose lease has expired counts as due")
	assert.WithinDuration(h, h.task(waitingID).Finished, summarize().LastDead, 0)
}

func testCrashingTask(h *harness) {
	var ids []int64
	for range 4 {
		ids = append(ids, h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 5}))
	}
	crashing := ids[1]
	// Until the last attempt, a worker that is killed repeatedly costs no throughput.
	for range 4 {
		h.expectClaims(emailsGroup, 4, true, ids...)
		h.ageTasks(lease)
	}
	for _, id := range ids {
		claim := h.expectClaims(emailsGroup, 4, false, id)[0]
		// Only the suspects wait.
		unrelated := h.enqueue(backlog.NewTask{Group: emailsGroup})
		h.updateClaim(h.expectClaims(emailsGroup, 4, false, unrelated)[0], backlog.ActionComplete, 0)
		if id == crashing {
			h.ageTasks(lease)
			h.hooks.Sweep(h.T, h.Store)
		} else {
			h.updateClaim(claim, backlog.ActionComplete, 0)
		}
	}
	h.expectTasks(backlog.TaskFilter{State: backlog.TaskDead, Limit: 9}, false, crashing)
}

func testLastLeaseExpires(h *harness) {
	last := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 1}))
	retryable := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 2}))
	h.ageTasks(lease)
	unexpired := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 1}))
	h.hooks.Sweep(h.T, h.Store)
	h.expectTasks(backlog.TaskFilter{State: backlog.TaskRunning, Limit: 9}, false, retryable.ID, unexpired.ID)
	assert.Equal(h, "lease expired", h.task(last.ID).LastError)
	assert.NotZero(h, h.task(last.ID).Finished)
	h.expectNotOpen(errorOf(h.tryUpdateClaim(last, backlog.ActionComplete, 0)), backlog.TaskDead)
	require.NoError(h, errorOf(h.tasks().RequeueTask(h.context(), last.ID)))
}

func testLeasesAfterOutage(h *harness) {
	last := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup, MaxAttempts: 1}))
	retryable := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup}))
	h.ageTasks(lease)
	// The store last reached its database an hour ago, and has yet to notice that it is back.
	guard, now := h.hooks.LeaseExpiry(h.Store), h.storeTime()
	for age := time.Hour + time.Minute; age >= time.Hour; age -= time.Second {
		guard.Observe(now.Add(-age))
	}
	expectOnlyWaitingTasksRun := func() {
		h.hooks.Sweep(h.T, h.Store)
		h.expectClaims(emailsGroup, 10, false, h.enqueue(backlog.NewTask{Group: emailsGroup}))
		h.expectNotOpen(errorOf(h.tasks().ClaimTask(h.context(), retryable.ID, lease)), backlog.TaskRunning)
	}
	expectOnlyWaitingTasksRun()
	require.Eventually(h, func() bool { return guard.Deadline().IsZero() }, time.Minute, 10*time.Millisecond, "a probe starts the grace period")
	expectOnlyWaitingTasksRun()
	h.updateClaim(last, backlog.ActionComplete, 0)
	h.updateClaim(retryable, backlog.ActionComplete, 0)
}

func testTaskRetention(h *harness) {
	var ids []int64
	for _, state := range taskStates {
		ids = append(ids, h.createTaskInState(backlog.NewTask{Group: emailsGroup}, state))
	}
	expectRemainingAfter := func(d time.Duration, want ...int64) {
		h.ageTasks(d)
		h.hooks.Sweep(h.T, h.Store)
		h.expectTasks(backlog.TaskFilter{Limit: 9}, false, want...)
	}
	expectRemainingAfter(backlog.DefaultTaskRetention-time.Hour, ids...)
	expectRemainingAfter(2*time.Hour, ids[0], ids[1], ids[3]) // the waiting, running and dead tasks
	expectRemainingAfter(backlog.DefaultDeadTaskRetention-backlog.DefaultTaskRetention, ids[0], ids[1])
	assert.Greater(h, h.enqueue(backlog.NewTask{Group: emailsGroup}), ids[4], "IDs must not be reused")
}

func testRejectedTaskCalls(h *harness) {
	s, ctx := h.tasks(), h.context()
	claim := h.claimTask(h.enqueue(backlog.NewTask{Group: emailsGroup}))
	complete := func(id int64, group backlog.GroupName, token string) error {
		return errorOf(h.tryUpdateClaim(backlog.Claim{Task: backlog.Task{ID: id, Group: group}, LeaseToken: token}, backlog.ActionComplete, 0))
	}
	errorsForTaskID := func(id int64) []error {
		return []error{errorOf(s.ClaimTask(ctx, id, lease)), errorOf(s.TaskGroup(ctx, id)), errorOf(s.RequeueTask(ctx, id)),
			errorOf(s.CancelTask(ctx, id)), complete(id, emailsGroup, claim.LeaseToken)}
	}
	for i, err := range append(errorsForTaskID(claim.ID+1), complete(claim.ID, reportsGroup, claim.LeaseToken), complete(claim.ID, newsEmailsGroup, claim.LeaseToken)) {
		assert.ErrorIs(h, err, backlog.ErrTaskNotFound, "call %d", i)
	}
	h.expectNotOpen(complete(claim.ID, emailsGroup, "malformed"), backlog.TaskRunning)

	enqueue := func(task backlog.NewTask) error {
		task.Group = cmp.Or(task.Group, emailsGroup)
		return errorOf(s.Enqueue(ctx, task))
	}
	_, _, limitErr := s.ClaimTasks(ctx, emailsGroup, backlog.MaxClaimTasks+1, lease)
	_, _, stateErr := s.ListTasks(ctx, backlog.TaskFilter{State: "done", Limit: 1})
	for field, errs := range map[string][]error{
		"task_id":      errorsForTaskID(0),
		"channel":      {enqueue(backlog.NewTask{Group: backlog.GroupName{Group: "g"}}), enqueue(backlog.NewTask{Group: backlog.GroupName{Channel: "fanfare.x", Group: "g"}})},
		"group":        {enqueue(backlog.NewTask{Group: backlog.GroupName{Channel: "c"}})},
		"payload":      {enqueue(backlog.NewTask{Payload: make([]byte, backlog.DefaultMaxFrameBytes+1)})},
		"content_type": {enqueue(backlog.NewTask{ContentType: "\n"})},
		"headers":      {enqueue(backlog.NewTask{Headers: map[string]string{"a": "\x00"}}), enqueue(backlog.NewTask{Headers: map[string]string{"fanfare.x": ""}})},
		"delay":        {enqueue(backlog.NewTask{Delay: -1}), enqueue(backlog.NewTask{Delay: backlog.MaxTaskDelay + 1})},
		"max_attempts": {enqueue(backlog.NewTask{MaxAttempts: backlog.MaxAttempts + 1})},
		"unique_key":   {enqueue(backlog.NewTask{UniqueKey: strings.Repeat("k", backlog.MaxUniqueKeyBytes+1)})},
		"lease":        {errorOf(s.ClaimTask(ctx, claim.ID, backlog.MinLease-1)), errorOf(h.tryUpdateClaim(claim, backlog.ActionExtend, backlog.MaxLease+1))},
		"lease_token":  {complete(claim.ID, emailsGroup, ""), complete(claim.ID, emailsGroup, "\x00")},
		"retry_after":  {errorOf(h.tryUpdateClaim(claim, backlog.ActionRetryAfter, -1))},
		"action":       {errorOf(h.tryUpdateClaim(claim, "", 0))},
		"limit":        {limitErr},
		"state":        {stateErr},
		"page_size":    {errorOf(s.ListGroups(ctx, "", backlog.GroupName{}, 0))},
		"page_token":   {errorOf(s.ListGroups(ctx, "", backlog.GroupName{Channel: "\xff"}, 1))},

		"release_key_on_claim": {enqueue(backlog.NewTask{ReleaseKeyOnClaim: true})},
	} {
		for _, err := range errs {
			assert.Equal(h, field, requireErrorAs[*backlog.LimitError](h, field, err).Field)
		}
	}
	canceledCtx, cancel := context.WithCancel(ctx)
	cancel()
	assert.ErrorIs(h, errorOf(s.Enqueue(canceledCtx, backlog.NewTask{Group: emailsGroup})), context.Canceled)
	h.expectTasks(backlog.TaskFilter{Limit: 9}, false, claim.ID)
	assert.Equal(h, claim.Task, h.task(claim.ID))
}

func (h *harness) tasks() backlog.TaskStore { return h.Store.(backlog.TaskStore) }

func (h *harness) ageTasks(d time.Duration) { h.hooks.AgeTasks(h.T, h.Store, d) }

// storeTime reads the store's clock by enqueuing a task.
func (h *harness) storeTime() time.Time {
	return h.task(h.enqueue(backlog.NewTask{Group: reportsGroup})).Created
}

func (h *harness) enqueue(task backlog.NewTask) int64 {
	result, err := h.tasks().Enqueue(h.context(), task)
	require.NoError(h, err)
	require.False(h, result.Duplicate)
	return result.ID
}

func (h *harness) createTaskInState(task backlog.NewTask, state backlog.TaskState) int64 {
	id := h.enqueue(task)
	switch state {
	case backlog.TaskRunning:
		h.claimTask(id)
	case backlog.TaskCompleted:
		h.updateClaim(h.claimTask(id), backlog.ActionComplete, 0)
	case backlog.TaskDead:
		h.updateClaim(h.claimTask(id), backlog.ActionFailPermanently, 0)
	case backlog.TaskCanceled:
		require.NoError(h, errorOf(h.tasks().CancelTask(h.context(), id)))
	}
	return id
}

func (h *harness) task(id int64) backlog.Task {
	tasks, _, err := h.tasks().ListTasks(h.context(), backlog.TaskFilter{AfterID: id - 1, Limit: 1})
	require.NoError(h, err)
	require.Len(h, tasks, 1)
	require.Equal(h, id, tasks[0].ID)
	return tasks[0]
}

func (h *harness) claimTask(id int64) backlog.Claim {
	claim, err := h.tasks().ClaimTask(h.context(), id, lease)
	require.NoError(h, err)
	return claim
}

// tryUpdateClaim calls UpdateClaim and waits for the result. The update's Error field
// contains a NUL and invalid UTF-8, which stores must replace with U+FFFD.
func (h *harness) tryUpdateClaim(claim backlog.Claim, action backlog.ClaimAction, d time.Duration) (result backlog.ClaimResult, err error) {
	update := backlog.ClaimUpdate{ID: claim.ID, Group: claim.Group, LeaseToken: claim.LeaseToken, Action: action, Duration: d, Error: "failed \x00 \xff"}
	done := make(chan struct{})
	h.tasks().UpdateClaim(h.context(), update, func(r backlog.ClaimResult, e error) {
		result, err = r, e
		close(done)
	})
	<-done
	return result, err
}

func (h *harness) updateClaim(claim backlog.Claim, action backlog.ClaimAction, d time.Duration) backlog.ClaimResult {
	result, err := h.tryUpdateClaim(claim, action, d)
	require.NoError(h, err, action)
	return result
}

func (h *harness) expectClaims(group backlog.GroupName, limit int, wantMore bool, want ...int64) []backlog.Claim {
	claims, more, err := h.tasks().ClaimTasks(h.context(), group, limit, lease)
	require.NoError(h, err)
	var ids []int64
	for _, claim := range claims {
		ids = append(ids, claim.ID)
	}
	require.Equal(h, want, ids)
	assert.Equal(h, wantMore, more)
	return claims
}

func (h *harness) expectTasks(filter backlog.TaskFilter, wantMore bool, want ...int64) {
	tasks, more, err := h.tasks().ListTasks(h.context(), filter)
	require.NoError(h, err)
	var ids []int64
	for _, task := range tasks {
		ids = append(ids, task.ID)
	}
	assert.Equal(h, want, ids)
	assert.Equal(h, wantMore, more)
}

// expectNotOpen asserts that err is a TaskNotOpenError with the given state. That error
// means the task has finished or is not leased to the caller.
func (h *harness) expectNotOpen(err error, state backlog.TaskState) {
	assert.Equal(h, state, requireErrorAs[*backlog.TaskNotOpenError](h, string(state), err).State)
}

func errorOf[T any](_ T, err error) error { return err }

// inParallel calls fn concurrently for 0 to n-1 and returns the results in that order.
func inParallel[T any](n int, fn func(i int) T) []T {
	results := make([]T, n)
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() { results[i] = fn(i) })
	}
	calls.Wait()
	return results
}
