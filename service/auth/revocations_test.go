package auth

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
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
			{"issued at the cutoff", 2 * time.Second, "alice", start.Add(2 * time.Second), &RevokedError{RetryIn: time.Second, subject: "alice"}},
			{"issued at the retry time", 3 * time.Second, "alice", start.Add(3 * time.Second), nil},
			{"issuer's clock is behind", 3 * time.Second, "alice", start.Add(time.Second), &RevokedError{RetryIn: 2 * time.Second, subject: "alice"}},
			{"no need to wait", 5 * time.Second, "alice", start, &RevokedError{subject: "alice"}},
			{"last second", time.Hour, "alice", start, &RevokedError{subject: "alice"}},
			{"revocation has ended", time.Hour + time.Second, "alice", start, nil},
		} {
			time.Sleep(time.Until(start.Add(c.after)))
			require.Equal(t, c.want, r.Check(c.subject, c.issued), c.name)
		}
		r.Add("bob", time.Now(), time.Now().Add(time.Hour))
		subjects, _ := r.Stats()
		require.Equal(t, 1, subjects, "ended revocations are forgotten")

		time.Sleep(time.Until(start.Add(2 * time.Hour)))
		require.ErrorIs(t, r.Check("alice", start), ErrRevocationsStale)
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
