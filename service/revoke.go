package service

import (
	"context"
	"errors"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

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

// FollowRevocations copies the stream of revocations into [Config.Revocations], which must not be
// nil, until ctx is canceled. It then returns nil.
func (s *Server) FollowRevocations(ctx context.Context) error {
	warned := false
	for {
		caughtUp, err := s.readRevocations(ctx)
		if ctx.Err() != nil {
			return nil
		}
		// io.EOF is routine: the store removes the stream some time after its last frame expires.
		if warned = warned && !caughtUp; !warned && !errors.Is(err, io.EOF) {
			s.logger.Warn("cannot read revocations; retrying", "error", err)
			warned = true
		}
		sleep(ctx, listenRetryDelay)
	}
}

// readRevocations reads the stream from its oldest frame until the subscription fails. A Gap needs
// no handling, because the revocations in memory stay valid and the remaining frames follow.
func (s *Server) readRevocations(ctx context.Context) (caughtUp bool, _ error) {
	sub := s.hub.Subscribe(backlog.StreamName{Channel: backlog.RevocationChannel}, hub.Oldest())
	defer sub.Close()
	for {
		delivery, err := sub.Next(ctx, grpcsend.MaxMessageBytes)
		if err != nil {
			return caughtUp, err
		}
		for _, encoded := range delivery.Frames {
			var response fanfarev1.SubscribeResponse
			if err := proto.Unmarshal(encoded, &response); err != nil {
				return caughtUp, err
			}
			f := response.GetFrames()[0]
			s.cfg.Revocations.Add(string(f.GetPayload()), f.GetCreated().AsTime(), backlog.RevokedUntil(f.GetHeaders()))
		}
		if _, ok := delivery.Notice.(hub.CaughtUp); ok {
			caughtUp = true
			s.cfg.Revocations.MarkLoaded()
			s.health.updateState(func(h *healthState) { h.revocations.markHealthy(time.Now()) })
		}
	}
}

// checkToken returns an error if a verified token has expired or is revoked. caller may be nil.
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
		if err := s.checkToken(caller); err != nil {
			end(toAuthError(err))
		}
	})
	return result, func() {
		timer.Stop()
		stopWatching()
	}
}
