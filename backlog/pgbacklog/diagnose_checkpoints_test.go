package pgbacklog

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestWALUsage_Finding(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		writtenMB, maxSizeMB float64
		elapsed              time.Duration
		verdict              Verdict
		remedy               string
	}{
		"idle for a month":        {0, 1024, 720 * time.Hour, VerdictOK, ""},
		"short burst":             {100, 1024, time.Second, VerdictOK, ""},
		"just below the trigger":  {530, 1024, 5 * time.Minute, VerdictOK, ""},
		"just above the trigger":  {550, 1024, 5 * time.Minute, VerdictWarn, "to 2GB"},
		"10 MB/s":                 {600, 1024, time.Minute, VerdictWarn, "to 7GB"},
		"10 MB/s, raised too low": {3000, 4096, 5 * time.Minute, VerdictWarn, "to 7GB"},
		"10 MB/s, raised enough":  {5400, 7168, 9 * time.Minute, VerdictOK, ""},
	} {
		f := walUsage{writtenMB: tc.writtenMB, elapsed: tc.elapsed, maxSizeMB: tc.maxSizeMB, completionTarget: 0.9, timeout: 5 * time.Minute}.finding()
		assert.Equal(t, tc.verdict, f.Verdict, name)
		assert.Contains(t, f.Remedy, tc.remedy, name)
	}
}

func TestDiagnose_Checkpoints(t *testing.T) {
	t.Parallel()
	url := pgtest.Start(t, "max_wal_size=128MB", "checkpoint_timeout=1h").URL("postgres")
	admin := pgtest.Dial(t, url)
	cfg := DiagnoseConfig{Store: Config{URL: withUser(t, url, "limited", "x")}}
	for _, sql := range []string{
		"create role limited login", "checkpoint", "checkpoint",
		"select pg_backup_start('b', true)", "select pg_backup_stop(false)", "create database other",
	} {
		pgtest.Exec(t, admin, sql)
	}
	requireFinding(t, cfg, "checkpoints", VerdictOK, "max_wal_size is 128 MB")

	// Stay below the trigger, so that no checkpoint completes during the check.
	pgtest.Exec(t, admin, "checkpoint")
	pgtest.Exec(t, admin, "select pg_logical_emit_message(true, 'test', repeat('x', 1 << 20)) from generate_series(1, 42)")
	f := requireFinding(t, cfg, "checkpoints", VerdictWarn, "checkpoint_timeout is 1h")

	_, size, found := strings.Cut(f.Remedy, "max_wal_size to ")
	require.True(t, found, f.Remedy)
	pgtest.Exec(t, admin, "alter system set max_wal_size = '"+size+"'")
	pgtest.Exec(t, admin, "select pg_reload_conf()")
	testenv.Eventually(t, "the new setting to apply", func() bool { return pgtest.Query[string](t, admin, "show max_wal_size") == size })
	requireFinding(t, cfg, "checkpoints", VerdictOK, "max_wal_size")

	pgtest.Exec(t, admin, "revoke execute on function pg_control_checkpoint from public")
	requireFinding(t, cfg, "checkpoints", VerdictSkip, "pg_control_checkpoint")
}
