package failover

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// errSwitched is the cause with which calls are canceled when the Conn switches to another
// server.
var errSwitched = errors.New("connection switched to another server; retry the call")

// switchRetryDelay is the retry delay suggested to callers after a switch. It is very
// short because the new server is already running.
const switchRetryDelay = time.Millisecond

// cancellationStatus returns the status for a call that this package canceled, or nil.
func cancellationStatus(cause error) error {
	switch {
	case errors.Is(cause, errClosed):
		return status.Error(codes.Canceled, errClosed.Error())
	case errors.Is(cause, errSwitched), errors.Is(cause, errNotAcknowledged):
		// A publish that was in flight may have committed. Do not attach an ErrorInfo detail,
		// because clients would then assume that the server rejected the call and stored nothing.
		st, err := status.New(codes.Unavailable, cause.Error()).WithDetails(&errdetails.RetryInfo{RetryDelay: durationpb.New(switchRetryDelay)})
		if err != nil {
			return status.Error(codes.Unavailable, cause.Error())
		}
		return st.Err()
	default:
		return nil
	}
}

// stream is a streaming call. It keeps its server connection, call.route, open until the
// call ends.
type stream struct {
	grpc.ClientStream
	// handleError calls Conn.handleError with the caller's context. It cannot pass
	// ClientStream.Context instead, because gRPC cancels that context whenever the call ends.
	handleError func(err error) error
	conn        *Conn
	call        *call
	// acks is nil if the call has no ack timeout.
	acks *ackTimer
	// stopAfterFunc unregisters the context.AfterFunc set in newStream.
	stopAfterFunc func() bool
}

func newStream(ctx context.Context, c *Conn, call *call, s grpc.ClientStream, acks *ackTimer) *stream {
	handleError := func(err error) error { return c.handleError(ctx, call.route, err) }
	wrapped := &stream{ClientStream: s, handleError: handleError, conn: c, call: call, acks: acks}
	// End the call when its context is canceled, because the caller may never call RecvMsg
	// again.
	wrapped.stopAfterFunc = context.AfterFunc(s.Context(), call.end)
	return wrapped
}

// SendMsg implements grpc.ClientStream.
func (s *stream) SendMsg(m any) error {
	// Mark the subscription as pending before sending, because another goroutine can
	// receive the ack before SendMsg returns.
	s.acks.onSend(m)
	return s.ClientStream.SendMsg(m)
}

// RecvMsg implements grpc.ClientStream.
func (s *stream) RecvMsg(m any) error {
	s.acks.setWaiting(true)
	err := s.ClientStream.RecvMsg(m)
	s.acks.setWaiting(false)
	if err == nil {
		if s.acks.onReceive(m) {
			s.conn.failOver(s.call.route, Evicted, errors.New("hub evicted a slow session subscription"))
		}
		return nil
	}
	err = s.handleError(err)
	s.end()
	return err
}

func (s *stream) end() {
	s.stopAfterFunc()
	s.call.end()
	s.call.cancel(nil)
}

// ackTimer times out when the hub (the server that a host's workers share) fails to
// acknowledge one of a call's subscriptions. It counts only the time the client spends
// waiting for the hub, so a client that is slow to call Recv does not trigger a failover.
// A nil *ackTimer does nothing.
type ackTimer struct {
	timeout      time.Duration
	onTimeout    func()
	isSessionRPC bool

	mu sync.Mutex // guards the fields below
	// pending holds the IDs of unacknowledged subscriptions. The Subscribe, Watch and Work
	// RPCs have no subscription IDs, so they use 0.
	pending map[uint32]struct{}
	// waiting is true while the client waits for a message.
	waiting bool
	// waited is the time spent waiting since the last ack, not counting the current wait,
	// which began at timerStart.
	waited time.Duration
	// timer is nil unless the client is waiting for an ack.
	timer      *time.Timer
	timerStart time.Time
}

// newAckTimer returns nil for methods other than Subscribe, Watch, Work and Session.
func newAckTimer(method string, timeout time.Duration, onTimeout func()) *ackTimer {
	a := &ackTimer{timeout: timeout, onTimeout: onTimeout, pending: map[uint32]struct{}{}}
	switch method {
	case fanfarev1.FanfareService_Subscribe_FullMethodName, fanfarev1.FanfareService_Watch_FullMethodName, fanfarev1.TaskService_Work_FullMethodName:
		a.pending[0] = struct{}{}
	case fanfarev1.FanfareService_Session_FullMethodName:
		a.isSessionRPC = true
	default:
		return nil
	}
	return a
}

// onSend marks the subscription in a session's subscribe request as pending.
func (a *ackTimer) onSend(m any) {
	request, ok := m.(*fanfarev1.SessionRequest)
	if a == nil || !ok {
		return
	}
	subscribe := request.GetSubscribe()
	if subscribe == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.pending[subscribe.GetSubscriptionId()] = struct{}{}
	a.updateLocked()
}

// setWaiting records whether the client is blocked on the hub.
func (a *ackTimer) setWaiting(waiting bool) {
	if a == nil {
		return
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.waiting = waiting
	a.updateLocked()
}

// onReceive records the acks in a response. It reports whether the hub ended one of a
// Session RPC's subscriptions because the client was reading too slowly.
func (a *ackTimer) onReceive(m any) (evicted bool) {
	if a == nil {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	response, ok := m.(*fanfarev1.SessionResponse)
	switch {
	case !a.isSessionRPC:
		clear(a.pending)
	case ok && isAck(response):
		for _, id := range response.GetSubscriptionIds() {
			delete(a.pending, id)
		}
		evicted = response.GetEnded().GetError().GetReason() == fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER
	default:
		return false
	}
	a.stopLocked()
	a.waited = 0
	a.updateLocked()
	return evicted
}

// isAck reports whether r resolves a pending subscription, successfully or not.
func isAck(r *fanfarev1.SessionResponse) bool {
	return r.GetSubscribed() != nil || r.GetUnsubscribed() != nil || r.GetEnded() != nil || r.GetClosed() != nil
}

// updateLocked starts or stops the timer to match the current state.
func (a *ackTimer) updateLocked() {
	switch running := a.timer != nil; {
	case !a.waiting || len(a.pending) == 0:
		a.stopLocked()
	case !running:
		a.timerStart = time.Now()
		a.timer = time.AfterFunc(a.timeout-a.waited, a.onTimeout)
	}
}

func (a *ackTimer) stopLocked() {
	if a.timer != nil {
		a.timer.Stop()
		a.timer = nil
		a.waited += time.Since(a.timerStart)
	}
}
