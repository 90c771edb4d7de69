package leaseexpiry

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

// All numbers are seconds of virtual time since the start.
func TestGuard(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		down        func(second int) bool
		hangs       bool
		wantToggles []int // when expiry pauses and resumes
		wantStalled bool
	}{
		"no outage":     {down: func(int) bool { return false }},
		"short outages": {down: func(s int) bool { return s%8 != 0 }},
		"errors":        {down: func(s int) bool { return s < 45 }, wantToggles: []int{10, 62}},
		"no response":   {down: func(s int) bool { return s < 45 }, hangs: true, wantToggles: []int{10, 66}},
		"flapping":      {down: func(s int) bool { return s%24 < 12 }, wantToggles: []int{10}, wantStalled: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				var g Guard
				var loops backlog.Loops
				start := time.Now()
				g.Observe(start)
				go g.Run(t.Context(), func(ctx context.Context) (time.Time, error) {
					if !tt.down(int(time.Since(start).Seconds())) {
						return time.Now(), nil
					}
					if tt.hangs {
						<-ctx.Done()
					}
					return time.Time{}, backlog.ErrUnavailable
				}, slog.New(slog.DiscardHandler), &loops)
				var toggles []int
				for second, paused := 0, false; second < 120; second++ {
					synctest.Wait()
					if time.Now().Before(g.Deadline()) == paused {
						toggles, paused = append(toggles, second), !paused
					}
					time.Sleep(time.Second)
				}
				assert.Equal(t, tt.wantToggles, toggles)
				assert.Equal(t, tt.wantStalled, loops.Status()[0].Stalled >= backlog.StallThreshold)
			})
		})
	}
}
