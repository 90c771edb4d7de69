package main

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/fanfare-io/fanfare/backlog/pgbacklog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// runMainEnv names the environment variable that makes the test binary act as benchref.
const runMainEnv = "BENCHREF_TEST_RUN_MAIN"

func TestMain(m *testing.M) {
	if os.Getenv(runMainEnv) != "" {
		os.Exit(run(context.Background(), os.Args[1:], os.Stdout, os.Stderr))
	}
	goleak.VerifyTestMain(testRunner(func() int { return pgtest.Run(m) }))
}

// testRunner adapts a function to goleak.TestingM.
type testRunner func() int

func (r testRunner) Run() int { return r() }

const runDuration = 200 * time.Millisecond

// newMigratedDatabase returns the URL of a database with Fanfare's schema.
func newMigratedDatabase(t *testing.T) string {
	t.Helper()
	url := pgtest.NewDatabase(t)
	require.NoError(t, pgbacklog.Migrate(testContext(t), url, "fanfare", slog.New(slog.DiscardHandler)))
	return url
}

// runJSON runs a command and decodes its output.
func runJSON[T any](t *testing.T, args ...string) (result T) {
	t.Helper()
	var stdout, stderr bytes.Buffer
	code := run(testContext(t), args, &stdout, &stderr)
	require.Zero(t, code, stderr.String())
	require.NoError(t, json.Unmarshal(stdout.Bytes(), &result))
	return result
}

func TestTempSchema_MatchesChannelFramesTable(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn := pgtest.Dial(t, url)
	s, err := newTempSchema(testContext(t), url)
	require.NoError(t, err)
	const describeTableSQL = `
select concat_ws(E'\n',
  (select string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attstorage, a.attcollation), E'\n' order by a.attnum)
     from pg_attribute a where a.attrelid = c.oid and a.attnum > 0),
  (select string_agg(pg_get_constraintdef(k.oid), E'\n' order by k.conname) from pg_constraint k where k.conrelid = c.oid),
  (select string_agg(replace(pg_get_indexdef(i.indexrelid), i.indexrelid::regclass::text, ''), E'\n') from pg_index i where i.indrelid = c.oid and not i.indisprimary),
  c.reloptions, (select t.reloptions from pg_class t where t.oid = c.reltoastrelid))
  from pg_class c where c.oid = $1::regclass`
	want := pgtest.Query[string](t, conn, describeTableSQL, "fanfare.channel_frames")
	require.Equal(t, want, pgtest.Query[string](t, conn, describeTableSQL, s.schema+".rows"))
}

func TestPublish_StoresEveryFrame(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	conn := pgtest.Dial(t, url)
	for _, o := range []publishOptions{
		{connections: 64, callers: 3, streams: 5, bytes: 200, duration: runDuration, rows: 512, mode: "row-notify"},
		{connections: 20, callers: 100, streams: 1, bytes: 0, duration: runDuration, rows: 512, mode: "row-notify", newStreams: true},
		{callers: 100, streams: 7, bytes: 200, duration: runDuration, rows: 512, mode: "rows"},
		{callers: 100, streams: 7, bytes: 200, duration: runDuration, rows: 30, mode: "rows", newStreams: true},
	} {
		s, err := newTempSchema(testContext(t), url)
		require.NoError(t, err)
		publish := map[string]func(context.Context, *tempSchema) (publishStats, error){"row-notify": o.publishWithNotify, "rows": o.publishInBatches}[o.mode]
		stats, err := publish(testContext(t), s)
		require.NoError(t, err)
		var stored struct{ Rows, Streams, Bytes, SequenceGaps int }
		text := pgtest.Query[[]byte](t, conn, `select json_build_object('rows', count(*), 'streams', count(distinct stream_id), 'bytes', max(size),
			'SequenceGaps', sum(case when sequence < 1 then 1 else 0 end) + (select count(*) from (select max(sequence) - count(*) as n from `+s.schema+`.rows group by stream_id) h where n <> 0))
			from `+s.schema+`.rows`)
		require.NoError(t, json.Unmarshal(text, &stored))
		// Warm-up rows are stored but not counted in stats. The warm-up inserts one row per
		// connection in "row-notify" mode, and two batches in "rows" mode.
		warmupRows := map[string]int{"row-notify": min(o.callers, o.connections), "rows": 2 * min(o.callers, o.rows)}[o.mode]
		wantStreams := o.streams
		if o.newStreams {
			wantStreams = stored.Rows
		}
		require.GreaterOrEqual(t, stats.Publishes, 1)
		require.Equal(t, stats.Publishes+warmupRows, stored.Rows)
		require.Equal(t, wantStreams, stored.Streams)
		require.Equal(t, o.bytes, stored.Bytes)
		require.Zero(t, stored.SequenceGaps)
		require.Positive(t, stats.P50)
		require.GreaterOrEqual(t, stats.P99, stats.P50)
		require.GreaterOrEqual(t, stats.Seconds, runDuration.Seconds())
	}
}

func TestTempSchema_AlwaysDropped(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	conn := pgtest.Dial(t, url)
	for _, args := range [][]string{
		{"publish", "--time", "10ms", "--callers", "2"},
		{"publish", "--time", "10ms", "--mode", "rows"},
		{"latency", "--time", "60ms"},
	} {
		runJSON[struct{}](t, append(args, "--database", url)...)
		// An interrupted run must clean up too.
		ctx, cancel := context.WithTimeout(context.Background(), 50*time.Millisecond)
		_ = run(ctx, append(args, "--database", url, "--time", "1m"), io.Discard, io.Discard)
		cancel()
		require.Zero(t, pgtest.Query[int](t, conn, "select count(*) from pg_namespace where nspname like 'fanfare%'"))
	}
}

func TestDrop_DropsOnlyBenchmarkSchemas(t *testing.T) {
	t.Parallel()
	url := pgtest.NewDatabase(t)
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `create schema "fanfare_bench'1"; create table "fanfare_bench'1".t(); create schema fanfare`)
	runJSON[struct{}](t, "drop", "--database", url, "--schema", "fanfare_bench'1")
	runJSON[struct{}](t, "drop", "--database", url, "--schema", "fanfare_bench'1")
	require.Equal(t, 1, run(testContext(t), []string{"drop", "--database", url, "--schema", "fanfare"}, io.Discard, io.Discard))
	require.Equal(t, "fanfare", pgtest.Query[string](t, conn, "select string_agg(nspname, ' ') from pg_namespace where nspname like 'fanfare%'"))
}

func TestLatency_MeasuresEveryFrame(t *testing.T) {
	t.Parallel()
	stats := runJSON[publishStats](t, "latency", "--database", pgtest.NewDatabase(t), "--rate", "20", "--time", "150ms")
	require.Equal(t, 3, stats.Publishes)
	require.Positive(t, stats.P50)
	require.GreaterOrEqual(t, stats.P99, stats.P50)
}

func TestReplay_ReadsFanfareTable(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	conn := pgtest.Dial(t, url)
	pgtest.Exec(t, conn, `select from fanfare.publish_batch_bytes(
		array_fill('c'::text, array[300]), array_fill('s'::text, array[300]), array_fill('\x0102030405'::bytea, array[300]))`)
	args := []string{"replay", "--database", url, "--channel", "c", "--scope", "s", "--frames"}
	r := runJSON[replayStats](t, append(args, "250")...)
	require.Equal(t, 250, r.Frames)
	require.Equal(t, 250*5, r.Bytes)
	require.Positive(t, r.Seconds)
	var stderr bytes.Buffer
	require.Equal(t, 1, run(testContext(t), append(args, "301"), io.Discard, &stderr))
	require.Contains(t, stderr.String(), "300 frames")
}

func TestQueries_CountsOnlyBacklogReads(t *testing.T) {
	t.Parallel()
	require.Nil(t, runJSON[queryCount](t, "queries", "--database", pgtest.NewDatabase(t)).Queries)
	url := pgtest.Start(t, benchSettings...).NewDatabase(t)
	require.NoError(t, pgbacklog.Migrate(testContext(t), url, "fanfare", slog.New(slog.DiscardHandler)))
	conn := pgtest.Dial(t, url)
	before := runJSON[queryCount](t, "queries", "--database", url)
	for range 3 {
		pgtest.Exec(t, conn, "select from fanfare.channel_frames")
		pgtest.Exec(t, conn, "select from fanfare.streams")
		pgtest.Exec(t, conn, "select from fanfare.publish('c', 's', 'p')")
	}
	after := runJSON[queryCount](t, "queries", "--database", url)
	require.NotNil(t, before.Queries)
	require.NotNil(t, after.Queries)
	require.Equal(t, int64(3), *after.Queries-*before.Queries)
}

func TestPostgres_FlushFlagDelaysCommits(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	binary, err := os.Executable()
	require.NoError(t, err)
	const flushDelay = 10 * time.Millisecond
	script := `"$0" publish --database "$FANFARE_STORE" --mode rows --time 200ms --callers 1 && "$0" latency --database "$FANFARE_STORE" --time 200ms`
	var stdout, stderr bytes.Buffer
	code := run(testContext(t), []string{"postgres", "--flush", flushDelay.String(), "--", "env", runMainEnv + "=1", "sh", "-c", script, binary}, &stdout, &stderr)
	require.Zero(t, code)
	decoder := json.NewDecoder(&stdout)
	for range 2 {
		var stats publishStats
		require.NoError(t, decoder.Decode(&stats))
		require.GreaterOrEqual(t, stats.Publishes, 1)
		require.GreaterOrEqual(t, stats.P50, microseconds(flushDelay))
	}
}

func TestPostgres_ServerStopsWhenCommandExits(t *testing.T) {
	testenv.Integration(t)
	t.Parallel()
	var stdout, stderr bytes.Buffer
	code := run(testContext(t), []string{"postgres", "--", "sh", "-c", "printf %s $FANFARE_STORE; exit 3"}, &stdout, &stderr)
	require.Equal(t, 1, code)
	require.True(t, strings.HasPrefix(stdout.String(), "postgres://"))
	require.Contains(t, stderr.String(), "exit status 3")
	_, err := pgx.Connect(testContext(t), stdout.String())
	require.Error(t, err, "the server must be stopped")
	require.Equal(t, 1, run(testContext(t), []string{"postgres", "--setting", "nonsense", "--", "true"}, io.Discard, io.Discard))
}
