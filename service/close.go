package service

import (
	"cmp"
	"context"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// CloseStream implements FanfareService.
func (s *Server) CloseStream(ctx context.Context, req *fanfarev1.CloseStreamRequest) (*fanfarev1.CloseStreamResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err = cmp.Or(err, stream.ValidateUnreserved()); err != nil {
		return nil, toRPCError(err)
	}
	if err := backlog.ValidateClose(stream, req.ExpectedEpoch); err != nil {
		return nil, toRPCError(err)
	}
	if req.ExpectedEpoch == nil {
		preventResend(ctx)
	}
	outcome, err := s.store.CloseStream(ctx, stream, req.ExpectedEpoch)
	if err != nil {
		return nil, toCloseError(err)
	}
	return &fanfarev1.CloseStreamResponse{
		Last:          positionProto(outcome.Last),
		AlreadyClosed: outcome.AlreadyClosed,
	}, nil
}

func toCloseError(err error) *rpcError {
	return toRPCError(err).withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
		"outcome unknown: the stream may or may not have been closed; retrying with expected_epoch is safe")
}
