package sse

import (
	"context"
	"log/slog"
	"time"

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
		state, err := r.fetchState(ctx)
		if err != nil {
			r.handler.logError(ctx, slog.LevelWarn, "SSE stream state check failed", err, "stream", r.stream.String())
			select {
			case <-time.After(min(relayLagTimeout, r.handler.config.SubscribeTimeout) - time.Since(start)):
			case <-ctx.Done():
			}
			continue
		}
		if r.expireIfUnsealed(state) {
			// The relay held a sealed stream that has since been closed or removed. The
			// waiting cursors move to a new relay.
			return
		}
		if r.epoch() != epoch && !r.hasReached(state) {
			// The relay's epoch changed during the fetch, so the fetched head may be
			// stale. Fetch it again instead of waiting.
			continue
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
	r.confirmedThrough, r.confirmedState = lastRequest, state
	for c := range r.unconfirmed {
		if c.requestNumber <= lastRequest {
			delete(r.unconfirmed, c)
			c.wake()
		}
	}
}

// fetchState opens a temporary live subscription and returns its Subscribed event. It
// does not call GetStream, because the server shares database queries among subscriptions
// but not among GetStream calls.
func (r *relay) fetchState(ctx context.Context) (*clientlib.Subscribed, error) {
	ctx, cancel := context.WithTimeout(ctx, r.handler.config.SubscribeTimeout)
	defer cancel()
	s := r.handler.client.Subscribe(ctx, r.stream, clientlib.Live(), clientlib.WithReadAhead(relayReadAhead))
	defer func() { _ = s.Close() }()
	for {
		e, err := s.Next(ctx)
		if subscribed, ok := e.(*clientlib.Subscribed); ok || err != nil {
			return subscribed, err
		}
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
		select {
		case changed <- struct{}{}:
		default:
		}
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
	switch head := state.Head; {
	case !r.started:
		return false
	case r.sealedLocked() && state.Sealed:
		return r.closedEvent.position == head
	case head.IsZero(): // the stream does not exist
		return r.position.IsZero()
	case state.ResumeAfter.IsZero(): // the stream is closed
		return r.closedHead == head
	case r.position.IsZero():
		// The relay has seen no durable frame, so it has no epoch to compare. It is up to
		// date only if the stream has carried nothing but ephemeral frames.
		return head.Sequence == 0 && r.ephemeral
	default:
		return r.position.Epoch == head.Epoch && r.position.Sequence >= head.Sequence
	}
}

// replayStartLocked returns the position after which replay begins for a from=oldest or
// last=N request, according to the confirmed state. It assumes that the position has the
// same epoch as the head, so the result is valid only if the relay's event cache contains
// that position.
func (r *relay) replayStartLocked(from start) clientlib.Position {
	state := r.confirmedState
	if state.ResumeAfter.IsZero() {
		return clientlib.Position{} // the stream is not open; delivery begins when it opens
	}
	p := clientlib.Position{Epoch: state.Head.Epoch, Sequence: state.Oldest - 1}
	if from.kind == fromLast && from.last < state.Head.Sequence {
		p.Sequence = max(p.Sequence, state.Head.Sequence-from.last)
	}
	return p
}
