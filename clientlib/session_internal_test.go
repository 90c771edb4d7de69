package clientlib

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSession_SkipsReservedIDsOnWraparound(t *testing.T) {
	c := New(nil)
	defer c.Close()
	s := newSession(c)
	s.beginCall()
	subscribe := func() (*member, uint32) {
		m := &member{Subscription: &Subscription{queue: newQueue(1, Position{}), resume: newResumeState(Stream{}, Oldest())}}
		s.members[m] = struct{}{}
		s.enqueueLocked(m)
		return m, s.nextRequest().GetSubscribe().GetSubscriptionId()
	}
	removed, first := subscribe()
	_, second := subscribe()
	s.unsubscribeLocked(removed)
	require.Equal(t, first, s.nextRequest().GetUnsubscribe().GetSubscriptionId())

	s.lastID = math.MaxUint32
	_, id := subscribe()
	require.NotContains(t, []uint32{0, first, second}, id)

	s.handleUnsubscribedLocked([]uint32{first})
	s.lastID = math.MaxUint32
	_, id = subscribe()
	require.Equal(t, first, id, "the ID is free once the server confirms")
}
