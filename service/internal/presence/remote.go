package presence

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// RemoteStore is the [backlog.PresenceStore] of an edge. It calls a replica.
type RemoteStore struct {
	Conn grpc.ClientConnInterface
	// Token supplies a token with the edge permission. If it is nil, no token is sent.
	Token func(ctx context.Context, refresh bool) (string, error)
}

func (s RemoteStore) authorize(ctx context.Context) (context.Context, error) {
	if s.Token == nil {
		return ctx, nil
	}
	token, err := s.Token(ctx, false)
	if err != nil {
		return nil, fmt.Errorf("get token: %w", err)
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), nil
}

// ReportPresence implements [backlog.PresenceStore].
func (s RemoteStore) ReportPresence(ctx context.Context, batch backlog.PresenceBatch) (rejected []int, err error) {
	if ctx, err = s.authorize(ctx); err != nil {
		return nil, err
	}
	request := &fanfarev1.ReportPresenceRequest{Holder: batch.Holder, Sequence: batch.Sequence}
	for _, c := range batch.Changes {
		request.Changes = append(request.Changes, &fanfarev1.PresenceChange{
			Channel: c.Stream.Channel, Scope: c.Stream.Scope, Member: &fanfarev1.Member{Name: c.Member.Name, Info: c.Member.Info}, Left: c.Left,
		})
	}
	response, err := fanfarev1.NewFanfareServiceClient(s.Conn).ReportPresence(ctx, request)
	switch status.Code(err) {
	case codes.Aborted:
		return nil, backlog.ErrBatchOutOfOrder
	case codes.InvalidArgument:
		return nil, fmt.Errorf("%w: %w", backlog.ErrRejected, err)
	}
	for _, i := range response.GetRejected() {
		rejected = append(rejected, int(i))
	}
	return rejected, err
}

// Presence implements [backlog.PresenceStore].
func (s RemoteStore) Presence(ctx context.Context, stream backlog.StreamName) (members []backlog.Member, at backlog.Position, err error) {
	if ctx, err = s.authorize(ctx); err != nil {
		return nil, at, err
	}
	response, err := fanfarev1.NewFanfareServiceClient(s.Conn).GetPresence(ctx, &fanfarev1.GetPresenceRequest{Channel: stream.Channel, Scope: stream.Scope})
	for _, m := range response.GetMembers() {
		members = append(members, backlog.Member{Name: m.GetName(), Info: m.GetInfo()})
	}
	return members, backlog.Position{Epoch: response.GetPosition().GetEpoch(), Sequence: response.GetPosition().GetSequence()}, err
}
