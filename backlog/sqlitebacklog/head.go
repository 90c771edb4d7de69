package sqlitebacklog

import (
	"context"
	"errors"
	"math"

	"github.com/fanfare-io/fanfare/backlog"
)

// The queries of ReadHeads take [channel, first scope, last scope] tuples, a limit, and the time of
// the oldest frame to return. CROSS JOIN fixes the order of the rows, as in listStreamsSQL.
const (
	headStreamsSQL = ` from json_each(?1) j cross join streams s on s.channel = j.value->>0 and s.scope between j.value->>1 and j.value->>2`
	// A stream is updated whenever it gets a frame.
	mayHaveHeadSQL   = `not s.closed and s.head > s.floor and s.updated >= ?3`
	headPositionsSQL = `select j.key, s.scope, s.epoch, iif(` + mayHaveHeadSQL + `, s.head, 0), s.head_origin` + headStreamsSQL + ` limit ?2`
	headFramesSQL    = `select j.key, s.scope, s.epoch, coalesce(f.sequence, 0), coalesce(f.origin, 0), coalesce(f.created, 0),
		coalesce(f.content_type, ''), coalesce(f.event_type, ''), f.headers, f.payload` + headStreamsSQL + `
		left join channel_frames f on f.stream_id = s.stream_id and f.sequence = s.head and f.created >= ?3 and ` + mayHaveHeadSQL + ` limit ?2`
)

// ReadHeads implements backlog.HeadReader.
func (s *Store) ReadHeads(ctx context.Context, origin uint64, request backlog.HeadsRequest) (page backlog.HeadsPage, err error) {
	if err := s.checkOrigin(origin); err != nil {
		return page, err
	}
	var batch queryBatch[struct{}]
	for _, r := range request.Scopes {
		batch.add(struct{}{}, request.Channel, r.First, r.Last)
	}
	err = s.read(ctx, s.reads.limits.bulkReads, "read heads", func(snap *snapshot) error {
		var notBefore int64
		switch bounds := s.streamBounds(backlog.StreamName{Channel: request.Channel}); {
		case bounds.Backlog == 0:
			notBefore = math.MaxInt64
		case bounds.RetentionAge > 0:
			notBefore = s.clock.cutoff(bounds.RetentionAge)
			page.NotBefore = timeFromMicros(notBefore)
		}
		var stream epochRow
		var row frameRow
		statement, columns := snap.statements.headPositions, []any{&stream.name.Scope, &stream.epoch, &row.sequence, &row.origin}
		if request.MaxBytes > 0 {
			statement, columns = snap.statements.headFrames, append(columns[:2], row.columns()...)
		}
		bytes := 0
		err := forEachBatchRow(ctx, snap, statement, &batch, columns, func(struct{}) (err error) {
			head := backlog.Head{Scope: stream.name.Scope, StreamEpoch: uint64(stream.epoch)}
			switch {
			case row.sequence == 0:
			case request.MaxBytes == 0:
				head.Frame.Position = stream.position(row.sequence, row.origin)
			default:
				head.Frame, err = row.frame(&stream)
			}
			page.Heads = append(page.Heads, head)
			if bytes += len(row.payload); err == nil && bytes >= max(request.MaxBytes, 1) {
				return errStopScan
			}
			return err
		}, request.MaxStreams, notBefore)
		if errors.Is(err, errStopScan) {
			return nil
		}
		return err
	})
	return page, err
}
