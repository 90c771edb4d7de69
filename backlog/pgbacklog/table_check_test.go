package pgbacklog

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// tableCheckFixture is a database with the streamed table app.t, and a store whose role has no
// privileges on the schema app.
type tableCheckFixture struct {
	server *pgtest.Server
	url    string
	conn   *pgx.Conn
	store  *testStore
	lastID int
}

func newTableCheckFixture(t *testing.T) *tableCheckFixture {
	t.Helper()
	server := pgtest.Start(t, "wal_level=logical", "wal_retrieve_retry_interval=10ms", "wal_writer_delay=10ms")
	url := migrateDefaultSchema(t, server.URL("postgres"))
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `set search_path = app, fanfare, public; create role server login; grant usage on schema fanfare to server;
		grant execute on all functions in schema fanfare to server; grant all on all tables in schema fanfare to server`)
	return &tableCheckFixture{server: server, url: url, conn: conn, store: openStoreOn(t, Config{URL: withUser(t, url, "server", "x")})}
}

func (fx *tableCheckFixture) problems(t *testing.T) []tableProblem {
	t.Helper()
	problems, err := fx.store.readTableProblems(t.Context())
	require.NoError(t, err)
	return problems
}

// write runs a statement in which %[1]d stands for a new ID and scope. It reports whether a frame
// went to that scope.
func (fx *tableCheckFixture) write(t *testing.T, conn *pgx.Conn, sql string) bool {
	t.Helper()
	fx.lastID++
	pgtest.Exec(t, conn, fmt.Sprintf(sql, fx.lastID))
	if conn != fx.conn {
		testenv.Eventually(t, "the row to be replicated", func() bool {
			return pgtest.Query[bool](t, fx.conn, "select exists (select from t where id = $1)", fx.lastID)
		})
	}
	return pgtest.Query[bool](t, fx.conn, "select exists (select from outbox where channel = 'c' and scope = $1)", fmt.Sprint(fx.lastID))
}

// subscribe fills app.t from another database, and returns a connection to that database.
func (fx *tableCheckFixture) subscribe(t *testing.T) *pgx.Conn {
	t.Helper()
	url := fx.server.NewDatabase(t)
	publisher := pgtest.Dial(t, url)
	pgtest.Exec(t, publisher, "create schema app; set search_path = app; create table t (id int primary key, s int); create publication p for table t")
	// CREATE SUBSCRIPTION would wait for itself if it created a slot on its own server.
	pgtest.Exec(t, publisher, "select pg_create_logical_replication_slot('p', 'pgoutput')")
	pgtest.Exec(t, fx.conn, "create subscription p connection '"+url+"' publication p with (create_slot = false, copy_data = false)")
	t.Cleanup(func() { execute(t, fx.url, "drop subscription p") })
	return publisher
}

// dumpAndRestore replaces the schema app by a restored copy, whose columns and triggers have other
// numbers.
func (fx *tableCheckFixture) dumpAndRestore(t *testing.T) {
	t.Helper()
	dump := filepath.Join(t.TempDir(), "dump")
	fx.server.RunClient(t, "pg_dump", "--format=custom", "--schema=app", "--file="+dump, fx.url)
	pgtest.Exec(t, fx.conn, "drop schema app cascade")
	fx.server.RunClient(t, "pg_restore", "--exit-on-error", "--dbname="+fx.url, dump)
}

// triggerHelpersSQL defines stream, which creates the triggers that the setting test.form names, and
// copy_triggers, which copies triggers and their comments as a tool that clones schemas does.
const triggerHelpersSQL = `
create function public.stream(t regclass, scope text, channel text default 'c') returns void language plpgsql as $$
declare
  arguments text := format('%L, %L, %L', channel, array[scope], '');
begin
  if current_setting('test.form') = 'signals of 0.2.0' and not exists (select from pg_trigger where tgrelid = t) then
    execute format('create trigger a after insert or update or delete on %s for each row execute function send_row(%s)', t, arguments);
    execute format('create trigger b before truncate on %s execute function send_row(%s)', t, arguments);
  else
    perform stream_table(t, channel, array[scope], case current_setting('test.form') when 'rows' then array['id'] end);
  end if;
end $$;

create function public.copy_triggers(source regclass, target regclass, event text) returns void language plpgsql as $$
declare
  r record;
begin
  for r in select tgname, pg_get_triggerdef(oid) as definition, obj_description(oid, 'pg_trigger') as comment
             from pg_trigger where tgrelid = source and pg_get_triggerdef(oid) ~ event loop
    execute regexp_replace(r.definition, ' ON [^ ]+', ' ON ' || target);
    execute format('comment on trigger %I on %s is %L', r.tgname, target, r.comment);
  end loop;
end $$`

// After any migration, pages stay current, or the migration fails, or the check reports a problem
// whose remedy makes pages current again. No write fails.
func TestTableCheck_Migrations(t *testing.T) {
	t.Parallel()
	const (
		// An outcome is one of these three, or a part of the problem's text. An empty one skips the case.
		current    = "current"
		refused    = "refused"
		undetected = "undetected" // hand-written triggers and oldSignalTriggers have no record of the table's name

		missingColumn = "column s does not exist"
		disabled      = "a trigger is disabled"
		replicated    = "logical replication"
		swappedTable  = "former name app.t now belongs to a table"

		partitioned = `create table t (id int primary key, s int) partition by hash (id);
			create table t0 partition of t for values with (modulus 1, remainder 0) partition by hash (id);
			create table t00 partition of t0 for values with (modulus 1, remainder 0)`
		swapTable  = "create table copy (like t including all); alter table t rename to old; alter table copy rename to t;"
		swapColumn = "alter table t add copy int; alter table t rename s to old; alter table t rename copy to s;"
		clone      = "create schema clone; create table clone.t (like t including all);"
	)
	type outcomes struct{ signals, rows, signals020 string }
	always := func(outcome string) outcomes { return outcomes{outcome, outcome, outcome} }
	cases := []struct {
		name, table, migration string
		subscribe, restore     bool
		write                  string
		want                   outcomes
		// remedy follows the problem's advice. If it is empty, the advice contains the statement.
		remedy string
	}{
		{
			name:      "drop scope column",
			migration: "alter table t drop s; alter table t add n int",
			write:     "insert into t values (%[1]d, %[1]d)",
			want:      outcomes{refused, missingColumn, missingColumn},
			remedy:    "select stream('t', 'n')",
		},
		{
			name:      "drop scope column with CASCADE",
			migration: "alter table t drop s cascade; alter table t add n int",
			write:     "insert into t values (%[1]d, %[1]d)",
			want:      outcomes{"a trigger is missing", missingColumn, missingColumn},
			remedy:    "select stream('t', 'n')",
		},
		{
			name:      "retype scope column",
			migration: "alter table t alter s type bigint",
			want:      outcomes{refused, current, current},
		},
		{
			name:      "retype between unstream_table and stream_table",
			migration: "select unstream_table('t'); alter table t alter s type text; select stream('t', 's')",
			want:      outcomes{signals: current},
		},
		{
			name:      "retype scope column to numeric",
			migration: "alter table t alter s type numeric(9, 1)",
			want:      outcomes{refused, "has type numeric", "has type numeric"},
			remedy:    "alter table t alter s type int",
		},
		{
			name:      "swap scope column",
			migration: swapColumn,
			want:      outcomes{"former name s belongs to another column", current, current},
			remedy:    "select stream('t', 's')",
		},
		{
			name:      "swap and drop scope column",
			migration: swapColumn + "alter table t drop old cascade",
			want:      outcomes{"a trigger is missing", current, current},
			remedy:    "select stream('t', 's')",
		},
		{
			name:      "swap table",
			migration: swapTable,
			want:      outcomes{swappedTable, swappedTable, undetected},
			remedy:    "select unstream_table('old'); select stream('t', 's')",
		},
		{
			name:      "swap table and stream the copy",
			migration: swapTable + "select unstream_table('old'); select stream('t', 's')",
			want:      outcomes{signals: current, rows: current},
		},
		{name: "disable triggers", migration: "alter table t disable trigger user", want: always(disabled)},
		{
			name:      "disable triggers of a partition",
			table:     partitioned,
			migration: "alter table t00 disable trigger user",
			want:      outcomes{signals: disabled},
		},
		{name: "logical subscription", subscribe: true, want: outcomes{signals: replicated, rows: replicated}},
		{
			name:      "logical subscription into partitions",
			table:     partitioned,
			subscribe: true,
			want:      outcomes{signals: replicated},
		},
		{
			name:      "cloned schema",
			migration: clone + "select copy_triggers('t', 'clone.t', '')",
			want:      outcomes{current, "another table also sends rows", current},
			remedy:    "select unstream_table('clone.t')",
		},
		{name: "schema per tenant", migration: clone + "select stream('clone.t', 's', 'other')", want: always(current)},
		{
			name:      "partitions",
			table:     partitioned,
			migration: "select copy_triggers('t', 't00', 'TRUNCATE')",
			want:      always(current),
		},
		{
			name:      "rename scope column",
			migration: "alter table t rename s to n",
			write:     "insert into t values (%[1]d, %[1]d)",
			want:      outcomes{current, missingColumn, missingColumn},
			remedy:    "select stream('t', 'n')",
		},
		{
			name:      "rename table behind a view",
			migration: "alter table t rename to renamed; create view t as select * from renamed",
			want:      always(current),
		},
		{
			name:    "dump and restore",
			table:   "create table t (x int, id int primary key, s int); alter table t drop x",
			restore: true,
			want:    outcomes{signals: current, rows: current},
		},
		{name: "dump and restore partitions", table: partitioned, restore: true, want: outcomes{signals: current}},
	}
	fx := newTableCheckFixture(t)
	pgtest.Exec(t, fx.conn, triggerHelpersSQL)
	for _, tc := range cases {
		for form, want := range map[string]string{"signals": tc.want.signals, "rows": tc.want.rows, "signals of 0.2.0": tc.want.signals020} {
			if want == "" {
				continue
			}
			t.Run(tc.name+"/"+form, func(t *testing.T) {
				pgtest.Exec(t, fx.conn, "delete from streamed_tables; drop schema if exists app, clone cascade; create schema app;"+cmp.Or(tc.table, "create table t (id int primary key, s int)"))
				pgtest.Exec(t, fx.conn, "set test.form = '"+form+"'; select stream('t', 's')")
				writer, write := fx.conn, cmp.Or(tc.write, "insert into t (id, s) values (%[1]d, %[1]d)")
				if tc.subscribe {
					writer = fx.subscribe(t)
				}
				if tc.restore {
					fx.dumpAndRestore(t)
				}
				if _, err := fx.conn.Exec(t.Context(), tc.migration); want == refused {
					require.Regexp(t, "SQLSTATE (2BP01|0A000)", err) // dependent_objects_still_exist, feature_not_supported
				} else {
					require.NoError(t, err)
				}

				if want != current && want != refused {
					fx.write(t, writer, write)
					problems := fx.problems(t)
					if want == undetected {
						require.Empty(t, problems)
						return
					}
					require.NotEmpty(t, problems)
					for _, p := range problems {
						require.Contains(t, p.Problem, want)
					}
					pgtest.Exec(t, fx.conn, cmp.Or(tc.remedy, strings.TrimPrefix(problems[0].Remedy, "run ")))
				}
				require.Empty(t, fx.problems(t))
				require.True(t, fx.write(t, writer, write), "the write must send a frame to its scope")
			})
		}
	}
}

// A subscription truncates each partition by itself, unless the publication names only the root.
func TestTableCheck_SubscribedPartitionNeedsTruncateTrigger(t *testing.T) {
	t.Parallel()
	fx := newTableCheckFixture(t)
	pgtest.Exec(t, fx.conn, triggerHelpersSQL+`; create schema app;
		create table root (id int, s int) partition by list (s); create table t partition of root default;
		select stream_table('root', 'c', '{s}')`)
	fx.subscribe(t)
	enableTriggers := func() {
		for _, p := range fx.problems(t) {
			if statement, ok := strings.CutPrefix(p.Remedy, "run "); ok {
				pgtest.Exec(t, fx.conn, statement)
			}
		}
	}
	enableTriggers()
	problems := fx.problems(t)
	require.Len(t, problems, 1)
	require.Contains(t, problems[0].Problem, "TRUNCATE from logical replication")

	pgtest.Exec(t, fx.conn, "select copy_triggers('root', 't', 'TRUNCATE')")
	enableTriggers()
	require.Empty(t, fx.problems(t))
}

// One table's owner must not be able to hide the problems of other tables.
func TestTableCheck_ToleratesMalformedCatalogEntries(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn := pgtest.Dial(t, url)
	if pgtest.AllowsNonstandardStrings(t, conn) { // for the store's sessions, which start later
		pgtest.Exec(t, conn, "alter database "+conn.Config().Database+" set standard_conforming_strings = off")
	}
	store := openStoreOn(t, Config{URL: url})
	requireProblems := func(want ...string) {
		t.Helper()
		problems, err := store.readTableProblems(t.Context())
		require.NoError(t, err)
		require.Len(t, problems, len(want))
		for i, p := range problems {
			require.Contains(t, p.Problem, want[i])
		}
	}
	pgtest.Exec(t, conn, `create table "T ""é\" ("a, ""b\" text, b text); select fanfare.stream_table('"T ""é\"', 'c', array['a, "b\', 'b']);
		alter table "T ""é\" rename to t`)
	requireProblems()
	pgtest.Exec(t, conn, `create table "T ""é\" (); alter table t rename b to c; alter table t rename "a, ""b\" to b`)
	requireProblems("belongs to a table", "former name b belongs to another column")

	pgtest.Exec(t, conn, "delete from fanfare.streamed_tables") // leave the comment as the only record
	for _, comment := range []string{
		"", "text", "[]", `{"scope": 1, "table": null}`, `{"scope": ["\u0000"], "table": "\x"}`, "{\"scope\": [\"\n\"], \"table\": \"\t\"}", `{"scope": ["a", ], "table": "`,
	} {
		pgtest.Exec(t, conn, pgtest.Query[string](t, conn,
			`select format('comment on trigger %I on t is %L', tgname, $1::text) from pg_trigger where tgrelid = 't'::regclass and tgtype = 34`, comment))
		requireProblems()
	}
	for _, scope := range []string{"b", "{b,}", "{b, }", `{"b}`, `{"b"c}`, "{{b},c}", `{b\}`} {
		pgtest.Exec(t, conn, "drop table t; create table t (b text);"+sendRowTrigger("c, '"+scope+"', ''")+sendTruncateTrigger("c, '{b}', ''"))
		requireProblems("malformed list of scope columns")
	}
	pgtest.Exec(t, conn, "drop table t; create table t ();"+sendRowTrigger("c, '{NULL}', ''"))
	requireProblems("a trigger is missing")
}

// Hand-written triggers need no TRUNCATE trigger, and may share a channel.
func TestTableCheck_HandWrittenTriggers(t *testing.T) {
	t.Parallel()
	store := openStore(t)
	store.execute(t, "create table t (s numeric);"+sendRowTrigger("c, s")+"alter table t rename to u; create table t (s text);"+sendRowTrigger("c, s"))
	// A migration that holds its locks must not delay the check.
	conn := pgtest.Dial(t, store.url)
	pgtest.Exec(t, conn, "begin; alter table t rename s to renamed; lock u")
	problems, err := store.readTableProblems(t.Context())
	require.NoError(t, err)
	require.Empty(t, problems)

	pgtest.Exec(t, conn, "commit")
	problems, err = store.readTableProblems(t.Context())
	require.NoError(t, err)
	require.Equal(t, []tableProblem{{"public.t", "c", "column s does not exist", "call stream_table with this channel and the current columns", true}}, problems)
}

func TestTableCheck_Run(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		type result struct {
			problems int
			err      error
			duration time.Duration
		}
		var log bytes.Buffer
		var loops backlog.Loops
		results := make(chan result)
		check := &TableCheck{logger: slog.New(slog.NewTextHandler(&log, nil)), loop: loops.Add("table_check")}
		check.read = func(context.Context) (problems []tableProblem, err error) {
			r := <-results
			time.Sleep(r.duration)
			for i := range r.problems {
				problems = append(problems, tableProblem{Table: fmt.Sprint(i)})
			}
			return problems, r.err
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { assert.NoError(t, check.Run(ctx)) }()

		timeout := &pgconn.PgError{Code: codeQueryCanceled}
		var pause time.Duration
		for i, step := range []struct {
			result
			problems, logLines int
			stalled            bool // just before the next check
			pause              time.Duration
		}{
			{result: result{}, pause: time.Minute},
			{result: result{problems: 2}, problems: 2, logLines: 2, pause: time.Minute},
			{result: result{problems: 2}, problems: 2, pause: time.Minute},
			{result: result{problems: 3, duration: 2 * time.Second}, problems: 3, logLines: 1, pause: 100 * time.Second},
			{result: result{err: context.DeadlineExceeded, duration: tableCheckTimeout}, problems: 3, pause: 10 * time.Second},
			{result: result{err: errors.New("failed"), duration: 5 * time.Second}, problems: 3, stalled: true, pause: 10 * time.Second},
			{result: result{problems: 5000}, problems: 5000, logLines: 11, pause: time.Minute},
			{result: result{err: timeout, duration: 30 * time.Second}, problems: 5000, stalled: true, pause: 10 * time.Minute},
			{result: result{}, logLines: 1, pause: time.Minute},
		} {
			start := time.Now()
			results <- step.result
			require.Equal(t, min(pause, time.Second), time.Since(start), "pause before step %d", i)
			time.Sleep(step.duration + step.pause - time.Second)
			synctest.Wait()
			require.Equal(t, step.problems, check.Problems(), "step %d", i)
			require.Equal(t, step.logLines, strings.Count(log.String(), "\n"), "step %d", i)
			require.Equal(t, step.stalled, loops.Status()[0].Stalled >= backlog.StallThreshold, "step %d", i)
			log.Reset()
			pause = step.pause
		}
	})
}
