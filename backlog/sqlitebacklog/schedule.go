package sqlitebacklog

import (
	"context"
	"database/sql"
	"math"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// never is the time of a cleanup that is not needed. It is stored as NULL.
const never = math.MaxInt64

const (
	selectCandidatesSQL = `select s.channel, s.scope, s.head, s.floor, s.closed_at, s.updated, s.ephemeral, s.sealed,
		s.stored_bytes, ` + firstCreatedSQL + `,
		s.head = 0 and s.previous_epoch is null,
		coalesce((select f.created from channel_frames f where f.stream_id = s.stream_id and f.sequence = s.floor + 1), s.created),
		coalesce(s.cleanup_at, 9223372036854775807), s.cleanup_head, (select grace from settings),
		s.channel glob 'fanfare.presence.*' and exists (
			select 1 from rooms r where r.channel = substr(s.channel, length('fanfare.presence.') + 1) and r.scope = s.scope)
		from streams s `
	dueStreamsSQL = selectCandidatesSQL + `where s.cleanup_at <= ?1 order by s.cleanup_at limit ?2`
	oneStreamSQL  = selectCandidatesSQL + `where s.channel = ?1 and s.scope = ?2`
	rescanPageSQL = selectCandidatesSQL + `where (s.channel, s.scope) >= (?1, ?2) and s.channel < ?3 order by s.channel, s.scope limit ?4`

	rescheduleSQL = `update streams set cleanup_at = nullif(?3, 9223372036854775807), cleanup_head = ?4 where channel = ?1 and scope = ?2`
	// retireStreamSQL copies an expired stream that still has frames to retired_streams.
	// sweepRetired deletes the frames later, so readers never see a partly deleted
	// stream.
	retireStreamSQL = `insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired)
		select stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, ?3 from streams where channel = ?1 and scope = ?2`
	removeStreamSQL = `delete from streams where channel = ?1 and scope = ?2`

	nextRescanSQL    = `select id, from_channel, from_scope, to_channel from retention_rescans order by id limit 1`
	advanceRescanSQL = `update or replace retention_rescans set from_channel = ?2, from_scope = ?3 || x'01' where id = ?1`
	finishRescanSQL  = `delete from retention_rescans where id = ?1`

	oldestCleanupSQL = `select coalesce(min(due), 9223372036854775807) from (
		select min(cleanup_at) as due from streams where cleanup_at is not null
		union all select min(requested) from retention_rescans
		union all select (select min(retired) from retired_streams) + grace from settings)`
)

// RetentionLag returns how long the oldest pending cleanup of a stream has been due, or 0
// if none is due.
func (s *Store) RetentionLag(ctx context.Context) (time.Duration, error) {
	var due int64
	err := s.read(ctx, s.reads.limits.bulkReads, "read retention lag", func(snap *snapshot) error {
		return snap.tx.StmtContext(ctx, snap.statements.retentionLag).QueryRowContext(ctx).Scan(&due)
	})
	if err != nil {
		return 0, err
	}
	return durationFromMicros(max(0, s.clock.now().UnixMicro()-due)), nil
}

// candidate is a row of selectCandidatesSQL.
type candidate struct {
	streamSize
	name                   backlog.StreamName
	floor                  int64 // highest deleted sequence
	closedAt               sql.NullInt64
	oldestCreated          int64
	ephemeral              bool
	neverStored            bool
	cleanupAt, cleanupHead int64
	grace                  int64
	hasMembers             bool // see backlog.PresenceBounds
}

func findCandidates(ctx context.Context, conn *sql.Conn, query string, args ...any) ([]candidate, error) {
	rows, err := conn.QueryContext(ctx, query, args...)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var found []candidate
	for rows.Next() {
		var c candidate
		if err := rows.Scan(&c.name.Channel, &c.name.Scope, &c.head, &c.floor, &c.closedAt, &c.updated, &c.ephemeral, &c.sealed,
			&c.storedBytes, &c.firstCreated, &c.neverStored, &c.oldestCreated, &c.cleanupAt, &c.cleanupHead, &c.grace, &c.hasMembers); err != nil {
			return nil, err
		}
		found = append(found, c)
	}
	return found, rows.Err()
}

// A schedule says when a stream next needs cleanup. The janitor stores it in the stream's
// row, and so reads only the streams that are due. Creating, closing, sealing or reopening a
// stream makes the stream due at once.
type schedule struct {
	// trimAt and removeAt are the first microsecond in which the oldest frame can be
	// trimmed and the stream can be removed.
	trimAt, removeAt int64
	// No publish up to the sequence maxHead can require an earlier cleanup. A publish
	// beyond it makes the stream due.
	maxHead int64
}

func (s schedule) due() int64 { return min(s.trimAt, s.removeAt) }

// scheduleOf mirrors pgbacklog's SQL function _cleanup_schedule.
func (j *janitor) scheduleOf(c *candidate) schedule {
	bounds, whole := j.store.boundsAtSize(c.name, c.streamSize)
	s := schedule{trimAt: never, removeAt: never, maxHead: c.floor + min(clampToInt64(bounds.Backlog), math.MaxInt64-c.floor)}
	empty := c.floor == c.head
	switch {
	case c.head > s.maxHead:
		s.trimAt = c.oldestCreated + c.grace + 1
		s.maxHead = math.MaxInt64
	case bounds.RetentionAge > 0 && empty:
		s.maxHead = c.head
	case bounds.RetentionAge > 0:
		s.trimAt = c.oldestCreated + max(bounds.RetentionAge.Microseconds(), c.grace) + 1
	}
	if whole {
		s.maxHead = c.head // any frame could exceed the limit of bytes
	}
	if whole && !c.sealed {
		s.trimAt = min(s.trimAt, c.firstCreated+backlog.WholeStreamAge.Microseconds())
	}
	if c.closedAt.Valid && !empty {
		s.trimAt = min(s.trimAt, max(c.closedAt.Int64, c.oldestCreated)+c.grace+1)
	}
	if c.neverStored && !c.sealed && !j.store.reads.policies.set.Load().setsStreamRetention(c.name.Channel) {
		bounds.StreamRetention = backlog.NeverStoredRetention
	}
	// Removing a quiet feed would give its consumers a gap.
	enabledFeed := c.name.Channel == backlog.FeedChannel && j.store.feedBacklog(c.name.Scope) != nil
	if (empty || c.sealed) && !c.hasMembers && !enabledFeed {
		s.removeAt = c.idleSince() + bounds.StreamRetention.Microseconds() + 1
	}
	return s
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

// sweepStreams trims, removes or reschedules the streams that are due.
func (j *janitor) sweepStreams(ctx context.Context) error {
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		now := j.store.clock.now().UnixMicro()
		budget := sweepBudget
		due, err := findCandidates(ctx, conn, dueStreamsSQL, now, trimBatchSize)
		for i := 0; i < len(due) && !budget.exhausted() && err == nil; i++ {
			err = j.cleanStream(ctx, conn, &due[i], now, &budget)
		}
		return len(due) == trimBatchSize || budget.exhausted(), err
	})
}

func (j *janitor) cleanStream(ctx context.Context, conn *sql.Conn, c *candidate, now int64, budget *trimBudget) error {
	channel, scope := c.name.Channel, c.name.Scope
	if j.scheduleOf(c).trimAt <= now {
		if _, err := j.store.trimWithBudget(ctx, conn, channel, scope, budget); err != nil {
			return err
		}
		trimmed, err := findCandidates(ctx, conn, oneStreamSQL, channel, scope)
		if err != nil {
			return err
		}
		c = &trimmed[0]
	}
	if s := j.scheduleOf(c); s.removeAt > now {
		// A stream with more to trim goes to the end of the queue.
		_, err := conn.ExecContext(ctx, rescheduleSQL, channel, scope, max(s.due(), now), s.maxHead)
		return err
	}
	if c.floor < c.head {
		if _, err := conn.ExecContext(ctx, retireStreamSQL, channel, scope, now); err != nil {
			return err
		}
	}
	_, err := conn.ExecContext(ctx, removeStreamSQL, channel, scope)
	return err
}

// rescanStreams works through the ranges in retention_rescans, and corrects each schedule
// that is too late for the current limits.
func (j *janitor) rescanStreams(ctx context.Context) error {
	return j.runBatches(ctx, func(ctx context.Context, conn *sql.Conn) (bool, error) {
		// SetPolicy updates the cache after its commit, and the rescan must not use the old
		// policies. Waiting here could deadlock, because SetPolicy may need this connection.
		select {
		case j.store.reads.policies.updateLock <- struct{}{}:
			<-j.store.reads.policies.updateLock
			return j.rescanPage(ctx, conn)
		default:
			return true, nil
		}
	})
}

// rescanPage checks the next page of the oldest range. It returns false if there is no range.
func (j *janitor) rescanPage(ctx context.Context, conn *sql.Conn) (found bool, err error) {
	var id int64
	var from backlog.StreamName
	var toChannel string
	if found, err := scanOptional(conn.QueryRowContext(ctx, nextRescanSQL), &id, &from.Channel, &from.Scope, &toChannel); !found {
		return false, err
	}
	page, err := findCandidates(ctx, conn, rescanPageSQL, from.Channel, from.Scope, toChannel, rescanBatchSize)
	now := j.store.clock.now().UnixMicro()
	for i := 0; i < len(page) && err == nil; i++ {
		c := &page[i]
		s := j.scheduleOf(c)
		if due := max(s.due(), now); due < c.cleanupAt || s.maxHead < c.cleanupHead {
			_, err = conn.ExecContext(ctx, rescheduleSQL, c.name.Channel, c.name.Scope, min(due, c.cleanupAt), s.maxHead)
		}
	}
	switch {
	case err != nil:
	case len(page) == rescanBatchSize:
		last := page[len(page)-1].name
		_, err = conn.ExecContext(ctx, advanceRescanSQL, id, last.Channel, last.Scope)
	default:
		_, err = conn.ExecContext(ctx, finishRescanSQL, id)
	}
	return true, err
}
