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

// callQuota records what one call has acquired from the quota of its identity (the
// authenticated caller). The zero value represents a caller that is exempt from quotas.
type callQuota struct {
	account *limits.Account
	limit   limits.Limit
	// semaphoreDone releases the semaphore that the call holds, or is nil if it holds none.
	// Each identity has two semaphores: one limits concurrent large queries, and the other
	// limits the publish requests that the server is receiving.
	semaphoreDone func()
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

// acquireQuota counts an authenticated call against its identity's quota and waits until
// the call may proceed. On success, the caller must pass the returned context to
// releaseQuota.
//
// acquireQuota runs before the request is read. While a call waits, HTTP/2 flow control
// therefore stops the client from sending most of a large request, which saves server
// memory.
func (s *Server) acquireQuota(ctx context.Context, method string) (context.Context, error) {
	m, limit := methods[method], limits.QuotaCalls
	if m.Streaming && m.action == auth.Subscribe {
		limit = limits.QuotaSubscriptions
	}
	account, err := s.cfg.Quotas.Acquire(auth.FromContext(ctx).QuotaOwner(), limit)
	if err != nil {
		return ctx, toRPCError(err)
	}
	if account == nil {
		return ctx, nil
	}
	q := &callQuota{account: account, limit: limit}
	switch {
	case m.largeResponse:
		q.semaphoreDone, err = account.BeginRead(ctx)
	case m.Publishes && !m.Streaming:
		q.semaphoreDone, err = account.BeginUpload(ctx)
	}
	if err != nil {
		account.Release(limit)
		return ctx, toRPCError(err)
	}
	return context.WithValue(ctx, callQuotaKey{}, q), nil
}

func releaseQuota(ctx context.Context) {
	q := quotaFromContext(ctx)
	q.releaseSemaphore()
	q.account.Release(q.limit)
}

func (q *callQuota) releaseSemaphore() {
	if q.semaphoreDone != nil {
		q.semaphoreDone()
		q.semaphoreDone = nil
	}
}

// retainQuota keeps counting a call against its quota, even after releaseQuota, until
// release is called. Use it when a call ends before the client has read its responses,
// because those responses still occupy memory.
func retainQuota(ctx context.Context) (release func()) {
	q := quotaFromContext(ctx)
	q.account.Retain(q.limit)
	return func() { q.account.Release(q.limit) }
}

// throttlePublishes applies the identity's publish rate limit to unary calls. Invalid
// requests also count toward the limit.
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
	q.releaseSemaphore()
	return handler(ctx, req)
}

// waitToPublish waits until the identity's publish rate limit allows the request. Call done
// when the store has processed the request; see [limits.Account.BeginPublish].
func (q *callQuota) waitToPublish(ctx context.Context, request proto.Message) (done func(), err error) {
	if q.account == nil {
		return func() {}, nil
	}
	return q.account.BeginPublish(ctx, proto.Size(request))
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
