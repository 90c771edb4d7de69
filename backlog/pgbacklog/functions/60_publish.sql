-- Numbering and storing frames. _publish implements all the rules, and _publish_one is a
-- fast path for a single frame.
--
-- A stream's row lock is held until commit, which makes sequence order equal commit order.
-- Later statements see the previous lock holder's changes, because each takes a new
-- snapshot (READ COMMITTED, VOLATILE).
--
-- Some calls assign an unused result to v_ignored instead of using PERFORM. The
-- assignment is faster, because PL/pgSQL evaluates it without starting the query
-- executor.

-- Publishes frames that the caller has validated, and returns a publish_status and a position
-- for each. Each array has one element per frame.
--
-- p_key_hash is the _key_hash of a frame's idempotency key, or null if it has none. p_digest is
-- the _digest of such a frame, and is computed here if it is null.
--
-- Ephemeral frames have no idempotency key or expected position. They create or reopen a
-- stream and are ordered like durable frames, but are not stored and do not advance the
-- head. If p_by_pointer is true, a durable frame's announcement (its NOTIFY) carries a
-- reference to the row instead of the content. If p_seal is true for a durable frame, the
-- stream is sealed after that frame. p_from_outbox means that the frames are outbox rows.
--
-- p_mode is one of:
--   - 'batch': skip locked streams, giving their frames the status 'locked'
--   - 'lane': wait for locks (used to retry a stream that 'batch' skipped)
--   - 'atomic': wait for locks, and raise an error if any frame is rejected
--
-- The planner settings force index lookups. Otherwise a sequential scan planned while a
-- table was small would stay cached until the next ANALYZE, and an ANALYZE under an old
-- snapshot would lead to a bitmap scan of every dead version of a stream's row. Any function
-- that looks up a stream needs these settings. Generic plans are forced because a custom plan
-- would turn the arrays into constants, and accessing an element of a constant array takes
-- linear time.
create or replace function _publish(
  p_mode text, p_lock_timeout_ms int,
  p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_key_hash uuid[], p_digest bytea[] default null, p_generated_key boolean[] default null,
  p_expected bigint[] default null, p_expected_epoch bigint[] default null,
  p_ephemeral boolean[] default null, p_seal boolean[] default null,
  p_by_pointer boolean[] default null, p_from_outbox boolean default false,
  out status publish_status[], out epoch bigint[], out sequence bigint[])
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off
  set plan_cache_mode = force_generic_plan as $$
declare
  v_ignored  pg_catalog.text := _begin_publish(p_mode, p_lock_timeout_ms);
  v_has_keys boolean := array_remove(p_key_hash, null) <> '{}';
  v_seals    boolean := (true = any (p_seal)) is true;
  v_flush    boolean; -- outbox rows may have to go first; see 76_send_order.sql
  v_origin   bigint;
  v_locked   pg_catalog.record;
  v_now      pg_catalog.timestamptz;
  v_keys     pg_catalog.record; -- the result of _find_keys
  v_stream   int[];
  r          pg_catalog.record; -- the result of _number_frames
begin
  -- The outbox is locked before the streams, as in a restore. Nobody can send to a reserved channel.
  if p_from_outbox or starts_with(p_channel[1] collate "C", 'fanfare.') then
    v_flush := false;
  elsif v_seals and p_mode <> 'batch' then
    v_flush := true;
  else
    v_flush := exists (
      select from (select distinct f.channel collate "C", f.scope collate "C" from unnest(p_channel, p_scope) f(channel, scope)) s
       where case when _follows_sends(s.channel)
                  then exists (select from outbox o where o.scope = s.scope and o.channel = s.channel offset 0) end);
  end if;
  if not v_flush then
    v_locked := _lock_streams(p_channel, p_scope, p_mode <> 'batch', _lock_origin());
  elsif p_mode = 'batch' then
    v_locked := _try_lock_streams_and_flush(p_channel, p_scope, p_lock_timeout_ms);
  else
    v_locked := _lock_streams_and_flush(p_channel, p_scope, v_seals, p_lock_timeout_ms);
  end if;
  v_origin := _server_origin();
  v_stream := v_locked.frame_stream;
  v_now := clock_timestamp(); -- read after locking, so that timestamps follow sequence order

  if v_has_keys then
    v_keys := _find_keys(p_key_hash);
    p_digest := array(
      select case when p_key_hash[i] is not null then coalesce(
               p_digest[i], _digest(p_payload[i], p_content_type[i], p_event_type[i], p_headers[i], p_seal[i])) end
        from generate_subscripts(p_key_hash, 1) i);
  else
    select null::idempotency_keys[] as known, null::int[] as last_use into v_keys;
  end if;
  r := _number_frames(v_locked.rows, v_stream, p_payload, p_ephemeral, p_seal, p_expected, p_expected_epoch, p_digest,
                      v_keys.known, v_keys.last_use, v_origin, v_now);
  status := r.status;
  epoch := r.epoch;
  sequence := r.sequence;

  if not status <@ '{stored,announced}' then
    if p_mode = 'atomic' then
      status := _check_atomic_retry(status, epoch, sequence, p_ephemeral);
      perform _delete_unused_streams(v_locked.rows, v_locked.tids);
      return;
    end if;
    perform _delete_unused_streams(r.rows, v_locked.tids);
  end if;

  v_ignored := _store_frames(status, r.rows, v_stream, sequence, p_payload, p_content_type, p_event_type, p_headers,
                             v_origin, v_now);
  if v_has_keys then
    v_ignored := _store_keys(status, p_key_hash, p_digest, p_generated_key, epoch, sequence, v_now);
  end if;
  v_ignored := _save_streams(v_locked.rows, r.rows, v_locked.tids, r.changed, v_now);
  if exists (select from policies p where p.channel = any (p_channel) and p.feed_backlog is not null) then
    v_ignored := _copy_to_feeds(status, p_channel, p_scope, epoch, sequence, p_payload, p_content_type, p_event_type,
                                p_headers, p_by_pointer, p_seal);
  end if;
  v_ignored := _announce_frames(status, r.rows, v_stream, p_channel, p_scope, epoch, sequence, p_payload,
                                p_content_type, p_event_type, p_headers, p_by_pointer, v_origin, _micros(v_now));
  if v_seals then v_ignored := _announce_seals(status, r.rows, v_stream, p_seal, v_origin); end if;
end $$;

-- Decides the status and position of each frame, in order, without accessing any table.
-- "rows" holds the locked streams, and is returned in its new state. changed[n] is true
-- if rows[n] must be saved. For frame i, p_stream[i] is the index of its stream in
-- "rows". p_known and p_last_use are the results of _find_keys.
create or replace function _number_frames(inout rows streams[], p_stream int[], p_payload bytea[],
  p_ephemeral boolean[], p_seal boolean[], p_expected bigint[], p_expected_epoch bigint[], p_digest bytea[],
  p_known idempotency_keys[], p_last_use int[], p_origin bigint, p_now timestamptz, out changed boolean[],
  out status publish_status[], out epoch bigint[], out sequence bigint[])
language plpgsql volatile as $$
declare
  s pg_catalog.record; -- a row of streams
  k pg_catalog.record; -- a row of idempotency_keys
begin
  changed := array_fill(false, array[coalesce(cardinality(rows), 0)]);
  status := array_fill('stored'::publish_status, array[cardinality(p_stream)]);
  epoch := array_fill(null::bigint, array[cardinality(p_stream)]);
  sequence := epoch;
  for i in 1 .. cardinality(p_stream) loop
    if p_stream[i] is null then
      status[i] := 'locked';
      continue;
    end if;
    -- The idempotency key is checked first, so that a retry gets its original result even
    -- after a close or seal.
    if p_known[p_last_use[i]].digest is not null then
      k := p_known[p_last_use[i]];
      status[i] := case when k.digest = p_digest[i] then 'duplicate' else 'key_conflict' end::publish_status;
      epoch[i] := k.epoch;
      sequence[i] := k.sequence;
      continue;
    end if;

    s := rows[p_stream[i]];
    if s.sealed or p_expected[i] is not null then
      epoch[i] := case when s.closed then 0 else _visible_epoch(s) end;
      sequence[i] := case when s.closed then 0 else s.head end;
      if s.sealed or p_expected[i] <> sequence[i]
         or (case when s.closed then p_expected_epoch[i] <> 0 else _is_wrong_epoch(s, p_expected_epoch[i]) end) then
        status[i] := case when s.sealed then 'sealed' else 'expectation_failed' end::publish_status;
        continue;
      end if;
    end if;
    if s.closed then
      s := _reopened(s, p_origin);
      changed[p_stream[i]] := true;
    end if;

    if p_ephemeral[i] then
      status[i] := 'announced';
      changed[p_stream[i]] := changed[p_stream[i]] or _must_record_ephemeral(s, p_now);
      s.ephemeral := true;
    elsif s.head = 9223372036854775807 then
      status[i] := 'exhausted';
      continue;
    else
      changed[p_stream[i]] := true;
      s.head := s.head + 1;
      s.head_origin := p_origin;
      s.stored_bytes := s.stored_bytes + octet_length(p_payload[i]);
      if p_seal[i] then s.sealed := true; end if;
    end if;
    rows[p_stream[i]] := s;
    epoch[i] := s.epoch # s.head_origin;
    sequence[i] := s.head;

    if p_last_use[i] > i and p_digest[i] is not null then -- a later frame repeats the key
      p_known[p_last_use[i]].digest := p_digest[i];
      p_known[p_last_use[i]].epoch := epoch[i];
      p_known[p_last_use[i]].sequence := sequence[i];
    end if;
  end loop;
end $$;

-- Inserts the frames whose status is 'stored'. Frame i belongs to the stream p_rows[p_stream[i]].
create or replace function _store_frames(p_status publish_status[], p_rows streams[], p_stream int[],
  p_sequence bigint[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_origin bigint, p_now timestamptz) returns void
language plpgsql volatile as $$
begin
  insert into channel_frames (stream_id, sequence, id, payload, size, content_type,
                              event_type, headers, origin, created)
  select p_rows[p_stream[i]].stream_id, p_sequence[i], _frame_id(p_rows[p_stream[i]].stream_id, p_sequence[i]),
         p_payload[i], octet_length(p_payload[i]), p_content_type[i], p_event_type[i],
         p_headers[i]::jsonb, p_origin, p_now
    from unnest(array_positions(p_status, 'stored')) i;
end $$;

-- Announces the stored and ephemeral frames of a batch, in order. A stored frame is announced
-- with its content (_entry) if the content fits the size limit, and otherwise with a reference
-- to its row (_pointer). A limit of -1 forces a reference.
create or replace function _announce_frames(p_status publish_status[], p_rows streams[], p_stream int[],
  p_channel text[], p_scope text[], p_epoch bigint[], p_sequence bigint[], p_payload bytea[], p_content_type text[],
  p_event_type text[], p_headers text[], p_by_pointer boolean[], p_origin bigint, p_micros bigint) returns void
language plpgsql volatile as $$
begin
  perform _announce(array_agg(case p_status[i]
      when 'stored' then coalesce(
        _entry(p_channel[i], p_scope[i], p_epoch[i] # p_origin, p_sequence[i], p_micros, p_content_type[i],
               p_event_type[i], p_headers[i], p_payload[i],
               case when p_by_pointer[i] then -1
                    else (select inline_bytes from announcement_config where only_row) end),
        _pointer(p_channel[i], p_scope[i], p_epoch[i] # p_origin, p_rows[p_stream[i]].stream_id, p_sequence[i]))
      else _ephemeral_entry(p_channel[i], p_scope[i], p_rows[p_stream[i]].epoch, p_sequence[i],
        p_rows[p_stream[i]].epoch # p_epoch[i], p_micros, p_content_type[i], p_event_type[i], p_headers[i],
        p_payload[i]) end), p_origin)
     from generate_subscripts(p_status, 1) i where p_status[i] in ('stored', 'announced');
end $$;

-- Announces the seals of a batch. This is a separate function because accessing an element of an
-- array takes constant time in a parameter, but linear time in a record's field.
create or replace function _announce_seals(p_status publish_status[], p_rows streams[], p_stream int[],
  p_seal boolean[], p_origin bigint) returns void
language plpgsql volatile as $$
begin
  perform _announce(array_agg(_seal_entry(p_rows[p_stream[i]])), p_origin) from generate_subscripts(p_status, 1) i
    where p_status[i] = 'stored' and p_seal[i];
end $$;

-- Like _publish for one frame, in 'batch' or 'lane' mode. The multi-row statements in
-- _publish have a startup cost that exceeds the cost of storing one frame, so this function
-- handles the common case with single-row statements. It leaves all other cases to
-- _publish. Generic plans are forced because a custom plan for a generated key omits the
-- settings lookup. It looks cheaper, so PostgreSQL would plan the insert on every call.
create or replace function _publish_one(
  p_mode text, p_lock_timeout_ms int,
  p_channel text, p_scope text, p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_key text default null, p_generated_key boolean default false,
  p_expected bigint default null, p_expected_epoch bigint default null,
  p_ephemeral boolean default false, p_seal boolean default false,
  out status publish_status, out epoch bigint, out sequence bigint)
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set enable_bitmapscan = off set jit = off
  set plan_cache_mode = force_generic_plan set trace_notify = off set debug_print_plan = off as $$
declare
  v_ignored pg_catalog.text := _begin_publish(p_mode, p_lock_timeout_ms);
  v_locked  pg_catalog.record;
  v_origin  bigint;
  v_now     pg_catalog.timestamptz;
  v_config  pg_catalog.record; -- r is the row of announcement_config
  s         pg_catalog.record; -- a row of streams
begin
  if _follows_sends(p_channel) then
    -- The order of the tables is that of their locks.
    select t as r, t.ctid as row_tid into v_locked
      from (select exists (select from outbox where scope = p_scope and channel = p_channel)) o(has_rows), streams t
     where t.channel = p_channel and t.scope = p_scope and not o.has_rows
     order by t.generation desc limit 1 for no key update of t skip locked;
    if not found and p_mode <> 'batch' and not _has_outbox_rows(p_channel, p_scope) then
      v_locked := _lock_stream(p_channel, p_scope, _lock_origin());
    end if;
  else
    v_locked := _lock_stream(p_channel, p_scope, _lock_origin());
  end if;
  v_origin := _server_origin();
  v_now := clock_timestamp();

  <<fast_path>>
  begin
    exit fast_path when v_locked.row_tid is null; -- the stream is new or locked, or has outbox rows
    s := v_locked.r;
    exit fast_path when s.closed or s.sealed or p_seal
       or s.head = 9223372036854775807 or p_expected is not null;
    if p_ephemeral then
      exit fast_path when _must_record_ephemeral(s, v_now);
      status := 'announced';
      epoch := s.epoch # s.head_origin;
      sequence := s.head;
      v_ignored := _announce(array[_ephemeral_entry(p_channel, p_scope, s.epoch, s.head, s.head_origin, _micros(v_now),
        p_content_type, p_event_type, p_headers, p_payload)], v_origin);
      return;
    end if;

    exit fast_path when exists (select from policies p where p.channel = p_channel and p.feed_backlog is not null);
    status := 'stored';
    epoch := s.epoch # v_origin;
    sequence := s.head + 1;
    if p_key is not null then
      insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
      values (_key_hash(p_channel, p_scope, p_key), _digest(p_payload, p_content_type, p_event_type, p_headers, false),
              epoch, sequence, _key_expiry(p_generated_key, v_now, (select idempotency_window from settings)))
      on conflict do nothing;
      exit fast_path when not found;
    end if;
    insert into channel_frames (stream_id, sequence, id, payload, size, content_type,
                                event_type, headers, origin, created)
    values (s.stream_id, sequence, _frame_id(s.stream_id, sequence), p_payload, octet_length(p_payload), p_content_type,
            p_event_type, p_headers::jsonb, v_origin, v_now);
    update streams t
       set head = sequence, head_origin = v_origin, stored_bytes = t.stored_bytes + octet_length(p_payload),
           updated = v_now, generation = t.generation + _trim_is_due(t.stream_id, t.head, sequence)::int,
           cleanup_at = least(t.cleanup_at, case when sequence > t.cleanup_head then v_now end),
           closed = false -- unchanged, but assigning to this column fires the fanfare_late_commit trigger
     where t.ctid = v_locked.row_tid;
    if not found then perform _raise_row_not_updated(); end if;
    if _trim_is_due(s.stream_id, s.head, sequence) then perform _trim(p_channel, p_scope); end if;

    select c as r, c.inline_bytes into v_config from announcement_config c;
    if not found then perform _raise_needs_repair(); end if;
    v_ignored := _send_envelope(v_config.r, v_origin, coalesce(
      _entry(p_channel, p_scope, s.epoch, sequence, _micros(v_now), p_content_type, p_event_type, p_headers,
             p_payload, v_config.inline_bytes),
      _pointer(p_channel, p_scope, s.epoch, s.stream_id, sequence)));
    return;
  end;

  select r.status[1], r.epoch[1], r.sequence[1] into status, epoch, sequence
    from _publish(p_mode, p_lock_timeout_ms,
      array[p_channel], array[p_scope], array[p_payload], array[p_content_type], array[p_event_type], array[p_headers],
      p_key_hash => array[_key_hash(p_channel, p_scope, p_key)], p_generated_key => array[p_generated_key],
      p_expected => array[p_expected], p_expected_epoch => array[p_expected_epoch],
      p_ephemeral => array[p_ephemeral], p_seal => array[p_seal]) r;
end $$;

-- Prepares the transaction for a publish. In 'batch' mode, it raises serialization_failure
-- (40001) unless the isolation level is READ COMMITTED. If the function has to wait for
-- another batch, it sets fanfare.lock_wait to the length of the wait in microseconds. The
-- replica uses that value to decide when to send its next batch.
create or replace function _begin_publish(p_mode text, p_lock_timeout_ms int) returns void
language plpgsql volatile as $$
declare
  v_ignored pg_catalog.text := _pin_settings(p_lock_timeout_ms);
  v_start   pg_catalog.timestamptz;
begin
  if p_mode <> 'batch' then return; end if;
  if current_setting('transaction_isolation') <> 'read committed' then
    raise exception using errcode = '40001', message = 'fanfare: a batch needs an isolation level of READ COMMITTED';
  end if;
  -- Run one batch at a time per schema. Otherwise a batch would find streams locked by
  -- another replica's batch and skip them.
  begin -- like _try_lock, whose dynamic SQL would be parsed on each call
    lock table batch_lock in share update exclusive mode nowait;
    return;
  exception when lock_not_available then
    v_start := clock_timestamp();
  end;
  lock table batch_lock in share update exclusive mode;
  v_ignored := set_config('fanfare.lock_wait', (_micros(clock_timestamp()) - _micros(v_start))::text, true);
end $$;

-- Raises FN001, FN002, FN004 or FN007 for a rejected frame's status. DETAIL is a JSON object
-- with the frame's 0-based index, the status and the position.
create or replace function _raise_status(p_index int, p_status publish_status, p_epoch bigint,
  p_sequence bigint) returns void
language plpgsql immutable as $$
declare
  v_detail pg_catalog.text := json_build_object('index', p_index, 'status', p_status,
    'position', format('%s-%s', coalesce(p_epoch, 0), coalesce(p_sequence, 0)),
    'epoch', p_epoch, 'sequence', p_sequence);
begin
  case p_status
    when 'key_conflict' then raise exception using errcode = 'FN001', detail = v_detail,
      message = format('fanfare: idempotency key conflict: different content was published at %s-%s', p_epoch,
                       p_sequence);
    when 'expectation_failed' then raise exception using errcode = 'FN002', detail = v_detail,
      message = format('fanfare: expected position mismatch: stream head is %s-%s', p_epoch, p_sequence);
    when 'exhausted' then raise exception using errcode = 'FN004', detail = v_detail,
      message = 'fanfare: sequence numbers exhausted; close the stream to start a new epoch';
    when 'sealed' then raise exception using errcode = 'FN007', detail = v_detail,
      message = format('fanfare: stream is sealed at %s-%s and accepts no more frames', p_epoch, p_sequence);
  end case;
end $$;

-- Handles an atomic batch in which some frame was not published. It raises an error unless the
-- batch is a retry, in which every durable frame is a duplicate. It returns the statuses to report.
create or replace function _check_atomic_retry(p_status publish_status[], p_epoch bigint[], p_sequence bigint[],
  p_ephemeral boolean[]) returns publish_status[]
language plpgsql volatile as $$
begin
  if (select bool_and(f.status = 'duplicate') from unnest(p_status, p_ephemeral) f(status, ephemeral)
       where f.ephemeral is not true) then
    -- The first attempt already announced the ephemeral frames. Report them as announced even
    -- if the stream is now sealed.
    p_status := array_replace(p_status, 'sealed', 'announced');
  end if;
  perform _raise_if_rejected(p_status, p_epoch, p_sequence);
  return p_status;
end $$;

-- Raises an error if a frame of an atomic batch was rejected, or if only some of its
-- durable frames are duplicates.
create or replace function _raise_if_rejected(p_status publish_status[], p_epoch bigint[],
  p_sequence bigint[]) returns void
language plpgsql immutable as $$
begin
  for i in 1 .. cardinality(p_status) loop
    if p_status[i] in ('key_conflict', 'expectation_failed', 'exhausted', 'sealed') then
      perform _raise_status(i - 1, p_status[i], p_epoch[i], p_sequence[i]);
    end if;
  end loop;
  if 'duplicate' = any (p_status) and 'stored' = any (p_status) then
    raise exception using errcode = 'FN003',
      message = 'fanfare: batch mixes duplicate and new frames';
  end if;
end $$;
