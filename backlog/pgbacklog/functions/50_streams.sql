-- Locking, creating, reopening, closing and sealing streams. A stream's head is its newest
-- sequence number, and its floor is the highest sequence number that has been trimmed. A
-- stream's epoch is random, but always has bit 62 (4611686018427387904) set; see 20_origin.sql.

-- Returns 62 random bits. The planner inlines this function.
create or replace function _random() returns bigint language sql volatile as $$
  select uuid_hash_extended(gen_random_uuid(), 0) & 4611686018427387903
$$;

-- Forces synchronous commit and sets lock_timeout for the rest of the transaction. An
-- asynchronous commit could be lost in a crash, and other frames would then reuse its
-- sequence numbers. Both settings must still apply during COMMIT, which flushes the WAL
-- and waits for the NOTIFY lock. They cannot go in a function's SET clause, which is
-- reverted when the function returns.
--
-- A null timeout means that the caller is an application, not a replica. An application's
-- transaction may commit long after it publishes, so this function also enables the
-- fanfare_late_commit trigger, which records the commit time.
create or replace function _pin_settings(p_lock_timeout_ms int) returns void
language plpgsql volatile as $$
declare
  v_ignored pg_catalog.text;
begin
  if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
    v_ignored := set_config('synchronous_commit', 'on', true);
  end if;
  if p_lock_timeout_ms is not null then
    v_ignored := set_config('lock_timeout', p_lock_timeout_ms::text, true);
    -- Only a warning tells the replica that the wait for a synchronous standby was canceled.
    if current_setting('client_min_messages') = 'error' then
      v_ignored := set_config('client_min_messages', 'warning', true);
    end if;
    -- Frees the locks of a replica that freezes partway through a request. Replicas give up after
    -- 30 s. The setting is null before PostgreSQL 17. Only 0 stops a timer that is already running.
    if current_setting('transaction_timeout', true)::interval not between '1ms' and '35s' then
      v_ignored := set_config('transaction_timeout', '0', true);
      v_ignored := set_config('transaction_timeout', '35s', true);
    end if;
  else
    v_ignored := set_config('fanfare.application', 'on', true);
    set constraints fanfare_late_commit deferred; -- overrides SET CONSTRAINTS ALL IMMEDIATE
  end if;
end $$;

-- Makes the commit wait until the synchronous standbys have everything that this transaction
-- has read. A commit becomes visible without being replicated if its wait is canceled or the
-- server restarts. A retry that finds its work already done must therefore wait too, but
-- PostgreSQL waits only in transactions that have written WAL.
--
-- Locking a row writes WAL, so this function is needed only where no row is locked. setval
-- always writes WAL and assigns a transaction ID. It never blocks, and leaves no dead row.
create or replace function _await_replication() returns void language plpgsql volatile as $$
begin
  perform setval('replication_barrier', 1);
end $$;

-- Locks a stream's row, creating the row if it is missing and waiting if it is already locked.
-- row_tid is valid until this transaction updates the row. Updating by ctid avoids a second
-- search through the dead row versions that a long-running transaction retains.
--
-- For a new stream, the uncommitted row in stream_names acts as the lock, because other inserts
-- of that name must wait. Unlike an advisory lock, it needs no slot in the cluster's lock table,
-- so a transaction can create any number of streams.
create or replace function _lock_stream(p_channel text, p_scope text, p_origin bigint, out r streams, out row_tid tid)
language plpgsql volatile as $$
declare
  v pg_catalog.record;
begin
  loop
    select t as r, t.ctid as row_tid into v from streams t
     where t.channel = p_channel and t.scope = p_scope order by t.generation desc limit 1 for no key update;
    exit when found;
    -- Under REPEATABLE READ, ON CONFLICT makes a concurrent insert raise 40001 instead of 23505.
    with name as (insert into stream_names values (p_channel, p_scope) on conflict do nothing returning true)
    insert into streams as t (channel, scope, stream_id, epoch, head_origin, floor_origin, created, updated,
                              cleanup_at, cleanup_head)
    select p_channel, p_scope, _random(), _random() | 4611686018427387904, p_origin, p_origin,
           clock_timestamp(), clock_timestamp(), _first_cleanup(), 9223372036854775807
      from name where not exists (select from streams t where t.channel = p_channel and t.scope = p_scope)
    returning t as r, t.ctid as row_tid into v;
    exit when found;
    -- A name has no stream if the streams table was truncated or restored on its own.
    delete from stream_names n where n.channel = p_channel and n.scope = p_scope
       and not exists (select from streams t where t.channel = p_channel and t.scope = p_scope);
  end loop;
  r := v.r;
  row_tid := v.row_tid;
end $$;

create or replace function _delete_stream_name() returns trigger
language plpgsql security definer set search_path from current set enable_seqscan = off as $$
begin
  if tg_relid <> 'streams'::regclass then perform _raise_wrong_table(); end if;
  delete from stream_names n where n.channel = old.channel and n.scope = old.scope;
  return null;
end $$;
do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'streams'::regclass and tgname = 'delete_name') then
    create trigger delete_name after delete on streams for each row execute function _delete_stream_name();
  end if;
end $$;

-- Locks the streams of a batch, creating them as needed, and returns their rows and ctids.
-- frame_stream[i] is the index in "rows" of the stream that frame i belongs to. Unless
-- p_wait is true, a stream that another transaction has locked is skipped, and its frames
-- have a null index.
create or replace function _lock_streams(p_channel text[], p_scope text[], p_wait boolean, p_origin bigint,
  out rows streams[], out tids tid[], out frame_stream int[])
language plpgsql volatile as $$
declare
  v_locked pg_catalog.record;
  v_frame  int;
  n        int := 0;
begin
  if p_wait then
    -- Locking in sorted order prevents deadlocks.
    perform _lock_stream(s.channel, s.scope, p_origin)
       from (select distinct f.channel collate "C", f.scope collate "C"
               from unnest(p_channel, p_scope) f(channel, scope) order by 1, 2) s;
  end if;
  frame_stream := array_fill(null::int, array[cardinality(p_channel)]);
  for v_pass in 1 .. 2 loop -- the second pass finds the new streams
    for v_locked in
      select l.r, l.ctid, s.frames
        from (select f.channel collate "C", f.scope collate "C", array_agg(f.i::int) as frames
                from unnest(p_channel, p_scope, frame_stream) with ordinality f(channel, scope, stream, i)
               where f.stream is null group by 1, 2) s
       cross join lateral (select t as r, t.ctid from streams t
                            where t.channel = s.channel and t.scope = s.scope
                            order by t.generation desc limit 1 for no key update skip locked) l
    loop
      n := n + 1;
      rows[n] := v_locked.r;
      tids[n] := v_locked.ctid;
      foreach v_frame in array v_locked.frames loop frame_stream[v_frame] := n; end loop;
    end loop;
    exit when v_pass = 2 or array_position(frame_stream, null) is null;
    perform _create_streams(p_channel, p_scope, p_origin);
  end loop;
end $$;

-- Writes the changed rows of a batch's locked streams, records the previous epoch of each
-- reopened stream in retired_streams, and trims old frames when a trim is due. The arrays
-- have one element per stream.
create or replace function _save_streams(p_old streams[], p_new streams[], p_tids tid[], p_changed boolean[],
  p_now timestamptz) returns void
language plpgsql volatile as $$
declare
  v_changed int[] := array_positions(p_changed, true);
  v_updated int;
  n         int;
begin
  update streams t
     set stream_id = s.stream_id, epoch = s.epoch, previous_epoch = s.previous_epoch, head = s.head,
         head_origin = s.head_origin, floor = s.floor, floor_origin = s.floor_origin, stored_bytes = s.stored_bytes,
         ephemeral = s.ephemeral, updated = p_now, sealed = s.sealed, closed = false, closed_at = null,
         generation = t.generation + (t.closed or _trim_is_due(s.stream_id, t.head, s.head))::int,
         cleanup_at = least(t.cleanup_at, case when s.head > t.cleanup_head or s.sealed or t.closed then p_now end)
    from unnest(p_new) with ordinality s
   where p_changed[s.ordinality] and t.ctid = p_tids[s.ordinality];
  get diagnostics v_updated = row_count;
  if v_updated <> cardinality(v_changed) then perform _raise_row_not_updated(); end if;

  foreach n in array v_changed loop
    if p_old[n].closed then
      insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor,
                                   floor_origin, created, retired, previous_epoch)
      select s.stream_id, s.channel, s.scope, s.epoch, s.head, s.head_origin, s.floor, s.floor_origin, s.created, p_now,
             coalesce(s.previous_epoch, 0)
        from unnest(array[p_old[n]]) s;
    elsif _trim_is_due(p_new[n].stream_id, p_old[n].head, p_new[n].head) then
      perform _trim(p_new[n].channel, p_new[n].scope) from _policy(p_new[n].channel, p_new[n].scope) p
        where p_new[n].head - p.backlog > p_new[n].floor or p.retention_age is not null;
    end if;
  end loop;
end $$;

-- Reports whether a row exists only because this transaction inserted it as a lock.
create or replace function _is_unused(s streams) returns boolean language sql immutable as $$
  select s.head = 0 and not s.ephemeral and not s.closed and not s.sealed
$$;

-- Returns the epoch of a stream's head as clients see it, which is 0 if the stream has had only
-- ephemeral frames. See backlog.StreamState.NeverStored.
create or replace function _visible_epoch(s streams) returns bigint language sql immutable as $$
  select case when s.head = 0 and not s.ever_closed and not s.sealed then 0 else s.epoch # s.head_origin end
$$;

-- Reports whether an expected epoch differs from that of a stream's head.
create or replace function _is_wrong_epoch(s streams, p_epoch bigint) returns boolean language sql immutable as $$
  select p_epoch <> _visible_epoch(s)
$$;

-- Undoes the creation of streams whose frames were all rejected.
create or replace function _delete_unused_streams(p_rows streams[], p_tids tid[]) returns void
language plpgsql volatile as $$
begin
  delete from streams
   where ctid = any (array(select p_tids[n] from generate_subscripts(p_tids, 1) n where _is_unused(p_rows[n])));
end $$;

-- Raises XX000 when an update by ctid matched no row. Continuing would store a frame
-- above the stream's head, where no subscriber would see it.
create or replace function _raise_row_not_updated() returns void
language plpgsql volatile as $$
begin
  raise exception using errcode = 'XX000', message = 'fanfare: internal error: locked stream row was not updated';
end $$;

-- Locks a stream in preparation for a call to _publish. If this creates the stream's row and
-- no frame is then published, _publish deletes the row. Call _await_stream before taking
-- any other lock.
create or replace function _await_stream(p_channel text, p_scope text, p_lock_timeout_ms int) returns void
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
begin
  perform _pin_settings(p_lock_timeout_ms);
  perform _lock_stream(p_channel, p_scope, _server_origin());
end $$;

-- Returns the 1-based index of the first stream that another transaction has locked or is
-- creating. Returns 0 if there is no such stream. The function takes shared locks, so
-- concurrent calls do not conflict.
create or replace function _first_locked_stream(p_channel text[], p_scope text[]) returns int
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
begin
  for i in 1 .. cardinality(p_channel) loop
    perform from streams t where t.channel = p_channel[i] and t.scope = p_scope[i]
      order by t.generation desc limit 1 for share skip locked;
    continue when found;
    begin
      if (_create_streams(p_channel[i : i], p_scope[i : i], 0)).new_rows is null then return i; end if;
      raise no_data_found; -- rolls back the new row
    exception when no_data_found then null;
    end;
  end loop;
  return 0;
end $$;

-- Creates the missing streams, skipping those that another transaction is creating.
-- Returns the new rows, which are implicitly locked, and their ctids.
--
-- INSERT has no SKIP LOCKED, so this function uses the shortest possible lock timeout.
-- After a conflict, it retries with half as many streams until it finds the conflicting
-- stream. After 32 conflicts it skips all remaining streams, to avoid delaying the other
-- frames in the transaction. The replica then retries each skipped stream in a separate
-- transaction.
create or replace function _create_streams(p_channel text[], p_scope text[], p_origin bigint, out new_rows streams[],
  out tids tid[])
language plpgsql volatile set lock_timeout = '1ms' as $$
declare
  v_now       pg_catalog.timestamptz := clock_timestamp();
  v_count     int; -- streams in the next attempt
  v_conflicts int := 0;
  v_rows      new_rows%type;
  v_tids      pg_catalog.tid[];
begin
  select array_agg(n.channel), array_agg(n.scope), count(*) into p_channel, p_scope, v_count
    from (select distinct u.channel, u.scope from unnest(p_channel, p_scope) u(channel, scope)) n
   where (select true from streams t where t.channel = n.channel and t.scope = n.scope
           order by t.generation desc limit 1) is null;
  while cardinality(p_channel) > 0 and v_conflicts < 32 loop
    begin
      insert into stream_names select * from unnest(p_channel[1 : v_count], p_scope[1 : v_count]);
      with n as (
        insert into streams (channel, scope, stream_id, epoch, head_origin, floor_origin, created, updated,
                             cleanup_at, cleanup_head)
        -- _random is slow, so each subquery calls it once for the whole statement. XOR with the
        -- row number then gives each stream a different value.
        select m.channel, m.scope, (select _random()) # m.i, ((select _random()) # m.i) | 4611686018427387904,
               p_origin, p_origin, v_now, v_now, (select _first_cleanup()), 9223372036854775807
          from unnest(p_channel[1 : v_count], p_scope[1 : v_count]) with ordinality m(channel, scope, i)
        returning streams as r, streams.ctid as row_tid)
      select array_agg(n.r), array_agg(n.row_tid) into v_rows, v_tids from n;
    exception when lock_not_available or unique_violation then
      v_rows := null;
      v_tids := null;
      v_conflicts := v_conflicts + 1;
      if v_count > 1 then
        v_count := v_count / 2;
        continue;
      end if;
    end;
    new_rows := new_rows || v_rows;
    tids := tids || v_tids;
    p_channel := p_channel[v_count + 1:];
    p_scope := p_scope[v_count + 1:];
    v_count := least(2 * v_count, cardinality(p_channel));
  end loop;
end $$;

-- Returns a closed stream's row, reset to a new epoch.
create or replace function _reopened(p_row streams, p_origin bigint) returns streams
language plpgsql volatile as $$
begin
  p_row.stream_id := _random();
  p_row.previous_epoch := p_row.epoch;
  p_row.epoch := _random() | 4611686018427387904;
  p_row.head := 0;
  p_row.head_origin := p_origin;
  p_row.floor := 0;
  p_row.floor_origin := p_origin;
  p_row.stored_bytes := 0;
  p_row.closed := false;
  p_row.closed_at := null;
  return p_row;
end $$;

-- Seals a stream, creating or reopening it as needed, and returns its head position.
create or replace function _seal(p_channel text, p_scope text, p_lock_timeout_ms int, out epoch bigint,
  out sequence bigint, out already_sealed boolean)
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
  v_locked pg_catalog.record;
  s        pg_catalog.record; -- a row of streams
begin
  perform _pin_settings(p_lock_timeout_ms);
  v_locked := _lock_and_flush(p_channel, p_scope, p_lock_timeout_ms);
  s := v_locked.r;
  already_sealed := s.sealed;
  if not already_sealed then
    if s.closed then s := _reopened(s, _server_origin()); end if;
    s.sealed := true;
    perform _save_streams(array[v_locked.r], array[s], array[v_locked.row_tid], array[true], clock_timestamp());
    perform _announce(array[_seal_entry(s)], _server_origin());
    perform _mark_feed(s, 'fanfare.source_sealed');
  end if;
  epoch := s.epoch # s.head_origin;
  sequence := s.head;
end $$;

-- Closes a stream. outcome is 'closed', 'already_closed' (also for a nonexistent stream) or
-- 'epoch_mismatch'. epoch and sequence are the head position, or 0 for a nonexistent stream.
create or replace function _close(p_channel text, p_scope text, p_expected_epoch bigint, p_lock_timeout_ms int,
  out outcome text, out epoch bigint, out sequence bigint)
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
  v_locked pg_catalog.record;
begin
  perform _pin_settings(p_lock_timeout_ms);
  v_locked := _lock_and_flush(p_channel, p_scope, p_lock_timeout_ms);
  select * into outcome, epoch, sequence from _close_locked(v_locked.r, v_locked.row_tid, p_expected_epoch);
end $$;

-- Like _close, for the results of _lock_stream.
create or replace function _close_locked(s streams, p_tid tid, p_expected_epoch bigint,
  out outcome text, out epoch bigint, out sequence bigint)
language plpgsql volatile as $$
declare
  v_now pg_catalog.timestamptz;
begin
  if _is_unused(s) then
    -- The row was inserted only to wait for any transaction that is creating the stream.
    delete from streams t where t.ctid = p_tid;
    outcome := 'already_closed';
    epoch := 0;
    sequence := 0;
    return;
  end if;
  epoch := s.epoch # s.head_origin;
  sequence := s.head;
  -- The retry of a close that expected 0-0 finds an empty, closed stream.
  if _is_wrong_epoch(s, p_expected_epoch) and not (p_expected_epoch = 0 and s.closed and s.head = 0) then
    epoch := _visible_epoch(s);
    outcome := 'epoch_mismatch';
  elsif s.closed then
    outcome := 'already_closed';
  else
    outcome := 'closed';
    v_now := clock_timestamp();
    update streams t set closed = true, sealed = false, ever_closed = true, closed_at = v_now, updated = v_now,
                         cleanup_at = least(t.cleanup_at, v_now)
     where t.ctid = p_tid;
    perform _announce(array[concat_ws(E'\t', 'C', s.channel, s.scope, s.epoch, s.head, s.head_origin)],
                      _server_origin());
    perform _mark_feed(s, 'fanfare.source_closed');
  end if;
end $$;
