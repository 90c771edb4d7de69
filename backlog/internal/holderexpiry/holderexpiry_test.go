package holderexpiry

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

// A holder is overdue from the start, and takes three calls to remove. The first probe is at
// 5 s, and the fault affects the probe at 20 s.
func TestRun_WaitsForFullLeaseOfContact(t *testing.T) {
	t.Parallel()
	type database struct {
		origin    uint64
		clockStep time.Duration
	}
	for name, tt := range map[string]struct {
		fault func(*database) error
		want  time.Duration
	}{
		"no fault":    {func(*database) error { return nil }, 50 * time.Second},
		"error":       {func(*database) error { return errors.New("unavailable") }, 70 * time.Second},
		"rejection":   {func(*database) error { return backlog.ErrRejected }, 50 * time.Second},
		"failover":    {func(db *database) error { db.origin++; return nil }, 65 * time.Second},
		"clock step":  {func(db *database) error { db.clockStep = time.Hour; return nil }, 65 * time.Second},
		"short stall": {func(*database) error { time.Sleep(5 * time.Second); return nil }, 50 * time.Second},
		"long stall":  {func(*database) error { time.Sleep(2 * time.Minute); return nil }, 185 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
				defer cancel()
				db, start := database{origin: 1}, time.Now()
				var calls []time.Duration
				Run(ctx, Config{
					Lease: 45 * time.Second, Logger: slog.New(slog.DiscardHandler),
					Probe: func(context.Context) (_ Probe, err error) {
						if time.Since(start) == 20*time.Second {
							err = tt.fault(&db)
						}
						return Probe{Origin: db.origin, Time: time.Now().Add(db.clockStep), Overdue: len(calls) < 3}, err
					},
					Expire: func(context.Context, Probe) error {
						calls = append(calls, time.Since(start))
						return nil
					},
				})
				assert.Equal(t, []time.Duration{tt.want, tt.want, tt.want}, calls)
			})
		})
	}
}
