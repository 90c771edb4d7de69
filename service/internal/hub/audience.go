package hub

import (
	"sync"
	"sync/atomic"

	"github.com/fanfare-io/fanfare/backlog/turns"
)

// audience wakes the subscriptions of a stream in turns, if there are more than a few.
type audience struct {
	stream *stream
	rounds turns.Rounds

	// The remaining fields are guarded by stream.mu.

	// due holds the hooks for the next round. Each fires only once, so all must run, even if the
	// stream has ended or shrunk.
	due wakeHooks
	// arrived is the fraction of the window that has been filled since the last request.
	arrived float64
	// requestQueued is true while a goroutine's wakeHooks hold a call to request.
	requestQueued bool
}

// largeAudienceLocked returns nil if the stream's subscriptions are to be woken directly.
func (s *stream) largeAudienceLocked() *audience {
	if len(s.subscribers.list) <= s.hub.cfg.maxDirectWakes || s.hub.rounds.stopping.Load() {
		return nil
	}
	if s.audience == nil {
		s.audience = &audience{stream: s}
		s.audience.rounds = turns.Rounds{Token: s.hub.rounds.token, Collect: s.audience.takeDue, Go: s.hub.rounds.start}
	}
	return s.audience
}

// countArrivalLocked tells a large audience how much of t's window the latest frames have filled.
func (s *stream) countArrivalLocked(t *tail, hooks *wakeHooks) {
	if a, cfg := s.largeAudienceLocked(), &s.hub.cfg; a != nil {
		a.arrived += max(float64(t.newFrames)/float64(cfg.TailFrames), float64(t.newBytes)/float64(cfg.TailBytes))
		a.queueRequestLocked(hooks)
	}
	t.newFrames, t.newBytes = 0, 0
}

func (a *audience) addLocked(s *Subscription, hooks *wakeHooks) {
	a.due.add(s)
	a.queueRequestLocked(hooks)
}

func (a *audience) queueRequestLocked(hooks *wakeHooks) {
	if !a.requestQueued {
		a.requestQueued = true
		hooks.list = append(hooks.list, a.request)
	}
}

func (a *audience) request() {
	a.stream.mu.Lock()
	arrived, hasEphemerals := a.arrived, a.stream.hasEphemerals
	a.arrived, a.requestQueued = 0, false
	a.stream.mu.Unlock()
	// The hub never makes the listener wait, so new frames can evict older ones from the tail before
	// a round has woken every subscriber. Durable frames are then read from the store, but a
	// subscription that misses an ephemeral frame ends. A stream that has such frames and is behind
	// therefore wakes all its subscribers at once.
	if behind := a.rounds.Request(arrived); behind && hasEphemerals {
		a.rounds.Hurry()
	}
}

func (a *audience) takeDue() []func() {
	a.stream.mu.Lock()
	defer a.stream.mu.Unlock()
	due := a.due.list
	a.due.list = make([]func(), 0, len(due))
	return due
}

// roundGroup owns the token and the goroutines of all audiences. The bus can still announce frames
// while the hub stops.
type roundGroup struct {
	token    *turns.Token
	mu       sync.Mutex // orders start and stop
	stopping atomic.Bool
	running  sync.WaitGroup
}

// start calls run in a new goroutine or, once the hub is stopping, directly.
func (g *roundGroup) start(run func()) {
	g.mu.Lock()
	if g.stopping.Load() {
		g.mu.Unlock()
		run()
		return
	}
	g.running.Go(run)
	g.mu.Unlock()
}

func (g *roundGroup) stop() {
	g.mu.Lock()
	g.stopping.Store(true)
	g.mu.Unlock()
	g.running.Wait()
}
