package pgbacklog

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func TestSignal_ReadsNoOtherColumn(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create table t (s int, n int, body text); alter table t alter body set storage external;
		insert into t select i, 0, repeat('x', 1 << 20) from generate_series(1, 20) i; select fanfare.stream_table('t', scope => '{s}')`)
	const toastBlocksSQL = "select pg_stat_get_xact_blocks_fetched(reltoastrelid) from pg_class where oid = 't'::regclass"
	pgtest.Exec(t, conn, "begin")
	before := pgtest.Query[int](t, conn, toastBlocksSQL)
	pgtest.Exec(t, conn, "update t set n = n + 1")
	require.Len(t, pgtest.Query[[]string](t, conn, sentSQL), 20)
	require.Equal(t, before, pgtest.Query[int](t, conn, toastBlocksSQL))

	pgtest.Exec(t, conn, "select md5(body) from t limit 1")
	require.Greater(t, pgtest.Query[int](t, conn, toastBlocksSQL), before, "the counter must notice a read")
}

func TestSignal_NeedsBothGrants(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := app.Config().User
	s.execute(t, "insert into orders values (1); select fanfare.stream_table('orders', scope => '{id}')")
	for _, setup := range []string{
		"", "grant execute on function fanfare.send_change to " + role + "; revoke usage on schema fanfare from " + role,
	} {
		s.execute(t, setup)
		for _, sql := range []string{"insert into orders values (2)", "truncate orders", "select fanfare.signal('orders', '1')"} {
			_, err := app.Exec(t.Context(), sql)
			requireCode(t, err, codeInsufficientPrivilege)
		}
	}
	_, err := app.Exec(t.Context(), "insert into orders values (2)")
	require.ErrorContains(t, err, "USAGE on schema fanfare (")
}

// From PostgreSQL 16, a subscription applies rows as the table's owner, in a security-restricted
// operation.
func TestSignal_LogicalReplication(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "wal_level=logical", "max_prepared_transactions=5", "wal_retrieve_retry_interval=20ms")
	publisherURL := server.NewDatabase(t)
	publisher, subscriber := pgtest.Dial(t, publisherURL), pgtest.Dial(t, migrateDefaultSchema(t, server.NewDatabase(t)))
	pgtest.Exec(t, subscriber, `create role shop; grant usage on schema fanfare to shop; grant execute on function fanfare.send_change to shop;
		set search_path = public, fanfare; select pg_advisory_lock(_sender_lock()) -- makes every sender wake the sequencer`)
	channel := pgtest.Listen(t, subscriber, "_send")
	awaitFrames := func(want ...string) {
		t.Helper()
		testenv.Eventually(t, fmt.Sprint(want), func() bool { return len(pgtest.Query[[]string](t, subscriber, sentSQL)) >= len(want) })
		require.ElementsMatch(t, want, pgtest.Query[[]string](t, subscriber, sentSQL))
		pgtest.Exec(t, subscriber, "delete from outbox")
	}
	subscribe := func(table, options string) {
		definition := "create table " + table + " (id int primary key, s text);"
		pgtest.Exec(t, publisher, definition+fmt.Sprintf("insert into %[1]s values (1, 'copied'); create publication %[1]s for table %[1]s", table))
		// CREATE SUBSCRIPTION would wait for itself if it created a slot on its own server.
		pgtest.Exec(t, publisher, "select pg_create_logical_replication_slot($1, 'pgoutput')", table)
		pgtest.Exec(t, subscriber, definition+fmt.Sprintf(`alter table %[1]s owner to shop; select stream_table('%[1]s', scope => '{s}');
			alter table %[1]s enable always trigger %[2]q; select stream_table('%[1]s', scope => '{s}')`, table, triggerName(table)))
		pgtest.Exec(t, subscriber, fmt.Sprintf("create subscription %[1]s connection '%s' publication %[1]s with (create_slot = false, %[3]s)",
			table, publisherURL, options))
		t.Cleanup(func() { execute(t, subscriber.Config().ConnString(), "drop subscription "+table) })
		awaitFrames("[copied]")
	}

	subscribe("prepared", "two_phase = true")
	testenv.Eventually(t, "two-phase commit to be enabled", func() bool {
		return pgtest.Query[bool](t, subscriber, "select subtwophasestate = 'e' from pg_subscription")
	})
	pgtest.Exec(t, publisher, "begin; insert into prepared values (2, 'a'); prepare transaction 'x'")
	testenv.Eventually(t, "the subscriber to prepare the transaction", func() bool {
		return pgtest.Query[int](t, subscriber, "select count(*) from pg_prepared_xacts") == 2
	})
	pgtest.Exec(t, publisher, "commit prepared 'x'")
	awaitFrames("[a]")

	subscribe("plain", "two_phase = false")
	require.True(t, notifiedBeforeMarker(t, subscriber, channel))
	pgtest.Exec(t, publisher, "update plain set s = 'b'")
	awaitFrames("[copied]", "[b]")
	pgtest.Exec(t, publisher, "truncate plain")
	awaitFrames("[b]")

	// A session that only imitates a subscription can still prepare its transaction.
	local := pgtest.Dial(t, subscriber.Config().ConnString())
	pgtest.Exec(t, local, "begin; set local session_replication_role = replica; insert into plain values (9, 'local'); prepare transaction 'y'")
	pgtest.Exec(t, local, "commit prepared 'y'")
	awaitFrames("[local]")
}

func TestSignal_IgnoresCastsOfAnEnum(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create type e as enum ('a'); create domain d as e; create table t (x e, y d, z e);
		create function f(e) returns text return 'cast'; create cast (e as text) with function f(e);
		select fanfare.stream_table('t', scope => '{x,y,z}')`)
	for _, sql := range []string{"insert into t values ('a', 'a', null)", "truncate t"} {
		pgtest.Exec(t, conn, "delete from fanfare.outbox;"+sql)
		require.Equal(t, []string{"[a/a/]"}, pgtest.Query[[]string](t, conn, sentSQL), sql)
	}
}

// Any role with USAGE on the schema can create a trigger that calls send_signals.
func TestSignal_RoleWithoutGrantsCannotClaimAChannel(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := app.Config().User
	const streamRows = "select fanfare.stream_table('orders', 'c', columns => '{}')"
	s.execute(t, streamRows+"; create table public.a (); alter table a owner to "+role+"; grant usage on schema fanfare to "+role+
		"; revoke execute on function fanfare.send_change from "+role)
	const trigger = " for each row when (fanfare.signal('c')) execute function fanfare.send_signals('c');"
	pgtest.Exec(t, app, "create trigger x after insert on a"+trigger+"create temp table u (); create trigger x after insert on u"+trigger)

	s.execute(t, "select fanfare.snapshot('c', '');"+streamRows)
	problems, err := s.readTableProblems(t.Context())
	require.NoError(t, err)
	require.NotEmpty(t, problems)
	for _, p := range problems {
		require.Equal(t, "public.a", p.Table, p.Problem)
	}

	s.execute(t, "alter table orders disable trigger user")
	problems, err = s.readTableProblems(t.Context())
	require.NoError(t, err)
	require.Equal(t, "public.orders", problems[0].Table, "the problems of authorized tables come first")
}

func TestStreamTable_UpdatesTruncateTriggersOfPartitions(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create table t (s text) partition by list (s); create table p partition of t default;
		insert into t values ('a');
		create trigger copy before truncate on p execute function fanfare.send_row('t', '{s}', '');
		alter table p enable always trigger copy;
		select fanfare.stream_table('t', scope => '{s}'); alter table t rename s to renamed;
		set session_replication_role = replica; truncate p`)
	require.Equal(t, []string{"[a]"}, pgtest.Query[[]string](t, conn, sentSQL))
}
