-- Version 1 stores streams and their frames, tasks and the outbox.
--
-- A frame's position consists of an epoch and a sequence. The epoch is the XOR (# in SQL)
-- of two numbers: the stream epoch and the origin. The stream epoch changes when a closed
-- stream reopens. The origin changes when the database restarts, fails over or is restored.

-- Schema-wide settings (one row). They are stored here because applications can publish
-- through SQL without a Fanfare server.
create table settings (
  only_row           boolean  primary key default true check (only_row),
  envelope_version   int      not null default 1,
  notify_channel     text     collate "C" not null,
  -- Largest payload sent inside a NOTIFY; larger payloads are read from the table.
  inline_bytes       int      not null default 4096,
  max_frame_bytes    int      not null default 1048576,
  grace              interval not null default '30 seconds', -- minimum age of a frame before it is trimmed
  -- Maximum rows per stream kept beyond the backlog during the grace period.
  grace_rows         int      not null default 16384,
  -- Maximum bytes per stream kept beyond the backlog during the grace period.
  grace_bytes        bigint   not null default 67108864,
  idempotency_window interval not null default '24 hours',
  task_retention      interval not null default '24 hours', -- of completed and canceled tasks
  dead_task_retention interval not null default '14 days'
);

-- Retention policies by channel or channel prefix, written by set_policy. Null fields are
-- inherited; see _policy. The policy with an empty prefix is the default for all channels.
create table policies (
  channel          text     collate "C" not null check (octet_length(channel) <= 272), -- 255 + "fanfare.presence."
  prefix           boolean  not null,
  backlog          bigint   check (backlog >= 0),
  retention_age    interval check (retention_age >= '0'), -- 0 means unlimited
  stream_retention interval check (stream_retention > '0'),
  feed_backlog     bigint   check (feed_backlog >= 0), -- null unless the channel has a feed
  primary key (channel, prefix),
  check (prefix or channel <> ''),
  check (num_nonnulls(backlog, retention_age, stream_retention, feed_backlog) > 0),
  check (not prefix or feed_backlog is null)
) with (fillfactor = 10); -- sparse pages make the planner prefer the index

-- HMAC keys that sign announcements (NOTIFY payloads). Without a signature, any role
-- could forge an announcement. The pads are precomputed as in RFC 2104 for SHA-256.
create table announcement_keys (
  key_id    bigint generated always as identity primary key,
  key       bytea not null,
  inner_pad bytea not null,
  outer_pad bytea not null,
  created   timestamptz not null default now()
);

-- A stream's row serves as its lock and its sequence counter. Most updates change no indexed
-- column, and pages are kept half full, so that PostgreSQL can use heap-only tuple (HOT)
-- updates. Names are validated by callers, because a CHECK constraint would be planned
-- and evaluated on every update.
--
-- While an old snapshot exists, VACUUM cannot remove the row's earlier versions, and a unique
-- index checks each new version against all those with the same key. The key therefore
-- includes "generation", which increases once per 64 frames. A stream still has only one row;
-- see stream_names. Look it up with ORDER BY generation DESC LIMIT 1, which stops before
-- reaching the earlier versions.
create table streams (
  channel      text   collate "C" not null,
  scope        text   collate "C" not null,
  generation   bigint not null default 0,
  stream_id    bigint not null,            -- random; changes when the stream is reopened
  epoch        bigint not null,            -- stream epoch: random, with bit 62 set
  previous_epoch bigint,                   -- stream epoch before the last reopening
  head         bigint not null default 0,  -- newest sequence
  head_origin  bigint not null,            -- origin of the frame at head
  floor        bigint not null default 0,  -- frames up to this sequence may have been deleted
  floor_origin bigint not null,            -- origin of the frame at floor
  closed       boolean not null default false,
  ever_closed  boolean not null default false,
  ephemeral    boolean not null default false, -- has ever carried an ephemeral frame
  stored_bytes bigint not null default 0,  -- payload bytes of the rows above floor
  created      timestamptz not null,
  updated      timestamptz not null,
  closed_at    timestamptz,
  -- Never true together with closed; "updated" is then the time of the seal.
  sealed       boolean not null default false,
  -- The cleanup schedule; see 45_cleanup.sql.
  cleanup_at   timestamptz default now(),  -- null if nothing will expire
  cleanup_head bigint not null default 0,  -- a publish beyond this sequence makes the stream due
  primary key (channel, scope, generation)
) with (fillfactor = 50, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 500);
create index streams_cleanup_at on streams (cleanup_at) where cleanup_at is not null;

-- Ranges of streams whose cleanup schedules may be too late, because a policy or the grace
-- period has changed. A range includes its start and excludes its end.
create table retention_rescans (
  id           uuid primary key default gen_random_uuid(),
  from_channel text collate "C" not null,
  from_scope   text collate "C" not null,
  to_channel   text collate "C" not null,
  to_scope     text collate "C" not null,
  not_before   timestamptz not null default now()
);
create index retention_rescans_not_before on retention_rescans (not_before);

-- Keeps the names in "streams" unique. A row is inserted and deleted with its stream.
create table stream_names (
  channel text collate "C" not null,
  scope   text collate "C" not null,
  primary key (channel, scope)
);

-- Rows are never updated. They are deleted in ranges, oldest first.
create table channel_frames (
  stream_id    bigint not null,
  sequence     bigint not null,
  id           uuid   not null,
  payload      bytea  not null,
  size         int    not null,
  content_type text   collate "C" not null,
  event_type   text   collate "C" not null,
  headers      jsonb,
  origin       bigint not null,
  created      timestamptz not null,
  primary key (stream_id, sequence)
) with (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000,
        autovacuum_vacuum_insert_scale_factor = 0, autovacuum_vacuum_insert_threshold = 20000,
        toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 2000);
-- Disable compression, because payloads are often compressed already.
alter table channel_frames alter column payload set storage external;

-- Earlier epochs of reopened streams. Their frames are kept for the grace period so that
-- running subscriptions can finish.
create table retired_streams (
  stream_id    bigint primary key,
  channel      text   collate "C" not null,
  scope        text   collate "C" not null,
  epoch        bigint not null,
  head         bigint not null,
  head_origin  bigint not null,
  floor        bigint not null,
  floor_origin bigint not null,
  created      timestamptz not null,
  retired      timestamptz not null
);
create index retired_streams_name on retired_streams (channel, scope);
create index retired_streams_retired on retired_streams (retired);

-- Application transactions that took 100 ms or more, by stream. When such a transaction
-- publishes a frame or closes a stream, the stored timestamp can be much earlier than the
-- commit. The grace period is measured from that timestamp, so it would end too soon.
-- _earliest_recent_tx_start uses these rows to extend the grace period.
create table late_commits (
  channel   text collate "C" not null,
  scope     text collate "C" not null,
  committed timestamptz not null,
  started   timestamptz not null,
  primary key (channel, scope, committed, started)
);
-- The janitor (the retention job) uses this index to find old rows. The predicate is always
-- true, but only a query that includes the same predicate can use the index. Without the
-- predicate, the planner could choose this index for lookups by stream when the statistics
-- say that the table is empty.
create index late_commits_committed on late_commits (committed) where started <> committed;

-- key_hash covers the key and the stream's name. It does not depend on stream_id, so that
-- idempotency keys survive closing, reopening and trimming.
create table idempotency_keys (
  key_hash uuid   primary key,
  digest   bytea  not null,
  epoch    bigint not null,
  sequence bigint not null,
  expires  timestamptz not null
);
create index idempotency_keys_expires on idempotency_keys (expires);

-- Denormalized data that a publish needs for its announcement, in one row. Triggers on
-- settings and announcement_keys maintain it.
create table announcement_config (
  only_row       boolean     primary key default true check (only_row),
  notify_channel text        collate "C" not null,
  inline_bytes   int         not null,
  prefix         text        collate "C" not null, -- envelope version and key ID
  inner_prefix   bytea       not null,             -- the key's inner pad and the prefix
  outer_pad      bytea       not null
);

create table tasks (
  id           bigint generated always as identity (sequence name task_ids) primary key,
  created      timestamptz not null default clock_timestamp(),
  -- When a waiting task can be claimed, or a running task's lease expires.
  due          timestamptz not null default clock_timestamp(),
  finished     timestamptz,
  attempt      int not null default 0,
  max_attempts int not null default 10,
  lease_token  uuid, -- null unless the task is running
  release_key_on_claim boolean not null default false, -- if true, a claim clears this and unique_key
  state        text collate "C" not null default 'waiting',
  channel      text collate "C" not null,
  group_name   text collate "C" not null,
  unique_key   text collate "C",
  content_type text collate "C" not null default '',
  last_error   text not null default '',
  headers      jsonb,
  payload      bytea not null default ''
) with (
  -- Each claim leaves a dead index entry that later claims must scan until VACUUM
  -- removes it. Autovacuum therefore runs after a fixed number of dead rows, whatever
  -- the table's size. vacuum_truncate is off because truncating empty pages would lock
  -- the table.
  autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_index_cleanup = on,
  vacuum_truncate = off, toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 10000);

-- tasks_due and tasks_unique_key both cover unfinished tasks, but their predicates
-- deliberately test different columns. Each query then matches only one of the two
-- indexes, so the planner cannot choose the wrong one.
create index tasks_due on tasks (channel, group_name, due, id) where state in ('waiting', 'running');
create unique index tasks_unique_key on tasks (channel, group_name, unique_key)
  where unique_key is not null and finished is null;
create index tasks_finished on tasks (state, finished) where state in ('completed', 'dead', 'canceled');

-- The outbox holds frames from fanfare.send, and copies for feeds, until they are moved into
-- their streams. The id column uses "cache 1" so that IDs follow the order of calls across
-- sessions. With a larger cache, each session would reserve its own range of IDs.
--
-- Truncation by VACUUM is off because its exclusive lock would block senders.
create table outbox (
  id           bigint  generated always as identity (cache 1) primary key,
  xid          xid8    not null default pg_current_xact_id(), -- the sender's top-level transaction
  created      timestamptz not null default clock_timestamp(),
  by_pointer   boolean not null, -- if true, NOTIFY carries a reference instead of the payload
  seal         boolean not null default false, -- for a feed: the row is not a frame, and closes the feed
  channel      text    collate "C" not null,
  scope        text    collate "C" not null,
  content_type text    collate "C" not null,
  event_type   text    collate "C" not null,
  headers      jsonb,
  payload      bytea   not null
) with (vacuum_truncate = false, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000,
        toast.vacuum_truncate = false, toast.autovacuum_vacuum_scale_factor = 0,
        toast.autovacuum_vacuum_threshold = 2000);
alter table outbox alter column payload set storage external;
create index outbox_xid on outbox (xid);               -- for _scan_outbox
create index outbox_stream on outbox (scope, channel); -- for _flush_outbox

-- This sequence stores a deadline in Unix seconds. Until the deadline, fanfare.send issues
-- a NOTIFY to wake the replicas that read the outbox. A sequence is used instead of a row
-- because its current value is visible to every transaction, and updates leave no dead
-- tuples.
--
-- It must not be unlogged. On PostgreSQL 15, a promoted standby can be left with an unreadable
-- unlogged sequence, which would fail every send.
create sequence outbox_notify_until minvalue 0;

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

-- The replicas and edges that report presence; see 78_presence.sql. "expires" has no index, so
-- that a renewal is a HOT update. The table has about one row per process.
create table holders (
  id       bigint primary key,
  sequence bigint, -- of the last batch; null once the removal of the holder's members has begun
  expires  timestamptz not null
) with (fillfactor = 50);

-- A member has one row for each holder that has a connection of it. All have the same info.
create table members (
  channel text   collate "C" not null,
  scope   text   collate "C" not null,
  member  text   collate "C" not null,
  holder  bigint not null,
  info    text   collate "C" not null,
  primary key (channel, scope, member, holder)
) with (vacuum_truncate = false);
-- The predicate is always true. Without it, the planner could choose this index to look up one
-- member, and would then scan all members of the holder.
create index members_holder on members (holder) where holder > 0;

-- The streams that have members, and how many. Counting them would make each change as costly
-- as the room is large.
create table rooms (
  channel text collate "C" not null,
  scope   text collate "C" not null,
  size    int  not null,
  primary key (channel, scope)
) with (fillfactor = 50, vacuum_truncate = false);

-- These views exist only to be locked, in SHARE UPDATE EXCLUSIVE mode. Any role could take an
-- advisory lock, but locking a view needs privileges on it. Unlike a row lock, the lock writes
-- no WAL, and unlike a table, a view is never locked by VACUUM or ANALYZE.
create view batch_lock as select;     -- one group commit at a time; see _begin_publish
create view sequencer_lock as select; -- one sequencer round at a time
create view janitor_lock as select;   -- one cleanup transaction at a time
create view policy_lock as select;    -- one policy change at a time
create view presence_lock as select;  -- one presence transaction at a time

-- The result of publishing one frame. The position that is returned with it is in parentheses.
create type publish_status as enum (
  'stored',             -- (the frame's position)
  'announced',          -- an ephemeral frame was announced, now or by the original of a duplicate batch (the head)
  'duplicate',          -- (the original's position)
  'key_conflict',       -- the idempotency key was used with different content (the original's position)
  'expectation_failed', -- the head is not the expected position (the head)
  'exhausted',          -- no sequence numbers are left
  'sealed',             -- (the head)
  'locked'              -- another transaction has locked the stream
);

-- Its value is unused. _await_replication sets it in order to write WAL.
create sequence replication_barrier;
