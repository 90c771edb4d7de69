package clientlib_test

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/test/bufconn"

	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// replicaCooldown is how long new calls avoid a replica after a failure.
const replicaCooldown = 30 * time.Second

// fakeCluster has replicas at the addresses "a", "b" and "c". All other addresses are
// unreachable.
type fakeCluster struct {
	a, b, c   fakeServer
	listeners map[string]*bufconn.Listener
	onDial    func(address string, conn net.Conn)
}

func (f *fakeCluster) newClient(t *testing.T, addresses []string, options ...grpc.DialOption) *clientlib.Client {
	return clienttest.FromConn(t, f.connect(t, addresses, options...))
}

func (f *fakeCluster) connect(t *testing.T, addresses []string, options ...grpc.DialOption) *grpc.ClientConn {
	if f.listeners == nil {
		f.listeners = map[string]*bufconn.Listener{"a": f.a.start(t), "b": f.b.start(t), "c": f.c.start(t)}
	}
	options = append(options, grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if listener := f.listeners[address]; listener != nil {
			conn, err := listener.DialContext(ctx)
			if err == nil && f.onDial != nil {
				f.onDial(address, conn)
			}
			return conn, err
		}
		return nil, net.ErrClosed
	}))
	conn := clienttest.Connect(t, addresses, append(clienttest.InMemory(nil), options...)...)
	conn.Connect()
	synctest.Wait()
	return conn
}

// publishAndCountAttempts publishes three frames and returns the number of publish
// attempts that replicas a, b and c have received since the test began.
func (f *fakeCluster) publishAndCountAttempts(t *testing.T, client *clientlib.Client) []int {
	for _, method := range []string{"unary", "batch", "unary"} {
		require.NoError(t, publishMethods[method](t.Context(), client, frame("s", "")))
	}
	return []int{len(f.a.frames()), len(f.b.frames()), len(f.c.frames())}
}

func TestBalancer_MissingHealthServiceStartsNoCooldown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f fakeCluster
		conn := f.connect(t, []string{"a", "b"})
		client := clienttest.FromConn(t, conn)
		for round := 1; round <= 2; round++ { // the checks take turns
			_, err := grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{})
			require.Error(t, err)
			require.Equal(t, []int{3 * round, 0, 0}, f.publishAndCountAttempts(t, client))
			time.Sleep(time.Second)
		}
	})
}

// Every client publishes to the reachable address that sorts first, which is "a". The
// address "0" sorts earlier but is unreachable.
func TestBalancer_PublishesToOneReplicaAndSpreadsSubscriptions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f fakeCluster
		client := f.newClient(t, []string{"c", "b", "a"})
		require.Equal(t, []int{3, 0, 0}, f.publishAndCountAttempts(t, client))
		require.Equal(t, []int{6, 0, 0}, f.publishAndCountAttempts(t, f.newClient(t, []string{"b", "0", "a", "c"})))
		require.Equal(t, []int{7, 1, 1}, f.publishAndCountAttempts(t, f.newClient(t, []string{"a", "b", "c"}, clientlib.WithoutPublishAffinity())))
		for range 3 {
			subscribe(t, client, "s", clientlib.Oldest())
		}
		synctest.Wait()
		require.Equal(t, []int{1, 1, 1}, []int{len(f.a.calls), len(f.b.calls), len(f.c.calls)})
	})
}

func TestBalancer_FailsOverAndReturnsAfterCooldown(t *testing.T) {
	for name, test := range map[string]struct {
		err         error
		attemptsOnB int
	}{
		"draining":    {serverError(codes.Unavailable, clientlib.ReasonDraining, 0), 3},
		"unavailable": {plainError(codes.Unavailable), 3},
		"timeout":     {plainError(codes.DeadlineExceeded), 3},
		"queue full":  {serverError(codes.ResourceExhausted, clientlib.ReasonPublishQueueFull, time.Second), 3},
		"quota":       {serverError(codes.ResourceExhausted, clientlib.ReasonLimitReached, time.Second), 0},
	} {
		runSynctest(t, name, func(t *testing.T) {
			var f fakeCluster
			f.a.onPublish = func(_ context.Context, attempt int) error { return map[int]error{1: test.err}[attempt] }
			client := f.newClient(t, []string{"c", "a", "b"})
			// The first attempt fails, so three frames take four attempts.
			require.Equal(t, []int{4 - test.attemptsOnB, test.attemptsOnB, 0}, f.publishAndCountAttempts(t, client))
			time.Sleep(replicaCooldown)
			require.Equal(t, []int{7 - test.attemptsOnB, test.attemptsOnB, 0}, f.publishAndCountAttempts(t, client))
		})
	}
}

func TestBalancer_RefusedSubscriptionTriesOtherReplicasAtOnce(t *testing.T) {
	for name, options := range map[string][]clientlib.Option{"Subscribe": nil, "Session": {clientlib.WithSession()}} {
		runSynctest(t, name, func(t *testing.T) {
			var f fakeCluster
			subscribe(t, clienttest.FromConn(t, f.connect(t, []string{"a", "b", "c"}), options...), "s", clientlib.Oldest())
			for remaining := []*fakeServer{&f.a, &f.b, &f.c}; len(remaining) > 0; {
				synctest.Wait()
				i := slices.IndexFunc(remaining, func(s *fakeServer) bool { return len(s.calls) > 0 })
				require.NotEqual(t, -1, i, "%d replicas were not tried", len(remaining))
				switch call := accept[any](remaining[i]).(type) {
				case *sessionCall:
					call.sendLimitReached(call.next().GetSubscribe().GetSubscriptionId(), time.Second)
				case *subscribeCall:
					call.end(serverError(codes.ResourceExhausted, clientlib.ReasonLimitReached, time.Second))
				}
				remaining = slices.Delete(remaining, i, i+1)
			}
			time.Sleep(time.Second - 1)
			require.Zero(t, len(f.a.calls)+len(f.b.calls)+len(f.c.calls), "all are full, so the client must wait")
		})
	}
}

func TestBalancer_AllCallsAvoidReplicaInCooldown(t *testing.T) {
	for name, options := range map[string][]grpc.DialOption{"affinity": nil, "no affinity": {clientlib.WithoutPublishAffinity()}} {
		runSynctest(t, name, func(t *testing.T) {
			var f fakeCluster
			client := f.newClient(t, []string{"a", "b", "c"}, options...)
			subscribeSix := func() []int {
				for range 6 {
					subscribe(t, client, "s", clientlib.Oldest())
				}
				synctest.Wait()
				return []int{len(f.a.calls), len(f.b.calls), len(f.c.calls)}
			}
			endCalls := func(server *fakeServer, err error) {
				for range len(server.calls) {
					accept[*subscribeCall](server).end(err)
				}
				time.Sleep(time.Second)
			}
			require.Equal(t, []int{2, 2, 2}, subscribeSix())
			endCalls(&f.a, serverError(codes.Unavailable, "NOT_LISTENING", 0))
			require.Equal(t, []int{0, 6, 6}, subscribeSix())
			time.Sleep(replicaCooldown)
			require.Equal(t, []int{2, 8, 8}, subscribeSix())
		})
	}
}

// With a short --max-call-age, the reconnect backoff would otherwise leave calls nowhere to move.
func TestBalancer_MaxCallAgeEndsReconnectBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var closesB atomic.Bool
		closesB.Store(true)
		dialsToB := make(chan struct{}, 100)
		f := fakeCluster{onDial: func(address string, conn net.Conn) {
			if address == "b" && closesB.Load() {
				time.AfterFunc(time.Millisecond, func() { _ = conn.Close() })
				dialsToB <- struct{}{}
			}
		}}
		client := f.newClient(t, []string{"a", "b"})
		// Subscribe early in a backoff of at least 30 s, and not while "b" is briefly connected.
		for range 14 {
			<-dialsToB
		}
		time.Sleep(time.Second)
		for range 2 {
			subscribe(t, client, "s", clientlib.Oldest())
		}
		calls := []*subscribeCall{f.a.acceptSubscribe(), f.a.acceptSubscribe()}
		closesB.Store(false)
		for _, call := range calls {
			call.end(serverError(codes.Unavailable, clientlib.ReasonMaxCallAge, 0))
		}
		time.Sleep(time.Second)
		require.Equal(t, []int{1, 1}, []int{len(f.a.calls), len(f.b.calls)})
	})
}

func TestBalancer_DelaysReconnectsWhileAnotherReplicaIsReady(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const connLifetimeA = 3 * time.Minute
		var dialsToB atomic.Int64
		f := fakeCluster{onDial: func(address string, conn net.Conn) {
			lifetime := connLifetimeA
			if address == "b" {
				lifetime = 50 * time.Millisecond
				dialsToB.Add(1)
			}
			time.AfterFunc(lifetime, func() { _ = conn.Close() })
		}}
		client := f.newClient(t, []string{"a", "b"})
		require.NoError(t, f.listeners["a"].Close())
		time.Sleep(connLifetimeA - time.Second)
		// With exponential backoff the client dials replica "b" about 14 times. Without backoff it
		// would dial every 50 ms.
		require.InDelta(t, 14, dialsToB.Load(), 4)
		// Once the connection to replica "a" has closed, the client must reconnect to "b" without
		// delay.
		time.Sleep(time.Second)
		synctest.Wait()
		start := time.Now()
		require.Equal(t, []int{0, 3, 0}, f.publishAndCountAttempts(t, client))
		require.Zero(t, time.Since(start))
	})
}

func TestBalancer_PublisherKeepsOrderWhenSwitchingReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f fakeCluster
		p := f.newClient(t, []string{"c", "b", "a"}).NewPublisher(t.Context())
		pending := enqueue(t, p, "s", "1")
		call := f.a.acceptPublishPipeline()
		call.expect("1")
		call.reject("1", queueFull)
		call = f.b.acceptPublishPipeline()
		call.expect("1")

		time.Sleep(replicaCooldown)
		pending = append(pending, enqueue(t, p, "s", "2")...)
		synctest.Wait()
		require.Empty(t, f.a.calls, "the publisher switched replicas with a frame in flight")
		call.ack("1")
		f.a.acceptPublishPipeline().expectAndAck("2")
		requirePublished(t, pending...)
	})
}

// A frame of a locked stream stays in flight for as long as the lock is held.
func TestBalancer_UnansweredFramePostponesReplicaChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var f fakeCluster
		p := f.newClient(t, []string{"a", "b"}).NewPublisher(t.Context())
		pending := enqueue(t, p, "locked", "1")
		call := f.a.acceptPublishPipeline()
		call.expect("1")
		call.reject("1", queueFull)
		call = f.b.acceptPublishPipeline()
		call.expect("1")
		timeToPublish := func(payload string) time.Duration {
			start := time.Now()
			pending = append(pending, enqueue(t, p, "other", payload)...)
			call.expectAndAck(payload)
			return time.Since(start)
		}

		time.Sleep(replicaCooldown)
		require.Equal(t, time.Second, timeToPublish("first attempt"))
		time.Sleep(29 * time.Second)
		require.Zero(t, timeToPublish("between attempts"))
		time.Sleep(time.Second)
		require.Equal(t, time.Second, timeToPublish("second attempt"))

		pending = append(pending, enqueue(t, p, "locked", "2")...)
		call.expect("2")
		call.ack("1")
		require.Empty(t, f.a.calls, "the publisher switched replicas with a frame in flight")
		call.ack("2")
		pending = append(pending, enqueue(t, p, "locked", "3")...)
		f.a.acceptPublishPipeline().expectAndAck("3")
		requirePublished(t, pending...)
	})
}
