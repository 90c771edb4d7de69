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

var testStream = backlog.StreamName{Channel: "failover"}

func (s *testStore) publishPayloads(t *testing.T, payloads ...string) []backlog.Position {
	t.Helper()
	var positions []backlog.Position
	for _, p := range payloads {
		outcome, err := backlog.Publish(t.Context(), s, backlog.Publication{Stream: testStream, Payload: []byte(p)})
		require.NoError(t, err)
		positions = append(positions, outcome.Position)
	}
	return positions
}

// loadAll loads testStream and returns it with the origin, a number that changes when the
// database restarts, fails over or is restored. It also looks up the position of each given
// sequence number and returns those positions in Loaded.LookupResults.
func (s *testStore) loadAll(t *testing.T, sequences ...uint64) (backlog.Loaded, uint64) {
	t.Helper()
	request := backlog.LoadRequest{Stream: testStream, MaxFrames: 100, MaxBytes: 1000, LookupSequences: sequences}
	result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{request})
	require.NoError(t, err)
	return result.Streams[0], result.Origin
}

func requirePage(t *testing.T, s *testStore, after backlog.Position, want ...string) {
	t.Helper()
	page, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream, After: after, MaxFrames: 100, MaxBytes: 1000})
	require.NoError(t, err)
	var got []string
	for _, f := range page.Frames {
		got = append(got, string(f.Payload))
	}
	assert.Equal(t, fmt.Sprint(want), fmt.Sprint(got))
}

func requirePageError(t *testing.T, s *testStore, after backlog.Position, want error) {
	t.Helper()
	_, err := s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream, After: after, MaxFrames: 100, MaxBytes: 1000})
	assert.ErrorIs(t, err, want)
}

// A restart changes the origin, which is encoded in positions. Existing positions must stay
// valid, because each frame's row stores the origin under which it was written.
func TestFailover_RestartKeepsPositions(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	dbURL := server.URL("postgres")
	migrate(t, dbURL, "")
	s := openStoreOn(t, Config{URL: dbURL})
	oldPositions := s.publishPayloads(t, "1", "2", "3")
	_, origin := s.loadAll(t)
	for _, mode := range []string{"fast", "immediate"} {
		server.Restart(mode)
		// The restart broke the pooled connections.
		testenv.Eventually(t, "the store to reconnect", func() bool { return s.Ping(t.Context()) == nil && canLoad(t, s) })
	}

	loaded, newOrigin := s.loadAll(t, 1, 2, 3)
	require.NotEqual(t, origin, newOrigin)
	require.Equal(t, fmt.Sprint(oldPositions), fmt.Sprint(loaded.LookupResults))
	require.Equal(t, oldPositions[2], loaded.State.Head)
	_, err := s.Load(t.Context(), origin, nil)
	assert.ErrorIs(t, err, backlog.ErrOriginMismatch)
	newPositions := s.publishPayloads(t, "4", "5")
	require.EqualValues(t, 4, newPositions[0].Sequence)
	require.NotEqual(t, oldPositions[2].Epoch, newPositions[0].Epoch)
	for i, after := range append(oldPositions, newPositions...) {
		requirePage(t, s, after, []string{"2", "3", "4", "5"}[i:]...)
	}
	requirePage(t, s, backlog.Position{}, "1", "2", "3", "4", "5")
	epoch := newPositions[1].Epoch
	_, err = backlog.Publish(t.Context(), s, backlog.Publication{Stream: testStream, Expected: &backlog.Expectation{Sequence: 5, Epoch: &epoch}})
	assert.NoError(t, err)
}

func canLoad(t *testing.T, s *testStore) bool {
	_, err := s.Load(t.Context(), 0, nil)
	return err == nil
}

// A lagging standby that is promoted reuses the sequence numbers of the frames it missed.
// The new frames must still get different positions, so that readers can detect the loss.
func TestFailover_DetectsLostFrames(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	migrate(t, primary.URL("postgres"), "")
	oldStore := openStoreOn(t, Config{URL: primary.URL("postgres")})
	keptPositions := oldStore.publishPayloads(t, "1", "2", "3")
	_, origin := oldStore.loadAll(t)
	standby := primary.Standby()
	dbURL := standby.URL("postgres")
	testenv.Eventually(t, "the first frames to replicate", func() bool {
		return query[bool](t, dbURL, "select to_regclass('fanfare.streams') is not null") && query[int](t, dbURL, "select coalesce(max(head), 0) from fanfare.streams") == 3
	})
	execute(t, dbURL, "alter system set primary_conninfo = ''")
	execute(t, dbURL, "select pg_reload_conf()")
	testenv.Eventually(t, "replication to stop", func() bool {
		return query[int](t, dbURL, "select count(*) from pg_stat_wal_receiver") == 0
	})
	lostPositions := oldStore.publishPayloads(t, "lost 4", "lost 5")
	oldStore.stop()
	primary.Stop("immediate")
	execute(t, dbURL, "select pg_promote()")

	newStore := openStoreOn(t, Config{URL: dbURL})
	_, newOrigin := newStore.loadAll(t)
	require.NotEqual(t, origin, newOrigin)
	requirePageError(t, newStore, lostPositions[0], backlog.ErrEpochGone) // past the stream's newest frame
	newPositions := newStore.publishPayloads(t, "other 4", "other 5", "6")
	require.Equal(t, lostPositions[0].Sequence, newPositions[0].Sequence)
	loaded, _ := newStore.loadAll(t, 3, 4, 5)
	require.Equal(t, keptPositions[2], loaded.LookupResults[0])
	for i, p := range lostPositions {
		require.NotEqual(t, p, loaded.LookupResults[i+1])
		require.NotZero(t, loaded.LookupResults[i+1].Epoch)
		requirePageError(t, newStore, p, backlog.ErrEpochGone)
	}
	requirePage(t, newStore, keptPositions[2], "other 4", "other 5", "6")
}

// The inputs to the origin include the database OID, table filenodes and the server's start
// time. Restoring a disk snapshot changes only the start time, which must be enough to
// detect the restore. The test simulates the restore by deleting the last frame and
// restarting the server.
func TestFailover_DetectsRestoredSnapshot(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	dbURL := server.URL("postgres")
	migrate(t, dbURL, "")
	oldStore := openStoreOn(t, Config{URL: dbURL})
	positions := oldStore.publishPayloads(t, "1", "2", "lost 3")
	oldStore.stop()
	execute(t, dbURL, "delete from fanfare.channel_frames where sequence = 3")
	execute(t, dbURL, "update fanfare.streams set head = 2")
	server.Restart("fast")
	newStore := openStoreOn(t, Config{URL: dbURL})
	newPositions := newStore.publishPayloads(t, "other 3")
	require.EqualValues(t, 3, newPositions[0].Sequence)
	require.NotEqual(t, positions[2], newPositions[0])
	requirePageError(t, newStore, positions[2], backlog.ErrEpochGone)
	requirePage(t, newStore, positions[1], "other 3")
}

func TestFailover_OriginMismatchResetsPools(t *testing.T) {
	t.Parallel()
	first, second := pgtest.Start(t), pgtest.Start(t)
	for _, server := range []*pgtest.Server{first, second} {
		migrate(t, server.URL("postgres"), "")
	}
	proxy := pgtest.Proxy(t, first.URL("postgres"))
	s := openStoreOn(t, Config{URL: proxy.URL(first.URL("postgres"))})
	_, oldOrigin := s.loadAll(t)
	directStore := openStoreOn(t, Config{URL: second.URL("postgres")})
	_, wantOrigin := directStore.loadAll(t)
	_, err := s.ReadPage(t.Context(), oldOrigin, backlog.PageRequest{Stream: testStream})
	require.NoError(t, err)

	proxy.SetTarget(t, second.URL("postgres")) // existing connections stay on the first server
	_, err = s.Load(t.Context(), wantOrigin, nil)
	assert.ErrorIs(t, err, backlog.ErrOriginMismatch)
	result, err := s.Load(t.Context(), wantOrigin, nil)
	require.NoError(t, err)
	require.Equal(t, wantOrigin, result.Origin)
	_, err = s.ReadPage(t.Context(), wantOrigin, backlog.PageRequest{Stream: testStream})
	require.NoError(t, err)
	directStore.publishPayloads(t, "published directly")
	positions := s.publishPayloads(t, "published through the proxy")
	require.EqualValues(t, 2, positions[0].Sequence)
}

// Reads from a standby must fail, because its data may be stale.
func TestFailover_RejectsStandbyReads(t *testing.T) {
	t.Parallel()
	primary := pgtest.Start(t)
	migrate(t, primary.URL("postgres"), "")
	standby := primary.Standby()
	proxy := pgtest.Proxy(t, primary.URL("postgres"))
	// Allow connections to the standby, because a connection pooler could route queries to a
	// standby at any time.
	s := openStoreOn(t, Config{URL: proxy.URL(primary.URL("postgres")) + "&target_session_attrs=prefer-standby"})
	proxy.SetTarget(t, standby.URL("postgres"))
	s.loadPool.conns.Reset()
	s.pagePool.conns.Reset()
	_, err := s.Load(t.Context(), 0, nil)
	require.ErrorIs(t, err, backlog.ErrOriginMismatch)
	_, err = s.ReadPage(t.Context(), 0, backlog.PageRequest{Stream: testStream})
	require.ErrorIs(t, err, backlog.ErrOriginMismatch)
	require.ErrorIs(t, s.Ping(t.Context()), backlog.ErrUnavailable)
}
