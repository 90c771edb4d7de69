package sqlitebacklog

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

var _ backlog.TaskStore = (*Store)(nil)

// Enqueue implements backlog.TaskStore. The task goes through the same commit queue as
// published frames, and may be committed in the same transaction.
func (s *Store) Enqueue(ctx context.Context, task backlog.NewTask) (backlog.Enqueued, error) {
	if err := task.Validate(s.maxFrameBytes); err != nil {
		return backlog.Enqueued{}, err
	}
	// Copy the payload. If ctx is canceled, Enqueue may return while the task is still
	// being written, and the caller may then reuse its buffer.
	task.Payload = append([]byte{}, task.Payload...)
	headers := backlog.EncodeHeaders(task.Headers)
	key := newTaskKey(&task)
	var result backlog.Enqueued
	request := &item{task: func(ctx context.Context, tx taskTx) (rejection, err error) {
		first, rejection, err := tx.findByIdempotencyKey(ctx, key)
		if err != nil || first.ID != 0 {
			result = backlog.Enqueued{ID: first.ID, Duplicate: first.Duplicate || !task.GeneratedKey}
			return rejection, err
		}
		result.Duplicate = true
		if result.ID, err = tx.findByKey(ctx, task.Group, task.UniqueKey); err == nil && result.ID == 0 {
			if rejection := s.space.admit(len(task.Payload) + len(headers)); rejection != nil {
				return rejection, nil
			}
			result, err = tx.enqueue(ctx, &task, headers)
		}
		if err != nil || key == nil {
			return nil, err
		}
		s.keysAdded.Add(1)
		return nil, tx.storeIdempotencyKey(ctx, key, result)
	}}
	request.Bytes, request.Refusable = int64(task.Size()), true
	if err := s.submitAndWait(ctx, request); err != nil {
		return backlog.Enqueued{}, err
	}
	return result, nil
}

// UpdateClaim implements backlog.TaskStore.
func (s *Store) UpdateClaim(ctx context.Context, update backlog.ClaimUpdate, done func(backlog.ClaimResult, error)) {
	if err := update.Validate(); err != nil {
		done(backlog.ClaimResult{}, err)
		return
	}
	update.Error = update.StoredError()
	var row taskRow
	request := &item{
		task: func(ctx context.Context, tx taskTx) (rejection, err error) {
			return tx.updateClaim(ctx, &row, &update)
		},
		done: func(_ *item, err error) {
			if err != nil {
				done(backlog.ClaimResult{}, err)
				return
			}
			done(backlog.ClaimResult{State: row.State, Due: row.Due}, nil)
		},
	}
	request.Bytes = int64(len(update.Error))
	s.committer.claimUpdates.Submit(ctx, request)
}

// withTaskTx runs fn in its own transaction, which commits even if fn rejects the request.
// Unlike submitAndWait, it returns the result even if ctx ends during the transaction.
// Otherwise, a task could be leased to a caller that never learns of the lease. For share, see
// limitGrowth.
func (s *Store) withTaskTx(ctx context.Context, share float64, fn taskFunc) error {
	if err := s.taskTxSlot.acquire(ctx); err != nil {
		return err
	}
	defer s.taskTxSlot.release()
	var rejection error
	err := s.withWriteTx(ctx, func(ctx context.Context, conn *sql.Conn) (err error) {
		now := s.clock.now()
		if rejection, err = fn(ctx, taskTx{conn: conn, now: now, expireLeases: now.Before(s.leaseExpiry.Deadline())}); err != nil {
			return err
		}
		return s.limitGrowth(ctx, conn, share)
	})
	return cmp.Or(err, rejection)
}

// initLeaseExpiry treats a start with running tasks as the end of an outage.
func (s *Store) initLeaseExpiry(ctx context.Context) error {
	var running bool
	err := s.reader.QueryRowContext(ctx, `select exists (select 1 from tasks indexed by tasks_due where finished is null and state = 'running')`).Scan(&running)
	if running {
		s.leaseExpiry.ObserveRecovery(s.clock.now())
	} else {
		s.leaseExpiry.Observe(s.clock.now())
	}
	return err
}

// probeTasksSQL rewrites the index entry of one unfinished task, if there is one, so that the
// commit fails if the disk does.
const probeTasksSQL = `update tasks set due = due where id = (select id from tasks indexed by tasks_due where finished is null limit 1)`

// probeTasks is the probe of leaseexpiry.Guard.
func (s *Store) probeTasks(ctx context.Context) (time.Time, error) {
	err := submitAndWait(ctx, s.committer.claimUpdates, &item{task: func(ctx context.Context, tx taskTx) (_, err error) {
		_, err = tx.conn.ExecContext(ctx, probeTasksSQL)
		return nil, err
	}})
	return s.clock.now(), err
}

// ClaimTasks implements backlog.TaskStore.
func (s *Store) ClaimTasks(ctx context.Context, group backlog.GroupName, limit int, lease time.Duration) (claims []backlog.Claim, more bool, err error) {
	if err := backlog.ValidateClaimTasks(group, limit, lease); err != nil {
		return nil, false, err
	}
	err = s.withTaskTx(ctx, updateShare, func(ctx context.Context, tx taskTx) (_, err error) {
		claims, more, err = tx.claimDue(ctx, group, limit, lease)
		return nil, err
	})
	if err != nil {
		return nil, false, err
	}
	s.awaitFollower()
	return claims, more, nil
}

// changeTask loads a task, including its payload and headers, and calls the change
// function on it in the same transaction.
func (s *Store) changeTask(ctx context.Context, id int64, share float64, change func(taskTx, context.Context, *taskRow) (rejection, err error)) (backlog.Claim, error) {
	if err := backlog.ValidateTaskID(id); err != nil {
		return backlog.Claim{}, err
	}
	var row taskRow
	err := s.withTaskTx(ctx, share, func(ctx context.Context, tx taskTx) (rejection, err error) {
		if found, err := tx.load(ctx, &row, taskSQL, id); err != nil || !found {
			return backlog.ErrTaskNotFound, err
		}
		return change(tx, ctx, &row)
	})
	if err != nil {
		return backlog.Claim{}, err
	}
	s.awaitFollower()
	return backlog.Claim(row), nil
}

// ClaimTask implements backlog.TaskStore.
func (s *Store) ClaimTask(ctx context.Context, id int64, lease time.Duration) (backlog.Claim, error) {
	if err := backlog.ValidateLease(lease); err != nil {
		return backlog.Claim{}, err
	}
	return s.changeTask(ctx, id, updateShare, func(tx taskTx, ctx context.Context, row *taskRow) (rejection, err error) {
		return tx.claim(ctx, row, lease)
	})
}

// RequeueTask implements backlog.TaskStore.
func (s *Store) RequeueTask(ctx context.Context, id int64) (backlog.Task, error) {
	claim, err := s.changeTask(ctx, id, updateShare, taskTx.requeue)
	return claim.Task, err
}

// CancelTask implements backlog.TaskStore.
func (s *Store) CancelTask(ctx context.Context, id int64) (backlog.Task, error) {
	claim, err := s.changeTask(ctx, id, cancelShare, taskTx.cancel)
	return claim.Task, err
}

// retryingSQL is true for an unfinished task that has failed an attempt. A running task's
// attempt column includes the current attempt.
const retryingSQL = `(state = 'waiting' and attempt > 0 or state = 'running' and attempt > 1)`

const (
	taskGroupSQL = `select channel, group_name from tasks where id = ?1`

	// listTasksSQL and listGroupTasksSQL take the same parameters. listTasksSQL scans in
	// ID order and ignores empty filters. listGroupTasksSQL requires a channel, a group
	// and a state, so it can use the tasks_state index.
	listTasksSQL = selectTasksSQL + `where ?1 in ('', channel) and ?2 in ('', group_name) and ?3 in ('', state)
		and tasks.id > ?4 and (not ?5 or ` + retryingSQL + `) order by tasks.id`
	listGroupTasksSQL = selectTasksSQL + `where channel = ?1 and group_name = ?2 and state = ?3
		and tasks.id > ?4 and (not ?5 or ` + retryingSQL + `) order by tasks.id`

	// nextGroupDueSQL finds the next group after (?1, ?2) that has unfinished tasks, and
	// returns their earliest due time. Comparing the due column with the maximum int64
	// makes SQLite seek past group (?1, ?2) instead of scanning its tasks.
	nextGroupDueSQL = `select channel, group_name, due from tasks indexed by tasks_due
		where finished is null and (channel, group_name, due) > (?1, ?2, 9223372036854775807) order by 1, 2, 3 limit 1`
	lastDeadTaskTimeSQL = `select finished from tasks indexed by tasks_finished where state = 'dead' and finished is not null order by 1 desc limit 1`

	// listGroupsSQL counts each group's tasks by scanning the tasks_state index, and finds
	// the waiting task that has been due the longest at time ?5. It returns at most ?4
	// groups, starting after group (?1, ?2) and ending with the last group of channel ?3.
	listGroupsSQL = `select g.*, coalesce(oldest.id, 0), coalesce(?5 - oldest.due, 0)
		from (select channel, group_name, sum(state = 'waiting'), sum(state = 'running'), sum(state = 'completed'),
				sum(state = 'dead'), sum(state = 'canceled'), count(*) filter (where ` + retryingSQL + `)
			from tasks where (channel, group_name) > (?1, ?2) and channel <= ?3 group by 1, 2 order by 1, 2 limit ?4) g
		left join tasks oldest on oldest.id = (select id from tasks indexed by tasks_due
			where channel = g.channel and group_name = g.group_name and finished is null and due <= ?5 and state = 'waiting'
			order by due, id limit 1)
		order by 1, 2`
	// afterAllChannels sorts after every valid UTF-8 string.
	afterAllChannels = "\xff"
)

// TaskGroup implements backlog.TaskStore.
func (s *Store) TaskGroup(ctx context.Context, id int64) (group backlog.GroupName, err error) {
	if err := backlog.ValidateTaskID(id); err != nil {
		return group, err
	}
	err = s.read(ctx, s.reads.limits.shortReads, "find task", func(snap *snapshot) error {
		return snap.forEachRow(ctx, snap.statements.taskGroup, []any{id}, []any{&group.Channel, &group.Group}, func() error { return nil })
	})
	if err == nil && group.Channel == "" {
		err = backlog.ErrTaskNotFound
	}
	return group, err
}

var errPageFull = errors.New("page is full")

// ListTasks implements backlog.TaskStore.
func (s *Store) ListTasks(ctx context.Context, filter backlog.TaskFilter) (tasks []backlog.Task, more bool, err error) {
	if err := filter.Validate(); err != nil {
		return nil, false, err
	}
	statement := s.reads.statements.listTasks
	if filter.Channel != "" && filter.Group != "" && filter.State != "" {
		statement = s.reads.statements.listGroupTasks
	}
	var scanned scannedTask
	bytes := 0
	err = s.read(ctx, s.reads.limits.bulkReads, "list tasks", func(snap *snapshot) error {
		return snap.forEachRow(ctx, statement, []any{filter.Channel, filter.Group, filter.State, filter.AfterID, filter.Retrying}, scanned.columns(), func() error {
			more = len(tasks) == filter.Limit || bytes >= backlog.MaxClaimBytes
			if more {
				return errPageFull
			}
			row, err := scanned.decode()
			tasks = append(tasks, row.Task)
			bytes += row.size()
			return err
		})
	})
	if err != nil && !more {
		return nil, false, err
	}
	return tasks, more, nil
}

// TaskSummary implements backlog.TaskStore.
func (s *Store) TaskSummary(ctx context.Context) (summary backlog.TaskSummary, err error) {
	err = s.read(ctx, s.reads.limits.bulkReads, "summarize tasks", func(snap *snapshot) error {
		var channel, group string
		var due, finished int64
		now := s.clock.now().UnixMicro()
		for n, found := 0, true; found && n < backlog.MaxSummaryGroups; n++ {
			found = false
			err := snap.forEachRow(ctx, snap.statements.nextGroupDue, []any{channel, group}, []any{&channel, &group, &due}, func() error {
				found = true
				summary.OldestDueAge = max(summary.OldestDueAge, durationFromMicros(now-due))
				return nil
			})
			if err != nil {
				return err
			}
		}
		return snap.forEachRow(ctx, snap.statements.lastDeadTaskTime, nil, []any{&finished}, func() error {
			summary.LastDead = time.UnixMicro(finished)
			return nil
		})
	})
	return summary, err
}

// ListGroups implements backlog.TaskStore.
func (s *Store) ListGroups(ctx context.Context, channel string, after backlog.GroupName, limit int) ([]backlog.GroupStats, error) {
	if err := backlog.ValidateListGroups(channel, after, limit); err != nil {
		return nil, err
	}
	if after.Channel < channel {
		after = backlog.GroupName{Channel: channel}
	}
	var groups []backlog.GroupStats
	err := s.read(ctx, s.reads.limits.bulkReads, "list groups", func(snap *snapshot) error {
		var g backlog.GroupStats
		var age int64
		args := []any{after.Channel, after.Group, cmp.Or(channel, afterAllChannels), limit, s.clock.now().UnixMicro()}
		dest := []any{&g.Group.Channel, &g.Group.Group, &g.Waiting, &g.Running, &g.Completed, &g.Dead, &g.Canceled, &g.Retrying, &g.OldestWaitingID, &age}
		return snap.forEachRow(ctx, snap.statements.listGroups, args, dest, func() error {
			g.OldestWaitingAge = durationFromMicros(age)
			groups = append(groups, g)
			return nil
		})
	})
	if err != nil {
		return nil, err
	}
	return groups, nil
}
