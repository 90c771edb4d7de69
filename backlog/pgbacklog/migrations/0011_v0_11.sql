-- Version 11 is the schema of release 0.11.0.

-- Notifications move to secret channels; see 25_channels.sql. A transaction that has already
-- announced a frame on the old channel must commit first, because no replica will listen there.
lock table announcement_config;

-- The notify channels of replaced signing keys. A transaction that began before the replacement
-- can still announce frames on them.
create table retired_channels (
  name    text collate "C" primary key,
  retired timestamptz not null
);
