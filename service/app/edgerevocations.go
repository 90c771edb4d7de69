package app

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/auth"
)

// followRevocations copies the servers' revocations into the gateway's set until ctx is canceled.
// It calls onResult whenever it has caught up or failed.
func (e *edge) followRevocations(ctx context.Context, client *clientlib.Client, onResult func()) {
	report := func(problem string) (changed bool) {
		defer onResult()
		return e.updateState(func(s *edgeState) { s.revocationProblem = problem })
	}
	for {
		err := readRevocations(ctx, client, e.cfg.Gateway.Revocations, func() { report("") })
		if ctx.Err() != nil {
			return
		}
		// err is nil if the store removed the stream, some time after its last frame expired.
		retryDelay := time.Duration(0)
		if err != nil {
			problem := "cannot read revocations; see the log"
			if rpcErr, ok := errors.AsType[*clientlib.Error](err); ok && rpcErr.Code == codes.PermissionDenied {
				problem = `cannot read revocations: the edge's token lacks the "edge" permission (fanfare token --edge)`
			}
			if report(problem) {
				e.cfg.Logger.Error(problem, "error", err)
			}
			retryDelay = tokenCheckInterval
		}
		select {
		case <-time.After(retryDelay):
		case <-ctx.Done():
			return
		}
	}
}

// readRevocations reads the stream from its oldest frame until the subscription ends. The client
// library retries transient errors.
func readRevocations(ctx context.Context, client *clientlib.Client, revocations *auth.Revocations, onCaughtUp func()) error {
	sub := client.Subscribe(ctx, clientlib.Stream{Channel: backlog.RevocationChannel}, clientlib.Oldest())
	defer sub.Close()
	for event, err := range sub.All(ctx) {
		if err != nil {
			return err
		}
		switch event := event.(type) {
		case *clientlib.Frame:
			revocations.Add(string(event.Payload), event.Created, backlog.RevokedUntil(event.Headers))
		case *clientlib.CaughtUp:
			revocations.MarkLoaded()
			onCaughtUp()
		}
	}
	return nil
}
