package transcode

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// restEncoder writes an API message as protojson would write its REST type; see restCodec. Copying
// a page of frames to that type and encoding the copy costs several times as much.
type restEncoder struct {
	out *bytes.Buffer
	// scalars writes to out.
	scalars *json.Encoder
	err     error
}

func appendRESTJSON(base []byte, message protoreflect.Message) ([]byte, error) {
	e := restEncoder{out: bytes.NewBuffer(base)}
	e.out.Grow(proto.Size(message.Interface()) * 3 / 2) // an estimate, which saves most copying
	e.scalars = json.NewEncoder(e.out)
	e.scalars.SetEscapeHTML(false)
	e.writeObject(message)
	return e.out.Bytes(), e.err
}

func (e *restEncoder) writeObject(message protoreflect.Message) {
	e.out.WriteByte('{')
	fields := message.Descriptor().Fields()
	for i := range fields.Len() {
		if field := fields.Get(i); !field.HasPresence() || message.Has(field) {
			e.writeSeparator()
			e.writeField(field, message.Get(field))
		}
	}
	e.out.WriteByte('}')
}

// writeSeparator writes a comma, unless an object or an array has just begun.
func (e *restEncoder) writeSeparator() {
	if last := e.out.Bytes()[e.out.Len()-1]; last != '{' && last != '[' {
		e.out.WriteByte(',')
	}
}

func (e *restEncoder) writeField(field protoreflect.FieldDescriptor, value protoreflect.Value) {
	isBinary := field.Kind() == protoreflect.BytesKind && !utf8.Valid(value.Bytes())
	e.out.WriteByte('"')
	e.out.WriteString(string(field.Name()))
	if isBinary {
		e.out.WriteString(base64Suffix)
	}
	e.out.WriteString(`":`)
	switch {
	case isBinary:
		e.writeQuoted(base64.StdEncoding.AppendEncode(e.openQuote(), value.Bytes()))
	case field.IsMap() && value.Map().Len() == 0:
		e.out.WriteString("{}")
	case field.IsMap():
		e.writeMap(field.MapValue(), value.Map())
	case field.IsList():
		e.out.WriteByte('[')
		for i := range value.List().Len() {
			e.writeSeparator()
			e.writeValue(field, value.List().Get(i))
		}
		e.out.WriteByte(']')
	default:
		e.writeValue(field, value)
	}
}

func (e *restEncoder) writeMap(field protoreflect.FieldDescriptor, entries protoreflect.Map) {
	var keys []protoreflect.MapKey
	for key := range entries.Range {
		keys = append(keys, key)
	}
	slices.SortFunc(keys, func(a, b protoreflect.MapKey) int { return cmp.Compare(a.String(), b.String()) })
	e.out.WriteByte('{')
	for _, key := range keys {
		e.writeSeparator()
		e.writeScalar(key.String())
		e.out.WriteByte(':')
		e.writeValue(field, entries.Get(key))
	}
	e.out.WriteByte('}')
}

func (e *restEncoder) writeValue(field protoreflect.FieldDescriptor, value protoreflect.Value) {
	switch v := value.Interface().(type) {
	case protoreflect.Message:
		e.writeMessage(v)
	case []byte:
		e.writeScalar(string(v))
	case int64:
		e.writeQuoted(strconv.AppendInt(e.openQuote(), v, 10))
	case uint64:
		e.writeQuoted(strconv.AppendUint(e.openQuote(), v, 10))
	case protoreflect.EnumNumber:
		if known := field.Enum().Values().ByNumber(v); known != nil {
			e.writeScalar(known.Name())
		} else {
			e.writeScalar(v)
		}
	default:
		e.writeScalar(v)
	}
}

func (e *restEncoder) writeMessage(message protoreflect.Message) {
	switch m := message.Interface().(type) {
	case *fanfarev1.Position:
		e.writeQuoted(backlog.Position{Epoch: m.GetEpoch(), Sequence: m.GetSequence()}.Append(e.openQuote()))
	case *timestamppb.Timestamp:
		e.writeQuoted(appendTimestamp(e.openQuote(), m.AsTime()))
	case *fieldmaskpb.FieldMask:
		e.writeScalar(strings.Join(m.GetPaths(), ","))
	default:
		if message.Descriptor().FullName().Parent() != "google.protobuf" {
			e.writeObject(message)
			return
		}
		text, err := protojson.Marshal(m)
		e.out.Write(text)
		e.err = cmp.Or(e.err, err)
	}
}

// appendTimestamp writes 0, 3, 6 or 9 fractional digits, as protobuf's JSON requires.
func appendTimestamp(b []byte, t time.Time) []byte {
	b = bytes.TrimSuffix(t.AppendFormat(b, time.RFC3339Nano), []byte("Z"))
	if t.Nanosecond() != 0 {
		digits := len(b) - 1 - bytes.LastIndexByte(b, '.')
		b = append(b, "00"[:(9-digits)%3]...)
	}
	return append(b, 'Z')
}

func (e *restEncoder) writeScalar(value any) {
	if err := e.scalars.Encode(value); err != nil {
		e.err = fmt.Errorf("encode JSON: %w", err)
		return
	}
	e.out.Truncate(e.out.Len() - len("\n"))
}

// openQuote starts a string that needs no escapes. Append its text, and pass the result to writeQuoted.
func (e *restEncoder) openQuote() []byte { return append(e.out.AvailableBuffer(), '"') }

func (e *restEncoder) writeQuoted(text []byte) { e.out.Write(append(text, '"')) }
