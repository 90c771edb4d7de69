package sqlitebacklog

import (
	"sync"
	"time"
)

const (
	// stepTolerance is the drift between wall and monotonic time that is treated as
	// measurement noise.
	stepTolerance = time.Second
	// maxSteps limits how many steps (jumps of the wall clock) are recorded.
	maxSteps = 64
)

// clock provides timestamps and retention cutoffs.
//
// Stored timestamps use the wall clock, which can jump, or "step", after a manual change,
// a VM resume or the first NTP sync. System sleep also looks like a step. Deleting a row
// too early cannot be undone, so clock detects steps by comparing wall time with
// monotonic time, and does not count forward steps toward the age of a row:
//
//   - After a step forward, nothing expires early, whether or not the clock is corrected
//     later.
//   - If the clock is set back by d, existing rows are kept up to d longer. Timestamps
//     never decrease within a stream, so this also affects rows that are added to the
//     same streams before the clock catches up.
//
// Steps that happen while the process is not running cannot be detected. The zero value
// uses the system clock.
type clock struct {
	// read, if not nil, replaces the system's wall and monotonic clocks in tests.
	read func() (wall time.Time, elapsed time.Duration)

	// mu guards the fields below.
	mu          sync.Mutex
	sampled     bool
	lastWall    time.Time
	lastElapsed time.Duration
	steps       []step // oldest first
}

// step is a jump of the wall clock.
type step struct {
	at   time.Duration // monotonic time of the jump
	size time.Duration // negative for a jump backward
}

// processStart carries the monotonic reading that time.Since measures from.
var processStart = time.Now()

// now returns the wall time in UTC, truncated to microseconds.
func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sampleLocked()
	return c.lastWall.UTC().Truncate(time.Microsecond)
}

// cutoff returns a timestamp in Unix microseconds. Rows with an earlier timestamp are older
// than age.
func (c *clock) cutoff(age time.Duration) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sampleLocked()
	return c.lastWall.Add(-age - c.maxForwardJumpLocked(age)).UnixMicro()
}

// maxForwardJumpLocked returns how much older a row can appear because of clock steps, if
// the row's true age is at most age. A row is affected by the sum of the steps since it was
// written, so the result is the largest such sum.
func (c *clock) maxForwardJumpLocked(age time.Duration) time.Duration {
	maxJump, sum := time.Duration(0), time.Duration(0)
	for i := len(c.steps) - 1; i >= 0 && c.lastElapsed-c.steps[i].at <= age; i-- {
		sum += c.steps[i].size
		maxJump = max(maxJump, sum)
	}
	return maxJump
}

// sampleLocked reads both clocks and records any step since the previous call.
func (c *clock) sampleLocked() {
	wall, elapsed := c.readLocked()
	if jump := wall.Sub(c.lastWall) - (elapsed - c.lastElapsed); c.sampled && jump.Abs() > stepTolerance {
		c.recordStepLocked(step{at: elapsed, size: jump})
	}
	c.sampled, c.lastWall, c.lastElapsed = true, wall, elapsed
}

func (c *clock) readLocked() (wall time.Time, elapsed time.Duration) {
	if c.read != nil {
		return c.read()
	}
	now := time.Now()
	// Round(0) strips the monotonic reading, which Sub would otherwise use.
	return now.Round(0), now.Sub(processStart)
}

// recordStepLocked records a step. If there are then more than maxSteps, it merges the
// two oldest steps. The merged step may make rows expire later, but never earlier.
func (c *clock) recordStepLocked(s step) {
	c.steps = append(c.steps, s)
	if len(c.steps) > maxSteps {
		first, second := c.steps[0], c.steps[1]
		c.steps = c.steps[1:]
		c.steps[0] = step{at: second.at, size: max(second.size, first.size+second.size)}
	}
}
