-- Reads the revocations that follow a cursor, in one snapshot. revocation.go decodes the result, and
-- read_shared.sql defines the templates.
--
--   $1, $2  epoch and sequence of the last frame that was read from the stream
--   $3      the history to which the next three parameters belong; see _revocation_state
--   $4      a snapshot whose pending revocations have been read
--   $5, $6  the last pending revocation that was read since then
--   $7      the maximum number of frames, and of pending revocations
with stream as materialized (
  select s.*, (s.epoch # {{template "origin_at" "$2::bigint"}} = $1::bigint) is true as resumes
    from (select * from fanfare.streams s where s.channel = 'fanfare.revocations' and s.scope = ''
           order by s.generation desc limit 1) s),
known as materialized (
  select state, case when same then $4::text else '3:3:' end::pg_snapshot as snapshot,
         case when same then $5::bigint else 0 end::text::xid8 as xid, $6::bigint as id
    from fanfare._revocation_state() state, starts_with(state, $3::text || '/') same)

-- The server and the stream. The time is that of the newest old revocation.
select 0 as kind, null::bytea as subject, (select max(created) from fanfare.old_revocations) as created, null::jsonb as headers,
       array[pg_is_in_recovery()::int, coalesce(s.resumes::int, 0), coalesce(s.floor, 0),
             coalesce(s.epoch # s.head_origin, 0), coalesce(s.head, 0)] as numbers,
       array[k.state, pg_current_snapshot()::text] as texts
  from known k left join stream s on true
union all
-- The frames. Those that have expired count too, because they are not yet among the old revocations.
select 1, f.payload, f.created, f.headers, array[s.epoch # f.origin, f.sequence], null
  from stream s
 cross join lateral (select * from fanfare.channel_frames f
                      where f.stream_id = s.stream_id and f.sequence <= s.head
                        and f.sequence > case when s.resumes then $2::bigint else s.floor end
                      order by f.sequence limit $7::int) f
union all
-- The pending revocations. The time of their commit is unknown, but has passed.
select 2, r.subject, clock_timestamp(), r.headers, array[r.xid::text::bigint, r.id], null
  from known k
 cross join lateral (
   select * from (
     (select * from fanfare.pending_revocations r
       where r.xid = any (array(select x from pg_snapshot_xip(k.snapshot) x where x >= k.xid)) and (r.xid, r.id) > (k.xid, k.id)
       order by r.xid, r.id limit $7::int)
     union all
     (select * from fanfare.pending_revocations r
       where (r.xid, r.id) > (greatest(k.xid, pg_snapshot_xmax(k.snapshot)),
                              case when k.xid >= pg_snapshot_xmax(k.snapshot) then k.id else 0 end)
       order by r.xid, r.id limit $7::int)) r
    order by r.xid, r.id limit $7::int) r
