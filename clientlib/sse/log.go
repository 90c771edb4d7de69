package sse

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

const logInterval = 5 * time.Second

type logSampler struct {
	rate.Sometimes
	suppressed atomic.Int64
}

// log writes at most one record per key and logInterval, with the number of records dropped
// since the previous one. Keys are never evicted, so they must not come from client input.
func (h *Handler) log(ctx context.Context, level slog.Level, key, msg string, args ...any) {
	value, _ := h.logSamplers.LoadOrStore(key, &logSampler{Sometimes: rate.Sometimes{Interval: logInterval}})
	sampler := value.(*logSampler)
	due := false
	sampler.Do(func() { due = true }) // Do holds a lock, and the logger may block
	if !due {
		sampler.suppressed.Add(1)
		return
	}
	if n := sampler.suppressed.Swap(0); n > 0 {
		args = append(args, "suppressed", n)
	}
	h.config.Logger.Log(ctx, level, msg, args...)
}
