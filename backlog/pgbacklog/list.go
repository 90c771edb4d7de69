package pgbacklog

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/fanfare-io/fanfare/backlog"
)

// Both queries read the primary key of streams, which compares bytewise.
const (
	// listChannelsSQL takes the ranges' bounds. Each step finds the next channel in range i, or else
	// moves to the next range. PostgreSQL takes only as many steps as the limit requires.
	listChannelsSQL = `
with recursive step(i, channel) as (
  select 1, null::text collate "C"
  union all
  select case when next.channel is null then step.i + 1 else step.i end, next.channel
    from step left join lateral (
      select s.channel from fanfare.streams s
       where s.channel >= coalesce(step.channel || chr(1), ($1::text[])[step.i]) and s.channel <= ($2::text[])[step.i]
       order by s.channel limit 1) next on true
   where step.i <= cardinality($1::text[]))
select channel from step where channel is not null limit $3::int`

	// listStreamsSQL sorts one range at a time, so it reads no ranges beyond the limit.
	listStreamsSQL = `
select r.channel, s.scope, s.updated
  from unnest($1::text[], $2::text[], $3::text[]) with ordinality r(channel, first, last, ord)
 cross join lateral (select s.scope, s.updated from fanfare.streams s
                      where s.channel = r.channel and s.scope between r.first and r.last order by s.scope limit $4::int) s
 order by r.ord, s.scope limit $4::int`
)

// ListChannels implements backlog.Lister.
func (s *Store) ListChannels(ctx context.Context, ranges []backlog.NameRange, limit int) (channels []string, err error) {
	var firsts, lasts []string
	for _, r := range ranges {
		firsts, lasts = append(firsts, r.First), append(lasts, r.Last)
	}
	err = s.read(ctx, s.loadPool, 0, "list channels", s.sql.listChannels, []any{firsts, lasts, limit}, func(rows pgx.Rows) (_ serverIdentity, err error) {
		channels, err = pgx.CollectRows(rows, pgx.RowTo[string])
		return serverIdentity{}, err
	})
	return channels, err
}

// ListStreams implements backlog.Lister.
func (s *Store) ListStreams(ctx context.Context, ranges []backlog.ScopeRange, limit int) (streams []backlog.ListedStream, err error) {
	var channels, firsts, lasts []string
	for _, r := range ranges {
		channels, firsts, lasts = append(channels, r.Channel), append(firsts, r.First), append(lasts, r.Last)
	}
	err = s.read(ctx, s.loadPool, 0, "list streams", s.sql.listStreams, []any{channels, firsts, lasts, limit}, func(rows pgx.Rows) (serverIdentity, error) {
		streams = nil
		var row backlog.ListedStream
		_, err := pgx.ForEachRow(rows, []any{&row.Stream.Channel, &row.Stream.Scope, &row.Updated}, func() error {
			streams = append(streams, row)
			return nil
		})
		return serverIdentity{}, err
	})
	return streams, err
}
