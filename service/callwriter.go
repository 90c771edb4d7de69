package service

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

// messageSource supplies the messages of a callWriter. All methods are called with
// callWriter.mu held.
type messageSource interface {
	// prepareNextLocked sets the writer's pending message and reports whether there is one.
	// It is called even when the writer cannot send, for two reasons: the write timeout runs
	// only while a message is pending, and the source may need to end the call.
	prepareNextLocked() bool
	// onSentLocked is called after the pending message was passed to grpc-go. It reports
	// whether more messages may be ready.
	onSentLocked() bool
	// startedLocked reports whether the call may send Heartbeat and Reconnect messages. A
	// Subscribe call must send its Subscribed message first.
	startedLocked() bool
	// queueHeartbeatLocked schedules a Heartbeat notice.
	queueHeartbeatLocked()
	// writeTimeoutErrorLocked returns the status for a client that has stopped reading.
	writeTimeoutErrorLocked() *rpcError
	// finalStatus returns the call's status after a failed send.
	finalStatus(err error) error
	// discardLocked drops frames that were fetched from the hub but not yet sent.
	discardLocked()
	// onPauseChangedLocked is called after callWriter.paused has changed.
	onPauseChangedLocked()
}

// callWriter is the sending side of a Subscribe or Session call. It handles heartbeats,
// the write timeout, the maximum call age, token expiry and draining (closing calls during
// a graceful shutdown). It has no goroutine of its own. A shared pool of goroutines calls
// Flush when the source has new messages, a write completes or a timer fires.
type callWriter struct {
	server *Server
	stream grpc.ServerStream
	source messageSource
	sender grpcsend.Stream
	// done receives the call's final status. Its capacity is 1.
	done chan error
	// deadlineCheckDue tells the next Flush to check the deadlines.
	deadlineCheckDue atomic.Bool

	mu sync.Mutex // guards the fields below
	// ended is set before the handler returns. grpc-go forbids SendMsg after that.
	ended          bool
	pending        grpcsend.Message // the next message to send
	hasPending     bool             // false if there is no next message
	pendingIsFinal bool             // the call ends after the pending message is sent
	pendingBytes   int              // size of the pending message's frames
	// sentAt is when the last message was passed to grpc-go.
	sentAt time.Time
	// blockedAt is when the write timeout started, or zero if no message is blocked.
	blockedAt time.Time
	// blockedInFlight is the number of messages that were in flight at blockedAt.
	blockedInFlight int64
	// closeAt is when to start closing the call, or zero for never. It is initially derived
	// from MaxCallAge. When the server starts to shut down, drainAfter overwrites closeAt
	// and sets draining.
	closeAt  time.Time
	draining bool
	// closingForDrain is true once the call has started closing because of a shutdown. A
	// shorter write timeout then applies.
	closingForDrain bool
	// closeErr is the call's final status, set when closing starts.
	closeErr *rpcError
	// timer fires at timerDeadline. It is created only when a deadline is less than one
	// heartbeat interval away, so most calls have no timer. Heartbeats use the connection's
	// timer.
	timer         *time.Timer
	timerDeadline time.Time
	// caller holds the token whose expiry ends the call. The client of a Session call can
	// replace the token. caller is nil if authentication is disabled.
	caller *auth.Identity
	// paused is true while the revocations are incomplete. The source then fetches no frames.
	paused bool
	// checkedRevocations is the result of Revocations.Added before the token's latest check.
	checkedRevocations uint64
	// reporter is nil unless the client has asked for reports of revocations.
	reporter *revocationReporter
}

// open initializes the writer. responseType is a nil pointer to the RPC's response
// message. A maxAge of 0 means no limit.
func (w *callWriter) open(s *Server, conn *grpcsend.Conn, stream grpc.ServerStream, source messageSource, responseType proto.Message, maxAge time.Duration) {
	now := time.Now()
	w.server, w.stream, w.source = s, stream, source
	w.done = make(chan error, 1)
	w.sentAt = now
	w.pending.Type = responseType.ProtoReflect().Type()
	if s.cfg.Verifier != nil {
		w.caller = auth.FromContext(stream.Context())
	}
	if maxAge > 0 {
		w.closeAt = now.Add(maxAge)
	}
	w.sender.Open(&s.sendPool, conn, w)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.setTimerLocked(now)
}

// wait blocks until the call ends and returns its status.
func (w *callWriter) wait() error {
	// A session cannot change its subject, so the first token's subject holds for the whole call.
	if caller := auth.FromContext(w.stream.Context()); caller != nil {
		defer w.server.cfg.Revocations.Watch(caller.Subject, w.onTimer)()
		w.onTimer() // a pause may have begun or ended before Watch
	}
	serverClosing := w.server.closing
	for {
		select {
		case err := <-w.done:
			return err
		case <-w.stream.Context().Done():
			return toRPCError(w.stream.Context().Err())
		case <-serverClosing:
			serverClosing = nil
			w.drainAfter(w.server.drainCloseDelay())
		}
	}
}

// close ends the call if it is still running. Nothing is sent after close returns.
func (w *callWriter) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.endLocked(nil)
}

func (w *callWriter) wake() { w.sender.Wake() }

func (w *callWriter) onTimer() {
	w.deadlineCheckDue.Store(true)
	w.wake()
}

// drainAfter schedules the call to close with DRAINING after delay, overriding the
// maximum age.
func (w *callWriter) drainAfter(delay time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.ended {
		return
	}
	now := time.Now()
	w.closeAt = now.Add(delay)
	w.draining = true
	w.setTimerLocked(now)
}

// Flush implements grpcsend.Flusher.
func (w *callWriter) Flush(now time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	defer func() {
		if p := recover(); p != nil {
			w.endLocked(panicError(p))
		}
	}()
	w.updatePausedLocked(now)
	if w.deadlineCheckDue.Load() && w.deadlineCheckDue.Swap(false) {
		// Read the clock again. The timer may have fired after the pool read the clock, while
		// other streams were being flushed. With the stale time, the deadline would be missed
		// and the timer never reset.
		now = time.Now()
		w.updatePausedLocked(now) // before checkRevokedLocked, because a pause can end with a revocation
		w.checkDeadlinesLocked(now)
	}
	tokenErr := w.checkRevokedLocked()
	if tokenErr == nil && w.caller.Expired(now) {
		tokenErr = tokenExpiredError()
	}
	if tokenErr == nil {
		tokenErr = w.sendAllLocked(now)
	}
	if tokenErr != nil { // send no more frames
		w.clearPendingLocked()
		w.source.discardLocked()
		w.closeErr = tokenErr
		for !w.ended && w.source.prepareNextLocked() && w.trySendLocked(now) {
		}
		w.endLocked(tokenErr) // the client gets Reconnect only if it could be sent at once
	}
}

// sendAllLocked sends messages until none is ready or the transport is full. A revocation can arrive at
// any time before the frames that it applies to, so each message is checked after it has been fetched.
func (w *callWriter) sendAllLocked(now time.Time) (tokenErr *rpcError) {
	for !w.ended && (w.source.prepareNextLocked() || w.prepareReportLocked()) {
		if w.pendingBytes > 0 && !w.paused && w.pausesLocked() && w.server.cfg.Revocations.Behind() {
			return withheldError(auth.ErrRevocationsStale) // the source cannot take the frames back
		}
		if err := w.checkRevokedLocked(); err != nil || !w.trySendLocked(now) {
			return err
		}
	}
	return nil
}

// checkRevokedLocked costs one atomic load, unless a subject has been revoked since the previous call.
func (w *callWriter) checkRevokedLocked() *rpcError {
	added := w.server.cfg.Revocations.Added()
	if added == w.checkedRevocations {
		return nil
	}
	w.checkedRevocations = added
	if err := w.server.checkOpenCall(w.caller); err != nil {
		return toAuthError(err)
	}
	return nil
}

// pausesLocked reports whether the call depends on the revocations.
func (w *callWriter) pausesLocked() bool {
	return w.reporter != nil || w.caller != nil && w.caller.Subject != ""
}

func (w *callWriter) mustPauseLocked(now time.Time) bool {
	return w.pausesLocked() && w.server.cfg.Revocations.Incomplete(now)
}

func (w *callWriter) updatePausedLocked(now time.Time) {
	if w.paused != w.mustPauseLocked(now) {
		w.paused = !w.paused
		w.source.onPauseChangedLocked()
	}
}

func (w *callWriter) setMessageLocked(message proto.Message) {
	w.pending.Encoded = nil
	w.pending.Proto = message
	w.pending.Suffix = nil
	w.pendingBytes = 0
	w.hasPending = true
}

// setFramesLocked sets the pending message to a batch of frames encoded by EncodeFrame.
func (w *callWriter) setFramesLocked(frames [][]byte) {
	w.setMessageLocked(nil)
	w.pending.Encoded = frames
	for _, f := range frames {
		w.pendingBytes += len(f)
	}
}

func (w *callWriter) clearPendingLocked() {
	w.hasPending = false
	w.pending.Encoded = nil
	w.pending.Proto = nil
	w.pending.Suffix = nil
}

// trySendLocked sends the pending message, and reports whether more may be ready. If sending would
// block, it starts the write timeout instead.
func (w *callWriter) trySendLocked(now time.Time) bool {
	report, reported := w.reporter.next()
	size := w.pendingBytes + len(report)
	if ok, inFlight := w.sender.CanSend(size); !ok {
		if w.blockedAt.IsZero() {
			w.blockedAt, w.blockedInFlight = now, inFlight
			w.setTimerLocked(now)
		}
		return false
	}
	if report != nil {
		suffix := report // only this copy escapes to the heap
		if w.pending.Suffix != nil {
			suffix = append(suffix, *w.pending.Suffix...)
		}
		w.pending.Suffix = &suffix
		w.reporter.onSent(reported)
	}
	err := w.sender.Send(w.stream, &w.pending, size)
	w.clearPendingLocked()
	switch {
	case err != nil:
		w.endLocked(w.source.finalStatus(err))
		return false
	case w.pendingIsFinal:
		w.endLocked(w.closeErr)
	}
	w.sentAt = now
	w.blockedAt, w.blockedInFlight = time.Time{}, 0
	return w.source.onSentLocked() || w.reporter.isDue()
}

// checkDeadlinesLocked handles expired deadlines. The caller must have read the clock
// after the timer fired.
func (w *callWriter) checkDeadlinesLocked(now time.Time) {
	if inFlight := w.sender.Tracker().InFlight(); inFlight < w.blockedInFlight {
		w.blockedAt, w.blockedInFlight = now, inFlight // the client has read something
	}
	switch {
	case w.ended:
		return
	case !w.blockedAt.IsZero() && now.Sub(w.blockedAt) >= w.writeTimeout():
		w.endLocked(w.stallError())
		return
	case !w.closeAt.IsZero() && !now.Before(w.closeAt):
		w.startClosingLocked(now)
	case !w.hasPending && w.heartbeatDueLocked(now) && w.source.startedLocked():
		w.source.queueHeartbeatLocked()
	}
	w.setTimerLocked(now)
}

// startClosingLocked sets closeErr, which makes the source send a Reconnect message. A close
// due to MaxCallAge is postponed if the call has not started yet. It is also postponed
// while the call's Status is not listening, because the client would be
// unable to resubscribe.
func (w *callWriter) startClosingLocked(now time.Time) {
	if !w.draining && (!w.source.startedLocked() || w.paused || w.server.bus.Current().ID == 0 || w.server.health.current().storeFailing) {
		w.closeAt = now.Add(time.Second + rand.N(w.server.cfg.MaxCallAge/10+1))
		return
	}
	w.closeAt = time.Time{}
	if !w.draining {
		w.closeErr = maxAgeError(reconnectDelay())
		return
	}
	w.closeErr = drainingError(reconnectDelay())
	w.closingForDrain = true
	if !w.blockedAt.IsZero() {
		w.blockedAt = now
	}
}

func (w *callWriter) writeTimeout() time.Duration {
	if w.closingForDrain {
		return min(w.server.cfg.WriteTimeout, drainWriteTimeout)
	}
	return w.server.cfg.WriteTimeout
}

// stallError returns the status for a call that exceeded its write timeout.
func (w *callWriter) stallError() error {
	if w.closingForDrain {
		return w.closeErr
	}
	return w.source.writeTimeoutErrorLocked()
}

// heartbeatDueLocked reports whether a heartbeat is due.
func (w *callWriter) heartbeatDueLocked(now time.Time) bool {
	return now.Sub(w.sentAt) >= w.server.cfg.Heartbeat-w.server.heartbeatSlack()
}

// heartbeatSlack is how early a heartbeat may be sent, so that the heartbeats of all
// calls on a connection can be sent together.
func (s *Server) heartbeatSlack() time.Duration { return s.cfg.Heartbeat / 8 }

// CheckIdle implements grpcsend.Flusher. It also starts the timer if a deadline is less
// than one heartbeat interval away.
func (w *callWriter) CheckIdle(now time.Time) (due bool, next time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	next = now.Add(w.server.cfg.Heartbeat)
	if w.ended {
		return false, next
	}
	w.setTimerLocked(now)
	if !w.heartbeatDueLocked(now) {
		return false, w.sentAt.Add(w.server.cfg.Heartbeat)
	}
	w.deadlineCheckDue.Store(true)
	return true, next
}

// setTimerLocked arms the timer for the earliest deadline within the next heartbeat
// interval. Later deadlines need no timer yet, because CheckIdle calls this method again
// in every interval.
func (w *callWriter) setTimerLocked(now time.Time) {
	earliestDeadline := now.Add(w.server.cfg.Heartbeat)
	hasDeadline := false
	addDeadline := func(t time.Time) {
		if !t.After(earliestDeadline) {
			earliestDeadline, hasDeadline = t, true
		}
	}
	if !w.closeAt.IsZero() {
		addDeadline(w.closeAt)
	}
	if !w.blockedAt.IsZero() {
		addDeadline(w.blockedAt.Add(w.writeTimeout()))
	}
	if deadline := w.caller.Deadline(); !deadline.IsZero() {
		addDeadline(deadline)
	}
	switch {
	case !hasDeadline, w.timerDeadline.After(now) && !w.timerDeadline.After(earliestDeadline): // no deadline, or the timer already fires in time
	case w.timer == nil:
		w.timerDeadline = earliestDeadline
		w.timer = time.AfterFunc(earliestDeadline.Sub(now), w.onTimer)
	default:
		w.timerDeadline = earliestDeadline
		w.timer.Reset(earliestDeadline.Sub(now))
	}
}

// endLocked makes the handler return err. Only the first call has an effect.
func (w *callWriter) endLocked(err error) {
	if w.ended {
		return
	}
	w.ended = true
	w.clearPendingLocked()
	if w.timer != nil {
		w.timer.Stop()
	}
	if w.reporter != nil {
		w.reporter.stopWatching()
	}
	w.sender.Close()
	w.done <- err
}
