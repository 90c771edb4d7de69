package sqlitebacklog

import (
	"context"
	"database/sql"

	"github.com/fanfare-io/fanfare/backlog"
)

// trimBudget is the number of frames and bytes that a transaction may still delete.
type trimBudget struct{ frames, bytes int64 }

func (b *trimBudget) exhausted() bool { return b.frames <= 0 || b.bytes <= 0 }

// publishTrimBudget limits a trim that runs as part of a publish. Such a trim runs each
// time a stream has grown by trimEvery frames. The budget is enough to delete trimEvery
// frames of the maximum size, so trimming keeps up with publishing.
var publishTrimBudget = trimBudget{frames: 2048, bytes: 256 << 20}

const (
	selectTrimStateSQL = `select s.stream_id, s.head, s.floor, s.closed_at, s.stored_bytes, s.updated, s.sealed, ` + firstCreatedSQL + `,
		g.grace, g.grace_rows, g.grace_bytes from streams s, settings g where s.channel = ?1 and s.scope = ?2`
	// firstUnexpiredSQL finds the first frame in a range created at or after a cutoff.
	// Timestamps never decrease within a stream.
	firstUnexpiredSQL = `select sequence from channel_frames
		where stream_id = ?1 and sequence > ?2 and sequence <= ?3 and created >= ?4 order by sequence limit 1`
	// newestOverLimitSQL sums sizes backward from the newest frame in a range and returns the
	// frame at which the total exceeds a byte limit.
	newestOverLimitSQL = `select max(sequence) from (
		select sequence, sum(size) over (order by sequence desc) as bytes from channel_frames
		 where stream_id = ?1 and sequence > ?2 and sequence <= ?3) where bytes > ?4`
	// oldestAtLimitSQL sums sizes forward from the oldest frame in a range and returns the
	// frame at which the total reaches a byte limit.
	oldestAtLimitSQL = `select min(sequence) from (
		select sequence, sum(size) over (order by sequence) as bytes from channel_frames
		 where stream_id = ?1 and sequence > ?2 and sequence <= ?3) where bytes >= ?4`
	trimmedBytesSQL = `select coalesce(sum(size), 0) from channel_frames where stream_id = ?1 and sequence > ?2 and sequence <= ?3`
	deleteFramesSQL = `delete from channel_frames where stream_id = ?1 and sequence > ?2 and sequence <= ?3`
	// moveFloorSQL advances a stream's floor, which is its highest deleted sequence number.
	// It must run before deleteFramesSQL, because it copies the origin column from the last
	// frame to be deleted.
	moveFloorSQL = `update streams
		   set floor = ?3, stored_bytes = max(stored_bytes - ?4, 0),
		       floor_origin = coalesce((select f.origin from channel_frames f where f.stream_id = streams.stream_id and f.sequence = ?3), floor_origin)
		 where channel = ?1 and scope = ?2`
)

// trimmer deletes the oldest frames of one stream within a write transaction. head is the
// stream's newest sequence number, and floor is its highest deleted sequence number.
type trimmer struct {
	streamSize
	store                        *Store
	conn                         *sql.Conn
	budget                       *trimBudget
	id, floor                    int64
	closedAt                     sql.NullInt64
	grace, graceRows, graceBytes int64
}

// trim deletes a stream's expired frames, oldest first, in the caller's transaction. It
// returns the number of frames deleted. If that number is not 0, more expired frames may
// remain.
func (s *Store) trim(ctx context.Context, conn *sql.Conn, channel, scope string) (deleted int64, err error) {
	budget := publishTrimBudget
	return s.trimWithBudget(ctx, conn, channel, scope, &budget)
}

// trimWithBudget is like trim but is limited by budget, from which it subtracts the
// deleted frames and bytes.
//
// Frames that new subscriptions can no longer replay are kept until they are older than
// the "grace" setting, so that slow subscribers can still read them. The grace_rows and
// grace_bytes settings limit the number and total size of these frames.
func (s *Store) trimWithBudget(ctx context.Context, conn *sql.Conn, channel, scope string, budget *trimBudget) (deleted int64, err error) {
	t := trimmer{store: s, conn: conn, budget: budget}
	return t.trim(ctx, channel, scope)
}

func (t *trimmer) trim(ctx context.Context, channel, scope string) (deleted int64, err error) {
	found, err := t.read(ctx, channel, scope)
	if err != nil || !found || t.floor >= t.head {
		return 0, err
	}
	limit, err := t.lastUnreplayable(ctx, backlog.StreamName{Channel: channel, Scope: scope})
	if err != nil || limit <= t.floor {
		return 0, err
	}
	newFloor, err := t.lastDeletable(ctx, limit)
	if err != nil || newFloor <= t.floor {
		return 0, err
	}
	return newFloor - t.floor, t.delete(ctx, channel, scope, newFloor)
}

// read loads the stream's row and the grace settings.
func (t *trimmer) read(ctx context.Context, channel, scope string) (found bool, err error) {
	return scanOptional(t.conn.QueryRowContext(ctx, selectTrimStateSQL, channel, scope),
		&t.id, &t.head, &t.floor, &t.closedAt, &t.storedBytes, &t.updated, &t.sealed, &t.firstCreated, &t.grace, &t.graceRows, &t.graceBytes)
}

// lastUnreplayable returns the highest sequence that new subscriptions cannot replay. It may
// return a lower one if that already fills the budget.
func (t *trimmer) lastUnreplayable(ctx context.Context, name backlog.StreamName) (int64, error) {
	if t.closedAt.Valid && t.closedAt.Int64 < t.store.clock.cutoff(durationFromMicros(t.grace)) {
		return t.head, nil
	}
	bounds, _ := t.store.boundsAtSize(name, t.streamSize)
	limit := max(t.floor, t.head-clampToInt64(bounds.Backlog))
	if bounds.RetentionAge == 0 {
		return limit, nil
	}
	last := t.head
	if bounds.RetentionAge >= durationFromMicros(t.grace) { // expired frames get no further grace
		last = max(limit, t.lastInBudget(last))
	}
	return t.lastExpired(ctx, limit, last, t.store.clock.cutoff(bounds.RetentionAge))
}

// lastDeletable returns the highest sequence, up to limit, that can be deleted now.
func (t *trimmer) lastDeletable(ctx context.Context, limit int64) (int64, error) {
	newFloor, err := t.lastExpired(ctx, t.floor, t.lastInBudget(limit), t.store.clock.cutoff(durationFromMicros(t.grace)))
	if err != nil {
		return 0, err
	}
	newFloor = max(newFloor, limit-t.graceRows)
	if t.storedBytes > t.graceBytes && newFloor < t.lastInBudget(limit) {
		newestOverLimit, err := t.querySequence(ctx, newestOverLimitSQL, newFloor, limit, t.graceBytes)
		if err != nil {
			return 0, err
		}
		if newestOverLimit.Valid {
			newFloor = max(newFloor, newestOverLimit.Int64)
		}
	}
	return t.clampToBudget(ctx, newFloor)
}

// lastInBudget lowers a sequence to the last one that the frame budget allows deleting. Searches
// stop there, or every batch of a large deletion would scan all remaining frames.
func (t *trimmer) lastInBudget(sequence int64) int64 {
	return t.floor + min(sequence-t.floor, t.budget.frames)
}

// clampToBudget lowers newFloor until the deletion fits the budget.
func (t *trimmer) clampToBudget(ctx context.Context, newFloor int64) (int64, error) {
	newFloor = t.lastInBudget(newFloor)
	if t.storedBytes > t.budget.bytes {
		budgetEnd, err := t.querySequence(ctx, oldestAtLimitSQL, t.floor, newFloor, t.budget.bytes)
		if err != nil {
			return 0, err
		}
		if budgetEnd.Valid {
			newFloor = min(newFloor, budgetEnd.Int64)
		}
	}
	return newFloor, nil
}

// lastExpired returns the highest sequence in (afterSeq, lastSeq] created before cutoff.
// It returns afterSeq if there is none.
func (t *trimmer) lastExpired(ctx context.Context, afterSeq, lastSeq, cutoff int64) (int64, error) {
	first, err := t.querySequence(ctx, firstUnexpiredSQL, afterSeq, lastSeq, cutoff)
	if err != nil || !first.Valid {
		return lastSeq, err
	}
	return first.Int64 - 1, nil
}

// querySequence runs a query that selects one sequence in (afterSeq, lastSeq].
func (t *trimmer) querySequence(ctx context.Context, query string, afterSeq, lastSeq, value int64) (found sql.NullInt64, err error) {
	_, err = scanOptional(t.conn.QueryRowContext(ctx, query, t.id, afterSeq, lastSeq, value), &found)
	return found, err
}

// delete removes the frames up to newFloor and advances the stream's floor.
func (t *trimmer) delete(ctx context.Context, channel, scope string, newFloor int64) error {
	bytes, err := t.deductFromBudget(ctx, newFloor)
	if err != nil {
		return err
	}
	if channel == backlog.RevocationChannel {
		if err := t.exec(ctx, keepOldRevocationsSQL, t.id, t.floor, newFloor); err != nil {
			return err
		}
	}
	if err := t.exec(ctx, moveFloorSQL, channel, scope, newFloor, bytes); err != nil {
		return err
	}
	return t.exec(ctx, deleteFramesSQL, t.id, t.floor, newFloor)
}

// deductFromBudget deducts the frames up to newFloor from the budget and returns their size.
func (t *trimmer) deductFromBudget(ctx context.Context, newFloor int64) (bytes int64, err error) {
	if err := t.conn.QueryRowContext(ctx, trimmedBytesSQL, t.id, t.floor, newFloor).Scan(&bytes); err != nil {
		return 0, err
	}
	t.budget.frames -= newFloor - t.floor
	t.budget.bytes -= bytes
	return bytes, nil
}

func (t *trimmer) exec(ctx context.Context, query string, args ...any) error {
	_, err := t.conn.ExecContext(ctx, query, args...)
	return err
}
