// Package livemap keeps the newest frame of every stream under a scope prefix, in one copy that all
// watchers of the prefix share.
//
// A [Set] holds the copies of a process and their memory budget. Each [Copy] has a goroutine that runs
// a feed, which keeps the copy current. In a replica the feed is a [StoreFeed]. In the SSE handler it
// is an upstream Watch call. A copy holds each change in the encoding that its watchers send, and is
// dropped with its last watcher.
//
// A copy can lag, so a new [Watcher] waits for a check that began after it arrived. Watchers that
// arrive during a check share the next one.
//
// A change does no work for each watcher. It only moves its stream to the end of a list. When a
// watcher reads, it marks the streams that have moved since its last read, and takes the marked ones in
// rotation. A slow watcher thus skips frames, holds two bits for each stream, and starves no stream.
//
// Lock Set.mu before Copy.mu.
//
// This package is not part of the supported Go API and may change in any release.
package livemap
