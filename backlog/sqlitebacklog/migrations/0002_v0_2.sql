-- Version 2 is the schema of release 0.2.0.

-- Feeds now have the age limit of their channel, so their cleanup may be due earlier.
insert or ignore into retention_rescans (from_channel, to_channel)
select 'fanfare.feed', 'fanfare.feed' || x'01' from policies where feed_backlog is not null limit 1;

-- Lets the janitor find the tasks whose last lease has expired.
create index tasks_last_lease on tasks (due) where state = 'running' and attempt >= max_attempts;
