package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/subscriptionlog"
	"github.com/fanfare-io/fanfare/backlog/wait"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/auth"
	"github.com/fanfare-io/fanfare/service/internal/hub"
	"github.com/fanfare-io/fanfare/service/internal/limits"
	"github.com/fanfare-io/fanfare/service/internal/presence"
)

// maxControlQueueSize limits the size of the session.control queue, as measured by
// responseWeight. At the limit, the session stops reading requests.
const maxControlQueueSize = 1024

// session holds the state of a Session call, which carries many subscriptions. Each
// subscription is called a member.
//
// One goroutine handles the client's requests. The session implements messageSource to
// supply the callWriter with responses. Control responses (Unsubscribed, Ended and
// Authenticated) go first, followed by one message per member in round-robin order.
type session struct {
	callWriter
	requests grpc.BidiStreamingServer[fanfarev1.SessionRequest, fanfarev1.SessionResponse]
	ready    memberQueue
	// controlSent wakes the request goroutine after a control response is sent.
	controlSent chan struct{}

	// callWriter.mu guards the fields below.

	members shrinkingMap[uint32, *member]
	// control holds the control responses that are waiting to be sent. controlQueueSize is
	// the sum of their weights; see responseWeight.
	control          []*fanfarev1.SessionResponse
	controlQueueSize int
	// current is the delivery that has been fetched from the hub but not yet sent. If
	// there is no such delivery, current.member is nil.
	current memberDelivery
	// pendingKind is the kind of the writer's pending message.
	pendingKind messageKind
	// listenerDown is true if the latest Status notice sent to all subscriptions reported
	// that the server was not listening.
	listenerDown bool
	// statusVersion counts the Status notices that were sent to all subscriptions.
	statusVersion            uint32
	heartbeatDue, halfClosed bool
}

type messageKind uint8

const (
	kindSessionNotice messageKind = iota // Heartbeat or Reconnect
	kindControl
	kindDelivery
)

// memberDelivery is a hub delivery together with the member that fetched it.
type memberDelivery struct {
	member *member
	hub.Delivery
	// broadcast is true if the delivery applies to all of the session's subscriptions.
	broadcast bool
}

// Session implements FanfareService.
func (s *Server) Session(stream fanfarev1.FanfareService_SessionServer) error {
	conn, err := s.admitCall(stream.Context())
	if err != nil {
		s.logRejectedCall(stream.Context(), fanfarev1.FanfareService_Session_FullMethodName, err)
		return err
	}
	session := &session{requests: stream, controlSent: make(chan struct{}, 1)}
	maxAge := s.jitteredMaxAge()
	if isInProcess(stream.Context()) {
		maxAge = 0 // the gateway's session cannot move, and ending it would pause all browsers
	}
	session.open(s, conn, stream, session, (*fanfarev1.SessionResponse)(nil), maxAge)
	s.goroutines.Go(func() {
		if err := catchPanic(session.receive); err != nil {
			session.fail(err)
		}
	})

	err = session.wait()
	session.closeAll(err)
	s.releaseCall(stream.Context(), session.sender.Tracker())
	return err
}

// closeAll ends the call if it is still running, and releases all subscriptions. status is nil if
// the client has half-closed the call.
func (s *session) closeAll(status error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLocked(nil)
	s.server.usedSlots.Add(-int64(len(s.members.entries)))
	for _, m := range s.members.entries {
		endLogEntry(m.log, cmp.Or(status, context.Canceled))
		m.sub.Close()
		m.membership.Leave()
		m.account.Release(limits.QuotaSubscriptions)
	}
	s.members = shrinkingMap[uint32, *member]{}
	s.control = nil
	s.current = memberDelivery{}
}

func (s *session) fail(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.endLocked(toRPCError(err))
}

// receive handles requests until the call ends. It returns nil when the client
// half-closes.
func (s *session) receive() error {
	ctx := s.stream.Context()
	for {
		request, err := s.requests.Recv()
		if errors.Is(err, io.EOF) {
			s.halfClose()
			return nil
		}
		switch {
		case err != nil:
		case request.GetAuthenticate() != nil:
			err = s.reauthenticate(ctx, request.GetAuthenticate())
		default:
			if request.GetSubscribe().GetRequest().GetReportRevocations() {
				s.server.RequireRevocations()
			}
			err = s.handleRequest(request)
		}
		if err == nil {
			err = s.awaitControlCapacity(ctx)
		}
		if err != nil {
			return err
		}
	}
}

func (s *session) halfClose() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.halfClosed = true
	s.wake()
}

// awaitControlCapacity applies backpressure to a client that sends requests without
// reading the responses.
func (s *session) awaitControlCapacity(ctx context.Context) error {
	for s.controlQueueFull() {
		select {
		case <-s.controlSent:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

func (s *session) controlQueueFull() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.controlQueueSize >= maxControlQueueSize
}

// prepareNextLocked chooses the next message to send. It discards its previous choice
// on every call, so that a new control response is sent ahead of a delivery that is
// still waiting.
func (s *session) prepareNextLocked() bool {
	for {
		s.clearPendingLocked()
		switch {
		case len(s.control) > 0:
			s.setMessageLocked(s.control[0])
			s.pendingKind = kindControl
			return true
		case s.current.member != nil:
			s.setDeliveryLocked()
			return true
		case s.closeErr != nil:
			s.setNoticeLocked(sessionReconnectProto(s.closeErr.retryIn))
			s.pendingIsFinal = true
			return true
		case s.halfClosed:
			s.endLocked(nil)
			return false
		case s.heartbeatDue:
			s.setNoticeLocked(sessionHeartbeatProto())
			return true
		}
		m := s.ready.pop()
		if m == nil {
			return false
		}
		s.pollMemberLocked(m)
	}
}

func (s *session) setNoticeLocked(notice *fanfarev1.SessionResponse) {
	s.setMessageLocked(notice)
	s.pendingKind = kindSessionNotice
}

// setDeliveryLocked makes s.current the pending message.
func (s *session) setDeliveryLocked() {
	delivery := &s.current
	creditUsed := 0
	if delivery.Notice == nil {
		s.setFramesLocked(delivery.Frames)
		if delivery.member.flowControlled {
			creditUsed = s.pendingBytes // as charged by advanceMemberLocked
		}
	} else {
		s.setMessageLocked(noticeProto(delivery.Notice))
	}
	if !delivery.broadcast {
		s.pending.Suffix = encodeSuffix(delivery.Resume, creditUsed, delivery.member.encodedID)
	}
	s.pendingKind = kindDelivery
}

// pollMemberLocked fetches m's next delivery, if any, into s.current.
func (s *session) pollMemberLocked(m *member) {
	d, ok, err := m.nextDelivery()
	switch {
	case err != nil:
		s.failMemberLocked(m, err)
	case !ok:
	default:
		s.current = memberDelivery{member: m, Delivery: d}
		if status, ok := d.Notice.(hub.Status); ok && !s.shouldSendStatusLocked(status) {
			s.advanceMemberLocked()
		}
	}
}

// shouldSendStatusLocked reports whether to send a Status notice to the client. The hub
// delivers a copy of each notice to every member. The first copy is broadcast to all of
// the session's subscriptions, so later copies are dropped. The exception is a member
// that subscribed after a disconnect was broadcast: it missed the broadcast and needs
// its own copy.
func (s *session) shouldSendStatusLocked(status hub.Status) bool {
	listenerDown := !status.Listening
	if s.listenerDown != listenerDown {
		s.listenerDown = listenerDown
		s.statusVersion++
		s.current.broadcast = true
		return true
	}
	return listenerDown && s.current.member.statusVersion == s.statusVersion
}

func (s *session) onSentLocked() bool {
	switch s.pendingKind {
	case kindControl:
		s.controlQueueSize -= responseWeight(s.control[0])
		s.control[0] = nil
		s.control = s.control[1:]
		if len(s.control) == 0 {
			s.control = nil
		}
		wait.Signal(s.controlSent)
	case kindDelivery:
		s.advanceMemberLocked()
	default:
		s.heartbeatDue = false
	}
	return true
}

// advanceMemberLocked updates the member of s.current after the delivery was sent or
// skipped, and requeues the member if it may have more deliveries.
func (s *session) advanceMemberLocked() {
	m, d := s.current.member, s.current.Delivery
	s.current = memberDelivery{}
	logSent(m.log, d.Last, isDurableGap(d.Notice))
	switch d.Notice.(type) {
	case nil:
		if m.flowControlled {
			m.credit -= int64(s.pendingBytes)
		}
	case hub.Subscribed:
		m.statusVersion = s.statusVersion
	case hub.Closed:
		s.removeMemberLocked(m, nil)
	case hub.Status:
		// If the two versions are equal, the member subscribed after the latest broadcast
		// and may need its own Status notice. This member now knows the status, so
		// give it an older version.
		m.statusVersion = s.statusVersion - 1
	}
	if !d.AtEnd {
		s.ready.push(m)
	}
}

func (s *session) startedLocked() bool { return true }

func (s *session) discardLocked() { s.current = memberDelivery{} }

func (s *session) onPauseChangedLocked() {
	for _, m := range s.members.entries {
		m.sub.SetSuspended(s.paused)
		s.ready.push(m)
	}
}

func (s *session) queueHeartbeatLocked() { s.heartbeatDue = true }

func (s *session) writeTimeoutErrorLocked() *rpcError {
	return sessionWriteTimeoutError(s.server.cfg.WriteTimeout)
}

func (s *session) finalStatus(err error) error {
	if ctx := s.stream.Context(); ctx.Err() != nil {
		return toRPCError(ctx.Err())
	}
	return toReadError(err)
}

// queueControlLocked queues a response ahead of all frames. Consecutive Unsubscribed
// responses are merged.
func (s *session) queueControlLocked(response *fanfarev1.SessionResponse) {
	s.controlQueueSize += responseWeight(response)
	if n := len(s.control); n > 0 && response.GetUnsubscribed() != nil {
		last := s.control[n-1]
		if last.GetUnsubscribed() != nil {
			last.SubscriptionIds = append(last.SubscriptionIds, response.GetSubscriptionIds()...)
			return
		}
	}
	s.control = append(s.control, response)
	s.wake()
}

// responseWeight is the number of subscriptions that a response names, but at least 1.
func responseWeight(response *fanfarev1.SessionResponse) int {
	return max(1, len(response.GetSubscriptionIds()))
}

// handleRequest applies one request. An error ends the session.
func (s *session) handleRequest(request *fanfarev1.SessionRequest) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		return context.Canceled
	}
	switch r := request.GetRequest().(type) {
	case *fanfarev1.SessionRequest_Subscribe:
		return s.subscribeLocked(r.Subscribe)
	case *fanfarev1.SessionRequest_Unsubscribe:
		return s.unsubscribeLocked(r.Unsubscribe.GetSubscriptionId())
	case *fanfarev1.SessionRequest_Credit:
		return s.addCreditLocked(r.Credit)
	default:
		return &backlog.LimitError{Field: "request", Message: "must be one of subscribe, unsubscribe, credit or authenticate"}
	}
}

// subscribeLocked starts a subscription or rejects it with an Ended response. Only an
// invalid ID causes an error, which ends the session.
func (s *session) subscribeLocked(r *fanfarev1.SessionSubscribe) error {
	id := r.GetSubscriptionId()
	if err := validateSubscriptionID("subscribe", id); err != nil {
		return err
	}
	if s.members.entries[id] != nil {
		return &backlog.LimitError{Field: "subscribe.subscription_id", Message: fmt.Sprintf("%d is already in use", id)}
	}
	log := s.server.newLogEntry(s.stream.Context(), requestedStream(r.GetRequest()))
	if err := s.addMemberLocked(r, log); err != nil {
		endLogEntry(log, err)
		s.queueEndedLocked(toRPCError(err), id)
	}
	return nil
}

func (s *session) addMemberLocked(r *fanfarev1.SessionSubscribe, log *subscriptionlog.Entry) error {
	if r.GetRequest() == nil {
		return &backlog.LimitError{Field: "request", Message: "must be set"}
	}
	if r.GetCredit() > math.MaxInt64 {
		return &backlog.LimitError{Field: "credit", Message: "must be below 2^63"}
	}
	name, start, err := parseSubscribeRequest(r.GetRequest())
	if err != nil {
		return prefixField("request", err)
	}
	if s.server.cfg.Verifier != nil {
		if err := authorize(s.caller, auth.Subscribe, name); err != nil {
			return err
		}
	}
	if r.GetRequest().GetReportRevocations() {
		s.startReportsLocked()
	}
	if s.mustPauseLocked(time.Now()) {
		return toAuthError(auth.ErrRevocationsStale)
	}
	joining, err := parseJoin(s.caller, name, r.GetRequest().GetJoin())
	if err != nil {
		return prefixField("request", err)
	}
	account, err := s.server.cfg.Quotas.Acquire(s.caller.QuotaOwner(), limits.QuotaSubscriptions)
	if err != nil {
		return err
	}
	if !s.server.tryAcquireSlot() {
		account.Release(limits.QuotaSubscriptions)
		return serverLimitError(s.server.cfg.MaxSubscriptions)
	}
	membership, err := s.server.join(name, joining, account)
	if err != nil {
		s.server.usedSlots.Add(-1)
		account.Release(limits.QuotaSubscriptions)
		return err
	}
	m := &member{
		session: s, sub: s.server.hub.Subscribe(name, start), account: account, membership: membership, log: log,
		id: r.GetSubscriptionId(), encodedID: encodeSubscriptionID(r.GetSubscriptionId()),
		flowControlled: r.Credit != nil, credit: int64(r.GetCredit()),
	}
	s.members.set(m.id, m)
	m.sub.SetWake(m.wake)
	membership.SetWake(m.wake)
	m.wake()
	return nil
}

// unsubscribeLocked ends a subscription. It ignores unknown IDs, because the server may
// have ended the subscription while the request was in transit.
func (s *session) unsubscribeLocked(id uint32) error {
	if err := validateSubscriptionID("unsubscribe", id); err != nil {
		return err
	}
	if m := s.members.entries[id]; m != nil {
		s.removeMemberLocked(m, context.Canceled)
		s.queueControlLocked(&fanfarev1.SessionResponse{
			Notice:          &fanfarev1.SessionResponse_Unsubscribed{Unsubscribed: &fanfarev1.Unsubscribed{}},
			SubscriptionIds: []uint32{id},
		})
	}
	return nil
}

// addCreditLocked increases the number of bytes that flow control allows the server to
// send to a subscription. It ignores unknown IDs and subscriptions without a credit
// limit.
func (s *session) addCreditLocked(r *fanfarev1.SessionCredit) error {
	if err := validateSubscriptionID("credit", r.GetSubscriptionId()); err != nil {
		return err
	}
	m := s.members.entries[r.GetSubscriptionId()]
	if m == nil || !m.flowControlled {
		return nil
	}
	if r.GetBytes() > math.MaxInt64 || int64(r.GetBytes()) > math.MaxInt64-max(0, m.credit) {
		s.failMemberLocked(m, toRPCError(&backlog.LimitError{Field: "credit.bytes", Message: "must keep the total credit below 2^63"}))
		return nil
	}
	if m.credit <= 0 {
		m.wake() // the hub does not wake a subscription that paused for lack of credit
	}
	m.credit += int64(r.GetBytes())
	return nil
}

func validateSubscriptionID(request string, id uint32) error {
	if id == 0 {
		return &backlog.LimitError{Field: request + ".subscription_id", Message: "must not be 0"}
	}
	return nil
}

func (s *session) queueEndedLocked(rpcErr *rpcError, id uint32) {
	s.server.callLog.logInBandError(s.stream.Context(), "session subscription failed", rpcErr)
	s.queueControlLocked(&fanfarev1.SessionResponse{
		Notice:          &fanfarev1.SessionResponse_Ended{Ended: &fanfarev1.Ended{Error: rpcErr.toProto()}},
		SubscriptionIds: []uint32{id},
	})
}

// reauthenticate replaces the session's token. It may block while keys are fetched,
// which also delays later requests. An error ends the session: a client that presents an
// invalid token, or a token for a different subject, must not keep its previous
// permissions.
func (s *session) reauthenticate(ctx context.Context, r *fanfarev1.SessionAuthenticate) error {
	verifier := s.server.cfg.Verifier
	if verifier == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.queueControlLocked(authenticatedProto(nil))
		return nil
	}
	caller, err := verifier.Verify(ctx, r.GetToken())
	if err == nil {
		err = s.server.checkOpenCall(caller)
	}
	if err == nil {
		err = s.server.cfg.Revocations.CheckOld(ctx, caller.Subject, caller.Issued)
	}
	if err != nil {
		return toAuthError(err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.ended:
		return context.Canceled
	case s.caller.Subject != caller.Subject:
		return subjectMismatchError()
	}
	// Check again with the lock held, so that Flush tests any later revocation against the new token.
	if err := s.server.checkOpenCall(caller); err != nil {
		return toAuthError(err)
	}
	s.caller = caller
	s.setTimerLocked(time.Now())
	s.queueControlLocked(authenticatedProto(caller))
	s.endForbiddenSubscriptionsLocked()
	return nil
}

// endForbiddenSubscriptionsLocked ends the subscriptions that the token does not allow.
func (s *session) endForbiddenSubscriptionsLocked() {
	for _, m := range s.members.entries {
		if stream := m.sub.Stream(); !s.caller.Allows(auth.Subscribe, stream.Channel, stream.Scope) {
			s.failMemberLocked(m, streamDeniedError(auth.Subscribe, stream))
		} else if source := presence.Source(stream); m.membership != nil && !s.caller.Allows(auth.Presence, source.Channel, source.Scope) {
			s.failMemberLocked(m, streamDeniedError(auth.Presence, source))
		}
	}
}

func subjectMismatchError() *rpcError {
	return &rpcError{
		// Clients treat PERMISSION_DENIED as permanent. Use UNAUTHENTICATED instead, because
		// the same token would work on a new call.
		code:    codes.Unauthenticated,
		reason:  fanfarev1.ErrorReason_ERROR_REASON_UNAUTHENTICATED,
		message: "token subject does not match the session's; open a new session with this token",
	}
}

// shrinkingMap is a map that releases memory after most entries are removed, which a
// built-in map never does.
type shrinkingMap[K comparable, V any] struct {
	entries map[K]V
	// peak is the maximum size of entries since it was allocated.
	peak int
}

func (m *shrinkingMap[K, V]) set(key K, value V) {
	if m.entries == nil {
		m.entries = make(map[K]V)
	}
	m.entries[key] = value
	m.peak = max(m.peak, len(m.entries))
}

func (m *shrinkingMap[K, V]) remove(key K) {
	const shrinkThreshold = 64
	delete(m.entries, key)
	if n := len(m.entries); m.peak > shrinkThreshold && n < m.peak/4 {
		entries := make(map[K]V, n)
		maps.Copy(entries, m.entries)
		m.entries, m.peak = entries, n
	}
}
