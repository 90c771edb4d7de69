package bench

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// publishLimiter limits how far the publisher can get ahead of the slowest subscriber.
// Each publish call acquires a token, which is returned when all subscribers have received
// the call's frames.
type publishLimiter struct {
	tokens        chan struct{}
	framesPerCall uint64
	// delivered counts the frames that all subscribers have received.
	delivered atomic.Uint64
}

// newPublishLimiter returns a limiter that lets the publisher get maxLead frames ahead.
func newPublishLimiter(maxLead, framesPerCall int) *publishLimiter {
	l := &publishLimiter{tokens: make(chan struct{}, max(1, maxLead/framesPerCall)), framesPerCall: uint64(framesPerCall)}
	for range cap(l.tokens) {
		l.tokens <- struct{}{}
	}
	return l
}

// recordDelivered counts n more delivered frames, and releases a token for each call whose
// frames are now all delivered. It never blocks, because it releases only tokens that were
// acquired.
func (l *publishLimiter) recordDelivered(n uint64) {
	total := l.delivered.Add(n)
	for completedCalls := total/l.framesPerCall - (total-n)/l.framesPerCall; completedCalls > 0; completedCalls-- {
		l.tokens <- struct{}{}
	}
}

func (l *publishLimiter) acquire(ctx context.Context) error {
	select {
	case <-l.tokens:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

const deliveryTimeout = 30 * time.Second

// drain waits until every published frame is delivered. No publish call may be in
// progress.
func (l *publishLimiter) drain(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, deliveryTimeout,
		fmt.Errorf("delivery timed out after frame %d (waited %s)", l.delivered.Load(), deliveryTimeout))
	defer cancel()
	for range cap(l.tokens) {
		if err := l.acquire(ctx); err != nil {
			return err
		}
	}
	for range cap(l.tokens) {
		l.tokens <- struct{}{}
	}
	return nil
}

// publisher publishes frames to the stream that the subscribers in pool are reading.
type publisher struct {
	conn    *load.Conn
	pool    *subscriberPool
	channel string
	payload []byte
	unkeyed bool // omit idempotency keys
	// rate is in calls per second. Zero means as fast as the limiter allows.
	rate int

	mu    sync.Mutex // guards calls
	calls []publishCall
}

// publishCall records a frame's sequence number and the time at which its publish started.
type publishCall struct {
	sequence uint64
	at       time.Time
}

// run publishes for the given duration, waits for delivery, and returns the number of
// frames delivered. It always makes at least one call.
func (p *publisher) run(ctx context.Context, duration time.Duration) (int, error) {
	deliveredBefore := p.pool.limiter.delivered.Load()
	publish := p.publishAtMaxRate
	if p.rate > 0 {
		publish = p.publishAtFixedRate
	}
	err := p.publishAndDrain(ctx, func(ctx context.Context) error { return publish(ctx, duration) })
	return int(p.pool.limiter.delivered.Load() - deliveredBefore), err
}

// publishAndDrain runs publish and waits for delivery. It stops early if the pool fails.
func (p *publisher) publishAndDrain(ctx context.Context, publish func(context.Context) error) error {
	group, ctx := errgroup.WithContext(ctx)
	done := make(chan struct{})
	group.Go(func() error {
		select {
		case err := <-p.pool.failed:
			return err
		case <-done:
			return nil
		}
	})
	group.Go(func() error {
		defer close(done)
		if err := publish(ctx); err != nil {
			return err
		}
		return p.pool.limiter.drain(ctx)
	})
	if err := group.Wait(); err != nil {
		return fmt.Errorf("publish to %d subscriptions: %w", p.pool.size(), err)
	}
	return nil
}

// publishAtMaxRate publishes as fast as the limiter allows.
func (p *publisher) publishAtMaxRate(ctx context.Context, duration time.Duration) error {
	end := time.Now().Add(duration)
	if err := p.publish(ctx, time.Time{}); err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	for range cap(p.pool.limiter.tokens) {
		group.Go(func() error {
			for !time.Now().After(end) {
				if err := p.publish(ctx, time.Time{}); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.Wait()
}

// publishAtFixedRate publishes at p.rate without waiting for earlier responses.
func (p *publisher) publishAtFixedRate(ctx context.Context, duration time.Duration) error {
	interval := time.Second / time.Duration(p.rate)
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	group, ctx := errgroup.WithContext(ctx)
	for range max(1, int(duration/interval)) {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return group.Wait()
		}
		calledAt := time.Now()
		group.Go(func() error { return p.publish(ctx, calledAt) })
	}
	return group.Wait()
}

// publish makes one RPC. If calledAt is nonzero, latency is measured from that time and
// so includes any wait for the limiter.
func (p *publisher) publish(ctx context.Context, calledAt time.Time) error {
	if err := p.pool.limiter.acquire(ctx); err != nil {
		return err
	}
	// Wait for the response even after cancellation. Otherwise the publish could commit
	// after the benchmark has closed its stream, which would reopen the stream.
	ctx, stop := withDelayedCancel(ctx, cancelGracePeriod)
	defer stop()
	if p.pool.limiter.framesPerCall > 1 {
		return p.publishBatch(ctx)
	}
	request, err := proto.Marshal(&fanfarev1.PublishRequest{Frame: p.frame()})
	if err != nil {
		return err
	}
	response, err := p.conn.Call(ctx, fanfarev1.FanfareService_Publish_FullMethodName, request)
	if err != nil {
		return err
	}
	var result fanfarev1.PublishResponse
	if err := proto.Unmarshal(response, &result); err != nil {
		return err
	}
	if !calledAt.IsZero() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.calls = append(p.calls, publishCall{result.GetPosition().GetSequence(), calledAt})
	}
	return nil
}

// withDelayedCancel returns a context that is canceled later than ctx, by the given delay.
func withDelayedCancel(ctx context.Context, delay time.Duration) (context.Context, func()) {
	delayedCtx, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(delay, func() { cancel(context.Cause(ctx)) }) })
	return delayedCtx, func() { stop(); cancel(nil) }
}

func (p *publisher) publishBatch(ctx context.Context) error {
	batch := &fanfarev1.PublishBatchRequest{Frames: make([]*fanfarev1.FrameInput, p.pool.limiter.framesPerCall)}
	for i := range batch.Frames {
		batch.Frames[i] = p.frame()
	}
	request, err := proto.Marshal(batch)
	if err != nil {
		return err
	}
	_, err = p.conn.Call(ctx, fanfarev1.FanfareService_PublishBatch_FullMethodName, request)
	return err
}

func (p *publisher) frame() *fanfarev1.FrameInput {
	return newFrame(p.channel, "0", p.payload, p.unkeyed)
}

// resetCalls discards the recorded call times.
func (p *publisher) resetCalls() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.calls = nil
}

// latencies returns the sorted publish-to-receive times and resets the recorded calls.
func (p *publisher) latencies(startedAt time.Time, recorded []*arrivalLog) ([]time.Duration, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	calledAt := make(map[uint64]time.Duration, len(p.calls))
	for _, c := range p.calls {
		calledAt[c.sequence] = c.at.Sub(startedAt)
	}
	p.calls = nil
	var latencies []time.Duration
	for _, r := range recorded {
		for _, a := range r.entries {
			at, ok := calledAt[a.sequence]
			if !ok {
				return nil, fmt.Errorf("received frame %d, which no publish acknowledged", a.sequence)
			}
			latencies = append(latencies, a.elapsed-at)
		}
	}
	slices.Sort(latencies)
	return latencies, nil
}
