// Package turns wakes the subscribers of a large stream a few at a time.
//
// Go's scheduler has no priorities. If one frame made thousands of goroutines runnable, every step
// of every other request would queue behind them. A turn therefore wakes [Size] subscribers per
// processor, and then yields. It never waits for them, so a stalled subscriber costs nothing. A
// round is one pass over the subscribers. Frames that arrive during a round cause one more round,
// and share its writes.
package turns

import (
	"context"
	"runtime"
	"sync"
	"time"
)

// Size is the number of subscribers per processor in a turn. A stream that has no more
// subscribers than this should wake them directly.
const Size = 64

// maxArrived is the fraction of a stream's buffer that may arrive during a round. A subscriber can
// wait for almost two rounds, and then still needs time to read.
const maxArrived = 0.25

// hurryTime outlasts the pauses within a burst.
const hurryTime = time.Second

// Rounds wakes the subscribers of one stream. It has a goroutine only while it has work. Set the
// exported fields before first use. It is safe for concurrent use.
type Rounds struct {
	// Collect returns the functions that a new round calls. They must not block.
	Collect func() []func()
	// Go starts a goroutine, for which the owner waits when it closes.
	Go func(func())

	mu        sync.Mutex // guards the fields below
	requested bool
	arrived   float64       // since the current round began
	idle      chan struct{} // closed when the goroutine ends; nil without one
	hurriedAt time.Time
}

// Request makes sure that a round begins after this call. It does not block.
//
// arrived is the fraction of the stream's buffer that the new frames fill. If the result is true,
// further frames could evict some that a subscriber has not been woken for. The caller should then
// call Wait, Hurry or both.
func (r *Rounds) Request(arrived float64) (behind bool) {
	r.mu.Lock()
	r.requested = true
	r.arrived += arrived
	behind = r.arrived >= maxArrived
	start := r.idle == nil
	if start {
		r.idle = make(chan struct{})
	}
	r.mu.Unlock()
	if start {
		r.Go(r.run)
	}
	return behind
}

// Wait blocks until no round is running or requested, or until ctx is done.
func (r *Rounds) Wait(ctx context.Context) {
	r.mu.Lock()
	idle := r.idle
	r.mu.Unlock()
	if idle != nil {
		select {
		case <-idle:
		case <-ctx.Done():
		}
	}
}

// Hurry makes each turn of the next second wake everyone who is left. That slows down the whole
// process, including the source of the frames. Use it for frames that cannot be read again.
func (r *Rounds) Hurry() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hurriedAt = time.Now()
}

func (r *Rounds) run() {
	for r.beginRound() {
		for left := r.Collect(); len(left) > 0; runtime.Gosched() {
			n := r.turnSize(len(left))
			for _, wake := range left[:n] {
				wake()
			}
			left = left[n:]
		}
	}
}

func (r *Rounds) turnSize(left int) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.hurriedAt) < hurryTime {
		return left
	}
	return min(left, Size*runtime.GOMAXPROCS(0))
}

// beginRound reports whether a round was requested. If not, the goroutine must end.
func (r *Rounds) beginRound() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.requested {
		close(r.idle)
		r.idle = nil
		return false
	}
	r.requested, r.arrived = false, 0
	return true
}
