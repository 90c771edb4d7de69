package service

import (
	"context"

	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const maxListedDeadLetters = 25

// GetOutbox implements FanfareService.
func (s *Server) GetOutbox(ctx context.Context, _ *fanfarev1.GetOutboxRequest) (*fanfarev1.GetOutboxResponse, error) {
	if s.cfg.Outbox == nil {
		return &fanfarev1.GetOutboxResponse{}, nil
	}
	stats, err := s.cfg.Outbox.OutboxStats(ctx)
	if err != nil {
		return nil, toReadError(err)
	}
	letters, err := s.cfg.Outbox.DeadLetters(ctx, maxListedDeadLetters)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.GetOutboxResponse{Pending: uint64(stats.Pending), Lag: durationpb.New(stats.Lag), DeadLetterCount: uint64(stats.DeadLetters)}
	for _, d := range letters {
		response.DeadLetters = append(response.DeadLetters, &fanfarev1.DeadLetter{
			Id: d.ID, Channel: d.Channel, Scope: d.Scope, Reason: d.Reason, Rejected: timestampProto(d.Rejected), Resendable: d.Resendable,
		})
	}
	return response, nil
}
