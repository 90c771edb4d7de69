package pgbacklog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// Batch sizes that keep each janitor transaction to a few milliseconds.
const (
	sweepDeleteBatch  = 2000
	sweepRetiredBatch = 16
	sweepPageSize     = 1000 // streams scanned per statement
	sweepTrimBatch    = 16   // streams trimmed by one transaction
	sweepRemoveBatch  = 256
)

// idleRatio is the minimum ratio of idle time to sweep time. It keeps the janitor busy less
// than 5% of the time, regardless of the number of streams. The limit does not apply to
// deleting idempotency keys, which must keep pace with publishers.
const idleRatio = 20

type janitorStatements struct {
	lock, keys, lateCommits, retired, candidates, trim, removeStreams, tasks, deadLetters string
}

// janitorLockSQL allows one janitor per schema at a time.
const janitorLockSQL = `select fanfare._try_lock(format('%I.janitor_lock', $1::text)::regclass)`

// sweepKeysSQL deletes up to $1 idempotency keys that expired at or after $2. It
// returns the number deleted and the value of $2 for the next batch. That lower bound lets
// the scan skip the dead index entries left by earlier batches.
//
// The query uses now() because clock_timestamp() is volatile and cannot be used in an
// index condition.
const sweepKeysSQL = `
with deleted as (
  delete from fanfare.idempotency_keys
   where ctid = any (array(
     select k.ctid from fanfare.idempotency_keys k
      where k.expires >= $2::timestamptz and k.expires < now() order by k.expires limit $1::int))
  returning expires)
select count(*), coalesce(max(expires), $2) from deleted`

// sweepLateCommitsSQL deletes up to $1 expired rows of late_commits. That table records
// when long-running application transactions committed. Frames are kept for a minimum time
// (the grace period), which for those transactions is measured from the commit.
//
// "started <> committed" is always true, but lets the planner use a partial index.
const sweepLateCommitsSQL = `
delete from fanfare.late_commits
 where ctid = any (array(
   select l.ctid from fanfare.late_commits l
    where l.started <> l.committed and l.committed < now() - (select grace from fanfare.settings) order by l.committed limit $1::int))`

// sweepRetiredSQL processes up to $1 retired epochs (earlier epochs of reopened streams)
// whose grace period has ended. It deletes the oldest 1,000 frames of each, removes the
// epochs left empty, and returns the number processed. The "floor" column is the highest
// deleted sequence number. The _earliest_recent_tx_start condition keeps an epoch if the
// transaction that retired it committed within the grace period.
const sweepRetiredSQL = `
with retired as materialized (
  select r.* from fanfare.retired_streams r
   where r.retired < now() - (select grace from fanfare.settings)
     and r.retired < fanfare._earliest_recent_tx_start(r.channel, r.scope, now() - (select grace from fanfare.settings))
   order by r.retired limit $1::int for update skip locked),
deleted as (
  delete from fanfare.channel_frames f using retired r
   where f.stream_id = r.stream_id and f.sequence > r.floor and f.sequence <= r.floor + 1000),
floor_advanced as (
  update fanfare.retired_streams t
     set floor = r.floor + 1000,
         floor_origin = coalesce((select f.origin from fanfare.channel_frames f
                                   where f.stream_id = r.stream_id and f.sequence = r.floor + 1000), r.floor_origin)
    from retired r where t.stream_id = r.stream_id and r.floor + 1000 < r.head),
removed as (
  delete from fanfare.retired_streams t using retired r where t.stream_id = r.stream_id and r.floor + 1000 >= r.head)
select count(*) from retired`

// streamExpiredSQL is a condition that is true if stream s is sealed or empty, and has
// been idle for the stream retention of policy p.
const streamExpiredSQL = `(s.sealed or s.floor = s.head) and coalesce(s.closed_at, s.updated) < clock_timestamp() - p.stream_retention
  - case when s.ephemeral and not s.sealed then fanfare._last_used_update_interval() else '0' end`

// sweepCandidatesSQL scans a page of streams in primary key order and labels each:
//   - 'remove' if it has expired
//   - 'trim' if its oldest frame is past the grace period and is outside the backlog,
//     too old or in a closed stream
//   - 'none' otherwise
//
// A cheap condition guards the subquery that looks up the oldest frame. That condition can
// evaluate to null, because closed_at is null for an open stream. IS TRUE turns the null
// into false, so that PostgreSQL skips the subquery.
const sweepCandidatesSQL = `
with page as materialized (
  select s.* from fanfare.streams s
   where (s.channel, s.scope) > ($1::text, $2::text)
   order by s.channel, s.scope limit $3::int)
select s.channel, s.scope,
       case when ` + streamExpiredSQL + ` then 'remove'
            when s.floor < s.head
             and (s.head - p.backlog > s.floor or s.closed_at < t.now - (select grace from fanfare.settings) or p.retention_age is not null) is true
             and (select f.created < t.now - (select grace from fanfare.settings)
                         and (s.head - p.backlog > s.floor or s.closed_at < t.now - (select grace from fanfare.settings) or f.created < t.now - p.retention_age)
                    from fanfare.channel_frames f
                   where f.stream_id = s.stream_id and f.sequence > s.floor order by f.sequence limit 1)
            then 'trim'
            else 'none' end
  from page s cross join (select clock_timestamp() as now) t
  cross join lateral fanfare._policy(s.channel) p
 order by s.channel, s.scope`

// trimSQL trims the given streams, skipping locked ones, and returns the number of deleted
// frames. It looks up each stream with a LATERAL subquery, because the planner might
// implement an ordinary join as a full table scan.
const trimSQL = `
select coalesce(sum(fanfare._trim(c.channel, c.scope)), 0)::bigint
  from unnest($1::text[], $2::text[]) c(channel, scope)
 cross join lateral (select from fanfare.streams s where s.channel = c.channel and s.scope = c.scope for no key update skip locked) l`

// removeStreamsSQL deletes the given streams if they are unlocked and still expired. It leaves
// the frames of sealed streams to sweepRetired, so that readers never see a partly deleted stream.
const removeStreamsSQL = `
with removed as (
 delete from fanfare.streams
  where ctid = any (array(
   select l.ctid from unnest($1::text[], $2::text[]) c(channel, scope)
    cross join lateral fanfare._policy(c.channel) p
    cross join lateral (
      select s.ctid from fanfare.streams s
       where s.channel = c.channel and s.scope = c.scope and ` + streamExpiredSQL + `
         for update skip locked) l))
 returning *)
insert into fanfare.retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired)
select stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, now() from removed where floor < head`

// sweepTasksSQL deletes up to $1 tasks that have been in state $2 for longer than their
// retention. The redundant IN condition lets the planner use a partial index.
const sweepTasksSQL = `
delete from fanfare.tasks
 where ctid = any (array(
   select t.ctid from fanfare.tasks t
    where t.state in ('completed', 'dead', 'canceled') and t.state = $2::text
      and t.finished < now() - (select case $2 when 'dead' then dead_task_retention else task_retention end from fanfare.settings)
    order by t.finished limit $1::int for update skip locked))`

// sweepDeadLettersSQL deletes up to $1 expired dead letters (outbox frames that could not
// be published).
const sweepDeadLettersSQL = `
delete from fanfare.dead_letters
 where ctid = any (array(
   select d.ctid from fanfare.dead_letters d
    where d.rejected < now() - interval '14 days' order by d.rejected limit $1::int for update skip locked))`

// A janitor deletes expired idempotency keys, frames, epochs, tasks and empty streams.
// Publishing also trims a stream, but only the janitor cleans up idle streams. The janitor
// never waits for a row lock. Frames are kept for at least the grace period
// (settings.grace), so that running subscriptions can finish reading them.
type janitor struct {
	pool     *pgxpool.Pool
	sql      janitorStatements
	schema   string
	interval time.Duration
	logger   *slog.Logger
}

func newJanitor(pool *pgxpool.Pool, sql statements, cfg Config) *janitor {
	return &janitor{pool: pool, sql: sql.janitor, schema: cfg.Schema, interval: cfg.JanitorInterval, logger: cfg.Logger}
}

// run sweeps until ctx ends and then returns nil. A failed sweep is logged and retried.
func (j *janitor) run(ctx context.Context) error {
	// Jitter keeps replicas that start together from sweeping together.
	delay := rand.N(j.interval)
	lastSweepFailed := false
	var idleUntil time.Time
	for ; sleep(ctx, delay); delay = j.interval {
		err := j.sweepKeys(ctx)
		if start := time.Now(); start.After(idleUntil) {
			err = j.sweep(ctx)
			idleUntil = time.Now().Add(idleRatio * time.Since(start))
		} else if err == nil || errors.Is(err, errJanitorLockHeld) {
			continue // only a successful full sweep may reset lastSweepFailed
		}
		if ctx.Err() != nil {
			return nil
		}
		// Log only the first failure of an outage.
		if err != nil && !lastSweepFailed {
			j.logger.Warn("failed to remove expired frames and keys; will retry", "schema", j.schema, "error", err)
		}
		lastSweepFailed = err != nil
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

var errJanitorLockHeld = errors.New("another replica holds the janitor lock")

// sweep performs all pending cleanup in small transactions. It returns early if another
// replica is sweeping.
func (j *janitor) sweep(ctx context.Context) error {
	for _, step := range []struct {
		label string
		do    func(context.Context) error
	}{
		{"remove idempotency keys", j.sweepKeys},
		{"remove expired records of long transactions", func(ctx context.Context) error { return j.deleteInBatches(ctx, j.sql.lateCommits) }},
		{"remove retired epochs", j.sweepRetired},
		{"trim and remove streams", j.sweepStreams},
		{"remove finished tasks", j.sweepTasks},
		{"remove dead letters", func(ctx context.Context) error { return j.deleteInBatches(ctx, j.sql.deadLetters) }},
	} {
		err := step.do(ctx)
		if errors.Is(err, errJanitorLockHeld) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("%s: %w", step.label, err)
		}
	}
	return nil
}

func (j *janitor) sweepKeys(ctx context.Context) error {
	var from time.Time
	return j.repeatInTx(ctx, func(tx pgx.Tx) (bool, error) {
		var deleted int
		err := tx.QueryRow(ctx, j.sql.keys, sweepDeleteBatch, from).Scan(&deleted, &from)
		return deleted == sweepDeleteBatch, err
	})
}

func (j *janitor) deleteInBatches(ctx context.Context, sql string, args ...any) error {
	return j.repeatInTx(ctx, func(tx pgx.Tx) (bool, error) {
		tag, err := tx.Exec(ctx, sql, append([]any{sweepDeleteBatch}, args...)...)
		return tag.RowsAffected() == sweepDeleteBatch, err
	})
}

func (j *janitor) sweepTasks(ctx context.Context) error {
	for _, state := range []backlog.TaskState{backlog.TaskCompleted, backlog.TaskCanceled, backlog.TaskDead} {
		if err := j.deleteInBatches(ctx, j.sql.tasks, state); err != nil {
			return err
		}
	}
	return nil
}

func (j *janitor) sweepRetired(ctx context.Context) error {
	return j.repeatInTx(ctx, func(tx pgx.Tx) (bool, error) {
		var processed int
		err := tx.QueryRow(ctx, j.sql.retired, sweepRetiredBatch).Scan(&processed)
		return processed > 0, err
	})
}

func (j *janitor) sweepStreams(ctx context.Context) error {
	var page streamPage
	for more := true; more; more = page.count == sweepPageSize {
		err := j.repeatInTx(ctx, func(tx pgx.Tx) (_ bool, err error) {
			page, err = j.findCandidates(ctx, tx, page.last)
			return false, err
		})
		if err != nil {
			return err
		}
		if err := j.cleanPage(ctx, page); err != nil {
			return err
		}
	}
	return nil
}

// streamPage is one page of sweepCandidatesSQL results.
type streamPage struct {
	count            int
	last             backlog.StreamName
	toTrim, toRemove []backlog.StreamName
}

func (j *janitor) findCandidates(ctx context.Context, tx pgx.Tx, after backlog.StreamName) (streamPage, error) {
	var page streamPage
	var name backlog.StreamName
	var action string
	// ForEachRow also returns any error from Query.
	rows, _ := tx.Query(ctx, j.sql.candidates, after.Channel, after.Scope, sweepPageSize)
	_, err := pgx.ForEachRow(rows, []any{&name.Channel, &name.Scope, &action}, func() error {
		page.count++
		page.last = name
		switch action {
		case "trim":
			page.toTrim = append(page.toTrim, name)
		case "remove":
			page.toRemove = append(page.toRemove, name)
		}
		return nil
	})
	return page, err
}

func (j *janitor) cleanPage(ctx context.Context, page streamPage) error {
	for names := range slices.Chunk(page.toTrim, sweepTrimBatch) {
		channels, scopes := nameArrays(names)
		err := j.repeatInTx(ctx, func(tx pgx.Tx) (bool, error) {
			var deleted int64
			err := tx.QueryRow(ctx, j.sql.trim, channels, scopes).Scan(&deleted)
			return deleted > 0, err
		})
		if err != nil {
			return err
		}
	}
	for names := range slices.Chunk(page.toRemove, sweepRemoveBatch) {
		channels, scopes := nameArrays(names)
		err := j.repeatInTx(ctx, func(tx pgx.Tx) (bool, error) {
			_, err := tx.Exec(ctx, j.sql.removeStreams, channels, scopes)
			return false, err
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// nameArrays turns names into two arrays for unnest.
func nameArrays(names []backlog.StreamName) (channels, scopes []string) {
	for _, n := range names {
		channels = append(channels, n.Channel)
		scopes = append(scopes, n.Scope)
	}
	return channels, scopes
}

// repeatInTx calls fn until it returns false, each time in a new transaction under the
// janitor lock.
func (j *janitor) repeatInTx(ctx context.Context, fn func(pgx.Tx) (more bool, err error)) error {
	// Under READ COMMITTED a concurrently updated row is rechecked instead of causing a
	// serialization failure.
	options := pgx.TxOptions{BeginQuery: "begin isolation level read committed read write; " + plannerSettingsSQL}
	for more := true; more; {
		err := pgx.BeginTxFunc(ctx, j.pool, options, func(tx pgx.Tx) error {
			var acquired bool
			err := tx.QueryRow(ctx, j.sql.lock, j.schema).Scan(&acquired)
			if err != nil {
				return err
			}
			if !acquired {
				return errJanitorLockHeld
			}
			more, err = fn(tx)
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
