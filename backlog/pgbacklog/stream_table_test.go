package pgbacklog

import (
	"crypto/sha256"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// sentSQL lists the outbox as "[SCOPE]" for a signal and "[SCOPE] PAYLOAD" for a row change,
// followed by the reasons of the dead letters.
const sentSQL = `select array(
	select concat_ws(' ', '[' || scope || ']', replace(nullif(convert_from(payload, 'UTF8'), '{"op": "signal"}'), '"', ''))
	  from fanfare.outbox order by id) || array(select reason from fanfare.dead_letters order by id)`

const (
	ambiguousScope = `fanfare: scope is ambiguous, because a scope column other than the last contains "/"`
	missingScope   = "fanfare: a scope column of public.t does not exist"
)

// triggerName returns the name of the first trigger that stream_table creates for a channel.
func triggerName(channel string) string {
	hash := sha256.Sum256([]byte("fanfare\n" + channel))
	return fmt.Sprintf("0_fanfare_%x", hash[:8])
}

// oldSignalTriggers returns the SQL for triggers on table t that send signals through send_row.
// stream_table does not create this form, but existing databases have it.
func oldSignalTriggers(channel, scope string) string {
	return fmt.Sprintf(`
		create trigger "%[1]s" after insert or update or delete on t for each row execute function fanfare.send_row('%[2]s', '%[3]s', '');
		create trigger "%[1]s_truncate" before truncate on t execute function fanfare.send_row('%[2]s', '%[3]s', '');`,
		triggerName(channel), channel, scope)
}

// dialWithWarnings returns a connection, and the warnings that it has received so far.
func dialWithWarnings(t *testing.T, url string) (*pgx.Conn, *[]string) {
	t.Helper()
	config, err := pgx.ParseConfig(url)
	require.NoError(t, err)
	var warnings []string
	config.OnNotice = func(_ *pgconn.PgConn, n *pgconn.Notice) {
		if n.SeverityUnlocalized == "WARNING" {
			warnings = append(warnings, n.Message+" "+n.Hint)
		}
	}
	conn, err := pgx.ConnectConfig(t.Context(), config)
	require.NoError(t, err)
	t.Cleanup(func() { _ = conn.PgConn().Conn().Close() })
	return conn, &warnings
}

func TestStreamTable_Frames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	const (
		plain       = "create table t (id int primary key, s text, n int); insert into t values (1, 'a'), (2, 'a'), (3, 'b');"
		partitioned = `create table t (id int primary key, s text) partition by list (id); create table t1 partition of t for values in (1);
			create table t2 partition of t for values in (2, 3); insert into t values (1, 'a');`
		child = `create table p (id int primary key); insert into p values (1);
			create table t (s text, p int references p on update set null on delete cascade); insert into t values ('a', 1), ('b', 1), ('c', null);`
		signals = "scope => '{s}'"
		rows    = "scope => '{s}', columns => '{n}'"
	)
	type testCase struct {
		name, setup, arguments, sql string
		want                        []string
	}
	cases := []testCase{
		{"one signal per scope", plain, signals, "update t set n = 1; delete from t; insert into t values (4, null), (5, '')", []string{"[a]", "[b]", "[]"}},
		{"no scope", plain, "'c'", "update t set n = 1; truncate t", []string{"[]"}},
		{"failing cast of another column", plain + `create type mood as enum ('ok'); alter table t add m mood default 'ok';
			create function mood_json(mood) returns json language plpgsql as 'begin return (select to_json(t) from t limit 1); end';
			create cast (mood as json) with function mood_json(mood);`, signals, "delete from t where id = 3", []string{"[b]"}},
		{"scope change", plain, signals, "update t set s = 'c' where id = 3", []string{"[c]", "[b]"}},
		{"upsert", plain, signals, "insert into t values (3, 'c'), (4, 'd') on conflict (id) do update set s = excluded.s", []string{"[c]", "[b]", "[d]"}},
		{"merge", plain, signals, `merge into t using (values (1), (3), (4)) v(id) on t.id = v.id when matched and s = 'a' then delete
			when matched then update set s = 'c' when not matched then insert values (v.id, 'd')`, []string{"[a]", "[c]", "[b]", "[d]"}},
		{"truncate", plain, signals, "truncate t", []string{"[a]", "[b]"}},
		{"rollback to a savepoint", plain, signals, "savepoint s; delete from t; rollback to s; delete from t where s = 'b'", []string{"[b]"}},
		{"released savepoint", plain, signals, "savepoint s; update t set n = 1; release s; delete from t", []string{"[a]", "[b]"}},
		{"caught exception", plain, signals, "do $$ begin delete from t; raise 'x'; exception when others then delete from t where id = 1; end $$", []string{"[a]"}},
		{"write through the parent", partitioned, signals, "insert into t values (2, 'b')", []string{"[b]"}},
		{"write to a partition", partitioned, signals, "delete from t1; create table t4 partition of t default; insert into t4 values (4, 'd')", []string{"[a]", "[d]"}},
		{"row moved by update", partitioned, signals, "update t set id = 2, s = 'b'", []string{"[a]", "[b]"}},
		{"row moved by merge", partitioned, signals, "merge into t using (select) v on true when matched then update set id = 2, s = 'b'", []string{"[a]", "[b]"}},
		{"truncate of the parent", partitioned, signals, "truncate t", []string{"[a]"}},
		{"truncate of a partition", partitioned + "create trigger x before truncate on t1 execute function fanfare.send_signals(t);", signals,
			"insert into t values (2, 'b'); alter table t rename s to x; truncate t1", []string{"[b]", "[a]"}},
		{"cascading delete", child, signals, "delete from p", []string{"[a]", "[b]"}},
		{"cascading update", child, signals, "update p set id = 2", []string{"[a]", "[b]"}},
		{"cascading truncate", child, signals, "truncate p cascade", []string{"[a]", "[b]", "[c]"}},
		{"tables that share a channel", plain + "create table u (x text); select fanfare.stream_table('u', 't', '{x}');", signals,
			"insert into u values ('a'); update t set n = 1", []string{"[a]", "[b]"}},
		{"table with two channels", plain + "select fanfare.stream_table('t', 'other', '{s}');", signals, "delete from t where id = 1", []string{"[a]", "[a]"}},
		{"value that jsonb rejects", "create table t (s text, j json);", signals, `insert into t values ('a', '"\u0000"')`, []string{"[a]"}},
		{"invalid scope", plain, signals, "update t set s = repeat('x', 9000) where s = 'a'", []string{"[a]", "fanfare: scope has 9000 bytes, the limit is 255"}},
		{"settings left by an earlier transaction", plain + "select fanfare.stream_table('t', scope => '{s}'); update t set n = 1;" +
			"select set_config('fanfare.signaled_' || i, current_setting('fanfare.signaled_' || i, true), false) from generate_series(0, 63) i;",
			signals, "delete from t", []string{"[a]", "[b]"}},

		{"several scope columns", plain, "scope => '{n,s}'", "update t set n = 7, s = 'x/y' where id = 1", []string{"[7/x/y]", "[/a]"}},
		{"ambiguous scope", plain, "scope => '{s,n}'", "update t set s = 'a/x', n = 1 where s = 'a'", []string{"[a/]", ambiguousScope}},
		{"scope that looks like the marker of a missing column", plain, signals, "insert into t values (4, chr(30))", []string{"fanfare: scope contains a control character"}},
		{"ambiguous scope in a truncate", plain + "update t set n = 1; update t set s = 'a/x' where s = 'a';", "scope => '{s,n}'", "truncate t", []string{"[b/1]", ambiguousScope}},
		{"rows with several scope columns", plain, "scope => '{s,id}', columns => '{}'", "update t set s = 'b/' where id = 3", []string{
			"[b/3] {op: delete, table: t, old: {id: 3}, new: null}", ambiguousScope}},
		{"rows include the primary key", plain, rows, "update t set n = 1 where id = 3; truncate t", []string{
			"[b] {op: update, table: t, old: {n: null, id: 3}, new: {n: 1, id: 3}}",
			"[a] {op: truncate, table: t, old: null, new: null}", "[b] {op: truncate, table: t, old: null, new: null}"}},
		{"hand-written triggers are replaced", plain + sendRowTrigger("t") + sendTruncateTrigger("t"), rows, "delete from t where id = 3", []string{
			"[b] {op: delete, table: t, old: {n: null, id: 3}, new: null}"}},
		{"rows are replaced by signals", plain + "select fanfare.stream_table('t', columns => '{n}');", signals, "delete from t where id = 3", []string{"[b]"}},
		{"signals are replaced by rows", plain + "select fanfare.stream_table('t', scope => '{n}');", rows, "delete from t where id = 3", []string{
			"[b] {op: delete, table: t, old: {n: null, id: 3}, new: null}"}},
		{"scope is replaced", plain + "select fanfare.stream_table('t', scope => '{n}');", signals, "alter table t drop n; truncate t", []string{"[a]", "[b]"}},
		{"signal triggers of 0.2.0 are converted", partitioned + oldSignalTriggers("t", "{s}"), signals,
			"alter table t rename s to x; insert into t values (2, 'b'); truncate t", []string{"[b]", "[a]"}},
		{"unstream one channel", plain + "select fanfare.stream_table('t', 'other');", signals, "select fanfare.unstream_table('t', 't'); truncate t", []string{"[]"}},
		{"unstream all channels", partitioned + sendRowTrigger("c") + "create trigger x before truncate on t1 execute function fanfare.send_row(t, s);", signals,
			"select fanfare.unstream_table('t'), fanfare.unstream_table('t'); update t set s = 'b'; truncate t", []string{}},

		{"renamed listed column", plain, rows, "alter table t rename n to m; update t set m = 1 where id = 3", []string{
			"[b] {op: update, new: {id: 3}, old: {id: 3}, table: t, truncated: true}"}},
		{"dropped primary key column", plain, rows, "alter table t drop id, drop n; delete from t where s = 'b'", []string{
			"[b] {op: delete, new: null, old: {}, table: t, truncated: true}"}},
		{"retyped columns", plain, rows, "update t set n = n; alter table t alter s type varchar(9), alter n type text; update t set n = 'x' where id = 3", []string{
			"[b] {op: update, table: t, old: {n: null, id: 3}, new: {n: x, id: 3}}"}},
		{"renamed scope column", plain, rows, "alter table t rename s to x; update t set n = 1; truncate t", []string{missingScope}},
		{"dropped scope column", partitioned, "scope => '{s}', columns => '{}'", "alter table t drop s; insert into t values (2); delete from t; truncate t", []string{missingScope}},
		{"one of two scope columns dropped", plain, "scope => '{s,n}', columns => '{}'", "alter table t drop n; delete from t", []string{missingScope}},
		{"dropped scope column with the table's name", "create table t (t text, x int primary key); insert into t values ('a', 1);", "scope => '{t}', columns => '{}'",
			"alter table t drop t; truncate t", []string{missingScope}},

		{"signals follow renames", plain, "scope => '{s,id}'", `alter table t rename s to "X"; alter table t rename to u; delete from u where id = 3; truncate u`,
			[]string{"[b/3]", "[a/1]", "[a/2]"}},
		{"signals ignore other columns", plain, signals, "alter table t drop id, alter n type text; delete from t", []string{"[a]", "[b]"}},
		{"scope column dropped with CASCADE", plain, signals, "select fanfare.publish('t', 'b', ''); alter table t drop s cascade; delete from t where id = 1; truncate t", []string{"[b]"}},
		{"retyped scope column", plain, signals,
			"select fanfare.unstream_table('t'); alter table t alter s type varchar(9); select fanfare.stream_table('t', scope => '{s}'); delete from t", []string{"[a]", "[b]"}},
		{"scope columns with different collations", `create table t (a text collate "POSIX", b text collate ucs_basic);`, "scope => '{a,b}'",
			"insert into t values ('a', 'b')", []string{"[a/b]"}},
		{"scope column with a collation", `create table t (s text collate ucs_basic); insert into t values ('a');`, signals, "truncate t", []string{"[a]"}},
	}
	if pgtest.Query[bool](t, conn, "select current_setting('server_version_num')::int >= 180000") {
		cases = append(cases, testCase{"virtual scope", "create table t (id int, v int generated always as (id / 10) virtual); insert into t values (30), (40);",
			"scope => '{v}'", "insert into t values (10), (11), (20); delete from t where id = 40; truncate t", []string{"[1]", "[2]", "[4]", "[3]"}})
	}
	for _, tt := range cases {
		pgtest.Exec(t, conn, "drop table if exists t, u, p;"+tt.setup+"select fanfare.stream_table('t', "+tt.arguments+"); delete from fanfare.outbox")
		pgtest.Exec(t, conn, "begin;"+tt.sql)
		assert.Equal(t, tt.want, pgtest.Query[[]string](t, conn, sentSQL), tt.name)
		pgtest.Exec(t, conn, "rollback")
		assert.Empty(t, pgtest.Query[[]string](t, conn, sentSQL), tt.name)
	}
}

func TestStreamTable_BulkWrites(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (id int, s text); select fanfare.stream_table('t', scope => '{s}')")
	requireSignals := func(signals, scopes int) {
		t.Helper()
		require.Equal(t, []int{signals, scopes}, pgtest.Query[[]int](t, conn,
			"with o as (delete from fanfare.outbox returning scope) select array[count(*), count(distinct scope)] from o"))
	}
	_, err := conn.CopyFrom(t.Context(), pgx.Identifier{"t"}, []string{"id", "s"},
		pgx.CopyFromSlice(20_000, func(i int) ([]any, error) { return []any{i, fmt.Sprint(i % 100)}, nil }))
	require.NoError(t, err)
	requireSignals(100, 100)
	pgtest.Exec(t, conn, "update t set id = id")
	requireSignals(100, 100)

	// More scopes than the settings can hold.
	pgtest.Exec(t, conn, "begin; insert into t select i, repeat('x', 240) || i from generate_series(1, 4000) i")
	requireSignals(4000, 4000)
	require.Less(t, pgtest.Query[int](t, conn, "select max(length(current_setting('fanfare.signaled_' || i))) from generate_series(0, 63) i"), 8000+400)
	pgtest.Exec(t, conn, "rollback")

	// The settings hold 3,000 UUIDs, whatever their order.
	pgtest.Exec(t, conn, "insert into t select i, md5((i % 3000)::text)::uuid from generate_series(1, 9000) i order by random()")
	requireSignals(3000, 3000)
}

// A scope is data that a tenant may choose. It must not pass for the entry of another stream.
func TestStreamTable_ScopeCannotSuppressSignal(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create table t (s text); select fanfare.stream_table('t', scope => '{s}'); begin; savepoint s; insert into t values ('victim')`)
	entry := pgtest.Query[string](t, conn, "select string_agg(current_setting('fanfare.signaled_' || i, true), '') from generate_series(0, 63) i")
	require.Contains(t, entry, "victim")
	pgtest.Exec(t, conn, "rollback to s")
	// The suffixes spread the scopes over all settings.
	pgtest.Exec(t, conn, "insert into t select prefix || i from unnest(array[$1, 'victim', 'victim}', 'victim\"}']) prefix, generate_series(1, 600) i", entry)
	pgtest.Exec(t, conn, "insert into t values ('victim')")
	require.Contains(t, pgtest.Query[[]string](t, conn, sentSQL), "[victim]")
}

func TestStreamTable_DeadLettersCannotBeResent(t *testing.T) {
	t.Parallel()
	conn, warnings := dialWithWarnings(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (a text, b text); select fanfare.stream_table('t', scope => '{a,b}'); insert into t values ('acme/x', '1')")
	pgtest.Exec(t, conn, "select fanfare.unstream_table('t');"+oldSignalTriggers("t", "{a,b}")+"alter table t drop b")
	*warnings = nil
	for range 2 {
		pgtest.Exec(t, conn, "insert into t values ('a'), ('b')")
	}
	require.Len(t, *warnings, 2)
	require.Contains(t, (*warnings)[0], `column "b"`)
	for id := 1; id <= 3; id++ {
		_, err := conn.Exec(t.Context(), "select fanfare.resend($1)", id)
		requireCode(t, err, "22023") // invalid_parameter_value
		require.ErrorContains(t, err, "cannot be resent")
	}
	require.Equal(t, []string{ambiguousScope, missingScope, missingScope}, pgtest.Query[[]string](t, conn, sentSQL))
}

func TestStreamTable_RejectsInvalidArguments(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `set search_path = public, fanfare;
		create domain amount as numeric;
		create table t (id int primary key, n numeric, a amount, at timestamptz, c char(3));
		create table u (id int primary key); create table keyless (id int); create view v as select 1 as id; create temp table temporary ();
		create table parent (); create table child () inherits (parent);
		create table root (id int) partition by list (id); create table part partition of root default`)
	// These are the rows of Citus for a distributed table, a reference table and a local table.
	pgtest.Exec(t, conn, `create table distributed (); create table reference (); set allow_system_table_mods = on;
		create table pg_catalog.pg_dist_partition (logicalrelid regclass, partmethod "char", repmodel "char", colocationid int);
		insert into pg_dist_partition values ('distributed', 'h', 's', 1), ('reference', 'n', 't', 2), ('u', 'n', 's', 0)`)
	const mix = "either the rows of one table or only signals"
	tests := map[string]string{
		"stream_table(null)": "table must name", "unstream_table(null)": "must not be null",
		"stream_table('v')": "not a permanent table", "stream_table('temporary')": "not a permanent table", "stream_table('outbox')": "belongs to Fanfare",
		"stream_table('parent')": "inheritance", "stream_table('child')": "inheritance", "stream_table('part')": "stream public.root instead",
		"stream_table('t', '')": "1 to 255 bytes", "stream_table('t', repeat('é', 128))": "1 to 255 bytes", "stream_table('t', chr(9))": "control",
		"stream_table('t', 'fanfare.x')": "reserved", "stream_table('t', scope => null)": "scope must not be null",
		"stream_table('t', scope => '{ID}')": `column "ID"`, "stream_table('t', scope => '{null}')": "does not exist", "stream_table('t', columns => '{ctid}')": `column "ctid"`,
		"stream_table('distributed')": "Citus", "stream_table('reference')": "Citus",
		"stream_table('keyless', columns => '{id}')": "no primary key",

		"stream_table('t', 'c'), stream_table('u', 'c', columns => '{}')":                                                              mix,
		"stream_table('t', 'c', columns => '{}'), stream_table('u', 'c')":                                                              mix,
		"stream_table('t', 'c', columns => '{}'), stream_table('u', 'c', columns => '{}')":                                             mix,
		";" + sendRowTrigger("c") + "select stream_table('u', 'c')":                                                                    mix,
		";" + sendRowTrigger("c") + "select stream_table('t', 'c')":                                                                    "replacing it",
		";" + strings.Replace(sendRowTrigger("t"), "execute", "when (false) execute", 1) + "select stream_table('t', columns => '{}')": "replacing it",

		"snapshot('t', null)": "must not be null", "snapshot('t', '')": "no streamed table", "stream_table('t'); select snapshot('t', '')": "carries signals",
		"stream_table('t', columns => '{}'); select snapshot('t', 'x')":                                "must be empty",
		"stream_table('t', 't', '{id,id}', '{}'); select snapshot('t', '1')":                           "the form id/id",
		"stream_table('t', columns => '{n}'); alter table t drop n; select snapshot('t', '')":          `column "n"`,
		"stream_table('t', 't', '{id}', '{}'); alter table t rename id to x; select snapshot('t', '')": `column "id"`,
		"stream_table('u', 'c', columns => '{}');" + sendRowTrigger("c") + "select snapshot('c', '')":  "several row triggers",
	}
	for _, column := range []string{"n", "a", "at", "c"} {
		tests["stream_table('t', scope => '{id,"+column+"}')"] = `scope column "` + column + `" has type`
	}
	for sql, want := range tests {
		_, err := conn.Exec(t.Context(), "begin; select "+sql)
		assert.ErrorContains(t, err, want, sql)
		assert.True(t, hasCode(err, "22023") || hasCode(err, "42703"), "%s: %v", sql, err)
		pgtest.Exec(t, conn, "rollback")
	}
}

func TestStreamTable_RejectsNondeterministicScope(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	createCaseInsensitiveCollation(t, conn, "folded")
	pgtest.Exec(t, conn, "create domain folded_text as text collate folded; create table t (id int primary key, f text collate folded, d folded_text)")
	for _, column := range []string{"f", "d"} {
		_, err := conn.Exec(t.Context(), "select fanfare.stream_table('t', scope => '{id,"+column+"}')")
		requireCode(t, err, "22023") // invalid_parameter_value
		require.ErrorContains(t, err, `scope column "`+column+`" has type`)
	}
}

func TestStreamTable_ScopeColumnIsProtected(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (s text); select fanfare.stream_table('t', scope => '{s}')")
	for sql, code := range map[string]string{
		"alter table t drop s":                  codeDependentObjects,
		"alter table t alter s type varchar(9)": "0A000", // feature_not_supported
	} {
		_, err := conn.Exec(t.Context(), sql)
		requireCode(t, err, code)
	}
}

func TestStreamTable_KeepsTriggerModes(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	const (
		signals  = "select fanfare.stream_table('t', 'c', '{s}');"
		rows     = "select fanfare.stream_table('t', 'c', '{s}', '{}');"
		modesSQL = `select string_agg(modes, ' ' order by name) from (
			select tgrelid::regclass::text as name, string_agg(tgenabled::text, '') as modes from pg_trigger
			 where tgrelid in (select relid from pg_partition_tree('t')) group by 1) m`
	)
	enable := func(table, mode string) string {
		return fmt.Sprintf("alter table %s enable %s trigger %q;", table, mode, triggerName("c"))
	}
	for _, tt := range []struct{ name, sql, want string }{
		{"default", signals + signals, "OOO OO OO"},
		{"signals", signals + enable("t", "always") + signals, "AAA AA AA"},
		{"rows", rows + enable("t", "replica") + rows, "RR R R"},
		{"signals to rows", signals + enable("t", "always") + rows, "AA A A"},
		{"signals of 0.2.0", oldSignalTriggers("c", "{s}") + enable("t", "replica") + signals, "RRR RR RR"},
		{"hand-written trigger", sendRowTrigger("c") + "alter table t enable always trigger send;" + rows, "AA A A"},
		{"one partition", signals + enable("t2", "replica") + signals, "OOO OO RR"},
		{"disabled", signals + "alter table t disable trigger user;" + signals, "OOO OO OO"},
		{"after CASCADE", signals + enable("t", "always") + signals + "alter table t drop s cascade, add s int;" + signals, "AAA AA AA"},
	} {
		pgtest.Exec(t, conn, `begin; create table t (id int primary key, s text) partition by list (id);
			create table t1 partition of t for values in (1); create table t2 partition of t default;`+tt.sql)
		assert.Equal(t, tt.want, pgtest.Query[string](t, conn, modesSQL), tt.name)
		pgtest.Exec(t, conn, "rollback")
	}
}

func TestStreamTable_RecordsNames(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	const commentsSQL = `select array(select description from pg_description d join pg_trigger t on t.oid = d.objoid
		where classoid = 'pg_trigger'::regclass and tgtype & 32 <> 0 order by 1)`
	s.execute(t, `create table "T" (id int primary key, s text); grant trigger on "T" to `+app.Config().User+`;
		grant execute on function fanfare.stream_table to `+app.Config().User+`;
		select fanfare.stream_table('"T"', 'signals', '{s,id}'), fanfare.stream_table('"T"', 'rows', columns => '{s}')`)
	pgtest.Exec(t, app, `select fanfare.stream_table('"T"', 'not by the owner')`)
	require.ElementsMatch(t, []string{`{"scope": ["s", "id"], "table": "public.\"T\""}`, `{"scope": [], "table": "public.\"T\""}`},
		query[[]string](t, s.url, commentsSQL))
}

func TestStreamTable_OwnerNeedsGrants(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	owner := dialAsApp(t, s).Config().User
	conn := pgtest.Dial(t, s.url)
	pgtest.Exec(t, conn, `create table t (id bigint references orders on delete cascade) partition by list (id);
		create table t1 partition of t default; insert into orders values (1); insert into t values (1)`)
	const stream = "select fanfare.stream_table('t', scope => '{id}');"
	for _, table := range []string{"t1", "t"} {
		pgtest.Exec(t, conn, "alter table t1 owner to current_user; alter table "+table+" owner to "+owner)
		_, err := conn.Exec(t.Context(), stream)
		requireCode(t, err, codeInsufficientPrivilege)
		require.ErrorContains(t, err, owner)
	}
	pgtest.Exec(t, conn, "grant execute on function fanfare.send_change to "+owner+";"+stream+"delete from orders")
	require.Equal(t, []string{"[1]"}, pgtest.Query[[]string](t, conn, sentSQL))
}

func TestStreamTable_ConcurrentCallsCannotMix(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	first, second := pgtest.Dial(t, url), pgtest.Dial(t, url).PgConn()
	pgtest.Exec(t, first, "create table t (id int primary key); create table u ()")
	pgtest.Exec(t, first, "begin; select fanfare.stream_table('t', 'c', columns => '{}')")
	result := second.Exec(t.Context(), "select fanfare.stream_table('u', 'c')")
	testenv.Eventually(t, "the second call to wait", func() bool { return query[bool](t, url, "select pg_blocking_pids($1) <> '{}'", second.PID()) })
	pgtest.Exec(t, first, "commit")
	requireCode(t, result.Close(), "22023") // invalid_parameter_value
}

// stream_table blocks the table's writes, so it must not wait for other work meanwhile.
func TestStreamTable_DoesNotWaitForOtherRelations(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn, maintenance := pgtest.Dial(t, url), pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `create table t (id int); create table other (id int); create view v as select * from other;
		create materialized view related as select * from t; create materialized view unrelated as select * from other`)
	pgtest.Exec(t, maintenance, "begin; refresh materialized view related; refresh materialized view unrelated; lock v")
	pgtest.Exec(t, conn, "set lock_timeout = '1s'; select fanfare.stream_table('t')")
}

// The guide's migration must keep both channels that the guide gives its table.
func TestStreamTable_DocumentedMigration(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table orders (id int primary key, customer_id int, state text)")
	for _, block := range testenv.ReadDoc(t, "docs/guides/tables.md").Blocks("sql") {
		if strings.Contains(block, "stream_table('orders'") {
			pgtest.Exec(t, conn, block)
		}
	}
	pgtest.Exec(t, conn, "insert into orders values (1, 5000000000, 'new')")
	require.ElementsMatch(t, []string{"orders", "order_rows"}, pgtest.Query[[]string](t, conn, "select array_agg(channel) from fanfare.outbox"))
}

func TestSnapshot_MatchesFrames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create type color as enum ('red'); create domain shade as color; create domain positive as int check (value > 0);
		create type coded as enum ('x'); create function code(coded) returns json language sql return json '"code"'; create cast (coded as json) with function code;
		create table t (id int, at timestamptz default '2020-01-02 03:04Z', n positive, s varchar(3), u uuid, e color, d shade, c coded, j jsonb,
		  r daterange default '[2020-01-02,)', i interval default '1 day', b bytea default 'a', t float8 default 1.0000000000000002, primary key (id, at));
		set timezone = 'Asia/Tokyo'; set datestyle = German; set intervalstyle = iso_8601; set bytea_output = escape; set extra_float_digits = 0`)
	const (
		uuid   = "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"
		insert = `insert into t (id, n, s, u, e, d, c, j) values (1, 7, 'a/b', '` + uuid + `', 'red', 'red', 'x', '"a"'), (2, 7, '', null, null, null, null, 'null'),
			(3, null, null, null, null, null, null, null), (4, 8, E'\'\\%', null, null, null, null, '1')`
		// The rows of the snapshot, and the rows that the trigger has sent to the same scope.
		compareSQL = `select array(select r->'id' from jsonb_array_elements(s->'rows') r order by 1)::text, s - 'rows', s->'rows',
			(select coalesce(jsonb_agg(convert_from(payload, 'UTF8')::jsonb->'new'), '[]') from fanfare.outbox where scope = $1) from fanfare.snapshot('c', $1) s`
	)
	stream := func(scope string) string {
		return "select fanfare.stream_table('t', 'c', '{" + scope + "}', '{r,i,b,t}');"
	}
	for trigger, scopes := range map[string]map[string]string{
		stream(""):                     {"": "{1,2,3,4}"},
		stream("n"):                    {"7": "{1,2}", "07": "{}", " 7": "{}", "-1": "{}", "x": "{}", "99999999999": "{}", "": "{3}"},
		stream("s"):                    {"a/b": "{1}", "a/bc": "{}", "": "{2,3}", `'\%`: "{4}"},
		stream("u"):                    {uuid: "{1}", strings.ToUpper(uuid): "{}", "x": "{}"},
		stream("e,d"):                  {"red/red": "{1}", "red/x": "{}", "x/red": "{}", "/": "{2,3,4}"},
		stream("c"):                    {"code": "{1}", "x": "{}"},
		stream("n,s"):                  {"7/a/b": "{1}", "7/": "{2}", "/": "{3}", "7/a": "{}"},
		sendRowTrigger("c"):            {"": "{1,2,3,4}"},
		sendRowTrigger("c, j, id"):     {"a": "{1}", "": "{2,3}", "1": "{4}"},
		sendRowTrigger("c, at, id, s"): {"2020-01-02T03:04:00+00:00": "{1,2,3,4}", "2020-01-02 03:04Z": "{}"},
	} {
		pgtest.Exec(t, conn, "begin;"+trigger+insert)
		for scope, want := range scopes {
			var ids, rows, sent string
			var fields map[string]any
			require.NoError(t, conn.QueryRow(t.Context(), compareSQL, scope).Scan(&ids, &fields, &rows, &sent), "%s %q", trigger, scope)
			assert.Equal(t, want, ids, "%s %q", trigger, scope)
			assert.Equal(t, sent, rows, "%s %q", trigger, scope)
			assert.Equal(t, map[string]any{"channel": "c", "scope": scope, "position": "0-0", "key": []any{"id", "at"}}, fields)
		}
		pgtest.Exec(t, conn, "rollback")
	}
}

func TestSnapshot_ValueThatJSONBRejects(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create table t (id int primary key, s text, listed json, unlisted json);
		select fanfare.stream_table('t', 'c', '{s}', '{listed}');
		insert into t values (1, 'a', '"\u0000"', '1'), (2, 'b', '1', '"\u0000"')`)
	_, err := conn.Exec(t.Context(), "select fanfare.snapshot('c', 'a')")
	requireCode(t, err, "22P05") // untranslatable_character
	pgtest.Exec(t, conn, "select fanfare.snapshot('c', 'b')")
	pgtest.Exec(t, conn, `update t set listed = null where strpos(listed::text, '\u0000') > 0; select fanfare.snapshot('c', 'a')`)
}

func TestSnapshot_ReportsDeferrableKey(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (list int, pos int, primary key (list, pos) deferrable); select fanfare.stream_table('t', 'c', '{list}', '{}')")
	require.True(t, pgtest.Query[bool](t, conn, `select fanfare.snapshot('c', '1') @> '{"deferrable": true}'`))
}

func TestSnapshot_UsesIndexAndStatementSnapshot(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (id int primary key); insert into t select generate_series(1, 2000); analyze t; select fanfare.stream_table('t', 't', '{id}', '{}')")
	position := pgtest.Query[string](t, conn, "select position from fanfare.publish('t', '7', '')")
	const seqScans = "select pg_stat_get_xact_numscans('t'::regclass)"
	pgtest.Exec(t, conn, "begin")
	before := pgtest.Query[int](t, conn, seqScans)
	require.JSONEq(t, fmt.Sprintf(`{"channel": "t", "scope": "7", "position": %q, "key": ["id"], "rows": [{"id": 7}]}`, position),
		pgtest.Query[string](t, conn, "select fanfare.snapshot('t', 7::text) from fanfare.publish('t', '7', 'after the snapshot')"))
	pgtest.Exec(t, conn, "select fanfare.snapshot('t', 'not a number')")
	require.Equal(t, before, pgtest.Query[int](t, conn, seqScans))
}

func TestStreamTable_Privileges(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := app.Config().User
	admin, warnings := dialWithWarnings(t, s.url)
	// The policy's function finds its table through the caller's search_path.
	pgtest.Exec(t, admin, `create schema app; set search_path = app; create table visible as select 1 as id;
		create function is_visible(int) returns boolean language plpgsql as 'begin return $1 in (select id from visible); end';
		create table t (id int primary key, s varchar); insert into t values (1, 'a'), (2, 'a');
		alter table t enable row level security; create policy p on t using (is_visible(id));
		grant all on schema app to `+role+"; grant select, update on t, visible to "+role+`;
		select fanfare.stream_table('t', 'rows', '{s}', '{}')`)
	require.Len(t, *warnings, 2)
	require.Contains(t, (*warnings)[0], "row-level security")
	require.Contains(t, (*warnings)[1], role)

	pgtest.Exec(t, admin, "select fanfare.stream_table('t', 'signals', '{s}'); grant execute on function fanfare.send_change to "+role)
	pgtest.Exec(t, app, "set search_path = app, pg_catalog; update t set s = 'a'")
	require.Len(t, pgtest.Query[[]string](t, admin, sentSQL), 2, "a writer needs only send_change")

	// Objects on the caller's search_path must not replace those that the functions use.
	pgtest.Exec(t, admin, "grant execute on function fanfare.snapshot, fanfare.head, fanfare.stream_table, fanfare.unstream_table, fanfare.send_row to "+role)
	for _, signature := range []string{"to_jsonb(varchar)", "head(text, text)", "format(text, text)", "set_config(text, text, boolean)", "jsonb_agg(record)",
		"jsonb_build_object(text, text, text, text, text, text, text, text[], text, jsonb)", "equal(varchar, varchar)", "equal_text(text, text)", "path(jsonb, text[])"} {
		pgtest.Exec(t, app, "create function "+signature+" returns boolean language plpgsql as $$ begin raise 'hijacked'; end $$")
	}
	pgtest.Exec(t, app, `create operator = (function = equal, leftarg = varchar, rightarg = varchar); create operator = (function = equal_text, leftarg = text, rightarg = text);
		create operator #>> (function = path, leftarg = jsonb, rightarg = text[]); create temp table pg_trigger (); create temp table pg_class (); begin`)
	require.Contains(t, pgtest.Query[string](t, app, "select fanfare.snapshot('rows', 'a')"), `"rows": [{"id": 1}]`)
	require.Equal(t, "app, pg_catalog", pgtest.Query[string](t, app, "show search_path"))
	pgtest.Exec(t, app, "commit; create table own (id int primary key); select fanfare.stream_table('own', 'own', '{id}', '{}'), fanfare.unstream_table('own')")
	pgtest.Exec(t, app, "select fanfare.stream_table('own', 'own', '{id}'); insert into own values (1); truncate own")

	// Without SELECT, a TRUNCATE signals the scopes that already have a stream.
	pgtest.Exec(t, admin, "revoke select on t from "+role+"; grant truncate on t to "+role+"; delete from fanfare.outbox; select fanfare.publish('signals', 'a', '')")
	pgtest.Exec(t, app, "truncate t")
	require.Equal(t, []string{"[a]"}, pgtest.Query[[]string](t, admin, sentSQL))

	for _, call := range []string{"snapshot('rows', 'a')", "stream_table('t')", "unstream_table('t')"} {
		_, err := app.Exec(t.Context(), "select fanfare."+call)
		requireCode(t, err, codeInsufficientPrivilege)
	}
}

// Two installations stream one table, with names that need quoting everywhere.
func TestStreamTable_SurvivesDumpWithOddNames(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t)
	source, target := migrateDefaultSchema(t, server.NewDatabase(t)), server.NewDatabase(t)
	require.NoError(t, Migrate(t.Context(), source, "Odd name", discardLogger))
	const (
		table   = `"a.%s"."T ""'\"`
		scope   = `{"x,}\""NULL"`
		column  = `é'\ %I`
		channel = `c'\"é %s`
	)
	conn := pgtest.Dial(t, source)
	pgtest.Exec(t, conn, fmt.Sprintf(`create schema "a.%%s"; create table %s ("NULL" int primary key, %s text, %s text)`,
		table, pgx.Identifier{scope}.Sanitize(), pgx.Identifier{column}.Sanitize()))
	if pgtest.AllowsNonstandardStrings(t, conn) {
		pgtest.Exec(t, conn, "set standard_conforming_strings = off")
	}
	for _, schema := range []string{"fanfare", `"Odd name"`} {
		pgtest.Exec(t, conn, "select "+schema+".stream_table($1::text, $2, $3, $4), "+schema+".stream_table($1::text, 'signals', $3)",
			table, channel, []string{scope, "NULL"}, []string{column})
	}
	dump := filepath.Join(t.TempDir(), "dump")
	server.RunClient(t, "pg_dump", "--format=custom", "--file="+dump, source)
	server.RunClient(t, "pg_restore", "--exit-on-error", "--dbname="+target, dump)

	conn = pgtest.Dial(t, target)
	pgtest.Exec(t, conn, "insert into "+table+" values (1, 's', 'v')")
	for _, schema := range []string{"fanfare", `"Odd name"`} {
		require.ElementsMatch(t, []string{channel + " s/1", "signals s/1"}, pgtest.Query[[]string](t, conn, "select array_agg(channel || ' ' || scope) from "+schema+".outbox"))
		require.Equal(t, []map[string]any{{"NULL": 1.0, column: "v"}}, pgtest.Query[[]map[string]any](t, conn, "select "+schema+".snapshot($1, 's/1')->'rows'", channel))
	}
	pgtest.Exec(t, conn, "delete from fanfare.outbox; alter table "+table+` rename "NULL" to id`)
	pgtest.Exec(t, conn, "update "+table+" set id = 2")
	pgtest.Exec(t, conn, "truncate "+table)
	require.Equal(t, []string{"s/2", "s/1", "s/2"}, pgtest.Query[[]string](t, conn, "select array_agg(scope order by id) from fanfare.outbox where channel = 'signals'"))
	pgtest.Exec(t, conn, "select fanfare.unstream_table($1::text)", table)
	require.Equal(t, 5, pgtest.Query[int](t, conn, "select count(*) from pg_trigger where tgrelid = $1::text::regclass", table))
}
