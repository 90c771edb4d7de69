package clientlib

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// maxViolations is the number of consecutive ordering violations that end a
// subscription.
const maxViolations = 5

// subscriptionResponse is implemented by SubscribeResponse and SessionResponse.
type subscriptionResponse interface {
	GetFrames() []*fanfarev1.Frame
	GetResumeToken() string
	GetSubscribed() *fanfarev1.Subscribed
	GetCaughtUp() *fanfarev1.CaughtUp
	GetGap() *fanfarev1.Gap
	GetHeartbeat() *fanfarev1.Heartbeat
	GetStatus() *fanfarev1.Status
	GetClosed() *fanfarev1.Closed
	GetReconnect() *fanfarev1.Reconnect
}

// bufferedEvent is an event that the application has not read yet.
type bufferedEvent struct {
	// event is nil for a discarded duplicate, which counts only toward flow control.
	event Event
	// position is the subscription's position after the event.
	position Position
	// size is the encoded size of a frame, or zero for other events.
	size int
}

// resumeState tracks a subscription's position across RPCs and verifies ordering: it
// discards duplicates and rejects frames that skip a sequence number. It does no I/O and
// is not safe for concurrent use.
type resumeState struct {
	stream Stream
	start  Start
	join   *fanfarev1.Member // nil unless the subscription joins the stream
	// position is the position after the last emitted event. It is valid once started is
	// true.
	position Position
	started  bool
	// ephemeral is true once the stream is known to carry ephemeral frames.
	ephemeral  bool
	violations int

	// The remaining fields describe the current RPC.

	// requested is the position to resume from, if resuming is true.
	requested Position
	resuming  bool
	// subscribed and closed record that the corresponding notice has arrived.
	subscribed, closed bool
	// expectGap is true if the server could not resume and has not yet sent the Gap.
	expectGap bool
	// retryIn is the delay requested by a Reconnect notice.
	retryIn time.Duration

	// items is the buffer that handle reuses for its result.
	items []bufferedEvent
}

func newResumeState(stream Stream, start Start) resumeState {
	return resumeState{stream: stream, start: start, position: start.position}
}

// beginCall resets the per-RPC state and returns the next request. After the first
// Subscribed notice, every request resumes from the current position instead of
// s.start. Otherwise, a subscription that started with [Live] would miss the frames
// published while it was disconnected.
func (s *resumeState) beginCall() *fanfarev1.SubscribeRequest {
	start := s.start
	if s.started {
		start = After(s.position)
	}
	s.requested = start.position
	s.resuming = start.kind == startAfter
	s.subscribed, s.expectGap, s.retryIn = false, false, 0
	request := start.request(s.stream)
	request.Join = s.join
	return request
}

// handle converts a response to events, which are valid until handle is called again.
// After an error the returned events are still correct, but the caller must resubscribe.
func (s *resumeState) handle(r subscriptionResponse) ([]bufferedEvent, error) {
	s.items = s.items[:0]
	// These notices set the position themselves, once they have been verified.
	if r.GetSubscribed() == nil && r.GetGap() == nil && r.GetClosed() == nil {
		s.position = resumePosition(s.position, r.GetResumeToken())
	}
	for _, f := range r.GetFrames() {
		if err := s.handleFrame(f); err != nil {
			return s.items, err
		}
	}
	return s.items, s.handleNotice(r)
}

func (s *resumeState) handleFrame(f *fanfarev1.Frame) error {
	size := encodedSize(f)
	p := positionFromProto(f.GetPosition())
	switch {
	case !s.subscribed:
		return s.recordViolation("received a frame before Subscribed")
	case f.GetEphemeral():
		s.ephemeral = true
	case s.expectGap:
		return s.recordViolation("received frame %s without a Gap, although the server did not resume after %s", p, s.requested)
	case p.Sequence == s.position.Sequence+1:
		s.position = p
		s.violations = 0
	case p.Sequence <= s.position.Sequence && p.Epoch == s.position.Epoch:
		s.items = append(s.items, bufferedEvent{size: size, position: s.position})
		return nil
	default:
		return s.recordViolation("received frame %s after %s without a Gap", p, s.position)
	}
	s.items = append(s.items, bufferedEvent{frameFromProto(f), s.position, size})
	return nil
}

// encodedSize returns a frame's size in a response, which is its flow control cost.
func encodedSize(f *fanfarev1.Frame) int {
	return protowire.SizeTag(1) + protowire.SizeBytes(proto.Size(f))
}

func (s *resumeState) handleNotice(r subscriptionResponse) error {
	switch {
	case r.GetSubscribed() != nil:
		return s.handleSubscribed(r.GetSubscribed(), r.GetResumeToken())
	case r.GetReconnect() != nil:
		s.retryIn = r.GetReconnect().GetRetryIn().AsDuration()
	case r.GetStatus() != nil:
		s.add(&Status{Listening: r.GetStatus().GetListening()})
	case r.GetGap() != nil:
		s.handleGap(r.GetGap(), r.GetResumeToken())
	case r.GetCaughtUp() != nil:
		if err := s.checkNotAhead("CaughtUp", r.GetCaughtUp().GetPosition()); err != nil {
			return err
		}
		s.add(&CaughtUp{Position: s.position})
	case r.GetHeartbeat() != nil:
		return s.checkNotAhead("Heartbeat", r.GetHeartbeat().GetPosition())
	case r.GetClosed() != nil:
		if err := s.checkNotAhead("Closed", r.GetClosed().GetLast()); err != nil {
			return err
		}
		// The token is past the close. A saved position stays before it, so that resuming
		// reports Closed again.
		s.closed, s.position = true, positionFromProto(r.GetClosed().GetLast())
		s.add(&Closed{Last: s.position, Sealed: r.GetClosed().GetSealed()})
	}
	return nil
}

func (s *resumeState) handleSubscribed(n *fanfarev1.Subscribed, token string) error {
	after, head := resumePosition(positionFromProto(n.GetResumeAfter()), token), positionFromProto(n.GetHead())
	switch {
	case s.subscribed:
		return s.recordViolation("received Subscribed twice")
	case s.resuming && after.Sequence != s.requested.Sequence:
		return s.recordViolation("requested frames after %s, but the server resumed after %s", s.requested, after)
	}
	reconnected := s.started
	s.started, s.subscribed = true, true
	s.expectGap = s.resuming && !n.GetResumed()
	// If a Gap notice follows, handleGap sets the position instead.
	if !s.expectGap {
		s.position = after
	}
	s.ephemeral = s.ephemeral || n.GetEphemeral()
	s.add(&Subscribed{
		Head: head, Oldest: n.GetOldest(), ResumeAfter: after, Resumed: n.GetResumed(), Ephemeral: n.GetEphemeral(),
		Trimmed: n.GetOldest() > 1, Closed: n.GetClosed(), Sealed: n.GetSealed(),
	})
	if reconnected && s.ephemeral {
		s.add(&Gap{Reason: GapEphemeralMaybeMissed, Requested: after, Oldest: n.GetOldest(), Head: head, ResumeAfter: after})
	}
	return nil
}

func (s *resumeState) handleGap(n *fanfarev1.Gap, token string) {
	g := gapFromProto(n)
	g.Requested = s.position
	if g.Reason == GapEphemeralMaybeMissed {
		s.ephemeral = true
	} else {
		s.expectGap = false
		s.position = resumePosition(g.ResumeAfter, token)
	}
	g.ResumeAfter = s.position
	s.add(g)
}

// resumePosition returns where to resume after a response that leaves the subscription at p.
// The response's token differs from p only before the first frame: notices report 0-0 for a
// closed stream, whereas the token identifies the close. A token never skips a frame.
func resumePosition(p Position, token string) Position {
	if p.Sequence == 0 {
		if resume, err := ParsePosition(token); err == nil && resume.Sequence == 0 {
			return resume
		}
	}
	return p
}

// checkNotAhead verifies that a notice's position is not ahead of the received frames.
func (s *resumeState) checkNotAhead(notice string, at *fanfarev1.Position) error {
	if at == nil {
		return nil
	}
	if p := positionFromProto(at); p.Sequence > s.position.Sequence {
		return s.recordViolation("received %s at %s after %s without a Gap", notice, p, s.position)
	}
	return nil
}

func (s *resumeState) add(e Event) {
	s.items = append(s.items, bufferedEvent{event: e, position: s.position})
}

// recordViolation counts an ordering violation and returns its error.
func (s *resumeState) recordViolation(format string, args ...any) error {
	s.violations++
	return &Error{Code: codes.DataLoss, Message: fmt.Sprintf(format, args...), cause: ErrNotContiguous}
}

func (s *resumeState) tooManyOrderingViolations() bool { return s.violations >= maxViolations }
