package pgbacklog

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var testGroup = backlog.GroupName{Channel: "c", Group: "g"}

func (s *testStore) mustEnqueue(t testing.TB, task backlog.NewTask) int64 {
	t.Helper()
	result, err := s.Enqueue(t.Context(), task)
	require.NoError(t, err)
	return result.ID
}

func (s *testStore) claimOne(t testing.TB) backlog.Claim {
	t.Helper()
	claims, _, err := s.ClaimTasks(t.Context(), testGroup, 1, time.Hour)
	require.NoError(t, err)
	require.Len(t, claims, 1)
	return claims[0]
}

func (s *testStore) startUpdate(ctx context.Context, c backlog.Claim, action backlog.ClaimAction) <-chan error {
	done := make(chan error, 1)
	update := backlog.ClaimUpdate{ID: c.ID, Group: c.Group, LeaseToken: c.LeaseToken, Action: action, Duration: time.Hour}
	s.UpdateClaim(ctx, update, func(_ backlog.ClaimResult, err error) { done <- err })
	return done
}

// runTaskQueries runs each task query whose cost must not depend on the table's size.
func (s *testStore) runTaskQueries(t *testing.T) {
	t.Helper()
	ctx := t.Context()
	id := s.mustEnqueue(t, backlog.NewTask{Group: testGroup, UniqueKey: rand.Text(), Headers: map[string]string{"é": "ü"}})
	_, err := s.TaskGroup(ctx, id)
	require.NoError(t, err)
	_, err = s.probeTasks(ctx)
	require.NoError(t, err)
	_, err = s.ClaimTask(ctx, id, time.Hour)
	require.NoError(t, err)
	_, err = s.CancelTask(ctx, id)
	require.NoError(t, err)
	_, err = s.RequeueTask(ctx, id)
	require.NoError(t, err)
	claim := s.claimOne(t)
	require.NoError(t, <-s.startUpdate(ctx, claim, backlog.ActionComplete))
	require.Equal(t, &backlog.TaskNotOpenError{ID: claim.ID, State: backlog.TaskCompleted}, <-s.startUpdate(ctx, claim, backlog.ActionComplete))
}

func TestTaskSQL_EnqueueAndComplete(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	s.execute(t, fmt.Sprintf(`grant execute on function fanfare.enqueue, fanfare.enqueue_json, fanfare.enqueue_bytes, fanfare.complete_task to %[1]s;
		grant insert (channel, group_name, payload, content_type, headers, due, max_attempts, unique_key, release_key_on_claim)
		on fanfare.tasks to %[1]s`, appConn.Config().User))
	pgtest.Exec(t, appConn, `begin; select fanfare.enqueue('c', 'g', 'rolled back'); rollback`)
	for _, tt := range []struct{ sql, payload, contentType string }{
		{`select fanfare.enqueue('c', 'g', '\x41é')`, `\x41é`, ""},
		{`select fanfare.enqueue_json('c', 'g', '{"a":1}')`, `{"a": 1}`, "application/json"},
		{`select fanfare.enqueue_bytes('c', 'g', '\x00ff', 'image/png')`, "\x00\xff", "image/png"},
		{`insert into fanfare.tasks (channel, group_name, payload) values ('c', 'g', 'plain')`, "plain", ""},
	} {
		pgtest.Exec(t, appConn, tt.sql)
		claim := s.claimOne(t)
		assert.Equal(t, tt.payload, string(claim.Payload))
		assert.Equal(t, tt.contentType, claim.ContentType)
		assert.Equal(t, backlog.DefaultMaxAttempts, claim.MaxAttempts)
		complete := func(id int64, token string) error {
			_, err := appConn.Exec(t.Context(), `select fanfare.complete_task($1, $2)`, id, token)
			return err
		}
		requireCode(t, complete(claim.ID, "stale"), "FN006") // TASK_NOT_OPEN
		requireCode(t, complete(claim.ID+1, claim.LeaseToken), "FN006")
		require.NoError(t, complete(claim.ID, claim.LeaseToken))
		require.ErrorContains(t, complete(claim.ID, claim.LeaseToken), "TASK_NOT_OPEN")
	}

	for _, sql := range []string{
		`select fanfare.enqueue_json('c', 'g', '1', unique_key => 'k', release_key_on_claim => true)`,
		`insert into fanfare.tasks (channel, group_name, unique_key, release_key_on_claim) values ('c', 'g', 'k', true) on conflict do nothing`,
	} {
		pgtest.Exec(t, appConn, sql+";"+sql)
		assert.Empty(t, s.claimOne(t).UniqueKey)
	}

	const enqueueWithOptionsSQL = `fanfare.enqueue('c', 'g', '', headers => '{"a":"b"}', delay => '1 day', max_attempts => 3, unique_key => 'k')`
	id := pgtest.Query[int64](t, appConn, "select task_id from "+enqueueWithOptionsSQL+" where not duplicate")
	require.Equal(t, id, pgtest.Query[int64](t, appConn, "select task_id from "+enqueueWithOptionsSQL+" where duplicate"))
	tasks, _, err := s.ListTasks(t.Context(), backlog.TaskFilter{State: backlog.TaskWaiting, Limit: 10})
	require.NoError(t, err)
	require.Len(t, tasks, 1)
	assert.Equal(t, map[string]string{"a": "b"}, tasks[0].Headers)
	assert.Equal(t, 24*time.Hour, tasks[0].Due.Sub(tasks[0].Created))
	assert.Equal(t, 3, tasks[0].MaxAttempts)
}

func TestTaskSQL_RejectsInvalidTasks(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	for _, tt := range []struct{ field, args string }{
		{"channel", `'', 'g', ''`}, {"group_name", `'c', null, ''`}, {"payload", `'c', 'g', repeat('x', 1048577)`},
		{"headers", `'c', 'g', '', headers => '[]'`}, {"delay", `'c', 'g', '', delay => '-1s'`}, {"delay", `'c', 'g', '', delay => '366 days'`},
		{"max_attempts", `'c', 'g', '', max_attempts => 1001`}, {"unique_key", `'c', 'g', '', unique_key => chr(10)`},
		{"release_key_on_claim", `'c', 'g', '', unique_key => '', release_key_on_claim => true`},
	} {
		_, err := conn.Exec(t.Context(), "select fanfare.enqueue("+tt.args+")")
		requireErrorContains(t, err, "22023", tt.field) // invalid_parameter_value
	}
	pgtest.Exec(t, conn, `insert into fanfare.tasks (channel, group_name) values ('é', '😀')`)
	for column, values := range map[string][]string{
		"channel":      {`''`, `repeat('é', 128)`},
		"group_name":   {`''`, `E'g\n'`},
		"unique_key":   {`''`},
		"content_type": {`chr(133)`},
		"payload":      {`repeat('x', 4194305)::bytea`},
		"headers":      {`'null'`, `'[]'`, `'{"a":1}'`, `'{"a":null}'`, `'{"a":["b"]}'`, `jsonb_build_object('a', repeat('x', 8192))`},
		"due":          {`'infinity'`, `'-infinity'`, `'10000-01-02'`},
		"created":      {`'infinity'`},
		"state":        {`'other'`, `'dead'`},
		"attempt":      {`-1`},
		"max_attempts": {`0`, `1001`},

		"release_key_on_claim": {`true`},
	} {
		for _, value := range values {
			_, err := conn.Exec(t.Context(), "update fanfare.tasks set "+column+" = "+value)
			assert.ErrorContains(t, err, "fanfare: "+column+" must", value)
		}
	}
}

// Even a role with INSERT on every column can store only what fanfare.enqueue would store.
func TestTaskSQL_InsertCannotHarmOtherTasks(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	appConn := dialAsApp(t, s)
	s.execute(t, fmt.Sprintf(`grant insert on fanfare.tasks to %[1]s; create schema evil authorization %[1]s`, appConn.Config().User))
	pgtest.Exec(t, appConn, `create function evil.jsonb_typeof(jsonb) returns text language sql as $$ select 'object' $$;
		set search_path = evil, pg_catalog`)
	copyTasks := func(columns, rows string) error {
		_, err := appConn.PgConn().CopyFrom(t.Context(), strings.NewReader(rows), "copy fanfare.tasks (channel, group_name, "+columns+") from stdin csv")
		return err
	}
	assert.ErrorContains(t, copyTasks("id", "c,g,1000"), "fanfare: id must", "before the session has generated an ID")
	require.NoError(t, copyTasks("payload", "c,g,a\nc,g,b"))
	pgtest.Exec(t, appConn, `insert into fanfare.tasks (channel, group_name) select 'c', 'g' from generate_series(1, 2) n order by -n`)
	for _, tt := range []struct{ columns, values, field string }{
		{"headers", `'[]'`, "headers"},
		{"headers", `jsonb_build_object('a', repeat('<', 8192))`, "headers"},
		{"payload", `repeat('x', 1048577)::bytea`, "payload"},
		{"id", `1001`, "id"}, {"id", `0`, "id"},
		{"state", `'running'`, "state"}, {"state, finished", `'dead', '9000-01-01'`, "state"},
		{"lease_token", `gen_random_uuid()`, "lease_token"}, {"attempt", `1`, "attempt"}, {"last_error", `'x'`, "last_error"},
	} {
		_, err := appConn.Exec(t.Context(), "insert into fanfare.tasks (channel, group_name, "+tt.columns+") overriding system value values ('c', 'g', "+tt.values+")")
		assert.ErrorContains(t, err, "fanfare: "+tt.field+" ", tt.values)
	}
	claims, _, err := s.ClaimTasks(t.Context(), testGroup, 10, time.Hour)
	require.NoError(t, err)
	require.Len(t, claims, 4)

	// A data-only restore sets every column.
	s.execute(t, `insert into fanfare.tasks (id, channel, group_name, state, finished) overriding system value values (2000, 'c', 'g', 'dead', now())`)
	assert.Empty(t, query[[]string](t, s.url, `select array(select proname from pg_proc where pronamespace = 'fanfare'::regnamespace
		and (prorettype = 'trigger'::regtype or prosecdef or proname !~ '^_') and (proconfig::text ~ 'search_path') is not true)`),
		"these entry points use the caller's search_path")
}

// A task that absorbs an enqueue must not start before the enqueuing transaction commits.
func TestTaskSQL_DuplicateDefersClaim(t *testing.T) {
	t.Parallel()
	s, ctx := openStore(t), t.Context()
	const enqueueSQL = `select task_id from fanfare.enqueue('c', 'g', '', delay => '1 hour', unique_key => 'k')`
	id := query[int64](t, s.url, `select task_id from fanfare.enqueue('c', 'g', '', unique_key => 'k')`)
	appConn := pgtest.Dial(t, s.url)
	channel := pgtest.Listen(t, appConn, "_tasks")
	pgtest.Exec(t, appConn, "begin")
	require.Equal(t, id, pgtest.Query[int64](t, appConn, enqueueSQL))
	require.Equal(t, id, query[int64](t, s.url, `select task_id from fanfare.enqueue('c', 'g', '', unique_key => 'k', notify => false)`), "duplicates must not wait for each other")
	claims, _, err := s.ClaimTasks(ctx, testGroup, 1, time.Hour)
	require.NoError(t, err)
	require.Empty(t, claims)
	_, err = pgtest.Dial(t, s.url).Exec(ctx, `select fanfare._change_task($1, 'claim', '1 hour', 'infinity')`, id)
	requireCode(t, err, "55P03") // lock_not_available

	// The commit wakes the workers that skipped the task.
	pgtest.Exec(t, appConn, "notify "+channel+", 'marker'; commit")
	notification, err := appConn.WaitForNotification(ctx)
	require.NoError(t, err)
	require.Equal(t, "g", notification.Payload)

	// A duplicate of a running task does not delay the worker.
	claim := s.claimOne(t)
	pgtest.Exec(t, appConn, "begin")
	require.Equal(t, id, pgtest.Query[int64](t, appConn, enqueueSQL))
	require.NoError(t, <-s.startUpdate(ctx, claim, backlog.ActionExtend))
	require.NoError(t, <-s.startUpdate(ctx, claim, backlog.ActionComplete))
}

// If a claim releases the key after an enqueue has found it in use, the enqueue stores a task.
func TestTaskSQL_EnqueueDuringClaim(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	const enqueueSQL = `select task_id from fanfare.enqueue('c', 'g', '', unique_key => 'k', release_key_on_claim => true)`
	s.execute(t, enqueueSQL)
	replicaConn, appConn := pgtest.Dial(t, s.url), pgtest.Dial(t, s.url)
	pgtest.Exec(t, replicaConn, "begin; select from fanfare.tasks for update") // a claim's first step
	var id int64
	enqueueDone := runConcurrently(1, func(int) error { return appConn.QueryRow(t.Context(), enqueueSQL).Scan(&id) })
	testenv.Eventually(t, "the enqueue to wait for the claim", func() bool {
		return query[bool](t, s.url, `select pg_blocking_pids($1) <> '{}'`, appConn.PgConn().PID())
	})
	pgtest.Exec(t, replicaConn, `select fanfare._claim_tasks('c', 'g', 1, 1, '1 hour', 'infinity'); commit`)
	require.NoError(t, <-enqueueDone)
	require.Equal(t, id, s.claimOne(t).ID)
}

func TestTasks_OpenTransactionDelaysOnlyItsTasks(t *testing.T) {
	t.Parallel()
	for _, endStatement := range []string{"commit", "rollback"} {
		t.Run(endStatement, func(t *testing.T) {
			t.Parallel()
			s, ctx := openStore(t), t.Context()
			s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
			claim := s.claimOne(t)
			// Make the task due again, so that it is eligible to be claimed. The transaction
			// below locks the task, so runTaskQueries must skip it and claim a different task.
			s.execute(t, `update fanfare.tasks set due = created`)
			appConn := pgtest.Dial(t, s.url)
			pgtest.Exec(t, appConn, "begin")
			pgtest.Exec(t, appConn, `select fanfare.complete_task($1, $2), fanfare.enqueue('c', 'g', '', unique_key => 'k')`, claim.ID, claim.LeaseToken)

			extendDone, completeDone := s.startUpdate(ctx, claim, backlog.ActionExtend), s.startUpdate(ctx, claim, backlog.ActionComplete)
			callers := s.cfg.publishConns() + 1
			enqueueDone := runConcurrently(callers, func(int) error {
				_, err := s.Enqueue(ctx, backlog.NewTask{Group: testGroup, UniqueKey: "k"})
				return err
			})
			requeueDone := runConcurrently(callers, func(int) error {
				_, err := s.RequeueTask(ctx, claim.ID)
				return err
			})
			s.runTaskQueries(t)
			require.Zero(t, len(extendDone)+len(completeDone)+len(enqueueDone), "these calls must wait for the transaction to end")

			pgtest.Exec(t, appConn, endStatement)
			var want error
			if endStatement == "commit" {
				want = &backlog.TaskNotOpenError{ID: claim.ID, State: backlog.TaskCompleted}
			}
			require.Equal(t, want, <-extendDone)
			require.Equal(t, want, <-completeDone)
			for range callers {
				require.NoError(t, <-enqueueDone)
				require.ErrorIs(t, <-requeueDone, backlog.ErrTaskNotRequeueable)
			}
			require.Equal(t, 1, pgtest.Query[int](t, appConn, `select count(*) from fanfare.tasks where unique_key = 'k'`))
		})
	}
}

// Updates of the same claim wait in a queue whose length is limited by MaxQueuedFrames. A
// full queue does not block an update of a different claim.
func TestUpdateClaim_LimitsQueuedUpdatesOfSameClaim(t *testing.T) {
	t.Parallel()
	s, ctx := openStoreOn(t, Config{URL: newMigratedDatabase(t), MaxQueuedFrames: 2}), t.Context()
	s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	claim, appConn := s.claimOne(t), pgtest.Dial(t, s.url)
	pgtest.Exec(t, appConn, `begin; select from fanfare.tasks for update`)
	extendDone, completeDone := s.startUpdate(ctx, claim, backlog.ActionExtend), s.startUpdate(ctx, claim, backlog.ActionComplete)
	require.ErrorIs(t, <-s.startUpdate(ctx, claim, backlog.ActionExtend), backlog.ErrPublishQueueFull)
	claim.Group.Group = "other"
	require.ErrorIs(t, <-s.startUpdate(ctx, claim, backlog.ActionExtend), backlog.ErrTaskNotFound)
	pgtest.Exec(t, appConn, "rollback")
	require.NoError(t, <-extendDone)
	require.NoError(t, <-completeDone)
}

// The server counts an update against its caller's quota until done is called. An update that
// stayed queued after that would count against the shared limit only.
func TestUpdateClaim_CanceledUpdateIsNotDoneWhileQueued(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	claim, appConn := s.claimOne(t), pgtest.Dial(t, s.url)
	pgtest.Exec(t, appConn, `begin; select from fanfare.tasks for update`)
	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	firstDone, canceledDone := s.startUpdate(t.Context(), claim, backlog.ActionExtend), s.startUpdate(canceled, claim, backlog.ActionExtend)
	claim.Group.Group = "other"
	require.ErrorIs(t, <-s.startUpdate(t.Context(), claim, backlog.ActionExtend), backlog.ErrTaskNotFound) // a marker
	require.Empty(t, canceledDone)
	pgtest.Exec(t, appConn, "rollback")
	require.NoError(t, <-firstDone)
	require.ErrorIs(t, <-canceledDone, context.Canceled)
}

func TestUpdateClaim_BatchAppliesOnlyCurrentToken(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	id := s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	staleUpdate := &updateRequest{input: backlog.ClaimUpdate{ID: id, Group: testGroup, LeaseToken: "stale", Action: backlog.ActionFailPermanently}}
	currentUpdate := &updateRequest{input: backlog.ClaimUpdate{ID: id, Group: testGroup, LeaseToken: s.claimOne(t).LeaseToken, Action: backlog.ActionComplete}}
	conn, err := s.committer.acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	require.NoError(t, s.commitUpdates(t.Context(), conn, []*updateRequest{staleUpdate, currentUpdate}))
	require.Equal(t, &backlog.TaskNotOpenError{ID: id, State: backlog.TaskCompleted}, staleUpdate.Err)
	require.NoError(t, currentUpdate.Err)
}

func TestEnqueue_BatchIsolatesFailures(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	s.execute(t, `alter table fanfare.tasks add check (unique_key <> 'rejected')`)
	pgtest.Exec(t, pgtest.Dial(t, s.url), `begin; select fanfare.enqueue('c', 'g', '', unique_key => 'locked')`)
	var batch []*enqueueRequest
	for _, key := range []string{"a", "locked", "a", "", "rejected", "b"} {
		batch = append(batch, &enqueueRequest{input: backlog.NewTask{Group: testGroup, UniqueKey: key}})
	}
	conn, err := s.committer.acquire(t.Context())
	require.NoError(t, err)
	defer conn.Release()
	_ = s.tasks.enqueues.commitOrSplit(t.Context(), conn, batch) // each item has its own result
	require.ErrorIs(t, batch[1].Err, errTaskLocked)
	requireCode(t, batch[4].Err, "23514") // check_violation
	require.Equal(t, backlog.Enqueued{ID: batch[0].output.ID, Duplicate: true}, batch[2].output)
	require.Equal(t, []int64{batch[0].output.ID, batch[3].output.ID, batch[5].output.ID},
		query[[]int64](t, s.url, `select array(select id from fanfare.tasks order by id)`))
}

// Two replicas enqueue the same unique keys in opposite orders. They must not deadlock,
// and each key must create exactly one task.
func TestEnqueue_DeduplicatesAcrossReplicas(t *testing.T) {
	t.Parallel()
	const keys = 100
	first := openStore(t)
	replicas := []*testStore{first, openStoreOn(t, first.cfg)}
	var results [2][keys]backlog.Enqueued
	require.NoError(t, publishConcurrently(t.Context(), 2*keys, 1, func(ctx context.Context, caller, _ int) (err error) {
		replica, key := caller%2, caller/2
		if replica == 1 {
			key = keys - 1 - key
		}
		results[replica][key], err = replicas[replica].Enqueue(ctx, backlog.NewTask{Group: testGroup, UniqueKey: fmt.Sprint(key)})
		return err
	}))
	for key, result := range results[0] {
		require.Equal(t, backlog.Enqueued{ID: result.ID, Duplicate: !result.Duplicate}, results[1][key])
	}
}

func TestTaskNotifications(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	pgtest.Listen(t, conn, "_tasks")
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	expectNotification := func(group string) {
		t.Helper()
		notification, err := conn.WaitForNotification(ctx)
		require.NoError(t, err)
		require.Equal(t, group, notification.Payload)
	}

	// None of these enqueues may send a notification.
	silentGroup := backlog.GroupName{Channel: "c", Group: "silent"}
	openStoreOn(t, Config{URL: s.url, DisableTaskNotify: true}).mustEnqueue(t, backlog.NewTask{Group: silentGroup, UniqueKey: "k"})
	s.mustEnqueue(t, backlog.NewTask{Group: silentGroup, UniqueKey: "k"})
	s.mustEnqueue(t, backlog.NewTask{Group: silentGroup, Delay: time.Hour})
	s.execute(t, `select fanfare.enqueue('c', 'silent', '', notify => false)`)
	s.execute(t, `begin; select fanfare.enqueue('c', 'silent', ''); rollback`)

	id := s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	expectNotification("g")
	require.NoError(t, <-s.startUpdate(ctx, s.claimOne(t), backlog.ActionRelease))
	expectNotification("g")
	_, err := s.CancelTask(ctx, id)
	require.NoError(t, err)
	_, err = s.RequeueTask(ctx, id)
	require.NoError(t, err)
	expectNotification("g")
	s.execute(t, `select fanfare.enqueue('c', 'sql', '')`)
	expectNotification("sql")

	// Stall the notifier by occupying every connection slot. Enqueue must still return,
	// and notifications that accumulate for the same group must be merged into one.
	for range taskCallConns {
		s.tasks.statementSlots <- struct{}{}
	}
	s.mustEnqueue(t, backlog.NewTask{Group: backlog.GroupName{Channel: "c", Group: "stalled"}})
	testenv.Eventually(t, "the notifier to dequeue the pending notification", func() bool {
		s.tasks.mu.Lock()
		defer s.tasks.mu.Unlock()
		return len(s.tasks.groupsToNotify) == 0
	})
	for range 3 {
		s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	}
	<-s.tasks.statementSlots
	expectNotification("stalled")
	expectNotification("g")
	s.mustEnqueue(t, backlog.NewTask{Group: backlog.GroupName{Channel: "c", Group: "marker"}})
	expectNotification("marker")
}

func TestEnqueue_SurvivesFailedNotification(t *testing.T) {
	t.Parallel()
	var logs testenv.Logs
	s := openStoreOn(t, Config{URL: newMigratedDatabase(t), Logger: logs.Logger()})
	s.execute(t, "drop function fanfare._notify_channel")
	id := s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	testenv.Eventually(t, "the warning", func() bool { return strings.Contains(logs.String(), "task notification") })
	require.Equal(t, id, s.claimOne(t).ID)
}

func TestProbeTasks_FailsWhileResultsCannotBeStored(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	probe := func() error {
		_, err := s.probeTasks(t.Context())
		return err
	}
	const awaitedReplicationSQL = `select is_called from fanfare.replication_barrier`
	require.NoError(t, probe())
	require.False(t, pgtest.Query[bool](t, conn, awaitedReplicationSQL), "without tasks, a probe must not write")
	s.mustEnqueue(t, backlog.NewTask{Group: testGroup})
	require.NoError(t, probe())
	require.True(t, pgtest.Query[bool](t, conn, awaitedReplicationSQL))
	pgtest.Exec(t, conn, `begin; lock fanfare.tasks in share mode`)
	require.ErrorIs(t, probe(), backlog.ErrUnavailable)
}

func TestEnqueue_IdempotencyKeyIsSharedWithSQL(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	conn := pgtest.Dial(t, s.url)
	const enqueue = `select format('%s %s', task_id, duplicate) from fanfare.enqueue('c', 'g', $1, headers => '{"a": "b"}', idempotency_key => 'k')`
	require.Equal(t, "1 f", pgtest.Query[string](t, conn, enqueue, "x"))
	pgtest.Exec(t, conn, "delete from fanfare.tasks")
	require.Equal(t, "1 t", pgtest.Query[string](t, conn, enqueue, "x"))
	_, err := conn.Exec(t.Context(), enqueue, "y")
	requireCode(t, err, codeKeyConflict)

	result, err := s.Enqueue(t.Context(), backlog.NewTask{
		Group: backlog.GroupName{Channel: "c", Group: "g"}, Payload: []byte("x"), Headers: map[string]string{"a": "b"}, IdempotencyKey: "k",
	})
	require.NoError(t, err)
	require.Equal(t, backlog.Enqueued{ID: 1, Duplicate: true}, result)
}
