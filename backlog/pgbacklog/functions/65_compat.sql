-- Signatures that only earlier releases use. Remove them once upgrades start from a later release.

-- Like the other _publish, but takes idempotency keys instead of their hashes. Replicas of 0.2.0
-- call it. The two share a name so that the newer one inherits this one's grants.
create or replace function _publish(
  p_mode text, p_lock_timeout_ms int,
  p_channel text[], p_scope text[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_key text[] default null, p_generated_key boolean[] default null,
  p_expected bigint[] default null, p_expected_epoch bigint[] default null,
  p_ephemeral boolean[] default null, p_seal boolean[] default null,
  p_by_pointer boolean[] default null, p_from_outbox boolean default false,
  out status publish_status[], out epoch bigint[], out sequence bigint[])
language plpgsql volatile security definer set search_path from current
  set plan_cache_mode = force_generic_plan as $$
begin
  select r.status, r.epoch, r.sequence into status, epoch, sequence
    from _publish(p_mode, p_lock_timeout_ms, p_channel, p_scope, p_payload, p_content_type, p_event_type, p_headers,
      p_key_hash => _key_hashes(p_channel, p_scope, p_key), p_generated_key => p_generated_key,
      p_expected => p_expected, p_expected_epoch => p_expected_epoch, p_ephemeral => p_ephemeral, p_seal => p_seal,
      p_by_pointer => p_by_pointer, p_from_outbox => p_from_outbox) r;
end $$;

-- Like the other _find_keys, but takes keys instead of their hashes. A publish that started
-- before the upgrade from 0.2.0 calls it afterwards.
create or replace function _find_keys(p_channel text[], p_scope text[], p_key text[],
  out key_hash uuid[], out known idempotency_keys[], out last_use int[])
language plpgsql volatile as $$
begin
  key_hash := _key_hashes(p_channel, p_scope, p_key);
  select k.known, k.last_use into known, last_use from _find_keys(key_hash) k;
end $$;

-- Replicas up to 0.3.0 call these two functions, and never pause lease expiry.
create or replace function _claim_tasks(p_channel text, p_group text, p_limit int, p_max_bytes int, p_lease interval)
returns table (task tasks, more boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  return query select * from _claim_tasks(p_channel, p_group, p_limit, p_max_bytes, p_lease, 'infinity');
end $$;

create or replace function _change_task(p_id bigint, p_action text, p_lease interval)
returns table (task tasks, changed boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  return query select * from _change_task(p_id, p_action, p_lease, 'infinity');
end $$;
