package sqlitebacklog

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
)

// Frame queries. The size column is stored before the payload column, so the size queries
// do not read the overflow pages in which SQLite stores large payloads.
const (
	// newestSizesSQL has an upper bound instead of a LIMIT, because a partial restore can leave rows
	// beyond the head.
	newestSizesSQL = `select sequence, size from channel_frames where stream_id = ?1 and sequence > ?2 and sequence <= ?2 + ?3 order by sequence desc`
	oldestSizesSQL = `select sequence, size from channel_frames where stream_id = ?1 and sequence > ?2 order by sequence limit ?3`
	// framesSQL takes a JSON array of [stream_id, after, last] ranges. It has no ORDER
	// BY, because SQLite would copy the payloads to sort them. readFrames sorts instead.
	framesSQL = `select j.key, f.sequence, f.origin, f.created, f.content_type, f.event_type, f.headers, f.payload
		from json_each(?1) j cross join channel_frames f
		  on f.stream_id = j.value->>0 and f.sequence > j.value->>1 and f.sequence <= j.value->>2`
)

// Load implements backlog.Store. All streams are read in one snapshot.
func (s *Store) Load(ctx context.Context, origin uint64, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	if err := backlog.ValidateLoad(requests); err != nil {
		return backlog.LoadResult{}, err
	}
	if err := s.checkOrigin(origin); err != nil {
		return backlog.LoadResult{}, err
	}
	var result backlog.LoadResult
	err := s.read(ctx, s.reads.limits.shortReads, "load", func(snap *snapshot) (err error) {
		result, err = s.load(ctx, snap, requests)
		if isCorruption(err) {
			s.recordCorruption(err)
			result, err = s.loadIndividually(ctx, snap, requests)
		}
		return err
	})
	if err != nil {
		return backlog.LoadResult{}, err
	}
	return result, nil
}

// loadIndividually is the fallback for a corrupt database, so that one bad stream does not
// fail the others. A stream with unreadable frames is returned without frames, and a later
// ReadPage reports the error. If a stream's state or positions cannot be read either, the
// whole load fails.
func (s *Store) loadIndividually(ctx context.Context, snap *snapshot, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	var result backlog.LoadResult
	for _, request := range requests {
		streamResult, err := s.load(ctx, snap, []backlog.LoadRequest{request})
		if isCorruption(err) {
			request.MaxFrames = 0
			streamResult, err = s.load(ctx, snap, []backlog.LoadRequest{request})
		}
		if err != nil {
			return result, err
		}
		streamResult.Streams = append(result.Streams, streamResult.Streams...)
		result = streamResult
	}
	return result, nil
}

// load reads the requested streams from snap. It uses a fixed number of queries, plus one
// for each stream that stores more than its request's MaxBytes.
func (s *Store) load(ctx context.Context, snap *snapshot, requests []backlog.LoadRequest) (backlog.LoadResult, error) {
	result := backlog.LoadResult{Streams: make([]backlog.Loaded, len(requests))}
	names := make([]backlog.StreamName, len(requests))
	for i := range requests {
		names[i] = requests[i].Stream
	}
	rows, err := snap.readStreams(ctx, names)
	if err != nil {
		return result, err
	}
	lookups, err := s.applyBounds(ctx, snap, rows)
	if err != nil {
		return result, err
	}
	var ranges []frameRange
	for i := range requests {
		loaded := &result.Streams[i]
		if loaded.Before.Sequence, err = snap.sequenceBeforeLoad(ctx, &rows[i], &requests[i]); err != nil {
			return result, err
		}
		lookups = append(lookups, positionLookup{row: &rows[i], position: &loaded.Before})
		loaded.LookupResults = make([]backlog.Position, len(requests[i].LookupSequences))
		for j, sequence := range requests[i].LookupSequences {
			loaded.LookupResults[j].Sequence = sequence
			lookups = append(lookups, positionLookup{row: &rows[i], position: &loaded.LookupResults[j], aliases: &loaded.LookupAliases})
		}
		ranges = append(ranges, frameRange{row: &rows[i], after: int64(loaded.Before.Sequence), last: rows[i].head, frames: &loaded.Frames})
	}
	if err := snap.resolveEpochs(ctx, lookups); err != nil {
		return result, err
	}
	if err := snap.readFrames(ctx, ranges); err != nil {
		return result, err
	}
	if err := snap.readNextEpochs(ctx, requests, rows, result.Streams); err != nil {
		return result, err
	}
	for i := range rows {
		result.Streams[i].State = rows[i].state()
		result.Streams[i].FeedDisabled = rows[i].name.Channel == backlog.FeedChannel && s.feedBacklog(rows[i].name.Scope) == nil
		if age := rows[i].bounds.RetentionAge; rows[i].exists && age > 0 {
			result.Streams[i].NotBefore = timeFromMicros(s.clock.cutoff(age))
		}
		result.Streams[i].KeepContiguous()
	}
	result.Origin = s.origin
	return result, nil
}

// readNextEpochs sets the NextEpoch of each result, using at most one query.
func (snap *snapshot) readNextEpochs(ctx context.Context, requests []backlog.LoadRequest, rows []epochRow, results []backlog.Loaded) error {
	var batch queryBatch[*backlog.Loaded]
	for i := range rows {
		row, after := &rows[i], requests[i].NextEpochAfter
		if after != nil && *after != uint64(row.epoch) && *after != uint64(row.previousEpoch.Int64) {
			batch.add(&results[i], row.name.Channel, row.name.Scope, row.created, *after)
		}
	}
	var next epochRow
	return forEachBatchRow(ctx, snap, snap.statements.nextEpoch, &batch, []any{&next.epoch, &next.floor, &next.floorOrigin}, func(result *backlog.Loaded) error {
		result.NextEpoch = backlog.RetiredEpoch{StreamEpoch: uint64(next.epoch), Floor: next.position(next.floor, next.floorOrigin)}
		return nil
	})
}

// sequenceBeforeLoad returns the sequence just before the first frame to load.
func (snap *snapshot) sequenceBeforeLoad(ctx context.Context, row *epochRow, request *backlog.LoadRequest) (uint64, error) {
	maxFrames := int64(max(request.MaxFrames, 0))
	after := max(clampToInt64(request.After), row.floor, row.head-maxFrames)
	if after >= row.head {
		return uint64(row.head), nil
	}
	if row.storedBytes <= int64(request.MaxBytes) {
		return uint64(after), nil
	}
	oldestSequence, err := snap.lastSequenceWithin(ctx, snap.statements.newestSizes, row.id, after, row.head-after, request.MaxBytes)
	if err != nil || oldestSequence == 0 {
		return uint64(row.head), err
	}
	return uint64(oldestSequence - 1), nil
}

// errStopScan ends snapshot.forEachRow early.
var errStopScan = errors.New("stop scan")

// lastSequenceWithin adds up frame sizes in the statement's order, and returns the
// sequence of the last frame that keeps the total within maxBytes. The first frame is
// included whatever its size. The result is 0 if there are no frames.
func (snap *snapshot) lastSequenceWithin(ctx context.Context, statement *sql.Stmt, streamID, after, maxFrames int64, maxBytes int) (int64, error) {
	var last, sequence, size, totalBytes int64
	err := snap.forEachRow(ctx, statement, []any{streamID, after, maxFrames}, []any{&sequence, &size}, func() error {
		totalBytes += size
		if last != 0 && totalBytes > int64(maxBytes) {
			return errStopScan
		}
		last = sequence
		return nil
	})
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return last, err
}

// frameRange is a range of frames to read, and their destination.
type frameRange struct {
	row *epochRow
	// after and last are sequences: the range is after < sequence <= last.
	after, last int64
	frames      *[]backlog.Frame
}

// readFrames reads all ranges in one query.
func (snap *snapshot) readFrames(ctx context.Context, ranges []frameRange) error {
	var batch queryBatch[*frameRange]
	for i := range ranges {
		if r := &ranges[i]; r.after < r.last {
			batch.add(r, r.row.id, r.after, r.last)
		}
	}
	var row frameRow
	err := forEachBatchRow(ctx, snap, snap.statements.frames, &batch, row.columns(), func(r *frameRange) error {
		f, err := row.frame(r.row)
		*r.frames = append(*r.frames, f)
		return err
	})
	for _, r := range batch.targets {
		slices.SortFunc(*r.frames, func(a, b backlog.Frame) int { return cmp.Compare(a.Position.Sequence, b.Position.Sequence) })
	}
	return err
}

// frameRow is a row of channel_frames.
type frameRow struct {
	sequence, origin, created int64
	contentType, eventType    string
	headers                   []byte // JSON, nil if there are none
	payload                   []byte
}

func (r *frameRow) columns() []any {
	return []any{&r.sequence, &r.origin, &r.created, &r.contentType, &r.eventType, &r.headers, &r.payload}
}

func (r *frameRow) frame(epoch *epochRow) (backlog.Frame, error) {
	f := backlog.Frame{
		Position:    epoch.position(r.sequence, r.origin),
		ContentType: r.contentType,
		EventType:   r.eventType,
		Payload:     r.payload,
		Created:     timeFromMicros(r.created),
	}
	if r.headers != nil {
		if err := json.Unmarshal(r.headers, &f.Headers); err != nil {
			return f, fmt.Errorf("headers of frame %s: %w", f.Position, err)
		}
	}
	return f, nil
}

// ReadPage implements backlog.Store. For a retired epoch (an earlier epoch of a reopened
// stream), Page.State describes that epoch: it is closed, and its Base precedes the
// oldest frame still stored.
func (s *Store) ReadPage(ctx context.Context, origin uint64, request backlog.PageRequest) (backlog.Page, error) {
	if err := request.Stream.Validate(); err != nil {
		return backlog.Page{}, err
	}
	if err := s.checkOrigin(origin); err != nil {
		return backlog.Page{}, err
	}
	var page backlog.Page
	// See PageRequest.Resolve. resolveEpochs fills in the stored epochs.
	after := backlog.Position{Sequence: request.After.Sequence}
	beforeNext := backlog.Position{}
	err := s.read(ctx, s.reads.limits.bulkReads, "read a page", func(snap *snapshot) error {
		row, lookups, err := s.findEpoch(ctx, snap, &request)
		if err != nil {
			return err
		}
		next, err := snap.lastSequenceWithin(ctx, snap.statements.oldestSizes, row.id, clampToInt64(after.Sequence), 1, 0)
		if err != nil {
			return err
		}
		beforeNext.Sequence = uint64(row.head)
		if next > 0 {
			beforeNext.Sequence = uint64(next - 1)
		}
		lookups = append(lookups, positionLookup{row: row, position: &after}, positionLookup{row: row, position: &beforeNext})
		if err := snap.resolveEpochs(ctx, lookups); err != nil {
			return err
		}
		page = backlog.Page{State: row.state()}
		page.Frames, err = snap.framesAfter(ctx, row, &request)
		return err
	})
	if err != nil {
		return backlog.Page{}, err
	}
	if err := request.Resolve(&page, after, beforeNext); err != nil {
		return backlog.Page{}, err
	}
	return page, nil
}

// findEpoch returns the current or retired epoch that request refers to.
func (s *Store) findEpoch(ctx context.Context, snap *snapshot, request *backlog.PageRequest) (*epochRow, []positionLookup, error) {
	rows, err := snap.readStreams(ctx, []backlog.StreamName{request.Stream})
	if err != nil {
		return nil, nil, err
	}
	if request.StreamEpoch == 0 || uint64(rows[0].epoch) == request.StreamEpoch {
		lookups, err := s.applyBounds(ctx, snap, rows)
		return &rows[0], lookups, err
	}
	row := epochRow{name: request.Stream}
	args := []any{request.Stream.Channel, request.Stream.Scope, clampToInt64(request.StreamEpoch)}
	err = snap.forEachRow(ctx, snap.statements.retired, args, row.columns(), func() error {
		row.exists = true
		row.base = row.position(row.floor, row.floorOrigin)
		return nil
	})
	return &row, nil, err
}

// framesAfter reads the oldest frames that follow the request's position.
func (snap *snapshot) framesAfter(ctx context.Context, row *epochRow, request *backlog.PageRequest) ([]backlog.Frame, error) {
	after := clampToInt64(request.After.Sequence)
	if after < row.floor || after >= row.head {
		return nil, nil
	}
	maxFrames := min(int64(max(request.MaxFrames, 1)), row.head-after)
	last := after + maxFrames
	if row.storedBytes > int64(request.MaxBytes) {
		var err error
		if last, err = snap.lastSequenceWithin(ctx, snap.statements.oldestSizes, row.id, after, maxFrames, request.MaxBytes); err != nil {
			return nil, err
		}
	}
	var frames []backlog.Frame
	err := snap.readFrames(ctx, []frameRange{{row: row, after: after, last: last, frames: &frames}})
	return frames, err
}

// Changed implements backlog.Store.
func (s *Store) Changed(ctx context.Context, origin uint64, known []backlog.StreamState) ([]int, error) {
	if err := backlog.ValidateKnownStates(known); err != nil {
		return nil, err
	}
	if err := s.checkOrigin(origin); err != nil {
		return nil, err
	}
	names := make([]backlog.StreamName, len(known))
	for i := range known {
		names[i] = known[i].Stream
	}
	var changed []int
	err := s.read(ctx, s.reads.limits.shortReads, "check for changes", func(snap *snapshot) error {
		rows, err := snap.readStreams(ctx, names)
		changed = nil
		for i := range rows {
			rows[i].bounds, _ = s.boundsAtSize(rows[i].name, rows[i].size())
			if state := rows[i].state(); state.ChangedFrom(&known[i]) {
				changed = append(changed, i)
			}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return changed, nil
}
