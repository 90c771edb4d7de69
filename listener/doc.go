// Package listener manages a replica's single LISTEN connection and turns PostgreSQL
// notifications into announcements, which are messages that describe a change to a stream.
// [Listener] owns the connection, [Bus] verifies and decodes notifications, and [Poll]
// replaces both where LISTEN is unavailable.
//
// This package is not part of the supported Go API and may change in any release.
//
// # Concurrency
//
// Only the goroutine of [Listener.Run] uses the connection. The connection is never
// returned to a pool, because the pool's next user would receive its notifications.
//
// Each notify channel has one [Consumer], which is set before Run ([Listener.Attach]).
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
//  2. Probe. On the first connection, a test NOTIFY is sent through the database URL that
//     publishers use. The notification must arrive before the session starts. If the
//     NOTIFY commits but the notification does not arrive, Run returns a
//     [ProbeError]. On later connections a failed probe is only logged.
//  3. LISTEN. PostgreSQL delivers notifications only for transactions that commit after
//     LISTEN, so consumers must read earlier frames from the table. They do so once
//     they are told that the session has started.
//  4. Serve. Periodic pings detect half-open connections, demoted servers, lost
//     LISTEN registrations and notify channels that have new names.
//  5. Reconnect, at first within milliseconds and then with jittered exponential
//     backoff.
//
// # Authentication
//
// Any role can LISTEN and NOTIFY on a channel that it can name, so the names are secret
// (see Config.ListenSQL). In case one leaks, the [Authenticator] accepts an
// envelope (a signed NOTIFY payload) only if the signature is valid, the PID in the
// envelope matches the PID of the PostgreSQL backend that sent it, and the envelope is not
// a replay. Other notifications are counted as rejected and cause the streams to be reread
// from the database, at most once per second.
//
// # Ephemeral frames
//
// An ephemeral frame exists only in its announcement, so its loss must be reported. The
// Bus calls OnMissed on its [backlog.Sink] whenever it drops data that could have
// contained an ephemeral frame. That happens if the buffer overflows, an envelope has an
// unknown version or an unknown kind of entry, a signing key cannot be loaded or has been
// replaced, or an announcement that spans several notifications arrives incomplete.
// Notifications that are known to be forged do not trigger OnMissed.
package listener
