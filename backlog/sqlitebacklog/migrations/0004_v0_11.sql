-- Version 4 is the schema of release 0.11.0.

-- The latest revocation of each subject that retention has trimmed from the stream
-- fanfare.revocations. Rows are never deleted, because a token can last for any time.
create table old_revocations (
  subject blob    primary key,
  created integer not null
) strict, without rowid;
create index old_revocations_created on old_revocations (created);

-- An earlier binary would trim revocations without keeping them.
update settings set oldest_binary = 4;

-- Each holder's row now keeps its own info. The row with the highest rank was reported last.
alter table members add column rank integer not null default 0;
