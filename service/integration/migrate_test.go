package integration

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// One of the three migrations waits for the open transaction, and the others wait for that one.
func TestMigration_WarnsWhileBlocked(t *testing.T) {
	parallel(t)
	url := pgtest.NewDatabase(t)
	blocker := pgtest.Dial(t, url)
	pgtest.Exec(t, blocker, "begin; create schema fanfare")

	serve := servicetest.Launch(t, servicetest.Command(t, "serve", "--store", url, "--grpc", "127.0.0.1:0", "--http", "off"))
	migrate := servicetest.Launch(t, servicetest.Command(t, "migrate", "--store", url))
	var embeddedLogs testenv.Logs
	embeddedDone := make(chan error, 1)
	go func() {
		server, err := embedded.Start(t.Context(), embedded.Config{Database: url, Logger: embeddedLogs.Logger()})
		if err == nil {
			err = server.Close()
		}
		embeddedDone <- err
	}()
	for name, logs := range map[string]*testenv.Logs{"serve": &serve.Stderr, "migrate": &migrate.Stderr, "embedded": &embeddedLogs} {
		testenv.Eventually(t, "a warning from "+name, func() bool { return len(logs.Lines("WARN", "still migrating")) == 1 })
	}

	pgtest.Exec(t, blocker, "rollback")
	require.NoError(t, <-embeddedDone)
	require.NoError(t, migrate.AwaitExit(t.Context()))
	_, err := serve.AwaitReady(t.Context())
	require.NoError(t, err)
}

func TestMigration_HealthyStartDoesNotWarn(t *testing.T) {
	parallel(t)
	url := pgtest.NewDatabase(t)
	// On a busy machine, a first installation can be slow enough to deserve the warning.
	require.NoError(t, pgbacklog.Migrate(t.Context(), url, "", nil))
	var logs testenv.Logs
	server, err := embedded.Start(t.Context(), embedded.Config{Database: url, Logger: logs.Logger()})
	require.NoError(t, err)
	defer server.Close()

	// The warning of a later, blocked migration shows that the delay has passed.
	blocker := pgtest.Dial(t, url)
	pgtest.Exec(t, blocker, "begin; create schema marker")
	done := make(chan error, 1)
	go func() { done <- pgbacklog.Migrate(t.Context(), url, "marker", logs.Logger()) }()
	testenv.Eventually(t, "the marker's warning", func() bool { return len(logs.Lines("still migrating", "schema=marker")) == 1 })
	pgtest.Exec(t, blocker, "rollback")
	require.NoError(t, <-done)

	require.Empty(t, logs.Lines("still migrating", "schema=fanfare"))
}
