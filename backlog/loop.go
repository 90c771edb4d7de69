package backlog

import (
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"
)

// StallThreshold is how long a loop may have work without succeeding before it is reported as
// stalled.
const StallThreshold = time.Minute

// Loops tracks the background loops of one process, for /healthz and the metrics. The zero value
// is ready for use, and a nil *Loops tracks nothing. It is safe for concurrent use.
type Loops struct {
	mu    sync.Mutex
	loops []*Loop
}

// Add registers a loop for the life of the process. The name is public and becomes a metric
// label, so it must be a constant. Loops that can fail independently may share a name, and
// the worst of them is reported.
func (s *Loops) Add(name string) *Loop {
	l := &Loop{name: name}
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.loops = append(s.loops, l)
	}
	return l
}

// LoopStatus is the state of the loops with one name.
type LoopStatus struct {
	Name string
	// Stalled is how long the loop has had work without succeeding. It is 0 for an idle loop.
	Stalled time.Duration
	// Err is the latest error since the last success, or nil. It may contain stream names and
	// driver messages, so it must not be shown to clients.
	Err error
}

// Status returns one entry for each name, sorted by name. It does not wait for any loop.
func (s *Loops) Status() []LoopStatus {
	if s == nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	var all []LoopStatus
	for _, l := range s.loops {
		status := l.status()
		i, found := slices.BinarySearchFunc(all, l.name, func(s LoopStatus, name string) int { return strings.Compare(s.Name, name) })
		if !found {
			all = slices.Insert(all, i, status)
		} else if status.Stalled > all[i].Stalled {
			all[i] = status
		}
	}
	return all
}

// Run logs each stalled loop once a minute, with the full text of its last error, until ctx
// ends. It then returns nil.
func (s *Loops) Run(ctx context.Context, logger *slog.Logger) error {
	for wait := time.Second; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wait):
		}
		wait = time.Second
		for _, loop := range s.Status() {
			if loop.Stalled >= StallThreshold {
				logger.Warn("background loop is stalled", "loop", loop.Name, "duration", loop.Stalled.Round(time.Second), "error", loop.Err)
				wait = StallThreshold
			}
		}
	}
}

// Loop records the attempts of a background loop. Call Begin before each attempt and End after
// it. Attempts may overlap, and the success of any one counts as progress.
//
// A loop has work while an attempt is running, so an attempt that hangs is reported. After a
// failure, the loop is idle unless the next attempt begins within StallThreshold.
type Loop struct {
	name string

	mu      sync.Mutex
	running int
	since   time.Time // when the loop last succeeded or stopped being idle
	ended   time.Time // when the latest attempt ended
	err     error     // of the latest attempt
}

// Begin records the start of an attempt.
func (l *Loop) Begin() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.idleLocked() {
		l.since, l.err = time.Now(), nil
	}
	l.running++
}

// End records the result of an attempt. Pass nil if the loop did its job, even if that was to
// reject an item and tell its sender.
func (l *Loop) End(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running--
	l.ended, l.err = time.Now(), err
	if err == nil {
		l.since = l.ended
	}
}

// Cancel replaces End for an attempt that neither succeeded nor failed, because its work was
// withdrawn.
func (l *Loop) Cancel() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running--
}

func (l *Loop) idleLocked() bool {
	return l.running == 0 && (l.err == nil || time.Since(l.ended) > StallThreshold)
}

func (l *Loop) status() LoopStatus {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.idleLocked():
		return LoopStatus{Name: l.name}
	case l.running == 0: // the loop may have no more work, so the time after the failure does not count
		return LoopStatus{l.name, l.ended.Sub(l.since), l.err}
	default:
		return LoopStatus{l.name, time.Since(l.since), l.err}
	}
}

// PublicError is an error whose text /healthz may show as a loop's last error, also if it is
// wrapped. The text must contain no stream name or driver message.
type PublicError string

func (e PublicError) Error() string { return string(e) }
