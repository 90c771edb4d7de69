package grpcsend

import (
	"errors"
	"fmt"
	"io"
	"unicode/utf8"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/fanfare-io/fanfare/service/internal/fieldcount"
)

// Message is a response whose delivery is tracked. Its wire encoding is the bytes of
// either Proto or Encoded, followed by the bytes of Suffix. Protobuf decodes the
// concatenation as one message. The Message may be reused after SendMsg returns, but the
// slices it refers to must never change.
type Message struct {
	// Proto is marshaled as usual. If it is nil, Encoded is sent instead.
	Proto proto.Message
	// Encoded holds pre-encoded fields. They are not copied, so streams can share them.
	Encoded [][]byte
	// Suffix optionally holds more pre-encoded fields. It is a pointer so that converting
	// it to a mem.Buffer does not allocate.
	Suffix *[]byte
	// Type is the message type that the client decodes. It may be nil if Proto already has
	// that type and there is no Suffix.
	Type protoreflect.MessageType
	// Tracker counts the message as in flight until grpc-go has written it. Required.
	Tracker *Tracker
}

// ProtoReflect implements proto.Message, so that interceptors and stats handlers can
// inspect responses. If Type is set, each call decodes a new copy of the message.
// Sending a Message does not call this method.
func (m *Message) ProtoReflect() protoreflect.Message {
	if m.Type == nil {
		return m.Proto.ProtoReflect()
	}
	decoded := m.Type.New()
	data, err := NewCodec().encode(m)
	if err == nil {
		defer data.Free()
		err = proto.Unmarshal(data.Materialize(), decoded.Interface())
	}
	if err != nil {
		panic(fmt.Sprintf("grpcsend: invalid %s: %v", decoded.Descriptor().FullName(), err))
	}
	return decoded
}

// size returns the length of the encoding, without Suffix.
func (m *Message) size() int {
	n := proto.Size(m.Proto)
	for _, fields := range m.Encoded {
		n += len(fields)
	}
	return n
}

// Codec extends the protobuf codec to marshal a *[Message] and to tolerate invalid UTF-8
// in requests.
type Codec struct{ encoding.CodecV2 }

// NewCodec returns the codec that [ServerOptions] installs.
func NewCodec() Codec { return Codec{encoding.GetCodecV2(grpcproto.Name)} }

// Marshal implements encoding.CodecV2.
func (c Codec) Marshal(v any) (mem.BufferSlice, error) {
	m, tracked := v.(*Message)
	if !tracked {
		return c.marshalProto(v)
	}
	m.Tracker.Ref()
	data, err := c.encode(m)
	if err != nil {
		m.Tracker.Free()
		return nil, err
	}
	return append(data, m.Tracker), nil
}

// maxPooledBytes is the size of the largest response that may use grpc-go's buffer pool. The pool's
// next size is 1 MiB, so an unread response could hold 32 times what the limits count.
const maxPooledBytes = 32 << 10

func (c Codec) marshalProto(v any) (mem.BufferSlice, error) {
	if m, ok := v.(proto.Message); ok && proto.Size(m) > maxPooledBytes {
		data, err := proto.Marshal(m)
		return mem.BufferSlice{mem.SliceBuffer(data)}, err
	}
	return c.CodecV2.Marshal(v)
}

func (c Codec) encode(m *Message) (data mem.BufferSlice, err error) {
	if m.Proto != nil {
		if data, err = c.marshalProto(m.Proto); err != nil {
			return nil, err
		}
	} else {
		capacity := len(m.Encoded) + 1 // for the Tracker
		if m.Suffix != nil {
			capacity++
		}
		data = make(mem.BufferSlice, len(m.Encoded), capacity)
		for i := range m.Encoded {
			// SliceBuffer has no reference count, so many streams can send the same bytes.
			// Storing a pointer in the interface avoids an allocation.
			data[i] = (*mem.SliceBuffer)(&m.Encoded[i])
		}
	}
	if m.Suffix != nil {
		data = append(data, (*mem.SliceBuffer)(m.Suffix))
	}
	return data, nil
}

// InvalidText replaces each request string that is not valid UTF-8. It contains U+0000,
// which no request field allows, so it cannot collide with a valid value.
const InvalidText = "\x00invalid UTF-8"

// checkedRequest passes a request to the codec, and receives the result of [fieldcount.Check].
type checkedRequest struct {
	proto.Message
	err error
}

// withFieldCheck makes grpc-go's RecvMsg return [fieldcount.ErrTooMany]. If the codec returned that
// error, grpc-go would end the call with INTERNAL, which clients retry and report as an unknown outcome.
func withFieldCheck(recv func(any) error) func(any) error {
	return func(request any) error {
		checked := &checkedRequest{Message: request.(proto.Message)}
		if err := recv(checked); err != nil {
			return err
		}
		return checked.err
	}
}

// Unmarshal implements encoding.CodecV2. The protobuf codec rejects invalid UTF-8, and
// grpc-go then ends the call with INTERNAL. Unmarshal substitutes [InvalidText] instead,
// so that validation can report the field and a streaming call can continue.
func (c Codec) Unmarshal(data mem.BufferSlice, v any) error {
	if checked, ok := v.(*checkedRequest); ok {
		err := c.Unmarshal(data, checked.Message)
		if errors.Is(err, fieldcount.ErrTooMany) {
			checked.err, err = err, nil
		}
		return err
	}
	message, isProto := v.(proto.Message)
	if isProto && data.Len() > fieldcount.MaxUncheckedBytes {
		// Counting needs contiguous bytes. Merging the buffers here costs no extra copy,
		// because the protobuf codec would otherwise merge them itself.
		data = mem.BufferSlice{data.MaterializeToBuffer(mem.DefaultBufferPool())}
		defer data.Free()
		if err := fieldcount.Check(data[0].ReadOnlyData(), message.ProtoReflect().Descriptor()); err != nil {
			return err
		}
	}
	err := c.CodecV2.Unmarshal(data, v)
	if err == nil || !isProto {
		return err
	}
	sanitizedData, found := replaceInvalidText(data.Materialize(), message.ProtoReflect().Descriptor())
	if !found {
		return err
	}
	return proto.Unmarshal(sanitizedData, message)
}

// decompressor limits concurrent gzip decompressions. grpc-go calls it only after the whole
// message has arrived, so a stalled client cannot hold a slot.
type decompressor struct {
	slots    chan struct{}
	maxBytes int
}

// Type implements grpc.Decompressor.
func (decompressor) Type() string { return gzip.Name }

// Do implements grpc.Decompressor. It returns at most one byte more than maxBytes, which
// makes grpc-go reject the message.
func (d decompressor) Do(compressed io.Reader) ([]byte, error) {
	d.slots <- struct{}{}
	defer func() { <-d.slots }()
	r, err := encoding.GetCompressor(gzip.Name).Decompress(compressed)
	if err != nil {
		return nil, err
	}
	if closer, ok := r.(io.Closer); ok {
		defer closer.Close() // returns the reader to its pool
	}
	return io.ReadAll(io.LimitReader(r, int64(d.maxBytes)+1))
}

// replaceInvalidText copies an encoded message, replacing invalid strings with InvalidText.
// found is false if all strings are valid or the encoding is malformed.
func replaceInvalidText(b []byte, message protoreflect.MessageDescriptor) (sanitizedData []byte, found bool) {
	out := make([]byte, 0, len(b))
	for len(b) > 0 {
		number, wireType, tagLength := protowire.ConsumeTag(b)
		if tagLength < 0 {
			return nil, false
		}
		valueLength := protowire.ConsumeFieldValue(number, wireType, b[tagLength:])
		if valueLength < 0 {
			return nil, false
		}
		record := b[:tagLength+valueLength]
		b = b[tagLength+valueLength:]
		field := message.Fields().ByNumber(number)
		if field == nil || wireType != protowire.BytesType {
			out = append(out, record...)
			continue
		}
		value, _ := protowire.ConsumeBytes(record[tagLength:])
		value, replaced := replaceInvalidField(value, field)
		if !replaced {
			out = append(out, record...)
			continue
		}
		found = true
		out = protowire.AppendTag(out, number, wireType)
		out = protowire.AppendBytes(out, value)
	}
	return out, found
}

func replaceInvalidField(value []byte, field protoreflect.FieldDescriptor) ([]byte, bool) {
	switch field.Kind() {
	case protoreflect.StringKind:
		if utf8.Valid(value) {
			return nil, false
		}
		return []byte(InvalidText), true
	case protoreflect.MessageKind:
		return replaceInvalidText(value, field.Message())
	default:
		return nil, false
	}
}
