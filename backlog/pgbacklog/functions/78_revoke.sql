-- Revokes the tokens that are issued to a subject until the caller's transaction commits, and
-- returns the time until which the revocation holds. Like send, it goes through the outbox, so
-- it never waits for another transaction. Error: 22023 invalid argument.
--
-- The frame must match the one that backlog.NewRevocation builds. A subject may contain control
-- characters, because a token's subject may.
create or replace function revoke(subject text) returns timestamptz
language plpgsql volatile security definer set search_path from current as $$
declare
  v_payload pg_catalog.bytea := convert_to(subject, 'UTF8');
  v_until   bigint;
  v_row     pg_catalog.tid;
begin
  if (octet_length(v_payload) between 1 and 8192) is not true then
    raise exception using errcode = '22023', message = format('fanfare: subject must have 1 to 8192 bytes, got %s',
                                                              coalesce(octet_length(v_payload)::text, 'null'));
  end if;
  select floor(extract(epoch from clock_timestamp() + p.retention_age)) into v_until
    from _policy('fanfare.revocations') p;
  insert into outbox (by_pointer, channel, scope, content_type, event_type, headers, payload)
  values (false, 'fanfare.revocations', '', '', '', jsonb_build_object('fanfare.until', v_until::text), v_payload)
  returning ctid into v_row;
  if _must_wake() then perform _schedule_wake(v_row); end if;
  return to_timestamp(v_until);
end $$;
