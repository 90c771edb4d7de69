package clientlib

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Subscription delivers the events of one stream. It reconnects automatically and
// resumes from its last position. It is safe for concurrent use. Call Close to release
// it.
type Subscription struct {
	client *Client
	queue  queue
	resume resumeState
	// replica served the latest Subscribe RPC. It is nil with a balancer other than ours.
	replica *readyReplica

	// sendCredit is set if the subscription shares a multiplexed RPC (a session) with
	// other subscriptions. It asks the session to grant the server more flow control
	// credit.
	sendCredit func()
	cancel     context.CancelCauseFunc
	// done is closed when the subscription has stopped.
	done chan struct{}
}

// Subscribe subscribes to a stream until ctx is done. It does not block, so the
// subscription may not be active yet when it returns. Delivery of new frames is guaranteed
// only after the first [Subscribed] event.
//
// The following errors end the subscription and are returned by [Subscription.Next]:
//
//   - An *[Error] with the code INVALID_ARGUMENT, NOT_FOUND, PERMISSION_DENIED,
//     FAILED_PRECONDITION or ALREADY_EXISTS.
//   - UNIMPLEMENTED, which includes a proxy's 404, before the first [Subscribed] event.
//   - RESOURCE_EXHAUSTED with the reason LIMIT_REACHED and no RetryIn.
//   - UNAUTHENTICATED, after one token refresh if there is a token source.
//   - [ErrNotContiguous], if the server skips the same frame on five consecutive attempts.
//   - The context's cause, or [ErrClosed] after [Client.Close].
//
// Any other error produces an [Interrupted] event and a retry. So does a move away from a
// replica that has lost its database, which happens only once another replica is known to be
// ready. While the database is down for all replicas, the subscription stays open. After
// LIMIT_REACHED, it tries up to two other replicas before it waits.
//
// The subscription buffers frames up to the [WithReadAhead] limit. If the caller stops
// calling Next and the buffer fills, the server ends the RPC after its write timeout (30 s
// by default). The subscription later resumes from its position, but misses the ephemeral
// frames published in the meantime.
func (c *Client) Subscribe(ctx context.Context, stream Stream, start Start, options ...SubscribeOption) *Subscription {
	cfg := subscribeConfig{readAheadBytes: defaultReadAheadBytes}
	for _, o := range options {
		o(&cfg)
	}
	s := &Subscription{
		client: c,
		queue:  newQueue(cfg.readAheadBytes, start.position),
		resume: newResumeState(stream, start),
		done:   make(chan struct{}),
	}
	s.resume.join = cfg.join
	ctx, s.cancel = context.WithCancelCause(ctx)
	joinErr := validateStrings("join", stringField{"name", cfg.join.GetName()}, stringField{"info", cfg.join.GetInfo()})
	if e := cmp.Or(stream.validateStrings(), joinErr); e != nil {
		s.abort(e)
		return s
	}
	if c.session != nil && c.session.join(ctx, s) {
		return s
	}
	if !c.spawn(ctx, func(ctx context.Context) { s.run(ctx, c.newRetryPolicy()) }) {
		s.abort(ErrClosed)
	}
	return s
}

// abort fails a subscription that was never started.
func (s *Subscription) abort(err error) {
	s.queue.abort(err)
	s.cancel(nil)
	close(s.done)
}

func (s *Subscription) run(ctx context.Context, retry retryPolicy) {
	defer close(s.done)
	defer s.cancel(nil)
	err := s.reconnectLoop(ctx, &retry)
	if ctx.Err() != nil {
		s.queue.abort(cancelError(ctx))
	}
	s.queue.finish(err)
}

// cancelError returns the cause of ctx, unless that would look like the end of the stream. The
// cause can be any error, for example that of another goroutine in an errgroup.
func cancelError(ctx context.Context) error {
	if cause := context.Cause(ctx); !errors.Is(cause, io.EOF) {
		return cause
	}
	return ctx.Err()
}

// Next blocks until the next event. Once the subscription has ended and its buffer is
// drained, Next always returns the error that ended the subscription. That error is io.EOF
// after a [Closed] event. After a call to Close, Next returns io.EOF immediately.
//
// If ctx is done, Next returns context.Cause(ctx) without consuming an event. A cause that wraps
// io.EOF is replaced by ctx.Err(), because it would look like the end of the stream. If several
// goroutines call Next, each event goes to only one of them.
func (s *Subscription) Next(ctx context.Context) (Event, error) {
	e, err := s.queue.pop(ctx)
	if s.sendCredit != nil && s.queue.creditDue() {
		s.sendCredit()
	}
	return e, err
}

// All iterates over the results of Next. It stops at io.EOF, or after yielding any other
// error. Breaking out of the loop does not close the subscription.
func (s *Subscription) All(ctx context.Context) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		for {
			e, err := s.Next(ctx)
			if errors.Is(err, io.EOF) {
				return
			}
			if !yield(e, err) || err != nil {
				return
			}
		}
	}
}

// Frames iterates over the subscription's frames, both durable and ephemeral, and skips
// other events. It stops and reports errors as [Subscription.All] does.
//
// If durable frames are missing, Frames ends the subscription with a *[GapError], and
// [Subscription.Position] stays before the gap. Missed ephemeral frames are not an error.
// Neither are frames that were trimmed before a subscription began with [Oldest].
func (s *Subscription) Frames(ctx context.Context) iter.Seq2[*Frame, error] {
	return func(yield func(*Frame, error) bool) {
		for event, err := range s.All(ctx) {
			if gap, ok := event.(*Gap); ok && gap.Reason != GapEphemeralMaybeMissed {
				err = &GapError{Gap: *gap}
				s.queue.abortAt(gap.Requested, err)
				_ = s.Close()
			}
			if err != nil {
				yield(nil, err)
				return
			}
			if frame, ok := event.(*Frame); ok && !yield(frame, nil) {
				return
			}
		}
	}
}

// Position returns the position after the last event returned by Next; buffered events
// do not count. Pass it to [After] to resume. Save it only after processing the event,
// or a crash could skip that event.
//
// Before the first [Subscribed] event, Position returns the position given to After, or
// zero for any other [Start]. While the subscription waits for a closed stream to reopen,
// Position is the head that [Client.GetStream] reports, which has sequence 0.
func (s *Subscription) Position() Position { return s.queue.consumedPosition() }

// Close stops the subscription and waits for it to finish. Buffered events are discarded
// and do not advance the position. Close may be called while handling an event. It
// always returns nil.
func (s *Subscription) Close() error {
	s.queue.abort(io.EOF)
	s.cancel(nil)
	<-s.done
	return nil
}

// maxMessageBytes exceeds the largest frame a server accepts, so that only the server's
// limit applies.
const maxMessageBytes = 64 << 20

var errIdle = errors.New("idle timeout: no response or heartbeat from the server")

// reconnectLoop repeats the Subscribe RPC until it fails permanently. It returns io.EOF
// when the stream is closed or ctx is done.
func (s *Subscription) reconnectLoop(ctx context.Context, retry *retryPolicy) error {
	for ctx.Err() == nil {
		err := s.runCall(ctx, retry)
		if s.resume.closed || ctx.Err() != nil {
			return io.EOF
		}
		e := toError(err)
		if s.resume.tooManyOrderingViolations() {
			return e
		}
		if e.RetryIn == 0 {
			e.RetryIn = s.resume.retryIn
		}
		s.resume.retryIn = 0 // the delay that the server requested applies to one reconnect only
		delay, permanent := retry.onFailure(e)
		if permanent {
			return e
		}
		if retry.tryOtherReplica(e, s.replica) {
			delay = 0
		}
		s.reportInterruption(retry, e, delay)
		sleep(ctx, delay)
	}
	return io.EOF
}

func (s *Subscription) reportInterruption(retry *retryPolicy, e *Error, delay time.Duration) {
	s.client.telemetry.recordInterruption(e)
	retry.logFailure("subscription interrupted", e, delay, "stream", s.resume.stream.String())
	s.queue.push(bufferedEvent{event: &Interrupted{Err: e, RetryIn: delay}, position: s.resume.position})
}

// runCall runs one Subscribe RPC and returns the error that ended it. The error is
// meaningless if s.resume.closed is set.
func (s *Subscription) runCall(ctx context.Context, retry *retryPolicy) (err error) {
	s.replica, err = runServerStream(ctx, retry, s.client.stub.Subscribe, s.resume.beginCall(),
		func(ctx context.Context, call *movableCall, response *fanfarev1.SubscribeResponse) error {
			if status := response.GetStatus(); status != nil {
				call.setHealthy(status.GetListening())
			}
			items, err := s.resume.handle(response)
			s.deliver(retry, items)
			if err == nil {
				s.queue.waitForSpace(ctx)
			}
			return err
		})
	return err
}

// runServerStream runs one server-streaming RPC and passes each response to handle. It returns the
// RPC's replica, if known, and the error that ended it.
func runServerStream[Request, Response any](
	parent context.Context, retry *retryPolicy,
	method func(context.Context, *Request, ...grpc.CallOption) (grpc.ServerStreamingClient[Response], error), request *Request,
	handle func(context.Context, *movableCall, *Response) error,
) (*readyReplica, error) {
	// Propagate cancellation but not the deadline. The server could enforce the deadline
	// slightly before the client does, which would look like an interruption.
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(parent))
	defer cancel(nil)
	defer context.AfterFunc(parent, func() { cancel(context.Cause(parent)) })()
	ctx, err := retry.auth.authorize(ctx)
	if err != nil {
		return nil, err
	}
	idleTimer := newWatchdog(retry.client.idleTimeout, func() { cancel(errIdle) })
	defer idleTimer.stop()
	ctx, movable := retry.client.newMovableCall(ctx, cancel, retry.resumeOn)
	defer movable.close()
	call, err := openCall(ctx, cancel, retry.client, func() (grpc.ServerStreamingClient[Response], error) {
		return method(ctx, request, grpc.MaxCallRecvMsgSize(maxMessageBytes))
	})
	for err == nil {
		var response *Response
		if response, err = recvWithin(idleTimer, call.Recv); err != nil {
			err = recvError(ctx, err)
		} else {
			err = handle(ctx, movable, response)
		}
	}
	return movable.route.replica.Load(), err
}

// deliver queues received events and updates the retry policy and metrics.
func (s *Subscription) deliver(retry *retryPolicy, items []bufferedEvent) {
	for _, entry := range items {
		switch e := entry.event.(type) {
		case *Subscribed:
			if retry.failures > 0 {
				s.client.logger.Info("subscription resumed", "stream", s.resume.stream.String(), "after", e.ResumeAfter, "failures", retry.failures)
			}
			retry.onAccepted()
		case *Frame:
			retry.onProgress()
		}
	}
	s.client.telemetry.recordReceived(items)
	s.queue.push(items...)
	clear(items) // resumeState reuses this buffer, which would keep a quiet stream's last frames in memory
}

// recvError converts an idle timeout, a move to another replica or an unexpected EOF to
// UNAVAILABLE.
func recvError(ctx context.Context, err error) error {
	if move, ok := errors.AsType[*Error](context.Cause(ctx)); ok && move.resumeOn != "" {
		return move
	}
	switch {
	case errors.Is(context.Cause(ctx), errUnconfirmed):
		return errUnconfirmed
	case errors.Is(context.Cause(ctx), errIdle):
		return &Error{Code: codes.Unavailable, Message: errIdle.Error(), cause: errIdle}
	case errors.Is(err, io.EOF):
		return &Error{Code: codes.Unavailable, Message: "server ended the RPC unexpectedly"}
	default:
		return err
	}
}

// watchdog is a restartable timer that calls a function when the timeout expires.
type watchdog struct {
	timer   *time.Timer
	timeout time.Duration
}

func newWatchdog(timeout time.Duration, onTimeout func()) watchdog {
	return watchdog{timer: time.AfterFunc(timeout, onTimeout), timeout: timeout}
}

func (w watchdog) start() { w.timer.Reset(w.timeout) }

func (w watchdog) stop() { w.timer.Stop() }

// recvWithin runs the watchdog only while recv waits, so that time spent elsewhere does not count.
func recvWithin[T any](w watchdog, recv func() (T, error)) (T, error) {
	w.start()
	defer w.stop()
	return recv()
}
