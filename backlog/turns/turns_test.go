package turns

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestRounds_RequestsDuringRoundShareTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rounds, proceed := 0, make(chan struct{})
		r := Rounds{Go: new(sync.WaitGroup).Go, Collect: func() []func() {
			rounds++
			return []func(){func() { <-proceed }}
		}}
		r.Wait(t.Context())
		require.False(t, r.Request(0.2))
		synctest.Wait()
		require.False(t, r.Request(0.2), "the count restarts with each round")
		require.True(t, r.Request(0.1))

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		r.Wait(ctx)
		require.Error(t, ctx.Err(), "Wait returned during a round")
		close(proceed)
		r.Wait(t.Context())
		require.Equal(t, 2, rounds)
	})
}

func TestRounds_KeepRunQueueShortUnlessHurried(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	synctest.Test(t, func(t *testing.T) {
		const subscribers = 50 * Size
		var runnable atomic.Int64
		var most int64
		wake := func() {
			most = max(most, runnable.Add(1))
			go runnable.Add(-1)
		}
		r := Rounds{Go: new(sync.WaitGroup).Go, Collect: func() []func() { return slices.Repeat([]func(){wake}, subscribers) }}
		r.Hurry()
		require.Equal(t, subscribers, r.turnSize(subscribers))
		time.Sleep(hurryTime)
		r.Request(0)
		r.Wait(t.Context())
		require.Less(t, most, int64(8*Size))
	})
}
