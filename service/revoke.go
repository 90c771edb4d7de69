package service

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// Revoke implements FanfareService.
func (s *Server) Revoke(ctx context.Context, req *fanfarev1.RevokeRequest) (*fanfarev1.RevokeResponse, error) {
	until, err := s.store.Revoke(ctx, req.GetSubject())
	if err != nil {
		return nil, toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
			"outcome unknown: the subject may or may not have been revoked; retrying is safe")
	}
	s.logger.InfoContext(ctx, "subject revoked", "subject", req.GetSubject(), "until", until)
	return &fanfarev1.RevokeResponse{Until: timestampProto(until)}, nil
}

// Revocations returns [Config.Revocations].
func (s *Server) Revocations() *auth.Revocations { return s.cfg.Revocations }

// revocationFlushDelay is how long a revocation is left to the sequencer.
const revocationFlushDelay = time.Second

// flushRevocations runs before each read of the revocations, by this server or by an edge. It
// fails while an overdue revocation is in the outbox, so that the reader does not count as current.
func (s *Server) flushRevocations(ctx context.Context, firstPage bool) error {
	if s.cfg.Outbox == nil {
		return nil
	}
	minAge := revocationFlushDelay
	if firstPage {
		minAge = 0 // a restart must not accept a token whose revocation has committed
	}
	err := s.cfg.Outbox.FlushRevocations(ctx, minAge)
	if err == nil {
		return nil
	}
	rpc := toReadError(err)
	if errors.Is(err, backlog.ErrRevocationsInOutbox) {
		rpc.message, rpc.cause = backlog.ErrRevocationsInOutbox.Error(), err
	}
	return rpc
}

// readRevocations reads a page for this server's own reader.
func (s *Server) readRevocations(ctx context.Context, req *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
	page, err := s.ReadFrames(auth.NewContext(ctx, trustedIdentity), req)
	if rpc, ok := errors.AsType[*rpcError](err); ok && errors.Is(rpc.cause, backlog.ErrRevocationsInOutbox) {
		return nil, rpc.cause // lets /healthz name the problem
	}
	return page, err
}

// FollowRevocations keeps [Config.Revocations], which must not be nil, current until ctx is
// canceled. It then returns nil.
func (s *Server) FollowRevocations(ctx context.Context) error {
	reader := RevocationReader{
		Revocations: s.cfg.Revocations,
		Read:        s.readRevocations,
		Watch: func(ctx context.Context, wake func()) {
			sub := s.hub.Subscribe(backlog.StreamName{Channel: backlog.RevocationChannel}, hub.Live())
			defer sub.Close()
			for {
				if _, err := sub.Next(ctx, grpcsend.MaxMessageBytes); err != nil {
					return
				}
				wake()
			}
		},
		OnResult: func(error) { s.health.updateState(func(*healthState) {}) },
		Logger:   s.logger,
		Loops:    s.cfg.Loops,
	}
	return reader.Run(ctx)
}

// checkToken returns an error if a verified token has expired, is revoked, or cannot be checked
// because the revocations are stale. caller may be nil.
func (s *Server) checkToken(caller *auth.Identity) error {
	switch {
	case caller == nil:
		return nil
	case caller.Expired(time.Now()):
		return auth.ErrExpired
	default:
		return s.cfg.Revocations.Check(caller.Subject, caller.Issued)
	}
}

// checkOpenCall is like checkToken, for a streaming call that has started. Stale revocations pause
// such a call but do not end it.
func (s *Server) checkOpenCall(caller *auth.Identity) error {
	if err := s.checkToken(caller); !errors.Is(err, auth.ErrRevocationsStale) {
		return err
	}
	return nil
}

// recheckToken keeps a client from outlasting its token by delaying a request's body.
func (s *Server) recheckToken(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if err := s.checkToken(auth.FromContext(ctx)); err != nil {
		return nil, toAuthError(err)
	}
	return handler(ctx, req)
}

// watchToken returns a channel that receives the call's final status when the caller's token
// expires or is revoked. Call stop when the call ends.
func (s *Server) watchToken(ctx context.Context) (ended <-chan *rpcError, stop func()) {
	caller := s.caller(ctx)
	if caller.Deadline().IsZero() {
		return nil, func() {}
	}
	result := make(chan *rpcError, 1)
	end := func(err *rpcError) {
		select {
		case result <- err:
		default:
		}
	}
	timer := time.AfterFunc(time.Until(caller.Deadline()), func() { end(tokenExpiredError()) })
	stopWatching := s.cfg.Revocations.Watch(caller.Subject, func() {
		if err := s.checkOpenCall(caller); err != nil {
			end(toAuthError(err))
		}
	})
	return result, func() {
		timer.Stop()
		stopWatching()
	}
}
