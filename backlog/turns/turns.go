// Package turns wakes the subscribers of streams a few at a time.
//
// Go's scheduler has no priorities. If frames made thousands of goroutines runnable, every step
// of every other request would queue behind them. A stream therefore wakes subscribers only while
// it holds a [Token], and yields after every [Size] subscribers per processor. It never waits for
// them, so a stalled subscriber costs nothing. A turn is one hold of the token, and a round is one
// pass over a stream's subscribers. Frames that arrive during a round cause one more round, and
// share its writes.
//
// This package is not part of the supported Go API and may change in any release.
package turns

import (
	"context"
	"runtime"
	"sync"
	"time"
)

// Size is the most subscribers per processor in a turn.
const Size = 64

// MaxDirect is the most subscribers that a stream should wake directly, without waiting for the
// turns of other streams.
const MaxDirect = 4

// maxArrived is the fraction of a stream's buffer that may arrive during a round. A subscriber can
// wait for almost two rounds, and then still needs time to read.
const maxArrived = 0.25

// hurryTime outlasts the pauses within a burst.
const hurryTime = time.Second

// Token makes the streams that share it take turns, in order of arrival.
type Token struct {
	held chan struct{}
	// woken counts the subscribers of all streams since the last yield. Yielding after each small
	// stream would take very long in a process whose processors are busy. The holder guards it.
	woken int
}

// NewToken returns a token that no stream holds.
func NewToken() *Token { return &Token{held: make(chan struct{}, 1)} }

// takeTurn calls the first of wakes and returns the rest. The caller must hold the token, which
// takeTurn releases.
func (t *Token) takeTurn(wakes []func()) (left []func()) {
	defer func() { <-t.held }()
	size := Size * runtime.GOMAXPROCS(0)
	n := min(len(wakes), size)
	callAll(wakes[:n])
	if t.woken += n; t.woken >= size {
		t.woken = 0
		yield()
	}
	return wakes[n:]
}

func callAll(wakes []func()) {
	for _, wake := range wakes {
		wake()
	}
}

// Rounds wakes the subscribers of one stream. It has a goroutine only while it has work. Set the
// exported fields before first use. It is safe for concurrent use.
type Rounds struct {
	// Token is shared by all streams of the owner.
	Token *Token
	// Collect returns the functions that a new round calls. They must not block.
	Collect func() []func()
	// Go starts a goroutine, for which the owner waits when it closes.
	Go func(func())

	mu        sync.Mutex // guards the fields below
	requested bool
	arrived   float64       // since the latest round began
	idle      chan struct{} // closed when the goroutine ends; nil without one
	hurriedAt time.Time
	hurried   chan struct{} // closed by Hurry, to end a wait for the token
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

// Hurry makes the rounds of the next second wake everyone at once, without the token. That slows
// down the whole process, including the source of the frames. Use it for frames that cannot be
// read again.
func (r *Rounds) Hurry() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hurriedAt = time.Now()
	if r.hurried != nil {
		close(r.hurried)
		r.hurried = nil
	}
}

func (r *Rounds) run() {
	var left []func()
	for len(left) > 0 || r.continueRunning() {
		hasToken := r.awaitToken()
		if len(left) == 0 {
			left = r.beginRound() // after the wait, so that more frames share the round's writes
		}
		if hasToken {
			left = r.Token.takeTurn(left)
			continue
		}
		callAll(left)
		left = nil
		runtime.Gosched()
	}
}

// awaitToken takes the token. It returns false, without the token, if the stream is in a hurry.
func (r *Rounds) awaitToken() bool {
	r.mu.Lock()
	if time.Since(r.hurriedAt) < hurryTime {
		r.mu.Unlock()
		return false
	}
	if r.hurried == nil {
		r.hurried = make(chan struct{})
	}
	hurried := r.hurried
	r.mu.Unlock()
	select {
	case r.Token.held <- struct{}{}:
		return true
	case <-hurried:
		return false
	}
}

// continueRunning reports whether a round was requested. If not, the goroutine must end.
func (r *Rounds) continueRunning() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.requested {
		close(r.idle)
		r.idle = nil
	}
	return r.requested
}

func (r *Rounds) beginRound() []func() {
	r.mu.Lock()
	r.requested, r.arrived = false, 0
	r.mu.Unlock()
	return r.Collect()
}
