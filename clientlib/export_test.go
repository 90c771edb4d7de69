package clientlib

import "time"

// WithWallClock lets a test simulate a system suspend, which advances only the wall clock.
func WithWallClock(now func() time.Time) Option { return func(c *config) { c.wallClock = now } }

// WithGroups makes even a lone Publish call form a group, on any connection.
func WithGroups() Option { return func(c *config) { c.minGroupCallers = 1 } }
