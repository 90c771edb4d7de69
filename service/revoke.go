package service

import (
	"cmp"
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

const errRevocationsInOutbox = backlog.PublicError("revocations from before the start are still in the outbox")

// FollowRevocations keeps [Config.Revocations], which must not be nil, current until ctx is
// canceled. It then returns nil.
func (s *Server) FollowRevocations(ctx context.Context) error {
	started, outboxChecked := time.Now(), s.cfg.Outbox == nil
	reader := RevocationReader{
		Revocations: s.cfg.Revocations,
		Read: func(ctx context.Context, req *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
			// A restart must not accept a token whose revocation has committed but is still queued.
			if !outboxChecked {
				if pending, err := s.cfg.Outbox.HasPendingRevocations(ctx, time.Since(started)); err != nil || pending {
					return nil, cmp.Or(err, error(errRevocationsInOutbox))
				}
				outboxChecked = true
			}
			return s.ReadFrames(auth.NewContext(ctx, trustedIdentity), req)
		},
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
