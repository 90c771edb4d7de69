-- Reads a stream epoch's state, the starting position and a page of frames, in one snapshot. The
-- type row in read.go decodes the result, and read_shared.sql defines the templates.
--
--   $1, $2  channel and scope
--   $3      stream epoch, or 0 for the current one
--   $4      exclusive starting sequence
--   $5      last sequence
--   $6      maximum bytes
with stream as materialized (
  -- The current epoch.
  select s.channel, s.scope, s.stream_id, s.epoch, s.head, s.head_origin, s.floor, s.floor_origin,
         s.closed, s.ever_closed, s.previous_epoch, s.ephemeral,
         s.stored_bytes, s.backlog, s.retention_age, s.base, s.base_origin,
         s.created, s.updated, s.sealed
    from (select * from fanfare.stream_states s where s.channel = $1::text and s.scope = $2::text
           order by s.generation desc limit 1) s
   where $3::bigint = 0 or s.epoch = $3::bigint
  union all
  -- An earlier epoch of a reopened stream, with the state that it had when it was closed.
  select r.channel, r.scope, r.stream_id, r.epoch, r.head, r.head_origin, r.floor, r.floor_origin,
         true as closed, true as ever_closed, null as previous_epoch, false as ephemeral,
         null as stored_bytes, 0 as backlog, null as retention_age, r.floor as base, r.floor_origin as base_origin,
         r.created, r.retired as updated, false as sealed
    from fanfare.retired_streams r
   where r.channel = $1::text and r.scope = $2::text and r.epoch = $3::bigint)

-- rowServer: the server that returned the data.
select {{template "server_columns"}}
union all
-- rowState: the epoch's state, and the starting position.
select 1 as kind, null as request, $4::bigint as sequence, {{template "origin_at" "$4::bigint"}} as epoch,
       null as payload, null as headers, {{template "state_columns"}}
  from stream s
union all
-- rowBeforeNext: the position before the next stored frame, or the head if there is none.
select 4 as kind, null as request, coalesce(f.sequence - 1, s.head) as sequence,
       s.epoch # coalesce(f.origin, s.head_origin) as epoch, {{template "no_content"}}, null as state_fields
  from stream s
  left join lateral (select * from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence > $4::bigint
                      order by f.sequence limit 1) f on true
union all
-- rowFrame: each frame of the page.
select 2 as kind, null as request, {{template "frame_columns"}}
  from stream s
 -- Apply the byte limit before payloads are fetched. A running sum of the sizes is needed only if
 -- neither the whole stream nor the requested range fits.
 cross join lateral (
   select case
     when s.stored_bytes <= $6::bigint
       or (select sum(n.size) from fanfare.channel_frames n
            where n.stream_id = s.stream_id and n.sequence > $4::bigint and n.sequence <= $5::bigint) <= $6::bigint
     then $5::bigint
     else (select max(c.sequence)
             from (select n.sequence, sum(n.size) over oldest as bytes, row_number() over oldest as count
                     from fanfare.channel_frames n
                    where n.stream_id = s.stream_id and n.sequence > $4::bigint and n.sequence <= $5::bigint
                   window oldest as (order by n.sequence rows unbounded preceding)) c
            where c.bytes <= $6::bigint or c.count = 1) end as last) fit
 -- With an open primary key range, the planner may read and sort the rest of the stream.
 cross join lateral (select * from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence > $4::bigint and f.sequence <= fit.last
                        and $4::bigint >= s.floor
                      order by f.sequence) f
