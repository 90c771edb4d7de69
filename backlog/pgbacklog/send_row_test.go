package pgbacklog

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// sendRowTrigger returns the SQL that creates a send_row trigger on table t. The arguments are
// the channel, an optional scope column, and an optional list of the columns to send.
func sendRowTrigger(arguments string) string {
	return "create trigger send after insert or update or delete on t for each row execute function fanfare.send_row(" + arguments + ");"
}

func sendTruncateTrigger(arguments string) string {
	return "create trigger send_truncate before truncate on t execute function fanfare.send_row(" + arguments + ");"
}

// largeNumbers returns an SQL expression for a small jsonb value whose text has n times 128 KiB.
func largeNumbers(n int) string {
	return fmt.Sprintf("to_jsonb(array_fill(1e131071, '{%d}'))", n)
}

func TestSendRow_Frames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "update fanfare.settings set max_frame_bytes = 5000")
	const (
		plainTable       = "(id int primary key, s text)"
		partitionedTable = plainTable + " partition by list (id); create table t1 partition of t for values in (1); create table t2 partition of t default"
		tableWithJSON    = `(id int primary key, s text, "J" json)`
		insertLargeRow   = "insert into t values (1, repeat('x', 5000));"
		// Each frame is shown as [SCOPE] OP OLD NEW OTHER_FIELDS, without quotes.
		framesSQL = `select array(
			select replace(format('[%s] %s %s %s %s', scope, j->'op', j->'old', j->'new', j - '{op,old,new}'::text[]), '"', '')
			  from fanfare.outbox, cast(convert_from(payload, 'UTF8') as jsonb) j
			 where by_pointer and channel = 'c' and content_type = 'application/json' order by id)
			|| array(select reason from fanfare.dead_letters order by id)`
	)
	type testCase struct {
		name, table, arguments, sql string
		want                        []string
	}
	// lz4 is faster, but it is a build option.
	compression := pgtest.Query[string](t, conn, `select case when 'lz4' = any (enumvals) then 'lz4' else 'pglz' end
		from pg_settings where name = 'default_toast_compression'`)
	cases := []testCase{
		{"whole table", plainTable, "c", "insert into t values (1, 'a'); update t set s = null; delete from t", []string{
			"[] insert null {s: a, id: 1} {table: t}", "[] update {s: a, id: 1} {s: null, id: 1} {table: t}", "[] delete {s: null, id: 1} null {table: t}"}},
		{"columns without a scope", plainTable, "c, '', s", "insert into t values (1, null)", []string{"[] insert null {s: null} {table: t}"}},
		{"scope change", plainTable, "c, s, id", "insert into t values (1, 'é'); update t set s = null; update t set s = ''", []string{
			"[é] insert null {id: 1} {table: t}", "[é] delete {id: 1} null {table: t}", "[] insert null {id: 1} {table: t}", "[] update {id: 1} {id: 1} {table: t}"}},
		{"large row", "(id int, s text, k int default 7, primary key (id, k))", "c", insertLargeRow + "update t set id = 2", []string{
			"[] insert null {k: 7, id: 1} {table: t, truncated: true}", "[] update {k: 7, id: 1} {k: 7, id: 2} {table: t, truncated: true}"}},
		{"large column that is not sent", plainTable, "c, id, id", insertLargeRow, []string{"[1] insert null {id: 1} {table: t}"}},
		{"truncated row omits a primary key that is not in the column list", plainTable, "c, '', s", insertLargeRow, []string{"[] insert null {} {table: t, truncated: true}"}},
		{"no primary key", "(id int, s text)", "c", insertLargeRow, []string{"[] insert null {} {table: t, truncated: true}"}},
		{"oversized primary key", "(id int, s text primary key)", "c", insertLargeRow, []string{"fanfare: payload has 5080 bytes, the limit is 5000"}},
		{"partitions", partitionedTable, "c", insertLargeRow + "update t set id = 2, s = 'a'", []string{
			"[] insert null {id: 1} {table: t, truncated: true}", "[] delete {id: 1} null {table: t, truncated: true}", "[] insert null {s: a, id: 2} {table: t}"}},
		{"values that jsonb rejects", tableWithJSON, "c, s", `insert into t values (1, 'a', '"\u0000"'); update t set "J" = '1e999999'; delete from t`, []string{
			"[a] insert null {id: 1} {table: t, truncated: true}", "[a] update {id: 1} {id: 1} {table: t, truncated: true}", "[a] delete {id: 1} null {table: t, truncated: true}"}},
		{"jsonb rejects a value in the column list", tableWithJSON, "c, '', id, 'J'", `insert into t values (1, 'a', '"\ud800"')`, []string{"[] insert null {id: 1} {table: t, truncated: true}"}},
		{"jsonb rejects the scope column, which is not sent", tableWithJSON, "c, 'J', id, s", `insert into t values (1, 'a', '1e999999')`, []string{"fanfare: scope contains a control character"}},
		{"value over the size limit of jsonb", "(id int primary key, b bytea compression " + compression + ")", "c", "insert into t values (1, repeat(repeat('x', 1 << 13), 1 << 14)::bytea)", []string{
			"[] insert null {id: 1} {table: t, truncated: true}"}},
		{"large value in the primary key", "(id int, j jsonb, primary key (id, j))", "c", "insert into t values (1, " + largeNumbers(130) + ")", []string{
			"[] insert null {id: 1} {table: t, truncated: true}"}},
		{"update of an unlisted column", "(id int primary key, s text, n numeric)", "c, '', id, n",
			"insert into t values (1, 'a', 1.0); update t set s = 'b'; update t set n = 1.00", []string{
				"[] insert null {n: 1.0, id: 1} {table: t}", "[] update {n: 1.0, id: 1} {n: 1.00, id: 1} {table: t}"}},
		{"session that rounds floats", "(x float8); insert into t values (1)", "c", "set local extra_float_digits = 0; update t set x = 1.0000000000000002", []string{
			"[] update {x: 1} {x: 1.0000000000000002} {table: t}"}},
		{"session with other output formats", "(at timestamptz, r tstzrange, i interval, b bytea)", "c",
			`set local timezone = 'Asia/Tokyo'; set local datestyle = German; set local intervalstyle = iso_8601; set local bytea_output = escape;
			 insert into t values ('2020-01-02 09:00', '[2020-01-02 09:00,)', '1 day', 'a')`, []string{
				`[] insert null {b: \\x61, i: 1 day, r: [\2020-01-02 00:00:00+00\,), at: 2020-01-02T00:00:00+00:00} {table: t}`}},
		{"missing listed column", plainTable, "c, '', id, 'S'", "insert into t values (1, 'a'); update t set s = 'b'", []string{
			"[] insert null {id: 1} {table: t, truncated: true}", "[] update {id: 1} {id: 1} {table: t, truncated: true}"}},
		{"missing scope column", plainTable, "c, missing", "insert into t values (1), (2)", []string{"fanfare: a scope column of public.t does not exist"}},
		{"update that changes nothing", plainTable, "c", "insert into t values (1, 'a'); update t set s = s", []string{"[] insert null {s: a, id: 1} {table: t}"}},
		{"primary key and scope as a change signal", "(id int primary key, s text, n int)", "c, s, id, s", "insert into t values (1, 'a'); update t set n = 1", []string{
			"[a] insert null {s: a, id: 1} {table: t}", "[a] update {s: a, id: 1} {s: a, id: 1} {table: t}"}},
		{"truncate", partitionedTable + "; insert into t values (1, 'a'), (2, 'a'), (3, null)", "c, s", sendTruncateTrigger("c, s") + "truncate t; truncate t", []string{
			"[] truncate null null {table: t}", "[a] truncate null null {table: t}"}},
		{"truncate without a scope column", plainTable, "c", sendTruncateTrigger("c") + "truncate t", []string{"[] truncate null null {table: t}"}},
		{"longest valid scope", plainTable, "c, s, id", "insert into t values (1, repeat('x', 255))", []string{"[" + strings.Repeat("x", 255) + "] insert null {id: 1} {table: t}"}},
		{"long scope", plainTable, "c, s", "insert into t values (1, repeat('x', 256))", []string{"fanfare: scope has 256 bytes, the limit is 255"}},
		{"update from an invalid scope to a valid scope", plainTable, "c, s, id", `insert into t values (1, E'a\n'); update t set s = 'a'`, []string{
			"[a] insert null {id: 1} {table: t}", "fanfare: scope contains a control character", "fanfare: scope contains a control character"}},
	}
	if pgtest.Query[bool](t, conn, "select current_setting('server_version_num')::int >= 180000") {
		const virtual = "(id int primary key, v numeric(5, 1) generated always as (10.0 / id) virtual, o bool generated always as (tableoid <> 0))"
		cases = append(cases, []testCase{
			{"virtual columns", virtual, "c", "insert into t values (3); update t set id = 2; delete from t", []string{
				"[] insert null {o: true, v: 3.3, id: 3} {table: t}", "[] update {o: true, v: 3.3, id: 3} {o: true, v: 5.0, id: 2} {table: t}",
				"[] delete {o: true, v: 5.0, id: 2} null {table: t}"}},
			{"virtual scope", virtual, "c, v, id", "insert into t values (2);" + sendTruncateTrigger("c, v") + "truncate t", []string{
				"[5.0] insert null {id: 2} {table: t}", "[5.0] truncate null null {table: t}"}},
			{"virtual column that raises an error", virtual, "c", "insert into t values (0)", []string{"[] insert null {id: 0} {table: t, truncated: true}"}},
			{"virtual scope that raises an error", virtual, "c, v, id", "insert into t values (0)", []string{"fanfare: scope contains a control character"}},
		}...)
	}
	if testenv.Long() { // each conversion takes seconds and 1 GB
		const table = "(id int primary key, j jsonb)"
		cases = append(cases, []testCase{
			{"text over 1 GB", table, "c, '', id, j", "insert into t values (1, " + largeNumbers(8300) + ")", []string{
				"[] insert null {id: 1} {table: t, truncated: true}"}},
			{"two rows over 1 GB together", table + "; insert into t values (1, " + largeNumbers(4200) + ")", "c", "update t set id = 2", []string{
				"[] update {id: 1} {id: 2} {table: t, truncated: true}"}},
			{"scope over 1 GB", table, "c, j, id", "insert into t values (1, " + largeNumbers(8300) + ")", []string{"fanfare: scope contains a control character"}},
		}...)
	}
	for _, tt := range cases {
		pgtest.Exec(t, conn, "begin; create table t "+tt.table+";"+sendRowTrigger(tt.arguments)+tt.sql)
		var got []string
		require.NoError(t, conn.QueryRow(t.Context(), framesSQL).Scan(&got))
		assert.Equal(t, tt.want, got, tt.name)
		pgtest.Exec(t, conn, "rollback")
	}

	for trigger, code := range map[string]string{
		strings.Replace(sendRowTrigger("c"), "after", "before", 1):  "39P01", // trigger_protocol_violated
		strings.Replace(sendRowTrigger("c"), "row", "statement", 1): "39P01", // trigger_protocol_violated
		sendRowTrigger(""):      "22023", // invalid_parameter_value
		sendRowTrigger("''"):    "22023", // invalid_parameter_value
		sendRowTrigger("'', s"): "22023", // invalid_parameter_value
	} {
		_, err := conn.Exec(t.Context(), "create table t "+plainTable+";"+trigger+`insert into t values (1, E'\n')`)
		requireCode(t, err, code)
	}
}

// The trigger has less stack left than the statement that has parsed the value.
func TestSendRow_DeeplyNestedValue(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "update fanfare.settings set max_frame_bytes = 5000; create table t (id int primary key, j jsonb);"+
		sendRowTrigger("c, '', id, j")+"set max_stack_depth = '100kB'; begin")
	for depth := 20; ; depth += 20 {
		value := strings.Repeat("[", depth) + `"` + strings.Repeat("x", 5000) + `"` + strings.Repeat("]", depth)
		if _, err := conn.Exec(t.Context(), "select '"+value+"'::jsonb is null"); err != nil {
			requireCode(t, err, "54001") // statement_too_complex
			require.Greater(t, depth, 100)
			return
		}
		pgtest.Exec(t, conn, fmt.Sprintf("delete from fanfare.outbox; insert into t values (%d, '%s')", depth, value))
		sent := pgtest.Query[[]string](t, conn, sentSQL)
		require.Len(t, sent, 1)
		require.Contains(t, sent[0], "truncated: true")
	}
}

func TestSendRow_SignalsOfVersion02(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "create table t (s text, n int); insert into t values ('a', 1), ('a', 1), ('b', null);"+oldSignalTriggers("c", "{s,n}"))
	for sql, want := range map[string][]string{
		"update t set n = n; delete from t":       {"[a/1]", "[b/]"},
		"update t set s = 'c' where s = 'b'":      {"[b/]", "[c/]"},
		"insert into t values ('a/x'), ('a/x')":   {ambiguousScope},
		"truncate t":                              {"[a/1]", "[b/]"},
		"alter table t drop s; delete from t":     {missingScope},
		"alter table t rename n to m; truncate t": {missingScope},
	} {
		pgtest.Exec(t, conn, "begin;"+sql)
		assert.Equal(t, want, pgtest.Query[[]string](t, conn, sentSQL), sql)
		pgtest.Exec(t, conn, "rollback")
	}
}

// Converting a row to JSON can run user-defined casts, so the conversion must run as the
// role that changed the row. The cast below returns current_user, which then appears as
// the frame's scope.
func TestSendRow_RunsWithCallerPrivileges(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := app.Config().User
	s.execute(t, `
		create type probe as enum ('x');
		create function probe_json(probe) returns json language sql return to_json(current_user::text);
		create cast (probe as json) with function probe_json;
		create table t (p probe, s text);`+sendRowTrigger("c, p")+`grant insert on t to `+role)
	const insert = "insert into t values ('x', repeat('x', 1 << 20))"
	_, err := app.Exec(t.Context(), insert)
	requireCode(t, err, codeInsufficientPrivilege)

	s.execute(t, "grant execute on function fanfare.send_change, fanfare.head to "+role)
	pgtest.Exec(t, app, insert+"; select fanfare.head('c', '')")
	require.Equal(t, role, query[string](t, s.url, "select scope from fanfare.outbox"))

	s.execute(t, "revoke usage on schema fanfare from "+role)
	_, err = app.Exec(t.Context(), insert)
	requireCode(t, err, codeInsufficientPrivilege)
}

func TestSendRow_TruncateOfHiddenRows(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsApp(t, s)
	role := app.Config().User
	s.execute(t, "create table t (s text);"+sendRowTrigger("c, s")+sendTruncateTrigger("c, s")+`
		select fanfare.publish('c', 'published', ''), fanfare.seal_stream('c', 'sealed'), fanfare.publish('other', 'other', '');
		grant execute on function fanfare.send_change to `+role+"; grant truncate on t to "+role)
	// The role first lacks SELECT, then sees no rows, and then has a policy that fails.
	for _, setup := range []string{
		"", "alter table t enable row level security; grant select on t to " + role, "create policy p on t using (s = current_setting('app.unset'))",
	} {
		s.execute(t, "delete from fanfare.outbox; insert into t values ('pending');"+setup)
		pgtest.Exec(t, app, "truncate t")
		require.ElementsMatch(t, []string{"published", "pending"},
			query[[]string](t, s.url, `select array_agg(scope) from fanfare.outbox where payload like '%"truncate"%'`))
	}
}

func TestHead(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	head := func() string { return query[string](t, s.url, "select fanfare.head('c', 's')") }
	require.Equal(t, "0-0", head())
	s.execute(t, "select fanfare.publish_ephemeral('c', 's', 'x')")
	require.Equal(t, "0-0", head())
	first := mustPublish(t, s.Store, publication("s", "x")).Position.String()
	// A new origin changes the epoch of later frames, but not the position of the current
	// head.
	s.execute(t, "select fanfare.rotate_origin()")
	require.Equal(t, first, head())
	require.Equal(t, first, query[string](t, s.url, "select fanfare.head('c', 's') from fanfare.publish('c', 's', 'after the snapshot')"))

	require.NoError(t, closeStream(t.Context(), s.Store, "s"))
	require.Equal(t, backlog.ReopenPosition(query[uint64](t, s.url, "select epoch from fanfare.streams")).String(), head())
	reopened := mustPublish(t, s.Store, publication("s", "x")).Position.String()
	require.Equal(t, reopened, head())

	s.execute(t, "select fanfare.set_policy('c', feed_backlog => 10), fanfare.publish('c', 's', 'copied')")
	feedHead := func() string { return query[string](t, s.url, "select fanfare.head('fanfare.feed', 'c')") }
	require.Equal(t, "0-0", feedHead(), "the copy is still in the outbox")
	s.execute(t, "select fanfare._flush_stream('fanfare.feed', 'c', 1000)")
	require.Regexp(t, `^[1-9]\d*-1$`, feedHead())

	_, err := pgtest.Dial(t, s.url).Exec(t.Context(), "select fanfare.head('c', null)")
	requireCode(t, err, "22023") // invalid_parameter_value
}

// BenchmarkSendRow measures the backend's CPU time for an UPDATE of 20,000 rows in 100 scopes,
// less that of the same UPDATE without a trigger. The variants take turns, and the benchmark
// reports medians. Each ratio compares with the row frames of the same round.
//
// To compare with another version, set FANFARE_BENCH_BASELINE to a file with the output of its
// "fanfare migrate --print --schema baseline". The ratios then refer to that version's row frames.
func BenchmarkSendRow(b *testing.B) {
	const rows = 20_000
	conn := pgtest.Dial(b, newMigratedDatabase(b))
	pgtest.Exec(b, conn, `
		create table plain_outbox (id bigint generated always as identity primary key, channel text, scope text, payload jsonb);
		create function plain_send() returns trigger language plpgsql as $$ begin
		  insert into plain_outbox (channel, scope, payload)
		  values ('c', new.s, jsonb_build_object('op', tg_op, 'table', tg_table_name, 'new', new, 'old', old));
		  return null;
		end $$`)
	const trigger = "create trigger send after update on t for each row execute function "
	reference, variants := "rows", map[string]string{
		"plain":    trigger + "plain_send()",
		"signals":  "select fanfare.stream_table('t', 'c', '{s}')",
		"rows":     "select fanfare.stream_table('t', 'c', '{s}', '{status,cents}')",
		"all-rows": trigger + "fanfare.send_row(c, s)",
	}
	if path := os.Getenv("FANFARE_BENCH_BASELINE"); path != "" {
		script, err := os.ReadFile(path)
		require.NoError(b, err)
		pgtest.Exec(b, conn, string(script))
		reference = "baseline-rows"
		variants[reference] = trigger + "baseline.send_row(c, s, id, status, cents)"
		variants["baseline-all-rows"] = trigger + "baseline.send_row(c, s)"
	}
	// The first field of schedstat is the time on a CPU in nanoseconds. It needs Linux.
	const cpuSQL = "select split_part(pg_read_file('/proc/self/schedstat'), ' ', 1)::float8 / 1000"
	measure := func(setup string) (microseconds float64) {
		pgtest.Exec(b, conn, fmt.Sprintf(`begin; create table t (id int primary key, s int, status text, cents int, note text);
			insert into t select n, n %% 100, 'placed', n from generate_series(1, %d) n; %s`, rows, setup))
		start := pgtest.Query[float64](b, conn, cpuSQL)
		pgtest.Exec(b, conn, "update t set status = 'paid'")
		microseconds = pgtest.Query[float64](b, conn, cpuSQL) - start
		pgtest.Exec(b, conn, "rollback")
		return microseconds / rows
	}
	samples := map[string][]float64{}
	for b.Loop() {
		bare, costs := measure(""), map[string]float64{}
		for name, setup := range variants {
			costs[name] = measure(setup) - bare
		}
		for name, cost := range costs {
			samples[name+"-µs/row"] = append(samples[name+"-µs/row"], cost)
			samples[name+"/"+reference] = append(samples[name+"/"+reference], cost/costs[reference])
		}
	}
	for unit, values := range samples {
		slices.Sort(values)
		b.ReportMetric(values[len(values)/2], unit)
	}
}

func TestSendRow_MarksChangeThatNestedTriggerOvertook(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, `create table t (id int primary key, v int); insert into t values (1, 0), (2, 0), (3, 0);
		select fanfare.stream_table('t', columns => '{v}');
		create function bump() returns trigger language plpgsql as 'begin update t set v = v + 10 where id < 3; return null; end';
		create trigger bump after update on t for each row when (new.id = 1 and new.v = 1) execute function bump()`)
	pgtest.Exec(t, conn, "begin; update t set v = 1")
	pgtest.Exec(t, conn, "update t set v = 5 where id = 2; commit")
	require.Equal(t, []string{"1: 1", "1: 11", "2: 11", "2: reload", "3: 1", "2: 5"}, pgtest.Query[[]string](t, conn, `select array(
		select concat(j#>>'{new,id}', ': ', coalesce(j#>>'{new,v}', case when j ? 'truncated' then 'reload' end))
		  from fanfare.outbox, cast(convert_from(payload, 'UTF8') as jsonb) j order by id)`))
}

func createWideTable(columns, listed int) string {
	return fmt.Sprintf(`do $$ begin execute format('create table t (id int primary key, %%s)',
		(select string_agg(format('c%%s int default 0', i), ', ') from generate_series(1, %d) i)); end $$;
		insert into t (id) select generate_series(1, 100);
		select fanfare.stream_table('t', columns => array(select 'c' || generate_series(1, %d)))`, columns, listed)
}

func TestSendRow_ManyColumns(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, createWideTable(30, 20)+`; update t set c1 = 1 where id = 1; update t set c30 = 1 where id = 2;
		alter table t drop c20; delete from t where id = 3`)
	require.Equal(t, []string{"update 21 21", "delete 1 0"}, pgtest.Query[[]string](t, conn, `select array(
		select concat_ws(' ', j->>'op', jsonb_array_length(jsonb_path_query_array(j, '$.old ? (@ != null).*')),
		                 jsonb_array_length(jsonb_path_query_array(j, '$.new ? (@ != null).*')))
		  from fanfare.outbox, cast(convert_from(payload, 'UTF8') as jsonb) j order by id)`))
}

func BenchmarkSendRow_Columns(b *testing.B) {
	for _, n := range []int{2, 8, 9, 20, 50, 200} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			conn := pgtest.Dial(b, newMigratedDatabase(b))
			pgtest.Exec(b, conn, createWideTable(n+5, n))
			for b.Loop() {
				pgtest.Exec(b, conn, "update t set c1 = c1 + 1")
			}
			b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(100*b.N), "µs/row")
		})
	}
}

func BenchmarkSnapshot_OtherTables(b *testing.B) {
	for _, n := range []int{0, 100, 1000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			conn := pgtest.Dial(b, newMigratedDatabase(b))
			pgtest.Exec(b, conn, createWideTable(2, 2)+"; delete from t where id > 20")
			for i := range n {
				pgtest.Exec(b, conn, fmt.Sprintf("create table o%[1]d (id int primary key); select fanfare.stream_table('o%[1]d', columns => '{}')", i))
			}
			pgtest.Exec(b, conn, "analyze")
			for b.Loop() {
				pgtest.Exec(b, conn, "select fanfare.snapshot('t', '')")
			}
		})
	}
}
