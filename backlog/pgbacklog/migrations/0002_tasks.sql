-- Version 2 adds the task queue.

create table tasks (
  id           bigint generated always as identity (sequence name task_ids) primary key,
  created      timestamptz not null default clock_timestamp(),
  -- When a waiting task can be claimed, or a running task's lease expires.
  due          timestamptz not null default clock_timestamp(),
  finished     timestamptz,
  attempt      int not null default 0,
  max_attempts int not null default 10,
  lease_token  uuid, -- null unless the task is running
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
  autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_index_cleanup = on, vacuum_truncate = off,
  toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 10000);

-- tasks_due and tasks_unique_key both cover unfinished tasks, but their predicates
-- deliberately test different columns. Each query then matches only one of the two
-- indexes, so the planner cannot choose the wrong one.
create index tasks_due on tasks (channel, group_name, due, id) where state in ('waiting', 'running');
create unique index tasks_unique_key on tasks (channel, group_name, unique_key) where unique_key is not null and finished is null;
create index tasks_finished on tasks (state, finished) where state in ('completed', 'dead', 'canceled');
