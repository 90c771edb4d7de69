-- Functions for the origin, a number that identifies the database's current history. It is
-- encoded in positions, because a failover or restore can cause sequence numbers to be reused.

-- Returns the 62-bit origin. It changes whenever committed data may have been lost, so a
-- reused sequence number never yields the same position. Its inputs are:
--
--   * The server's start time, for failovers and physical restores. After either event,
--     writes go to a different server process, which has its own start time.
--   * The file path of the streams table, for logical restores. It contains the database
--     OID and the filenode, which changes when the table is recreated or truncated.
--
-- A dump contains neither input, so restoring a dump cannot bring back an old origin.
-- Both inputs are readable on hosted PostgreSQL services, which restrict the functions
-- that inspect the WAL and the control file.
--
-- A position's epoch is the origin XOR the stream's epoch. Bit 62 is set in every stream
-- epoch, and the mask below (2^62 - 1) clears that bit in the origin, so a position's
-- epoch is never 0.
--
-- The planner inlines this function.
create or replace function _server_origin() returns bigint language sql stable as $$
  select hashtextextended(pg_relation_filepath('streams'),
                          (date_part('epoch', pg_postmaster_start_time()) * 1000000)::bigint)
         & 4611686018427387903
$$;

-- Returns the origin and keeps it from changing until the transaction ends. Without the
-- lock, a publisher could read the origin, block while a restore replaces the table, and
-- then store the outdated origin.
create or replace function _lock_origin() returns bigint language plpgsql volatile as $$
begin
  lock table streams in row exclusive mode;
  return _server_origin();
end $$;

-- Returns the origin to callers outside the schema. Unlike _lock_origin, it takes no lock, so
-- health checks do not wait for VACUUM FULL.
--
-- Never name this function _origin. Replicas up to 0.10.0 call that name for every read and health
-- check, and must fail if one has escaped the migration's check, because they receive no announcements.
create or replace function _current_origin() returns bigint
language plpgsql stable security definer set search_path from current as $$
begin
  return _server_origin();
end $$;

-- Changes the origin by rewriting the streams table. Unlike a value stored in a row, the
-- new filenode cannot be overwritten by a restore.
--
-- Publishes are blocked while CLUSTER waits for its lock, so lock_timeout is short. It must
-- still exceed the default deadlock_timeout (1 s), because PostgreSQL waits that long before
-- it cancels an autovacuum that holds the lock.
create or replace function rotate_origin() returns void
language plpgsql volatile security definer set search_path from current set lock_timeout = '2s' as $$
begin
  cluster streams using streams_pkey;
  -- Keep the table out of later database-wide CLUSTER commands.
  alter table streams set without cluster;
exception when lock_not_available then
  raise lock_not_available using
    message = 'fanfare: cannot lock the streams table within 2 seconds; '
              'retry after open transactions and dumps have finished';
end $$;
