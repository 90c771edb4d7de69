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

// newTestTimer returns an ackTimer and a flag that is set when it expires.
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
		a, expired := newTestTimer(fanfarev1.FanfareService_Subscribe_FullMethodName)
		advance(10 * ackTimeout)
		a.setWaiting(true)
		advance(ackTimeout - time.Second)
		a.setWaiting(false)
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
		a.setWaiting(true)
		advance(2 * time.Second)
		require.True(t, expired.Load())
	})
}

func TestAckTimer_AnyResponseAcksSubscribe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, expired := newTestTimer(fanfarev1.FanfareService_Subscribe_FullMethodName)
		a.setWaiting(true)
		advance(time.Second)
		a.setWaiting(false)
		a.onReceive(&fanfarev1.SubscribeResponse{})
		a.setWaiting(true)
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
	})
}

func TestAckTimer_TracksEachSessionSubscription(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
		a.setWaiting(true)
		advance(10 * ackTimeout) // nothing is pending yet
		a.onSend(subscribeRequest(1))
		a.onSend(subscribeRequest(2))
		advance(ackTimeout - time.Second)
		a.onReceive(subscribedResponse(1))
		a.onReceive(&fanfarev1.SessionResponse{SubscriptionIds: []uint32{2}, Notice: &fanfarev1.SessionResponse_Progress{}})
		advance(ackTimeout - time.Second)
		require.False(t, expired.Load(), "an ack restarts the timeout")
		advance(2 * time.Second)
		require.True(t, expired.Load(), "Progress is not an ack")
	})
}

func TestAckTimer_FinalNoticesAreAcks(t *testing.T) {
	for name, response := range map[string]*fanfarev1.SessionResponse{
		"ended":        {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Ended{Ended: &fanfarev1.Ended{}}},
		"unsubscribed": {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Unsubscribed{Unsubscribed: &fanfarev1.Unsubscribed{}}},
		"closed":       {SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Closed{Closed: &fanfarev1.Closed{}}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				a, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
				a.onSend(subscribeRequest(1))
				a.setWaiting(true)
				require.False(t, a.onReceive(response))
				advance(10 * ackTimeout)
				require.False(t, expired.Load())
			})
		})
	}
}

func TestAckTimer_ReportsEviction(t *testing.T) {
	a, _ := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
	ended := &fanfarev1.Ended{Error: &fanfarev1.Error{Reason: fanfarev1.ErrorReason_ERROR_REASON_SLOW_SUBSCRIBER}}
	require.True(t, a.onReceive(&fanfarev1.SessionResponse{SubscriptionIds: []uint32{1}, Notice: &fanfarev1.SessionResponse_Ended{Ended: ended}}))
}

func TestAckTimer_NilForOtherMethods(t *testing.T) {
	a, _ := newTestTimer(fanfarev1.FanfareService_PublishStream_FullMethodName)
	require.Nil(t, a)
	a.onSend(subscribeRequest(1))
	a.setWaiting(true)
	require.False(t, a.onReceive(subscribedResponse(1)))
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
		a, expired := newTestTimer(fanfarev1.FanfareService_Session_FullMethodName)
		a.setWaiting(true)
		s := &stream{ClientStream: instantAckStream{acks: a}, acks: a}
		require.NoError(t, s.SendMsg(subscribeRequest(1)))
		advance(10 * ackTimeout)
		require.False(t, expired.Load())
	})
}
