package auth

import (
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestRevocations_Check(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, start := NewRevocations(2*time.Hour), time.Now()
		require.ErrorIs(t, r.Check("alice", start), ErrRevocationsStale)
		r.MarkCurrent(start)
		r.Add("alice", start, start.Add(time.Hour))
		r.Add("alice", start.Add(-time.Minute), start.Add(time.Minute)) // weakens nothing
		for _, c := range []struct {
			name    string
			after   time.Duration
			subject string
			issued  time.Time
			want    error
		}{
			{"older token", 0, "alice", start.Add(-time.Hour), &RevokedError{RetryIn: 3 * time.Second, subject: "alice"}},
			{"no issue time", 0, "alice", time.Time{}, &RevokedError{RetryIn: 3 * time.Second, NoIssueTime: true, subject: "alice"}},
			{"other subject", 0, "bob", start, nil},
			{"issued at the cutoff", 2 * time.Second, "alice", start.Add(2 * time.Second), &RevokedError{RetryIn: time.Second, ReissueIn: time.Second, subject: "alice"}},
			{"issued at the retry time", 3 * time.Second, "alice", start.Add(3 * time.Second), nil},
			{"issuer's clock is behind", 3 * time.Second, "alice", start.Add(time.Second), &RevokedError{RetryIn: 2 * time.Second, ReissueIn: 2 * time.Second, subject: "alice"}},
			{"no need to wait", 5 * time.Second, "alice", start.Add(-time.Hour), &RevokedError{subject: "alice"}},
			{"backdated", 5 * time.Second, "alice", start.Add(-295 * time.Second), &RevokedError{ReissueIn: 30 * time.Second, subject: "alice"}},
			{"backdated, and nearly past the cutoff", 295 * time.Second, "alice", start.Add(-5 * time.Second), &RevokedError{ReissueIn: 8 * time.Second, subject: "alice"}},
			{"no issue time, in the last second", time.Hour, "alice", time.Time{}, &RevokedError{NoIssueTime: true, subject: "alice"}},
			{"no issue time, later", time.Hour + time.Second, "alice", time.Time{}, nil},
			{"signed URL without an issue time, later", time.Hour + time.Second, "alice", time.Unix(0, 0), nil},
			{"older token, later", time.Hour + time.Second, "alice", start, &RevokedError{subject: "alice"}},
		} {
			time.Sleep(time.Until(start.Add(c.after)))
			require.Equal(t, c.want, r.Check(c.subject, c.issued), c.name)
		}
		r.Add("bob", time.Now(), time.Now().Add(time.Hour))

		time.Sleep(time.Until(start.Add(2 * time.Hour)))
		require.ErrorIs(t, r.Check("carol", start), ErrRevocationsStale)
		require.ErrorIs(t, r.Check("bob", start), ErrExpired)
		require.NoError(t, r.Check("", start))
		require.False(t, r.Paused("", time.Now()))
	})
}

func TestRevocations_Watch(t *testing.T) {
	r, wakes := NewRevocations(0), map[string]int{}
	watch := func(name, subject string) func() { return r.Watch(subject, func() { wakes[name]++ }) }
	stops := []func(){watch("before", "alice"), watch("other", "bob")}
	watch("stopped", "alice")()
	r.Add("alice", time.Now(), time.Now().Add(time.Hour))
	for _, stop := range append(stops, watch("after", "alice")) {
		stop()
	}
	require.Equal(t, map[string]int{"before": 1, "after": 1}, wakes)
	require.Empty(t, r.watchers)
}

func TestRevocations_SinceListsOnlyAFew(t *testing.T) {
	r := NewRevocations(0)
	r.Add("alice", time.Now(), time.Now())
	r.Add("bob", time.Now(), time.Now())
	added, complete, next := r.Since(1)
	require.True(t, complete)
	require.Len(t, added, 1)
	require.Equal(t, "bob", added[0].Subject)

	for i := range 100_000 {
		r.Add(strconv.Itoa(i), time.Now(), time.Now())
	}
	_, complete, next = r.Since(next)
	require.False(t, complete)
	require.Less(t, cap(r.recent), 1000)

	r.Add(strings.Repeat("x", backlog.MaxSubjectBytes), time.Now(), time.Now())
	_, complete, _ = r.Since(next)
	require.False(t, complete)
}
