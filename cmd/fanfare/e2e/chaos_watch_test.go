//go:build e2e

package e2e

import (
	"context"
	"maps"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// startWatchers starts steady, slow and reconnecting watchers, which check that no stream goes backwards.
func (c *chaosRun) startWatchers() map[backlog.Prefix][]*servicetest.Watcher {
	watchers := map[backlog.Prefix][]*servicetest.Watcher{}
	for _, prefix := range []backlog.Prefix{
		{Channel: "chat"}, {Channel: "chat", ScopePrefix: "1"}, {Channel: "closing"}, {Channel: "shrinking"}, {Channel: lifecycleChannel}, {Channel: "finite"},
	} {
		for i, cfg := range []servicetest.WatcherConfig{{}, {ReadDelay: 20 * time.Millisecond}, {ReconnectEvery: 3 * time.Second}} {
			cfg.Prefix, cfg.Client = prefix, func() fanfarev1.FanfareServiceClient { return c.randomReplica().stubs[i%connsPerReplica] }
			watchers[prefix] = append(watchers[prefix], servicetest.StartWatcher(c.t, cfg))
		}
	}
	return watchers
}

// finishWatchers runs after the traffic has stopped, and waits until every watcher equals the store.
func (c *chaosRun) finishWatchers(watchers map[backlog.Prefix][]*servicetest.Watcher) {
	var sets, changes, removals int
	for prefix, group := range watchers {
		var want map[string]servicetest.Head
		require.NoError(c.t, c.callWithRetry("the heads of "+prefix.String(), 0, func(ctx context.Context, client fanfarev1.FanfareServiceClient) (err error) {
			want, err = servicetest.ReplayHeads(ctx, client, prefix)
			return err
		}))
		assert.NotEmpty(c.t, want, prefix)
		for _, w := range group {
			var state servicetest.WatcherState
			err := c.await("a watcher of "+prefix.String(), func() bool {
				state = w.State()
				return state.Live && maps.Equal(want, state.Heads)
			})
			require.Equal(c.t, want, state.Heads, prefix)
			require.NoError(c.t, err)
			sets, changes, removals = sets+state.Sets, changes+state.Changes, removals+state.Removals
		}
	}
	assert.Positive(c.t, removals)
	c.t.Logf("watchers: %d sets, %d changes, %d removals", sets, changes, removals)
}
