-- Locking, creating, reopening and closing streams.

-- Returns 62 random bits. The planner inlines this function.
create or replace function _random() returns bigint language sql volatile as $$
  select ('x' || substr(replace(gen_random_uuid()::text, '-', ''), 17, 16))::bit(64)::bigint & 4611686018427387903
$$;

-- Forces synchronous commit and sets lock_timeout for the rest of the transaction. A
-- commit lost in a crash would let other frames reuse its sequence numbers. A function's
-- SET clause is not enough: it is reverted before COMMIT, which flushes the WAL and
-- waits for the NOTIFY lock.
--
-- A null timeout identifies an application's transaction, which may commit much later.
create or replace function _pin_settings(p_lock_timeout_ms int) returns void
language plpgsql volatile as $$
declare
  v_ignored text;
begin
  if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
    v_ignored := set_config('synchronous_commit', 'on', true);
  end if;
  if p_lock_timeout_ms is not null then
    v_ignored := set_config('lock_timeout', p_lock_timeout_ms::text, true);
  else
    v_ignored := set_config('fanfare.application', 'on', true);
    set constraints fanfare_late_commit deferred; -- overrides SET CONSTRAINTS ALL IMMEDIATE
  end if;
end $$;

-- Locks a stream's row, waiting or creating it as needed. row_tid is valid until this
-- transaction updates the row. Updating by ctid avoids a second search through the dead
-- row versions that a long-running transaction retains.
--
-- The uncommitted primary key entry locks a new stream. Unlike an advisory lock it needs
-- no slot in the cluster's lock table, so a transaction can create any number of streams.
create or replace function _lock_stream(p_channel text, p_scope text, p_origin bigint, out r streams, out row_tid tid)
language plpgsql volatile as $$
declare
  v record;
begin
  loop
    select t as r, t.ctid as row_tid into v from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
    exit when found;
    insert into streams as t (channel, scope, stream_id, epoch, head_origin, floor_origin, created, updated)
    select p_channel, p_scope, _random(), _random() | 4611686018427387904, p_origin, p_origin, clock_timestamp(), clock_timestamp()
     where not exists (select from streams t where t.channel = p_channel and t.scope = p_scope)
    on conflict do nothing -- under REPEATABLE READ, a concurrent insert then raises 40001 instead of 23505
    returning t as r, t.ctid as row_tid into v;
    exit when found;
  end loop;
  r := v.r;
  row_tid := v.row_tid;
end $$;

-- Raises XX000 when an update by ctid matched no row. Continuing would store a frame
-- above the stream's head, where no subscriber would see it.
create or replace function _raise_row_not_updated() returns void
language plpgsql volatile as $$
begin
  raise exception using errcode = 'XX000', message = 'fanfare: internal error: locked stream row was not updated';
end $$;

-- Locks a stream for a following _publish, which removes the row if it is new and stays
-- unused. Call it before taking any other lock.
create or replace function _await_stream(p_channel text, p_scope text, p_lock_timeout_ms int) returns void
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
begin
  perform _pin_settings(p_lock_timeout_ms);
  perform _lock_stream(p_channel, p_scope, _server_origin());
end $$;

-- Returns the 1-based index of the first stream that another transaction has locked or is
-- creating, or 0. Shared locks keep concurrent calls from reporting each other.
create or replace function _first_locked_stream(p_channel text[], p_scope text[]) returns int
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
begin
  for i in 1 .. cardinality(p_channel) loop
    perform from streams t where t.channel = p_channel[i] and t.scope = p_scope[i] for share skip locked;
    continue when found;
    begin
      if (_create_streams(p_channel[i:i], p_scope[i:i], 0)).new_rows is null then return i; end if;
      raise no_data_found; -- rolls back the new row
    exception when no_data_found then null;
    end;
  end loop;
  return 0;
end $$;

-- Creates the missing streams, skipping those that another transaction is creating.
-- Returns the new rows, which are implicitly locked, and their ctids.
--
-- INSERT has no SKIP LOCKED, so this uses the shortest lock timeout and bisects after a
-- conflict. To limit the delay of a group commit, it skips all remaining streams after 32
-- conflicts. Their lanes then create them.
create or replace function _create_streams(p_channel text[], p_scope text[], p_origin bigint, out new_rows streams[], out tids tid[])
language plpgsql volatile set lock_timeout = '1ms' as $$
declare
  v_now       timestamptz := clock_timestamp();
  v_count     int; -- streams in the next attempt
  v_conflicts int := 0;
  v_rows      streams[];
  v_tids      tid[];
begin
  select array_agg(n.channel), array_agg(n.scope), count(*) into p_channel, p_scope, v_count
    from (select distinct u.channel, u.scope from unnest(p_channel, p_scope) u(channel, scope)) n
   where (select true from streams t where t.channel = n.channel and t.scope = n.scope) is null;
  while cardinality(p_channel) > 0 and v_conflicts < 32 loop
    begin
      with n as (
        insert into streams (channel, scope, stream_id, epoch, head_origin, floor_origin, created, updated)
        select m.channel, m.scope, _random(), _random() | 4611686018427387904, p_origin, p_origin, v_now, v_now
          from unnest(p_channel[:v_count], p_scope[:v_count]) m(channel, scope)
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

-- Closes a stream. outcome is 0 (closed), 1 (already closed or nonexistent) or 3 (epoch
-- mismatch). epoch and sequence are the head position, or 0 for a nonexistent stream.
create or replace function _close(p_channel text, p_scope text, p_expected_epoch bigint, p_lock_timeout_ms int,
  out outcome smallint, out epoch bigint, out sequence bigint)
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
declare
  s     streams;
  v_now timestamptz;
begin
  perform _pin_settings(p_lock_timeout_ms);
  s := (_lock_stream(p_channel, p_scope, _server_origin())).r;
  if s.head = 0 and not s.ephemeral and not s.closed then
    -- The row was inserted only to wait for any transaction that is creating the stream.
    delete from streams t where t.channel = p_channel and t.scope = p_scope;
    outcome := 1;
    epoch := 0;
    sequence := 0;
    return;
  end if;
  epoch := s.epoch # s.head_origin;
  sequence := s.head;
  if p_expected_epoch <> epoch then
    outcome := 3;
  elsif s.closed then
    outcome := 1;
  else
    outcome := 0;
    v_now := clock_timestamp();
    update streams t set closed = true, ever_closed = true, closed_at = v_now, updated = v_now
     where t.channel = p_channel and t.scope = p_scope;
    perform _announce(array[concat_ws(E'\t', 'C', p_channel, p_scope, s.epoch, s.head, s.head_origin)], _server_origin());
  end if;
end $$;
