-- Signatures that only earlier releases use. Remove them once upgrades start from a later release.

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

-- Publishes of 0.4.0 that are running during the upgrade call this function.
create or replace function _trim_is_due(p_old_head bigint, p_new_head bigint) returns boolean
language sql immutable as $$ select _trim_is_due(0, p_old_head, p_new_head) $$;
