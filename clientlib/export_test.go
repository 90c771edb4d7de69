package clientlib

import "time"

// WithWallClock lets a test simulate a system suspend, which advances only the wall clock.
func WithWallClock(now func() time.Time) Option { return func(c *config) { c.wallClock = now } }
