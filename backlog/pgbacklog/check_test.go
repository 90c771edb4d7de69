package pgbacklog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestOpen_ReportsFailedQueryAsSuch(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	roleURL, role := newServerRole(t, url)
	open := func() error {
		_, err := Open(t.Context(), Config{URL: roleURL})
		require.ErrorContains(t, err, "a query that checks the database failed")
		require.NotContains(t, err.Error(), "cannot be reached")
		return err
	}

	execute(t, url, "alter role "+role+" set lock_timeout = '200ms'")
	locker := pgtest.Dial(t, url)
	pgtest.Exec(t, locker, "begin; lock table fanfare.announcement_keys")
	require.ErrorIs(t, open(), backlog.ErrUnavailable, "a lock passes, so the server should retry")
	pgtest.Exec(t, locker, "rollback")

	execute(t, url, "alter table fanfare.announcement_keys rename key_id to renamed")
	require.NotErrorIs(t, open(), backlog.ErrUnavailable)
}
