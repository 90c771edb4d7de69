package service

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

// Limits on the unacknowledged requests of one PublishPipeline. At either limit, the
// server stops reading requests.
const (
	maxPipelinedFrames = 1024
	maxPipelinedBytes  = 8 << 20
)

// PublishPipeline implements FanfareService.
func (s *Server) PublishPipeline(stream fanfarev1.FanfareService_PublishPipelineServer) error {
	p := &publishPipeline{
		server:     s,
		stream:     stream,
		quota:      quotaFromContext(stream.Context()),
		slots:      make(chan struct{}, maxPipelinedFrames),
		byteBudget: semaphore.NewWeighted(maxPipelinedBytes),
		acks:       make(chan ack, maxPipelinedFrames),
	}
	// The call has no maximum age. A closing call accepts no frames until it has acknowledged all
	// earlier ones, so one locked stream would stall the others.
	return s.runSendLoop(stream, p.sendAcks, 0, unreadAcksError())
}

// unreadAcksError returns the status for a publisher that has stopped reading responses.
// It uses the code UNKNOWN, because RESOURCE_EXHAUSTED and UNAVAILABLE would tell the
// client that nothing was stored.
func unreadAcksError() *rpcError {
	return &rpcError{
		code:    codes.Unknown,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
		message: "write timeout: client stopped reading responses; unacknowledged frames may or may not have been published",
	}
}

// errWouldWaitForQuota rejects a frame that has a timeout. If it waited, the frames behind it would
// time out unread, and their callers could not tell whether they were stored. The error is not
// logged, because the Go client then makes a Publish call, which waits.
var errWouldWaitForQuota = &rpcError{
	code:    codes.ResourceExhausted,
	reason:  fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED,
	message: "the frame would have to wait for the quota of published bytes; retry later, or without a timeout",
	retryIn: limitRetryDelay,
}

// publishPipeline is the state of one PublishPipeline. One goroutine reads requests and
// submits them to the store in order. Another goroutine, the send loop, sends an ack as
// each request completes.
//
// A request takes a slot before it is submitted and keeps the slot until its ack is sent.
// The slots and acks channels have the same capacity, so the store's callback never blocks
// when it adds an ack.
type publishPipeline struct {
	server     *Server
	stream     fanfarev1.FanfareService_PublishPipelineServer
	quota      *callQuota
	slots      chan struct{}
	byteBudget *semaphore.Weighted
	acks       chan ack
	// combineAcks is set once the client has sent more_frames, and so understands more_responses.
	combineAcks atomic.Bool
	seals       sealGuard

	mu sync.Mutex // guards the fields below
	// admitted counts the requests accepted for processing. Each of them must get an ack.
	admitted int
	// stopped is set when no further request may be admitted.
	stopped bool
}

type ack struct {
	response *fanfarev1.PublishPipelineResponse
	// weight is the request's share of publishPipeline.byteBudget.
	weight int64
}

// sendAcks is the call's sendLoop. It returns once the pipeline has stopped accepting
// requests and has acknowledged every request that it accepted.
func (p *publishPipeline) sendAcks(ctx context.Context, w *responseSender, closeCtx context.Context) error {
	preventResend(p.stream.Context())
	// Requests that arrive while the call is closing are neither published nor
	// acknowledged.
	receiveResult := make(chan error, 1)
	p.server.goroutines.Go(func() {
		receiveResult <- catchPanic(func() error { return p.receive(closeCtx) })
	})
	var (
		acksSent       int
		acksTotal      = -1 // unknown until stopAdmitting is called
		result         error
		closeRequested = closeCtx.Done()
	)
	for acksTotal < 0 || acksSent < acksTotal {
		select {
		case a := <-p.acks:
			for p.combineAcks.Load() && len(p.acks) > 0 {
				next := <-p.acks
				a.response.MoreResponses = append(a.response.MoreResponses, next.response)
				a.weight += next.weight
			}
			a.response.SupportsIndependentFrames = true
			if err := w.send(a.response); err != nil {
				return toRPCError(err)
			}
			p.byteBudget.Release(a.weight)
			for range 1 + len(a.response.GetMoreResponses()) {
				<-p.slots
				acksSent++
			}
		case err := <-receiveResult:
			receiveResult = nil
			if acksTotal >= 0 {
				break
			}
			acksTotal = p.stopAdmitting()
			result = err
			if closeErr := closeCause(closeCtx); err != nil && closeErr != nil && ctx.Err() == nil {
				result = closeErr // closing interrupted a request that was waiting for a slot
			}
		case <-closeRequested:
			closeRequested = nil
			if closeErr := closeCause(closeCtx); acksTotal < 0 && closeErr != nil && ctx.Err() == nil {
				acksTotal = p.stopAdmitting()
				result = closeErr
			}
		case <-ctx.Done():
			return toRPCError(ctx.Err())
		}
	}
	return result
}

// receive reads and submits requests until ctx is canceled. It returns nil when the
// client half-closes.
func (p *publishPipeline) receive(ctx context.Context) error {
	// publishCtx is canceled when the call ends rather than when ctx is canceled, so that
	// admitted requests still complete while the call is closing. publishCtx does not
	// inherit the call's deadline, because an expiring deadline could make the store drop
	// an earlier frame but commit a later one.
	publishCtx, cancel := context.WithCancel(context.WithoutCancel(p.stream.Context()))
	context.AfterFunc(p.stream.Context(), cancel)
	if err := p.quota.account.WaitUnthrottled(ctx); err != nil {
		return toRPCError(err)
	}
	for {
		request, err := p.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return toRPCError(err)
		}
		if len(request.GetMoreFrames()) > 0 {
			p.combineAcks.Store(true)
		}
		if err := p.submitMessage(ctx, publishCtx, request); err != nil {
			return toRPCError(err)
		}
	}
}

// submitMessage submits the frames of one message. All of it stays in memory until the last frame
// has been submitted, so all of it counts toward the identity's queue.
func (p *publishPipeline) submitMessage(ctx, publishCtx context.Context, request *fanfarev1.PublishPipelineRequest) error {
	count, timeouts := 1+len(request.GetMoreFrames()), request.GetTimeoutsMs()
	if len(timeouts) > 0 && len(timeouts) != count {
		return &backlog.LimitError{Field: "timeouts_ms", Message: fmt.Sprintf("has %d entries for %d frames", len(timeouts), count)}
	}
	// A quota error ends the call. Rejecting only this message would let later ones overtake it.
	dequeue, err := p.quota.account.BeginQueue(count, proto.Size(request))
	if err != nil {
		return err
	}
	defer dequeue()
	receivedAt, rejected := time.Now(), new(atomic.Bool)
	for i, input := range append([]*fanfarev1.FrameInput{request.GetFrame()}, request.GetMoreFrames()...) {
		f := &pipelinedFrame{id: request.GetRequestId() + uint64(i), rejected: rejected}
		f.guarded = newGuardedFrame(f.id, input, request.GetAllowIncompleteSeal())
		if len(timeouts) > 0 && timeouts[i] > 0 {
			f.deadline = receivedAt.Add(time.Duration(timeouts[i]) * time.Millisecond)
		}
		if err := p.submit(ctx, publishCtx, f, input); err != nil {
			return err
		}
		if request.GetIndependentFrames() {
			rejected = new(atomic.Bool)
		}
	}
	return nil
}

// pipelinedFrame is the state of one frame until it has a result.
type pipelinedFrame struct {
	id uint64
	// deadline is zero if the frame has no timeout.
	deadline time.Time
	// Unless they are independent, the frames of a message share rejected, so that they do not
	// overtake a frame that is known to have failed.
	rejected *atomic.Bool
	guarded  *guardedFrame
	// weight is the frame's share of publishPipeline.byteBudget.
	weight       int64
	releaseQuota func()
}

// submit waits for capacity, or for ctx to be canceled, and passes one frame to the
// store. The store may discard the frame if publishCtx is canceled.
func (p *publishPipeline) submit(ctx, publishCtx context.Context, f *pipelinedFrame, input *fanfarev1.FrameInput) (err error) {
	publication, rejectErr := p.server.parseFrame("frame", input)
	caller := p.server.caller(p.stream.Context())
	switch {
	case caller.Expired(time.Now()):
		return tokenExpiredError() // ends the call, so that the client resends the frame with a new token
	case rejectErr == nil:
		rejectErr = authorizePublish(caller, &publication)
	}
	f.weight = min(int64(publication.Size()), maxPipelinedBytes)
	if err := p.byteBudget.Acquire(ctx, f.weight); err != nil {
		return err
	}
	select {
	case p.slots <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	count, size := p.quota.publishCost(ctx, input)
	if f.deadline.IsZero() {
		if f.releaseQuota, err = p.quota.account.BeginPublish(ctx, count, size); err != nil {
			return err
		}
	} else if release, ok := p.quota.account.TryPublish(count, size); ok {
		f.releaseQuota = release
	} else {
		f.releaseQuota, rejectErr = func() {}, errWouldWaitForQuota
	}
	if !p.admit() {
		f.releaseQuota()
		return context.Canceled
	}
	if rejectErr == nil && p.server.cannotVerify(caller) {
		rejectErr = toAuthError(auth.ErrRevocationsStale)
	}
	if f.rejected.Load() {
		rejectErr = &rpcError{code: codes.Aborted, message: "frame not published because an earlier frame of its message failed"}
	}
	if rejectErr != nil {
		// Even a rejection takes its turn, because it must not count against an earlier seal.
		f.rejected.Store(true)
		f.guarded.start = func(error) { p.finish(f, nil, toRPCError(rejectErr)) }
	} else {
		f.guarded.start = func(refusal error) { p.store(publishCtx, f, publication, refusal) }
	}
	p.seals.add(f.guarded)
	return nil
}

// store submits a valid frame to the store, unless refusal is set.
func (p *publishPipeline) store(ctx context.Context, f *pipelinedFrame, publication backlog.Publication, refusal error) {
	if refusal != nil {
		p.finish(f, nil, toRPCError(refusal))
		return
	}
	cancel := func() {}
	if !f.deadline.IsZero() {
		ctx, cancel = context.WithDeadline(ctx, f.deadline)
	}
	p.server.store.Submit(ctx, publication, func(o backlog.Outcome, err error) {
		cancel()
		if err != nil {
			p.finish(f, nil, p.server.recordPublishError(err, publication))
		} else {
			p.finish(f, p.server.recordPublish(o), nil)
		}
	})
}

// finish queues the ack of a frame that was published, or that has failed with err.
func (p *publishPipeline) finish(f *pipelinedFrame, published *fanfarev1.PublishResponse, err *rpcError) {
	f.releaseQuota()
	if err != nil {
		f.rejected.Store(true)
		p.acks <- p.reject(f.id, f.weight, err)
	} else {
		p.acks <- ack{weight: f.weight, response: &fanfarev1.PublishPipelineResponse{
			RequestId: f.id,
			Outcome:   &fanfarev1.PublishPipelineResponse_Published{Published: published},
		}}
	}
	p.seals.finish(f.guarded, err)
}

func (p *publishPipeline) reject(id uint64, weight int64, err error) ack {
	rpcErr := toRPCError(err)
	if rpcErr != errWouldWaitForQuota {
		p.server.callLog.logInBandError(p.stream.Context(), "PublishPipeline frame rejected", rpcErr)
	}
	return ack{weight: weight, response: &fanfarev1.PublishPipelineResponse{
		RequestId: id,
		Outcome:   &fanfarev1.PublishPipelineResponse_Error{Error: rpcErr.toProto()},
	}}
}

// admit counts a request that will be acknowledged. It returns false if the call is
// closing.
func (p *publishPipeline) admit() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stopped {
		return false
	}
	p.admitted++
	return true
}

// stopAdmitting makes later calls to admit fail, and returns the number of admitted requests.
func (p *publishPipeline) stopAdmitting() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.stopped = true
	return p.admitted
}

// errCallEnded is returned by responseSender.send after the handler has returned.
var errCallEnded = errors.New("the call has ended")

// responseSender sends the responses of one PublishPipeline or Work call. The send loop
// calls the send method, which may block. Meanwhile, the RPC handler's goroutine checks
// how long the send has been blocked, and may end the call at any time.
type responseSender struct {
	stream  grpc.ServerStream
	tracker *grpcsend.Tracker
	// out is reused for every message.
	out grpcsend.Message

	mu sync.Mutex // guards the fields below; never held while sending
	// ended is set when the handler returns. grpc-go forbids SendMsg after that.
	ended bool
	// sendStart is when the current SendMsg started, or zero if none is running.
	sendStart time.Time
}

// send sends a message. If the client has stopped reading, send blocks until the client
// reads again or the call ends.
func (w *responseSender) send(message proto.Message) error {
	w.mu.Lock()
	if w.ended {
		w.mu.Unlock()
		return errCallEnded
	}
	w.sendStart = time.Now()
	w.mu.Unlock()

	w.out = grpcsend.Message{Proto: message, Tracker: w.tracker}
	err := w.stream.SendMsg(&w.out)
	w.out.Proto = nil

	w.mu.Lock()
	defer w.mu.Unlock()
	w.sendStart = time.Time{}
	return err
}

// blockedFor returns how long the current send has been running, or 0 if there is none.
func (w *responseSender) blockedFor() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.sendStart.IsZero() {
		return 0
	}
	return time.Since(w.sendStart)
}

func (w *responseSender) end() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ended = true
}

// sendLoop sends all responses of a call and returns its final status. When closeCtx is
// canceled, the loop should finish its outstanding work and return closeCause(closeCtx).
// When ctx, the parent of closeCtx, is canceled, the loop must return immediately.
type sendLoop func(ctx context.Context, w *responseSender, closeCtx context.Context) error

// closeCause returns the status with which the server is closing the call, or nil if the
// server has not asked it to close.
func closeCause(closeCtx context.Context) *rpcError {
	cause, _ := errors.AsType[*rpcError](context.Cause(closeCtx))
	return cause
}

// runSendLoop counts a streaming call against MaxSubscriptions and runs loop on a new
// goroutine. It returns the loop's result, or timeoutErr if a send exceeds the write
// timeout. A maxAge of 0 means no limit.
func (s *Server) runSendLoop(stream grpc.ServerStream, loop sendLoop, maxAge time.Duration, timeoutErr error) error {
	conn, err := s.admitCall(stream.Context())
	if err != nil {
		return err
	}
	w := &responseSender{stream: stream, tracker: grpcsend.NewTracker(conn)}
	defer s.releaseCall(stream.Context(), w.tracker)
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	closeCtx, requestClose := context.WithCancelCause(ctx)
	defer requestClose(nil)
	defer w.end()

	done := make(chan error, 1)
	s.goroutines.Go(func() {
		done <- catchPanic(func() error { return loop(ctx, w, closeCtx) })
	})
	return s.superviseSendLoop(w, done, requestClose, maxAge, timeoutErr)
}

// superviseSendLoop waits for the loop's result and enforces the write timeout. It calls
// requestClose when the call reaches maxAge, its token expires or the server drains.
func (s *Server) superviseSendLoop(w *responseSender, done <-chan error, requestClose context.CancelCauseFunc, maxAge time.Duration, timeoutErr error) error {
	timeout := s.cfg.WriteTimeout
	stallTimer := time.NewTimer(timeout)
	defer stallTimer.Stop()
	maxAgeTimer := afterUnlessZero(maxAge)
	tokenEnded, stopWatching := s.watchToken(w.stream.Context())
	defer stopWatching()
	serverClosing := s.closing
	var drainTimer <-chan time.Time
	for {
		select {
		case err := <-done:
			return err
		case <-stallTimer.C:
			blockedFor := w.blockedFor()
			if blockedFor >= timeout {
				return timeoutErr
			}
			stallTimer.Reset(timeout - blockedFor)
		case <-maxAgeTimer:
			// Unlike a drain, reaching MaxCallAge is not urgent, so the full write timeout
			// still applies.
			requestClose(maxAgeError(reconnectDelay()))
		case err := <-tokenEnded:
			requestClose(err)
		case <-serverClosing:
			// Ignore the maximum age from now on: the call must stay open until the server
			// has sent the HTTP/2 GOAWAY frame, which stops the client from retrying on
			// this connection.
			serverClosing, maxAgeTimer = nil, nil
			drainTimer = time.After(s.drainCloseDelay())
		case <-drainTimer:
			requestClose(drainingError(reconnectDelay()))
			timeout = min(timeout, drainWriteTimeout)
			stallTimer.Reset(timeout)
		}
	}
}

// afterUnlessZero is like time.After, but never fires if d is 0.
func afterUnlessZero(d time.Duration) <-chan time.Time {
	if d == 0 {
		return nil
	}
	return time.After(d)
}
