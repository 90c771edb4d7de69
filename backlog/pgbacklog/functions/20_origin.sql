-- Functions for the origin, a number that identifies the database's current history. It is
-- encoded in positions, because a failover or restore can cause sequence numbers to be reused.

-- Returns the 62-bit origin. It changes whenever history may have been rewound, so a
-- reused sequence number never yields the same position. Its inputs are:
--
--   * The server's start time, for failovers and physical restores. A server process
--     accepts writes on only one timeline, so a new timeline implies a different start time.
--   * The file path of the streams table, for logical restores. It contains the database
--     OID and the filenode, which changes when the table is recreated or truncated.
--
-- A dump contains neither input, so restoring a dump cannot bring back an old origin. Both
-- can be read without the WAL and control file functions, which hosted services restrict.
--
-- A position's epoch is the origin XOR the stream's epoch. The mask (2^62 - 1) clears bit 62,
-- which is set in every stream epoch, so the XOR is never 0.
--
-- The planner inlines this function.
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

-- Returns the origin to callers outside the schema. Unlike _lock_origin, it takes no lock, so
-- health checks do not wait for VACUUM FULL.
create or replace function _origin() returns bigint language plpgsql stable security definer set search_path from current as $$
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
  raise lock_not_available using message = 'fanfare: cannot lock the streams table within 2 seconds; retry after open transactions and dumps have finished';
end $$;
