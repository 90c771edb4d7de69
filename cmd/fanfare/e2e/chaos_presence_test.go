//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// startPresence starts clients that keep joining one stream, and one that observes its members.
func (c *chaosRun) startPresence() *servicetest.PresenceHistory {
	history := &servicetest.PresenceHistory{Stream: chaosStream("room", 0)}
	c.startPublisher("observer", 0, func(p *chaosPublisher, ctx context.Context) error {
		c.noDataLoss.RLock()
		defer c.noDataLoss.RUnlock()
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		sleepContext(ctx, 200*time.Millisecond)
		return p.ignoreTransient(ctx, history.Observe(ctx, p.Client()))
	})
	for i := range connsPerReplica {
		c.startPublisher("member", i, func(p *chaosPublisher, ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, p.randomDelay(time.Second))
			defer cancel()
			// A few names are on both replicas most of the time. The others return so rarely
			// that they leave in between.
			names := []int{5, 200}[p.rng.IntN(2)]
			call, err := p.Client().Subscribe(ctx, &fanfarev1.SubscribeRequest{
				Channel: history.Stream.Channel, Scope: history.Stream.Scope,
				Join: &fanfarev1.Member{Name: fmt.Sprint(p.rng.IntN(names)), Info: fmt.Sprint(p.rng.IntN(3))},
			})
			for err == nil {
				_, err = call.Recv()
			}
			return p.ignoreTransient(ctx, err)
		})
	}
	return history
}

// finishPresence runs after the traffic has stopped, and waits for a member to leave. A long
// run waits for all of them, which requires the leases of killed replicas to end.
func (c *chaosRun) finishPresence(history *servicetest.PresenceHistory) servicetest.Guarantee {
	saw := func(match func(servicetest.PresenceDiff) bool) bool { return slices.ContainsFunc(history.Diffs, match) }
	require.NoError(c.t, c.await("members to leave", func() bool {
		ctx, cancel := context.WithTimeout(c.ctx, 10*time.Second)
		defer cancel()
		sleepContext(ctx, 200*time.Millisecond)
		if history.Observe(ctx, c.replicas[0].stubs[0]) != nil {
			return false
		}
		if c.length >= chaosRoundLength {
			return len(history.Snapshots[len(history.Snapshots)-1].Members) == 0
		}
		return saw(func(d servicetest.PresenceDiff) bool { return len(d.Left) > 0 })
	}))
	assert.True(c.t, saw(func(d servicetest.PresenceDiff) bool { return len(d.Updated) > 0 }), "no member was updated")
	c.t.Logf("presence: %d snapshots, %d diffs", len(history.Snapshots), len(history.Diffs))
	return servicetest.Presence(history)
}
