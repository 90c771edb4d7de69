package transcode

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

// randomize sets most fields of message to values that are awkward in JSON.
func randomize(random *rand.Rand, message protoreflect.Message) proto.Message {
	text := func() string { return []string{"", "a", `"{[\`, "<é>&😀", "\x00\b\f\n\r\t\x1f\x7f"}[random.IntN(5)] }
	value := func(field protoreflect.FieldDescriptor, empty protoreflect.Value) protoreflect.Value {
		values := map[protoreflect.Kind]any{
			protoreflect.BoolKind:   true,
			protoreflect.StringKind: text(),
			protoreflect.BytesKind:  []byte(text() + "\xff"[:random.IntN(2)]),
			protoreflect.EnumKind:   protoreflect.EnumNumber(random.IntN(10)),
			protoreflect.Int32Kind:  []int32{5e8, 12e7, 123e3, 1}[random.IntN(4)], // nanoseconds
			protoreflect.Int64Kind:  random.Int64N(1e10),
			protoreflect.Uint32Kind: random.Uint32(),
			protoreflect.Uint64Kind: random.Uint64(), protoreflect.Fixed64Kind: random.Uint64(),
		}
		if field.Message() != nil {
			return protoreflect.ValueOfMessage(randomize(random, empty.Message()).ProtoReflect())
		}
		return protoreflect.ValueOf(values[field.Kind()])
	}
	fields := message.Descriptor().Fields()
	for i := range fields.Len() {
		for range random.IntN(4) {
			switch field := fields.Get(i); {
			case field.IsMap():
				entries := message.Mutable(field).Map()
				entries.Set(protoreflect.ValueOfString(text()).MapKey(), value(field.MapValue(), entries.NewValue()))
			case field.IsList():
				list := message.Mutable(field).List()
				list.Append(value(field, list.NewElement()))
			default:
				message.Set(field, value(field, message.NewField(field)))
			}
		}
	}
	return message.Interface()
}

// protojson must accept each response as its REST type, and write it back unchanged.
func TestRESTEncoder_AgreesWithProtojson(t *testing.T) {
	t.Parallel()
	codec, err := newRESTCodec()
	require.NoError(t, err)
	random := rand.New(rand.NewPCG(1, 2))
	for _, file := range apiFiles {
		methods := file.Services().Get(0).Methods()
		for i := range methods.Len() {
			if methods.Get(i).IsStreamingServer() {
				continue // not served as REST, and the types may be recursive
			}
			_, responseType := methodTypes(string(methods.Get(i).FullName()))
			for range 20 {
				response := randomize(random, responseType.New())
				text, err := appendRESTJSON(nil, response.ProtoReflect())
				require.NoError(t, err)
				rest := codec.newRESTMessage(response)
				require.NoError(t, codec.Codec.Unmarshal(text, rest), string(text))
				want, err := codec.Codec.MarshalAppend(nil, rest)
				require.NoError(t, err)
				require.Equal(t, string(want), string(text))
			}
		}
	}
}

func TestRESTEncoder_WritesFrames(t *testing.T) {
	t.Parallel()
	text, err := appendRESTJSON([]byte("base "), (&fanfarev1.ReadFramesResponse{Frames: []*fanfarev1.Frame{
		{
			Position: &fanfarev1.Position{Epoch: 7, Sequence: 1}, Payload: []byte(`<"é">`), Headers: map[string]string{"b": "2", "a": "1"},
			Created: timestamppb.New(time.UnixMilli(1500)),
		},
		{Payload: []byte{0xff}, Ephemeral: true},
	}}).ProtoReflect())
	require.NoError(t, err)
	require.Equal(t, `base {"frames":[`+
		`{"position":"7-1","payload":"<\"é\">","content_type":"","event_type":"","headers":{"a":"1","b":"2"},"created":"1970-01-01T00:00:01.500Z","ephemeral":false},`+
		`{"payload_base64":"/w==","content_type":"","event_type":"","headers":{},"ephemeral":true}`+
		`],"closed":false,"sealed":false}`, string(text))
}
