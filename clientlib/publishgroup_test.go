package clientlib_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func newGroupingClient(t *testing.T, options ...clientlib.Option) (*fakeServer, *clientlib.Client) {
	cluster := new(fakeCluster)
	return &cluster.a, clienttest.FromConn(t, cluster.connect(t, []string{"a"}), append(options, clientlib.WithGroups())...)
}

// startPublish starts a call, and returns once it has joined a group or made its own RPC.
func startPublish(ctx context.Context, c *clientlib.Client, f clientlib.FrameInput) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := c.Publish(ctx, f)
		result <- err
	}()
	synctest.Wait()
	return result
}

// acceptGroup returns the next shared RPC, and asserts the payloads of its next frames.
func (s *fakeServer) acceptGroup(payloads ...string) *publishCall {
	s.t.Helper()
	call := s.acceptPublishPipeline()
	call.expect(payloads...)
	return call
}

func TestPublishGroup_EachCallKeepsItsDeadlineAndError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newGroupingClient(t)
		hurried, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		first := startPublish(hurried, c, frame("s", "hurried"))
		invalid, retried := startPublish(t.Context(), c, frame("s", "invalid")), startPublish(t.Context(), c, frame("s", "retried"))
		slow := startPublish(t.Context(), c, frame("s", "slow"))
		call := server.acceptGroup("hurried", "invalid", "retried", "slow")
		require.Equal(t, []uint32{1001, 30_001, 30_001, 30_001}, call.timeouts)

		call.reject("invalid", &fanfarev1.Error{Code: int32(codes.InvalidArgument), Field: "frame.scope"})
		require.Equal(t, "frame.scope", requireClientError(t, <-invalid, codes.InvalidArgument).Field)
		call.reject("retried", queueFull)
		require.NoError(t, <-retried)
		require.Len(t, server.frames(), 1, "a retry makes its own RPC")

		err := <-first
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown, "the frame was sent")
		time.Sleep(10 * time.Second)
		require.NoError(t, call.ctx.Err(), "the first caller's deadline ended the RPC")
		call.ack("slow")
		require.NoError(t, <-slow)
		synctest.Wait()
		require.Error(t, call.ctx.Err(), "the RPC still has a frame that nobody waits for")
	})
}

func TestPublishGroup_CallOverQuotaMakesItsOwnRPCAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newGroupingClient(t)
		start, result := time.Now(), startPublish(t.Context(), c, frame("s", "1"))
		server.acceptGroup("1").reject("1", &fanfarev1.Error{
			Code: int32(codes.ResourceExhausted), Reason: fanfarev1.ErrorReason_ERROR_REASON_LIMIT_REACHED, RetryIn: queueFull.GetRetryIn(),
		})
		require.NoError(t, <-result)
		require.Zero(t, time.Since(start))
	})
}

func TestPublishGroup_SharesOnlyWithinOneToken(t *testing.T) {
	type user struct{}
	synctest.Test(t, func(t *testing.T) {
		server, c := newGroupingClient(t, clientlib.WithTokenSource(func(ctx context.Context, _ bool) (string, error) {
			return ctx.Value(user{}).(string), nil
		}))
		for _, name := range []string{"ann", "bob", "ann", "bob"} {
			startPublish(context.WithValue(t.Context(), user{}, name), c, frame("s", name))
		}
		for range 2 {
			call := server.acceptPublishPipeline()
			name := strings.TrimPrefix(metadata.ValueFromIncomingContext(call.ctx, "authorization")[0], "Bearer ")
			call.expect(name, name)
		}
	})
}

func TestPublishGroup_SomeCallsMakeTheirOwnRPC(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newGroupingClient(t)
		startPublish(t.Context(), c, frame("s", "a"))
		require.NoError(t, <-startPublish(metadata.AppendToOutgoingContext(t.Context(), "traceparent", "00"), c, frame("s", "traced")))
		require.NoError(t, <-startPublish(t.Context(), c, ephemeral("s", "no key")))
		require.NoError(t, <-startPublish(t.Context(), c, frame("s", strings.Repeat("x", 8<<10))))
		startPublish(t.Context(), c, frame("s", "b"))
		server.acceptGroup("a", "b")
	})
}

// A locked stream can keep a group's RPC open, and its frames in the server's window.
func TestPublishGroup_TakesLimitedFrames(t *testing.T) {
	for name, test := range map[string]struct {
		frames, payloadBytes int
		interval             time.Duration
	}{
		"bytes": {130, 8000, 0},
		"age":   {2, 0, 15 * time.Millisecond},
	} {
		runSynctest(t, name, func(t *testing.T) {
			server, c := newGroupingClient(t)
			payloads := slices.Repeat([]string{strings.Repeat("x", test.payloadBytes)}, test.frames)
			for _, payload := range append(payloads, strings.Repeat("y", 8000)) {
				startPublish(t.Context(), c, frame("s", payload))
				time.Sleep(test.interval)
			}
			_, err := server.acceptGroup(payloads...).stream.Recv()
			require.ErrorIs(t, err, io.EOF)
			server.acceptGroup(strings.Repeat("y", 8000))
		})
	}
}

func TestPublishGroup_CallerMayGiveUpAndReuseItsFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed, cluster := make(chan struct{}), new(fakeCluster)
		c := clienttest.FromConn(t, cluster.connect(t, []string{"a"}, holdSends(proceed)), clientlib.WithGroups())
		early, cancelEarly := context.WithCancel(t.Context())
		late, cancelLate := context.WithCancel(t.Context())
		reused := frame("s", "late")
		lateResult := startPublish(late, c, reused) // its message waits in the interceptor
		earlyResult := startPublish(early, c, frame("s", "early"))
		startPublish(t.Context(), c, frame("s", "stays"))

		cancelEarly()
		err := <-earlyResult
		require.ErrorIs(t, err, context.Canceled)
		require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
		cancelLate()
		require.ErrorIs(t, <-lateResult, clientlib.ErrOutcomeUnknown)
		copy(reused.Payload, "next")
		close(proceed)
		cluster.a.acceptGroup("late", "stays")
	})
}

func TestPublishGroup_FailedRPC(t *testing.T) {
	for name, test := range map[string]struct {
		err         error
		maybeStored bool
	}{
		"refused by a proxy": {plainError(codes.Unimplemented), false},
		"over a limit":       {serverError(codes.ResourceExhausted, clientlib.ReasonLimitReached, time.Hour), false},
		"draining":           {serverError(codes.Unavailable, clientlib.ReasonDraining, time.Hour), false},
		"connection lost":    {plainError(codes.Unavailable), true},
		"ended early":        {nil, true},
	} {
		runSynctest(t, name, func(t *testing.T) {
			server, c := newGroupingClient(t)
			server.onPublish = func(context.Context, int) error { return plainError(codes.PermissionDenied) }
			stored, other := startPublish(t.Context(), c, frame("s", "stored")), startPublish(t.Context(), c, frame("s", "other"))
			call := server.acceptGroup("stored", "other")
			call.ack("stored")
			call.end(test.err)
			require.NoError(t, <-stored)
			err := requireClientError(t, <-other, map[bool]codes.Code{true: codes.Unknown, false: codes.PermissionDenied}[test.maybeStored])
			require.Len(t, server.frames(), 1, "%v", err)
		})
	}
}

func TestPublishGroup_LeavesFailingReplica(t *testing.T) {
	for name, fail := range map[string]func(*publishCall, *fakeServer){
		"rejected frames": func(call *publishCall, _ *fakeServer) {
			call.reject("1", queueFull)
			call.reject("2", queueFull)
		},
		"lost database": func(_ *publishCall, s *fakeServer) {
			healthOf(s).SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		},
	} {
		runSynctest(t, name, func(t *testing.T) {
			f := newLeaveFixture(t, clientlib.WithGroups())
			f.setOthersStable()
			start := time.Now()
			first, second := startPublish(t.Context(), f.client, frame("s", "1")), startPublish(t.Context(), f.client, frame("s", "2"))
			preferred := f.others[0]
			call := preferred.acceptGroup("1", "2")
			fail(call, preferred)
			require.NoError(t, <-first)
			require.NoError(t, <-second)
			require.Empty(t, preferred.frames())
			require.Less(t, time.Since(start), 10*time.Second)
		})
	}
}

func TestPublishGroup_NewCallsAvoidReplicaAfterError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := new(fakeCluster)
		c := clienttest.FromConn(t, cluster.connect(t, []string{"a", "b"}), clientlib.WithGroups())
		startPublish(t.Context(), c, frame("s", "waiting"))
		startPublish(t.Context(), c, frame("s", "rejected"))
		cluster.a.acceptGroup("waiting", "rejected").reject("rejected", queueFull)
		startPublish(t.Context(), c, frame("s", "next"))
		cluster.b.acceptGroup("next")
	})
}

func TestPublishGroup_CloseInterruptsCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server, c := newGroupingClient(t)
		result := startPublish(t.Context(), c, frame("s", "1"))
		startPublish(t.Context(), c, frame("s", "2"))
		server.acceptGroup("1", "2")
		require.NoError(t, c.Close())
		err := <-result
		require.ErrorIs(t, err, clientlib.ErrClosed)
		require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown)
	})
}

// countingServer counts the shared RPCs, and holds every call until the client cancels it.
type countingServer struct {
	fanfarev1.UnimplementedFanfareServiceServer
	frames, shared atomic.Int64
}

func (s *countingServer) Publish(ctx context.Context, _ *fanfarev1.PublishRequest) (*fanfarev1.PublishResponse, error) {
	s.frames.Add(1)
	<-ctx.Done()
	return nil, ctx.Err()
}

func (s *countingServer) PublishPipeline(stream fanfarev1.FanfareService_PublishPipelineServer) error {
	s.shared.Add(1)
	for request, err := stream.Recv(); err == nil; request, err = stream.Recv() {
		s.frames.Add(int64(1 + len(request.GetMoreFrames())))
	}
	<-stream.Context().Done()
	return nil
}

func TestPublishGroup_FormsOnlyWithManyCallsAndNoInterceptors(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		calls   int
		options []clientlib.Option
		shared  bool
	}{
		"defaults":     {100, nil, true},
		"a token":      {100, []clientlib.Option{clientlib.WithToken("token")}, true},
		"no affinity":  {100, []clientlib.Option{clientlib.WithDialOptions(clientlib.WithoutPublishAffinity())}, true},
		"few calls":    {7, nil, false},
		"dial options": {100, []clientlib.Option{clientlib.WithDialOptions(grpc.WithChainUnaryInterceptor())}, false},
	} {
		t.Run(name, func(t *testing.T) {
			counts, server := new(countingServer), grpc.NewServer()
			fanfarev1.RegisterFanfareServiceServer(server, counts)
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			go func() { _ = server.Serve(listener) }()
			defer server.Stop()
			c, err := clientlib.Dial(listener.Addr().String(), test.options...)
			require.NoError(t, err)
			var calls sync.WaitGroup
			defer calls.Wait()
			defer c.Close()
			for _, total := range []int{1, test.calls} { // the first call connects
				for range total - int(counts.frames.Load()) {
					calls.Go(func() { _, _ = c.Publish(t.Context(), frame("s", "")) })
				}
				testenv.Eventually(t, "the frames arrive", func() bool { return counts.frames.Load() == int64(total) })
			}
			require.Equal(t, test.shared, counts.shared.Load() > 0)
		})
	}
}

func TestPublishGroup_LockedStreamFailsOnlyItsOwnCall(t *testing.T) {
	t.Parallel()
	db := servicetest.NewDatabase(t, servicetest.PostgreSQL)
	c := clienttest.New(t, servicetest.Start(t, db.URL).Addr, clientlib.WithGroups())
	publish(t, c, "locked", "first")
	release, err := db.LockStream(t.Context(), backlog.StreamName(clienttest.Stream("locked")))
	require.NoError(t, err)
	defer release()

	var patient, others sync.WaitGroup
	patient.Go(func() {
		published, err := c.Publish(clienttest.Context(t), frame("locked", "patient"))
		assert.NoError(t, err)
		assert.EqualValues(t, 2, published.Position.Sequence, "the frame that timed out was stored")
	})
	others.Go(func() {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := c.Publish(ctx, frame("locked", "hurried"))
		assert.ErrorIs(t, err, context.DeadlineExceeded)
	})
	for i := range 10 {
		others.Go(func() {
			_, err := c.Publish(clienttest.Context(t), frame(fmt.Sprint(i), "free"))
			assert.NoError(t, err)
		})
	}
	others.Wait()
	time.Sleep(2 * time.Second) // outlasts the attempts that the server began before the deadline
	release()
	patient.Wait()
}

func TestPublishGroup_StoresOnceAcrossConnectionResets(t *testing.T) {
	t.Parallel()
	servicetest.OnEachStore(t, nil, func(t *testing.T, db servicetest.Database) {
		const callers, frames = 64, 10
		proxy := pgtest.Proxy(t, servicetest.Start(t, db.URL).Addr)
		c := clienttest.New(t, proxy.Addr(), clientlib.WithGroups())
		var calls sync.WaitGroup
		for caller := range callers {
			calls.Go(func() {
				for n := range uint64(frames) {
					published, err := c.Publish(clienttest.Context(t), frame(fmt.Sprint(caller), ""))
					assert.NoError(t, err)
					assert.Equal(t, n+1, published.Position.Sequence)
					if caller == 0 {
						proxy.Reset()
					}
				}
			})
		}
		calls.Wait()
	})
}
