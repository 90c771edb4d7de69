package failover_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestConn_WorkersShareHub(t *testing.T) {
	fx := newFixture(t)
	fx.startHub()
	subscriber, publisher := fx.newWorker(failover.Config{}), fx.newWorker(failover.Config{})
	sub := subscriber.subscribe(nil)
	publisher.publish("a")
	sub.requirePayloads("a")
	subscriber.requireOnHub()
	publisher.requireOnHub()
	fx.awaitListeners(1 /* hub */, 0 /* local */)
}

func TestConn_HubAbsent(t *testing.T) {
	t.Parallel()
	for name, setup := range map[string]func(*fixture){
		"no directory": func(fx *fixture) { fx.socket = filepath.Join(fx.socket, "missing") },
		"no socket":    func(*fixture) {},
		"stale socket": (*fixture).createStaleSocket,
		"no handshake": func(fx *fixture) {
			lis := fx.listen()
			fx.t.Cleanup(func() { _ = lis.Close() })
		},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			setup(fx)
			hubOnlyWorker := fx.newWorker(failover.Config{ConnectTimeout: 200 * time.Millisecond, HubOnly: true})
			requireCode(t, <-hubOnlyWorker.publishAsync("rejected"), codes.Unavailable)

			w := fx.newWorker(failover.Config{ConnectTimeout: 200 * time.Millisecond})
			w.publish("a")
			w.requireFailover(failover.Absent)
			sub := w.subscribe(nil)
			w.publish("b")
			sub.requirePayloads("a", "b")
			fx.awaitListeners(0 /* hub */, 1 /* local */)
		})
	}
}

func TestConn_HubOnlyWaitsForHub(t *testing.T) {
	fx := newFixture(t)
	w := fx.newWorker(failover.Config{HubOnly: true})
	require.ErrorContains(t, <-w.publishAsync("a"), fx.socket)
	publishResult := w.publishAsync("a", grpc.WaitForReady(true))
	fx.startHub()
	require.NoError(t, <-publishResult)
	w.requireOnHub()
}

func TestConn_NoHub(t *testing.T) {
	fx := newFixture(t)
	w := fx.newWorker(failover.Config{Hub: failover.NoHub})
	countConnections := func() int { return fx.countSessions("application_name like 'fanfare-%/local:%'") }
	require.Zero(t, countConnections(), "the server starts on the first call")
	sub := w.subscribe(nil)
	w.publish("a")
	sub.requirePayloads("a")
	fx.awaitListeners(0 /* hub */, 1 /* local */)
	require.False(t, w.UsesHub())
	require.Empty(t, w.failovers)
	require.Error(t, w.ReturnToHub(fx.ctx))
	require.NoError(t, w.Close())
	testenv.Eventually(t, "connections to close", func() bool { return countConnections() == 0 })
}

// Notifications do not reach another database, just as they do not pass through a
// transaction pooler.
func TestConn_ReportsWhyListenFails(t *testing.T) {
	fx := newFixture(t)
	otherDatabase := pgtest.NewDatabase(t)
	require.NoError(t, pgbacklog.Migrate(fx.ctx, otherDatabase, "", slog.New(slog.DiscardHandler)))
	err := <-fx.newWorker(failover.Config{ListenDatabase: otherDatabase}).publishAsync("a")
	requireCode(t, err, codes.Unavailable)
	require.ErrorContains(t, err, "LISTEN does not work")
	require.ErrorContains(t, err, "ListenDatabase")
}

func TestConn_HubAndDatabaseUnavailable(t *testing.T) {
	fx := newFixture(t)
	fx.createStaleSocket()
	missingDatabaseURL, err := url.Parse(fx.database)
	require.NoError(t, err)
	missingDatabaseURL.Path = "/missing"
	var workers []*worker
	for _, database := range []string{"postgres://postgres@127.0.0.1:1/db", missingDatabaseURL.String()} {
		w := fx.newWorker(failover.Config{Database: database})
		for range 3 {
			err := <-w.publishAsync("a")
			requireCode(t, err, codes.Unavailable)
			require.ErrorContains(t, err, fx.socket)
			require.ErrorContains(t, err, "local server")
		}
		workers = append(workers, w)
	}
	fx.startHub()
	for _, w := range workers {
		w.publish("b")
		w.requireOnHub()
	}
}

func TestConn_UnsentPublishHasKnownOutcome(t *testing.T) {
	fx := newFixture(t)
	for _, hubOnly := range []bool{true, false} {
		w := fx.newWorker(failover.Config{HubOnly: hubOnly, Database: "postgres://postgres@127.0.0.1:1/db"})
		// Limit the client to one attempt by making the token source fail on its second call.
		attempts, errStop := 0, errors.New("stop")
		client := clienttest.FromConn(t, w, clientlib.WithTokenSource(func(context.Context, bool) (string, error) {
			if attempts++; attempts > 1 {
				return "", errStop
			}
			return "token", nil
		}))
		_, err := client.Publish(fx.ctx, clienttest.Frame("s", "a"))
		require.ErrorIs(t, err, errStop)
		require.NotErrorIs(t, err, clientlib.ErrOutcomeUnknown)
	}
}

func TestConn_HubCrash(t *testing.T) {
	fx := newFixture(t)
	hub, w := fx.startHub(), fx.newWorker(failover.Config{})
	sub := w.subscribe(nil)
	keyedRequest := publishRequest("a")
	keyedRequest.Frame.IdempotencyKey = "key"
	first, err := w.Publish(fx.ctx, keyedRequest)
	require.NoError(t, err)
	sub.requirePayloads("a")

	require.NoError(t, hub.crash())
	requireCode(t, sub.readToEnd(), codes.Unavailable)
	w.requireFailover(failover.Lost)
	retryResponse, err := w.Publish(fx.ctx, keyedRequest)
	require.NoError(t, err)
	require.True(t, retryResponse.GetDuplicate())
	require.True(t, proto.Equal(first.GetPosition(), retryResponse.GetPosition()))
	w.publish("b")
	w.subscribe(sub.position).requirePayloads("b")
	fx.awaitListeners(0 /* hub */, 1 /* local */)
}

func TestConn_SealedStream(t *testing.T) {
	fx := newFixture(t)
	hub, w := fx.startHub(), fx.newWorker(failover.Config{})
	client := clienttest.FromConn(t, w)
	requireSealed := func(sub *subscription) {
		t.Helper()
		sub.requirePayloads("a")
		var closed *fanfarev1.Closed
		for closed == nil {
			response, err := sub.call.Recv()
			require.NoError(t, err)
			closed = response.GetClosed()
		}
		require.True(t, closed.GetSealed())
		require.ErrorIs(t, sub.readToEnd(), io.EOF)
		requireCode(t, <-w.publishAsync("rejected"), codes.FailedPrecondition)
	}
	sub := w.subscribe(nil)
	w.publish("a")
	hubPosition, err := client.SealStream(fx.ctx, clientlib.Stream{Channel: "c"})
	require.NoError(t, err)
	requireSealed(sub)
	w.requireOnHub() // neither the end of the subscription nor the rejected publish causes a failover

	require.NoError(t, hub.crash())
	localPosition, err := client.SealStream(fx.ctx, clientlib.Stream{Channel: "c"})
	require.NoError(t, err)
	require.Equal(t, hubPosition, localPosition)
	require.False(t, w.UsesHub())
	requireSealed(w.subscribe(nil))
}

// The host hub evicts a subscriber that stops reading. The worker receives the eviction
// error only if it resumes reading. Otherwise the host hub closes the connection. Either
// way, all of the worker's subscriptions move to its local server, while other workers stay
// on the host hub.
func TestConn_SlowSubscriber(t *testing.T) {
	t.Parallel()
	for reason, unreadTimeout := range map[failover.Reason]time.Duration{failover.Evicted: time.Hour, failover.Lost: time.Second} {
		t.Run(string(reason), func(t *testing.T) {
			fx := newFixture(t)
			hostHub := fx.startHub(func(c *servicetest.Config) {
				c.Service.WriteTimeout, c.Service.UnreadTimeout = 2*time.Second, unreadTimeout
			})
			slowWorker, healthyWorker := fx.newWorker(failover.Config{}), fx.newWorker(failover.Config{})
			stalledSub, activeSub, healthySub := slowWorker.subscribe(nil), slowWorker.subscribe(nil), healthyWorker.subscribe(nil)
			largePayload := strings.Repeat("x", 100_000)
			for range 6 {
				healthyWorker.publish(largePayload)
				activeSub.requirePayloads(largePayload)
				healthySub.requirePayloads(largePayload)
			}
			testenv.Eventually(t, "the eviction", func() bool { return hostHub.Hub.Stats().Subscribers <= 2 })
			if reason == failover.Evicted {
				requireCode(t, stalledSub.readToEnd(), codes.ResourceExhausted)
			}
			requireCode(t, activeSub.readToEnd(), codes.Unavailable)
			slowWorker.requireFailover(reason)

			healthyWorker.publish("marker")
			healthySub.requirePayloads("marker")
			healthyWorker.requireOnHub()
			slowWorker.subscribe(activeSub.position).requirePayloads("marker")
			fx.awaitListeners(1 /* hub */, 1 /* local */)
		})
	}
}

func TestConn_AckTimeoutCancelsUnaryCalls(t *testing.T) {
	fx := newFixture(t)
	publishReceived := fx.startHungHub(nil)
	w := fx.newWorker(failover.Config{AckTimeout: 100 * time.Millisecond})
	publishResult := w.publishAsync("a")
	<-publishReceived
	requireCode(t, w.subscribeError("c"), codes.Unavailable)
	w.requireFailover(failover.NotAcknowledged)
	err := <-publishResult
	requireCode(t, err, codes.Unavailable)
	require.Len(t, status.Convert(err).Details(), 1, "the error must carry only RetryInfo, because an ErrorInfo reason would tell the client that nothing was stored")
	w.publish("b")
	w.subscribe(nil).requirePayloads("b")
}

func TestConn_AckTimeoutOnWorkCallFailsOver(t *testing.T) {
	fx := newFixture(t)
	fx.startHungHub(nil)
	w := fx.newWorker(failover.Config{AckTimeout: 100 * time.Millisecond})
	startWorkCall := func() error {
		stream, err := fanfarev1.NewTaskServiceClient(w).Work(t.Context())
		if err != nil {
			return err
		}
		// Recv reports the error of a failed Send.
		_ = stream.Send(&fanfarev1.WorkRequest{Action: &fanfarev1.WorkRequest_Start{Start: &fanfarev1.WorkStart{Channel: "jobs", Group: "emails"}}})
		_, err = stream.Recv()
		return err
	}
	requireCode(t, startWorkCall(), codes.Unavailable)
	w.requireFailover(failover.NotAcknowledged)
	require.NoError(t, startWorkCall())
}

func TestConn_AckTimeoutInSession(t *testing.T) {
	fx := newFixture(t)
	fx.startHungHub(nil)
	w := fx.newWorker(failover.Config{AckTimeout: 100 * time.Millisecond})
	client := clientlib.New(w, clientlib.WithSession())
	defer client.Close()
	sub := client.Subscribe(fx.ctx, clientlib.Stream{Channel: "c"}, clientlib.Oldest())
	for subscribed := false; !subscribed; {
		event, err := sub.Next(fx.ctx)
		require.NoError(t, err)
		_, subscribed = event.(*clientlib.Subscribed)
	}
	w.requireFailover(failover.NotAcknowledged)
}

// grpc-go silently queues calls beyond the server's concurrent call limit. A queued
// subscription is never acknowledged, so it must cause a failover.
func TestConn_AckTimeoutAtCallLimit(t *testing.T) {
	fx := newFixture(t)
	fx.startHub(func(c *servicetest.Config) { c.Service.MaxConcurrentCalls = 1 })
	w := fx.newWorker(failover.Config{AckTimeout: 100 * time.Millisecond})
	first, err := w.PublishPipeline(fx.ctx)
	require.NoError(t, err)
	requireCode(t, w.subscribeError("c"), codes.Unavailable)
	w.requireFailover(failover.NotAcknowledged)
	_, err = first.Recv()
	requireCode(t, err, codes.Unavailable)
	w.publish("a")
	w.subscribe(nil).requirePayloads("a")
}

func TestConn_MaxCallAgeDoesNotFailOver(t *testing.T) {
	fx := newFixture(t)
	fx.startHub(func(c *servicetest.Config) { c.Service.MaxCallAge = 100 * time.Millisecond })
	w := fx.newWorker(failover.Config{})
	call, err := w.Subscribe(fx.ctx, &fanfarev1.SubscribeRequest{Channel: "c"})
	for err == nil {
		_, err = call.Recv()
	}
	requireCode(t, err, codes.Unavailable)
	w.publish("a")
	w.requireOnHub()
}

func TestConn_RejectedCallsDoNotFailOver(t *testing.T) {
	fx := newFixture(t)
	fx.startHub(func(c *servicetest.Config) { c.Service.MaxSubscriptions = 1 })
	w := fx.newWorker(failover.Config{})
	w.subscribe(nil)
	requireCode(t, w.subscribeError(""), codes.InvalidArgument)
	requireCode(t, w.subscribeError("c"), codes.ResourceExhausted)
	expiredCtx, cancel := context.WithTimeout(fx.ctx, 0)
	defer cancel()
	_, err := w.Publish(expiredCtx, publishRequest("a"))
	requireCode(t, err, codes.DeadlineExceeded)
	w.publish("a")
	w.requireOnHub()
}

// A worker detects that the host hub is draining when a subscription ends with DRAINING or
// when the socket is removed.
func TestConn_WaitsForHubRestart(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct{ tcp, subscribe bool }{
		"subscriber on Unix socket": {subscribe: true},
		"subscriber on TCP":         {subscribe: true, tcp: true},
		"publisher on Unix socket":  {},
	} {
		t.Run(name, func(t *testing.T) {
			fx := newFixture(t)
			cfg := failover.Config{RestartWait: testenv.Timeout}
			if test.tcp {
				cfg.Hub = testenv.FreeAddress(t)
			}
			startHub := func() *servicetest.Replica {
				if !test.tcp {
					return fx.startHub().Replica
				}
				hub := fx.startReplica()
				lis, err := net.Listen("tcp", cfg.Hub)
				require.NoError(t, err)
				hub.Serve(lis)
				return hub
			}
			hub, w := startHub(), fx.newWorker(cfg)
			w.publish("a")
			var sub *subscription
			if test.subscribe {
				sub = w.subscribe(nil)
			}
			require.NoError(t, hub.Drain(fx.ctx))
			if test.subscribe {
				requireCode(t, sub.readToEnd(), codes.Unavailable)
			}
			publishResult := w.publishAsync("b")
			startHub()
			require.NoError(t, <-publishResult)
			w.subscribe(nil).requirePayloads("a", "b")
			w.requireOnHub()
		})
	}
}

// Whichever call notices a restart first, the others must wait for the hub too.
func TestConn_ConcurrentCallsWaitForHubRestart(t *testing.T) {
	fx := newFixture(t)
	fx.ctx = t.Context() // the long run can outlast the fixture's timeout
	for range testenv.Scale(5, 400) {
		hub, w := fx.startHub(), fx.newWorker(failover.Config{RestartWait: testenv.Timeout})
		w.publish("before")
		ctx, cancel := context.WithCancel(fx.ctx)
		var callers sync.WaitGroup
		for range 8 {
			callers.Go(func() {
				for ctx.Err() == nil {
					_, _ = w.Publish(ctx, publishRequest("during")) // the drain may refuse it
				}
			})
		}
		assert.NoError(t, hub.Drain(fx.ctx))
		assert.NoError(t, hub.Stop())
		hub = fx.startHub()
		w.publish("after")
		cancel()
		callers.Wait()
		w.requireOnHub()
		require.NoError(t, w.Close())
		require.NoError(t, hub.Stop())
	}
}

func TestConn_RetriesCallThatWasNotSent(t *testing.T) {
	fx := newFixture(t)
	hub := fx.startHub()
	drain := sync.OnceValue(func() error { return hub.Drain(fx.ctx) })
	drainBeforeSending := func(ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		assert.NoError(t, drain())
		if strings.HasSuffix(conn.Target(), fx.socket) {
			conn.WaitForStateChange(ctx, connectivity.Ready)
		}
		return invoke(ctx, method, req, reply, conn, opts...)
	}
	w := fx.newWorker(failover.Config{RestartWait: time.Millisecond, DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(drainBeforeSending)}})
	w.publish("a")
	w.requireFailover(failover.Absent)
	w.subscribe(nil).requirePayloads("a")
}

func TestConn_FailsOverAfterRestartWait(t *testing.T) {
	fx := newFixture(t)
	const restartWait = 300 * time.Millisecond
	hub, w := fx.startHub(), fx.newWorker(failover.Config{RestartWait: restartWait})
	sub := w.subscribe(nil)
	require.NoError(t, hub.Drain(fx.ctx))
	start := time.Now()
	requireCode(t, sub.readToEnd(), codes.Unavailable)
	w.publish("a")
	require.GreaterOrEqual(t, time.Since(start), restartWait)
	w.requireFailover(failover.Absent)
	w.subscribe(sub.position).requirePayloads("a")
}

func TestConn_ReturnToHub(t *testing.T) {
	fx := newFixture(t)
	w := fx.newWorker(failover.Config{})
	sub := w.subscribe(nil)
	w.requireFailover(failover.Absent)
	require.Error(t, w.ReturnToHub(fx.ctx))
	require.False(t, w.UsesHub())
	w.publish("a")
	sub.requirePayloads("a")

	fx.startHub()
	w.returnToHub()
	requireCode(t, sub.readToEnd(), codes.Unavailable)
	w.requireOnHub()
	w.publish("b")
	w.subscribe(sub.position).requirePayloads("b")
	fx.awaitListeners(1 /* hub */, 0 /* local */)
	require.NoError(t, w.ReturnToHub(fx.ctx))
}

func TestConn_FlappingHubLosesNothing(t *testing.T) {
	fx := newFixture(t)
	hub, w := fx.startHub(), fx.newWorker(failover.Config{RestartWait: 100 * time.Millisecond})
	traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return w })
	for round := range testenv.Scale(2, 8) {
		traffic.AwaitAcknowledged(100)
		if round%2 == 0 {
			require.NoError(t, hub.crash())
		} else {
			require.NoError(t, hub.Drain(fx.ctx))
		}
		testenv.Eventually(t, "a failover", func() bool { return !w.UsesHub() })
		traffic.AwaitAcknowledged(100)
		hub = fx.startHub()
		w.returnToHub()
	}
	traffic.Finish()
}

func TestConn_FailoverLeavesDatabaseConnectionsFree(t *testing.T) {
	const usableConns, minFreeConns, startupConns = 27, 5, 4
	fx := newFixture(t, "max_connections=30", "superuser_reserved_connections=3")
	fx.createStaleSocket()
	results := map[*worker]<-chan error{}
	for range 12 {
		w := fx.newWorker(failover.Config{})
		results[w] = w.publishAsync("a")
	}
	var rejectedWorkers []*worker
	for w, result := range results {
		if err := <-result; err != nil {
			requireCode(t, err, codes.Unavailable)
			require.ErrorContains(t, err, "reserved for other clients")
			rejectedWorkers = append(rejectedWorkers, w)
		}
	}
	require.NotEmpty(t, rejectedWorkers)
	require.Less(t, len(rejectedWorkers), len(results))
	fx.awaitListeners(0, len(results)-len(rejectedWorkers))
	// Pools grow after their admission, so count only sessions that were open when the last worker was
	// admitted. Those include every session up to the previous worker's listener.
	openAtLastAdmission := fx.countSessions(`application_name like 'fanfare-%' and backend_start <= (
		select backend_start from pg_stat_activity where application_name like 'fanfare-listen/%'
		 order by backend_start desc offset 1 limit 1)`)
	require.Positive(t, openAtLastAdmission)
	require.LessOrEqual(t, openAtLastAdmission+startupConns, usableConns-minFreeConns)

	fx.startHub()
	for w := range results {
		w.publish("b")
		require.Equal(t, slices.Contains(rejectedWorkers, w), w.UsesHub())
	}
}

func TestConn_CloseCancelsCalls(t *testing.T) {
	fx := newFixture(t)
	fx.startHub()
	for _, hub := range []string{"unix://" + fx.socket, failover.NoHub} {
		w := fx.newWorker(failover.Config{Hub: hub})
		sub := w.subscribe(nil)
		require.NoError(t, w.Close())
		requireCode(t, sub.readToEnd(), codes.Canceled)
		requireCode(t, <-w.publishAsync("a"), codes.Canceled)
		require.NoError(t, w.Close())
	}
}

// Unary calls keep running after a switch of servers, so Close must also cancel calls to
// the previous server.
func TestConn_CloseCancelsCallOnPreviousHub(t *testing.T) {
	fx := newFixture(t)
	evictionStatus, err := status.New(codes.ResourceExhausted, "slow").WithDetails(&errdetails.ErrorInfo{Domain: service.ErrorDomain, Reason: "SLOW_SUBSCRIBER"})
	require.NoError(t, err)
	publishReceived := fx.startHungHub(evictionStatus.Err())
	w := fx.newWorker(failover.Config{})
	publishResult := w.publishAsync("a")
	<-publishReceived
	requireCode(t, w.subscribeError("c"), codes.ResourceExhausted)
	w.requireFailover(failover.Evicted)

	require.Empty(t, publishResult)
	require.NoError(t, w.Close())
	requireCode(t, <-publishResult, codes.Canceled)
}

func TestConn_CloseCancelsCallOnPreviousLocalServer(t *testing.T) {
	fx := newFixture(t)
	w := fx.newWorker(failover.Config{})
	w.publish("a")
	pgtest.Exec(t, pgtest.Dial(t, fx.database), "begin; select from fanfare.streams for update")
	publishResult := w.publishAsync("blocked")
	testenv.Eventually(t, "the publish to block", func() bool { return fx.countSessions("wait_event = 'transactionid'") > 0 })
	fx.startHub()
	testenv.Eventually(t, "the switch to the hub", func() bool {
		ctx, cancel := context.WithTimeout(fx.ctx, 500*time.Millisecond)
		defer cancel()
		require.Error(t, w.ReturnToHub(ctx), "the blocked publish keeps the local server running")
		return w.UsesHub()
	})

	require.Empty(t, publishResult)
	require.NoError(t, w.Close())
	requireCode(t, <-publishResult, codes.Canceled)
}

func TestConn_MaxMessageBytesDoesNotLimitSends(t *testing.T) {
	fx := newFixture(t)
	fx.startHub()
	for _, cfg := range []failover.Config{{HubOnly: true}, {Hub: failover.NoHub}} {
		cfg.MaxMessageBytes = 1 << 10
		fx.newWorker(cfg).publish(strings.Repeat("x", 100<<10))
	}
}

// recordingConn copies all outgoing bytes to a writer.
type recordingConn struct {
	net.Conn
	sent io.Writer
}

func (c recordingConn) Write(p []byte) (int, error) { return io.MultiWriter(c.sent, c.Conn).Write(p) }

// With dynamic window sizing, grpc-go would send a ping for every received message.
func TestConn_SendsNoPingPerMessage(t *testing.T) {
	fx := newFixture(t)
	fx.startHub()
	var sent testenv.Logs
	dialer := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		conn, err := net.Dial("unix", fx.socket)
		return recordingConn{conn, &sent}, err
	})
	w := fx.newWorker(failover.Config{DialOptions: []grpc.DialOption{dialer}})
	sub := w.subscribe(nil)
	const messages = 50
	for range messages {
		w.publish("a")
		sub.requirePayloads("a")
	}
	counts := map[http2.FrameType]int{}
	framer := http2.NewFramer(nil, strings.NewReader(strings.TrimPrefix(sent.String(), http2.ClientPreface)))
	for frame, err := framer.ReadFrame(); err == nil; frame, err = framer.ReadFrame() {
		counts[frame.Header().Type]++
	}
	require.GreaterOrEqual(t, counts[http2.FrameData], messages)
	require.LessOrEqual(t, counts[http2.FramePing], 5)
}

func TestConn_CloseInterruptsStartOnUnresponsiveDatabase(t *testing.T) {
	fx := newFixture(t)
	hub, proxy := fx.startHub(), pgtest.Proxy(t, fx.database)
	w := fx.newWorker(failover.Config{Database: proxy.URL(fx.database)})
	w.publish("a")
	startupQuerySent := proxy.HoldReply("rolconnlimit") // this column name appears in a query that the store runs at startup
	require.NoError(t, hub.crash())
	testenv.Eventually(t, "the local server to open the store", func() bool {
		w.publishAsync("b")
		select {
		case <-startupQuerySent:
			return true
		default:
			return false
		}
	})
	proxy.Blackhole(pgtest.BothWays)
	defer proxy.Cut()
	closeResult := make(chan error, 1)
	go func() { closeResult <- w.Close() }()
	testenv.Eventually(t, "Close to return", func() bool { return len(closeResult) > 0 })
}

func TestConn_LocalServerLogsNoSignature(t *testing.T) {
	const signature = "signature=p4SNNvE8ycGOliyq3u9U48e7Hv9yj3zI-HqqAMoNTiU"
	logs := &testenv.Logs{}
	w := newFixture(t).newWorker(failover.Config{Hub: failover.NoHub, Logger: logs.Logger()})
	// The error for a disabled feed quotes the scope.
	_, err := w.ReadFrames(w.ctx, &fanfarev1.ReadFramesRequest{Channel: backlog.FeedChannel, Scope: signature})
	require.ErrorContains(t, err, signature)
	require.Len(t, logs.Lines("grpc.method=ReadFrames", "[redacted]"), 1)
	require.NotContains(t, logs.String(), signature)
}
