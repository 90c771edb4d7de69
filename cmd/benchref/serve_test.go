package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// startServer runs "benchref serve" and returns a client for it.
func startServer(t *testing.T, args ...string) fanfarev1.FanfareServiceClient {
	t.Helper()
	ctx, stop := context.WithCancel(context.Background())
	stdoutReader, stdout := io.Pipe()
	exitCode := make(chan int, 1)
	var stderr strings.Builder
	go func() {
		exitCode <- run(ctx, append([]string{"serve", "--listen", "127.0.0.1:0"}, args...), stdout, &stderr)
		stdout.Close()
	}()
	t.Cleanup(func() {
		stop()
		assert.Zero(t, <-exitCode)
	})
	line, err := bufio.NewReader(stdoutReader).ReadString('\n')
	address, found := strings.CutPrefix(strings.TrimSpace(line), "serving on ")
	require.NoError(t, err)
	require.True(t, found)
	conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return fanfarev1.NewFanfareServiceClient(conn)
}

func testContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testenv.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func publish(t *testing.T, c fanfarev1.FanfareServiceClient, scope string, payloads ...string) {
	t.Helper()
	for _, p := range payloads {
		_, err := c.Publish(testContext(t), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Scope: scope, Payload: []byte(p)}})
		require.NoError(t, err)
	}
}

// subscriber is a Subscribe call that has received its Subscribed notice.
type subscriber struct {
	t          *testing.T
	call       grpc.ServerStreamingClient[fanfarev1.SubscribeResponse]
	cancel     context.CancelFunc
	subscribed *fanfarev1.Subscribed
}

func subscribe(t *testing.T, c fanfarev1.FanfareServiceClient, r *fanfarev1.SubscribeRequest) *subscriber {
	t.Helper()
	ctx, cancel := context.WithCancel(testContext(t))
	call, err := c.Subscribe(ctx, r)
	require.NoError(t, err)
	sub := &subscriber{t: t, call: call, cancel: cancel}
	first := sub.next()
	sub.subscribed = first.GetSubscribed()
	require.NotNil(t, sub.subscribed)
	return sub
}

func (sub *subscriber) next() *fanfarev1.SubscribeResponse {
	sub.t.Helper()
	response, err := sub.call.Recv()
	require.NoError(sub.t, err)
	return response
}

// expect reads and compares events, written as "SEQUENCE PAYLOAD" or "caught up
// SEQUENCE".
func (sub *subscriber) expect(want ...string) {
	sub.t.Helper()
	var got []string
	for len(got) < len(want) {
		response := sub.next()
		for _, frame := range response.GetFrames() {
			got = append(got, fmt.Sprint(frame.GetPosition().GetSequence(), " ", string(frame.GetPayload())))
		}
		if response.GetCaughtUp() != nil {
			got = append(got, fmt.Sprint("caught up ", response.GetCaughtUp().GetPosition().GetSequence()))
		}
	}
	require.Equal(sub.t, want, got)
}

// forEachMode runs test in both server modes: "bare" encodes each frame once, and
// "naive" encodes each frame for every subscriber.
func forEachMode(t *testing.T, test func(t *testing.T, mode string)) {
	t.Parallel()
	for _, mode := range []string{"bare", "naive"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			test(t, mode)
		})
	}
}

func TestServe_StartPositions(t *testing.T) {
	forEachMode(t, func(t *testing.T, mode string) {
		c := startServer(t, "--mode", mode, "--backlog", "3")
		publish(t, c, "s", "a", "b", "c", "d", "e", "f", "g", "h")
		const channel, scope = "c", "s"
		starts := []struct {
			request         *fanfarev1.SubscribeRequest
			wantResumeAfter uint64
			want            []string
		}{
			{&fanfarev1.SubscribeRequest{}, 5, []string{"6 f", "7 g", "8 h", "caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Oldest{Oldest: true}}, 5, []string{"6 f", "7 g", "8 h", "caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Live{Live: true}}, 8, []string{"caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Last{Last: 2}}, 6, []string{"7 g", "8 h", "caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_Last{Last: 99}}, 5, []string{"6 f", "7 g", "8 h", "caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Sequence: 7}}}, 7, []string{"8 h", "caught up 8"}},
			{&fanfarev1.SubscribeRequest{Start: &fanfarev1.SubscribeRequest_After{After: &fanfarev1.Position{Sequence: 12}}}, 8, []string{"caught up 8"}},
		}
		var subscribers []*subscriber
		for _, tc := range starts {
			tc.request.Channel, tc.request.Scope = channel, scope
			sub := subscribe(t, c, tc.request)
			got := sub.subscribed
			require.Equal(t, uint64(8), got.GetHead().GetSequence())
			require.Equal(t, uint64(6), got.GetOldest())
			require.Equal(t, tc.wantResumeAfter, got.GetResumeAfter().GetSequence())
			sub.expect(tc.want...)
			subscribers = append(subscribers, sub)
		}
		publish(t, c, "other", "x")
		publish(t, c, scope, "i")
		for _, sub := range subscribers {
			sub.expect("9 i")
		}
	})
}

func TestServe_UnknownStreamIsEmpty(t *testing.T) {
	forEachMode(t, func(t *testing.T, mode string) {
		sub := subscribe(t, startServer(t, "--mode", mode), &fanfarev1.SubscribeRequest{Channel: "c"})
		got := sub.subscribed
		require.Zero(t, got.GetHead().GetEpoch())
		require.Equal(t, uint64(1), got.GetOldest())
		require.Zero(t, got.GetResumeAfter().GetEpoch())
		sub.expect("caught up 0")
	})
}

func TestServe_SubscribeDuringPublish(t *testing.T) {
	forEachMode(t, func(t *testing.T, mode string) {
		const frames = 1000
		c := startServer(t, "--mode", mode, "--backlog", fmt.Sprint(frames), "--buffer", "2")
		done := make(chan error, 1)
		go func() {
			var batch []*fanfarev1.FrameInput
			for range 20 {
				batch = append(batch, &fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, 100)})
			}
			for range frames / len(batch) {
				if _, err := c.PublishBatch(context.Background(), &fanfarev1.PublishBatchRequest{Frames: batch}); err != nil {
					done <- err
					return
				}
			}
			done <- nil
		}()
		// Subscribe from the beginning repeatedly, and read 100 more frames each time.
		for i, last := 0, uint64(0); last < frames; i++ {
			sub := subscribe(t, c, &fanfarev1.SubscribeRequest{Channel: "c"})
			last = 0
			for last < min(frames, uint64(100*i)) {
				for _, frame := range sub.next().GetFrames() {
					last++
					require.Equal(t, last, frame.GetPosition().GetSequence())
				}
			}
			sub.cancel()
		}
		require.NoError(t, <-done)
	})
}

func TestServe_SlowSubscriberBlocksPublisher(t *testing.T) {
	forEachMode(t, func(t *testing.T, mode string) {
		c := startServer(t, "--mode", mode, "--buffer", "1")
		slowSubscriber := subscribe(t, c, &fanfarev1.SubscribeRequest{Channel: "c"})
		ctx, cancel := context.WithTimeout(testContext(t), time.Second)
		defer cancel()
		request := &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{Channel: "c", Payload: make([]byte, 512<<10)}}
		published, err := 0, error(nil)
		for err == nil && published < 1000 {
			if _, err = c.Publish(ctx, request); err == nil {
				published++
			}
		}
		require.Equal(t, codes.DeadlineExceeded, status.Code(err))
		slowSubscriber.cancel()
		publish(t, c, "", "unblocked")
	})
}

func TestServe_EncodingMatchesFanfare(t *testing.T) {
	for _, mode := range []string{"bare", "naive"} {
		c := startServer(t, "--mode", mode)
		sub := subscribe(t, c, &fanfarev1.SubscribeRequest{Channel: "c"})
		_, err := c.Publish(testContext(t), &fanfarev1.PublishRequest{Frame: &fanfarev1.FrameInput{
			Channel: "c", Payload: make([]byte, 200), ContentType: "text/plain", EventType: "e", Headers: map[string]string{"h": "v"},
		}})
		require.NoError(t, err)
		response := sub.next()
		for response.GetFrames() == nil {
			response = sub.next()
		}
		got := response.GetFrames()[0]
		want := service.EncodeFrame(backlog.Frame{
			Position: backlog.Position{Epoch: got.GetPosition().GetEpoch(), Sequence: 1}, Created: got.GetCreated().AsTime(),
			Payload: make([]byte, 200), ContentType: "text/plain", EventType: "e", Headers: map[string]string{"h": "v"},
		})
		gotBytes, err := proto.MarshalOptions{Deterministic: true}.Marshal(response)
		require.NoError(t, err)
		require.Equal(t, string(want), string(gotBytes))
	}
}

func TestServe_RejectsInvalidInput(t *testing.T) {
	c := startServer(t)
	sequence := uint64(1)
	for _, frame := range []*fanfarev1.FrameInput{
		nil, {}, {Channel: "c", Ephemeral: true}, {Channel: "c", IdempotencyKey: "k"}, {Channel: "c", ExpectedSequence: &sequence},
	} {
		_, publishErr := c.Publish(testContext(t), &fanfarev1.PublishRequest{Frame: frame})
		_, batchErr := c.PublishBatch(testContext(t), &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{frame}})
		for _, err := range []error{publishErr, batchErr} {
			require.Contains(t, []codes.Code{codes.InvalidArgument, codes.Unimplemented}, status.Code(err), "frame %v", frame)
		}
	}
	call, err := c.Subscribe(testContext(t), &fanfarev1.SubscribeRequest{})
	require.NoError(t, err)
	_, err = call.Recv()
	require.Equal(t, codes.InvalidArgument, status.Code(err))
	for _, args := range [][]string{{"serve", "--mode", "unknown-mode"}, {"serve", "--backlog", "-1"}, {"serve", "--listen", "nowhere"}, {"serve", "extra"}, {"unknown-command"}} {
		require.Equal(t, 1, run(context.Background(), args, io.Discard, io.Discard))
	}
}
