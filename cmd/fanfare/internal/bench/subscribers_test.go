package bench

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/cmd/fanfare/internal/bench/load"
)

// fakePool returns a pool that opens no sockets. It has one fake connection for each
// element of subscribers, which gives the number of subscribers on that connection.
func fakePool(limiter *publishLimiter, subscribers ...int) *subscriberPool {
	pool := &subscriberPool{limiter: limiter, ready: make(chan struct{}), failed: make(chan error, 1)}
	for _, n := range subscribers {
		pc := &poolConn{pool: pool, subscribers: make([]subscriber, n)}
		for i := range pc.subscribers {
			pc.subscribers[i].conn = pc
			pc.subscribers[i].Subscribed(0, time.Now())
		}
		pool.conns = append(pool.conns, pc)
	}
	return pool
}

func (s *subscriber) receive(first, last uint64) {
	s.Frames(int(last-first+1), first, last, 100, time.Now())
}

func TestSubscriberPool_WaitsForSlowestSubscriber(t *testing.T) {
	pool := fakePool(newPublishLimiter(10, 1), 2, 1)
	// Take one token per frame, as a publisher would. A token is returned once every
	// subscriber has received the frame.
	for range 3 {
		<-pool.limiter.tokens
	}
	for _, step := range []struct {
		conn, subscriber int
		first, last      uint64 // sequences that the subscriber receives
		wantDelivered    uint64 // frames that all subscribers have received
	}{
		{0, 0, 1, 3, 0},
		{1, 0, 1, 2, 0},
		{0, 1, 1, 1, 1},
		{0, 1, 2, 3, 2},
		{1, 0, 3, 3, 3},
	} {
		pool.conns[step.conn].subscribers[step.subscriber].receive(step.first, step.last)
		require.Equal(t, step.wantDelivered, pool.limiter.delivered.Load())
	}
	require.Len(t, pool.limiter.tokens, 10)
	require.Equal(t, uint64(5), pool.messageCount())
}

func TestSubscriberPool_VerifiesDeliveries(t *testing.T) {
	for _, c := range []struct {
		name string
		do   func(*subscriber)
		want string // part of the error, or "" for none
	}{
		{"in order", func(s *subscriber) { s.receive(1, 2); s.receive(3, 3) }, ""},
		{"skipped frame", func(s *subscriber) { s.receive(1, 1); s.receive(3, 3) }, "frame 3 after frame 1"},
		{"duplicate frame", func(s *subscriber) { s.receive(1, 1); s.receive(1, 1) }, "frame 1 after frame 1"},
		{"gap", func(s *subscriber) { s.Notice(load.Gap, time.Now()) }, "Gap"},
		{"call ends with an error", func(s *subscriber) { s.End(errors.New("slow")) }, "slow"},
		{"call ends with OK", func(s *subscriber) { s.End(nil) }, "EOF"},
		{"closed locally", func(s *subscriber) { s.End(load.ErrClosed) }, ""},
	} {
		pool := fakePool(newPublishLimiter(100, 1), 1)
		for range 10 {
			<-pool.limiter.tokens
		}
		c.do(&pool.conns[0].subscribers[0])
		if c.want == "" {
			require.NoError(t, pool.failure(), c.name)
		} else {
			require.ErrorContains(t, pool.failure(), c.want, c.name)
		}
	}
}

func TestSubscriberPool_VerifiesStalledSubscribers(t *testing.T) {
	pool := fakePool(newPublishLimiter(100, 1), 1)
	pc := pool.conns[0]
	pc.stalled = make([]stalledSubscriber, 1)
	stalled := &pc.stalled[0]
	stalled.conn = pc
	stalled.Subscribed(0, time.Now())
	for range 3 {
		<-pool.limiter.tokens
	}
	pc.subscribers[0].receive(1, 3)
	stalled.Frames(2, 1, 2, 200, time.Now())
	stalled.End(errors.New("write timeout"))
	require.NoError(t, pool.verifyStalled())
	require.NoError(t, pool.failure())
	stalled.Frames(1, 3, 3, 100, time.Now())
	require.Error(t, pool.verifyStalled(), "a subscriber that received every frame must not count as stalled")
	stalled.Frames(1, 5, 5, 100, time.Now())
	require.ErrorContains(t, pool.failure(), "frame 5 after frame 3")
}

func TestPartitionSize_DistributesEvenly(t *testing.T) {
	for n := range 20 {
		for parts := 1; parts < 8; parts++ {
			sum := 0
			for i := range parts {
				sum += partitionSize(n, parts, i)
			}
			require.Equal(t, n, sum)
			require.LessOrEqual(t, partitionSize(n, parts, 0)-partitionSize(n, parts, parts-1), 1)
		}
	}
}

func TestReplayGroup_VerifiesDeliveries(t *testing.T) {
	now := time.Now()
	subscribed := func(m *replayMember) { m.Subscribed(0, now) }
	frames := func(first, last uint64) func(*replayMember) {
		return func(m *replayMember) { m.Frames(int(last-first+1), first, last, 100, now) }
	}
	notice := func(kind load.NoticeKind) func(*replayMember) { return func(m *replayMember) { m.Notice(kind, now) } }
	caughtUp := notice(load.CaughtUp)
	for _, c := range []struct {
		name  string
		calls []func(*replayMember)
		// want is "complete", "waiting" or part of an error.
		want string
	}{
		{"complete", []func(*replayMember){subscribed, frames(1, 2), frames(3, 5), caughtUp}, "complete"},
		{"no CaughtUp", []func(*replayMember){subscribed, frames(1, 5)}, "waiting"},
		{"early CaughtUp", []func(*replayMember){subscribed, frames(1, 4), caughtUp}, "after frame 4 of 5"},
		{"duplicate frame", []func(*replayMember){subscribed, frames(1, 2), frames(2, 5)}, "frame 2 after frame 2"},
		{"skipped frame", []func(*replayMember){subscribed, frames(1, 2), frames(4, 5)}, "frame 4 after frame 2"},
		{"extra frame", []func(*replayMember){subscribed, frames(1, 6)}, "only 5"},
		{"frames before Subscribed", []func(*replayMember){frames(1, 5)}, "before Subscribed"},
		{"wrong start position", []func(*replayMember){func(m *replayMember) { m.Subscribed(2, now) }}, "after frame 2"},
		{"gap", []func(*replayMember){subscribed, notice(load.Gap)}, "Gap"},
		{"call ends with an error", []func(*replayMember){subscribed, func(m *replayMember) { m.End(errors.New("slow")) }}, "slow"},
		{"call ends with OK", []func(*replayMember){subscribed, func(m *replayMember) { m.End(nil) }}, "EOF"},
		{"closed locally", []func(*replayMember){subscribed, func(m *replayMember) { m.End(load.ErrClosed) }}, "waiting"},
	} {
		group := &replayGroup{frames: 5, members: make([]replayMember, 1), done: make(chan struct{}), failed: make(chan error, 1)}
		group.remaining.Store(1)
		m := &group.members[0]
		m.group = group
		for _, call := range c.calls {
			call(m)
		}
		got := "waiting"
		select {
		case err := <-group.failed:
			got = err.Error()
		case <-group.done:
			got = "complete"
		default:
		}
		require.Contains(t, got, c.want, c.name)
	}
}

func TestReplayGroup_TooFewConnections(t *testing.T) {
	_, err := subscribeAll(t.Context(), &Server{Address: "127.0.0.1:1"}, 2, 2*maxCallsPerConnection+1, 0, liveRequests("c", 1))
	assert.ErrorIs(t, err, errTooFewConnections)
}
