-- Version 2 is the schema of release 0.2.0.

-- Feeds now have the age limit of their channel, so their cleanup may be due earlier.
insert into retention_rescans (from_channel, from_scope, to_channel, to_scope)
select 'fanfare.feed', '', 'fanfare.feed' || chr(1), ''
 where exists (select from policies where feed_backlog is not null);

-- Lets the janitor find the tasks whose last lease has expired.
create index tasks_last_lease on tasks (due) where state = 'running' and attempt >= max_attempts;
