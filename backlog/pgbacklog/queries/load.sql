-- Reads the states and the newest frames of many streams, in one snapshot. The type row in read.go
-- decodes the result, and read_shared.sql defines the templates.
--
-- Every parameter but $8 has one element per request:
--   $1, $2  channel and scope
--   $3      exclusive starting sequence
--   $4, $5  maximum frames and maximum bytes
--   $6, $7  first and last index (1-based) of the request's part of $8
--   $8      the LookupSequences of all requests, concatenated
--   $9      NextEpochAfter
--
-- The CTE has one row per stream, and each row is joined to the tables by an index lookup. The
-- query avoids joining two intermediate results, because the planner does not know the number of
-- requests and would choose a join that takes quadratic time.
with stream as materialized (
  select r.ord, r.next_epoch_after, s.*,
         -- The primary key range must cover only the requested number of frames. With a wider range,
         -- the planner may read and sort the entire stream.
         least(s.head, case
           when s.stored_bytes <= r.max_bytes then greatest(r.after, s.floor, s.head - r.max_frames)
           -- Add up the sizes, newest frame first, to find how many frames fit. This avoids fetching
           -- TOASTed payloads that would not be returned.
           else (select min(c.sequence) - 1
                   from (select n.sequence, sum(n.size) over newest as bytes, row_number() over newest as count
                           from fanfare.channel_frames n
                          where n.stream_id = s.stream_id
                            and n.sequence > greatest(r.after, s.floor, s.head - r.max_frames)
                         window newest as (order by n.sequence desc rows unbounded preceding)) c
                  where c.bytes <= r.max_bytes or c.count = 1) end) as start_after,
         -- For each looked-up sequence: its own origin, and that of the last stored frame up to it.
         array(select array[
                 {{template "origin_at" "v.sequence"}},
                 case when v.sequence > s.floor and v.sequence < s.head and s.floor_origin <> s.head_origin then
                   coalesce((select f.origin from fanfare.channel_frames f
                              where f.stream_id = s.stream_id and f.sequence > s.floor and f.sequence <= v.sequence
                              order by f.sequence desc limit 1), s.floor_origin) end]
                 from (select ($8::bigint[])[i] as sequence
                         from generate_series(r.lookup_first, r.lookup_last) i) v) as lookup_origins
    from unnest($1::text[], $2::text[], $3::bigint[], $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[],
                $9::bigint[]) with ordinality
           as r(channel, scope, after, max_frames, max_bytes, lookup_first, lookup_last, next_epoch_after, ord)
   -- LIMIT forces one lookup per request, even if the statistics show an empty streams table.
   cross join lateral (select * from fanfare.stream_states s where s.channel = r.channel and s.scope = r.scope
                        order by s.generation desc limit 1) s)

-- rowServer: the server that returned the data.
select {{template "server_columns"}}, null::bigint[] as lookup_origins
union all
-- rowState: the state of each stream that exists, and the position before its first returned frame.
select 1 as kind, s.ord as request, s.start_after as sequence, {{template "origin_at" "s.start_after"}} as epoch,
       null as payload, null as headers, {{template "state_columns"}}, s.lookup_origins
  from stream s
union all
-- rowFrame: each frame after that position.
select 2 as kind, s.ord as request, {{template "frame_columns"}}, null as lookup_origins
  from stream s
 cross join lateral (select * from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence > s.start_after order by f.sequence) f
union all
-- rowFeedDisabled: each request for a feed that is disabled.
select 3 as kind, r.ord as request, null as sequence, null as epoch,
       {{template "no_content"}}, null as state_fields, null as lookup_origins
  from unnest($1::text[], $2::text[]) with ordinality r(channel, scope, ord)
 where case when r.channel = 'fanfare.feed' then fanfare._feed_backlog(r.scope) is null end
union all
-- rowNextEpoch: the floor of the retired epoch that followed NextEpochAfter. A stream that expired
-- and was created again has another "created" than the retired epochs of its predecessor.
select 5 as kind, s.ord as request, e.floor as sequence, e.floor_origin as epoch,
       {{template "no_content"}}, array[e.epoch] as state_fields, null as lookup_origins
  from stream s
 cross join lateral (select * from fanfare.retired_streams e
                      where e.channel = s.channel and e.scope = s.scope and e.created = s.created
                        and e.previous_epoch = s.next_epoch_after limit 1) e
 where s.next_epoch_after not in (s.epoch, coalesce(s.previous_epoch, 0))
