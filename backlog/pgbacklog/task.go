package pgbacklog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"github.com/fanfare-io/fanfare/backlog"
)

var _ backlog.TaskStore = (*Store)(nil)

// taskColumns are the columns that scanTask reads.
const taskColumns = `t.id, t.channel, t.group_name, t.payload, t.content_type, t.headers, t.unique_key, t.state,
	t.attempt, t.max_attempts, t.last_error, t.created, t.due, t.finished, t.lease_token::text`

const (
	claimTasksSQL = `select ` + taskColumns + `, c.more
	from fanfare._claim_tasks($1::text, $2::text, $3::int, $4::int, $5::interval, $6::timestamptz) c, lateral (select (c.task).*) t`
	changeTaskSQL = `select ` + taskColumns + `, c.changed
	from fanfare._change_task($1::bigint, $2::text, $3::interval, $4::timestamptz) c, lateral (select (c.task).*) t`
	taskGroupSQL = `select channel, group_name from fanfare._task_group($1::bigint)`
)

// retryingSQL is true for an unfinished task that has failed an attempt. A running task's
// attempt column includes the current attempt.
const retryingSQL = `(state = 'waiting' and attempt > 0 or state = 'running' and attempt > 1)`

// listTasksSQL returns up to $5 tasks and stops once their total size reaches $6 bytes. The
// last column reports whether another task follows.
const listTasksSQL = `
select ` + taskColumns + `, t.more from (
  select p.*, lead(p.id) over w is not null as more, sum(p.size) over w - p.size as preceding_bytes
    from (select *, octet_length(payload) + octet_length(last_error) + coalesce(fanfare._header_bytes(headers), 0) as size
            from fanfare.tasks
           where ($1::text = '' or channel = $1) and ($2::text = '' or group_name = $2) and ($3::text = '' or state = $3) and id > $4::bigint
             and (not $7::boolean or ` + retryingSQL + `)
           order by id limit $5::int + 1) p
  window w as (order by p.id)) t
 where t.preceding_bytes < $6::int order by t.id limit $5`

// listGroupsSQL counts the tasks of the first $4 groups after ($2, $3), up to channel $1 unless that
// is empty. Unfinished tasks come from the tasks_due index, and the others from
// tasks_finished_groups. One index for both would slow every enqueue. An equality on the channel
// would make both scans begin at the channel's first group.
const listGroupsSQL = `
select g.*, coalesce(oldest.id, 0), coalesce(now() - oldest.due, '0')
  from (select channel, group_name, coalesce(waiting, 0), coalesce(running, 0),
               coalesce(completed, 0), coalesce(dead, 0), coalesce(canceled, 0), coalesce(retrying, 0)
          from (select channel, group_name, count(*) filter (where state = 'waiting') as waiting,
                       count(*) filter (where state = 'running') as running, count(*) filter (where ` + retryingSQL + `) as retrying
                  from fanfare.tasks where state in ('waiting', 'running') and ` + groupPageSQL + `) unfinished
          full join (select channel, group_name, count(*) filter (where state = 'completed') as completed,
                            count(*) filter (where state = 'dead') as dead, count(*) filter (where state = 'canceled') as canceled
                       from fanfare.tasks where num_nonnulls(finished) = 1 and ` + groupPageSQL + `) finished using (channel, group_name)
         order by 1, 2 limit $4::int) g
  left join lateral (
    select t.id, t.due from fanfare.tasks t
     where t.channel = g.channel and t.group_name = g.group_name and t.state = 'waiting' and t.due <= now()
     order by t.due, t.id limit 1) oldest on true
 order by 1, 2`

const groupPageSQL = `(channel, group_name) > ($2::text, $3::text) and ($1::text = '' or channel <= $1) group by 1, 2 order by 1, 2 limit $4::int`

// taskSummarySQL returns how long the oldest due task has been due, and when a task last
// became dead (failed permanently). To avoid a table scan, the recursive query reads only
// each group's first entry in the tasks_due index.
const taskSummarySQL = `
with recursive oldest as (
  (select channel, group_name, due from fanfare.tasks where state in ('waiting', 'running') order by 1, 2, 3 limit 1)
  union all
  select t.* from oldest o, lateral (
    select channel, group_name, due from fanfare.tasks
     where state in ('waiting', 'running') and (channel, group_name) > (o.channel, o.group_name) order by 1, 2, 3 limit 1) t)
select greatest(now() - min(due), '0'), (select finished from fanfare.tasks where state = 'dead' order by finished desc limit 1)
  from (select due from oldest limit $1::int) g`

// listSettingsSQL makes PostgreSQL plan each list query with its actual parameter values,
// so that the planner can discard unused filters. It also disables JIT compilation.
const listSettingsSQL = `select set_config('jit', 'off', true), set_config('plan_cache_mode', 'force_custom_plan', true)`

// scanTask reads taskColumns into c, and the boolean column that follows them into flag.
func scanTask(row pgx.Row, c *backlog.Claim, flag *bool) error {
	return row.Scan(&c.ID, &c.Group.Channel, &c.Group.Group, &c.Payload, &c.ContentType, &c.Headers, (*zeronull.Text)(&c.UniqueKey), (*string)(&c.State),
		&c.Attempt, &c.MaxAttempts, &c.LastError, &c.Created, &c.Due, (*zeronull.Timestamptz)(&c.Finished), (*zeronull.Text)(&c.LeaseToken), flag)
}

// ClaimTasks implements backlog.TaskStore. A due task that has no attempts left is marked
// dead and is not returned, but it still counts toward limit and backlog.MaxClaimBytes.
func (s *Store) ClaimTasks(ctx context.Context, group backlog.GroupName, limit int, lease time.Duration) (claims []backlog.Claim, more bool, err error) {
	if err := backlog.ValidateClaimTasks(group, limit, lease); err != nil {
		return nil, false, err
	}
	args := []any{group.Channel, group.Group, limit, backlog.MaxClaimBytes, lease, s.leaseExpiry.Deadline()}
	err = s.fetchTasks(ctx, claimTasksSQL, args, func(rows pgx.Rows) (err error) {
		claims, err = pgx.CollectRows(rows, func(row pgx.CollectableRow) (claim backlog.Claim, err error) {
			err = scanTask(row, &claim, &more)
			return claim, err
		})
		return err
	})
	if err != nil {
		return nil, false, asRetryable(ctx, "claim tasks", err)
	}
	return slices.DeleteFunc(claims, func(c backlog.Claim) bool { return c.State == backlog.TaskDead }), more, nil
}

// fetchTasks is runTaskStatement for a statement that returns the content of tasks.
func (s *Store) fetchTasks(ctx context.Context, sql string, args []any, scan func(pgx.Rows) error) error {
	check := &revocationCheck{store: s}
	err := s.runTaskStatement(ctx, sql, args, scan, check)
	if err == nil {
		check.finish()
	}
	return err
}

// probeTasksSQL commits an empty batch of claim updates, which needs the same table lock, WAL
// and standbys as a worker's result. It writes nothing if all tasks have finished. ORDER BY
// selects the tasks_due index.
const probeTasksSQL = `
select clock_timestamp(),
       case when (select true from fanfare.tasks where state in ('waiting', 'running') order by channel, group_name, due limit 1)
            then (select count(*) from fanfare._update_claims('{}', '{}', '{}', '{}', '{}', '{}', '{}')) end`

// probeTasks is the probe of leaseexpiry.Guard. It takes no statement slot, so that a queue of
// claims does not look like an outage.
func (s *Store) probeTasks(ctx context.Context) (now time.Time, err error) {
	conn, err := s.committer.acquire(ctx)
	if err != nil {
		return now, taskError(err)
	}
	defer conn.Release()
	err = s.runTaskTransaction(ctx, conn, probeTasksSQL, nil, scanEach(func(_ int, row pgx.Row) error { return row.Scan(&now, nil) }), nil, plannerSettingsSQL)
	return now, taskError(err)
}

// asRetryable converts backlog.ErrOutcomeUnknown to an ordinary read error. Use it only for
// calls that are always safe to repeat.
func asRetryable(ctx context.Context, label string, err error) error {
	if errors.Is(err, backlog.ErrOutcomeUnknown) {
		return readError(ctx, label, errors.New(err.Error()))
	}
	return err
}

// ClaimTask implements backlog.TaskStore.
func (s *Store) ClaimTask(ctx context.Context, id int64, lease time.Duration) (backlog.Claim, error) {
	if err := backlog.ValidateLease(lease); err != nil {
		return backlog.Claim{}, err
	}
	claim, changed, err := s.changeTask(ctx, id, "claim", lease)
	if err == nil && (!changed || claim.State == backlog.TaskDead) {
		return backlog.Claim{}, &backlog.TaskNotOpenError{ID: id, State: claim.State}
	}
	return claim, err
}

// RequeueTask implements backlog.TaskStore.
func (s *Store) RequeueTask(ctx context.Context, id int64) (backlog.Task, error) {
	claim, changed, err := s.changeTask(ctx, id, "requeue", 0)
	switch {
	case hasCode(err, codeUniqueViolation):
		return backlog.Task{}, fmt.Errorf("%w: an unfinished task has the same unique key as task %d", backlog.ErrTaskNotRequeueable, id)
	case err != nil:
		return backlog.Task{}, err
	case !changed:
		return backlog.Task{}, fmt.Errorf("%w: task %d is %s, not dead or canceled", backlog.ErrTaskNotRequeueable, id, claim.State)
	}
	s.notifyGroup(claim.Group)
	return claim.Task, nil
}

// CancelTask implements backlog.TaskStore.
func (s *Store) CancelTask(ctx context.Context, id int64) (backlog.Task, error) {
	claim, _, err := s.changeTask(ctx, id, "cancel", 0)
	if err == nil && claim.State != backlog.TaskCanceled {
		return backlog.Task{}, &backlog.TaskNotOpenError{ID: id, State: claim.State}
	}
	return claim.Task, err
}

// changeTask applies action ("claim", "requeue" or "cancel") to a task. It returns the task
// and reports whether the action changed it.
func (s *Store) changeTask(ctx context.Context, id int64, action string, lease time.Duration) (claim backlog.Claim, changed bool, err error) {
	if err := backlog.ValidateTaskID(id); err != nil {
		return claim, false, err
	}
	args := []any{id, action, lease, s.leaseExpiry.Deadline()}
	err = s.fetchTasks(ctx, changeTaskSQL, args, scanEach(func(_ int, row pgx.Row) error { return scanTask(row, &claim, &changed) }))
	if err != nil || claim.ID == 0 {
		return backlog.Claim{}, false, cmp.Or(err, backlog.ErrTaskNotFound)
	}
	return claim, changed, nil
}

// TaskGroup implements backlog.TaskStore.
func (s *Store) TaskGroup(ctx context.Context, id int64) (group backlog.GroupName, err error) {
	if err := backlog.ValidateTaskID(id); err != nil {
		return group, err
	}
	err = s.runTaskStatement(ctx, taskGroupSQL, []any{id}, scanEach(func(_ int, row pgx.Row) error { return row.Scan(&group.Channel, &group.Group) }), nil)
	if err == nil && group.Channel == "" {
		return group, backlog.ErrTaskNotFound
	}
	return group, asRetryable(ctx, "look up task", err)
}

// ListTasks implements backlog.TaskStore.
func (s *Store) ListTasks(ctx context.Context, filter backlog.TaskFilter) (tasks []backlog.Task, more bool, err error) {
	if err := filter.Validate(); err != nil {
		return nil, false, err
	}
	args := []any{filter.Channel, filter.Group, filter.State, filter.AfterID, filter.Limit, backlog.MaxClaimBytes, filter.Retrying}
	tasks, err = queryListing(ctx, s, listTasksSQL, args, func(row pgx.CollectableRow) (backlog.Task, error) {
		var claim backlog.Claim
		err := scanTask(row, &claim, &more)
		return claim.Task, err
	})
	return tasks, more, err
}

// ListGroups implements backlog.TaskStore. Its cost grows with the number of tasks in the returned groups.
func (s *Store) ListGroups(ctx context.Context, channel string, after backlog.GroupName, limit int) ([]backlog.GroupStats, error) {
	if err := backlog.ValidateListGroups(channel, after, limit); err != nil {
		return nil, err
	}
	if after.Channel < channel {
		after = backlog.GroupName{Channel: channel}
	}
	return queryListing(ctx, s, listGroupsSQL, []any{channel, after.Channel, after.Group, limit}, func(row pgx.CollectableRow) (g backlog.GroupStats, err error) {
		err = row.Scan(&g.Group.Channel, &g.Group.Group, &g.Waiting, &g.Running, &g.Completed, &g.Dead, &g.Canceled, &g.Retrying, &g.OldestWaitingID, &g.OldestWaitingAge)
		return g, err
	})
}

// TaskSummary implements backlog.TaskStore.
func (s *Store) TaskSummary(ctx context.Context) (summary backlog.TaskSummary, err error) {
	err = s.read(ctx, s.pagePool, 0, "summarize tasks", qualify(s.cfg.Schema, taskSummarySQL), []any{backlog.MaxSummaryGroups}, func(rows pgx.Rows) (serverIdentity, error) {
		_, err := pgx.ForEachRow(rows, []any{&summary.OldestDueAge, (*zeronull.Timestamptz)(&summary.LastDead)}, func() error { return nil })
		return serverIdentity{}, err
	})
	return summary, err
}

// queryListing runs a list query and collects its rows. It uses pagePool, the connection
// pool for replays, so that a slow query delays neither claims nor live delivery.
func queryListing[T any](ctx context.Context, s *Store, sql string, args []any, scan pgx.RowToFunc[T]) (list []T, err error) {
	check := revocationCheck{store: s}
	err = retryRead(func() error {
		var batch pgx.Batch
		batch.Queue(listSettingsSQL)
		batch.Queue(qualify(s.cfg.Schema, sql), args...).Query(func(rows pgx.Rows) (err error) {
			list, err = pgx.CollectRows(rows, scan)
			return err
		})
		check.queue(&batch)
		return s.pagePool.runBatch(ctx, &batch)
	})
	if err != nil {
		return nil, readError(ctx, "list tasks", err)
	}
	check.finish()
	return list, nil
}
