package load

import (
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// Protobuf field numbers from fanfare.proto.
const (
	framesField     = 1 // SubscribeResponse.frames
	subscribedField = 2 // SubscribeResponse.subscribed
	positionField   = 1 // Frame.position
	ephemeralField  = 7 // Frame.ephemeral
	sequenceField   = 2 // Position.sequence
)

// NoticeKind is the type of a notice, which is a response that carries no frames. The
// Subscribed notice has no NoticeKind, because it has its own StreamHandler method.
type NoticeKind int

// The values are the field numbers in SubscribeResponse.
const (
	CaughtUp NoticeKind = iota + 3
	Gap
	Heartbeat
	Status
	Closed
	Reconnect
)

// String returns the notice's name.
func (k NoticeKind) String() string {
	names := [...]string{"CaughtUp", "Gap", "Heartbeat", "Status", "Closed", "Reconnect"}
	if k < CaughtUp || k > Reconnect {
		return "unknown notice"
	}
	return names[k-CaughtUp]
}

// StreamHandler receives a subscription's events with their arrival times. Its methods
// run in order on the connection's read goroutine and must not block.
type StreamHandler interface {
	// Subscribed is called with the sequence after which delivery begins.
	Subscribed(after uint64, at time.Time)
	// Frames reports n consecutive frames from one message, with their encoded size. For
	// durable frames, first and last are the sequence range. For ephemeral frames, both
	// are 0.
	Frames(n int, first, last uint64, bytes int, at time.Time)
	// Notice is called for notices other than Subscribed.
	Notice(kind NoticeKind, at time.Time)
	// End is the final call. err is nil if the status is OK. Otherwise it is ErrClosed
	// or a gRPC status error.
	End(err error)
}

// Subscribe starts a subscription that lasts until the server ends it or the connection
// closes. It does not block, and h may be called before it returns.
func (c *Conn) Subscribe(r *fanfarev1.SubscribeRequest, h StreamHandler) error {
	return c.subscribe(r, h, false)
}

// SubscribeStalled starts a subscription that stops reading after Options.StreamWindow
// bytes.
func (c *Conn) SubscribeStalled(r *fanfarev1.SubscribeRequest, h StreamHandler) error {
	if c.options.StreamWindow == maxWindow {
		return errors.New("stalled subscriptions require Options.StreamWindow")
	}
	return c.subscribe(r, h, true)
}

func (c *Conn) subscribe(r *fanfarev1.SubscribeRequest, h StreamHandler, stalled bool) error {
	request, err := proto.Marshal(r)
	if err != nil {
		return err
	}
	_, err = c.open(fanfarev1.FanfareService_Subscribe_FullMethodName, request, subscription{h}, stalled)
	return err
}

// subscription decodes the responses of a Subscribe call and passes them to its handler.
type subscription struct{ StreamHandler }

func (s subscription) end(err error) { s.End(err) }

var errMalformed = status.Error(codes.Internal, "malformed SubscribeResponse")

// handleMessage parses a SubscribeResponse and reports each run of consecutive frames.
// Checking the order between runs is left to the handler.
func (s subscription) handleMessage(b []byte, at time.Time) error {
	var run frameRun
	for len(b) > 0 {
		number, wireType, tagLen := protowire.ConsumeTag(b)
		if tagLen < 0 {
			return errMalformed
		}
		if wireType != protowire.BytesType {
			n := protowire.ConsumeFieldValue(number, wireType, b[tagLen:])
			if n < 0 {
				return errMalformed
			}
			b = b[tagLen+n:]
			continue
		}
		value, n := protowire.ConsumeBytes(b[tagLen:])
		if n < 0 {
			return errMalformed
		}
		if number == framesField {
			sequence, err := sequenceOf(value)
			if err != nil {
				return err
			}
			if !run.add(sequence, tagLen+n) {
				s.Frames(run.n, run.first, run.last, run.bytes, at)
				run.begin(sequence, tagLen+n)
			}
		} else if err := s.handleNotice(number, value, at); err != nil {
			return err
		}
		b = b[tagLen+n:]
	}
	if run.n > 0 {
		s.Frames(run.n, run.first, run.last, run.bytes, at)
	}
	return nil
}

// handleNotice passes a notice to the handler. It ignores unknown notice types.
func (s subscription) handleNotice(number protowire.Number, value []byte, at time.Time) error {
	switch kind := NoticeKind(number); {
	case number == subscribedField:
		var subscribed fanfarev1.Subscribed
		if proto.Unmarshal(value, &subscribed) != nil {
			return errMalformed
		}
		s.Subscribed(subscribed.GetResumeAfter().GetSequence(), at)
	case kind >= CaughtUp && kind <= Reconnect:
		s.Notice(kind, at)
	}
	return nil
}

// frameRun is a run of consecutive frames within one message.
type frameRun struct {
	n           int
	first, last uint64
	bytes       int
}

// add adds a frame to the run and returns true, unless the frame is not consecutive with
// the run's last frame. sequence is 0 for an ephemeral frame.
func (r *frameRun) add(sequence uint64, bytes int) bool {
	switch {
	case r.n == 0:
		r.begin(sequence, bytes)
		return true
	case sequence == 0 && r.last == 0, sequence != 0 && r.last != 0 && sequence == r.last+1:
		r.n, r.last, r.bytes = r.n+1, sequence, r.bytes+bytes
		return true
	}
	return false
}

func (r *frameRun) begin(sequence uint64, bytes int) { *r = frameRun{1, sequence, sequence, bytes} }

// sequenceOf returns the sequence of an encoded Frame, or 0 if the frame is ephemeral. It
// stops decoding at the position field, which servers write first.
func sequenceOf(frame []byte) (uint64, error) {
	ephemeral := false
	for len(frame) > 0 {
		number, wireType, tagLen := protowire.ConsumeTag(frame)
		if tagLen < 0 {
			return 0, errMalformed
		}
		n := protowire.ConsumeFieldValue(number, wireType, frame[tagLen:])
		if n < 0 {
			return 0, errMalformed
		}
		switch {
		case number == positionField && wireType == protowire.BytesType:
			position, _ := protowire.ConsumeBytes(frame[tagLen:])
			return sequenceOfPosition(position)
		case number == ephemeralField && wireType == protowire.VarintType:
			ephemeral = frame[tagLen] != 0
		}
		frame = frame[tagLen+n:]
	}
	if !ephemeral {
		return 0, errMalformed
	}
	return 0, nil
}

// sequenceOfPosition returns the sequence of an encoded Position. A sequence of 0 is an
// error, because frames are numbered from 1.
func sequenceOfPosition(position []byte) (uint64, error) {
	var sequence uint64
	for len(position) > 0 {
		number, wireType, tagLen := protowire.ConsumeTag(position)
		if tagLen < 0 {
			return 0, errMalformed
		}
		n := protowire.ConsumeFieldValue(number, wireType, position[tagLen:])
		if n < 0 {
			return 0, errMalformed
		}
		if number == sequenceField && wireType == protowire.VarintType {
			sequence, _ = protowire.ConsumeVarint(position[tagLen:])
		}
		position = position[tagLen+n:]
	}
	if sequence == 0 {
		return 0, errMalformed
	}
	return sequence, nil
}

// OrderChecker verifies that a subscription receives durable frames in order, exactly
// once. The zero value is ready to use. It is not safe for concurrent use.
type OrderChecker struct {
	started   bool
	last      uint64
	durable   uint64
	ephemeral uint64
	err       error
}

// Begin records a Subscribed notice. A resumed subscription must continue from the last
// frame received.
func (o *OrderChecker) Begin(after uint64) {
	if o.started && after != o.last {
		o.fail("last frame was %d, but the subscription resumed after %d", o.last, after)
	}
	o.started, o.last = true, after
}

// Frames records a call to [StreamHandler.Frames].
func (o *OrderChecker) Frames(n int, first, last uint64) {
	switch {
	case !o.started:
		o.fail("received frames before Subscribed")
	case first == 0:
		o.ephemeral += uint64(n)
	case first != o.last+1:
		o.fail("received frame %d after frame %d", first, o.last)
		fallthrough
	default:
		o.durable += uint64(n)
		o.last = last
	}
}

// Notice records a notice. A Gap counts as a violation, because frames were missed.
func (o *OrderChecker) Notice(kind NoticeKind) {
	if kind == Gap {
		o.fail("received a Gap after frame %d", o.last)
	}
}

// Last returns the last durable sequence received, or the sequence passed to Begin if no
// frame has arrived.
func (o *OrderChecker) Last() uint64 { return o.last }

// Durable returns the number of durable frames received.
func (o *OrderChecker) Durable() uint64 { return o.durable }

// Ephemeral returns the number of ephemeral frames received.
func (o *OrderChecker) Ephemeral() uint64 { return o.ephemeral }

// Err returns the first violation, or nil.
func (o *OrderChecker) Err() error { return o.err }

func (o *OrderChecker) fail(format string, arguments ...any) {
	if o.err == nil {
		o.err = fmt.Errorf(format, arguments...)
	}
}
