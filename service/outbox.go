package service

import (
	"cmp"
	"context"
	"math"
	"strconv"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const maxListedDeadLetters = 25

// GetOutbox implements FanfareService.
func (s *Server) GetOutbox(ctx context.Context, req *fanfarev1.GetOutboxRequest) (*fanfarev1.GetOutboxResponse, error) {
	beforeID, err := strconv.ParseUint(cmp.Or(req.GetPageToken(), "0"), 10, 63)
	if err != nil {
		return nil, toRPCError(&backlog.LimitError{Field: "page_token", Message: "is invalid"})
	}
	if s.cfg.Outbox == nil {
		return &fanfarev1.GetOutboxResponse{}, nil
	}
	stats, err := s.cfg.Outbox.OutboxStats(ctx)
	if err != nil {
		return nil, toReadError(err)
	}
	letters, err := s.cfg.Outbox.DeadLetters(ctx, cmp.Or(int64(beforeID), math.MaxInt64), maxListedDeadLetters+1)
	if err != nil {
		return nil, toReadError(err)
	}
	response := &fanfarev1.GetOutboxResponse{Pending: uint64(stats.Pending), Lag: durationpb.New(stats.Lag), DeadLetterCount: uint64(stats.DeadLetters)}
	if len(letters) > maxListedDeadLetters {
		letters = letters[:maxListedDeadLetters]
		response.NextPageToken = strconv.FormatInt(letters[maxListedDeadLetters-1].ID, 10)
	}
	for _, d := range letters {
		response.DeadLetters = append(response.DeadLetters, &fanfarev1.DeadLetter{
			Id: d.ID, Channel: d.Channel, Scope: d.Scope, Reason: d.Reason, Rejected: timestampProto(d.Rejected), Resendable: d.Resendable,
		})
	}
	return response, nil
}
