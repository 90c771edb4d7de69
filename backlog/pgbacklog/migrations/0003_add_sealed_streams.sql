-- Version 3 adds sealed streams, which keep their frames but accept no new ones. This file
-- is named so that it runs before the other 0003 files, because the migration must lock
-- the streams table before any other table.

-- "sealed" and "closed" are never both true. A sealed stream's "updated" column holds the
-- time of the seal.
alter table streams add column sealed boolean not null default false;
