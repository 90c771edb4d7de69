-- These functions exist only for binaries built for schema version 2. Delete this file
-- when oldestCompatibleBinary in check.go reaches 3.
--
-- Those binaries do not know status 7 (stream sealed). These functions return status 3
-- (expected position mismatch) instead, because both statuses tell the client that nothing
-- was stored. Likewise, SQLSTATE FN007 is replaced by FN002.

create or replace function _publish(
  p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_key text[], p_expected bigint[], p_expected_epoch bigint[], p_ephemeral boolean[], p_mode text, p_lock_timeout_ms int,
  out status smallint[], out epoch bigint[], out sequence bigint[])
language plpgsql volatile security definer set search_path from current as $$
declare
  v_detail text;
begin
  select array_replace(r.status, 7::smallint, 3::smallint), r.epoch, r.sequence into status, epoch, sequence
    from _publish(p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers,
      p_key, p_expected, p_expected_epoch, p_ephemeral, p_mode, p_lock_timeout_ms, null, null, null) r;
exception when sqlstate 'FN007' then
  get stacked diagnostics v_detail = pg_exception_detail;
  raise exception using errcode = 'FN002', message = sqlerrm, detail = v_detail::jsonb || '{"status": 3}';
end $$;

create or replace function _batch_frame(p_channel text, p_scope text, p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_id uuid, p_lock_timeout_ms int) returns bigint[]
language sql volatile security definer set search_path from current as $$
  select array[case status when 7 then 3 else status end, epoch, sequence] from _publish_one(p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers,
    null, null, null, false, 'batch', p_lock_timeout_ms, false, false)
$$;

-- This function returns a null previous_head for every stream, which tells the caller to
-- read the results from status, fallback_epoch and fallback_sequence.
create or replace function _batch_frames(p_stream_channel text[], p_stream_scope text[], p_count int[], p_bytes bigint[], p_new_stream_seed uuid[],
  p_stream int[], p_ordinal_in_stream int[], p_id uuid[],
  p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[], p_lock_timeout_ms int,
  out epoch bigint[], out previous_head bigint[], out status smallint[], out fallback_epoch bigint[], out fallback_sequence bigint[])
language sql volatile security definer set search_path from current as $$
  select unset, unset, r.*
    from array_fill(null::bigint, array[cardinality(p_count)]) unset,
         _publish(p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers, null, null, null, null, 'batch', p_lock_timeout_ms) r
$$;

-- Version 2's _publish may still be running when the upgrade commits, and may then call
-- this function. The null status tells _publish to store the frame itself.
create or replace function _publish_one(p_channel text, p_scope text, p_payload bytea, p_content_type text, p_event_type text, p_headers text,
  p_ephemeral boolean, p_mode text, p_origin bigint, out status smallint, out epoch bigint, out sequence bigint)
language sql volatile as $$ select null::smallint, null::bigint, null::bigint $$;
