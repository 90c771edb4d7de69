// Package pgbacklog implements [backlog.Store] on PostgreSQL 15 and later.
//
// This package is not part of the supported Go API and may change in any release.
//
// Publishing is implemented by SQL functions (see the functions directory), which
// applications can also call in their own transactions. A frame's row, sequence number
// and NOTIFY commit together. Package listener receives the notifications.
//
// # Writing
//
// Publications that arrive while a transaction is in flight share the next transaction
// (group commit). A stream locked by another transaction gets a separate queue, called a
// lane, so that it does not delay other streams. Each PublishBatch or CloseStream call runs
// in its own transaction.
//
// # Reading
//
// Load and ReadPage each use one statement, so stream state, frames and the server's
// origin come from the same snapshot. The origin is a number that changes when the
// database restarts, fails over or is restored. If a result comes from a standby or has an
// unexpected origin, the store discards it and reconnects its pools.
//
// Frames are read only by (stream_id, sequence). No column orders the frames of different
// streams by commit time, so a scan across streams could skip frames that commit late.
//
// # Names
//
// Every connection has the search_path pg_catalog, also behind a pooler; see package searchpath.
// Queries therefore qualify Fanfare's objects, and leave built-in names unqualified.
//
// # Retention
//
// Each read uses the retention policies to decide which frames can be replayed. Older frames
// are kept for a grace period so that replays in progress can finish. Busy streams are
// trimmed as part of publishing. Other streams are trimmed by the janitor, a background job
// that runs on one replica at a time. Each stream has an indexed time of its next cleanup, so
// the janitor reads only the streams that are due; see functions/45_cleanup.sql.
//
// # Lifecycle
//
// [Migrate] creates or upgrades the schema. [Open] connects and validates the schema.
// [Store.Run] runs the background work, and [Store.Close] closes the pools after Run has
// returned.
package pgbacklog
