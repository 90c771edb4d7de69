package service

import (
	"context"
	"errors"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/limits"
)

// callQuota is the share of an identity's quota that one call holds. The zero value
// represents a caller that is exempt from quotas.
type callQuota struct {
	account *limits.Account
	limit   limits.Limit
	// releaseSlot releases the semaphore that a unary call acquired with Account.Read or
	// Account.Upload. It may be nil.
	releaseSlot func()
}

type callQuotaKey struct{}

// exemptCall is shared by all calls that are exempt from quotas. It is never modified.
var exemptCall callQuota

func quotaFromContext(ctx context.Context) *callQuota {
	if q, ok := ctx.Value(callQuotaKey{}).(*callQuota); ok {
		return q
	}
	return &exemptCall
}

// acquireQuota counts an authenticated call against its identity's quota and waits until
// the call may proceed. It runs before the request is read, so that flow control keeps
// most of a waiting request on the client. On success, the caller must pass the returned
// context to releaseQuota.
func (s *Server) acquireQuota(ctx context.Context, method string) (context.Context, error) {
	m, limit := methods[method], limits.QuotaCalls
	if m.Streaming && m.action == auth.Subscribe {
		limit = limits.QuotaSubscriptions
	}
	account, err := s.cfg.Quotas.Acquire(auth.FromContext(ctx).Caller(), limit)
	if err != nil {
		return ctx, toRPCError(err)
	}
	if account == nil {
		return ctx, nil
	}
	q := &callQuota{account: account, limit: limit}
	switch {
	case m.largeResponse:
		q.releaseSlot, err = account.Read(ctx)
	case m.Publishes && !m.Streaming:
		q.releaseSlot, err = account.Upload(ctx)
	}
	if err != nil {
		account.Release(limit)
		return ctx, toRPCError(err)
	}
	return context.WithValue(ctx, callQuotaKey{}, q), nil
}

func releaseQuota(ctx context.Context) {
	q := quotaFromContext(ctx)
	q.freeSlot()
	q.account.Release(q.limit)
}

func (q *callQuota) freeSlot() {
	if q.releaseSlot != nil {
		q.releaseSlot()
		q.releaseSlot = nil
	}
}

// retainQuota counts a call against its quota until release is called. It is for calls that
// end before the client has read their responses.
func retainQuota(ctx context.Context) (release func()) {
	q := quotaFromContext(ctx)
	q.account.Retain(q.limit)
	return func() { q.account.Release(q.limit) }
}

// throttlePublishes applies the publish rate to unary calls. Invalid requests count too.
func throttlePublishes(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	q := quotaFromContext(ctx)
	if q.account == nil || !methods[info.FullMethod].Publishes {
		return handler(ctx, req)
	}
	done, err := q.waitToPublish(ctx, req.(proto.Message))
	if err != nil {
		return nil, toRPCError(err)
	}
	defer done()
	q.freeSlot()
	return handler(ctx, req)
}

// waitToPublish waits until the identity's publish rate allows the request. Call done when
// the store has finished; see [limits.Account.Publish].
func (q *callQuota) waitToPublish(ctx context.Context, request proto.Message) (done func(), err error) {
	if q.account == nil {
		return func() {}, nil
	}
	return q.account.Publish(ctx, proto.Size(request))
}

// quotaError converts a [*limits.Error] to an RPC error. It returns nil for other errors.
func quotaError(err error) *rpcError {
	exhausted, ok := errors.AsType[*limits.Error](err)
	if !ok {
		return nil
	}
	return &rpcError{
		code:     codes.ResourceExhausted,
		reason:   fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED,
		message:  exhausted.Error(),
		retryIn:  quotaRetryDelays[exhausted.Limit],
		limit:    exhausted.Limit,
		identity: exhausted.Identity,
	}
}
