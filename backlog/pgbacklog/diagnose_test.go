package pgbacklog

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func requireFinding(t *testing.T, cfg DiagnoseConfig, check string, verdict Verdict, evidence string) {
	t.Helper()
	cfg.Timeout = testenv.Timeout
	findings, err := Diagnose(t.Context(), cfg)
	require.NoError(t, err)
	f := findings[slices.IndexFunc(findings, func(f Finding) bool { return f.Check == check })]
	require.Equal(t, verdict, f.Verdict, "%+v", f)
	require.Contains(t, f.Evidence, evidence)
	require.Equal(t, verdict == VerdictWarn || verdict == VerdictFail, f.Remedy != "", "a finding must have a remedy if and only if it is a warning or failure: %+v", f)
}

// Roles and transactions are cluster-wide, so this test has its own server. Package
// service/compat covers the misconfigurations that are slow to set up.
func TestDiagnose_Misconfigurations(t *testing.T) {
	t.Parallel()
	url := migrateDefaultSchema(t, pgtest.Start(t, "max_prepared_transactions=1").URL("postgres"))
	admin := pgtest.Dial(t, url)
	cfg := DiagnoseConfig{Store: Config{URL: withUser(t, url, "server", "x")}, MaxSnapshotAge: time.Microsecond}
	// Each step builds on the previous ones.
	for _, step := range []struct {
		sql, check string
		verdict    Verdict
		evidence   string
	}{
		// A bare "select" does nothing, so the role does not exist yet.
		{"select", "connectivity", VerdictFail, `"server" does not exist`},
		{"create role server login connection limit 0", "connectivity", VerdictFail, "too many connections"},
		{"alter role server connection limit 20", "connections", VerdictWarn, "CONNECTION LIMIT (20)"},
		{"grant usage on schema fanfare to server; grant execute on all functions in schema fanfare to server;" +
			"grant all on all tables in schema fanfare to server; revoke update on fanfare.tasks from server", "privileges", VerdictFail, "update on tasks"},
		{"grant update on fanfare.tasks to server; create role analyst login", "payload-visibility", VerdictWarn, "4096 bytes, through LISTEN: analyst"},
		{"update fanfare.settings set inline_bytes = 0", "payload-visibility", VerdictOK, "analyst"},
		{"select fanfare.publish_ephemeral('c', '', 'x')", "payload-visibility", VerdictWarn, "ephemeral"},
		{"revoke connect on database postgres from public; grant connect on database postgres to server", "payload-visibility", VerdictOK, "only roles"},
		{"alter table fanfare.tasks set (autovacuum_enabled = off)", "bloat", VerdictWarn, "off for tasks"},
		{"select fanfare.send('c', 's', 'x'); update fanfare.outbox set created = now() - '1 hour'::interval", "outbox", VerdictWarn, `scope "s"`},
		// A newline (chr(10)) is an invalid scope, so the frame cannot be published.
		{"select fanfare.send_change('c', chr(10), '{}', 0)", "dead-letters", VerdictWarn, "1 in channel 'c'"},
		{"begin; prepare transaction 'forgotten'", "snapshots", VerdictWarn, "forgotten"},
		{"grant pg_read_all_stats to server; delete from fanfare.settings", "schema", VerdictFail, "needs repair"},
		{"begin isolation level repeatable read; select", "snapshots", VerdictWarn, fmt.Sprint("session ", admin.PgConn().PID())},
		{"commit; alter role server set default_transaction_read_only = on", "primary", VerdictFail, "read-only"},
	} {
		pgtest.Exec(t, admin, step.sql)
		requireFinding(t, cfg, step.check, step.verdict, step.evidence)
	}
}

func TestDiagnose_WarnsAboutVersionWithListenBug(t *testing.T) {
	t.Parallel()
	d := diagnosis{server: serverInfo{version: 160012, release: "16.12", encoding: "UTF8"}}
	f, err := d.checkVersion(t.Context())
	require.NoError(t, err)
	require.Equal(t, VerdictWarn, f.Verdict)
	require.Contains(t, f.Remedy, "16.13")
}
