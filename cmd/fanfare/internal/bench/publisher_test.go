package bench

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestPublishLimiter_ReleasesTokenForEachFullyDeliveredCall(t *testing.T) {
	l := newPublishLimiter(512, 64) // 512 frames may be undelivered, which allows 8 publish calls of 64 frames
	require.Equal(t, 8, cap(l.tokens))
	for range 8 {
		<-l.tokens
	}
	for _, step := range []struct {
		deliveredFrames uint64
		wantTokens      int
	}{{63, 0}, {1, 1}, {130, 3}, {61, 3}, {1, 4}, {256, 8}} {
		l.recordDelivered(step.deliveredFrames)
		require.Len(t, l.tokens, step.wantTokens)
	}
}

func TestPublishLimiter_Drain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newPublishLimiter(4, 1)
		<-l.tokens
		<-l.tokens
		startedAt := time.Now()
		time.AfterFunc(time.Second, func() { l.recordDelivered(1) })
		time.AfterFunc(2*time.Second, func() { l.recordDelivered(1) })
		require.NoError(t, l.drain(t.Context()))
		require.Equal(t, 2*time.Second, time.Since(startedAt))
		require.Len(t, l.tokens, 4)
		<-l.tokens
		require.ErrorContains(t, l.drain(t.Context()), "timed out after frame 2")
	})
}

func TestPublisher_StopsWhenSubscriberFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errSubscriber := errors.New("subscriber failed")
		p := &publisher{pool: fakePool(newPublishLimiter(1, 1), 1)}
		time.AfterFunc(time.Second, func() { p.pool.fail(errSubscriber) })
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := p.publishAndDrain(ctx, func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() })
		assert.ErrorIs(t, err, errSubscriber)
	})
}

func TestWithDelayedCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		errInterrupted := errors.New("interrupted")
		ctx, cancel := context.WithCancelCause(t.Context())
		delayedCtx, stop := withDelayedCancel(ctx, time.Second)
		defer stop()
		cancel(errInterrupted)
		startedAt := time.Now()
		<-delayedCtx.Done()
		require.Equal(t, time.Second, time.Since(startedAt))
		require.ErrorIs(t, context.Cause(delayedCtx), errInterrupted)
	})
}

func TestPublisher_Latencies(t *testing.T) {
	startedAt := time.Now()
	p := &publisher{calls: []publishCall{{8, startedAt.Add(20 * time.Millisecond)}, {7, startedAt.Add(10 * time.Millisecond)}}}
	recordedArrivals := []*arrivalLog{
		{entries: []arrival{{7, 15 * time.Millisecond}, {8, 21 * time.Millisecond}}},
		{entries: []arrival{{7, 12 * time.Millisecond}}},
	}
	latencies, err := p.latencies(startedAt, recordedArrivals)
	require.NoError(t, err)
	require.Equal(t, []time.Duration{time.Millisecond, 2 * time.Millisecond, 5 * time.Millisecond}, latencies)
	_, err = p.latencies(startedAt, recordedArrivals)
	require.Error(t, err, "latencies must clear p.calls, so calling it again must fail")
}
