package cli

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
)

// sinceFlag is the pflag.Value of --since.
type sinceFlag struct{ time.Time }

func (f *sinceFlag) Set(text string) (err error) {
	f.Time, err = parseSince(text, time.Now())
	return err
}

func (f *sinceFlag) String() string { return "" }

func (f *sinceFlag) Type() string { return "time" }

var (
	clockLayouts = []string{"15:04", time.TimeOnly}
	dateLayouts  = []string{time.RFC3339, "2006-01-02T15:04Z07:00", "2006-01-02T15:04:05", "2006-01-02T15:04", time.DateTime, "2006-01-02 15:04", time.DateOnly}
)

// parseSince returns a time that is not after now. Times without a zone are in that of now, and a time
// of day means its latest occurrence.
func parseSince(text string, now time.Time) (time.Time, error) {
	if d, err := parseDuration(text); err == nil && d >= 0 {
		return now.Add(-d), nil
	}
	for _, layout := range clockLayouts {
		if clock, err := time.Parse(layout, text); err == nil {
			t := time.Date(now.Year(), now.Month(), now.Day(), clock.Hour(), clock.Minute(), clock.Second(), clock.Nanosecond(), now.Location())
			if t.After(now) {
				t = t.AddDate(0, 0, -1)
			}
			return t, nil
		}
	}
	for _, layout := range dateLayouts {
		if t, err := time.ParseInLocation(layout, text, now.Location()); err == nil && t.After(now) {
			return t, fmt.Errorf("the time is in the future; it is now %s", now.Format(time.RFC3339))
		} else if err == nil {
			return t, nil
		}
	}
	return time.Time{}, errors.New(`use a duration such as 15m or 2d, or a time such as 14:02, "2027-01-31 14:02" or 2027-01-31T14:02:00Z`)
}

// findStart returns the start that precedes the first frame stored at or after since. It reads ever
// longer ends of the backlog, so its cost follows the number of frames since then. A binary search
// would need the positions of old frames, which cannot be computed after a restart of the database.
func findStart(ctx context.Context, client *clientlib.Client, stream clientlib.Stream, since time.Time) (clientlib.Start, error) {
	for n := uint64(64); ; n *= 2 {
		if start, found, err := findStartInLast(ctx, client, stream, since, n); found || err != nil {
			return start, err
		}
	}
}

// findStartInLast is like findStart, but reads only the newest n frames.
func findStartInLast(ctx context.Context, client *clientlib.Client, stream clientlib.Stream, since time.Time, n uint64) (start clientlib.Start, found bool, err error) {
	sub := client.Subscribe(ctx, stream, clientlib.Last(n))
	defer sub.Close()
	for {
		event, err := sub.Next(ctx)
		if err != nil {
			return start, false, err
		}
		switch e := event.(type) {
		case *clientlib.Subscribed:
			start, found = clientlib.Oldest(), e.Head.Sequence < e.Oldest+n
		case *clientlib.Frame:
			if e.Ephemeral {
				continue
			}
			if !e.Created.Before(since) {
				return start, found, nil
			}
			start, found = clientlib.After(e.Position), true
		case *clientlib.CaughtUp, *clientlib.Closed:
			return start, found, nil
		case *clientlib.Interrupted:
			return start, false, e.Err
		}
	}
}
