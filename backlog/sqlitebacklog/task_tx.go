package sqlitebacklog

import (
	"bytes"
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

const leaseExpired = "lease expired"

const (
	// scannedTask expects taskColumns followed by content_type, headers and payload.
	taskColumns    = `tasks.id, channel, group_name, unique_key, state, attempt, max_attempts, created, due, finished, lease_token, last_error`
	selectTasksSQL = `select ` + taskColumns + `, content_type, headers, payload from tasks cross join task_contents using (id) `

	taskSQL               = selectTasksSQL + `where tasks.id = ?`
	taskWithoutContentSQL = `select ` + taskColumns + `, '', '', null from tasks where id = ?`
	// nextDueTaskSQL reads one entry of the tasks_due index. If ?4 is false, it skips expired leases.
	// ?5 is the result of nextSuspectSQL.
	nextDueTaskSQL = selectTasksSQL + `where channel = ?1 and group_name = ?2 and finished is null and due <= ?3
		and (state = 'waiting' or ?4 and (not (` + suspectSQL + `) or tasks.id = coalesce(?5, tasks.id))) order by due, tasks.id limit 1`
	suspectSQL = `last_error = '` + leaseExpired + `' and attempt > 1 and (attempt < max_attempts or due > ?3)`
	// nextSuspectSQL mirrors pgbacklog's SQL function _next_suspect.
	nextSuspectSQL = `with suspects as materialized (
		select id, due, attempt, max_attempts from tasks where channel = ?1 and group_name = ?2 and state = 'running' and ` + suspectSQL + `)
		select case when max(attempt >= max_attempts - 1) is not 1 then null when max(due) > ?3 then 0
		            else (select id from suspects order by due, id limit 1) end from suspects`
	taskByKeySQL = `select id from tasks where channel = ? and group_name = ? and unique_key = ? and finished is null and unique_key <> ''`

	insertTaskSQL    = `insert into tasks (channel, group_name, unique_key, release_key_on_claim, max_attempts, created, due) values (?, ?, ?, ?, ?, ?, ?)`
	insertContentSQL = `insert into task_contents (id, content_type, headers, payload) values (?, ?, ?, ?)`
	updateTaskSQL    = `update tasks set state = ?, attempt = ?, due = ?, finished = ?, lease_token = ?, last_error = ? where id = ?`
	releaseKeySQL    = `update tasks set unique_key = '' where id = ? and release_key_on_claim`
)

// taskRow is a stored task. Its lease token is empty unless the task is running.
type taskRow backlog.Claim

// scannedTask holds the columns of a task, some of which need conversion.
type scannedTask struct {
	row          taskRow
	created, due int64
	finished     sql.NullInt64
	headers      string
}

func (s *scannedTask) columns() []any {
	r := &s.row
	return []any{
		&r.ID, &r.Group.Channel, &r.Group.Group, &r.UniqueKey, &r.State, &r.Attempt, &r.MaxAttempts,
		&s.created, &s.due, &s.finished, &r.LeaseToken, &r.LastError, &r.ContentType, &s.headers, &r.Payload,
	}
}

func (s *scannedTask) decode() (row taskRow, err error) {
	row = s.row
	row.Created, row.Due = timeFromMicros(s.created), timeFromMicros(s.due)
	if s.finished.Valid {
		row.Finished = timeFromMicros(s.finished.Int64)
	}
	if s.headers != "" {
		err = json.Unmarshal([]byte(s.headers), &row.Headers)
	}
	return row, err
}

// size returns the size of the task in bytes, as counted against backlog.MaxClaimBytes.
func (r *taskRow) size() int {
	n := len(r.Payload) + len(r.LastError)
	for name, value := range r.Headers {
		n += len(name) + len(value)
	}
	return n
}

// notOpenError returns the error for a task that has finished or is not leased to the
// caller.
func (r *taskRow) notOpenError() error { return &backlog.TaskNotOpenError{ID: r.ID, State: r.State} }

func (r *taskRow) schedule(due time.Time) {
	r.State, r.Due, r.Finished, r.LeaseToken = backlog.TaskWaiting, due, time.Time{}, ""
}

func (r *taskRow) finish(state backlog.TaskState, now time.Time) {
	r.State, r.Finished, r.LeaseToken = state, now, ""
}

// taskTx changes tasks inside a write transaction. There is only one writer, so a row
// cannot change between load and save.
type taskTx struct {
	conn *sql.Conn
	now  time.Time
	// expireLeases allows claims to take running tasks whose lease has expired.
	expireLeases bool
}

// taskFunc applies one request, and runs again if the transaction is retried. A non-nil
// rejection fails only that request, whereas err fails the transaction.
type taskFunc func(context.Context, taskTx) (rejection, err error)

func (tx taskTx) enqueue(ctx context.Context, task *backlog.NewTask, headers string) (backlog.Enqueued, error) {
	result, err := tx.conn.ExecContext(ctx, insertTaskSQL, task.Group.Channel, task.Group.Group, task.UniqueKey, task.ReleaseKeyOnClaim,
		int64(cmp.Or(task.MaxAttempts, backlog.DefaultMaxAttempts)), tx.now.UnixMicro(), tx.now.Add(task.Delay).UnixMicro())
	if err != nil {
		return backlog.Enqueued{}, err
	}
	id, err := result.LastInsertId()
	if err == nil {
		_, err = tx.conn.ExecContext(ctx, insertContentSQL, id, task.ContentType, headers, task.Payload)
	}
	return backlog.Enqueued{ID: id}, err
}

// findByKey returns the ID of the unfinished task with the given unique key, or 0 if
// there is none.
func (tx taskTx) findByKey(ctx context.Context, group backlog.GroupName, key string) (int64, error) {
	if key == "" {
		return 0, nil
	}
	var id int64
	_, err := scanOptional(tx.conn.QueryRowContext(ctx, taskByKeySQL, group.Channel, group.Group, key), &id)
	return id, err
}

// taskKey is a task's row of idempotency_keys, which has the task's ID as its sequence. Its epoch is 1
// if the enqueue was merged into an existing task by a unique key, and otherwise 0.
type taskKey struct {
	hash     keyHash
	digest   []byte
	lifetime any // as for insertKeySQL
}

// newTaskKey returns nil if the task has no idempotency key. It mirrors pgbacklog's SQL function
// _task_key_hash.
func newTaskKey(task *backlog.NewTask) *taskKey {
	if task.IdempotencyKey == "" {
		return nil
	}
	content := publication{Publication: backlog.Publication{Payload: task.Payload, ContentType: task.ContentType, Headers: task.Headers}}
	group := backlog.StreamName{Channel: "fanfare.tasks", Scope: task.Group.Channel + "\n" + task.Group.Group}
	key := &taskKey{hash: hashKey(group, task.IdempotencyKey), digest: content.computeDigest()}
	if task.GeneratedKey {
		key.lifetime = backlog.GeneratedKeyWindow.Microseconds()
	}
	return key
}

// findByIdempotencyKey returns the result of the first enqueue with key. Its ID is 0 if there is none.
func (tx taskTx) findByIdempotencyKey(ctx context.Context, key *taskKey) (first backlog.Enqueued, rejection, err error) {
	if key == nil {
		return first, nil, nil
	}
	var digest []byte
	found, err := scanOptional(tx.conn.QueryRowContext(ctx, selectKeySQL, key.hash[:]), &digest, &first.Duplicate, &first.ID)
	if found && !bytes.Equal(digest, key.digest) {
		rejection = &backlog.TaskKeyConflictError{ID: first.ID}
	}
	return first, rejection, err
}

func (tx taskTx) storeIdempotencyKey(ctx context.Context, key *taskKey, result backlog.Enqueued) error {
	_, err := tx.conn.ExecContext(ctx, insertKeySQL, key.hash[:], key.digest, result.Duplicate, result.ID, tx.now.UnixMicro(), key.lifetime)
	return err
}

// claimDue leases up to limit tasks that are due. To keep the transaction short, it
// examines at most MaxClaimTasks tasks. That count includes tasks that it marks as dead
// because the lease of their last attempt has expired.
func (tx taskTx) claimDue(ctx context.Context, group backlog.GroupName, limit int, lease time.Duration) (claims []backlog.Claim, more bool, err error) {
	size := 0
	var nextSuspect sql.NullInt64
	suspectsChecked := false
	for n := 0; n < backlog.MaxClaimTasks && len(claims) < limit && size < backlog.MaxClaimBytes; n++ {
		var row taskRow
		if found, err := tx.load(ctx, &row, nextDueTaskSQL, group.Channel, group.Group, tx.now.UnixMicro(), tx.expireLeases, nextSuspect); err != nil || !found {
			return claims, false, err
		}
		if row.State == backlog.TaskRunning && row.LastError == leaseExpired && !suspectsChecked {
			suspectsChecked = true
			if err := tx.conn.QueryRowContext(ctx, nextSuspectSQL, group.Channel, group.Group, tx.now.UnixMicro()).Scan(&nextSuspect); err != nil {
				return nil, false, err
			}
			continue
		}
		rejection, err := tx.claim(ctx, &row, lease)
		if err != nil {
			return nil, false, err
		}
		if rejection == nil {
			claims = append(claims, backlog.Claim(row))
			size += row.size()
		}
	}
	return claims, true, nil
}

func (tx taskTx) claim(ctx context.Context, row *taskRow, lease time.Duration) (rejection, err error) {
	// For a running task, Due is the time at which its lease expires.
	if tx.expireLeases && row.State == backlog.TaskRunning && !row.Due.After(tx.now) {
		tx.fail(row, leaseExpired, 0)
		if row.State == backlog.TaskDead {
			return row.notOpenError(), tx.save(ctx, row)
		}
	}
	if row.State != backlog.TaskWaiting {
		return row.notOpenError(), nil
	}
	if row.UniqueKey != "" {
		result, err := tx.conn.ExecContext(ctx, releaseKeySQL, row.ID)
		if err != nil {
			return nil, err
		}
		if released, _ := result.RowsAffected(); released > 0 { // never fails in SQLite
			row.UniqueKey = ""
		}
	}
	row.Attempt++
	row.State = backlog.TaskRunning
	row.Due = tx.now.Add(lease)
	row.LeaseToken = cryptorand.Text()
	return nil, tx.save(ctx, row)
}

// updateClaim loads a task into row, applies u and saves the result.
func (tx taskTx) updateClaim(ctx context.Context, row *taskRow, u *backlog.ClaimUpdate) (rejection, err error) {
	if found, err := tx.load(ctx, row, taskWithoutContentSQL, u.ID); err != nil || !found || row.Group != u.Group {
		return backlog.ErrTaskNotFound, err
	}
	if row.LeaseToken != u.LeaseToken {
		return row.notOpenError(), nil
	}
	switch u.Action {
	case backlog.ActionComplete:
		row.finish(backlog.TaskCompleted, tx.now)
	case backlog.ActionExtend:
		row.Due = tx.now.Add(u.Duration)
	case backlog.ActionFail:
		tx.fail(row, u.Error, retryDelay(row.Attempt))
	case backlog.ActionRetryAfter:
		tx.fail(row, u.Error, u.Duration)
	case backlog.ActionFailPermanently:
		row.LastError = u.Error
		row.finish(backlog.TaskDead, tx.now)
	case backlog.ActionRelease:
		row.Attempt--
		row.schedule(tx.now)
	}
	return nil, tx.save(ctx, row)
}

// fail schedules a retry, or marks the task as dead if it has no attempts left.
func (tx taskTx) fail(row *taskRow, reason string, delay time.Duration) {
	row.LastError = reason
	if row.Attempt < row.MaxAttempts {
		row.schedule(tx.now.Add(delay))
	} else {
		row.finish(backlog.TaskDead, tx.now)
	}
}

// retryDelay returns the backoff for backlog.ActionFail. It starts at 1 second and doubles
// up to 1 hour, plus up to 25% jitter. The shift is capped to avoid overflow; 2^12 seconds
// is already over an hour.
func retryDelay(attempt int) time.Duration {
	delay := min(time.Second<<min(attempt-1, 12), time.Hour)
	return delay + rand.N(delay/4)
}

func (tx taskTx) requeue(ctx context.Context, row *taskRow) (rejection, err error) {
	if row.State != backlog.TaskDead && row.State != backlog.TaskCanceled {
		return fmt.Errorf("%w: task %d is %s, not dead or canceled", backlog.ErrTaskNotRequeueable, row.ID, row.State), nil
	}
	if conflictingID, err := tx.findByKey(ctx, row.Group, row.UniqueKey); err != nil || conflictingID != 0 {
		return fmt.Errorf("%w: unfinished task %d has the same unique key", backlog.ErrTaskNotRequeueable, conflictingID), err
	}
	row.Attempt = 0
	row.schedule(tx.now)
	return nil, tx.save(ctx, row)
}

func (tx taskTx) cancel(ctx context.Context, row *taskRow) (rejection, err error) {
	switch row.State {
	case backlog.TaskCompleted:
		return row.notOpenError(), nil
	case backlog.TaskCanceled:
		return nil, nil
	}
	row.finish(backlog.TaskCanceled, tx.now)
	return nil, tx.save(ctx, row)
}

func (tx taskTx) load(ctx context.Context, row *taskRow, query string, args ...any) (found bool, err error) {
	var scanned scannedTask
	if found, err := scanOptional(tx.conn.QueryRowContext(ctx, query, args...), scanned.columns()...); !found {
		return false, err
	}
	*row, err = scanned.decode()
	return true, err
}

func (tx taskTx) save(ctx context.Context, row *taskRow) error {
	// The table stores microseconds. Truncate Due so that callers see the stored value.
	row.Due = row.Due.Truncate(time.Microsecond)
	var finished any
	if !row.Finished.IsZero() {
		finished = row.Finished.UnixMicro()
	}
	_, err := tx.conn.ExecContext(ctx, updateTaskSQL, string(row.State), int64(row.Attempt), row.Due.UnixMicro(), finished, row.LeaseToken, row.LastError, row.ID)
	return err
}
