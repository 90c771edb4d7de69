package hub

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/turns"
)

// wakeModes holds the values of Config.maxDirectWakes with which the model and lifecycle tests run.
var wakeModes = map[string]int{"directly": turns.Size, "in turns": -1}

func TestAudience_RoundOutlastsStreamAndDelaysNoOther(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		const size = 3 * turns.Size
		var woken [2]atomic.Int64
		var first []*Subscription
		proceed := make(chan struct{})
		for i := range 2 * size {
			s := fx.subscribe(streamName(i%2), Live())
			s.expectCaughtUpAndIdle()
			s.sub.SetWake(func() {
				if i%2 == 0 {
					<-proceed // stands for a long round
				}
				woken[i%2].Add(1)
			})
			if i%2 == 0 {
				first = append(first, s.sub)
			}
		}
		fx.bus.publish(streamName(0), "a")
		synctest.Wait()
		fx.bus.publish(streamName(1), "b")
		synctest.Wait()
		require.EqualValues(t, size, woken[1].Load())

		fx.bus.close(streamName(0))
		for _, sub := range first[1:] {
			sub.Close()
		}
		close(proceed)
		synctest.Wait()
		require.EqualValues(t, size, woken[0].Load())
	})
}
