package servicetest

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

var testStream = backlog.StreamName{Channel: "c", Scope: "s"}

func positionAt(sequence uint64) backlog.Position {
	return backlog.Position{Epoch: 9, Sequence: sequence}
}

func numberedContent(n uint64) Content { return Content{byte(n)} }

// validRun returns a run without violations. Its frames, by content number:
//   - 1 to 5 are confirmed.
//   - 6 was stored, but its outcome is unknown.
//   - 7 was rejected and 8 was rolled back.
//   - 23, 24 and 25 are ephemeral and were published after 3, 4 and 5, respectively. No
//     subscriber was connected when 23 was published.
//   - 27 is ephemeral and was rejected.
//
// Subscriber "oldest" reconnects after frame 3. Subscriber "live" starts before frame 4.
func validRun() Run {
	var run Run
	for n := uint64(1); n <= 5; n++ {
		run.Publishes = append(run.Publishes, Publish{
			Publisher: "p", Stream: testStream, Content: numberedContent(n),
			Started: Tick(10 * n), Ended: Tick(10*n + 1), Result: Confirmed, Position: positionAt(n),
		})
		if n >= 3 {
			run.Publishes = append(run.Publishes, Publish{
				Publisher: "p", Stream: testStream, Content: numberedContent(20 + n), Ephemeral: true,
				Started: Tick(10*n + 3), Ended: Tick(10*n + 4), Result: Confirmed,
			})
		}
	}
	run.Publishes = append(run.Publishes,
		Publish{Publisher: "q", Stream: testStream, Content: numberedContent(6), Started: 60},
		Publish{Publisher: "q", Stream: testStream, Content: numberedContent(7), Started: 62, Ended: 63, Result: Rejected},
		Publish{Publisher: "q", Stream: testStream, Content: numberedContent(8), Started: 64, Ended: 65, Result: RolledBack},
		Publish{Publisher: "q", Stream: testStream, Content: numberedContent(27), Ephemeral: true, Started: 66, Ended: 67, Result: Rejected},
	)
	frame := func(tick Tick, n uint64) Event {
		return Event{Tick: tick, Kind: EventFrame, Position: positionAt(n), Content: numberedContent(n)}
	}
	ephemeral := func(tick Tick, n uint64) Event {
		return Event{Tick: tick, Kind: EventEphemeral, Content: numberedContent(n)}
	}
	run.Subscribers = []Subscriber{
		{Name: "oldest", Stream: testStream, Complete: true, Events: []Event{
			{Tick: 5, Kind: EventSubscribed, Start: StartOldest},
			frame(12, 1), frame(22, 2),
			{Tick: 23, Kind: EventCaughtUp, Position: positionAt(2)},
			frame(32, 3),
			{Tick: 33, Kind: EventEnd, HasKnownCause: true},
			{Tick: 34, Kind: EventSubscribed, Start: StartAfter, Requested: positionAt(3), Position: positionAt(3), Resumed: true},
			frame(42, 4), ephemeral(44, 24), frame(52, 5), ephemeral(54, 25), frame(61, 6),
		}},
		{Name: "live", Stream: testStream, Complete: true, Events: []Event{
			{Tick: 35, Kind: EventSubscribed, Start: StartLive, Position: positionAt(3)},
			frame(43, 4), ephemeral(44, 24), frame(53, 5), ephemeral(54, 25), frame(62, 6),
		}},
	}
	run.RevokedReaders = []RevokedReader{{Subject: "ann", Revoked: 32, CommittedWith: numberedContent(3), Received: []Content{numberedContent(2)}}}
	run.ListenerSamples = []ListenerSample{{"a", 1}, {"b", 0}}
	run.Memory = []MemorySample{{"a", 10, 10}, {"b", 9, 10}}
	return run
}

func TestCheck_ValidRun(t *testing.T) { Check(t, validRun(), Gapless) }

func TestCheck_DetectsViolations(t *testing.T) {
	// Event indexes of the "live" subscriber: 0 is Subscribed; 1, 3 and 5 are durable
	// frames 4 to 6; 2 and 4 are ephemeral frames.
	oldestEvents := func(r *Run) *[]Event { return &r.Subscribers[0].Events }
	liveEvents := func(r *Run) *[]Event { return &r.Subscribers[1].Events }
	for name, test := range map[string]struct {
		mutate       func(r *Run)
		wantViolated []string // names of guarantees; see Checks
	}{
		"a rolled back frame arrives": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventFrame, Position: positionAt(7), Content: numberedContent(8)})
		}, []string{"Atomic"}},
		"a rejected frame arrives": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventFrame, Position: positionAt(7), Content: numberedContent(7)})
		}, []string{"Atomic"}},
		"an unpublished frame arrives": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventFrame, Position: positionAt(7), Content: numberedContent(99)})
		}, []string{"Atomic"}},
		"a payload was changed": {func(r *Run) {
			(*liveEvents(r))[1].Content = numberedContent(99)
		}, []string{"Atomic", "Acked", "Ordered", "Resumable"}},
		"the last frame is lost": {func(r *Run) {
			*liveEvents(r) = slices.Delete((*liveEvents(r))[:5], 3, 4) // remove frames 5 and 6; only frame 5 was confirmed
		}, []string{"Acked", "Resumable"}},
		"a frame in the middle is lost": {func(r *Run) {
			*liveEvents(r) = slices.Delete(*liveEvents(r), 3, 4)
		}, []string{"Acked", "Resumable", "Explicit"}},
		"a frame published before the subscription is lost": {func(r *Run) {
			*oldestEvents(r) = slices.Delete(*oldestEvents(r), 1, 3) // frames 1 and 2
			(*oldestEvents(r))[0].Tick = 25                          // subscribe after both frames were published
		}, []string{"Resumable", "Explicit"}},
		"a frame is lost after the first Subscribe call failed": {func(r *Run) {
			*oldestEvents(r) = slices.Delete(*oldestEvents(r), 1, 3) // frames 1 and 2
			(*oldestEvents(r))[0].Tick = 25                          // subscribe after both frames were published
			*oldestEvents(r) = slices.Insert(*oldestEvents(r), 0, Event{Tick: 4, Kind: EventEnd, HasKnownCause: true})
		}, []string{"Resumable", "Explicit"}},
		"two frames are swapped": {func(r *Run) {
			e := *liveEvents(r)
			e[1], e[3] = e[3], e[1]
		}, []string{"Ordered", "Explicit", "Kept"}}, // "Kept" fails because the swap also puts frame 5 before ephemeral frame 24
		"a frame arrives twice": {func(r *Run) {
			*liveEvents(r) = slices.Insert(*liveEvents(r), 2, (*liveEvents(r))[1])
		}, []string{"Ordered", "Once"}},
		"a frame arrives again after resuming": {func(r *Run) {
			*oldestEvents(r) = slices.Insert(*oldestEvents(r), 7, Event{Tick: 35, Kind: EventFrame, Position: positionAt(3), Content: numberedContent(3)})
		}, []string{"Ordered", "Once"}},
		"a frame is stored twice": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventFrame, Position: positionAt(7), Content: numberedContent(5)})
			r.Subscribers[0].Complete = false
		}, []string{"Once"}},
		"two frames share a position": {func(r *Run) {
			(*liveEvents(r))[5].Content = numberedContent(5)
			*liveEvents(r) = slices.Delete(*liveEvents(r), 3, 5)
			r.Publishes = slices.Delete(r.Publishes, 7, 8) // remove the ephemeral frame that follows frame 5
			*oldestEvents(r) = slices.Delete(*oldestEvents(r), 10, 11)
		}, []string{"Ordered", "Once", "Explicit"}},
		"sequence numbers contradict the publish order": {func(r *Run) {
			p := r.Publishes
			p[0], p[1] = p[1], p[0]
		}, []string{"Ordered"}},
		"resumed at the wrong position": {func(r *Run) {
			(*oldestEvents(r))[6].Position = positionAt(2)
		}, []string{"Resumable", "Explicit"}},
		"a subscription fails to resume but reports no gap": {func(r *Run) {
			(*oldestEvents(r))[6].Resumed = false
		}, []string{"Resumable"}},
		"a call ends without a reason": {func(r *Run) {
			(*oldestEvents(r))[5].HasKnownCause = false
		}, []string{"Explicit"}},
		"a frame arrives that committed with a revocation": {func(r *Run) {
			r.RevokedReaders[0].Received[0] = numberedContent(3)
		}, []string{"Private"}},
		"a frame arrives that followed a revocation": {func(r *Run) {
			r.RevokedReaders[0].Received[0] = numberedContent(23)
		}, []string{"Private"}},
		"two listener connections": {func(r *Run) {
			r.ListenerSamples[0].Connections = 2
		}, []string{"Frugal"}},
		"memory over the limit": {func(r *Run) {
			r.Memory[1].Bytes = 11
		}, []string{"Bounded"}},
		"an ephemeral frame is lost": {func(r *Run) {
			*liveEvents(r) = slices.Delete(*liveEvents(r), 2, 3)
		}, []string{"Kept"}},
		"an ephemeral frame is lost before a subscription ends": {func(r *Run) {
			*liveEvents(r) = append(slices.Delete(*liveEvents(r), 2, 3), Event{Tick: 70, Kind: EventEnd, HasKnownCause: true})
		}, []string{"Kept"}},
		"an ephemeral frame published after a gap is lost": {func(r *Run) {
			*liveEvents(r) = slices.Insert(slices.Delete(*liveEvents(r), 2, 3), 1, ephemeralGap(36, 3))
		}, []string{"Kept"}},
		"an ephemeral frame is lost before an unrelated gap": {func(r *Run) {
			*liveEvents(r) = append(slices.Delete(*liveEvents(r), 2, 3), ephemeralGap(70, 6))
		}, []string{"Kept"}},
		"an ephemeral frame arrives twice": {func(r *Run) {
			*liveEvents(r) = slices.Insert(*liveEvents(r), 3, (*liveEvents(r))[2])
		}, []string{"Kept"}},
		"ephemeral frames are swapped": {func(r *Run) {
			e := *liveEvents(r)
			*liveEvents(r) = append(e[:2:2], e[3], e[4], e[2], e[5])
		}, []string{"Kept"}},
		"an ephemeral frame is early": {func(r *Run) {
			e := *liveEvents(r)
			e[3], e[4] = e[4], e[3]
		}, []string{"Kept"}},
		"a rejected ephemeral frame arrives": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventEphemeral, Content: numberedContent(27)})
		}, []string{"Atomic"}},
		"a durable frame arrives again as ephemeral": {func(r *Run) {
			*liveEvents(r) = append(*liveEvents(r), Event{Tick: 70, Kind: EventEphemeral, Content: numberedContent(5)})
		}, []string{"Atomic", "Kept"}},
		"a gap in durable frames": {func(r *Run) {
			*liveEvents(r) = slices.Insert(*liveEvents(r), 1, Event{Tick: 36, Kind: EventGap, Position: positionAt(3), Reason: fanfarev1.GapReason_GAP_REASON_TRIMMED})
		}, []string{"Gapless"}},
	} {
		t.Run(name, func(t *testing.T) {
			run := validRun()
			test.mutate(&run)
			var violated []string
			for _, g := range append(slices.Clone(Checks), Gapless) {
				if len(g.Validate(run)) > 0 {
					violated = append(violated, g.Name)
				}
			}
			require.Equal(t, test.wantViolated, violated)
		})
	}
}

// ephemeralGap returns an EPHEMERAL_MAYBE_MISSED gap after frame n.
func ephemeralGap(tick Tick, n uint64) Event {
	return Event{Tick: tick, Kind: EventGap, Position: positionAt(n), Reason: fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED}
}

// reconnect ends a subscription and resumes it after frame n.
func reconnect(tick Tick, n uint64) []Event {
	return []Event{
		{Tick: tick, Kind: EventEnd, HasKnownCause: true},
		{Tick: tick + 2, Kind: EventSubscribed, Start: StartAfter, Requested: positionAt(n), Position: positionAt(n), Resumed: true},
	}
}

func TestCheck_AllowedAnomalies(t *testing.T) {
	for name, mutate := range map[string]func(r *Run){
		"a publish with an unknown outcome was not stored": func(r *Run) {
			for i := range r.Subscribers {
				e := r.Subscribers[i].Events
				r.Subscribers[i].Events = e[:len(e)-1]
			}
		},
		"a subscriber disconnects before the final frame": func(r *Run) {
			r.Subscribers[1].Complete = false
			r.Subscribers[1].Events = r.Subscribers[1].Events[:2]
		},
		"missed durable frames are reported by a gap": func(r *Run) {
			r.Subscribers[1].Events = []Event{
				{Tick: 35, Kind: EventSubscribed, Start: StartLive, Position: positionAt(3)},
				{Tick: 44, Kind: EventEphemeral, Content: numberedContent(24)},
				{Tick: 54, Kind: EventEphemeral, Content: numberedContent(25)},
				{Tick: 66, Kind: EventGap, Position: positionAt(6)},
			}
		},
		"a missed ephemeral frame is reported by a gap": func(r *Run) {
			r.Subscribers[1].Events[2] = ephemeralGap(44, 4)
		},
		"an ephemeral frame in flight when a subscription ended": func(r *Run) {
			r.Subscribers[1].Events = slices.Replace(r.Subscribers[1].Events, 2, 3, reconnect(44, 4)...)
		},
		"the last ephemeral frame has not arrived yet": func(r *Run) {
			r.Subscribers[1].Events = slices.Delete(r.Subscribers[1].Events, 4, 5)
		},
		"an ephemeral frame delivered once in each subscription": func(r *Run) {
			e := r.Subscribers[1].Events
			r.Subscribers[1].Events = slices.Insert(e, 3, append(reconnect(45, 4), e[2])...)
		},
		"a retried ephemeral frame arrives twice": func(r *Run) {
			r.Publishes = append(r.Publishes, Publish{Publisher: "p", Stream: testStream, Content: numberedContent(25), Ephemeral: true, Started: 66})
			r.Subscribers[1].Events = append(r.Subscribers[1].Events, Event{Tick: 67, Kind: EventEphemeral, Content: numberedContent(25)})
		},
		"a frame stored before a live subscription began": func(r *Run) {
			r.Publishes[4].Started = 34
			r.Subscribers[1].Events[0].Position = positionAt(4)
			r.Subscribers[1].Events = slices.Delete(r.Subscribers[1].Events, 1, 2)
		},
	} {
		run := validRun()
		mutate(&run)
		t.Run(name, func(t *testing.T) { Check(t, run) })
	}
}

// A publisher's durable and ephemeral frames must arrive in publish order. After a Gap,
// frames published before the Gap may arrive out of order, but only until a frame published
// after the Gap arrives. In this test, frames with content numbers above 20 are ephemeral.
func TestCheck_EphemeralFrameOrder(t *testing.T) {
	publish := func(publisher string, start Tick, n uint64) Publish {
		return Publish{
			Publisher: publisher, Stream: testStream, Content: numberedContent(n), Ephemeral: n > 20,
			Started: start, Ended: start + 1, Result: Confirmed,
		}
	}
	publishes := []Publish{
		publish("p", 10, 1), publish("p", 15, 21), publish("p", 20, 2), publish("q", 25, 6),
		publish("p", 30, 23), publish("p", 40, 4), publish("p", 50, 25),
	}
	gap := func(tick Tick, reason fanfarev1.GapReason) Event {
		return Event{Tick: tick, Kind: EventGap, Reason: reason}
	}
	maybeMissed, epochChanged := fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED, fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED
	frame := func(tick Tick, n uint64) Event {
		if n > 20 {
			return Event{Tick: tick, Kind: EventEphemeral, Content: numberedContent(n)}
		}
		return Event{Tick: tick, Kind: EventFrame, Position: positionAt(n), Content: numberedContent(n)}
	}
	for name, test := range map[string]struct {
		events         []Event
		wantViolations int
	}{
		"in order":                       {[]Event{frame(60, 1), frame(61, 21), frame(62, 2), frame(63, 6), frame(64, 23), frame(65, 4), frame(66, 25)}, 0},
		"ephemeral frame late":           {[]Event{frame(60, 1), frame(61, 2), frame(62, 21)}, 1},
		"second ephemeral frame late":    {[]Event{frame(60, 21), frame(61, 2), frame(62, 4), frame(63, 23)}, 1},
		"overtaken by another publisher": {[]Event{frame(60, 1), frame(61, 6), frame(62, 21), frame(63, 2)}, 0},
		"ephemeral frame early":          {[]Event{frame(60, 21), frame(61, 23), frame(62, 2)}, 1},
		"late after a gap":               {[]Event{gap(60, maybeMissed), frame(61, 1), frame(62, 2), frame(63, 21)}, 0},
		"late after an epoch change":     {[]Event{gap(60, epochChanged), frame(61, 1), frame(62, 2), frame(63, 21)}, 0},
		"late before a gap":              {[]Event{frame(60, 1), frame(61, 2), frame(62, 21), gap(63, maybeMissed)}, 1},
		"late across a gap":              {[]Event{frame(60, 1), frame(61, 2), gap(62, maybeMissed), frame(63, 21)}, 0},
		"both published after the gap":   {[]Event{frame(12, 1), gap(22, maybeMissed), frame(42, 4), frame(43, 23)}, 1},
		"overtaken by a post-gap frame":  {[]Event{frame(12, 1), gap(22, maybeMissed), frame(42, 4), frame(43, 21)}, 1},
		"both published before the gap":  {[]Event{frame(12, 1), gap(22, maybeMissed), frame(23, 2), frame(24, 21), frame(42, 4)}, 0},
		"late across a reconnect":        {append([]Event{frame(60, 1), frame(61, 2)}, append(reconnect(62, 2), frame(65, 21))...), 0},
	} {
		events := append([]Event{{Tick: 59, Kind: EventSubscribed, Start: StartOldest}}, test.events...)
		events[0].Tick = min(59, events[1].Tick-1)
		run := Run{Publishes: publishes, Subscribers: []Subscriber{{Name: "s", Stream: testStream, Events: events}}}
		assert.Len(t, checkKept(run), test.wantViolations, name)
	}
}

// isolationRun extends validRun with real times (one second per logical tick) and an
// IsolationWindow around the publishes at 40 s and 50 s. During the window, one publish
// blocks on a locked stream and a stalled subscriber receives nothing.
func isolationRun() Run {
	run := validRun()
	locked := backlog.StreamName{Channel: "c", Scope: "locked"}
	run.Publishes = append(run.Publishes, Publish{
		Publisher: "h", Stream: locked, Content: numberedContent(40), Started: 41, Ended: 61, Result: Confirmed, Position: positionAt(1),
	})
	live := &run.Subscribers[1]
	live.Events = slices.Insert(live.Events, 1, Event{Tick: 36, Kind: EventCaughtUp, Position: positionAt(3)})
	run.Subscribers = append(run.Subscribers, Subscriber{Name: "stalled", Stream: testStream, Events: []Event{
		{Tick: 36, Kind: EventSubscribed, Start: StartLive, Position: positionAt(3)},
		{Tick: 37, Kind: EventCaughtUp, Position: positionAt(3)},
	}})
	for i := range run.Publishes {
		p := &run.Publishes[i]
		p.StartedAt, p.EndedAt = time.Duration(p.Started)*time.Second, time.Duration(p.Ended)*time.Second
	}
	for _, s := range run.Subscribers {
		for i := range s.Events {
			s.Events[i].At = time.Duration(s.Events[i].Tick) * time.Second
		}
	}
	run.IsolationWindows = []IsolationWindow{{From: 39 * time.Second, To: 59 * time.Second, Locked: []backlog.StreamName{locked}, Stalled: []string{"stalled"}}}
	return run
}

// During an IsolationWindow, the Isolated guarantee allows 5 s for a publish to complete
// and another 5 s for the frame to arrive. Locked streams and stalled subscribers are
// exempt.
func TestCheck_Isolated(t *testing.T) {
	const frame4, frame5 = 4, 6 // indexes in Run.Publishes
	liveEvents := func(r *Run) []Event { return r.Subscribers[1].Events }
	for name, test := range map[string]struct {
		change         func(r *Run)
		wantViolations int
	}{
		"unchanged":                              {func(*Run) {}, 0},
		"no window":                              {func(r *Run) { liveEvents(r)[2].At = time.Hour; r.IsolationWindows = nil }, 0},
		"a frame arrives late":                   {func(r *Run) { liveEvents(r)[2].At = 47 * time.Second }, 1},
		"a frame is missing":                     {func(r *Run) { r.Subscribers[1].Events = slices.Delete(liveEvents(r), 4, 5) }, 1},
		"a frame arrives just in time":           {func(r *Run) { liveEvents(r)[2].At = 46 * time.Second }, 0},
		"a slow subscriber":                      {func(r *Run) { liveEvents(r)[2].At = time.Minute; r.Subscribers[1].Slow = true }, 0},
		"a publish is slow":                      {func(r *Run) { r.Publishes[frame5].EndedAt = 56 * time.Second }, 1},
		"a publish is rejected":                  {func(r *Run) { r.Publishes[frame5].Result = Rejected }, 1},
		"a publish gets no response":             {func(r *Run) { r.Publishes[frame4].Result, r.Publishes[frame4].EndedAt = Unknown, 0 }, 1},
		"a publish is rolled back":               {func(r *Run) { r.Publishes[frame5].Result = RolledBack }, 0},
		"an ephemeral publish is slow":           {func(r *Run) { r.Publishes[frame4+1].EndedAt = 58 * time.Second }, 1},
		"a publish blocks on an unlocked stream": {func(r *Run) { r.IsolationWindows[0].Locked = nil }, 1},
		"a non-stalled subscriber misses frames": {func(r *Run) { r.IsolationWindows[0].Stalled = nil }, 2},
		"the window ends before the 5 s limit":   {func(r *Run) { r.Publishes[frame5].StartedAt, r.Publishes[frame5].EndedAt = 55*time.Second, time.Hour }, 0},
		"a subscription ends": {func(r *Run) {
			r.Subscribers[1].Events = append(liveEvents(r)[:2:2], Event{At: 45 * time.Second, Kind: EventEnd, HasKnownCause: true})
		}, 0},
		"a subscription has not caught up after a gap": {func(r *Run) {
			r.Subscribers[1].Events = append(liveEvents(r)[:2:2], Event{At: 38 * time.Second, Kind: EventGap, Reason: fanfarev1.GapReason_GAP_REASON_TRIMMED})
		}, 0},
	} {
		run := isolationRun()
		test.change(&run)
		assert.Len(t, checkIsolated(run), test.wantViolations, name)
	}
}

// A send is a frame published with the SQL function fanfare.send. Sends with the same
// SendTransaction belong to one transaction.
func TestCheck_Sends(t *testing.T) {
	sends := []Publish{
		{SendTransaction: 1, Started: 2, Ended: 20, Result: Confirmed}, // commits late
		{SendTransaction: 3, Started: 4, Ended: 6, Result: Confirmed},
		{SendTransaction: 3, Started: 5, Ended: 7, Result: Confirmed},
		{SendTransaction: 8, Started: 9, Ended: 10, Result: Confirmed},
		{SendTransaction: 11, Started: 12, Result: Unknown},
		{SendTransaction: 13, Started: 14, Ended: 15, Result: RolledBack},
		{Started: 16, Result: Unknown}, // a publish
	}
	for i := range sends {
		sends[i].Stream, sends[i].Content = testStream, numberedContent(uint64(i))
	}
	for name, test := range map[string]struct {
		received     []uint64 // indexes into sends
		wantViolated []string // names of guarantees; see Checks
	}{
		"call order":                    {[]uint64{0, 1, 2, 3}, nil},
		"commit order":                  {[]uint64{1, 2, 3, 4, 0}, nil},
		"late commit lost":              {[]uint64{1, 2, 3}, []string{"Sent"}},
		"reordered in a transaction":    {[]uint64{0, 2, 1, 3}, []string{"Sent"}},
		"reordered across transactions": {[]uint64{0, 1, 3, 2}, []string{"Sent"}},
		"publish before a late commit":  {[]uint64{1, 2, 3, 6, 0}, nil},
		"publish overtakes a send":      {[]uint64{0, 1, 2, 6, 3}, []string{"Sent"}},
		"repeated":                      {[]uint64{0, 1, 2, 3, 3}, []string{"Once"}},
		"rolled back":                   {[]uint64{0, 1, 2, 3, 5}, []string{"Atomic"}},
	} {
		s := Subscriber{Stream: testStream, Complete: true, Events: []Event{{Tick: 30, Kind: EventSubscribed, Start: StartOldest}}}
		for i, n := range test.received {
			s.Events = append(s.Events, Event{Kind: EventFrame, Position: positionAt(uint64(i + 1)), Content: numberedContent(n)})
		}
		var violated []string
		for _, result := range Validate(Run{Publishes: sends, Subscribers: []Subscriber{s}}) {
			if len(result.Violations) > 0 {
				violated = append(violated, result.Name)
			}
		}
		assert.Equal(t, test.wantViolated, violated, name)
	}
}
