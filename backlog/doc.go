// Package backlog defines Fanfare's data model (streams, frames, positions and limits)
// and the [Store] interface.
//
// This package is not part of the supported Go API and may change in any release.
//
// It depends on no database driver or wire format. Packages pgbacklog and sqlitebacklog
// implement Store, and backlogtest is their conformance suite.
//
// # Positions
//
// A stream's frames are numbered 1, 2, 3, … in commit order. A [Position] pairs the
// sequence number with an epoch because numbers can be reused: a closed stream restarts
// from 1 on the next publish, and a database that loses its newest commits (after a
// restore, or promotion of a lagging standby) assigns their numbers again.
//
// A position's epoch is the XOR of two values. The stream epoch is chosen at random when
// the stream is created or reopened. The origin identifies the database history in which
// the frame was written. It changes after a restart, failover or restore, and is stored
// with the frame. Stored positions therefore stay valid across a restart or lossless
// switchover, while a reused sequence number gets a different epoch.
//
// For example, a client has received the frame at position 41-7 (epoch 41, sequence 7). The
// database is restored to frame 5 and two more frames are published, so frame 7 now has
// position 99-7. When the client resumes from 41-7 it gets a gap instead of silently
// missing those two frames.
package backlog
