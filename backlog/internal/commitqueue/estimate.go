package commitqueue

import (
	"context"
	"sync/atomic"
	"time"
)

// CommitMargin is the time that an overloaded store requires of a write, in predicted commits.
const CommitMargin = 2

// Estimate predicts how long a commit or query takes, as the shorter of two successful ones: the
// latest, and the last that ended before it began. A single pause therefore changes nothing, however
// many concurrent calls it delays. The zero value is ready for concurrent use.
type Estimate struct{ last, prediction atomic.Int64 }

// Sample is a commit or query in progress.
type Sample struct {
	Start time.Time
	// Previous is the duration of the last success before Start.
	Previous time.Duration
}

// Begin starts a sample.
func (e *Estimate) Begin() Sample { return Sample{time.Now(), time.Duration(e.last.Load())} }

// Record adds a sample that has just succeeded.
func (e *Estimate) Record(s Sample) {
	d := time.Since(s.Start)
	e.last.Store(int64(d))
	e.prediction.Store(int64(min(d, s.Previous)))
}

// Duration returns the prediction, which is 0 before the second success.
func (e *Estimate) Duration() time.Duration { return time.Duration(e.prediction.Load()) }

// TooLate reports whether ctx has a deadline that is nearer than n times the prediction.
func (e *Estimate) TooLate(ctx context.Context, n int) bool {
	deadline, ok := ctx.Deadline()
	return ok && time.Until(deadline) < time.Duration(n)*e.Duration()
}
