// Package integration tests complete replicas on real stores through the gRPC and SQL APIs.
// The shared helpers are in fixture_test.go and client_test.go.
//
// Tests that depend on store behavior run on each store; the other tests use a single
// store. Most tests run in parallel. Set FANFARE_LONG=1 to run them at full size.
package integration

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
	"golang.org/x/sync/errgroup"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(postgresMain{m}) }

// postgresMain stops the shared PostgreSQL server before goleak runs.
type postgresMain struct{ m *testing.M }

func (p postgresMain) Run() int { return pgtest.Run(p.m) }

// parallel calls t.Parallel unless FANFARE_LONG is set: full-size tests need all CPUs.
func parallel(t *testing.T) {
	if !testenv.Long() {
		t.Parallel()
	}
}

// onEachStore runs test in parallel on a new database of each kind.
func onEachStore(t *testing.T, test func(t *testing.T, db servicetest.Database)) {
	parallel(t)
	for _, store := range servicetest.Stores {
		t.Run(store.Kind, func(t *testing.T) {
			parallel(t)
			test(t, servicetest.NewDatabase(t, store.Kind))
		})
	}
}

func postgres(t *testing.T) servicetest.Database {
	return servicetest.NewDatabase(t, servicetest.PostgreSQL)
}
func sqlite(t *testing.T) servicetest.Database { return servicetest.NewDatabase(t, servicetest.SQLite) }

// Every test has its own database, so all tests can use the same stream names.
var (
	testStream  = backlog.StreamName{Channel: "test", Scope: "main"}
	otherStream = backlog.StreamName{Channel: "other", Scope: "main"}
)

func nthStream(i int) backlog.StreamName {
	return backlog.StreamName{Channel: fmt.Sprint("channel-", i)}
}

type option = func(*servicetest.Config)

// applyTestDefaults configures a replica to retain every frame, and raises the timeouts
// that a busy machine could exceed. A test that exercises one of these timeouts sets its
// own shorter value.
func applyTestDefaults(c *servicetest.Config) {
	c.Backlog = new(int64(1 << 40))
	c.Service.WriteTimeout, c.Service.UnreadTimeout = time.Hour, time.Hour
	c.Hub.ListenTimeout = testenv.Timeout
	c.Listener.PingTimeout, c.Listener.ProbeTimeout = testenv.Timeout, testenv.Timeout
}

// evictIdleStreamsQuickly evicts a stream from the hub soon after its last subscription ends.
func evictIdleStreamsQuickly(c *servicetest.Config) { c.Hub.Linger = 10 * time.Millisecond }

// smallTail keeps only 30 frames per stream in memory, so that lagging subscribers must
// read from the store, 30 frames at a time.
func smallTail(c *servicetest.Config) { c.Hub.TailFrames, c.Hub.PageFrames = 30, 30 }

// noPeriodicResync disables the hub's periodic reread of the store, which would hide a lost
// announcement.
func noPeriodicResync(c *servicetest.Config) { c.Hub.ResyncInterval = 10_000 * time.Hour }

// noJanitor disables the store's background cleanup. The first cleanup runs at a random
// point within the interval, so the interval must be very long.
func noJanitor(c *servicetest.Config) { c.JanitorInterval = 10_000 * time.Hour }

func shortWriteTimeout(c *servicetest.Config) { c.Service.WriteTimeout = 3 * time.Second }

func maxSubscriptions(n int) option {
	return func(c *servicetest.Config) { c.Service.MaxSubscriptions = n }
}

// fixture is a database with replicas. Its helpers publish through replicaA and subscribe
// through replicaB. Helpers that return an error never fail the test themselves, so any
// goroutine may call them.
type fixture struct {
	t                  *testing.T
	ctx                context.Context
	db                 servicetest.Database
	options            []option
	random             testenv.Random
	replicaA, replicaB *servicetest.Replica
}

// newFixture starts a single replica, which serves as both A and B.
func newFixture(t *testing.T, db servicetest.Database, options ...option) *fixture {
	t.Helper()
	testenv.Integration(t)
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Scale(2*testenv.Timeout, 30*time.Minute))
	t.Cleanup(cancel)
	fx := &fixture{t: t, ctx: ctx, db: db, random: testenv.NewRandom(t), options: append([]option{applyTestDefaults}, options...)}
	fx.replicaA = fx.startReplica(db.URL)
	fx.replicaB = fx.replicaA
	return fx
}

// newCluster is like newFixture but starts a separate replica B if the store supports
// multiple replicas.
func newCluster(t *testing.T, db servicetest.Database, options ...option) *fixture {
	t.Helper()
	fx := newFixture(t, db, options...)
	if db.Has(servicetest.Replicas) {
		fx.replicaB = fx.startReplica(db.URL)
	}
	return fx
}

func (fx *fixture) startReplica(url string, extra ...option) *servicetest.Replica {
	fx.t.Helper()
	return servicetest.Start(fx.t, url, slices.Concat(fx.options, extra)...)
}

// startWithListenerProxy starts a new replica B whose LISTEN connection uses the returned proxy.
func (fx *fixture) startWithListenerProxy(extra ...option) *pgtest.ProxyServer {
	proxy := pgtest.Proxy(fx.t, fx.db.URL)
	fx.replicaB = fx.startReplica(fx.db.URL, append(extra, func(c *servicetest.Config) { c.ListenURL = proxy.URL(fx.db.URL) })...)
	return proxy
}

// startWithPoolProxy starts a new replica B whose connection pools use the returned proxy.
func (fx *fixture) startWithPoolProxy() *pgtest.ProxyServer {
	proxy := pgtest.Proxy(fx.t, fx.db.URL)
	fx.replicaB = fx.startReplica(proxy.URL(fx.db.URL), func(c *servicetest.Config) { c.ListenURL, c.MigrateURL = fx.db.URL, fx.db.URL })
	return proxy
}

// restart stops the replicas without draining and starts a single new one.
func (fx *fixture) restart() {
	fx.t.Helper()
	require.NoError(fx.t, errors.Join(fx.replicaA.Stop(), fx.replicaB.Stop()))
	fx.replicaA = fx.startReplica(fx.db.URL)
	fx.replicaB = fx.replicaA
}

// client returns the client of replica A for even i, and of replica B for odd i.
func (fx *fixture) client(i int) fanfarev1.FanfareServiceClient {
	if i%2 == 0 {
		return fx.replicaA.Client
	}
	return fx.replicaB.Client
}

func (fx *fixture) randomClient() fanfarev1.FanfareServiceClient {
	return fx.client(fx.random.IntN(2))
}

// dialSQL opens an application's connection to PostgreSQL.
func (fx *fixture) dialSQL() *pgx.Conn { return pgtest.Dial(fx.t, fx.db.URL) }

// killListener terminates replica B's LISTEN connection, if it has one.
func (fx *fixture) killListener(conn *pgx.Conn) {
	fx.t.Helper()
	pgtest.Exec(fx.t, conn, `select pg_terminate_backend(pid) from pg_stat_activity
		where datname = current_database() and application_name = $1`, "fanfare-listen/"+fx.replicaB.Instance)
}

// awaitListening waits until replica B's LISTEN connection is up (if want is true) or down
// (if want is false).
func (fx *fixture) awaitListening(want bool) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprint("listening = ", want), func() bool { return (fx.replicaB.Bus.Current().ID != 0) == want })
}

// forceReconnect injects a fault and waits until replica B has a new listen session.
func (fx *fixture) forceReconnect(fault func()) {
	fx.t.Helper()
	fx.awaitListening(true)
	previous := fx.replicaB.Bus.Current().ID
	fault()
	testenv.Eventually(fx.t, "a new listen session", func() bool { return fx.replicaB.Bus.Current().ID > previous })
}

// awaitSubscribers waits until replica B has exactly n subscriptions.
func (fx *fixture) awaitSubscribers(n int) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprint(n, " subscribers"), func() bool { return fx.replicaB.Hub.Stats().Subscribers == n })
}

func durable(s backlog.StreamName, payload string) *fanfarev1.FrameInput {
	return &fanfarev1.FrameInput{Channel: s.Channel, Scope: s.Scope, Payload: []byte(payload)}
}

func ephemeral(s backlog.StreamName, payload string) *fanfarev1.FrameInput {
	return &fanfarev1.FrameInput{Channel: s.Channel, Scope: s.Scope, Payload: []byte(payload), Ephemeral: true}
}

// paddedNumber returns i in decimal, followed by the given number of spaces.
func paddedNumber(i, padding int) string { return strconv.Itoa(i) + strings.Repeat(" ", padding) }

func toPosition(p *fanfarev1.Position) backlog.Position {
	return backlog.Position{Epoch: p.GetEpoch(), Sequence: p.GetSequence()}
}

func toProto(p backlog.Position) *fanfarev1.Position {
	return &fanfarev1.Position{Epoch: p.Epoch, Sequence: p.Sequence}
}

func (fx *fixture) tryPublish(frame *fanfarev1.FrameInput) error {
	_, err := fx.replicaA.Client.Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: frame})
	return err
}

func (fx *fixture) publish(frame *fanfarev1.FrameInput) backlog.Position {
	fx.t.Helper()
	response, err := fx.replicaA.Client.Publish(fx.ctx, &fanfarev1.PublishRequest{Frame: frame})
	require.NoError(fx.t, err)
	require.Equal(fx.t, frame.GetEphemeral(), response.GetPosition() == nil, "only durable frames have a position")
	return toPosition(response.GetPosition())
}

// publishWithRetry publishes a durable frame exactly once while the database recovers.
func (fx *fixture) publishWithRetry(frame *fanfarev1.FrameInput) {
	fx.t.Helper()
	frame.IdempotencyKey = string(frame.GetPayload())
	testenv.Eventually(fx.t, "a successful publish", func() bool {
		err := fx.tryPublish(frame)
		require.True(fx.t, servicetest.IsNilOrTransient(err), "publish: %v", err)
		return err == nil
	})
}

// publishAll publishes frames with PublishBatch, 200 at a time.
func (fx *fixture) publishAll(frames ...*fanfarev1.FrameInput) (positions []backlog.Position) {
	fx.t.Helper()
	for batch := range slices.Chunk(frames, 200) {
		response, err := fx.replicaA.Client.PublishBatch(fx.ctx, &fanfarev1.PublishBatchRequest{Frames: batch})
		require.NoError(fx.t, err)
		for _, result := range response.GetResults() {
			positions = append(positions, toPosition(result.GetPosition()))
		}
	}
	return positions
}

// publishN publishes n durable frames. Frame i has the payload paddedNumber(i, padding).
func (fx *fixture) publishN(s backlog.StreamName, n, padding int) []backlog.Position {
	fx.t.Helper()
	return fx.publishAll(makeSlice(n, func(i int) *fanfarev1.FrameInput { return durable(s, paddedNumber(i, padding)) })...)
}

// publishToStreams publishes one durable frame to each of the first n streams.
func (fx *fixture) publishToStreams(n int, payload string) []backlog.Position {
	fx.t.Helper()
	return fx.publishAll(makeSlice(n, func(i int) *fanfarev1.FrameInput { return durable(nthStream(i), payload) })...)
}

func (fx *fixture) closeStream(s backlog.StreamName) error {
	_, err := fx.replicaA.Client.CloseStream(fx.ctx, &fanfarev1.CloseStreamRequest{Channel: s.Channel, Scope: s.Scope})
	return err
}

func (fx *fixture) getStream(s backlog.StreamName) *fanfarev1.Stream {
	fx.t.Helper()
	response, err := fx.replicaB.Client.GetStream(fx.ctx, &fanfarev1.GetStreamRequest{Channel: s.Channel, Scope: s.Scope})
	require.NoError(fx.t, err)
	return response.GetStream()
}

func (fx *fixture) listStreams(channel string) []*fanfarev1.Stream {
	fx.t.Helper()
	response, err := fx.replicaB.Client.ListStreams(fx.ctx, &fanfarev1.ListStreamsRequest{Channel: channel})
	require.NoError(fx.t, err)
	return response.GetStreams()
}

func (fx *fixture) readFrames(s backlog.StreamName, after *fanfarev1.Position) *fanfarev1.ReadFramesResponse {
	fx.t.Helper()
	page, err := fx.replicaB.Client.ReadFrames(fx.ctx, &fanfarev1.ReadFramesRequest{Channel: s.Channel, Scope: s.Scope, After: after})
	require.NoError(fx.t, err)
	return page
}

// statusDetails returns the ErrorInfo and the retry delay of a status error.
func statusDetails(err error) (info *errdetails.ErrorInfo, retryIn time.Duration) {
	for _, detail := range status.Convert(err).Details() {
		switch d := detail.(type) {
		case *errdetails.ErrorInfo:
			info = d
		case *errdetails.RetryInfo:
			retryIn = d.GetRetryDelay().AsDuration()
		}
	}
	return info, retryIn
}

func requireCode(t *testing.T, err error, code codes.Code) {
	t.Helper()
	require.Equal(t, code, status.Code(err), "error: %v", err)
}

func requireStatus(t *testing.T, err error, code codes.Code, reason string) {
	t.Helper()
	requireCode(t, err, code)
	info, _ := statusDetails(err)
	require.Equal(t, reason, info.GetReason())
}

// requireRetryable checks that err is UNAVAILABLE and carries a retry delay.
func requireRetryable(t *testing.T, err error) {
	t.Helper()
	requireCode(t, err, codes.Unavailable)
	_, retryIn := statusDetails(err)
	require.Positive(t, retryIn)
}

func makeSlice[T any](n int, item func(i int) T) []T {
	items := make([]T, n)
	for i := range items {
		items[i] = item(i)
	}
	return items
}

// concurrently runs fn(0) to fn(n-1) in their own goroutines and requires all to succeed.
func concurrently(t *testing.T, n int, fn func(i int) error) {
	t.Helper()
	var g errgroup.Group
	for i := range n {
		g.Go(func() error { return fn(i) })
	}
	require.NoError(t, g.Wait())
}

// async runs fn in a new goroutine and delivers its result.
func async(fn func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- fn() }()
	return result
}

// repeatInBackground calls fn in a goroutine, at least once and with a delay between calls.
// The test must call stop, which waits for the current call and reports any error.
func repeatInBackground(t *testing.T, delay time.Duration, fn func() error) (stop func()) {
	stopped := make(chan struct{})
	result := async(func() error {
		for {
			if err := fn(); err != nil {
				return err
			}
			select {
			case <-stopped:
				return nil
			case <-time.After(delay):
			}
		}
	})
	return sync.OnceFunc(func() {
		close(stopped)
		assert.NoError(t, <-result)
	})
}

// recording runs publishers and followers and records what they send and receive, so that
// finish can check the delivery guarantees. A follower is a subscriber that resumes after
// every disconnect.
type recording struct {
	*servicetest.Recorder
	fx            *fixture
	followers     []*servicetest.Follower
	followerGroup errgroup.Group
	ctx           context.Context // canceled to stop the followers
	cancel        context.CancelFunc
}

func (fx *fixture) startRecording() *recording {
	r := &recording{Recorder: servicetest.NewRecorder(), fx: fx}
	r.ctx, r.cancel = context.WithCancel(fx.ctx)
	return r
}

func (r *recording) follow(s backlog.StreamName, cfg servicetest.FollowerConfig) *servicetest.Follower {
	follower := r.NewFollower(fmt.Sprint("follower ", len(r.followers)), s, cfg)
	r.followers = append(r.followers, follower)
	r.followerGroup.Go(func() error { return follower.Run(r.ctx) })
	return follower
}

// publisher returns a publisher that uses fx.client(i) and records its publishes in r.
func (r *recording) publisher(i int) *servicetest.Publisher {
	return &servicetest.Publisher{
		Name: fmt.Sprint("publisher ", i), Recorder: r.Recorder, Timeout: testenv.Timeout,
		Client: func() fanfarev1.FanfareServiceClient { return r.fx.client(i) },
	}
}

// finish delivers a final frame to every follower and checks all guarantees.
func (r *recording) finish() {
	t := r.fx.t
	t.Helper()
	finalPositions := map[backlog.StreamName]backlog.Position{}
	for _, follower := range r.followers {
		s := follower.Stream()
		if finalPositions[s].IsZero() {
			frame := durable(s, "final")
			frame.IdempotencyKey = "final"
			response, err := r.publisher(0).PublishWithRetry(r.ctx, frame)
			require.NoError(t, err)
			finalPositions[s] = toPosition(response.GetPosition())
		}
		assert.NoError(t, follower.AwaitFinalPosition(r.ctx, finalPositions[s]))
	}
	r.cancel()
	assert.NoError(t, r.followerGroup.Wait())
	servicetest.Check(t, r.History(), servicetest.Gapless)
}
