package service

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
	"github.com/fanfare-io/fanfare/service/internal/hub"
)

// The functions in this file convert and validate request fields. They report an invalid
// field as a *backlog.LimitError.

// parseStreamName also accepts the reserved streams that callers may read.
func parseStreamName(channel, scope string) (backlog.StreamName, error) {
	if err := checkUTF8(textField{"channel", channel}, textField{"scope", scope}); err != nil {
		return backlog.StreamName{}, err
	}
	name := backlog.StreamName{Channel: channel, Scope: scope}
	return name, name.ValidateReadable()
}

// parsePosition converts and validates p. A nil p is the zero position.
func parsePosition(field string, p *fanfarev1.Position) (backlog.Position, error) {
	if p.GetEpoch() > backlog.MaxPositionValue {
		return backlog.Position{}, &backlog.LimitError{Field: field + ".epoch", Message: "must be below 2^63"}
	}
	if p.GetSequence() > backlog.MaxPositionValue {
		return backlog.Position{}, &backlog.LimitError{Field: field + ".sequence", Message: "must be below 2^63"}
	}
	return backlog.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}, nil
}

func parseSubscribeRequest(req *fanfarev1.SubscribeRequest) (backlog.StreamName, hub.Start, error) {
	name, err := parseStreamName(req.GetChannel(), req.GetScope())
	if err != nil {
		return name, hub.Start{}, err
	}
	start, err := parseStart(req)
	return name, start, err
}

func parseStart(req *fanfarev1.SubscribeRequest) (hub.Start, error) {
	switch start := req.GetStart().(type) {
	case nil:
		return hub.Oldest(), nil
	case *fanfarev1.SubscribeRequest_Oldest:
		if !start.Oldest {
			return hub.Start{}, &backlog.LimitError{Field: "oldest", Message: "must be true if it is set"}
		}
		return hub.Oldest(), nil
	case *fanfarev1.SubscribeRequest_Live:
		if !start.Live {
			return hub.Start{}, &backlog.LimitError{Field: "live", Message: "must be true if it is set"}
		}
		return hub.Live(), nil
	case *fanfarev1.SubscribeRequest_After:
		p, err := parsePosition("after", start.After)
		return hub.After(p), err
	case *fanfarev1.SubscribeRequest_ResumeToken:
		if start.ResumeToken == "" {
			return hub.Oldest(), nil
		}
		p, err := backlog.ParsePosition(start.ResumeToken)
		if err != nil {
			return hub.Start{}, &backlog.LimitError{Field: "resume_token", Message: "must be EPOCH-SEQUENCE, two decimal numbers below 2^63 without leading zeros"}
		}
		return hub.After(p), nil
	case *fanfarev1.SubscribeRequest_Last:
		return hub.Last(start.Last), nil
	default:
		return hub.Start{}, &backlog.LimitError{Field: "start", Message: fmt.Sprintf("has unsupported type %T", start)}
	}
}

// parseFrame validates a frame to publish. path is the frame's location in the request,
// such as "frames[2]", and is prepended to field names in errors. parseFrame can also
// return errEphemeralUnavailable.
func (s *Server) parseFrame(path string, f *fanfarev1.FrameInput) (backlog.Publication, error) {
	if f == nil {
		return backlog.Publication{}, &backlog.LimitError{Field: path, Message: "must be set"}
	}
	p := backlog.Publication{
		Stream:         backlog.StreamName{Channel: f.GetChannel(), Scope: f.GetScope()},
		Ephemeral:      f.GetEphemeral(),
		Payload:        f.GetPayload(),
		ContentType:    f.GetContentType(),
		EventType:      f.GetEventType(),
		Headers:        f.GetHeaders(),
		IdempotencyKey: f.GetIdempotencyKey(),
		GeneratedKey:   f.GetGeneratedKey(),
		Seal:           f.GetSeal(),
	}
	if f.ExpectedSequence != nil {
		p.Expected = &backlog.Expectation{Sequence: f.GetExpectedSequence(), Epoch: f.ExpectedEpoch}
	}
	if err := checkPublication(f, &p, s.cfg.MaxFrameBytes); err != nil {
		return p, prefixField(path, err)
	}
	if p.Ephemeral && s.cfg.RejectEphemeral {
		return p, errEphemeralUnavailable
	}
	return p, nil
}

// prefixField prepends path to the field name of a LimitError. Other errors are returned
// unchanged.
func prefixField(path string, err error) error {
	if limitErr, ok := errors.AsType[*backlog.LimitError](err); ok {
		return &backlog.LimitError{Field: path + "." + limitErr.Field, Message: limitErr.Message}
	}
	return err
}

func checkPublication(f *fanfarev1.FrameInput, p *backlog.Publication, maxFrameBytes int) error {
	if f.ExpectedEpoch != nil && f.ExpectedSequence == nil {
		return &backlog.LimitError{Field: "expected_epoch", Message: "requires expected_sequence"}
	}
	err := checkUTF8(
		textField{"channel", p.Stream.Channel},
		textField{"scope", p.Stream.Scope},
		textField{"content_type", p.ContentType},
		textField{"event_type", p.EventType},
		textField{"idempotency_key", p.IdempotencyKey},
	)
	if err != nil {
		return err
	}
	for name, value := range p.Headers {
		if err := checkUTF8(textField{"headers", name}, textField{"headers", value}); err != nil {
			return err
		}
	}
	return p.Validate(maxFrameBytes)
}

func (s *Server) parseBatch(frames []*fanfarev1.FrameInput) ([]backlog.Publication, error) {
	if len(frames) == 0 || len(frames) > backlog.MaxBatchFrames {
		return nil, &backlog.LimitError{
			Field:   "frames",
			Message: fmt.Sprintf("has %d elements; must have 1 to %d", len(frames), backlog.MaxBatchFrames),
		}
	}
	batch := make([]backlog.Publication, len(frames))
	size := 0
	for i, f := range frames {
		p, err := s.parseFrame("frames["+strconv.Itoa(i)+"]", f)
		if errors.Is(err, errEphemeralUnavailable) {
			return nil, &backlog.BatchError{Index: i, Err: err}
		}
		if err != nil {
			return nil, err
		}
		batch[i] = p
		size += p.Size()
	}
	if size > backlog.MaxBatchBytes {
		return nil, &backlog.LimitError{
			Field:   "frames",
			Message: fmt.Sprintf("total %d bytes; the limit is %d", size, backlog.MaxBatchBytes),
		}
	}
	return batch, nil
}

type textField struct{ name, value string }

// checkUTF8 rejects fields that were not valid UTF-8 in the request. The server's gRPC
// codec replaces such values with grpcsend.InvalidText while decoding.
func checkUTF8(fields ...textField) error {
	for _, field := range fields {
		if field.value == grpcsend.InvalidText {
			return &backlog.LimitError{Field: field.name, Message: "is not valid UTF-8"}
		}
	}
	return nil
}
