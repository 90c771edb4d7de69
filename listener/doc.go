// Package listener manages a replica's single LISTEN connection and turns PostgreSQL
// notifications into announcements. [Listener] owns the connection, [Bus] verifies and
// decodes notifications, and [Poll] replaces both where LISTEN is unavailable.
//
// # Concurrency
//
// Only the goroutine of [Listener.Run] uses the connection. It is never pooled, because
// a pooled connection would deliver notifications to its next borrower. Other goroutines
// update the set of notify channels under a mutex and interrupt the read, which keeps
// the connection usable and loses no data.
//
// The listener listens on a notify channel while a caller holds a reference to the
// channel ([Listener.Ensure]) or a [Consumer] is attached to it ([Listener.Attach]).
//
// Consumers run on the listener's goroutine and must not block: a session that stops
// reading fills the server's notification queue, holds back vacuum and eventually fails
// every NOTIFY in the cluster.
//
// # Connection lifecycle
//
// A [backlog.ListenSession] lasts from a successful LISTEN until the first error of any
// kind on that connection.
//
//  1. Connect. Each attempt resolves DNS again and tries every host in the URL. Servers
//     in recovery are rejected because they deliver no notifications. Session settings
//     override the role's defaults.
//  2. LISTEN. PostgreSQL delivers notifications only for transactions that commit after
//     LISTEN, so consumers learn of the session first and then read missed frames from
//     the table.
//  3. Probe. On the first connection, a test NOTIFY through the publishers' URL must
//     arrive before the session starts. If it commits but does not arrive, Run returns a
//     [ProbeError]. On later connections a failed probe is only logged.
//  4. Serve. Periodic pings detect half-open connections, demoted servers and lost
//     LISTEN registrations.
//  5. Reconnect, at first within milliseconds and then with jittered exponential
//     backoff.
//
// # Authentication
//
// Any role that can connect to a database can NOTIFY in it. The [Authenticator] accepts
// an envelope (a signed NOTIFY payload) only if the signature is valid, the PID in the
// envelope matches the sender's, and the envelope is not a replay. Other notifications
// are counted and trigger at most one resync per second.
//
// # Ephemeral frames
//
// An ephemeral frame exists only in its announcement, so its loss must be reported. The
// Bus calls the sink's OnMissed whenever it drops data that could have been one: after a
// buffer overflow, an unknown envelope version or entry kind, a key that could not be
// loaded, or an incomplete split entry. Proven forgeries do not trigger OnMissed.
package listener
