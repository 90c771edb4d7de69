-- Returns the streams whose rows differ from the caller's cached states. It reads no frames. The
-- type row in read.go decodes the result, and read_shared.sql defines the templates.
--
-- $1 lists the distinct channels. The other parameters have one element per stream:
--   $2, $3  channel and scope
--   $4      index (1-based) of the channel in $1
--   $5      stream epoch, or 0 if the stream does not exist
--   $6, $7  the head's sequence and epoch
--   $8      a bit mask: 1 closed, 2 ever closed, 4 ephemeral and 8 sealed
--   $9      backlog size
--   $10     retention age in microseconds, or 0 for unlimited
--   $11     base sequence
with known as materialized (
  select *
    from unnest($2::text[], $3::text[], $4::bigint[], $5::bigint[], $6::bigint[], $7::bigint[], $8::bigint[],
                $9::bigint[], $10::bigint[], $11::bigint[]) with ordinality
           as k(channel, scope, channel_index, epoch, head, head_epoch, flags, backlog, age, base, ord)),
-- Each channel's retention policy is looked up once and stored in arrays, so that a stream's policy
-- can be found by index. A join would compare every stream with every channel.
bound as materialized (
  select array_agg(p.backlog order by c.ord) as backlogs,
         array_agg(coalesce({{template "microseconds" "p.retention_age"}}, 0) order by c.ord) as ages
    from unnest($1::text[]) with ordinality c(channel, ord) cross join lateral fanfare._policy(c.channel) p)

-- rowServer: the server that returned the data.
select {{template "server_identity"}}
union all
-- rowState: each stream that has changed. The row has only the stream's index.
select 1 as kind, k.ord as request, null as sequence, null as epoch
  from known k cross join bound b
  left join lateral (select *, case when s.head > 1000 and s.floor = 0 then fanfare._whole_backlog(s) end as whole_backlog
                       from fanfare.streams s where s.channel = k.channel and s.scope = k.scope
                      order by s.generation desc limit 1) s on true
 cross join lateral (select coalesce(case when k.channel = 'fanfare.feed' then fanfare._feed_backlog(k.scope) end,
                                     s.whole_backlog, b.backlogs[k.channel_index]) as backlog) p
 where case when s.channel is null then k.epoch <> 0
       else k.epoch <> s.epoch or k.head <> s.head or k.head_epoch <> (s.epoch # s.head_origin)
         or k.flags <> s.closed::int + 2 * s.ever_closed::int + 4 * s.ephemeral::int + 8 * s.sealed::int
         or k.backlog <> p.backlog
         or k.age <> case when k.channel = 'fanfare.feed'
                       then (select coalesce({{template "microseconds" "f.retention_age"}}, 0)
                               from fanfare._policy(k.channel, k.scope) f)
                       else b.ages[k.channel_index] end
         or s.floor > greatest(k.base, s.head - p.backlog) end
