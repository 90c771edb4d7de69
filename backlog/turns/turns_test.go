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
		r := Rounds{Token: NewToken(), Go: new(sync.WaitGroup).Go, Collect: func() []func() {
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

func newRounds(token *Token, subscribers int, wake func()) *Rounds {
	return &Rounds{Token: token, Go: new(sync.WaitGroup).Go, Collect: func() []func() { return slices.Repeat([]func(){wake}, subscribers) }}
}

func TestRounds_KeepRunQueueShort(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	for _, streams := range []int{1, 10, 100} {
		synctest.Test(t, func(t *testing.T) {
			var runnable atomic.Int64
			var most int64
			token := NewToken()
			for range streams {
				newRounds(token, 50*Size/streams, func() {
					most = max(most, runnable.Add(1))
					go runnable.Add(-1)
				}).Request(0)
			}
			synctest.Wait()
			require.Less(t, most, int64(8*Size), "%d streams", streams)
		})
	}
}

func TestRounds_HurrySkipsTokenForASecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		token, proceed := NewToken(), make(chan struct{})
		newRounds(token, 1, func() { <-proceed }).Request(0)
		synctest.Wait()
		var woken atomic.Int64
		r := newRounds(token, 1, func() { woken.Add(1) })
		request := func() int64 {
			r.Request(0)
			synctest.Wait()
			return woken.Load()
		}
		require.Zero(t, request())
		r.Hurry()
		synctest.Wait()
		require.EqualValues(t, 2, request())
		time.Sleep(hurryTime)
		require.EqualValues(t, 2, request())
		close(proceed)
		r.Wait(t.Context())
		require.EqualValues(t, 3, woken.Load())
	})
}
