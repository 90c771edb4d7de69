package pgbacklog

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// withSequencer runs a polling sequencer until the store stops.
func (s *testStore) withSequencer(t *testing.T) *testStore {
	return s.withSequencerEvery(t, 5*time.Millisecond)
}

func (s *testStore) withSequencerEvery(t *testing.T, pollInterval time.Duration) *testStore {
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		assert.NoError(t, s.RunSequencer(ctx, SequencerConfig{PollInterval: pollInterval}))
	}()
	stopStore := s.stop
	s.stop = func() {
		cancel()
		<-done
		stopStore()
	}
	t.Cleanup(s.stop)
	return s
}

func newFeedFixture(t *testing.T) *outboxFixture {
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, "select fanfare.set_policy('c', feed_backlog => 100)")
	return fx
}

// drainFeed empties the outbox, and returns the state and the payloads of the feed of channel c.
func (fx *outboxFixture) drainFeed() (state backlog.StreamState, payloads []string) {
	fx.t.Helper()
	testenv.Eventually(fx.t, "an empty outbox", func() bool {
		fx.runRound()
		return pgtest.Query[int](fx.t, fx.conn, "select count(*) from fanfare.outbox") == 0
	})
	result, err := fx.Load(fx.t.Context(), 0, []backlog.LoadRequest{{Stream: backlog.Feed("c"), MaxFrames: 100, MaxBytes: 1 << 20}})
	require.NoError(fx.t, err)
	for _, f := range result.Streams[0].Frames {
		payloads = append(payloads, string(f.Payload))
	}
	return result.Streams[0].State, payloads
}

func TestFeed_OpenTransactionDelaysOnlyItsOwnCopies(t *testing.T) {
	t.Parallel()
	fx := newFeedFixture(t)
	slow := fx.begin("read committed")
	pgtest.Exec(t, slow, "select fanfare.publish('c', 'a', 'slow')")
	pgtest.Exec(t, fx.conn, "select fanfare.publish('c', 'b', 'fast')")
	fx.send(fx.conn, "b", "sent")
	_, got := fx.drainFeed()
	require.Equal(t, []string{"fast", "sent"}, got)
	pgtest.Exec(t, slow, "commit")
	_, got = fx.drainFeed()
	require.Equal(t, []string{"fast", "sent", "slow"}, got)
}

func TestFeed_DisablingIsOrderedWithCopies(t *testing.T) {
	t.Parallel()
	fx := newFeedFixture(t)
	late := fx.begin("read committed")
	pgtest.Exec(t, late, "select fanfare.publish('c', 'late', 'late')")
	pgtest.Exec(t, fx.conn, "select fanfare.publish('c', 'a', 'queued'); select fanfare.reset_policy('c')")
	state, got := fx.drainFeed()
	require.True(t, state.Closed)
	require.Equal(t, []string{"queued"}, got)

	pgtest.Exec(t, late, "commit")
	after, _ := fx.drainFeed()
	require.Equal(t, state, after, "a late copy must not reopen the feed")

	pgtest.Exec(t, fx.conn, `select fanfare.set_policy('c', feed_backlog => 9); select fanfare.publish('c', 'a', 'second epoch');
		select fanfare.reset_policy('c');
		select fanfare.set_policy('c', feed_backlog => 9); select fanfare.publish('c', 'a', 'third epoch')`)
	state, got = fx.drainFeed()
	require.False(t, state.Closed)
	require.Equal(t, []string{"third epoch"}, got)
}

func TestFeed_RejectedCopyHoldsBackOnlyItsFeed(t *testing.T) {
	t.Parallel()
	fx := newFeedFixture(t)
	pgtest.Exec(t, fx.conn, `select fanfare.set_policy('other', feed_backlog => 100);
		select fanfare.publish('c', 'a', p) from unnest('{before,bad,after}'::text[]) p;
		alter table fanfare.channel_frames add constraint broken check (headers is null or payload <> 'bad')`)
	fx.runUntil(sequencerWaiting)
	pgtest.Exec(t, fx.conn, "select fanfare.publish('other', '', '')")
	fx.send(fx.conn, "b", "sent")
	fx.runUntilStored("b", "sent")
	fx.runUntil(sequencerWaiting)
	require.Equal(t, sequencerWaiting, fx.runRound(), "the rejected copy must not be retried at once")
	stats := fx.stats()
	require.Equal(t, backlog.OutboxStats{Pending: 3, Lag: stats.Lag, FeedPending: 3, FeedLag: stats.FeedLag}, stats)
	require.Positive(t, stats.FeedLag)

	fx.withSequencer(t)
	testenv.Eventually(t, "the feed's error", func() bool { return errors.Is(fx.loopError("feed"), backlog.ErrRejected) })
	pgtest.Exec(t, fx.conn, "alter table fanfare.channel_frames drop constraint broken")
	testenv.Eventually(t, "the feed to recover", func() bool { return fx.stats().Pending == 0 && fx.loopError("feed") == nil })
	fx.stop()

	// Later copies take the ordinary path again.
	fx.testStore = openStoreOn(t, Config{URL: fx.url})
	fx.sequencer.store = fx.Store
	pgtest.Exec(t, fx.conn, "select fanfare.publish('c', 'a', 'later')")
	_, got := fx.drainFeed()
	require.Equal(t, []string{"before", "bad", "after", "sent", "later"}, got)
}

func TestFeed_RejectedCloseHoldsBackOnlyItsFeed(t *testing.T) {
	t.Parallel()
	fx := newFeedFixture(t)
	pgtest.Exec(t, fx.conn, `select fanfare.publish('c', 'a', 'x'); select fanfare.reset_policy('c')`)
	pgtest.Exec(t, fx.conn, "alter table fanfare.streams add constraint broken check (not closed)")
	fx.send(fx.conn, "b", "sent")
	fx.runUntilStored("b", "sent")
	require.EqualValues(t, 1, fx.stats().FeedPending)
}

func TestFeed_CopyKeepsByPointerAndReservedHeaders(t *testing.T) {
	t.Parallel()
	fx := newFeedFixture(t)
	pgtest.Exec(t, fx.conn, `select fanfare._publish('lane', null, '{c,c}', '{a,a}', '{x,y}', '{"",""}', '{"",""}',
		array['{"fanfare.sender": "ann"}', null], p_key_hash => null, p_by_pointer => '{t,f}')`)
	require.Equal(t, []string{"t ann", "f "}, pgtest.Query[[]string](t, fx.conn,
		"select array_agg(format('%s %s', by_pointer, headers->>'fanfare.sender') order by id) from fanfare.outbox"))
}

// The sequencer neither listens nor polls here, so only backpressure empties the outbox.
func TestFeed_WritesWaitForSequencer(t *testing.T) {
	t.Parallel()
	s := newFeedFixture(t).withSequencerEvery(t, time.Hour)
	testenv.Eventually(t, "the first round", s.committer.sequencerRan.Load)
	batch := slices.Repeat([]backlog.Publication{publication("a", "x")}, maxFeedLoad)
	blocker := pgtest.Dial(t, s.url)
	pgtest.Exec(t, blocker, "begin; lock table fanfare.sequencer_lock in share update exclusive mode")
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	// The round waits for its turn, and the next publish waits for the round.
	testenv.Eventually(t, "a publish to wait", func() bool {
		_, err := s.PublishBatch(t.Context(), batch)
		require.NoError(t, err)
		return s.FeedWaitTime() > 0
	})
	pgtest.Exec(t, blocker, "rollback")
	_, err = s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	testenv.Eventually(t, "an empty outbox", func() bool { return query[int](t, s.url, "select count(*) from fanfare.outbox") == 0 })
}

// BenchmarkFeedCheck measures what feeds cost a channel that has none. It publishes from SQL
// alternately to the schema under test and to one whose functions lack the check for a feed.
func BenchmarkFeedCheck(b *testing.B) {
	url := pgtest.NewDatabase(b)
	conn := pgtest.Dial(b, url)
	for _, schema := range []string{"checked", "unchecked"} {
		require.NoError(b, Migrate(b.Context(), url, schema, discardLogger))
		pgtest.Exec(b, conn, "select "+schema+".set_policy('other', feed_backlog => 1), "+schema+".publish('c', '', '')")
	}
	definitions := pgtest.Query[[]string](b, conn, `select array(select pg_get_functiondef(oid) from pg_proc
		where pronamespace = 'unchecked'::regnamespace and proname in ('_publish', '_publish_one') and prosrc ~ 'feed_backlog')`)
	require.Len(b, definitions, 2)
	for _, definition := range definitions {
		unchecked := regexp.MustCompile(`exists \(select from policies .* is not null\)`).ReplaceAllString(definition, "false")
		require.NotEqual(b, definition, unchecked)
		pgtest.Exec(b, conn, unchecked)
	}
	for _, tt := range []struct{ name, call string }{
		{"one", "publish('c', '', 'x')"},
		{"batch", "publish_batch(array_fill('c'::text, '{100}'), array_fill(''::text, '{100}'), array_fill('x'::text, '{100}'))"},
	} {
		b.Run(tt.name, func(b *testing.B) {
			times := map[string][]time.Duration{}
			for b.Loop() {
				for _, schema := range []string{"checked", "unchecked"} {
					start := time.Now()
					_, err := conn.Exec(b.Context(), "select from "+schema+"."+tt.call+" where $1", true)
					require.NoError(b, err)
					times[schema] = append(times[schema], time.Since(start))
				}
			}
			for schema, samples := range times {
				slices.Sort(samples)
				b.ReportMetric(float64(samples[len(samples)/2].Microseconds()), schema+"-µs")
			}
		})
	}
}
