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

// causeRequiredEvents runs before the first round of faults. checkCoverage requires a chaos
// run to produce certain events and publish outcomes. Random faults produce some of these
// only by chance, so causeRequiredEvents causes them deliberately. The other required
// events come from closeStream, closeWhileHealthy, shrinkBacklog, publishFiniteStream and
// resumeAcrossCloses.
func (c *chaosRun) causeRequiredEvents() {
	ctx, cancel := context.WithTimeout(c.ctx, chaosTimeout)
	defer cancel()
	// awaitRecovery publishes marker frames and waits for the subscribers (followers) to
	// receive them. Wait for the subscriptions first, because a subscriber that starts
	// without replay would miss a marker published earlier.
	for _, f := range c.followers {
		require.NoError(c.t, f.AwaitSubscribed(ctx))
	}
	require.NoError(c.t, c.awaitRecovery("start"))
	c.recordMemory()
	replica, stream := c.replicas[0], chaosStream("chat", 0)
	p := c.newPublisher("coverage", 0)
	p.Client = func() fanfarev1.FanfareServiceClient { return replica.stubs[0] }

	require.True(c.t, p.connect(ctx))
	defer p.disconnect()
	sender := c.newPublisher("coverage", 1)
	sender.UseSend = true
	for _, publisher := range []*chaosPublisher{p, sender} {
		for _, commit := range []bool{false, true} {
			require.NoError(c.t, publisher.PublishInTransaction(ctx, p.conn, []*fanfarev1.FrameInput{publisher.frame(stream, false)}, 0, commit))
		}
	}
	c.awaitPublishCode(p, true, codes.OK)
	c.causeEphemeralGap(ctx, c.followerOf(stream, "steady"))
	c.causeUnknownOutcome(ctx, p, replica, false)
	c.causeUnknownOutcome(ctx, p, replica, true)

	// A replica that cannot reach the database rejects publishes.
	replica.poolProxy.Refuse()
	defer replica.poolProxy.Restore()
	replica.poolProxy.Cut()
	c.awaitPublishCode(p, false, codes.Unavailable)
	c.awaitPublishCode(p, true, codes.Unavailable)
}

// awaitPublishCode publishes new frames until the server responds with the given code.
func (c *chaosRun) awaitPublishCode(p *chaosPublisher, ephemeral bool, code codes.Code) {
	require.NoError(c.t, c.await("a publish with the code "+code.String(), func() bool {
		_, err := p.Publish(c.ctx, p.frame(chaosStream("chat", 0), ephemeral))
		fromServer := err == nil || len(status.Convert(err).Details()) > 0
		return fromServer && status.Code(err) == code
	}))
}

// causeEphemeralGap kills the replicas' LISTEN connections while the subscriber f is
// receiving ephemeral frames, and waits for f to receive a gap. The rounds of random
// faults cannot guarantee this gap: a subscription gets it only by staying open
// throughout the outage, and another fault may end every subscription first.
func (c *chaosRun) causeEphemeralGap(ctx context.Context, f *chaosFollower) {
	awaitFrame := f.Expect("an ephemeral frame", func(e servicetest.Event) bool { return e.Kind == servicetest.EventEphemeral })
	require.NoError(c.t, awaitFrame(ctx))
	awaitGap := f.Expect("an ephemeral gap", func(e servicetest.Event) bool {
		return e.Kind == servicetest.EventGap && e.Reason == fanfarev1.GapReason_GAP_REASON_EPHEMERAL_MAYBE_MISSED
	})
	_, err := c.db.KillBackends(ctx, "^fanfare-listen/")
	require.NoError(c.t, err)
	require.NoError(c.t, awaitGap(ctx))
}

// causeUnknownOutcome publishes to r and cancels the call while the proxy holds the response.
func (c *chaosRun) causeUnknownOutcome(ctx context.Context, p *chaosPublisher, r *chaosReplica, ephemeral bool) {
	f := p.frame(chaosStream("chat", 0), ephemeral)
	// The proxy recognizes the request by its payload. Remove the padding, because a long
	// payload would be split across HTTP/2 frames and would not match.
	f.Payload = bytes.TrimRight(f.Payload, "x")
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	requestSent := r.clientProxy.HoldReply(string(f.GetPayload()))
	defer r.clientProxy.Restore()
	go func() {
		select {
		case <-requestSent:
			cancel()
		case <-ctx.Done():
		}
	}()
	_, err := p.Publish(ctx, f)
	require.Equal(c.t, codes.Canceled, status.Code(err), err)
}
