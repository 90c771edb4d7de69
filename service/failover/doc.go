// Package failover lets the worker processes on a host share one Fanfare server, the hub,
// so that the host needs only one LISTEN connection. If the hub fails, each worker falls
// back to a local server that runs inside the worker process.
//
// A [Conn] is a gRPC connection for use with clientlib or the generated stubs. The hub is
// an ordinary server, usually on a Unix socket:
//
//	fanfare serve --store postgres://... --grpc unix:///run/fanfare/fanfare.sock --http off
//
// Workers find the hub through [Config.Hub] or, by default, an environment variable:
//
//	FANFARE_HUB=unix:///run/fanfare/fanfare.sock
//
// If neither is set, a worker uses its local server from the start. The same program
// therefore runs on hosts with and without a hub.
//
// # Failover
//
// If a hub is configured, a Conn starts on the hub and fails over when:
//
//   - it cannot connect within [Config.ConnectTimeout] ([Absent]);
//   - the connection breaks because the hub crashed, or because the hub or the worker
//     froze ([Lost]);
//   - a subscription gets no response within [Config.AckTimeout] ([NotAcknowledged]);
//   - the hub ends a subscription because the worker reads too slowly ([Evicted]).
//
// Once the local server is ready, it receives all new calls. Streaming calls on the hub end
// with UNAVAILABLE. Clients that resume from their last position, as clientlib does, miss
// no durable frames. They may miss ephemeral frames, which clientlib reports with a Gap.
//
// The Conn stays on the local server until [Conn.ReturnToHub] is called, so an unstable
// hub causes only one failover per worker.
//
// Other errors do not cause a failover. A hub that shuts down gracefully is usually being
// restarted, so calls wait up to [Config.RestartWait] for it to return. A rejected request,
// or a call that reaches the maximum RPC lifetime, does not indicate a faulty hub. If the
// hub reports that the database is unavailable, a local server would not help, and its
// extra connections would slow the database's recovery.
//
// # Tokens
//
// A local server cannot check tokens, so by default a Conn refuses calls that carry one. Set
// [Config.SendsOwnToken] if the token is the worker's own, or [Config.HubOnly] if the worker
// passes on its users' tokens.
//
// # Database connections
//
// When a hub crashes, all its workers need PostgreSQL connections at once. To avoid
// exhausting the connection limit, their local servers start one at a time, and only while
// at least 10% of the connection slots (and no fewer than five) remain free. If the local
// server cannot start, calls fail with an UNAVAILABLE error that describes both the hub's
// and the local server's failure. Later calls try the hub again.
//
// In pg_stat_activity, a local server's LISTEN connection has the application_name
// fanfare-listen/local:HOST-PID; see [Config.Instance].
//
// # Calls in flight
//
// A unary call that could not be sent to the hub goes to the local server transparently. A
// call that was already sent fails with UNAVAILABLE, and its outcome is unknown. Publish
// or enqueue with an idempotency key and retry, as clientlib does. The keys are stored in
// the database, so the local server recognizes what the hub has already stored.
package failover
