-- The origin, which distinguishes frames that reuse a sequence number.

-- Returns the server's 62-bit origin. It changes after a restart, restore or promotion,
-- so a reused sequence number never yields the same position. Bit 62 is clear in origins
-- and set in stream epochs, so their XOR is never 0.
create function _server_origin() returns bigint language plpgsql stable as $$
declare
  v_timeline text := case when pg_is_in_recovery() then 'recovery' else substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) end;
  v_origin   bigint;
begin
  select a.origin into v_origin from announcement_config a where a.started = pg_postmaster_start_time() and a.timeline = v_timeline;
  if not found then
    select ('x' || encode(substr(sha256(convert_to(
              c.system_identifier || ' ' || v_timeline || ' ' || extract(epoch from pg_postmaster_start_time()), 'UTF8')),
              1, 8), 'hex'))::bit(64)::bigint & 4611686018427387903
      into strict v_origin
      from pg_control_system() c;
  end if;
  return v_origin;
end $$;

-- Entry point for _server_origin.
create function _origin() returns bigint language plpgsql stable security definer set search_path from current as $$
begin
  return _server_origin();
end $$;

-- Caches and returns the origin. Fanfare calls it on each new connection. A stale cache
-- affects only speed.
create function _remember_origin() returns bigint language plpgsql volatile security definer set search_path from current as $$
declare
  v_timeline text := substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8);
  v_origin   bigint := _server_origin();
begin
  if exists (select from announcement_config a where a.origin = v_origin and a.started = pg_postmaster_start_time() and a.timeline = v_timeline) then
    return v_origin;
  end if;
  perform _pin_settings(800); -- another replica may be doing the same
  update announcement_config set started = pg_postmaster_start_time(), timeline = v_timeline, origin = v_origin;
  return v_origin;
end $$;
