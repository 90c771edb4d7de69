package cli

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestPolicy_Transcript(t *testing.T) {
	t.Parallel()
	expectSuccess := func(r result) { r.expect(exitOK) }
	t.Run("sqlite", func(t *testing.T) { startServer(t).runTranscript("testdata/policy.txt", expectSuccess) })
	t.Run("postgresql", func(t *testing.T) {
		startServer(t, "--store", pgtest.NewDatabase(t)).runTranscript("testdata/policy.txt", expectSuccess)
	})
}

func TestPolicySet_UsesServerBuiltInLimits(t *testing.T) {
	t.Parallel()
	set := policySet{
		policies: []backlog.Policy{{Prefix: true, RetentionAge: new(time.Hour)}, {Channel: "a", Prefix: true, Backlog: new(uint64(5))}, {Channel: "ab"}},
		builtIn:  backlog.Bounds{Backlog: 77, RetentionAge: time.Minute, StreamRetention: time.Second},
	}
	target := policyTarget{channel: "ab"}
	require.Equal(t, backlog.Bounds{Backlog: 5, RetentionAge: time.Hour, StreamRetention: time.Second}, set.effectiveLimits(target))
	require.Equal(t, limitSources{backlog: &policyTarget{"a", true}, retentionAge: &policyTarget{"", true}}, set.sources(target))
	require.EqualValues(t, 77, set.effectiveLimits(policyTarget{prefix: true}).Backlog)
}

func TestParseDuration(t *testing.T) {
	t.Parallel()
	// Each input is parsed and then formatted, so want is its canonical form.
	for text, want := range map[string]string{
		"7d": "7d", "1d12h": "36h", "0d": "0s", "0": "0s", "36500d": "36500d", "1d0h": "1d", "1d90m": "25h30m", "24h": "1d",
		"1.5h": "1h30m", "-1d": "-1d", "1d1µs": "24h0m0.000001s", "10m": "10m", "10s": "10s", "90s": "1m30s", "500ms": "500ms",
	} {
		d, err := parseDuration(text)
		require.NoError(t, err)
		require.Equal(t, want, formatDuration(d))
	}
	for _, text := range []string{"", "d", "7", "1.5d", "1h1d", "1d-1h", "1d+1h", "-1d1h", "d7", "7 d", "7d ", "1d1", "1d1d", "９d", "99999999999999999999d", "1e3d"} {
		_, err := parseDuration(text)
		require.Error(t, err, text)
	}
	// These durations exceed MaxPolicyAge. Parsing must not overflow, because the result could
	// then be small enough to pass validation.
	for _, text := range []string{"36501d", "999999999d", "9223372036854775807d", "36500d1h", "36500d2562047h"} {
		d, err := parseDuration(text)
		require.NoError(t, err)
		require.Greater(t, d, backlog.MaxPolicyAge, "%s overflowed", text)
	}
}

func FuzzParseDuration(f *testing.F) {
	for _, seed := range []string{"7d", "1d12h", "90m", "-1d", "1d1µs", "9223372036854775807d", "d", "1dd", "1d-1h"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		d, err := parseDuration(text)
		if err != nil {
			return
		}
		reparsed, err := parseDuration(formatDuration(d))
		require.NoError(t, err)
		require.Equal(t, d, reparsed)
	})
}

func TestPolicySet_WarnsAboutForgottenPrefix(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.run("policy set audit/ --backlog 5000").expect(exitOK, "use --prefix")
	require.Empty(t, s.run("policy set audit/ --prefix --backlog 5000").expect(exitOK).stderr)
	require.Empty(t, s.run("policy set audit --backlog 5000").expect(exitOK).stderr)
}
