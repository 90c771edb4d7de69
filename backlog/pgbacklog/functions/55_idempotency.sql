-- Idempotency keys. Keys have no locks of their own: the lock on a stream's row in the
-- streams table also protects that stream's keys. The primary key protects those of tasks.
--
-- idempotency.go repeats _key_hash and _digest, so that replicas can do the hashing.

-- Returns the 16 bytes that are stored in place of a stream's name and an idempotency key, or
-- null if the key is null. The first 2 bytes depend only on the stream, so that a stream's keys
-- share index pages. The other 14 cover all three values, which makes it infeasible to construct
-- a match for another publisher's key. The separators are unambiguous, because names cannot
-- contain line breaks. Hashes are stored, so the format must not change.
create or replace function _key_hash(p_channel text, p_scope text, p_key text) returns uuid
language sql stable as $$
  select encode(substr(sha256(convert_to(p_channel || E'\n' || p_scope, 'UTF8')), 1, 2) ||
    substr(sha256(convert_to(p_channel || E'\n' || p_scope || E'\n' || p_key, 'UTF8')), 1, 14), 'hex')::uuid
$$;

-- Returns the _key_hash of each frame of a batch.
create or replace function _key_hashes(p_channel text[], p_scope text[], p_key text[]) returns uuid[]
language plpgsql stable as $$
begin
  return array(select _key_hash(f.channel, f.scope, f.key)
                 from unnest(p_channel, p_scope, p_key) f(channel, scope, key));
end $$;

-- Returns a digest of a frame's content. When an idempotency key is used again, the digest
-- shows whether the publish is a retry or a different frame. The W3C trace headers and the
-- sender are excluded, because a retry may belong to another trace or use another token. With
-- its length byte, the 15-byte digest needs no alignment padding in the row.
create or replace function _digest(p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_seal boolean) returns bytea
language sql stable as $$
  select substr(sha256(sha256(p_payload) || convert_to(concat(p_content_type, E'\n', p_event_type, E'\n',
    nullif(p_headers::jsonb - '{traceparent,tracestate,baggage,fanfare.sender}'::text[], '{}'),
    case when p_seal then E'\nseal' end), 'UTF8')), 1, 15)
$$;

-- Returns a new key's expiry time. A key that a client library generated only has to outlive
-- that library's retries. p_window is settings.idempotency_window. It is null if the settings
-- are missing, which the caller reports when it announces the frame.
--
-- The time is rounded up to a whole second, because a B-tree stores equal values only once.
-- That makes the index on the expiry time about half the size. p_window appears only once,
-- because callers pass a subquery, and repeating it would prevent inlining.
create or replace function _key_expiry(p_generated boolean, p_now timestamptz, p_window interval) returns timestamptz
language sql stable as $$
  select date_bin('1 second', p_now + interval '0.999999 seconds'
    + coalesce(case when p_generated then null else p_window end, interval '15 minutes'), timestamptz 'epoch')
$$;

-- Finds the frames of a batch whose keys are already stored, or are repeated within the batch.
-- For such a frame i, last_use[i] is the index of the last frame with the same key, and
-- known[last_use[i]] is the key's stored row, if any. For other frames, last_use[i] is null.
-- Most batches have no such frames, and cost only one index scan.
create or replace function _find_keys(p_key_hash uuid[], out known idempotency_keys[], out last_use int[])
language plpgsql volatile as $$
declare
  v_key    pg_catalog.record;
  v_frames int[];
  v_frame  int;
  v_last   int;
begin
  for v_key in
    select k.key_hash, k as stored from idempotency_keys k where k.key_hash = any (p_key_hash)
    union all
    select f.key_hash, null from unnest(p_key_hash) f(key_hash) group by f.key_hash having count(f.key_hash) > 1
  loop
    v_frames := array_positions(p_key_hash, v_key.key_hash);
    v_last := v_frames[cardinality(v_frames)];
    known[v_last] := coalesce(known[v_last], v_key.stored);
    foreach v_frame in array v_frames loop last_use[v_frame] := v_last; end loop;
  end loop;
end $$;

-- Inserts the keys of a batch's stored frames. The arrays have one element per frame.
create or replace function _store_keys(p_status publish_status[], p_key_hash uuid[], p_digest bytea[],
  p_generated_key boolean[], p_epoch bigint[], p_sequence bigint[], p_now timestamptz) returns void
language plpgsql volatile as $$
begin
  insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
  select p_key_hash[i], p_digest[i], p_epoch[i], p_sequence[i],
         _key_expiry(p_generated_key[i], p_now, (select idempotency_window from settings where only_row))
    from unnest(array_positions(p_status, 'stored')) i where p_key_hash[i] is not null;
end $$;

-- Returns the hash of a task's idempotency key, or null if it has none. The key's row has the task's ID
-- as its sequence. The reserved channel keeps these hashes apart from those of frames.
create or replace function _task_key_hash(p_channel text, p_group text, p_key text) returns uuid
language sql stable as $$
  select _key_hash('fanfare.tasks', p_channel || E'\n' || p_group, nullif(p_key, ''))
$$;

-- Stores a task's key and returns null, or returns the task's ID if the key is not new. It waits for
-- a transaction that has stored the same key. Error: FN001 if that task had other content.
create or replace function _reserve_task_key(p_hash uuid, p_digest bytea, p_now timestamptz) returns bigint
language plpgsql volatile set enable_seqscan = off as $$
declare
  k pg_catalog.record;
begin
  loop -- the key can expire between the two statements
    insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
    values (p_hash, p_digest, 0, 0, _key_expiry(false, p_now, (select idempotency_window from settings where only_row)))
    on conflict do nothing;
    if found then return null; end if;
    select sequence, digest = p_digest as same into k from idempotency_keys where key_hash = p_hash;
    exit when found;
  end loop;
  if not k.same then
    raise exception using errcode = 'FN001',
      message = format('fanfare: idempotency key conflict: different content was enqueued as task %s', k.sequence);
  end if;
  return k.sequence;
end $$;

create or replace function _assign_task_key(p_hash uuid, p_id bigint) returns void
language plpgsql volatile set enable_seqscan = off as $$
begin
  update idempotency_keys set sequence = p_id where key_hash = p_hash;
end $$;
