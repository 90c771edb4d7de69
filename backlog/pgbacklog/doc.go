// Package pgbacklog implements [backlog.Store] on PostgreSQL 15 and later.
//
// Publishing is implemented by SQL functions (see the functions directory), which
// applications can also call in their own transactions. A frame's row, sequence number
// and NOTIFY commit together. Package listener receives the notifications.
//
// # Writing
//
// Publications that arrive while a transaction is in flight share the next one (group
// commit). A stream locked by another transaction gets a separate queue, its lane, so
// that it does not delay other streams. Atomic batches and closes run in their own
// transactions.
//
// # Reading
//
// Load and ReadPage each use one statement, so stream state, frames and the server's
// origin come from the same snapshot. A result from a standby or an unexpected origin is
// discarded, and the pools reconnect. Frames are read only by (stream_id, sequence),
// because no ordering across streams matches commit order.
//
// # Retention
//
// The replayable range is computed from the policies at read time. Rows outside it are
// kept for a grace period so that established subscriptions can finish. Publishing trims
// busy streams, and a background janitor, on one replica at a time, trims the rest.
//
// # Lifecycle
//
// [Migrate] creates or upgrades the schema. [Open] connects and validates it.
// [Store.Run] runs the background work, and [Store.Close] closes the pools after Run has
// returned.
package pgbacklog
