package sqlitebacklog

import "time"

// clock provides timestamps and retention cutoffs. It is time.Now except in tests.
type clock func() time.Time

// now returns the time in UTC, truncated to microseconds.
func (c clock) now() time.Time { return c().UTC().Truncate(time.Microsecond) }

// cutoff returns a timestamp in Unix microseconds. Rows with an earlier timestamp are older
// than age.
func (c clock) cutoff(age time.Duration) int64 { return c().Add(-age).UnixMicro() }
