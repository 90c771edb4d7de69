package pgbacklog

import (
	"cmp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

func TestWatchTables_ReloadsOnlyAfterChange(t *testing.T) {
	t.Parallel()
	const (
		plain       = "create table t (id int primary key, s int, v int not null);"
		partitioned = `create table t (id int primary key, s int, v int not null) partition by range (id);
			create table t1 partition of t for values from (0) to (10);`
		enableAlways = `do $$ declare n name; begin for n in select tgname from pg_trigger where tgrelid = 't'::regclass loop
			execute format('alter table t enable always trigger %I', n); end loop; end $$;`
		loose = "create table t2 (like t including all);"
		swap  = "alter table t rename to old; alter table t2 rename to t;"
	)
	cases := []struct {
		name, table, change string // STREAM stands for the call of stream_table
		reload, broken      bool
	}{
		{name: "recreate", change: "drop table t;" + plain, reload: true, broken: true},
		{name: "recreate and stream", change: "drop table t;" + plain + "STREAM", reload: true},
		{name: "swap", change: loose + swap, reload: true, broken: true},
		{name: "swap and drop", change: loose + swap + "drop table old", reload: true, broken: true},
		{name: "drop", change: "drop table t", reload: true},
		{name: "drop triggers", reload: true, broken: true, change: `do $$ declare n name; begin
			for n in select tgname from pg_trigger where tgrelid = 't'::regclass loop execute format('drop trigger %I on t', n); end loop; end $$`},
		{name: "write with disabled triggers", change: "alter table t disable trigger user; update t set v = 2; alter table t enable trigger user", reload: true},
		{name: "widen key", change: "select unstream_table('t', 'c'); alter table t drop constraint t_pkey, add primary key (id, v); STREAM", reload: true},
		{name: "rewrite values", change: "alter table t alter v type bigint using v * 100", reload: true},
		{name: "rewrite values, then alter", change: "alter table t alter v type int using v * 100; commit; alter table t alter v set default 0", reload: true},
		{name: "disable, write and stream again", change: "alter table t disable trigger user; update t set v = 2; STREAM", reload: true},
		{name: "disable triggers that fire always", change: enableAlways + "commit; STREAM; commit; alter table t disable trigger user;" + enableAlways, reload: true},
		{name: "swap column", change: "alter table t add w int default 7; alter table t drop v; alter table t rename w to v", reload: true},
		{name: "rename label", table: "create type e as enum ('a');" + plain + "alter table t add e e;", change: "alter type e rename value 'a' to 'z'", reload: true},
		{name: "disable triggers of a partition", table: partitioned, reload: true,
			change: "alter table t1 disable trigger user; update t set v = 2; alter table t1 enable trigger user"},
		{name: "detach, write and attach", table: partitioned, reload: true,
			change: "alter table t detach partition t1; update t1 set v = 2; alter table t attach partition t1 for values from (0) to (10)"},
		{name: "drop partition", table: partitioned, change: "drop table t1", reload: true},
		{name: "detach partition", table: partitioned, change: "alter table t detach partition t1; drop table t1", reload: true},
		{name: "truncate partition", table: partitioned, change: "truncate t1", reload: true},
		{name: "attach filled partition", table: partitioned, reload: true, change: loose +
			"insert into t2 values (10, 2, 0); alter table t attach partition t2 for values from (10) to (20)"},

		{name: "attach empty partition", table: partitioned, change: loose + "alter table t attach partition t2 for values from (10) to (20)"},
		{name: "create partition", table: partitioned, change: "create table t2 partition of t for values from (10) to (20)"},
		{name: "rewrite without change", change: "cluster t using t_pkey; analyze t; reindex table t"},
		{name: "add column and index", change: "alter table t add n int default 1; create index on t (v)"},
		{name: "rename", change: "alter table t rename to renamed"},
		{name: "stream again", change: "STREAM"},
		{name: "enable triggers for replication", change: enableAlways},
		{name: "stream partitions again", table: partitioned, change: "STREAM"},
		{name: "unstream", change: "select unstream_table('t')"},
		{name: "unstream and drop", change: "select unstream_table('t', 'c'); drop table t"},
	}
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	w := tableWatch{store: fx.Store, subscribed: func(string) []string { return []string{"never had a frame"} }}
	watch := func(t *testing.T) []string {
		t.Helper()
		require.NoError(t, w.check(t.Context()))
		sent := pgtest.Query[[]string](t, fx.conn, sentSQL)
		for fx.stats().Pending > 0 {
			fx.runRound()
		}
		return sent
	}
	for columns, payload := range map[string]string{"null": "", "'{v}'": " {op: reload, truncated: true, table: t, old: null, new: null}"} {
		stream := "select stream_table('t', 'c', '{s}', " + columns + ");"
		for _, tc := range cases {
			t.Run(tc.name+"/"+columns, func(t *testing.T) {
				pgtest.Exec(t, fx.conn, `drop schema if exists app cascade; create schema app; set search_path = app, fanfare;
					delete from streamed_tables; delete from streams;`+cmp.Or(tc.table, plain)+stream)
				pgtest.Exec(t, fx.conn, "insert into t values (1, 1, 1)")
				require.Len(t, watch(t), 1, "the insert")

				pgtest.Exec(t, fx.conn, strings.ReplaceAll(tc.change, "STREAM", stream))
				problems, err := fx.readTableProblems(t.Context())
				require.NoError(t, err)
				require.Equal(t, tc.broken, len(problems) == 1 && problems[0].Fatal, problems)
				if !tc.reload {
					require.Empty(t, problems)
					require.Empty(t, watch(t))
					return
				}
				want := []string{"[1]" + payload, "[never had a frame]" + payload}
				require.Equal(t, want, watch(t))
				require.Empty(t, watch(t))

				pgtest.Exec(t, fx.conn, "update streams set updated = updated - interval '1 minute'; delete from idempotency_keys")
				if !tc.broken {
					require.Empty(t, watch(t))
					return
				}
				require.Equal(t, want[1:], watch(t), "subscribers of a broken table reload every minute")
				pgtest.Exec(t, fx.conn, "drop table if exists old;"+stream)
				require.ElementsMatch(t, want, watch(t), "after the repair")
				problems, err = fx.readTableProblems(t.Context())
				require.NoError(t, err)
				require.Empty(t, problems)
			})
		}
	}
}

// The page was disconnected at the reload, and its scope has since had its first frame.
func TestWatchTables_ReloadsScopeThatOpenedAfterReload(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, `create table t (id int primary key) partition by hash (id);
		create table t1 partition of t for values with (modulus 1, remainder 0); insert into t values (1);
		select fanfare.stream_table('t', 'c', columns => '{}')`)
	pgtest.Exec(t, fx.conn, "truncate t1")
	var scopes []string
	newWatch := func() *tableWatch {
		return &tableWatch{store: fx.Store, subscribed: func(string) []string { return scopes }}
	}
	require.NoError(t, newWatch().check(t.Context()))
	pgtest.Exec(t, fx.conn, "insert into t values (2)")
	fx.runUntil(sequencerIdle)
	scopes = []string{""}
	for range 2 { // replicas
		require.NoError(t, newWatch().check(t.Context()))
	}
	require.Equal(t, []string{"[] {op: reload, truncated: true, table: t, old: null, new: null}"}, pgtest.Query[[]string](t, fx.conn, sentSQL))
}

// A dump of the application's schema creates the triggers without calling stream_table.
func TestWatchTables_FindsTablesWithoutRecord(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, `create table t (id int); select fanfare.stream_table('t'); delete from fanfare.streamed_tables`)
	require.NoError(t, (&tableWatch{store: fx.Store}).check(t.Context()))
	pgtest.Exec(t, fx.conn, "drop table t; create table t (id int)")
	problems, err := fx.readTableProblems(t.Context())
	require.NoError(t, err)
	require.Len(t, problems, 1)
}

func TestSnapshot_RefusesKeyThatIsNotSent(t *testing.T) {
	t.Parallel()
	fx := newOutboxFixture(t, newMigratedDatabase(t))
	pgtest.Exec(t, fx.conn, `create table t (id int primary key, lang text); select fanfare.stream_table('t', columns => '{}');
		alter table t drop constraint t_pkey, add primary key (id, lang)`)
	_, err := fx.conn.Exec(t.Context(), "select fanfare.snapshot('t', '')")
	requireCode(t, err, "42703") // undefined_column
	problems, err := fx.readTableProblems(t.Context())
	require.NoError(t, err)
	require.Len(t, problems, 1)
	require.Contains(t, problems[0].Problem, "lang")
}
