package transcode

import (
	"context"
	"io"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/gen/openapi"
)

// populate sets every field of message, using the default value for scalars.
func populate(message protoreflect.Message) proto.Message {
	if mask, ok := message.Interface().(*fieldmaskpb.FieldMask); ok {
		mask.Paths = []string{"backlog", "retention_age"}
		return mask
	}
	fields := message.Descriptor().Fields()
	for i := range fields.Len() {
		switch field := fields.Get(i); {
		case field.IsMap():
			message.Mutable(field).Map().Set(field.MapKey().Default().MapKey(), field.MapValue().Default())
		case field.IsList() && field.Message() == nil:
			list := message.Mutable(field).List()
			list.Append(list.NewElement())
		case field.IsList():
			populate(message.Mutable(field).List().AppendMutable().Message())
		case field.Message() != nil:
			populate(message.Mutable(field).Message())
		default:
			message.Set(field, field.Default())
		}
	}
	return message.Interface()
}

// This test fails if the API gains a kind of field that copyMessage does not convert.
func TestRESTCodec_ConvertsEveryField(t *testing.T) {
	t.Parallel()
	codec, err := newRESTCodec()
	require.NoError(t, err)
	services, err := annotateServices(openapi.Rules)
	require.NoError(t, err)
	for _, service := range services {
		for i := range service.Methods().Len() {
			method := service.Methods().Get(i)
			rule := proto.GetExtension(method.Options(), annotations.E_Http).(*annotations.HttpRule)
			if rule == nil {
				continue
			}
			requestType, responseType := methodTypes(string(method.FullName()))
			_, err := codec.MarshalAppend(nil, populate(responseType.New()))
			require.NoError(t, err, method.Name())
			if rule.GetBody() == "" {
				continue
			}
			sent, received := populate(requestType.New()), requestType.New().Interface()
			text, err := codec.MarshalAppend(nil, sent)
			require.NoError(t, err, method.Name())
			require.NoError(t, codec.Unmarshal(text, received))
			require.True(t, proto.Equal(sent, received), "%s: %s", method.Name(), text)
		}
	}
}

// ReadFrames returns the frame with the largest JSON: each NUL byte is written as \u0000.
func (fakeServer) ReadFrames(context.Context, *fanfarev1.ReadFramesRequest) (*fanfarev1.ReadFramesResponse, error) {
	return &fanfarev1.ReadFramesResponse{Frames: []*fanfarev1.Frame{{Payload: make([]byte, backlog.MaxBatchBytes)}}}, nil
}

func TestHandler_ServesLargestEscapedPayload(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f := newMemoryFixture(t, fakeServer{}, Config{})
		response, err := f.client.Get(f.url + "/v1/frames")
		require.NoError(t, err)
		defer response.Body.Close()
		require.Equal(t, 200, response.StatusCode)
		// The response is larger than the connection's buffer, so the handler is still writing it.
		require.Greater(t, f.handler.config.Budgets.Responses.Used(), response.ContentLength, "the unread JSON must count toward the budget")
		size, err := io.Copy(io.Discard, response.Body)
		require.NoError(t, err)
		require.Greater(t, int(size), 6*backlog.MaxBatchBytes)
	})
}
