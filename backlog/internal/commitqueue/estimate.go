package commitqueue

import (
	"context"
	"sync/atomic"
	"time"
)

// CommitMargin is the time that an overloaded store requires of a write, in predicted commits.
const CommitMargin = 2

// Estimate predicts how long a commit or query takes, as the shorter of the last two successful
// ones. A single slow one therefore changes nothing. The zero value is ready for concurrent use.
type Estimate struct{ last, previous atomic.Int64 }

// Record adds the duration of a success.
func (e *Estimate) Record(d time.Duration) { e.previous.Store(e.last.Swap(int64(d))) }

// Duration returns the prediction, which is 0 before the second success.
func (e *Estimate) Duration() time.Duration {
	return time.Duration(min(e.last.Load(), e.previous.Load()))
}

// TooLate reports whether ctx has a deadline that is nearer than n times the prediction.
func (e *Estimate) TooLate(ctx context.Context, n int) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) < time.Duration(n)*e.Duration()
}
