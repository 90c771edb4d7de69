// Package hub fans out the frames of each stream to its subscriptions. It receives
// announcements (notifications of new frames, closes and seals) from a [Bus], reads rows
// through a [Reader], and encodes each frame once for all subscribers. It depends on
// neither gRPC nor SQL.
//
// Create a hub with [New], register it as the bus's [backlog.Sink], start [Hub.Run], and
// call [Hub.Subscribe] for each subscriber.
//
// Three terms come from package backlog. A listen session is one uninterrupted
// connection of the bus. An origin identifies a database history and changes on
// failover. A stream epoch lasts from a stream's first frame to its close, after which
// sequences restart at 1.
//
// # Tails and cursors
//
// A stream is resident (in memory) while it has subscriptions, and for [Config.Linger]
// afterward. A resident stream has a tail: a bounded window of its newest frames. A
// subscription is a cursor into the tail, not a queue, so it costs a few hundred bytes
// however far it falls behind. The behavior of [Subscription.TryNext] depends only on where
// the cursor is (the head is the newest frame):
//
//	before the window  read a page from the store, shared between subscriptions
//	inside the window  return the encoded frames
//	at the head        return CaughtUp once, then wait or report that the stream ended
//
// The window drops a frame once no subscription has needed it for 30 to 60 seconds.
//
// Replay and live delivery run the same code, so there is no handover in which a frame
// could be lost or repeated. A new subscription's [Start] determines only where its cursor
// begins.
//
// # Invariants
//
//  1. The store is the source of truth. An announced durable frame is appended only if
//     it directly follows the tail's head, in the same stream epoch and from the same
//     origin. Duplicates are ignored. Any other announcement is held (buffered) until it
//     can be checked against a store read that started after the announcement arrived.
//  2. A stream becomes resident, and so receives announcements, before it is first read.
//     A load or refresh (see Reads below) is applied only if the listen session stayed
//     active throughout the read. Every commit is therefore either visible to that read
//     or announced afterward.
//  3. Every load or refresh compares the tail's head with the store. A mismatch means
//     that the database lost commits or the stream was replaced, and subscribers get a
//     [Gap]. After a change of origin, nothing is appended until this comparison is done.
//     Otherwise a frame from the new origin could become the head, and the comparison
//     would succeed even if earlier frames had been lost.
//  4. A subscription's start position is resolved by a load that began after the call
//     to Subscribe. The tail may lag the store, so it is used only as a source of frames.
//     The load determines where the head is, whether a position is valid, and whether
//     the stream is closed or sealed.
//  5. Ephemeral frames are never lost silently. The subscriber gets a [Gap] or
//     [ErrSlowSubscriber].
//  6. Memory for frames is bounded whatever clients do. The hub limits the size of each
//     tail, each load and each stream's held announcements. It also limits the total
//     size of all tails and parked reads, and of all pages; see [Config].
//  7. A subscription never delivers a durable frame that does not follow its cursor, unless a
//     Gap has moved the cursor. Delivery checks each frame, and panics otherwise.
//
// # Reads
//
// The hub reads the store in four ways. Loads, refreshes and checks batch many streams
// into one query.
//
//	load     updates a tail and resolves the start positions of new subscriptions
//	refresh  updates a tail after a held announcement, a Hub.Resync call or a reconnect
//	check    finds changes whose announcement was lost, once per ResyncInterval
//	page     fetches frames older than the window
//
// One load runs at a time. Subscriptions that arrive during a load share the next one,
// which begins as soon as that load ends. A stream has one load or refresh at a time: a load
// usually replaces a refresh, and a refresh waits for a load. Resident streams that need no old
// frames are therefore loaded first, in a query of their own.
//
// Old frames may be on a slow disk, so the store may omit them from a load, and may end a page
// early. Pages are read round-robin by stream, so a slow replay cannot hold up the others for long.
//
// A page can be reused for five seconds after its read, by any subscription whose cursor is
// inside it. A replay that consists of many short subscriptions, as over SSE, therefore reads
// each frame about once. A page is not reused if its frames are known to be trimmed, if the
// stream has closed or reopened since the read, or if the listen session has ended. Unused
// pages count against [Config.MaxPageBytes] and are evicted first.
//
// # Ephemeral frames
//
// An ephemeral frame is not stored and exists only in its announcement. The announcement
// also identifies the frame's predecessor, which is the last durable frame published before
// it. The tail queues ephemeral frames separately from the window. A subscription receives
// an ephemeral frame when the cursor reaches that frame's predecessor. Ephemeral frames
// never advance the position. A subscription skips ephemeral frames that arrived before it
// started, or that precede the head at its start. It can receive one that was still in transit.
// If the tail must evict an ephemeral frame that a subscription still
// needs, the subscription ends with [ErrSlowSubscriber].
//
// An outage is any event in which announcements may have been lost: a new listen session or
// a call to [Hub.OnMissed]. The refresh that follows an outage shows whether the stream has
// ever carried an ephemeral frame. If so, a marker for the outage is queued among the
// ephemeral frames and delivered as a Gap with the reason [GapEphemeralMaybeMissed].
// On such a stream, that Gap also precedes every Gap that moves a subscription to another
// tail, because the move can skip whole epochs.
//
// A read can return a durable frame, a close or a seal before the announcement of an earlier
// ephemeral frame has arrived. To preserve commit order, the hub parks the whole result until
// its last event is announced. This applies only to streams that carry ephemeral frames. After a
// second or an outage, the hub queues an outage marker and applies the result anyway.
//
// # Tail states
//
// A stream has no tail until its first load, and holds all announcements until then.
// After that, each of its tails has one tailState. The file state.go lists the states and
// every transition between them.
//
// Only the store says which epoch follows a close. If a stream is opened, closed and reopened
// between two reads, the second read returns the missed epoch as [backlog.Loaded.NextEpoch].
// The waiting subscriptions get its frames and then [Closed], or a [Gap] if it is gone.
//
// # Concurrency
//
// [Hub.Run] owns the loader, refresher, checker, scheduler, sweeper and page reader
// goroutines, and those that wake subscriptions in turns (see package turns).
// Subscribe starts a goroutine only while there is no listen session. That
// goroutine exits after [Config.ListenTimeout] or [Subscription.Close] at the latest. The
// bus calls the Sink methods from its own goroutine.
//
//	Hub.mu     guards the stream map, reference counts and the idle list
//	stream.mu  guards one stream with its tails, pages and subscriptions
//
// At most one of these locks is held at a time. The mutexes of streamQueue, pageQueue and
// pageCache are leaf locks: they may be acquired under stream.mu, but no other lock is
// acquired under them. The bus, the store and [Subscription.SetWake] callbacks are never
// called with a lock held. A method whose name ends in Locked requires the caller to hold
// stream.mu. If the method belongs to a queue or to pageCache, it requires that type's own
// mutex instead.
//
// A panic while a read or an announcement is applied, or while a subscription is read, ends only
// that stream's subscriptions; see stream.containPanic.
//
// # Non-goals
//
// The hub does not limit the number of subscriptions, disconnect slow subscribers that
// can still catch up, authenticate announcements, or write to the store.
package hub
