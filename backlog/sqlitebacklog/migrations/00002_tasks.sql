-- Version 2 adds tasks. Binaries for version 1 can still use the file.

-- +goose Up

create table tasks (
  id           integer primary key autoincrement, -- never reused, even after retention
  channel      text    not null,
  group_name   text    not null,
  unique_key   text    not null, -- empty: none
  state        text    not null default 'waiting',
  attempt      integer not null default 0,
  max_attempts integer not null,
  created      integer not null,
  due          integer not null, -- for a running task, when the lease expires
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
  headers      text    not null, -- a JSON object; empty: none
  payload      blob    not null
) strict;

-- +goose StatementBegin
create trigger tasks_delete after delete on tasks begin
  delete from task_contents where id = old.id;
end;
-- +goose StatementEnd

update settings set schema_version = 2;
