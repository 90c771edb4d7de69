-- Idempotency keys. Keys have no locks of their own: the lock on a stream's row in the
-- streams table also protects that stream's keys.

-- Returns a digest of a frame's content. When an idempotency key is used again, the digest
-- shows whether the publish is a retry or a different frame. The W3C trace headers are
-- excluded, because a retry may belong to another trace.
create or replace function _digest(p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_seal boolean) returns bytea
language sql stable as $$
  select sha256(sha256(p_payload) || convert_to(concat(p_content_type, E'\n', p_event_type, E'\n',
    nullif(p_headers::jsonb - '{traceparent,tracestate,baggage}'::text[], '{}'),
    case when p_seal then E'\nseal' end), 'UTF8'))
$$;

-- Returns a new key's expiry time. A key that a client library generated only has to outlive
-- that library's retries. p_window is settings.idempotency_window. It is null if the settings
-- are missing, which the caller reports when it announces the frame.
create or replace function _key_expiry(p_generated boolean, p_now timestamptz, p_window interval) returns timestamptz
language sql stable as $$
  select p_now + case when p_generated or p_window is null then interval '15 minutes' else p_window end
$$;

-- Looks up the idempotency keys of a batch. All arrays have one element per frame, and
-- p_stream[i] is a number that identifies the stream of frame i within the batch.
--
-- known[i] is the stored row for the key of frame i, or null if there is none. last_use[i]
-- is the index of the last frame in the batch with the same stream and key as frame i.
create or replace function _find_keys(p_channel text[], p_scope text[], p_key text[], p_stream int[],
  out known idempotency_keys[], out last_use int[])
language plpgsql volatile as $$
begin
  select array_agg((select k from idempotency_keys k
                     where k.channel = p_channel[i] and k.scope = p_scope[i] and k.key = p_key[i])),
         array_agg(f.last_use)
    into known, last_use
    from (select i, max(i) over (partition by p_stream[i], p_key[i] collate "C") as last_use
            from generate_subscripts(p_key, 1) i order by i) f;
end $$;
