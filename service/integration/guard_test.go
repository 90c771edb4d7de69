package integration

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/embedded"
	"github.com/fanfare-io/fanfare/service/servicetest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

const (
	dropSchemaSQL  = "drop schema fanfare cascade"
	countGuardsSQL = "select count(*) from pg_class where relname = 'a_running_fanfare_replica'"
)

func requireDropRefused(t *testing.T, conn *pgx.Conn, statement string) {
	t.Helper()
	testenv.Eventually(t, "an answer other than a deadlock to "+statement, func() bool {
		_, err := conn.Exec(t.Context(), statement)
		var pgErr *pgconn.PgError
		require.ErrorAs(t, err, &pgErr, statement)
		if pgErr.Code == "40P01" {
			return false
		}
		require.Equal(t, "2BP01", pgErr.Code, statement)
		require.Contains(t, pgErr.Message, "a_running_fanfare_replica", statement)
		return true
	})
}

func TestGuard_RefusesDropsUntilTheServerStops(t *testing.T) {
	parallel(t)
	for _, test := range []struct {
		schema string
		pooled bool
	}{{schema: "fanfare"}, {schema: "fanfare", pooled: true}, {schema: `$$ "Odd'`}} {
		t.Run(test.schema, func(t *testing.T) {
			parallel(t)
			url := pgtest.NewDatabase(t)
			conn, schema := pgtest.Dial(t, url), pgx.Identifier{test.schema}.Sanitize()
			require.NoError(t, pgbacklog.Migrate(t.Context(), url, test.schema, nil))
			drops := pgtest.Query[[]string](t, conn, `select array(
				select format('drop %s %s cascade', case relkind when 'v' then 'view' else 'table' end, oid::regclass)
				  from pg_class where relnamespace = $1::text::regnamespace and relkind in ('r', 'v'))`, schema)
			require.Greater(t, len(drops), 20)
			pgtest.Exec(t, conn, "create table "+schema+".users_own ()")
			if test.pooled { // in session mode, and without a reset query
				proxy := pgtest.Proxy(t, url)
				proxy.HidePID()
				url = proxy.URL(url)
			}
			server, err := embedded.Start(t.Context(), embedded.Config{Database: url, Schema: test.schema})
			require.NoError(t, err)
			defer server.Close()

			for _, statement := range append(drops, "drop schema "+schema+" cascade") {
				requireDropRefused(t, conn, statement)
			}
			pgtest.Exec(t, conn, "drop table "+schema+".users_own")

			require.NoError(t, server.Close())
			require.Zero(t, pgtest.Query[int](t, conn, countGuardsSQL))
			pgtest.Exec(t, conn, "drop schema "+schema+" cascade")
		})
	}
}

func TestGuard_AllowsMaintenance(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t, "wal_level=logical")
	url := servicetest.MigrateDatabase(t, server.NewDatabase(t))
	conn := pgtest.Dial(t, url)
	fx := newFixture(t, servicetest.Database{URL: url})
	require.Equal(t, 1, pgtest.Query[int](t, conn, countGuardsSQL))

	testenv.Eventually(t, "a listener without locks", func() bool {
		return pgtest.Query[bool](t, conn, "select not exists (select from pg_locks join pg_stat_activity using (pid) where application_name like 'fanfare-listen%')")
	})
	pgtest.Exec(t, conn, "create publication everything for all tables")
	require.Equal(t, []string{"fanfare"}, pgtest.Query[[]string](t, conn, "select array(select distinct schemaname::text from pg_publication_tables)"))
	pgtest.Exec(t, conn, "vacuum full fanfare.streams, fanfare.tasks")
	pgtest.Exec(t, conn, "reindex table concurrently fanfare.tasks")

	dump, copyURL := t.TempDir()+"/dump", server.NewDatabase(t)
	server.RunClient(t, "pg_dump", "--format", "custom", "--file", dump, url)
	server.RunClient(t, "pg_restore", "--exit-on-error", "--dbname", copyURL, dump)
	pgtest.Exec(t, pgtest.Dial(t, copyURL), dropSchemaSQL)

	fx.publishWithRetry(durable(testStream, "after"))
	testenv.Eventually(t, "the guard of the new session", func() bool { return pgtest.Query[int](t, conn, countGuardsSQL) == 1 })
	requireDropRefused(t, conn, dropSchemaSQL)
}

// pg_restore continues after errors, so it drops and loads whatever it can.
func TestGuard_KeepsRowsThroughCleanRestore(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t)
	b := newBackup(t, server)
	b.publishN(testStream, 10, 0)

	output, err := exec.Command(filepath.Join(server.BinDir(), "pg_restore"), "--clean", "--dbname", b.db.URL, b.archivePath).CombinedOutput()
	require.Error(t, err)
	require.Contains(t, string(output), "a_running_fanfare_replica")

	require.NoError(t, pgbacklog.Migrate(t.Context(), b.db.URL, "", nil))
	pgtest.Exec(t, b.dialSQL(), publish15FramesSQL)
	require.Equal(t, 35, pgtest.Query[int](t, b.dialSQL(), "select count(*) from fanfare.channel_frames"))
	testenv.Eventually(t, "a successful publish", func() bool { return b.tryPublish(durable(testStream, "after")) == nil })
}

func TestGuard_ReplicaRunsWithoutIt(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t)
	url := servicetest.MigrateDatabase(t, server.URL("postgres"))
	admin := pgtest.Dial(t, url)
	pgtest.Exec(t, admin, `create role replica login; revoke temporary on database postgres from public;
		grant usage on schema fanfare to replica; grant execute on all functions in schema fanfare to replica;
		grant select, insert, update, delete on all tables in schema fanfare to replica`)
	var logs testenv.Logs
	fx := newFixture(t, servicetest.Database{URL: strings.Replace(url, "//postgres@", "//replica@", 1)}, func(c *servicetest.Config) {
		c.Logger, c.Listener.PingInterval = logs.Logger(), 10*time.Millisecond
	})
	sub := fx.subscribe(live(testStream))
	fx.publish(durable(testStream, "delivered"))
	sub.requirePayloads("delivered")
	require.Len(t, logs.Lines("WARN", "cannot guard the schema", "TEMPORARY"), 1)
	require.Empty(t, logs.Lines("channel reconnect"))
}

// A guard whose session could not clean up must not keep the owner from uninstalling. Only a
// superuser could drop another session's temporary tables.
func TestGuard_GoesAwayAfterDatabaseCrashOrFailover(t *testing.T) {
	parallel(t)
	const frequentAutovacuum = "autovacuum_naptime=1"
	primary := pgtest.Start(t, frequentAutovacuum)
	url := servicetest.MigrateDatabase(t, primary.URL("postgres"))
	fx := newFixture(t, servicetest.Database{URL: url})
	conn := pgtest.Dial(t, url)
	requireDropRefused(t, conn, dropSchemaSQL)
	pgtest.Exec(t, conn, "checkpoint")
	standby := primary.Standby(frequentAutovacuum)
	require.Equal(t, 1, pgtest.Query[int](t, pgtest.Dial(t, standby.URL("postgres")), countGuardsSQL))

	primary.Stop("immediate")
	_ = fx.replicaA.Stop() // may report the lost database
	primary.StartAgain()
	pgtest.Exec(t, pgtest.Dial(t, standby.URL("postgres")), "select pg_promote()")
	for _, server := range []*pgtest.Server{primary, standby} {
		conn := pgtest.Dial(t, server.URL("postgres"))
		testenv.Eventually(t, "no temporary objects", func() bool {
			return pgtest.Query[bool](t, conn, "select not exists (select from pg_class where relpersistence = 't')")
		})
		pgtest.Exec(t, conn, dropSchemaSQL)
	}
}

func TestGuard_DoesNotWaitForSynchronousStandby(t *testing.T) {
	parallel(t)
	server := pgtest.Start(t)
	url := servicetest.MigrateDatabase(t, server.URL("postgres"))
	newFixture(t, servicetest.Database{URL: url}, func(c *servicetest.Config) { c.Listener.PingInterval = 10 * time.Millisecond })
	conn := pgtest.Dial(t, url)
	const guardSQL = "select array(select oid from pg_class where relname = 'a_running_fanfare_replica')"
	first := pgtest.Query[[]uint32](t, conn, guardSQL)
	pgtest.Exec(t, conn, "alter system set synchronous_standby_names = absent")
	pgtest.Exec(t, conn, "select pg_reload_conf()")
	testenv.Eventually(t, "the new setting", func() bool { return pgtest.Query[string](t, conn, "show synchronous_standby_names") != "" })

	pgtest.Exec(t, conn, "select pg_terminate_backend(pid) from pg_stat_activity where application_name like 'fanfare-listen%'")
	testenv.Eventually(t, "a new guard in place of the first", func() bool {
		guards := pgtest.Query[[]uint32](t, conn, guardSQL)
		return len(guards) == 1 && guards[0] != first[0]
	})
}
