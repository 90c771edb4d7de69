package service

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// callQuota records what one call has acquired from the quota of its identity (the
// authenticated caller). The zero value represents a caller that is exempt from quotas.
type callQuota struct {
	account *limits.Account
	limit   limits.Limit
}

type callQuotaKey struct{}

// exemptQuota is shared by all calls that are exempt from quotas. It is never modified.
var exemptQuota callQuota

func quotaFromContext(ctx context.Context) *callQuota {
	if q, ok := ctx.Value(callQuotaKey{}).(*callQuota); ok {
		return q
	}
	return &exemptQuota
}

// acquireQuota counts an authenticated call against its identity's quota. On success, the
// caller must pass the returned context to releaseQuota.
func (s *Server) acquireQuota(ctx context.Context, method string) (context.Context, error) {
	limit, owner := limits.QuotaCalls, auth.FromContext(ctx).QuotaOwner()
	if methods[method].readsRevocations && owner.ID != "" {
		// An edge's browsers must not be able to delay these calls by using up its quota.
		owner.ID = "revocations:" + owner.ID
	}
	if methods[method].subscribes() {
		limit = limits.QuotaSubscriptions
	}
	account, err := s.cfg.Quotas.Acquire(owner, limit)
	if err != nil {
		return ctx, toRPCError(err)
	}
	if account == nil {
		return ctx, nil
	}
	return context.WithValue(ctx, callQuotaKey{}, &callQuota{account: account, limit: limit}), nil
}

func releaseQuota(ctx context.Context) {
	q := quotaFromContext(ctx)
	q.account.Release(q.limit)
}

// retainQuota keeps counting a call against its quota, even after releaseQuota, until
// release is called. Use it when a call ends before the client has read its responses,
// because those responses still occupy memory.
func retainQuota(ctx context.Context) (release func()) {
	q := quotaFromContext(ctx)
	q.account.Retain(q.limit)
	return func() { q.account.Release(q.limit) }
}

// waitUnthrottled delays reading a unary publish request while the identity is over its
// publish rate, so that the request waits in the client's memory instead of the server's.
func waitUnthrottled(ctx context.Context, method string) error {
	if !methods[method].Publishes {
		return nil
	}
	if err := quotaFromContext(ctx).account.WaitUnthrottled(ctx); err != nil {
		return toRPCError(err)
	}
	return nil
}

// throttle applies the identity's limits on large queries and on the publish rate to unary
// calls. Invalid requests also count toward the limits.
func throttle(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (_ any, err error) {
	q := quotaFromContext(ctx)
	done := func() {}
	switch m := methods[info.FullMethod]; {
	case m.largeResponse:
		done, err = q.account.BeginRead(ctx)
	case m.Publishes:
		done, err = q.waitToPublish(ctx, req.(proto.Message))
	}
	if err != nil {
		return nil, toRPCError(err)
	}
	defer done()
	return handler(ctx, req)
}

// waitToPublish queues a unary request until the identity's publish rate limit allows it. Call done
// when the store has processed the request; see [limits.Account.BeginPublish].
func (q *callQuota) waitToPublish(ctx context.Context, request proto.Message) (done func(), err error) {
	count, size := q.publishCost(ctx, request)
	dequeue, err := q.account.BeginQueue(count, size)
	if err != nil {
		return nil, err
	}
	defer dequeue()
	return q.account.BeginPublish(ctx, count, size)
}

// publishCost returns the frames or tasks and the bytes that a request counts toward the quota.
func (q *callQuota) publishCost(ctx context.Context, request proto.Message) (count, size int) {
	if q.account == nil {
		return 0, 0
	}
	count, size = 1, proto.Size(request)
	var frames []*fanfarev1.FrameInput
	switch r := request.(type) {
	case *fanfarev1.FrameInput:
		frames = append(frames, r)
	case *fanfarev1.PublishRequest:
		frames = append(frames, r.GetFrame())
	case *fanfarev1.PublishBatchRequest:
		count = len(r.GetFrames())
		frames = r.GetFrames()[:min(count, backlog.MaxBatchFrames)] // a larger batch is rejected
	case *fanfarev1.EnqueueRequest:
		size += backlog.EscapeBytes(r.GetHeaders())
	}
	for _, f := range frames {
		size += backlog.EscapeBytes(f.GetHeaders())
		if f.GetEphemeral() && !auth.FromContext(ctx).Allows(auth.Publish, f.GetChannel(), f.GetScope()) {
			size += max(0, ephemeralOnlyCost-proto.Size(f))
		}
	}
	return count, size
}

// quotaError converts a [*limits.Error] to an RPC error. It returns nil for other errors.
func quotaError(err error) *rpcError {
	limitErr, ok := errors.AsType[*limits.Error](err)
	if !ok {
		return nil
	}
	return &rpcError{
		code:     codes.ResourceExhausted,
		reason:   fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED,
		message:  limitErr.Error(),
		retryIn:  quotaRetryDelays[limitErr.Limit],
		limit:    limitErr.Limit,
		identity: limitErr.Identity,
	}
}
