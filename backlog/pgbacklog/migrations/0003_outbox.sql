-- Version 3 adds the outbox. See functions/75_outbox.sql.

-- The outbox holds frames from fanfare.send until they are moved into their streams. The
-- id column uses "cache 1" so that IDs follow the order of calls across sessions. With a
-- larger cache, each session would reserve its own range of IDs.
--
-- Truncation by VACUUM is off because its exclusive lock would block senders.
create table outbox (
  id           bigint  generated always as identity (cache 1) primary key,
  xid          xid8    not null default pg_current_xact_id(), -- the sender's top-level transaction
  created      timestamptz not null default clock_timestamp(),
  by_pointer   boolean not null, -- if true, NOTIFY carries a reference instead of the payload
  seal         boolean not null default false,
  channel      text    collate "C" not null,
  scope        text    collate "C" not null,
  content_type text    collate "C" not null,
  event_type   text    collate "C" not null,
  headers      jsonb,
  payload      bytea   not null
) with (vacuum_truncate = false, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000,
        toast.vacuum_truncate = false, toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 2000);
alter table outbox alter column payload set storage external;
create index outbox_xid on outbox (xid);               -- for _scan_outbox
create index outbox_stream on outbox (scope, channel); -- for _flush_outbox

-- This sequence stores a deadline in Unix seconds. Until the deadline, fanfare.send issues
-- a NOTIFY to wake the replicas that read the outbox. A sequence is used instead of a row
-- because its current value is visible to every transaction, and updates leave no dead
-- tuples.
create unlogged sequence outbox_notify_until minvalue 0;

-- Outbox rows that could not be published.
create table dead_letters (
  id           bigint  generated always as identity primary key,
  created      timestamptz not null,
  rejected     timestamptz not null,
  reason       text    not null,
  by_pointer   boolean not null,
  seal         boolean not null default false,
  channel      text    collate "C" not null,
  scope        text    collate "C" not null,
  content_type text    collate "C" not null,
  event_type   text    collate "C" not null,
  headers      jsonb,
  payload      bytea   not null
);
create index dead_letters_rejected on dead_letters (rejected);
