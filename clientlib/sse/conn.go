package sse

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// writeChunkBytes is the maximum size of one write. The write timeout restarts for each
// chunk. Smaller chunks would cost more system calls.
const writeChunkBytes = 16 << 10

// closeTimeout is how long writes may continue after Close, or after a grant has ended.
const closeTimeout = time.Second

// pauseCheckInterval is how often a paused connection calls Grant.Paused.
const pauseCheckInterval = time.Second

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

// output is a responseOutput or a *hijackedConn.
type output interface {
	io.Writer
	Flush() error
	SetWriteDeadline(time.Time) error
}

type responseOutput struct {
	io.Writer
	*http.ResponseController
}

type grantEnd struct {
	// retryIn is the whole reconnect delay if revoked is true, and otherwise an addition to it.
	retryIn time.Duration
	revoked bool
	// doubtful is true if a revocation may or may not apply to the grant.
	doubtful      bool
	writeDeadline time.Time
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

func (c *conn) startMaxAge() {
	if age := c.handler.config.MaxAge; age > 0 {
		c.closeAt = time.Now().Add(age - rand.N(age/10+1))
	}
}

// appendHeartbeatEvent appends a fanfare.heartbeat event if the client asked for them.
func (c *conn) appendHeartbeatEvent(b []byte) []byte {
	if !c.request.heartbeatEvents {
		return b
	}
	c.lastHeartbeat = time.Now()
	return append(b, encodeHeartbeat(c.handler.config.Heartbeat, c.retry, c.grant.Expires)...)
}

func (c *conn) writeErrorEvents() bool {
	b := c.errorEvents
	c.errorEvents = nil
	if len(b) == 0 {
		return true
	}
	return c.writeAndFlush(b)
}

func (c *conn) writeHeader() {
	c.admission.release() // the client decides how long a write takes
	h := c.writer.Header()
	h.Set("Content-Type", "text/event-stream")
	if !c.http2 {
		// Disable keep-alive for two reasons: the write deadline set for this response must
		// not affect a later request, and a reconnect should go through the load balancer
		// again.
		h.Set("Connection", "close")
	}
	c.writer.WriteHeader(http.StatusOK)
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

// writeAndFlush reports whether p was sent.
func (c *conn) writeAndFlush(p []byte) bool {
	c.webKit.scheduleComments()
	if !c.write(p) {
		return false
	}
	return c.flush()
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
			// A revocation or a pause can arrive at any time before the frames that it applies to. The
			// client resumes from the last event that was written.
			paused := !b.paused && c.grant.Paused != nil && c.grant.Paused()
			switch {
			case c.grantEnd.Load() != nil:
				return c.sendReconnect(c.expiryReason())
			case paused:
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

// insertID adds the current ID to the event at the end of b, if the client wants IDs.
func (c *conn) insertID(b []byte) []byte {
	if c.request.omitIDs {
		return b
	}
	return insertID(b, c.id)
}

// writeBatch writes the events and their ids. It then releases the batch's memory, so
// that the memory is not held if a later heartbeat write blocks.
func (c *conn) writeBatch(b *batch) bool {
	c.batchIsCharged = len(b.held) > 0
	b.buf = b.buf[:0]
	frames := uint64(0)
	for _, o := range b.events {
		// A stream that never stored a frame gains an epoch when it is closed.
		movedByClose := o.kind == outClosed && o.after != c.id[o.stream].position
		switch o.kind {
		case outFrame, outEphemeral, outChange:
			frames++
		case outGap, outEphemeralGap:
			c.handler.gaps.Add(1)
		}
		if len(o.encoded) > batchBytes { // write large events without copying
			tail := len(o.encoded) - len(jsonEventEnd) // insertIndex and insertID edit the end
			if !c.write(b.buf) || !c.write(o.encoded[:tail]) {
				return false
			}
			b.buf = append(b.buf[:0], o.encoded[tail:]...)
		} else {
			b.buf = append(b.buf, o.encoded...)
		}
		if c.request.perStream {
			b.buf = insertIndex(b.buf, o.stream)
		}
		if o.kind == outFrame || o.kind == outGap || o.kind == outSealed || movedByClose {
			c.id[o.stream] = streamProgress{o.after, o.kind == outSealed}
			b.buf = c.insertID(b.buf)
		}
	}
	c.handler.frames.Add(frames)
	if !c.writeAndFlush(b.buf) {
		return false
	}
	c.log.sent(b.events)
	b.reset()
	c.batchIsCharged = false
	return true
}

// write writes b in chunks, each with its own deadline. The write counts as in progress
// until the following flush completes.
func (c *conn) write(b []byte) bool {
	evictable := c.batchIsCharged || slices.ContainsFunc(c.cursors, (*cursor).replaying)
	for len(b) > 0 {
		chunk := b[:min(len(b), writeChunkBytes)]
		b = b[len(chunk):]
		c.lastWrite = time.Now()
		_ = c.output.SetWriteDeadline(c.lastWrite.Add(c.handler.config.WriteTimeout))
		if evictable {
			c.writingSince.Store(c.lastWrite.UnixNano())
		}
		c.applyCloseDeadline()
		if _, err := c.output.Write(chunk); err != nil {
			return c.handleWriteError(err)
		}
		c.handler.bytes.Add(uint64(len(chunk)))
	}
	return true
}

// applyCloseDeadline shortens the write deadline if the handler is closed or the grant has ended.
// Handler.Close and conn.endGrant call it for writes in progress. conn.write also calls it after
// setting a new deadline, which might otherwise replace the shortened deadline.
func (c *conn) applyCloseDeadline() {
	if deadline := c.handler.closeDeadline.Load(); deadline != nil {
		_ = c.output.SetWriteDeadline(*deadline)
	} else if end := c.grantEnd.Load(); end != nil {
		_ = c.output.SetWriteDeadline(end.writeDeadline)
	}
}

func (c *conn) flush() bool {
	if err := c.output.Flush(); err != nil {
		return c.handleWriteError(err)
	}
	c.writingSince.Store(0)
	if c.http2 {
		_ = c.output.SetWriteDeadline(time.Time{})
	}
	return true
}

func (c *conn) handleWriteError(err error) bool {
	c.logBroken(err)
	switch {
	case c.handler.isClosed(), c.expired(): // the deadline was shortened; the client was not slow
	case errors.Is(err, os.ErrDeadlineExceeded):
		c.handler.slow.Add(1)
	case errors.Is(err, http.ErrNotSupported):
		c.handler.logError(context.Background(), slog.LevelError, "SSE requires a ResponseWriter that implements Flush or Unwrap", err)
	}
	return false
}

// retryDelay returns a jittered reconnect delay, so that clients disconnected together
// do not reconnect together.
func (h *Handler) retryDelay() time.Duration {
	return h.config.Retry + rand.N(2*h.config.Retry)
}

// batchBytes is the size at which a batch stops accepting events. The last event may take
// the batch past this size. A stalled connection uses two or three times this much memory,
// which is not charged to the handler's memory budget. Only an event that is itself larger
// than batchBytes is charged.
const batchBytes = 16 << 10

// outEventKind determines how an event affects the SSE id.
type outEventKind uint8

const (
	outFrame        outEventKind = iota // durable frame; carries the new id
	outEphemeral                        // ephemeral frame; no id
	outNotice                           // control event; no id
	outGap                              // moves the position; carries the new id
	outClosed                           // ends a closed stream; carries the id if it has changed
	outSealed                           // ends a sealed stream; carries the new id
	outEphemeralGap                     // ephemeral frames may be missing; no id
	outChange                           // of a watch; no id
)

// outEvent is an encoded event queued for one connection.
type outEvent struct {
	kind   outEventKind
	stream int
	// after is the stream's position after the event.
	after   clientlib.Position
	encoded []byte
}

// batch collects the events for one write and flush.
type batch struct {
	events []outEvent
	bytes  int
	buf    []byte
	// held lists the replay pages (chunks of the backlog) that end in this batch, and its
	// cached event that is larger than batchBytes, if any. They count against budget until
	// the batch is reset.
	held   []any
	budget *budget
	// paused is true if the batch may take no frames; see Grant.Paused.
	paused bool
}

var batchPool = sync.Pool{New: func() any { return &batch{} }}

// reset empties the batch and releases the memory it pinned.
func (b *batch) reset() {
	clear(b.events)
	b.events, b.bytes = b.events[:0], 0
	for _, data := range b.held {
		b.budget.release(data)
	}
	clear(b.held)
	b.held, b.budget = b.held[:0], nil
}

// hold takes over a reference to data in the connection's budget.
func (b *batch) hold(memory *budget, data any) {
	b.held = append(b.held, data)
	b.budget = memory
}

// release returns the batch to the pool, so that idle connections hold no buffers.
func (b *batch) release() {
	b.reset()
	if cap(b.buf) > 2*batchBytes {
		b.buf = nil
	}
	batchPool.Put(b)
}

func (b *batch) hasSpace() bool { return b.bytes < batchBytes }

func (b *batch) add(c *cursor, kind outEventKind, encoded []byte) {
	b.addEvent(outEvent{kind, c.index, c.position, encoded})
}

func (b *batch) addEvent(e outEvent) {
	b.events = append(b.events, e)
	b.bytes += len(e.encoded)
}
