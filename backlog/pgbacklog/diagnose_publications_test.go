package pgbacklog

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Roles are cluster-wide, so this test has its own server.
func TestPublications_WarnWithoutFailing(t *testing.T) {
	t.Parallel()
	adminURL := pgtest.Start(t).URL("postgres")
	execute(t, adminURL, "create role owner login; grant create on database postgres to owner; create table t (); create publication one for table t")
	url := withUser(t, adminURL, "owner", "x")
	cfg := DiagnoseConfig{Store: Config{URL: url}}
	migrationWarnings := func(schema string) []string {
		var logs testenv.Logs
		require.NoError(t, Migrate(t.Context(), url, schema, logs.Logger()))
		return logs.Lines("FOR ALL TABLES")
	}
	requireFinding(t, cfg, "publications", VerdictOK, "")
	require.Empty(t, migrationWarnings("unpublished"))

	execute(t, adminURL, "create publication cdc for all tables; create publication reports for all tables")
	f := requireFinding(t, cfg, "publications", VerdictWarn, ": cdc, reports;") // before the schema exists
	warnings := migrationWarnings(DefaultSchema)
	require.Len(t, warnings, 1)
	require.Contains(t, warnings[0], f.Evidence)
	requireFinding(t, cfg, "publications", VerdictWarn, f.Evidence)
	require.Empty(t, migrationWarnings(DefaultSchema), "another start")
	execute(t, url, "truncate fanfare.settings")
	require.Empty(t, migrationWarnings(DefaultSchema), "a repair")

	execute(t, adminURL, "revoke select on pg_publication from public")
	requireFinding(t, cfg, "publications", VerdictSkip, "permission denied")
	require.Empty(t, migrationWarnings("unreadable"))
}
