package integration

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// subscribeAndPublishEphemeral subscribes to testStream and publishes an ephemeral frame
// to it. A listener outage causes a Gap only on streams that have carried an ephemeral
// frame.
func (fx *fixture) subscribeAndPublishEphemeral() *subscription {
	fx.t.Helper()
	sub := fx.subscribe(live(testStream))
	fx.publish(ephemeral(testStream, "x"))
	sub.requirePayloads("x")
	return sub
}

// requireRecovered checks that a subscription from subscribeAndPublishEphemeral got a Gap
// for the last outage and receives live frames again.
func (fx *fixture) requireRecovered(sub *subscription) {
	fx.t.Helper()
	sub.requireGap(gapEphemeral)
	fx.publish(ephemeral(testStream, "ephemeral"))
	fx.publish(durable(testStream, "durable"))
	sub.requirePayloads("ephemeral", "durable")
	sub.notices = nil
}

func (fx *fixture) isServing(healthService string) bool {
	fx.t.Helper()
	response, err := grpc_health_v1.NewHealthClient(fx.replicaB.Conn).Check(fx.ctx, &grpc_health_v1.HealthCheckRequest{Service: healthService})
	require.NoError(fx.t, err)
	return response.GetStatus() == grpc_health_v1.HealthCheckResponse_SERVING
}

// awaitReadiness waits until replica B is ready (or not ready, if want is false), and
// checks that its liveness probe still passes.
func (fx *fixture) awaitReadiness(want bool) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprint("readiness = ", want), func() bool {
		time.Sleep(20 * time.Millisecond) // limit the request rate
		return fx.isServing(fanfarev1.FanfareService_ServiceDesc.ServiceName) == want
	})
	require.True(fx.t, fx.isServing(service.LivenessService))
}

func shortListenTimeout(c *servicetest.Config) { c.Hub.ListenTimeout = 500 * time.Millisecond }

func TestListener_RecoversFromEachKindOfDisconnect(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	proxy := fx.startWithListenerProxy()
	sub, durableOnlySub := fx.subscribeAndPublishEphemeral(), fx.subscribe(live(otherStream))
	fx.publishAndExpectMarker(otherStream, durableOnlySub)
	for _, disconnect := range []func(){proxy.Cut, proxy.Reset, func() { fx.killListener(fx.dialSQL()) }} {
		proxy.Refuse()
		disconnect()
		fx.awaitListening(false)
		fx.publishAll(durable(testStream, "during outage"), durable(otherStream, "during outage"))
		proxy.Restore()
		sub.requirePayloads("during outage")
		durableOnlySub.requirePayloads("during outage")
		fx.requireRecovered(sub)
	}
	require.Empty(t, durableOnlySub.gaps())
}

func TestListener_ReconnectReportsOneGapAtCurrentPosition(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	sub := fx.subscribeAndPublishEphemeral()
	fx.publishAndExpectMarker(testStream, sub)
	head := sub.position
	fx.killListener(fx.dialSQL())
	gap := sub.requireGap(gapEphemeral)
	for _, position := range []*fanfarev1.Position{gap.GetRequested(), gap.GetResumeAfter(), gap.GetHead()} {
		require.Equal(t, head, toPosition(position))
	}
	fx.publishAndExpectMarker(testStream, sub)
	require.Len(t, sub.gaps(), 1)
}

func TestListener_DetectsHalfOpenConnection(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noPeriodicResync)
	proxy := fx.startWithListenerProxy(shortListenTimeout, func(c *servicetest.Config) {
		c.Listener.PingInterval, c.Listener.PingTimeout = 500*time.Millisecond, 2*time.Second
	})
	fx.awaitReadiness(true)
	sub := fx.subscribeAndPublishEphemeral()

	proxy.Blackhole(pgtest.BothWays)
	fx.publish(durable(testStream, "during outage"))
	fx.awaitListening(false)
	fx.awaitReadiness(false)
	requireRetryable(t, fx.subscribeError(live(testStream)))

	proxy.Restore()
	fx.awaitReadiness(true)
	sub.requirePayloads("during outage")
	fx.requireRecovered(sub)
}

func TestListener_KilledRepeatedlyUnderLoad(t *testing.T) {
	parallel(t)
	random := testenv.NewRandom(t)
	fx := newCluster(t, postgres(t), noPeriodicResync)
	sub, conn := fx.subscribeAndPublishEphemeral(), fx.dialSQL()
	clients := []fanfarev1.FanfareServiceClient{fx.replicaA.Client, fx.replicaB.Client, sessionClient(t, fx.replicaB)}
	traffic := servicetest.StartTraffic(t, func() fanfarev1.FanfareServiceClient { return clients[random.IntN(len(clients))] })
	for range testenv.Scale(3, 50) {
		traffic.AwaitAcknowledged(100)
		fx.forceReconnect(func() { fx.killListener(conn) })
		fx.requireRecovered(sub)
	}
	traffic.Finish()
}

func TestListener_IgnoresIdleSessionTimeout(t *testing.T) {
	parallel(t)
	db := postgres(t)
	conn := pgtest.Dial(t, db.URL)
	pgtest.Exec(t, conn, "alter database "+pgx.Identifier{conn.Config().Database}.Sanitize()+" set idle_session_timeout = '2s'")
	fx := newFixture(t, db, noJanitor)
	sub := fx.subscribeAndPublishEphemeral()
	session := fx.replicaB.Bus.Current()
	time.Sleep(testenv.Scale(3*time.Second, time.Minute)) // stay idle beyond the timeout
	fx.publishAndExpectMarker(testStream, sub)
	require.Equal(t, session, fx.replicaB.Bus.Current())
	require.Len(t, sub.notices, 1, "CaughtUp must be the only notice")
}

func TestOutage_PoolsCannotReachDatabase(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy := fx.startWithPoolProxy()
	fx.replicaA = fx.replicaB // also publish through the replica that uses the proxy
	fx.publish(durable(testStream, "before"))
	fx.awaitReadiness(true)

	proxy.Refuse()
	proxy.Cut()
	fx.awaitReadiness(false)
	// The first publish may hit a dead connection and have an unknown outcome.
	_ = fx.tryPublish(durable(otherStream, "x"))
	_, batchErr := fx.replicaA.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{durable(testStream, "x")}})
	_, readErr := fx.replicaA.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: "c"})
	_, listErr := fx.replicaA.Client.ListStreams(fx.ctx, &fanfarev1.ListStreamsRequest{})
	for _, err := range []error{fx.tryPublish(durable(testStream, "x")), fx.closeStream(testStream), batchErr, readErr, listErr} {
		requireStatus(t, err, codes.Unavailable, "STORE_UNAVAILABLE")
		requireRetryable(t, err)
		require.NotRegexp(t, `127\.0\.0\.1|postgres`, err.Error(), "driver errors must not reach clients")
	}

	proxy.Restore()
	fx.awaitReadiness(true)
	fx.publishWithRetry(durable(testStream, "after"))
	fx.subscribe(fromOldest(testStream)).requirePayloads("before", "after")
}

func TestOutage_LogsFramesTrimmedWhilePoolIsDown(t *testing.T) {
	parallel(t)
	var logs testenv.Logs
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) {
		c.Logger, c.Backlog, c.JanitorInterval = logs.Logger(), new(int64(1)), 10*time.Millisecond
	})
	proxy, conn := fx.startWithPoolProxy(), fx.dialSQL()
	sub := fx.subscribe(live(testStream))
	fx.publish(durable(testStream, "before"))
	sub.requirePayloads("before")

	proxy.Refuse()
	proxy.Cut()
	fx.publishN(testStream, 5, 9000)
	pgtest.Exec(t, conn, "update fanfare.settings set grace = '0'")
	testenv.Eventually(t, "the trim", func() bool {
		return pgtest.Query[int](t, conn, "select count(*) from fanfare.channel_frames") == 1
	})
	proxy.Restore()
	testenv.Eventually(t, "four dropped frames", func() bool { return len(logs.Lines("channel dropped ")) == 4 })
}

func TestOutage_NotReadyWhilePoolConnectionsHang(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy := fx.startWithPoolProxy()
	fx.awaitReadiness(true)
	proxy.Blackhole(pgtest.BothWays)
	fx.awaitReadiness(false)
	proxy.Restore()
	fx.awaitReadiness(true)
}

func TestOutage_DatabaseRestart(t *testing.T) {
	parallel(t)
	var logs testenv.Logs
	fx := newFixture(t, servicetest.NewPostgreSQL(t), shortListenTimeout, func(c *servicetest.Config) { c.Logger = logs.Logger() })
	const streams = 10
	subs := fx.subscribeN(fx.replicaB.Client, 5*streams, liveRequests(streams)...)
	linesBefore, start := len(logs.Lines()), time.Now()

	fx.db.Server.Stop("fast")
	fx.awaitListening(false)
	// Wait until every subscription has reported the outage. If the database restarted
	// before the server had sent a subscription its Status notice, the notice would never be
	// sent.
	for _, sub := range subs {
		sub.awaitNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetStatus() != nil })
	}
	// Wait until the pool has discarded its dead connections. A publish on a dead
	// connection would have an unknown outcome instead of the retryable error expected
	// below.
	testenv.Eventually(t, "the pool to discard its connections", func() bool {
		store := fx.replicaA.Store.(*pgbacklog.Store)
		return store.Ping(fx.ctx) != nil && store.PoolStats()["publish"].TotalConns() == 0
	})
	for range testenv.Scale(3, 60) {
		requireRetryable(t, fx.subscribeError(live(testStream)))
		for _, result := range makeSlice(50, func(i int) <-chan error {
			return async(func() error { return fx.tryPublish(durable(nthStream(i), "rejected")) })
		}) {
			requireRetryable(t, <-result)
		}
	}
	// Allow an initial burst of 30 log lines, plus 1.5 lines per second of outage.
	require.LessOrEqual(t, len(logs.Lines())-linesBefore, 30+int(1.5*time.Since(start).Seconds()), "too many log lines during the outage:\n%s", &logs)

	fx.db.Server.StartAgain()
	for i := range streams {
		fx.publishWithRetry(durable(nthStream(i), "after"))
	}
	for _, sub := range subs {
		sub.requirePayloads("after")
		sub.awaitNotice(func(r *fanfarev1.SubscribeResponse) bool { return r.GetStatus().GetListening() })
		var listening []bool
		for _, notice := range sub.notices {
			if notice.GetStatus() != nil {
				listening = append(listening, notice.GetStatus().GetListening())
			}
		}
		require.Equal(t, []bool{false, true}, listening)
		require.Empty(t, sub.gaps())
	}
	fx.publishAndExpectMarker(testStream, fx.subscribe(live(testStream)))
}

// awaitHealthz waits until replica B's /healthz responds with the given status code and a
// body that contains text.
func (fx *fixture) awaitHealthz(code int, text string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, "/healthz to report "+text, func() bool {
		w := httptest.NewRecorder()
		fx.replicaB.Server.HTTPHandler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/healthz", nil))
		return w.Code == code && strings.Contains(w.Body.String(), text)
	})
}

func TestHealthz_ReportsFailingPublishes(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	conn := fx.dialSQL()
	// The SQLSTATE codes are program_limit_exceeded, disk_full and insufficient_privilege.
	for code, reason := range map[string]string{"54000": "NOTIFICATION_QUEUE_FULL", "53100": "DISK_FULL", "42501": "STORE_UNAVAILABLE"} {
		pgtest.Exec(t, conn, `
			create function fail() returns trigger language plpgsql as $$ begin raise sqlstate '`+code+`'; end $$;
			create constraint trigger fail after insert on fanfare.channel_frames initially deferred for each row execute function fail()`)
		require.Error(t, fx.tryPublish(durable(testStream, "x")))
		fx.awaitHealthz(http.StatusOK, reason)
		pgtest.Exec(t, conn, `drop function fail cascade`)
		fx.publish(durable(testStream, "x"))
		fx.awaitHealthz(http.StatusOK, `"warnings": []`)
	}
}

// /healthz must report a full notification queue even if no publish has failed on the
// replica, because applications may publish only through SQL. Before PostgreSQL 17 the
// queue size is fixed at 8 GiB, which is too large to fill, so the test replaces
// pg_notification_queue_usage with a stub.
func TestHealthz_ReportsNotificationQueueWithoutPublishes(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), func(c *servicetest.Config) { c.Listener.PingInterval = 20 * time.Millisecond })
	conn := fx.dialSQL()
	pgtest.Exec(t, conn, `alter function pg_notification_queue_usage rename to original_queue_usage;
		create function pg_catalog.pg_notification_queue_usage() returns float8 return 0`)
	for _, step := range []struct{ queueUsage, want string }{{"0.6", "NOTIFICATION_QUEUE_FILLING"}, {"1", "NOTIFICATION_QUEUE_FULL"}, {"0", `"warnings": []`}} {
		pgtest.Exec(t, conn, `create or replace function pg_catalog.pg_notification_queue_usage() returns float8 return `+step.queueUsage)
		fx.awaitHealthz(http.StatusOK, step.want)
	}
}

func TestHealthz_ReportsReadOnlyDatabase(t *testing.T) {
	parallel(t)
	fx := newFixture(t, servicetest.NewPostgreSQL(t))
	fx.awaitReadiness(true)
	conn := fx.dialSQL()
	pgtest.Exec(t, conn, `alter system set default_transaction_read_only = on`)
	pgtest.Exec(t, conn, `select pg_reload_conf()`)
	fx.awaitHealthz(http.StatusServiceUnavailable, "read-only")
}

func TestOutage_NoFreeConnections(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t, "max_connections=20", "superuser_reserved_connections=0")
	fx := newFixture(t, servicetest.Database{URL: server.NewDatabase(t)})
	fx.publishN(testStream, 10, 0)
	testenv.Eventually(t, "the database to be full", func() bool {
		for {
			conn, err := pgx.Connect(fx.ctx, fx.db.URL)
			if err != nil {
				return strings.Contains(err.Error(), "53300")
			}
			t.Cleanup(func() { _ = conn.Close(context.Background()) })
		}
	})
	var failed atomic.Int32
	concurrently(t, 100, func(int) error {
		page, err := fx.replicaA.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, Scope: testStream.Scope})
		if err != nil || len(page.GetFrames()) != 10 {
			failed.Add(1)
		}
		return nil
	})
	require.Zero(t, failed.Load(), "failed calls")
	sub := fx.subscribeN(fx.replicaA.Client, 1, live(testStream))[0]
	fx.publish(durable(testStream, "after"))
	sub.requirePayloads("after")
}
