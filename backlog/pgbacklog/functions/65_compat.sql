-- Signatures that only earlier releases use. Remove them once upgrades start from a later release.

-- Publishes of 0.4.0 that are running during the upgrade call this function.
create or replace function _trim_is_due(p_old_head bigint, p_new_head bigint) returns boolean
language sql immutable as $$ select _trim_is_due(0, p_old_head, p_new_head) $$;
