package listener

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	// logInterval is the time in which a used-up burst of log records is replenished.
	logInterval = 5 * time.Second
	// logBurst is the burst for connection events. It lets a short outage and the recovery
	// be logged in full.
	logBurst = 4
)

// sampledLogger limits repeated log records, so that an outage or forged notifications
// cannot flood the log. It is safe for concurrent use.
type sampledLogger struct {
	logger *slog.Logger
	burst  int

	mu         sync.Mutex
	limiters   map[string]*rate.Limiter
	suppressed map[string]int
}

func newSampledLogger(logger *slog.Logger, burst int) *sampledLogger {
	return &sampledLogger{logger: logger, burst: burst, limiters: map[string]*rate.Limiter{}, suppressed: map[string]int{}}
}

// log writes a record unless key has exceeded its rate. The next record reports the number
// of dropped ones. Keys are never evicted, so they must come from a fixed set.
func (s *sampledLogger) log(key string, level slog.Level, message string, attributes ...any) {
	s.mu.Lock()
	if s.limiters[key] == nil {
		s.limiters[key] = rate.NewLimiter(rate.Every(logInterval/time.Duration(s.burst)), s.burst)
	}
	if !s.limiters[key].Allow() {
		s.suppressed[key]++
		s.mu.Unlock()
		return
	}
	if n := s.suppressed[key]; n > 0 {
		attributes = append(attributes, "suppressed", n)
		delete(s.suppressed, key)
	}
	s.mu.Unlock()
	s.logger.Log(context.Background(), level, message, attributes...)
}
