package clientlib

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// testEpoch is an arbitrary epoch for the positions in these tests.
const testEpoch = 7

func frameItem(sequence uint64, size int) bufferedEvent {
	p := Position{testEpoch, sequence}
	return bufferedEvent{&Frame{Position: p}, p, size}
}

func drain(q *queue) (events []string) {
	for {
		e, err := q.tryPop()
		if e == nil || err != nil {
			return events
		}
		events = append(events, summarizeItems([]bufferedEvent{{event: e}})...)
	}
}

func TestQueue_CoalescesInterruptions(t *testing.T) {
	interrupted, subscribed, caughtUp := &Interrupted{}, &Subscribed{}, &CaughtUp{}
	ephemeralGap, durableGap := &Gap{Reason: GapEphemeralMaybeMissed}, &Gap{Reason: GapTrimmed}
	for name, test := range map[string]struct {
		events []Event
		want   []string
	}{
		"repeated failures":      {[]Event{interrupted, interrupted, interrupted}, []string{"Interrupted"}},
		"reconnect in between":   {[]Event{interrupted, subscribed, ephemeralGap, caughtUp, interrupted, subscribed}, []string{"Interrupted", "Subscribed"}},
		"frame in between":       {[]Event{interrupted, subscribed, &Frame{}, interrupted}, []string{"Interrupted", "Subscribed", "0-0", "Interrupted"}},
		"durable gap in between": {[]Event{interrupted, subscribed, durableGap, interrupted}, []string{"Interrupted", "Subscribed", "gap TRIMMED", "Interrupted"}},
		"first interruption":     {[]Event{subscribed, caughtUp, interrupted}, []string{"Subscribed", "CaughtUp", "Interrupted"}},
		"earlier frame is kept":  {[]Event{&Frame{}, interrupted, subscribed, interrupted}, []string{"0-0", "Interrupted"}},
	} {
		q := newQueue(100, Position{})
		for _, e := range test.events {
			q.push(bufferedEvent{event: e})
		}
		require.Equal(t, test.want, drain(&q), name)
	}
}

func TestQueue_Backpressure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newQueue(100, Position{})
		pushed := 0
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() {
			for i := uint64(1); ctx.Err() == nil; i++ {
				q.push(frameItem(i, 60))
				pushed++
				q.waitForSpace(ctx)
			}
		}()
		synctest.Wait()
		require.Equal(t, 2, pushed, "the limit may be exceeded by one message")
		e, err := q.pop(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 1, e.(*Frame).Position.Sequence)
		synctest.Wait()
		require.Equal(t, 3, pushed)
		cancel()
		synctest.Wait()
	})
}

func TestQueue_FinishAndAbort(t *testing.T) {
	finishErr, abortErr := errors.New("failed"), errors.New("closed")
	q := newQueue(100, Position{testEpoch, 0})
	q.push(frameItem(1, 1), frameItem(2, 1))
	q.finish(finishErr)
	q.push(frameItem(3, 1))
	for _, want := range []string{"7-1", "7-2", "failed", "failed"} {
		e, err := q.pop(t.Context())
		got := fmt.Sprint(err)
		if err == nil {
			got = e.(*Frame).Position.String()
		}
		require.Equal(t, want, got)
	}
	q.abort(abortErr)
	require.ErrorIs(t, q.err, finishErr, "abort must not replace the error of a queue that is finished and empty")

	// If frames are still queued, abort discards them and replaces the error.
	q = newQueue(100, Position{testEpoch, 0})
	q.push(frameItem(1, 1), frameItem(2, 1))
	_, err := q.pop(t.Context())
	require.NoError(t, err)
	q.finish(finishErr)
	q.abort(abortErr)
	_, err = q.pop(t.Context())
	require.ErrorIs(t, err, abortErr)
	require.Equal(t, Position{testEpoch, 1}, q.consumedPosition())
}

// Credit is the number of bytes that flow control allows the server to send.
func TestQueue_CreditMatchesFreeSpace(t *testing.T) {
	q := newQueue(100, Position{})
	require.Equal(t, 100, q.resetCredit())
	q.push(frameItem(1, 60), frameItem(2, 60)) // 20 bytes over the limit
	require.Zero(t, q.resetCredit())
	for _, want := range []int{40, 60} {
		_, err := q.pop(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, q.collectCredit())
	}
	q.push(bufferedEvent{size: 30, position: Position{testEpoch, 2}}) // a discarded duplicate
	require.True(t, q.creditDue())
	require.Equal(t, 30, q.collectCredit())
}

func TestQueue_WakesAllConsumers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newQueue(1000, Position{})
		const consumers = 3
		var consumed, ended atomic.Int64
		consume := func() {
			if _, err := q.pop(t.Context()); err != nil {
				ended.Add(1)
				return
			}
			consumed.Add(1)
		}
		for range consumers {
			go consume()
		}
		synctest.Wait()
		q.push(frameItem(1, 1), frameItem(2, 1), frameItem(3, 1))
		synctest.Wait()
		require.EqualValues(t, consumers, consumed.Load())
		for range consumers {
			go consume()
		}
		synctest.Wait()
		q.finish(io.EOF)
		synctest.Wait()
		require.EqualValues(t, consumers, ended.Load())
	})
}
