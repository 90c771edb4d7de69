package clientlib_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/clientlib"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
)

// countingHealth is a health service that counts its checks. It does not know
// the service "stable" until setStable is called.
type countingHealth struct {
	*health.Server
	checks atomic.Int64
}

func (h *countingHealth) Check(ctx context.Context, r *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	h.checks.Add(1)
	return h.Server.Check(ctx, r)
}

func (h *countingHealth) setStable(status grpc_health_v1.HealthCheckResponse_ServingStatus) {
	h.SetServingStatus(service.StableService, status)
}

// leaveFixture is a client of three replicas, with a call that has started on one of them.
type leaveFixture struct {
	client  *clientlib.Client
	current *fakeServer
	others  []*fakeServer
	// report makes the current replica report its health on the call.
	report func(healthy bool)
	call   fakeCall
}

func healthOf(s *fakeServer) *countingHealth { return s.health.(*countingHealth) }

// movableCalls holds a function for each way in which a call learns about an unhealthy replica.
// It starts the call and sets the fixture's call and report fields.
var movableCalls = map[string]struct {
	options []clientlib.Option
	start   func(*testing.T, *leaveFixture)
}{
	"subscribe": {nil, func(t *testing.T, f *leaveFixture) {
		subscribe(t, f.client, "s", clientlib.Oldest())
		call := f.findCall().acceptSubscribe()
		f.call, f.report = call.fakeCall, call.sendStatus
	}},
	"session": {modes["session"], func(t *testing.T, f *leaveFixture) {
		subscribe(t, f.client, "s", clientlib.Oldest())
		call := f.findCall().acceptSession()
		call.acceptSubscribe()
		f.call = call.fakeCall
		f.report = func(healthy bool) {
			call.send(&fanfarev1.SessionResponse{Notice: &fanfarev1.SessionResponse_Status{Status: &fanfarev1.Status{Listening: healthy}}})
		}
	}},
	"session that cannot subscribe": {modes["session"], func(t *testing.T, f *leaveFixture) {
		subscribe(t, f.client, "s", clientlib.Oldest())
		call := f.findCall().acceptSession()
		f.call = call.fakeCall
		f.report = func(healthy bool) {
			if healthy {
				call.acceptSubscribe()
			} else {
				call.sendEnded(call.next().GetSubscribe().GetSubscriptionId(), codes.Unavailable)
			}
		}
	}},
	"worker": {nil, func(t *testing.T, f *leaveFixture) {
		go func() {
			_ = f.client.Work(t.Context(), "c", "g", func(context.Context, *clientlib.Task) error { return nil }, clientlib.WorkOptions{})
		}()
		call := accept[workCall](f.findCall())
		f.call = call.fakeCall
		f.report = func(healthy bool) {
			require.NoError(t, call.stream.Send(&fanfarev1.WorkResponse{Item: &fanfarev1.WorkResponse_Status{Status: &fanfarev1.Status{Listening: healthy}}}))
		}
	}},
}

func (c *subscribeCall) sendStatus(listening bool) {
	require.NoError(c.t, c.stream.Send(&fanfarev1.SubscribeResponse{Notice: &fanfarev1.SubscribeResponse_Status{Status: &fanfarev1.Status{Listening: listening}}}))
}

func newLeaveFixture(t *testing.T, options ...clientlib.Option) *leaveFixture {
	var cluster fakeCluster
	f := &leaveFixture{others: []*fakeServer{&cluster.a, &cluster.b, &cluster.c}}
	for _, s := range f.others {
		s.health = &countingHealth{Server: health.NewServer()}
	}
	options = append([]clientlib.Option{clientlib.WithIdleTimeout(time.Hour)}, options...)
	f.client = clienttest.FromConn(t, cluster.connect(t, []string{"a", "b", "c"}), options...)
	return f
}

// findCall makes the first replica that has received a call the current one, and returns it. That
// replica then fails its readiness check.
func (f *leaveFixture) findCall() *fakeServer {
	synctest.Wait()
	all := f.others
	f.others = nil
	for _, s := range all {
		if f.current == nil && (len(s.calls) > 0 || len(s.frames()) > 0) {
			f.current = s
			healthOf(s).SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		} else {
			f.others = append(f.others, s)
		}
	}
	return f.current
}

func (f *leaveFixture) checks() int64 {
	return healthOf(f.others[0]).checks.Load() + healthOf(f.others[1]).checks.Load()
}

func (f *leaveFixture) setOthersStable() {
	for _, s := range f.others {
		healthOf(s).setStable(grpc_health_v1.HealthCheckResponse_SERVING)
	}
}

func forEachMovableCall(t *testing.T, test func(*testing.T, *leaveFixture)) {
	for name, call := range movableCalls {
		runSynctest(t, name, func(t *testing.T) {
			f := newLeaveFixture(t, call.options...)
			call.start(t, f)
			test(t, f)
		})
	}
}

func TestLeave_MovesToTheReplicaThatWasChecked(t *testing.T) {
	forEachMovableCall(t, func(t *testing.T, f *leaveFixture) {
		f.setOthersStable()
		f.report(false)
		time.Sleep(2 * time.Second)
		require.NoError(t, f.call.ctx.Err())
		time.Sleep(1100 * time.Millisecond)
		require.Error(t, f.call.ctx.Err())
		require.EqualValues(t, 1, f.checks())
		for _, s := range f.others {
			require.Len(t, s.calls, int(healthOf(s).checks.Load()))
		}
		require.Empty(t, f.current.calls)
	})
}

func TestLeave_StaysAfterBriefOutage(t *testing.T) {
	forEachMovableCall(t, func(t *testing.T, f *leaveFixture) {
		f.setOthersStable()
		f.report(false)
		time.Sleep(1900 * time.Millisecond)
		f.report(true)
		time.Sleep(time.Minute)
		require.NoError(t, f.call.ctx.Err())
		require.Zero(t, f.checks())
	})
}

func TestLeave_StaysOnReadyReplica(t *testing.T) {
	forEachMovableCall(t, func(t *testing.T, f *leaveFixture) {
		f.setOthersStable()
		healthOf(f.current).SetServingStatus("", grpc_health_v1.HealthCheckResponse_SERVING)
		f.report(false)
		time.Sleep(5 * time.Minute)
		require.NoError(t, f.call.ctx.Err())
		healthOf(f.current).SetServingStatus("", grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		time.Sleep(3 * time.Second)
		require.Error(t, f.call.ctx.Err())
	})
}

func TestLeave_MovesUnansweredPublish(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLeaveFixture(t)
		f.others[0].onPublish = func(ctx context.Context, _ int) error {
			<-ctx.Done()
			return ctx.Err()
		}
		result := make(chan error, 1)
		go func() { result <- publishMethods["unary"](t.Context(), f.client, frame("s", "")) }()
		f.findCall()
		f.setOthersStable()
		time.Sleep(5 * time.Second)
		require.Len(t, result, 1)
		require.NoError(t, <-result)
		require.Equal(t, f.current.frames()[0].GetIdempotencyKey(), f.others[0].frames()[0].GetIdempotencyKey())
	})
}

// The replica may have stored the frames in flight, so only those with a key are sent again.
func TestLeave_MovesUnansweredPublisher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLeaveFixture(t)
		p := f.client.NewPublisher(t.Context())
		keyed := enqueue(t, p, "s", "1")
		unkeyed, err := p.Publish(t.Context(), ephemeral("s", "2"))
		require.NoError(t, err)
		f.findCall()
		f.setOthersStable()
		time.Sleep(5 * time.Second)
		require.Len(t, f.others[0].calls, 1)
		f.others[0].acceptPublishPipeline().expectAndAck("1")
		requirePublished(t, keyed...)
		_, err = unkeyed.Wait(t.Context())
		require.ErrorIs(t, err, clientlib.ErrOutcomeUnknown)
	})
}

func TestLeave_StaysUntilAnotherReplicaIsStable(t *testing.T) {
	forEachMovableCall(t, func(t *testing.T, f *leaveFixture) {
		healthOf(f.others[0]).setStable(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
		f.report(false)
		time.Sleep(5 * time.Minute)
		require.NoError(t, f.call.ctx.Err())
		// Four waits of at most 45 s in total, and then waits of 20 to 30 s.
		require.InDelta(t, 15, f.checks(), 3)
		f.setOthersStable()
		time.Sleep(30 * time.Second)
		require.Error(t, f.call.ctx.Err())
	})
}

func TestLeave_OneCheckServesAllCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLeaveFixture(t)
		for range 30 {
			subscribe(t, f.client, "s", clientlib.Oldest())
		}
		f.findCall()
		f.setOthersStable()
		for range 10 {
			f.current.acceptSubscribe().sendStatus(false)
		}
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, f.checks())
		require.ElementsMatch(t, []int{10, 20}, []int{len(f.others[0].calls), len(f.others[1].calls)})
	})
}

// The only address may be a proxy, which would answer for any of its replicas.
func TestLeave_NeverLeavesTheOnlyAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := &fakeServer{health: &countingHealth{Server: health.NewServer()}}
		healthOf(server).setStable(grpc_health_v1.HealthCheckResponse_SERVING)
		subscribe(t, server.client(t, clientlib.WithIdleTimeout(time.Hour)), "s", clientlib.Oldest())
		call := server.acceptSubscribe()
		call.sendStatus(false)
		time.Sleep(time.Minute)
		synctest.Wait()
		require.NoError(t, call.ctx.Err())
		require.Zero(t, healthOf(server).checks.Load())
	})
}

// Leaving would make the outcome of frame 2 unknown, and frame 1 could then not be retried.
func TestLeave_PublisherWaitsForFramesBehindARejectedOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLeaveFixture(t)
		p := f.client.NewPublisher(clienttest.Context(t))
		pending := enqueue(t, p, "s", "1", "2")
		pending = append(pending, enqueue(t, p, "other", "3")...)
		call := f.findCall().acceptPublishPipeline()
		f.setOthersStable()
		call.expect("1", "2", "3")
		call.reject("1", queueFull)
		time.Sleep(10 * time.Second)
		// This frame has no key, so it would fail if it were sent to the replica that is not ready.
		unkeyed, err := p.Publish(t.Context(), ephemeral("other", "4"))
		require.NoError(t, err)
		time.Sleep(10 * time.Second)
		require.NoError(t, call.ctx.Err())

		call.reject("2", queueFull)
		require.Error(t, call.ctx.Err())
		f.others[0].acceptPublishPipeline().expectAndAck("1", "2", "3", "4")
		requirePublished(t, append(pending, unkeyed)...)
	})
}
