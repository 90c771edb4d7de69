-- Idempotency keys. Keys have no locks of their own: the lock on a stream's row in the
-- streams table also protects that stream's keys.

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

-- Looks up the idempotency keys of a batch. All arrays have one element per frame.
--
-- key_hash[i] is the _key_hash of frame i, and known[i] is its stored row, or null if there is
-- none. last_use[i] is the index of the last frame in the batch with the same hash as frame i.
create or replace function _find_keys(p_channel text[], p_scope text[], p_key text[],
  out key_hash uuid[], out known idempotency_keys[], out last_use int[])
language plpgsql volatile as $$
begin
  select array_agg(f.hash), array_agg((select k from idempotency_keys k where k.key_hash = f.hash)),
         array_agg(f.last_use)
    into key_hash, known, last_use
    from (select h.hash, max(h.i) over (partition by h.hash) as last_use
            from (select i, _key_hash(p_channel[i], p_scope[i], p_key[i]) as hash
                    from generate_subscripts(p_key, 1) i) h
           order by h.i) f;
end $$;
