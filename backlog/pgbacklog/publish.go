package pgbacklog

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/fanfare-io/fanfare/backlog"
)

// Submit implements backlog.Store.
func (s *Store) Submit(ctx context.Context, p backlog.Publication, done func(backlog.Outcome, error)) {
	if err := p.Validate(s.maxFrameBytes); err != nil {
		done(backlog.Outcome{}, err)
		return
	}
	s.committer.submit(ctx, p, done)
}

// PublishBatch implements backlog.Store. If another transaction has locked one of the
// streams, PublishBatch waits until the lock is released or ctx ends. If ctx has no
// deadline, the wait fails with backlog.ErrUnavailable after 30 s. Waiting batches count
// against the queue limits, so PublishBatch may also return backlog.ErrPublishQueueFull.
func (s *Store) PublishBatch(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	if err := backlog.ValidateBatch(batch, s.maxFrameBytes); err != nil {
		return nil, err
	}
	return s.committer.publishAtomic(ctx, batch)
}

// CloseStream implements backlog.Store. Like PublishBatch, it waits for a locked stream.
func (s *Store) CloseStream(ctx context.Context, stream backlog.StreamName, epoch *uint64) (backlog.CloseOutcome, error) {
	if err := backlog.ValidateClose(stream, epoch); err != nil {
		return backlog.CloseOutcome{}, err
	}
	return s.committer.closeStream(ctx, stream, epoch)
}

// SealStream implements backlog.Store. Like PublishBatch, it waits for a locked stream.
// It does not retry if the commit's outcome is unknown, because the stream may have been
// closed and reopened since the first attempt.
func (s *Store) SealStream(ctx context.Context, stream backlog.StreamName) (backlog.SealOutcome, error) {
	if err := stream.ValidateUnreserved(); err != nil {
		return backlog.SealOutcome{}, err
	}
	c := s.committer
	var epoch, sequence int64
	var alreadySealed bool
	err := c.runOperation(ctx, &operation{
		streams: []backlog.StreamName{stream},
		size:    itemOverheadBytes,
		run: func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error {
			return c.transact(ctx, conn, timeouts, []any{&epoch, &sequence, &alreadySealed}, c.sealSQL,
				stream.Channel, stream.Scope, c.rowLockTimeoutMillis(timeouts))
		},
	})
	if err != nil {
		return backlog.SealOutcome{}, err
	}
	return backlog.SealOutcome{Last: position(epoch, sequence), AlreadySealed: alreadySealed}, nil
}

// SQLSTATE codes with which the SQL function _publish rejects an atomic batch.
const (
	codeKeyConflict       = "FN001"
	codeExpectationFailed = "FN002"
	codePartlyDuplicate   = "FN003"
	codeSequenceExhausted = "FN004"
	codeSealed            = "FN007"
)

// publishAtomic publishes a batch atomically. If the commit's outcome is unknown, it
// retries only if the batch has durable frames and all of them have idempotency keys.
// Ephemeral frames have no keys, but a retry cannot duplicate them: if the keys of the
// durable frames show that the first attempt committed, the whole batch is skipped.
func (c *committer) publishAtomic(ctx context.Context, batch []backlog.Publication) ([]backlog.Outcome, error) {
	items := make([]*item, len(batch))
	var framesWithKey, durableWithoutKey int
	var size int64
	var streams []backlog.StreamName
	for i, p := range batch {
		items[i] = newItem(p, nil)
		switch {
		case p.IdempotencyKey != "":
			framesWithKey++
		case !p.Ephemeral:
			durableWithoutKey++
		}
		size += items[i].Bytes + itemOverheadBytes
		streams = append(streams, p.Stream)
	}
	slices.SortFunc(streams, compareStreams)
	var results []result
	err := c.runOperation(ctx, &operation{
		streams:   slices.Compact(streams),
		size:      size,
		retryable: framesWithKey > 0 && durableWithoutKey == 0,
		refusable: batch[0].Stream.Channel != backlog.RevocationChannel,
		run: func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) (err error) {
			results, err = c.publish(ctx, conn, modeAtomic, items, timeouts)
			return convertBatchError(err)
		},
	})
	if err != nil {
		return nil, err
	}
	outcomes := make([]backlog.Outcome, len(results))
	for i, r := range results {
		if outcomes[i], err = r.outcome(); err != nil {
			return nil, &backlog.BatchError{Index: i, Err: err}
		}
	}
	return outcomes, nil
}

// rejectedError is a definitive result, such as a key conflict, that a SQL function
// reports by raising an error. It is not a database failure and is not retried.
type rejectedError struct{ err error }

func (e *rejectedError) Error() string { return e.err.Error() }

// convertBatchError returns a *rejectedError if err has one of _publish's custom SQLSTATE
// codes. Other errors are returned unchanged.
func convertBatchError(err error) error {
	var pgErr *pgconn.PgError
	if !errors.As(err, &pgErr) {
		return err
	}
	switch pgErr.Code {
	case codePartlyDuplicate:
		return &rejectedError{backlog.ErrPartlyDuplicate}
	case codeKeyConflict, codeExpectationFailed, codeSequenceExhausted, codeSealed:
		var detail struct {
			Index    int
			Status   string
			Epoch    int64 // 0 if the field is absent or null
			Sequence int64
		}
		if json.Unmarshal([]byte(pgErr.Detail), &detail) != nil {
			return err
		}
		return &rejectedError{&backlog.BatchError{Index: detail.Index, Err: statusError(detail.Status, position(detail.Epoch, detail.Sequence))}}
	}
	return err
}

func compareStreams(a, b backlog.StreamName) int {
	return cmp.Or(strings.Compare(a.Channel, b.Channel), strings.Compare(a.Scope, b.Scope))
}

// Outcomes of the SQL function _close.
const (
	closeDone          = "closed"
	closeNoop          = "already_closed" // or the stream does not exist
	closeEpochMismatch = "epoch_mismatch"
)

// closeStream closes a stream. It does not retry after an unknown outcome, because a
// publish may have reopened the stream in between.
func (c *committer) closeStream(ctx context.Context, stream backlog.StreamName, epoch *uint64) (backlog.CloseOutcome, error) {
	var expectedEpoch *int64
	if epoch != nil {
		e := int64(*epoch)
		expectedEpoch = &e
	}
	var outcome string
	var headEpoch, headSequence int64
	err := c.runOperation(ctx, &operation{
		streams: []backlog.StreamName{stream},
		size:    itemOverheadBytes,
		run: func(ctx context.Context, conn *pgxpool.Conn, timeouts lockTimeouts) error {
			return c.transact(ctx, conn, timeouts, []any{&outcome, &headEpoch, &headSequence}, c.closeSQL,
				stream.Channel, stream.Scope, expectedEpoch, c.rowLockTimeoutMillis(timeouts))
		},
	})
	if err != nil {
		return backlog.CloseOutcome{}, err
	}
	last := position(headEpoch, headSequence)
	switch outcome {
	case closeDone, closeNoop:
		return backlog.CloseOutcome{Last: last, AlreadyClosed: outcome == closeNoop}, nil
	case closeEpochMismatch:
		return backlog.CloseOutcome{}, &backlog.ExpectationError{Head: last}
	default:
		return backlog.CloseOutcome{}, fmt.Errorf("unexpected outcome %q from _close", outcome)
	}
}
