package grpcsend

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
)

func TestCodec_RejectsMalformedInput(t *testing.T) {
	for _, input := range [][]byte{{0xff}, {0x0a, 0x05, 'a'}, {0x0a}} {
		require.Error(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(input)}, &fanfarev1.PublishRequest{}), "%x", input)
	}
}

// FuzzReplaceInvalidText checks that one pass replaces every invalid string.
func FuzzReplaceInvalidText(f *testing.F) {
	valid, err := proto.Marshal(&fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: []byte{0xff}, Headers: map[string]string{"a": "b"}}})
	require.NoError(f, err)
	f.Add(valid)
	f.Add([]byte{0x0a, 0x04, 0x0a, 0x02, 0xc3, 0x28})
	descriptor := (&fanfarev1.PublishRequest{}).ProtoReflect().Descriptor()
	f.Fuzz(func(t *testing.T, b []byte) {
		if sanitizedData, found := replaceInvalidText(b, descriptor); found {
			_, foundAgain := replaceInvalidText(sanitizedData, descriptor)
			require.False(t, foundAgain, "%x", sanitizedData)
		}
	})
}

func TestCodec_LimitsFields(t *testing.T) {
	emptyFrames := bytes.Repeat([]byte{0x0a, 0}, maxRequestFields+1)
	require.ErrorIs(t, NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(emptyFrames)}, &fanfarev1.PublishBatchRequest{}), errTooManyFields)
}
