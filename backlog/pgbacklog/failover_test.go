package pgbacklog

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var failoverStream = backlog.StreamName{Channel: "failover"}

func (s *testStore) publishPayloads(t *testing.T, payloads ...string) []backlog.Position {
	t.Helper()
	var positions []backlog.Position
	for _, p := range payloads {
		o, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: failoverStream, Payload: []byte(p)})
		require.NoError(t, err)
		positions = append(positions, o.Position)
	}
	return positions
}

func (s *testStore) loadAll(t *testing.T, verify ...uint64) (backlog.Loaded, uint64) {
	t.Helper()
	request := backlog.LoadRequest{Stream: failoverStream, MaxFrames: 100, MaxBytes: 1000, Verify: verify}
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{request})
	require.NoError(t, err)
	return result.Streams[0], result.Origin
}

func requirePage(t *testing.T, s *testStore, after backlog.Position, want ...string) {
	t.Helper()
	page, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: failoverStream, After: after, MaxFrames: 100, MaxBytes: 1000})
	require.NoError(t, err)
	var got []string
	for _, f := range page.Frames {
		got = append(got, string(f.Payload))
	}
	assert.Equal(t, fmt.Sprint(want), fmt.Sprint(got))
}

func requirePageError(t *testing.T, s *testStore, after backlog.Position, want error) {
	t.Helper()
	_, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: failoverStream, After: after, MaxFrames: 100, MaxBytes: 1000})
	assert.ErrorIs(t, err, want)
}

// Each row stores its own origin, so positions stay valid after a restart.
func TestFailover_RestartKeepsPositions(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	u := server.URL("postgres")
	migrate(t, u, "")
	s := openStoreOn(t, Config{URL: u})
	old := s.publishPayloads(t, "1", "2", "3")
	_, origin := s.loadAll(t)
	for _, mode := range []string{"fast", "immediate"} {
		server.Restart(mode)
		// The restart broke the pooled connections.
		testenv.Eventually(t, "the store to reconnect", func() bool { return s.Ping(t.Context()) == nil && canLoad(t, s) })
	}

	loaded, newOrigin := s.loadAll(t, 1, 2, 3)
	require.NotEqual(t, origin, newOrigin)
	require.Equal(t, fmt.Sprint(old), fmt.Sprint(loaded.Verified))
	require.Equal(t, old[2], loaded.State.Head)
	_, err := s.Load(t.Context(), origin, nil)
	assert.ErrorIs(t, err, backlog.ErrOriginMismatch)
	fresh := s.publishPayloads(t, "4", "5")
	require.EqualValues(t, 4, fresh[0].Sequence)
	require.NotEqual(t, old[2].Epoch, fresh[0].Epoch)
	for i, after := range append(old, fresh...) {
		requirePage(t, s, after, []string{"2", "3", "4", "5"}[i:]...)
	}
	requirePage(t, s, backlog.Position{}, "1", "2", "3", "4", "5")
	epoch := fresh[1].Epoch
	_, err = backlog.Publish(t.Context(), s, backlog.Publication{Stream: failoverStream, Expected: &backlog.Expectation{Sequence: 5, Epoch: &epoch}})
	assert.NoError(t, err)
}

func canLoad(t *testing.T, s *testStore) bool {
	_, err := s.Load(t.Context(), 0, nil)
	return err == nil
}

// A lagging standby reuses sequence numbers after promotion, but never positions.
func TestFailover_DetectsLostFrames(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	migrate(t, primary.URL("postgres"), "")
	before := openStoreOn(t, Config{URL: primary.URL("postgres")})
	kept := before.publishPayloads(t, "1", "2", "3")
	_, origin := before.loadAll(t)
	standby := primary.Standby()
	u := standby.URL("postgres")
	testenv.Eventually(t, "the first frames to replicate", func() bool {
		return query[bool](t, u, "select to_regclass('fanfare.streams') is not null") && query[int](t, u, "select coalesce(max(head), 0) from fanfare.streams") == 3
	})
	execute(t, u, "alter system set primary_conninfo = ''")
	execute(t, u, "select pg_reload_conf()")
	testenv.Eventually(t, "replication to stop", func() bool {
		return query[int](t, u, "select count(*) from pg_stat_wal_receiver") == 0
	})
	lost := before.publishPayloads(t, "lost 4", "lost 5")
	before.stop()
	primary.Stop("immediate")
	execute(t, u, "select pg_promote()")

	after := openStoreOn(t, Config{URL: u})
	_, newOrigin := after.loadAll(t)
	require.NotEqual(t, origin, newOrigin)
	requirePageError(t, after, lost[0], backlog.ErrEpochGone) // ahead of the head
	republished := after.publishPayloads(t, "other 4", "other 5", "6")
	require.Equal(t, lost[0].Sequence, republished[0].Sequence)
	loaded, _ := after.loadAll(t, 3, 4, 5)
	require.Equal(t, kept[2], loaded.Verified[0])
	for i, p := range lost {
		require.NotEqual(t, p, loaded.Verified[i+1])
		require.NotZero(t, loaded.Verified[i+1].Epoch)
		requirePageError(t, after, p, backlog.ErrEpochGone)
	}
	requirePage(t, after, kept[2], "other 4", "other 5", "6")
}

// A restored disk snapshot keeps the database OID and filenodes, so only the start
// time changes the origin.
func TestFailover_DetectsRestoredSnapshot(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	u := server.URL("postgres")
	migrate(t, u, "")
	before := openStoreOn(t, Config{URL: u})
	p := before.publishPayloads(t, "1", "2", "lost 3")
	before.stop()
	execute(t, u, "delete from fanfare.channel_frames where sequence = 3")
	execute(t, u, "update fanfare.streams set head = 2")
	server.Restart("fast")
	after := openStoreOn(t, Config{URL: u})
	republished := after.publishPayloads(t, "other 3")
	require.EqualValues(t, 3, republished[0].Sequence)
	require.NotEqual(t, p[2], republished[0])
	requirePageError(t, after, p[2], backlog.ErrEpochGone)
	requirePage(t, after, p[1], "other 3")
}

func TestFailover_OriginMismatchResetsPools(t *testing.T) {
	t.Parallel()
	first, second := pgtest.Start(t), pgtest.Start(t)
	for _, server := range []*pgtest.Server{first, second} {
		migrate(t, server.URL("postgres"), "")
	}
	proxy := pgtest.Proxy(t, first.URL("postgres"))
	s := openStoreOn(t, Config{URL: proxy.URL(first.URL("postgres"))})
	_, old := s.loadAll(t)
	direct := openStoreOn(t, Config{URL: second.URL("postgres")})
	_, wantOrigin := direct.loadAll(t)
	_, err := s.ReadPage(t.Context(), old, backlog.PageRequest{Stream: failoverStream})
	require.NoError(t, err)

	proxy.SetTarget(t, second.URL("postgres")) // for new connections
	_, err = s.Load(t.Context(), wantOrigin, nil)
	assert.ErrorIs(t, err, backlog.ErrOriginMismatch)
	result, err := s.Load(t.Context(), wantOrigin, nil)
	require.NoError(t, err)
	require.Equal(t, wantOrigin, result.Origin)
	_, err = s.ReadPage(t.Context(), wantOrigin, backlog.PageRequest{Stream: failoverStream})
	require.NoError(t, err)
	direct.publishPayloads(t, "published directly")
	o := s.publishPayloads(t, "published through the proxy")
	require.EqualValues(t, 2, o[0].Sequence)
}

// A standby's data may be stale.
func TestFailover_RejectsStandbyReads(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	migrate(t, primary.URL("postgres"), "")
	standby := primary.Standby()
	proxy := pgtest.Proxy(t, primary.URL("postgres"))
	// Allow connections to the standby, as a pooler could switch to one at any time.
	s := openStoreOn(t, Config{URL: proxy.URL(primary.URL("postgres")) + "&target_session_attrs=prefer-standby"})
	proxy.SetTarget(t, standby.URL("postgres"))
	s.loadPool.Reset()
	s.pagePool.Reset()
	_, err := s.Load(t.Context(), 0, nil)
	require.ErrorIs(t, err, backlog.ErrOriginMismatch)
	_, err = s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: failoverStream})
	require.ErrorIs(t, err, backlog.ErrOriginMismatch)
	require.ErrorIs(t, s.Ping(t.Context()), backlog.ErrUnavailable)
}
