-- The origin, which distinguishes frames that reuse a sequence number.

-- Returns the 62-bit origin. It changes whenever history may have been rewound, so a
-- reused sequence number never yields the same position. Its inputs are:
--
--   * The server's start time, for failovers and physical restores. A postmaster accepts
--     writes on one timeline only.
--   * The file path of the streams table, for logical restores. It contains the database
--     OID and the filenode, which changes when the table is recreated or truncated.
--
-- Neither is included in a dump or needs the WAL and control file functions that hosted
-- services restrict. Bit 62 is clear in origins and set in stream epochs, so their XOR
-- is never 0. The planner inlines this function.
create or replace function _server_origin() returns bigint language sql stable as $$
  select hashtextextended(pg_relation_filepath('streams'), (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint)
         & 4611686018427387903
$$;

-- Returns the origin and keeps it from changing until the transaction ends. Without the
-- lock, a publisher could read the origin, wait for a restore, and store the old value.
create or replace function _lock_origin() returns bigint language plpgsql volatile as $$
begin
  lock table streams in row exclusive mode;
  return _server_origin();
end $$;

-- Entry point for _server_origin. It takes no lock, so health checks do not wait for
-- VACUUM FULL.
create or replace function _origin() returns bigint language plpgsql stable security definer set search_path from current as $$
begin
  return _server_origin();
end $$;

-- Changes the origin by rewriting the streams table. Unlike a value stored in a row, the
-- new filenode cannot be overwritten by a restore.
--
-- Publishes queue behind the lock request, so the timeout is short. It exceeds the
-- default deadlock_timeout, after which autovacuum yields its lock.
create or replace function rotate_origin() returns void
language plpgsql volatile security definer set search_path from current set lock_timeout = '2s' as $$
begin
  cluster streams using streams_pkey;
  -- Keep the table out of later database-wide CLUSTER commands.
  alter table streams set without cluster;
exception when lock_not_available then
  raise lock_not_available using message = 'fanfare: cannot lock the streams table within 2 seconds; retry after open transactions and dumps have finished';
end $$;
