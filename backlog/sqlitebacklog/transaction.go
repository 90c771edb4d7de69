package sqlitebacklog

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
)

// transaction applies items (publishes, atomic batches, closes and seals) in memory, in
// submission order, and then writes the result. Each stream's row is read once and
// written once. A rejected atomic batch is undone in memory before anything is written.
//
// The rules mirror pgbacklog's SQL functions _publish, _close and _seal.
type transaction struct {
	store *Store
	conn  *sql.Conn
	now   int64 // microseconds

	rows map[backlog.StreamName]*streamRow
	// orderedRows holds the values of the rows map in order of first use.
	orderedRows []*streamRow
	keys        map[keyHash]keyRow

	frames        []pendingFrame
	newKeys       []keyHash
	retired       []streamRow // the last state of each closed stream that was reopened
	announcements []backlog.Announcement

	// inAtomicBatch is true while applying an atomic batch. During the batch, a row is copied
	// to the undo slice before every change, so that the batch can be rolled back.
	inAtomicBatch bool
	undo          []streamRow
}

// pendingFrame is a row to insert into channel_frames.
type pendingFrame struct {
	*publication
	streamID, sequence, created int64
}

// keyRow is a row of idempotency_keys.
type keyRow struct {
	digest    []byte
	position  backlog.Position
	generated bool // a client library generated the key; set only for rows added by this transaction
}

// trimEvery is the number of frames published to a stream between trims. Deleting old
// frames in batches is cheaper than deleting one per publish.
const trimEvery = 64

// begin resets t for reuse.
func (t *transaction) begin(s *Store, conn *sql.Conn) {
	t.store = s
	t.conn = conn
	t.now = s.clock.now().UnixMicro()
	if t.rows == nil {
		t.rows = map[backlog.StreamName]*streamRow{}
		t.keys = map[keyHash]keyRow{}
	}
	clear(t.rows)
	clear(t.keys)
	clear(t.orderedRows)
	clear(t.frames)
	clear(t.newKeys)
	t.orderedRows = t.orderedRows[:0]
	t.frames = t.frames[:0]
	t.newKeys = t.newKeys[:0]
	t.retired = t.retired[:0]
	t.undo = t.undo[:0]
	t.announcements = nil // not reused, because the bus may still hold the previous slice
}

// run applies and writes items. On error the transaction must be rolled back.
func (t *transaction) run(ctx context.Context, items []*item) error {
	for _, it := range items {
		if err := t.apply(ctx, it); err != nil {
			return err
		}
	}
	return t.write(ctx)
}

func (t *transaction) apply(ctx context.Context, it *item) (err error) {
	switch {
	case it.task != nil:
		it.Err, err = it.task(ctx, taskTx{conn: t.conn, now: timeFromMicros(t.now)})
	case it.presence != nil:
		it.Err, err = it.presence(ctx, t)
	case it.close != nil:
		it.Err, err = t.applyClose(ctx, it.close)
	case it.seal != nil:
		it.Err, err = t.applySeal(ctx, it.seal)
	case it.atomic:
		it.Err, err = t.applyBatch(ctx, it.publications)
	default:
		it.Err, err = t.applyPublication(ctx, &it.publications[0])
	}
	return err
}

// applyPublication applies one frame. A non-nil rejection fails only that frame, whereas
// err fails the transaction.
func (t *transaction) applyPublication(ctx context.Context, p *publication) (rejection, err error) {
	row, err := t.loadRow(ctx, p.Stream)
	if err != nil {
		return nil, err
	}
	// Check the idempotency key first: a retry gets its original result even if the stream has
	// advanced or ended.
	if p.digest != nil {
		keyRecord, err := t.lookupKey(ctx, p.keyHash)
		switch {
		case err != nil:
			return nil, err
		case keyRecord.digest != nil && !bytes.Equal(keyRecord.digest, p.digest):
			return &backlog.KeyConflictError{Position: keyRecord.position}, nil
		case keyRecord.digest != nil:
			p.outcome = backlog.Outcome{Position: keyRecord.position, Duplicate: true}
			return nil, nil
		}
	}
	if row.sealed {
		return backlog.ErrStreamSealed, nil
	}
	if p.Ephemeral {
		if rejection = t.admitStream(row); rejection == nil {
			t.applyEphemeral(row, p)
		}
		return rejection, nil
	}
	head := row.headForExpectation()
	if e := p.Expected; e != nil {
		if e.Sequence != head.Sequence || e.Epoch != nil && *e.Epoch != head.Epoch {
			return &backlog.ExpectationError{Head: head}, nil
		}
	}
	if head.Sequence == backlog.MaxPositionValue {
		return backlog.ErrSequenceExhausted, nil
	}
	if rejection = t.admitFrame(row, p); rejection == nil {
		t.appendFrame(row, p)
	}
	return rejection, nil
}

// admitFrame fails if the disk has no room for a durable frame. Revocations and presence diffs
// may use the reserve.
func (t *transaction) admitFrame(row *streamRow, p *publication) error {
	if strings.HasPrefix(p.Stream.Channel, backlog.ReservedPrefix) {
		return nil
	}
	size := len(p.Payload) + len(p.headersJSON)
	if row.feed != nil {
		size *= 2
	}
	return t.store.space.admit(size)
}

// admitStream fails if opening the stream would add a row for which the disk has no room.
func (t *transaction) admitStream(row *streamRow) error {
	if row.exists && !row.closed {
		return nil
	}
	return t.store.space.admit(len(row.name.Channel) + len(row.name.Scope))
}

// appendFrame assigns the stream's next sequence number to p.
func (t *transaction) appendFrame(row *streamRow, p *publication) {
	t.saveUndo(row)
	t.ensureOpen(row)
	row.head++
	row.headOrigin = int64(t.store.origin)
	row.storedBytes += int64(len(p.Payload))
	created := row.touch(t.now)
	p.outcome = backlog.Outcome{Position: row.position()}
	t.frames = append(t.frames, pendingFrame{publication: p, streamID: row.streamID, sequence: row.head, created: created})
	if p.digest != nil {
		t.keys[p.keyHash] = keyRow{p.digest, p.outcome.Position, p.GeneratedKey}
		t.newKeys = append(t.newKeys, p.keyHash)
	}
	t.announce(backlog.AnnounceFrame, row, p, created)
	t.copyToFeed(row, &p.Publication)
	if p.Seal {
		t.seal(row)
	}
}

// applyEphemeral announces an ephemeral frame at the stream's current head. It changes
// the row only to create or reopen the stream, to set its ephemeral flag, and to record
// activity once per backlog.LastUsedUpdateInterval.
func (t *transaction) applyEphemeral(row *streamRow, p *publication) {
	if !row.exists || row.closed || !row.ephemeral {
		t.saveUndo(row)
		t.ensureOpen(row)
		row.ephemeral, row.fullUpdate = true, true
		row.touch(t.now)
	}
	if row.updated < t.now-backlog.LastUsedUpdateInterval.Microseconds() {
		t.saveUndo(row)
		row.touch(t.now)
	}
	p.outcome = backlog.Outcome{} // ephemeral frames have no position
	t.announce(backlog.AnnounceEphemeral, row, p, max(row.updated, t.now))
}

// ensureOpen creates or reopens the stream if necessary.
func (t *transaction) ensureOpen(row *streamRow) {
	switch origin := int64(t.store.origin); {
	case !row.exists:
		row.create(origin, t.now)
	case row.closed:
		t.retired = append(t.retired, *row)
		row.reopen(origin)
	}
}

// announce queues an announcement of p at the stream's head.
func (t *transaction) announce(kind backlog.AnnouncementKind, row *streamRow, p *publication, created int64) {
	t.announcements = append(t.announcements, backlog.Announcement{
		Kind: kind, Stream: p.Stream, StreamEpoch: uint64(row.epoch), Origin: t.store.origin,
		Frame: backlog.Frame{
			Position: row.position(), Ephemeral: p.Ephemeral, ContentType: p.ContentType, EventType: p.EventType,
			Headers: p.Headers, Payload: p.Payload, Created: timeFromMicros(created),
		},
	})
}

// applyBatch applies all of a batch or none of it. If all of the durable frames are
// duplicates, the batch is a retry and succeeds without effect. Its ephemeral frames are
// not sent again, and are not rejected even if their streams have been sealed since the
// first attempt.
func (t *transaction) applyBatch(ctx context.Context, batch []publication) (rejection, err error) {
	batchStart := t.savepoint()
	t.inAtomicBatch = true
	defer func() { t.inAtomicBatch, t.undo = false, t.undo[:0] }()
	durable, duplicates := 0, 0
	for i := range batch {
		frameRejection, err := t.applyPublication(ctx, &batch[i])
		if err != nil {
			return nil, err
		}
		if frameRejection != nil && rejection == nil {
			rejection = &backlog.BatchError{Index: i, Err: frameRejection}
		}
		if !batch[i].Ephemeral {
			durable++
		}
		if frameRejection == nil && batch[i].outcome.Duplicate {
			duplicates++
		}
	}
	switch {
	case rejection == nil && duplicates == 0:
		return nil, nil
	case duplicates > 0 && duplicates == durable:
		rejection = nil
	case rejection == nil:
		rejection = backlog.ErrPartlyDuplicate
	case errors.Is(rejection, errReserveReached): // not the fault of one frame
		rejection = errReserveReached
	}
	t.rollbackTo(batchStart)
	return rejection, nil
}

// savepoint records the length of each slice of pending changes, so that rollbackTo can
// discard later additions.
type savepoint struct {
	frames, newKeys, retired, announcements int
	admittedBytes                           int64
}

func (t *transaction) savepoint() savepoint {
	return savepoint{len(t.frames), len(t.newKeys), len(t.retired), len(t.announcements), t.store.space.admitted}
}

// rollbackTo undoes the current batch.
func (t *transaction) rollbackTo(to savepoint) {
	for i := len(t.undo) - 1; i >= 0; i-- {
		*t.rows[t.undo[i].name] = t.undo[i]
	}
	for _, hash := range t.newKeys[to.newKeys:] {
		t.keys[hash] = keyRow{}
	}
	t.frames = t.frames[:to.frames]
	t.newKeys = t.newKeys[:to.newKeys]
	t.retired = t.retired[:to.retired]
	t.announcements = t.announcements[:to.announcements]
	t.store.space.admitted = to.admittedBytes
}

// saveUndo saves a copy of row for rollbackTo. It must be called before a publication
// changes row.
func (t *transaction) saveUndo(row *streamRow) {
	if t.inAtomicBatch {
		t.undo = append(t.undo, *row)
	}
}

func (t *transaction) applyClose(ctx context.Context, c *closeRequest) (rejection, err error) {
	row, err := t.loadRow(ctx, c.stream)
	if err != nil {
		return nil, err
	}
	last := row.position()
	// The retry of a close that expected 0-0 finds an empty, closed stream.
	isRetry := c.epoch != nil && *c.epoch == 0 && row.closed && row.head == 0
	switch {
	case row.exists && c.epoch != nil && *c.epoch != row.visibleHead().Epoch && !isRetry:
		return &backlog.ExpectationError{Head: row.visibleHead()}, nil
	case !row.exists || row.closed:
		c.outcome = backlog.CloseOutcome{Last: last, AlreadyClosed: true}
		return nil, nil
	}
	row.close(t.now)
	c.outcome = backlog.CloseOutcome{Last: last}
	t.announceEnd(backlog.AnnounceClosed, row)
	t.markFeed(row, backlog.EventSourceClosed)
	return nil, nil
}

func (t *transaction) applySeal(ctx context.Context, request *sealRequest) (rejection, err error) {
	row, err := t.loadRow(ctx, request.stream)
	if err != nil {
		return nil, err
	}
	if rejection := t.admitStream(row); rejection != nil {
		return rejection, nil
	}
	request.outcome.AlreadySealed = row.sealed
	if !row.sealed {
		t.ensureOpen(row)
		t.seal(row)
	}
	request.outcome.Last = row.position()
	return nil, nil
}

// seal seals an open stream.
func (t *transaction) seal(row *streamRow) {
	row.sealed, row.fullUpdate = true, true
	row.touch(t.now)
	t.announceEnd(backlog.AnnounceSealed, row)
	t.markFeed(row, backlog.EventSourceSealed)
}

// announceEnd queues an announcement of a close or seal at the stream's head.
func (t *transaction) announceEnd(kind backlog.AnnouncementKind, row *streamRow) {
	t.announcements = append(t.announcements, backlog.Announcement{
		Kind: kind, Stream: row.name, StreamEpoch: uint64(row.epoch), Origin: uint64(row.headOrigin),
		Frame: backlog.Frame{Position: row.position()},
	})
}

// loadRow returns the stream's working copy, reading it on first use.
func (t *transaction) loadRow(ctx context.Context, name backlog.StreamName) (*streamRow, error) {
	if row := t.rows[name]; row != nil {
		return row, nil
	}
	row, err := readRow(ctx, t.conn, name)
	if err != nil {
		return nil, err
	}
	if t.store.feedBacklog(name.Channel) != nil {
		if row.feed, err = t.loadRow(ctx, backlog.Feed(name.Channel)); err != nil {
			return nil, err
		}
	}
	t.rows[name] = row
	t.orderedRows = append(t.orderedRows, row)
	return row, nil
}

// lookupKey looks up an idempotency key. The digest is nil if the key is unused.
func (t *transaction) lookupKey(ctx context.Context, hash keyHash) (keyRow, error) {
	if keyRecord, ok := t.keys[hash]; ok {
		return keyRecord, nil
	}
	var keyRecord keyRow
	row := t.conn.QueryRowContext(ctx, selectKeySQL, hash[:])
	if found, err := scanOptional(row, &keyRecord.digest, &keyRecord.position.Epoch, &keyRecord.position.Sequence); !found {
		return keyRow{}, err
	}
	t.keys[hash] = keyRecord
	return keyRecord, nil
}

// write executes the pending changes.
func (t *transaction) write(ctx context.Context) error {
	for i := range t.frames {
		f := &t.frames[i]
		var headers any
		if f.headersJSON != "" {
			headers = f.headersJSON
		}
		if _, err := t.conn.ExecContext(ctx, insertFrameSQL, f.streamID, f.sequence, int64(len(f.Payload)), int64(t.store.origin), f.created,
			f.ContentType, f.EventType, headers, f.Payload); err != nil {
			return err
		}
	}
	t.store.keysAdded.Add(int64(len(t.newKeys)))
	for _, k := range t.newKeys {
		keyRecord := t.keys[k]
		var lifetime any
		if keyRecord.generated {
			lifetime = backlog.GeneratedKeyWindow.Microseconds()
		}
		if _, err := t.conn.ExecContext(ctx, insertKeySQL, k[:], keyRecord.digest,
			int64(keyRecord.position.Epoch), int64(keyRecord.position.Sequence), t.now, lifetime); err != nil {
			return err
		}
	}
	for i := range t.retired {
		r := &t.retired[i]
		if _, err := t.conn.ExecContext(ctx, insertRetiredSQL, r.streamID, r.name.Channel, r.name.Scope, r.epoch, r.head, r.headOrigin, r.floor, r.floorOrigin,
			r.created, t.now, r.previousEpoch); err != nil {
			return err
		}
	}
	for _, row := range t.orderedRows {
		if row.changed {
			if err := row.write(ctx, t.conn, t.now); err != nil {
				return err
			}
		}
	}
	return nil
}

// trim trims each stream whose head crossed a multiple of trimEvery.
func (t *transaction) trim(ctx context.Context) error {
	for _, row := range t.orderedRows {
		if !row.changed || row.initialHead/trimEvery == row.head/trimEvery {
			continue
		}
		if uint64(row.head-row.floor) <= t.store.streamBounds(row.name).Backlog {
			continue
		}
		if _, err := t.store.trim(ctx, t.conn, row.name.Channel, row.name.Scope); err != nil {
			return fmt.Errorf("trim: %w", err)
		}
	}
	return nil
}

// streamRow is a write transaction's working copy of a row in the streams table.
type streamRow struct {
	name   backlog.StreamName
	exists bool
	feed   *streamRow // the feed of the stream's channel, or nil

	streamID, epoch, previousEpoch int64
	head, headOrigin               int64
	floor, floorOrigin             int64 // floor is the highest deleted sequence
	closed, everClosed, ephemeral  bool
	sealed, hasPreviousEpoch       bool
	storedBytes                    int64
	created, updated, closedAt     int64 // closedAt is null unless closed
	cleanupHead                    int64 // see schedule.maxHead

	stored     bool // the row is already in the table
	changed    bool // the row must be written back
	fullUpdate bool // write every column; an ordinary append updates only a few
	// initialHead is the head before this transaction, or 0 if this transaction created or
	// reopened the stream.
	initialHead int64
}

// readRow reads a stream's row. If there is none, the result's "exists" field is false.
func readRow(ctx context.Context, conn *sql.Conn, name backlog.StreamName) (*streamRow, error) {
	r := &streamRow{name: name}
	var previousEpoch, closedAt sql.NullInt64
	found, err := scanOptional(conn.QueryRowContext(ctx, selectStreamSQL, name.Channel, name.Scope),
		&r.streamID, &r.epoch, &previousEpoch, &r.head, &r.headOrigin, &r.floor, &r.floorOrigin,
		&r.closed, &r.everClosed, &r.ephemeral, &r.storedBytes, &r.created, &r.updated, &closedAt, &r.sealed, &r.cleanupHead)
	r.exists = found
	r.stored = found
	r.initialHead = r.head
	r.previousEpoch = previousEpoch.Int64
	r.hasPreviousEpoch = previousEpoch.Valid
	r.closedAt = closedAt.Int64
	return r, err
}

func (r *streamRow) write(ctx context.Context, conn *sql.Conn, now int64) error {
	if r.stored && !r.fullUpdate && r.head <= r.cleanupHead {
		_, err := conn.ExecContext(ctx, advanceStreamSQL, r.head, r.headOrigin, r.storedBytes, r.updated, r.name.Channel, r.name.Scope)
		return err
	}
	statement := updateStreamSQL
	if !r.stored {
		statement = insertStreamSQL
	}
	var previous, closedAt any
	if r.hasPreviousEpoch {
		previous = r.previousEpoch
	}
	if r.closed {
		closedAt = r.closedAt
	}
	_, err := conn.ExecContext(ctx, statement, r.streamID, r.epoch, previous, r.head, r.headOrigin, r.floor, r.floorOrigin,
		r.closed, r.everClosed, r.ephemeral, r.storedBytes, r.created, r.updated, closedAt, r.sealed, now, r.name.Channel, r.name.Scope)
	return err
}

// position returns the head's position.
func (r *streamRow) position() backlog.Position {
	if !r.exists {
		return backlog.Position{}
	}
	return backlog.Position{Epoch: uint64(r.epoch ^ r.headOrigin), Sequence: uint64(r.head)}
}

// headForExpectation returns the position that a conditional publish must expect: the
// head, or the zero position if the stream is closed or does not exist.
func (r *streamRow) headForExpectation() backlog.Position {
	if r.closed {
		return backlog.Position{}
	}
	return r.visibleHead()
}

// visibleHead returns the head as clients see it; see [backlog.StreamState.NeverStored].
func (r *streamRow) visibleHead() backlog.Position {
	if r.head == 0 && !r.everClosed && !r.sealed {
		return backlog.Position{}
	}
	return r.position()
}

func (r *streamRow) create(origin, now int64) {
	r.exists = true
	r.created, r.updated = now, now
	r.startEpoch(origin)
}

func (r *streamRow) reopen(origin int64) {
	r.previousEpoch, r.hasPreviousEpoch = r.epoch, true
	r.closed = false
	r.startEpoch(origin)
}

func (r *streamRow) startEpoch(origin int64) {
	r.streamID = rand.Int64N(epochBit)
	r.epoch = rand.Int64N(epochBit) | epochBit
	r.head, r.floor, r.initialHead, r.storedBytes = 0, 0, 0, 0
	r.headOrigin, r.floorOrigin = origin, origin
	r.fullUpdate = true
}

func (r *streamRow) close(now int64) {
	r.closed, r.everClosed, r.fullUpdate = true, true, true
	r.sealed = false
	r.closedAt = r.touch(now)
}

// touch marks the row as changed and returns the change's timestamp. Timestamps within a
// stream never decrease, even if the clock steps back.
func (r *streamRow) touch(now int64) int64 {
	r.updated = max(r.updated, now)
	r.changed = true
	return r.updated
}
