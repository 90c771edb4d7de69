package clientlib

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

// When the subscription ID counter wraps around, it must skip zero, IDs that are in use,
// and IDs whose unsubscribe request the server has not confirmed yet.
func TestSession_SkipsReservedIDsOnWraparound(t *testing.T) {
	c := New(nil)
	defer c.Close()
	s := newSession(c)
	s.beginCall(new(route))
	subscribe := func() (*member, uint32) {
		m := &member{Subscription: &Subscription{queue: newQueue(1, Position{}), resume: newResumeState(Stream{}, Oldest())}}
		s.members[m] = struct{}{}
		s.enqueueLocked(m)
		return m, s.nextRequest().GetSubscribe().GetSubscriptionId()
	}
	firstMember, firstID := subscribe()
	_, secondID := subscribe()
	s.unsubscribeLocked(firstMember)
	require.Equal(t, firstID, s.nextRequest().GetUnsubscribe().GetSubscriptionId())

	s.lastID = math.MaxUint32
	_, id := subscribe()
	require.NotContains(t, []uint32{0, firstID, secondID}, id)

	s.handleUnsubscribedLocked([]uint32{firstID})
	s.lastID = math.MaxUint32
	_, id = subscribe()
	require.Equal(t, firstID, id, "the ID must be reusable once the server confirms the unsubscribe")
}
