package cli

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParseSince(t *testing.T) {
	t.Parallel()
	now := time.Date(2027, 1, 31, 14, 30, 0, 0, time.FixedZone("", 3600))
	for text, want := range map[string]string{
		"15m":                      "2027-01-31T13:15:00Z",
		"1d1h":                     "2027-01-30T12:30:00Z",
		"14:02":                    "2027-01-31T13:02:00Z",
		"23:59:30":                 "2027-01-30T22:59:30Z",
		"2027-01-30":               "2027-01-29T23:00:00Z",
		"2027-01-31 14:02":         "2027-01-31T13:02:00Z",
		"2027-01-31T08:02-05:00":   "2027-01-31T13:02:00Z",
		"2027-01-31T13:02:03.456Z": "2027-01-31T13:02:03.456Z", // as in the log
	} {
		got, err := parseSince(text, now)
		require.NoError(t, err, text)
		require.Equal(t, want, got.UTC().Format(time.RFC3339Nano), text)
	}
	for _, text := range []string{"", "15", "-15m", "25:00", "yesterday", "2027-01-31T14:02:00Z"} {
		_, err := parseSince(text, now)
		require.Error(t, err, text)
	}
}

func TestSubscribe_Since(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.withInput(numberedLines("old %d", 1, 300)).mustRun("publish c s --lines")
	s.mustRun("publish c s --data first")
	s.withInput(numberedLines("new %d", 1, 200)).mustRun("publish c s --lines")
	events := decodeLines(t, s.mustRun("subscribe c s --last 201 --count 1 --json"))
	created := fieldValues(events, "created")[0].(string)

	require.Equal(t, "first\nnew 1\n", s.mustRun("subscribe c s --count 2 --since "+created))
	require.Equal(t, "old 1\n", s.mustRun("subscribe c s --count 1 --since 1h"))
	for _, scope := range []string{"s", "empty"} {
		subscriber := s.start("subscribe c " + scope + " --count 1 --since 0s")
		subscriber.await("caught up")
		s.mustRun("publish c " + scope + " --data live")
		require.Equal(t, "live\n", subscriber.wait().expect(exitOK).stdout)
	}

	s.mustRun("seal c s")
	require.Equal(t, 202, strings.Count(s.mustRun("subscribe c s --since "+created), "\n"))
	require.Empty(t, s.mustRun("subscribe c s --since 0s"))
	s.mustRun("close c empty")
	s.start("subscribe c empty --since 1h").await("the stream is closed")

	s.run("subscribe c s --since soon").expectError(exitUsage, "--since", "15m")
	s.run("subscribe c s --since 1h --last 3").expectError(exitUsage, "--since", "--last")
}
