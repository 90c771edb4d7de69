package sqlitebacklog

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

// fakeClock is a manually controlled clock.
type fakeClock struct {
	clock
	wall    time.Time
	elapsed time.Duration
}

func newFakeClock() *fakeClock {
	c := &fakeClock{wall: time.Date(2030, 5, 6, 7, 8, 9, 0, time.UTC)}
	c.read = func() (time.Time, time.Duration) { return c.wall, c.elapsed }
	return c
}

// advance moves both wall and monotonic time.
func (c *fakeClock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wall = c.wall.Add(d)
	c.elapsed += d
}

// jumpWallClock moves the wall clock by d and leaves monotonic time unchanged.
func (c *fakeClock) jumpWallClock(d time.Duration) {
	c.now() // the clock detects a jump by comparing with its previous reading
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wall = c.wall.Add(d)
}

// timestamp holds wall and monotonic time in microseconds.
type timestamp struct {
	wall, elapsed int64
}

func (c *fakeClock) timestamp() timestamp {
	return timestamp{c.now().UnixMicro(), c.elapsed.Microseconds()}
}

// A step (a sudden jump of the wall clock) must never make rows expire early. Rows may
// expire late only if the wall clock is set back, and by at most the amount it was set
// back.
func TestClock_Steps(t *testing.T) {
	t.Parallel()
	const maxAge = time.Hour
	for name, tt := range map[string]struct {
		steps []time.Duration
		// maxExtraRetention is how long a row may outlive the age limit.
		maxExtraRetention time.Duration
	}{
		"none":                  {nil, 0},
		"small adjustments":     {[]time.Duration{900 * time.Millisecond, -900 * time.Millisecond}, 2 * time.Second},
		"forward":               {[]time.Duration{2 * time.Hour}, 0},
		"forward three times":   {[]time.Duration{2 * time.Hour, time.Minute, 9 * time.Hour}, 0},
		"forward and corrected": {[]time.Duration{2 * time.Hour, -2 * time.Hour}, 2 * time.Hour},
		"back":                  {[]time.Duration{-2 * time.Hour}, 2 * time.Hour},
		"back and corrected":    {[]time.Duration{-2 * time.Hour, 2 * time.Hour}, 2 * time.Hour},
		"forward 50 years":      {[]time.Duration{50 * 365 * 24 * time.Hour}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			c := newFakeClock()
			var rowTimes []timestamp
			// Simulate one new row per minute for ten hours. The steps happen at minutes 50, 150 and
			// 250.
			for minute := range 10 * 60 {
				if minute%100 == 50 && minute/100 < len(tt.steps) {
					c.jumpWallClock(tt.steps[minute/100])
				}
				rowTimes = append(rowTimes, c.timestamp())
				cutoff := c.cutoff(maxAge)
				for _, row := range rowTimes {
					elapsed := c.elapsed - time.Duration(row.elapsed)*time.Microsecond
					if expired := row.wall < cutoff; expired && elapsed <= maxAge-time.Second {
						t.Fatalf("minute %d: row aged %v expired before %v", minute, elapsed, maxAge)
					} else if !expired && elapsed > maxAge+tt.maxExtraRetention+time.Second {
						t.Fatalf("minute %d: row aged %v did not expire after %v", minute, elapsed, maxAge)
					}
				}
				c.advance(time.Minute)
			}
		})
	}
}

// The clock remembers at most maxSteps wall-clock steps and merges older steps to stay
// within that limit. Merging must not make rows expire early.
func TestClock_ManySteps(t *testing.T) {
	t.Parallel()
	c := newFakeClock()
	var rowTimes []timestamp
	for n := range 10 * maxSteps {
		c.jumpWallClock(time.Duration(n%7-2) * time.Minute) // from -2 to +4 minutes
		c.advance(time.Second)
		rowTimes = append(rowTimes, c.timestamp())
		cutoff := c.cutoff(time.Hour)
		for _, row := range rowTimes {
			if row.wall < cutoff && c.elapsed-time.Duration(row.elapsed)*time.Microsecond <= time.Hour {
				t.Fatalf("step %d: row aged %v expired before one hour", n, c.elapsed-time.Duration(row.elapsed)*time.Microsecond)
			}
		}
	}
	require.LessOrEqual(t, len(c.steps), maxSteps)
}

func TestClock_System(t *testing.T) {
	t.Parallel()
	var c clock
	for range 100 {
		now, cutoff := c.now(), c.cutoff(time.Hour)
		if d := time.Since(now); d < 0 || d > time.Minute || now.Nanosecond()%1000 != 0 || now.Location() != time.UTC {
			t.Fatalf("now() = %v, want the current UTC time in whole microseconds", now)
		}
		if d := time.Since(time.UnixMicro(cutoff)) - time.Hour; d < 0 || d > time.Minute {
			t.Fatalf("cutoff(1h) = %v, want one hour ago", time.UnixMicro(cutoff))
		}
	}
	require.Empty(t, c.steps)
}

// The hub replays the frames in its memory that are not older than Loaded.NotBefore. After a
// clock step, that cutoff must not exclude frames that the store would replay from disk.
func TestClock_StepDoesNotAffectReplayCutoff(t *testing.T) {
	t.Parallel()
	for name, jump := range map[string]time.Duration{"forward": 2 * time.Hour, "back": -2 * time.Hour} {
		t.Run(name, func(t *testing.T) {
			testClock := newFakeClock()
			s := openRunningWithClock(t, fileConfig(t), &testClock.clock)
			age := time.Hour
			require.NoError(t, s.SetPolicy(t.Context(), backlog.Policy{Prefix: true, RetentionAge: &age}))
			publish(t, s, "a", "before")
			testClock.jumpWallClock(jump)
			publish(t, s, "a", "after")

			loaded := s.loadOne(t, allFrames(backlog.StreamName{Channel: "a"}))
			require.Len(t, loaded.Frames, 2)
			require.NotZero(t, loaded.NotBefore)
			for _, f := range loaded.Frames {
				require.GreaterOrEqual(t, f.Created, loaded.NotBefore)
			}
		})
	}
}
