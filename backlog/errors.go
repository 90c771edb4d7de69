package backlog

import (
	"errors"
	"fmt"
)

// Errors returned by a Store; test for them with errors.Is. The wrapping error may
// contain details that belong in logs and must not be sent to clients.
var (
	// ErrUnavailable means the store was unreachable or could not commit. Nothing was
	// stored, so retrying is safe. A failed read also returns this error.
	ErrUnavailable = errors.New("store unavailable")
	// ErrOutcomeUnknown means the connection was lost or the caller canceled after the
	// transaction was sent, so the transaction may have committed.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrPublishQueueFull means the replica has too many pending publishes, in total or for the
	// caller's deadline.
	ErrPublishQueueFull = errors.New("publish queue is full; nothing was stored")
	// ErrNotificationQueueFull means PostgreSQL's NOTIFY queue is full because a
	// listening session has stopped reading.
	ErrNotificationQueueFull = errors.New("database notification queue is full; nothing was stored")
	// ErrReadOnly means Ping found that the store rejects writes. The returned error also
	// matches ErrUnavailable.
	ErrReadOnly = errors.New("store is read-only")
	// ErrDiskFull means the store is out of disk space. Reads still work, and publishing
	// recovers once space is freed.
	ErrDiskFull = errors.New("store disk is full; nothing was stored")
	// ErrRejected means the database refused a write's content, for example because of a
	// constraint that was added to Fanfare's tables. Repeating the write will not help.
	ErrRejected = errors.New("database rejected the write")
	// ErrTooManyPolicies means the store already has MaxPolicies policies.
	ErrTooManyPolicies = fmt.Errorf("policy limit reached (%d policies); remove one first", MaxPolicies)
	// ErrPartlyDuplicate means only some frames of a batch have an idempotency key that
	// was already used.
	ErrPartlyDuplicate = errors.New("batch mixes duplicate and new frames; nothing was stored")
	// ErrStreamSealed means a publish was rejected because its stream is sealed.
	ErrStreamSealed = errors.New("stream is sealed; publish to another stream, or close this one to discard its frames")
	// ErrSequenceExhausted means the stream's sequence number has reached
	// MaxPositionValue.
	ErrSequenceExhausted = errors.New("stream sequence numbers exhausted; close the stream to start a new epoch")
	// ErrOriginMismatch means a read reached a database server that is in recovery or has
	// an unexpected origin. The result of the read was discarded.
	ErrOriginMismatch = errors.New("origin mismatch: the connection pool and the listener see different database histories")
	// ErrEpochGone means the requested position is not part of the stream's current
	// history. Either the stream has since been reopened or removed, or the frame with that
	// sequence number has a different epoch.
	ErrEpochGone = errors.New("the position's stream epoch no longer exists")
	// ErrTrimmed means frames after the position are no longer available.
	ErrTrimmed = errors.New("frames after the position have been trimmed")
)

// LimitError reports an invalid request field. Nothing was stored.
type LimitError struct {
	// Field is the protocol's field name, such as "channel" or "payload".
	Field string
	// Message completes a sentence that starts with Field. An example is "must not be empty".
	Message string
}

func (e *LimitError) Error() string { return e.Field + " " + e.Message }

// KeyConflictError reports an idempotency key reused with different content. Nothing was
// stored.
type KeyConflictError struct {
	// Position identifies the frame first published with the key.
	Position Position
}

func (e *KeyConflictError) Error() string {
	return fmt.Sprintf("idempotency key already used with different content at position %s", e.Position)
}

// ExpectationError reports that a stream's head did not match an Expectation. Nothing
// was stored.
type ExpectationError struct {
	// Head is the stream's actual newest position. It is the zero Position if the stream
	// is closed or does not exist.
	Head Position
}

func (e *ExpectationError) Error() string {
	return fmt.Sprintf("expectation failed: the stream's head is %s", e.Head)
}

// StreamLockedError reports that a write gave up waiting for a stream that another
// transaction has locked. Nothing was stored.
type StreamLockedError struct {
	Stream StreamName
	// Err is context.DeadlineExceeded or, if the caller set no deadline, ErrUnavailable.
	Err error
}

func (e *StreamLockedError) Error() string {
	return fmt.Sprintf("stream is locked by another database transaction (channel %q, scope %q); nothing was stored", e.Stream.Channel, e.Stream.Scope)
}

// Unwrap returns Err.
func (e *StreamLockedError) Unwrap() error { return e.Err }

// BatchError identifies the publication that caused a batch to be rejected. No part of
// the batch was stored.
type BatchError struct {
	// Index is the publication's zero-based index in the batch.
	Index int
	// Err is one of the errors of this package.
	Err error
}

func (e *BatchError) Error() string { return fmt.Sprintf("frame %d of the batch: %v", e.Index, e.Err) }

// Unwrap returns Err.
func (e *BatchError) Unwrap() error { return e.Err }
