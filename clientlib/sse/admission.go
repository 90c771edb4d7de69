package sse

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

const (
	// maxStarts limits the streams of the requests that are starting. Without a limit, all the
	// requests of a mass reconnect would share the CPU, and all would time out.
	maxStarts = 500
	// maxIdentityStarts is one identity's share of maxStarts, and the most that a request takes.
	maxIdentityStarts = defaultMaxStreams
	// maxAdmissionWait is how long a request waits for its places. With the default
	// Config.SubscribeTimeout, it gets a response within the browser client's 45 seconds.
	maxAdmissionWait = 30 * time.Second
)

var errOverloaded = errors.New("too many requests are starting; add replicas or edges")

// admission is a request's claim on one place per stream, among the starts in progress.
type admission struct {
	places int64
	// share and common are the identity's and the handler's semaphores, while the places are held.
	share, common *semaphore.Weighted
	// cancelWait is set while the request waits. It is the only field that other goroutines use.
	cancelWait atomic.Pointer[context.CancelFunc]
}

// acquire waits for the places. It takes those of an identity's share first, so that one
// identity cannot fill the queue for the common ones.
func (a *admission) acquire(ctx context.Context, b *budget, streams int) error {
	a.places = int64(min(streams, maxIdentityStarts))
	if b.parent != nil {
		if err := b.starts.Acquire(ctx, a.places); err != nil {
			return err
		}
		a.share, b = b.starts, b.parent
	}
	if err := b.starts.Acquire(ctx, a.places); err != nil {
		return err
	}
	a.common = b.starts
	return nil
}

// releaseCommon is like release, but keeps the places in the identity's share.
func (a *admission) releaseCommon() {
	if a.common != nil {
		a.common.Release(a.places)
		a.common = nil
	}
}

// release gives back the places that are held. It is idempotent.
func (a *admission) release() {
	a.releaseCommon()
	if a.share != nil {
		a.share.Release(a.places)
		a.share = nil
	}
}

// admit waits until the request may start. If it returns false, the response is complete.
func (c *conn) admit(ctx context.Context) bool {
	// Over HTTP/2, http.Server.WriteTimeout would reset the request while it waits.
	config := &c.handler.config
	err := c.output.SetWriteDeadline(time.Now().Add(maxAdmissionWait + config.SubscribeTimeout + config.WriteTimeout))
	if errors.Is(err, http.ErrNotSupported) {
		c.handler.warnOfMissingDeadlines()
	}
	waitCtx, cancel := context.WithTimeout(ctx, maxAdmissionWait)
	defer cancel()
	c.admission.cancelWait.Store(&cancel)
	defer c.admission.cancelWait.Store(nil)
	if c.handler.draining() || c.expired() { // interrupt may have come too early
		cancel()
	}
	switch err := c.admission.acquire(waitCtx, c.budget, len(c.request.streams)); {
	case err == nil:
		return true
	case ctx.Err() != nil:
	case c.handler.draining():
		c.respondWithReconnect(reasonDraining)
	case c.expired():
		c.respondWithReconnect(c.expiryReason())
	default:
		c.handler.logError(ctx, slog.LevelWarn, "SSE request waited too long to start", errOverloaded, "subject", c.grant.Subject)
		c.respondWithReconnect(reasonUnavailable)
	}
	return false
}

// interrupt is like wake, but also ends the wait in admit.
func (c *conn) interrupt() {
	if cancel := c.admission.cancelWait.Load(); cancel != nil {
		(*cancel)()
	}
	c.wake()
}

// releasePlacesIfStalled lets other requests start while this one waits for something other than
// the server's work.
func (c *conn) releasePlacesIfStalled() {
	switch {
	case !slices.ContainsFunc(c.cursors, func(cursor *cursor) bool { return !cursor.started() }):
		c.admission.release() // only joins remain, and they wait for a commit
	case slices.ContainsFunc(c.cursors, func(cursor *cursor) bool { return !c.isReady(cursor) && cursor.relay.isStalled() }):
		c.admission.release()
	case c.budget.parent != nil && c.budget.isFull() && slices.ContainsFunc(c.cursors, (*cursor).replaying):
		// The identity's own clients hold the memory. Its share still limits its starts.
		c.admission.releaseCommon()
	}
}
