//go:build !race

package sse

import (
	"errors"
	"fmt"
	"maps"
	"slices"
)

// CheckInvariants recomputes the handler's counts. All its goroutines must be blocked. If flowing is
// true, no write is blocked and no grant is paused, so no cursor may have work left.
func (h *Handler) CheckInvariants(flowing bool) (err error) {
	check := func(ok bool, format string, args ...any) {
		if !ok {
			err = errors.Join(err, fmt.Errorf(format, args...))
		}
	}
	refs, pageRefs := map[*relay]int{}, map[any]int{}
	for c := range h.conns {
		for _, cursor := range c.cursors {
			r, read := cursor.relay, cursor.pendingRead
			refs[r]++
			check(r.watchers[cursor.watcherIndex] == cursor, "a cursor is not watching its relay")
			check(cursor.state != cursorOnRing || cursor.nextIndex >= r.ring.base || r.ring.cursorMayLag, "a backfill can reuse a cursor's index")
			check(cursor.state == cursorOnRing || cursor.done() || cursor.nextIndex < max(1, r.ring.base), "a cursor off the ring does not keep it")
			if cursor.page != nil {
				pageRefs[cursor.page]++
			} else if read != nil && read.page != nil {
				pageRefs[read.page]++
			}
			hasWork := read != nil && read.done || cursor.page != nil || cursor.state == cursorSeeking ||
				cursor.state == cursorOnRing && (cursor.nextIndex < r.ring.end || r.ended)
			check(!hasWork || !flowing || c.retry == 0 || c.budget.isFull() || h.budget.isFull(), "a cursor in state %d was not woken", cursor.state)
		}
	}
	var cached, relayRefs, shareSlots, reads int
	for r, n := range refs {
		_, retired := h.retired[r]
		_, superseded := h.superseded[r]
		check(r.refs == n && retired != (superseded || h.relays[r.stream] == r), "a relay with %d cursors has %d references, or is not registered once", n, r.refs)
		check(r.ring.bytes <= h.config.RelayBytes || len(r.ring.entries) == 1, "a ring has %d bytes", r.ring.bytes)
		err = errors.Join(err, r.checkRing())
		cached, relayRefs, reads = cached+r.ring.bytes, relayRefs+n, reads+len(r.reads)
		for key, queue := range r.reads {
			if key.throttled != nil && !queue.current.started { // it may hold a slot while it waits for memory
				shareSlots++
			}
			if shareSlots += len(queue.current.shares); queue.next != nil {
				shareSlots += len(queue.next.shares)
			}
		}
	}
	check(len(refs) == h.runningRelaysLocked()+len(h.retired) && relayRefs == h.relayRefs, "a relay has no cursor")
	check(int64(cached) == h.relayBytes.Load(), "the handler counts %d bytes in rings, which have %d", h.relayBytes.Load(), cached)
	check(len(h.budget.readSlots) <= reads, "%d reads hold %d slots", reads, len(h.budget.readSlots))
	for _, b := range append(slices.Collect(maps.Values(h.shares)), h.budget) {
		bytes := 0
		for _, held := range b.held {
			bytes += held.bytes
		}
		check(int64(bytes) == b.bytes, "a budget counts %d bytes, and holds %d", b.bytes, bytes)
		if b != h.budget {
			shareSlots -= len(b.readSlots)
		}
	}
	check(shareSlots >= len(h.spareReads), "a slot of an identity has no read")
	for data, held := range h.budget.held { // only a batch that is being written holds other references
		check(held.refs == pageRefs[data] || !flowing && held.refs > pageRefs[data], "a %T has %d references and %d cursors", data, held.refs, pageRefs[data])
		delete(pageRefs, data)
	}
	check(len(pageRefs) == 0, "a page is not counted")
	if len(h.conns) == 0 {
		check(len(h.shares)+len(h.cancels) == 0 && h.budget.starts.TryAcquire(maxStarts), "a share, task or admission place remains")
		if err == nil {
			h.budget.starts.Release(maxStarts)
		}
	}
	return err
}

// CheckSweep evicts unused entries, and checks that no cursor has lost one. All goroutines must be blocked.
func (h *Handler) CheckSweep() error {
	needed := map[*cursor]uint64{}
	for c := range h.conns {
		for _, cursor := range c.cursors {
			if needed[cursor] = cursor.relay.ring.base; cursor.state == cursorOnRing {
				needed[cursor] = max(needed[cursor], cursor.nextIndex)
			}
		}
	}
	h.evictUnused()
	for cursor, index := range needed {
		if !cursor.done() && cursor.relay.ring.base > index {
			return fmt.Errorf("a cursor in state %d has lost entry %d", cursor.state, index)
		}
	}
	return nil
}

func (r *relay) checkRing() error {
	sequence, bytes := r.ring.basePosition.Sequence, 0
	for i, e := range r.ring.entries {
		bytes += e.size
		for encoding, enabled := range r.formats {
			if enabled && e.encoded[encoding] == nil && e.kind != kindEphemeralGap {
				return errors.New("an entry lacks a format")
			}
		}
		if r.ring.base+uint64(i) < r.ring.segmentStart {
			continue
		}
		if e.kind == kindDurable {
			sequence++
		}
		if e.position.Sequence != sequence {
			return fmt.Errorf("the ring has %s in the place of frame %d", e.position, sequence)
		}
	}
	if sequence != r.position.Sequence || bytes != r.ring.bytes || len(r.ring.entries) != int(r.ring.end-r.ring.base) {
		return fmt.Errorf("a ring with %d bytes ends at %d, and its relay at %s: %+v", bytes, sequence, r.position, r.ring)
	}
	return nil
}
