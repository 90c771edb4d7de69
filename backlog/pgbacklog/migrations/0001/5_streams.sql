-- Locking, creating, reopening and closing streams.

-- Returns 62 random bits. Inlined.
create function _random() returns bigint language sql volatile as $$
  select ('x' || substr(replace(gen_random_uuid()::text, '-', ''), 17, 16))::bit(64)::bigint & 4611686018427387903
$$;

-- Returns the advisory lock key that must be held to create a stream. It lets a batch
-- skip a stream that is being created, whereas INSERT ... ON CONFLICT would wait for the
-- other transaction. Inlined.
create function _creation_lock(p_channel text, p_scope text) returns bigint
language sql stable as $$
  select hashtextextended(current_schema() || E'\n' || p_channel || E'\n' || p_scope, 1)
$$;

-- Forces synchronous commit and sets lock_timeout for the rest of the transaction. A
-- commit lost in a crash would let other frames reuse its sequence numbers. A function's
-- SET clause is not enough: it is reverted before COMMIT, which flushes the WAL and
-- waits for the NOTIFY lock.
create function _pin_settings(p_lock_timeout_ms int) returns void
language plpgsql volatile as $$
declare
  v_ignored text;
begin
  if current_setting('synchronous_commit') not in ('on', 'remote_apply') then
    v_ignored := set_config('synchronous_commit', 'on', true);
  end if;
  if p_lock_timeout_ms is not null then
    v_ignored := set_config('lock_timeout', p_lock_timeout_ms::text, true);
  end if;
end $$;

-- Locks a stream's row, waiting or creating it as needed. row_tid is valid until this
-- transaction updates the row. Updating by ctid avoids a second search through the dead
-- row versions that a long-running transaction retains.
create function _lock_stream(p_channel text, p_scope text, p_origin bigint, out r streams, out row_tid tid)
language plpgsql volatile as $$
declare
  v record;
begin
  loop
    select t as r, t.ctid as row_tid into v from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
    exit when found;
    perform pg_advisory_xact_lock(_creation_lock(p_channel, p_scope));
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
create function _raise_row_not_updated() returns void
language plpgsql volatile as $$
begin
  raise exception using errcode = 'XX000', message = 'fanfare: internal error: locked stream row was not updated';
end $$;

-- Acquires a stream's row lock, or its creation lock if it does not exist. Call it
-- before taking any other lock.
create function _await_stream(p_channel text, p_scope text, p_lock_timeout_ms int) returns void
language plpgsql volatile security definer set search_path from current as $$
begin
  perform _pin_settings(p_lock_timeout_ms);
  perform from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
  if not found then
    perform pg_advisory_xact_lock(_creation_lock(p_channel, p_scope));
  end if;
end $$;

-- Returns the 1-based indexes of the streams that other transactions have locked or are
-- creating. It never waits. Shared locks keep concurrent calls from reporting each
-- other.
create function _locked_streams(p_channel text[], p_scope text[]) returns int[]
language plpgsql volatile security definer set search_path from current as $$
declare
  v_locked int[] := '{}';
begin
  for i in 1 .. cardinality(p_channel) loop
    perform from streams t where t.channel = p_channel[i] and t.scope = p_scope[i] for share skip locked;
    continue when found;
    if exists (select from streams t where t.channel = p_channel[i] and t.scope = p_scope[i])
       or not pg_try_advisory_xact_lock_shared(_creation_lock(p_channel[i], p_scope[i])) then
      v_locked := v_locked || i;
    end if;
  end loop;
  return v_locked;
end $$;

-- Creates the missing streams without waiting, skipping those that another transaction
-- is creating. Returns the new rows, which are implicitly locked, and their ctids.
create function _create_streams(p_channel text[], p_scope text[], p_origin bigint, out new_rows streams[], out tids tid[])
language plpgsql volatile as $$
declare
  v_channel text[];
  v_scope   text[];
  v_now     timestamptz := clock_timestamp();
begin
  with missing as materialized (
    select distinct n.channel, n.scope from unnest(p_channel, p_scope) n(channel, scope)
     where not exists (select from streams t where t.channel = n.channel and t.scope = n.scope))
  select array_agg(m.channel), array_agg(m.scope) into v_channel, v_scope
    from missing m
   where pg_try_advisory_xact_lock(_creation_lock(m.channel, m.scope));
  if v_channel is null then return; end if;
  with n as (
    insert into streams (channel, scope, stream_id, epoch, head_origin, floor_origin, created, updated)
    select m.channel, m.scope, _random(), _random() | 4611686018427387904, p_origin, p_origin, v_now, v_now
      from unnest(v_channel, v_scope) m(channel, scope)
     -- A stream committed since the previous statement is reported as busy.
     where not exists (select from streams t where t.channel = m.channel and t.scope = m.scope)
    returning streams as r, streams.ctid as row_tid)
  select array_agg(n.r), array_agg(n.row_tid) into new_rows, tids from n;
end $$;

-- Returns a closed stream's row, reset to a new epoch.
create function _reopened(p_row streams, p_origin bigint) returns streams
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
create function _close(p_channel text, p_scope text, p_expected_epoch bigint, p_lock_timeout_ms int,
  out outcome smallint, out epoch bigint, out sequence bigint)
language plpgsql volatile security definer set search_path from current as $$
declare
  s     streams;
  v_now timestamptz;
begin
  perform _pin_settings(p_lock_timeout_ms);
  select * into s from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
  if not found then
    -- Wait for any transaction that is creating the stream.
    perform pg_advisory_xact_lock(_creation_lock(p_channel, p_scope));
    select * into s from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
  end if;
  if s.stream_id is null then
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
