-- Version 3 adds sealed streams, which keep their frames but accept no new ones. Older
-- binaries can use the database until a stream is sealed.

-- +goose Up

-- "sealed" and "closed" are never both true. A sealed stream's "updated" column holds the
-- time of the seal.
alter table streams add column sealed integer not null default 0;

update settings set schema_version = 3;
