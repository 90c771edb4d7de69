package sqlitebacklog

import (
	"context"
	"database/sql"
	"fmt"
	"math"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// A janitor transaction blocks publishers, so these batch sizes keep each transaction
// short.
const (
	minKeyBatchSize = 32
	taskBatchSize   = 500
	trimBatchSize   = 16 // streams or retired epochs
	removeBatchSize = 128
	scanPageSize    = 1000 // streams per scan; large because reads do not block publishers
)

// sweepBudget caps the frames deleted per janitor transaction.
var sweepBudget = trimBudget{frames: 256, bytes: 8 << 20}

// The janitor sleeps between batches, so that it works for at most 1/throttleFactor of
// the time. The deletion of idempotency keys is not throttled.
const throttleFactor = 20

const (
	// sweepKeysSQL deletes the oldest expired keys, using the idempotency_keys_expires
	// index.
	sweepKeysSQL = `delete from idempotency_keys where key_hash in (
		select k.key_hash from idempotency_keys k where k.expires < ?1 order by k.expires limit ?2)`
	selectGraceSQL         = `select grace from settings`
	selectTaskRetentionSQL = `select task_retention, dead_task_retention from settings`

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

	// sweepCandidatesSQL scans a page of streams in primary key order.
	sweepCandidatesSQL = `select s.channel, s.scope, s.head, s.floor, s.closed_at, s.updated, s.ephemeral, s.sealed,
		case when s.floor < s.head then (select f.created from channel_frames f
			where f.stream_id = s.stream_id and f.sequence > s.floor order by f.sequence limit 1) end
		from streams s where (s.channel, s.scope) > (?1, ?2) order by s.channel, s.scope limit ?3`

	// expiredStreamClause matches a stream that is empty (floor = head) or sealed, and was
	// last used before ?3. Ephemeral publishes refresh the "updated" column at most once per
	// interval ?4. An unsealed stream with ephemeral frames may therefore have been used up to
	// ?4 later than the column says.
	expiredStreamClause = ` from streams where channel = ?1 and scope = ?2 and (floor = head or sealed)
		and coalesce(closed_at, updated) + (ephemeral and not sealed) * ?4 < ?3`
	// retireStreamSQL copies an expired stream that still has frames to retired_streams.
	// sweepRetired deletes the frames later, so readers never see a partly deleted
	// stream.
	retireStreamSQL = `insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired)
		select stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, ?5` + expiredStreamClause + ` and floor < head`
	removeStreamSQL = `delete` + expiredStreamClause
)

// janitor enforces retention. It deletes expired idempotency keys, tasks, frames, empty
// streams and retired epochs (earlier epochs of reopened streams). Frames and epochs are
// deleted only after a grace period, so that running subscriptions can finish reading
// them. Busy streams are also trimmed on publish.
type janitor struct {
	store *Store
	// sleep is replaced in tests.
	sleep func(ctx context.Context, d time.Duration) bool
}

// runJanitor calls sweep periodically until ctx ends, then returns nil.
func (s *Store) runJanitor(ctx context.Context, sweep func(*janitor, context.Context) error) error {
	j := &janitor{store: s, sleep: sleep}
	previousFailed := false
	for j.sleep(ctx, s.cfg.JanitorInterval) {
		err := sweep(j, ctx)
		if ctx.Err() != nil {
			return nil
		}
		// Log only the first failure of an outage.
		if err != nil && !previousFailed {
			s.logger.Warn("failed to remove expired frames and keys; will retry", "file", s.Path(), "error", err)
		}
		previousFailed = err != nil
	}
	return nil
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return true
	}
}

// sweep runs one retention pass over everything but idempotency keys.
func (j *janitor) sweep(ctx context.Context) error {
	for _, step := range []struct {
		name string
		run  func(context.Context) error
	}{
		{"remove retired epochs", j.sweepRetired},
		{"trim and remove streams", j.sweepStreams},
		{"remove finished tasks", j.sweepTasks},
	} {
		if err := step.run(ctx); err != nil {
			return fmt.Errorf("%s: %w", step.name, err)
		}
	}
	return nil
}

// runBatches calls fn repeatedly until fn returns false. Each call runs in its own
// transaction and is followed by a pause. If a COMMIT fails and the transaction is
// retried, fn may skip the batch that was rolled back. That is harmless, because the next
// sweep finds the same work again.
func (j *janitor) runBatches(ctx context.Context, fn func(context.Context, *sql.Conn) (more bool, err error)) error {
	for more := true; more; {
		var start time.Time // excludes the wait for the write connection
		err := j.store.withWriteTx(ctx, func(ctx context.Context, conn *sql.Conn) (err error) {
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
		err := j.store.withWriteTx(ctx, func(ctx context.Context, conn *sql.Conn) error {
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
			return fmt.Errorf("remove idempotency keys: %w", err)
		}
	}
	return nil
}

// sweepTasks deletes finished tasks whose retention has expired. It computes the cutoffs
// once, so that the sweep ends even if more tasks keep expiring.
func (j *janitor) sweepTasks(ctx context.Context) error {
	s := j.store
	var retention, deadRetention int64
	if err := s.reader.QueryRowContext(ctx, selectTaskRetentionSQL).Scan(&retention, &deadRetention); err != nil {
		return err
	}
	cutoff, deadCutoff := s.clock.cutoff(durationFromMicros(retention)), s.clock.cutoff(durationFromMicros(deadRetention))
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
			t.conn, t.budget = conn, &budget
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
		t := trimmer{store: j.store, storedBytes: math.MaxInt64} // size unknown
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

func (j *janitor) sweepStreams(ctx context.Context) error {
	var page streamPage
	for more := true; more; more = page.count == scanPageSize {
		start := time.Now()
		var err error
		if page, err = j.scanCandidates(ctx, page.last); err != nil {
			return err
		}
		if !j.sleep(ctx, (throttleFactor-1)*time.Since(start)) {
			return ctx.Err()
		}
		if err := j.trim(ctx, page.toTrim); err != nil {
			return err
		}
		if err := j.remove(ctx, page.toRemove); err != nil {
			return err
		}
	}
	return nil
}

// streamPage summarizes one page of sweepCandidatesSQL results: the number of streams
// scanned, the last stream scanned, and the streams to trim or remove.
type streamPage struct {
	count            int
	last             backlog.StreamName
	toTrim, toRemove []backlog.StreamName
}

// candidate is a row of sweepCandidatesSQL.
type candidate struct {
	name                    backlog.StreamName
	head, floor             int64 // newest sequence, and highest deleted sequence
	closedAt, oldestCreated sql.NullInt64
	updated                 int64
	ephemeral, sealed       bool
}

// scanCandidates reads the next page of streams and selects which to trim or remove.
func (j *janitor) scanCandidates(ctx context.Context, after backlog.StreamName) (streamPage, error) {
	var page streamPage
	err := j.store.read(ctx, j.store.reads.limits.bulkReads, "find expired streams", func(snap *snapshot) error {
		var grace int64
		err := snap.forEachRow(ctx, snap.statements.grace, nil, []any{&grace}, func() error { return nil })
		if err != nil {
			return err
		}
		graceCutoff := j.store.clock.cutoff(durationFromMicros(grace))
		var c candidate
		dest := []any{&c.name.Channel, &c.name.Scope, &c.head, &c.floor, &c.closedAt, &c.updated, &c.ephemeral, &c.sealed, &c.oldestCreated}
		return snap.forEachRow(ctx, snap.statements.sweepCandidates, []any{after.Channel, after.Scope, scanPageSize}, dest, func() error {
			page.classify(&c, j.store, graceCutoff)
			return nil
		})
	})
	return page, err
}

// classify marks a stream for removal if it is empty or sealed and has been idle for
// longer than its StreamRetention. Otherwise, it marks the stream for trimming if its
// oldest frame is past the grace period and no longer replayable.
func (p *streamPage) classify(c *candidate, s *Store, graceCutoff int64) {
	p.count++
	p.last = c.name
	bounds := s.bounds(c.name.Channel)
	if (c.floor == c.head || c.sealed) && c.idleSince() < s.clock.cutoff(bounds.StreamRetention) {
		p.toRemove = append(p.toRemove, c.name)
		return
	}
	if !c.oldestCreated.Valid || c.oldestCreated.Int64 >= graceCutoff {
		return
	}
	notReplayable := c.head-clampToInt64(bounds.Backlog) > c.floor || c.closedAt.Valid && c.closedAt.Int64 < graceCutoff
	if age := bounds.RetentionAge; notReplayable || age > 0 && c.oldestCreated.Int64 < s.clock.cutoff(age) {
		p.toTrim = append(p.toTrim, c.name)
	}
}

// idleSince returns an upper bound on the time the stream was last used.
func (c *candidate) idleSince() int64 {
	since := c.updated
	if c.closedAt.Valid {
		since = c.closedAt.Int64
	}
	if c.ephemeral && !c.sealed {
		since += backlog.LastUsedUpdateInterval.Microseconds()
	}
	return since
}

// trim deletes all expired frames of the named streams. One transaction may cover several
// streams.
func (j *janitor) trim(ctx context.Context, names []backlog.StreamName) error {
	if len(names) == 0 {
		return nil
	}
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		budget := sweepBudget
		for trims := 0; trims < trimBatchSize && len(names) > 0 && !budget.exhausted(); trims++ {
			deleted, err := j.store.trimWithBudget(ctx, conn, names[0].Channel, names[0].Scope, &budget)
			if err != nil {
				return false, err
			}
			if deleted == 0 {
				names = names[1:]
			}
		}
		return len(names) > 0, nil
	})
}

// remove deletes the named streams, skipping any that have been used since the scan.
func (j *janitor) remove(ctx context.Context, names []backlog.StreamName) error {
	if len(names) == 0 {
		return nil
	}
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		n := min(len(names), removeBatchSize)
		for _, name := range names[:n] {
			if err := j.removeStream(ctx, conn, name); err != nil {
				return false, err
			}
		}
		names = names[n:]
		return len(names) > 0, nil
	})
}

func (j *janitor) removeStream(ctx context.Context, conn *sql.Conn, name backlog.StreamName) error {
	cutoff := j.store.clock.cutoff(j.store.bounds(name.Channel).StreamRetention)
	lag := backlog.LastUsedUpdateInterval.Microseconds()
	_, err := conn.ExecContext(ctx, retireStreamSQL, name.Channel, name.Scope, cutoff, lag, j.store.clock.now().UnixMicro())
	if err == nil {
		_, err = conn.ExecContext(ctx, removeStreamSQL, name.Channel, name.Scope, cutoff, lag)
	}
	return err
}
