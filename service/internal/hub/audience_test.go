package hub

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/turns"
)

// wakeModes holds the values of Config.maxDirectWakes with which the model and lifecycle tests run.
var wakeModes = map[string]int{"directly": turns.Size, "in turns": -1}

// addAudience adds idle subscriptions that call wake.
func (fx *fixture) addAudience(name backlog.StreamName, size int, wake func()) (subs []*Subscription) {
	for range size {
		s := fx.subscribe(name, Live())
		s.expectCaughtUpAndIdle()
		s.sub.SetWake(wake)
		subs = append(subs, s.sub)
	}
	return subs
}

func TestAudience_RoundOutlastsStream(t *testing.T) {
	withHub(t, Config{}, func(t *testing.T, fx *fixture) {
		const size = 3 * turns.Size
		var woken atomic.Int64
		proceed := make(chan struct{})
		subs := fx.addAudience(ordersStream, size, func() {
			<-proceed // stands for a long round
			woken.Add(1)
		})
		fx.bus.publish(ordersStream, "a")
		synctest.Wait()
		fx.bus.close(ordersStream)
		for _, sub := range subs[1:] {
			sub.Close()
		}
		close(proceed)
		synctest.Wait()
		require.EqualValues(t, size, woken.Load())
	})
}

func TestAudience_WaitsForAnotherStreamsTurn(t *testing.T) {
	const large = turns.MaxDirect + 1
	for name, tt := range map[string]struct {
		size    int
		publish func(fx *fixture, name backlog.StreamName, from, n int)
		frames  int
		waits   bool
	}{
		"small audience":            {turns.MaxDirect, (*fixture).publishDurables, 1, false},
		"burst of durable frames":   {large, (*fixture).publishDurables, 50, true},
		"few ephemeral frames":      {large, (*fixture).publishEphemerals, 10, true},
		"burst of ephemeral frames": {large, (*fixture).publishEphemerals, 50, false},
	} {
		t.Run(name, func(t *testing.T) {
			withHub(t, Config{TailFrames: 100}, func(t *testing.T, fx *fixture) {
				var woken atomic.Int64
				proceed := make(chan struct{})
				fx.bus.publish(streamName(1), "first")
				fx.addAudience(streamName(0), large, func() { <-proceed })
				fx.addAudience(streamName(1), tt.size, func() { woken.Add(1) })
				fx.bus.publish(streamName(0), "a")
				synctest.Wait()
				tt.publish(fx, streamName(1), 0, tt.frames)
				synctest.Wait()
				assert.Equal(t, tt.waits, woken.Load() == 0)
				close(proceed)
				synctest.Wait()
				require.EqualValues(t, tt.size, woken.Load())
			})
		})
	}
}
