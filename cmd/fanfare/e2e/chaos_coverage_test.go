//go:build e2e

package e2e

import (
	"bytes"
	"context"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
)

// ensureCoverage causes the events and publish outcomes that checkCoverage requires and
// that overlapping faults produce only by chance. It runs before the first round. The other
// events are awaited by closeStream, closeWhileHealthy, shrinkBacklog and publishFiniteStream.
func (c *campaign) ensureCoverage() {
	require.NoError(c.t, c.awaitRecovery("start"))
	c.recordMemory()
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	r, s := c.replicas[0], chaosStream("chat", 0)
	p := c.newPublisher("coverage", 0)
	p.Client = func() fanfarev1.FanfareServiceClient { return r.stubs[0] }

	require.True(c.t, p.connect(ctx))
	defer p.disconnect()
	// Sends need their own publisher, because direct publishes may overtake them.
	sender := c.newPublisher("coverage", 1)
	sender.UseSend = true
	for _, q := range []*chaosPublisher{p, sender} {
		for _, commit := range []bool{false, true} {
			require.NoError(c.t, q.PublishInTransaction(ctx, p.conn, []*fanfarev1.FrameInput{q.frame(s, false)}, 0, commit))
		}
	}
	c.awaitPublishCode(p, true, codes.OK)
	c.causeEphemeralGap(ctx, c.followerOf(s, "steady"))
	c.causeUnknownOutcome(ctx, p, r, false)
	c.causeUnknownOutcome(ctx, p, r, true)

	// A replica that cannot reach the database rejects publishes.
	r.pool.Refuse()
	defer r.pool.Restore()
	r.pool.Cut()
	c.awaitPublishCode(p, false, codes.Unavailable)
	c.awaitPublishCode(p, true, codes.Unavailable)
}

// awaitPublishCode publishes new frames until the server responds with the given code.
func (c *campaign) awaitPublishCode(p *chaosPublisher, ephemeral bool, code codes.Code) {
	require.NoError(c.t, c.await("a publish with the code "+code.String(), func() bool {
		_, err := p.Publish(c.ctx, p.frame(chaosStream("chat", 0), ephemeral))
		fromServer := err == nil || len(status.Convert(err).Details()) > 0
		return fromServer && status.Code(err) == code
	}))
}

// causeEphemeralGap kills the listeners while f is receiving ephemeral frames. Only a
// subscription that outlasts the outage gets the gap, and in a round, other faults may end
// every subscription first.
func (c *campaign) causeEphemeralGap(ctx context.Context, f *chaosFollower) {
	received := f.Expect("an ephemeral frame", func(e servicetest.Event) bool { return e.Kind == servicetest.EventEphemeral })
	require.NoError(c.t, received(ctx))
	gap := f.Expect("an ephemeral gap", func(e servicetest.Event) bool {
		return e.Kind == servicetest.EventGap && e.Reason == fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
	})
	_, err := c.db.KillBackends(ctx, "^fanfare-listen/")
	require.NoError(c.t, err)
	require.NoError(c.t, gap(ctx))
}

// causeUnknownOutcome publishes to r and cancels the call while the proxy holds the response.
func (c *campaign) causeUnknownOutcome(ctx context.Context, p *chaosPublisher, r *chaosReplica, ephemeral bool) {
	f := p.frame(chaosStream("chat", 0), ephemeral)
	f.Payload = bytes.TrimRight(f.Payload, "x") // a long trigger would span HTTP/2 frames
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	sent := r.clients.HoldReply(string(f.GetPayload()))
	defer r.clients.Restore()
	go func() {
		select {
		case <-sent:
			cancel()
		case <-ctx.Done():
		}
	}()
	_, err := p.Publish(ctx, f)
	require.Equal(c.t, codes.Canceled, status.Code(err), err)
}
