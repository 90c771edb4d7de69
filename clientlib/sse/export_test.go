package sse

import (
	"time"

	"github.com/fanfare-io/fanfare/backlog/turns"
	"github.com/fanfare-io/fanfare/clientlib"
)

// EncodeFrame encodes a frame as a complete event, including its id.
func EncodeFrame(s clientlib.Stream, f *clientlib.Frame, json bool) []byte {
	encoding := formatPlain
	if json {
		encoding = formatJSON
	}
	encoded := encodeFrame(s, f, encoding)
	if f.Ephemeral {
		return encoded
	}
	return insertID(encoded, []streamProgress{{position: f.Position}})
}

// WakeInTurns makes even the smallest stream use turns. Call it before the first request.
func (h *Handler) WakeInTurns() { h.maxDirectWakes = 0 }

// EvictUnused does what the sweeper does every 30 seconds.
func (h *Handler) EvictUnused() { h.evictUnused() }

// AwaitTasks blocks until the handler's background goroutines have ended.
func (h *Handler) AwaitTasks() { h.tasks.Wait() }

// AcquireRelay takes a reference to the stream's relay, as an admitted request does.
func (h *Handler) AcquireRelay(s clientlib.Stream) (release func(), err error) {
	r, err := h.acquire(s)
	return func() { h.release(r) }, err
}

// DelayRounds makes each round of the existing relays start late. They must be idle.
func (h *Handler) DelayRounds(d time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, r := range h.relays {
		r.rounds.Collect = func() []func() {
			time.Sleep(d)
			return r.collectWakes()
		}
	}
}

// HoldTurns keeps all streams from taking turns until proceed is closed.
func (h *Handler) HoldTurns(proceed <-chan struct{}) {
	r := turns.Rounds{Token: h.wakeToken, Go: h.tasks.Go, Collect: func() []func() {
		<-proceed
		return nil
	}}
	r.Request(0)
}

// WaitingForMemory returns the length of the handler's wait queue.
func (h *Handler) WaitingForMemory() int {
	q := &h.budget.waitQueue
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.queued)
}
