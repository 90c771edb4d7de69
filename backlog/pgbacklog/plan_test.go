package pgbacklog

import (
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
)

// fillSQL adds the rows numbered $1 to $2 to each table. None of them is due for cleanup, and the
// outbox rows have negative IDs, which the sequencer never reaches. Each table that can do so gets
// rows both for many small streams and for one large stream.
const fillSQL = `
	with n as (select generate_series($1::int, $2::int) as n),
	s as (insert into fanfare.streams (channel, scope, stream_id, epoch, head, head_origin, floor_origin, created, updated, cleanup_at)
	      select 'filler', n, n, n, 1, 0, 0, now(), now(), now() + '1 day' from n),
	f as (insert into fanfare.channel_frames select n, 1, gen_random_uuid(), '', 0, '', '', null, 0, now() from n),
	r as (insert into fanfare.retired_streams select -n, 'filler', n, n, 0, 0, 0, 0, now(), now() + '1 day' from n order by n desc),
	o as (insert into fanfare.outbox (id, xid, by_pointer, channel, scope, content_type, event_type, payload) overriding system value
	      select n - 1000000, '3', false, case n % 2 when 0 then 'filler' else 'fanfare.feed' end,
	             case n % 2 when 0 then n::text else 'disabled' end, '', '', '' from n),
	d as (insert into fanfare.dead_letters (created, rejected, reason, by_pointer, channel, scope, content_type, event_type, payload)
	      select now(), now(), '', false, 'filler', n, '', '', '' from n),
	w as (insert into fanfare.tasks (channel, group_name, unique_key) select 'c', 'g', n from n),
	c as (insert into fanfare.tasks (channel, group_name, state, finished) select 'c', 'g', 'completed', now() from n),
	l as (insert into fanfare.late_commits select 'filler', n, now() + '1 day', now() from n),
	m as (insert into fanfare.members select 'c', '0', -n, 9, '' from n),
	v as (insert into fanfare.old_revocations select sha256(n::text::bytea), now() from n),
	p as (insert into fanfare.rooms select 'filler', n, 1 from n)
	insert into fanfare.idempotency_keys select lpad(n::text, 32, '0')::uuid, '', 1, n, now() + interval '1 day' from n`

const fillLargeStreamSQL = `
	insert into fanfare.channel_frames select 1000000, n, gen_random_uuid(), '', 0, '', '', null, 0, now() from generate_series($1::int, $2::int) n`

// sparsePagesSQL makes a few thousand rows take as many pages as ten times that number would.
const sparsePagesSQL = `
	do $$ declare r record; begin
	  for r in select oid::regclass as name, case relkind when 'r' then 'table' else 'index' end as kind from pg_class
	            where relnamespace = 'fanfare'::regnamespace and relkind in ('r', 'i') loop
	    execute format('alter %s %s set (fillfactor = 10)', r.kind, r.name);
	  end loop;
	end $$`

// Statements that run repeatedly must not be JIT-compiled, and must not read more as the tables
// grow, whatever the statistics said when they were planned. The test counts buffers, because the
// row counters omit the entries that an index scan discards.
func TestRecurringQueries_AreCheap(t *testing.T) {
	t.Parallel()
	// The test's tables and requests are small. Lower the JIT threshold, so that a query that
	// would be JIT-compiled in production is also compiled here.
	server := pgtest.Start(t, "shared_preload_libraries=pg_stat_statements", "pg_stat_statements.track=all", "pg_stat_statements.max=50000",
		"autovacuum=off", "jit=on", "jit_above_cost=1000")
	const rows = 2000
	// drain leaves each table with its pages, and with up to the given number of rows.
	drain := func(remaining int) func(*outboxFixture) {
		return func(fx *outboxFixture) {
			fx.fill(1, rows)
			for _, table := range filledTables {
				fx.execute(fx.t, fmt.Sprintf("delete from fanfare.%[1]s where ctid not in (select ctid from fanfare.%[1]s order by ctid desc limit %d)", table, remaining))
			}
			fx.execute(fx.t, "vacuum (analyze, truncate off) fanfare."+strings.Join(filledTables, ", fanfare."))
			for _, table := range filledTables {
				fx.execute(fx.t, "delete from fanfare."+table)
			}
		}
	}
	run := func(statements ...string) func(*outboxFixture) {
		return func(fx *outboxFixture) {
			for _, sql := range statements {
				fx.execute(fx.t, sql)
			}
		}
	}
	analyzeSQL := "analyze fanfare.policies, fanfare." + strings.Join(filledTables, ", fanfare.")
	analyzeOneStream := func(fx *outboxFixture) {
		fx.execute(fx.t, fillLargeStreamSQL, -rows, 0)
		fx.execute(fx.t, "select fanfare.send('one', '', '') from generate_series(1, 400);"+analyzeSQL+"; delete from fanfare.outbox")
	}
	for name, tt := range map[string]struct {
		beforeFill, afterFill func(*outboxFixture)
		planWhileEmpty        bool
	}{
		"no statistics":                              {run(), run(), false},
		"no statistics, planned while empty":         {run(), run(), true},
		"analyzed and planned while empty":           {run(analyzeSQL), run(), true},
		"analyzed while full":                        {run(), run(analyzeSQL), false},
		"analyzed with one stream":                   {analyzeOneStream, run(), false},
		"drained and vacuumed":                       {drain(0), run(), false},
		"vacuumed with one row":                      {drain(1), run(), false},
		"vacuumed with one row, planned while empty": {drain(1), run(), true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fx := newOutboxFixture(t, migrateDefaultSchema(t, server.NewDatabase(t)))
			fx.execute(t, `create extension pg_stat_statements; update fanfare.settings set grace = '0';
				select fanfare.set_policy('c', false, 1, '1 hour', '1 microsecond'), fanfare.set_policy('fed', feed_backlog => 1);`+sparsePagesSQL)
			tt.beforeFill(fx)
			if tt.planWhileEmpty {
				require.NoError(t, fx.janitor.sweep(t.Context()))
				fx.runRound()
				for range 6 { // PostgreSQL caches a plan on its sixth use
					fx.buffersPerCall()
				}
			}
			fx.fill(1, rows)
			tt.afterFill(fx)
			fx.buffersPerCall() // compiles the functions
			before := fx.buffersPerCall()
			require.Greater(t, len(before), 100)
			fx.fill(rows+1, 4*rows)
			// A connection that is new, or whose caches another test has invalidated, also reads the
			// catalogs. A statement therefore passes if any of its measurements is low enough.
			suspects := maps.Clone(before)
			for range 5 {
				after := fx.buffersPerCall()
				maps.DeleteFunc(suspects, func(statement string, _ int) bool { return after[statement] < 2*before[statement]+40 })
				if len(suspects) == 0 {
					return
				}
			}
			for statement := range suspects {
				t.Errorf("with four times the rows, this statement used more than twice its %d buffers: %.400s", before[statement], statement)
			}
		})
	}
}

var filledTables = []string{"streams", "channel_frames", "retired_streams", "outbox", "dead_letters", "tasks", "late_commits", "members", "rooms", "idempotency_keys", "old_revocations"}

func (fx *outboxFixture) fill(first, last int) {
	fx.execute(fx.t, fillSQL, first, last)
	fx.execute(fx.t, fillLargeStreamSQL, first, last)
}

// buffersPerCall runs the recurring statements, checks that none was JIT-compiled, and returns the
// buffers that each used, including the statements inside functions.
func (fx *outboxFixture) buffersPerCall() map[string]int {
	const thisDatabase = "(select oid from pg_database where datname = current_database())"
	t := fx.t
	pgtest.Exec(t, fx.conn, "select pg_stat_statements_reset(dbid => "+thisDatabase+")")
	fx.runRecurringQueries(t)
	fx.runApplicationQueries()
	assert.Empty(t, pgtest.Query[[]string](t, fx.conn, "select array(select left(query, 100) from pg_stat_statements where jit_functions > 0 and dbid = "+thisDatabase+")"),
		"these queries were JIT-compiled")
	return pgtest.Query[map[string]int](t, fx.conn, `select jsonb_object_agg(query, (shared_blks_hit + shared_blks_read) / calls)
		from pg_stat_statements where calls > 0 and dbid = `+thisDatabase)
}

// runApplicationQueries calls the SQL functions of applications, and runs the sequencer through a
// bulk, an overtaking send, a feed, a disabled feed and a dead letter.
func (fx *outboxFixture) runApplicationQueries() {
	for _, sql := range []string{
		"select fanfare.publish('app', 'reopened', ''), fanfare.close_stream('app', 'reopened'), fanfare.publish('app', 'reopened', '', idempotency_key => random()::text)",
		"select fanfare.trim_stream('app', 'reopened'), fanfare.head('app', 'reopened')",
		"select fanfare.send('app', 'closed', ''), fanfare.close_stream('app', 'closed'), fanfare.seal_stream('app', 'sealed')",
		"select fanfare.send('app', 'sealed', ''), fanfare.send('fed', '', ''), fanfare.signal('app', 'signaled'), fanfare.revoke('user')",
		"select fanfare.set_policy('disabled', feed_backlog => 1), fanfare.publish('disabled', '', ''), fanfare.reset_policy('disabled')",
		"select fanfare.send('app', 'flushed', ''), fanfare._first_locked_stream('{app}', '{flushed}'), fanfare._flush_stream('app', 'flushed', 0)",
		"select fanfare.send('app', 'bulk', repeat('x', 600000)) from generate_series(1, 3)",
		"select fanfare.send('app', 'quiet', ''), fanfare.enqueue('app', 'g', '', unique_key => random()::text)",
	} {
		pgtest.Exec(fx.t, fx.conn, sql)
	}
	fx.runUntil(sequencerIdle)
	follower := &revocationFollower{t: fx.t, store: fx.Store}
	follower.read()
	follower.read() // only checks for new ones
	_, err := fx.OldRevocations(fx.t.Context(), []string{"user"})
	require.NoError(fx.t, err)
}

// A publisher trims while it holds the stream's lock, so one trim must not read all expired frames.
func TestTrim_ReadsOneBatchOfExpiredFrames(t *testing.T) {
	t.Parallel()
	for name, policy := range map[string]string{"backlog": "backlog => 10", "age": "backlog => 1000000, retention_age => '1 hour'"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			conn := pgtest.Dial(t, newMigratedDatabase(t))
			pgtest.Exec(t, conn, `set search_path = fanfare; set enable_seqscan = off; set enable_bitmapscan = off;
				update settings set grace_rows = 100; select publish('c', '', ''), set_policy('c', `+policy+`); delete from channel_frames`)
			buffers := func(first, last int) int {
				pgtest.Exec(t, conn, `with s as (update streams set head = $2 returning stream_id)
					insert into channel_frames select stream_id, n, gen_random_uuid(), '', 0, '', '', null, 0, now() - interval '1 day'
					  from s, generate_series($1::bigint, $2::bigint) n`, first, last)
				floor := pgtest.Query[int](t, conn, "select floor from streams")
				plans := pgtest.Query[[]struct{ Plan map[string]any }](t, conn, "explain (analyze, buffers, format json) select _trim('c', '')")
				require.Equal(t, floor+4096, pgtest.Query[int](t, conn, "select floor from streams"))
				return int(plans[0].Plan["Shared Hit Blocks"].(float64) + plans[0].Plan["Shared Read Blocks"].(float64))
			}
			buffers(1, 5000) // compiles the functions
			few := buffers(5001, 10_000)
			assert.Less(t, buffers(10_001, 50_000), few+200)
		})
	}
}

// While an old snapshot exists, VACUUM cannot remove a stream's earlier row versions. Whatever the
// statistics say, no statement may read them all, which a bitmap scan would do.
func TestRecurringQueries_SkipDeadRows(t *testing.T) {
	t.Parallel()
	server := pgtest.Start(t, "shared_preload_libraries=pg_stat_statements", "pg_stat_statements.track=all", "autovacuum=off")
	const (
		versions = 600 // of each stream, on as many pages
		setUpSQL = `
			select fanfare.publish('c', scope, '') from unnest('{a,b}' || array(select generate_series(1, 98)::text)) scope;
			select fanfare._report_presence(3, 1, '1 day', '{c}', '{0}', '{m}', '{""}', 0);
			update fanfare.streams set cleanup_at = null`
		deadRowsSQL = `
			set session_replication_role = replica;
			insert into fanfare.streams (channel, scope, generation, stream_id, epoch, head_origin, floor_origin, created, updated, cleanup_at)
			select channel, scope, -n, 0, 0, 0, 0, now(), now(), null from generate_series(1, %d) n, fanfare.streams order by n desc;
			delete from fanfare.streams where generation < 0`
	)
	for _, tt := range []struct{ name, whileEmpty, whileFull, withDeadRows string }{
		{name: "no statistics"},
		{name: "analyzed while empty", whileEmpty: "analyze"},
		{name: "analyzed while full", whileFull: "analyze"},
		{name: "analyzed under the snapshot", withDeadRows: "analyze"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := openStoreOn(t, Config{URL: migrateDefaultSchema(t, server.NewDatabase(t))})
			s.execute(t, `create extension pg_stat_statements;`+tt.whileEmpty)
			s.execute(t, setUpSQL)
			s.execute(t, tt.whileFull)
			pgtest.Exec(t, pgtest.Dial(t, s.url), "begin isolation level repeatable read; select from fanfare.streams")
			s.execute(t, fmt.Sprintf(deadRowsSQL, versions))
			s.execute(t, tt.withDeadRows)
			s.execute(t, `select pg_stat_statements_reset(dbid => oid) from pg_database where datname = current_database()`)
			s.runRecurringQueries(t)
			s.execute(t, `select fanfare.head('c', 'a'), fanfare.publish('c', 'a', ''), fanfare.send('c', 'a', ''), fanfare.seal_stream('c', 'a')`)

			// The check skips listings, which scan a range of the index, and the statements that only
			// call a function, whose buffers include the catalog reads for compiling it.
			buffers := query[map[string]int](t, s.url, `
				select jsonb_object_agg(left(query, 200), (shared_blks_hit + shared_blks_read) / calls) from pg_stat_statements
				 where dbid = (select oid from pg_database where datname = current_database())
				   and query ~ '\m(streams|stream_states)\M' and query !~ 'order by s.(channel|scope) limit'`)
			require.Greater(t, len(buffers), 10)
			for statement, n := range buffers {
				assert.Less(t, n, versions/3, "buffers per call of: %s", statement)
			}
		})
	}
}

// runRecurringQueries runs each query that a busy replica runs repeatedly. It also leaves
// expired rows behind and then runs a janitor sweep, so that every cleanup query has work
// to do.
func (s *testStore) runRecurringQueries(t *testing.T) {
	t.Helper()
	ctx, p := t.Context(), publication("a", "x")
	require.NoError(t, publishBatch(ctx, s.Store, "x", "a", "a", "b"))
	require.NoError(t, closeStream(ctx, s.Store, "a"))
	require.NoError(t, closeStream(ctx, s.Store, "b"))
	first := mustPublish(t, s.Store, withIdempotencyKey(p, fmt.Sprint(time.Now().UnixNano())))
	mustPublish(t, s.Store, p)
	mustPublish(t, s.Store, ephemeral(p))
	loaded, err := s.Load(ctx, 0, []backlog.LoadRequest{{Stream: p.Stream, MaxFrames: 10, MaxBytes: 1, LookupSequences: []uint64{1}}})
	require.NoError(t, err)
	_, err = s.Changed(ctx, 0, []backlog.StreamState{loaded.Streams[0].State})
	require.NoError(t, err)
	_, err = s.ReadPage(ctx, 0, backlog.PageRequest{Stream: p.Stream, After: first.Position, MaxFrames: 10})
	require.NoError(t, err)
	all := backlog.NamesWithPrefix("")
	_, err = s.ListChannels(ctx, []backlog.NameRange{all}, 500)
	require.NoError(t, err)
	_, err = s.ListStreams(ctx, []backlog.ScopeRange{{Channel: "filler", NameRange: all}}, 500)
	require.NoError(t, err)
	s.runTaskQueries(t)
	s.runPresenceQueries(t)
	_, err = s.TaskSummary(ctx)
	require.NoError(t, err)
	_, err = s.RetentionLag(ctx)
	require.NoError(t, err)
	require.NoError(t, s.Ping(ctx))
	require.NoError(t, closeStream(ctx, s.Store, "a"))
	mustPublish(t, s.Store, ephemeral(publication("b", "")))
	require.NoError(t, closeStream(ctx, s.Store, "b"))
	require.NoError(t, s.janitor.sweep(ctx))
}
