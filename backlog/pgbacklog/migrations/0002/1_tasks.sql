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
  -- A claim steps over the index entries of earlier claims until VACUUM removes them, so
  -- vacuuming must not become rarer as the table grows. Truncation would lock the table.
  autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_index_cleanup = on, vacuum_truncate = off,
  toast.autovacuum_vacuum_scale_factor = 0, toast.autovacuum_vacuum_threshold = 10000);

-- The first two predicates express "unfinished" differently on purpose. Each query then
-- matches only one index, whatever the statistics say.
create index tasks_due on tasks (channel, group_name, due, id) where state in ('waiting', 'running');
create unique index tasks_unique_key on tasks (channel, group_name, unique_key) where unique_key is not null and finished is null;
create index tasks_finished on tasks (state, finished) where state in ('completed', 'dead', 'canceled');

-- Applications may write rows directly, so this rejects every row that a replica could not
-- claim or deliver. CHECK constraints would be parsed again for each statement and evaluated
-- on each claim and completion.
create function _check_task() returns trigger
language plpgsql volatile as $$
declare
  v_problem text := case
    when octet_length(new.channel) > 255 or new.channel ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]' then 'channel must be 1 to 255 bytes without control characters'
    when octet_length(new.group_name) > 255 or new.group_name ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]' then 'group_name must be 1 to 255 bytes without control characters'
    when octet_length(new.unique_key) > 255 or new.unique_key ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]' then 'unique_key must be 1 to 255 bytes without control characters'
    when octet_length(new.content_type) > 255 or new.content_type ~ E'[\\x01-\\x1f\\x7f-\\x9f]' then 'content_type must be 0 to 255 bytes without control characters'
    when octet_length(new.payload) > 4194304 then 'payload must be at most 4 MiB'
    when octet_length(new.last_error) > 4096 then 'last_error must be at most 4 KiB'
    -- 8 KiB of headers can take six times as much space as JSON text.
    when jsonb_typeof(new.headers) <> 'object' or new.headers @? 'strict $.* ? (@.type() != "string")' or octet_length(new.headers::text) > 65536
      then 'headers must be an object of strings, at most 64 KiB as text'
    when new.created not between '1970-01-01Z' and '9999-01-01Z' then 'created must be in the years 1970 to 9998'
    when new.due not between '1970-01-01Z' and '9999-01-01Z' then 'due must be in the years 1970 to 9998'
    when new.finished not between '1970-01-01Z' and '9999-01-01Z' then 'finished must be in the years 1970 to 9998'
    when new.attempt < 0 then 'attempt must not be negative'
    when new.max_attempts not between 1 and 1000 then 'max_attempts must be 1 to 1000'
    when new.state <> all (case when new.finished is null then '{waiting,running}'::text[] else '{completed,dead,canceled}' end)
      then 'state must be waiting or running or, if finished is set, completed, dead or canceled'
  end;
begin
  if v_problem is not null then
    raise exception using errcode = '23514', message = 'fanfare: ' || v_problem;
  end if;
  return new;
end $$;

-- Claims and completions change the lease token, and need no check.
create trigger fanfare_check_insert before insert on tasks for each row execute function _check_task();
create trigger fanfare_check_update after update on tasks for each row
  when (new.lease_token is not distinct from old.lease_token) execute function _check_task();
