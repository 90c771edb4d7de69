package integration

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func requireLimitReached(t *testing.T, err error) {
	t.Helper()
	requireStatus(t, err, codes.ResourceExhausted, "LIMIT_REACHED")
	_, retryIn := statusDetails(err)
	require.Positive(t, retryIn)
}

// requireFreeSlots checks that replica B admits exactly n more streaming calls, which
// shows that no MaxSubscriptions slot was leaked or released twice. It leaves the calls
// open.
func (fx *fixture) requireFreeSlots(n int) {
	fx.t.Helper()
	for range n {
		// Retry, because an ended call holds its slot until its handler has returned.
		testenv.Eventually(fx.t, "a free slot", func() bool {
			_, err := fx.trySubscribe(fx.ctx, fx.replicaB.Client, live(testStream))
			if err != nil {
				requireLimitReached(fx.t, err)
			}
			return err == nil
		})
	}
	requireLimitReached(fx.t, fx.subscribeError(live(testStream)))
	call, err := fx.replicaB.Client.PublishPipeline(fx.ctx)
	require.NoError(fx.t, err)
	_, err = call.Recv()
	requireLimitReached(fx.t, err)
}

// The server does not decode such a request. Its error must still be final, or clients would retry.
func TestPublish_RejectsThousandsOfFramesInOneRequest(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t))
	frames := makeSlice(10_000, func(int) *fanfarev1.FrameInput { return durable(testStream, "") })
	_, err := fx.replicaB.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: frames})
	requireStatus(t, err, codes.InvalidArgument, "INVALID_FIELD")
	require.ErrorContains(t, err, "1000")

	call, err := fx.replicaB.Client.PublishPipeline(fx.ctx)
	require.NoError(t, err)
	require.NoError(t, call.Send(&fanfarev1.PublishPipelineRequest{Frame: frames[0], MoreFrames: frames}))
	_, err = call.Recv()
	requireStatus(t, err, codes.InvalidArgument, "INVALID_FIELD")

	largest := makeSlice(1000, func(i int) *fanfarev1.FrameInput {
		frame := durable(testStream, "x")
		frame.ContentType, frame.EventType, frame.IdempotencyKey, frame.GeneratedKey = "c", "e", fmt.Sprintf("%032d", i), true
		frame.ExpectedSequence, frame.Headers = new(uint64(i)), map[string]string{}
		for n := range 32 {
			frame.Headers[fmt.Sprint("h", n)] = "v"
		}
		return frame
	})
	_, err = fx.replicaB.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: largest})
	require.NoError(t, err, "the largest valid batch")
}

func TestMaxSubscriptions_RejectsOnlyNewStreamingCalls(t *testing.T) {
	parallel(t)
	limit := testenv.Scale(50, 9000)
	fx := newFixture(t, sqlite(t), maxSubscriptions(limit), evictIdleStreamsQuickly)
	existingSub, bulkClient := fx.subscribe(live(testStream)), dial(t, fx.replicaB.Addr)
	fx.subscribeN(bulkClient, limit-1, liveRequests(limit)...)
	for i := range 20 {
		requireLimitReached(t, fx.subscribeError(live(nthStream(limit+i))))
	}
	require.Equal(t, limit, fx.replicaB.Hub.Stats().Streams)
	fx.publishAndExpectMarker(testStream, existingSub)
	require.NoError(t, bulkClient.Close())
	fx.requireFreeSlots(limit - 1)
}

func TestMaxSubscriptions_CountIsCorrectAfterListenerOutages(t *testing.T) {
	parallel(t)
	const limit = 10
	fx := newFixture(t, postgres(t), maxSubscriptions(limit))
	conn := fx.dialSQL()
	for round := range testenv.Scale(5, 100) {
		results := makeSlice(limit+2, func(i int) <-chan error {
			return async(func() error {
				if i%3 != 0 {
					return fx.subscribeError(live(nthStream(round)))
				}
				ctx, cancel := context.WithCancel(fx.ctx)
				defer cancel() // cancels without waiting for Subscribed
				_, err := fx.replicaB.Client.Subscribe(ctx, live(nthStream(round)))
				return err
			})
		})
		fx.forceReconnect(func() { fx.killListener(conn) })
		for _, result := range results {
			require.Contains(t, []codes.Code{codes.OK, codes.ResourceExhausted, codes.Unavailable}, status.Code(<-result))
		}
	}
	fx.awaitSubscribers(0)
	fx.requireFreeSlots(limit)
}

func TestMaxSubscriptions_CountIsCorrectWhenCancelRacesWithClose(t *testing.T) {
	parallel(t)
	streams := testenv.Scale(21, 1001)
	limit := 4 * streams
	fx := newFixture(t, postgres(t), maxSubscriptions(limit))
	lastPositions := fx.publishToStreams(streams, "x")
	subs := fx.subscribeN(fx.replicaB.Client, limit, liveRequests(streams)...)
	canceled, remaining := subs[:2*streams], subs[2*streams:]
	concurrently(t, streams, func(i int) error {
		go canceled[i].cancel()
		defer canceled[streams+i].cancel()
		return fx.closeStream(nthStream(i))
	})
	for i, sub := range remaining {
		sub.requireClosed(lastPositions[i%streams])
	}
	fx.awaitSubscribers(0)
	fx.requireFreeSlots(limit)
}

func TestDatabaseConnections_BoundedWhileBeingKilled(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	monitorConn, killConn := fx.dialSQL(), fx.dialSQL()
	// Terminated backends stay in pg_stat_activity briefly, so they are excluded by PID.
	pgtest.Exec(t, killConn, "create table killed (pid int)")
	var maxTotal, maxListeners int
	stopMonitor := repeatInBackground(t, 20*time.Millisecond, func() error {
		var total, listeners int
		err := monitorConn.QueryRow(fx.ctx, `select count(*), count(*) filter (where application_name like 'fanfare-listen/%') from pg_stat_activity
			where datname = current_database() and application_name like 'fanfare-%' and pid not in (table killed)`).Scan(&total, &listeners)
		maxTotal, maxListeners = max(maxTotal, total), max(maxListeners, listeners)
		return err
	})
	defer stopMonitor()
	streams := testenv.Scale(40, 2500)
	subs := fx.subscribeN(fx.replicaB.Client, 2*streams, liveRequests(streams)...)
	for _, appNamePattern := range []string{"fanfare-listen/%", "fanfare-%", "fanfare-%"} {
		requestResults := makeSlice(30, func(int) <-chan error {
			return async(func() error {
				_, batchErr := fx.replicaA.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: []*fanfarev1.FrameInput{durable(testStream, "x")}})
				_, readErr := fx.replicaA.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: testStream.Channel, Scope: testStream.Scope})
				return errors.Join(slices.DeleteFunc([]error{batchErr, readErr, fx.tryPublish(durable(testStream, "x"))}, servicetest.IsNilOrTransient)...)
			})
		})
		fx.forceReconnect(func() {
			pgtest.Exec(t, killConn, "insert into killed select pid from pg_stat_activity where datname = current_database() and application_name like $1", appNamePattern)
			pgtest.Exec(t, killConn, "select pg_terminate_backend(pid) from killed")
		})
		for _, result := range requestResults {
			require.NoError(t, <-result)
		}
	}
	for i := range streams {
		fx.publishWithRetry(durable(nthStream(i), "x"))
	}
	for _, sub := range subs {
		sub.requirePayloads("x")
	}
	stopMonitor()
	const publishConns, loadConns, pageConns = 16, 2, 4                  // default pool sizes
	require.LessOrEqual(t, maxTotal, publishConns+loadConns+pageConns+1) // plus the LISTEN connection
	require.Equal(t, 1, maxListeners)
}

// A pooled connection that had run LISTEN would accumulate unread notifications. The test
// sends 1 MB of notifications and checks that the pools receive far fewer bytes.
func TestDatabaseConnections_PoolsDoNotListen(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t))
	proxy, conn := fx.startWithPoolProxy(), fx.dialSQL()
	fx.replicaA = fx.replicaB
	fx.churnStreams(0, 20)
	fx.forceReconnect(func() { fx.killListener(conn) })

	const notifications, size = 1000, 1000
	before := proxy.BytesToClient()
	pgtest.Exec(t, conn, "select pg_notify(fanfare._notify_channel(c), i || repeat('x', $1)) from fanfare.announcement_config c, generate_series(1, $2) i", size, notifications)
	fx.churnStreams(20, 40)
	received := int(proxy.BytesToClient() - before)
	require.Positive(t, received)
	require.Less(t, received, notifications*size/2)
}

// When many subscriptions catch up at once, they must share store reads. This applies both
// when the clients reconnect and when the server's LISTEN connection reconnects. The test
// counts queries with pg_stat_statements.
func TestDatabaseQueries_SharedDuringReconnectStorm(t *testing.T) {
	parallel(t)
	db := servicetest.NewPostgreSQL(t, "shared_preload_libraries=pg_stat_statements")
	fx := newFixture(t, db, noJanitor, noPeriodicResync)
	proxy, conn := fx.startWithListenerProxy(), fx.dialSQL()
	pgtest.Exec(t, conn, "create extension pg_stat_statements")
	requireAtMostQueries := func(name string, limit int, action func()) {
		pgtest.Exec(t, conn, "select pg_stat_statements_reset()")
		start := time.Now()
		action()
		queries := pgtest.Query[int](t, conn, `select coalesce(sum(calls), 0) from pg_stat_statements
			where query like '%channel_frames%' or query like '%stream_states%'`)
		t.Logf("%s: %d queries in %s", name, queries, time.Since(start))
		require.Positive(t, queries, name)
		require.LessOrEqual(t, queries, limit, name)
	}
	streams := testenv.Scale(300, 10_000)
	firstPositions := fx.publishToStreams(streams, "first")
	fx.publishToStreams(streams, "second")
	var subs []*subscription
	for _, n := range []int{1, streams} {
		requests := makeSlice(n, func(i int) *fanfarev1.SubscribeRequest { return after(nthStream(i), firstPositions[i]) })
		for _, state := range []string{"not yet in memory", "already in memory"} {
			for _, sub := range subs {
				sub.cancel()
			}
			fx.awaitSubscribers(0)
			requireAtMostQueries(fmt.Sprintf("%d streams, %s", n, state), 15, func() {
				// The lock blocks the first query until all subscriptions have arrived, so the
				// number of queries does not depend on how fast they arrive.
				pgtest.Exec(t, conn, "begin; lock table fanfare.channel_frames")
				subs = make([]*subscription, streams)
				var subscribing errgroup.Group
				for i := range subs {
					subscribing.Go(func() (err error) {
						subs[i], err = fx.trySubscribe(fx.ctx, fx.replicaB.Client, requests[i%n])
						return err
					})
				}
				fx.awaitSubscribers(streams)
				pgtest.Exec(t, conn, "rollback")
				require.NoError(t, subscribing.Wait())
				for _, sub := range subs {
					sub.requirePayloads("second")
				}
			})
		}
	}

	proxy.Refuse()
	proxy.Cut()
	fx.awaitListening(false)
	fx.publishToStreams(streams, "third")
	requireAtMostQueries("listener reconnect", 10, func() {
		proxy.Restore()
		for _, sub := range subs {
			sub.requirePayloads("third")
		}
	})
}
