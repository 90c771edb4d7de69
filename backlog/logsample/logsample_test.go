package logsample

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSampler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var logs testenv.Logs
		sampler := Sampler{Burst: 2}
		warn := func(msg string) { sampler.Log(t.Context(), logs.Logger(), slog.LevelWarn, msg) }

		for range 5 {
			warn("read failed")
		}
		warn("write failed")
		require.Len(t, logs.Lines("read failed"), 2)
		require.Len(t, logs.Lines("write failed"), 1, "each distinct message has its own limit")

		time.Sleep(DefaultInterval)
		warn("read failed")
		warn("read failed")
		require.Len(t, logs.Lines("read failed"), 4)
		// Only the first line of the new interval reports the 3 suppressed lines.
		require.Len(t, logs.Lines("suppressed"), 1)
		require.Len(t, logs.Lines("read failed", "suppressed=3"), 1)
	})
}
