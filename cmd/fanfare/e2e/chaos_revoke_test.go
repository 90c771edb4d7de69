//go:build e2e

package e2e

import (
	"context"
	"slices"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/fanfare-io/fanfare/service/servicetest"
)

// startRevocations keeps revoking users who read busy streams, for the check of the Private guarantee.
func (c *chaosRun) startRevocations() {
	const withoutSession = 0 // the test's Session client drops reports
	// An ephemeral frame can overtake a send, so one publisher must not use both.
	for name, useSend := range map[string]bool{"revoking sql": false, "revoking send": true} {
		c.startPublisher(name, withoutSession, func(p *chaosPublisher, ctx context.Context) error {
			if !p.connect(ctx) {
				return nil
			}
			sleepContext(ctx, p.randomDelay(500*time.Millisecond))
			i := p.rng.IntN(chatStreams)
			p.UseSend = useSend
			frame := p.frame(chaosStream("chat", i), !useSend && i%2 == 0 && p.rng.IntN(3) == 0)
			return p.ignoreTransient(ctx, p.RevokeReader(ctx, p.conn, frame))
		})
	}
}

func (c *chaosRun) checkRevocationCoverage(run servicetest.Run) {
	c.t.Logf("revoked readers: %d", len(run.RevokedReaders))
	assert.True(c.t, slices.ContainsFunc(run.RevokedReaders, func(r servicetest.RevokedReader) bool { return r.Ended }), "no revocation ended a subscription")
}
