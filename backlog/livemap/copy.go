package livemap

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/turns"
)

const (
	// nodeBytes estimates the memory of a node and its places in the map and the slots, without the
	// scope and the encoded change.
	nodeBytes = 200
	// chargeStep rounds a copy's size up, so that few changes need the lock of the Set.
	chargeStep = 2 << 10
	// After a copy has woken its watchers, it waits for pausePerWatcher for each, up to maxPause. The
	// changes of that time share one write to each watcher, and writes are most of the cost.
	pausePerWatcher = 50 * time.Microsecond
	maxPause        = 50 * time.Millisecond
)

var errStarting = errors.New("timed out waiting for the first set of frames")

// Entry is the newest frame of one stream.
type Entry struct {
	Scope       string
	StreamEpoch uint64
	Position    backlog.Position
	// Encoded is what watchers send. It must never change. Nil removes the stream.
	Encoded []byte
}

// node holds a stream's entry. A removed stream keeps its node, with the encoded removal, until no
// watcher holds its frame.
type node struct {
	Entry
	removed bool
	// slot is the node's index in Copy.slots, and in the watchers' bit sets.
	slot int
	// holders counts the watchers that have taken a frame of the stream, and no removal since.
	holders int
	// version is that of the node's latest change, by which the list of nodes is sorted.
	version      uint64
	older, newer *node
	// seen is the latest check that has found the stream.
	seen uint64

	// The remaining fields belong to StoreFeed.

	created int64 // of the frame, in Unix microseconds
	// inDoubt is true while only a read may change the node.
	inDoubt bool
}

// Copy holds the entries of one prefix. Its exported methods are for its feed.
type Copy struct {
	set    *Set
	prefix backlog.Prefix
	stop   context.CancelFunc
	// checkWanted and readWanted wake the feed.
	checkWanted, readWanted chan struct{}
	rounds                  turns.Rounds

	mu sync.Mutex // guards the fields below
	// Changing payer or charged also requires Set.mu, so either lock suffices to read them.
	payer   *account
	charged int64

	nodes   map[string]*node
	slots   []*node // with nil at freeSlots
	free    []int
	newest  *node
	version uint64
	// streams and frameBytes count the nodes that are not removed. bytes is the memory of all nodes.
	streams, frameBytes, bytes int
	// stale holds the scopes that a StoreFeed must read.
	stale map[string]struct{}

	// Checks count from 1. begun is the latest one, and confirmed is the latest that has succeeded.
	begun, confirmed uint64
	// interruption is why the copy may be out of date, or nil.
	interruption error

	watchers   []*Watcher
	waiting    map[*Watcher]struct{} // for a check
	identities map[string]int        // counts the watchers
	// wakeTimer is set during the pause after a round. wakeDue asks for another round then.
	wakeTimer *time.Timer
	wakeDue   bool
}

func newCopy(s *Set, prefix backlog.Prefix, stop context.CancelFunc) *Copy {
	c := &Copy{
		set: s, prefix: prefix, stop: stop, checkWanted: make(chan struct{}, 1), readWanted: make(chan struct{}, 1),
		nodes: map[string]*node{}, waiting: map[*Watcher]struct{}{}, identities: map[string]int{}, interruption: errStarting,
	}
	c.rounds = turns.Rounds{Token: s.wakeToken, Collect: c.collectWakes, Go: s.tasks.Go}
	return c
}

// Prefix returns the prefix that c follows.
func (c *Copy) Prefix() backlog.Prefix { return c.prefix }

// CheckWanted receives a value when a watcher needs a check that has not begun.
func (c *Copy) CheckWanted() <-chan struct{} { return c.checkWanted }

// BeginCheck starts a check for the watchers that have arrived so far, and abandons any earlier check.
func (c *Copy) BeginCheck() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.begun++
	select {
	case <-c.checkWanted:
	default:
	}
}

// Confirm reports that c reflects everything that was committed before BeginCheck.
func (c *Copy) Confirm() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.confirmed = c.begun
	for w := range c.waiting {
		if w.check <= c.confirmed {
			w.stopWaitingLocked()
			w.wake()
		}
	}
}

// SetInterrupted records why c may be out of date or, if cause is nil, that it is current.
func (c *Copy) SetInterrupted(cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.setInterruptedLocked(cause)
}

func (c *Copy) setInterruptedLocked(cause error) {
	if (cause == nil) != (c.interruption == nil) && c.confirmed > 0 {
		c.wakeLocked()
	}
	c.interruption = cause
}

// Refuse ends the watchers that are still waiting for their first check.
func (c *Copy) Refuse(err error) {
	c.endWatchers(err, (*Watcher).isNewLocked)
	c.set.settle(c)
}

// Apply sets or removes entries.
func (c *Copy) Apply(entries []Entry) {
	c.update(func() {
		for _, e := range entries {
			if e.Encoded == nil {
				c.removeLocked(e.Scope)
			} else {
				c.putLocked(e).seen = c.begun
			}
		}
	})
}

// RemoveUnseen removes the entries that Apply has not set since BeginCheck.
func (c *Copy) RemoveUnseen() {
	c.update(func() {
		for _, scope := range c.unseenLocked() {
			c.removeLocked(scope)
		}
	})
}

func (c *Copy) unseenLocked() (scopes []string) {
	for _, n := range c.slots {
		if n != nil && !n.removed && n.seen != c.begun {
			scopes = append(scopes, n.Scope)
		}
	}
	return scopes
}

// update calls change with the lock held, unless c has been dropped. It then wakes the watchers and
// enforces the memory limits.
func (c *Copy) update(change func()) {
	resized := func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.nodes == nil {
			return false
		}
		version := c.version
		if change(); c.version != version {
			c.wakeLocked()
		}
		return c.chargeLocked() != c.charged
	}()
	if resized {
		c.set.settle(c)
	}
}

func (c *Copy) chargeLocked() int64 {
	return c.set.cfg.FeedBytes + int64(c.bytes/chargeStep+1)*chargeStep
}

// putLocked returns the stream's node, which is unchanged if it already has the frame.
func (c *Copy) putLocked(e Entry) *node {
	n := c.nodes[e.Scope]
	switch {
	case n == nil:
		n = &node{Entry: Entry{Scope: e.Scope}, removed: true, slot: len(c.slots)}
		if last := len(c.free) - 1; last >= 0 {
			n.slot, c.free = c.free[last], c.free[:last]
			c.slots[n.slot] = n
		} else {
			c.slots = append(c.slots, n)
		}
		c.nodes[e.Scope] = n
		c.bytes += nodeBytes + len(e.Scope)
	case n.has(e.StreamEpoch, e.Position):
		return n
	}
	n.StreamEpoch, n.Position = e.StreamEpoch, e.Position
	c.changeLocked(n, e.Encoded, false)
	return n
}

func (n *node) has(streamEpoch uint64, position backlog.Position) bool {
	return n != nil && !n.removed && n.StreamEpoch == streamEpoch && n.Position == position
}

func (c *Copy) removeLocked(scope string) {
	if n := c.nodes[scope]; n != nil && !n.removed {
		c.changeLocked(n, c.set.cfg.EncodeRemoval(backlog.StreamName{Channel: c.prefix.Channel, Scope: scope}), true)
		c.freeIfUnusedLocked(n)
	}
}

// changeLocked replaces a node's change, and makes the node the newest.
func (c *Copy) changeLocked(n *node, encoded []byte, removed bool) {
	if !n.removed {
		c.streams, c.frameBytes = c.streams-1, c.frameBytes-len(n.Encoded)
	}
	if !removed {
		c.streams, c.frameBytes = c.streams+1, c.frameBytes+len(encoded)
	}
	c.bytes += cap(encoded) - cap(n.Encoded)
	c.version++
	n.Encoded, n.removed, n.version = encoded, removed, c.version
	c.unlinkLocked(n)
	if n.older = c.newest; n.older != nil {
		n.older.newer = n
	}
	c.newest = n
}

func (c *Copy) unlinkLocked(n *node) {
	if n.older != nil {
		n.older.newer = n.newer
	}
	if n.newer != nil {
		n.newer.older = n.older
	}
	if c.newest == n {
		c.newest = n.older
	}
	n.older, n.newer = nil, nil
}

func (c *Copy) freeIfUnusedLocked(n *node) {
	if n.removed && n.holders == 0 {
		c.unlinkLocked(n)
		delete(c.nodes, n.Scope)
		c.slots[n.slot], c.free = nil, append(c.free, n.slot)
		c.bytes -= nodeBytes + len(n.Scope) + cap(n.Encoded)
	}
}

// dropLocked frees the entries, because an ended watcher can refer to c for as long as its client stalls.
func (c *Copy) dropLocked() {
	c.stop()
	c.nodes, c.slots, c.free, c.newest, c.stale = nil, nil, nil, nil, nil
}

// endWatchers ends the watchers that match. The caller must settle c afterwards.
func (c *Copy) endWatchers(err error, match func(*Watcher) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, w := range slices.Clone(c.watchers) {
		if match(w) {
			w.endLocked(cmp.Or(err, context.Canceled))
			w.wake()
		}
	}
}

// wakeLocked wakes a few watchers at once, and more in paced rounds that take turns with other copies.
func (c *Copy) wakeLocked() {
	switch {
	case len(c.watchers) <= turns.MaxDirect:
		for _, w := range c.watchers {
			w.wake()
		}
	case c.wakeTimer != nil:
		c.wakeDue = true
	default:
		c.rounds.Request(0)
		c.wakeTimer = time.AfterFunc(min(maxPause, time.Duration(len(c.watchers))*pausePerWatcher), c.endPause)
	}
}

func (c *Copy) endPause() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.wakeTimer = nil; c.wakeDue {
		c.wakeDue = false
		c.wakeLocked()
	}
}

func (c *Copy) collectWakes() []func() {
	c.mu.Lock()
	defer c.mu.Unlock()
	wakes := make([]func(), len(c.watchers))
	for i, w := range c.watchers {
		wakes[i] = w.wake
	}
	return wakes
}
