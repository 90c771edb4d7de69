package sqlitebacklog

import (
	"context"
	"database/sql"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// For random policies, policySet must compute the same retention limits as the reference
// implementation, backlog.BoundsOf.
func TestPolicySet_MatchesBoundsOf(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	randomChannel := func(maxLen int) string {
		b := make([]byte, random.IntN(maxLen+1))
		for i := range b {
			b[i] = "ab/é"[random.IntN(5)]
		}
		return string(b)
	}
	for range 200 {
		var policies []backlog.Policy
		for range random.IntN(12) {
			p := backlog.Policy{Channel: randomChannel(4), Prefix: random.IntN(2) == 0}
			if random.IntN(2) == 0 {
				p.Backlog = new(random.Uint64N(100))
			}
			if random.IntN(2) == 0 {
				p.RetentionAge = new(time.Duration(random.Int64N(100)) * time.Microsecond)
			}
			if random.IntN(2) == 0 {
				p.StreamRetention = new(time.Duration(1+random.Int64N(100)) * time.Microsecond)
			}
			unique := true
			for _, other := range policies {
				unique = unique && backlog.ComparePolicies(p, other) != 0
			}
			if unique {
				policies = append(policies, p)
			}
		}
		set := newPolicySet(policies)
		for range 50 {
			channel := randomChannel(6)
			require.Equal(t, backlog.BoundsOf(policies, channel, false), set.bounds(channel))
		}
	}
}

func TestSetPolicy_Persists(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	want := []backlog.Policy{
		{Prefix: true, Backlog: new(uint64(7))},
		{Channel: "a", Backlog: new(uint64(backlog.MaxPositionValue)), RetentionAge: new(time.Duration(0)), StreamRetention: new(backlog.MaxPolicyAge)},
		{Channel: "a", Prefix: true, RetentionAge: new(time.Microsecond)},
	}
	for _, p := range want {
		require.NoError(t, s.SetPolicy(t.Context(), p))
	}
	for range 2 { // before and after reopening the store
		got, err := s.Policies(t.Context())
		require.NoError(t, err)
		require.Equal(t, want, got)
		require.Equal(t, backlog.Bounds{Backlog: backlog.MaxPositionValue, StreamRetention: backlog.MaxPolicyAge}, s.bounds("a"))
		s = s.reopen(t)
	}
}

// Open stores Config.Backlog in the default policy without changing the policy's other
// fields. It logs the value only if the stored value changes. The cases run in order on
// one database.
func TestOpen_DefaultBacklog(t *testing.T) {
	t.Parallel()
	cfg := fileConfig(t)
	for _, tt := range []struct {
		backlog *int64
		want    uint64
		wantLog bool
	}{
		{nil, 1000, false},
		{new(int64(1000)), 1000, true}, // equal to the built-in default, but not stored until now
		{new(int64(50)), 50, true},
		{new(int64(50)), 50, false},
		{nil, 50, false},
		{new(int64(0)), 0, true},
	} {
		cfg.Backlog = tt.backlog
		var log testenv.Logs
		cfg.Logger = log.Logger()
		s := openRunning(t, cfg)
		require.Equal(t, tt.want, s.bounds("any").Backlog)
		require.Equal(t, tt.wantLog, strings.Contains(log.String(), "default backlog"))
		// Partway through, give the default policy a RetentionAge. The last case checks that
		// changing the backlog preserves it.
		if tt.want == 50 && tt.wantLog {
			p := backlog.Policy{Prefix: true, Backlog: new(uint64(50)), RetentionAge: new(time.Hour)}
			require.NoError(t, s.SetPolicy(t.Context(), p))
		}
		if tt.want == 0 && s.bounds("any").RetentionAge != time.Hour {
			t.Error("Config.Backlog overwrote the default policy's RetentionAge")
		}
		s.stop()
	}
}

func TestOpen_DefaultBacklogAtPolicyLimit(t *testing.T) {
	t.Parallel()
	cfg := fileConfig(t)
	s := openRunning(t, cfg)
	s.execute(t, `with recursive n(i) as (select 1 union all select i + 1 from n where i < ?1)
		insert into policies (channel, prefix, backlog) select 'channel ' || i, 0, 5 from n`, backlog.MaxPolicies)
	s.stop()
	cfg.Backlog = new(int64(50))
	_, err := Open(t.Context(), cfg)
	require.ErrorIs(t, err, backlog.ErrTooManyPolicies)
	requireContains(t, err.Error(), strconv.Quote(cfg.Path), "or start without a default backlog")
	cfg.Backlog = nil
	require.EqualValues(t, 5, openRunning(t, cfg).bounds("channel 7").Backlog)
}

// After concurrent updates, the in-memory policy cache must match the policies table.
func TestSetPolicy_Concurrent(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	for range 10 {
		var setters sync.WaitGroup
		for n := range uint64(8) {
			setters.Go(func() {
				assert.NoError(t, s.SetPolicy(t.Context(), backlog.Policy{Channel: "c", Backlog: &n}))
			})
		}
		setters.Wait()
		require.Equal(t, query[uint64](t, s, "select backlog from policies where channel = 'c'"), s.bounds("c").Backlog)
	}
}

func TestSetPolicy_FailureLeavesCacheUnchanged(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	s.execute(t, "alter table policies rename to hidden")
	p := backlog.Policy{Channel: "c", Backlog: new(uint64(1))}
	require.ErrorIs(t, s.SetPolicy(t.Context(), p), backlog.ErrUnavailable)
	s.execute(t, "alter table hidden rename to policies")
	require.Equal(t, backlog.DefaultBounds.Backlog, s.bounds("c").Backlog)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, s.SetPolicy(ctx, p), context.Canceled)
	_, err := s.Policies(ctx)
	require.ErrorIs(t, err, context.Canceled)
	s.setPolicy(t, p)
	require.EqualValues(t, 1, s.bounds("c").Backlog)
}

func TestSetPolicy_HonorsDeadlineWhileWaitingForWriteLock(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	err := s.withWriteTx(t.Context(), func(context.Context, *sql.Conn) error {
		var setters sync.WaitGroup
		for n := range uint64(3) {
			setters.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
				defer cancel()
				err := s.SetPolicy(ctx, backlog.Policy{Channel: "c", Backlog: &n})
				assert.ErrorIs(t, err, context.DeadlineExceeded)
			})
		}
		setters.Wait()
		return nil
	})
	require.NoError(t, err)
	s.setPolicy(t, backlog.Policy{Channel: "c", Backlog: new(uint64(5))})
	require.EqualValues(t, 5, s.bounds("c").Backlog)
}

// A policy change must make the bus call Resync, which tells the sink to reread its
// streams from the store.
func TestSetPolicy_TriggersResync(t *testing.T) {
	t.Parallel()
	s := openRunning(t, fileConfig(t))
	sink := &recordingSink{}
	defer runBus(t, s.bus, sink)()
	_, err := s.bus.Ensure(t.Context())
	require.NoError(t, err)
	require.NoError(t, s.SetPolicy(t.Context(), backlog.Policy{Prefix: true, Backlog: new(uint64(1))}))
	testenv.Eventually(t, "resync", func() bool { return strings.Contains(sink.take(), "resync") })
}

// BenchmarkBounds measures the lookup of a channel's retention limits with the maximum
// number of policies.
func BenchmarkBounds(b *testing.B) {
	policies := []backlog.Policy{{Prefix: true, Backlog: new(uint64(1))}}
	for i := range backlog.MaxPolicies - 1 {
		policies = append(policies, backlog.Policy{Channel: fmt.Sprintf("channel/%d", i), Prefix: i%2 == 0, Backlog: new(uint64(i))})
	}
	set := newPolicySet(policies)
	for b.Loop() {
		set.bounds("channel/998/events")
	}
}
