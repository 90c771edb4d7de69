package pgbacklog

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestRevokeSQL(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn, other := pgtest.Dial(t, url), pgtest.Dial(t, url)
	for _, call := range []string{
		"revoke(null)", "revoke('')", "revoke(repeat('x', 8193))",
		"set_policy('fanfare.revocations', backlog => 1, retention_age => '1h')", "set_policy('fanfare.revocations', retention_age => '0')",
		"set_policy('fanfare.revocations', stream_retention => '1h')", "set_policy('fanfare.revocations', true, retention_age => '1h')",
	} {
		_, err := conn.Exec(t.Context(), "select fanfare."+call)
		requireCode(t, err, "22023")
	}
	revoke := func(wantAge time.Duration) {
		until := pgtest.Query[time.Time](t, conn, `select fanfare.revoke(E'line\nbreak')`)
		require.WithinDuration(t, time.Now().Add(wantAge), until, time.Minute)
	}
	pgtest.Exec(t, conn, "select fanfare.set_policy('fanfare.revocations', retention_age => '1h')")
	revoke(time.Hour)
	pgtest.Exec(t, conn, "select fanfare.reset_policy('fanfare.revocations')")

	// Neither open transactions nor missing settings may hold up or fail the caller.
	pgtest.Exec(t, conn, "delete from fanfare.settings; set lock_timeout = '5s'")
	pgtest.Exec(t, other, `begin; select fanfare.revoke(E'line\nbreak'); select from fanfare.streams for update; lock fanfare.policy_lock, fanfare.outbox`)
	revoke(backlog.DefaultRevocationAge)
}

func (fx *outboxFixture) pendingRevocations() int {
	return pgtest.Query[int](fx.t, fx.conn, "select count(*) from fanfare.pending_revocations")
}

func TestSequencer_PublishesRevocationsFirst(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	fx.send(fx.conn, "s", numberedPayloads(2000)...)
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('alice')")
	require.Equal(t, sequencerMoreRows, fx.runRound())
	require.Zero(t, fx.pendingRevocations())

	testenv.Eventually(t, "other rows to be published, although every round finds a revocation", func() bool {
		pgtest.Exec(t, fx.conn, "select fanfare.revoke('bob')")
		fx.runRound()
		return len(storedPayloads(t, fx.conn, "s")) == 2000
	})

	pgtest.Exec(t, fx.conn, "select fanfare.revoke(n::text) from generate_series(1, 2000) n")
	for fx.pendingRevocations() > 0 {
		require.Equal(t, sequencerMoreRows, fx.runRound(), "the sequencer must not wait between batches")
	}
}

func TestSequencer_KeepsRevocationsThatItCannotPublish(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	fx := newOutboxFixture(t, url)
	pgtest.Exec(t, fx.conn, "alter table fanfare.channel_frames add constraint no_bob check (payload <> 'bob'); select fanfare.revoke('bob')")
	fx.send(fx.conn, "s", "one")
	fx.runRound()
	require.Equal(t, []string{"one"}, storedPayloads(t, fx.conn, "s"))
	stats, err := fx.OutboxStats(t.Context())
	require.NoError(t, err)
	require.EqualValues(t, 1, stats.Pending)
	require.Positive(t, stats.Lag)

	pgtest.Exec(t, fx.conn, "alter table fanfare.channel_frames drop constraint no_bob")
	fx.runRound()
	require.Zero(t, fx.pendingRevocations())
}

// revocationFollower reads the revocations when its test asks it to.
type revocationFollower struct {
	t        *testing.T
	store    backlog.Store
	cursor   string
	catchUps int
}

func (f *revocationFollower) Cursor() string { return f.cursor }
func (f *revocationFollower) CatchUp()       { f.catchUps++ }

func (f *revocationFollower) readPage() (subjects []string, more bool) {
	page, err := f.store.ReadRevocations(f.t.Context(), f.cursor)
	require.NoError(f.t, err)
	f.cursor = page.Cursor
	for _, r := range page.Revocations {
		subjects = append(subjects, r.Subject)
	}
	return subjects, page.More
}

func (f *revocationFollower) read() (all []string) {
	for more := true; more; {
		var subjects []string
		subjects, more = f.readPage()
		all = append(all, subjects...)
	}
	return all
}

func TestReadRevocations_ReturnsEachPendingRevocationOnce(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	fx := newOutboxFixture(t, url)
	f := &revocationFollower{t: t, store: fx.Store}
	early, earlier := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, earlier, "begin; select fanfare.revoke('earlier')")
	pgtest.Exec(t, early, "begin; select fanfare.revoke('early' || n) from generate_series(1, 2500) n")
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('late')")
	require.Equal(t, []string{"late"}, f.read())
	require.Empty(t, f.read())

	pgtest.Exec(t, early, "commit")
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('bulk' || n) from generate_series(1, 4500) n")
	subjects, more := f.readPage()
	require.True(t, more)
	pgtest.Exec(t, earlier, "commit") // behind the page that has been read
	subjects = slices.Concat(subjects, f.read(), f.read())
	require.Contains(t, subjects, "earlier")
	require.Len(t, subjects, 7001)
	require.Len(t, slices.Compact(slices.Sorted(slices.Values(subjects))), 7001)

	// After a restore or a crash, a transaction ID that the cursor has passed can be used again.
	pgtest.Exec(t, fx.conn, `delete from fanfare.pending_revocations; select fanfare.rotate_origin();
		insert into fanfare.pending_revocations (xid, headers, subject) values ('5', '{}', 'restored')`)
	require.Equal(t, []string{"restored"}, f.read())
}

func TestReadRevocations_MissesNoneThatTheSequencerMoves(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	f := &revocationFollower{t: t, store: fx.Store}
	pgtest.Exec(t, fx.conn, "select fanfare.revoke(n::text) from generate_series(1, 7000) n")
	seen := map[string]bool{}
	for more := true; more; {
		var subjects []string
		subjects, more = f.readPage()
		for _, subject := range subjects {
			seen[subject] = true
		}
		for range 12 {
			fx.runRound()
		}
	}
	require.Len(t, seen, 7000)
}

func TestRevocationCheck_WaitsOnlyForNewRevocations(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	fx := newOutboxFixture(t, url)
	f := &revocationFollower{t: t, store: fx.Store}
	fx.SetFollower(f)
	open := pgtest.Dial(t, url)
	pgtest.Exec(t, open, "begin; select fanfare.revoke('alice'); lock fanfare.outbox")
	waits := func() bool {
		f.catchUps = 0
		_, err := fx.Load(t.Context(), 0, []backlog.LoadRequest{{Stream: backlog.StreamName{Channel: "c"}}})
		require.NoError(t, err)
		return f.catchUps > 0
	}
	require.True(t, waits(), "before the first read")
	f.read()
	require.False(t, waits())
	pgtest.Exec(t, open, "commit")
	require.True(t, waits())
	f.read()
	require.False(t, waits(), "for a pending revocation that has been read")
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('bob')")
	fx.runRound()
	require.True(t, waits(), "for a revocation that is no longer pending")
}

func TestRevokeSQL_LeavesTransactionPreparable(t *testing.T) {
	t.Parallel()
	url := migrateDefaultSchema(t, pgtest.Start(t, "max_prepared_transactions=2").NewDatabase(t))
	fx := newOutboxFixture(t, url)
	unannounced := func() bool {
		return pgtest.Query[bool](t, fx.conn, "select count(*) > 0 from fanfare.pending_revocations where unannounced")
	}
	for _, statements := range [][]string{
		{"select fanfare.revoke('a'), fanfare.revoke('b')"},
		{"set constraints all immediate", "select fanfare.revoke('a')"},
		{"select fanfare.revoke('a')", "set constraints all immediate"},
		{"set local session_replication_role = replica", "select fanfare.revoke('a')"},
		{"set transaction isolation level serializable", "savepoint s", "select fanfare.revoke('a')", "rollback to s", "select fanfare.revoke('b')"},
	} {
		for _, sql := range slices.Concat([]string{"begin"}, statements, []string{"prepare transaction 'p'", "commit prepared 'p'"}) {
			pgtest.Exec(t, fx.conn, sql)
		}
		require.True(t, unannounced(), "%q", statements)
		pgtest.Exec(t, fx.conn, "delete from fanfare.pending_revocations")
	}
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('a')")
	require.False(t, unannounced(), "an ordinary commit announces")
}

func TestMigrate_Version11KeepsQueuedAndRejectedRevocations(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, `set search_path = fanfare;
		insert into outbox (by_pointer, channel, scope, content_type, event_type, headers, payload)
		values (false, 'fanfare.revocations', '', '', '', '{"fanfare.until": "1"}', 'queued'), (false, 'c', '', '', '', null, 'sent');
		insert into dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, headers, payload)
		values (now() - interval '1 day', now(), '', true, 'fanfare.revocations', '', '', '', '{"fanfare.until": "1"}', 'rejected')`)
	migration := embeddedSchema().migrations[11]
	pgtest.Exec(t, fx.conn, migration[strings.Index(migration, "with queued"):])
	require.Equal(t, []string{"rejected", "queued"}, (&revocationFollower{t: t, store: fx.Store}).read())
	require.Equal(t, 1, pgtest.Query[int](t, fx.conn, "select count(*) from outbox"))
}

func TestRevocations_ReadDoesNotWaitForOtherReads(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	for _, pool := range []*pool{s.loadPool, s.pagePool} {
		for range pool.conns.Config().MaxConns {
			conn, err := pool.acquire(t.Context())
			require.NoError(t, err)
			defer conn.Release()
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	_, err := s.ReadRevocations(ctx, "")
	require.NoError(t, err)
	_, err = s.OldRevocations(ctx, []string{"alice"})
	require.NoError(t, err)
}
