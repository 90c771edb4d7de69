package integration

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// In every round, the stalled subscribers fill the connection's flow-control window and
// fall so far behind that their next frames are no longer in the server's memory. They must
// catch up from the store without affecting the active subscribers on the same connection.
func TestStalledSubscriber_DoesNotBlockConnection(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), smallTail)
	client := dial(t, fx.replicaB.Addr, grpc.WithStaticConnWindowSize(64<<10))
	active := fx.subscribeN(client, testenv.Scale(4, 200), fromOldest(testStream))
	stalled := fx.subscribeN(client, testenv.Scale(2, 100), fromOldest(testStream))
	for range testenv.Scale(2, 20) {
		const frames = 120
		last := fx.publishN(testStream, frames, 4000)[frames-1]
		concurrently(t, len(active), func(i int) error { return active[i].skipTo(last.Sequence) })
		concurrently(t, len(stalled), func(i int) error { return stalled[i].skipTo(last.Sequence) })
	}
	fx.publishAndExpectMarker(testStream, slices.Concat(active, stalled)...)
	require.Positive(t, fx.replicaB.Hub.Stats().Pages, "the stalled subscribers must have caught up from the store")
}

func TestStalledSubscriber_EvictedAfterWriteTimeout(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), smallTail, shortWriteTimeout)
	client := dial(t, fx.replicaB.Addr)
	active, stalled := fx.subscribeVia(client, live(testStream)), fx.subscribeN(client, testenv.Scale(3, 100), live(testStream))
	const frames = 150
	activeDone := async(func() error { return active.skipTo(frames) })
	fx.publishN(testStream, frames, 4000)
	require.NoError(t, <-activeDone)
	fx.awaitSubscribers(1)
	fx.publishAndExpectMarker(testStream, active)
	for _, sub := range stalled {
		sub.requireEvicted()
		require.NoError(t, fx.resume(testStream, sub.position).skipTo(frames))
	}
}

// Ephemeral frames cannot be read back from the store. If they are dropped from memory
// before a slow subscriber has read them, the subscriber must get an error instead of
// silently missing frames.
func TestStalledSubscriber_EvictedWhenEphemeralFramesExpire(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), smallTail)
	fx.publish(durable(testStream, "first"))
	client := dial(t, fx.replicaB.Addr, grpc.WithStaticConnWindowSize(64<<10))
	active, stalled := fx.subscribeVia(client, live(testStream)), fx.subscribeVia(client, live(testStream))
	for i := range 70 {
		fx.publish(ephemeral(testStream, paddedNumber(i, 16_000)))
		active.requirePayloads(strconv.Itoa(i))
	}
	stalled.requireEvicted()
	require.NotEmpty(t, stalled.frames)
	require.Equal(t, makeSlice(len(stalled.frames), strconv.Itoa), payloads(stalled.frames))
	fx.publishAndExpectMarker(testStream, active, fx.resume(testStream, stalled.position))
}

func TestStalledSubscriber_RemovedOnConnectionReset(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	active := fx.subscribe(live(testStream))
	for round := range testenv.Scale(4, 100) {
		client := dial(t, fx.replicaB.Addr)
		fx.subscribeN(client, 3, live(testStream))
		const frames = 60
		fx.publishAll(makeSlice(frames, func(i int) *fanfarev1.FrameInput {
			frame := durable(testStream, paddedNumber(i, 8000))
			frame.Ephemeral = round%2 == 1
			return frame
		})...)
		active.requirePayloads(makeSlice(frames, strconv.Itoa)...)
		client.reset()
		fx.awaitSubscribers(1)
	}
}

func shortUnreadTimeout(c *servicetest.Config) { c.Service.UnreadTimeout = 2 * time.Second }

// When a client stops reading, the call's final status cannot be sent, because it is queued
// behind the unread frames. Keepalive does not help, because the client still acknowledges
// pings. The server can release the call only by closing the connection.
func TestStalledConnection_IsClosed(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), shortWriteTimeout, shortUnreadTimeout)
	const calls, frames = 5, 100
	stalled, active := dialRaw(t, fx.replicaB.Addr), fx.subscribe(live(testStream))
	stalled.startCalls(calls, fanfarev1.FanfareService_Subscribe_FullMethodName, fromOldest(testStream))
	fx.awaitSubscribers(calls + 1)
	fx.publishN(testStream, frames, 4000)
	active.requireSequences(1, frames)
	stalled.awaitClosed()
	fx.awaitSubscribers(1)
	fx.publishAndExpectMarker(testStream, active)
}

// After a call ends, the gRPC transport still holds the frames that the client has not
// read. The call must count toward MaxSubscriptions until that memory is released.
func TestUnreadCalls_CountTowardMaxSubscriptions(t *testing.T) {
	parallel(t)
	const limit = 5
	fx := newFixture(t, postgres(t), shortWriteTimeout, maxSubscriptions(limit))
	fx.publishN(testStream, 2, 100_000) // larger than the HTTP/2 stream window, so never fully sent
	client := dial(t, fx.replicaB.Addr)
	fx.subscribeN(client, limit, fromOldest(testStream))
	fx.awaitSubscribers(0)
	requireLimitReached(t, fx.subscribeError(live(testStream)))
	require.NoError(t, client.Close())
	fx.requireFreeSlots(limit)
}

// The server closes a connection that has more than 100 ended calls with unread responses,
// even if the client is still reading another call on that connection.
func TestUnreadCalls_LimitedPerConnection(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), shortWriteTimeout, shortUnreadTimeout)
	fx.publishN(testStream, 2, 100_000) // larger than the HTTP/2 stream window, so never fully sent
	stopPublishing := repeatInBackground(t, 50*time.Millisecond, func() error { return fx.tryPublish(durable(otherStream, "x")) })
	defer stopPublishing()
	connect := func(unreadCalls int) (activeCallEnded <-chan error) {
		client := dial(t, fx.replicaB.Addr)
		activeCallEnded = async(fx.subscribeVia(client, live(otherStream)).readToEnd)
		fx.subscribeN(client, unreadCalls, fromOldest(testStream))
		return activeCallEnded
	}
	belowLimitEnded, aboveLimitEnded := connect(3), connect(110)
	requireCode(t, <-aboveLimitEnded, codes.Unavailable)
	fx.awaitSubscribers(1)
	time.Sleep(2 * time.Second) // wait for one more UnreadTimeout
	require.Empty(t, belowLimitEnded, "the connection below the limit must stay open")
}
