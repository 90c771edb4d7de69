// Package logsample limits repeated log messages, so that an outage or a misbehaving
// client cannot flood the log.
//
// This package is not part of the supported Go API and may change in any release.
package logsample

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// DefaultInterval is the sampling interval of a zero Sampler.
const DefaultInterval = 5 * time.Second

// Sampler writes the first Burst records of each key in each Interval and drops the
// rest. The next record written for the key reports the number of dropped records in the
// attribute "suppressed".
//
// The zero value is ready to use. A Sampler is safe for concurrent use and must not be
// copied after first use.
type Sampler struct {
	// Interval is the length of a sampling window. Zero means DefaultInterval.
	Interval time.Duration
	// Burst is the number of records written per key and window. Zero means 1.
	Burst int

	mu      sync.Mutex
	windows map[string]window
}

type window struct {
	start      time.Time
	written    int
	suppressed int
}

// Log is like logger.Log, but drops records that exceed the limit. It uses msg as the
// sampling key, so msg must be a constant.
func (s *Sampler) Log(ctx context.Context, logger *slog.Logger, level slog.Level, msg string, args ...any) {
	s.LogKey(ctx, logger, level, msg, msg, args...)
}

// LogKey is like Log with an explicit key. Keys are never evicted, so they must come
// from a fixed set and not from client input.
func (s *Sampler) LogKey(ctx context.Context, logger *slog.Logger, level slog.Level, key, msg string, args ...any) {
	if !logger.Enabled(ctx, level) {
		return
	}
	suppressed, ok := s.allow(key)
	if !ok {
		return
	}
	if suppressed > 0 {
		args = append(slices.Clip(args), "suppressed", suppressed)
	}
	logger.Log(ctx, level, msg, args...)
}

func (s *Sampler) allow(key string) (suppressed int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.windows == nil {
		s.windows = make(map[string]window)
	}
	w := s.windows[key]
	if now := time.Now(); now.Sub(w.start) >= cmp.Or(s.Interval, DefaultInterval) {
		w.start, w.written = now, 0
	}
	if ok = w.written < cmp.Or(s.Burst, 1); ok {
		w.written++
		suppressed, w.suppressed = w.suppressed, 0
	} else {
		w.suppressed++
	}
	s.windows[key] = w
	return suppressed, ok
}
