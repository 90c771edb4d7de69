package pgbacklog

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// sendRowTrigger returns the SQL that creates a send_row trigger on table t. The arguments are
// the channel, an optional scope column, and an optional list of the columns to send.
func sendRowTrigger(arguments string) string {
	return "create trigger send after insert or update or delete on t for each row execute function fanfare.send_row(" + arguments + ");"
}

func sendTruncateTrigger(arguments string) string {
	return "create trigger send_truncate before truncate on t execute function fanfare.send_row(" + arguments + ");"
}

func TestSendRow_Frames(t *testing.T) {
	t.Parallel()
	conn := pgtest.Dial(t, newMigratedDatabase(t))
	pgtest.Exec(t, conn, "update fanfare.settings set max_frame_bytes = 1000")
	const (
		plainTable       = "(id int primary key, s text)"
		partitionedTable = plainTable + " partition by list (id); create table t1 partition of t for values in (1); create table t2 partition of t default"
		tableWithJSON    = `(id int primary key, s text, "J" json)`
		insertLargeRow   = "insert into t values (1, repeat('x', 1000));"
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
		{"oversized primary key", "(id int, s text primary key)", "c", insertLargeRow, []string{"fanfare: payload has 1080 bytes, the limit is 1000"}},
		{"partitions", partitionedTable, "c", insertLargeRow + "update t set id = 2, s = 'a'", []string{
			"[] insert null {id: 1} {table: t, truncated: true}", "[] delete {id: 1} null {table: t, truncated: true}", "[] insert null {s: a, id: 2} {table: t}"}},
		{"values that jsonb rejects", tableWithJSON, "c, s", `insert into t values (1, 'a', '"\u0000"'); update t set "J" = '1e999999'; delete from t`, []string{
			"[a] insert null {id: 1} {table: t, truncated: true}", "[a] update {id: 1} {id: 1} {table: t, truncated: true}", "[a] delete {id: 1} null {table: t, truncated: true}"}},
		{"jsonb rejects a value in the column list", tableWithJSON, "c, '', id, 'J'", `insert into t values (1, 'a', '"\ud800"')`, []string{"[] insert null {id: 1} {table: t, truncated: true}"}},
		{"jsonb rejects the scope column, which is not sent", tableWithJSON, "c, 'J', id, s", `insert into t values (1, 'a', '1e999999')`, []string{"fanfare: scope contains a control character"}},
		{"value over the size limit of jsonb", "(id int primary key, b bytea compression lz4)", "c", "insert into t values (1, repeat(repeat('x', 1 << 13), 1 << 14)::bytea)", []string{
			"[] insert null {id: 1} {table: t, truncated: true}"}},
		{"update of an unlisted column", "(id int primary key, s text, n numeric)", "c, '', id, n",
			"insert into t values (1, 'a', 1.0); update t set s = 'b'; update t set n = 1.00", []string{
				"[] insert null {n: 1.0, id: 1} {table: t}", "[] update {n: 1.0, id: 1} {n: 1.00, id: 1} {table: t}"}},
		{"session that rounds floats", "(x float8); insert into t values (1)", "c", "set local extra_float_digits = 0; update t set x = 1.0000000000000002", []string{
			"[] update {x: 1} {x: 1.0000000000000002} {table: t}"}},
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
		sendRowTrigger(""):               "22023", // invalid_parameter_value
		sendRowTrigger("''"):             "22023", // invalid_parameter_value
		sendRowTrigger("'', s"):          "22023", // invalid_parameter_value
		sendRowTrigger("c, missing"):     "42703", // undefined_column
		sendRowTrigger("c, '', id, 'S'"): "42703", // undefined_column
	} {
		_, err := conn.Exec(t.Context(), "create table t "+plainTable+";"+trigger+`insert into t values (1, E'\n')`)
		requireCode(t, err, code)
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
	// The role first lacks SELECT, and then sees no rows.
	for _, setup := range []string{"", "alter table t enable row level security; grant select on t to " + role} {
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

	_, err := pgtest.Dial(t, s.url).Exec(t.Context(), "select fanfare.head('c', null)")
	requireCode(t, err, "22023") // invalid_parameter_value
}

// BenchmarkSendRow times a bulk UPDATE of a table that has a send_row trigger. The baseline is
// a trigger that inserts the same JSON into a plain table. The variants take turns, and the
// benchmark reports the median of all rounds.
func BenchmarkSendRow(b *testing.B) {
	conn := pgtest.Dial(b, newMigratedDatabase(b))
	pgtest.Exec(b, conn, `
		select setval('fanfare.outbox_notify_until', 1e15::bigint); -- make sends call NOTIFY, as they do when the outbox is idle
		create table plain_outbox (id bigint generated always as identity primary key, channel text, scope text, payload jsonb);
		create function plain_send() returns trigger language plpgsql as $$ begin
		  insert into plain_outbox (channel, scope, payload)
		  values ('c', new.id, jsonb_build_object('op', tg_op, 'table', tg_table_name, 'new', new, 'old', old));
		  return null;
		end $$`)
	for _, rows := range []int{5000, 50_000} {
		b.Run(fmt.Sprint("rows=", rows), func(b *testing.B) {
			samples := map[string][]float64{}
			for b.Loop() {
				baseline := timeBulkUpdate(b, conn, rows, "plain_send()")
				singleStream := timeBulkUpdate(b, conn, rows, "fanfare.send_row(c)")
				streamPerRow := timeBulkUpdate(b, conn, rows, "fanfare.send_row(c, id)")
				for unit, value := range map[string]float64{"one-stream/plain": singleStream / baseline, "stream-per-row/plain": streamPerRow / baseline, "µs/row": singleStream * 1e6 / float64(rows)} {
					samples[unit] = append(samples[unit], value)
				}
			}
			for unit, values := range samples {
				slices.Sort(values)
				b.ReportMetric(values[len(values)/2], unit)
			}
		})
	}
}

func timeBulkUpdate(b *testing.B, conn *pgx.Conn, rows int, function string) (seconds float64) {
	pgtest.Exec(b, conn, fmt.Sprintf(`
		drop table if exists t; truncate plain_outbox, fanfare.outbox;
		create table t (id int primary key, status text, cents int);
		insert into t select n, 'placed', n from generate_series(1, %d) n;
		create trigger send after update on t for each row execute function %s`, rows, function))
	start := time.Now()
	pgtest.Exec(b, conn, "update t set status = 'paid'")
	return time.Since(start).Seconds()
}
