package service

import (
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// member is one subscription in a session. A session is a gRPC call that carries many
// subscriptions.
type member struct {
	id uint32
	// index is the member's position in group.members.
	index int32
	group *subscriptionGroup
	// account is the quota that the member counts against, even if the session later
	// switches to another token.
	account *limits.Account
	// If flowControlled is true, credit is the number of bytes that the client has agreed to
	// receive, and frames are sent only while credit is positive. A message larger than the
	// remaining credit is still sent, so credit can become negative.
	flowControlled bool
	credit         int64
}

func (m *member) hasCredit() bool { return !m.flowControlled || m.credit > 0 }

// subscriptionGroup holds the members of a session that are at the same position in the
// same stream. They share one hub subscription, so each message is sent once for all of
// them.
//
// Each member starts in its own group, which merges into another when it reaches the
// same position. Members that run out of credit split off into a paused group. The
// session's mutex guards all fields except queued.
type subscriptionGroup struct {
	session *session
	sub     *hub.Subscription
	// members has at most maxIDsPerMessage entries. It is empty once the group has ended
	// or merged into another.
	members []*member
	// statusVersion tracks whether the group may need its own Status notice, because a member
	// subscribed after the session last broadcast a Status. In that case, statusVersion equals
	// session.statusVersion. Once the group has been sent a Status, the values differ.
	statusVersion uint32
	// paused is true if no member has credit. Otherwise, all members have credit.
	paused bool
	// joinable is true if other groups may merge into this group. Each stream has at most one
	// such group, which is stored in session.joinable.
	joinable bool
	// queued is true while the group is in session.ready.
	queued atomic.Bool
}

// newGroupLocked creates a group served by sub. The caller must set paused and then wake
// the group.
func (s *session) newGroupLocked(sub *hub.Subscription, members ...*member) *subscriptionGroup {
	g := &subscriptionGroup{session: s, sub: sub, statusVersion: s.statusVersion}
	g.add(members)
	sub.SetWake(g.wake)
	return g
}

// wake schedules the group to be polled. The hub calls it when there is something to
// deliver.
func (g *subscriptionGroup) wake() {
	g.session.ready.push(g)
	g.session.wake()
}

func (g *subscriptionGroup) isEmpty() bool { return len(g.members) == 0 }

func (g *subscriptionGroup) add(members []*member) {
	for _, m := range members {
		m.group, m.index = g, int32(len(g.members))
		g.members = append(g.members, m)
	}
}

func (g *subscriptionGroup) nextDelivery() (hub.Delivery, bool, error) {
	if g.paused {
		return g.sub.TryNotice()
	}
	return g.sub.TryNext(grpcsend.MaxMessageBytes)
}

// encodeIDs returns the members' IDs as an encoded SessionResponse.subscription_ids
// field.
func (g *subscriptionGroup) encodeIDs() *[]byte {
	size := 0
	for _, m := range g.members {
		size += protowire.SizeVarint(uint64(m.id))
	}
	b := make([]byte, 0, sizeBytesField(responseSubscriptionIDs, size))
	b = appendTagAndLength(b, responseSubscriptionIDs, size)
	for _, m := range g.members {
		b = protowire.AppendVarint(b, uint64(m.id))
	}
	return &b
}

func (g *subscriptionGroup) spendCredit(bytes int64) {
	for _, m := range g.members {
		if m.flowControlled {
			m.credit -= bytes
		}
	}
}

// splitByCreditLocked restores the invariant that either all or none of a group's
// members have credit. It pauses or resumes g, or moves the members whose state changed
// into a new group.
func (s *session) splitByCreditLocked(g *subscriptionGroup) {
	// A member's state has changed if it has credit in a paused group, or has no credit in
	// an active group.
	numChanged := 0
	for _, m := range g.members {
		if m.hasCredit() == g.paused {
			numChanged++
		}
	}
	switch numChanged {
	case 0:
		return
	case len(g.members):
		s.setPausedLocked(g, !g.paused)
		return
	}
	var unchangedMembers, changedMembers []*member
	for _, m := range g.members {
		if m.hasCredit() == g.paused {
			changedMembers = append(changedMembers, m)
		} else {
			unchangedMembers = append(unchangedMembers, m)
		}
	}
	g.members = nil
	g.add(unchangedMembers)
	newGroup := s.newGroupLocked(g.sub.Split(numChanged), changedMembers...)
	newGroup.statusVersion = g.statusVersion
	s.setPausedLocked(newGroup, !g.paused)
}

func (s *session) setPausedLocked(g *subscriptionGroup, paused bool) {
	g.paused = paused
	if paused {
		s.clearJoinableLocked(g)
	} else {
		s.mergeLocked(g, false)
	}
	if !g.isEmpty() {
		g.wake()
	}
}

// mergeLocked merges g into the stream's joinable group if both are at the same position.
// Otherwise, g becomes the joinable group if the stream has none. If caughtUp is true, g
// also replaces an existing joinable group, because g is at the end of the stream, which
// every other group will eventually reach.
func (s *session) mergeLocked(g *subscriptionGroup, caughtUp bool) {
	if g.joinable || g.paused || g.isEmpty() || len(g.members) == maxIDsPerMessage {
		return
	}
	name := g.sub.Stream()
	target := s.joinable.entries[name]
	if target != nil && target != s.current.group && len(target.members)+len(g.members) <= maxIDsPerMessage && target.sub.Join(g.sub) {
		target.statusVersion = max(target.statusVersion, g.statusVersion) // the new members may still need a Status
		target.add(g.members)
		g.members = nil
		return
	}
	if target == nil || caughtUp {
		if target != nil {
			target.joinable = false
		}
		g.joinable = true
		s.joinable.set(name, g)
	}
}

func (s *session) clearJoinableLocked(g *subscriptionGroup) {
	if g.joinable {
		g.joinable = false
		s.joinable.remove(g.sub.Stream())
	}
}

func (s *session) removeMemberLocked(m *member) {
	g := m.group
	if len(g.members) == 1 {
		s.removeGroupLocked(g)
		return
	}
	s.releaseMemberLocked(m)
	last := len(g.members) - 1
	g.members[m.index] = g.members[last]
	g.members[m.index].index = m.index
	g.members[last] = nil
	g.members = g.members[:last]
	g.sub.Leave()
}

// removeGroupLocked removes all of g's subscriptions without notifying the client.
func (s *session) removeGroupLocked(g *subscriptionGroup) {
	for _, m := range g.members {
		s.releaseMemberLocked(m)
	}
	s.clearJoinableLocked(g)
	g.members = nil
	g.sub.Close()
	// Discard g's unsent delivery, unless it is a broadcast that the other groups must still
	// receive.
	if s.current.group == g && !s.current.broadcast {
		s.current = groupDelivery{}
	}
}

func (s *session) releaseMemberLocked(m *member) {
	s.members.remove(m.id)
	s.server.usedSlots.Add(-1)
	m.account.Release(limits.QuotaSubscriptions)
}

// failGroupLocked removes all of g's subscriptions and queues an Ended notice for them.
func (s *session) failGroupLocked(g *subscriptionGroup, err error) {
	rpcErr := subscriptionError(g.sub, err)
	ids := make([]uint32, len(g.members))
	for i, m := range g.members {
		ids[i] = m.id
	}
	s.removeGroupLocked(g)
	s.queueEndedLocked(rpcErr, ids...)
}

// groupQueue is a round-robin queue of the groups that may have a delivery.
type groupQueue struct {
	mu    sync.Mutex // guards woken
	woken []*subscriptionGroup
	// round[next:] holds the groups still to be polled in the current round.
	// callWriter.mu guards both fields.
	round []*subscriptionGroup
	next  int
}

// push adds g to the next round, unless it is already queued. It is safe for concurrent
// use.
func (q *groupQueue) push(g *subscriptionGroup) {
	if g.queued.Swap(true) {
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.woken = append(q.woken, g)
}

// pop returns the next group, or nil if the queue is empty.
func (q *groupQueue) pop() *subscriptionGroup {
	if q.next == len(q.round) && !q.startRound() {
		return nil
	}
	g := q.round[q.next]
	q.round[q.next] = nil
	q.next++
	g.queued.Store(false)
	return g
}

// startRound starts the next round and reports whether it has any groups.
func (q *groupQueue) startRound() bool {
	const shrinkThreshold = 64
	q.mu.Lock()
	defer q.mu.Unlock()
	q.round, q.woken, q.next = q.woken, q.round[:0], 0
	if len(q.round) > 0 {
		return true
	}
	if cap(q.round) > shrinkThreshold || cap(q.woken) > shrinkThreshold {
		q.round, q.woken = nil, nil
	}
	return false
}
