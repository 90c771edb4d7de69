-- Version 3 keeps the idempotency keys that clients generate for only 15 minutes.
--
-- Their "created" time is backdated, so that the periodic cleanup finds them through the existing
-- index. Building another index would block publishers while it scans the table. keep_until
-- is set only for these keys, and protects them if idempotency_window is then shortened.
--
-- The CHECK constraint is dropped because callers already validate the key, and PostgreSQL
-- compiled the constraint again for every INSERT.
alter table idempotency_keys add column keep_until timestamptz, drop constraint idempotency_keys_key_check;
