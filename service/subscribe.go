package service

import (
	"errors"
	"io"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/hub"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

// Subscribe implements FanfareService.
func (s *Server) Subscribe(req *fanfarev1.SubscribeRequest, stream fanfarev1.FanfareService_SubscribeServer) error {
	name, start, err := parseSubscribeRequest(req)
	if err != nil {
		return toRPCError(err)
	}
	ctx := stream.Context()
	if err := s.authorize(ctx, auth.Subscribe, name); err != nil {
		return err
	}
	conn, err := s.admitCall(ctx)
	if err != nil {
		return err
	}
	c := &subscribeCall{sub: s.hub.Subscribe(name, start)}
	c.open(s, conn, stream, c, (*fanfarev1.SubscribeResponse)(nil))
	c.sub.SetWake(c.wake)
	c.wake()

	err = c.wait()
	c.close()
	c.sub.Close()
	s.releaseCall(ctx, c.sender.Tracker())
	return err
}

// subscribeCall is the messageSource of a Subscribe call. The hub subscription hides the
// difference between replay and live delivery.
type subscribeCall struct {
	streamWriter
	sub *hub.Subscription

	// streamWriter.mu guards the fields below.

	// subscribed is true once Subscribed has been sent.
	subscribed bool
	// atEnd is true if the pending message was fetched during the current flush and the
	// hub had nothing after it.
	atEnd bool
	// pendingPosition is the client's position after the pending message.
	pendingPosition backlog.Position
	// sentPosition is the client's position after all messages passed to grpc-go.
	sentPosition backlog.Position
}

func (c *subscribeCall) prepareNextLocked() bool {
	switch {
	case c.hasPending:
		c.atEnd = false // more may have arrived since the last flush
		return true
	case c.closeErr != nil:
		return c.queueClosingLocked()
	}
	next, ok, err := c.sub.TryNext(grpcsend.MaxMessageBytes)
	if err != nil {
		c.endLocked(c.exitError(err))
		return false
	}
	if !ok {
		return false
	}
	c.pendingPosition, c.atEnd = next.Last, next.AtEnd
	if next.Notice == nil {
		c.setFramesLocked(next.Frames)
	} else {
		c.setMessageLocked(noticeProto(next.Notice))
	}
	return true
}

func (c *subscribeCall) setNoticeLocked(notice *fanfarev1.SubscribeResponse, last backlog.Position) {
	c.setMessageLocked(notice)
	c.pendingPosition, c.atEnd = last, false
}

// queueClosingLocked makes Closing the pending message and returns true. If Subscribed
// was never sent, it ends the call instead.
func (c *subscribeCall) queueClosingLocked() bool {
	if !c.subscribed {
		c.endLocked(c.closeErr)
		return false
	}
	c.setNoticeLocked(closingProto(c.sentPosition, c.closeErr.retryIn), c.sentPosition)
	c.pendingIsFinal = true
	return true
}

func (c *subscribeCall) onSentLocked() bool {
	c.subscribed = true
	c.sentPosition = c.pendingPosition
	return !c.atEnd || c.closeErr != nil
}

func (c *subscribeCall) startedLocked() bool { return c.subscribed }

func (c *subscribeCall) discardLocked() {}

func (c *subscribeCall) queueHeartbeatLocked() {
	position := c.sub.Position()
	c.setNoticeLocked(progressProto(position), position)
}

func (c *subscribeCall) writeTimeoutErrorLocked() *rpcError {
	return writeTimeoutError(c.server.cfg.WriteTimeout, c.sentPosition)
}

// exitError returns the call's status after a send or the hub subscription fails. io.EOF,
// which follows Closed, becomes OK.
func (c *subscribeCall) exitError(err error) error {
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
