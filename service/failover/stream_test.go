package failover

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

const ackTimeout = 30 * time.Second

// newTestTimer returns an ackTimer and a flag that is set when the timer expires. It
// expires once the client has waited ackTimeout for the server to acknowledge a
// subscription.
func newTestTimer(method string) (*ackTimer, *atomic.Bool) {
	expired := new(atomic.Bool)
	return newAckTimer(method, ackTimeout, func() { expired.Store(true) }), expired
}

func subscribeRequest(id uint32) *fanfarev1.SessionRequest {
	return &fanfarev1.SessionRequest{Request: &fanfarev1.SessionRequest_Subscribe{Subscribe: &fanfarev1.SessionSubscribe{SubscriptionId: id}}}
}

func subscribedResponse(ids ...uint32) *fanfarev1.SessionResponse {
	return &fanfarev1.SessionResponse{SubscriptionIds: ids, Notice: &fanfarev1.SessionResponse_Subscribed{Subscribed: &fanfarev1.Subscribed{}}}
}

// advance advances synctest's clock and waits for expired timers to run.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestAckTimer_CountsOnlyTimeSpentWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		timer, expired := newTestTimer(fanfarev1.FanfareService_Subscribe_FullMethodName)
		advance(10 * ackTimeout)
		timer.setWaiting(true)
		advance(ackTimeout - time.Second)
		timer.setWaiting(false)
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
		timer.setWaiting(true)
		advance(2 * time.Second)
		require.True(t, expired.Load())
	})
}

func TestAckTimer_AnyResponseAcknowledgesSubscribeRPC(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		timer, expired := newTestTimer(fanfarev1.FanfareService_Subscribe_FullMethodName)
		timer.setWaiting(true)
		advance(time.Second)
		timer.setWaiting(false)
		timer.onReceive(&fanfarev1.SubscribeResponse{})
		timer.setWaiting(true)
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
	})
}

func TestAckTimer_TracksEachSessionSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		timer, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
		timer.setWaiting(true)
		advance(10 * ackTimeout) // nothing is pending yet
		timer.onSend(subscribeRequest(1))
		timer.onSend(subscribeRequest(2))
		advance(ackTimeout - time.Second)
		timer.onReceive(subscribedResponse(1))
		timer.onReceive(&fanfarev1.SessionResponse{SubscriptionIds: []uint32{2}, Notice: &fanfarev1.SessionResponse_Heartbeat{}})
		advance(ackTimeout - time.Second)
		require.False(t, expired.Load(), "acknowledging subscription 1 must restart the timeout")
		advance(2 * time.Second)
		require.True(t, expired.Load(), "a Heartbeat notice must not acknowledge subscription 2")
	})
}

func TestAckTimer_EndOfSubscriptionCountsAsAck(t *testing.T) {
	for name, response := range map[string]*fanfarev1.SessionResponse{
		"ended":        {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Ended{Ended: &fanfarev1.Ended{}}},
		"unsubscribed": {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Unsubscribed{Unsubscribed: &fanfarev1.Unsubscribed{}}},
		"closed":       {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Closed{Closed: &fanfarev1.Closed{}}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				timer, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
				timer.onSend(subscribeRequest(1))
				timer.setWaiting(true)
				require.False(t, timer.onReceive(response), "the notice must not be reported as the eviction of a slow subscriber")
				advance(10 * ackTimeout)
				require.False(t, expired.Load())
			})
		})
	}
}

func TestAckTimer_ReportsSlowSubscriberEviction(t *testing.T) {
	timer, _ := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
	ended := &fanfarev1.Ended{Error: &fanfarev1.Error{Reason: fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER}}
	require.True(t, timer.onReceive(&fanfarev1.SessionResponse{SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Ended{Ended: ended}}))
}

func TestAckTimer_IsNilAndDoesNothingForPublishPipeline(t *testing.T) {
	timer, _ := newTestTimer(fanfarev1.FanfareService_PublishPipeline_FullMethodName)
	require.Nil(t, timer)
	timer.onSend(subscribeRequest(1))
	timer.setWaiting(true)
	require.False(t, timer.onReceive(subscribedResponse(1)))
}

// instantAckStream acknowledges subscription 1 before SendMsg returns.
type instantAckStream struct {
	grpc.ClientStream
	acks *ackTimer
}

func (s instantAckStream) SendMsg(any) error {
	s.acks.onReceive(subscribedResponse(1))
	return nil
}

func TestAckTimer_AckBeforeSendReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		timer, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
		timer.setWaiting(true)
		s := &stream{ClientStream: instantAckStream{acks: timer}, acks: timer}
		require.NoError(t, s.SendMsg(subscribeRequest(1)))
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
	})
}
