-- Version 4 is the schema of release 0.4.0.

-- The epoch that this one followed, or 0 for a stream's first epoch. It is null if the stream
-- has expired, or if an earlier release wrote the row.
alter table retired_streams add column previous_epoch bigint;
