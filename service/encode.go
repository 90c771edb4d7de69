package service

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/fanfare-io/fanfare/backlog"
)

// Protobuf field numbers for the hand-written encoders. Each constant is named after a
// message and a field: framePayload is the number of Frame.payload. Tests check that the
// encoders produce the same bytes as the generated code.
const (
	responseFrames      = 1  // SubscribeResponse.frames and SessionResponse.frames
	responseResumeToken = 12 // also the same in both messages
	responseCreditUsed  = 13 // only in SessionResponse

	framePosition    = 1
	framePayload     = 2
	frameContentType = 3
	frameEventType   = 4
	frameHeaders     = 5
	frameCreated     = 6
	frameEphemeral   = 7

	positionEpoch    = 1
	positionSequence = 2

	headerName  = 1
	headerValue = 2

	timestampSeconds = 1
	timestampNanos   = 2
)

// EncodeFrame encodes f as one element of SubscribeResponse.frames, including the tag
// and length. Any concatenation of encoded frames is a valid SubscribeResponse, so a frame
// is encoded once and reused for every subscriber and batch. The output matches that of
// proto.Marshal with the Deterministic option.
//
// For an ephemeral frame, f.Position is not encoded, because it is the position of the
// preceding durable frame.
func EncodeFrame(f backlog.Frame) []byte {
	frameSize := sizeFrame(f)
	return appendFrame(make([]byte, 0, sizeBytesField(responseFrames, frameSize)), f, frameSize)
}

func appendFrame(b []byte, f backlog.Frame, frameSize int) []byte {
	b = appendTagAndLength(b, responseFrames, frameSize)

	if !f.Ephemeral {
		b = appendTagAndLength(b, framePosition, sizePosition(f.Position))
		b = appendPosition(b, f.Position)
	}
	if len(f.Payload) > 0 {
		b = appendTagAndLength(b, framePayload, len(f.Payload))
		b = append(b, f.Payload...)
	}
	b = appendStringField(b, frameContentType, f.ContentType)
	b = appendStringField(b, frameEventType, f.EventType)
	if len(f.Headers) > 0 { // sorting allocates even without headers
		for _, name := range slices.Sorted(maps.Keys(f.Headers)) {
			b = appendHeader(b, name, f.Headers[name])
		}
	}
	if !f.Created.IsZero() {
		seconds, nanos := f.Created.Unix(), f.Created.Nanosecond()
		b = appendTagAndLength(b, frameCreated, sizeTimestamp(seconds, nanos))
		b = appendVarintField(b, timestampSeconds, uint64(seconds))
		b = appendVarintField(b, timestampNanos, uint64(nanos))
	}
	if f.Ephemeral {
		b = appendVarintField(b, frameEphemeral, 1)
	}
	return b
}

// encodeSuffix returns the fields that follow a response's shared frames or its notice: the
// resume token and, in a session, the credit used and the encoded subscription ID.
func encodeSuffix(resume backlog.Position, creditUsed int, encodedID []byte) *[]byte {
	// This runs for every message to every subscriber, so the slice and its array share
	// one allocation.
	suffix := new(struct {
		bytes []byte
		array [56]byte
	})
	var text [40]byte
	b := protowire.AppendTag(suffix.array[:0], responseResumeToken, protowire.BytesType)
	b = protowire.AppendBytes(b, resume.Append(text[:0]))
	b = appendVarintField(b, responseCreditUsed, uint64(creditUsed))
	suffix.bytes = append(b, encodedID...)
	return &suffix.bytes
}

func sizeFrame(f backlog.Frame) int {
	n := 0
	if f.Ephemeral {
		n += sizeVarintField(frameEphemeral, 1)
	} else {
		n += sizeBytesField(framePosition, sizePosition(f.Position))
	}
	if len(f.Payload) > 0 {
		n += sizeBytesField(framePayload, len(f.Payload))
	}
	n += sizeStringField(frameContentType, f.ContentType)
	n += sizeStringField(frameEventType, f.EventType)
	for name, value := range f.Headers {
		n += sizeBytesField(frameHeaders, sizeHeader(name, value))
	}
	if !f.Created.IsZero() {
		n += sizeBytesField(frameCreated, sizeTimestamp(f.Created.Unix(), f.Created.Nanosecond()))
	}
	return n
}

func appendPosition(b []byte, p backlog.Position) []byte {
	if p.Epoch != 0 {
		b = protowire.AppendTag(b, positionEpoch, protowire.Fixed64Type)
		b = protowire.AppendFixed64(b, p.Epoch)
	}
	return appendVarintField(b, positionSequence, p.Sequence)
}

func sizePosition(p backlog.Position) int {
	n := sizeVarintField(positionSequence, p.Sequence)
	if p.Epoch != 0 {
		n += protowire.SizeTag(positionEpoch) + protowire.SizeFixed64()
	}
	return n
}

// appendHeader writes a map entry. Like proto.Marshal, it writes the key and value even
// if they are empty.
func appendHeader(b []byte, name, value string) []byte {
	b = appendTagAndLength(b, frameHeaders, sizeHeader(name, value))
	b = appendTagAndLength(b, headerName, len(name))
	b = append(b, name...)
	b = appendTagAndLength(b, headerValue, len(value))
	return append(b, value...)
}

func sizeHeader(name, value string) int {
	return sizeBytesField(headerName, len(name)) + sizeBytesField(headerValue, len(value))
}

func sizeTimestamp(seconds int64, nanos int) int {
	return sizeVarintField(timestampSeconds, uint64(seconds)) + sizeVarintField(timestampNanos, uint64(nanos))
}

// appendTagAndLength writes the tag and length of a length-delimited field.
func appendTagAndLength(b []byte, field protowire.Number, size int) []byte {
	b = protowire.AppendTag(b, field, protowire.BytesType)
	return protowire.AppendVarint(b, uint64(size))
}

func sizeBytesField(field protowire.Number, size int) int {
	return protowire.SizeTag(field) + protowire.SizeBytes(size)
}

func appendStringField(b []byte, field protowire.Number, s string) []byte {
	if s == "" {
		return b
	}
	return append(appendTagAndLength(b, field, len(s)), s...)
}

func sizeStringField(field protowire.Number, s string) int {
	if s == "" {
		return 0
	}
	return sizeBytesField(field, len(s))
}

func appendVarintField(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	b = protowire.AppendTag(b, field, protowire.VarintType)
	return protowire.AppendVarint(b, v)
}

func sizeVarintField(field protowire.Number, v uint64) int {
	if v == 0 {
		return 0
	}
	return protowire.SizeTag(field) + protowire.SizeVarint(v)
}
