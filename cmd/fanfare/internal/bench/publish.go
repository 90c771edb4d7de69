package bench

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/fanfare-io/fanfare/clientlib"
)

// measurePublish keeps one publish in flight for each caller.
func (r *run) measurePublish(ctx context.Context) error {
	clients, err := r.connect(ctx, min(r.Connections, r.Callers))
	if err != nil {
		return err
	}
	r.publishedStreams = r.Streams
	r.Progress("warming up")
	if err := r.runCallers(ctx, clients, r.Time/4, new(histogram)); err != nil {
		return err
	}
	var latencies histogram
	c, err := r.measureCost(func() error { return r.runCallers(ctx, clients, r.Time, &latencies) })
	if err != nil {
		return err
	}
	r.reportRate("publish", "publishes", latencies.count.Load(), c)
	r.reportLatency("publish latency", &latencies)
	return nil
}

// runCallers publishes to the streams round-robin. Each caller publishes at least once.
func (r *run) runCallers(ctx context.Context, clients []*clientlib.Client, duration time.Duration, latencies *histogram) error {
	payload := make([]byte, r.Bytes)
	deadline := time.Now().Add(duration)
	group, ctx := errgroup.WithContext(ctx)
	for caller := range r.Callers {
		group.Go(func() error {
			for i := caller; ctx.Err() == nil; i += r.Callers {
				start := time.Now()
				if err := r.publish(ctx, clients[caller%len(clients)], clientlib.FrameInput{Stream: r.stream(i % r.Streams), Payload: payload}); err != nil {
					return err
				}
				latencies.add(time.Since(start))
				if time.Now().After(deadline) {
					return nil
				}
			}
			return ctx.Err()
		})
	}
	return group.Wait()
}

func (r *run) publish(ctx context.Context, client *clientlib.Client, frame clientlib.FrameInput) error {
	ctx, cancel := r.callContext(ctx)
	defer cancel()
	if _, err := client.Publish(ctx, frame); err != nil {
		return fmt.Errorf("publish: %w", err)
	}
	return nil
}

// Limits for each batch that fill publishes. Both are below the server's limits.
const (
	batchFrames = 500
	batchBytes  = 2 << 20
)

// fill publishes r.Frames frames to each stream.
func (r *run) fill(ctx context.Context) error {
	r.Progress("filling the backlog")
	clients, err := r.connect(ctx, 1)
	if err != nil {
		return err
	}
	r.publishedStreams = r.Streams
	payload := make([]byte, r.Bytes)
	batchSize := max(1, min(batchFrames, batchBytes/r.Bytes))
	for start, total := 0, r.Streams*r.Frames; start < total; start += batchSize {
		batch := make([]clientlib.FrameInput, min(batchSize, total-start))
		for i := range batch {
			batch[i] = clientlib.FrameInput{Stream: r.stream((start + i) / r.Frames), Payload: payload}
		}
		callCtx, cancel := r.callContext(ctx)
		_, err := clients[0].PublishBatch(callCtx, batch)
		cancel()
		if err != nil {
			return fmt.Errorf("fill the backlog: %w", err)
		}
	}
	return nil
}
