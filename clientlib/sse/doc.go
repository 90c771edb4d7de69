// Package sse serves Fanfare streams to browsers as server-sent events (WHATWG HTML,
// section 9.2). A [Handler] is an http.Handler that subscribes through a
// [clientlib.Client].
//
// The protocol and the API are stable, except for the declarations that are marked as experimental.
// Those serve Fanfare's own servers, and may change in any release.
//
// # Requests
//
//	GET /v1/events/{channel}/{scope}            percent-encoded; write a slash as %2F
//	GET /v1/events?channel=CHANNEL&scope=SCOPE  scope defaults to the empty scope
//	GET /v1/events?stream=S&stream=S&…          up to 50 streams
//
// S is CHANNEL/SCOPE. Percent-encode each name, then encode the result as a query value:
//
//	'stream=' + encodeURIComponent(encodeURIComponent(channel) + '/' + encodeURIComponent(scope))
//
// Delivery resumes after the position in the Last-Event-ID header or the lastEventId
// parameter. If the request has neither, at most one of these parameters selects the
// start:
//
//	after=POSITION   after the given position
//	last=N           up to N of each stream's newest frames
//	from=oldest      the entire backlog (the default)
//	from=live        new frames only
//
// The forms after.N, last.N and from.N override these for the N-th stream, counted from 0 in
// URL order.
//
// POSITION is EPOCH-SEQUENCE. For several streams it is a comma-separated list with one
// position per stream, in URL order. A position from another epoch produces a gap. A
// request for a closed stream normally waits for the stream to reopen. It does not wait if
// its position is in the epoch that was closed most recently. While it waits, its id is the
// stream's head, which has sequence 0 and stays valid when the stream reopens.
//
// These parameters make the client a member of streams while it is connected, if
// [Grant.Presence] allows it. The response starts only when the joins are confirmed.
//
//	join=INFO        join every stream; INFO may be empty
//	join.N=INFO      join the N-th stream, counted from 0 in URL order
//	member=NAME      the member's name, unless the credential determines it
//
// # The event stream
//
// The response starts only when all streams are subscribed, so once the client has
// received the first byte, it cannot miss a newly committed frame. The response begins
// with a retry: field and one fanfare.subscribed event per stream. The first of those
// events carries the initial id.
//
// Each frame is one event. A durable frame's id is the position to resume from. An
// ephemeral frame has no id and leaves lastEventId unchanged.
//
// With format=plain, the default for one stream, the event type is the frame's event
// type (or "message") and the data is the payload, with CRLF and CR converted to LF. A
// frame that SSE cannot carry is sent as JSON in a fanfare.frame event. That applies if:
//
//   - the payload is not UTF-8, or contains U+0000; or
//   - the event type contains a line break or U+0000, starts with "fanfare.", or is
//     "open" or "error", which EventSource reserves.
//
// With format=json, and always for several streams, each frame is a "message" event
// whose data is one line of JSON:
//
//	{"stream": {"channel": "orders", "scope": "7"}, "position": "5-12", "payload": "…",
//	 "content_type": "text/plain", "event_type": "placed", "headers": {"name": "value"},
//	 "created": "2026-01-02T15:04:05.123456Z"}
//
// An ephemeral frame has "ephemeral": true and no position. A payload that is not UTF-8
// is sent as payload_base64 (RFC 4648, section 4, padded). Empty fields other than the
// payload are omitted.
//
// Control events have JSON data. Positions and sequence numbers are strings.
//
//	fanfare.subscribed {"stream", "resumed", "trimmed"}
//	                   resumed is true if delivery continues from a position without a
//	                   gap. trimmed is true if the stream's first frames were deleted.
//	fanfare.gap        {"stream", "reason", "requested", "oldest", "head", "resume_after"}
//	                   Frames are missing. reason is TRIMMED, EPOCH_CHANGED, AHEAD or
//	                   EPHEMERAL_MAYBE_MISSED; treat other values as data loss. The
//	                   event has an id if the position changed.
//	fanfare.caught_up  {"stream", "position"}
//	                   The backlog has been replayed.
//	fanfare.status     {"stream", "listening"}
//	                   While listening is false, durable frames are delayed and
//	                   ephemeral frames may be missed.
//	fanfare.closed     {"stream", "last", "sealed"}
//	                   The stream was closed or sealed. The response ends once all its
//	                   streams have ended. For a seal, the event's id has ".sealed" after
//	                   the stream's position, and a reconnect with that id omits the
//	                   stream.
//	fanfare.heartbeat  {"interval_ms", "retry_in_ms", "expires_in_ms"}
//	                   Sent only with heartbeat=event. expires_in_ms is the time left
//	                   until the credential expires, and is omitted if it never does.
//	fanfare.reconnect  {"reason", "retry_in_ms"}
//	                   The response ends and EventSource will reconnect. reason is
//	                   DRAINING, MAX_CALL_AGE, TOKEN_EXPIRED, LIMIT_REACHED or
//	                   UNAVAILABLE; treat other values the same way. After a revocation,
//	                   the event also has "metadata": {"revoked": "true"}.
//
// # Independent streams
//
// With per_stream=true, a stream may be listed more than once, the format is JSON, and every
// event that has "stream" also has "index", the stream's place in the URL. fanfare.subscribed
// also has "position", the resolved start, and "ephemeral": true if the stream has carried
// ephemeral frames.
//
// An id has a position for every stream. A client that tracks positions itself can add event_ids=false.
//
// A stream that is invalid or forbidden, or that fails at any time, ends with this event
// while the others continue:
//
//	fanfare.error      {"stream", "index", "code", "reason", "message", "field"}
//	                   The reasons PERMISSION_DENIED and INVALID_FIELD are permanent. After
//	                   LIMIT_REACHED or UNAVAILABLE, request the stream again later.
//
// The response ends when every stream has had fanfare.closed or fanfare.error, and is never
// 204. A 401 or a malformed request still fails as a whole.
//
// # Watches
//
//	GET /v1/watch?channel=CHANNEL&prefix=PREFIX  repeat the pair for up to 50 watches
//
// A watch follows the newest frame of every stream under a scope prefix; see [clientlib.Client.Watch]
// and [Config.AuthorizeWatch]. Each response sends every set again, so events have no id. The only other
// parameters are heartbeat and reconnect. The watches are independent, and these events have their "index":
//
//	message            A frame as with format=json, plus "stream_epoch". It replaces the stream's entry.
//	fanfare.removed    {"stream"}
//	fanfare.synced     {"channel", "prefix"}
//	                   The set is complete, and replaces that of an earlier response.
//	fanfare.status     {"channel", "prefix", "listening"}
//	fanfare.error      {"channel", "prefix", "code", "reason", "message", "field", "retry_in_ms"}
//	                   The watch has ended. Request it again only if there is a retry_in_ms.
//
// # Heartbeats
//
// A client may say why it is back with reconnect=CAUSE,STALE_MS,FAILED_FETCHES, which only
// [Config.SubscriptionLogger] receives.
//
// By default (heartbeat=comment), an idle connection gets a comment at each heartbeat
// interval. EventSource hides comments, so a script cannot tell an
// idle connection from a dead one.
//
// With heartbeat=event, fanfare.heartbeat is sent at the start and then at every interval,
// even while frames are flowing. If none arrives for two or three intervals, reconnect
// with the last event id. EventSource also hides the retry: field, so the heartbeat
// repeats its value as retry_in_ms. A script can then allow for the reconnect delay.
//
// # Status codes
//
// EventSource stops reconnecting after any status other than 200. A transient failure
// therefore gets a short 200 response with the request's Last-Event-ID, a retry: field
// and a fanfare.reconnect event. Other statuses are used only for permanent conditions:
//
//	204       all streams have ended, and the client has received all frames and seal events
//	400       invalid field, unknown query parameter, or an incomplete or oversized body
//	401       reason TOKEN_EXPIRED if a fresh token would work, else UNAUTHENTICATED
//	403       permission denied
//	404, 405  wrong path or method
//
// Error bodies are JSON with code, message and, where applicable, reason, field and
// retry_in_ms. With TOKEN_EXPIRED, wait for retry_in_ms before getting a new token.
//
// # Overload
//
// A handler starts at most 500 streams at a time, and at most 50 for one [Grant.Identity].
// Further requests wait their turn, without a response. After 30 seconds they are told to
// reconnect, with the reason UNAVAILABLE.
//
// # Ephemeral frames
//
// Ephemeral frames published while a client is disconnected are missed. A client that
// resumes with Last-Event-ID gets one EPHEMERAL_MAYBE_MISSED gap, whether or not it
// missed any. If the stream is known to carry ephemeral frames, the gap is sent at the
// start of the response. Otherwise it is sent just before the first ephemeral frame.
// Connected clients get the same gap when the handler has to resubscribe upstream.
//
// A client that reconnects to a lagging handler may receive an ephemeral frame twice. If
// that matters, put a unique ID in the payload.
//
// # Implementation
//
// For each stream, the handler keeps a relay: one upstream subscription that all of the
// stream's clients share, and that ends when the last of them disconnects. The relay encodes
// each event once and caches recent events in a ring buffer. Each client has a cursor into
// the ring rather than its own queue. A client whose position is not in the ring first reads
// the backlog in chunks called replay pages. Each page is fetched by a short-lived
// subscription and shared by clients at the same position. [Config] limits the memory used
// by rings and pages, and how long a stalled client may hold that memory. A ring also drops
// an event once no client has needed it for 30 to 60 seconds. A later page can put it back.
//
// A relay can lag behind the stream. Before a request uses an existing relay, the handler
// asks a server for the stream's newest position and waits until the relay has caught up
// to that position. This check is called a confirmation. Requests that arrive during a
// confirmation share the next one.
package sse
