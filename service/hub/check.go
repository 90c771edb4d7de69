package hub

import (
	"context"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// maxClockExtrapolation is how long the store's clock is extrapolated locally before a
// stream with age-based retention is refreshed.
const maxClockExtrapolation = 10 * time.Minute

// checkSchedule spreads the checks of all resident streams evenly over an interval. A
// check compares a stream's cached state with the store, to find changes whose
// announcement was lost. A refresh then reads the changes.
type checkSchedule struct {
	interval  time.Duration
	chunkSize int
	remaining []*stream
	delay     time.Duration
}

// next returns the streams to check now and the delay until the next call.
func (r *checkSchedule) next(residents func() []*stream) ([]*stream, time.Duration) {
	if len(r.remaining) == 0 {
		r.remaining = residents()
		chunks := max(1, (len(r.remaining)+r.chunkSize-1)/r.chunkSize)
		r.delay = r.interval / time.Duration(chunks)
	}
	n := min(r.chunkSize, len(r.remaining))
	due := r.remaining[:n]
	r.remaining = r.remaining[n:]
	if len(r.remaining) == 0 {
		r.remaining = nil
	}
	return due, r.delay
}

// queueCheck passes streams to the checker, or refreshes them if the checker is busy.
func (h *Hub) queueCheck(streams []*stream) {
	select {
	case h.checks <- streams:
	default:
		h.queueRefreshes(streams)
	}
}

// runChecker refreshes the streams whose stored state differs from the cached one. Most
// streams are unchanged, and a check costs a fraction of a refresh.
func (h *Hub) runChecker(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case streams := <-h.checks:
			if changed := h.staleStreams(ctx, streams); len(changed) > 0 {
				h.queueRefreshes(changed)
			}
		}
	}
}

// staleStreams returns the streams that changed or cannot be checked. If the check
// fails, it returns all of them.
func (h *Hub) staleStreams(ctx context.Context, streams []*stream) []*stream {
	session := h.bus.Current()
	if session.ID == 0 {
		return streams // the refresher waits for a listen session
	}
	refresh := make([]*stream, 0, 16)
	checked, known := make([]*stream, 0, len(streams)), make([]backlog.StreamState, 0, len(streams))
	for _, s := range streams {
		if state, ok := s.cachedState(session.ID); ok {
			checked, known = append(checked, s), append(known, state)
		} else {
			refresh = append(refresh, s)
		}
	}
	if len(known) == 0 {
		return refresh
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, h.cfg.ReadTimeout)
	defer cancel()
	h.counters.checks.Add(1)
	changed, err := h.reader.Changed(timeoutCtx, session.Origin, known)
	if err != nil {
		if ctx.Err() == nil {
			h.warn(ctx, "refresh failed", "streams", len(known), "error", err)
		}
		return streams
	}
	for _, i := range changed {
		refresh = append(refresh, checked[i])
	}
	return refresh
}

// cachedState returns the state to compare with the store. It returns false if the
// stream needs a refresh regardless: announcements are still unapplied or expected, or
// the last read is too old or from another listen session.
func (s *stream) cachedState(sessionID uint64) (known backlog.StreamState, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.current
	if s.removed || t == nil || s.verifiedSession != sessionID || s.refreshQueued || s.refreshDueLocked() ||
		s.state.RetentionAge > 0 && time.Since(s.stateReadAt) > maxClockExtrapolation {
		return known, false
	}
	for _, f := range s.formerTails {
		if f.isFinishing() {
			return known, false
		}
	}
	known = s.state
	known.Stream, known.Ephemeral, known.Sealed = s.name, s.hasEphemerals, t.isSealed()
	if t.streamEpoch != 0 {
		known.StreamEpoch, known.Head, known.Base.Sequence = t.streamEpoch, t.head, t.backlogBase
	}
	return known, true
}
