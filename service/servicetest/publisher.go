package servicetest

import (
	"context"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/jackc/pgx/v5"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Publisher publishes frames over gRPC or SQL and records each outcome. [Check], which
// validates the recorded outcomes, assumes that a Publisher's methods are not called
// concurrently.
type Publisher struct {
	Name     string
	Recorder *Recorder
	// Client returns the client for the next call.
	Client func() fanfarev1.FanfareServiceClient
	// Timeout bounds each call and transaction.
	Timeout time.Duration
	// UseSend makes PublishInTransaction write to the outbox with the SQL function
	// fanfare.send instead of publishing directly. The frames must be durable.
	UseSend bool
	// OnConfirmed, if not nil, is called for each confirmed frame.
	OnConfirmed func()

	// revokes, if not empty, is a subject that PublishInTransaction revokes after publishing.
	revokes string
}

// Publish publishes a frame without retrying.
func (p *Publisher) Publish(ctx context.Context, f *fanfarev1.FrameInput) (*fanfarev1.PublishResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	attempt := p.Recorder.BeginPublish(p.Name, f)
	response, err := p.Client().Publish(ctx, &fanfarev1.PublishRequest{Frame: f})
	switch {
	case err == nil:
		p.confirm(attempt, response)
	case isDefiniteFailure(err):
		attempt.Rejected()
	}
	return response, err
}

// PublishWithRetry retries transient errors with backoff until ctx is done. The frame
// should have an idempotency key.
func (p *Publisher) PublishWithRetry(ctx context.Context, f *fanfarev1.FrameInput) (*fanfarev1.PublishResponse, error) {
	return retryTransient(ctx, func() (*fanfarev1.PublishResponse, error) { return p.Publish(ctx, f) })
}

func retryTransient[T any](ctx context.Context, call func() (T, error)) (T, error) {
	retry := backoff.ExponentialBackOff{InitialInterval: 5 * time.Millisecond, RandomizationFactor: 1, Multiplier: 2, MaxInterval: 100 * time.Millisecond}
	for {
		response, err := call()
		if err == nil || ctx.Err() != nil || !IsNilOrTransient(err) {
			return response, err
		}
		wait.Sleep(ctx, retry.NextBackOff())
	}
}

// PublishBatch publishes frames atomically.
func (p *Publisher) PublishBatch(ctx context.Context, frames []*fanfarev1.FrameInput) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	attempts := p.beginAttempts(frames)
	response, err := p.Client().PublishBatch(ctx, &fanfarev1.PublishBatchRequest{Frames: frames})
	for i, a := range attempts {
		switch {
		case err == nil:
			p.confirm(a, response.GetResults()[i])
		case isDefiniteFailure(err):
			a.Rejected()
		}
	}
	return err
}

func (p *Publisher) beginAttempts(frames []*fanfarev1.FrameInput) []*Attempt {
	attempts := make([]*Attempt, len(frames))
	for i, f := range frames {
		attempts[i] = p.Recorder.BeginPublish(p.Name, f)
	}
	return attempts
}

// PublishBurst pipelines frames through one PublishPipeline call. Unacknowledged frames are
// recorded with the outcome [Unknown].
func (p *Publisher) PublishBurst(ctx context.Context, frames []*fanfarev1.FrameInput) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	call, err := p.Client().PublishPipeline(ctx)
	if err != nil {
		return err
	}
	attempts := make([]*Attempt, len(frames))
	for i, f := range frames {
		attempts[i] = p.Recorder.BeginPublish(p.Name, f)
		// Recv reports the cause if Send fails.
		_ = call.Send(&fanfarev1.PublishPipelineRequest{RequestId: uint64(i), Frame: f})
	}
	_ = call.CloseSend()
	for range attempts {
		response, err := call.Recv()
		if err != nil {
			return err
		}
		if err := p.recordAck(attempts[response.GetRequestId()], response); !IsNilOrTransient(err) {
			return err
		}
	}
	return nil
}

func (p *Publisher) recordAck(a *Attempt, response *fanfarev1.PublishPipelineResponse) error {
	if published := response.GetPublished(); published != nil {
		p.confirm(a, published)
		return nil
	}
	err := statusError(response.GetError())
	if isDefiniteFailure(err) {
		a.Rejected()
	}
	return err
}

// PublishInTransaction publishes frames in one SQL transaction, keeps it open for
// holdTime, and then commits or rolls back. After an error, conn may be unusable.
func (p *Publisher) PublishInTransaction(ctx context.Context, conn *pgx.Conn, frames []*fanfarev1.FrameInput, holdTime time.Duration, commit bool) error {
	ctx, cancel := context.WithTimeout(ctx, p.Timeout)
	defer cancel()
	tx, err := conn.Begin(ctx)
	if err != nil {
		return err
	}
	attempts, positions, err := p.publishBySQL(ctx, tx, frames)
	if err == nil && p.revokes != "" {
		_, err = tx.Exec(ctx, "select fanfare.revoke($1)", p.revokes)
	}
	if err == nil {
		wait.Sleep(ctx, holdTime)
	}
	if err != nil || !commit {
		_ = tx.Rollback(ctx) // a broken connection also rolls back
		for _, a := range attempts {
			a.RolledBack()
		}
		return err
	}
	if err := tx.Commit(ctx); err != nil {
		return err // the outcome is unknown
	}
	for i, a := range attempts {
		p.confirmAt(a, positions[i], false)
	}
	return nil
}

// publishBySQL publishes the frames in tx. It stops at the first error, such as a
// deadlock or a lost connection.
func (p *Publisher) publishBySQL(ctx context.Context, tx pgx.Tx, frames []*fanfarev1.FrameInput) (attempts []*Attempt, positions []backlog.Position, err error) {
	// Outbox frames are recorded with an ID for their transaction. The recorder's logical
	// clock never repeats a value, so its next tick serves as that ID.
	var outboxTransactionID Tick
	if p.UseSend {
		outboxTransactionID = p.Recorder.nextTick()
	}
	for _, f := range frames {
		attempts = append(attempts, p.Recorder.begin(p.Name, f, outboxTransactionID))
		var position backlog.Position
		switch {
		case p.UseSend:
			_, err = tx.Exec(ctx, "select fanfare.send_bytes($1, $2, $3)", f.GetChannel(), f.GetScope(), f.GetPayload())
		case f.GetEphemeral():
			_, err = tx.Exec(ctx, "select fanfare.publish_ephemeral_bytes($1, $2, $3)", f.GetChannel(), f.GetScope(), f.GetPayload())
		default:
			err = tx.QueryRow(ctx, "select epoch, sequence from fanfare.publish_bytes($1, $2, $3)", f.GetChannel(), f.GetScope(), f.GetPayload()).
				Scan(&position.Epoch, &position.Sequence)
		}
		if err != nil {
			return attempts, nil, fmt.Errorf("publish by SQL: %w", err)
		}
		positions = append(positions, position)
	}
	return attempts, positions, nil
}

func (p *Publisher) confirm(a *Attempt, response *fanfarev1.PublishResponse) {
	p.confirmAt(a, positionOf(response.GetPosition()), response.GetDuplicate())
}

func (p *Publisher) confirmAt(a *Attempt, position backlog.Position, duplicate bool) {
	a.Confirmed(position, duplicate)
	if p.OnConfirmed != nil {
		p.OnConfirmed()
	}
}

// IsNilOrTransient reports whether err is nil or an error that clients must expect while a
// server or database restarts.
func IsNilOrTransient(err error) bool {
	switch status.Code(err) {
	case codes.OK, codes.Unavailable, codes.ResourceExhausted, codes.Canceled, codes.DeadlineExceeded:
		return true
	case codes.Unknown:
		return reasonOf(err) == "OUTCOME_UNKNOWN"
	default:
		return false
	}
}

// isDefiniteFailure reports whether err guarantees that the publish had no effect. A
// transport error has no ErrorInfo reason and gives no such guarantee.
func isDefiniteFailure(err error) bool {
	reason := reasonOf(err)
	return reason != "" && reason != "OUTCOME_UNKNOWN" && reason != "INTERNAL"
}

// reasonOf returns the ErrorInfo reason of a status error, or "".
func reasonOf(err error) string {
	for _, d := range status.Convert(err).Details() {
		if info, ok := d.(*errdetails.ErrorInfo); ok {
			return info.GetReason()
		}
	}
	return ""
}
