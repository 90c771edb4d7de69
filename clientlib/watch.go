package clientlib

import (
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Prefix selects the streams of a channel whose scopes start with ScopePrefix. No character is
// special, not even "*". An empty ScopePrefix selects the whole channel.
type Prefix struct{ Channel, ScopePrefix string }

// String returns the quoted channel and prefix, for display.
func (p Prefix) String() string { return strconv.Quote(p.Channel) + " " + strconv.Quote(p.ScopePrefix) }

// MapEntry is the newest stored frame of one stream.
type MapEntry struct {
	*Frame
	// Scope includes the prefix.
	Scope string
	// StreamEpoch changes when the stream is reopened, which restarts its sequence numbers. Unlike
	// the position's epoch, it survives a restart of the database. While it stays the same, the
	// difference between two sequence numbers counts the frames in between, such as unread messages.
	StreamEpoch uint64
}

// MapUpdate is a value yielded by [Client.Watch].
type MapUpdate struct {
	// Entries is the current map, by scope. Do not modify it. It is reused for the next update, so
	// pass only a copy (maps.Clone) to another goroutine.
	Entries map[string]MapEntry
	// Changed and Removed hold the scopes that differ from the previous update, in no particular order.
	// In the first update, every scope has changed.
	Changed, Removed []string
	// Live is false while Entries may be out of date, because the watch is reconnecting or the server
	// cannot reach its database.
	Live bool
}

// Watch follows the newest stored frame of every stream under a prefix. It yields the whole map, which
// reflects every publish that was acknowledged before the loop began, and then what has changed
// since the previous update, including Live. A stream is removed when it is closed, and within 30
// seconds after it has expired or has lost its last frame. Ephemeral frames are ignored.
//
// A watch may skip frames, above all if the loop is slow. After a reconnect it loads the map again, and
// yields the difference. One of the token's subscribe patterns must cover the whole prefix.
//
// Iteration stops after the first error. Errors and retries are as for [Client.Subscribe], and
// repeated failures are logged as for [Client.Work]. If more than 10,000 streams have a frame, or
// those frames exceed 16 MiB, the error has the reason LIMIT_REACHED. Each watch is an RPC of its
// own, even with [WithSession].
func (c *Client) Watch(ctx context.Context, prefix Prefix) iter.Seq2[MapUpdate, error] {
	return func(yield func(MapUpdate, error) bool) {
		m := liveMap{pending: map[string]MapEntry{}}
		retry := c.newRetryPolicy()
		retry.background = true // the loop sees no failures before its first map
		var reader sync.WaitGroup
		defer reader.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		wake, failed := make(chan struct{}, 1), make(chan error, 1)
		reader.Go(func() {
			failed <- c.watch(ctx, prefix, retry, func(event WatchEvent) bool {
				m.handle(event)
				select {
				case wake <- struct{}{}:
				default:
				}
				return true
			})
		})
		for {
			select {
			case <-wake:
				if update, differs := m.take(); differs && ctx.Err() == nil && !yield(update, nil) {
					return
				}
			case err := <-failed:
				yield(MapUpdate{}, err)
				return
			}
		}
	}
}

// liveMap merges changes until the application takes them, so that a slow loop skips frames instead of
// lagging by whatever the transport buffers.
type liveMap struct {
	mu sync.Mutex
	// entries and wasLive are as of the last update. Only take changes them.
	entries       map[string]MapEntry
	wasLive, live bool
	// pending holds the changes since then, with a nil Frame for a removal. loading holds the set of a
	// new RPC until it is complete.
	pending, loading map[string]MapEntry
}

func (m *liveMap) handle(event WatchEvent) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.live = event.Listening; event.Connecting {
		m.loading = make(map[string]MapEntry, len(m.entries))
	}
	changes := m.pending
	if m.loading != nil {
		changes = m.loading
	}
	for _, change := range event.Changes {
		if change.Frame == nil && m.entries[change.Scope].Frame == nil {
			delete(changes, change.Scope)
		} else {
			changes[change.Scope] = change
		}
	}
	if m.loading != nil && event.Confirm != nil {
		m.pending, m.loading = m.loading, nil
		for scope := range m.entries {
			if _, exists := m.pending[scope]; !exists {
				m.pending[scope] = MapEntry{}
			}
		}
	}
}

func (m *liveMap) take() (update MapUpdate, differs bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.entries == nil && len(m.pending) > 0 { // the first set has no removals, and need not be copied
		update.Changed = slices.AppendSeq(make([]string, 0, len(m.pending)), maps.Keys(m.pending))
		m.entries, m.pending = m.pending, nil
	}
	for scope, entry := range m.pending {
		switch old, existed := m.entries[scope]; {
		case entry.Frame == nil && existed:
			delete(m.entries, scope)
			update.Removed = append(update.Removed, scope)
		case entry.Frame != nil && (!existed || old.Position != entry.Position):
			m.entries[scope] = entry
			update.Changed = append(update.Changed, scope)
		}
	}
	update.Entries, update.Live = m.entries, m.live
	differs = len(update.Changed)+len(update.Removed) > 0 || m.live != m.wasLive
	m.pending, m.wasLive = map[string]MapEntry{}, m.live
	return update, differs
}

// WatchEvent is a value yielded by [Client.WatchEvents].
//
// Experimental: this type serves Fanfare's own servers, and may change in any release.
type WatchEvent struct {
	// Connecting is true before each RPC, which sends the whole set again.
	Connecting bool
	// Changes holds a nil Frame for each removal.
	Changes []MapEntry
	// Confirm is not nil if Changes completes a set. Calling it asks for another such event, which
	// reflects everything that was acknowledged before the call. That event may follow Connecting.
	Confirm func(context.Context)
	// Listening is true while the set is complete and current.
	Listening bool
	// Interrupted is not nil if an RPC has failed.
	Interrupted *Interrupted
}

// confirmTimeout limits a ConfirmWatch RPC, which needs no database.
const confirmTimeout = 3 * time.Second

var errUnconfirmed = errors.New("watch could not be confirmed")

// WatchEvents is like [Client.Watch], but keeps no map.
//
// Experimental: this method serves Fanfare's own servers, and may change in any release.
func (c *Client) WatchEvents(ctx context.Context, prefix Prefix) iter.Seq2[WatchEvent, error] {
	return func(yield func(WatchEvent, error) bool) {
		if err := c.watch(ctx, prefix, c.newRetryPolicy(), func(e WatchEvent) bool { return yield(e, nil) }); err != nil {
			yield(WatchEvent{}, err)
		}
	}
}

// watch repeats the Watch RPC until it fails permanently, or until handle returns false.
func (c *Client) watch(ctx context.Context, prefix Prefix, retry retryPolicy, handle func(WatchEvent) bool) error {
	if e := validateStrings("", stringField{"channel", prefix.Channel}, stringField{"scope_prefix", prefix.ScopePrefix}); e != nil {
		return e
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if !c.spawn(ctx, func(ctx context.Context) { <-ctx.Done(); cancel(context.Cause(ctx)) }) {
		return ErrClosed
	}
	stopped := false
	emit := func(event WatchEvent) bool {
		if ctx.Err() == nil && !handle(event) {
			stopped = true
			cancel(nil)
		}
		return ctx.Err() == nil
	}
	for emit(WatchEvent{Connecting: true}) {
		call := watchCall{client: c, retry: &retry, emit: emit}
		replica, err := runServerStream(ctx, &retry, c.stub.Watch, &fanfarev1.WatchRequest{Channel: prefix.Channel, ScopePrefix: prefix.ScopePrefix}, call.handle)
		if ctx.Err() != nil || errors.Is(err, errUnconfirmed) {
			continue
		}
		e := toError(err)
		delay, permanent := retry.onFailure(e)
		if permanent {
			return e
		}
		if retry.tryOtherReplica(e, replica) {
			delay = 0
		}
		c.telemetry.recordInterruption(e)
		retry.logFailure("watch interrupted", e, delay, "prefix", prefix.String())
		emit(WatchEvent{Interrupted: &Interrupted{Err: e, RetryIn: delay}})
		sleep(ctx, delay)
	}
	if stopped {
		return nil
	}
	return cancelError(ctx)
}

// watchCall is the state of one Watch RPC.
type watchCall struct {
	client            *Client
	retry             *retryPolicy
	emit              func(WatchEvent) bool
	synced, listening bool
}

func (w *watchCall) handle(_ context.Context, call *movableCall, response *fanfarev1.WatchResponse) error {
	event := WatchEvent{Changes: make([]MapEntry, len(response.GetChanges()))}
	for i, change := range response.GetChanges() {
		event.Changes[i] = MapEntry{Scope: change.GetScope(), StreamEpoch: change.GetStreamEpoch()}
		if frame := change.GetFrame(); frame != nil {
			event.Changes[i].Frame = frameFromProto(frame)
		}
	}
	if w.synced && len(event.Changes) > 0 { // every RPC sends a set, so only a later change is progress
		w.retry.onProgress()
	}
	if status := response.GetStatus(); status != nil {
		w.listening = status.GetListening()
		call.setHealthy(w.listening)
	}
	if synced := response.GetSynced(); synced != nil {
		w.retry.onAccepted()
		w.synced, w.listening = true, w.listening || !w.synced
		event.Confirm = func(ctx context.Context) { w.client.confirmWatch(ctx, call, synced.GetWatchId()) }
	}
	event.Listening = w.listening
	w.emit(event)
	return nil
}

// confirmWatch asks the call's replica for another Synced. If a proxy has chosen another replica, or
// the request fails, it restarts the call, whose first Synced then serves the same purpose.
func (c *Client) confirmWatch(parent context.Context, call *movableCall, id string) {
	ctx, cancel := context.WithTimeout(parent, confirmTimeout)
	defer cancel()
	route := &route{}
	if replica := call.route.replica.Load(); replica != nil {
		route.target = replica.address
	}
	auth := authState{tokens: &c.tokenCache}
	var response *fanfarev1.ConfirmWatchResponse
	if ctx, err := auth.authorize(ctx); err == nil {
		response, _ = c.stub.ConfirmWatch(route.attach(ctx), &fanfarev1.ConfirmWatchRequest{WatchId: id})
	}
	if !response.GetFound() && parent.Err() == nil {
		call.cancel(errUnconfirmed)
	}
}
