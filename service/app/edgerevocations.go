package app

import (
	"context"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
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
	return e.cfg.Gateway.Revocations.Follow(ctx, auth.FollowConfig{
		Source: remoteRevocations{e, fanfarev1.NewFanfareServiceClient(conn)},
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
	})
}

// remoteRevocations implements backlog.RevocationReader with calls to replicas.
type remoteRevocations struct {
	edge   *edge
	client fanfarev1.FanfareServiceClient
}

func (r remoteRevocations) ReadRevocations(ctx context.Context, cursor string) (backlog.RevocationPage, error) {
	ctx, err := r.edge.authorize(ctx)
	if err != nil {
		return backlog.RevocationPage{}, err
	}
	response, err := r.client.ReadRevocations(ctx, &fanfarev1.ReadRevocationsRequest{Cursor: cursor})
	page := backlog.RevocationPage{
		Revocations: revocationsFromProto(response.GetRevocations()), Cursor: response.GetCursor(),
		More: response.GetMore(), Restarted: response.GetRestarted(), Lost: response.GetLost(),
	}
	if newest := response.GetNewestOld(); newest != nil {
		page.NewestOld = newest.AsTime()
	}
	return page, err
}

func (r remoteRevocations) OldRevocations(ctx context.Context, subjects []string) ([]time.Time, error) {
	ctx, err := r.edge.authorize(ctx)
	if err != nil {
		return nil, err
	}
	// The subject in a signed URL can be invalid UTF-8, which would fail the call for all subjects.
	valid := slices.DeleteFunc(slices.Clone(subjects), func(subject string) bool {
		return !utf8.ValidString(subject) || len(subject) > backlog.MaxSubjectBytes
	})
	response, err := r.client.GetOldRevocations(ctx, &fanfarev1.GetOldRevocationsRequest{Subjects: valid})
	times := make([]time.Time, len(subjects))
	for _, old := range response.GetRevocations() {
		if i := slices.Index(subjects, old.GetSubject()); i >= 0 {
			times[i] = old.GetCreated().AsTime()
		}
	}
	return times, err
}

func revocationsFromProto(revocations []*fanfarev1.Revocation) []backlog.Revocation {
	out := make([]backlog.Revocation, len(revocations))
	for i, r := range revocations {
		out[i] = backlog.Revocation{Subject: r.GetSubject(), Created: r.GetCreated().AsTime(), Until: r.GetUntil().AsTime()}
	}
	return out
}

// applyReport keeps frames from reaching the gateway before the revocations that committed with them
// or earlier.
func (e *edge) applyReport(report *fanfarev1.RevocationReport) {
	revocations := e.cfg.Gateway.Revocations
	revocations.AddAll(revocationsFromProto(report.GetListed()))
	if report.GetIncomplete() {
		revocations.CatchUp()
	}
}

// catchUpAfterPresence does the same for the members of a stream.
func catchUpAfterPresence(revocations *auth.Revocations) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		err := invoke(ctx, method, request, response, conn, options...)
		if err == nil && method == fanfarev1.FanfareService_GetPresence_FullMethodName {
			revocations.CatchUp()
		}
		return err
	}
}
