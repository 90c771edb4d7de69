package service

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/work"
)

type failingTaskStore struct{ fakeTaskStore }

func (*failingTaskStore) Enqueue(context.Context, backlog.NewTask) (backlog.Enqueued, error) {
	return backlog.Enqueued{}, backlog.ErrUnavailable
}

// A call that fails in the store has headers only if they were sent before the write.
func TestPreventResend(t *testing.T) {
	t.Parallel()
	s := configuredServer(&fakeStore{err: backlog.ErrUnavailable, onSubmit: func(_ context.Context, _ backlog.Publication, done func(backlog.Outcome, error)) {
		done(backlog.Outcome{}, backlog.ErrUnavailable)
	}}, Config{})
	s.tasks = work.New(&failingTaskStore{}, work.Config{})
	defer s.tasks.Close()
	_, conn, _ := serve(t, s)
	unkeyed, keyed := &fanfarev1.FrameInput{Channel: "c"}, &fanfarev1.FrameInput{Channel: "c", IdempotencyKey: "k"}
	for name, test := range map[string]struct {
		method      string
		request     any
		sendsHeader bool
	}{
		"unkeyed":        {fanfarev1.FanfareService_Publish_FullMethodName, &fanfarev1.PublishRequest{Frame: unkeyed}, true},
		"keyed":          {fanfarev1.FanfareService_Publish_FullMethodName, &fanfarev1.PublishRequest{Frame: keyed}, false},
		"ephemeral":      {fanfarev1.FanfareService_Publish_FullMethodName, &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Ephemeral: true}}, false},
		"unkeyed batch":  {fanfarev1.FanfareService_PublishBatch_FullMethodName, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{keyed, unkeyed}}, true},
		"keyed batch":    {fanfarev1.FanfareService_PublishBatch_FullMethodName, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{keyed}}, false},
		"close":          {fanfarev1.FanfareService_CloseStream_FullMethodName, &fanfarev1.CloseStreamRequest{Channel: "c"}, true},
		"close of epoch": {fanfarev1.FanfareService_CloseStream_FullMethodName, &fanfarev1.CloseStreamRequest{Channel: "c", ExpectedEpoch: new(uint64(1))}, false},
		"enqueue":        {fanfarev1.TaskService_Enqueue_FullMethodName, &fanfarev1.EnqueueRequest{Channel: "c", Group: "g"}, true},
		"keyed enqueue":  {fanfarev1.TaskService_Enqueue_FullMethodName, &fanfarev1.EnqueueRequest{Channel: "c", Group: "g", IdempotencyKey: "k"}, false},
	} {
		var header metadata.MD
		err := conn.Invoke(t.Context(), test.method, test.request, &fanfarev1.PublishResponse{}, grpc.Header(&header))
		require.Equal(t, "STORE_UNAVAILABLE", reasonOf(err), name)
		require.Equal(t, test.sendsHeader, len(header) > 0, name)
	}
}
