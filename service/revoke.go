package service

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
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

// ReadRevocations implements FanfareService. The interceptor checks the edge permission.
func (s *Server) ReadRevocations(ctx context.Context, req *fanfarev1.ReadRevocationsRequest) (*fanfarev1.ReadRevocationsResponse, error) {
	page, err := s.store.ReadRevocations(ctx, req.GetCursor())
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.ReadRevocationsResponse{
		Revocations: revocationProtos(page.Revocations), Cursor: page.Cursor, More: page.More, Restarted: page.Restarted, Lost: page.Lost,
	}
	if !page.NewestOld.IsZero() {
		response.NewestOld = timestamppb.New(page.NewestOld)
	}
	return response, nil
}

// GetOldRevocations implements FanfareService. The interceptor checks the edge permission.
func (s *Server) GetOldRevocations(ctx context.Context, req *fanfarev1.GetOldRevocationsRequest) (*fanfarev1.GetOldRevocationsResponse, error) {
	times, err := s.store.OldRevocations(ctx, req.GetSubjects())
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.GetOldRevocationsResponse{}
	for i, created := range times {
		if !created.IsZero() {
			response.Revocations = append(response.Revocations, &fanfarev1.Revocation{Subject: req.GetSubjects()[i], Created: timestamppb.New(created)})
		}
	}
	return response, nil
}

func revocationProtos(revocations []backlog.Revocation) []*fanfarev1.Revocation {
	out := make([]*fanfarev1.Revocation, len(revocations))
	for i, r := range revocations {
		out[i] = &fanfarev1.Revocation{Subject: r.Subject, Created: timestamppb.New(r.Created), Until: timestamppb.New(r.Until)}
	}
	return out
}

// admitToken is like checkToken, for a token that the client has just presented. It may query the store.
func (s *Server) admitToken(ctx context.Context, caller *auth.Identity) error {
	if err := s.checkToken(caller); err != nil {
		return err
	}
	return s.cfg.Revocations.CheckOld(ctx, caller.Subject, caller.Issued)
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

// checkDelivery returns an error if data that has just been read must not be sent to the caller, who
// may be nil.
func (s *Server) checkDelivery(caller *auth.Identity) error {
	if caller == nil {
		return nil
	}
	return s.cfg.Revocations.CheckDelivery(caller.Subject, caller.Issued)
}

// cannotVerify reports whether the caller's writes must be refused, because the revocations are stale.
func (s *Server) cannotVerify(caller *auth.Identity) bool {
	return caller.Subject != "" && s.cfg.Revocations.Stale(time.Now())
}

// recheckToken keeps a client from outlasting its token by delaying a request's body. It also
// withholds stored data that may have committed after the token's revocation.
func (s *Server) recheckToken(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	caller := auth.FromContext(ctx)
	if err := s.checkToken(caller); err != nil {
		return nil, toAuthError(err)
	}
	response, err := handler(ctx, req)
	if err != nil || !methods[info.FullMethod].largeResponse {
		return response, err
	}
	if err := s.checkDelivery(caller); err != nil {
		return nil, withheldError(err)
	}
	return response, nil
}

// withheldError converts an error from checkDelivery. The request may have had an effect.
func withheldError(err error) *rpcError {
	return toAuthError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_UNAUTHENTICATED,
		"token verification is temporarily unavailable, so the result is withheld; retry later")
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
