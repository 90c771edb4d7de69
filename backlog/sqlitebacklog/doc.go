// Package sqlitebacklog implements [backlog.Store] and [backlog.TaskStore] on an embedded
// SQLite database, for single-process deployments.
//
// # Durability
//
// The database uses a write-ahead log (WAL) with synchronous=FULL. Every commit is
// flushed before it is acknowledged or announced, so it survives a crash or power loss
// and its sequence numbers are never reused. synchronous=NORMAL, the usual choice with a
// WAL, could lose the newest commits. Group commit amortizes the flush. [Open] enables
// fdatasync where available, for the whole process.
//
// # Concurrency
//
// One connection performs all writes. Reads use other connections, each in its own
// snapshot. The file PATH.lock keeps a second process from opening the database. On
// Linux the database file is locked too, which covers hard links and a deleted lock
// file.
//
// The WAL (PATH-wal) is checkpointed between transactions at about 16 MiB. Active
// readers can make it grow further; at about 64 MiB the store briefly waits for them, so
// only a long-running external reader makes it exceed that. To back up an open database,
// run sqlite3 PATH ".backup COPY"; a plain file copy misses the WAL.
//
// # Failures
//
// A crash needs no repair, and a clock step never expires data early. Other failures are
// logged once and handled as follows:
//
//   - Disk full: publishes fail with [backlog.ErrDiskFull] until space is freed. Reads
//     continue.
//   - I/O error during COMMIT: the transaction is retried once. If that also fails, the
//     outcome is unknown after a flush error; after a write error nothing was stored.
//   - Database, WAL or lock file removed, moved or replaced: the transaction in flight
//     has an unknown outcome, and writes and pings fail until the store is reopened.
//     Close leaves any replacement files untouched.
//   - Write lock held by another process: once a write has timed out, pings fail until
//     the lock is released.
//   - Corruption: operations that need the affected pages fail, as do all later pings.
//
// # Bus
//
// The [Bus] delivers commits to the in-process hub. Ephemeral frames go through the same
// transactions as durable ones, which keeps them in order, but normally write nothing.
package sqlitebacklog
