-- Version 11 is the schema of release 0.11.0.

-- Notifications move to secret channels; see 25_channels.sql. A transaction that has already
-- announced a frame on the old channel must commit first, because no replica will listen there.
lock table announcement_config;

-- The notify channels of replaced signing keys. A transaction that began before the replacement
-- can still announce frames on them.
create table retired_channels (
  name    text collate "C" primary key,
  retired timestamptz not null
);

-- Revocations from the SQL function revoke, until the sequencer moves them into their stream; see
-- 78_revoke.sql.
create table pending_revocations (
  xid         xid8    not null default pg_current_xact_id(), -- the caller's top-level transaction
  id          bigint  generated always as identity,
  created     timestamptz not null default clock_timestamp(),
  unannounced boolean not null default false, -- the transaction could not notify
  headers     jsonb   not null,
  subject     bytea   not null,
  primary key (xid, id)
) with (vacuum_truncate = false, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);
create index pending_revocations_unannounced on pending_revocations (id) where unannounced;

-- The latest revocation of each subject that retention has trimmed from that stream. Rows are never
-- deleted, because a token can last for any time. A subject can be too long for an index.
create table old_revocations (
  subject_hash bytea primary key, -- SHA-256
  created      timestamptz not null
);
create index old_revocations_created on old_revocations (created);

-- Listing task groups reads tasks_due and this index, so a page costs only its own groups' tasks.
-- No other query implies the predicate, so the planner cannot choose this index for them.
create index tasks_finished_groups on tasks (channel, group_name, state) where num_nonnulls(finished) = 1;

-- For _next_suspect.
create index tasks_suspect on tasks (channel, group_name) where state = 'running' and attempt > 1;

-- The tables that stream_table has set up, as of the last check. A record outlives the table's
-- triggers; see 77_table_watch.sql.
create table streamed_tables (
  schema_name     name not null,
  table_name      name not null,
  channel         text collate "C" not null,
  relation        oid,              -- null if the table was dropped
  trigger_name    name not null,
  signals         boolean not null,
  unstreamed      boolean not null default false, -- the triggers were dropped on purpose
  definition      text collate "C", -- this column and the next three are the result of _table_state
  file            oid,
  column_versions bigint,
  parts           text[] collate "C" not null,
  reloaded        timestamptz,      -- when subscribers were last told to reload
  primary key (schema_name, table_name, channel)
);

-- Each holder's row now keeps its own info. The row with the highest rank was reported last.
alter table members add column rank bigint not null default 0;

-- Earlier versions queued revocations in the outbox, where they could also become dead letters.
with queued as (delete from outbox where scope = '' and channel = 'fanfare.revocations' returning *),
     rejected as (delete from dead_letters where channel = 'fanfare.revocations' returning *)
insert into pending_revocations (created, headers, subject)
select created, headers, payload from queued union all select created, headers, payload from rejected order by created;
