-- Version 3 adds sealed streams. This file sorts first within the version, because streams
-- must be locked before other tables.

-- A sealed stream is never closed, and its "updated" column holds the time of the seal.
alter table streams add column sealed boolean not null default false;
