package presence

import (
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/limits"
)

// Source returns the stream that a subscriber of stream joins: the stream itself or, if it
// carries presence changes, the stream that those changes describe.
func Source(stream backlog.StreamName) backlog.StreamName {
	stream.Channel = strings.TrimPrefix(stream.Channel, backlog.PresencePrefix)
	return stream
}

// Resolve validates a subscriber's request to join stream, and returns the member that it
// joins as. If caller is nil or needs no token, the request names the member. Otherwise the
// name is the token's subject. Resolve checks no permissions. The error is a
// *[backlog.LimitError] for the field "join", "member" or "info".
func Resolve(caller *auth.Identity, stream backlog.StreamName, requested backlog.Member) (backlog.Member, error) {
	switch {
	case backlog.IsReserved(Source(stream).Channel):
		return requested, &backlog.LimitError{Field: "join", Message: "is not allowed on a reserved stream"}
	case caller.QuotaOwner().ID == "" && requested.Name == "":
		return requested, &backlog.LimitError{Field: "member", Message: "is required to join without a token"}
	case caller.QuotaOwner().ID == "":
	case caller.Subject == "":
		return requested, &backlog.LimitError{Field: "join", Message: `requires a token with a "sub" claim`}
	case requested.Name != "" && requested.Name != caller.Subject:
		return requested, &backlog.LimitError{Field: "member", Message: "must be empty or the token's subject"}
	default:
		requested.Name = caller.Subject
		if invalid, ok := errors.AsType[*backlog.LimitError](requested.Validate()); ok && invalid.Field == "member" {
			return requested, &backlog.LimitError{Field: "join", Message: `uses the token's "sub" claim as the member's name, but it ` + invalid.Message}
		}
	}
	return requested, requested.Validate()
}

// Membership is one connection of a member. A nil Membership stands for a subscription that
// does not join: it is always confirmed, and its other methods do nothing.
type Membership struct {
	holder  *Holder
	member  *member
	account *limits.Account
	version uint64 // of the member, after this join
	info    string
	// status is nil until the store has answered. Every delivery reads it, so it needs no lock.
	status atomic.Pointer[error]
	wake   func() // guarded by Holder.mu
}

// Join adds a connection of a member, as returned by [Resolve], to the [Source] of stream. It
// does not block; see [Membership.Status]. Call Leave once, before releasing account.
//
// The join counts against account's publish rate, and the error is a *[limits.Error]. account
// may be nil.
func (h *Holder) Join(stream backlog.StreamName, joining backlog.Member, account *limits.Account) (*Membership, error) {
	if err := account.TryJoin(); err != nil {
		return nil, err
	}
	return h.addConnection(stream, joining, account), nil
}

// JoinMore is like Join, for the further joins of a request whose first join has succeeded. They
// count against the publish rate but may exceed it. Otherwise a request with more joins than one
// burst allows would fail on every retry.
func (h *Holder) JoinMore(stream backlog.StreamName, joining backlog.Member, account *limits.Account) *Membership {
	account.ChargeJoin()
	return h.addConnection(stream, joining, account)
}

func (h *Holder) addConnection(stream backlog.StreamName, joining backlog.Member, account *limits.Account) *Membership {
	key := memberKey{Source(stream), joining.Name}
	h.mu.Lock()
	defer h.mu.Unlock()
	m := h.members[key]
	if m == nil {
		m = &member{memberKey: key, connections: map[*Membership]struct{}{}}
		h.members[key] = m
	}
	m.endGrace()
	m.info, m.left = joining.Info, false
	m.version++
	c := &Membership{holder: h, member: m, account: account, version: m.version, info: joining.Info}
	m.connections[c] = struct{}{}
	// Report even an unchanged member. Another holder may have reported other info since, and
	// the latest join must win.
	h.enqueueLocked(m)
	return c
}

// SetWake sets the function that is called when Status changes. wake must not block or call the
// holder. Check Status afterwards, because it may have changed already.
func (c *Membership) SetWake(wake func()) {
	if c == nil {
		return
	}
	c.holder.mu.Lock()
	defer c.holder.mu.Unlock()
	c.wake = wake
}

// Status reports whether the store has confirmed the join. An error is final, and the caller
// must end the subscription. It wraps [backlog.ErrUnavailable] or is [ErrStreamFull] or
// [ErrJoinRejected], which can also follow a confirmation.
func (c *Membership) Status() (confirmed bool, err error) {
	if c == nil {
		return true, nil
	}
	if status := c.status.Load(); status != nil {
		return *status == nil, *status
	}
	return false, nil
}

func (c *Membership) pending() bool { return c.status.Load() == nil }

func (c *Membership) setStatusLocked(err error) {
	c.status.Store(&err)
	if c.wake != nil {
		c.wake()
	}
}

// Leave removes the connection. If it was the member's last one, the grace period starts, during
// which the member counts against the subscription quota of the connection's account. Otherwise,
// after the grace period, the member has the info of its newest remaining connection.
func (c *Membership) Leave() {
	if c == nil {
		return
	}
	h, m := c.holder, c.member
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(m.connections, c)
	switch {
	case h.members[m.memberKey] != m: // rejected
	case len(m.connections) > 0:
		if c.info == m.info && !h.draining {
			m.stopInfoTimer()
			m.infoTimer = time.AfterFunc(h.cfg.Grace, func() { h.restoreInfo(m) })
		}
	case !m.sent:
		h.removeLocked(m)
	case !h.draining:
		c.account.Retain(limits.QuotaSubscriptions)
		version := m.version
		m.graceAccount = c.account
		m.graceTimer = time.AfterFunc(h.cfg.Grace, func() { h.onGraceExpired(m, version) })
	}
}

// newestInfo returns the info of the member's newest connection.
func (m *member) newestInfo() string {
	info, newest := m.info, uint64(0)
	for c := range m.connections {
		if c.version > newest {
			info, newest = c.info, c.version
		}
	}
	return info
}

// restoreInfo reports the info of the member's newest connection, if that differs.
func (h *Holder) restoreInfo(m *member) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if info := m.newestInfo(); h.members[m.memberKey] == m && info != m.info {
		m.info = info
		m.version++
		h.enqueueLocked(m)
	}
}

func (h *Holder) onGraceExpired(m *member, version uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if m.version == version && h.members[m.memberKey] == m { // the timer may have been stopped too late
		m.left = true
		m.version++
		h.enqueueLocked(m)
	}
}

func (m *member) stopInfoTimer() {
	if m.infoTimer != nil {
		m.infoTimer.Stop()
	}
}

func (m *member) endGrace() {
	m.stopInfoTimer()
	if m.graceTimer != nil {
		m.graceTimer.Stop()
		m.graceAccount.Release(limits.QuotaSubscriptions)
		m.graceTimer, m.graceAccount = nil, nil
	}
}
