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
--   $10     OptionalThrough
--
-- The CTE has one row per stream, and each row is joined to the tables by an index lookup. The
-- query avoids joining two intermediate results, because the planner does not know the number of
-- requests and would choose a join that takes quadratic time.
--
-- The scans of frames end at the head, because a partial restore can leave rows beyond it.
with stream as materialized (
  select r.ord, r.next_epoch_after, s.*,
         coalesce(omitted.sequence, least(s.head, {{template "wanted_after"}})) as start_after,
         -- An omitted frame that fits the byte limit was omitted for lack of time.
         omitted.fits as ended_early,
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
                $9::bigint[], $10::bigint[]) with ordinality
           as r(channel, scope, after, max_frames, max_bytes, lookup_first, lookup_last, next_epoch_after,
                optional_through, ord)
   -- LIMIT forces one lookup per request, even if the statistics show an empty streams table.
   cross join lateral (select * from fanfare.stream_states s where s.channel = r.channel and s.scope = r.scope
                        order by s.generation desc limit 1) s
   -- Going back from the head, find the first frame to omit: one that exceeds the byte limit, or an
   -- optional one that is reached too late. The scan stops there, and is skipped if there can be none.
   left join lateral (
     select n.sequence, n.fits
       from (select n.sequence,
                    n.sequence = s.head or sum(n.size) over newest_first <= r.max_bytes as fits
               from fanfare.channel_frames n
              where n.stream_id = s.stream_id and n.sequence > {{template "wanted_after"}} and n.sequence <= s.head
                and (n.sequence > r.optional_through or {{template "touch_payload"}})
             window newest_first as (order by n.sequence desc rows unbounded preceding)) n
      where (s.stored_bytes > r.max_bytes or {{template "may_end_early"}})
        and (not n.fits or (n.sequence <= r.optional_through and {{template "may_end_early"}} and {{template "load_is_late"}}))
      order by n.sequence desc limit 1) omitted on true)

-- rowServer: the server that returned the data.
select {{template "server_columns"}}, null::bigint[] as lookup_origins
union all
-- rowState: the state of each stream that exists, and the position before its first returned frame.
-- The kind is rowLateState if frames were omitted for lack of time.
select case when s.ended_early then 6 else 1 end as kind, s.ord as request,
       s.start_after as sequence, {{template "origin_at" "s.start_after"}} as epoch,
       null as payload, null as headers, {{template "state_columns"}}, s.lookup_origins
  from stream s
union all
-- rowFrame: each frame after that position.
select 2 as kind, s.ord as request, {{template "frame_columns"}}, null as lookup_origins
  from stream s
 cross join lateral (select * from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence > s.start_after and f.sequence <= s.head
                      order by f.sequence) f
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

-- The sequence before the oldest frame that the request wants. The primary key range must cover only
-- the requested number of frames. With a wider range, the planner may read and sort the entire stream.
{{define "wanted_after"}}greatest(r.after, s.floor, s.head - r.max_frames){{end}}

-- Optional frames that take at most 8 disk reads are read however late it is. Most resumes need no
-- more, and in a mass reconnect, a page for each of them would take longer than these frames do.
{{define "may_end_early" -}}
  least(s.head, r.optional_through) - {{template "wanted_after"}} > 8 / {{template "reads_per_frame"}}
{{- end}}

-- One read for the row, and one for each block of 8 KiB that the stream's average payload fills.
{{define "reads_per_frame"}}(1 + greatest(s.stored_bytes, 0) / greatest(s.head - s.floor, 1) / 8192){{end}}

-- A load may take 5 ms, which allows for a few disk reads. Each request adds 0.5 ms, which is several
-- times what a cached stream needs, so that a large batch is not late merely because of its size.
-- The requests share the clock, so a cached stream that follows slow ones can be shortened too.
{{define "load_is_late"}}{{template "is_late" "(5 + 0.5::float8 * r.ord)"}}{{end}}

-- Always true. A large payload is stored apart from its row (see TOAST in the PostgreSQL manual), and
-- may be on disk although the row is cached. Fetching its first byte puts that wait on the clock.
{{define "touch_payload"}}substr(n.payload, 1, 1) is not null{{end -}}
