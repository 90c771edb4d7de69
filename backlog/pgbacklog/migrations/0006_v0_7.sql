-- Version 6 is the schema of release 0.7.0.

-- With the ID, a search for a stream's rows can skip the deleted ones that an old snapshot retains.
-- "+ 0" keeps the planner from reading this whole index to find rows by ID alone, which it would
-- do while the statistics say that the outbox is nearly empty.
drop index if exists outbox_stream;
create index outbox_stream on outbox (scope, channel, (id + 0));

-- The result gains a column.
drop function if exists _scan_outbox(bigint, pg_snapshot, jsonb);
