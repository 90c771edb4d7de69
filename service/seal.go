package service

import (
	"cmp"
	"context"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

// SealStream implements FanfareService.
func (s *Server) SealStream(ctx context.Context, req *fanfarev1.SealStreamRequest) (*fanfarev1.SealStreamResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err = cmp.Or(err, stream.ValidateUnreserved()); err != nil {
		return nil, toRPCError(err)
	}
	if err := s.authorize(ctx, auth.Seal, stream); err != nil {
		return nil, err
	}
	outcome, err := s.store.SealStream(ctx, stream)
	if err != nil {
		return nil, toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
			"outcome unknown: the stream may or may not have been sealed; retrying is safe")
	}
	return &fanfarev1.SealStreamResponse{Last: positionProto(outcome.Last), AlreadySealed: outcome.AlreadySealed}, nil
}
