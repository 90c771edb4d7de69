package service

import (
	"context"
	"fmt"

	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
)

// GetStream implements FanfareService.
func (s *Server) GetStream(ctx context.Context, req *fanfarev1.GetStreamRequest) (*fanfarev1.GetStreamResponse, error) {
	stream, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := s.authorize(ctx, auth.Subscribe, stream); err != nil {
		return nil, err
	}
	result, err := s.loadStream(ctx, backlog.LoadRequest{Stream: stream})
	if err == nil {
		err = result.Streams[0].CheckFeedEnabled()
	}
	if err != nil {
		return nil, toReadError(err)
	}
	state := result.Streams[0].State
	if !state.Exists {
		return nil, &rpcError{
			code:    codes.NotFound,
			reason:  fanfarev1.ErrorReason_ERROR_REASON_STREAM_NOT_FOUND,
			message: fmt.Sprintf("stream not found: channel %q, scope %q", stream.Channel, stream.Scope),
		}
	}
	return &fanfarev1.GetStreamResponse{Stream: s.streamProto(state)}, nil
}
