package sqlitebacklog

import (
	"context"
	"database/sql"
	"math"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// A janitor transaction blocks publishers, so these batch sizes keep each transaction
// short.
const (
	minKeyBatchSize = 32
	taskBatchSize   = 500
	trimBatchSize   = 64 // streams or retired epochs
	rescanBatchSize = 250
)

// sweepBudget caps the frames deleted per janitor transaction.
var sweepBudget = trimBudget{frames: 256, bytes: 8 << 20}

// Each step of the janitor sleeps between batches, so that it works for at most
// 1/throttleFactor of the time. The deletion of idempotency keys is not throttled.
const throttleFactor = 2

const janitorWaitTimeout = 30 * time.Second

const (
	// sweepKeysSQL deletes the oldest expired keys, using the idempotency_keys_expires
	// index.
	sweepKeysSQL = `delete from idempotency_keys where key_hash in (
		select k.key_hash from idempotency_keys k where k.expires < ?1 order by k.expires limit ?2)`
	selectGraceSQL         = `select grace from settings`
	selectTaskRetentionSQL = `select task_retention, dead_task_retention from settings`

	// sweepLeasesSQL uses the tasks_last_lease index.
	sweepLeasesSQL = `update tasks set state = 'dead', finished = ?1, lease_token = '', last_error = 'lease expired' where id in (
		select id from tasks where state = 'running' and attempt >= max_attempts and due <= ?1 order by due limit ?2)`

	// sweepTasksSQL deletes up to ?3 expired tasks, using the tasks_finished index. It stops
	// once their payloads total ?4 bytes.
	sweepTasksSQL = `delete from tasks where id in (select id from (
		select id, sum(size) over (rows unbounded preceding) - size as earlier_bytes from (
			select id, length(payload) as size from task_contents where id in (
				select id from tasks where state in ('completed', 'canceled') and finished < ?1
				union all select id from tasks where state = 'dead' and finished < ?2 limit ?3)))
		where earlier_bytes < ?4)`

	findRetiredSQL         = `select stream_id, head, floor from retired_streams where retired < ?1 limit ?2`
	advanceRetiredFloorSQL = `update retired_streams
		   set floor = ?2, floor_origin = coalesce((select f.origin from channel_frames f where f.stream_id = ?1 and f.sequence = ?2), floor_origin)
		 where stream_id = ?1`
	removeRetiredSQL = `delete from retired_streams where stream_id = ?1`
)

// janitor enforces retention. It deletes expired idempotency keys, tasks, frames, empty
// streams and retired epochs (earlier epochs of reopened streams). Frames and epochs are
// deleted only after a grace period, so that running subscriptions can finish reading
// them. Busy streams are also trimmed on publish.
type janitor struct {
	store *Store
	loop  *backlog.Loop
	// sleep is replaced in tests.
	sleep func(ctx context.Context, d time.Duration) bool
}

// runJanitor runs step periodically until ctx ends, then returns nil.
func (s *Store) runJanitor(ctx context.Context, step sweepStep) error {
	j := &janitor{store: s, loop: s.loops.Add("janitor"), sleep: wait.Sleep}
	previousFailed := false
	for j.sleep(ctx, s.cfg.JanitorInterval) {
		j.loop.Begin()
		err := step.run(j, ctx)
		j.loop.End(err)
		if ctx.Err() != nil {
			return nil
		}
		// Log only the first failure of an outage.
		if err != nil && !previousFailed {
			s.logger.Warn("failed to remove expired frames and keys; will retry", "file", s.Path(), "step", step.name, "error", err)
		}
		previousFailed = err != nil
	}
	return nil
}

// A sweepStep is one kind of cleanup.
type sweepStep struct {
	name string
	run  func(*janitor, context.Context) error
}

// sweepSteps run independently, so that one with a lot of work does not delay the others.
var sweepSteps = []sweepStep{
	{"remove idempotency keys", (*janitor).sweepKeys},
	{"remove retired epochs", (*janitor).sweepRetired},
	{"apply changed retention limits", (*janitor).rescanStreams},
	{"trim and remove streams", (*janitor).sweepStreams},
	{"expire last leases", (*janitor).sweepLeases},
	{"remove finished tasks", (*janitor).sweepTasks},
}

// runBatches calls fn repeatedly until fn returns false. Each call runs in its own
// transaction and is followed by a pause. If a COMMIT fails and the transaction is
// retried, fn may skip the batch that was rolled back. That is harmless, because the next
// sweep finds the same work again.
func (j *janitor) runBatches(ctx context.Context, fn func(context.Context, *sql.Conn) (more bool, err error)) error {
	for more := true; more; {
		var start time.Time // excludes the wait for the write connection
		err := j.write(ctx, func(ctx context.Context, conn *sql.Conn) (err error) {
			start = time.Now()
			more, err = fn(ctx, conn)
			return err
		})
		if err != nil {
			return err
		}
		if !j.sleep(ctx, (throttleFactor-1)*time.Since(start)) {
			return ctx.Err()
		}
	}
	return nil
}

// write runs one transaction. Each counts as an attempt, so that a long step is not reported as
// stalled. Only the wait for the connection has a timeout; see withWriteTx.
func (j *janitor) write(ctx context.Context, fn func(context.Context, *sql.Conn) error) error {
	ctx, cancel := context.WithTimeout(ctx, janitorWaitTimeout)
	defer cancel()
	j.loop.Begin()
	err := j.store.withWriteTx(ctx, fn)
	j.loop.End(err)
	return err
}

// graceCutoff returns a time in Unix microseconds. Anything older is past the grace period.
func (j *janitor) graceCutoff(ctx context.Context, conn *sql.Conn) (int64, error) {
	var graceMicroseconds int64
	err := conn.QueryRowContext(ctx, selectGraceSQL).Scan(&graceMicroseconds)
	return j.store.clock.cutoff(durationFromMicros(graceMicroseconds)), err
}

// sweepKeys deletes expired idempotency keys. It must keep up with the publishers that
// add keys, so it is not throttled and runs independently of the other sweeps. The batch
// size grows with the number of keys added since the previous batch. Under a light load,
// batches are therefore small and block publishers only briefly.
func (j *janitor) sweepKeys(ctx context.Context) error {
	j.store.keysAdded.Store(0)
	for more := true; more; {
		err := j.write(ctx, func(ctx context.Context, conn *sql.Conn) error {
			limit := minKeyBatchSize + 2*j.store.keysAdded.Swap(0)
			result, err := conn.ExecContext(ctx, sweepKeysSQL, j.store.clock.cutoff(0), limit)
			if err != nil {
				return err
			}
			deleted, err := result.RowsAffected()
			more = deleted == limit
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// sweepLeases marks tasks as dead if the lease of their last attempt has expired. A claim does
// the same, but a group without workers has no claims.
func (j *janitor) sweepLeases(ctx context.Context) error {
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		now := j.store.clock.now()
		if !now.Before(j.store.leaseExpiry.Deadline()) {
			return false, nil
		}
		result, err := conn.ExecContext(ctx, sweepLeasesSQL, now.UnixMicro(), taskBatchSize)
		if err != nil {
			return false, err
		}
		expired, err := result.RowsAffected()
		return expired == taskBatchSize, err
	})
}

// sweepTasks deletes finished tasks whose retention has expired. It computes the cutoffs
// once, so that the sweep ends even if more tasks keep expiring.
func (j *janitor) sweepTasks(ctx context.Context) error {
	s := j.store
	var retention, deadRetention int64
	if err := s.reader.QueryRowContext(ctx, selectTaskRetentionSQL).Scan(&retention, &deadRetention); err != nil {
		return err
	}
	cutoff := s.clock.cutoff(durationFromMicros(retention))
	deadCutoff := s.clock.cutoff(durationFromMicros(deadRetention))
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		result, err := conn.ExecContext(ctx, sweepTasksSQL, cutoff, deadCutoff, taskBatchSize, sweepBudget.bytes)
		if err != nil {
			return false, err
		}
		deleted, err := result.RowsAffected()
		return deleted > 0, err
	})
}

// sweepRetired deletes retired epochs whose grace period has ended, oldest frames first.
func (j *janitor) sweepRetired(ctx context.Context) error {
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (more bool, err error) {
		cutoff, err := j.graceCutoff(ctx, conn)
		if err != nil {
			return false, err
		}
		retired, err := j.findRetired(ctx, conn, cutoff)
		if err != nil {
			return false, err
		}
		budget := sweepBudget
		for i := 0; i < len(retired) && !budget.exhausted() && err == nil; i++ {
			t := &retired[i]
			t.conn = conn
			t.budget = &budget
			err = t.deleteRetired(ctx)
		}
		return len(retired) > 0, err
	})
}

// findRetired finds up to trimBatchSize epochs that were retired before the given time,
// and returns a trimmer for each.
func (j *janitor) findRetired(ctx context.Context, conn *sql.Conn, before int64) ([]trimmer, error) {
	rows, err := conn.QueryContext(ctx, findRetiredSQL, before, trimBatchSize)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var retired []trimmer
	for rows.Next() {
		t := trimmer{store: j.store, streamSize: streamSize{storedBytes: math.MaxInt64}} // size unknown
		if err := rows.Scan(&t.id, &t.head, &t.floor); err != nil {
			return nil, err
		}
		retired = append(retired, t)
	}
	return retired, rows.Err()
}

// deleteRetired deletes a batch of a retired epoch's frames. With the last batch, it also
// deletes the epoch's row in retired_streams.
func (t *trimmer) deleteRetired(ctx context.Context) error {
	newFloor, err := t.clampToBudget(ctx, t.head)
	if err != nil {
		return err
	}
	if _, err := t.deductFromBudget(ctx, newFloor); err != nil {
		return err
	}
	if newFloor < t.head {
		err = t.exec(ctx, advanceRetiredFloorSQL, t.id, newFloor)
	} else {
		err = t.exec(ctx, removeRetiredSQL, t.id)
	}
	if err != nil {
		return err
	}
	return t.exec(ctx, deleteFramesSQL, t.id, t.floor, newFloor)
}
