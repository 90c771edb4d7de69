package grpcsend

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/fieldcount"
)

func TestCodec_RejectsMalformedInput(t *testing.T) {
	// The inputs are a truncated tag, a field that is shorter than its declared length, and
	// a tag without a length.
	for _, input := range [][]byte{{0xff}, {0x0a, 0x05, 'a'}, {0x0a}} {
		require.Error(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(input)}, &fanfarev1.PublishRequest{}), "%x", input)
	}
}

// FuzzReplaceInvalidText checks that a single call to replaceInvalidText replaces every
// string that is not valid UTF-8.
func FuzzReplaceInvalidText(f *testing.F) {
	valid, err := proto.Marshal(&fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: []byte{0xff}, Headers: map[string]string{"a": "b"}}})
	require.NoError(f, err)
	f.Add(valid)
	f.Add([]byte{0x0a, 0x04, 0x0a, 0x02, 0xc3, 0x28}) // a frame whose channel is not valid UTF-8
	descriptor := (&fanfarev1.PublishRequest{}).ProtoReflect().Descriptor()
	f.Fuzz(func(t *testing.T, b []byte) {
		if sanitizedData, found := replaceInvalidText(b, descriptor); found {
			_, foundAgain := replaceInvalidText(sanitizedData, descriptor)
			require.False(t, foundAgain, "%x", sanitizedData)
		}
	})
}

func TestCodec_RejectsTooManyFields(t *testing.T) {
	// Each pair of bytes encodes an empty frame: the tag of field 1, then a length of 0.
	emptyFrames := bytes.Repeat([]byte{0x0a, 0}, 8001)
	require.ErrorIs(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(emptyFrames)}, &fanfarev1.PublishBatchRequest{}), fieldcount.ErrTooMany)

	// The largest valid batch: 1,000 frames, each with 11 other fields and 32 headers.
	frame := append(bytes.Repeat([]byte{0x0a, 0}, 11), bytes.Repeat([]byte{0x32, 4, 0x0a, 0, 0x12, 0}, 32)...)
	fullFrames := bytes.Repeat(append([]byte{0x0a, byte(len(frame)), 1}, frame...), 1000)
	require.NoError(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(fullFrames)}, &fanfarev1.PublishBatchRequest{}))
}

func TestCodec_NamesTheFieldWithTooManyElements(t *testing.T) {
	for field, request := range map[string]proto.Message{
		"frames":  &fanfarev1.PublishBatchRequest{Frames: make([]*fanfarev1.FrameInput, 8001)},
		"changes": &fanfarev1.ReportPresenceRequest{Changes: make([]*fanfarev1.PresenceChange, 8001)},
	} {
		data, err := proto.Marshal(request)
		require.NoError(t, err)
		var limit *backlog.LimitError
		require.ErrorAs(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(data)}, request), &limit)
		require.Equal(t, field, limit.Field)
	}
}
