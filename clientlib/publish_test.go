package clientlib_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// failFirst returns a server that fails the first publish attempt with err.
func failFirst(err error) *fakeServer {
	return &fakeServer{onPublish: func(_ context.Context, attempt int) error {
		if attempt == 1 {
			return err
		}
		return nil
	}}
}

func TestPublish_RetriesOnlyWhenSafe(t *testing.T) {
	type outcome int
	const (
		retried outcome = iota
		failed
		unknown
	)
	withKey := frame("s", "")
	withKey.IdempotencyKey = "key"
	inputs := map[string]struct {
		frame   clientlib.FrameInput
		options []clientlib.Option
		hasKey  bool
	}{
		"generated key": {frame("s", ""), nil, true},
		"caller's key":  {withKey, []clientlib.Option{clientlib.WithoutIdempotencyKeys()}, true},
		"no key":        {frame("s", ""), []clientlib.Option{clientlib.WithoutIdempotencyKeys()}, false},
		"ephemeral":     {ephemeral("s", ""), nil, false},
	}
	for name, test := range map[string]struct {
		err                         error
		wantWithKey, wantWithoutKey outcome
	}{
		"store unavailable":  {serverError(codes.Unavailable, "STORE_UNAVAILABLE", time.Second), retried, retried},
		"draining":           {serverError(codes.Unavailable, "DRAINING", 0), retried, retried},
		"queue full":         {serverError(codes.ResourceExhausted, "PUBLISH_QUEUE_FULL", time.Second), retried, retried},
		"outcome unknown":    {serverError(codes.Unknown, "OUTCOME_UNKNOWN", time.Second), retried, unknown},
		"connection lost":    {plainError(codes.Unavailable), retried, unknown},
		"internal error":     {serverError(codes.Internal, "INTERNAL", 0), retried, unknown},
		"quota":              {serverError(codes.ResourceExhausted, "LIMIT_REACHED", time.Second), retried, retried},
		"permanent limit":    {serverError(codes.ResourceExhausted, "LIMIT_REACHED", 0), failed, failed},
		"invalid field":      {serverError(codes.InvalidArgument, "INVALID_FIELD", 0), failed, failed},
		"expectation failed": {serverError(codes.Aborted, "EXPECTATION_FAILED", 0), failed, failed},
		"key conflict":       {serverError(codes.AlreadyExists, "KEY_CONFLICT", 0), failed, failed},
		"permission denied":  {plainError(codes.PermissionDenied), failed, failed},
		"unauthenticated":    {plainError(codes.Unauthenticated), failed, failed},
	} {
		for inputName, input := range inputs {
			runSynctest(t, name+"/"+inputName, func(t *testing.T) {
				want := test.wantWithoutKey
				if input.hasKey {
					want = test.wantWithKey
				}
				server := failFirst(test.err)
				got, err := server.client(t, input.options...).Publish(t.Context(), input.frame)
				sent := server.frames()
				switch want {
				case retried:
					require.NoError(t, err)
					require.Len(t, sent, 2)
					require.Equal(t, sent[0].GetIdempotencyKey(), sent[1].GetIdempotencyKey())
					// The client never reports a duplicate for a key that it generated
					// itself.
					require.Equal(t, inputName != "generated key", got.Duplicate)
				case failed:
					require.Len(t, sent, 1)
					require.Equal(t, status.Code(test.err), status.Code(err))
					require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
				case unknown:
					require.Len(t, sent, 1)
					require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown)
				}
			})
		}
	}
}

func TestPublish_ErrorDetails(t *testing.T) {
	t.Parallel()
	c := newFixture(t).client
	head := publish(t, c, "s", "1")
	f := frame("s", "2")
	f.Expected = &clientlib.Expected{Sequence: 7}
	_, err := c.Publish(t.Context(), f)
	e := requireClientError(t, err, codes.Aborted)
	require.Equal(t, clientlib.ReasonExpectationFailed, e.Reason)
	require.Equal(t, head, e.Position)

	f.Expected = &clientlib.Expected{Sequence: head.Sequence, Epoch: head.Epoch}
	f.IdempotencyKey = "key"
	secondPosition := clientlib.Position{Epoch: head.Epoch, Sequence: 2}
	// The second publish expects an outdated head. It still succeeds as a duplicate,
	// because the server checks the idempotency key first.
	for _, duplicate := range []bool{false, true} {
		got, err := c.Publish(t.Context(), f)
		require.NoError(t, err)
		require.Equal(t, clientlib.Published{Position: secondPosition, Duplicate: duplicate}, got)
	}

	f.Payload = []byte("different")
	_, err = c.Publish(t.Context(), f)
	e = requireClientError(t, err, codes.AlreadyExists)
	require.Equal(t, clientlib.ReasonKeyConflict, e.Reason)
	require.Equal(t, secondPosition, e.Position)

	_, err = c.Publish(t.Context(), clientlib.FrameInput{})
	require.Equal(t, "frame.channel", requireClientError(t, err, codes.InvalidArgument).Field)
}

func TestPublish_LostResponseStoresOnce(t *testing.T) {
	t.Parallel()
	for name, options := range map[string][]clientlib.Option{"generated key": nil, "no key": {clientlib.WithoutIdempotencyKeys()}} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, options...)
			publish(t, f.client, "warm-up", "") // establishes the connection
			f.proxy.Blackhole(pgtest.ToClient)
			var got clientlib.Published
			result := make(chan error, 1)
			go func() {
				var err error
				got, err = f.client.Publish(t.Context(), frame("s", "1"))
				result <- err
			}()
			stored := await[*clientlib.Frame](subscribe(t, f.directClient, "s", clientlib.Oldest()))
			f.proxy.Reset()
			f.proxy.Restore()
			if name == "no key" {
				require.ErrorIs(t, <-result, clientlib.ErrOutcomeUnknown)
			} else {
				require.NoError(t, <-result)
				require.Equal(t, clientlib.Published{Position: stored.Position}, got)
			}
			require.EqualValues(t, 2, publish(t, f.directClient, "s", "marker").Sequence)
		})
	}
}

func TestPublish_RetriesUnreachableServerWithoutKey(t *testing.T) {
	t.Parallel()
	f := newFixture(t, clientlib.WithoutIdempotencyKeys())
	f.proxy.Refuse()
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, err := f.client.Publish(ctx, frame("s", "never sent"))
	require.ErrorAs(t, err, new(*clientlib.Error))
	require.ErrorIs(t, err, context.DeadlineExceeded)
	require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)

	time.AfterFunc(50*time.Millisecond, f.proxy.Restore)
	require.EqualValues(t, 1, publish(t, f.client, "s", "1").Sequence)
}

func TestPublish_StopsWhenClientCloses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := failFirst(serverError(codes.Unavailable, "STORE_UNAVAILABLE", time.Hour))
		c := server.client(t)
		time.AfterFunc(time.Second, func() { _ = c.Close() })
		_, err := c.Publish(clienttest.Context(t), frame("s", ""))
		require.ErrorIs(t, err, clientlib.ErrClosed)
		require.Equal(t, "STORE_UNAVAILABLE", requireClientError(t, err, codes.Unavailable).Reason)

		_, err = c.Publish(t.Context(), frame("s", ""))
		require.ErrorIs(t, err, clientlib.ErrClosed)
		_, err = c.PublishBatch(t.Context(), []clientlib.FrameInput{frame("s", "")})
		require.ErrorIs(t, err, clientlib.ErrClosed)
		require.Len(t, server.frames(), 1)
	})
}

func TestPublish_RetriesAfterAttemptTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{onPublish: func(ctx context.Context, attempt int) error {
			if attempt <= 3 {
				<-ctx.Done()
			}
			return ctx.Err()
		}}
		publish(t, server.client(t, clientlib.WithAttemptTimeout(time.Second)), "s", "")
		require.Len(t, server.frames(), 4)
	})
}

func TestPublish_IgnoresAttemptTimeoutAfterSendingWithoutKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{onPublish: func(context.Context, int) error {
			time.Sleep(2 * time.Second)
			return nil
		}}
		c := server.client(t, clientlib.WithAttemptTimeout(time.Second), clientlib.WithoutIdempotencyKeys())
		publish(t, c, "s", "on a new connection")
		publish(t, c, "s", "on a ready connection")
	})
}

func TestPublish_HonorsServerRetryDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		publish(t, failFirst(serverError(codes.ResourceExhausted, "PUBLISH_QUEUE_FULL", 10*time.Second)).client(t), "s", "")
		require.GreaterOrEqual(t, time.Since(start), 10*time.Second)
	})
}

// grpc-go reports an oversized response with the same code as a rejected request, so a
// successful publish could be mistaken for a failure. The client must therefore override
// the connection's receive limit.
func TestPublish_OverridesReceiveLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{dialOptions: []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1))}}
		c := server.client(t)
		publish(t, c, "s", "1")
		_, err := c.PublishBatch(t.Context(), []clientlib.FrameInput{frame("s", "2")})
		require.NoError(t, err)
		require.Len(t, server.frames(), 2)

		pending := enqueueFrame(t, c.NewPublisher(t.Context()), ephemeral("s", "3"))
		server.acceptPublishPipeline().expectAndAck("3")
		requirePublished(t, pending)
	})
}

// grpc-go refuses to send oversized headers and returns INTERNAL. That code usually means
// an unknown outcome, but here the client must recognize that nothing was sent.
func TestPublish_OversizedHeadersAreNotSent(t *testing.T) {
	server := &fakeServer{serverOptions: []grpc.ServerOption{grpc.MaxHeaderListSize(2 << 10)}}
	_, err := server.client(t, withToken(strings.Repeat("t", 4<<10))).Publish(clienttest.Context(t), ephemeral("s", ""))
	requireCode(t, err, codes.Internal)
	require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
	require.Empty(t, server.frames())
}

func TestPublishBatch_Atomic(t *testing.T) {
	t.Parallel()
	c := newFixture(t).client
	results, err := c.PublishBatch(t.Context(), []clientlib.FrameInput{frame("a", "1"), frame("b", "2"), frame("a", "3")})
	require.NoError(t, err)
	require.Len(t, results, 3)
	for i, want := range []uint64{1, 1, 2} {
		require.Equal(t, want, results[i].Position.Sequence)
	}

	invalid := frame("a", "")
	invalid.EventType = "fanfare.reserved"
	_, err = c.PublishBatch(t.Context(), []clientlib.FrameInput{frame("a", "4"), invalid})
	require.Equal(t, "frames[1].event_type", requireClientError(t, err, codes.InvalidArgument).Field)
	require.EqualValues(t, 3, publish(t, c, "a", "marker").Sequence)
}

func TestPublishBatch_RetriesOnlyWhenSafe(t *testing.T) {
	for name, test := range map[string]struct {
		frames   []clientlib.FrameInput
		attempts int
		err      error
	}{
		"durable":   {[]clientlib.FrameInput{frame("a", ""), frame("b", "")}, 2, nil},
		"mixed":     {[]clientlib.FrameInput{frame("a", ""), ephemeral("b", "")}, 2, nil},
		"ephemeral": {[]clientlib.FrameInput{ephemeral("a", ""), ephemeral("b", "")}, 1, clientlib.ErrOutcomeUnknown},
	} {
		runSynctest(t, name, func(t *testing.T) {
			server := failFirst(serverError(codes.Unknown, "OUTCOME_UNKNOWN", 0))
			_, err := server.client(t).PublishBatch(t.Context(), test.frames)
			require.ErrorIs(t, err, test.err)
			require.Len(t, server.frames(), test.attempts)
		})
	}
}

// publishMethods holds every way to publish a frame and wait for the result.
var publishMethods = map[string]func(context.Context, *clientlib.Client, clientlib.FrameInput) error{
	"unary": func(ctx context.Context, c *clientlib.Client, f clientlib.FrameInput) error {
		_, err := c.Publish(ctx, f)
		return err
	},
	"batch": func(ctx context.Context, c *clientlib.Client, f clientlib.FrameInput) error {
		_, err := c.PublishBatch(ctx, []clientlib.FrameInput{f, ephemeral("s", "")})
		return err
	},
	"publisher": func(ctx context.Context, c *clientlib.Client, f clientlib.FrameInput) error {
		pending, err := c.NewPublisher(ctx).Publish(ctx, f)
		if err == nil {
			_, err = pending.Wait(ctx)
		}
		return err
	},
}

// publishViaUnary is a stream interceptor that passes the first request of a PublishPipeline
// RPC to the server's unary Publish method. An error ends the RPC.
func (s *fakeServer) publishViaUnary(_ any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, _ grpc.StreamHandler) error {
	var r fanfarev1.PublishPipelineRequest
	if err := stream.RecvMsg(&r); err != nil {
		return err
	}
	if _, err := s.Publish(stream.Context(), &fanfarev1.PublishRequest{Frame: r.GetFrame()}); err != nil {
		return err
	}
	return stream.SendMsg(&fanfarev1.PublishPipelineResponse{RequestId: r.GetRequestId()})
}

// The client retries a frame with a generated idempotency key for at most 10 minutes. The
// limit does not apply if the caller supplied the key.
func TestPublish_LongOutage(t *testing.T) {
	errStoreUnavailable, errConnectionLost := serverError(codes.Unavailable, "STORE_UNAVAILABLE", 10*time.Second), plainError(codes.Unavailable)
	for name, test := range map[string]struct {
		key                                   string
		firstErr                              error
		outage, clockJump                     time.Duration
		retryStalls, wantTimeout, wantUnknown bool
	}{
		"outage ends in time":    {firstErr: errConnectionLost, outage: 9 * time.Minute},
		"caller's key":           {key: "k", firstErr: errConnectionLost, outage: 20 * time.Minute},
		"every attempt rejected": {firstErr: errStoreUnavailable, outage: 11 * time.Minute, wantTimeout: true},
		"response lost":          {firstErr: errConnectionLost, outage: 11 * time.Minute, wantTimeout: true, wantUnknown: true},
		"retry stalls":           {firstErr: errConnectionLost, retryStalls: true, wantTimeout: true, wantUnknown: true},
		"system suspended":       {firstErr: errConnectionLost, clockJump: time.Hour, wantTimeout: true, wantUnknown: true},
		"clock set back":         {firstErr: errStoreUnavailable, outage: 11 * time.Minute, clockJump: -time.Hour, wantTimeout: true},
	} {
		for method, publish := range publishMethods {
			runSynctest(t, name+"/"+method, func(t *testing.T) {
				var clock wallClock
				start := time.Now()
				server := &fakeServer{onPublish: func(ctx context.Context, attempt int) error {
					switch {
					case attempt == 1:
						clock.jump(test.clockJump)
						return test.firstErr
					case test.retryStalls:
						<-ctx.Done()
					case time.Since(start) < test.outage:
						return errStoreUnavailable
					}
					return ctx.Err()
				}}
				server.serverOptions = []grpc.ServerOption{grpc.StreamInterceptor(server.publishViaUnary)}
				client := server.client(t, clientlib.WithWallClock(clock.now), clientlib.WithAttemptTimeout(time.Hour), clientlib.WithIdleTimeout(time.Hour))
				err := publish(t.Context(), client, clientlib.FrameInput{Stream: clienttest.Stream("s"), IdempotencyKey: test.key})
				require.Equal(t, test.key == "", server.frames()[0].GetGeneratedKey())
				if !test.wantTimeout {
					require.NoError(t, err)
					return
				}
				require.ErrorIs(t, err, clientlib.ErrRetryTimeout)
				require.Equal(t, test.wantUnknown, errors.Is(err, clientlib.ErrOutcomeUnknown), err)
				require.Less(t, time.Since(start), 11*time.Minute)
			})
		}
	}
}

func TestPublish_KeyExpiresWhileWaitingForConnection(t *testing.T) {
	for method, publish := range publishMethods {
		for name, suspended := range map[string]bool{"unreachable": false, "system suspended": true} {
			runSynctest(t, name+"/"+method, func(t *testing.T) {
				var clock wallClock
				server := &fakeServer{}
				listener := server.start(t)
				conn := clienttest.Connect(t, []string{"fake"}, grpc.WithDefaultCallOptions(grpc.WaitForReady(true)),
					grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
						if !suspended {
							return nil, errors.New("connection refused")
						}
						clock.jump(time.Hour)
						return listener.DialContext(ctx)
					}))
				ctx, cancel := context.WithTimeout(t.Context(), 11*time.Minute)
				defer cancel()
				client := clienttest.FromConn(t, conn, clientlib.WithWallClock(clock.now), clientlib.WithAttemptTimeout(time.Hour))
				err := publish(ctx, client, frame("s", ""))
				require.ErrorIs(t, err, clientlib.ErrRetryTimeout)
				require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
				require.Empty(t, server.frames())
			})
		}
	}
}

// wallClock is a clock that can jump without firing timers, as happens when the system is
// suspended or its time is changed.
type wallClock struct{ offset atomic.Int64 }

func (c *wallClock) jump(d time.Duration) { c.offset.Add(int64(d)) }
func (c *wallClock) now() time.Time       { return time.Now().Add(time.Duration(c.offset.Load())) }
