-- Presence: which members are on which streams. A holder is the process that has a member's
-- connection. Each change to a stream's members is also published, in the same transaction,
-- to the stream with the same scope in the channel fanfare.presence.CHANNEL.

-- Takes the lock that serializes all presence transactions, and returns the origin. Whether a
-- row is a member's first or last depends on other holders' rows, so each later statement must
-- see all earlier transactions. That requires READ COMMITTED; see _begin_publish.
create or replace function _lock_presence(p_lock_timeout_ms int) returns bigint
language plpgsql volatile as $$
declare
  v_origin bigint;
begin
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception using errcode = '40001', message = 'fanfare: presence needs an isolation level of READ COMMITTED';
  end if;
  perform _pin_settings(p_lock_timeout_ms);
  v_origin := _lock_origin();
  lock table presence_lock in share update exclusive mode;
  return v_origin;
end $$;

-- Applies a holder's changes to one stream, in order. A null p_info[i] removes the member. A
-- member's info is that of its row with the highest rank.
--
-- Returns the frame's payload, or null if no member joined, left or changed. "rejected" has
-- the elements of p_index whose joins did not fit.
create or replace function _change_room(p_holder bigint, p_channel text, p_scope text, p_member text[], p_info text[],
  p_index int[], out diff bytea, out rejected int[])
language plpgsql volatile as $$
declare
  c_max_members constant int := 1000;
  v_count    int := coalesce((select r.size from rooms r where r.channel = p_channel and r.scope = p_scope), 0);
  v_joined   pg_catalog.json[] := '{}';
  v_updated  pg_catalog.json[] := '{}';
  v_left     pg_catalog.text[] := '{}';
  v_old_info pg_catalog.text; -- null if the member is absent
  v_info     pg_catalog.text;
  v_rank     bigint;
begin
  for i in 1 .. cardinality(p_member) loop
    select m.info, m.rank into v_old_info, v_rank from members m
     where (m.channel, m.scope, m.member) = (p_channel, p_scope, p_member[i]) order by m.rank desc limit 1;
    v_info := p_info[i];
    if v_info is null then
      delete from members m
       where (m.channel, m.scope, m.member, m.holder) = (p_channel, p_scope, p_member[i], p_holder);
      continue when not found;
      select m.info into v_info from members m
       where (m.channel, m.scope, m.member) = (p_channel, p_scope, p_member[i]) order by m.rank desc limit 1;
    elsif v_old_info is null and v_count >= c_max_members then
      rejected := rejected || p_index[i];
      continue;
    else
      insert into members as m values (p_channel, p_scope, p_member[i], p_holder, v_info, coalesce(v_rank + 1, 0))
      on conflict (channel, scope, member, holder) do update set info = excluded.info, rank = excluded.rank
        where (m.info, m.rank) <> (excluded.info, v_rank);
    end if;
    if v_info is null then
      v_left := v_left || p_member[i];
      v_count := v_count - 1;
    elsif v_old_info is null then
      v_joined := v_joined || format('{"name":%s,"info":%s}', to_json(p_member[i]), to_json(v_info))::json;
      v_count := v_count + 1;
    elsif v_old_info <> v_info then
      v_updated := v_updated || format('{"name":%s,"info":%s}', to_json(p_member[i]), to_json(v_info))::json;
    end if;
  end loop;
  if cardinality(v_joined) + cardinality(v_updated) + cardinality(v_left) = 0 then return; end if;

  if v_count = 0 then
    delete from rooms r where r.channel = p_channel and r.scope = p_scope;
  elsif cardinality(v_joined) <> cardinality(v_left) then
    insert into rooms values (p_channel, p_scope, v_count) on conflict (channel, scope) do update set size = v_count;
  end if;
  diff := convert_to(format('{"joined":%s,"updated":%s,"left":%s,"count":%s}',
                            to_json(v_joined), to_json(v_updated), to_json(v_left), v_count), 'UTF8');
end $$;

-- Applies a holder's changes and publishes a frame for each stream that they affect. Removals
-- come first, so that they make room for the joins. Returns the ascending 0-based indexes of the
-- rejected joins. The caller must hold the presence lock.
create or replace function _change_members(p_holder bigint, p_channel text[], p_scope text[], p_member text[],
  p_info text[], p_lock_timeout_ms int) returns int[]
language plpgsql volatile as $$
declare
  v_channel  pg_catalog.text[];
  v_scope    pg_catalog.text[];
  v_payload  pg_catalog.bytea[];
  v_rejected int[];
  v_room     pg_catalog.record;
  v_result   pg_catalog.record;
  n          int := 0;
begin
  for v_room in
    select c.channel, c.scope, array_agg(c.member order by c.info is not null, c.i) as member,
           array_agg(c.info order by c.info is not null, c.i) as info,
           array_agg(c.i::int - 1 order by c.info is not null, c.i) as i
      from unnest(p_channel, p_scope, p_member, p_info) with ordinality c(channel, scope, member, info, i)
     group by c.channel, c.scope
  loop
    v_result := _change_room(p_holder, v_room.channel, v_room.scope, v_room.member, v_room.info, v_room.i);
    v_rejected := v_rejected || v_result.rejected;
    continue when v_result.diff is null;
    n := n + 1;
    v_channel[n] := 'fanfare.presence.' || v_room.channel;
    v_scope[n] := v_room.scope;
    v_payload[n] := v_result.diff;
  end loop;
  if n > 0 then
    perform _publish('atomic', p_lock_timeout_ms, v_channel, v_scope, v_payload,
                     array_fill('application/json'::text, array[n]), array_fill('presence'::text, array[n]), null,
                     p_key_hash => null);
  end if;
  return array(select unnest(v_rejected) order by 1);
end $$;

-- Renews a holder's lease and applies a batch that the caller has validated; see _change_members.
-- Returns null, and changes nothing, unless the batch follows the holder's previous one. _publish
-- explains the planner settings.
create or replace function _report_presence(p_holder bigint, p_sequence bigint, p_lease interval, p_channel text[],
  p_scope text[], p_member text[], p_info text[], p_lock_timeout_ms int) returns int[]
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off
  set plan_cache_mode = force_generic_plan as $$
begin
  perform _lock_presence(p_lock_timeout_ms);
  if p_sequence = 1 then
    insert into holders values (p_holder, 1, clock_timestamp() + p_lease) on conflict do nothing;
  else
    update holders h set sequence = p_sequence, expires = clock_timestamp() + p_lease
     where h.id = p_holder and h.sequence = p_sequence - 1;
  end if;
  if not found then return null; end if;
  return _change_members(p_holder, p_channel, p_scope, p_member, p_info, p_lock_timeout_ms);
end $$;

-- Returns the origin, the time, and whether a holder's lease has ended. It writes nothing, but
-- takes the lock so that it stalls whenever renewals do.
create or replace function _probe_presence(p_lock_timeout_ms int, out origin bigint, out probed timestamptz,
  out overdue boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  origin := _lock_presence(p_lock_timeout_ms);
  probed := clock_timestamp();
  overdue := exists (select from holders h where h.expires < probed);
end $$;

-- Removes a holder's members. Returns false, and changes nothing, if the database rejects that.
create or replace function _try_remove_members(p_holder bigint, p_channel text[], p_scope text[], p_member text[],
  p_lock_timeout_ms int) returns boolean
language plpgsql volatile as $$
begin
  perform _change_members(p_holder, p_channel, p_scope, p_member, null, p_lock_timeout_ms);
  return true;
exception when data_exception or integrity_constraint_violation or plpgsql_error
            or cardinality_violation or with_check_option_violation or program_limit_exceeded then
  raise warning 'fanfare: cannot remove expired members: %', sqlerrm;
  return false;
end $$;

-- Removes up to p_limit members of one holder whose lease ended before p_cutoff, and the holder
-- once it has none left. Does nothing if the origin has changed. Returns whether it found a holder.
--
-- If the database rejects the removals from a stream, those members stay, the holder moves behind
-- the other expired holders, and the result is null.
create or replace function _expire_holder(p_origin bigint, p_cutoff timestamptz, p_limit int, p_lock_timeout_ms int)
returns boolean
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off
  set plan_cache_mode = force_generic_plan as $$
declare
  v_holder bigint;
  v        pg_catalog.record;
  v_room   pg_catalog.record;
  v_result boolean := true;
begin
  if _lock_presence(p_lock_timeout_ms) <> p_origin then return false; end if;
  select h.id into v_holder from holders h where h.expires < p_cutoff order by h.expires limit 1;
  if not found then return false; end if;
  select array_agg(m.channel) as channel, array_agg(m.scope) as scope, array_agg(m.member) as member, count(*) into v
    from (select * from members m where m.holder = v_holder and m.holder > 0 limit p_limit) m;
  if not _try_remove_members(v_holder, v.channel, v.scope, v.member, p_lock_timeout_ms) then
    for v_room in select array_agg(u.channel) as channel, array_agg(u.scope) as scope, array_agg(u.member) as member
                    from unnest(v.channel, v.scope, v.member) u(channel, scope, member) group by u.channel, u.scope loop
      if not _try_remove_members(v_holder, v_room.channel, v_room.scope, v_room.member, p_lock_timeout_ms) then
        v_result := null;
      end if;
    end loop;
  end if;
  if v.count < p_limit and v_result then
    delete from holders h where h.id = v_holder;
  else
    update holders h set sequence = null, expires = case when v_result then h.expires else p_cutoff end
     where h.id = v_holder;
  end if;
  return v_result;
end $$;
