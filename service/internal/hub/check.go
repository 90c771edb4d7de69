package hub

import (
	"context"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// maxClockExtrapolation is the maximum time between two store reads of a stream whose
// frames expire by age. Between reads, the hub estimates the store's time from the local
// clock, and that estimate can drift.
const maxClockExtrapolation = 10 * time.Minute

// checkSchedule spreads the checks of all in-memory streams evenly over an interval. A
// check compares a stream's cached state with the store, to find changes whose
// announcement was lost. A refresh then reads the changes.
type checkSchedule struct {
	interval  time.Duration
	chunkSize int
	remaining []*stream
	delay     time.Duration
}

// next returns the streams to check now and the delay until the next call.
func (c *checkSchedule) next(listStreams func() []*stream) ([]*stream, time.Duration) {
	if len(c.remaining) == 0 {
		c.remaining = listStreams()
		chunks := max(1, (len(c.remaining)+c.chunkSize-1)/c.chunkSize)
		c.delay = c.interval / time.Duration(chunks)
	}
	n := min(c.chunkSize, len(c.remaining))
	dueStreams := c.remaining[:n]
	c.remaining = c.remaining[n:]
	if len(c.remaining) == 0 {
		c.remaining = nil
	}
	return dueStreams, c.delay
}

// queueCheck passes streams to runChecker. If runChecker is busy, queueCheck skips the
// check and queues a refresh of those streams instead.
func (h *Hub) queueCheck(streams []*stream) {
	select {
	case h.checks <- streams:
	default:
		h.queueRefreshes(streams)
	}
}

// runChecker refreshes the streams whose stored state differs from their cached state. It
// compares the states before refreshing because most streams are unchanged, and a check is
// much cheaper than a refresh.
func (h *Hub) runChecker(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case streams := <-h.checks:
			if stale := h.staleStreams(ctx, streams); len(stale) > 0 {
				h.queueRefreshes(stale)
			}
		}
	}
}

// staleStreams returns the streams that changed or cannot be checked. If the check fails,
// it returns all of the given streams.
func (h *Hub) staleStreams(ctx context.Context, streams []*stream) []*stream {
	session := h.bus.Current()
	if session.ID == 0 {
		// The bus, which delivers announcements, is disconnected, so no stream can be checked.
		// The refreshes will run once the bus has reconnected.
		return streams
	}
	toRefresh := make([]*stream, 0, 16)
	toCheck := make([]*stream, 0, len(streams))
	cachedStates := make([]backlog.StreamState, 0, len(streams))
	for _, s := range streams {
		if state, ok := s.cachedState(session.ID); ok {
			toCheck = append(toCheck, s)
			cachedStates = append(cachedStates, state)
		} else {
			toRefresh = append(toRefresh, s)
		}
	}
	if len(cachedStates) == 0 {
		return toRefresh
	}
	timeoutCtx, cancel := context.WithTimeout(ctx, h.cfg.ReadTimeout)
	defer cancel()
	h.counters.checks.Add(1)
	changed, err := h.reader.Changed(timeoutCtx, session.Origin, cachedStates)
	if err != nil {
		if ctx.Err() == nil {
			h.warn(ctx, "refresh failed", "streams", len(cachedStates), "error", err)
		}
		return streams
	}
	for _, i := range changed {
		toRefresh = append(toRefresh, toCheck[i])
	}
	return toRefresh
}

// cachedState returns the state to compare with the store. It returns false if the stream
// must be refreshed regardless of the comparison. That is the case if an announcement has
// yet to arrive or be applied, if the last read is too old, or if the bus has reconnected
// since that read.
func (s *stream) cachedState(sessionID uint64) (state backlog.StreamState, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.current
	if s.removed || t == nil || s.lastReadSessionID != sessionID {
		return state, false
	}
	if s.refreshQueued || s.refreshDueLocked() {
		return state, false
	}
	if s.state.RetentionAge > 0 && time.Since(s.stateReadAt) > maxClockExtrapolation {
		return state, false
	}
	for _, f := range s.formerTails {
		if f.state == tailDraining {
			return state, false
		}
	}
	state = s.state
	state.Stream = s.name
	state.Ephemeral = s.hasEphemerals
	state.Sealed = t.state == tailSealed
	if t.state != tailWaiting {
		state.StreamEpoch = t.streamEpoch
		state.Head = t.head
		state.Base.Sequence = t.backlogBase
	}
	return state, true
}
