package integration

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/livemap"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	fanfarev1 "github.com/fanfare-io/fanfare/gen/go/fanfare/v1"
	"github.com/fanfare-io/fanfare/service/internal/replica"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var testPrefix = backlog.Prefix{Channel: "map", ScopePrefix: "a/"}

// key returns a stream under testPrefix.
func key(name any) backlog.StreamName {
	return backlog.StreamName{Channel: testPrefix.Channel, Scope: fmt.Sprint(testPrefix.ScopePrefix, name)}
}

// checkWatchesEvery sets the interval of the check that finds unannounced changes.
func checkWatchesEvery(d time.Duration) option {
	return func(c *servicetest.Config) { c.Service.Watch.CheckInterval = d }
}

// noWatchChecks keeps those checks from hiding a lost change.
var noWatchChecks = checkWatchesEvery(10_000 * time.Hour)

// watch follows testPrefix on replica B, and waits for the first set.
func (fx *fixture) watch(options ...func(*servicetest.WatcherConfig)) *servicetest.Watcher {
	client := fx.replicaB.Client
	cfg := servicetest.WatcherConfig{Prefix: testPrefix, Client: func() fanfarev1.FanfareServiceClient { return client }}
	for _, option := range options {
		option(&cfg)
	}
	w := servicetest.StartWatcher(fx.t, cfg)
	testenv.Eventually(fx.t, "the first set", func() bool { return w.State().Sets > 0 })
	return w
}

// requireMap waits until w has these keys, with the frames that new subscriptions replay last.
func (fx *fixture) requireMap(w *servicetest.Watcher, keys ...string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, fmt.Sprint("a map with the keys ", keys), func() bool {
		want, err := servicetest.ReplayHeads(fx.ctx, fx.replicaA.Client, testPrefix)
		state := w.State()
		return err == nil && state.Live && maps.Equal(want, state.Heads) &&
			slices.Equal(slices.Sorted(maps.Keys(want)), makeSlice(len(keys), func(i int) string { return key(keys[i]).Scope }))
	})
}

// firstSet starts a Watch call, and reads until Synced. Like a client, it retries a start that has timed out.
func firstSet(ctx context.Context, client fanfarev1.FanfareServiceClient, prefix backlog.Prefix) (map[string]*fanfarev1.WatchChange, fanfarev1.FanfareService_WatchClient, error) {
	set := map[string]*fanfarev1.WatchChange{}
	call, err := client.Watch(ctx, &fanfarev1.WatchRequest{Channel: prefix.Channel, ScopePrefix: prefix.ScopePrefix})
	for response := (&fanfarev1.WatchResponse{}); err == nil && response.GetSynced() == nil; {
		response, err = call.Recv()
		for _, change := range response.GetChanges() {
			if set[change.GetScope()] = change; change.GetFrame() == nil {
				delete(set, change.GetScope())
			}
		}
	}
	if status.Code(err) == codes.Unavailable {
		return firstSet(ctx, client, prefix)
	}
	return set, call, err
}

func (fx *fixture) requireFirstSet(prefix backlog.Prefix) (map[string]*fanfarev1.WatchChange, fanfarev1.FanfareService_WatchClient) {
	fx.t.Helper()
	set, call, err := firstSet(fx.ctx, fx.replicaB.Client, prefix)
	require.NoError(fx.t, err)
	return set, call
}

func readWatchToEnd(call fanfarev1.FanfareService_WatchClient) (last *fanfarev1.WatchResponse, err error) {
	for {
		response, err := call.Recv()
		if err != nil {
			return last, err
		}
		last = response
	}
}

func (fx *fixture) setMapPolicy(policy *fanfarev1.Policy) {
	policy.Channel = testPrefix.Channel
	_, err := fx.replicaA.Client.SetPolicy(fx.ctx, &fanfarev1.SetPolicyRequest{Policy: policy})
	require.NoError(fx.t, err)
}

func (fx *fixture) awaitNoWatches() {
	testenv.Eventually(fx.t, "all copies to be dropped", func() bool { return fx.replicaB.Server.Watches().Stats() == livemap.Stats{} })
}

func TestWatch_FollowsStreams(t *testing.T) {
	test := func(t *testing.T, db servicetest.Database, options ...option) {
		fx := newCluster(t, db, append(options, noWatchChecks)...)
		fx.publishN(key("still"), 3, 0)
		fx.publish(durable(key("closed"), "x"))
		require.NoError(t, fx.closeStream(key("closed")))
		w := fx.watch()
		require.Len(t, w.State().Heads, 1)
		fx.requireMap(w, "still")

		fx.publishAll(durable(key("closed"), "reopened"), durable(key("new"), "x"), durable(key("sealed"), "x"))
		fx.requireMap(w, "closed", "new", "sealed", "still")
		fx.publish(durable(key("new"), paddedNumber(0, 100_000))) // announced by pointer
		fx.requireMap(w, "closed", "new", "sealed", "still")
		fx.publish(durable(key("new"), "inline"))
		fx.requireMap(w, "closed", "new", "sealed", "still")

		changes := w.State().Changes
		fx.sealStream(key("sealed"))
		fx.publishAll(durable(backlog.StreamName{Channel: "map", Scope: "a"}, "x"), durable(backlog.StreamName{Channel: "other", Scope: "a/"}, "x"))
		if len(options) == 0 {
			fx.publishAll(ephemeral(key("still"), "x"), ephemeral(key("ephemeral"), "x"))
		}
		require.NoError(t, fx.closeStream(key("new")))
		fx.requireMap(w, "closed", "sealed", "still")
		require.Equal(t, changes, w.State().Changes)

		if db.Has(servicetest.SQL) {
			pgtest.Exec(t, fx.dialSQL(), "select fanfare.send('map', 'a/sent', 'x'), fanfare.publish('map', 'a/still', 'x'), fanfare.close_stream('map', 'a/closed')")
			fx.requireMap(w, "sealed", "sent", "still")
		}
		fx.setMapPolicy(&fanfarev1.Policy{Backlog: new(uint64(0))})
		fx.requireMap(w)
		require.Equal(t, 1, w.State().Sets)
	}
	onEachStore(t, func(t *testing.T, db servicetest.Database) { test(t, db) })
	t.Run("polling", func(t *testing.T) {
		parallel(t)
		test(t, postgres(t), usePollMode)
	})
}

func TestWatch_RemovesStreamsWithoutAnnouncement(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noJanitor, checkWatchesEvery(100*time.Millisecond))
		fx.publish(durable(key("expired"), "x"))
		w := fx.watch()
		db.RemoveChannels(t, testPrefix.Channel)
		fx.requireMap(w)

		fx.publish(durable(key("old"), "x"))
		fx.requireMap(w, "old")
		fx.setMapPolicy(&fanfarev1.Policy{RetentionAge: durationpb.New(2 * time.Second)})
		fx.requireMap(w)
	})
}

// With a backlog of 0, frames are announced but not stored.
func TestWatch_IgnoresFramesThatCannotBeReplayed(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noWatchChecks)
		fx.setMapPolicy(&fanfarev1.Policy{Backlog: new(uint64(0))})
		w := fx.watch()
		fx.publishN(key("unstored"), 2, 0)
		set, _ := fx.requireFirstSet(testPrefix)
		require.Empty(t, set)
		require.Zero(t, w.State().Changes)
	})
}

func TestWatch_PrefixesAreLiteral(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		fx := newCluster(t, db, noWatchChecks)
		long := strings.Repeat("z", backlog.MaxScopeBytes)
		scopes := append(strings.Fields(`% %a * _ A a a% a%b a* a*b a/ a// a/1 a0 a_ a_b a\ a\b ab a'b é é/1 è ÿ 日本 日本/1 😀`), "", "a b", "e\u0301", "a\U0010FFFF", "a\U0010FFFFb", "\uD7FF", "\uE000", long)
		publishToAll := func(payload string) {
			fx.publishAll(makeSlice(len(scopes), func(i int) *fanfarev1.FrameInput {
				return durable(backlog.StreamName{Channel: "map", Scope: scopes[i]}, payload)
			})...)
		}
		publishToAll("read")
		watchers := map[string]*servicetest.Watcher{}
		for _, prefix := range scopes {
			watchers[prefix] = fx.watch(func(c *servicetest.WatcherConfig) { c.Prefix.ScopePrefix = prefix })
		}
		publishToAll("announced")
		for prefix, w := range watchers {
			want := slices.DeleteFunc(slices.Clone(scopes), func(scope string) bool { return !strings.HasPrefix(scope, prefix) })
			testenv.Eventually(t, "the changes of "+prefix, func() bool { return w.State().Changes >= len(want) })
			require.ElementsMatch(t, want, slices.Collect(maps.Keys(w.State().Heads)), "prefix %q", prefix)
		}
		for _, prefix := range []backlog.Prefix{{}, {Channel: "fanfare.feed"}, {Channel: "map", ScopePrefix: "\n"}, {Channel: "map", ScopePrefix: long + "z"}} {
			_, _, err := firstSet(fx.ctx, fx.replicaB.Client, prefix)
			requireStatus(t, err, codes.InvalidArgument, "INVALID_FIELD")
		}
	})
}

func TestWatch_NewcomerDoesNotWaitForAnnouncements(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noWatchChecks)
	proxy := fx.startWithListenerProxy()
	fx.publishAll(durable(key("moves"), "old"), durable(key("leaves"), "x"))
	fx.watch()
	proxy.Blackhole(pgtest.ToClient)
	defer proxy.Restore()
	fx.publishAll(durable(key("moves"), "new"), durable(key("joins"), "x"))
	require.NoError(t, fx.closeStream(key("leaves")))
	set, _ := fx.requireFirstSet(testPrefix)
	require.ElementsMatch(t, []string{"a/moves", "a/joins"}, slices.Collect(maps.Keys(set)))
	require.Equal(t, "new", string(set["a/moves"].GetFrame().GetPayload()))
}

func TestWatch_SendsDifferencesAfterListenerOutage(t *testing.T) {
	parallel(t)
	fx := newFixture(t, postgres(t), noWatchChecks)
	proxy := fx.startWithListenerProxy()
	fx.publishAll(durable(key("moves"), "old"), durable(key("leaves"), "x"), durable(key("still"), "x"))
	w := fx.watch()
	proxy.Refuse()
	proxy.Cut()
	testenv.Eventually(t, "a Status", func() bool { return !w.State().Live })
	fx.publishAll(durable(key("moves"), "skipped"), durable(key("moves"), "new"), durable(key("joins"), "x"))
	require.NoError(t, fx.closeStream(key("leaves")))
	proxy.Restore()
	fx.requireMap(w, "joins", "moves", "still")
	state := w.State()
	require.Equal(t, []int{1, 2, 1}, []int{state.Sets, state.Changes, state.Removals})
}

func TestWatch_FollowsFailoverThatLosesCommits(t *testing.T) {
	parallel(t)
	primary := pgtest.Start(t)
	standby := primary.Standby()
	proxy := pgtest.Proxy(t, primary.URL("postgres"))
	fx := newFixture(t, servicetest.Database{URL: proxy.URL(primary.URL("postgres"))}, noWatchChecks)
	fx.publishAll(durable(key("reverts"), "kept"), durable(key("returns"), "kept"), durable(key("rewritten"), "kept"))
	before, _ := fx.requireFirstSet(testPrefix)
	mayLoseCommits := func(c *servicetest.WatcherConfig) { c.MayLoseCommits = true }
	listening := fx.watch(mayLoseCommits)
	fx.replicaB = fx.startReplica(fx.db.URL, usePollMode)
	polling := fx.watch(mayLoseCommits)
	standbyConn := pgtest.Dial(t, standby.URL("postgres"))
	lsn := pgtest.Query[string](t, fx.dialSQL(), "select pg_current_wal_lsn()::text")
	testenv.Eventually(t, "replication", func() bool {
		return pgtest.Query[bool](t, standbyConn, "select pg_last_wal_replay_lsn() >= $1::pg_lsn", lsn)
	})
	pgtest.Exec(t, standbyConn, "select pg_promote()")

	fx.publishAll(durable(key("reverts"), "lost"), durable(key("rewritten"), "lost"), durable(key("vanishes"), "lost"))
	require.NoError(t, fx.closeStream(key("returns")))
	fx.requireMap(listening, "reverts", "rewritten", "vanishes")
	fx.requireMap(polling, "reverts", "rewritten", "vanishes")
	pgtest.Exec(t, standbyConn, "select fanfare.publish('map', 'a/rewritten', 'new')")
	proxy.SetTarget(t, standby.URL("postgres"))
	proxy.Cut()
	for _, w := range []*servicetest.Watcher{listening, polling} {
		fx.requireMap(w, "returns", "reverts", "rewritten")
		require.Equal(t, 1, w.State().Sets)
	}

	// Unread counts rely on the stream epoch.
	after, _ := fx.requireFirstSet(testPrefix)
	old, rewritten := before["a/rewritten"], after["a/rewritten"]
	require.Equal(t, old.GetStreamEpoch(), rewritten.GetStreamEpoch())
	require.NotEqual(t, old.GetFrame().GetPosition().GetEpoch(), rewritten.GetFrame().GetPosition().GetEpoch())
}

// hookedHeads calls a function before each ReadHeads.
type hookedHeads struct {
	replica.Backend
	before func(context.Context)
}

func (s hookedHeads) ReadHeads(ctx context.Context, origin uint64, request backlog.HeadsRequest) (backlog.HeadsPage, error) {
	s.before(ctx)
	return s.Backend.ReadHeads(ctx, origin, request)
}

func beforeReadHeads(before func(context.Context)) option {
	return func(c *servicetest.Config) {
		c.WrapStore = func(s *replica.Store) { s.Backend = hookedHeads{s.Backend, before} }
	}
}

func TestWatch_SharesReads(t *testing.T) {
	parallel(t)
	var reads atomic.Int64
	var gate atomic.Pointer[chan struct{}]
	fx := newFixture(t, postgres(t), noWatchChecks, beforeReadHeads(func(ctx context.Context) {
		if reads.Add(1); gate.Load() != nil {
			select {
			case <-*gate.Load():
			case <-ctx.Done():
			}
		}
	}))
	holdReads := func() (release func()) {
		reads.Store(0)
		gate.Store(new(make(chan struct{})))
		return func() { close(*gate.Load()) }
	}
	fx.publish(durable(key("unwatched"), paddedNumber(0, 10_000)))
	require.NoError(t, fx.closeStream(key("unwatched")))
	fx.publishAndExpectMarker(testStream, fx.subscribe(live(testStream)))
	require.Zero(t, reads.Load())

	w, release := fx.watch(), holdReads()
	fx.publishAll(makeSlice(100, func(i int) *fanfarev1.FrameInput { return durable(key(i), paddedNumber(i, 5000)) })...)
	fx.publishAndExpectMarker(testStream, fx.subscribe(live(testStream)))
	release()
	testenv.Eventually(t, "the pointers to be read", func() bool { return len(w.State().Heads) == 100 })
	require.LessOrEqual(t, reads.Load(), int64(2))

	release = holdReads()
	results := makeSlice(50, func(int) <-chan error {
		return async(func() error {
			_, _, err := firstSet(fx.ctx, fx.replicaB.Client, testPrefix)
			return err
		})
	})
	testenv.Eventually(t, "the newcomers", func() bool { return fx.replicaB.Server.Watches().Stats().Watchers == 51 })
	release()
	for _, result := range results {
		require.NoError(t, <-result)
	}
	require.LessOrEqual(t, reads.Load(), int64(2))
	require.Equal(t, 1, fx.replicaB.Server.Watches().Stats().Prefixes)
}

func TestWatch_SlowWatcherSkipsFrames(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), noWatchChecks)
	_, stalled, err := firstSet(fx.ctx, dial(t, fx.replicaB.Addr), testPrefix)
	require.NoError(t, err)
	prompt := fx.watch()
	const frames = 200
	for i := range uint64(frames) {
		fx.publish(durable(key(1), paddedNumber(0, 20_000)))
		testenv.Eventually(t, "the frame", func() bool { return prompt.State().Heads["a/1"].Position.Sequence == i+1 })
	}
	received := 0
	for sequence := uint64(0); sequence < frames; {
		response, err := stalled.Recv()
		require.NoError(t, err)
		for _, change := range response.GetChanges() {
			received, sequence = received+1, change.GetFrame().GetPosition().GetSequence()
		}
	}
	require.Less(t, received, frames/4)
}

func TestWatch_EndsStalledWatcher(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), shortWriteTimeout)
	_, stalled, err := firstSet(fx.ctx, dial(t, fx.replicaB.Addr), testPrefix)
	require.NoError(t, err)
	fx.publishAll(makeSlice(20, func(i int) *fanfarev1.FrameInput { return durable(key(i), paddedNumber(i, 100_000)) })...)
	fx.awaitNoWatches()
	_, err = readWatchToEnd(stalled)
	requireStatus(t, err, codes.ResourceExhausted, "SLOW_SUBSCRIBER")
}

func TestWatch_SendsHeartbeatsAndReconnect(t *testing.T) {
	parallel(t)
	fx := newFixture(t, sqlite(t), func(c *servicetest.Config) { c.Service.Heartbeat, c.Service.DrainDelay = 20*time.Millisecond, -1 })
	_, call := fx.requireFirstSet(testPrefix)
	response, err := call.Recv()
	require.NoError(t, err)
	require.NotNil(t, response.GetHeartbeat())
	drained := async(func() error { return fx.replicaB.Drain(fx.ctx) })
	last, err := readWatchToEnd(call)
	require.NotNil(t, last.GetReconnect())
	requireStatus(t, err, codes.Unavailable, "DRAINING")
	require.NoError(t, <-drained)
}

func TestWatch_EndsAtSizeLimits(t *testing.T) {
	parallel(t)
	for name, tt := range map[string]struct {
		streams, padding int
		limit, store     string
	}{
		"streams": {livemap.MaxStreams, 0, "10000 streams", servicetest.PostgreSQL},
		"bytes":   {16, 1_000_000, "16 MiB", servicetest.SQLite},
	} {
		t.Run(name, func(t *testing.T) {
			parallel(t)
			var logs testenv.Logs
			fx := newFixture(t, servicetest.NewDatabase(t, tt.store), noWatchChecks, func(c *servicetest.Config) { c.Logger = logs.Logger() })
			frames := makeSlice(tt.streams+1, func(i int) *fanfarev1.FrameInput { return durable(key(i), paddedNumber(i, tt.padding)) })
			for batch := range slices.Chunk(frames[1:], tt.streams/4) {
				fx.publishAll(batch...)
			}
			set, call := fx.requireFirstSet(testPrefix)
			require.Len(t, set, tt.streams)
			testenv.Eventually(t, "a warning", func() bool { return len(logs.Lines("80%", "prefix=a/")) == 1 })

			fx.publish(frames[0])
			_, running := readWatchToEnd(call)
			_, _, starting := firstSet(fx.ctx, fx.replicaB.Client, testPrefix)
			for _, err := range []error{running, starting} {
				requireStatus(t, err, codes.ResourceExhausted, "LIMIT_REACHED")
				require.ErrorContains(t, err, tt.limit)
				require.ErrorContains(t, err, "longer prefix")
				_, retryIn := statusDetails(err)
				require.Zero(t, retryIn)
			}
			fx.awaitNoWatches()
			require.NoError(t, fx.closeStream(key(1)))
			fx.requireFirstSet(testPrefix)
		})
	}
}

func TestWatch_ThousandPrefixes(t *testing.T) {
	onEachStore(t, func(t *testing.T, db servicetest.Database) {
		const prefixes, maxBytes = 1000, 16 << 20
		release := make(chan struct{})
		fx := newFixture(t, db, noWatchChecks, beforeReadHeads(func(ctx context.Context) {
			select {
			case <-release:
			case <-ctx.Done():
			}
		}), func(c *servicetest.Config) { c.Service.Watch.MaxBytes = maxBytes })
		fx.publishAll(makeSlice(prefixes, func(i int) *fanfarev1.FrameInput { return durable(key(fmt.Sprint(i, "/")), paddedNumber(i, 12_000)) })...)
		ctx, cancel := context.WithCancel(fx.ctx)
		defer cancel()
		results := makeSlice(prefixes, func(i int) <-chan error {
			return async(func() error {
				_, _, err := firstSet(ctx, fx.replicaB.Client, backlog.Prefix{Channel: "map", ScopePrefix: fmt.Sprint("a/", i, "/")})
				return err
			})
		})
		watches := fx.replicaB.Server.Watches()
		testenv.Eventually(t, "all watches", func() bool { return watches.Stats().Prefixes == prefixes })

		// No read of a prefix has finished, and subscriptions do not wait for them.
		fx.publishN(testStream, 3, 0)
		sub := fx.subscribe(fromOldest(testStream))
		sub.requireSequences(1, 3)
		fx.publishAndExpectMarker(testStream, sub)

		close(release)
		refused := 0
		for _, result := range results {
			if err := <-result; err != nil {
				require.ErrorContains(t, err, "16 MiB")
				requireLimitReached(t, err)
				refused++
			}
			require.LessOrEqual(t, watches.Stats().Bytes, int64(maxBytes))
		}
		require.Positive(t, refused)
		require.Greater(t, watches.Stats().Prefixes, prefixes/2)
		cancel()
		fx.awaitNoWatches()
	})
}
