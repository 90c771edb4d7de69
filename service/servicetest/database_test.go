package servicetest

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestOnEachStore_SelectsByCapability(t *testing.T) {
	var files []string
	for range 2 {
		OnEachStore(t, Needs{File}, func(t *testing.T, db Database) {
			require.Equal(t, SQLite, db.Kind())
			files = append(files, db.File())
		})
	}
	require.Len(t, files, 2)
	require.NotEqual(t, files[0], files[1])
}

func TestDatabase_Faults(t *testing.T) {
	t.Parallel()
	db := NewPostgreSQL(t)
	replica := Start(t, db.URL)
	conn := pgtest.Dial(t, db.URL)
	pgtest.Exec(t, conn, "set lock_timeout = '50ms'")
	requireBlockedUntilReleased := func(t *testing.T, release func(), statement string) {
		succeeds := func() bool { _, err := conn.Exec(t.Context(), statement); return err == nil }
		assert.False(t, succeeds(), "statement was not blocked")
		release()
		testenv.Eventually(t, "lock release", succeeds)
	}

	t.Run("LockStream", func(t *testing.T) {
		db.PublishSQL(t, testStream, "first")
		release, err := db.LockStream(t.Context(), testStream)
		require.NoError(t, err)
		requireBlockedUntilReleased(t, release, "select fanfare.publish('c', 's', '')")
	})
	t.Run("CreateStreamUncommitted", func(t *testing.T) {
		release, err := db.CreateStreamUncommitted(t.Context(), backlog.StreamName{Channel: "c", Scope: "new"})
		require.NoError(t, err)
		requireBlockedUntilReleased(t, release, "select fanfare.publish('c', 'new', '')")
		// release rolls back, so the stream holds only the frame published afterward.
		require.Equal(t, 1, pgtest.Query[int](t, conn, "select head::int from fanfare.streams where scope = 'new'"))
	})
	t.Run("HoldNotifyLock", func(t *testing.T) {
		release, err := db.HoldNotifyLock(t.Context())
		require.NoError(t, err)
		// HoldNotifyLock holds the lock by making a commit wait for a synchronous standby
		// that does not exist.
		testenv.Eventually(t, "a commit waiting for the standby", func() bool {
			return pgtest.Query[bool](t, conn, "select exists (select from pg_stat_activity where wait_event = 'SyncRep')")
		})
		// With synchronous_commit = local, this statement does not wait for the standby,
		// so only the NOTIFY lock can block it.
		requireBlockedUntilReleased(t, func() { assert.NoError(t, release()) }, "set synchronous_commit = local; notify x")
	})
	t.Run("ListenerConnections", func(t *testing.T) {
		connections, err := db.ListenerConnections(t.Context())
		require.NoError(t, err)
		require.Equal(t, map[string]int{"fanfare-listen/" + replica.Instance: 1}, connections)
	})
	t.Run("KillBackends", func(t *testing.T) {
		victim := pgtest.Dial(t, db.URL+"&application_name=victim-1")
		killedCount, err := db.KillBackends(t.Context(), "^victim-")
		require.NoError(t, err)
		require.Equal(t, 1, killedCount)
		require.Error(t, victim.Ping(t.Context()))
		require.NoError(t, conn.Ping(t.Context()))
	})
	t.Run("CrashBackend", func(t *testing.T) {
		require.NoError(t, db.CrashBackend(t.Context()))
		require.Error(t, conn.Ping(t.Context()))
	})
}
