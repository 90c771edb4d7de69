package hub

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/fanfare-io/fanfare/backlog"
)

// history applies a script's changes to a stream, and records them for the oracles.
type history struct {
	store  *fakeStore
	name   backlog.StreamName
	events []event
	// padding precedes each payload. It is empty or ends with a space.
	padding string
	// backups has the state before each commit that a failover can still lose.
	backups []backup
	// hadOutage is true once announcements have been lost or overdue.
	hadOutage bool
	// hadSlowRead is true once reads have been delayed.
	hadSlowRead bool
}

type backup struct {
	stream *fakeStream
	events int
}

// event is an entry of a history. A frame's payload is the index of its event.
type event struct {
	// kind is the letter of a change, or 'O' for the opening of an epoch.
	kind        rune
	streamEpoch uint64
	// token is the resume position of a subscriber that has received everything up to here.
	token backlog.Position
	// readable is true if the replica was healthy at the commit or a later one.
	readable      bool
	lost, trimmed bool
	deleted       bool // the row was deleted by hand
	expiredAt     int  // the index of the event that expired the stream, or 0
}

func (e event) hasToken() bool { return e.kind != 'E' && e.kind != 'F' }

func newHistory(store *fakeStore) *history {
	return &history{store: store, name: ordersStream, events: []event{{kind: 'X'}}} // an absent stream is like an expired one
}

func (h *history) state() backlog.StreamState {
	h.store.mu.Lock()
	defer h.store.mu.Unlock()
	return h.store.stateLocked(h.name)
}

// allows reports whether a change would have an effect.
func (h *history) allows(change rune) bool {
	switch state := h.state(); change {
	case 'C':
		return state.Exists && !state.Closed
	case 'X':
		return state.Exists
	case 'T':
		return state.Floor < state.Head.Sequence || state.Exists && len(h.store.streams[h.name].pastEpochs) > 0
	case 'F':
		return len(h.backups) > 0
	default:
		return !state.Sealed
	}
}

func (h *history) apply(change rune) []backlog.Announcement {
	switch change {
	case 'X':
		h.expire()
	case 'T':
		h.trim()
	case 'F':
		h.failOver()
	default:
		return []backlog.Announcement{h.commit(change)}
	}
	return nil
}

func (h *history) commit(change rune) (a backlog.Announcement) {
	h.backups = append(h.backups, backup{h.store.backUp(h.name), len(h.events)})
	// A stream that has had only ephemeral frames stays at 0-0, so it does not count as opened.
	opens := h.state().Closed || change != 'E' && h.events[h.newest("XO")].kind == 'X'
	index := len(h.events)
	if opens {
		index++
	}
	switch change {
	case 'P':
		a = h.store.publish(h.name, h.padding+strconv.Itoa(index))
	case 'E':
		a = h.store.publishEphemeral(h.name, h.padding+strconv.Itoa(index))
	case 'S':
		a = h.store.seal(h.name)
	case 'C':
		a, _ = h.store.close(h.name)
	}
	if opens {
		h.events = append(h.events, event{kind: 'O', streamEpoch: a.StreamEpoch, token: h.state().Base})
	}
	e := event{kind: change, streamEpoch: a.StreamEpoch, token: a.Frame.Position}
	if change == 'C' {
		e.token = backlog.ReopenPosition(a.StreamEpoch)
	}
	h.events = append(h.events, e)
	return a
}

func (h *history) expire() {
	h.store.remove(h.name)
	for i := h.newest("X") + 1; i < len(h.events); i++ {
		h.events[i].expiredAt = len(h.events)
	}
	h.events, h.backups = append(h.events, event{kind: 'X'}), nil
}

func (h *history) trim() {
	h.store.trim(h.name, 0)
	h.store.removePastEpochs(h.name)
	for i, e := range h.events {
		h.events[i].trimmed = e.kind == 'P' || e.streamEpoch != h.state().StreamEpoch
	}
	h.backups = nil
}

func (h *history) failOver() {
	last := h.backups[len(h.backups)-1]
	h.backups = h.backups[:len(h.backups)-1]
	h.store.restore(h.name, last.stream)
	for i := last.events; i < len(h.events); i++ {
		h.events[i].lost = true
	}
	h.events, h.hadOutage = append(h.events, event{kind: 'F'}), true
}

func (h *history) markReadable() {
	for i := h.newest("X"); i < len(h.events); i++ {
		h.events[i].readable = true
	}
}

// newest returns the index of the newest surviving event of the given kinds.
func (h *history) newest(kinds string) int { return h.newestBefore(len(h.events), kinds) }

func (h *history) newestBefore(i int, kinds string) int {
	for i--; h.events[i].lost || !strings.ContainsRune(kinds, h.events[i].kind); {
		i--
	}
	return i
}

// contains reports whether an event of the given kinds follows event i.
func (h *history) contains(i int, kinds string) bool {
	return slices.ContainsFunc(h.events[i+1:], func(e event) bool { return strings.ContainsRune(kinds, e.kind) })
}

// oracle checks the deliveries of one subscription against the whole history.
type oracle struct {
	*history
	start    Start
	received []Delivery
	// cursors has the index of each event that the subscriber may be at. There can be several,
	// because 0-0 recurs, and a subscription may start at any time before its acknowledgment.
	cursors        []int
	acknowledgedAt int
	caughtUp       bool
	lastEphemeral  int
	awaitsGap      bool // an ephemeral frame was skipped
	// awaitsDurableGap is true after a GapEphemeralMaybeMissed that no outage explains.
	awaitsDurableGap bool
	// excusedUpTo is the newest event at the time of Subscribed or the last Gap. The subscriber
	// must receive the ephemeral frames after it in order with the durable frames.
	excusedUpTo int
	// reportedUpTo is like excusedUpTo, but counts only GapEphemeralMaybeMissed. No other Gap
	// excuses the loss of an ephemeral frame.
	reportedUpTo int
}

// allowCurrentStart adds the cursor of a subscription that starts now, until Subscribed arrives.
func (o *oracle) allowCurrentStart() {
	if len(o.received) > 0 {
		return
	}
	if o.start.kind == startAfter {
		o.cursors = o.eventsWithToken(o.start.position, "XOPC")
		return
	}
	replay := o.start.count
	if o.start.kind == startOldest {
		replay = backlog.MaxPositionValue
	}
	i := o.newest("XOPC")
	for ; replay > 0 && o.events[i].kind == 'P' && !o.events[i].trimmed; replay-- {
		i = o.newestBefore(i, "OP")
	}
	if o.start.kind == startOldest && o.events[i].kind == 'P' && o.events[o.newest("XOPCS")].kind == 'S' {
		i = o.newest("X") // the sealed stream has lost its start, so a Gap must follow
	}
	o.cursors = append(o.cursors, i)
}

func (o *oracle) eventsWithToken(token backlog.Position, kinds string) (indexes []int) {
	for i, e := range o.events {
		if e.token == token && strings.ContainsRune(kinds, e.kind) {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// accept returns an error if d breaks a guarantee.
func (o *oracle) accept(d Delivery) error {
	var previous Delivery
	if len(o.received) > 0 {
		previous = o.received[len(o.received)-1]
	}
	o.received = append(o.received, d)
	switch n := d.Notice.(type) {
	case Subscribed:
		o.acknowledgedAt = len(o.events) - 1
		o.excusedUpTo, o.reportedUpTo = o.acknowledgedAt, o.acknowledgedAt
		return o.move(d.Resume, "XOPC", o.isSamePlace)
	case CaughtUp:
		if o.caughtUp || n.Position != previous.Last {
			return errors.New("CaughtUp is repeated, or is not at the subscriber's position")
		}
		o.caughtUp = true
		return o.move(d.Resume, "XOPC", o.isSamePlace)
	case Gap:
		if n.Requested != previous.Last || n.ResumeAfter != d.Last {
			return errors.New("the Gap does not match the subscriber's positions")
		}
		return o.acceptGap(n, d.Resume)
	case Closed:
		if n.Last.Sequence != previous.Last.Sequence {
			return errors.New("the stream did not end at the subscriber's position")
		}
		kind := "C"
		if n.Sealed {
			kind = "S"
		}
		if err := o.move(d.Resume, kind, o.isNext); err != nil {
			return err
		}
		return o.checkKept(o.cursors[0])
	default:
		return o.acceptFrame(string(d.Frames[0]), d.Resume)
	}
}

func (o *oracle) acceptGap(gap Gap, token backlog.Position) error {
	o.excusedUpTo, o.awaitsGap = len(o.events)-1, false
	if len(o.eventsWithToken(gap.Head, "XOP")) == 0 {
		return errors.New("the Gap's head is not a position of the stream")
	}
	if gap.Reason != GapEphemeralMaybeMissed {
		o.caughtUp, o.awaitsDurableGap = false, false
		return o.move(token, "XOPC", o.justifiesGap)
	}
	if !o.contains(0, "E") {
		return errors.New("no ephemeral frame can have been missed")
	}
	// If a stream expires and is reopened before the next read, the hub waits in vain for a close.
	reopenedAfterExpiry := o.contains(0, "X") && o.contains(0, "C")
	o.awaitsDurableGap = !o.hadOutage && !reopenedAfterExpiry
	o.reportedUpTo = o.excusedUpTo
	return o.move(token, "XOPC", o.isSamePlace)
}

func (o *oracle) acceptFrame(frame string, token backlog.Position) error {
	index := payloadNumber(frame[strings.LastIndex(frame, " ")+1:])
	if o.events[index].kind == 'P' {
		return o.acceptDurable(index, token)
	}
	isDue := func(from int) bool { return o.isNext(from, index) }
	// After a trim, expiry or failover, the frame can precede the Gap for its predecessor. If a
	// failover has lost the predecessor, the frame can follow the one that reuses its sequence.
	unordered := o.hasLostData(o.cursors[0]) || o.events[index].lost && o.events[index].token.Sequence >= token.Sequence
	if index <= o.lastEphemeral || index > o.excusedUpTo && !slices.ContainsFunc(o.cursors, isDue) && !unordered {
		return errors.New("ephemeral frame is repeated or out of order")
	}
	if err := o.checkKept(index); err != nil {
		return err
	}
	o.lastEphemeral = index
	return o.move(token, "XOPC", o.isSamePlace)
}

// checkKept returns an error if an ephemeral frame before the given event was neither delivered
// nor reported as missed.
func (o *oracle) checkKept(before int) error {
	for i := max(o.reportedUpTo, o.lastEphemeral) + 1; i < before; i++ {
		if e := o.events[i]; e.kind == 'E' && !e.lost && (e.readable || e.expiredAt == 0) {
			return fmt.Errorf("ephemeral frame %d was lost without GapEphemeralMaybeMissed", i)
		}
	}
	return nil
}

// acceptDurable lets a frame precede the Gap for an ephemeral frame only if reads were slow,
// because it takes a read to learn that a stream has ephemeral frames.
func (o *oracle) acceptDurable(index int, token backlog.Position) error {
	err := o.move(token, "P", func(from, to int) bool { return to == index && o.isNext(from, to) })
	if err == nil || !o.hadOutage || !o.hadSlowRead {
		return err
	}
	o.awaitsGap = true
	return o.move(token, "P", func(from, to int) bool { return to == index && from < to && o.skipsNothing(from, to, "PCS") })
}

// move sets the cursors to the events of the given kinds that have the token and may come next.
func (o *oracle) move(token backlog.Position, kinds string, allowed func(from, to int) bool) error {
	next := slices.DeleteFunc(o.eventsWithToken(token, kinds), func(to int) bool {
		return !slices.ContainsFunc(o.cursors, func(from int) bool { return allowed(from, to) })
	})
	if len(next) == 0 {
		return fmt.Errorf("the last delivery cannot follow event %v", o.cursors)
	}
	o.cursors = next
	return nil
}

// isSamePlace reports whether a token may change without a frame or a Gap.
func (o *oracle) isSamePlace(from, to int) bool {
	if to < from { // a failover has lost everything in between
		return o.events[from].lost && o.events[from].kind != 'P' && to == o.newestBefore(from, "XOPC")
	}
	return to == from || o.skipsNothing(from, to+1, "PCS")
}

// isNext reports whether event "to" may be delivered to a subscriber at event "from".
func (o *oracle) isNext(from, to int) bool {
	return from < to && !o.awaitsGap && !o.awaitsDurableGap && o.skipsNothing(from, to, "PCSE")
}

// skipsNothing reports whether the subscriber can do without the events of the given kinds
// between from and to.
func (o *oracle) skipsNothing(from, to int, kinds string) bool {
	cursor := o.events[from]
	if cursor.kind == 'P' && cursor.lost && (to == len(o.events) || !o.events[to].lost) {
		return false // the subscriber has a frame that no longer exists
	}
	for i := from + 1; i < to; i++ {
		switch e := o.events[i]; {
		case e.lost, !strings.ContainsRune(kinds, e.kind), o.isException(cursor, e):
		case e.kind == 'E' && i <= max(o.excusedUpTo, o.lastEphemeral):
		case e.kind == 'S' && o.contains(i, "C"): // a close replaces the seal
		default:
			return false
		}
	}
	return true
}

// isException reports whether skipping e is one of the two exceptions to the Explicit guarantee.
func (o *oracle) isException(cursor, e event) bool {
	expiredUnobserved := e.expiredAt != 0 && (!e.readable || e.expiredAt <= o.acknowledgedAt)
	closedAgain := cursor.lost && e.streamEpoch == cursor.streamEpoch &&
		slices.ContainsFunc(o.events, func(c event) bool { return c.token == cursor.token && !c.lost })
	// A subscriber is also waiting at EPOCH-0 if a failover has lost the commit that opened the epoch.
	return cursor.token.PrecedesOpen() && (expiredUnobserved || closedAgain) || cursor.kind == 'O' && cursor.lost && expiredUnobserved
}

// hasLostData reports whether expiry, trimming or a failover affects a subscriber at event i.
func (o *oracle) hasLostData(i int) bool {
	return o.contains(i, "XF") || slices.ContainsFunc(o.events[i+1:], func(e event) bool { return e.trimmed || e.deleted })
}

// justifiesGap reports whether a Gap has a cause, repeats frames only after a failover, and
// skips no frame of the current backlog.
func (o *oracle) justifiesGap(from, to int) bool {
	resumedAcrossClose := o.start.kind == startAfter && len(o.received) == 2 &&
		slices.ContainsFunc(o.events[min(from, to)+1:to+1], func(e event) bool { return e.kind == 'C' })
	// A closed epoch cannot be read on from a tail whose head a failover has lost, or was deleted.
	cannotDrain := o.hadSlowRead && (o.contains(0, "F") || o.events[from].deleted) && o.contains(from, "C")
	if !o.hasLostData(from) && !resumedAcrossClose && !cannotDrain {
		return false
	}
	if to < from {
		return o.contains(from, "F") || o.hadSlowRead && o.events[to].lost
	}
	return o.events[to].kind != 'P' || o.events[to].trimmed || o.events[to].deleted
}

// checkCurrent returns an error unless the subscriber has received everything.
func (o *oracle) checkCurrent() error {
	if !o.caughtUp || !slices.ContainsFunc(o.cursors, func(from int) bool { return o.isNext(from, len(o.events)) }) {
		return fmt.Errorf("delivery stopped after event %v", o.cursors)
	}
	return o.checkKept(len(o.events))
}

// report describes the history and the deliveries.
func (o *oracle) report() string {
	var report strings.Builder
	for i, e := range o.events {
		fmt.Fprintf(&report, "\n  event %d: %c %s, lost %t, trimmed %t, deleted %t", i, e.kind, e.token, e.lost, e.trimmed, e.deleted)
	}
	for _, d := range o.received {
		fmt.Fprintf(&report, "\n  received %.60s %T%+[2]v, token %s", d.Frames, d.Notice, d.Resume)
	}
	return report.String()
}
