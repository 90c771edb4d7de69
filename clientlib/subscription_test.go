package clientlib_test

import (
	"context"
	"io"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// subscribeCall is the server side of a Subscribe RPC.
type subscribeCall struct {
	fakeCall
	stream  fanfarev1.FanfareService_SubscribeServer
	request *fanfarev1.SubscribeRequest
}

func (s *fakeServer) Subscribe(r *fanfarev1.SubscribeRequest, stream fanfarev1.FanfareService_SubscribeServer) error {
	call := &subscribeCall{s.newCall(stream), stream, r}
	s.calls <- call
	return call.wait()
}

// acceptSubscribe answers the next Subscribe RPC with Subscribed and the given frames.
func (s *fakeServer) acceptSubscribe(sequences ...uint64) *subscribeCall {
	s.t.Helper()
	call := accept[*subscribeCall](s)
	require.NoError(s.t, call.stream.Send(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Subscribed{Subscribed: fakeSubscribed(call.request)}}))
	require.NoError(s.t, call.stream.Send(&fanfarev1.SubscribeResponse{Frames: fakeFrames(sequences...)}))
	return call
}

// In this file, the arguments of expect describe events. Numbers are sequence numbers, and
// a frame is written as "SEQUENCE PAYLOAD".
func TestSubscription_StartOptions(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		secondPosition := publish(t, f.directClient, "s", "a", "b")
		publish(t, f.directClient, "s", "c", "d")
		oldestReader := subscribe(t, f.client, "s", clientlib.Oldest())
		oldestReader.expect("subscribed after 0", "1 a", "2 b", "3 c", "4 d", "caught up at 4")
		afterReader := subscribe(t, f.client, "s", clientlib.After(secondPosition))
		require.Equal(t, secondPosition, afterReader.Position())
		afterReader.expect("resumed after 2", "3 c", "4 d", "caught up at 4")
		lastReader := subscribe(t, f.client, "s", clientlib.Last(1))
		lastReader.expect("subscribed after 3", "4 d", "caught up at 4")
		liveReader := subscribe(t, f.client, "s", clientlib.Live())
		liveReader.expect("subscribed after 4", "caught up at 4")
		aheadReader := subscribe(t, f.client, "s", clientlib.After(clientlib.Position{Epoch: secondPosition.Epoch, Sequence: 1000}))
		aheadReader.expect("subscribed after 1000", "gap AHEAD after 0", "1 a", "2 b", "3 c", "4 d", "caught up at 4")

		publish(t, f.directClient, "s", "e")
		for _, r := range []*reader{oldestReader, afterReader, lastReader, liveReader, aheadReader} {
			r.expect("5 e")
		}
	})
}

func TestSubscription_PreservesFrameFields(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		in := frame("s", "\x00\xff\n")
		in.ContentType, in.EventType, in.Headers = "application/octet-stream", "paid", map[string]string{"a": "1", "b": ""}
		position := clienttest.PublishFrame(t, f.directClient, in)
		got := await[*clientlib.Frame](subscribe(t, f.client, "s", clientlib.Oldest()))
		require.NotZero(t, got.Created)
		require.Equal(t, &clientlib.Frame{
			Position: position, Payload: in.Payload, ContentType: in.ContentType, EventType: in.EventType, Headers: in.Headers, Created: got.Created,
		}, got)
	})
}

func TestSubscription_MissesNothingAfterSubscribed(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		for _, payload := range numbers(1, testenv.Scale(30, 100)) {
			r := subscribe(t, f.client, "s", clientlib.Live())
			await[*clientlib.Subscribed](r)
			publish(t, f.directClient, "s", payload)
			r.expectFrames(payload)
			// Also close a subscription before its Subscribed event arrives. The check after the loop
			// verifies that neither subscription leaks on the server.
			require.NoError(t, subscribe(t, f.client, "s", clientlib.Live()).Close())
			require.NoError(t, r.Close())
		}
		f.awaitSubscribers(t, 0)
	})
}

func TestSubscription_ClosedAndReopenedStream(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		last := publish(t, f.directClient, "s", "a")
		r := subscribe(t, f.client, "s", clientlib.Oldest())
		await[*clientlib.CaughtUp](r)
		clienttest.CloseStream(t, f.replica, "s")
		r.expect("closed at 1")
		require.ErrorIs(t, r.drain(), io.EOF)
		for e, err := range r.All(t.Context()) {
			t.Errorf("All yielded %v, %v after io.EOF", e, err)
		}
		subscribe(t, f.client, "s", clientlib.After(last)).expect("resumed after 1", "caught up at 1", "closed at 1")

		// A new subscription waits for the stream to reopen, and reconnects without a Gap.
		newReader := subscribe(t, f.client, "s", clientlib.Oldest())
		newReader.expect("subscribed after 0", "caught up at 0")
		f.proxy.Reset()
		await[*clientlib.Subscribed](newReader)
		newReader.expect("caught up at 0")
		saved := newReader.Position()
		publish(t, f.directClient, "s", "b", "c")
		newReader.expect("1 b", "2 c")
		subscribe(t, f.client, "s", clientlib.After(saved)).expect("resumed after 0", "1 b", "2 c")
		subscribe(t, f.client, "s", clientlib.After(last)).expect("subscribed after 1", "gap EPOCH_CHANGED after 0", "1 b", "2 c", "caught up at 2")
	})
}

func TestSubscription_ResumesAfterOutage(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		publish(t, f.directClient, "s", "a")
		// The subscription that starts with Live receives no durable frame before the outage. It
		// must still resume from the position at which it started.
		readers := []*reader{subscribe(t, f.client, "s", clientlib.Oldest()), subscribe(t, f.client, "s", clientlib.Live())}
		for _, r := range readers {
			await[*clientlib.CaughtUp](r)
		}
		clienttest.PublishFrame(t, f.directClient, ephemeral("s", "e"))
		for _, r := range readers {
			r.expect("ephemeral e")
		}
		f.proxy.Refuse()
		f.proxy.Reset()
		for _, r := range readers {
			interrupted := await[*clientlib.Interrupted](r)
			require.Error(t, interrupted.Err)
			require.Positive(t, interrupted.RetryIn)
		}
		publish(t, f.directClient, "s", "b")
		f.proxy.Restore()
		for _, r := range readers {
			require.True(t, await[*clientlib.Subscribed](r).Resumed)
			r.expect("gap EPHEMERAL_MAYBE_MISSED after 1", "2 b", "caught up at 2")
		}
	})
}

func TestSubscription_ReconnectsDuringReplay(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		publish(t, f.directClient, "s", numbers(1, 50)...)
		r := subscribe(t, f.client, "s", clientlib.Oldest(), clientlib.WithReadAhead(100))
		for i, payload := range numbers(1, 50) {
			if i%5 == 4 {
				f.proxy.Reset()
			}
			r.expectFrames(payload)
			require.EqualValues(t, i+1, r.Position().Sequence)
		}
		publish(t, f.directClient, "s", "marker")
		r.expectFrames("marker")
	})
}

func TestSubscription_RepeatedReconnects(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		r := subscribe(t, f.client, "s", clientlib.Oldest())
		await[*clientlib.CaughtUp](r)
		for range 6 {
			f.proxy.Reset()
			await[*clientlib.Interrupted](r)
			await[*clientlib.Subscribed](r)
		}
		publish(t, f.directClient, "s", "a", "b", "c")
		r.expectFrames("a", "b", "c")
		f.awaitSubscribers(t, 1)

		// Each failed attempt is reported, and Close works while the server is unreachable.
		f.proxy.Refuse()
		f.proxy.Reset()
		for range 3 {
			await[*clientlib.Interrupted](r)
		}
		require.NoError(t, r.Close())
		require.ErrorIs(t, r.drain(), io.EOF)
	})
}

func TestSubscription_ManyResumeTogether(t *testing.T) {
	testenv.Integration(t)
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		scopes := numbers(1, 20)
		readers := make([]*reader, 1200) // exceeds the number of subscribe requests that a session may have pending
		for i := range readers {
			readers[i] = subscribe(t, f.client, scopes[i%len(scopes)], clientlib.Oldest())
		}
		for _, r := range readers {
			await[*clientlib.CaughtUp](r)
		}
		f.proxy.Reset()
		for _, scope := range scopes {
			publish(t, f.directClient, scope, scope)
		}
		for i, r := range readers {
			r.expectFrames(scopes[i%len(scopes)])
			require.NoError(t, r.Close())
		}
		f.awaitSubscribers(t, 0)
	})
}

func TestSubscription_CanceledNextLosesNoEvent(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		r := subscribe(t, f.client, "s", clientlib.Oldest())
		await[*clientlib.CaughtUp](r)
		for _, payload := range numbers(1, 20) {
			ctx, cancel := context.WithCancel(t.Context())
			var event clientlib.Event
			var err error
			var wg sync.WaitGroup
			wg.Go(func() { event, err = r.Next(ctx) })
			publish(t, f.directClient, "s", payload)
			cancel() // races with the frame's arrival
			wg.Wait()
			if err != nil {
				require.ErrorIs(t, err, context.Canceled)
				_, err = r.Next(ctx)
				require.ErrorIs(t, err, context.Canceled)
				event = await[clientlib.Event](r)
			}
			require.Equal(t, payload+" "+payload, summarize(event))
		}
	})
}

func TestSubscription_CloseDiscardsBufferedFrames(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		publish(t, f.directClient, "s", numbers(1, 10)...)
		r := subscribe(t, f.client, "s", clientlib.Oldest())
		r.expectFrames(numbers(1, 3)...)
		require.NoError(t, r.Close())
		_, err := r.next()
		require.ErrorIs(t, err, io.EOF)
		subscribe(t, f.client, "s", clientlib.After(r.Position())).expectFrames(numbers(4, 10)...)
	})
}

// The SSE handler's cache limit does not count what its subscriptions hold.
func TestSubscription_KeepsNoConsumedFrame(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		r := subscribe(t, f.client, "s", clientlib.Live())
		await[*clientlib.CaughtUp](r)
		publish(t, f.directClient, "s", "a")
		consumed := weak.Make(await[*clientlib.Frame](r))
		testenv.Eventually(t, "the frame to be freed", func() bool {
			runtime.GC()
			return consumed.Value() == nil
		})
		require.NoError(t, r.Close())
	})
}

func TestSubscription_EndsWithContextOrClient(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancelCause(t.Context())
		canceledReader := &reader{Subscription: f.client.Subscribe(ctx, clienttest.Stream("s"), clientlib.Live()), t: t}
		closedReader := subscribe(t, f.client, "s", clientlib.Live())
		await[*clientlib.Subscribed](canceledReader)
		await[*clientlib.Subscribed](closedReader)
		cancel(assert.AnError)
		require.ErrorIs(t, canceledReader.drain(), assert.AnError)
		require.NoError(t, f.client.Close())
		require.ErrorIs(t, closedReader.drain(), clientlib.ErrClosed)
		require.ErrorIs(t, subscribe(t, f.client, "s", clientlib.Live()).drain(), clientlib.ErrClosed)
		f.awaitSubscribers(t, 0)
	})
}

func TestSubscription_CancellationIsNotEndOfStream(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancelCause(t.Context())
		r := &reader{Subscription: f.client.Subscribe(ctx, clienttest.Stream("s"), clientlib.Live()), t: t}
		cancel(io.EOF)
		require.ErrorIs(t, r.drain(), context.Canceled)
		_, err := subscribe(t, f.client, "s", clientlib.Live()).Next(ctx)
		require.ErrorIs(t, err, context.Canceled)
	})
}

func TestSubscription_InvalidRequestIsNotRetried(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		r := subscribe(t, f.client, "control\ncharacter", clientlib.Oldest())
		for range 2 {
			_, err := r.next()
			requireCode(t, err, codes.InvalidArgument)
		}
	})
}

func TestSubscription_RetriesTransientErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		r := subscribe(t, server.client(t), "s", clientlib.Oldest())
		call := server.acceptSubscribe()
		for _, test := range []struct {
			err      error
			minDelay time.Duration
		}{
			{plainError(codes.Unavailable), 0},
			{plainError(codes.Unknown), 0},
			{plainError(codes.OutOfRange), 0},
			{serverError(codes.Internal, "INTERNAL", 0), 0},
			{serverError(codes.ResourceExhausted, "SLOW_SUBSCRIBER", time.Second), time.Second},
			{serverError(codes.Unavailable, "MAX_CALL_AGE", time.Second), time.Second},
			{nil, 0}, // the server ends the RPC with OK
		} {
			start := time.Now()
			call.end(test.err)
			delay := await[*clientlib.Interrupted](r).RetryIn
			require.GreaterOrEqual(t, delay, max(test.minDelay, time.Millisecond))
			call = server.acceptSubscribe()
			require.Equal(t, delay, time.Since(start))
			r.expect("resumed after 0")
		}
		time.Sleep(time.Minute)
		require.Empty(t, server.calls, "each failure must cause exactly one new RPC")
	})
}

func TestSubscription_HeartbeatResetsBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		r := subscribe(t, server.client(t, clientlib.WithBackoff(time.Second, time.Minute)), "s", clientlib.Oldest())
		for n := range uint64(10) {
			server.acceptSubscribe(n + 1).end(plainError(codes.Unavailable))
			require.LessOrEqual(t, await[*clientlib.Interrupted](r).RetryIn, 3*time.Second)
		}
	})
}

func TestSubscription_SkippedFrame(t *testing.T) {
	runSynctest(t, "once", func(t *testing.T) {
		server := &fakeServer{}
		r := subscribe(t, server.client(t), "s", clientlib.Oldest())
		server.acceptSubscribe(1, 2, 4)
		server.acceptSubscribe(3, 4)
		r.expect("subscribed after 0", "1 1", "2 2", "interrupted", "resumed after 2", "3 3", "4 4")
	})
	runSynctest(t, "repeatedly", func(t *testing.T) {
		server := &fakeServer{}
		r := subscribe(t, server.client(t), "s", clientlib.Oldest())
		for range 5 {
			server.acceptSubscribe(1, 3)
		}
		require.ErrorIs(t, r.drain(), clientlib.ErrNotContiguous)
		require.NotContains(t, r.seen, "3 3")
	})
}

func TestSubscription_ReconnectsWhenHeartbeatsStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		r := subscribe(t, server.client(t, clientlib.WithIdleTimeout(3*time.Second)), "s", clientlib.Oldest())
		call := server.acceptSubscribe(1)
		for range 5 {
			time.Sleep(2 * time.Second)
			require.NoError(t, call.stream.Send(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Heartbeat{Heartbeat: &fanfarev1.Heartbeat{}}}))
		}
		require.Empty(t, server.calls)
		requireCode(t, await[*clientlib.Interrupted](r).Err, codes.Unavailable)
		server.acceptSubscribe(2)
		r.expect("resumed after 1", "2 2")
	})
}

// The client must not send its context's deadline to the server. Otherwise the server
// could end the RPC just before the context expires, causing a spurious Interrupted event.
func TestSubscription_DoesNotSendDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second) // ends before the idle timeout
		defer cancel()
		sub := server.client(t).Subscribe(ctx, clienttest.Stream("s"), clientlib.Oldest())
		_, hasDeadline := accept[*subscribeCall](server).ctx.Deadline()
		require.False(t, hasDeadline)
		_, err := sub.Next(t.Context())
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestSubscription_FramesFailsOnDurableGap(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		ctx := clienttest.Context(t)
		stale := publish(t, f.directClient, "s", "a")
		stale.Sequence += 10
		sub := subscribe(t, f.client, "s", clientlib.After(stale))
		var gapErr *clientlib.GapError
		for frame, err := range sub.Frames(ctx) {
			require.Nil(t, frame)
			require.ErrorAs(t, err, &gapErr)
		}
		require.Equal(t, clientlib.GapAhead, gapErr.Gap.Reason)
		require.Equal(t, stale, sub.Position())
		require.ErrorIs(t, sub.drain(), gapErr)
		f.awaitSubscribers(t, 0)
		subscribe(t, f.client, "s", clientlib.After(gapErr.Gap.ResumeAfter)).expect("resumed after 0", "1 a")
	})
}

func TestSubscription_FramesSkipsEphemeralGap(t *testing.T) {
	forEachSubscribeMode(t, func(t *testing.T, f *fixture) {
		ctx := clienttest.Context(t)
		publish(t, f.directClient, "s", "a")
		var got []string
		for frame, err := range subscribe(t, f.client, "s", clientlib.Oldest()).Frames(ctx) {
			require.NoError(t, err)
			switch got = append(got, summarize(frame)); len(got) {
			case 1:
				clienttest.PublishFrame(t, f.directClient, ephemeral("s", "b"))
			case 2:
				f.proxy.Reset()
				clienttest.PublishFrame(t, f.directClient, clientlib.FrameInput{Stream: clienttest.Stream("s"), Payload: []byte("c"), Seal: true})
			}
		}
		require.Equal(t, []string{"1 a", "ephemeral b", "2 c"}, got)
	})
}
