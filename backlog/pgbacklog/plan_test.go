package pgbacklog

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// Queries that a replica runs repeatedly must not be JIT-compiled and must not scan whole
// tables, even if the table statistics are missing or stale.
func TestRecurringQueries_AreCheap(t *testing.T) {
	t.Parallel()
	// The test's tables and requests are small. Lower the JIT threshold, so that a query that
	// would be JIT-compiled in production is also compiled here.
	server := pgtest.Start(t, "shared_preload_libraries=pg_stat_statements", "autovacuum=off", "jit=on", "jit_above_cost=1000")
	const (
		rows    = 5000
		fillSQL = `
			with s as (insert into fanfare.streams (channel, scope, stream_id, epoch, head, head_origin, floor_origin, created, updated, cleanup_at)
			           select 'filler', n, n, n, 1, 0, 0, now(), now(), now() + '1 day' from generate_series(1, $1::int) n),
			f as (insert into fanfare.channel_frames select n, 1, gen_random_uuid(), '', 0, '', '', null, 0, now() from generate_series(1, $1) n),
			r as (insert into fanfare.retired_streams select -n, 'filler', n, n, 0, 0, 0, 0, now(), now() + '1 day' from generate_series(1, $1) n),
			w as (insert into fanfare.tasks (channel, group_name, unique_key) select 'c', 'g', n from generate_series(1, $1) n),
			c as (insert into fanfare.tasks (channel, group_name, state, finished) select 'c', 'g', 'completed', now() from generate_series(1, $1) n),
			l as (insert into fanfare.late_commits select 'filler', n, now() + '1 day', now() from generate_series(1, $1) n)
			insert into fanfare.idempotency_keys select gen_random_uuid(), '', 1, n, now() + interval '1 day' from generate_series(1, $1) n`
		fillPresenceSQL = `
			with m as (insert into fanfare.members select 'c', '0', -n, 1, '' from generate_series(1, $1::int) n)
			insert into fanfare.rooms select 'filler', n, 1 from generate_series(1, $1) n`
		analyzeSQL = `analyze fanfare.streams, fanfare.channel_frames, fanfare.retired_streams, fanfare.late_commits, fanfare.idempotency_keys, fanfare.policies, fanfare.tasks, fanfare.members, fanfare.rooms`
	)
	for _, tt := range []struct{ name, beforeFill, afterFill string }{
		{"no statistics", "", ""},
		{"analyzed while empty", analyzeSQL, ""},
		{"analyzed while full", "", analyzeSQL},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			s := openStoreOn(t, Config{URL: migrateDefaultSchema(t, server.NewDatabase(t))})
			s.execute(t, `create extension pg_stat_statements; update fanfare.settings set grace = '0';
				select fanfare.set_policy('c', false, 1, '1 hour', '1 microsecond');`+tt.beforeFill)
			for range 7 { // PostgreSQL caches a plan on its sixth use
				s.runRecurringQueries(t)
			}
			s.execute(t, fillSQL, rows)
			s.execute(t, fillPresenceSQL, rows)
			s.execute(t, tt.afterFill)
			s.runRecurringQueries(t)

			assert.Empty(t, query[[]string](t, s.url, `select array(select left(query, 100) from pg_stat_statements
				where jit_functions > 0 and dbid = (select oid from pg_database where datname = current_database()))`), "these queries were JIT-compiled")
			// Stop the store, because PostgreSQL backends flush their table statistics on exit.
			s.stop()
			testenv.Eventually(t, "the backends to exit", func() bool {
				return query[int](t, s.url, `select count(*) from pg_stat_activity where datname = current_database()`) == 1
			})
			// Fewer rows must have been read from each table than one full scan would read. The
			// check skips the policies table, in which each listed stream's policy is looked up.
			assert.Empty(t, query[[]string](t, s.url, `select array(select concat_ws(' ', relname, seq_tup_read, idx_tup_fetch) from pg_stat_user_tables
				where relname <> 'policies' and seq_tup_read + idx_tup_fetch >= $1)`, rows), "too many rows were read from these tables")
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
		fillSQL  = `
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
			s.execute(t, fillSQL)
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
				   and query ~ '\m(streams|stream_states)\M' and query !~ 'order by (s.channel, )?s.scope limit'`)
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
	for _, channel := range []string{"", "filler"} {
		_, err = s.ListStreams(ctx, channel, backlog.StreamName{}, 500)
		require.NoError(t, err)
	}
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
