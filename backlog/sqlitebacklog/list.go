package sqlitebacklog

import (
	"context"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Both queries read the primary key (channel, scope), which compares bytewise.
const (
	// listChannelsSQL takes the bounds of one range, and a limit. Each step seeks the next channel.
	listChannelsSQL = `with recursive step(channel) as (
			select (select min(channel) from streams where channel between ?1 and ?2)
			union all
			select (select min(s.channel) from streams s where s.channel > step.channel and s.channel <= ?2)
			from step where step.channel is not null limit ?3)
		select channel from step where channel is not null`
	// listStreamsSQL takes [channel, first scope, last scope] tuples, and a limit. CROSS JOIN fixes
	// the order of the loops, and so of the rows. ORDER BY would read and sort every range.
	listStreamsSQL = `select j.key, s.scope, s.updated from json_each(?1) j cross join streams s
		on s.channel = j.value->>0 and s.scope between j.value->>1 and j.value->>2 limit ?2`
)

// ListChannels implements backlog.Lister.
func (s *Store) ListChannels(ctx context.Context, ranges []backlog.NameRange, limit int) (channels []string, err error) {
	err = s.read(ctx, s.reads.limits.shortReads, "list channels", func(snap *snapshot) error {
		var channel string
		for _, r := range ranges {
			err := snap.forEachRow(ctx, snap.statements.listChannels, []any{r.First, r.Last, limit - len(channels)}, []any{&channel}, func() error {
				channels = append(channels, channel)
				return nil
			})
			if err != nil || len(channels) == limit {
				return err
			}
		}
		return nil
	})
	return channels, err
}

// ListStreams implements backlog.Lister.
func (s *Store) ListStreams(ctx context.Context, ranges []backlog.ScopeRange, limit int) (streams []backlog.ListedStream, err error) {
	var batch queryBatch[string]
	for _, r := range ranges {
		batch.add(r.Channel, r.Channel, r.First, r.Last)
	}
	err = s.read(ctx, s.reads.limits.shortReads, "list streams", func(snap *snapshot) error {
		var scope string
		var updated int64
		return forEachBatchRow(ctx, snap, snap.statements.listStreams, &batch, []any{&scope, &updated}, func(channel string) error {
			streams = append(streams, backlog.ListedStream{Stream: backlog.StreamName{Channel: channel, Scope: scope}, Updated: time.UnixMicro(updated)})
			return nil
		}, limit)
	})
	return streams, err
}
