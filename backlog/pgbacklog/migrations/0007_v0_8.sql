-- Version 7 is the schema of release 0.8.0.

-- ANALYZE copies sample values into pg_statistic, where they would outlive their deletion. No query
-- filters by these columns, so the planner does not need the samples.
alter table channel_frames alter payload set statistics 0, alter headers set statistics 0;
alter table outbox alter payload set statistics 0, alter headers set statistics 0;
alter table dead_letters alter payload set statistics 0, alter headers set statistics 0;
alter table tasks alter payload set statistics 0, alter headers set statistics 0, alter last_error set statistics 0;
alter table members alter info set statistics 0;
