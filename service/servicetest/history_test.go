package servicetest

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// scriptedRun builds a run with one subscriber from steps of the form ACTION:POSITION, in time
// order. A position is a letter for the epoch and a digit for the sequence; 00 is 0-0. The
// actions "put" and "send" publish a frame, and the others are the subscriber's events.
func scriptedRun(script string) Run {
	var run Run
	s := Subscriber{Stream: testStream, Complete: true}
	for i, step := range strings.Fields(script) {
		action, name, _ := strings.Cut(step, ":")
		tick, content := Tick(2*i+1), Content{name[0], name[1]}
		position := backlog.Position{Sequence: uint64(name[1] - '0')}
		if name != "00" {
			position.Epoch = 1<<62 | uint64(name[0])
		}
		p := Publish{Stream: testStream, Content: content, Started: tick, Ended: tick + 1, Result: Confirmed}
		switch action {
		case "put":
			p.Position = position
			run.Publishes = append(run.Publishes, p)
		case "send":
			p.SendTransaction = tick
			run.Publishes = append(run.Publishes, p)
		default:
			e := scriptedEvents[action]
			e.Tick, e.Position, e.Content = tick, position, content
			if len(s.Events) == 0 {
				s.Started = tick
			}
			s.Events = append(s.Events, e)
		}
	}
	run.Subscribers = []Subscriber{s}
	return run
}

var scriptedEvents = map[string]Event{
	"oldest":  {Kind: EventSubscribed, Start: StartOldest},
	"live":    {Kind: EventSubscribed, Start: StartLive},
	"resume":  {Kind: EventSubscribed, Start: StartAfter, Resumed: true, Requested: backlog.ReopenPosition(1<<62 | 'a')},
	"got":     {Kind: EventFrame},
	"closed":  {Kind: EventClosed},
	"trimmed": {Kind: EventGap, Reason: fanfarev1.GapReason_GAP_REASON_TRIMMED},
	"changed": {Kind: EventGap, Reason: fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED},
	"ahead":   {Kind: EventGap, Reason: fanfarev1.GapReason_GAP_REASON_AHEAD},
	"outage":  {Kind: EventGap, Reason: fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED},
}

func TestCheck_StreamLifecycles(t *testing.T) {
	for _, test := range []struct{ name, script, wantViolated string }{
		{"database restart", "oldest:00 put:a1 put:b2 got:a1 got:b2", ""},
		{"trimmed across a restart", "oldest:00 put:a1 put:b2 put:b3 trimmed:b2 got:b3", ""},
		{"resumed across a close", "oldest:00 put:a1 got:a1 closed:a1 put:b1 resume:b0 got:b1", ""},
		{"one gap for several epochs", "oldest:00 put:a1 got:a1 put:a2 put:b1 put:c1 changed:c0 got:c1", ""},
		{"expired", "oldest:00 put:a1 got:a1 put:a2 ahead:00 put:b1 got:b1", ""},
		{"started after a reopening", "put:a1 put:a2 put:b1 oldest:b0 got:b1 closed:b1", ""},

		{"epoch skipped before a gap", "oldest:00 put:a1 put:b1 got:b1 put:c1 changed:c0 got:c1", "Acked"},
		{"epoch skipped after a gap", "oldest:00 put:a1 put:b1 put:c1 changed:b0 got:c1", "Acked"},
		{"epoch skipped after an expiry", "oldest:00 put:a1 got:a1 ahead:00 put:b1 put:c1 got:c1 changed:00", "Acked Resumable"},
		{"epoch skipped after a close", "oldest:00 put:a1 put:b1 put:c1 put:d1 changed:00 got:b1 closed:b1 resume:d0 got:d1", "Acked Resumable"},
		{"frame lost beyond a gap", "put:a1 put:a2 oldest:a0 trimmed:a1", "Resumable"},
		{"send lost after a gap", "oldest:00 put:a1 trimmed:a1 send:a2", "Acked Sent"},
		{"epochs spliced", "put:a1 put:b1 put:b2 oldest:a0 got:a1 got:b2 closed:b2", "Resumable Explicit"},
		{"epochs swapped", "oldest:00 put:a1 put:b1 got:b1 changed:a0 got:a1", "Ordered"},
		{"ephemeral gap moves the position", "oldest:00 put:a1 put:a2 outage:a1 got:a2 trimmed:a2", "Acked Resumable Explicit"},
		{"closed before the last frame", "oldest:00 put:a1 put:a2 got:a1 closed:a2 changed:00", "Explicit"},
		{"closed at an early position", "oldest:00 put:a1 put:a2 got:a1 closed:a1 changed:00", "Explicit"},
		{"closed in another epoch", "put:a1 put:b1 oldest:b0 got:b1 closed:a1", "Explicit"},
		{"old frame for a live subscriber", "put:a1 live:00 got:a1 closed:a1", "Resumable"},
	} {
		var violated []string
		for _, result := range Validate(scriptedRun(test.script)) {
			if len(result.Violations) > 0 {
				violated = append(violated, result.Name)
			}
		}
		assert.Equal(t, test.wantViolated, strings.Join(violated, " "), test.name)
	}
}
