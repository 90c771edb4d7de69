package integration

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Polling is off, so each step also shows that it wakes the sequencer.
func TestFeed_Lifecycle(t *testing.T) {
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noOutboxPoll, noPeriodicResync)
		feed := backlog.Feed(testStream.Channel)
		setFeedBacklog := func(frames *uint64) {
			_, err := fx.replicaA.Client.SetPolicy(fx.ctx, &fanfarev1.SetPolicyRequest{
				Policy:     &fanfarev1.Policy{Channel: testStream.Channel, FeedBacklog: frames},
				UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{backlog.FieldFeedBacklog}},
			})
			require.NoError(t, err)
		}
		requireDisabled := func() {
			client := fx.replicaB.Client
			_, sessionErr := fx.trySubscribe(fx.ctx, servicetest.NewSessionClient(client), live(feed))
			_, readErr := client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: feed.Channel, Scope: feed.Scope})
			_, getErr := client.GetStream(fx.ctx, &fanfarev1.GetStreamRequest{Channel: feed.Channel, Scope: feed.Scope})
			for _, err := range []error{fx.subscribeError(live(feed)), sessionErr, readErr, getErr} {
				requireStatus(t, err, codes.InvalidArgument, "INVALID_FIELD")
				require.ErrorContains(t, err, "--feed-backlog")
			}
		}
		requireDisabled()
		setFeedBacklog(new(uint64(10)))
		sub := fx.subscribe(live(feed))
		position := fx.publish(durable(testStream, "x"))
		wantHeaders := map[string]string{backlog.HeaderScope: testStream.Scope, backlog.HeaderPosition: position.String()}
		require.Equal(t, wantHeaders, sub.next(1)[0].GetHeaders())
		require.NoError(t, fx.closeStream(testStream))
		marker := sub.next(1)[0]
		require.Equal(t, backlog.EventSourceClosed, marker.GetEventType())
		require.Equal(t, wantHeaders, marker.GetHeaders())

		setFeedBacklog(nil)
		closed := sub.awaitNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetClosed() != nil })
		requireDisabled()

		fx.publish(durable(testStream, "missed"))
		setFeedBacklog(new(uint64(10)))
		fx.publish(durable(testStream, "y"))
		testenv.Eventually(t, "the feed to reopen", func() bool { return !fx.getStream(feed).GetClosed() })
		resumed := fx.subscribe(&fanfarev1.SubscribeRequest{
			Channel: feed.Channel, Scope: feed.Scope, Start: &fanfarev1.SubscribeRequest_ResumeToken{ResumeToken: closed.GetResumeToken()},
		})
		resumed.awaitGap()
		resumed.requirePayloads("y")
	})
}
