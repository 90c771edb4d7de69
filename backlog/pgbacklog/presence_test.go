package pgbacklog

import (
	"context"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var testRoom = backlog.StreamName{Channel: "c", Scope: "0"}

// testHolder numbers the batches of one holder.
type testHolder struct {
	store        *testStore
	id, sequence uint64
}

// report adds or removes the members first to first+n-1, of which each room has backlog.MaxMembers.
func (h *testHolder) report(t testing.TB, first, n int, left bool) {
	t.Helper()
	h.sequence++
	batch := backlog.PresenceBatch{Holder: h.id, Sequence: h.sequence}
	for i := first; i < first+n; i++ {
		room := backlog.StreamName{Channel: "c", Scope: fmt.Sprint(i / backlog.MaxMembers)}
		batch.Changes = append(batch.Changes, backlog.PresenceChange{Stream: room, Member: backlog.Member{Name: fmt.Sprint(i)}, Left: left})
	}
	rejected, err := h.store.ReportPresence(t.Context(), batch)
	require.NoError(t, err)
	require.Empty(t, rejected)
}

func (s *testStore) memberCount(t *testing.T) int {
	t.Helper()
	members, _, err := s.Presence(t.Context(), testRoom)
	require.NoError(t, err)
	return len(members)
}

// runPresenceQueries is part of TestRecurringQueries_AreCheap, which gives holder 1 many members
// in testRoom.
func (s *testStore) runPresenceQueries(t *testing.T) {
	t.Helper()
	s.execute(t, `delete from fanfare.holders`)
	large, expired := testHolder{store: s, id: 1}, testHolder{store: s, id: 2}
	large.report(t, 0, 2, false)
	expired.report(t, 1, 2, false)
	large.report(t, 0, 2, true)
	s.execute(t, `update fanfare.holders set expires = '-infinity' where id = 2`)
	probe, err := s.probePresence(t.Context())
	require.NoError(t, err)
	require.NoError(t, s.expireHolder(t.Context(), probe))
	_, _, err = s.Presence(t.Context(), backlog.StreamName{Channel: "c", Scope: "other"})
	require.NoError(t, err)
}

func TestPresence_IdleMembersCauseNoWrites(t *testing.T) {
	t.Parallel()
	// The first change to a page after a checkpoint logs the whole page. The shared server has a
	// checkpoint for each new database, so this test needs its own server.
	s := openStoreOn(t, Config{URL: migrateDefaultSchema(t, pgtest.Start(t, "checkpoint_timeout=1d", "autovacuum=off").URL("postgres"))})
	// walBytes returns the minimum of several runs, because a run can also prune a page.
	walBytes := func(call string) int {
		least := math.MaxInt
		for range 5 {
			plans := query[[]struct{ Plan map[string]any }](t, s.url, "explain (analyze, wal, format json) select fanfare."+call)
			least = min(least, int(plans[0].Plan["WAL Bytes"].(float64)))
		}
		return least
	}
	renewal := func(holder uint64) int {
		return walBytes(fmt.Sprintf("_report_presence(id, sequence + 1, '1 hour', '{}', '{}', '{}', '{}', 0) from fanfare.holders where id = %d", holder))
	}
	empty, busy := testHolder{store: s, id: 1}, testHolder{store: s, id: 2}
	empty.report(t, 0, 0, false)
	baseline := renewal(empty.id)
	for first := 0; first < 20_000; first += backlog.MaxPresenceChanges {
		busy.report(t, first, backlog.MaxPresenceChanges, false)
	}
	got := renewal(busy.id)
	t.Logf("WAL per renewal, without the commit record: %d bytes with no members, %d bytes with 20,000", baseline, got)
	assert.Positive(t, baseline)
	assert.Less(t, got, 1000) // one row's update, whose size depends on the state of its page
	assert.Zero(t, walBytes("_probe_presence(0)"))
}

func TestPresence_RunRemovesSilentHolder(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	// Presence must also work if the default isolation level is not READ COMMITTED.
	execute(t, url, `do $$ begin execute format('alter database %I set default_transaction_isolation = serializable', current_database()); end $$`)
	s := openStoreOn(t, Config{URL: url, PresenceLease: time.Second})
	(&testHolder{store: s, id: 1}).report(t, 0, 2, false)
	testenv.Eventually(t, "the members to leave", func() bool { return s.memberCount(t) == 0 })
	assert.Zero(t, query[int](t, url, `select (select count(*) from fanfare.holders) + (select count(*) from fanfare.rooms)`))
}

// An outage can begin between a probe and the removal that follows it.
func TestPresence_StaleProbeRemovesNobody(t *testing.T) {
	t.Parallel()
	for name, sql := range map[string]string{
		"lease ended after the probe": `update fanfare.holders set expires = now()`,
		"origin changed":              `update fanfare.holders set expires = '-infinity'; select fanfare.rotate_origin()`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := openStore(t)
			holder := testHolder{store: s, id: 1}
			holder.report(t, 0, 1, false)
			probe, err := s.probePresence(t.Context())
			require.NoError(t, err)
			s.execute(t, sql)
			require.NoError(t, s.expireHolder(t.Context(), probe))
			holder.report(t, 1, 1, false)
			assert.Equal(t, 2, s.memberCount(t))
		})
	}
}

// One store runs its batches in turn, so only another replica can race with it.
func TestPresence_ConcurrentReplicasPublishOneJoin(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	other := pgtest.Dial(t, s.url)
	pgtest.Exec(t, other, `begin; select fanfare._report_presence(1, 1, '1 hour', '{c}', '{0}', '{ann}', '{""}', 0)`)
	done := runConcurrently(1, func(int) error {
		_, err := s.ReportPresence(t.Context(), backlog.PresenceBatch{
			Holder: 2, Sequence: 1, Changes: []backlog.PresenceChange{{Stream: testRoom, Member: backlog.Member{Name: "ann"}}},
		})
		return err
	})
	testenv.Eventually(t, "the second batch to wait", func() bool {
		return query[bool](t, s.url, `select exists (select from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock')`)
	})
	pgtest.Exec(t, other, "commit")
	require.NoError(t, <-done)
	_, head, err := s.Presence(t.Context(), testRoom)
	require.NoError(t, err)
	assert.EqualValues(t, 1, head.Sequence)
}

// A stuck presence transaction blocks renewals, so it must break the contact too.
func TestPresence_LockBlocksProbesButNotPublishes(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	pgtest.Exec(t, pgtest.Dial(t, s.url), "begin; lock table fanfare.presence_lock in share update exclusive mode")
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err := s.probePresence(ctx)
	requireErrorIsOneOf(t, err, context.DeadlineExceeded, backlog.ErrOutcomeUnknown)
	mustPublish(t, s.Store, publication("a", "x"))
}

// BenchmarkPresenceChurn measures batches that add or remove members in rooms of two sizes.
func BenchmarkPresenceChurn(b *testing.B) {
	for _, tt := range []struct{ members, changes int }{{2, 1}, {1000, 1}, {1000, 500}} {
		b.Run(fmt.Sprintf("members=%d/changes=%d", tt.members, tt.changes), func(b *testing.B) {
			holder := testHolder{store: openStoreOn(b, Config{URL: newMigratedDatabase(b)}), id: 1}
			holder.report(b, 0, tt.members/2, false)
			holder.report(b, tt.members/2, tt.members/2, false)
			for left := true; b.Loop(); left = !left {
				holder.report(b, 0, tt.changes, left)
			}
		})
	}
}

func TestPresence_RejectedRoomDoesNotBlockExpiry(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	first, second := testHolder{store: s, id: 1}, testHolder{store: s, id: 2}
	first.report(t, backlog.MaxMembers-1, 2, false) // rooms 0 and 1
	second.report(t, 0, 1, false)
	s.execute(t, `update fanfare.holders set expires = now() - interval '1 hour' / id;
		alter table fanfare.streams add constraint broken check (scope <> '1' or head < 2)`)
	expire := func() error {
		probe, err := s.probePresence(t.Context())
		require.NoError(t, err)
		return s.expireHolder(t.Context(), probe)
	}
	require.ErrorIs(t, expire(), backlog.ErrRejected)
	require.NoError(t, expire())
	require.Zero(t, s.memberCount(t))

	s.execute(t, `alter table fanfare.streams drop constraint broken`)
	require.NoError(t, expire())
	require.Zero(t, s.countRows(t, "members")+s.countRows(t, "holders"))
}
