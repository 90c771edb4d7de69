package livemap

import (
	"cmp"
	"context"
	"fmt"
	"math/bits"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
)

// Notice is a change in a watcher's state.
type Notice uint8

// Notices of [Watcher.Next].
const (
	NoNotice Notice = iota
	// Synced says that the watcher has the whole set. It precedes all other notices.
	Synced
	// Interrupted says that the set may be out of date until Resumed.
	Interrupted
	Resumed
)

// Watcher is one client's place in a copy. It is safe for concurrent use.
type Watcher struct {
	copy     *Copy
	identity string
	wake     func()

	// copy.mu guards the fields below.

	index int // in copy.watchers
	err   error
	// firstCheck is the first check that began after the watcher arrived. check is the one that the
	// next Synced needs, or 0.
	firstCheck, check uint64
	startTimer        *time.Timer // nil once firstCheck has succeeded
	// marked has the slots that have changed up to version and are yet to be taken. held has those of
	// which the client has a frame.
	marked, held bitSet
	version      uint64
	// nextSlot is where the rotation continues. due is the notice that follows the last slot.
	nextSlot            int
	due                 Notice
	synced, interrupted bool
}

func (c *Copy) join(identity string, wake func()) *Watcher {
	c.mu.Lock()
	defer c.mu.Unlock()
	w := &Watcher{copy: c, identity: identity, wake: wake, index: len(c.watchers), firstCheck: c.begun + 1}
	c.watchers = append(c.watchers, w)
	c.identities[identity]++
	w.startTimer = time.AfterFunc(c.set.cfg.StartTimeout, w.onStartTimeout)
	w.awaitCheckLocked()
	return w
}

// Resync asks for another Synced, which follows a check that begins after this call.
func (w *Watcher) Resync() {
	w.copy.mu.Lock()
	defer w.copy.mu.Unlock()
	if w.err == nil {
		w.awaitCheckLocked()
	}
}

func (w *Watcher) awaitCheckLocked() {
	c := w.copy
	w.check = c.begun + 1
	c.waiting[w] = struct{}{}
	wait.Signal(c.checkWanted)
}

func (w *Watcher) stopWaitingLocked() {
	delete(w.copy.waiting, w)
	if w.startTimer != nil {
		w.startTimer.Stop()
		w.startTimer = nil
	}
}

func (w *Watcher) isNewLocked() bool { return w.startTimer != nil }

func (w *Watcher) onStartTimeout() {
	c := w.copy
	c.mu.Lock()
	if w.isNewLocked() {
		w.endLocked(fmt.Errorf("%w: %w", backlog.ErrUnavailable, cmp.Or(c.interruption, errStarting)))
		w.wake()
	}
	c.mu.Unlock()
	c.set.settle(c)
}

// Close removes the watcher. It is idempotent.
func (w *Watcher) Close() {
	c := w.copy
	c.mu.Lock()
	w.endLocked(context.Canceled)
	c.mu.Unlock()
	c.set.settle(c)
}

func (w *Watcher) endLocked(err error) {
	if w.err != nil {
		return
	}
	c := w.copy
	w.err = err
	w.stopWaitingLocked()
	for slot := w.held.next(0); slot >= 0; slot = w.held.next(slot + 1) {
		c.slots[slot].holders--
		c.freeIfUnusedLocked(c.slots[slot])
	}
	w.marked, w.held = nil, nil
	last := len(c.watchers) - 1
	c.watchers[w.index] = c.watchers[last]
	c.watchers[w.index].index = w.index
	c.watchers[last], c.watchers = nil, c.watchers[:last]
	if c.identities[w.identity]--; c.identities[w.identity] == 0 {
		delete(c.identities, w.identity)
	}
	c.set.watchers.Add(-1)
}

// Next offers the pending changes to take, until take declines one or a notice is due. The notice
// follows those changes. take runs with a lock held. Call Next again until it yields nothing.
//
// A paused watcher is offered no changes, and counts as interrupted. An error is final. It is the
// feed's, a *[MemoryError], or wraps [backlog.ErrUnavailable] if the watcher could not start in time.
func (w *Watcher) Next(paused bool, take func(encoded []byte) bool) (Notice, error) {
	c := w.copy
	c.mu.Lock()
	defer c.mu.Unlock()
	current := c.interruption == nil && !paused
	if !current && w.due == Resumed {
		w.due = NoNotice
	}
	switch {
	case w.err != nil:
		return NoNotice, w.err
	case w.synced && !w.interrupted && !current:
		w.interrupted = true
		return Interrupted, nil
	case paused, w.isNewLocked() && w.firstCheck > 1: // the first watchers need not wait, because all entries are read after their arrival
		return NoNotice, nil
	case w.due != NoNotice:
	case w.check != 0 && w.check <= c.confirmed:
		w.due, w.nextSlot, w.check = Synced, 0, 0
	case w.interrupted && current:
		w.due, w.nextSlot = Resumed, 0
	}
	for n := c.newest; n != nil && n.version > w.version; n = n.older {
		w.marked.set(n.slot)
	}
	w.version = c.version
	if !w.takeRestLocked(take) {
		return NoNotice, nil
	}
	notice := w.due
	switch w.due = NoNotice; notice {
	case Synced:
		w.synced = true
	case Resumed:
		w.interrupted = false
	default:
		w.takeRestLocked(take) // the slots before the one at which this call began
	}
	return notice, nil
}

// takeRestLocked offers the marked slots from nextSlot on, and reports whether all were taken.
func (w *Watcher) takeRestLocked(take func([]byte) bool) bool {
	c := w.copy
	for slot := w.marked.next(w.nextSlot); slot >= 0; slot = w.marked.next(slot + 1) {
		w.nextSlot = slot
		switch n, held := c.slots[slot], w.held.has(slot); {
		case n == nil, n.removed && !held:
		case !take(n.Encoded):
			return false
		case n.removed:
			w.held.clear(slot)
			n.holders--
			c.freeIfUnusedLocked(n)
		case !held:
			w.held.set(slot)
			n.holders++
		}
		w.marked.clear(slot)
	}
	w.nextSlot = 0
	return true
}

type bitSet []uint64

func (b bitSet) has(i int) bool { return i/64 < len(b) && b[i/64]&(1<<(i%64)) != 0 }

func (b bitSet) clear(i int) { b[i/64] &^= 1 << (i % 64) }

func (b *bitSet) set(i int) {
	if missing := i/64 + 1 - len(*b); missing > 0 {
		*b = append(*b, make(bitSet, missing)...)
	}
	(*b)[i/64] |= 1 << (i % 64)
}

// next returns the lowest member that is at least i, or -1.
func (b bitSet) next(i int) int {
	for ; i/64 < len(b); i = (i/64 + 1) * 64 {
		if word := b[i/64] >> (i % 64); word != 0 {
			return i + bits.TrailingZeros64(word)
		}
	}
	return -1
}
