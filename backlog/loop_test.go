package backlog

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestLoops_Status(t *testing.T) {
	t.Parallel()
	attempt := func(l *Loop, err error) { l.Begin(); l.End(err) }
	failFor := func(l *Loop, d time.Duration) {
		for attempt(l, ErrDiskFull); d > 0; d -= 10 * time.Second {
			time.Sleep(10 * time.Second)
			attempt(l, ErrDiskFull)
		}
	}
	for _, tt := range []struct {
		name    string
		run     func(l, sameName *Loop)
		stalled time.Duration
		err     error
	}{
		{"never used", func(_, _ *Loop) { time.Sleep(time.Hour) }, 0, nil},
		{"idle time does not count", func(l, _ *Loop) { attempt(l, nil); time.Sleep(time.Hour); l.Begin() }, 0, nil},
		{"hangs", func(l, _ *Loop) { l.Begin(); time.Sleep(time.Hour) }, time.Hour, nil},
		{"keeps failing", func(l, _ *Loop) { failFor(l, time.Hour) }, time.Hour, ErrDiskFull},
		{"fails, then hangs", func(l, _ *Loop) { failFor(l, time.Minute); l.Begin(); time.Sleep(time.Hour) }, time.Hour + time.Minute, ErrDiskFull},
		{"recovers", func(l, _ *Loop) { failFor(l, time.Hour); attempt(l, nil) }, 0, nil},
		{"fails once", func(l, _ *Loop) { failFor(l, 0); time.Sleep(StallThreshold) }, 0, ErrDiskFull},
		{"fails, then has no work", func(l, _ *Loop) { failFor(l, time.Hour); time.Sleep(2 * StallThreshold) }, 0, nil},
		{"canceled attempt is no success", func(l, _ *Loop) { failFor(l, time.Hour); l.Begin(); l.Cancel() }, time.Hour, ErrDiskFull},
		{"always busy", func(l, _ *Loop) { l.Begin(); time.Sleep(time.Hour); l.Begin(); l.End(nil) }, 0, nil},
		{"shares its name", func(l, sameName *Loop) { failFor(sameName, time.Hour); attempt(l, nil) }, time.Hour, ErrDiskFull},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var loops Loops
				tt.run(loops.Add("b"), loops.Add("b"))
				loops.Add("a")
				require.Equal(t, []LoopStatus{{Name: "a"}, {"b", tt.stalled, tt.err}}, loops.Status())
			})
		})
	}
}

func TestLoops_LogsStalledLoops(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var loops Loops
		loops.Add("idle")
		stalled := loops.Add("stalled")
		time.AfterFunc(5*time.Second, func() {
			stalled.Begin()
			stalled.End(ErrDiskFull)
			stalled.Begin()
		})
		ctx, cancel := context.WithTimeout(t.Context(), 2*StallThreshold+10*time.Second)
		defer cancel()
		var log strings.Builder
		require.NoError(t, loops.Run(ctx, slog.New(slog.NewTextHandler(&log, nil))))
		require.Equal(t, 2, strings.Count(log.String(), ErrDiskFull.Error()))
		require.NotContains(t, log.String(), "idle")
	})
}
