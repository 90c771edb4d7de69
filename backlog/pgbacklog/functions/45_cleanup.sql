-- The cleanup schedule, which lets the janitor (the retention job) visit only the streams
-- that have work due.
--
-- streams.cleanup_at is the time of the janitor's next visit, at which it deletes what has
-- expired and computes a new time. Closing, sealing or reopening a stream makes the stream
-- due at once, and so does a publish beyond streams.cleanup_head. Other publishes cannot
-- make anything expire earlier, so they leave the schedule alone.
--
-- Only the janitor moves cleanup_at later, and it runs one transaction at a time. A
-- transaction with an outdated view of the policies therefore cannot store a wrong schedule.

-- Returns when a new stream is first due, however many frames it gets. Nothing in it can expire
-- sooner, and a visit locks the stream against its publisher. Many streams are sealed by then.
create or replace function _first_cleanup() returns timestamptz language plpgsql stable as $$
begin
  return now() + least((select grace from settings), _last_used_update_interval());
end $$;

-- Returns when a stream's oldest frame can be trimmed and when the stream can be removed;
-- null means never. No publish up to the sequence max_head can require an earlier cleanup.
create or replace function _cleanup_schedule(s streams, p_grace interval)
returns table (trim_at timestamptz, remove_at timestamptz, max_head bigint)
language sql stable as $$
  select case when s.floor = s.head then null
              when s.head - coalesce(w.backlog, p.backlog) > s.floor then oldest.created + p_grace
              else least(s.closed_at + p_grace,
                         case when w.backlog is not null and not s.sealed then oldest.created + '1 hour' end,
                         oldest.created + case when p.retention_age < p_grace then p_grace else p.retention_age end)
         end,
         -- See backlog.PresenceBounds. The last member's leave makes the stream due again.
         case when starts_with(s.channel, 'fanfare.presence.')
               and (select true from rooms r
                     where r.channel = substr(s.channel, length('fanfare.presence.') + 1) and r.scope = s.scope)
              then null
              -- Removing a quiet feed would give its consumers a gap.
              when s.channel = 'fanfare.feed' and _feed_backlog(s.scope) is not null then null
              when s.sealed or s.floor = s.head
              then coalesce(s.closed_at, s.updated)
                   -- See backlog.NeverStoredRetention.
                   + case when s.head = 0 and s.previous_epoch is null and not s.sealed and not exists (
                            select from policies q
                             where q.stream_retention is not null
                               and (q.channel = s.channel or q.prefix and starts_with(s.channel, q.channel)))
                          then interval '1 hour' else p.stream_retention end
                   + case when s.ephemeral and not s.sealed then _last_used_update_interval() else '0' end
         end,
         case when s.floor = s.head and p.retention_age is not null then s.head
              when w.backlog is not null then s.head -- any frame could exceed the limit of bytes
              when s.head - p.backlog > s.floor then 9223372036854775807
              else s.floor + least(p.backlog, 9223372036854775807 - s.floor)
         end
    from _policy(s.channel, s.scope) p,
         (select case when s.head > 1000 and s.floor = 0 then _whole_backlog(s) end as backlog offset 0) w,
         (select coalesce(min(f.created), s.created) as created from channel_frames f
           where f.stream_id = s.stream_id and f.sequence = least(s.floor, s.head - 1) + 1) oldest
$$;

-- Trims, removes or reschedules up to p_limit unlocked streams that became due at or after
-- "resume_at". It returns the value of resume_at for the next call, which lets that call skip
-- the dead index entries left by this one. The caller must hold the janitor lock.
create or replace function _clean_streams(p_limit int, inout resume_at timestamptz, out more boolean)
language plpgsql volatile set search_path from current as $$
declare
  v_grace   interval := (select grace from settings);
  v_due     pg_catalog.record; -- an array of rows of streams, and their latest cleanup_at
  v_trimmed bigint[];          -- stream IDs
begin
  more := false;
  select array_agg(d.stream) as streams, max(d.cleanup_at) as latest into v_due
    from (select t as stream, t.cleanup_at from streams t where t.cleanup_at between resume_at and now()
           order by t.cleanup_at limit p_limit for update skip locked) d;
  if v_due.streams is null then return; end if;
  resume_at := v_due.latest;
  if v_grace is null then perform _raise_needs_repair(); end if;

  v_trimmed := array(select d.stream_id from unnest(v_due.streams) d, _cleanup_schedule(d, v_grace) c
                      where case when c.trim_at <= now() then _trim(d.channel, d.scope) > 0 end);

  with scheduled as materialized (
    select t.row_tid, c.max_head, least(c.trim_at, c.remove_at) as due, (c.remove_at <= now()) is true as expired,
           d.stream_id = any (v_trimmed) and (t.stream).floor < (t.stream).head as partly_trimmed
      from unnest(v_due.streams) d,
           lateral (select s as stream, s.ctid as row_tid from streams s
                     where s.channel = d.channel and s.scope = d.scope and s.generation = d.generation limit 1) t,
           _cleanup_schedule(t.stream, v_grace) c),
  removed as (
    delete from streams where ctid = any (array(select row_tid from scheduled where expired)) returning *),
  -- The frames of a sealed stream are deleted later, so that readers never see a partly deleted stream.
  retired as (
    insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created,
                                 retired)
    select stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, now()
      from removed where floor < head),
  rescheduled as (
    update streams t
       set cleanup_at = case
             when c.partly_trimmed and c.due <= now() then now() -- _trim reached its limit
             -- A stream in use has frames to delete all the time. Let them accumulate briefly.
             when c.partly_trimmed then now() + least(v_grace / 2, '15 seconds')
             when c.due <= now() then now() + '1 second' -- a late commit has extended the grace period
             else c.due end,
           cleanup_head = case when c.partly_trimmed then 9223372036854775807 else c.max_head end
      from scheduled c where t.ctid = c.row_tid and not c.expired)
  select count(*) = p_limit or bool_or(c.partly_trimmed and c.due <= now()) is true into more from scheduled c;
end $$;

-- Asks the janitor to check the schedules of the streams of a channel or channel prefix.
create or replace function _request_rescan(p_channel text, p_prefix boolean) returns void
language sql volatile as $$
  -- Names have at most 255 bytes and no control characters, so these suffixes give upper bounds.
  insert into retention_rescans (from_channel, from_scope, to_channel, to_scope)
  values (p_channel, '', p_channel || case when p_prefix then repeat(chr(1114111), 64) else chr(1) end, '')
$$;

create or replace function _rescan_after_grace_change() returns trigger
language plpgsql security definer set search_path from current as $$
begin
  if tg_relid <> 'settings'::regclass then perform _raise_wrong_table(); end if;
  perform _request_rescan('', true);
  return null;
end $$;
do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'settings'::regclass and tgname = 'grace_change') then
    create trigger grace_change after update of grace on settings
      for each row when (new.grace < old.grace) execute function _rescan_after_grace_change();
  end if;
end $$;

-- Checks the next p_limit streams of the oldest range in retention_rescans, and makes a stream due
-- if its schedule is too late for the current limits. Returns false if no range is ready. The
-- caller must hold the janitor lock.
create or replace function _rescan_streams(p_limit int) returns boolean
language plpgsql volatile set search_path from current as $$
declare
  v_grace interval := (select grace from settings);
  r       pg_catalog.record; -- a row of retention_rescans
  v       pg_catalog.record;
  v_count int := 0;
begin
  select * into r from retention_rescans q where q.not_before <= now() order by q.not_before limit 1;
  if not found then return false; end if;
  if v_grace is null then perform _raise_needs_repair(); end if;
  -- The rest of this range also serves every request that it contains.
  delete from retention_rescans q
   where (q.from_channel, q.from_scope) >= (r.from_channel, r.from_scope)
     and (q.to_channel, q.to_scope) <= (r.to_channel, r.to_scope);
  for v in
    select (t.stream).channel, (t.stream).scope,
           coalesce((t.stream).cleanup_at, 'infinity') > greatest(now(), case when c.max_head >= (t.stream).cleanup_head
             then least(c.trim_at, c.remove_at, 'infinity') end) as too_late
      from (select s as stream from streams s
             where (s.channel, s.scope) >= (r.from_channel, r.from_scope)
             order by s.channel, s.scope limit p_limit) t,
           _cleanup_schedule(t.stream, v_grace) c
     where ((t.stream).channel, (t.stream).scope) < (r.to_channel, r.to_scope)
     order by 1, 2
  loop
    v_count := v_count + 1;
    continue when not v.too_late;
    update streams set cleanup_at = now()
     where ctid = (select s.ctid from streams s where s.channel = v.channel and s.scope = v.scope
                    order by s.generation desc limit 1 for no key update skip locked);
    if not found then -- retry the locked stream later, as a range of its own
      insert into retention_rescans (from_channel, from_scope, to_channel, to_scope, not_before)
      values (v.channel, v.scope, v.channel, v.scope || chr(1), now() + '1 second');
    end if;
  end loop;
  if v_count = p_limit then
    insert into retention_rescans (from_channel, from_scope, to_channel, to_scope, not_before)
    values (v.channel, v.scope || chr(1), r.to_channel, r.to_scope, r.not_before);
  end if;
  return true;
end $$;
