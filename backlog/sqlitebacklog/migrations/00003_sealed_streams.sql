-- Version 3 adds sealed streams. Older binaries can use the file until a stream is sealed.

-- +goose Up

-- A sealed stream is never closed, and its "updated" column holds the time of the seal.
alter table streams add column sealed integer not null default 0;

update settings set schema_version = 3;
