package bench

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/fanfare-io/fanfare/clientlib"
)

// MinBytes is the smallest payload size. A payload starts with the time of its publish.
const MinBytes = 8

// lastEventType marks the last frame of a round.
const lastEventType = "last"

// measureDelivery publishes to one stream at a fixed rate while all subscribers read it.
func (r *run) measureDelivery(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	clients, err := r.connect(ctx, 1+min(r.Connections, r.Subscribers))
	if err != nil {
		return err
	}
	r.Progress("subscribing")
	subscriptions, _, err := r.subscribeAll(ctx, clients[1:], 1)
	if err != nil {
		return err
	}
	r.publishedStreams = 1

	// round publishes for a duration and waits until every subscriber has received the
	// frames. The first error cancels ctx, which also stops the publisher's retries.
	round := func(duration time.Duration, latencies *histogram) error {
		var receivers sync.WaitGroup
		start := time.Now()
		for _, s := range subscriptions {
			receivers.Go(func() {
				if err := receive(ctx, s, start, latencies); err != nil {
					cancel(err)
				}
			})
		}
		if err := r.publishAtRate(ctx, clients[0], start, duration); err != nil {
			cancel(err)
		}
		defer time.AfterFunc(r.Timeout, func() { cancel(fmt.Errorf("last frame not delivered after %s", r.Timeout)) }).Stop()
		receivers.Wait()
		return context.Cause(ctx)
	}
	r.Progress("warming up")
	if err := round(r.Time/4, new(histogram)); err != nil {
		return err
	}
	var latencies histogram
	c, err := r.measureCost(func() error { return round(r.Time, &latencies) })
	if err != nil {
		return err
	}
	r.reportRate("delivery", "deliveries", latencies.count.Load(), c)
	r.reportLatency("publish to receive", &latencies)
	return nil
}

// publishAtRate publishes at least one frame. It keeps one publish in flight, so a slow
// server lowers the rate. Each payload holds the time since start.
func (r *run) publishAtRate(ctx context.Context, client *clientlib.Client, start time.Time, duration time.Duration) error {
	ticker := time.NewTicker(time.Second / time.Duration(r.Rate))
	defer ticker.Stop()
	frame := clientlib.FrameInput{Stream: r.stream(0), Payload: make([]byte, r.Bytes)}
	for frame.EventType != lastEventType {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return ctx.Err()
		}
		elapsed := time.Since(start)
		binary.BigEndian.PutUint64(frame.Payload, uint64(elapsed))
		if elapsed >= duration {
			frame.EventType = lastEventType
		}
		if err := r.publish(ctx, client, frame); err != nil {
			return err
		}
	}
	return nil
}

// receive records the latency of each frame of one round. The client guarantees that frames
// arrive once and in order unless it reports a gap.
func receive(ctx context.Context, s *clientlib.Subscription, start time.Time, latencies *histogram) error {
	for {
		event, err := s.Next(ctx)
		if err != nil {
			return fmt.Errorf("subscription ended: %w", err)
		}
		switch event := event.(type) {
		case *clientlib.Frame:
			if len(event.Payload) < MinBytes {
				return fmt.Errorf("unexpected frame at %s; only the benchmark may publish to %s*", event.Position, ChannelPrefix)
			}
			latencies.add(time.Since(start) - time.Duration(binary.BigEndian.Uint64(event.Payload)))
			if event.EventType == lastEventType {
				return nil
			}
		case *clientlib.Gap:
			return fmt.Errorf("a subscriber missed frames (%s); lower --rate or --subscribers", event.Reason)
		case *clientlib.Interrupted:
			return fmt.Errorf("subscription interrupted: %w", event.Err)
		}
	}
}
