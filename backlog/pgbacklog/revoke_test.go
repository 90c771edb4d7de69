package pgbacklog

import (
	"context"
	"errors"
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
	pgtest.Exec(t, conn, "select fanfare.reset_policy('fanfare.revocations'), fanfare._flush_stream('fanfare.revocations', '', 1000)")

	// Neither open transactions nor missing settings may hold up or fail the caller.
	pgtest.Exec(t, conn, "delete from fanfare.settings; set lock_timeout = '5s'")
	pgtest.Exec(t, other, `begin; select fanfare.revoke(E'line\nbreak'); select from fanfare.streams for update; lock fanfare.policy_lock`)
	revoke(backlog.DefaultRevocationAge)
}

func TestSequencer_PublishesRevocationsFirst(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pending := func(minAge time.Duration) bool {
		pending, err := fx.hasPendingRevocations(t.Context(), minAge)
		require.NoError(t, err)
		return pending
	}
	fx.send(fx.conn, "s", numberedPayloads(2000)...)
	require.False(t, pending(0))
	pgtest.Exec(t, fx.conn, "select fanfare.revoke('alice')")
	require.True(t, pending(0))
	require.False(t, pending(time.Hour))
	require.Equal(t, sequencerMoreRows, fx.runRound())
	require.False(t, pending(0))

	testenv.Eventually(t, "other rows to be published, although every round finds a revocation", func() bool {
		pgtest.Exec(t, fx.conn, "select fanfare.revoke('bob')")
		fx.runRound()
		return len(storedPayloads(t, fx.conn, "s")) == 2000
	})
}

func TestFlushRevocations(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	roleURL, role := newServerRole(t, url)
	execute(t, url, "alter role "+role+" set default_transaction_isolation = serializable")
	replicas := []*testStore{openStoreOn(t, Config{URL: roleURL}), openStoreOn(t, Config{URL: roleURL}), openStoreOn(t, Config{URL: roleURL})}
	conn, holder := pgtest.Dial(t, url), pgtest.Dial(t, url)
	stored := func() int { return pgtest.Query[int](t, conn, "select count(*) from fanfare.channel_frames") }
	pgtest.Exec(t, holder, "begin; lock fanfare.sequencer_lock, fanfare.batch_lock")

	const count = 5000 // more than one call of _flush_stream publishes
	pgtest.Exec(t, conn, "select fanfare.revoke('user-' || n) from generate_series(1, $1::int) n", count)
	require.NoError(t, replicas[0].FlushRevocations(t.Context(), time.Hour))
	require.Zero(t, stored(), "recent revocations are left to the sequencer")
	results := runConcurrently(len(replicas), func(i int) error {
		for {
			if err := replicas[i].FlushRevocations(t.Context(), 0); !errors.Is(err, backlog.ErrRevocationsInOutbox) {
				return err
			}
		}
	})
	for range replicas {
		testenv.Eventually(t, "a flush to finish", func() bool { return len(results) > 0 })
		require.NoError(t, <-results)
		require.Equal(t, count, stored())
	}

	// A locked stream matters only while a revocation is waiting.
	pgtest.Exec(t, holder, "select from fanfare.streams for update")
	require.NoError(t, replicas[0].FlushRevocations(t.Context(), 0))
	pgtest.Exec(t, conn, "select fanfare.revoke('alice')")
	err := replicas[0].FlushRevocations(t.Context(), 0)
	require.ErrorIs(t, err, backlog.ErrRevocationsInOutbox)
	require.ErrorIs(t, err, backlog.ErrUnavailable)
	requireCode(t, err, codeLockNotAvailable)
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
	stream := backlog.StreamName{Channel: backlog.RevocationChannel}
	_, err := s.Load(ctx, 0, []backlog.LoadRequest{{Stream: stream}})
	require.NoError(t, err)
	_, err = s.ReadPage(ctx, 0, backlog.PageRequest{Stream: stream})
	require.NoError(t, err)
}
