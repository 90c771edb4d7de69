// Package sqlitebacklog implements [backlog.Store] and [backlog.TaskStore] on a
// SQLite database, for single-process deployments.
//
// This package is not part of the supported Go API and may change in any release.
//
// # Durability
//
// The database uses a write-ahead log (WAL) with synchronous=FULL. Every commit is
// flushed before it is acknowledged or announced, so it survives a crash or power loss
// and its sequence numbers are never reused. The usual setting with a WAL,
// synchronous=NORMAL, could lose the newest commits. Concurrent publishes share one
// commit, and therefore one flush. Where fdatasync is available, [Open] makes SQLite use
// it. That setting applies to the whole process.
//
// # Concurrency
//
// One connection performs all writes. Reads use other connections, each in its own
// snapshot. The file PATH.lock keeps a second process from opening the database. On Linux
// the database file is locked too, in case the lock file has been deleted or the second
// process opens the database through a hard link.
//
// The WAL (PATH-wal) is checkpointed between transactions at about 16 MiB. Active readers
// can delay a checkpoint and let the WAL grow. At about 64 MiB the store briefly waits
// for the readers to finish, so the WAL exceeds that size only if an external program
// keeps a read transaction open. To back up an open database, run sqlite3 PATH ".backup
// COPY"; a plain file copy misses the WAL.
//
// # Failures
//
// The database needs no repair after a crash. Retention uses the system clock, so setting
// the clock forward expires data early, and setting it back keeps data longer. Other
// failures are logged once and handled as follows:
//
//   - Disk full: publishes fail with [backlog.ErrDiskFull] until space is freed. Reads
//     continue. On Linux, they fail while a reserve remains, so that retention, closes,
//     revocations and workers continue too.
//   - I/O error during COMMIT: the transaction is retried once. If the retry fails while
//     writing, nothing was stored. If it fails while flushing, the outcome is unknown.
//   - Database, WAL or lock file removed, moved or replaced: the transaction in flight
//     has an unknown outcome, and writes and pings fail until the store is reopened.
//     Close leaves any replacement files untouched.
//   - Write lock held by another process: once a write has timed out, pings fail until
//     the lock is released.
//   - Corruption: operations that need the affected pages fail, as do all later pings.
//
// # Bus
//
// The [Bus] delivers commits to the in-process hub, which fans them out to subscribers.
// Ephemeral frames go through the same transactions as durable frames, so that both kinds
// are delivered in order. An ephemeral frame normally writes nothing to the database.
package sqlitebacklog
