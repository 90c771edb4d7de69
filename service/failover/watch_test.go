package failover_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// watch returns a function that waits until the worker's live map has a frame.
func (w *worker) watch() (awaitSequence func(uint64)) {
	watcher := servicetest.StartWatcher(w.t, servicetest.WatcherConfig{Prefix: backlog.Prefix{Channel: "c"}, Client: func() fanfarev1.FanfareServiceClient { return w }})
	return func(sequence uint64) {
		testenv.Eventually(w.t, "a current map", func() bool {
			state := watcher.State()
			return state.Live && state.Heads[""].Position.Sequence == sequence
		})
	}
}

func TestConn_WatchLeavesHubAndReturns(t *testing.T) {
	fx := newFixture(t)
	hub, w := fx.startHub(), fx.newWorker(failover.Config{})
	w.publish("a")
	awaitSequence := w.watch()
	awaitSequence(1)
	require.Equal(t, 1, hub.Server.Watches().Stats().Watchers)

	require.NoError(t, hub.crash())
	w.requireFailover(failover.Lost)
	w.publish("b")
	awaitSequence(2)

	hub = fx.startHub()
	w.returnToHub()
	w.publish("c")
	awaitSequence(3)
	require.Equal(t, 1, hub.Server.Watches().Stats().Watchers)
}

func TestConn_AckTimeoutOnWatchFailsOver(t *testing.T) {
	fx := newFixture(t)
	fx.startHungHub(nil)
	w := fx.newWorker(failover.Config{AckTimeout: 100 * time.Millisecond})
	w.watch()(0)
	require.False(t, w.UsesHub())
}
