-- Version 5 is the schema of release 0.5.0.

-- The trigger gains a WHEN condition.
drop trigger if exists fanfare_wake on outbox;
