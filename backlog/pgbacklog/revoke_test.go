package pgbacklog

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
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
	pgtest.Exec(t, conn, "select fanfare.set_policy('fanfare.revocations', retention_age => '1h'); set lock_timeout = 1")
	revoke(time.Hour)
	pgtest.Exec(t, conn, "select fanfare.reset_policy('fanfare.revocations'), fanfare._flush_stream('fanfare.revocations', '', 1000)")

	// Neither open transactions nor missing settings may hold up or fail the caller.
	pgtest.Exec(t, conn, "delete from fanfare.settings")
	pgtest.Exec(t, other, `begin; select fanfare.revoke(E'line\nbreak'); select from fanfare.streams for update; lock fanfare.policy_lock`)
	revoke(backlog.DefaultRevocationAge)
}
