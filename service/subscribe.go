package service

import (
	"errors"
	"io"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// Subscribe implements FanfareService.
func (s *Server) Subscribe(req *fanfarev1.SubscribeRequest, stream fanfarev1.FanfareService_SubscribeServer) (err error) {
	log := s.newLogEntry(stream.Context(), requestedStream(req))
	defer func() { endLogEntry(log, err) }()
	name, start, err := parseSubscribeRequest(req)
	if err != nil {
		return toRPCError(err)
	}
	ctx := stream.Context()
	if err := s.authorize(ctx, auth.Subscribe, name); err != nil {
		return err
	}
	joining, err := parseJoin(auth.FromContext(ctx), name, req.GetJoin())
	if err != nil {
		return toRPCError(err)
	}
	conn, err := s.admitCall(ctx)
	if err != nil {
		return err
	}
	membership, err := s.join(name, joining, quotaFromContext(ctx).account)
	if err != nil {
		s.usedSlots.Add(-1)
		return toRPCError(err)
	}
	defer membership.Leave()
	c := &subscribeCall{sub: s.hub.Subscribe(name, start), membership: membership, log: log}
	c.open(s, conn, stream, c, (*fanfarev1.SubscribeResponse)(nil), s.jitteredMaxAge())
	if req.GetReportRevocations() {
		c.startReports()
	}
	c.sub.SetWake(c.wake)
	membership.SetWake(c.wake)
	c.wake()

	err = c.wait()
	c.close()
	c.sub.Close()
	s.releaseCall(ctx, c.sender.Tracker())
	return err
}

// requestedStream returns the stream that req names, which may be invalid.
func requestedStream(req *fanfarev1.SubscribeRequest) backlog.StreamName {
	return backlog.StreamName{Channel: req.GetChannel(), Scope: req.GetScope()}
}

// subscribeCall implements messageSource: it supplies the messages that callWriter sends
// on a Subscribe call. The hub subscription returns replayed and live frames in the same
// way, so this type does not distinguish them.
type subscribeCall struct {
	callWriter
	sub        *hub.Subscription
	membership *presence.Membership // nil unless the subscriber joins

	// callWriter.mu guards the fields below. The pending message is the next message to
	// send.

	log *subscriptionlog.Entry
	// subscribedSent is true once the initial Subscribed message has been sent.
	subscribedSent bool
	// reportedDown is true if the latest Status was not listening.
	reportedDown bool
	// atEnd is true if the pending message was the last message available from the hub.
	// callWriter can then stop after sending that message, without asking the hub again.
	atEnd bool
	// pendingIsGap is true if the pending message skips durable frames.
	pendingIsGap bool
	// pendingPosition is the client's position after the pending message.
	pendingPosition backlog.Position
	// sentPosition is the client's position after all messages passed to grpc-go.
	sentPosition backlog.Position
	// pendingResume and sentResume are the resume tokens at the same two points.
	pendingResume, sentResume backlog.Position
}

func (c *subscribeCall) prepareNextLocked() bool {
	switch {
	case c.hasPending:
		c.atEnd = false // the hub may have new messages since the previous flush
		return true
	case c.closeErr != nil:
		return c.queueReconnectLocked()
	}
	if confirmed, err := c.membership.Status(); !confirmed {
		if err != nil {
			c.endLocked(c.finalStatus(err))
		}
		return false
	}
	next, ok, err := tryNext(c.sub, c.paused)
	if err != nil {
		c.endLocked(c.finalStatus(err))
		return false
	}
	if !ok {
		return false
	}
	if status, ok := next.Notice.(hub.Status); ok {
		if c.reportedDown && !status.Listening {
			return c.prepareNextLocked() // only the cause has changed
		}
		c.reportedDown = !status.Listening
	}
	c.pendingPosition, c.atEnd, c.pendingIsGap = next.Last, next.AtEnd, isDurableGap(next.Notice)
	if next.Notice == nil {
		c.setFramesLocked(next.Frames)
	} else {
		c.setMessageLocked(noticeProto(next.Notice))
	}
	c.setResumeLocked(next.Resume)
	return true
}

// setResumeLocked adds a resume token to the pending message.
func (c *subscribeCall) setResumeLocked(resume backlog.Position) {
	c.pendingResume = resume
	c.pending.Suffix = encodeSuffix(resume, 0, nil)
}

// tryNext returns sub's next delivery, which can only be a notice if noticesOnly is true.
func tryNext(sub *hub.Subscription, noticesOnly bool) (hub.Delivery, bool, error) {
	if noticesOnly {
		return sub.TryNotice()
	}
	return sub.TryNext(grpcsend.MaxMessageBytes)
}

func (c *subscribeCall) setNoticeLocked(notice *fanfarev1.SubscribeResponse, last, resume backlog.Position) {
	c.setMessageLocked(notice)
	c.setResumeLocked(resume)
	c.pendingPosition, c.atEnd, c.pendingIsGap = last, false, false
}

// queueReconnectLocked queues a Reconnect notice, which tells the client where to resume,
// and returns true. If Subscribed was never sent, it ends the call and returns false
// instead.
func (c *subscribeCall) queueReconnectLocked() bool {
	if !c.subscribedSent {
		c.endLocked(c.closeErr)
		return false
	}
	c.setNoticeLocked(reconnectProto(c.sentPosition, c.closeErr.retryIn), c.sentPosition, c.sentResume)
	c.pendingIsFinal = true
	return true
}

func (c *subscribeCall) onSentLocked() (mayHaveMore bool) {
	logSent(c.log, c.pendingPosition, c.pendingIsGap)
	c.subscribedSent = true
	c.sentPosition, c.sentResume = c.pendingPosition, c.pendingResume
	return !c.atEnd || c.closeErr != nil
}

func (c *subscribeCall) startedLocked() bool { return c.subscribedSent }

func (c *subscribeCall) discardLocked() {}

func (c *subscribeCall) onPauseChangedLocked() { c.sub.SetSuspended(c.paused) }

func (c *subscribeCall) queueHeartbeatLocked() {
	position := c.sub.Position()
	c.setNoticeLocked(heartbeatProto(position), position, c.sub.ResumePosition())
}

func (c *subscribeCall) writeTimeoutErrorLocked() *rpcError {
	return writeTimeoutError(c.server.cfg.WriteTimeout, c.sentPosition)
}

// finalStatus returns the call's status after a send or the hub subscription fails. The
// subscription returns io.EOF after its Closed notice, and the call then ends with OK.
func (c *subscribeCall) finalStatus(err error) error {
	ctx := c.stream.Context()
	switch {
	case ctx.Err() != nil:
		return toRPCError(ctx.Err())
	case errors.Is(err, io.EOF):
		return nil
	default:
		return subscriptionError(c.sub, err)
	}
}
