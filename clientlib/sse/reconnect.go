package sse

import (
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Reasons sent in fanfare.reconnect events.
var (
	reasonDraining     = clientlib.ReasonDraining
	reasonLimitReached = clientlib.ReasonLimitReached
	reasonMaxAge       = clientlib.ReasonMaxCallAge
	reasonTokenExpired = clientlib.ReasonName(fanfarev1.ErrorReason_ERROR_REASON_TOKEN_EXPIRED)
	reasonUnavailable  = "UNAVAILABLE" // specific to SSE; not in the proto enum
)

// reasonSlowSubscriber is only logged, because the client has stopped reading.
var reasonSlowSubscriber = clientlib.ReasonName(fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER)

type grantEnd struct {
	// retryIn is the whole reconnect delay if revoked is true, and otherwise an addition to it.
	retryIn time.Duration
	revoked bool
	// doubtful is true if a revocation may or may not apply to the grant.
	doubtful      bool
	writeDeadline time.Time
}

// reconnectReason maps a transient error to a fanfare.reconnect reason.
func reconnectReason(err error) string {
	switch {
	case errors.Is(err, errHandlerClosed):
		return reasonDraining
	case errors.Is(err, errTooManyRelays):
		return reasonLimitReached
	default:
		return reasonUnavailable
	}
}

func (c *conn) startMaxAge() {
	if age := c.handler.config.MaxAge; age > 0 {
		c.closeAt = time.Now().Add(age - rand.N(age/10+1))
	}
}

// respondWithReconnect sends a complete response that tells the client to reconnect later.
// It sends the request's Last-Event-ID back as the event ID. An SSE parser starts each
// connection with an empty ID, so the client could otherwise lose its position.
func (c *conn) respondWithReconnect(reason string) { c.respondWithReconnectMessage(reason, "") }

func (c *conn) respondWithReconnectMessage(reason, message string) {
	c.handler.toldToReconnect.Add(1)
	c.logReconnect(reason)
	c.writeHeader()
	b := c.encodeReconnect(reason, message)
	if c.request.resuming {
		b = c.insertID(b)
	}
	c.writeAndFlush(b)
}

// reachedMaxAge reports whether the response must end because of Config.MaxAge. While a stream
// is not live, it postpones the end instead.
func (c *conn) reachedMaxAge(paused bool) bool {
	if c.closeAt.IsZero() || time.Now().Before(c.closeAt) {
		return false
	}
	if paused || slices.ContainsFunc(c.cursors, func(cursor *cursor) bool { return cursor.relay.isInterrupted() }) ||
		slices.ContainsFunc(c.watches, func(w *watch) bool { return !w.live }) {
		c.closeAt = time.Now().Add(time.Second + rand.N(c.handler.config.MaxAge/10+1))
		return false
	}
	return true
}

func (c *conn) expired() bool {
	return c.grantEnd.Load() != nil || !c.grant.Expires.IsZero() && !time.Now().Before(c.grant.Expires)
}

// expiryReason returns the reason with which an expired response ends.
func (c *conn) expiryReason() string {
	if end := c.grantEnd.Load(); end != nil && end.doubtful {
		return reasonMaxAge // clients reconnect quietly
	}
	return reasonTokenExpired
}

// isRevocation reports whether a response that ends for this reason does so because of a revocation.
func (c *conn) isRevocation(reason string) bool {
	end := c.grantEnd.Load()
	return reason == reasonTokenExpired && end != nil && end.revoked
}

func (c *conn) revoke(retryIn time.Duration) {
	if c.grantEnd.Load() == nil { // a repeat must not delay other clients
		c.endGrant(grantEnd{retryIn: retryIn + c.handler.pacedDelay(), revoked: true})
	}
}

// endGrant ends the grant, and limits the write in progress, which a slow reader could otherwise
// prolong for many minutes. It is safe for concurrent use and does not wait for the client.
func (c *conn) endGrant(end grantEnd) {
	end.writeDeadline = time.Now().Add(closeTimeout)
	c.grantEnd.CompareAndSwap(nil, &end)
	c.interrupt()
	c.handler.mu.Lock()
	defer c.handler.mu.Unlock()
	if _, serving := c.handler.conns[c]; serving { // otherwise the ResponseWriter is no longer valid
		c.applyCloseDeadline()
	}
}

// encodeReconnect returns a fanfare.reconnect event.
func (c *conn) encodeReconnect(reason, message string) []byte {
	var delay time.Duration
	var metadata map[string]string
	switch {
	case c.isRevocation(reason):
		metadata = backlog.RevokedMetadata(0)
	case reason == reasonMaxAge:
		// Nothing has failed, and the ages are already spread out.
		delay = 100*time.Millisecond + rand.N(400*time.Millisecond)
	default:
		delay = c.handler.retryDelay()
	}
	if end := c.grantEnd.Load(); end != nil {
		delay += end.retryIn
	}
	return appendReconnect(nil, reason, message, delay, metadata)
}

// sendReconnect writes a final fanfare.reconnect event. It always returns false.
func (c *conn) sendReconnect(reason string) bool {
	c.logReconnect(reason)
	b := c.encodeReconnect(reason, "")
	if !c.request.watch {
		b = c.insertID(b)
	}
	c.writeAndFlush(b)
	return false
}

// retryDelay returns a jittered reconnect delay, so that clients disconnected together
// do not reconnect together.
func (h *Handler) retryDelay() time.Duration {
	return h.config.Retry + rand.N(2*h.config.Retry)
}
