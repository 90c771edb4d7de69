package sqlitebacklog

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// readState is the state of a Store's read path.
type readState struct {
	limits     readLimits
	statements readStatements
	policies   policyCache
	follower   atomic.Pointer[backlog.RevocationFollower]
	// revoking counts the calls of Revoke whose revocation the follower may lack.
	revoking atomic.Int64
}

// readStatements are prepared once per read connection.
type readStatements struct {
	streams, retired, oldestUnexpired, origins       *sql.Stmt
	newestSizes, oldestSizes, frames, nextEpoch      *sql.Stmt
	listChannels, listStreams, retentionLag, ping    *sql.Stmt
	headPositions, headFrames                        *sql.Stmt
	taskGroup, listTasks, listGroupTasks, listGroups *sql.Stmt
	nextGroupDue, lastDeadTaskTime, members          *sql.Stmt
	revocations, newestOldRevocation, oldRevocations *sql.Stmt
}

// initReads prepares the read statements and loads policies. The schema must be migrated
// first.
func (s *Store) initReads(ctx context.Context) error {
	r := &s.reads.statements
	for _, p := range []struct {
		statement **sql.Stmt
		sql       string
	}{
		{&r.streams, streamsSQL}, {&r.retired, retiredSQL}, {&r.oldestUnexpired, oldestUnexpiredSQL}, {&r.origins, originsSQL},
		{&r.newestSizes, newestSizesSQL}, {&r.oldestSizes, oldestSizesSQL}, {&r.frames, framesSQL}, {&r.nextEpoch, nextEpochSQL},
		{&r.listChannels, listChannelsSQL}, {&r.listStreams, listStreamsSQL}, {&r.retentionLag, oldestCleanupSQL}, {&r.ping, pingSQL},
		{&r.headPositions, headPositionsSQL}, {&r.headFrames, headFramesSQL},
		{&r.taskGroup, taskGroupSQL}, {&r.listTasks, listTasksSQL}, {&r.listGroupTasks, listGroupTasksSQL}, {&r.listGroups, listGroupsSQL},
		{&r.nextGroupDue, nextGroupDueSQL}, {&r.lastDeadTaskTime, lastDeadTaskTimeSQL}, {&r.members, membersSQL},
		{&r.revocations, revocationsSQL}, {&r.newestOldRevocation, newestOldRevocationSQL}, {&r.oldRevocations, oldRevocationsSQL},
	} {
		var err error
		if *p.statement, err = s.reader.PrepareContext(ctx, p.sql); err != nil {
			return err
		}
	}
	return s.loadPolicies(ctx)
}

// snapshot is a read transaction. It sees the database as of its first statement.
type snapshot struct {
	tx         *sql.Tx
	statements *readStatements
}

// read acquires a slot from sem and runs fn in a snapshot. Writes do not block it, except
// in an in-memory database, where reads and writes share a connection. op names the
// operation in errors.
func (s *Store) read(ctx context.Context, sem semaphore, op string, fn func(*snapshot) error) error {
	err := s.runSnapshot(ctx, sem, fn)
	if err != nil {
		s.recordCorruption(err)
		return readError(ctx, op, err)
	}
	if sem != s.reads.limits.revocations { // the follower must not wait for itself
		s.awaitFollower()
	}
	return nil
}

func (s *Store) runSnapshot(ctx context.Context, sem semaphore, fn func(*snapshot) error) error {
	if err := sem.acquire(ctx); err != nil {
		return err
	}
	defer sem.release()
	tx, err := s.reader.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
	if err != nil {
		return err
	}
	defer func() { _ = tx.Rollback() }() // read-only, so there is nothing to undo
	return fn(&snapshot{tx: tx, statements: &s.reads.statements})
}

// readError returns the error for a failed read. The result wraps ctx.Err() if ctx is
// done, and backlog.ErrUnavailable otherwise.
func readError(ctx context.Context, op string, err error) error {
	if ctx.Err() != nil {
		return fmt.Errorf("%s: %w", op, ctx.Err())
	}
	return fmt.Errorf("%w: %s: %w", backlog.ErrUnavailable, op, err)
}

// forEachRow runs a query and calls fn after scanning each row into dest.
func (snap *snapshot) forEachRow(ctx context.Context, statement *sql.Stmt, args, dest []any, fn func() error) error {
	rows, err := snap.tx.StmtContext(ctx, statement).QueryContext(ctx, args...)
	if err != nil {
		return err
	}
	defer rows.Close()
	for rows.Next() {
		if err := rows.Scan(dest...); err != nil {
			return err
		}
		if err := fn(); err != nil {
			return err
		}
	}
	return rows.Err()
}

// queryBatch collects many lookups so that one query can perform them all. Each lookup
// has a tuple of arguments and a target that receives the result.
type queryBatch[T any] struct {
	tuples  [][]any
	targets []T // parallel to tuples
}

func (batch *queryBatch[T]) add(target T, tuple ...any) {
	batch.tuples = append(batch.tuples, tuple)
	batch.targets = append(batch.targets, target)
}

// forEachBatchRow runs a query with the batch's tuples, and then args, as parameters. The first
// column must be a tuple's index. For each row it scans the other columns into dest and
// calls fn with that tuple's target.
//
// The tuples are passed as JSON, which preserves 64-bit integers and valid UTF-8.
func forEachBatchRow[T any](ctx context.Context, snap *snapshot, statement *sql.Stmt, batch *queryBatch[T], dest []any, fn func(target T) error, args ...any) error {
	if len(batch.tuples) == 0 {
		return nil
	}
	parameter, err := json.Marshal(batch.tuples)
	if err != nil {
		return err
	}
	var i int
	return snap.forEachRow(ctx, statement, append([]any{string(parameter)}, args...), append([]any{&i}, dest...), func() error { return fn(batch.targets[i]) })
}

// checkOrigin returns an error if origin, which identifies a database history, is set and
// differs from the store's origin. No query is needed, because the store's origin does
// not change after Open.
func (s *Store) checkOrigin(origin uint64) error {
	if origin != 0 && origin != s.origin {
		return backlog.ErrOriginMismatch
	}
	return nil
}

// readLimits caps concurrent reads by kind, so that heavy replay cannot delay new
// subscriptions or health checks.
//
// An in-memory database has one connection, which database/sql hands to waiters in random
// order. For such a database, each of the four limits is 1, so that a write competes with
// at most four reads for the connection.
type readLimits struct {
	bulkReads   semaphore // ReadPage, ReadHeads, task lists and the scan for expired data
	shortReads  semaphore // Load, Changed, stream lists and TaskGroup
	pings       semaphore
	revocations semaphore // ReadRevocations and OldRevocations
}

// maxShortReads can be small: the server loads many streams in each call, and one
// connection reads hundreds of streams in a few milliseconds.
const maxShortReads = 2

func newReadLimits(cfg *Config) readLimits {
	if cfg.inMemory() {
		return readLimits{bulkReads: make(semaphore, 1), shortReads: make(semaphore, 1), pings: make(semaphore, 1), revocations: make(semaphore, 1)}
	}
	return readLimits{bulkReads: make(semaphore, cfg.ReadConns), shortReads: make(semaphore, maxShortReads), pings: make(semaphore, 1), revocations: make(semaphore, 1)}
}

// conns returns the number of read connections needed.
func (l *readLimits) conns() int {
	return cap(l.bulkReads) + cap(l.shortReads) + cap(l.pings) + cap(l.revocations)
}

// semaphore admits waiters in FIFO order.
type semaphore chan struct{}

func (l semaphore) acquire(ctx context.Context) error {
	select {
	case l <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (l semaphore) release() { <-l }

// streamColumns lists the columns of the streams table (aliased as s) in the order that
// epochRow.columns expects.
const streamColumns = `s.channel, s.scope, s.stream_id, s.epoch, s.previous_epoch, s.head, s.head_origin, s.floor, s.floor_origin,
	s.closed, s.sealed, s.ever_closed, s.ephemeral, s.stored_bytes, s.created, s.updated, ` + firstCreatedSQL

// Stream queries. A query that uses json_each takes a queryBatch as its parameter. CROSS
// JOIN makes SQLite use the batch as the outer loop, so each tuple costs one lookup in
// the primary key or the channel_frames_position index.
const (
	// streamsSQL takes [channel, scope] tuples.
	streamsSQL = `select j.key, ` + streamColumns + `
		from json_each(?1) j cross join streams s on s.channel = j.value->>0 and s.scope = j.value->>1`
	// retiredSQL reads an earlier epoch of a reopened stream and returns the same columns as
	// streamColumns. The total size of that epoch's frames is not recorded, so the query
	// reports the largest int64 as stored_bytes.
	retiredSQL = `select r.channel, r.scope, r.stream_id, r.epoch, null, r.head, r.head_origin, r.floor, r.floor_origin,
		1, 0, 1, 0, 9223372036854775807, r.created, r.retired, 0
		from retired_streams r where r.channel = ?1 and r.scope = ?2 and r.epoch = ?3`
	// nextEpochSQL takes [channel, scope, created, previous_epoch] tuples. A stream that expired and
	// was created again has another "created" than the retired epochs of its predecessor.
	nextEpochSQL = `select j.key, r.epoch, r.floor, r.floor_origin from json_each(?1) j cross join retired_streams r
		on r.channel = j.value->>0 and r.scope = j.value->>1 and r.created = j.value->>2 and r.previous_epoch = j.value->>3`
	// oldestUnexpiredSQL takes [stream_id, after, cutoff] tuples and finds the first frame
	// created at or after cutoff. Timestamps never decrease within a stream.
	oldestUnexpiredSQL = `select j.key, (select f.sequence from channel_frames f
		where f.stream_id = j.value->>0 and f.sequence > j.value->>1 and f.created >= j.value->>2 order by f.sequence limit 1)
		from json_each(?1) j`
	// originsSQL takes [stream_id, sequence, head_origin, floor_origin] tuples. It returns the
	// origins of the nearest frames at or after, and at or before, the sequence; see backlog.Hole.
	originsSQL = `select j.key,
		coalesce((select f.origin from channel_frames f
			where f.stream_id = j.value->>0 and f.sequence >= j.value->>1 order by f.sequence limit 1), j.value->>2),
		coalesce((select f.origin from channel_frames f
			where f.stream_id = j.value->>0 and f.sequence <= j.value->>1 order by f.sequence desc limit 1), j.value->>3)
		from json_each(?1) j`
)

// epochRow describes one epoch of a stream: a row of streams or retired_streams. The
// latter table holds the earlier epochs of reopened streams. floor is the highest deleted
// sequence, and base is the position before the oldest replayable frame.
type epochRow struct {
	exists                bool
	name                  backlog.StreamName
	id, epoch             int64
	previousEpoch         sql.NullInt64
	head, headOrigin      int64
	floor, floorOrigin    int64
	closed, sealed        bool
	everClosed, ephemeral bool
	storedBytes           int64
	created, updated      int64 // microseconds since 1970
	firstCreated          int64 // see firstCreatedSQL
	bounds                backlog.Bounds
	base                  backlog.Position
}

func (r *epochRow) columns() []any {
	return []any{&r.name.Channel, &r.name.Scope, &r.id, &r.epoch, &r.previousEpoch, &r.head, &r.headOrigin, &r.floor, &r.floorOrigin,
		&r.closed, &r.sealed, &r.everClosed, &r.ephemeral, &r.storedBytes, &r.created, &r.updated, &r.firstCreated}
}

func (r *epochRow) size() streamSize {
	return streamSize{head: r.head, storedBytes: r.storedBytes, firstCreated: r.firstCreated, updated: r.updated, sealed: r.sealed}
}

// state converts the row to a backlog.StreamState. The bounds and base fields are not
// database columns, so the caller must first set r.bounds, and also r.base if it uses
// StreamState.Base.
func (r *epochRow) state() backlog.StreamState {
	if !r.exists {
		return backlog.StreamState{Stream: r.name}
	}
	return backlog.StreamState{
		Stream:              r.name,
		Exists:              true,
		StreamEpoch:         uint64(r.epoch),
		Head:                r.position(r.head, r.headOrigin),
		Base:                r.base,
		Floor:               uint64(r.floor),
		Closed:              r.closed,
		Sealed:              r.sealed,
		EverClosed:          r.everClosed,
		PreviousStreamEpoch: uint64(r.previousEpoch.Int64),
		Ephemeral:           r.ephemeral,
		Backlog:             r.bounds.Backlog,
		RetentionAge:        r.bounds.RetentionAge,
		Created:             timeFromMicros(r.created),
		Updated:             timeFromMicros(r.updated),
	}
}

func (r *epochRow) position(sequence, origin int64) backlog.Position {
	return backlog.Position{Epoch: uint64(r.epoch ^ origin), Sequence: uint64(sequence)}
}

func timeFromMicros(microseconds int64) time.Time { return time.UnixMicro(microseconds).UTC() }

// clampToInt64 clamps n to SQLite's integer range, which covers every valid sequence.
func clampToInt64(n uint64) int64 { return int64(min(n, math.MaxInt64)) }

// readStreams returns a row for each name, in order. For a missing stream only the name is
// set.
func (snap *snapshot) readStreams(ctx context.Context, names []backlog.StreamName) ([]epochRow, error) {
	var batch queryBatch[*epochRow]
	found := make([]epochRow, len(names))
	for i, name := range names {
		found[i].name = name
		batch.add(&found[i], name.Channel, name.Scope)
	}
	var row epochRow
	err := forEachBatchRow(ctx, snap, snap.statements.streams, &batch, row.columns(), func(target *epochRow) error {
		row.exists = true
		*target = row
		return nil
	})
	return found, err
}

// positionLookup is a request to find the epoch of a position whose sequence is known.
type positionLookup struct {
	row *epochRow
	// position.Epoch is filled in if position.Sequence is in the range row.floor to row.head.
	position *backlog.Position
	// aliases, if not nil, is the Loaded.LookupAliases to add to.
	aliases *[]backlog.Position
}

// resolveEpochs fills in the epoch of each lookup's position, using at most one query.
func (snap *snapshot) resolveEpochs(ctx context.Context, lookups []positionLookup) error {
	var batch queryBatch[positionLookup]
	for _, lookup := range lookups {
		switch sequence := clampToInt64(lookup.position.Sequence); {
		case !lookup.row.exists || lookup.position.Sequence > backlog.MaxPositionValue:
		case sequence == lookup.row.head:
			lookup.position.Epoch = uint64(lookup.row.epoch ^ lookup.row.headOrigin)
		case sequence == lookup.row.floor:
			lookup.position.Epoch = uint64(lookup.row.epoch ^ lookup.row.floorOrigin)
		case sequence < lookup.row.head && sequence > lookup.row.floor:
			batch.add(lookup, lookup.row.id, sequence, lookup.row.headOrigin, lookup.row.floorOrigin)
		}
	}
	var origin, previous int64
	return forEachBatchRow(ctx, snap, snap.statements.origins, &batch, []any{&origin, &previous}, func(lookup positionLookup) error {
		lookup.position.Epoch = uint64(lookup.row.epoch ^ origin)
		if previous != origin && lookup.aliases != nil {
			*lookup.aliases = append(*lookup.aliases, lookup.row.position(int64(lookup.position.Sequence), previous))
		}
		return nil
	})
}

// applyBounds sets each row's retention limits (bounds) and base.Sequence. To fill in
// base.Epoch as well, pass the returned lookups to resolveEpochs.
func (s *Store) applyBounds(ctx context.Context, snap *snapshot, rows []epochRow) ([]positionLookup, error) {
	var lookups []positionLookup
	var batch queryBatch[*epochRow]
	for i := range rows {
		row := &rows[i]
		if !row.exists {
			continue
		}
		row.bounds, _ = s.boundsAtSize(row.name, row.size())
		base := max(row.floor, row.head-clampToInt64(row.bounds.Backlog))
		if age := row.bounds.RetentionAge; age > 0 && base < row.head {
			batch.add(row, row.id, base, s.clock.cutoff(age))
		}
		row.base.Sequence = uint64(base)
		lookups = append(lookups, positionLookup{row: row, position: &row.base})
	}
	var first sql.NullInt64
	err := forEachBatchRow(ctx, snap, snap.statements.oldestUnexpired, &batch, []any{&first}, func(target *epochRow) error {
		target.base.Sequence = uint64(target.head)
		if first.Valid {
			target.base.Sequence = uint64(first.Int64 - 1)
		}
		return nil
	})
	return lookups, err
}
