-- SQLite schema, version 1, mirroring the PostgreSQL schema. Timestamps are Unix
-- microseconds, durations are microseconds, and text compares bytewise.

-- Store-wide settings, in a single row. A frame that has left the backlog is kept until it
-- is older than the grace period, so that slow subscribers can still read it. grace_rows
-- and grace_bytes limit how much of this extra data a stream may keep.
create table settings (
  only_row           integer primary key check (only_row = 1),
  schema_version     integer not null default 0,
  oldest_binary      integer not null, -- oldest schemaVersion of a binary that may use this file
  max_frame_bytes    integer not null default 1048576,
  grace              integer not null default 30000000, -- minimum age of a frame before it is trimmed
  grace_rows         integer not null default 16384,    -- maximum rows kept per stream beyond the backlog
  grace_bytes        integer not null default 67108864, -- maximum bytes kept per stream beyond the backlog
  idempotency_window integer not null default 86400000000,
  task_retention      integer not null default 86400000000, -- of completed and canceled tasks
  dead_task_retention integer not null default 1209600000000
) strict;
insert into settings (only_row, oldest_binary) values (1, 1);

-- Retention policies; see backlog.Policy. A NULL setting is inherited from a more general
-- policy or from the defaults.
create table policies (
  channel          text    not null,
  prefix           integer not null check (prefix in (0, 1)),
  backlog          integer check (backlog >= 0),
  retention_age    integer check (retention_age >= 0), -- 0 means no age limit
  stream_retention integer check (stream_retention > 0),
  feed_backlog     integer check (feed_backlog >= 0), -- null unless the channel has a feed; never inherited
  primary key (channel, prefix),
  check (channel <> '' or prefix = 1)
) strict, without rowid;

-- One row per stream. An origin (see head_origin and floor_origin) is a number that
-- changes whenever the database may have lost recent writes. It distinguishes a frame that
-- was lost in a restore from a new frame with the same sequence.
create table streams (
  channel        text    not null,
  scope          text    not null,
  stream_id      integer not null,           -- random; changes with each epoch
  epoch          integer not null,           -- stream epoch; random, bit 62 set
  previous_epoch integer,                    -- epoch before the last reopen
  head           integer not null default 0, -- newest sequence
  head_origin    integer not null,           -- origin of the frame at head
  floor          integer not null default 0, -- frames up to this sequence may have been deleted
  floor_origin   integer not null,           -- origin of the frame at floor
  closed         integer not null default 0,
  ever_closed    integer not null default 0,
  ephemeral      integer not null default 0, -- has ever carried an ephemeral frame
  stored_bytes   integer not null default 0, -- payload bytes of the rows above floor
  created        integer not null,
  updated        integer not null,
  closed_at      integer,
  sealed         integer not null default 0, -- never 1 together with closed; "updated" is then the time of the seal
  cleanup_at     integer,                    -- time of the janitor's next visit; null if nothing will expire
  cleanup_head   integer not null default 9223372036854775807, -- a publish beyond this sequence makes the stream due
  primary key (channel, scope)
) strict, without rowid;
create index streams_cleanup_at on streams (cleanup_at) where cleanup_at is not null;

-- Ranges of streams whose cleanup schedules may be too late, because a policy or the grace
-- period has changed. A range includes its start and excludes to_channel. The byte FF sorts
-- after all UTF-8 text.
create table retention_rescans (
  id           integer primary key,
  from_channel text    not null,
  from_scope   text    not null default '',
  to_channel   text    not null,
  requested    integer not null default (unixepoch() * 1000000),
  unique (from_channel, from_scope, to_channel)
) strict;

create trigger grace_change after update of grace on settings when new.grace < old.grace begin
  insert or ignore into retention_rescans (from_channel, to_channel) values ('', cast(x'ff' as text));
end;

-- Rows are never updated; id follows commit order across all streams. The payload is
-- last so that the other columns can be read without loading the payload's overflow pages.
create table channel_frames (
  id           integer primary key,
  stream_id    integer not null,
  sequence     integer not null,
  size         integer not null,
  origin       integer not null,
  created      integer not null,
  content_type text    not null,
  event_type   text    not null,
  headers      text,             -- a JSON object, or null if there are no headers
  payload      blob    not null
) strict;
create unique index channel_frames_position on channel_frames (stream_id, sequence);

-- Previous epochs of reopened streams. Their frames are kept for the grace period.
create table retired_streams (
  stream_id    integer primary key,
  channel      text    not null,
  scope        text    not null,
  epoch        integer not null,
  head         integer not null,
  head_origin  integer not null,
  floor        integer not null,
  floor_origin integer not null,
  created      integer not null,
  retired      integer not null
) strict;
create index retired_streams_name on retired_streams (channel, scope);
create index retired_streams_retired on retired_streams (retired);

-- key_hash covers the key and the stream's name. It does not depend on stream_id, so that
-- idempotency keys survive closing, reopening and trimming.
create table idempotency_keys (
  key_hash blob    primary key,
  digest   blob    not null,
  epoch    integer not null,
  sequence integer not null,
  expires  integer not null
) strict, without rowid;
create index idempotency_keys_expires on idempotency_keys (expires);

create table tasks (
  id           integer primary key autoincrement, -- never reused, even after the task is deleted
  channel      text    not null,
  group_name   text    not null,
  unique_key   text    not null, -- empty if the task has no unique key
  release_key_on_claim integer not null default 0, -- if 1, a claim clears unique_key
  state        text    not null default 'waiting',
  attempt      integer not null default 0,
  max_attempts integer not null,
  created      integer not null,
  due          integer not null, -- when the task can be claimed; if running, when its lease expires
  finished     integer,          -- null while waiting or running
  lease_token  text    not null default '',
  last_error   text    not null default ''
) strict;
create index tasks_due on tasks (channel, group_name, due) where finished is null;
create unique index tasks_unique_key on tasks (channel, group_name, unique_key) where finished is null and unique_key <> '';
create index tasks_state on tasks (channel, group_name, state);
create index tasks_finished on tasks (state, finished) where finished is not null;

-- SQLite rewrites a whole row on update, so the immutable content has its own table.
create table task_contents (
  id           integer primary key,
  content_type text    not null,
  headers      text    not null, -- a JSON object, or empty if there are no headers
  payload      blob    not null
) strict;

create trigger tasks_delete after delete on tasks begin
  delete from task_contents where id = old.id;
end;

-- The processes that report presence.
create table holders (
  id       integer primary key,
  sequence integer, -- of the last batch; null once the removal of the holder's members has begun
  expires  integer not null
) strict;

-- A member has one row for each holder that has a connection of it. All have the same info.
create table members (
  channel text    not null,
  scope   text    not null,
  member  text    not null,
  holder  integer not null,
  info    text    not null,
  primary key (channel, scope, member, holder)
) strict, without rowid;
create index members_holder on members (holder);

-- The streams that have members, and how many.
create table rooms (
  channel text    not null,
  scope   text    not null,
  size    integer not null,
  primary key (channel, scope)
) strict, without rowid;
