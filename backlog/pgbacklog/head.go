package pgbacklog

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"github.com/fanfare-io/fanfare/backlog"
)

// The queries of ReadHeads take a channel, the bounds of the ranges, and the maximum number of streams.
// Their first row describes the server. The lateral subqueries force nested loops, which return the
// streams in order, and stop at the limit. An ORDER BY would sort them again.
const (
	headsPolicySQL = `
with policy as materialized (select backlog, clock_timestamp() - retention_age as not_before from fanfare._policy($1::text))
select null::text as scope, fanfare._current_origin() as stream_epoch, null::bigint as epoch,
       pg_is_in_recovery()::int::bigint as sequence`

	// The column "replayable" is true if the head's frame is in the backlog, unless it is too old. A
	// stream is updated whenever it gets a frame.
	headStreamsSQL = `(
  select s.*, not s.closed and s.head > s.floor and s.updated >= (select case when backlog > 0 then coalesce(not_before, '-infinity') else 'infinity' end from policy) as replayable
    from unnest($2::text[], $3::text[]) r(first, last)
   cross join lateral (select * from fanfare.streams s
                        where s.channel = $1::text and s.scope between r.first and r.last order by s.scope limit $4::int) s
   limit $4::int) s`

	headPositionsSQL = headsPolicySQL + `, not_before as created from policy
union all
select s.scope, s.epoch, s.epoch # s.head_origin, case when s.replayable then s.head end, null from ` + headStreamsSQL

	// headFramesSQL also takes the maximum bytes. PostgreSQL fetches a large payload only to send it.
	headFramesSQL = headsPolicySQL + `, not_before as created,
       null::bytea as payload, null::text as content_type, null::text as event_type, null::jsonb as headers from policy
union all
select scope, stream_epoch, epoch, sequence, created, payload, content_type, event_type, headers
  from (select s.scope, s.epoch as stream_epoch, s.epoch # f.origin as epoch, f.sequence, f.created,
               f.payload, f.content_type, f.event_type, f.headers,
               sum(coalesce(f.size, 0)) over (rows unbounded preceding) - coalesce(f.size, 0) as bytes_before
          from ` + headStreamsSQL + `
          left join lateral (select * from fanfare.channel_frames f
                              where f.stream_id = s.stream_id and f.sequence = s.head and s.replayable
                                and f.created >= (select coalesce(not_before, '-infinity') from policy) offset 0) f on true) h
 where bytes_before < $5::bigint`
)

// ReadHeads implements backlog.HeadReader. Like a long page, it leaves a connection for replays.
func (s *Store) ReadHeads(ctx context.Context, origin uint64, request backlog.HeadsRequest) (page backlog.HeadsPage, err error) {
	var firsts, lasts []string
	for _, r := range request.Scopes {
		firsts, lasts = append(firsts, r.First), append(lasts, r.Last)
	}
	sql, args := s.sql.headPositions, []any{request.Channel, firsts, lasts, request.MaxStreams}
	if request.MaxBytes > 0 {
		sql, args = s.sql.headFrames, append(args, request.MaxBytes)
	}
	if err := s.pagePool.awaitSlot(ctx, s.longPageSlots); err != nil {
		return page, readError(ctx, "read heads", err)
	}
	defer func() { <-s.longPageSlots }()
	err = s.read(ctx, s.pagePool, origin, "read heads", sql, args, func(rows pgx.Rows) (identity serverIdentity, err error) {
		identity, page, err = collectHeads(rows, request.MaxBytes > 0)
		return identity, err
	})
	return page, err
}

func collectHeads(rows pgx.Rows, withFrames bool) (identity serverIdentity, page backlog.HeadsPage, err error) {
	var (
		scope, contentType, eventType pgtype.Text
		streamEpoch, epoch, sequence  pgtype.Int8
		created                       pgtype.Timestamptz
		payload                       []byte
		headers                       map[string]string
	)
	targets := []any{&scope, &streamEpoch, &epoch, &sequence, &created}
	if withFrames {
		targets = append(targets, &payload, &contentType, &eventType, &headers)
	}
	_, err = pgx.ForEachRow(rows, targets, func() error {
		var at time.Time
		if created.Valid {
			at = created.Time.UTC()
		}
		if !scope.Valid {
			identity, page.NotBefore = serverIdentity{origin: streamEpoch.Int64, recovery: sequence.Int64 == 1}, at
			return nil
		}
		head := backlog.Head{Scope: scope.String, StreamEpoch: uint64(streamEpoch.Int64)}
		if sequence.Valid {
			head.Frame = backlog.Frame{
				Position:    backlog.Position{Epoch: uint64(epoch.Int64), Sequence: uint64(sequence.Int64)},
				ContentType: contentType.String, EventType: eventType.String, Headers: headers, Payload: payload, Created: at,
			}
		}
		page.Heads = append(page.Heads, head)
		return nil
	})
	return identity, page, err
}
