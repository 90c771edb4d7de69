package servicetest

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
)

func TestCheckSealed(t *testing.T) {
	sealedRun := func() Run {
		run := validRun()
		// Started, Ended and Tick are logical times. Subscribers receive Closed while the
		// seal request is in progress.
		run.Seals = map[backlog.StreamName]Seal{testStream: {Started: 70, Ended: 72, Last: positionAt(6)}}
		for i := range run.Subscribers {
			s := &run.Subscribers[i]
			s.Events = append(s.Events, Event{Tick: 71, Kind: EventClosed, Position: positionAt(6), Sealed: true})
		}
		return run
	}
	Check(t, sealedRun())
	// Each mutation introduces a violation that checkSealed must report. s.Events[5] is the
	// subscriber's last frame, and s.Events[6] is its Closed event.
	for name, mutate := range map[string]func(r *Run, s *Subscriber){
		"no seal was requested":            func(r *Run, _ *Subscriber) { r.Seals = nil },
		"a frame follows the seal":         func(r *Run, _ *Subscriber) { r.Publishes[0].Position = positionAt(7) },
		"a later publish succeeds":         func(r *Run, _ *Subscriber) { r.Publishes[3].Started = 73 },
		"Closed precedes the seal request": func(_ *Run, s *Subscriber) { s.Events[6].Tick = 69 },
		"Closed is missing":                func(_ *Run, s *Subscriber) { s.Events = s.Events[:6] },
		"the last frame is lost":           func(_ *Run, s *Subscriber) { s.Events = slices.Delete(s.Events, 5, 6) },
		"Closed has the wrong position":    func(_ *Run, s *Subscriber) { s.Events[6].Position.Epoch++ },
		"Closed lacks the Sealed flag":     func(_ *Run, s *Subscriber) { s.Events[6].Sealed = false },
	} {
		run := sealedRun()
		mutate(&run, &run.Subscribers[1])
		assert.NotEmpty(t, checkSealed(run), name)
	}
}
