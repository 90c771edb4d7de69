package backlog

import (
	"context"
	"time"
)

// OutboxReader is implemented by a store that has an outbox.
type OutboxReader interface {
	// OutboxStats queries the state of the outbox. Its cost grows with the size of the outbox.
	OutboxStats(ctx context.Context) (OutboxStats, error)
	// DeadLetters returns up to limit dead letters with IDs below beforeID, newest first.
	DeadLetters(ctx context.Context, beforeID int64, limit int) ([]DeadLetter, error)
}

// OutboxStats describes a schema's outbox. All replicas report the same values.
type OutboxStats struct {
	// Pending is the number of committed frames in the outbox that have not been published
	// yet.
	Pending int64
	// Lag is the age of the oldest pending frame, or 0 if there is none.
	Lag time.Duration
	// DeadLetters is the number of rows in the table dead_letters.
	DeadLetters int64
	// FeedPending and FeedLag are like Pending and Lag, but cover only the copies for feeds.
	FeedPending int64
	FeedLag     time.Duration
}

// DeadLetter is a frame from the outbox that could not be published.
type DeadLetter struct {
	ID      int64
	Channel string
	// Scope may be invalid. It is truncated to 255 characters, and Reason to 1,000.
	Scope, Reason string
	Rejected      time.Time
	// Resendable reports whether the SQL function resend is the remedy. It is false if the stream
	// was sealed, and for table changes, which must be repeated instead.
	Resendable bool
}
