package service

import (
	"bytes"
	"context"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/grpcsend"
)

func TestPublish_Validation(t *testing.T) {
	t.Parallel()
	tooLongText := strings.Repeat("x", 256)
	manyHeaders := map[string]string{}
	for i := range backlog.MaxHeaders + 1 {
		manyHeaders[strings.Repeat("h", i+1)] = ""
	}
	aboveMaxInt64 := uint64(1 << 63)
	one := uint64(1)
	for name, test := range map[string]struct {
		frame *fanfarev1.FrameInput
		field string
	}{
		"no frame":                {nil, "frame"},
		"no channel":              {&fanfarev1.FrameInput{}, "frame.channel"},
		"long channel":            {&fanfarev1.FrameInput{Channel: tooLongText}, "frame.channel"},
		"line break in channel":   {&fanfarev1.FrameInput{Channel: "a\nb"}, "frame.channel"},
		"long scope":              {&fanfarev1.FrameInput{Channel: "c", Scope: tooLongText}, "frame.scope"},
		"NUL in scope":            {&fanfarev1.FrameInput{Channel: "c", Scope: "\x00"}, "frame.scope"},
		"long content type":       {&fanfarev1.FrameInput{Channel: "c", ContentType: tooLongText}, "frame.content_type"},
		"reserved event type":     {&fanfarev1.FrameInput{Channel: "c", EventType: "fanfare.gap"}, "frame.event_type"},
		"event type with CR":      {&fanfarev1.FrameInput{Channel: "c", EventType: "a\rb"}, "frame.event_type"},
		"long key":                {&fanfarev1.FrameInput{Channel: "c", IdempotencyKey: tooLongText}, "frame.idempotency_key"},
		"too many headers":        {&fanfarev1.FrameInput{Channel: "c", Headers: manyHeaders}, "frame.headers"},
		"large headers":           {&fanfarev1.FrameInput{Channel: "c", Headers: map[string]string{"h": strings.Repeat("v", 8<<10)}}, "frame.headers"},
		"large payload":           {&fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, 1<<20+1)}, "frame.payload"},
		"expected sequence 2^63":  {&fanfarev1.FrameInput{Channel: "c", ExpectedSequence: &aboveMaxInt64}, "frame.expected_sequence"},
		"expected epoch 2^63":     {&fanfarev1.FrameInput{Channel: "c", ExpectedSequence: &one, ExpectedEpoch: &aboveMaxInt64}, "frame.expected_epoch"},
		"ephemeral with key":      {&fanfarev1.FrameInput{Channel: "c", Ephemeral: true, IdempotencyKey: "k"}, "frame.idempotency_key"},
		"ephemeral with sequence": {&fanfarev1.FrameInput{Channel: "c", Ephemeral: true, ExpectedSequence: &one}, "frame.expected_sequence"},
		"ephemeral with epoch":    {&fanfarev1.FrameInput{Channel: "c", Ephemeral: true, ExpectedEpoch: &one}, "frame.expected_epoch"},
		"large ephemeral payload": {&fanfarev1.FrameInput{Channel: "c", Ephemeral: true, Payload: make([]byte, 1<<20+1)}, "frame.payload"},
		"epoch without sequence":  {&fanfarev1.FrameInput{Channel: "c", ExpectedEpoch: &one}, "frame.expected_epoch"},
	} {
		t.Run(name, func(t *testing.T) {
			store := &fakeStore{}
			_, err := testServer(store).Publish(t.Context(), &fanfarev1.PublishRequest{Frame: test.frame})
			requireInvalidField(t, err, test.field)
			require.Empty(t, store.submissions())
		})
	}
}

func TestPublishBatch_Validation(t *testing.T) {
	t.Parallel()
	frames := func(n, payloadBytes int) []*fanfarev1.FrameInput {
		out := make([]*fanfarev1.FrameInput, n)
		for i := range out {
			out[i] = &fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, payloadBytes)}
		}
		return out
	}
	s := testServer(nil)
	for name, test := range map[string]struct {
		frames []*fanfarev1.FrameInput
		field  string
	}{
		"empty batch":        {nil, "frames"},
		"too many frames":    {frames(1001, 0), "frames"},
		"too many bytes":     {frames(5, 1<<20-1), "frames"},
		"nil frame":          {[]*fanfarev1.FrameInput{{Channel: "c"}, nil}, "frames[1]"},
		"ephemeral with key": {[]*fanfarev1.FrameInput{{Channel: "c"}, {Channel: "c", Ephemeral: true, IdempotencyKey: "k"}}, "frames[1].idempotency_key"},
		"invalid channel":    {[]*fanfarev1.FrameInput{{Channel: "c"}, {Channel: ""}}, "frames[1].channel"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := s.PublishBatch(t.Context(), &fanfarev1.PublishBatchRequest{Frames: test.frames})
			requireInvalidField(t, err, test.field)
		})
	}
	response, err := s.PublishBatch(t.Context(), &fanfarev1.PublishBatchRequest{Frames: frames(1000, 4<<10)})
	require.NoError(t, err)
	require.Len(t, response.GetResults(), 1000)
}

func TestSubscribe_Validation(t *testing.T) {
	t.Parallel()
	aboveMaxInt64 := uint64(1 << 63)
	for name, test := range map[string]struct {
		req   *fanfarev1.SubscribeRequest
		field string
	}{
		"no channel":                          {&fanfarev1.SubscribeRequest{}, "channel"},
		"oldest set to false":                 {&fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_Oldest{}}, "oldest"},
		"live set to false":                   {&fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_Live{}}, "live"},
		"epoch 2^63":                          {&fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Epoch: aboveMaxInt64}}}, "after.epoch"},
		"sequence 2^63":                       {&fanfarev1.SubscribeRequest{Channel: "c", Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Sequence: aboveMaxInt64}}}, "after.sequence"},
		"terminal escape sequence in channel": {&fanfarev1.SubscribeRequest{Channel: "a\x1b[2J"}, "channel"},
	} {
		t.Run(name, func(t *testing.T) {
			requireInvalidField(t, testServer(nil).Subscribe(test.req, contextOnlyStream{ctx: t.Context()}), test.field)
		})
	}
}

func TestServer_ReadAndCloseValidation(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	aboveMaxInt64 := uint64(1 << 63)
	for name, test := range map[string]struct {
		call  func(context.Context) error
		field string
	}{
		"read without channel": {func(ctx context.Context) error {
			_, err := s.ReadFrames(ctx, &fanfarev1.ReadFramesRequest{})
			return err
		}, "channel"},
		"read limit too large": {func(ctx context.Context) error {
			_, err := s.ReadFrames(ctx, &fanfarev1.ReadFramesRequest{Channel: "c", Limit: 1001})
			return err
		}, "limit"},
		"read position too large": {func(ctx context.Context) error {
			_, err := s.ReadFrames(ctx, &fanfarev1.ReadFramesRequest{Channel: "c", After: &fanfarev1.Position{Sequence: aboveMaxInt64}})
			return err
		}, "after.sequence"},
		"get without channel": {func(ctx context.Context) error {
			_, err := s.GetStream(ctx, &fanfarev1.GetStreamRequest{})
			return err
		}, "channel"},
		"list page size too large": {func(ctx context.Context) error {
			_, err := s.ListStreams(ctx, &fanfarev1.ListStreamsRequest{PageSize: 1001})
			return err
		}, "page_size"},
		"list with invalid channel": {func(ctx context.Context) error {
			_, err := s.ListStreams(ctx, &fanfarev1.ListStreamsRequest{Channel: "\n"})
			return err
		}, "channel"},
		"close epoch too large": {func(ctx context.Context) error {
			_, err := s.CloseStream(ctx, &fanfarev1.CloseStreamRequest{Channel: "c", ExpectedEpoch: &aboveMaxInt64})
			return err
		}, "expected_epoch"},
	} {
		t.Run(name, func(t *testing.T) { requireInvalidField(t, test.call(t.Context()), test.field) })
	}
}

// contextOnlyStream is a Subscribe stream for a call that must fail before it sends anything.
type contextOnlyStream struct {
	fanfarev1.FanfareService_SubscribeServer

	ctx context.Context
}

func (s contextOnlyStream) Context() context.Context { return s.ctx }

func TestServer_NilRequests(t *testing.T) {
	t.Parallel()
	s := testServer(nil)
	calls := map[string]func() error{
		"Publish":      func() error { _, err := s.Publish(t.Context(), nil); return err },
		"PublishBatch": func() error { _, err := s.PublishBatch(t.Context(), nil); return err },
		"ReadFrames":   func() error { _, err := s.ReadFrames(t.Context(), nil); return err },
		"GetStream":    func() error { _, err := s.GetStream(t.Context(), nil); return err },
		"CloseStream":  func() error { _, err := s.CloseStream(t.Context(), nil); return err },
		"Subscribe":    func() error { return s.Subscribe(nil, contextOnlyStream{ctx: t.Context()}) },
	}
	for name, call := range calls {
		assert.Equal(t, codes.InvalidArgument, status.Code(call()), name)
	}
	_, err := s.ListStreams(t.Context(), nil)
	require.NoError(t, err)
	_, err = parseStart(&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_After{}})
	require.NoError(t, err)
}

// RejectEphemeral is set on a server that polls the database instead of using LISTEN. Such
// a server cannot deliver ephemeral frames, so publishing one must fail.
func TestPublish_RejectEphemeral(t *testing.T) {
	t.Parallel()
	store := &fakeStore{}
	s := testServer(store)
	s.cfg.RejectEphemeral = true
	client, _, _ := serve(t, s)
	ephemeral := &fanfarev1.FrameInput{Channel: "c", Ephemeral: true}
	durable := &fanfarev1.FrameInput{Channel: "c"}
	_, err := client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: ephemeral})
	requireReason(t, err, "EPHEMERAL_UNAVAILABLE")
	_, err = client.PublishBatch(t.Context(), &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{durable, ephemeral}})
	requireReason(t, err, "EPHEMERAL_UNAVAILABLE")
	require.ErrorContains(t, err, "frames[1]")
	// Validation errors take precedence.
	_, err = client.Publish(t.Context(), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Ephemeral: true}})
	requireInvalidField(t, err, "frame.channel")
	require.Empty(t, store.submissions())

	stream, err := client.PublishPipeline(t.Context())
	require.NoError(t, err)
	for id, frame := range []*fanfarev1.FrameInput{ephemeral, durable} {
		require.NoError(t, stream.Send(&fanfarev1.PublishPipelineRequest{RequestId: uint64(id), Frame: frame}))
		response, err := stream.Recv()
		require.NoError(t, err)
		require.EqualValues(t, id, response.GetRequestId())
		rejected := response.GetError().GetReason() == fanfarev1.ErrorReason_ERROR_REASON_EPHEMERAL_UNAVAILABLE
		require.Equal(t, frame.GetEphemeral(), rejected)
	}
	require.Len(t, store.submissions(), 1)
}

// decodeInvalidUTF8 encodes m, replaces "@@" with invalid UTF-8, and decodes the result
// back into m with the server's codec.
func decodeInvalidUTF8(t *testing.T, m proto.Message) {
	t.Helper()
	b, err := proto.Marshal(m)
	require.NoError(t, err)
	b = bytes.ReplaceAll(b, []byte("@@"), []byte{0xc3, 0x28})
	require.NoError(t, grpcsend.NewCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, m))
}

func TestPublish_InvalidUTF8(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		frame *fanfarev1.FrameInput
		field string
	}{
		"channel":         {&fanfarev1.FrameInput{Channel: "@@"}, "frame.channel"},
		"scope":           {&fanfarev1.FrameInput{Channel: "c", Scope: "a@@b"}, "frame.scope"},
		"content type":    {&fanfarev1.FrameInput{Channel: "c", ContentType: "@@"}, "frame.content_type"},
		"event type":      {&fanfarev1.FrameInput{Channel: "c", EventType: "@@"}, "frame.event_type"},
		"idempotency key": {&fanfarev1.FrameInput{Channel: "c", IdempotencyKey: "@@"}, "frame.idempotency_key"},
		"header name":     {&fanfarev1.FrameInput{Channel: "c", Headers: map[string]string{"@@": "v"}}, "frame.headers"},
		"header value":    {&fanfarev1.FrameInput{Channel: "c", Headers: map[string]string{"n": "@@"}}, "frame.headers"},
	} {
		t.Run(name, func(t *testing.T) {
			request := &fanfarev1.PublishPipelineRequest{RequestId: 9, Frame: test.frame}
			decodeInvalidUTF8(t, request)
			require.EqualValues(t, 9, request.GetRequestId())
			_, err := testServer(nil).parseFrame("frame", request.GetFrame())
			require.Equal(t, &backlog.LimitError{Field: test.field, Message: "is not valid UTF-8"}, err)
		})
	}
}
