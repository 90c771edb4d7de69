package service

import (
	"context"
	"errors"
	"strings"

	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// newLogEntry returns the log entry of a subscription that an authenticated call has requested.
// It may be nil.
func (s *Server) newLogEntry(ctx context.Context, stream backlog.StreamName) *subscriptionlog.Entry {
	if stream.Validate() != nil {
		stream = backlog.StreamName{} // an invalid name can be megabytes long
	}
	return s.newLogEntryFor(ctx, subjectOf(auth.FromContext(ctx)), stream)
}

func (s *Server) newLogEntryFor(ctx context.Context, subject string, stream backlog.StreamName) *subscriptionlog.Entry {
	if s.cfg.SubscriptionLogger == nil {
		return nil
	}
	address, _ := peerAddress(ctx)
	if address == inProcessAddress {
		return nil // the SSE handler logs its clients instead of its shared subscriptions
	}
	return subscriptionlog.New(s.cfg.SubscriptionLogger, subscriptionlog.Client{Subject: subject, Protocol: "grpc", Address: address}, stream)
}

// logRejectedCall logs a Subscribe, Session or Watch call that failed before it named a stream. It
// ignores other methods.
func (s *Server) logRejectedCall(ctx context.Context, method string, err error) {
	if methods[method].subscribes() {
		endLogEntry(s.newLogEntryFor(ctx, subjectOfCall(ctx, err), backlog.StreamName{}), err)
	}
}

// logSent records a delivery that was passed to grpc-go.
func logSent(entry *subscriptionlog.Entry, position backlog.Position, isGap bool) {
	if isGap {
		entry.Gap(position)
	} else {
		entry.Advance(position)
	}
}

// isDurableGap reports whether a notice makes the client skip durable frames.
func isDurableGap(notice hub.Notice) bool {
	gap, ok := notice.(hub.Gap)
	return ok && gap.Reason != hub.GapEphemeralMaybeMissed
}

// endLogEntry logs the status that ended a subscription. A nil status means that the stream ended.
func endLogEntry(entry *subscriptionlog.Entry, err error) {
	if entry == nil {
		return
	}
	if err == nil {
		entry.End(subscriptionlog.Closed, nil)
		return
	}
	switch rpcErr := toRPCError(err); {
	case rpcErr.code == codes.Canceled, rpcErr.code == codes.DeadlineExceeded:
		entry.End(subscriptionlog.Disconnected, nil)
	case rpcErr.revoked:
		entry.End(subscriptionlog.TokenRevoked, err)
	case rpcErr.reason != 0:
		entry.End(ReasonName(rpcErr.reason), err)
	default:
		entry.End(strings.ToUpper(rpcErr.code.String()), err)
	}
}

// subjectOfCall returns the verified subject of a call that ended with err, or "".
func subjectOfCall(ctx context.Context, err error) string {
	if rpcErr, ok := errors.AsType[*rpcError](err); ok && rpcErr.subject != "" {
		return rpcErr.subject
	}
	return subjectOf(auth.FromContext(ctx))
}

func subjectOf(caller *auth.Identity) string {
	if caller == nil {
		return ""
	}
	return caller.Subject
}

// withSubject adds the caller's subject to an *rpcError, for the interceptors that run outside
// authentication. It returns other errors unchanged.
func withSubject(err error, caller *auth.Identity) error {
	rpcErr, ok := errors.AsType[*rpcError](err)
	if !ok || caller == nil {
		return err
	}
	copied := *rpcErr // calls can share an error
	copied.subject = caller.Subject
	return &copied
}
