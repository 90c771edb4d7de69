//go:build e2e

package e2e

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// storedFrames holds the position of each frame that is in the database at the end of a run.
// Any other frame that was acknowledged or delivered was lost in a failover.
type storedFrames map[backlog.StreamName]map[servicetest.Content]backlog.Position

// isLost reports whether a frame is missing from its position. A zero position matches any.
func (s storedFrames) isLost(stream backlog.StreamName, c servicetest.Content, p backlog.Position) bool {
	stored, ok := s[stream][c]
	return !ok || !p.IsZero() && p != stored
}

// isHistoryGap reports whether e says that the subscriber's position is not in the stream's history.
func isHistoryGap(e servicetest.Event) bool {
	return e.Kind == servicetest.EventGap && (e.Reason == fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED || e.Reason == fanfarev1.GapReason_GAP_REASON_AHEAD)
}

// failoverGuarantee checks the lost frames of a run, which withoutLostFrames hides from the
// other checks.
func failoverGuarantee(run servicetest.Run, stored storedFrames) servicetest.Guarantee {
	var violations []string
	type streamPosition struct {
		stream   backlog.StreamName
		position backlog.Position
	}
	contentAt := map[streamPosition]servicetest.Content{}
	record := func(stream backlog.StreamName, p backlog.Position, c servicetest.Content) {
		if other, known := contentAt[streamPosition{stream, p}]; known && other != c {
			violations = append(violations, fmt.Sprintf("%s on %s names two frames", p, stream))
		}
		contentAt[streamPosition{stream, p}] = c
	}
	for _, p := range run.Publishes {
		if !p.Position.IsZero() && !p.Ephemeral {
			record(p.Stream, p.Position, p.Content)
		}
	}
	for _, s := range run.Subscribers {
		var lost backlog.Position // the last lost frame since the last Gap
		continued := false
		for _, e := range s.Events {
			switch {
			case isHistoryGap(e) && !continued:
				lost = backlog.Position{}
			case e.Kind == servicetest.EventFrame:
				record(s.Stream, e.Position, e.Content)
				if stored.isLost(s.Stream, e.Content, e.Position) {
					lost = e.Position
				} else if !lost.IsZero() {
					continued = true
				}
			}
		}
		if continued || s.Complete && !lost.IsZero() {
			violations = append(violations, fmt.Sprintf("%s on %s received the lost frame %s and no Gap", s.Name, s.Stream, lost))
		}
	}
	return servicetest.Guarantee{
		Name:       "Failover",
		Definition: "A subscriber that received a lost frame gets a Gap before any surviving frame, and no position names two frames.",
		Validate:   func(servicetest.Run) []string { return violations },
	}
}

// frameLoss summarizes the durable frames that failovers lost.
type frameLoss struct {
	acknowledged        int
	acknowledgedAndLost []string
	deliveredAndLost    int
}

// withoutLostFrames returns the part of a run to which the usual guarantees apply. Lost publishes
// get an unknown outcome, and their deliveries are removed. On a stream that lost frames, the
// Gap is followed by a replay of the backlog, so the events after it count as a new subscriber's.
func withoutLostFrames(run servicetest.Run, stored storedFrames) (surviving servicetest.Run, loss frameLoss) {
	surviving = run
	surviving.Publishes, surviving.Subscribers = nil, nil
	lostFrames := map[backlog.StreamName]bool{}
	for _, p := range run.Publishes {
		if p.Result == servicetest.Confirmed && !p.Ephemeral {
			loss.acknowledged++
			if stored.isLost(p.Stream, p.Content, p.Position) {
				loss.acknowledgedAndLost = append(loss.acknowledgedAndLost, fmt.Sprintf("%s on %s from %s (duplicate: %t)", p.Position, p.Stream, p.Publisher, p.Duplicate))
				p.Result, lostFrames[p.Stream] = servicetest.Unknown, true
			}
		}
		surviving.Publishes = append(surviving.Publishes, p)
	}
	isLost := func(s servicetest.Subscriber, e servicetest.Event) bool {
		return e.Kind == servicetest.EventFrame && stored.isLost(s.Stream, e.Content, e.Position)
	}
	for _, s := range run.Subscribers {
		for _, e := range s.Events {
			if isLost(s, e) {
				loss.deliveredAndLost++
				lostFrames[s.Stream] = true
			}
		}
	}
	for _, s := range run.Subscribers {
		part := servicetest.Subscriber{Name: s.Name, Stream: s.Stream, Slow: s.Slow}
		for _, e := range s.Events {
			switch {
			case isLost(s, e):
			case isHistoryGap(e) && lostFrames[s.Stream]:
				surviving.Subscribers = append(surviving.Subscribers, part)
				subscribed := servicetest.Event{Kind: servicetest.EventSubscribed, Tick: e.Tick, At: e.At, Position: e.Position}
				e.Reason = fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
				part.Events = []servicetest.Event{subscribed, e}
			default:
				part.Events = append(part.Events, e)
			}
		}
		part.Complete = s.Complete
		surviving.Subscribers = append(surviving.Subscribers, part)
	}
	return surviving, loss
}

func TestFailoverChecks(t *testing.T) {
	stream := chaosStream("chat", 0)
	frame := func(content byte, epoch, sequence uint64) servicetest.Event {
		return servicetest.Event{Kind: servicetest.EventFrame, Content: servicetest.Content{content}, Position: backlog.Position{Epoch: epoch, Sequence: sequence}}
	}
	kept, lost, next := frame('k', 1, 1), frame('l', 1, 2), frame('n', 2, 2)
	gap := servicetest.Event{Kind: servicetest.EventGap, Reason: fanfarev1.GapReason_GAP_REASON_EPOCH_CHANGED}
	stored := storedFrames{stream: {kept.Content: kept.Position, next.Content: next.Position}}
	for name, test := range map[string]struct {
		events []servicetest.Event
		want   []string
	}{
		"gap and replay":    {[]servicetest.Event{kept, lost, gap, kept, next}, nil},
		"no gap":            {[]servicetest.Event{kept, lost, next}, []string{"Failover"}},
		"late gap":          {[]servicetest.Event{kept, lost, next, gap, kept, next}, []string{"Failover"}},
		"position reused":   {[]servicetest.Event{kept, frame('l', 2, 2), gap, kept, next}, []string{"Failover"}},
		"incomplete replay": {[]servicetest.Event{kept, lost, gap, next}, []string{"Explicit"}},
		"gap without loss":  {[]servicetest.Event{kept, gap, kept, next}, []string{"Once", "Gapless"}},
	} {
		run := servicetest.Run{Subscribers: []servicetest.Subscriber{{Stream: stream, Events: test.events, Complete: true}}}
		for _, e := range []servicetest.Event{kept, lost, next} {
			run.Publishes = append(run.Publishes, servicetest.Publish{Stream: stream, Content: e.Content})
		}
		surviving, _ := withoutLostFrames(run, stored)
		var violated []string
		for _, result := range servicetest.Validate(surviving, servicetest.Gapless, failoverGuarantee(run, stored)) {
			if len(result.Violations) > 0 {
				violated = append(violated, result.Name)
			}
		}
		assert.Equal(t, test.want, violated, name)
	}
}
