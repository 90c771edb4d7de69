package clientlib

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// maxPoisonAttempts is the number of consecutive RPCs that a frame may abort (for example,
// by being too large) before the publisher fails it as a poison frame. One attempt is not
// enough, because a proxy that briefly rejects all RPCs causes the same errors as a poison
// frame. Five attempts take several seconds with the default backoff.
const maxPoisonAttempts = 5

const (
	// maxIncompleteStreams limits the memory that a publisher uses to remember failures.
	maxIncompleteStreams = 10_000
	// minFailureMemory is how long a failure prevents a seal, even at that limit.
	minFailureMemory = time.Hour
)

var errTooManyIncompleteStreams = fmt.Errorf("%w, possibly in another stream: frames of over %d streams failed within an hour",
	ErrStreamIncomplete, maxIncompleteStreams)

// streamFailures describes the failed frames of a stream.
type streamFailures struct {
	firstID uint64
	lastAt  time.Time
}

// pipeline tracks a Publisher's unresolved frames.
//
// A frame moves from queue to inFlight. After a transient rejection it is held in its
// streamState, because later in-flight frames of that stream may still be stored and a
// retry would then land out of order. Once the stream has nothing in flight, the held
// frames return to the queue in order.
type pipeline struct {
	client *Client
	// queue holds unsent frames in send order.
	queue []*Pending
	// inFlight holds the current RPC's unacknowledged frames by request ID.
	inFlight map[uint64]*Pending
	streams  map[Stream]*streamState
	// incomplete holds the streams that have a failed frame, and so must not be sealed.
	incomplete map[Stream]streamFailures
	// overflowedAt is when a failure last did not fit in incomplete.
	overflowedAt time.Time
	// unresolved counts queued, in-flight and held frames.
	unresolved int
	lastID     uint64
	// lastSuspectID is the newest frame that may have aborted an RPC. The frames up to
	// this ID are resent one at a time to identify the poison frame.
	lastSuspectID uint64
	// isolating is true while a suspect frame is in flight on its own.
	isolating bool
	// poisonAttempts counts consecutive RPCs aborted by the isolated frame.
	poisonAttempts int
	// neverCombine is true once the client's own gRPC stack has refused a message with several frames.
	neverCombine bool
	ackTimers    ackTimers
	// cancelCallAsIdle cancels the current RPC as if the idle timer had fired.
	cancelCallAsIdle func()
	// leave, if not nil, cancels the current RPC, whose replica is not ready. left is true once it
	// has been called.
	leave func()
	left  bool
	// callError is the error that ended the previous RPC. It is cleared when the server
	// responds again.
	callError *Error
	// refusal is the latest error of an RPC that failed the waiting frames. Close returns it.
	refusal error
	unread  *unreadFailures
	backoff retryBackoff
	closed  bool
	// wake signals the sending goroutine.
	wake chan struct{}
	// drained, if not nil, is closed when the last frame of a closed publisher is resolved.
	drained chan struct{}

	// failureCtx is canceled when an error stops the publisher. Its cause is that error.
	failureCtx context.Context
	fail       context.CancelCauseFunc
}

// streamState tracks a stream that has in-flight or held frames.
type streamState struct {
	order    *streamOrder
	inFlight int
	// rejected holds the frames awaiting a retry.
	rejected []*Pending
	// blocked holds frames that cannot be sent yet: frames that would overtake a rejected
	// or blocked frame, and sealing frames that must wait for the frames in flight.
	blocked []*Pending
	// retryScheduled is true while a timer is set to requeue the held frames.
	retryScheduled bool
}

// blocks reports whether f must wait for earlier frames. A sealing frame waits until every
// earlier frame of its stream has a result.
func (s *streamState) blocks(f *Pending) bool {
	return len(s.rejected) > 0 || len(s.blocked) > 0 || f.input.Seal && s.inFlight > 0
}

func newPipeline(c *Client) pipeline {
	failureCtx, fail := context.WithCancelCause(context.Background())
	return pipeline{
		client:     c,
		inFlight:   map[uint64]*Pending{},
		streams:    map[Stream]*streamState{},
		unread:     newUnreadFailures(),
		backoff:    c.newBackoff(),
		wake:       make(chan struct{}, 1),
		failureCtx: failureCtx,
		fail:       fail,

		incomplete: map[Stream]streamFailures{},
	}
}

// addLocked queues f, or fails it immediately if validationErr is not nil.
func (p *Publisher) addLocked(f *Pending, validationErr error) error {
	switch {
	case p.failureCtx.Err() != nil:
		return context.Cause(p.failureCtx)
	case p.closed:
		return ErrClosed
	}
	p.unresolved++
	p.lastID++
	f.id = p.lastID
	if validationErr != nil {
		p.resolveLocked(f, Published{}, validationErr)
		return nil
	}
	p.queue = append(p.queue, f)
	signal(p.wake)
	return nil
}

func (p *Publisher) closeLocked() {
	p.closed = true
	signal(p.wake)
}

// nextMessage returns the frames to send next and marks them in flight. It returns none if no
// frame is ready. finished is true once the publisher is closed and fully drained.
func (p *Publisher) nextMessage() (frames []*Pending, finished bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	bytes := 0
	// More frames in flight could keep leaveIfSafeLocked from ever leaving.
	for len(p.queue) > 0 && p.leave == nil {
		f := p.queue[0]
		size := proto.Size(f.frame)
		suspect := f.id <= p.lastSuspectID || size > maxSharedCallBytes
		if len(p.inFlight) > 0 && (suspect || p.isolating) {
			break
		}
		bytes += size
		if len(frames) > 0 && !p.canAppendLocked(frames, f, bytes) {
			break
		}
		p.queue[0] = nil
		p.queue = p.queue[1:]
		if p.failIfKeyExpiredLocked(f) || p.failIfOvertakenLocked(f) || p.rejectSealIfIncompleteLocked(f) {
			continue
		}
		state := p.streams[f.input.Stream]
		if state == nil {
			state = &streamState{order: cmp.Or(f.order, &streamOrder{})}
			p.streams[f.input.Stream] = state
		}
		if state.blocks(f) {
			state.blocked = append(state.blocked, f)
			continue
		}
		state.inFlight++
		f.sends++
		f.order = state.order
		if len(p.inFlight) == 0 {
			p.ackTimers.start()
		}
		p.inFlight[f.id] = f
		p.isolating = suspect
		frames = append(frames, f)
	}
	return frames, p.closed && p.unresolved == 0
}

// canAppendLocked reports whether f may join a message, which would then have the given size.
func (p *Publisher) canAppendLocked(message []*Pending, f *Pending, bytes int) bool {
	return !p.neverCombine && f.id == message[len(message)-1].id+1 &&
		bytes <= maxCombinedBytes && len(message) < maxCombinedFrames
}

// rejectSealIfIncompleteLocked checks whether f would seal an incomplete stream. If so, it
// fails f and returns true.
func (p *Publisher) rejectSealIfIncompleteLocked(f *Pending) bool {
	if !f.input.Seal {
		return false
	}
	switch failures, failed := p.incomplete[f.input.Stream]; {
	case failed && failures.firstID < f.id:
		p.resolveLocked(f, Published{}, f.abortError(ErrStreamIncomplete))
	case time.Since(p.overflowedAt) < minFailureMemory:
		p.resolveLocked(f, Published{}, f.abortError(errTooManyIncompleteStreams))
	default:
		return false
	}
	return true
}

// recordFailureLocked marks f's stream as incomplete. The failure of a sealing frame is not
// recorded, so that the caller can retry the seal.
func (p *Publisher) recordFailureLocked(f *Pending) {
	if f.input.Ephemeral || f.input.Seal || errors.Is(f.err, ErrStreamSealed) {
		return
	}
	now := time.Now()
	switch failures, failed := p.incomplete[f.input.Stream]; {
	case failed:
		p.incomplete[f.input.Stream] = streamFailures{min(failures.firstID, f.id), now}
	case p.makeRoomForFailureLocked(now):
		p.incomplete[f.input.Stream] = streamFailures{f.id, now}
	default:
		p.overflowedAt = now
	}
}

// makeRoomForFailureLocked forgets old failures if incomplete is full, and reports whether it
// has room.
func (p *Publisher) makeRoomForFailureLocked(now time.Time) bool {
	// In an outage, do not scan the map for every failed frame.
	if len(p.incomplete) == maxIncompleteStreams && now.Sub(p.overflowedAt) > time.Second {
		maps.DeleteFunc(p.incomplete, func(_ Stream, f streamFailures) bool { return now.Sub(f.lastAt) >= minFailureMemory })
	}
	return len(p.incomplete) < maxIncompleteStreams
}

// expiryInterval is how often a publisher looks for frames whose generated keys expired.
const expiryInterval = 5 * time.Second

// expireFrames fails the expired frames that are waiting for a connection. It also cancels
// an RPC that is still resending an expired frame, because flow control could delay that
// send until the key no longer prevents a duplicate.
func (p *Publisher) expireFrames() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.queue = slices.DeleteFunc(p.queue, p.failIfKeyExpiredLocked)
	for _, f := range p.inFlight {
		if f.maybeStored && p.client.keyExpired(f.preparedFrame) {
			p.cancelCallAsIdle()
			return
		}
	}
}

// failIfKeyExpiredLocked checks whether f's generated idempotency key has expired. If so,
// it fails f and returns true.
func (p *Publisher) failIfKeyExpiredLocked(f *Pending) bool {
	if !p.client.keyExpired(f.preparedFrame) {
		return false
	}
	lastErr := cmp.Or(p.callError, f.rejection, &Error{Code: codes.Unavailable, Message: "the frame is waiting to be sent"})
	p.resolveLocked(f, Published{}, withLastError(ErrRetryTimeout, f.abortError(lastErr)))
	return true
}

func (p *Publisher) countUnresolved() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.unresolved
}

func (p *Publisher) finished() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.closed && p.unresolved == 0
}

// handleAcks handles the acknowledgments of one response.
func (p *Publisher) handleAcks(acks []*fanfarev1.PublishPipelineResponse) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.left {
		return // a rejection that raced with the cancellation would undo leaveIfSafeLocked's check
	}
	defer p.leaveIfSafeLocked()
	before := len(p.inFlight)
	for _, ack := range acks {
		p.handleAckLocked(ack)
	}
	switch len(p.inFlight) {
	case before: // unknown request IDs are no sign of progress
	case 0:
		p.ackTimers.stop()
		signal(p.wake) // the sender may be waiting until no frame is in flight
	default:
		p.ackTimers.start()
	}
}

// handleAckLocked resolves an in-flight frame or holds it for a retry.
func (p *Publisher) handleAckLocked(r *fanfarev1.PublishPipelineResponse) {
	f := p.inFlight[r.GetRequestId()]
	if f == nil {
		return
	}
	delete(p.inFlight, f.id)
	p.poisonAttempts, p.callError = 0, nil
	state := p.streams[f.input.Stream]
	state.inFlight--
	if r.GetError() == nil {
		p.backoff.reset()
		p.failOvertakenLocked(state, f.id)
		result := f.toPublished(r.GetPublished())
		p.resolveLocked(f, result, f.order.acknowledge(f, result.Position, r.GetPublished().GetDuplicate()))
	} else if e := errorFromProto(r.GetError()); e.retryableWithoutKey() || f.idempotent() && e.mayHaveStored() {
		f.rejection = e
		f.maybeStored = f.maybeStored || e.mayHaveStored()
		if f.maybeStored {
			f.order.lastUncertainID = max(f.order.lastUncertainID, f.id)
		}
		state.rejected = append(state.rejected, f)
	} else {
		f.maybeStored = f.maybeStored || e.mayHaveStored()
		p.resolveLocked(f, Published{}, f.rejectionError(e))
	}
	p.advanceStreamLocked(f.input.Stream, state)
}

// failOvertakenLocked fails the rejected frames that precede storedID. Retrying them
// would reorder the stream.
func (p *Publisher) failOvertakenLocked(state *streamState, storedID uint64) {
	state.rejected = slices.DeleteFunc(state.rejected, func(f *Pending) bool {
		if f.id > storedID {
			return false
		}
		p.resolveLocked(f, Published{}, f.rejectionError(f.rejection))
		return true
	})
}

// failIfOvertakenLocked checks whether resending f would reorder its stream. If so, it fails f
// and returns true. Unlike failOvertakenLocked, it covers a frame whose response was late or lost.
func (p *Publisher) failIfOvertakenLocked(f *Pending) bool {
	if f.order == nil || !f.order.overtaken(f) {
		return false
	}
	lastErr := cmp.Or(f.rejection, p.callError, &Error{Code: codes.Unavailable, Message: "the RPC ended without a response"})
	p.resolveLocked(f, Published{}, f.rejectionError(lastErr))
	return true
}

// advanceStreamLocked schedules a retry of the stream's rejected frames once it has
// nothing in flight, and deletes unused state. Blocked frames are requeued as soon as no
// rejected frame remains; otherwise newer frames would overtake them.
func (p *Publisher) advanceStreamLocked(s Stream, state *streamState) {
	if len(state.rejected) == 0 && len(state.blocked) > 0 {
		p.requeueLocked(state.blocked)
		state.blocked = nil
	}
	switch {
	case state.inFlight > 0 || state.retryScheduled:
	case len(state.rejected) > 0:
		slices.SortFunc(state.rejected, byRequestID)
		serverDelay := time.Duration(0)
		for _, f := range state.rejected {
			serverDelay = max(serverDelay, f.rejection.RetryIn)
		}
		state.retryScheduled = true
		time.AfterFunc(p.backoff.next(serverDelay), func() { p.requeueHeld(s, state) })
	default:
		delete(p.streams, s)
	}
}

// requeueHeld requeues a stream's held frames, unless handleCallError has already requeued
// them.
func (p *Publisher) requeueHeld(s Stream, state *streamState) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.streams[s] != state {
		return
	}
	delete(p.streams, s)
	p.requeueLocked(slices.Concat(state.rejected, state.blocked))
}

// requeueLocked puts frames at the front of the queue. This preserves order because all
// queued frames of the same streams are newer.
func (p *Publisher) requeueLocked(frames []*Pending) {
	p.queue = slices.Concat(frames, p.queue)
	signal(p.wake)
}

func byRequestID(a, b *Pending) int { return cmp.Compare(a.id, b.id) }

// handleCallError requeues the frames that a failed RPC left unacknowledged. If the
// server may have stored the in-flight frames, two kinds of frame fail instead: those
// without an idempotency key, and rejected frames that an in-flight frame may have
// overtaken.
func (p *Publisher) handleCallError(e *Error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.callError = e
	if e.mayBeCausedByOneFrame() {
		p.isolatePoisonFrameLocked(e)
	} else {
		p.poisonAttempts = 0
	}
	resend := slices.Collect(maps.Values(p.inFlight))
	if e.mayHaveStored() {
		resend = slices.DeleteFunc(resend, func(f *Pending) bool {
			if f.sendFailed {
				f.sendFailed = false
				return false
			}
			f.maybeStored = true
			if !f.idempotent() {
				p.resolveLocked(f, Published{}, f.rejectionError(e))
			}
			return !f.idempotent()
		})
		for _, f := range p.inFlight {
			p.failOvertakenLocked(p.streams[f.input.Stream], f.id)
		}
	}
	for _, state := range p.streams {
		resend = slices.Concat(resend, state.rejected, state.blocked)
	}
	slices.SortFunc(resend, byRequestID)
	clear(p.inFlight)
	clear(p.streams)
	p.requeueLocked(resend)
}

// isolatePoisonFrameLocked searches for the frame that aborts the RPC, so that one bad
// frame cannot block all other frames forever. The in-flight frames are marked to be
// resent one at a time. A frame fails once it has aborted maxPoisonAttempts RPCs while no
// other frame was in flight.
func (p *Publisher) isolatePoisonFrameLocked(e *Error) {
	for id, f := range p.inFlight {
		if !p.isolating {
			p.lastSuspectID = max(p.lastSuspectID, id)
			continue
		}
		p.poisonAttempts++
		if p.poisonAttempts == maxPoisonAttempts {
			p.poisonAttempts = 0
			delete(p.inFlight, id)
			p.resolveLocked(f, Published{}, f.rejectionError(e))
		}
	}
}

// handleSendError fails a frame that was rejected on the client side, by a size limit,
// codec or interceptor. If the message had several frames, they are resent one by one instead.
// It returns the error for the RPC, which has the code UNKNOWN: the RPC is aborted before the
// server can acknowledge the other in-flight frames.
func (p *Publisher) handleSendError(frames []*Pending, err error) *Error {
	e := toError(err)
	switch e.Code {
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Unauthenticated:
		// The RPC failed for a reason unrelated to the frame.
	default:
		if len(frames) == 1 {
			p.failUnsent(frames[0], e)
		} else {
			p.stopCombining(frames)
		}
	}
	return &Error{Code: codes.Unknown, Message: "RPC aborted because a frame could not be sent: " + e.Error(), cause: e}
}

func (p *Publisher) stopCombining(unsent []*Pending) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.neverCombine = true
	for _, f := range unsent {
		f.sendFailed = true
	}
}

func (p *Publisher) failUnsent(f *Pending, e *Error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.inFlight[f.id] != f {
		return // already handled: a faulty server responded to the unsent frame's ID
	}
	delete(p.inFlight, f.id)
	p.streams[f.input.Stream].inFlight--
	p.resolveLocked(f, Published{}, f.abortError(e))
}

// handleRefusal fails all unresolved frames after a permanent error of the RPC.
func (p *Publisher) handleRefusal(e *Error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failUnresolvedLocked(e)
	p.poisonAttempts, p.callError, p.refusal = 0, nil, e
}

// failAll stops the publisher and fails all unresolved frames.
func (p *Publisher) failAll(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fail(err)
	p.failUnresolvedLocked(err)
}

// failUnresolvedLocked fails all unresolved frames. If err is a cancellation, the error of a frame
// that was being retried also wraps the reason for the retries.
func (p *Publisher) failUnresolvedLocked(err error) {
	remaining := slices.Concat(slices.Collect(maps.Values(p.inFlight)), p.queue)
	for _, state := range p.streams {
		remaining = slices.Concat(remaining, state.rejected, state.blocked)
	}
	_, fromRPC := errors.AsType[*Error](err)
	for _, f := range remaining {
		f.maybeStored = f.maybeStored || p.inFlight[f.id] != nil
		if lastErr := cmp.Or(p.callError, f.rejection); lastErr != nil && !fromRPC {
			p.resolveLocked(f, Published{}, withLastError(err, f.abortError(lastErr)))
		} else {
			p.resolveLocked(f, Published{}, f.abortError(err))
		}
	}
	p.queue = nil
	clear(p.inFlight)
	clear(p.streams)
}

// rejectionError returns the error to report for a frame that the server rejected with e.
func (p *Pending) rejectionError(e *Error) *Error {
	if p.maybeStored && !e.provesNotStored() {
		return e.outcomeUnknown()
	}
	return e
}

// abortError returns the error to report for a frame that the client stopped sending.
func (p *Pending) abortError(err error) error {
	if p.maybeStored {
		return toError(err).outcomeUnknown()
	}
	return err
}

// failure returns the error for Close.
func (p *Publisher) failure() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return cmp.Or(context.Cause(p.failureCtx), p.refusal, p.unread.err())
}

func (p *Publisher) unreadError() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.unread.err()
}

func (p *Publisher) resolveLocked(f *Pending, result Published, err error) {
	f.result, f.err = result, err
	if err != nil {
		p.recordFailureLocked(f)
		// Close can return before a blocked Wait wakes up, so that Wait already counts.
		if f.waiters.Load() == 0 {
			f.markRead = p.unread.add(f.input.Stream, err)
		}
	}
	close(f.done)
	f.endSpan(err)
	p.release(f.size)
	p.unresolved--
	if p.unresolved == 0 {
		signal(p.wake)
		if p.drained != nil {
			close(p.drained)
		}
	}
}
