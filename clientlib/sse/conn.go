package sse

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net/http"
	"slices"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// pauseCheckInterval is how often a paused connection calls Grant.Paused.
const pauseCheckInterval = time.Second

// conn is one event stream response. It is owned by the request's goroutine or, once it is
// hijacked, by the current writer goroutine.
type conn struct {
	handler *Handler
	request streamRequest
	grant   Grant
	// arrived precedes the request's authorization.
	arrived time.Time
	log     requestLog
	// budget is the share of the grant's identity, or else the handler's budget. addConn sets it.
	budget *budget
	// admission holds the request's places until the response starts.
	admission admission
	// writer is nil once the connection is hijacked.
	writer http.ResponseWriter
	// output receives the body. Other goroutines hold Handler.mu to use it.
	output   output
	hijacked atomic.Pointer[hijackedConn]
	cleanups []func()
	// http2 is true for HTTP/2 and later, where an expired write deadline resets the
	// stream even between writes.
	http2   bool
	webKit  webKitWorkaround
	wakeup  chan struct{}
	cursors []*cursor
	watches []*watch
	// memberships has one element per requested stream, which is nil unless it is joined.
	memberships []Membership
	// errorEvents holds the fanfare.error events that have not been written yet.
	errorEvents []byte
	// id is the current event ID, with one element per requested stream.
	id        []streamProgress
	lastWrite time.Time
	// retry is the reconnect delay that was sent at the start of the response.
	retry         time.Duration
	lastHeartbeat time.Time
	// closeAt is when the response reaches Config.MaxAge, or zero for never.
	closeAt time.Time
	timer   *time.Timer
	// rotation determines which cursor the collect method reads first. It advances on every
	// call, so that a busy stream cannot starve the others.
	rotation int
	// batchIsCharged is true while writing a batch that is charged to the handler's memory
	// budget (Config.MaxReplayBytes).
	batchIsCharged bool
	// writingSince is when the current write started, in Unix nanoseconds. evictStalled
	// reads it from other goroutines to find stalled connections. It is zero between
	// writes. It is set only if batchIsCharged is true or a cursor is replaying the backlog,
	// because other connections do not use the memory budget.
	writingSince atomic.Int64
	// grantEnd is nil until the grant expires or is revoked.
	grantEnd atomic.Pointer[grantEnd]
}

func (h *Handler) newConn(w http.ResponseWriter, r *http.Request, req streamRequest, g Grant) *conn {
	id := make([]streamProgress, len(req.starts))
	for i, s := range req.starts {
		if req.perStream && s.kind == afterSeal { // every stream gets a final event
			req.starts[i] = startAfter(s.position)
		}
		id[i] = streamProgress{s.position, req.starts[i].kind == afterSeal}
	}
	return &conn{
		handler: h, request: req, grant: g, writer: w, output: responseOutput{w, http.NewResponseController(w)},
		http2: r.ProtoMajor > 1, wakeup: make(chan struct{}, 1), id: id, memberships: make([]Membership, len(id)),
		webKit: newWebKitWorkaround(r, req),
	}
}

// wake is safe for concurrent use and never blocks.
func (c *conn) wake() {
	if h := c.hijacked.Load(); h != nil {
		h.wake()
		return
	}
	wait.Signal(c.wakeup)
}

// serve streams events until the connection ends or is hijacked. c must have been added to the
// handler.
func (c *conn) serve(r *http.Request) {
	c.onRelease(func() {
		c.logBroken(nil)
		c.handler.removeConn(c)
	})
	defer func() {
		if c.hijacked.Load() == nil {
			c.release()
		}
	}()
	if c.grant.Begin != nil {
		end, err := c.grant.Begin()
		if err != nil {
			c.log.end(reasonLimitReached, err)
			c.respondWithReconnectMessage(reasonLimitReached, err.Error())
			return
		}
		if end != nil {
			c.onRelease(end)
		}
	}
	// http.Server.ReadTimeout must not end a long-lived response. This is safe only because
	// serveGet has read the body, which net/http would otherwise wait for indefinitely.
	_ = http.NewResponseController(c.writer).SetReadDeadline(time.Time{})
	ctx := r.Context()
	defer context.AfterFunc(ctx, c.wake)()
	c.timer = time.AfterFunc(c.handler.config.Heartbeat, c.wake)
	c.onRelease(func() {
		c.timer.Stop()
		for i := range c.request.streams {
			c.detach(i)
		}
	})
	if !c.grant.Expires.IsZero() {
		expiry := time.AfterFunc(time.Until(c.grant.Expires), func() { c.endGrant(grantEnd{}) })
		c.onRelease(func() { expiry.Stop() })
	}
	if c.grant.Watch != nil {
		c.onRelease(c.grant.Watch(c.revoke))
	}
	if reauthorizer := c.handler.reauthorizer; reauthorizer != nil {
		reauthorizer.add(c)
		c.onRelease(func() { reauthorizer.remove(c) })
	}
	if !c.begin(ctx) {
		return
	}
	if c.handler.config.OnHijackedClose != nil && c.hijack(r) {
		return
	}
	for c.writePending(ctx) {
		<-c.wakeup
	}
}

// onRelease replaces defer for resources that a hijacked connection holds after serve returns.
func (c *conn) onRelease(cleanup func()) { c.cleanups = append(c.cleanups, cleanup) }

// release calls the onRelease functions in reverse order, even if one panics. It is idempotent.
func (c *conn) release() {
	for _, cleanup := range c.cleanups {
		defer cleanup()
	}
	c.cleanups = nil
}

// begin waits until all streams are subscribed and starts the response. If it returns
// false, the response is complete.
func (c *conn) begin(ctx context.Context) bool {
	if c.request.watch {
		return c.beginWatches()
	}
	defer c.admission.release()
	if !c.admit(ctx) {
		return false
	}
	if err := c.attach(ctx); err != nil {
		c.respondWithReconnect(reconnectReason(err))
		return false
	}
	if err := c.join(); err != nil {
		c.respondToJoinError(err)
		return false
	}
	deadline := time.Now().Add(c.handler.config.SubscribeTimeout)
	timeout := time.AfterFunc(time.Until(deadline), c.wake)
	defer timeout.Stop()
	for {
		ready, err := c.resolveStarts()
		joined, joinErr := c.joined()
		switch {
		case ctx.Err() != nil:
			return false
		case err != nil:
			c.handleSubscribeError(ctx, err)
			return false
		case c.handler.draining():
			c.respondWithReconnect(reasonDraining)
			return false
		case c.expired():
			c.respondWithReconnect(c.expiryReason())
			return false
		case joinErr != nil:
			c.respondToJoinError(joinErr)
			return false
		case ready && joined:
			return c.open()
		case time.Now().Before(deadline):
			c.releasePlacesIfStalled()
			<-c.wakeup
		case c.request.perStream && slices.ContainsFunc(c.cursors, c.isReady):
			for _, cursor := range c.cursors {
				if !c.isReady(cursor) {
					c.endStream(cursor.index, errSubscribeTimeout)
				}
			}
			return c.open()
		default:
			c.respondWithReconnect(reasonUnavailable)
			return false
		}
	}
}

func (c *conn) isReady(cursor *cursor) bool {
	joined, _ := c.joinStatus(cursor.index)
	return joined && cursor.started()
}

// attach creates a cursor on each requested stream's relay (its shared upstream
// subscription). It skips sealed streams that the client has already read to the end.
func (c *conn) attach(ctx context.Context) error {
	encoding := formatPlain
	if c.request.json {
		encoding = formatJSON
	}
	requestNumber := c.handler.requests.Load()
	for i, s := range c.request.streams {
		if c.id[i].sealed {
			c.log.stream(i).End(logReason(nil))
			continue
		}
		if err := c.request.refusals[i]; err != nil && c.endStream(i, err) {
			continue
		}
		r, err := c.handler.acquire(s)
		if config := &c.handler.config; config.OnMaxRelays != nil && errors.Is(err, errTooManyRelays) {
			config.OnMaxRelays(ctx, config.MaxRelays)
		}
		if err != nil {
			if !c.endStream(i, err) {
				return err
			}
			continue
		}
		cursor := &cursor{
			relay: r, budget: c.budget, wake: c.wake, index: i, format: encoding,
			start: c.request.starts[i], requestNumber: requestNumber, resuming: c.request.resuming,
		}
		c.cursors = append(c.cursors, cursor)
		r.enableFormat(encoding)
		r.watch(cursor)
	}
	return nil
}

// detach releases the i-th stream's membership and cursor. It is idempotent, and may be called
// while ranging over c.cursors.
func (c *conn) detach(i int) {
	if c.memberships[i] != nil {
		c.memberships[i].Leave()
		c.memberships[i] = nil
	}
	if n := slices.IndexFunc(c.cursors, func(cursor *cursor) bool { return cursor.index == i }); n >= 0 {
		c.cursors[n].close()
		c.cursors = slices.Concat(c.cursors[:n], c.cursors[n+1:])
	}
}

// endStream ends only the i-th stream and, if err is not nil, queues its fanfare.error event. It
// returns false without per_stream, where an error must end the whole response.
func (c *conn) endStream(i int, err error) bool {
	if !c.request.perStream {
		return false
	}
	c.detach(i)
	c.wake() // begin may have been waiting for this stream only
	c.request.refusals[i] = err
	c.log.stream(i).End(logReason(err))
	if err != nil {
		c.handler.logError(context.Background(), slog.LevelWarn, "SSE stream failed", err, "subject", cmp.Or(c.grant.Subject, rejectedSubject(err)))
		c.errorEvents = insertIndex(append(c.errorEvents, encodeError(c.request.streams[i], streamErrorBody(err))...), i)
	}
	return true
}

// endFinishedStreams calls endStream for each finished cursor, and reports whether any ended.
func (c *conn) endFinishedStreams() (ended bool) {
	for _, cursor := range c.cursors {
		if cursor.done() && c.endStream(cursor.index, cursor.err) {
			ended = true
		}
	}
	return ended
}

func (c *conn) resolveStarts() (ready bool, err error) {
	ready = true
	for _, cursor := range c.cursors {
		if started, err := cursor.resolveStart(); err == nil {
			ready = ready && started
		} else if !c.endStream(cursor.index, err) {
			return false, err
		}
	}
	return ready, nil
}

// open writes the headers, retry delay and fanfare.subscribed events. If all streams have
// ended and are fully delivered it responds 204 instead, which stops EventSource from
// reconnecting, unless the request has per_stream.
func (c *conn) open() bool {
	done := !c.request.perStream
	for _, cursor := range c.cursors {
		done = done && cursor.onlyCloseRemains()
		c.id[cursor.index].position = cursor.position
	}
	if done {
		c.log.end(logReason(nil))
		c.writer.WriteHeader(http.StatusNoContent)
		return false
	}
	c.writeHeader()
	c.startMaxAge()
	c.retry = c.handler.retryDelay()
	b := appendRetry(nil, c.retry)
	for i, cursor := range c.cursors {
		c.log.stream(cursor.index).Advance(backlog.Position(cursor.position))
		b = append(b, encodeSubscribed(cursor, c.request.perStream)...)
		if c.request.perStream {
			b = insertIndex(b, cursor.index)
		}
		if i == 0 {
			b = c.insertID(b)
		}
	}
	b = append(b, c.errorEvents...)
	c.errorEvents = nil
	return c.writeAndFlush(c.appendHeartbeatEvent(b))
}

// appendHeartbeatEvent appends a fanfare.heartbeat event if the client asked for them.
func (c *conn) appendHeartbeatEvent(b []byte) []byte {
	if !c.request.heartbeatEvents {
		return b
	}
	c.lastHeartbeat = time.Now()
	return append(b, encodeHeartbeat(c.handler.config.Heartbeat, c.retry, c.grant.Expires)...)
}

func (c *conn) handleSubscribeError(ctx context.Context, err error) {
	c.log.end(logReason(err))
	if invalid := asInvalidField(err); invalid != nil {
		c.handler.writeError(c.writer, http.StatusBadRequest, *invalid)
		return
	}
	c.handler.logError(ctx, slog.LevelWarn, "SSE subscribe failed", err)
	c.respondWithReconnect(reconnectReason(err))
}

// writePending writes all available events. It returns false if the connection must end.
func (c *conn) writePending(ctx context.Context) bool {
	b := batchPool.Get().(*batch)
	defer b.release()
	for {
		_, joinErr := c.joined()
		// This precedes the test for expiry, because a pause can end with a revocation.
		b.paused = c.grant.Paused != nil && c.grant.Paused()
		switch {
		case ctx.Err() != nil, c.handler.isClosed():
			return false
		case c.handler.draining():
			return c.sendReconnect(reasonDraining)
		case c.expired():
			return c.sendReconnect(c.expiryReason())
		case joinErr != nil:
			return c.sendReconnect(reasonLimitReached) // a full stream or, rarely, a rejection that the next request reports
		}
		if !c.writeErrorEvents() {
			return false
		}
		if !c.heartbeatIfDue() || !c.webKitCommentIfDue() {
			return false
		}
		if c.reachedMaxAge(b.paused) {
			return c.sendReconnect(reasonMaxAge)
		}
		done, err := c.collect(b)
		if len(b.events) > 0 {
			// A revocation can arrive at any time before the frames that it applies to, or fall behind them.
			// The client resumes from the last event that was written. Any other pause starts with the next batch.
			behind := !b.paused && c.grant.Behind != nil && c.grant.Behind()
			switch {
			case c.grantEnd.Load() != nil:
				return c.sendReconnect(c.expiryReason())
			case behind:
				return c.sendReconnect(reasonUnavailable)
			case !c.writeBatch(b):
				return false
			}
			c.endFinishedStreams()
			continue
		}
		if c.endFinishedStreams() {
			continue // the next iteration writes their errors
		}
		switch {
		case err != nil:
			c.log.end(logReason(err))
			return c.sendReconnect(reconnectReason(err))
		case done:
			return false
		default:
			c.armTimer(b.paused)
			return true
		}
	}
}

// collect fills an empty batch. For fairness, each call starts with a different stream.
// done is true once all cursors have finished.
func (c *conn) collect(b *batch) (done bool, err error) {
	c.rotation++
	done = c.collectChanges(b)
	for i := range c.cursors {
		cursor := c.cursors[(i+c.rotation)%len(c.cursors)]
		cursor.advance(b)
		done = done && cursor.done()
		if cursor.err != nil {
			err = cursor.err
		}
	}
	return done, err
}

func (c *conn) heartbeatIfDue() bool {
	now := time.Now()
	if now.Before(c.nextHeartbeat()) {
		return true
	}
	// A line that starts with a colon is an SSE comment. No blank line follows it, because
	// some clients would report an empty event.
	return c.write(c.appendHeartbeatEvent([]byte(":\n"))) && c.flush()
}

// nextHeartbeat returns when a heartbeat is due. Heartbeat comments keep proxies from
// timing out, so they are needed only on an idle connection. Heartbeat events are sent
// regardless of traffic, because a browser script sees only the event types it listens for
// and could mistake a busy connection for a dead one.
func (c *conn) nextHeartbeat() time.Time {
	last := c.lastWrite
	if c.request.heartbeatEvents {
		last = c.lastHeartbeat
	}
	return last.Add(c.handler.config.Heartbeat)
}

// armTimer schedules a wake-up for the next heartbeat, pause check, cursor timeout or maximum age.
func (c *conn) armTimer(paused bool) {
	next := c.nextHeartbeat()
	if due, ok := c.nextWebKitComment(); ok && due.Before(next) {
		next = due
	}
	if paused && time.Until(next) > pauseCheckInterval {
		next = time.Now().Add(pauseCheckInterval)
	}
	if !c.closeAt.IsZero() && c.closeAt.Before(next) {
		next = c.closeAt
	}
	for _, cursor := range c.cursors {
		if cursor.state == cursorAwaitingRelay && cursor.awaitDeadline.Before(next) {
			next = cursor.awaitDeadline
		}
	}
	c.timer.Reset(max(time.Until(next), time.Millisecond))
}

// insertID adds the current ID to the event at the end of b, if the client wants IDs.
func (c *conn) insertID(b []byte) []byte {
	if c.request.omitIDs {
		return b
	}
	return insertID(b, c.id)
}
