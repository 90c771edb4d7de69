-- Schema version 2 adds tasks. Binaries built for schema version 1 can still use the
-- migrated database.

-- +goose Up

create table tasks (
  id           integer primary key autoincrement, -- never reused, even after the task is deleted
  channel      text    not null,
  group_name   text    not null,
  unique_key   text    not null, -- empty if the task has no unique key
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

-- +goose StatementBegin
create trigger tasks_delete after delete on tasks begin
  delete from task_contents where id = old.id;
end;
-- +goose StatementEnd

update settings set schema_version = 2;
