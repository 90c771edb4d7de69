package app

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
)

// followRevocations keeps the gateway's revocations current until ctx is canceled. It calls
// onAnswer whenever it has caught up, or has failed for a reason other than an outage.
//
// It has connections of its own, so that it never queues behind the traffic of browsers. They have
// no health check, because a replica that has lost only LISTEN can still read the store.
func (e *edge) followRevocations(ctx context.Context, onAnswer func()) error {
	conn, err := Dial(e.cfg.Servers, e.cfg.Credentials)
	if err != nil {
		return err
	}
	defer conn.Close()
	client := clientlib.New(conn, clientlib.WithTokenSource(e.cfg.Token), clientlib.WithLogger(e.cfg.Logger))
	defer client.Close()
	reader := service.RevocationReader{
		Revocations: e.cfg.Gateway.Revocations,
		Read: func(ctx context.Context, req *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
			ctx, err := e.authorize(ctx)
			if err != nil {
				return nil, err
			}
			return fanfarev1.NewFanfareServiceClient(conn).ReadFrames(ctx, req)
		},
		Watch: func(ctx context.Context, wake func()) {
			sub := client.Subscribe(ctx, clientlib.Stream{Channel: backlog.RevocationChannel}, clientlib.Live())
			defer sub.Close()
			for _, err := range sub.All(ctx) {
				if err != nil {
					return // the periodic read reports errors
				}
				wake()
			}
		},
		OnResult: func(err error) {
			code := status.Code(err)
			denied := code == codes.PermissionDenied
			changed := e.updateState(func(s *edgeState) { s.revocationsDenied = denied })
			if changed && denied {
				e.cfg.Logger.Error(revocationsDeniedMessage, "error", err)
			}
			if code != codes.Unavailable && code != codes.DeadlineExceeded {
				onAnswer()
			}
		},
		Logger: e.cfg.Logger,
		Loops:  &e.loops,
	}
	return reader.Run(ctx)
}
