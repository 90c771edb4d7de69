package pgbacklog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestGuard_AllowsUpgradeAndCoversItsTablesWhenRenewed(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	listener, owner := pgtest.Dial(t, url), pgtest.Dial(t, url)
	requireRefused := func(statement string) {
		_, err := owner.Exec(t.Context(), statement)
		requireCode(t, err, codeDependentObjects)
	}
	pgtest.Exec(t, listener, guardSQL)
	pgtest.Exec(t, owner, futureMigrationScript(t, "create table future ()"))

	// A renewal that cannot get its locks leaves the previous guard.
	pgtest.Exec(t, owner, "begin; lock table fanfare.fanfare_version")
	_, err := listener.Exec(t.Context(), guardSQL)
	require.True(t, hasCode(err, codeLockNotAvailable) || hasCode(err, codeQueryCanceled), err)
	pgtest.Exec(t, owner, "rollback")
	requireRefused("drop table fanfare.tasks cascade")

	pgtest.Exec(t, listener, guardSQL)
	requireRefused("drop table fanfare.future cascade")
}
