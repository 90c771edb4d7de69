package service

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Publish implements FanfareService.
func (s *Server) Publish(ctx context.Context, req *fanfarev1.PublishRequest) (*fanfarev1.PublishResponse, error) {
	p, err := s.parseFrame("frame", req.GetFrame())
	if err != nil {
		return nil, toRPCError(err)
	}
	if err := authorizePublish(s.caller(ctx), &p); err != nil {
		return nil, err
	}
	if isUnkeyedDurable(p) {
		preventResend(ctx)
	}
	outcome, err := backlog.Publish(ctx, s.store, p)
	if err != nil {
		return nil, s.recordPublishError(err, p)
	}
	return s.recordPublish(outcome), nil
}

// PublishBatch implements FanfareService.
func (s *Server) PublishBatch(ctx context.Context, req *fanfarev1.PublishBatchRequest) (*fanfarev1.PublishBatchResponse, error) {
	batch, err := s.parseBatch(req.GetFrames())
	if err != nil {
		return nil, toRPCError(err)
	}
	for i := range batch {
		if err := authorizePublish(s.caller(ctx), &batch[i]); err != nil {
			return nil, batchError(&backlog.BatchError{Index: i, Err: err})
		}
	}
	if slices.ContainsFunc(batch, isUnkeyedDurable) {
		preventResend(ctx)
	}
	outcomes, err := s.store.PublishBatch(ctx, batch)
	if err != nil {
		return nil, s.recordPublishError(err, batch...)
	}
	results := make([]*fanfarev1.PublishResponse, len(outcomes))
	for i, o := range outcomes {
		results[i] = s.recordPublish(o)
	}
	return &fanfarev1.PublishBatchResponse{Results: results}, nil
}

func isUnkeyedDurable(p backlog.Publication) bool { return !p.Ephemeral && p.IdempotencyKey == "" }

// preventResend sends the response headers before a write that must not be repeated. When HAProxy
// loses a replica, it ends the calls that have no headers yet with REFUSED_STREAM. gRPC clients take
// that to mean "not processed", and silently send the request again (gRFC A6). Headers also end
// the retries of a service config, so calls that are safe to repeat do not send them early.
func preventResend(ctx context.Context) {
	if !isInProcess(ctx) { // the gateway is behind the proxy
		_ = grpc.SendHeader(ctx, nil) // fails only if the call has ended
	}
}

// recordPublishError records a failed publish for /healthz and converts err to an RPC error.
// If the outcome is unknown and any frame has no idempotency key, the message warns that a
// retry is unsafe. Ephemeral frames never have a key.
func (s *Server) recordPublishError(err error, publications ...backlog.Publication) *rpcError {
	rpcErr := toRPCError(err)
	if _, ok := publishFailureAdvice[rpcErr.reason]; ok {
		s.lastPublishFailure.Store(&publishFailure{reason: rpcErr.reason, at: time.Now()})
	}
	for _, p := range publications {
		if p.IdempotencyKey == "" {
			return rpcErr.withMessageIfReason(fanfarev1.ErrorReason_ERROR_REASON_OUTCOME_UNKNOWN,
				"publish outcome unknown; retrying without an idempotency key may publish a duplicate")
		}
	}
	return rpcErr
}

// recordPublish counts a successful publish and returns its response. A zero o.Position
// means that the frame is ephemeral, because durable sequence numbers start at 1.
func (s *Server) recordPublish(o backlog.Outcome) *fanfarev1.PublishResponse {
	if !o.Duplicate {
		s.publishes.Add(1)
		// Clear the failure that /healthz reports. An ephemeral frame is not stored and can
		// be published even if the disk is full, so only a durable frame clears DISK_FULL.
		if f := s.lastPublishFailure.Load(); f != nil && (!o.Position.IsZero() || f.reason != fanfarev1.ErrorReason_ERROR_REASON_DISK_FULL) {
			s.lastPublishFailure.CompareAndSwap(f, nil)
		}
	}
	response := &fanfarev1.PublishResponse{Duplicate: o.Duplicate}
	if !o.Position.IsZero() {
		response.Position = positionProto(o.Position)
	}
	return response
}
