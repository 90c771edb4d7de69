package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/internal/work"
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

// withSessionCheck is a prefix for a shell script. It makes each psql command fail if the command
// changes its session's search_path, role or other settings, which a transaction pooler would pass
// on to the application. The session starts with a search_path of its own, as it does with
// PgBouncer's connect_query.
//
// The check commits first, because SET LOCAL looks like SET until --single-transaction has ended.
const withSessionCheck = `psql() {
	command psql --command 'set search_path = shop' "$@" --command commit --command "do \$\$ declare settings text; begin
		select string_agg(name || '=' || setting, ', ') into settings from pg_settings where source = 'session';
		assert settings = 'search_path=shop', format('the session has the settings %L', settings);
		assert current_user = session_user, 'the session has the role ' || current_user;
	end \$\$"
}
`

// This test runs the commands of the troubleshooting page, beside a running replica whose role
// does not own the schema, and cannot guard it.
func TestMigration_DocumentedRepairOfViewsLosesNothing(t *testing.T) {
	parallel(t)
	script := testenv.ReadDoc(t, "docs/operations/troubleshooting.md").Block(t, "sh", "SCHEMA=")

	server := pgtest.Start(t)
	admin := pgtest.Dial(t, server.URL("postgres"))
	for _, statement := range []string{"create role owner login", "create role replica login", "create database app owner owner", "revoke temporary on database app from public"} {
		pgtest.Exec(t, admin, statement)
	}
	urlFor := func(role string) string { return strings.Replace(server.URL("app"), "//postgres@", "//"+role+"@", 1) }
	ownerURL, replicaURL := urlFor("owner"), urlFor("replica")
	owner := pgtest.Dial(t, servicetest.MigrateDatabase(t, ownerURL))
	require.Equal(t, "owner", pgtest.Query[string](t, owner, "select current_user::text"))
	const grantsSQL = `grant usage on schema fanfare to replica; grant execute on all functions in schema fanfare to replica;
		grant select, insert, update, delete on all tables in schema fanfare to replica`
	pgtest.Exec(t, owner, grantsSQL+"; create table t (); select fanfare.stream_table('t', 'app')")
	fx := newFixture(t, servicetest.Database{URL: replicaURL})
	sub := fx.subscribe(live(applicationStream))
	repair := func(url string) {
		cmd := exec.CommandContext(fx.ctx, "sh", "-ec", withSessionCheck+script)
		cmd.Dir, cmd.Env = t.TempDir(), append(os.Environ(), "OWNER_DATABASE_URL="+url, "SCRATCH_DATABASE_URL="+server.NewDatabase(t),
			"PATH="+server.BinDir()+":"+filepath.Dir(testenv.Build(t, "cmd/fanfare"))+":"+os.Getenv("PATH"))
		output, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s", output)
	}

	// The remaining views keep their grants, and the views that depend on them.
	pgtest.Exec(t, owner, "create view report as select from fanfare.stream_states; drop view fanfare.policy_lock")
	repair(urlFor("postgres"))
	require.NoError(t, pgbacklog.Migrate(fx.ctx, replicaURL, "", nil))
	require.Equal(t, "owner", pgtest.Query[string](t, owner, "select viewowner::text from pg_views where viewname = 'policy_lock'"))
	pgtest.Exec(t, owner, "drop view report")

	fx.publish(durable(applicationStream, "stored"))
	sub.requirePayloads("stored")
	views := pgtest.Query[string](t, owner, "select string_agg('fanfare.' || viewname, ', ') from pg_views where schemaname = 'fanfare'")
	pgtest.Exec(t, owner, "drop view "+views)
	pgtest.Exec(t, owner, "insert into t default values")
	taskID := pgtest.Query[int64](t, owner, "select task_id from fanfare.enqueue('jobs', 'emails', 'waiting')")
	require.ErrorContains(t, pgbacklog.Migrate(fx.ctx, ownerURL, "", nil), "troubleshooting.md#a-schema-tool-dropped-objects")
	repair(ownerURL)
	pgtest.Exec(t, owner, grantsSQL)

	require.NoError(t, pgbacklog.Migrate(fx.ctx, replicaURL, "", nil))
	sub.requireSequences(2, 2) // the signal
	require.Empty(t, sub.gaps())
	require.Len(t, fx.readFrames(applicationStream, nil).GetFrames(), 2)
	require.Equal(t, taskID, nextWorkResponse(t, fx.openIdleWorker(work.MinPollInterval)).GetClaim().GetTask().GetId())
}
