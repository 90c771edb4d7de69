-- Numbering and storing frames.

-- Fast path of _publish for a single frame without an idempotency key or expected
-- position, the usual case for SQL publishers, lanes and ephemeral frames. status is null
-- if the caller must use the general path.
create or replace function _publish_one(p_channel text, p_scope text, p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_ephemeral boolean, p_mode text, p_origin bigint, out status smallint, out epoch bigint, out sequence bigint)
language plpgsql volatile as $$
declare
  -- The stream's row. Scalar variables are cheaper than a record.
  v_tid          tid; -- see _lock_stream
  v_stream       bigint;
  v_epoch        bigint;
  v_head         bigint;
  v_head_origin  bigint;
  v_closed       boolean;
  v_ephemeral    boolean;
  v_bytes        bigint;
  v_updated      timestamptz;

  v_now          timestamptz;
  v_inline_bytes int;
  v_entry        text;
  v_sent         int;
begin
  loop
    if p_mode = 'batch' then
      select t.ctid, t.stream_id, t.epoch, t.head, t.head_origin, t.closed, t.ephemeral, t.stored_bytes, t.updated, (select a.inline_bytes from announcement_config a)
        into v_tid, v_stream, v_epoch, v_head, v_head_origin, v_closed, v_ephemeral, v_bytes, v_updated, v_inline_bytes
        from streams t where t.channel = p_channel and t.scope = p_scope for no key update skip locked;
      exit when found;
      if (_create_streams(array[p_channel], array[p_scope], p_origin)).new_rows is null then
        status := 5;
        return;
      end if;
    else
      select t.ctid, t.stream_id, t.epoch, t.head, t.head_origin, t.closed, t.ephemeral, t.stored_bytes, t.updated, (select a.inline_bytes from announcement_config a)
        into v_tid, v_stream, v_epoch, v_head, v_head_origin, v_closed, v_ephemeral, v_bytes, v_updated, v_inline_bytes
        from streams t where t.channel = p_channel and t.scope = p_scope for no key update;
      exit when found;
      perform _lock_stream(p_channel, p_scope, p_origin);
    end if;
  end loop;
  if v_closed or v_head = 9223372036854775807 then return; end if;
  v_now := clock_timestamp();
  if p_ephemeral then
    status := 6;
    epoch := v_epoch # v_head_origin;
    sequence := v_head;
    if not v_ephemeral or v_updated < v_now - _last_used_update_interval() then
      update streams t set ephemeral = true, updated = v_now where t.ctid = v_tid;
      if not found then perform _raise_row_not_updated(); end if;
    end if;
    v_entry := _ephemeral_entry(p_channel, p_scope, v_epoch, v_head, v_head_origin, (extract(epoch from v_now) * 1000000)::bigint,
      p_content_type, p_event_type, p_headers, p_payload);
  else
    status := 0;
    epoch := v_epoch # p_origin;
    sequence := v_head + 1;
    insert into channel_frames (stream_id, sequence, id, payload, size, content_type, event_type, headers, origin, created)
    values (v_stream, _publish_one.sequence, gen_random_uuid(), p_payload, octet_length(p_payload), p_content_type, p_event_type, p_headers::jsonb, p_origin, v_now);
    update streams t
       set head = _publish_one.sequence, head_origin = p_origin, stored_bytes = v_bytes + octet_length(p_payload), updated = v_now,
           closed = false -- fires fanfare_late_commit
     where t.ctid = v_tid;
    if not found then perform _raise_row_not_updated(); end if;
    if v_head >> 6 <> sequence >> 6 then
      perform _trim(p_channel, p_scope);
    end if;
    v_entry := coalesce(_entry(p_channel, p_scope, v_epoch, sequence, (extract(epoch from v_now) * 1000000)::bigint,
        p_content_type, p_event_type, p_headers, p_payload, v_inline_bytes),
      _pointer(p_channel, p_scope, v_epoch, v_stream, sequence));
  end if;
  v_sent := _announce(array[v_entry], p_origin);
end $$;

-- Publishes frames that the caller has validated. p_key, p_expected, p_expected_epoch
-- and p_ephemeral may be null arrays. Ephemeral frames have no key or expectation. They
-- create or reopen a stream and are ordered like durable frames, but are not stored and
-- do not advance the head.
--
-- p_mode is one of:
--   - 'batch': skip locked streams, returning status 5 for their frames
--   - 'lane': wait for locks
--   - 'atomic': wait for locks, and raise FN001 to FN004 if any frame is rejected
--
-- Each frame gets a status and, as noted, a position in epoch and sequence:
--   0 stored (its position)
--   1 duplicate (the original's position)
--   2 key reused with different content (the original's position)
--   3 expectation failed (the head)
--   4 sequence numbers exhausted
--   5 stream busy
--   6 ephemeral: announced now, or earlier if the batch is a duplicate (the head)
--
-- The planner settings force index lookups. Otherwise a sequential scan planned while a
-- table was small would stay cached until the next ANALYZE. JIT compilation would take far
-- longer than any of these statements.
create or replace function _publish(
  p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_key text[], p_expected bigint[], p_expected_epoch bigint[], p_ephemeral boolean[], p_mode text, p_lock_timeout_ms int,
  out status smallint[], out epoch bigint[], out sequence bigint[])
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
declare
  c_max_sequence constant bigint := 9223372036854775807;
  v_frame_count  int := cardinality(p_channel);
  v_now          timestamptz;
  v_origin       bigint;
  rows           streams[];        -- working copies of the locked rows
  tids           tid[];            -- their ctids; see _lock_stream
  v_retired      streams[];        -- previous state of reopened streams
  v_slow_path    boolean;          -- a stream is closed or near the maximum sequence
  v_duplicate    boolean := false; -- the atomic batch is a duplicate
  v_channel      text;
  v_scope        text;
  v_row_indexes  int[];            -- per frame: index into rows, or null if the stream is busy
  v_key          idempotency_keys;
  v_digest       bytea;
  r              int;
  v_head         bigint;
  v_epoch        bigint;
  v_to_trim      streams[];        -- streams due for trimming
  v_updated      boolean;          -- all heads were updated
  v_micros       bigint;
  v_result       record;
  v_ignored      text;
begin
  v_ignored := _pin_settings(p_lock_timeout_ms); -- assignment is cheaper than PERFORM, which starts an executor
  v_origin := _lock_origin();

  -- A stream's row lock is held until commit, which makes sequence order equal commit
  -- order. Later statements see the previous lock holder's changes, because each takes a
  -- new snapshot (READ COMMITTED, VOLATILE).
  if p_mode = 'batch' then
    -- Serialize batches per schema, or replicas would skip each other's streams as busy.
    v_ignored := pg_advisory_xact_lock(hashtextextended(current_schema(), 0));
  end if;
  if v_frame_count = 1 and (p_key is null or p_key[1] is null) and (p_expected is null or p_expected[1] is null) then
    v_result := _publish_one(p_channel[1], p_scope[1], p_payload[1], p_content_type[1], p_event_type[1], p_headers[1],
      coalesce(p_ephemeral[1], false), p_mode, v_origin);
    if v_result.status is not null then
      status := array[v_result.status];
      epoch := array[v_result.epoch];
      sequence := array[v_result.sequence];
      return;
    end if;
  end if;
  if p_mode = 'batch' then
    select array_agg(l.r), array_agg(l.row_tid) into rows, tids
      from (select distinct u.channel, u.scope from unnest(p_channel, p_scope) u(channel, scope)) n
     cross join lateral (select t as r, t.ctid as row_tid from streams t where t.channel = n.channel and t.scope = n.scope for no key update skip locked) l;
  else
    for v_channel, v_scope in
      select distinct u.channel collate "C", u.scope collate "C" from unnest(p_channel, p_scope) u(channel, scope) order by 1, 2
    loop
      v_result := _lock_stream(v_channel, v_scope, v_origin);
      rows := rows || v_result.r;
      tids := tids || v_result.row_tid;
    end loop;
  end if;
  for v_attempt in 1 .. 2 loop
    select array_agg(t.ordinality::int order by u.ord), bool_or(t.closed or t.head > c_max_sequence - v_frame_count)
      into v_row_indexes, v_slow_path
      from unnest(p_channel, p_scope) with ordinality u(channel, scope, ord)
      left join unnest(rows) with ordinality t on t.channel = u.channel and t.scope = u.scope;
    exit when p_mode <> 'batch' or v_attempt = 2 or array_position(v_row_indexes, null) is null;
    v_result := _create_streams(p_channel, p_scope, v_origin);
    rows := rows || v_result.new_rows;
    tids := tids || v_result.tids;
  end loop;
  v_now := clock_timestamp(); -- read under the locks, so it increases with the sequence

  if v_slow_path or array_remove(p_key, null) <> '{}' or array_remove(p_expected, null) <> '{}' then
    -- General case: process the frames one at a time, in order.
    status := array_fill(5::smallint, array[v_frame_count]);
    epoch := array_fill(null::bigint, array[v_frame_count]);
    sequence := epoch;
    for i in 1 .. v_frame_count loop
      r := v_row_indexes[i];
      continue when r is null;
      if p_ephemeral[i] then
        if rows[r].closed then
          v_retired := v_retired || rows[r];
          rows[r] := _reopened(rows[r], v_origin);
        end if;
        rows[r].ephemeral := true;
        status[i] := 6;
        epoch[i] := rows[r].epoch # rows[r].head_origin;
        sequence[i] := rows[r].head;
        continue;
      end if;
      -- Check the key first, so that a retry gets its original result even after a
      -- close.
      if p_key[i] is not null then
        -- A retry may belong to another trace, so the W3C context is not part of the content.
        v_digest := sha256(sha256(p_payload[i]) || convert_to(
          p_content_type[i] || E'\n' || p_event_type[i] || E'\n' ||
          coalesce(nullif(p_headers[i]::jsonb - '{traceparent,tracestate,baggage}'::text[], '{}')::text, ''), 'UTF8'));
        select * into v_key from idempotency_keys k where k.channel = p_channel[i] and k.scope = p_scope[i] and k.key = p_key[i];
        if found then
          status[i] := case when v_key.digest = v_digest then 1 else 2 end;
          epoch[i] := v_key.epoch;
          sequence[i] := v_key.sequence;
          continue;
        end if;
      end if;
      if rows[r].closed or (rows[r].head = 0 and not rows[r].ephemeral) then
        v_head := 0;
        v_epoch := 0;
      else
        v_head := rows[r].head;
        v_epoch := rows[r].epoch # rows[r].head_origin;
      end if;
      if p_expected[i] is not null and (p_expected[i] <> v_head or p_expected_epoch[i] <> v_epoch) then
        status[i] := 3;
        epoch[i] := v_epoch;
        sequence[i] := v_head;
        continue;
      end if;
      if v_head = c_max_sequence then
        status[i] := 4;
        continue;
      end if;
      if rows[r].closed then
        v_retired := v_retired || rows[r];
        rows[r] := _reopened(rows[r], v_origin);
      end if;
      rows[r].head := v_head + 1;
      rows[r].head_origin := v_origin;
      status[i] := 0;
      epoch[i] := rows[r].epoch # v_origin;
      sequence[i] := v_head + 1;
      if p_key[i] is not null then
        insert into idempotency_keys values (p_channel[i], p_scope[i], p_key[i], v_digest, epoch[i], sequence[i], v_now);
      end if;
    end loop;
    if p_mode = 'atomic' then
      perform _raise_if_rejected(status, epoch, sequence);
      v_duplicate := 1 = any (status);
    end if;
    -- Undo the creation of streams whose frames were all rejected.
    delete from streams t
     where t.ctid = any (array(select tids[n.ordinality] from unnest(rows) with ordinality n where n.head = 0 and (not n.ephemeral or v_duplicate)))
       and not t.ephemeral and not t.closed;
    if v_duplicate or not status && '{0,6}' then return; end if;
    if v_retired is not null then
      insert into retired_streams (stream_id, channel, scope, epoch, head, head_origin, floor, floor_origin, created, retired)
      select t.stream_id, t.channel, t.scope, t.epoch, t.head, t.head_origin, t.floor, t.floor_origin, t.created, v_now
        from unnest(v_retired) t;
    end if;
  else
    -- Set-based case. n counts the stream's durable frames up to this one.
    select array_agg(case when q.r is null then 5::smallint when q.ephemeral then 6::smallint else 0::smallint end order by q.ord),
           array_agg(q.epoch # case when q.n = 0 then q.head_origin else v_origin end order by q.ord), array_agg(q.head + q.n order by q.ord)
      into status, epoch, sequence
      from (select u.ord, u.r, u.ephemeral, t.epoch, t.head, t.head_origin,
                   count(*) filter (where u.ephemeral is not true) over (partition by u.r order by u.ord rows unbounded preceding) as n
              from unnest(v_row_indexes, p_ephemeral) with ordinality u(r, ephemeral, ord)
              left join unnest(rows) with ordinality t on t.ordinality = u.r) q;
    if not status && '{0,6}' then return; end if;
  end if;
  insert into channel_frames (stream_id, sequence, id, payload, size, content_type, event_type, headers, origin, created)
  select t.stream_id, u.sequence, gen_random_uuid(), u.payload, octet_length(u.payload), u.content_type, u.event_type, u.headers::jsonb, v_origin, v_now
    from unnest(status, v_row_indexes, _publish.sequence, p_payload, p_content_type, p_event_type, p_headers)
         u(status, r, sequence, payload, content_type, event_type, headers)
    join unnest(rows) with ordinality t on t.ordinality = u.r
   where u.status = 0;

  with changed as (
    update streams t
       set head = coalesce(g.head, n.head), head_origin = case when g.head is null then n.head_origin else v_origin end,
           stored_bytes = n.stored_bytes + coalesce(g.bytes, 0), updated = v_now, ephemeral = n.ephemeral or g.ephemeral, stream_id = n.stream_id,
           epoch = n.epoch, previous_epoch = n.previous_epoch, floor = n.floor, floor_origin = n.floor_origin, closed = false, closed_at = null
      from (select u.r, min(u.sequence) filter (where u.status = 0) - 1 as previous_head, max(u.sequence) filter (where u.status = 0) as head,
                   sum(octet_length(u.payload)) filter (where u.status = 0) as bytes, bool_or(u.status = 6) as ephemeral
              from unnest(status, v_row_indexes, _publish.sequence, p_payload) u(status, r, sequence, payload)
             where u.status in (0, 6)
             group by u.r) g
      join unnest(rows) with ordinality n on n.ordinality = g.r
     where t.ctid = tids[g.r] and (g.head is not null or t.closed or not t.ephemeral or t.updated < v_now - _last_used_update_interval())
    returning t as r, g.previous_head)
  -- Trim once per 64 frames. Trimming on every publish would keep rescanning recently
  -- deleted index entries.
  select array_agg(c.r) filter (where c.previous_head >> 6 <> (c.r).head >> 6),
         count(c.previous_head) = (select count(distinct u.r) from unnest(status, v_row_indexes) u(status, r) where u.status = 0)
    into v_to_trim, v_updated
    from changed c;
  if not v_updated then perform _raise_row_not_updated(); end if;
  if v_to_trim is not null then
    perform _trim(d.channel, d.scope) from unnest(v_to_trim) d cross join lateral _policy(d.channel) p
      where d.head - p.backlog > d.floor;
  end if;

  v_micros := (extract(epoch from v_now) * 1000000)::bigint;
  perform _announce(array_agg(
                      case e.status
                        when 0 then coalesce(_entry(e.channel, e.scope, e.epoch # v_origin, e.sequence, v_micros,
                                                    e.content_type, e.event_type, e.headers, e.payload, (select a.inline_bytes from announcement_config a)),
                                             _pointer(e.channel, e.scope, e.epoch # v_origin, (rows[e.r]).stream_id, e.sequence))
                        else _ephemeral_entry(e.channel, e.scope, (rows[e.r]).epoch, e.sequence, (rows[e.r]).epoch # e.epoch, v_micros,
                                              e.content_type, e.event_type, e.headers, e.payload) end order by e.ord), v_origin)
     from unnest(status, v_row_indexes, _publish.epoch, _publish.sequence, p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers)
          with ordinality e(status, r, epoch, sequence, channel, scope, payload, content_type, event_type, headers, ord)
    where e.status in (0, 6);
end $$;

-- Raises 40001, for _begin_batch.
create or replace function _raise_isolation() returns text language plpgsql volatile as $$
begin
  raise exception using errcode = '40001', message = 'fanfare: a batch needs an isolation level of READ COMMITTED';
end $$;

-- Applies the settings of _pin_settings and takes the per-schema batch lock of _publish.
-- It is a single expression to avoid per-statement overhead. Raises 40001 unless the
-- isolation level is READ COMMITTED.
create or replace function _begin_batch(p_lock_timeout_ms int) returns text language sql volatile as $$
  select case when current_setting('transaction_isolation') = 'read committed' then '' else _raise_isolation() end
      || case when current_setting('synchronous_commit') in ('on', 'remote_apply') then '' else set_config('synchronous_commit', 'on', true) end
      || set_config('lock_timeout', p_lock_timeout_ms::text, true)
      || pg_advisory_xact_lock(hashtextextended(current_schema(), 0))::text
$$;

-- Fast path of _publish in 'batch' mode for one durable frame without a key or
-- expectation. It must be alone in its transaction. Returns {status, epoch, sequence}.
-- The caller supplies the row ID p_id, since generating it here would add about 10%.
--
-- One statement locks, numbers, stores and announces the frame, because statement
-- startup dominates the cost. The update matches nothing if the row changed after the
-- snapshot, or if the stream is missing, locked, closed or exhausted. The function then
-- falls back to _publish.
create or replace function _batch_frame(p_channel text, p_scope text, p_payload bytea, p_content_type text, p_event_type text, p_headers text, p_id uuid, p_lock_timeout_ms int)
returns bigint[]
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
declare
  v_epoch    bigint;
  v_sequence bigint;
  v_ignored  text;
  r          record;
begin
  v_ignored := _begin_batch(p_lock_timeout_ms);
  with s as (
    update streams t
       set head = t.head + 1, head_origin = _server_origin(), stored_bytes = t.stored_bytes + octet_length(p_payload), updated = clock_timestamp()
      from (select * from announcement_config limit 1) a -- an estimate of many rows would cause replanning on every call
     where t.ctid = (select l.ctid from streams l where l.channel = p_channel and l.scope = p_scope for no key update skip locked)
       and not t.closed and t.head < 9223372036854775807
    returning t.stream_id, t.epoch, t.head, t.head_origin as origin, t.updated,
              a.notify_channel, a.prefix, a.inner_prefix, a.outer_pad, a.inline_bytes),
  f as (
    insert into channel_frames (stream_id, sequence, id, payload, size, content_type, event_type, headers, origin, created)
    select s.stream_id, s.head, p_id, p_payload, octet_length(p_payload), p_content_type, p_event_type, p_headers::jsonb, s.origin, s.updated from s)
  select e.epoch, e.head, pg_notify(e.notify_channel,
           e.prefix || encode(sha256(e.outer_pad || sha256(e.inner_prefix || convert_to(e.body, 'UTF8'))), 'hex') || E'\t' || e.body)
    into v_epoch, v_sequence, v_ignored
    from (select s.epoch # s.origin as epoch, s.head, s.notify_channel, s.prefix, s.inner_prefix, s.outer_pad,
                 concat(s.origin, E'\t', pg_backend_pid(), E'\t', pg_current_xact_id(), E'\t1\n',
                   coalesce(_entry(p_channel, p_scope, s.epoch, s.head, (extract(epoch from s.updated) * 1000000)::bigint,
                                   p_content_type, p_event_type, p_headers, p_payload, s.inline_bytes),
                            concat_ws(E'\t', 'P', p_channel, p_scope, s.epoch, s.head, p_id))) as body
            from s offset 0) e;
  if v_epoch is null then
    select * into strict r from _publish(array[p_channel], array[p_scope], array[p_payload], array[p_content_type], array[p_event_type], array[p_headers],
      null, null, null, null, 'batch', p_lock_timeout_ms);
    return array[r.status[1], r.epoch[1], r.sequence[1]];
  end if;
  if v_sequence & 63 = 0 then
    perform _trim(p_channel, p_scope);
  end if;
  return array[0, v_epoch, v_sequence];
end $$;

-- Like _batch_frame for many frames, grouped by stream.
--
-- The first five arrays have one element per stream: channel, scope, frame count,
-- payload bytes, and a random seed used if the stream is new. The others have one per
-- frame: p_stream indexes the stream arrays and p_ordinal_in_stream numbers the frame
-- within its stream, both from 1.
--
-- Per stream, "epoch" is the new frames' position epoch and previous_head is the old
-- head. Both are null if the stream fell back to _publish. status, fallback_epoch and
-- fallback_sequence are _publish's results for those streams' frames, if any.
create or replace function _batch_frames(p_stream_channel text[], p_stream_scope text[], p_count int[], p_bytes bigint[], p_new_stream_seed uuid[],
  p_stream int[], p_ordinal_in_stream int[], p_id uuid[], p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[], p_lock_timeout_ms int,
  out epoch bigint[], out previous_head bigint[], out status smallint[], out fallback_epoch bigint[], out fallback_sequence bigint[])
language plpgsql volatile security definer set search_path from current
  set random_page_cost = 0 set enable_seqscan = off set jit = off as $$
declare
  v_origin          bigint;
  v_updated_indexes int[];    -- indexes of the updated streams, ascending
  v_stream          bigint[]; -- their stream IDs
  v_epoch           bigint[]; -- their stream epochs
  v_to_trim         int[];    -- indexes of streams due for trimming
  v_new_indexes     int[];    -- indexes of the created streams
  v_new_stream      bigint[];
  v_new_epoch       bigint[];
  v_now             timestamptz;
  v_micros          bigint;
  r                 record;
  v_ignored         text;
begin
  v_ignored := _begin_batch(p_lock_timeout_ms);
  v_origin := _lock_origin();
  -- Lock and update as in _batch_frame. Later statements use the returned values, so
  -- their newer snapshots do not matter.
  with s as (
    update streams t
       set head = t.head + g.count, head_origin = v_origin, stored_bytes = t.stored_bytes + g.bytes, updated = clock_timestamp()
      from (select l.ctid as row_tid, u.ord, u.count, u.bytes
              from unnest(p_stream_channel, p_stream_scope, p_count, p_bytes) with ordinality u(channel, scope, count, bytes, ord)
             cross join lateral (select t.ctid from streams t where t.channel = u.channel and t.scope = u.scope for no key update skip locked) l
            offset 0) g
     where t.ctid = g.row_tid and not t.closed and t.head <= 9223372036854775807 - g.count
    returning g.ord::int, t.stream_id, t.epoch, t.head - g.count as previous_head, t.head)
  select array_agg(n.ord), array_agg(n.stream_id), array_agg(n.epoch), array_agg(n.previous_head), array_agg(n.ord) filter (where n.previous_head >> 6 <> n.head >> 6)
    into v_updated_indexes, v_stream, v_epoch, previous_head, v_to_trim
    from (select * from s order by s.ord) n;
  v_now := clock_timestamp(); -- under the locks, as in _publish

  if cardinality(v_updated_indexes) is distinct from cardinality(p_stream_channel) then
    -- Create the missing streams. After a conflict they all fall back to _publish; see
    -- _create_streams.
    begin
      v_ignored := set_config('lock_timeout', '1', true);
      with n as materialized (
        select u.*, uuid_hash_extended(u.seed, 1) & 4611686018427387903 as stream_id, uuid_hash_extended(u.seed, 2) & 4611686018427387903 | 4611686018427387904 as epoch
          from unnest(p_stream_channel, p_stream_scope, p_new_stream_seed) with ordinality u(channel, scope, seed, ord)
         where u.ord <> all (coalesce(v_updated_indexes, '{}'))
           and (select true from streams t where t.channel = u.channel and t.scope = u.scope) is null),
      i as (
        insert into streams (channel, scope, stream_id, epoch, head, head_origin, floor_origin, stored_bytes, created, updated)
        select n.channel, n.scope, n.stream_id, n.epoch, p_count[n.ord], v_origin, v_origin, p_bytes[n.ord], v_now, v_now from n)
      select array_agg(n.ord), array_agg(n.stream_id), array_agg(n.epoch) into v_new_indexes, v_new_stream, v_new_epoch from n;
      v_ignored := set_config('lock_timeout', p_lock_timeout_ms::text, true);
    exception when lock_not_available or unique_violation then
      v_new_indexes := null;
    end;
    select array_agg(h.stream_id order by u.ord), array_agg(h.epoch order by u.ord), array_agg(h.previous_head order by u.ord)
      into v_stream, v_epoch, previous_head
      from generate_series(1, cardinality(p_stream_channel)) u(ord)
      left join (select a.ord, a.stream_id, a.epoch, a.previous_head from unnest(v_updated_indexes, v_stream, v_epoch, previous_head) a(ord, stream_id, epoch, previous_head)
                 union all
                 select n.ord, n.stream_id, n.epoch, 0 from unnest(v_new_indexes, v_new_stream, v_new_epoch) n(ord, stream_id, epoch)) h on h.ord = u.ord;
  end if;

  insert into channel_frames (stream_id, sequence, id, payload, size, content_type, event_type, headers, origin, created)
  select v_stream[f.r], previous_head[f.r] + f.ordinal_in_stream, f.id, f.payload, octet_length(f.payload), f.content_type, f.event_type, f.headers::jsonb, v_origin, v_now
    from unnest(p_stream, p_ordinal_in_stream, p_id, p_payload, p_content_type, p_event_type, p_headers) f(r, ordinal_in_stream, id, payload, content_type, event_type, headers)
   where v_stream[f.r] is not null;
  if v_to_trim is not null then
    perform _trim(d.channel, d.scope)
       from unnest(v_to_trim) u(ord)
      cross join lateral (select * from streams t where t.channel = p_stream_channel[u.ord] and t.scope = p_stream_scope[u.ord] offset 0) d
      cross join lateral _policy(d.channel) p
      where d.head - p.backlog > d.floor;
  end if;
  v_micros := (extract(epoch from v_now) * 1000000)::bigint;
  -- Array order preserves each stream's order.
  perform _announce(array_agg(coalesce(
              _entry(f.channel, f.scope, v_epoch[f.r], previous_head[f.r] + f.ordinal_in_stream, v_micros, f.content_type, f.event_type, f.headers, f.payload, (select a.inline_bytes from announcement_config a)),
              _pointer(f.channel, f.scope, v_epoch[f.r], v_stream[f.r], previous_head[f.r] + f.ordinal_in_stream))), v_origin)
     from unnest(p_stream, p_ordinal_in_stream, p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers)
          f(r, ordinal_in_stream, channel, scope, payload, content_type, event_type, headers)
    where v_stream[f.r] is not null;

  if array_position(v_stream, null) is not null then
    select array_agg(f.channel) as channel, array_agg(f.scope) as scope, array_agg(f.payload) as payload,
           array_agg(f.content_type) as content_type, array_agg(f.event_type) as event_type, array_agg(f.headers) as headers
      into r
      from unnest(p_stream, p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers) f(r, channel, scope, payload, content_type, event_type, headers)
     where v_stream[f.r] is null;
    select o.status, o.epoch, o.sequence into strict status, fallback_epoch, fallback_sequence
      from _publish(r.channel, r.scope, r.payload, r.content_type, r.event_type, r.headers, null, null, null, null, 'batch', p_lock_timeout_ms) o;
  end if;
  select array_agg(u.stream_epoch # v_origin) into epoch from unnest(v_epoch) u(stream_epoch);
end $$;

-- Raises FN001, FN002 or FN004 for a rejected frame's status. DETAIL is a JSON object
-- with the frame's 0-based index, the status and the position.
create or replace function _raise_status(p_index int, p_status smallint, p_epoch bigint, p_sequence bigint) returns void
language plpgsql immutable as $$
declare
  v_detail text := json_build_object('index', p_index, 'status', p_status, 'epoch', p_epoch, 'sequence', p_sequence);
begin
  case p_status
    when 2 then raise exception using errcode = 'FN001', detail = v_detail,
      message = format('fanfare: idempotency key conflict: different content was published at %s-%s', p_epoch, p_sequence);
    when 3 then raise exception using errcode = 'FN002', detail = v_detail,
      message = format('fanfare: expected position mismatch: stream head is %s-%s', p_epoch, p_sequence);
    when 4 then raise exception using errcode = 'FN004', detail = v_detail,
      message = 'fanfare: sequence numbers exhausted; close the stream to start a new epoch';
  end case;
end $$;

-- Raises an error if a frame of an atomic batch was rejected, or if only some of its
-- durable frames are duplicates.
create or replace function _raise_if_rejected(p_status smallint[], p_epoch bigint[], p_sequence bigint[]) returns void
language plpgsql immutable as $$
begin
  for i in 1 .. cardinality(p_status) loop
    if p_status[i] between 2 and 4 then
      perform _raise_status(i - 1, p_status[i], p_epoch[i], p_sequence[i]);
    end if;
  end loop;
  if 1 = any (p_status) and 0 = any (p_status) then
    raise exception using errcode = 'FN003',
      message = 'fanfare: batch mixes duplicate and new frames';
  end if;
end $$;
