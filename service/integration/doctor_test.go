package integration

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/clientlib"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/failover"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/clienttest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestDoctor_WrongServerOrDatabase(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t)
	url := servicetest.MigrateDatabase(t, server.URL("postgres"))
	standby := server.Standby().URL("postgres")
	require.Regexp(t, "^fail.*standby", servicetest.RunDoctor(t, standby)["primary"])
	require.Regexp(t, "^fail.*recovery", servicetest.RunDoctor(t, url, "--listen-store", standby)["notify"])
	require.Regexp(t, "^fail.*different databases", servicetest.RunDoctor(t, url, "--listen-store", servicetest.MigrateDatabase(t, server.NewDatabase(t)))["notify"])
	require.Regexp(t, "^fail.*does not exist", servicetest.RunDoctor(t, server.URL("latin"))["connectivity"])
	pgtest.Exec(t, pgtest.Dial(t, url), "create database latin template template0 encoding 'LATIN1' locale 'C'")
	require.Regexp(t, "^fail.*LATIN1", servicetest.RunDoctor(t, server.URL("latin"))["version"])
}

func TestDoctor_ServerSettings(t *testing.T) {
	parallel(t)
	url := pgtest.Start(t, "autovacuum=off", "synchronous_standby_names=absent", "max_connections=35").URL("postgres")
	// A replica needs up to 32 connections, and the server allows 32 (35 minus 3 reserved for
	// superusers). Occupy most of the 32, so that too few are free.
	for range 28 {
		pgtest.Dial(t, url)
	}
	results := servicetest.RunDoctor(t, url)
	require.Regexp(t, "^warn.*absent", results["primary"])
	require.Regexp(t, "^warn: autovacuum is off", results["bloat"])
	require.Regexp(t, "^warn: 32 needed.*allows 32", results["connections"])
}

// Worker processes normally share one local replica, the host hub. The doctor command
// must warn about workers that connect directly to the database instead, and must count
// their connections.
func TestDoctor_WorkersWithoutHub(t *testing.T) {
	parallel(t)
	url := pgtest.Start(t).URL("postgres")
	servicetest.Serve(t, "--store", url)
	for check, result := range servicetest.RunDoctor(t, url) {
		if check != "version" { // this verdict depends on the installed PostgreSQL release
			require.Regexp(t, "^ok", result, check)
		}
	}
	for range 2 {
		conn, err := failover.New(failover.Config{Hub: failover.NoHub, Database: url})
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		clienttest.PublishFrame(t, clientlib.New(conn), clienttest.Frame("s", "x"))
	}
	results := servicetest.RunDoctor(t, url)
	require.Regexp(t, "^warn.*1 from replicas.*2 from workers", results["listeners"])
	// The replica needs 32 connections, and each worker needs 4.
	require.Regexp(t, "^ok: 40 needed", results["connections"])
	require.Regexp(t, "^warn: 232 needed", servicetest.RunDoctor(t, url, "--failover-workers", "50")["connections"])
}

// Embedded servers need no hub and no replica, even if several run on one host.
func TestDoctor_EmbeddedServers(t *testing.T) {
	parallel(t)
	url := pgtest.Start(t).URL("postgres")
	for range 2 {
		server, err := embedded.Start(t.Context(), embedded.Config{Database: url})
		require.NoError(t, err)
		t.Cleanup(func() { _ = server.Close() })
	}
	results := servicetest.RunDoctor(t, url)
	require.Regexp(t, "^ok.*0 from replicas.*2 from embedded servers, 0 from workers.*hosts: 1", results["listeners"])
	require.Regexp(t, `^ok: 28 needed \(replicas: 0.*embedded servers: 2, up to 14 each, and 7 more`, results["connections"])
	require.Regexp(t, "^ok: 60 needed", servicetest.RunDoctor(t, url, "--replicas", "1")["connections"])

	servicetest.Serve(t, "--store", url)
	require.Regexp(t, "^ok: 60 needed", servicetest.RunDoctor(t, url)["connections"])
}

// Here the doctor command runs as an unprivileged role, which cannot see when other roles'
// transactions started. It must instead measure a snapshot's age in transaction IDs.
func TestDoctor_OldSnapshotsAndBloat(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t)
	url := servicetest.MigrateDatabase(t, server.URL("postgres"))
	admin, reader := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, admin, "select pg_create_physical_replication_slot('abandoned', true)")
	standby := server.Standby("primary_slot_name=abandoned", "hot_standby_feedback=on", "wal_receiver_status_interval=1")
	testenv.Eventually(t, "the slot to hold a snapshot", func() bool {
		return pgtest.Query[bool](t, admin, "select xmin is not null from pg_replication_slots")
	})
	standby.Stop("fast")
	pgtest.Exec(t, reader, "begin isolation level repeatable read; select")
	pgtest.Exec(t, admin, "do $$ begin for i in 1 .. 100000 loop perform pg_current_xact_id(); commit; end loop; end $$")
	pgtest.Exec(t, admin, `create role limited login;
		insert into fanfare.tasks (channel, group_name, payload) select 'c', 'g', '' from generate_series(1, 110000);
		delete from fanfare.tasks; select pg_stat_force_next_flush()`)

	results := servicetest.RunDoctor(t, strings.Replace(url, "postgres@", "limited@", 1))
	require.Regexp(t, fmt.Sprintf("^warn.*session %d ", reader.PgConn().PID()), results["snapshots"])
	require.Contains(t, results["snapshots"], "replication slot abandoned")
	require.Regexp(t, `^warn: tasks has \d+ dead`, results["bloat"])
}
