package servicetest

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
)

// Guarantee is a named property of a [Run], the recorded history of a test. Validate
// returns one message per violation.
type Guarantee struct {
	Name       string
	Definition string
	Validate   func(Run) []string
}

// Checks lists the guarantees that every run must satisfy.
var Checks = []Guarantee{
	{"Atomic", "Every received frame comes from a publish that was neither rejected nor rolled back.", checkAtomic},
	{"Acked", "A subscriber receives every confirmed frame published after the subscriber received the Subscribed notice, or a Gap that covers the frame.", checkAcked},
	{"Ordered", "Frames arrive in the order in which they were stored, all clients see the same frame at each position, and a stream preserves each publisher's send order.", checkOrdered},
	{"Once", "No durable frame is stored twice or delivered twice to the same subscriber.", checkOnce},
	{"Resumable", "A subscription resumes at the requested position or reports a Gap, and delivers every confirmed frame after that position that no Gap covers.", checkResumable},
	{"Explicit", "A Gap precedes every jump in position, Closed follows the last frame, and every call ends with a reason.", checkExplicit},
	{"Kept", "An active subscription receives each confirmed ephemeral frame once and in the publisher's order, unless it receives an ephemeral Gap.", checkKept},
	{"Sent", "Every frame from a committed fanfare.send call is delivered. It arrives after the frames sent earlier in the same transaction, and after the frames of any send that committed before the call began.", checkSent},
	{"Sealed", "A sealed stream accepts no more frames. Each subscription receives the last frame, then ends with a notice that the stream is sealed.", checkSealed},
	{"Isolated", "While other streams are locked and other subscribers are stalled, publishes complete within 5 s and reach caught-up subscribers within 5 s.", checkIsolated},
	{"Bounded", "No replica exceeds its memory limit.", checkBounded},
	{"Frugal", "No replica has more than one LISTEN connection.", checkFrugal},
	{"Private", "A revoked subscriber receives no frame that commits with its revocation or after it.", checkPrivate},
}

// Gapless is an additional check for runs whose backlog retains every frame.
var Gapless = GaplessExcept(nil)

// GaplessExcept is like Gapless but skips the streams for which mayHaveGaps returns
// true.
func GaplessExcept(mayHaveGaps func(backlog.StreamName) bool) Guarantee {
	return Guarantee{"Gapless", "No subscriber receives a Gap for durable frames that are still in the backlog.", func(run Run) []string {
		return checkGapless(run, mayHaveGaps)
	}}
}

// CheckResult lists a run's violations of one guarantee.
type CheckResult struct {
	Guarantee
	Violations []string
}

// Validate evaluates Checks and the extra guarantees against run.
func Validate(run Run, extra ...Guarantee) []CheckResult {
	var results []CheckResult
	for _, g := range slices.Concat(Checks, extra) {
		results = append(results, CheckResult{g, g.Validate(run)})
	}
	return results
}

// Check fails the test if run violates Checks or the extra guarantees.
func Check(t testing.TB, run Run, extra ...Guarantee) {
	t.Helper()
	Report(t, Validate(run, extra...))
}

// Report fails the test if results contain violations, and prints up to ten per
// guarantee.
func Report(t testing.TB, results []CheckResult) {
	t.Helper()
	const maxPrinted = 10
	for _, v := range results {
		if len(v.Violations) == 0 {
			continue
		}
		list := strings.Join(v.Violations[:min(len(v.Violations), maxPrinted)], "\n  ")
		t.Errorf("%s violated %d times. %s\n  %s", v.Name, len(v.Violations), v.Definition, list)
	}
}

type violations []string

func (v *violations) add(format string, args ...any) { *v = append(*v, fmt.Sprintf(format, args...)) }

type frameKey struct {
	stream  backlog.StreamName
	content Content
}

type positionKey struct {
	stream   backlog.StreamName
	position backlog.Position
}

// eachDurableFrame visits the durable frames.
func eachDurableFrame(run Run, visit func(s Subscriber, e Event)) {
	eachEvent(run, EventFrame, visit)
}

func eachEvent(run Run, kind EventKind, visit func(s Subscriber, e Event)) {
	for _, s := range run.Subscribers {
		for _, e := range s.Events {
			if e.Kind == kind {
				visit(s, e)
			}
		}
	}
}

func checkAtomic(run Run) []string {
	var v violations
	maybePublished := map[bool]map[frameKey]bool{false: {}, true: {}} // keyed by Publish.Ephemeral
	for _, p := range run.Publishes {
		frames, key := maybePublished[p.Ephemeral], frameKey{p.Stream, p.Content}
		frames[key] = frames[key] || p.Result == Confirmed || p.Result == Unknown
	}
	check := func(kind string, maybePublished map[frameKey]bool) func(Subscriber, Event) {
		return func(s Subscriber, e Event) {
			mayHaveSucceeded, known := maybePublished[frameKey{s.Stream, e.Content}]
			switch {
			case !known:
				v.add("%s received %s frame %s on %s, which was never published", s.Name, kind, e.Position, s.Stream)
			case !mayHaveSucceeded:
				v.add("%s received %s frame %s on %s, which was rejected or rolled back", s.Name, kind, e.Position, s.Stream)
			}
		}
	}
	eachDurableFrame(run, check("durable", maybePublished[false]))
	eachEvent(run, EventEphemeral, check("ephemeral", maybePublished[true]))
	return v
}

func checkAcked(run Run) []string {
	var v violations
	byStream := confirmedByStream(run)
	eachCompleteSubscriber(run, func(s Subscriber, d *deliveries) {
		for _, p := range byStream[s.Stream] {
			// If the publish was a duplicate, the original frame may have been stored
			// before the subscription started.
			if p.Started > d.subscribed.Tick && !p.Duplicate && d.missed(p.Content) {
				v.add("%s on %s missed %s, which was published after Subscribed", s.Name, s.Stream, p.Position)
			}
		}
	})
	return v
}

// confirmedByStream groups the confirmed durable publishes by stream.
func confirmedByStream(run Run) map[backlog.StreamName][]Publish {
	out := map[backlog.StreamName][]Publish{}
	for _, p := range run.Publishes {
		if p.isStored() {
			out[p.Stream] = append(out[p.Stream], p)
		}
	}
	return out
}

// isStored reports whether p is a confirmed durable publish.
func (p *Publish) isStored() bool { return p.Result == Confirmed && !p.Ephemeral }

// hasPosition reports whether p is stored at a position that the publisher knows. The SQL
// function fanfare.send does not return a position.
func (p *Publish) hasPosition() bool { return p.isStored() && p.SendTransaction == 0 }

func checkOnce(run Run) []string {
	var v violations
	positionOf := map[frameKey]backlog.Position{}
	recordPosition := func(client string, stream backlog.StreamName, c Content, p backlog.Position) {
		key := frameKey{stream, c}
		if other, known := positionOf[key]; known && other != p {
			v.add("frame %s on %s is also stored at %s (seen by %s)", p, stream, other, client)
		}
		positionOf[key] = p
	}
	for _, p := range run.Publishes {
		if p.hasPosition() {
			recordPosition(p.Publisher, p.Stream, p.Content, p.Position)
		}
	}
	for _, s := range run.Subscribers {
		positions := map[backlog.Position]bool{}
		got := map[Content]bool{}
		for _, e := range s.Events {
			if e.Kind != EventFrame {
				continue
			}
			if positions[e.Position] || got[e.Content] {
				v.add("%s received %s on %s twice", s.Name, e.Position, s.Stream)
			}
			positions[e.Position], got[e.Content] = true, true
			recordPosition(s.Name, s.Stream, e.Content, e.Position)
		}
	}
	return v
}

// checkFrugal verifies that no replica had more than one LISTEN connection.
func checkFrugal(run Run) []string {
	var v violations
	for _, sample := range run.ListenerSamples {
		if sample.Connections > 1 {
			v.add("%s had %d listener connections", sample.Replica, sample.Connections)
		}
	}
	return v
}

func checkBounded(run Run) []string {
	var v violations
	for _, sample := range run.Memory {
		if sample.Bytes > sample.Limit {
			v.add("%s used %d bytes; the limit is %d", sample.Replica, sample.Bytes, sample.Limit)
		}
	}
	return v
}

func checkGapless(run Run, mayHaveGaps func(backlog.StreamName) bool) []string {
	var v violations
	for _, s := range run.Subscribers {
		if mayHaveGaps != nil && mayHaveGaps(s.Stream) {
			continue
		}
		for _, e := range s.Events {
			if e.isDurableGap() {
				v.add("%s on %s received Gap %s with resume_after %s", s.Name, s.Stream, e.Reason, e.Position)
			}
		}
	}
	return v
}

func checkOrdered(run Run) []string {
	return slices.Concat(checkAscending(run), checkEpochOrder(run), checkAgreement(run), checkPublisherOrder(run))
}

// checkAscending verifies that sequence numbers increase unless a notice resets the
// position.
func checkAscending(run Run) []string {
	var v violations
	for _, s := range run.Subscribers {
		var last uint64
		for _, e := range s.Events {
			switch {
			case e.Kind == EventSubscribed, e.isDurableGap():
				last = e.Position.Sequence
			case e.Kind == EventFrame:
				if e.Position.Sequence <= last {
					v.add("%s on %s received %s after sequence %d", s.Name, s.Stream, e.Position, last)
				}
				last = e.Position.Sequence
			}
		}
	}
	return v
}

// checkEpochOrder verifies that no subscriber goes back to an earlier epoch, even after a Gap.
func checkEpochOrder(run Run) []string {
	var v violations
	histories := streamHistories(run)
	for _, s := range run.Subscribers {
		h := histories[s.Stream]
		var last storedFrame
		for _, e := range s.Events {
			if e.Kind != EventFrame {
				continue
			}
			f := h.frames[e.Content]
			if f.position.Epoch != last.position.Epoch && h.precedes(f, last) {
				v.add("%s on %s received %s after the later frame %s", s.Name, s.Stream, f.position, last.position)
			}
			last = f
		}
	}
	return v
}

// checkAgreement verifies that all clients saw the same frame at each position.
func checkAgreement(run Run) []string {
	var v violations
	contentAt := map[positionKey]Content{}
	checkContent := func(client string, stream backlog.StreamName, p backlog.Position, c Content) {
		key := positionKey{stream, p}
		if other, known := contentAt[key]; known && other != c {
			v.add("%s saw a different frame at %s on %s than other clients", client, p, stream)
			return
		}
		contentAt[key] = c
	}
	for _, p := range run.Publishes {
		if p.hasPosition() {
			checkContent(p.Publisher, p.Stream, p.Position, p.Content)
		}
	}
	eachDurableFrame(run, func(s Subscriber, e Event) { checkContent(s.Name, s.Stream, e.Position, e.Content) })
	return v
}

// checkPublisherOrder verifies that streams preserve each publisher's order. A closed stream
// restarts at sequence 1, so its positions are only compared within an epoch.
func checkPublisherOrder(run Run) []string {
	type source struct {
		publisher string
		stream    backlog.StreamName
	}
	histories := streamHistories(run)
	var v violations
	last := map[source]backlog.Position{}
	for _, p := range run.Publishes {
		if !p.hasPosition() || p.Duplicate {
			continue
		}
		from := source{p.Publisher, p.Stream}
		previous := last[from]
		if histories[p.Stream].canCompare(previous, p.Position) && p.Position.Sequence <= previous.Sequence {
			v.add("%s published %s of %s after %s", p.Publisher, p.Position, p.Stream, previous)
		}
		last[from] = p.Position
	}
	return v
}

func checkResumable(run Run) []string {
	var v violations
	byStream, histories := confirmedByStream(run), streamHistories(run)
	for _, s := range run.Subscribers {
		v = append(v, checkResumePositions(s)...)
		v = append(v, checkLiveStart(s, histories[s.Stream])...)
	}
	eachCompleteSubscriber(run, func(s Subscriber, d *deliveries) {
		for _, p := range byStream[s.Stream] {
			if p.hasPosition() && d.missed(p.Content) && d.startedBefore(p.Content) {
				v.add("%s on %s started after %s but missed %s", s.Name, s.Stream, d.subscribed.Position, p.Position)
			}
		}
	})
	return v
}

// checkLiveStart verifies that a live subscriber does not begin with a frame that was confirmed
// before its first call.
func checkLiveStart(s Subscriber, h *streamHistory) []string {
	var v violations
	events := fromFirstSubscribed(s)
	i := slices.IndexFunc(events, func(e Event) bool { return e.Kind == EventFrame })
	if i >= 0 && events[0].Start == StartLive {
		if f := h.frames[events[i].Content]; f.ended != 0 && f.ended < s.Started {
			v.add("%s on %s started live but received the earlier frame %s", s.Name, s.Stream, f.position)
		}
	}
	return v
}

// checkResumePositions verifies that Subscribed echoes the requested position or is
// followed by a Gap.
func checkResumePositions(s Subscriber) []string {
	var v violations
	for i, e := range s.Events {
		if e.Kind != EventSubscribed || e.Start != StartAfter {
			continue
		}
		rest := s.Events[i+1:]
		if len(rest) > 0 && rest[0].Kind == EventGap && !rest[0].isDurableGap() {
			rest = rest[1:] // SSE reports missed ephemeral frames first
		}
		gapFollows := len(rest) > 0 && rest[0].isDurableGap()
		// A connection may break before the Gap.
		disconnected := len(rest) == 0 || rest[0].Kind == EventEnd
		switch {
		// A request for 0-0, or for the position after a close, resumes at sequence 0 of the current epoch.
		case e.Resumed && e.Position != e.Requested && (!e.Requested.PrecedesOpen() || e.Position.Sequence != 0):
			v.add("%s on %s requested position %s but resumed after %s", s.Name, s.Stream, e.Requested, e.Position)
		case !e.Resumed && !gapFollows && !disconnected:
			v.add("%s on %s was not resumed after %s and received no Gap", s.Name, s.Stream, e.Requested)
		}
	}
	return v
}

func checkExplicit(run Run) []string {
	var v violations
	histories := streamHistories(run)
	for _, s := range run.Subscribers {
		h := histories[s.Stream]
		var last backlog.Position
		for _, e := range s.Events {
			switch {
			case e.Kind == EventSubscribed, e.isDurableGap():
				last = e.Position
			case e.Kind == EventFrame:
				if h.skipsFrames(last, e.Position) {
					v.add("%s on %s received %s after %s without a Gap", s.Name, s.Stream, e.Position, last)
				}
				last = e.Position
			case e.Kind == EventClosed && !h.isValidClose(last, e.Position):
				v.add("%s on %s received Closed at %s after %s; both must be the last position", s.Name, s.Stream, e.Position, last)
			case e.Kind == EventEnd && !e.HasKnownCause:
				v.add("%s on %s: call ended at %s without a reason", s.Name, s.Stream, last)
			}
		}
	}
	return v
}

// checkSent verifies the order and delivery of sends, which are calls of the SQL function
// fanfare.send. A send returns no position, so its frame is identified by content. The
// Atomic and Once checks cover rolled-back and repeated sends.
func checkSent(run Run) []string {
	sends := map[backlog.StreamName]map[Content]Publish{}
	publishStarts := map[frameKey]Tick{} // of each other frame's first attempt
	for _, p := range run.Publishes {
		if p.SendTransaction == 0 {
			key := frameKey{p.Stream, p.Content}
			publishStarts[key] = min(cmp.Or(publishStarts[key], p.Started), p.Started)
			continue
		}
		if sends[p.Stream] == nil {
			sends[p.Stream] = map[Content]Publish{}
		}
		sends[p.Stream][p.Content] = p
	}
	var v violations
	for _, s := range run.Subscribers {
		v = append(v, checkSendOrder(s, sends[s.Stream], publishStarts)...)
	}
	eachCompleteSubscriber(run, func(s Subscriber, d *deliveries) {
		for content, p := range sends[s.Stream] {
			if p.Result == Confirmed && d.missed(content) && d.startedBefore(content) {
				v.add("%s on %s missed the frame that %s sent at tick %d", s.Name, s.Stream, p.Publisher, p.Started)
			}
		}
	})
	return v
}

func checkSendOrder(s Subscriber, sends map[Content]Publish, publishStarts map[frameKey]Tick) []string {
	var v violations
	var latestStart Tick             // the latest start time of any frame received so far
	previousStart := map[Tick]Tick{} // the start time of the last send received from each transaction
	for _, e := range s.Events {
		if e.Kind != EventFrame {
			continue
		}
		p, ok := sends[e.Content]
		if !ok {
			latestStart = max(latestStart, publishStarts[frameKey{s.Stream, e.Content}])
			continue
		}
		if p.Started < previousStart[p.SendTransaction] || p.Result == Confirmed && p.Ended < latestStart {
			v.add("%s on %s: a later send or publish overtook %s, which %s sent at tick %d", s.Name, s.Stream, e.Position, p.Publisher, p.Started)
		}
		latestStart, previousStart[p.SendTransaction] = max(latestStart, p.Started), p.Started
	}
	return v
}

// checkKept verifies ephemeral delivery. It checks each subscription separately, because
// a client that reconnects to a lagging replica can receive the same ephemeral frame
// again.
//
// A replica can read a durable frame from the store before an earlier ephemeral frame is
// announced. The replica must still deliver both frames in order, unless the announcement
// may have been lost. In that case it sends a Gap, and the durable and ephemeral frames
// published before the Gap may interleave in any order.
//
// An ephemeral frame counts as lost only once a later ephemeral frame has arrived. A Gap
// excuses the loss only if it precedes that frame.
func checkKept(run Run) []string {
	var v violations
	publishedFrames := indexPublishedFrames(run)
	for _, s := range run.Subscribers {
		for _, events := range splitBySubscription(s) {
			c := ephemeralChecker{
				Subscriber: s, publishedFrames: publishedFrames[s.Stream], violations: &v,
				receiveCounts: map[Content]int{}, maxEphemeralOrder: map[string]int{}, maxDurableOrder: map[string]int{},
			}
			c.check(events)
		}
	}
	return v
}

// publishedFrame summarizes all attempts to publish one frame.
type publishedFrame struct {
	Publish
	// attempts counts the attempts that may have succeeded. Each can deliver an
	// ephemeral frame once.
	attempts int
	// order is the 1-based index of the confirmed attempt in Run.Publishes. It is 0 if
	// the commit order is unknown because the frame was unconfirmed or a duplicate.
	order int
}

// indexPublishedFrames indexes a run's publishes by stream and content.
func indexPublishedFrames(run Run) map[backlog.StreamName]map[Content]publishedFrame {
	out := map[backlog.StreamName]map[Content]publishedFrame{}
	for i, p := range run.Publishes {
		if p.Result == Rejected || p.Result == RolledBack {
			continue
		}
		if out[p.Stream] == nil {
			out[p.Stream] = map[Content]publishedFrame{}
		}
		f := out[p.Stream][p.Content]
		f.attempts++
		if p.Result == Confirmed && !p.Duplicate {
			f.Publish, f.order = p, i+1
		}
		out[p.Stream][p.Content] = f
	}
	return out
}

// splitBySubscription splits a subscriber's events at each Subscribed.
func splitBySubscription(s Subscriber) (out [][]Event) {
	for _, e := range s.Events {
		switch {
		case e.Kind == EventSubscribed:
			out = append(out, []Event{e})
		case len(out) > 0:
			out[len(out)-1] = append(out[len(out)-1], e)
		}
	}
	return out
}

// ephemeralChecker checks the delivery of ephemeral frames (the Kept guarantee) for one
// subscription.
type ephemeralChecker struct {
	Subscriber
	publishedFrames map[Content]publishedFrame
	*violations
	receiveCounts map[Content]int
	// maxEphemeralOrder maps each publisher to the highest publishedFrame.order among the
	// ephemeral frames received from that publisher.
	maxEphemeralOrder map[string]int
	// latestEphemeralStart is the latest Publish.Started of the received ephemeral frames.
	latestEphemeralStart Tick
	// maxDurableOrder is like maxEphemeralOrder, for durable frames published after lastGap.
	maxDurableOrder map[string]int
	// lastGap is the time of the last Gap of any kind.
	lastGap Tick
}

func (c *ephemeralChecker) check(events []Event) {
	since := events[0].Tick
	for _, e := range events[1:] {
		switch e.Kind {
		case EventFrame, EventEphemeral:
			c.checkFrame(e)
		case EventGap:
			c.lastGap = e.Tick
			clear(c.maxDurableOrder)
			if !e.isDurableGap() {
				c.checkNoneLost(since)
				since = e.Tick
			}
		}
	}
	c.checkNoneLost(since)
}

// checkNoneLost checks the ephemeral frames published between since and the latest one received.
func (c *ephemeralChecker) checkNoneLost(since Tick) {
	for content, f := range c.publishedFrames {
		if f.order > 0 && f.Ephemeral && f.Started > since && f.Ended < c.latestEphemeralStart && c.receiveCounts[content] == 0 {
			c.add("%s on %s, without an ephemeral Gap since tick %d, missed the ephemeral frame that %s published at tick %d", c.Name, c.Stream, since, f.Publisher, f.Started)
		}
	}
}

// checkFrame detects repeated and reordered ephemeral frames. The Once and Ordered
// checks cover the order among durable frames.
func (c *ephemeralChecker) checkFrame(e Event) {
	f, ephemeral := c.publishedFrames[e.Content], e.Kind == EventEphemeral
	c.receiveCounts[e.Content]++
	if ephemeral && c.receiveCounts[e.Content] > max(1, f.attempts) {
		c.add("%s on %s received an ephemeral frame from %s %d times in one subscription", c.Name, c.Stream, f.Publisher, c.receiveCounts[e.Content])
	}
	if f.order == 0 || !ephemeral && c.receiveCounts[e.Content] > 1 {
		return
	}
	if f.order < c.maxEphemeralOrder[f.Publisher] {
		c.add("%s on %s: a later ephemeral frame overtook the frame that %s published at tick %d", c.Name, c.Stream, f.Publisher, f.Started)
	}
	if ephemeral && f.order < c.maxDurableOrder[f.Publisher] {
		c.add("%s on %s: a later durable frame overtook the ephemeral frame that %s published at tick %d", c.Name, c.Stream, f.Publisher, f.Started)
	}
	if !ephemeral && f.Started > c.lastGap {
		c.maxDurableOrder[f.Publisher] = max(c.maxDurableOrder[f.Publisher], f.order)
	}
	if ephemeral {
		c.maxEphemeralOrder[f.Publisher] = max(c.maxEphemeralOrder[f.Publisher], f.order)
		c.latestEphemeralStart = max(c.latestEphemeralStart, f.Started)
	}
}

// isolationMaxLatency is the latency above which an operation counts as blocked. Normal
// operations take milliseconds, so it leaves a wide margin for a busy machine.
const isolationMaxLatency = 5 * time.Second

// checkIsolated verifies publish and delivery latency in each IsolationWindow, a period
// in which the only faults were locked streams and stalled subscribers. It skips
// operations whose deadline falls after the window.
func checkIsolated(run Run) []string {
	var v violations
	for _, w := range run.IsolationWindows {
		stored := map[backlog.StreamName][]Publish{}
		for _, p := range run.Publishes {
			// A publish to a locked stream may block, so it is skipped. A fanfare.send call must
			// complete in time even on a locked stream; only its delivery may be delayed.
			locked := slices.Contains(w.Locked, p.Stream)
			if p.StartedAt < w.From || p.StartedAt > w.To-isolationMaxLatency || locked && p.SendTransaction == 0 {
				continue
			}
			switch elapsed := p.EndedAt - p.StartedAt; {
			case p.Result == Unknown || p.Result == Rejected && !run.RejectedBySeal(p):
				v.add("%s failed to publish to stream %s at %s", p.Publisher, p.Stream, p.StartedAt)
			case elapsed > isolationMaxLatency:
				v.add("%s took %s to publish to stream %s at %s", p.Publisher, elapsed, p.Stream, p.StartedAt)
			case p.isStored() && !p.Duplicate && !locked && p.EndedAt <= w.To-isolationMaxLatency:
				stored[p.Stream] = append(stored[p.Stream], p)
			}
		}
		for _, s := range run.Subscribers {
			if !s.Slow && !slices.Contains(w.Stalled, s.Name) {
				v = append(v, checkLatency(s, stored[s.Stream])...)
			}
		}
	}
	return v
}

// checkLatency reports frames that s received late or not at all. A frame is checked only
// if s stayed caught up from the start of the publish until the delivery deadline.
func checkLatency(s Subscriber, stored []Publish) []string {
	if len(stored) == 0 {
		return nil
	}
	var v violations
	receivedAt := map[Content]time.Duration{}
	for _, e := range s.Events {
		if e.Kind == EventFrame {
			receivedAt[e.Content] = e.At
		}
	}
	for _, span := range caughtUpPeriods(s) {
		for _, p := range stored {
			deadline := p.EndedAt + isolationMaxLatency
			if p.StartedAt <= span.From || deadline >= span.To {
				continue
			}
			if at, ok := receivedAt[p.Content]; !ok || at > deadline {
				v.add("%s on unlocked stream %s did not receive %s within %s", s.Name, s.Stream, p.Position, isolationMaxLatency)
			}
		}
	}
	return v
}

type period struct{ From, To time.Duration }

// caughtUpPeriods returns the periods in which s was connected and caught up.
func caughtUpPeriods(s Subscriber) (periods []period) {
	caughtUp := false
	for _, e := range s.Events {
		switch {
		case e.Kind == EventCaughtUp:
			if !caughtUp {
				periods = append(periods, period{From: e.At, To: math.MaxInt64})
			}
			caughtUp = true
		case e.Kind == EventEnd || e.Kind == EventSubscribed || e.isDurableGap():
			if caughtUp {
				periods[len(periods)-1].To = e.At
			}
			caughtUp = false
		}
	}
	return periods
}
