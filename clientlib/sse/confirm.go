package sse

import (
	"context"
	"log/slog"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/clientlib"
)

// confirmUpToDate reports whether the request that owns cursor c may read from the relay.
// It returns true if the relay has received everything committed before the request
// arrived. It also returns true if the relay has failed, so that the request can report the
// error. Otherwise it queues c to be woken after a confirmation.
func (r *relay) confirmUpToDate(c *cursor) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if c.requestNumber <= r.confirmedThrough || r.err != nil {
		return true
	}
	if r.unconfirmed == nil {
		cancel, ok := r.handler.startTask(r.runConfirmations)
		if !ok {
			c.fail(errHandlerClosed)
			return false
		}
		r.unconfirmed = map[*cursor]struct{}{}
		r.cancelConfirmations = cancel
	}
	r.unconfirmed[c] = struct{}{}
	return false
}

func (r *relay) abandonConfirmation(c *cursor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.unconfirmed, c)
}

// stopConfirmations aborts a running confirmation. The relay must have no cursors left.
func (r *relay) stopConfirmations() {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if r.cancelConfirmations != nil {
		r.cancelConfirmations()
	}
}

// runConfirmations performs one confirmation after another until no cursor is waiting.
//
// A relay (a stream's shared upstream subscription) can lag behind the stream. Before a new
// request uses a relay, the handler asks a server for the stream's head and waits until the
// relay has reached it. This check is called a confirmation, and each one costs the server
// a read. Requests that arrive during a confirmation share the next one, which is delayed
// only after a failure.
func (r *relay) runConfirmations(ctx context.Context) {
	for ctx.Err() == nil && r.continueConfirming() {
		lastRequest := r.handler.requests.Load()
		epoch := r.epoch()
		start := time.Now()
		state, err := r.fetchState(ctx, clientlib.Live())
		if err == nil {
			err = r.resolveBase(ctx, state.ResumeAfter)
		}
		if err != nil {
			r.handler.logError(ctx, slog.LevelWarn, "SSE stream state check failed", err, "stream", r.stream.String())
			select {
			case <-time.After(min(relayLagTimeout, r.handler.config.SubscribeTimeout) - time.Since(start)):
			case <-ctx.Done():
			}
			continue
		}
		if r.expireIfUnsealed(state) || r.superseded.Load() {
			// The relay held a sealed stream that has since been closed, or its stream was
			// removed. The waiting cursors move to a new relay.
			return
		}
		if r.epoch() != epoch && !r.hasReached(state) {
			// The relay's epoch changed during the fetch, so the fetched head may be
			// stale. Fetch it again instead of waiting.
			continue
		}
		if !r.hasReached(state) {
			r.markLagging()
		}
		if r.awaitState(ctx, state) {
			r.markConfirmed(lastRequest, state)
		}
	}
}

// continueConfirming reports whether a cursor is waiting. If none is, it sets r.unconfirmed
// to nil to record that runConfirmations has stopped, and the caller must return.
func (r *relay) continueConfirming() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.unconfirmed) == 0 {
		r.unconfirmed = nil
	}
	return r.unconfirmed != nil
}

// markConfirmed wakes the cursors whose requestNumber is at most lastRequest.
func (r *relay) markConfirmed(lastRequest uint64, state *clientlib.Subscribed) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.confirmedThrough, r.confirmedState, r.lagging = lastRequest, state, false
	for c := range r.unconfirmed {
		if c.requestNumber <= lastRequest {
			delete(r.unconfirmed, c)
			c.wake()
		}
	}
}

// markLagging wakes the waiting cursors, so that their requests give up their admission places.
func (r *relay) markLagging() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lagging = true
	for c := range r.unconfirmed {
		c.wake()
	}
}

// fetchState opens a temporary subscription and returns its Subscribed event. It
// does not call GetStream, because the server shares database queries among subscriptions
// but not among GetStream calls.
func (r *relay) fetchState(ctx context.Context, from clientlib.Start) (*clientlib.Subscribed, error) {
	ctx, cancel := context.WithTimeout(ctx, r.handler.config.SubscribeTimeout)
	defer cancel()
	s := r.handler.client.Subscribe(ctx, r.stream, from, clientlib.WithReadAhead(relayReadAhead))
	defer func() { _ = s.Close() }()
	for {
		e, err := r.next(ctx, s)
		if subscribed, ok := e.(*clientlib.Subscribed); ok || err != nil {
			return subscribed, err
		}
	}
}

// resolveBase updates the position of a relay that is waiting for a first durable frame, if a
// server has reported another position with sequence 0.
//
// That position changes without an event when an ephemeral frame reopens a closed stream, or
// when retention removes it. However, whole epochs may also lie between two such positions.
// Only a server can tell, so resolveBase asks one where the ring's base position leads. After
// a removal, not even a server knows, and the relay is superseded.
func (r *relay) resolveBase(ctx context.Context, reported clientlib.Position) error {
	r.mu.RLock()
	base, segment := r.ring.basePosition, r.ring.segmentStart
	ambiguous := r.started && r.position.Sequence == 0 && reported.Sequence == 0 && reported != r.position
	r.mu.RUnlock()
	if !ambiguous {
		return nil
	}
	state, err := r.fetchState(ctx, clientlib.After(base))
	if err != nil {
		return err
	}
	removed := false
	r.mu.Lock()
	switch {
	case r.ring.segmentStart != segment: // a Gap has replaced the base position
	case state.Resumed:
		r.setBaseAliasLocked(state.ResumeAfter)
	default:
		removed = state.Head.IsZero() && backlog.Position(base).PrecedesOpen() && r.position.Sequence == 0
	}
	r.mu.Unlock()
	if removed {
		r.handler.supersede(r)
	}
	return nil
}

// setBaseAliasLocked moves the relay to p, unless it is already past a durable frame.
func (r *relay) setBaseAliasLocked(p clientlib.Position) {
	if r.position.Sequence == 0 {
		r.position, r.ring.baseAlias = p, p
	}
}

// awaitState reports whether the relay reaches the given state within relayLagTimeout.
// Epochs can be compared only for equality, so the wait may time out if the relay has
// already moved to a later epoch.
func (r *relay) awaitState(ctx context.Context, state *clientlib.Subscribed) bool {
	ctx, cancel := context.WithTimeout(ctx, relayLagTimeout)
	defer cancel()
	changed := make(chan struct{}, 1)
	watcher := &cursor{wake: func() {
		wait.Signal(changed)
	}}
	r.watch(watcher)
	defer r.unwatch(watcher)
	for !r.hasReached(state) {
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

func (r *relay) epoch() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.position.Epoch
}

func (r *relay) hasReached(state *clientlib.Subscribed) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	switch p := state.ResumeAfter; {
	case !r.started:
		return false
	case r.sealedLocked() && state.Sealed:
		return r.closedEvent.position == state.Head
	case p == r.ring.baseAlias && p != r.ring.basePosition && !r.ephemeral:
		return r.position.Sequence > 0 // the ephemeral frame that reopened the stream is still on its way
	default:
		return r.position.Epoch == p.Epoch && r.position.Sequence >= p.Sequence
	}
}

// replayStartLocked returns the position after which replay begins. For a from=oldest or last=N
// request, it uses the confirmed state and assumes that the position has the same epoch as the
// head, so the result is valid only if the relay's event cache contains that position.
func (r *relay) replayStartLocked(from start) clientlib.Position {
	if from.kind == fromAfter {
		return from.position
	}
	state := r.confirmedState
	if state.Closed || state.Head.IsZero() {
		return state.ResumeAfter // the stream is not open; delivery begins when it opens
	}
	p := clientlib.Position{Epoch: state.Head.Epoch, Sequence: state.Oldest - 1}
	if from.kind == fromLast && from.last < state.Head.Sequence {
		p.Sequence = max(p.Sequence, state.Head.Sequence-from.last)
	}
	return p
}

// lacksSealedStart reports whether s asks for all of a sealed stream whose first frames are gone.
func (s start) lacksSealedStart(state *clientlib.Subscribed) bool {
	return s.kind == fromOldest && state.Sealed && state.Trimmed
}

// findStartLocked is like ring.find, for a confirmed request. The ring also holds frames that have
// left the backlog, which only the clients that were already connected may receive.
func (r *relay) findStartLocked(p clientlib.Position) (index uint64, ok bool) {
	if state := r.confirmedState; p.Sequence+1 < state.Oldest && p != state.ResumeAfter {
		return 0, false
	}
	return r.ring.find(p)
}
