package service

import (
	"container/list"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// member is one subscription in a session. The session's mutex guards all fields except
// queued.
type member struct {
	session *session
	sub     *hub.Subscription
	id      uint32
	log     *subscriptionlog.Entry
	// membership is nil unless the subscriber joins the stream.
	membership *presence.Membership
	// encodedID is appended to each of the member's responses; see encodeSubscriptionID.
	encodedID []byte
	// account is the quota that the member counts against, even if the session later
	// switches to another token.
	account *limits.Account
	// If flowControlled is true, credit is the number of bytes that the client has agreed to
	// receive, and frames are sent only while credit is positive. A message larger than the
	// remaining credit is still sent, so credit can become negative.
	credit         int64
	flowControlled bool
	// removed is true once the subscription has ended. Changing it also needs memberQueue.mu.
	removed bool
	// statusVersion tracks whether the member may need its own Status notice, because it
	// subscribed after the session last broadcast a Status. In that case, statusVersion equals
	// session.statusVersion. Once the member has been sent a Status, the values differ.
	statusVersion uint32
	// queued is the member's place in session.ready, or nil. memberQueue.mu guards it.
	queued *list.Element
}

// encodeSubscriptionID returns id as an encoded SessionResponse.subscription_ids field.
func encodeSubscriptionID(id uint32) []byte {
	b, _ := proto.Marshal(&fanfarev1.SessionResponse{SubscriptionIds: []uint32{id}}) // integers always encode
	return b
}

// wake schedules the member to be polled. The hub calls it when there is something to
// deliver.
func (m *member) wake() {
	m.session.ready.push(m)
	m.session.wake()
}

func (m *member) nextDelivery() (hub.Delivery, bool, error) {
	if confirmed, err := m.membership.Status(); !confirmed {
		return hub.Delivery{}, false, err
	}
	return tryNext(m.sub, m.session.paused || m.flowControlled && m.credit <= 0)
}

// removeMemberLocked ends m's subscription without notifying the client. cause is nil if the
// stream has ended.
func (s *session) removeMemberLocked(m *member, cause error) {
	endLogEntry(m.log, cause)
	s.ready.remove(m)
	m.sub.Close()
	m.membership.Leave()
	s.members.remove(m.id)
	s.server.usedSlots.Add(-1)
	m.account.Release(limits.QuotaSubscriptions)
	// Discard m's unsent delivery, unless it is a broadcast that the other members must still
	// receive.
	if s.current.member == m && !s.current.broadcast {
		s.current = memberDelivery{}
	}
}

// failMemberLocked ends m's subscription and queues an Ended notice for it.
func (s *session) failMemberLocked(m *member, err error) {
	rpcErr := subscriptionError(m.sub, err)
	s.removeMemberLocked(m, rpcErr)
	s.queueEndedLocked(rpcErr, m.id)
}

// memberQueue is a round-robin queue of the members that may have a delivery. It is safe for
// concurrent use.
type memberQueue struct {
	mu      sync.Mutex
	members list.List
}

// push appends m, unless it is already queued or has ended.
func (q *memberQueue) push(m *member) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if m.queued == nil && !m.removed {
		m.queued = q.members.PushBack(m)
	}
}

// pop returns the next member, or nil if the queue is empty.
func (q *memberQueue) pop() *member {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.members.Len() == 0 {
		return nil
	}
	m := q.members.Remove(q.members.Front()).(*member)
	m.queued = nil
	return m
}

// remove marks m as removed and drops it at once. A client can keep the session from ever
// calling pop, because control responses go first.
func (q *memberQueue) remove(m *member) {
	q.mu.Lock()
	defer q.mu.Unlock()
	m.removed = true
	if m.queued != nil {
		q.members.Remove(m.queued)
		m.queued = nil
	}
}
