-- Version 3 adds sealed streams, which keep their frames but accept no new ones. This file
-- sorts first within the version, because the streams table must be locked before other tables.

-- "sealed" and "closed" are never both true. A sealed stream's "updated" column holds the
-- time of the seal.
alter table streams add column sealed boolean not null default false;
