-- Reads a stream epoch's state, the starting position and a page of frames, in one snapshot. The
-- type row in read.go decodes the result, and read_shared.sql defines the templates.
--
--   $1, $2  channel and scope
--   $3      stream epoch, or 0 for the current one
--   $4      exclusive starting sequence
--   $5      last sequence
--   $6      maximum bytes
--   $7      frames per chunk, at least 1
--
-- So that other readers get a turn, the page ends early if reading it is slow. It always has its first
-- chunk, so a page of one chunk never ends early. Up to three scans read the frames, and they stop when
-- the statement has run for 15, 20 and 25 ms. That is several times what a cached page needs, and it
-- gives each scan time to pass the rows that the previous one has brought into the cache.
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
   where r.channel = $1::text and r.scope = $2::text and r.epoch = $3::bigint),

-- Find the page's last sequence, so that the byte limit applies before payloads are fetched.
page as materialized (
  select s.stream_id, s.epoch, least($5::bigint, s.head, case
    -- The whole stream fits.
    when s.stored_bytes <= $6::bigint then $5::bigint
    -- Scan 1: the range fits if no frame exceeds an equal share of the limit. A late scan proves nothing.
    when not exists (
      select from fanfare.channel_frames n
       where n.stream_id = s.stream_id and n.sequence > $4::bigint and n.sequence <= $5::bigint
         and (n.size > (select $6::bigint / greatest($5::bigint - $4::bigint, 1)) or {{template "is_late" 15}}))
    then $5::bigint
    -- Scan 2: a running sum, which is slower, finds the first frame to omit. If there is none, the
    -- result is null, which LEAST ignores.
    else (select n.sequence - 1
            from (select n.sequence, sum(n.size) over (order by n.sequence rows unbounded preceding) as bytes
                    from fanfare.channel_frames n
                   where n.stream_id = s.stream_id and n.sequence > $4::bigint and n.sequence <= $5::bigint) n
           where (n.bytes > $6::bigint and n.sequence - $4::bigint > 1)
              or ({{template "is_late" 20}} and n.sequence - $4::bigint > $7::bigint)
           order by n.sequence limit 1) end) as last
    from stream s
   where $4::bigint >= s.floor)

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
-- rowFrame: each frame of the page. This is scan 3, which checks the clock before each chunk. The columns
-- have their final types and come straight from the scan, because each further step would copy every row.
select 2::bigint as kind, null::bigint as request, f.*
  from page s
 cross join lateral generate_series($4::bigint, s.last - 1, $7::bigint) chunk(after)
 -- With an open primary key range, the planner may read and sort the rest of the stream.
 cross join lateral (select {{template "frame_columns"}}
                       from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence > chunk.after
                        and f.sequence <= chunk.after + least($7::bigint, s.last - chunk.after)
                      order by f.sequence) f
 where chunk.after = $4::bigint or not {{template "is_late" 25}}
