-- Version 6 is the schema of release 0.7.0.

-- With the ID, a search for a stream's rows can skip the deleted ones that an old snapshot retains.
drop index if exists outbox_stream;
create index outbox_stream on outbox (scope, channel, id);

-- The result gains a column.
drop function if exists _scan_outbox(bigint, pg_snapshot, jsonb);
