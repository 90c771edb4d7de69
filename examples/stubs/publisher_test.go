//go:build e2e

package stubs

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

var interceptPipelines = interceptCalls[fanfarev1.PublishPipelineRequest, fanfarev1.PublishPipelineResponse]

func readPublished(t *testing.T, r *servicetest.Replica) *fanfarev1.ReadFramesResponse {
	page, err := r.Client.ReadFrames(t.Context(), &fanfarev1.ReadFramesRequest{Channel: "orders", Scope: "1", Limit: 1000})
	require.NoError(t, err)
	return page
}

// requirePublished waits for the publisher to succeed, and checks the whole stream.
func requirePublished(t *testing.T, r *servicetest.Replica, publisher *servicetest.Process, count int) {
	t.Helper()
	require.NoError(t, publisher.AwaitExit(t.Context()))
	page := readPublished(t, r)
	require.Len(t, page.GetFrames(), count)
	for i, frame := range page.GetFrames() {
		require.Equal(t, fmt.Sprint("frame ", i+1), string(frame.GetPayload()))
	}
	require.True(t, page.GetSealed())
}

func TestPublisher_KeepsOrderAfterRejectedFrame(t *testing.T) {
	t.Parallel()
	rejection := &fanfarev1.Error{Code: int32(codes.ResourceExhausted), Reason: fanfarev1.ErrorReason_ERROR_REASON_PUBLISH_QUEUE_FULL, RetryIn: durationpb.New(time.Millisecond)}
	r := servicetest.Start(t, "sqlite::memory:")
	address, accept := interceptPipelines(t, r)
	publisher := newProject(t).start(address, "publisher.py", "orders", "1", "--count", "4")
	call := accept()
	first, second, third := call.request(), call.request(), call.request()
	call.reply(call.submit(first))
	call.reply(call.submit(third))
	call.reply(&fanfarev1.PublishPipelineResponse{RequestId: second.GetRequestId(), Outcome: &fanfarev1.PublishPipelineResponse_Error{Error: rejection}})
	accept().forwardAll()
	requirePublished(t, r, publisher, 4)
}

func TestPublisher_ResendsSealAfterLostResponse(t *testing.T) {
	t.Parallel()
	r := servicetest.Start(t, "sqlite::memory:")
	address, accept := interceptPipelines(t, r)
	publisher := newProject(t).start(address, "publisher.py", "orders", "1", "--count", "1")
	call := accept()
	call.submit(call.request())
	call.end(status.Error(codes.Unavailable, "connection lost"))
	accept().forwardAll()
	requirePublished(t, r, publisher, 1)
}

func TestPublisher_ContinuesAfterItsOwnCrash(t *testing.T) {
	t.Parallel()
	r, p := servicetest.Start(t, "sqlite::memory:"), newProject(t)
	address, accept := interceptPipelines(t, r)
	args := []string{"orders", "1", "--count", "300"}
	publisher := p.start(address, "publisher.py", args...)
	call := accept()
	call.submit(call.request())
	call.submit(call.request())
	publisher.Kill()
	requirePublished(t, r, p.start(r.Addr, "publisher.py", args...), 300)
	requirePublished(t, r, p.start(r.Addr, "publisher.py", args...), 300)
}

func TestPublisher_FailsWithAnotherWriter(t *testing.T) {
	t.Parallel()
	r := servicetest.Start(t, "sqlite::memory:")
	// This frame takes the place of frame 1, so the head is the one that the seal expects.
	clienttest.Publish(t, clienttest.New(t, r.Addr), "1", "other")
	publisher := newProject(t).start(r.Addr, "publisher.py", "orders", "1", "--count", "2")
	require.EqualError(t, publisher.AwaitExit(t.Context()), "exit status 1")
	require.Contains(t, publisher.Log(), "EXPECTATION_FAILED")
	require.False(t, readPublished(t, r).GetSealed())
}
