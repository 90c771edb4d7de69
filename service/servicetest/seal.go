package servicetest

import (
	"context"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Seal is the record of one call to [Publisher.Seal], including its retries. [Check]
// assumes that the stream is never closed and does not expire.
type Seal struct {
	// Started and Ended are logical timestamps, and Last is the stream's final position. Ended
	// and Last are zero if the outcome is unknown.
	Started, Ended Tick
	Last           backlog.Position
}

// Seal seals a stream and retries transient errors until ctx is done. If lastFrame is not
// nil, it must have an idempotency key, and Seal publishes it with the seal option set. Call
// Seal at most once per stream.
func (p *Publisher) Seal(ctx context.Context, s backlog.StreamName, lastFrame *fanfarev1.FrameInput) error {
	r := p.Recorder
	seal := Seal{Started: r.nextTick()}
	last, err := retryTransient(ctx, func() (*fanfarev1.Position, error) {
		if lastFrame != nil {
			lastFrame.Seal = true
			response, err := p.Publish(ctx, lastFrame)
			return response.GetPosition(), err
		}
		ctx, cancel := context.WithTimeout(ctx, p.Timeout)
		defer cancel()
		response, err := p.Client().SealStream(ctx, &fanfarev1.SealStreamRequest{Channel: s.Channel, Scope: s.Scope})
		return response.GetLast(), err
	})
	if err == nil {
		seal.Ended, seal.Last = r.nextTick(), positionOf(last)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.seals[s] = seal
	return err
}

// RejectedBySeal reports whether p is a rejected publish that started after its stream had
// been sealed.
func (r *Run) RejectedBySeal(p Publish) bool {
	sealedAt := r.Seals[p.Stream].Ended
	return p.Result == Rejected && sealedAt != 0 && p.Started > sealedAt
}

// checkSealed verifies that no publish succeeds after a seal, and that subscriptions end at
// the sealed stream's last frame.
func checkSealed(run Run) []string {
	var v violations
	for _, p := range run.Publishes {
		seal := run.Seals[p.Stream]
		// Frames sent with fanfare.send are skipped, because their position is unknown. A
		// duplicate may succeed after the seal, because it stores no new frame.
		if seal.Ended != 0 && p.Result == Confirmed && p.SendTransaction == 0 &&
			(p.Position.Sequence > seal.Last.Sequence || p.Started > seal.Ended && !p.Duplicate) {
			v.add("%s published %s to %s after the seal at %s", p.Publisher, p.Position, p.Stream, seal.Last)
		}
	}
	for _, s := range run.Subscribers {
		v = append(v, checkSealDelivery(s, run.Seals[s.Stream])...)
	}
	return v
}

func checkSealDelivery(s Subscriber, seal Seal) []string {
	var v violations
	var lastSequence uint64
	sealConfirmed, receivedClosed := seal.Ended != 0, false
	for _, e := range s.Events {
		if e.Sealed && (seal.Started == 0 || e.Tick < seal.Started) {
			v.add("%s on %s was notified of a seal before any was requested", s.Name, s.Stream)
		}
		switch e.Kind {
		case EventSubscribed, EventGap, EventFrame:
			lastSequence = e.Position.Sequence
		case EventClosed:
			receivedClosed = true
			if sealConfirmed && (!e.Sealed || e.Position != seal.Last || lastSequence != seal.Last.Sequence) {
				v.add("%s on %s received Closed at %s (sealed: %t) after sequence %d, but the seal is at %s", s.Name, s.Stream, e.Position, e.Sealed, lastSequence, seal.Last)
			}
		}
	}
	if sealConfirmed && s.Complete && !receivedClosed {
		v.add("%s on %s missed the seal at %s", s.Name, s.Stream, seal.Last)
	}
	return v
}
