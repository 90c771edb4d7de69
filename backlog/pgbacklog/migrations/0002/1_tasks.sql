-- Version 2 adds the task queue.

-- Applications may insert rows directly, so the constraints reject every row that a
-- replica could not claim or deliver. They call only built-in functions, because the
-- inserting role would need the privilege to execute any other.
create table tasks (
  id           bigint generated always as identity (sequence name task_ids) primary key,
  created      timestamptz not null default clock_timestamp() check (created between '1970-01-01Z' and '9999-01-01Z'),
  -- When a waiting task can be claimed, or a running task's lease expires.
  due          timestamptz not null default clock_timestamp() check (due between '1970-01-01Z' and '9999-01-01Z'),
  finished     timestamptz check (finished between '1970-01-01Z' and '9999-01-01Z'),
  attempt      int not null default 0 check (attempt >= 0),
  max_attempts int not null default 10 check (max_attempts between 1 and 1000),
  lease_token  uuid, -- null unless the task is running
  state        text collate "C" not null default 'waiting',
  channel      text collate "C" not null check (octet_length(channel) <= 255 and channel ~ '^[^\x01-\x1f\x7f-\x9f]+$'),
  group_name   text collate "C" not null check (octet_length(group_name) <= 255 and group_name ~ '^[^\x01-\x1f\x7f-\x9f]+$'),
  unique_key   text collate "C" check (octet_length(unique_key) <= 255 and unique_key ~ '^[^\x01-\x1f\x7f-\x9f]+$'),
  content_type text collate "C" not null default '' check (octet_length(content_type) <= 255 and content_type !~ '[\x01-\x1f\x7f-\x9f]'),
  last_error   text not null default '' check (octet_length(last_error) <= 4096),
  -- 8 KiB of headers can take six times as much space as JSON text.
  headers      jsonb check (jsonb_typeof(headers) = 'object' and not headers @? 'strict $.* ? (@.type() != "string")'
                            and octet_length(headers::text) <= 65536),
  payload      bytea not null default '' check (octet_length(payload) <= 4194304),
  constraint tasks_state_check check (
    state = any (case when finished is null then '{waiting,running}'::text[] else '{completed,dead,canceled}' end))
) with (
  -- A claim steps over the index entries of earlier claims until VACUUM removes them, so
  -- vacuuming must not become rarer as the table grows. Truncation would lock the table.
  autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_index_cleanup = on, vacuum_truncate = off,
  toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 10000);

-- The first two predicates express "unfinished" differently on purpose. Each query then
-- matches only one index, whatever the statistics say.
create index tasks_due on tasks (channel, group_name, due, id) where state in ('waiting', 'running');
create unique index tasks_unique_key on tasks (channel, group_name, unique_key) where unique_key is not null and finished is null;
create index tasks_finished on tasks (state, finished) where state in ('completed', 'dead', 'canceled');
