package servicetest

import (
	"cmp"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// streamHistory is the order of one stream's durable frames, as far as a run shows it.
//
// Sequence numbers restart when a stream reopens or expires. Epochs change then, but also when
// the database restarts, and they have no order. On such a stream, frames of different epochs
// are therefore ordered by the times of their publishes, and overlapping ones are unordered.
type streamHistory struct {
	// restarts is true if a subscriber was told that sequence numbers may have restarted.
	restarts bool
	frames   map[Content]storedFrame
	// stored holds the positions of all confirmed or delivered frames.
	stored map[backlog.Position]bool
}

// storedFrame says where a frame was stored, and between which times. A zero field is unknown.
type storedFrame struct {
	position       backlog.Position
	started, ended Tick
}

// streamHistories returns a history for every stream that has a publish or a subscriber.
func streamHistories(run Run) map[backlog.StreamName]*streamHistory {
	histories := map[backlog.StreamName]*streamHistory{}
	historyOf := func(s backlog.StreamName) *streamHistory {
		if histories[s] == nil {
			histories[s] = &streamHistory{frames: map[Content]storedFrame{}, stored: map[backlog.Position]bool{}}
		}
		return histories[s]
	}
	for _, p := range run.Publishes {
		historyOf(p.Stream).addPublish(p)
	}
	for _, s := range run.Subscribers {
		historyOf(s.Stream).addEvents(s.Events)
	}
	return histories
}

func (h *streamHistory) addPublish(p Publish) {
	f := h.frames[p.Content]
	f.started = cmp.Or(f.started, p.Started) // any attempt may have stored the frame
	if p.hasPosition() {
		f.position, f.ended = p.Position, p.Ended
		h.stored[p.Position] = true
	}
	h.frames[p.Content] = f
}

func (h *streamHistory) addEvents(events []Event) {
	for _, e := range events {
		switch {
		case e.Kind == EventFrame:
			f := h.frames[e.Content]
			f.position = cmp.Or(f.position, e.Position)
			h.frames[e.Content], h.stored[e.Position] = f, true
		case e.Kind == EventClosed && !e.Sealed,
			e.Reason == fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED, e.Reason == fanfarev1.GapReason_GAP_REASON_AHEAD:
			h.restarts = true
		}
	}
}

// canCompare reports whether the sequence numbers of a and b give their order.
func (h *streamHistory) canCompare(a, b backlog.Position) bool {
	return !h.restarts || a.Epoch == b.Epoch
}

// isAfter reports whether f is known to come after position p.
func (h *streamHistory) isAfter(f storedFrame, p backlog.Position) bool {
	return h.canCompare(f.position, p) && f.position.Sequence > p.Sequence
}

// precedes reports whether a is known to have been stored before b.
func (h *streamHistory) precedes(a, b storedFrame) bool {
	return !a.position.IsZero() && h.isAfter(b, a.position) || a.ended != 0 && a.ended < b.started
}

// skipsFrames reports whether delivering next directly after last omits a frame.
func (h *streamHistory) skipsFrames(last, next backlog.Position) bool {
	predecessor := backlog.Position{Epoch: next.Epoch, Sequence: next.Sequence - 1}
	followsAnotherFrame := predecessor.Epoch != last.Epoch && h.stored[predecessor] && h.stored[last]
	return next.Sequence > last.Sequence+1 || followsAnotherFrame
}

// isValidClose reports whether a subscriber at position last may be told that its stream ended
// at end.
func (h *streamHistory) isValidClose(last, end backlog.Position) bool {
	reached := last == end || last.Sequence == 0 && end.Sequence == 0
	return reached && !h.stored[backlog.Position{Epoch: end.Epoch, Sequence: end.Sequence + 1}]
}

// deliveries holds the durable frames and Gaps that one subscriber received.
type deliveries struct {
	history    *streamHistory
	subscribed Event       // the first Subscribed notice
	first      storedFrame // the first frame
	received   map[Content]bool
	gaps       []reportedGap
}

// reportedGap is a Gap for durable frames, with the frames delivered on either side of it.
type reportedGap struct {
	Event
	previous, next storedFrame
}

// eachCompleteSubscriber visits the subscribers that stayed until the end of their streams.
func eachCompleteSubscriber(run Run, visit func(Subscriber, *deliveries)) {
	histories := streamHistories(run)
	for _, s := range run.Subscribers {
		if events := fromFirstSubscribed(s); s.Complete && len(events) > 0 {
			visit(s, newDeliveries(histories[s.Stream], events))
		}
	}
}

// fromFirstSubscribed returns the events of s without the calls that failed at its start.
func fromFirstSubscribed(s Subscriber) []Event {
	if i := slices.IndexFunc(s.Events, func(e Event) bool { return e.Kind == EventSubscribed }); i >= 0 {
		return s.Events[i:]
	}
	return nil
}

func newDeliveries(h *streamHistory, events []Event) *deliveries {
	d := &deliveries{history: h, subscribed: events[0], received: map[Content]bool{}}
	var latest storedFrame
	bounded := 0 // the number of gaps that have a next frame
	for _, e := range events {
		switch {
		case e.isDurableGap():
			d.gaps = append(d.gaps, reportedGap{Event: e, previous: latest})
		case e.Kind == EventFrame:
			latest = h.frames[e.Content]
			d.first, d.received[e.Content] = cmp.Or(d.first, latest), true
			for ; bounded < len(d.gaps); bounded++ {
				d.gaps[bounded].next = latest
			}
		}
	}
	return d
}

// startedBefore reports whether the subscriber's first position is known to precede a frame.
func (d *deliveries) startedBefore(c Content) bool {
	h, start := d.history, d.subscribed.Position
	return start.Sequence == 0 && !h.restarts || h.isAfter(h.frames[c], start) || h.precedes(d.first, h.frames[c])
}

// missed reports whether a frame was neither delivered nor covered by a Gap.
func (d *deliveries) missed(c Content) bool {
	return !d.received[c] && !slices.ContainsFunc(d.gaps, func(g reportedGap) bool { return d.history.covers(g, c) })
}

// covers reports whether a frame can be among those that g skips.
func (h *streamHistory) covers(g reportedGap, c Content) bool {
	f := h.frames[c]
	tooEarly := h.precedes(f, g.previous)
	tooLate := f.started > g.Tick || h.isAfter(f, g.Position) || h.precedes(g.next, f)
	return !tooEarly && !tooLate
}
